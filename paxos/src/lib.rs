//! Single-decree Paxos for any number of independent instances, with reads.
//!
//! # Which layer to use
//!
//! | you want | start a node with | guide |
//! |---|---|---|
//! | a service with network, certificates and disk included | `net_quic::node::start` with the settings of a `ClusterDir` | `docs/guides/registers.md` |
//! | your own loop, transport and storage | [`Node`], as shown below | `docs/guides/own-transport.md` |
//! | the tokio runtime over your own transport | `consensus_core::runtime::start_on` | the documentation of `runtime` |
//!
//! Every layer runs [`Paxos`] and takes the same [`Options`]. Only authors of drivers and
//! transports need [`Config`], [`Message`], [`Record`] and [`Protocol`].
//!
//! # The paper's rules in the code
//!
//! `docs/papers.md` resolves the citations. A *slot* holds the state of one key; it is not a log position.
//!
//! | rule | file in `src/` | functions |
//! |---|---|---|
//! | Phase 1a: there is no leader; a proposer picks a higher ballot and asks for promises [Lamport01 §2.2] | `proposer.rs` | `start_phase1` |
//! | **Election** (phase 1b): an acceptor promises unless it has promised a higher ballot, and reports its acceptance | `acceptor.rs` | `rejection_for`, `try_promise`, `on_prepare` |
//! | P2c: with a quorum of promises, the proposer adopts the value of the highest reported ballot | `proposer.rs` | `on_promise` |
//! | Phase 2a: the proposer sends that value, or else its own | `proposer.rs` | `start_phase2` |
//! | Phase 2b: an acceptor accepts unless it has promised a higher ballot | `acceptor.rs` | `on_accept`, `try_accept` |
//! | **Commit**: a value is chosen once a quorum has accepted it under one ballot | `proposer.rs` | `on_accepted` |
//! | The other learners receive the chosen value [Lamport01 §2.3] | `learner.rs` | `on_chosen`, `learn` |
//! | A preempted proposer waits, and retries with a higher ballot [Lamport01 §2.4] | `outcome.rs` | `on_reject`, `on_retry` |
//! | A restarted acceptor remembers its promise and its acceptance | `acceptor.rs` | `restore` |
//!
//! The top of `src/` holds the paper. Start with `message.rs`, `record.rs` and `node.rs`, which
//! dispatches the inputs. `extensions/` adds reads, sticky proposers and log reclamation; `flow/`
//! decides when to retry, resend or give up; `harness/` has the invariants and the adapters for
//! tests and benchmarks. The [deviations](#deviations-from-the-paper) are listed below.
//!
//! # Usage
//!
//! This crate is enough by itself. A [`Node`] has no threads, sockets or clock: you pass in time,
//! messages and requests, and take out messages and events. Its [`Store`] is a [`MemoryStore`], a
//! `WalStore` (feature `wal`) or your own.
//!
//! ```
//! use paxos::{Event, Instance, MemoryStore, Node, NodeError, NodeId, Options, Request, Token, Version};
//!
//! fn main() -> Result<(), NodeError> {
//!     // A cluster of one. With more members, pass their messages to `node.receive`.
//!     let id = NodeId(1);
//!     let mut node = Node::create(id, &[id], MemoryStore::new(), Options::default())?;
//!     let instance = Instance { key: "lock".into(), version: Version(1) };
//!     node.request(Request::Propose { token: Token(1), instance, value: "mine".into() });
//!     loop {
//!         let now = node.deadline().expect("work is pending"); // or the time on your clock
//!         node.step(now, |_to, _bytes| { /* send */ })?;
//!         while let Some(event) = node.next_event() {
//!             if let Event::Chosen { value, .. } = event {
//!                 assert_eq!(value, "mine");
//!                 return Ok(());
//!             }
//!         }
//!     }
//! }
//! ```
//!
//! The [example](#example) has several nodes, a crash and a restart.
//!
//! # Features
//!
//! No feature is on by default, and the crate is then `no_std`.
//!
//! | feature | adds |
//! |---|---|
//! | `wal` | `WalStore`, which keeps a [`Node`] in a directory |
//! | `sim`, `model` | the simulator and the model checker of `consensus_core` |
//! | `faults` | planted bugs, only for tests |
//!
//! The rest of this page describes the algorithm.
//!
//! # Overview
//!
//! A proposer asks the acceptors to *promise* a ballot, and a quorum of promises reveals any value
//! that may already be chosen. The proposer then asks them to *accept* that value, or its own if
//! there is none. A value is *chosen* once a quorum has accepted it under one ballot. Every phase 1
//! quorum intersects every phase 2 quorum, so a later proposer finds the chosen value and proposes
//! it again. Each instance decides the next *version* of a key, which makes it a compare-and-set on
//! the previous version. An acceptor keeps one value per key, and a read asks a quorum for the
//! newest.
//!
//! # Roles and messages
//!
//! Every node plays all three roles. A node sends no messages to itself.
//!
//! | from | message | to | cumulative message delays |
//! |---|---|---|---|
//! | proposer | `Prepare` | acceptors | 1 |
//! | acceptor | `Promise`, or `Reject`, `Superseded`, `Chosen` | proposer | 2 |
//! | proposer | `Accept` | acceptors | 3 |
//! | acceptor | `Accepted`, or `Reject`, `Superseded`, `Chosen` | proposer, which learns | 4 |
//! | proposer | `Chosen` | learners | 5 |
//! | reader | `Query` | acceptors | 1 |
//! | acceptor | `Report` | reader | 2 |
//!
//! Without failures, a decision costs 4(N−1) messages at its proposer (4(Q−1) if it is thrifty),
//! N−1 more to inform the learners, and two sequential disk writes. An uncontended read costs
//! 2(N−1) messages and no write. With [`Backoff::STICKY`], a node that writes a key again skips
//! phase 1: 3(N−1) messages in all, and one disk write.
//!
//! # Persistence rules
//!
//! | action | must be durable first | reason |
//! |---|---|---|
//! | send `Promise` | the promise | the proposer relies on it |
//! | send `Accepted` | the acceptance, which is also a promise | it may complete a quorum |
//! | send `Report` | all state in the report | a reader may conclude that the value is chosen |
//! | count the local promise, acceptance or report | the same state on this node | the local acceptor is like any other |
//! | send `Prepare`, `Accept`, `Query` | nothing | the ballot or read ID contains the boot number, which is durable before the node starts |
//! | send `Chosen`, emit a chosen value | nothing on this node | the value is durable on a quorum |
//! | send `Reject` | no record of its own | it only makes the proposer retry |
//!
//! # Guarantees and limits
//!
//! - Validity, agreement and freshness as defined in [`consensus_core::contract::register`]. They
//!   hold under message loss, duplication and delay and under crashes of all nodes, provided that
//!   disks keep synced data.
//! - Progress requires that a phase 1 quorum and a phase 2 quorum are up and connected, and that
//!   proposers take turns or back off ([`Backoff`]). Otherwise two proposers can preempt each other
//!   forever.
//! - Not Byzantine fault tolerant: a member that lies can break agreement or exhaust the ballots of
//!   an instance. It cannot cause a panic or an arithmetic overflow on this node. Invalid messages
//!   are counted in [`Refused`].
//! - Membership is fixed. A node whose disk was wiped must not rejoin under its old ID. The program
//!   that starts the node must enforce this.
//! - *Succession*: an application must not propose version v+1 before it knows that v is chosen.
//!   Otherwise version v may be lost.
//! - Memory: each key permanently takes a few machine words, the newest accepted value and the
//!   newest value known to be chosen (one copy if they are equal). Each request in flight has its
//!   own state; [`Options::running_max`] limits their number.
//!
//! # Deviations from the paper
//!
//! - A ballot is (round, node, boot) instead of a number from a set that belongs to the proposer.
//!   Picking a ballot needs no disk write, and no ballot is used twice.
//! - Accepting a ballot also promises it. [Lamport01 §2.2] relies on this but does not state it.
//! - The proposer is the distinguished learner of its ballot, and informs the other learners.
//! - The two phases may use different quorum sizes \[Howard16\].
//! - An acceptor replies to a ballot that it rejects, and reports a value that it knows is chosen.
//! - No distinguished proposer is elected. Proposers take turns by seniority, or back off
//!   (`flow/turns.rs`).
//! - A request is resent only after a later probe has been answered (`flow/resend.rs`).
//! - Version chains, which let an acceptor discard old instances (`acceptor.rs`), and reads
//!   (`extensions/reader.rs`) are not in the paper. Those files contain the safety arguments.
//! - With [`Backoff::STICKY`], the proposer that won a version owns round 0 of the next, and skips
//!   phase 1 (`extensions/sticky.rs`).
//!
//! # Example
//!
//! This is `examples/standalone.rs`.
//!
//! ```
#![doc = include_str!("../examples/standalone.rs")]
//! ```
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

