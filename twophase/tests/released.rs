//! Source compatibility: programs written against the first release still compile.
//!
//! An exhaustive public struct cannot gain a field, because struct literals name them all, and an
//! exhaustive public enum cannot gain a variant. A rename keeps the old name as an alias, and adds
//! a line here that uses it.
#![allow(deprecated, unused, clippy::all, clippy::unwrap_used)]

use twophase::{Options, Presumption};

#[test]
fn options_are_chosen_by_name() {
    let mut options = Options { presumption: Presumption::Commit, ..Options::default() };
    options.set("vote-rounds", "3").expect("it is an option");
    assert_eq!(options.vote_rounds, 3);
}

#[cfg(feature = "faults")]
#[test]
fn a_planted_bug_goes_by_its_old_name() {
    let options = Options { fault: Some(twophase::Fault::VoteBeforeDisk), ..Options::default() };
    assert!(twophase::Fault::ALL.contains(&options.fault.expect("set above")));
}

#[cfg(feature = "postgres")]
#[test]
fn a_database_is_described_by_all_of_its_settings() {
    use consensus_core::ClusterId;
    use std::time::Duration;
    use twophase::postgres::{PostgresError, Prepared, Refusal, Settings};

    let settings = Settings {
        database: tokio_postgres::Config::new(),
        cluster: ClusterId(7),
        connections: 8,
        lock_timeout: Duration::from_secs(1),
        statement_timeout: Duration::from_secs(10),
        sweep: Duration::from_secs(5),
    };
    let defaults = Settings::new(settings.database.clone(), settings.cluster);
    assert_eq!(settings.connections, defaults.connections);
    assert_eq!(Refusal::from("no").0, "no");
    assert!(!PostgresError::Silent.to_string().is_empty());
    let age = |prepared: Prepared| prepared.age;
    let _ = age;
}

// Its examples, as they were.
#[cfg(feature = "postgres")]
#[path = "released/postgres_transfer/main.rs"]
mod postgres_transfer;

mod front {
    use twophase::*;
    fn presumption(it: Presumption) {
        match it {
            Presumption::Abort => {}
            Presumption::Commit => {}
            Presumption::Nothing => {}
        }
    }
    fn options(it: Options) {
        let Options {
            coordinator,
            presumption,
            read_only,
            one_phase,
            resend,
            vote_rounds,
            inquire,
            running_max,
            span_max,
            remembered_max,
            reclaim_step,
            service,
            #[cfg(feature = "faults")]
            fault,
        } = it;
    }
    fn ballot(it: Ballot) {
        match it {
            Ballot::Yes => {}
            Ballot::No(_) => {}
            Ballot::ReadOnly => {}
        }
    }
    fn message(it: Message) {
        match it {
            Message::Prepare { transaction, work, participants, presumption, oldest_live } => {}
            Message::Vote { transaction, vote, boot } => {}
            Message::Decision { transaction, outcome, presumption, oldest_live } => {}
            Message::Acknowledge { transaction } => {}
            Message::CommitOnePhase { transaction, work, boot, oldest_live } => {}
            Message::Ended { transaction, outcome, reason } => {}
            Message::Inquire { transaction, presumption, boot } => {}
            Message::Undecided { transaction } => {}
            Message::Greet {} => {}
            Message::Hello { boot } => {}
        }
    }
    fn timer(it: Timer) {
        match it {
            Timer::Votes(_) => {}
            Timer::Acknowledgements(_) => {}
            Timer::Outcome(_) => {}
        }
    }
    fn record(it: Record) {
        match it {
            Record::Collecting { transaction, participants } => {}
            Record::Decided { transaction, outcome, presumption, participants } => {}
            Record::End { transaction } => {}
            Record::Prepared { transaction, presumption, participants, redo } => {}
            Record::Committed { transaction, order, redo } => {}
            Record::Aborted { transaction } => {}
            Record::ByHand { transaction, outcome, order } => {}
            Record::Damage { transaction, by_hand, truth } => {}
            Record::Seen { transaction } => {}
            Record::Checkpoint { state, open } => {}
        }
    }
    fn status(it: Status) {
        let Status {
            node,
            boot,
            live,
            in_doubt,
            oldest_in_doubt,
            parts,
            uncovered,
            damage,
            committed,
            aborted,
            refused,
        } = it;
    }
    fn refused(it: Refused) {
        let Refused { strangers, foreign_transactions, reversed_outcomes } = it;
    }
}

#[cfg(feature = "faults")]
mod front_faults {
    use twophase::*;
    fn fault(it: Fault) {
        match it {
            Fault::VoteBeforeDisk => {}
            Fault::CommitBeforeDisk => {}
            Fault::WrongEarly => {}
            Fault::ForgetsEarly => {}
            Fault::InDoubtTimesOut => {}
            Fault::LatePrepare => {}
            Fault::IdReused => {}
            Fault::AmnesiacVoter => {}
            Fault::SilenceIsConsent => {}
            Fault::PresumesForClients => {}
        }
    }
}

#[cfg(feature = "postgres")]
mod postgres {
    use twophase::postgres::*;
    fn settings(it: Settings) {
        let Settings { database, cluster, connections, lock_timeout, statement_timeout, sweep } =
            it;
    }
    fn prepared(it: Prepared) {
        let Prepared { transaction, age } = it;
    }
}
