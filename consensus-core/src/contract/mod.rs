//! Contracts between applications and protocols, each a set of requests and events. Applications,
//! clients, checks, scenarios and benchmarks are written once per contract, and work with every
//! protocol that implements it.
//!
//! | contract | agrees on | implemented by |
//! |---|---|---|
//! | [`register`] | one value per instance | `paxos` |
//! | [`replicated_log`] | a sequence of commands | `multipaxos`, `raft` |
//! | [`atomic_commit`] | commit or abort | `twophase`, `threephase` |

mod acceptors;
pub mod atomic_commit;
mod history;
pub(crate) mod leadership;
mod membership;
mod read_only;
pub mod register;
pub mod replicated_log;
mod view;
