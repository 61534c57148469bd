//! One node of any of the five protocols, without threads, sockets or a clock.
//!
//! You give a [`Node`] a [`Store`], and then pass in time, messages and requests. It gives back
//! messages and events. Each protocol crate re-exports these types and has a complete program in
//! `examples/standalone.rs`. Snapshots and membership are in `docs/guides/own-transport.md`.
//!
//! # Slow links
//!
//! Raft and Multi-Paxos need only one ordered connection per peer, and adapt default timeouts to its
//! round trip. A message above 1,500 bytes is announced, and both ends count each other as alive while it
//! crosses the link. If its sender fails meanwhile, the receiver waits three times as long as the
//! link's measured rate explains, unless you call [`Node::report_unreachable`]. A first message that
//! takes over 10 s, or a sudden drop in the rate, may cause an election.
//!
//! # Snapshot transfers
//!
//! A leader retains up to `keep_bytes` (64 MiB) of log for a lagging peer. A peer that is further
//! behind pulls the snapshot in messages of 16 KiB, which leave room for heartbeats on the same
//! connection. A transfer resumes after a lost message or connection.
//!
//! # Resources of 2PC and 3PC
//!
//! **A resource may forget a transaction** once it has applied the outcome. With `Kept::Log` and
//! without `FoundPrepared`, it gets each commit once on top of the restored state. With
//! `Kept::Resource`, outcomes are repeated after a restart: keep prepared transactions durable, and
//! respond `Done` to the outcome of any other.
//!
//! Save its state with [`Node::checkpoint_at`], and monitor [`Node::skipped_checkpoints`].
//! `Request::Checkpoint` is deprecated on a `Node`: it does not say which commits it covers, and holds
//! up the log while it is written.

mod adapter;
mod block;
mod checkpoints;
mod conformance;
mod download;
mod error;
mod founding;
mod handovers;
mod journal;
pub(crate) mod links;
mod log;
mod member_changes;
mod peers;
mod saves;
mod snapshots;
mod step;
mod store;
mod transfer;
#[cfg(feature = "wal")]
mod wal_store;

pub use adapter::{EventOf, NodeProtocol};
pub use conformance::{StoreViolation, check_store, check_wiped_store};
pub use error::{DropReason, NodeError, OpenFailure};
pub use founding::LogTail;
pub use log::LogEvent;
pub use store::{MemoryStore, Store, StoreError, WriteStatus};
#[cfg(feature = "wal")]
pub use wal_store::WalStore;

use crate::{
    ClusterId, Contract, Lsn, Members, NodeId, Protocol, Stepper, Time, Timers, Token,
    admission::OwnDisk,
    contract::{atomic_commit::Transaction, replicated_log::MemberChange},
    hot_vec,
};
use adapter::{Adapter, DirectRequest};
use alloc::{
    collections::VecDeque,
    string::{String, ToString},
    vec::Vec,
};
use bytes::Bytes;
use checkpoints::Checkpoints;
use core::{fmt, time::Duration};
use founding::Origin;
use journal::{Journal, Metadata, StateEnd, Stored};
use links::Links;
use log::LogState;
use peers::Peers;
use saves::Saves;
use snapshots::Snapshots;

/// The interval between compaction steps on a node that has no other reason to step.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(10);

/// The options of a [`Node`]. Where the other defaults will do, pass the protocol's options instead.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeOptions<O> {
    /// The protocol's options. Those that configure its built-in service do not apply, because a
    /// `Node` runs no service.
    pub protocol: O,
    /// The store is compacted when it exceeds both this size and twice its live data. A replicated
    /// log asks for a snapshot after this many bytes of entries, or as many as its last snapshot has if
    /// that is larger. Each replica waits up to half as long again, so that they take turns. Default:
    /// 4 MiB.
    pub compact_bytes: u64,
    /// A larger state is saved in parts of this size, one at a time, and a write to the log waits for
    /// at most one of them. Parts grow to keep up with a busy log, but never beyond 16 MiB. Default:
    /// 512 KiB.
    pub part_bytes: usize,
    /// Keeps clusters apart: nodes exchange messages only if they were created with the same ID, or
    /// both without one. Draw it at random for each new cluster. [`Node::open`] uses the stored ID,
    /// and fails if this is another. A cluster with an ID needs release 0.1.5. Default: none.
    pub cluster: Option<ClusterId>,
    /// Varies the random timeouts, which already differ between nodes and restarts. Default: 0.
    pub seed: u64,
}