/// Whether the named bug is injected. Always false without the feature `faults`.
macro_rules! planted {
    ($node:expr, StickyBug::$bug:ident) => {
        consensus_core::planted!($node.sticky_bug, crate::StickyBug::$bug)
    };
    ($config:expr, $bug:ident) => {
        consensus_core::planted!($config.options().fault, crate::PlantedBug::$bug)
    };
}

mod acceptor;
#[cfg(feature = "faults")]
mod compat;
mod config;
mod extensions;
mod flow;
mod harness;
mod learner;
mod message;
mod node;
mod outcome;
mod proposer;
mod record;
mod slots;

pub use config::{Ballots, Config, ConfigError, GiveUp, Options};
pub use extensions::status::{Refused, Status};
pub use flow::backoff::Backoff;
pub use harness::invariant::PaxosInvariants;
#[cfg(feature = "faults")]
pub use harness::planted_bug::{PlantedBug, StickyBug};
pub use message::{Acceptance, Message, ReadId};
pub use node::{Paxos, Timer};
pub use record::Record;

#[cfg(feature = "faults")]
#[allow(deprecated)]
pub use compat::Fault;

// With these, a program needs no other dependency.
#[doc(no_inline)]
pub use bytes::Bytes;
pub use consensus_core;
#[cfg(feature = "wal")]
pub use consensus_core::node::WalStore;
pub use consensus_core::{
    Boot, DiskId, NodeId, Protocol, Token,
    contract::register::{Event, Instance, Reason, Request, Version},
    node::{
        DropReason, MemoryStore, NodeError, NodeOptions, OpenFailure, Store, StoreError,
        StoreViolation, WriteStatus, check_store, check_wiped_store,
    },
};

/// A node that runs [`Paxos`] on the [`Store`] `S`. Its methods are those of
/// [`consensus_core::node::Node`].
pub type Node<S> = consensus_core::node::Node<Paxos, S>;
