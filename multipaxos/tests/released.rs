//! Source compatibility: programs written against the first release still compile.
//!
//! `.ci/api` checks the fields and variants of released types.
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

// Rustdoc lists no automatic traits for hidden types, so `.ci/api` cannot check these.
#[cfg(feature = "faults")]
const _: () = {
    const fn is_send_and_sync<T: Send + Sync>() {}
    is_send_and_sync::<multipaxos::PlantedBug>();
};
