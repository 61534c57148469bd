//! Source compatibility: programs written against the first release still compile.
//!
//! An exhaustive public struct cannot gain a field, because struct literals name them all, and an
//! exhaustive public enum cannot gain a variant. A rename keeps the old name as an alias, and adds
//! a line here that uses it.
#![allow(deprecated, unused, clippy::all, clippy::unwrap_used)]

#[cfg(feature = "faults")]
mod planted_bugs {
    use raft::Fault;

    #[test]
    fn raft_fault_is_an_alias_of_planted_bug() {
        let fault: Fault = Fault::VoteBeforeDisk;
        assert!(Fault::ALL.contains(&fault));
        let options = raft::Options { fault: Some(fault), ..raft::Options::default() };
        assert_eq!(options.fault, Some(raft::PlantedBug::VoteBeforeDisk));
    }
}

// Its examples, as they were.
#[path = "released/config_store/main.rs"]
mod config_store;
#[path = "released/counter.rs"]
mod counter;

mod front {
    use raft::*;
    fn options(it: Options) {
        let Options {
            election_timeout,
            heartbeat,
            pre_vote,
            check_quorum,
            lease_percent,
            parallel_write,
            append_bytes_max,
            inflight_appends_max,
            keep_bytes,
            reads_anywhere,
            snapshot_bytes,
            unrest,
            #[cfg(feature = "faults")]
            fault,
        } = it;
    }
    fn config(it: Config) {
        let Config {
            node,
            members,
            election_timeout,
            heartbeat,
            pre_vote,
            check_quorum,
            lease_percent,
            parallel_write,
            append_bytes_max,
            inflight_bytes_max,
            inflight_appends_max,
            keep_bytes,
            uncommitted_bytes_max,
            #[cfg(feature = "faults")]
            fault,
        } = it;
    }
    fn message(it: Message) {
        match it {
            Message::RequestVote { term, last, last_term, pre, transfer } => {}
            Message::Vote { term, granted, pre } => {}
            Message::Append { term, run, commit } => {}
            Message::Appended { term, matched } => {}
            Message::Conflict { term, asked, hint, hint_term } => {}
            Message::Heartbeat { term, commit, round } => {}
            Message::Heard { term, round } => {}
            Message::Commit { term, commit } => {}
            Message::InstallSnapshot { term, manifest } => {}
            Message::TimeoutNow { term, last } => {}
            Message::ReadIndex { term, boot, number } => {}
            Message::ReadIndexed { term, boot, number, index } => {}
            Message::Removed { term, index, members } => {}
        }
    }
    fn timer(it: Timer) {
        match it {
            Timer::Quiet => {}
            Timer::Election => {}
            Timer::Heartbeat => {}
            Timer::CheckQuorum => {}
            Timer::Transfer => {}
            Timer::Reads => {}
        }
    }
    fn record(it: Record) {
        match it {
            Record::HardState { term, vote } => {}
            Record::Append { run } => {}
            Record::Commit { index } => {}
            Record::Snapshot { manifest } => {}
        }
    }
    fn role(it: Role) {
        match it {
            Role::Follower => {}
            Role::PreCandidate => {}
            Role::Candidate => {}
            Role::Leader => {}
        }
    }
    fn status(it: Status) {
        let Status { role, term, leader, last, commit, told, base, log_bytes, peers } = it;
    }
    fn peer(it: Peer) {
        let Peer { node, matched, next, snapshot, active } = it;
    }
}

#[cfg(feature = "faults")]
mod front_faults {
    use raft::*;
    fn fault(it: Fault) {
        match it {
            Fault::VoteBeforeDisk => {}
            Fault::TermAndVoteApart => {}
            Fault::OwnAckBeforeSync => {}
            Fault::CountsOldTerms => {}
            Fault::ShorterAppendTruncates => {}
            Fault::CommitsUnverified => {}
            Fault::ChangeWhilePending => {}
            Fault::ReadBeforeOwnCommit => {}
            Fault::LeadsBeforeDisk => {}
            Fault::CommitOvertakesSnapshot => {}
            Fault::AnswersUnconfirmed => {}
            Fault::AnswersAcrossRuns => {}
        }
    }
}
