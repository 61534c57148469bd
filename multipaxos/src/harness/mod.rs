//! Adapters by which the simulator, the model checker, the benchmarks and the commands run the
//! protocol.

pub(crate) mod algorithm;
pub(crate) mod invariant;
pub(crate) mod named_options;
pub(crate) mod planted_bug;

#[cfg(all(feature = "sim", debug_assertions, not(test)))]
#[used]
/// Compiles the simulator here, so that the tests and tools of a debug build share one instance.
static SIMULATOR: fn(u64, &consensus_core::sim::Settings) -> consensus_core::sim::Outcome =
    consensus_core::sim::run::<crate::MultiPaxos>;
