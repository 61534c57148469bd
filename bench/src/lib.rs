//! Measures all algorithms in the same way: workloads, recorders, harnesses, baselines, reports.
//!
//! To compare the algorithms, run `cargo bench` or `cargo xtask cluster`. Depend on this crate to
//! read their results ([`report`]), to measure an algorithm of your own ([`algorithms::Registry`],
//! see `docs/own-algorithm.md`), or to write a new benchmark ([`harness`]).
//!
//! | module | holds |
//! |---|---|
//! | [`workload`], [`zipf`] | which operations clients send and when, from one seed |
//! | [`algorithms`] | the list of all algorithms |
//! | [`app`] | operations and responses, by contract |
//! | [`recorder`] | results of all operations: latency from the intended start, throughput, timeline |
//! | [`report`] | `report.json`, its schema |
//! | [`baseline`] | an echo server and unreplicated stores, for comparison |
//! | [`harness`] | runs a protocol in memory, in one process, in virtual time |
//! | [`cost`] | the cost of a commit, counted exactly |
//! | [`planet`] | measured round-trip times between regions |
//! | [`verdict`] | whether a run's figures may be used |
//! | [`statistics`] | medians and confidence intervals |
//!
//! Depends on every protocol crate; no protocol crate depends on this one.
#![forbid(unsafe_code)]
#![warn(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod algorithms;
pub mod app;
pub mod baseline;
mod compat;
pub mod cost;
pub mod harness;
#[doc(hidden)]
pub mod load;
pub mod planet;
#[doc(hidden)]
pub mod ready_made;
pub mod recorder;
pub mod report;
pub mod statistics;
pub mod verdict;
pub mod workload;
pub mod zipf;

#[doc(inline)]
pub use consensus_node_core::replicated;

/// The samples in the READMEs of all crates compile.
#[cfg(doctest)]
#[doc = include_str!("../../consensus-core/README.md")]
#[doc = include_str!("../../paxos/README.md")]
#[doc = include_str!("../../multipaxos/README.md")]
#[doc = include_str!("../../raft/README.md")]
#[doc = include_str!("../../twophase/README.md")]
#[doc = include_str!("../../threephase/README.md")]
#[doc = include_str!("../../net-quic/README.md")]
#[doc = include_str!("../README.md")]
struct Readmes;
