//! Programs written against the first release, which must keep compiling.
//!
//! An exhaustive public struct cannot gain a field, because struct literals name them all, and an
//! exhaustive public enum cannot gain a variant. A rename keeps the old name as an alias, and adds
//! a line here that uses it.
#![allow(deprecated, unused, clippy::all, clippy::unwrap_used)]

#[cfg(feature = "faults")]
mod planted_bugs {
    use paxos::Fault;

    #[test]
    fn paxos_fault_is_an_alias_of_planted_bug() {
        let fault: Fault = Fault::PromiseBeforeDisk;
        assert!(Fault::ALL.contains(&fault));
        let options = paxos::Options { fault: Some(fault), ..paxos::Options::default() };
        assert_eq!(options.fault, Some(paxos::PlantedBug::PromiseBeforeDisk));
    }
}

// The crate's examples, as they were in the first release.
#[path = "released/lightweight_transaction.rs"]
mod lightweight_transaction;

mod front {
    use paxos::*;
    fn backoff(it: Backoff) {
        match it {
            Backoff::None => {}
            Backoff::Uniform { low, high } => {}
            Backoff::Exponential { base, cap } => {}
        }
    }
    fn options(it: Options) {
        let Options {
            phase1,
            phase2,
            thrifty,
            backoff,
            ballots,
            give_up,
            attempts,
            resend,
            repair,
            running_max,
            reclaim_step,
            service,
            #[cfg(feature = "faults")]
            fault,
        } = it;
    }
    fn ballots(it: Ballots) {
        match it {
            Ballots::Outrank => {}
            Ballots::Increment => {}
        }
    }
    fn give_up(it: GiveUp) {
        match it {
            GiveUp::FirstReject => {}
            GiveUp::QuorumLost => {}
        }
    }
    fn acceptance(it: Acceptance) {
        let Acceptance { ballot, value } = it;
    }
    fn read_id(it: ReadId) {
        let ReadId { boot, number, round } = it;
    }
    fn message(it: Message) {
        match it {
            Message::Prepare { instance, ballot } => {}
            Message::Promise { instance, ballot, accepted } => {}
            Message::Accept { instance, ballot, value } => {}
            Message::Accepted { instance, ballot } => {}
            Message::Reject { instance, ballot, promised } => {}
            Message::Chosen { instance, ballot, value } => {}
            Message::Superseded { instance, by } => {}
            Message::Query { key, read } => {}
            Message::Report { key, read, version, accepted, chosen } => {}
        }
    }
    fn timer(it: Timer) {
        match it {
            Timer::Resend(_) => {}
            Timer::Retry(_) => {}
            Timer::Ask(_) => {}
        }
    }
    fn record(it: Record) {
        match it {
            Record::Promised { instance, ballot } => {}
            Record::Accepted { instance, ballot, value } => {}
        }
    }
    fn status(it: Status) {
        let Status {
            node,
            boot,
            keys,
            learned,
            proposals,
            reads,
            ballot,
            rounds,
            preempted,
            refused,
        } = it;
    }
    fn refused(it: Refused) {
        let Refused { foreign_ballots, unsound_numbers, second_values, strangers } = it;
    }
}

#[cfg(feature = "faults")]
mod front_faults {
    use paxos::*;
    fn fault(it: Fault) {
        match it {
            Fault::PromiseBeforeDisk => {}
            Fault::AcceptedBeforeDisk => {}
            Fault::WrongEarly => {}
            Fault::BallotReused => {}
            Fault::LearnerMixesBallots => {}
            Fault::WrongPromiseValue => {}
            Fault::AcceptDoesNotRaisePromise => {}
            Fault::ReadUnchosen => {}
        }
    }
}
