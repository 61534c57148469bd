//! Adapters by which the simulator, the model checker, the benchmarks and the commands run the
//! protocol.

pub(crate) mod algorithm;
pub(crate) mod invariant;
pub(crate) mod named_options;
#[cfg(feature = "faults")]
pub(crate) mod planted_bug;
#[cfg(test)]
pub(crate) mod progress_bugs;