impl<O> From<O> for NodeOptions<O> {
    fn from(protocol_options: O) -> Self {
        Self {
            protocol: protocol_options,
            compact_bytes: 4 << 20,
            part_bytes: 512 << 10,
            cluster: None,
            seed: 0,
        }
    }
}

/// An input that waits for the next step.
enum QueuedInput<P: Protocol> {
    Message(NodeId, Bytes),
    Request(P::Request),
    Checkpoint(Transaction, Bytes),
    ChangeMembers(Token, Vec<MemberChange>),
    TransferLeadership(Token, Option<NodeId>),
    Unreachable(NodeId),
    Start,
}

/// A protocol together with its store and its timers.
///
/// [`create`](Self::create) it once, and [`open`](Self::open) it after each restart. Then repeat:
///
/// 1. Pass in the messages that have arrived ([`receive`](Self::receive)) and your requests
///    ([`propose`](Self::propose) for a replicated log, otherwise [`request`](Self::request)).
/// 2. Call [`step`](Self::step), which writes to the store and sends messages.
/// 3. Handle every [`next_event`](Self::next_event), in order.
/// 4. Wait for the next input, for a [pending write](Store::start_append) to finish, or until the
///    [`deadline`](Self::deadline).
///
/// There is no shutdown: dropping a node is as safe as a crash.
pub struct Node<P: NodeProtocol, S> {
    protocol: P,
    stepper: Stepper<P>,
    journal: Journal<S>,
    peers: Peers,
    log: LogState,
    checkpoints: Checkpoints,
    saves: Saves,
    timers: Timers<P::Timer>,
    queued_inputs: Vec<QueuedInput<P>>,
    /// Messages that wait for the block that records their sender's disk.
    deferred_messages: Vec<QueuedInput<P>>,
    /// They are tried again once a later block than this is durable.
    deferred_at_block: u64,
    events: VecDeque<EventOf<P>>,
    now: Time,
    /// When the buffered lazy records must be written.
    write_deadline: Option<Time>,
    /// The protocol is rewriting its live records before this LSN.
    reclaim_target: Option<Lsn>,
    rng_state: u64,
    is_stopped: bool,
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    const IS_LOG: bool = matches!(P::CONTRACT, Contract::ReplicatedLog);

    /// Creates node `id` of a new cluster on a blank store. All `members` must be given the same
    /// list.
    ///
    /// Never call this for a node that has lost its store, because it has forgotten its votes.
    /// Peers that have heard from the old store drop the messages of the new one.
    ///
    /// # Errors
    /// If the store is not blank or fails, or if the members or options are invalid.
    pub fn create(
        id: NodeId,
        members: &[NodeId],
        store: S,
        options: impl Into<NodeOptions<P::Options>>,
    ) -> Result<Self, NodeError> {
        let options = options.into();
        let mut metadata = Self::initial_metadata(id, members, &store)?;
        metadata.origin = options.cluster.map(Origin::without_state);
        let mut node = Self::format(metadata, store, &options, Stored::default())?;
        node.log.snapshots.may_be_ahead = false;
        Ok(node)
    }

    /// Restarts node `id` from its store. The first events rebuild the application's state.
    ///
    /// # Errors
    /// If the store is blank, damaged or another node's, if it fails, or if the options are invalid.
    pub fn open(
        id: NodeId,
        store: S,
        options: impl Into<NodeOptions<P::Options>>,
    ) -> Result<Self, NodeError> {
        Self::try_open(id, store, options).map_err(|failure| failure.error)
    }

    /// Like [`open`](Self::open), but a failure returns the store, for example to
    /// [`join`](Self::join) with a blank one.
    ///
    /// # Errors
    /// As `open`.
    pub fn try_open(
        id: NodeId,
        store: S,
        options: impl Into<NodeOptions<P::Options>>,
    ) -> Result<Self, OpenFailure<S>> {
        let options = options.into();
        let mut journal = Journal::new(store, Metadata::default(), &options);
        let recovered = journal.load().and_then(|contents| {
            let Metadata { node, protocol, origin, .. } = &journal.metadata;
            if *node != id || protocol != P::NAME {
                return Err(NodeError::ForeignStore { node: *node, protocol: protocol.clone() });
            }
            if options.cluster.is_some() && options.cluster != origin.map(|origin| origin.cluster) {
                return Err(NodeError::OtherCluster);
            }
            let recovered = Self::recover(&mut journal.metadata, contents.decode()?, &options)?;
            journal.write_boot()?;
            Ok(recovered)
        });
        match recovered {
            Ok(recovered) => Ok(Self::assemble(journal, recovered, options.seed)),
            Err(error) => Err(OpenFailure { error, store: journal.store }),
        }
    }

