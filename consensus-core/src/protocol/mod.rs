//! The interface that a protocol implements, and the parts that protocols share.

pub(crate) mod algorithm;
pub(crate) mod backoff;
mod cluster_settings;
pub(crate) mod dependency;
pub(crate) mod effects;
pub(crate) mod interface;
pub mod options;
pub mod queue_progress;
pub mod rest;
pub(crate) mod round_trip;
pub mod snapshot_offer;
pub(crate) mod timeouts;
pub(crate) mod unsynced;
