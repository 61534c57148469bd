//! Consistency checkers for histories that clients recorded: linearizability, atomicity and strict
//! serializability. Feature `check`.
//!
//! A checker takes a recorded history and knows nothing about the protocol that produced it. It
//! runs after a test run. The records on the nodes' disks are checked during the run, by
//! [`Invariants`](crate::Invariants).
//!
//! | contract | guarantee | checker |
//! |---|---|---|
//! | register, replicated log | every operation takes effect atomically between its invocation and its response | [`linearizable`] |
//! | atomic commit | each transaction has one outcome, and money is conserved | [`atomicity`] |
//! | transactions over shards | transactions appear to run one at a time, each between its invocation and its response | [`serializable`] |

pub mod atomicity;
pub mod history;
#[expect(clippy::disallowed_types, reason = "hash tables are looked up and never iterated")]
pub mod linearizable;
pub mod serializable;

pub use history::{Entry, History, Pending};
