//! The interface that a replicated service implements.

pub(crate) mod checksum;
pub(crate) mod log_clock;
pub(crate) mod state_machine;
#[cfg(feature = "typed")]
pub mod typed;
