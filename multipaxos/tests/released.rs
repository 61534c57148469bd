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
