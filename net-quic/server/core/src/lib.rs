//! The part of `consensus-node` that the benchmarks share: the algorithms that a node can run, their
//! compiled instances, and the routing of keys.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod compiled;
#[doc(hidden)]
pub mod files;
pub mod placement;
pub mod registry;
pub mod replicated;
pub mod routing;
