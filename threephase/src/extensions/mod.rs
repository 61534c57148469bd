//! What a production system needs beyond the paper's core algorithm.

pub(crate) mod garbage;
pub(crate) mod status;
