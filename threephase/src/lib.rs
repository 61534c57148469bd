//! Three-phase commit: either all participants commit their part of a transaction, or none does,
//! and the surviving participants can finish it without the coordinator.
//!
//! # Which layer to use
//!
//! | you want | start a node with | guide |
//! |---|---|---|
//! | a service with network, certificates and disk included | `net_quic::ClusterDir::start_participant_with` | `docs/guides/databases.md` |
//! | your own loop, transport and storage | [`Node`], as shown below | `docs/guides/own-transport.md` |
//! | the tokio runtime over your own transport | `consensus_core::runtime::start_on` | the documentation of `runtime` |
//!
//! Every layer runs [`ThreePhase`] and takes the same [`Options`]. **Set [`Options::mode`] to
//! [`Mode::Quorum`] on every node**: the default is not atomic in a partition. Only authors of
//! drivers and transports need [`Config`], [`Message`], [`Record`] and [`Protocol`].
//!
//! # The paper's rules in the code
//!
//! `docs/papers.md` resolves the citations. A *site* is a node. A *round* is an `Epoch`: a number, and
//! the node that owns it. An *attempt* is the pre-commit or pre-abort of one round.
//!
//! | rule | file in `src/` | functions |
//! |---|---|---|
//! | The coordinator asks every participant to vote, and pre-commits if all vote yes \[Skeen81\] | `coordinator.rs` | `send_can_commit`, `on_vote`, `pre_commit` |
//! | A participant forces its yes vote, and later the pre-commit, before it responds | `participant.rs` | `on_resource_vote`, `on_attempt` |
//! | **Commit**: once all sites (classic) or a majority (quorum) have acknowledged the pre-commit | `coordinator.rs` | `on_pre_commit_ack` |
//! | At a timeout, a missing vote aborts; in classic mode, one acknowledgement commits, unless an election has begun | `coordinator.rs` | `on_coordinator_timeout` |
//! | A participant in doubt campaigns when its timer expires | `participant.rs` | `on_participant_timeout` |
//! | The candidate starts a higher round; a site reports its state unless it has joined a still higher one | `election.rs` | `campaign`, `on_elect` |
//! | **Election**: the candidate takes over once all operational sites (classic) or a majority (quorum) have reported, as `evaluate` below counts them | `election.rs` | `advance_election` |
//! | Classic termination: commit if an operational site is pre-committed, else abort \[SkeenStonebraker83\] | `termination.rs` | `evaluate` |
//! | Quorum termination: follow the newest attempt among a majority, else abort \[KeidarDolev98\] | `quorum_termination.rs` | `evaluate` |
//! | The elected coordinator decides once its pre-commit or pre-abort is acknowledged | `election.rs` | `start_attempt`, `advance_election` |
//! | A restarted site in doubt asks the others | `recovery.rs` | `start` |
//!
//! The top of `src/` holds the paper. Start with `message.rs`, `record.rs` and `node.rs`, which
//! dispatches the inputs. `extensions/` adds garbage collection; `flow/` decides which nodes are
//! reachable, and when a timeout is postponed; `harness/` has the invariants and the adapters for
//! tests and benchmarks. The [deviations](#deviations-from-the-papers) are listed below.
//!
//! # Usage
//!
//! This crate is enough by itself. A [`Node`] has no threads, sockets or clock: you pass in time,
//! messages and requests, and take out messages and events. Its [`Store`] is a [`MemoryStore`], a
//! `WalStore` (feature `wal`) or your own.
//!
//! ```
//! use threephase::{Event, Kept, MemoryStore, Mode, Node, NodeError, NodeId, Options, Outcome, Request, Token, Vote};
//!
//! fn main() -> Result<(), NodeError> {
//!     // A cluster of one. With more members, pass their messages to `node.receive`.
//!     let id = NodeId(1);
//!     // The default mode is not atomic in a partition.
//!     let options = Options { mode: Mode::Quorum, ..Options::default() };
//!     let mut node = Node::create(id, &[id], MemoryStore::new(), options)?;
//!     node.request(Request::Begin { token: Token(1), work: vec![(id, "pay".into())] });
//!     loop {
//!         let now = node.deadline().expect("work is pending"); // or the time on your clock
//!         node.step(now, |_to, _bytes| { /* send */ })?;
//!         while let Some(event) = node.next_event() {
//!             match event {
//!                 Event::Prepare { transaction, work } => {
//!                     node.request(Request::Vote { transaction, vote: Vote::Yes { redo: work } });
//!                 }
//!                 Event::Commit { transaction, .. } | Event::Abort { transaction } => {
//!                     node.request(Request::Done { transaction, kept: Kept::Log });
//!                 }
//!                 Event::Ended { outcome, .. } => {
//!                     assert_eq!(outcome, Outcome::Commit);
//!                     return Ok(());
//!                 }
//!                 _ => {}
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
//! As in two-phase commit, a coordinator asks every participant whether it can commit, and a yes
//! vote is durable before it is sent. If all vote yes, the coordinator first makes them
//! *pre-committed*, which tells each that all have voted yes. It decides to commit only once the
//! pre-commit is acknowledged: in classic mode by all responsive sites, in quorum mode by a
//! majority. If the coordinator fails, the surviving sites can therefore elect a new one, compare
//! their states, and finish the transaction \[Skeen81\]. As in that paper, a *site* is a node.
//!
//! - **Classic** mode treats an unresponsive site as failed. It never blocks while a site that has
//!   not failed remains, but it can violate atomicity under a partition.
//! - **Quorum** mode is E3PC \[KeidarDolev98\]. It is atomic under any network behavior, and sites
//!   outside a quorum wait.
//!
//! # Roles and messages
//!
//! Every node is a participant, and the coordinator may take part in its own transactions. Messages
//! between the roles of one node do not use the network.
//!
//! | from | message | to | cumulative message delays |
//! |---|---|---|---|
//! | coordinator | `CanCommit` | participants | 1 |
//! | participant | `Vote` | coordinator | 2 |
//! | coordinator | `PreCommit` | participants | 3 |
//! | participant | `Attempted` | coordinator, which decides | 4 |
//! | coordinator | `DoCommit`, `DoAbort` | participants | 5 |
//! | participant | `Acknowledge` | coordinator, which forgets | 6 |
//! | participant whose timer has expired | `Elect` | every participant | 1 |
//! | participant that receives `Elect` | `Report`, the outcome, or `Refuse` | the candidate | 2 |
//! | elected coordinator | `PreCommit` or `PreAbort`, answered by `Attempted` | participants | 3, 4 |
//! | nodes that want to forget an outcome | `Settle`, `Settled` | each other | |
//! | all | `Greet`, `Hello` | each other, once per incarnation and after a lost connection | |
//!
//! # Persistence rules
//!
//! | action | waits for | reason |
//! |---|---|---|
//! | send `Vote` yes | the `Voted` record, with the work to redo | the participant may have to commit after a crash |
//! | send `Attempted` | the `Attempted` record of that round | the coordinator may then commit and all sites may fail, and one of them must know that a commit was possible |
//! | send `Elect` or `Report` | the `Elected` record of that round | a report stays valid only if its sender rejects all older rounds |
//! | send `DoCommit`; respond to the client | a `Committed` or `Decided` record | the sender may be the only node that knows the outcome |
//! | send `Acknowledge` | the participant's `Decided` record, and its resource | afterwards no other node may know the outcome |
//! | send the coordinator's `PreCommit` | its own `Voted` record, if it is a participant | the pre-commit asserts that all have voted yes, including the coordinator |
//! | send `CanCommit` | nothing | the transaction ID contains the boot number, which is durable before the node starts, and a request does not bind its sender |
//!
//! To commit, a coordinator that is not a participant writes 2 records, 1 of them forced, and sends
//! 3 messages to each participant. A participant forces 3 records and sends 3 messages
//! (`tests/suite/cost.rs`). All 3 records are needed: survivors decide by the vote and the
//! pre-commit, and after the acknowledgement no other node may know the outcome. A coordinator that
//! is also a participant syncs its decision together with its own outcome. A commit then takes 3N
//! syncs, 3 of them sequential, as with a separate coordinator.
//!
//! # Guarantees and limits
//!
//! - AC1 to AC3 of [`consensus_core::contract::atomic_commit`]. In [`Mode::Quorum`], they hold
//!   under message loss, duplication and delay, partitions, and crashes of all nodes. In
//!   [`Mode::Classic`], they hold only while every message arrives within [`Options::bound`], so
//!   that only a failed site is unresponsive. Otherwise two sides may decide differently, and
//!   [`Refused::reversed_outcomes`] counts the conflicts that a site observes.
//! - A recovered site never decides from its own state alone; it asks the others. After a total
//!   failure in classic mode, it waits until every participant has recovered, or one that knows the
//!   outcome.
//! - **Blocking**: in quorum mode, a site that cannot reach a majority of the participants waits
//!   and reports this (`Blocked`, [`Status::in_doubt`]). With two participants, both are needed.
//! - Heuristic decisions are not supported. Requests for them are counted in [`Refused::by_hand`].
//! - Memory: [`Options::running_max`], [`Options::parts_max`], [`Options::remembered_max`], and
//!   commits that no checkpoint of the resource covers.
//! - Not Byzantine fault tolerant. Membership is fixed, and a node whose disk was wiped must not
//!   rejoin under its old ID.
//!
//! # Deviations from the papers
//!
//! - A round includes the ID of its owner, so two candidates never share one, and a candidate
//!   persists its round before sending it. A candidate picks a round above the highest that it has
//!   joined or seen in a `Refuse`, instead of collecting counters first.
//! - A coordinator that receives a candidate's `Elect` leaves the decision to the election. In
//!   quorum mode, a quorum of acknowledgements of its own pre-commit still counts.
//! - `CanCommit` names the incarnation of each participant that it is addressed to. Any other
//!   incarnation votes no.
//! - There is no separate election protocol. Any participant may campaign, and timeouts are staggered
//!   by node ID, so that the lowest usually does.
//! - `CanCommit` carries the participant's work. In quorum mode, timeouts are postponed while a full
//!   link is still delivering earlier messages (`flow/queues.rs`).
//! - Sites forget an outcome once every participant is known to have it, which they learn from the
//!   coordinator's oldest live transaction or through `Settle` (`extensions/garbage.rs`).
//! - A read-only participant goes through all phases, with nothing to apply.
//! - A classic coordinator commits without the unresponsive sites only once at least one site has
//!   acknowledged its pre-commit. Otherwise a total failure could leave a commit that no
//!   participant knows about.
//!
//! # Relation to Paxos
//!
//! Quorum mode is single-decree consensus on one bit, under different names:
//!
//! - A round is a ballot.
//! - Persisting `Elected` before reporting is the promise.
//! - `PreCommit` or `PreAbort` is the proposal, and `attempt` is the ballot of the newest
//!   acceptance.
//! - The candidate adopts the value of the newest attempt in a quorum of reports, for the same
//!   reason as a Paxos proposer: that value may already have been chosen.
//! - The coordinator's own pre-commit is ballot 1, which needs no promises because no ballot
//!   precedes it.
//!
//! Only the free choice is specific to atomic commit: a candidate that finds no attempt must abort,
//! because a commit needs every vote.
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
    ($config:expr, $bug:ident) => {
        consensus_core::planted!($config.options().fault, crate::PlantedBug::$bug)
    };
}

#[cfg(feature = "faults")]
mod compat;
mod config;
mod coordinator;
mod election;
mod extensions;
mod flow;
mod harness;
mod message;
mod node;
mod participant;
mod participant_state;
mod quorum_termination;
mod record;
mod recovery;
mod termination;

pub use config::{Config, ConfigError, Mode, Options};
pub use extensions::status::{Refused, Status};
pub use harness::invariant::ThreePhaseInvariants;
#[cfg(feature = "faults")]
pub use harness::planted_bug::PlantedBug;
pub use message::{Epoch, Message, Stage};
pub use node::{ThreePhase, Timer};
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
    contract::atomic_commit::{
        AbortReason, Event, Kept, Outcome, Reason, Request, Transaction, Vote,
    },
    node::{
        DropReason, MemoryStore, NodeError, NodeOptions, OpenFailure, Store, StoreError,
        StoreViolation, WriteStatus, check_store, check_wiped_store,
    },
};

/// A node that runs [`ThreePhase`] on the [`Store`] `S`. Its methods are those of
/// [`consensus_core::node::Node`].
pub type Node<S> = consensus_core::node::Node<ThreePhase, S>;
