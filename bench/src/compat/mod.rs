//! Released shapes that no longer fit the current model. They keep their paths and convert to and
//! from that model. Nothing else in the crate uses them.
#![allow(deprecated)]
// The conversions must keep compiling when the model gains fields.
#![allow(clippy::needless_update)]

pub(crate) mod compare;
mod fault;
mod harness;
pub(crate) mod render;
mod report;
mod run;
mod search;
#[cfg(test)]
mod tests;
pub(crate) mod verdict;

/// The report types of releases up to 0.1.2. They read every report, but omit newer figures: use
/// [`model`](crate::report::model) instead.
pub mod json {
    pub use super::{
        fault::FaultReport,
        report::{Environment, Report},
        run::{Details, PerOperation, Run},
        search::{Search, SearchStep},
        verdict::CheckReport,
    };
    pub use crate::report::model::{
        Durability, Floor, Latency, Loop, Recovery, SCHEMA, Setting, Site, Stages, TimelinePoint,
        Verdict,
    };
}
