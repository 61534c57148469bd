//! Source compatibility: programs written against the first release still compile.
//!
//! `.ci/api` checks the fields and variants of released types.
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

// Rustdoc lists no automatic traits for hidden types, so `.ci/api` cannot check these.
#[cfg(feature = "faults")]
const _: () = {
    const fn is_send_and_sync<T: Send + Sync>() {}
    is_send_and_sync::<raft::PlantedBug>();
};
