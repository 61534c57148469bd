//! What a production system needs beyond the paper's core algorithm.

pub(crate) mod reader;
pub(crate) mod reclaim;
pub(crate) mod recovery;
pub(crate) mod status;
pub(crate) mod sticky;
