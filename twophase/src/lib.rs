//! Two-phase commit: either all participants commit their part of a transaction, or none does.
//!
//! # Which layer to use
//!
//! | you want | start a node with | guide |
//! |---|---|---|
//! | a service with network, certificates and disk included | `net_quic::ClusterDir::start_participant` | `docs/guides/databases.md` |
//! | your own loop, transport and storage | [`Node`], as shown below | `docs/guides/own-transport.md` |
//! | the tokio runtime over your own transport | `consensus_core::runtime::start_on` | the documentation of `runtime` |
//!
//! Every layer runs [`TwoPhase`] and takes the same [`Options`]. [`ReplicatedTwoPhase`] replicates
//! the coordinator. A participant is a database or a [custom resource](#custom-resources). Only
//! authors of drivers and transports need [`Config`], [`Message`], [`Record`] and [`Protocol`].
//!
//! # The paper's rules in the code
//!
//! `docs/papers.md` resolves the citations.
//!
//! | rule | file in `src/` | functions |
//! |---|---|---|
//! | **Election**: there is none; the options name the coordinator, or let every node coordinate | `config.rs` | `coordinates` |
//! | The coordinator asks every participant to prepare \[Gray78\] | `coordinator/first_phase.rs` | `on_begin`, `send_prepares` |
//! | If its resource votes yes, a participant forces a `Prepared` record, and then sends the vote | `participant.rs` | `on_resource_vote`, `prepare` |
//! | **Commit**: the coordinator commits if all vote yes, and aborts at the first no | `coordinator/first_phase.rs` | `count_vote` |
//! | The coordinator aborts if a participant stays silent | `flow/resend.rs` | `on_vote_timeout` |
//! | The decision is logged as the presumption requires, and then sent \[Mohan86\] | `coordinator/second_phase.rs` | `decide`, `write_decision` |
//! | A participant applies the decision, and acknowledges it | `participant.rs` | `on_decision`, `acknowledge` |
//! | With all acknowledgements, the coordinator forgets the transaction | `coordinator/second_phase.rs` | `on_acknowledge` |
//! | Without a record, the coordinator responds with the presumption \[Mohan86\] | `coordinator/inquiry.rs` | `on_participant_inquiry` |
//! | Cooperative termination: a participant in doubt asks the others, or blocks \[BernsteinHadzilacosGoodman87\] | `termination.rs` | `on_outcome_timeout`, `on_inquire` |
//! | A restarted node locks and inquires again, and resends its decisions | `recovery.rs` | `resume_in_doubt`, `resume_decisions` |
//!
//! The top of `src/` holds the paper. Start with `message.rs`, `record.rs` and `node.rs`, which
//! dispatches the inputs. `extensions/` adds one-phase commit, garbage collection, the replicated
//! coordinator and the databases, whose dialects are in `postgres/` and `mysql/`; `flow/` decides
//! when to resend; `harness/` has the invariants and the adapters for tests and benchmarks. The
//! [deviations](#deviations-from-the-papers) are listed below.
//!
//! # Usage
//!
//! This crate is enough by itself. A [`Node`] has no threads, sockets or clock: you pass in time,
//! messages and requests, and take out messages and events. Its [`Store`] is a [`MemoryStore`], a
//! `WalStore` (feature `wal`) or your own.
//!
//! ```
//! use twophase::{Event, Kept, MemoryStore, Node, NodeError, NodeId, Options, Outcome, Request, Token, Vote};
//!
//! fn main() -> Result<(), NodeError> {
//!     // A cluster of one. With more members, pass their messages to `node.receive`.
//!     let id = NodeId(1);
//!     let mut node = Node::create(id, &[id], MemoryStore::new(), Options::default())?;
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
//! | `postgres`, `mysql` | the modules of the same names: databases as participants |
//! | `sim`, `model` | the simulator and the model checker of `consensus_core` |
//! | `faults` | planted bugs, only for tests |
//!
//! The rest of this page describes the algorithm.
//!
//! # Overview
//!
//! A coordinator asks every participant whether it can commit. A participant that votes yes has
//! durably stored everything that it needs to commit or abort, and is *in doubt* from then on. If
//! all vote yes, the coordinator decides to commit, otherwise to abort. A commit takes effect when
//! the decision is durable. The coordinator sends the decision to the participants, and resends it
//! to those that do not acknowledge it. Its response about a transaction of which it has no record
//! is the *presumption*, which saves the records and acknowledgements for one of the two outcomes
//! \[Mohan86\]. An in-doubt participant that receives no decision asks the coordinator and the
//! other participants, and is *blocked* until one of them knows the outcome.
//!
//! # Roles and messages
//!
//! Every node is a participant, and the coordinator may take part in its own transactions. Messages
//! between the roles of one node do not use the network.
//!
//! | from | message | to | cumulative message delays |
//! |---|---|---|---|
//! | coordinator | `Prepare` | participants | 1 |
//! | participant | `Vote` | coordinator, which decides | 2 |
//! | coordinator | `Decision` | participants that voted yes | 3 |
//! | participant | `Acknowledge` | coordinator, which forgets | 4 |
//! | coordinator | `CommitOnePhase` | the only participant, which decides | 1 |
//! | participant | `Ended` | coordinator | 2 |
//! | participant in doubt | `Inquire` | coordinator, then all participants | |
//! | node that receives `Inquire` | `Decision`, or `Undecided` | participant in doubt | |
//! | participant that is still working | `Undecided` | coordinator that sent a reminder | |
//! | coordinator, participant | `Greet`, `Hello` | each other, once per incarnation and after a lost connection | |
//!
//! # Persistence rules
//!
//! | action | waits for | reason |
//! |---|---|---|
//! | send `Vote` yes | the participant's `Prepared` record | it may have to commit after a crash |
//! | send `Prepare` under presumed commit | the `Collecting` record, which lists all participants | without a record, the coordinator would presume commit |
//! | send any other `Prepare` or `CommitOnePhase`; emit `Started` | nothing | the transaction ID contains the boot number, which is durable before the node starts, and a request does not bind its sender |
//! | send `Decision` commit; respond to the client | the coordinator's `Decided` record | after a crash, the coordinator would abort the other participants |
//! | send `Decision` abort | `Decided`, under presumed nothing only | presumed abort needs no record; under presumed commit, `Collecting` alone means abort |
//! | send `Acknowledge` for a commit | the participant's `Committed` record, and its resource | afterwards no other node may know the outcome |
//! | send `Acknowledge` for an abort (presumed commit or nothing) | the participant's `Aborted` record, even for an unknown transaction, and its resource | a late `Prepare` would be presumed committed, and a heuristic commit would be forgotten |
//! | write the coordinator's `End` record | all acknowledgements | a participant may still inquire |
//! | answer `Inquire` with abort before voting | an `Aborted` record | the participant gives up its right to vote yes |
//!
//! Messages between the two roles of one node do not wait for the disk. Any record that the
//! receiver writes in response comes later in the same log, and any message that it sends waits for
//! the records of both roles.
//!
//! Log records and messages for a commit in which every participant has updates:
//!
//! | presumption | coordinator's records | each participant's records | messages to, from each participant |
//! |---|---|---|---|
//! | abort | 2, 1 forced | 2, 2 forced | 2, 2 |
//! | commit | 2, 2 forced | 2, 1 forced | 2, 1 |
//! | nothing | 2, 1 forced | 2, 2 forced | 2, 2 |
//!
//! # Guarantees and limits
//!
//! - AC1 to AC3 of [`consensus_core::contract::atomic_commit`] hold under message loss, duplication
//!   and delay and under crashes of all nodes, provided that disks keep synced data. AC5 holds once
//!   all nodes have recovered.
//! - **Blocking**: while a coordinator is down, participants that voted yes and cannot reach a node
//!   that knows the outcome hold their locks indefinitely. They report this (`Blocked`,
//!   [`Status::in_doubt`]), and an operator can resolve the transaction with a *heuristic decision*
//!   (`DecideByHand`). A wrong heuristic decision is reported as damage until an operator
//!   acknowledges it. A coordinator with a replicated log, as in [`ReplicatedTwoPhase`], is
//!   unavailable only during an election.
//! - A client is notified of a commit once the decision is durable. A client that asks after the
//!   outcome has been discarded ([`Options::remembered_max`]) gets `Forgotten`, never the
//!   presumption.
//! - Under presumed commit, a read-only transaction is reported as committed before the decision is
//!   durable \[Mohan86\]. A client that asks again after a coordinator crash may be told that it
//!   aborted. No data depends on that outcome.
//! - Memory: the transactions in flight ([`Options::running_max`]), the outcomes that participants
//!   retain until the coordinator's oldest live transaction is newer ([`Options::span_max`]), and
//!   the commits that no checkpoint of the resource covers.
//! - Not Byzantine fault tolerant. Membership is fixed, and a node whose disk was wiped must not
//!   rejoin under its old ID.
//!
//! # Deviations from the papers
//!
//! - Every `Prepare` names the incarnation of each participant that it is addressed to. Any other
//!   incarnation responds only with its own boot number. A late `Prepare` therefore cannot restart
//!   a transaction that a participant forgot in a crash, and only the named incarnation can assert
//!   that it never voted. This costs one `Greet`/`Hello` handshake per incarnation.
//! - Coordinators include their oldest live transaction in their messages. Participants retain
//!   finished transactions to handle late messages, and discard those that are older.
//! - `Prepare` carries the participant's work. A timer sends only a reminder without it, and work is
//!   resent on evidence of loss (`flow/resend.rs`).
//! - A transaction with one participant is decided by that participant, in one phase
//!   ([`Options::one_phase`]).
//! - An inquiry counts as a yes vote, in case the vote was lost.
//! - Of the transactions in doubt with a silent coordinator, the oldest probes for its return, and
//!   the others inquire less and less often ([`Options::inquire`]).
//! - Only unresponsive participants time out. A participant that is still working says so when
//!   it is reminded, and the coordinator keeps waiting. An in-doubt participant does not ask
//!   other participants while the coordinator responds that it is still collecting votes.
//! - A participant that restarts before it votes is sent a new `Prepare` for its new incarnation.
//! - Under presumed commit, a participant that voted no because it had restarted or was full must
//!   acknowledge the abort. A node of the first release forgets such a vote, and may vote yes on a
//!   later `Prepare`.
//! - A participant writes an abort under presumed abort, and a commit under presumed commit,
//!   without forcing it, as in \[Mohan86\]. `End` records are never forced.
//! - Not implemented: transfer of coordination (last agent), trees of subordinates, and the new
//!   presumed commit without a `Collecting` record \[LampsonLomet93\].
//!
//! # Example
//!
//! This is `examples/standalone.rs`.
//!
//! ```
#![doc = include_str!("../examples/standalone.rs")]
//! ```
//!
//! # Custom resources
//!
//! A participant's resource can be anything that keeps prepared work across a crash, such as files,
//! a queue or a service. For databases, see the features `postgres` and `mysql`. A resource
//! implements [`Resource`](consensus_core::service::external::Resource), and
//! [`ExternalService`](consensus_core::service::external::ExternalService) serves it to clients.
//! This example publishes files:
//!
//! ```
//! use consensus_core::{contract::atomic_commit::*, service::external::Resource};
//! use std::{fs, io, path::PathBuf, task::Waker};
//!
//! struct Files { dir: PathBuf, pending: Vec<Request> }
//!
//! impl Files {
//!     fn file(&self, t: Transaction, state: &str) -> PathBuf {
//!         self.dir.join(format!("{}-{}-{}.{state}", t.coordinator.0, t.boot.0, t.sequence))
//!     }
//!     fn write(&self, t: Transaction, work: &[u8]) -> io::Result<()> {
//!         fs::write(self.file(t, "prepared"), work)?;
//!         fs::File::open(self.file(t, "prepared"))?.sync_all()?; // A yes vote must be durable.
//!         self.sync()
//!     }
//!     fn sync(&self) -> io::Result<()> {
//!         fs::File::open(&self.dir)?.sync_all()
//!     }
//! }
//!
//! impl Resource for Files {
//!     fn woken_by(&mut self, _: Waker) {} // Only asynchronous resources need the waker.
//!     fn tell(&mut self, event: Event) {
//!         let transaction = match event {
//!             Event::Prepare { transaction, work } => {
//!                 let vote = match self.write(transaction, &work) {
//!                     Ok(()) => Vote::Yes { redo: "".into() },
//!                     Err(why) => Vote::No { reason: why.to_string().into() },
//!                 };
//!                 return self.pending.push(Request::Vote { transaction, vote });
//!             }
//!             Event::Commit { transaction: t, .. } => {
//!                 let _ = fs::rename(self.file(t, "prepared"), self.file(t, "published"));
//!                 t
//!             }
//!             Event::Abort { transaction: t } => {
//!                 let _ = fs::remove_file(self.file(t, "prepared"));
//!                 t
//!             }
//!             _ => return,
//!         };
//!         // An outcome may be repeated, and a published file may have been removed since.
//!         let is_prepared = self.file(transaction, "prepared").try_exists();
//!         if matches!(is_prepared, Ok(false)) && self.sync().is_ok() {
//!             // Confirm only now. Until then, the outcome is repeated after a restart.
//!             self.pending.push(Request::Done { transaction, kept: Kept::Resource });
//!         }
//!     }
//!     fn is_waiting(&self) -> bool { !self.pending.is_empty() }
//!     fn take(&mut self, requests: &mut Vec<Request>) { requests.append(&mut self.pending); }
//! }
//!
//! # let temp = tempfile::tempdir()?;
//! # let dir = temp.path().to_owned();
//! let mut files = Files { dir, pending: vec![Request::FoundPrepared { transactions: vec![] }] };
//! # files.pending.clear();
//! # let transaction = Transaction { coordinator: consensus_core::NodeId(1), boot: consensus_core::Boot(1), sequence: 1 };
//! # for event in [
//! #     Event::Prepare { transaction, work: "text".into() },
//! #     Event::Commit { transaction, redo: "".into() },
//! # ] { files.tell(event); }
//! # assert!(matches!(files.pending[..], [Request::Vote { vote: Vote::Yes { .. }, .. }, Request::Done { .. }]));
//! # assert_eq!(fs::read(files.file(transaction, "published"))?, b"text");
//! # fs::remove_file(files.file(transaction, "published"))?;
//! # files.tell(Event::Commit { transaction, redo: "".into() });
//! # assert!(matches!(files.pending[..], [_, _, Request::Done { .. }]));
//! # Ok::<(), io::Error>(())
//! ```
//!
//! At startup, the resource reports the files that are still prepared with `FoundPrepared`. The
//! participant aborts those for which it has not voted.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
#[cfg(any(feature = "postgres", feature = "mysql"))]
extern crate std;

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
mod extensions;
mod flow;
mod harness;
mod message;
#[cfg(feature = "mysql")]
pub mod mysql;
mod node;
mod participant;
mod participant_state;
#[cfg(feature = "postgres")]
pub mod postgres;
mod record;
mod recovery;
mod termination;

#[cfg(feature = "faults")]
#[allow(deprecated)]
pub use compat::Fault;
pub use config::{Config, ConfigError, Options, Presumption};
pub use extensions::replicated::{ReplicatedCoordinator, ReplicatedTwoPhase};
pub use extensions::status::{Refused, Status};
pub use harness::invariant::TwoPhaseInvariants;
#[cfg(feature = "faults")]
pub use harness::planted_bug::PlantedBug;
pub use message::{Ballot, Message};
pub use node::{Timer, TwoPhase};
pub use record::Record;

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

/// A node that runs [`TwoPhase`] on the [`Store`] `S`. Its methods are those of
/// [`consensus_core::node::Node`].
pub type Node<S> = consensus_core::node::Node<TwoPhase, S>;
