//! Programs written against the first release, which must keep compiling.
//!
//! `.ci/api` checks the fields and variants of released types.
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

// Rustdoc lists no automatic traits for hidden types, so `.ci/api` cannot check these.
#[cfg(feature = "faults")]
const _: () = {
    const fn is_send_and_sync<T: Send + Sync>() {}
    is_send_and_sync::<paxos::PlantedBug>();
    is_send_and_sync::<paxos::StickyBug>();
};
