//! Former names in the harnesses.

use crate::harness::{Load, in_memory::InMemory};
use consensus_core::Algorithm;

impl<A: Algorithm, L: Load<A>> InMemory<A, L> {
    /// The former name of [`timers_fired`](Self::timers_fired).
    #[deprecated(note = "it is called `timers_fired` now")]
    #[must_use]
    pub const fn alarms(&self) -> u64 {
        self.timers_fired()
    }
}
