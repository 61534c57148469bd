//! Transactions over replicated shards. They stay atomic and do not block when any one machine
//! fails.
//!
//! The data is split into *shards*. Each shard is a group of replicas with a replicated log, and
//! hosts one node of a commit protocol, as [`replicated`](crate::replicated) describes: the node's
//! records are commands in the group's log, and the group's next leader recovers the node from
//! them. A transaction's participants are therefore shards, not machines, and a shard is
//! unavailable only when a majority of its replicas is. Spanner, CockroachDB and TiDB commit across
//! their ranges in the same way. The commit protocol is unaware of the replication. Each
//! incarnation of a shard's node is called a *run*.
//!
//! A [machine](Sharded) holds replicas of several shards on one disk, and hosts the nodes of those that it
//! leads. With the [store] on top:
//!
//! ```text
//! client ── call ─▶ any machine ─ Ask ─▶ machine that leads the first shard named: coordinates
//!                                           ├─ its own log: prepared, decided
//!                                           └─ Prepare ─▶ machine that leads another shard ─▶ that log: prepared
//! ```
//!
//! # Commit point and recovery
//!
//! The shard of a transaction's first step coordinates it. **The transaction commits when the
//! coordinator's commit decision is committed in that shard's replicated log**, that is, when it is
//! durable on a quorum of the shard's replicas. The client gets its response only afterwards. Other
//! shards may apply the outcome later, and keep their locks until then.
//!
//! | last record | state after a crash | recovery |
//! |---|---|---|
//! | none | nothing has happened | the client's machine retries at the next leader |
//! | *prepared*, with the locks | the shard is in doubt | its next leader takes the locks again, then asks the coordinator |
//! | *decided*, in the coordinating shard (the commit point) | the other shards are in doubt | that shard's next leader resends the decision |
//! | *committed*, in each shard | the coordinator may lack acknowledgements | it resends the decision, and the shards acknowledge |
//!
//! The coordinating shard's next leader aborts a transaction that has no *decided* record. A
//! single-shard transaction is the exception: it writes only a *committed* record, which is its
//! commit point.
//!
//! Two machines that cannot reach each other relay their messages through a third, because such a
//! partial partition makes no group elect a new leader.
//!
//! # Why it is strictly serializable
//!
//! 1. Before it votes, a shard locks every key that the transaction reads or writes, and it keeps
//!    the locks until it has applied the outcome. The locks are in the *prepared* record, so they
//!    survive an election. A shard that is only read votes yes like the others: if it released its
//!    locks early, another transaction could intervene.
//! 2. The transaction takes effect at its commit point. All its keys are locked at that moment, and
//!    its client has no response yet.
//! 3. A multi-shard read reads its keys twice. If no key was locked and no version changed, all
//!    values coexisted between the two rounds. A locked key may have a stale value. If the keys are
//!    written too often for this, a transaction locks them all, and the read returns the values
//!    that it saw. If a key has no version, two further rounds also show that no shard has forgotten
//!    a deletion in between.
//! 4. A leader serves a read only after its group has confirmed that it still leads. A read's result
//!    also serves the calls for the same keys that were waiting when it started.
//!
//! # Reading everything
//!
//! A [cut](store::Operation::Cut) is a point-in-time view of all keys, which
//! [scans](store::Operation::Scan) read while writes continue. Backups use it.
//!
//! # A machine whose disk is lost
//!
//! The machine is readmitted like a node of a single replicated log: removed, added as a learner
//! with its new disk, started, and promoted. Any machine accepts these
//! [requests](crate::service::Manage), and responds once all shards of the affected machine have
//! committed the change.
//!
//! # Cost
//!
//! A single-shard transaction takes two message delays, like a command of one Raft group. A
//! multi-shard transaction takes six, and two sequential forced writes.
//! `cargo xtask reproduce --only shards` also counts messages and writes, and measures how long
//! keys stay locked when the coordinator fails.
//!
//! # Limits
//!
//! - A shard's data lives in its leader's memory, and the next leader rebuilds it from the log.
//!   Every replica keeps the last checkpoint and the commits since in memory: up to 2.5 times the
//!   shard's data, and the next checkpoint while it arrives.
//! - Rebuilding a shard blocks the machine for a time that grows with the shard. Default election
//!   timeouts grow accordingly; configured ones must allow for it.
//! - There are at most 64 shards. Their number and the machines' IDs are fixed at bootstrap.
//! - A deleted key leaves the replicas with the shard's next checkpoint. The leader keeps its hash and
//!   its [version](store::Item::version) for a short time.
//! - Each shard remembers the last transaction of the 100,000 clients that it served most recently
//!   as coordinator. A retry by any other client is executed again.
//! - A checkpoint is encoded and replicated in the background, where it takes up to three quarters
//!   of the shard's bandwidth. The shards' checkpoints are staggered.

