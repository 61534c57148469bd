//! Services of all kinds.

mod service_atomic_commit {
    use consensus_core::service::atomic_commit::*;
    fn limits(it: Limits) {
        let Limits { calls_max, initial, policy, checkpoint_every } = it;
    }
}

mod service_external {
    use consensus_core::service::external::*;
    fn ask(it: Ask) {
        match it {
            Ask::Begin { work } => {}
            Ask::Inquire { transaction } => {}
            Ask::ListInDoubt {} => {}
            Ask::DecideByHand { transaction, outcome } => {}
            Ask::AcknowledgeDamage { transaction } => {}
        }
    }
    fn told(it: Told) {
        match it {
            Told::Committed { transaction } => {}
            Told::Aborted { transaction, reason } => {}
            Told::Forgotten { transaction } => {}
            Told::InDoubt { transactions } => {}
            Told::Heard {} => {}
        }
    }
}

mod service_locks {
    use consensus_core::service::locks::*;
    fn lock_policy(it: LockPolicy) {
        match it {
            LockPolicy::NoWait => {}
            LockPolicy::WaitDie => {}
            LockPolicy::WoundWait => {}
        }
    }
    fn verdict(it: Verdict) {
        match it {
            Verdict::Granted(_) => {}
            Verdict::Refused(_) => {}
            Verdict::Wounded(_) => {}
        }
    }
}

mod service {
    use consensus_core::Protocol;
    use consensus_core::service::*;
    fn manage(it: Manage) {
        match it {
            Manage::Change(_) => {}
            Manage::Transfer(_) => {}
        }
    }
    fn group(it: Group) {
        let Group { index, members, is_settled } = it;
    }
    fn call(it: Call) {
        let Call { id, client, sequence, body } = it;
    }
    fn answer(it: Answer) {
        match it {
            Answer::Done(_) => {}
            Answer::Refused(_) => {}
            Answer::Unknown => {}
        }
    }
    fn outbox<P: Protocol>(it: Outbox<P>) {
        let Outbox { requests, answers, snapshots, group } = it;
    }
    fn snapshot_order(it: SnapshotOrder) {
        match it {
            SnapshotOrder::Keep { manifest, chunks } => {}
            SnapshotOrder::Send { to, epoch, manifest } => {}
            SnapshotOrder::Open { manifest } => {}
        }
    }
    fn snapshot_report(it: SnapshotReport) {
        match it {
            SnapshotReport::Kept(_) => {}
            SnapshotReport::NotKept(_) => {}
            SnapshotReport::Received { from, manifest } => {}
            SnapshotReport::Progress { peer, id, bytes } => {}
            SnapshotReport::Failed { peer, id } => {}
            SnapshotReport::Opened { manifest, chunks } => {}
        }
    }
    fn unrest(it: Unrest) {
        let Unrest { every, voters } = it;
    }
}

mod service_register {
    use consensus_core::service::register::*;
    fn limits(it: Limits) {
        let Limits { calls_max, cached_keys_max, value_bytes_max, history } = it;
    }
    fn identity(it: Identity) {
        let Identity { client, sequence } = it;
    }
    fn envelope(it: Envelope) {
        match it {
            Envelope::Write { node, identity, value, earlier, since } => {}
        }
    }
}

mod service_replicated_log {
    use consensus_core::service::replicated_log::*;
    fn limits(it: Limits) {
        let Limits {
            calls_max,
            command_bytes_max,
            sessions_max,
            reads_anywhere,
            snapshot_bytes,
            snapshot_growth_percent,
            unrest,
        } = it;
    }
}
