//! Source compatibility: programs written against the first release still compile.
//!
//! An exhaustive public struct cannot gain a field, because struct literals name them all, and an
//! exhaustive public enum cannot gain a variant. A rename keeps the old name as an alias, and adds
//! a line here that uses it.
#![allow(deprecated, unused, clippy::all, clippy::unwrap_used)]

#[cfg(feature = "faults")]
mod planted_bugs {
    use multipaxos::Fault;

    #[test]
    fn multipaxos_fault_is_an_alias_of_planted_bug() {
        let fault: Fault = Fault::PromiseBeforeDisk;
        assert!(Fault::ALL.contains(&fault));
        let options = multipaxos::Options { fault: Some(fault), ..multipaxos::Options::default() };
        assert_eq!(options.fault, Some(multipaxos::PlantedBug::PromiseBeforeDisk));
    }
}

mod front {
    use multipaxos::*;
    fn options(it: Options) {
        let Options {
            phase1,
            phase2,
            elections,
            heartbeat,
            campaign,
            lease,
            clock_drift_percent,
            parallel_write,
            append_bytes_max,
            inflight_bytes_max,
            alpha,
            inflight_accepts_max,
            keep_bytes,
            unchosen_bytes_max,
            learners,
            snapshot_bytes,
            unrest,
            #[cfg(feature = "faults")]
            fault,
        } = it;
    }
    fn config(it: Config) {
        let Config { node, members, options } = it;
    }
    fn message(it: Message) {
        match it {
            Message::Prepare { ballot, after, released } => {}
            Message::Promise { ballot, page } => {}
            Message::Trimmed { ballot, through } => {}
            Message::Reject { ballot, promised } => {}
            Message::Accept { ballot, run, chosen } => {}
            Message::Accepted { ballot, first, last } => {}
            Message::Decide { ballot, chosen } => {}
            Message::Confirm { ballot, round, lease } => {}
            Message::Confirmed { ballot, round, granted } => {}
            Message::Succeed { ballot } => {}
            Message::Heartbeat { round } => {}
            Message::Alive { round, promised, leader, chosen } => {}
            Message::Fetch { after, through } => {}
            Message::Learn { runs, chosen } => {}
            Message::SnapshotSent { through } => {}
        }
    }
    fn page(it: Page) {
        let Page { after, through, last, chosen, accepted } = it;
    }
    fn timer(it: Timer) {
        match it {
            Timer::Heartbeat => {}
            Timer::Campaign => {}
        }
    }
    fn record(it: Record) {
        match it {
            Record::Promised { ballot } => {}
            Record::Accepted { ballot, run } => {}
            Record::Learned { run } => {}
            Record::Chosen { through } => {}
            Record::Kept { ballot, run } => {}
            Record::Snapshot { manifest } => {}
        }
    }
    fn role(it: Role) {
        match it {
            Role::Follower => {}
            Role::Candidate => {}
            Role::Leader => {}
        }
    }
    fn status(it: Status) {
        let Status {
            role,
            promised,
            voters,
            members_entry,
            leader,
            connected,
            last,
            chosen,
            told,
            base,
            log_bytes,
            peers,
        } = it;
    }
    fn peer(it: Peer) {
        let Peer { node, through, next } = it;
    }
}

#[cfg(feature = "faults")]
mod front_faults {
    use multipaxos::*;
    fn fault(it: Fault) {
        match it {
            Fault::PromiseBeforeDisk => {}
            Fault::OnePromiseForAll => {}
            Fault::HoleFilledWithCommand => {}
            Fault::TrimmedSaysNothing => {}
            Fault::ChosenUnverified => {}
            Fault::LateAcceptances => {}
            Fault::ChangeInForceAtOnce => {}
            Fault::NewGroupNotAsked => {}
            Fault::LeaseNotKept => {}
            Fault::LeaseWithoutBound => {}
        }
    }
}
