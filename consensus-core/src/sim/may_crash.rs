//! Injects crashes inside a state machine, between two of its disk writes.

use super::chance::Chance;
use alloc::boxed::Box;
use core::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

std::thread_local! {
    /// The random number generator for crashes. Set only while a node that may crash is running.
    static CRASH_RNG: RefCell<Option<Chance>> = const { RefCell::new(None) };
}

/// A call to [`may_crash`] crashes the node with probability 1 in this many.
const CRASH_ONE_IN: u64 = 50;

/// The panic payload that unwinds out of a crashing node's state machine.
struct Crash;

/// Marks a point at which a `kill -9` could occur. Call it in [`apply`](crate::StateMachine::apply)
/// and [`restore`](crate::StateMachine::restore), between two disk writes.
///
/// In a [`MachineTest`](super::MachineTest), some seeds crash the node here. The state machine's
/// earlier writes stay on its disk, the rest of the call is not executed, and the node restarts
/// later. Outside such a test this does nothing.
///
/// A program needs the feature `sim` only for its tests. For tests in the same crate, put the call
/// under `#[cfg(test)]`. Cargo does not set that for the library when it builds the `tests`
/// directory, so there pass `may_crash` to the state machine as a function. Call it from the thread
/// that applies commands.
///
/// The crash unwinds like a panic, so destructors run. An open transaction's destructor must roll
/// it back.
pub fn may_crash() {
    let should_crash = CRASH_RNG.with_borrow_mut(|rng| {
        let rng = rng.as_mut();
        rng.is_some_and(|rng| rng.one_in(1, CRASH_ONE_IN))
    });
    if should_crash {
        resume_unwind(Box::new(Crash));
    }
}

/// Runs a node's work. Returns false if the node crashed during it.
#[inline]
pub(super) fn run_with_crashes(rng: &mut Option<Chance>, action: impl FnOnce()) -> bool {
    if rng.is_none() {
        action();
        return true;
    }
    CRASH_RNG.set(rng.take());
    let result = catch_unwind(AssertUnwindSafe(action));
    *rng = CRASH_RNG.take();
    match result {
        Ok(()) => true,
        Err(panic) if panic.is::<Crash>() => false,
        Err(panic) => resume_unwind(panic),
    }
}

/// Runs `action` with [`may_crash`] disabled.
pub(super) fn without_crashes<T>(action: impl FnOnce() -> T) -> T {
    let rng = CRASH_RNG.take();
    let result = action();
    CRASH_RNG.set(rng);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_simulated_node_crashes() {
        (0..10 * CRASH_ONE_IN).for_each(|_| may_crash());
        let mut rng = None;
        assert!(run_with_crashes(&mut rng, may_crash));
        rng = Some(Chance::new(1, 1));
        let call_many_times = || (0..100 * CRASH_ONE_IN).for_each(|_| may_crash());
        assert!(!run_with_crashes(&mut rng, call_many_times));
        assert!(rng.is_some());
        assert!(run_with_crashes(&mut rng, || without_crashes(call_many_times)));
        assert!(rng.is_some());
        (0..10 * CRASH_ONE_IN).for_each(|_| may_crash());
    }
}
