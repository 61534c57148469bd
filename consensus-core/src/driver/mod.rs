//! Runs a protocol without I/O: the order of a step, the persistence rule and the timers.

pub(crate) mod gate;
pub mod node;
pub(crate) mod stepper;
pub(crate) mod timers;
