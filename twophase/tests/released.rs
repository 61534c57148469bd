//! Source compatibility: programs written against the first release still compile.
//!
//! `.ci/api` checks the fields and variants of released types.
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

// Rustdoc lists no automatic traits for hidden types, so `.ci/api` cannot check these.
#[cfg(feature = "faults")]
const _: () = {
    const fn is_send_and_sync<T: Send + Sync>() {}
    is_send_and_sync::<twophase::PlantedBug>();
};