mod algorithm;
mod config;
mod identity;
mod invariant;
mod machine;
mod message;
mod message_delivery;
mod pinning;
mod placement;
mod relay;
mod route;
pub mod store;

pub use config::{Config, Options};
pub use invariant::ShardedInvariants;
pub use machine::{ShardStatus, Sharded, Timer};
pub use message::{Message, Record};

use crate::{
    Algorithm, Boot, Index, NodeId,
    contract::{atomic_commit, replicated_log::MemberChange},
    service::Group,
};
use alloc::boxed::Box;
use bytes::Bytes;

/// The [name](crate::Algorithm::NAME) of every [`Sharded`], as the status of a node shows it.
pub const NAME: &str = "sharded";

/// Any commit protocol whose nodes can all coordinate.
pub trait CommitAlgorithm:
    Algorithm<Request = atomic_commit::Request, Event = atomic_commit::Event>
{
    /// Returns `options`, changed so that every node may coordinate transactions.
    fn coordinated_by_all(options: Self::Options) -> Self::Options;
}

/// A request from a machine's application.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Request {
    /// A request to the node of a shard. Ignored unless this run is hosted here.
    Node {
        /// The shard.
        shard: NodeId,
        /// The run that the application's resource belongs to.
        run: Boot,
        /// The request.
        request: atomic_commit::Request,
    },
    /// A request to the application that hosts a shard. Both the request and its reply may be lost.
    /// The request arrives at most once, unless the network duplicates messages.
    Ask {
        /// The shard.
        shard: NodeId,
        /// The request ID, which the reply echoes.
        id: u64,
        /// The request.
        body: Bytes,
    },
    /// The reply to [`Event::Asked`].
    Answer {
        /// The requesting machine.
        to: NodeId,
        /// The replying shard.
        shard: NodeId,
        /// The request ID.
        id: u64,
        /// The reply.
        body: Bytes,
    },
    /// Transfers the leadership of all shards that this machine leads, before it stops. Completed
    /// by [`Event::HandedOver`].
    HandOver,
    /// Changes the membership of a shard that this machine leads. Success is reported by
    /// [`Event::Members`]; failure is not reported.
    ChangeMembers {
        /// The shard.
        shard: NodeId,
        /// The request is ignored unless this is the index of the current membership entry.
        since: Index,
        /// The change.
        change: Box<MemberChange>,
    },
}

/// An event that a machine reports to its application.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Event {
    /// A shard's node has started or stopped running here. A new run starts with an empty resource,
    /// which the following events restore.
    Hosting {
        /// The shard.
        shard: NodeId,
        /// The run; `None` if the node no longer runs here.
        run: Option<Boot>,
    },
    /// A new run of a shard's node has started on any machine, so requests to an earlier run may be
    /// lost. Reported on every machine with a replica of the shard.
    Begun {
        /// The shard.
        shard: NodeId,
    },
    /// The membership of a local shard. Reported at startup, on a change, and when the change is
    /// settled.
    Members {
        /// The shard.
        shard: NodeId,
        /// Its members.
        group: Box<Group>,
    },
    /// An event of a shard's node. Once the resource is restored, `Started` and `Prepare` overtake
    /// the events that wait for the shard's log, such as the outcomes of earlier transactions.
    Node {
        /// The shard.
        shard: NodeId,
        /// The run that emitted it.
        run: Boot,
        /// The event.
        event: atomic_commit::Event,
    },
    /// A request from another machine to a shard that is hosted here.
    Asked {
        /// The machine.
        from: NodeId,
        /// The shard.
        shard: NodeId,
        /// The request ID, which the reply echoes.
        id: u64,
        /// The request.
        body: Bytes,
    },
    /// The reply to [`Request::Ask`].
    Answered {
        /// The request ID.
        id: u64,
        /// The reply. `None` if the shard has a newer run, which has not seen the request.
        body: Option<Bytes>,
    },
    /// Completes [`Request::HandOver`].
    HandedOver {
        /// A machine that now leads a shard. `None` if this machine still leads one, or no leader
        /// is known.
        leader: Option<NodeId>,
    },
}

/// Bugs that can be planted, to show that the checks find them. Each breaks one rule of this module.
#[cfg(feature = "faults")]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[doc(hidden)]
pub enum PlantedBug {
    /// The next leader does not take the locks of transactions in doubt again.
    LocksNotRetaken,
    /// A shard that is only read votes read-only and frees its locks before the others hold theirs.
    ReadersUnlockEarly,
    /// A multi-shard read reads its keys only once.
    ReadOnce,
    /// A host that wrote nothing replies without confirming that it still leads.
    UnprovenLeader,
    /// A cut is taken while transactions are in flight.
    CutDoesNotWait,
}