    fn format(
        metadata: Metadata,
        store: S,
        options: &NodeOptions<P::Options>,
        initial: Stored<P::Record>,
    ) -> Result<Self, NodeError> {
        if metadata.node.0 == 0 || metadata.members.contains(&NodeId(0)) {
            return Err(NodeError::Config("node IDs start at 1".into()));
        }
        if metadata.disk.0 == 0 {
            return Err(NodeError::Config("the store's ID must be random, not zero".into()));
        }
        let mut journal = Journal::create(store, metadata, options)?;
        let (records, snapshot) = (initial.records.clone(), initial.snapshot.clone());
        let recovered = Self::recover(&mut journal.metadata, initial, options)?;
        if let Some((id, state)) = snapshot {
            journal.write_state(&state, StateEnd::Snapshot(id))?;
        }
        for (_, record) in &records {
            journal.push_record(record);
        }
        journal.write_boot()?;
        Ok(Self::assemble(journal, recovered, options.seed))
    }

    /// Advances the boot number, which must be durable before a ballot or a transaction ID contains it.
    fn recover(
        metadata: &mut Metadata,
        Stored { records, snapshot, checkpoint }: Stored<P::Record>,
        options: &NodeOptions<P::Options>,
    ) -> Result<(P, Peers, LogState, Checkpoints), NodeError> {
        let next_boot = metadata.boot.0.checked_add(1);
        metadata.boot.0 = next_boot.ok_or(NodeError::Damaged("the boot number is out of range"))?;
        let members = Members::new(metadata.members.iter().copied())
            .map_err(|error| NodeError::Config(error.to_string()))?;
        let config =
            P::config(&options.protocol, &members, metadata.node).map_err(NodeError::Config)?;
        let mut settings = P::cluster_settings(&options.protocol);
        metadata.pin_settings(&settings)?;
        let checkpoints = Checkpoints::new(!records.is_empty(), checkpoint);
        let mut protocol = P::recover(config, metadata.boot, records)?;
        if protocol.snapshot() != snapshot.as_ref().map(|(id, _)| *id) {
            return Err(NodeError::Damaged("the snapshot does not match the log"));
        }
        let own_disk = if members.contains(metadata.node) {
            let member_ids: Vec<_> = members.iter().map(|node| node.to_string()).collect();
            settings.push(("members", member_ids.join(",")));
            OwnDisk::initial(metadata.disk)
        } else {
            OwnDisk::replacement(metadata.disk)
        };
        protocol.set_own_disk(own_disk);
        let links = Links::new::<P>(&options.protocol, &members);
        let peers = Peers::new(metadata, own_disk, settings, &protocol, links);
        let position = options.seed.wrapping_add(metadata.node.0.into());
        let snapshots = Snapshots::new(snapshot, options.compact_bytes, position);
        Ok((protocol, peers, LogState::new(snapshots), checkpoints))
    }

    fn assemble(
        journal: Journal<S>,
        (protocol, peers, log, checkpoints): (P, Peers, LogState, Checkpoints),
        seed: u64,
    ) -> Self {
        let Metadata { node, boot, .. } = journal.metadata;
        let incarnation = u64::from(node.0) << 48 | u64::from(boot.0) << 16;
        Self {
            protocol,
            stepper: Stepper::new(journal.last_lsn()),
            checkpoints,
            saves: Saves::default(),
            journal,
            peers,
            log,
            deferred_messages: Vec::new(),
            deferred_at_block: 0,
            timers: Timers::default(),
            queued_inputs: alloc::vec![QueuedInput::Start],
            events: VecDeque::new(),
            now: Time::ZERO,
            write_deadline: None,
            reclaim_target: None,
            rng_state: seed ^ incarnation,
            is_stopped: false,
        }
    }

    /// Queues a message for the next step. Your transport must have authenticated `from`. It may
    /// lose, repeat and reorder messages, but not alter them.
    #[inline]
    pub fn receive(&mut self, from: NodeId, message: impl Into<Bytes>) {
        hot_vec::push(&mut self.queued_inputs, QueuedInput::Message(from, message.into()));
    }

