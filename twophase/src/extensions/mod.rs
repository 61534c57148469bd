//! What a production system needs beyond the paper's core algorithm.

#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) mod database;
pub(crate) mod garbage;
pub(crate) mod one_phase;
pub(crate) mod replicated;
pub(crate) mod status;
