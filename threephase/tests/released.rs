//! Programs written against the first release, which must keep compiling.
//!
//! `.ci/api` checks the fields and variants of released types.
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

// Rustdoc lists no automatic traits for hidden types, so `.ci/api` cannot check these.
#[cfg(feature = "faults")]
const _: () = {
    const fn is_send_and_sync<T: Send + Sync>() {}
    is_send_and_sync::<threephase::PlantedBug>();
};