    /// Queues a request of Paxos or of a commit protocol for the next step.
    #[inline]
    pub fn request(&mut self, request: P::Request)
    where
        P::Request: DirectRequest,
    {
        self.checkpoints.on_request_queued(request.as_commit());
        self.enqueue(request);
    }

    #[inline]
    fn enqueue(&mut self, request: P::Request) {
        hot_vec::push(&mut self.queued_inputs, QueuedInput::Request(request));
    }

    /// Reports a lost connection to `peer`. Paxos needs this to end the requests of a node that
    /// is cut off. For the other protocols it only saves waiting for a timeout.
    pub fn report_unreachable(&mut self, peer: NodeId) {
        self.queued_inputs.push(QueuedInput::Unreachable(peer));
    }

    /// Takes the oldest event: a [`LogEvent`] of a replicated log, or else the `Event` of the
    /// protocol's [contract](crate::contract).
    #[inline]
    pub fn next_event(&mut self) -> Option<EventOf<P>> {
        let Some(event) = self.events.pop_front() else {
            // Comes last, so that a caller who collects the events has applied all others by then.
            if !self.log.snapshots.may_be_due() || self.current_save().is_some() {
                return None;
            }
            return self.log.snapshots.take_due_event().and_then(P::Event::log_event);
        };
        P::Event::on_taken(&event, &mut self.log);
        let untranslated = <P::Event as Adapter<P::Request>>::untranslated(&event);
        self.checkpoints.on_event_taken(untranslated.and_then(P::commit_event));
        Some(event)
    }

    /// When to call [`step`](Self::step) if no input arrives. It is already due while inputs are
    /// queued or a part of a state can be written, and `None` if the node is idle.
    #[inline]
    #[must_use]
    pub fn deadline(&self) -> Option<Duration> {
        if !self.queued_inputs.is_empty()
            || self.has_unreported_sync()
            || (self.has_unsaved_state() && self.is_save_due())
        {
            return Some(self.now.since(Time::ZERO));
        }
        // A replicated log reclaims in one step, and only a log has transfers.
        let work_deadline = if Self::IS_LOG {
            self.log.transfers.deadline()
        } else {
            self.reclaim_target.map(|_| self.now + RECLAIM_INTERVAL)
        };
        let earlier_of = |a: Option<Time>, b: Option<Time>| a.min(b).or(a).or(b);
        let timer_deadline = earlier_of(self.timers.next(), self.peers.links.deadline());
        let deadline = earlier_of(timer_deadline, earlier_of(self.write_deadline, work_deadline))?;
        Some(deadline.since(Time::ZERO))
    }

    /// This node's ID.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.journal.metadata.node
    }

    /// The [cluster ID](NodeOptions::cluster) that this node was created with. A node that
    /// [joins](Self::join) needs the same.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.journal.metadata.origin.map(|origin| origin.cluster)
    }

    /// The leader or coordinator, as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.protocol.leader()
    }

    #[cfg(feature = "sim")]
    pub(crate) const fn protocol(&self) -> &P {
        &self.protocol
    }

    /// The protocol's status, for operators.
    #[must_use]
    pub fn status(&self) -> P::Status {
        self.protocol.status()
    }

    /// A problem that an operator must fix, with its remedy, such as a peer whose store has lost
    /// acknowledged blocks. A replicated log also reports each new one as a [`LogEvent::Warning`].
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        self.protocol.warning()
    }

    /// For each peer whose messages were dropped since the start: how many, and the latest reason.
    /// A count that keeps growing needs an operator. A replicated log also reports the first drop
    /// for each peer and reason as a [`LogEvent::Warning`].
    pub fn dropped_messages(&self) -> impl Iterator<Item = (NodeId, u64, &DropReason)> {
        self.peers.dropped_messages()
    }

    /// The store.
    #[must_use]
    pub const fn store(&self) -> &S {
        &self.journal.store
    }

    /// The store, for example to sync it or to reach your own data in it. Leave the blocks alone.
    pub const fn store_mut(&mut self) -> &mut S {
        &mut self.journal.store
    }

    /// Stops the node as a crash would, and returns its store.
    #[must_use]
    pub fn into_store(self) -> S {
        self.journal.store
    }
}

impl<P: NodeProtocol, S> fmt::Debug for Node<P, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.journal.metadata.node)
            .field("cluster", &self.journal.metadata.origin.map(|origin| origin.cluster))
            .field("status", &self.protocol.status())
            .finish_non_exhaustive()
    }
}
