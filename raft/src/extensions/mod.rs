//! What a production system needs beyond the paper's core algorithm.

pub(crate) mod first_leader;
pub(crate) mod identity;
pub(crate) mod membership;
pub(crate) mod quiescence;
pub(crate) mod read;
pub(crate) mod reclaim;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod transfer;
