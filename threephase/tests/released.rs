//! Programs written against the first release, which must keep compiling.
//!
//! An exhaustive public struct cannot gain a field, because struct literals name them all, and an
//! exhaustive public enum cannot gain a variant. A rename keeps the old name as an alias, and adds
//! a line here that uses it.
#![allow(deprecated, unused, clippy::all, clippy::unwrap_used)]

#[cfg(feature = "faults")]
mod planted_bugs {
    use threephase::Fault;

    #[test]
    fn threephase_fault_is_an_alias_of_planted_bug() {
        let fault: Fault = Fault::VoteBeforeDisk;
        assert!(Fault::ALL.contains(&fault));
        let options = threephase::Options { fault: Some(fault), ..threephase::Options::default() };
        assert_eq!(options.fault, Some(threephase::PlantedBug::VoteBeforeDisk));
    }
}

mod front {
    use threephase::*;
    fn mode(it: Mode) {
        match it {
            Mode::Classic => {}
            Mode::Quorum => {}
        }
    }
    fn options(it: Options) {
        let Options {
            mode,
            coordinator,
            votes,
            bound,
            eager,
            running_max,
            parts_max,
            remembered_max,
            reclaim_step,
            service,
            #[cfg(feature = "faults")]
            fault,
        } = it;
    }
    fn epoch(it: Epoch) {
        let Epoch { round, node } = it;
    }
    fn stage(it: Stage) {
        match it {
            Stage::Gone => {}
            Stage::Wait => {}
            Stage::PreCommitted => {}
            Stage::PreAborted => {}
        }
    }
    fn message(it: Message) {
        match it {
            Message::CanCommit { transaction, work, participants, oldest_live } => {}
            Message::Vote { transaction, yes, reason } => {}
            Message::PreCommit { transaction, epoch } => {}
            Message::PreAbort { transaction, epoch } => {}
            Message::Attempted { transaction, epoch } => {}
            Message::DoCommit { transaction } => {}
            Message::DoAbort { transaction } => {}
            Message::Acknowledge { transaction } => {}
            Message::Elect { transaction, epoch, participants } => {}
            Message::Report { transaction, epoch, stage, attempt, recovered } => {}
            Message::Refuse { transaction, elected } => {}
            Message::Settle { transaction, outcome, boot } => {}
            Message::Settled { transaction } => {}
            Message::Greet {} => {}
            Message::Hello { boot } => {}
        }
    }
    fn timer(it: Timer) {
        match it {
            Timer::Coordinator(_) => {}
            Timer::Participant(_) => {}
            Timer::Election(_) => {}
        }
    }
    fn record(it: Record) {
        match it {
            Record::Voted { transaction, participants, redo, oldest_live } => {}
            Record::Elected { transaction, epoch } => {}
            Record::Attempted { transaction, epoch, outcome } => {}
            Record::Decided { transaction, outcome, order } => {}
            Record::Committed { transaction, participants } => {}
            Record::End { transaction } => {}
            Record::Over { transaction, participants, outcome } => {}
            Record::Effect { transaction, order, redo } => {}
            Record::Checkpoint { state, open } => {}
        }
    }
    fn status(it: Status) {
        let Status {
            node,
            boot,
            mode,
            live,
            in_doubt,
            oldest_in_doubt,
            parts,
            uncovered,
            committed,
            aborted,
            elections,
            skipped,
            refused,
        } = it;
    }
    fn refused(it: Refused) {
        let Refused { strangers, foreign_transactions, reversed_outcomes, by_hand } = it;
    }
}

#[cfg(feature = "faults")]
mod front_faults {
    use threephase::*;
    fn fault(it: Fault) {
        match it {
            Fault::VoteBeforeDisk => {}
            Fault::UnloggedPreCommit => {}
            Fault::SilenceIsConsent => {}
            Fault::RecoveredDecides => {}
            Fault::ReportsBeforeElected => {}
            Fault::IgnoresAttempts => {}
        }
    }
}
