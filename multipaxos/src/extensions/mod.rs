//! What a production system needs beyond the paper's core algorithm.

pub(crate) mod first_leader;
pub(crate) mod group;
pub(crate) mod identity;
pub(crate) mod lease;
pub(crate) mod quiescence;
pub(crate) mod read;
pub(crate) mod readmission;
pub(crate) mod reclaim;
pub(crate) mod reconfigure;
pub(crate) mod settings_check;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod transfer;
