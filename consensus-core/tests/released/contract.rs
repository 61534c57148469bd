//! Contracts, and what they check.

mod contract_atomic_commit {
    use consensus_core::contract::atomic_commit::*;
    fn transaction(it: Transaction) {
        let Transaction { coordinator, boot, sequence } = it;
    }
    fn outcome(it: Outcome) {
        match it {
            Outcome::Commit => {}
            Outcome::Abort => {}
        }
    }
    fn vote(it: Vote) {
        match it {
            Vote::Yes { redo } => {}
            Vote::No { reason } => {}
            Vote::ReadOnly => {}
        }
    }
    fn kept(it: Kept) {
        match it {
            Kept::Resource => {}
            Kept::Log => {}
        }
    }
    fn request(it: Request) {
        match it {
            Request::Begin { token, work } => {}
            Request::Vote { transaction, vote } => {}
            Request::Abort { transaction } => {}
            Request::Done { transaction, kept } => {}
            Request::Checkpoint { state } => {}
            Request::FoundPrepared { transactions } => {}
            Request::Inquire { token, transaction } => {}
            Request::DecideByHand { transaction, outcome } => {}
            Request::ListInDoubt { token } => {}
            Request::AcknowledgeDamage { transaction } => {}
        }
    }
    fn event(it: Event) {
        match it {
            Event::Started { token, transaction } => {}
            Event::Prepare { transaction, work } => {}
            Event::Restore { state } => {}
            Event::Recovered { transaction, redo } => {}
            Event::Commit { transaction, redo } => {}
            Event::Abort { transaction } => {}
            Event::Ended { token, transaction, outcome, reason } => {}
            Event::Forgotten { token, transaction } => {}
            Event::Blocked { transaction, waiting_for } => {}
            Event::InDoubt { token, transactions } => {}
            Event::Damage { transaction, by_hand, truth } => {}
            Event::Rejected { token, reason } => {}
        }
    }
}

mod contract_register {
    use consensus_core::contract::register::*;
    fn instance(it: Instance) {
        let Instance { key, version } = it;
    }
    fn request(it: Request) {
        match it {
            Request::Propose { token, instance, value } => {}
            Request::Read { token, key } => {}
            Request::Cancel { token } => {}
            Request::Forget { instance } => {}
        }
    }
    fn event(it: Event) {
        match it {
            Event::Chosen { token, instance, value } => {}
            Event::Newest { token, key, version, value } => {}
            Event::Superseded { token, instance, by, offered } => {}
            Event::Undecided { token } => {}
            Event::Rejected { token, reason } => {}
        }
    }
}

mod contract_replicated_log {
    use consensus_core::contract::replicated_log::*;
    fn request(it: Request) {
        match it {
            Request::Propose { token, commands } => {}
            Request::Read { token } => {}
            Request::ChangeMembers { token, changes } => {}
            Request::TransferLeadership { token, to } => {}
            Request::Cancel { token } => {}
            Request::SnapshotTaken(_) => {}
            Request::SnapshotProgress { peer, id, bytes } => {}
            Request::SnapshotReceived { from, manifest } => {}
            Request::SnapshotFailed { peer, id } => {}
        }
    }
    fn event(it: Event) {
        match it {
            Event::Committed(_) => {}
            Event::Appended { token, first, epoch } => {}
            Event::ReadReady { token, index } => {}
            Event::LeaderChanged { epoch, leader } => {}
            Event::MembersChanged { index, members } => {}
            Event::SendSnapshot { to, manifest } => {}
            Event::Restore(_) => {}
            Event::Rejected { token, reason } => {}
        }
    }
    fn member_change(it: MemberChange) {
        match it {
            MemberChange::AddLearner(_) => {}
            MemberChange::Promote(_) => {}
            MemberChange::Demote(_) => {}
            MemberChange::Remove(_) => {}
            MemberChange::SetContext(_, _) => {}
        }
    }
    fn member(it: Member) {
        let Member { node, disk, context } = it;
    }
    fn membership(it: Membership) {
        let Membership { voters, outgoing, learners } = it;
    }
    fn manifest(it: Manifest) {
        let Manifest { id, index, epoch, members, coming, size } = it;
    }
}

mod contract {
    use consensus_core::contract::replicated_log::*;
    fn log_role(it: LogRole) {
        match it {
            LogRole::Follower => {}
            LogRole::Candidate => {}
            LogRole::Leader => {}
        }
    }
    fn log_view(it: LogView) {
        let LogView { role, epoch, last, commit, base, bytes, peers } = it;
    }
    fn peer_view(it: PeerView) {
        let PeerView { node, matched, next, snapshot, active } = it;
    }
}
