//! One replica of a group, and the hosted node while this replica leads.
//!
//! [`Host`] is a protocol nested in its machine's protocol, which also runs the machine's own node
//! ([`Replicated`](super::Replicated)) or replicas of other groups ([`sharded`](crate::sharded)).

use super::{
    EventOrder, Message, Record, Timer,
    compaction::SnapshotPoint,
    inner::{FnMapping, NestedProtocol},
    log::Log,
    message::SnapshotPart,
    pieces::{PendingSnapshot, SnapshotAssembler},
    room::Rewrite,
    run::Role,
    snapshot::{IncomingTransfer, OutgoingTransfer, Snapshot},
};
use crate::{
    Algorithm, Boot, Effects, Epoch, Gate, Index, Input, Lsn, NodeId, Outlet, Protocol,
    RecoverError, Time,
    admission::OwnDisk,
    contract::replicated_log::{self, Membership},
    log::{Eviction, Run},
    sorted::SortedMap,
};
use alloc::{collections::VecDeque, vec::Vec};

/// Any algorithm that implements the replicated log contract.
pub trait LogAlgorithm:
    Algorithm<Request = replicated_log::Request, Event = replicated_log::Event>
{
}

impl<A> LogAlgorithm for A where
    A: Algorithm<Request = replicated_log::Request, Event = replicated_log::Event>
{
}

/// The configuration of a replica of the group `G` and of its hosted node of `P`.
pub(crate) struct HostConfig<G: Protocol, P: Protocol> {
    pub(crate) node: NodeId,
    pub(crate) group_config: G::Config,
    pub(crate) hosted_config: P::Config,
    pub(crate) reclaim_every: usize,
    pub(crate) compact_every: usize,
    pub(crate) snapshot_part_bytes: usize,
    pub(crate) skips_leadership_proof: bool,
    pub(crate) event_order: fn(&P::Event) -> EventOrder,
}

impl<G: Algorithm, P: Algorithm> Clone for HostConfig<G, P> {
    fn clone(&self) -> Self {
        Self {
            group_config: self.group_config.clone(),
            hosted_config: self.hosted_config.clone(),
            ..*self
        }
    }
}

/// A replica of the group `G` that hosts a node of `P` while it leads.
#[derive(Clone)]
pub(crate) struct Host<G: LogAlgorithm, P: Algorithm> {
    pub(super) config: HostConfig<G, P>,
    pub(super) boot: Boot,
    pub(super) group: NestedProtocol<G>,
    /// Holds the group's events until the records that they depend on are durable.
    gate: Gate,
    /// This replica's copy of the hosted node's records.
    pub(super) log: Log<P::Record>,
    /// The last entry of the group's log that was applied to `log`.
    pub(super) applied_index: Index,
    pub(super) applied_epoch: Epoch,
    /// Bytes of commands since the hosted node was last asked to reclaim.
    pub(super) bytes_since_reclaim: usize,
    /// Bytes that the hosted node rewrote at that time.
    pub(super) rewritten_bytes: usize,
    /// Bytes of commands since this replica's newest snapshot.
    pub(super) bytes_since_snapshot: usize,
    /// The applied entries since then at which a trailing snapshot can be taken, oldest first.
    pub(super) snapshot_points: VecDeque<SnapshotPoint>,
    /// A trailing snapshot has been taken, and may have made entries unnecessary.
    pub(super) has_unreleased_entries: bool,
    /// The LSN of the disk's last reclaim request.
    pub(super) last_reclaim_lsn: Lsn,
    /// Whether a reclaim request justifies writing a large snapshot.
    pub(crate) may_rewrite_snapshot: bool,
    /// The bytes that new snapshots may take on the machine's disk.
    pub(crate) disk_room_bytes: u64,
    pub(super) rewrite: Rewrite,
    /// The bound of the last rewrite, which is not repeated even if it has released less.
    pub(crate) rewritten_before: Lsn,
    pub(super) role: Role<P>,
    /// The group's leader, as far as this replica knows.
    pub(crate) leader: Option<NodeId>,
    /// This replica has requested a leadership transfer, which is still pending.
    pub(crate) is_transfer_pending: bool,
    /// See [`Roster::change_awaits`](crate::admission::Roster::change_awaits).
    pub(super) change_awaits: Option<NodeId>,
    /// The requested transfer target, until the group rejects it.
    pub(super) transfer_target: Option<NodeId>,
    pub(super) epoch: Epoch,
    /// The newest incarnation in the log, and the machine that hosts it.
    pub(crate) latest_incarnation: (Boot, Option<NodeId>),
    pub(super) last_token: u64,
    /// Tokens after this one belong to the current incarnation, or to the attempt to start one.
    pub(super) last_stale_token: u64,
    pub(super) attempt: u64,
    /// Events of the group that are not handled yet. Empty between batches.
    group_events: VecDeque<replicated_log::Event>,
    /// The group's events of the last batch, for invariants.
    pub(super) last_batch_events: Vec<replicated_log::Event>,
    /// Requests to the group in this batch. Empty between batches.
    pub(super) group_requests: Vec<replicated_log::Request>,
    /// The membership and its index, as the group last reported them.
    pub(super) members: Option<(Index, Membership)>,
    /// The snapshot that the group's log depends on, the newest one, and those still to be
    /// restored.
    pub(super) snapshots: Vec<Snapshot>,
    /// Snapshots that are not completely written. The first is in progress.
    pub(super) pending_snapshots: VecDeque<PendingSnapshot>,
    /// Snapshots being sent, by receiver.
    pub(super) outgoing_transfers: SortedMap<NodeId, OutgoingTransfer>,
    /// The part of another machine's snapshot that has arrived.
    pub(super) incoming_transfer: Option<IncomingTransfer>,
    pub(super) restore_count: u64,
    /// A planted bug: a snapshot is sent with the membership that was appended last.
    pub(crate) sends_appended_membership: bool,
}

/// Collects the group's events. Its messages have already been forwarded.
struct EventCollector<'a>(&'a mut VecDeque<replicated_log::Event>);

impl<M> Outlet<M, replicated_log::Event> for EventCollector<'_> {
    fn message(&mut self, to: NodeId, _: M) {
        unreachable!("a message to {to} was left to the gate");
    }
    fn event(&mut self, event: replicated_log::Event) {
        self.0.push_back(event);
    }
    fn release(&mut self, _: Lsn) {}
}

impl<G: LogAlgorithm, P: Algorithm> Protocol for Host<G, P> {
    type Config = HostConfig<G, P>;
    type Message = Message<G::Message, P::Message>;
    type Record = Record<G::Record, P::Record>;
    type Request = P::Request;
    /// An event of the hosted node, and the incarnation in which it was emitted.
    type Event = (Boot, P::Event);
    type Timer = Timer<G::Timer, P::Timer>;
    type Status = ();

    fn recover(
        config: Self::Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Self::Record)>,
    ) -> Result<Self, RecoverError> {
        let records: Vec<_> = records.into_iter().collect();
        let last_lsn = records.last().map_or(Lsn::ZERO, |(lsn, _)| *lsn);
        Self::recover_until(config, boot, records, last_lsn)
    }

    fn handle(&mut self, now: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        match input {
            Input::Start => self.step_group(now, Input::Start, effects),
            Input::Receive { from, message } => self.receive(now, from, message, effects),
            Input::Request(request) => self.step_hosted(now, Input::Request(request)),
            Input::Timer(Timer::Group(timer)) => self.step_group(now, Input::Timer(timer), effects),
            Input::Timer(Timer::Hosted(incarnation, timer)) => {
                if self.hosted_incarnation() == Some(incarnation) {
                    self.step_hosted(now, Input::Timer(timer));
                }
            }
            Input::Timer(Timer::Lazy(incarnation)) => self.on_lazy_timer(incarnation),
            Input::Timer(Timer::Again) => self.on_retry_timer(),
            Input::Timer(Timer::Snapshot(node)) => self.on_part_timeout(node, effects),
            // The machine's own node is not part of this protocol.
            Input::Timer(Timer::Own(_)) => {}
            Input::Durable(lsn) => {
                let mut outlet = EventCollector(&mut self.group_events);
                self.gate.open(lsn, &mut self.group.effects, &mut outlet);
                self.step_group(now, Input::Durable(lsn), effects);
            }
            // The ID is a machine's. The hosted node may use other IDs for its peers, so it is not
            // told.
            Input::Unreachable(node) => self.step_group(now, Input::Unreachable(node), effects),
            Input::Reclaim(before_lsn) => self.on_reclaim(now, before_lsn, effects),
        }
    }

    fn flush(&mut self, now: Time, effects: &mut Effects<Self>) {
        self.last_batch_events.clear();
        self.write_snapshots(effects);
        loop {
            self.group.flush(now, &Self::GROUP_MAPPING, effects);
            self.forward_group_messages(effects);
            let mut outlet = EventCollector(&mut self.group_events);
            self.gate.admit(&mut self.group.effects, &mut outlet);
            while let Some(event) = self.group_events.pop_front() {
                self.on_group_event(now, &event, effects);
                self.last_batch_events.push(event);
            }
            self.end_hosted_batch(now, effects);
            if self.group_requests.is_empty()
                && !self.continue_rewrite(now, effects)
                && !self.release_if_short(now, effects)
            {
                break;
            }
            for request in core::mem::take(&mut self.group_requests) {
                self.step_group(now, Input::Request(request), effects);
            }
        }
        let released_before = self.group.released_before;
        let oldest_snapshot_lsn = self.oldest_needed_snapshot_lsn().unwrap_or(released_before);
        effects.release(released_before.min(oldest_snapshot_lsn));
        if let Role::Hosting(hosted) = &mut self.role {
            hosted.proposals.mark_written(effects.last());
        }
    }

    fn may_rest(&mut self, idle_heartbeats: u8) {
        // Only the group quiesces. An idle hosted node has no timers, and does not track machines.
        self.group.protocol.may_rest(idle_heartbeats);
    }

    fn set_first_leader(&mut self, node: NodeId) {
        self.group.protocol.set_first_leader(node);
    }

    fn status(&self) {}
}

impl<G: LogAlgorithm, P: Algorithm> Host<G, P> {
    const GROUP_MAPPING: FnMapping<G, Self> =
        FnMapping { record: Record::Group, timer: Timer::Group };

    /// Like [`Protocol::recover`]. `last_lsn` is the last LSN on the machine's disk, of any protocol.
    pub(crate) fn recover_until(
        config: HostConfig<G, P>,
        boot: Boot,
        records: Vec<(Lsn, <Self as Protocol>::Record)>,
        last_lsn: Lsn,
    ) -> Result<Self, RecoverError> {
        let (mut group_records, mut assembler) = (Vec::new(), SnapshotAssembler::default());
        for (lsn, record) in records {
            match record {
                Record::Group(record) => group_records.push((lsn, record)),
                Record::Own(_) => {
                    let reason = "it belongs to another node of this machine";
                    return Err(RecoverError { lsn, reason });
                }
                Record::Snapshot { manifest, state } => assembler.add_piece(lsn, manifest, state),
            }
        }
        Ok(Self {
            group: NestedProtocol::new(
                G::recover(config.group_config.clone(), boot, group_records)?,
                last_lsn,
            ),
            gate: Gate::new(last_lsn),
            config,
            boot,
            log: Log::default(),
            applied_index: Index::ZERO,
            applied_epoch: Epoch::ZERO,
            bytes_since_reclaim: 0,
            rewritten_bytes: 0,
            bytes_since_snapshot: 0,
            snapshot_points: VecDeque::new(),
            has_unreleased_entries: false,
            last_reclaim_lsn: Lsn::ZERO,
            may_rewrite_snapshot: true,
            disk_room_bytes: u64::MAX,
            rewrite: Rewrite::Idle,
            rewritten_before: Lsn::ZERO,
            role: Role::Idle,
            leader: None,
            is_transfer_pending: false,
            change_awaits: None,
            transfer_target: None,
            epoch: Epoch::ZERO,
            latest_incarnation: (Boot(0), None),
            last_token: 0,
            last_stale_token: 0,
            attempt: 0,
            group_events: VecDeque::new(),
            last_batch_events: Vec::new(),
            group_requests: Vec::new(),
            members: None,
            snapshots: assembler.snapshots,
            pending_snapshots: VecDeque::new(),
            outgoing_transfers: SortedMap::new(),
            incoming_transfer: None,
            restore_count: 0,
            sends_appended_membership: false,
        })
    }

    pub(super) fn step_group(&mut self, now: Time, input: Input<G>, effects: &mut Effects<Self>) {
        self.group.handle(now, input, &Self::GROUP_MAPPING, effects);
        self.forward_group_messages(effects);
    }

    fn forward_group_messages(&mut self, effects: &mut Effects<Self>) {
        self.group.forward_messages(effects, |to, message, send_message| {
            send_message(to, Message::Group(message));
        });
    }

    /// Passes an input to the hosted node, or drops it if the node does not run here.
    pub(crate) fn step_hosted(&mut self, now: Time, input: Input<P>) {
        if let Role::Hosting(hosted) = &mut self.role {
            hosted.handle(now, input);
        }
    }

    /// See [`Algorithm::on_peer_alive`].
    pub(crate) fn on_hosted_peer_alive(&mut self, now: Time, peer: NodeId) {
        if let Role::Hosting(hosted) = &mut self.role {
            hosted.protocol.on_peer_alive(now, peer);
        }
    }

    /// The incarnation that is hosted here, if any.
    pub(crate) fn hosted_incarnation(&self) -> Option<Boot> {
        match &self.role {
            Role::Hosting(hosted) => Some(hosted.incarnation),
            Role::Idle | Role::Claiming { .. } => None,
        }
    }

    /// The hosted node, if it runs here.
    pub(crate) fn hosted_node(&self) -> Option<&P> {
        match &self.role {
            Role::Hosting(hosted) => Some(&hosted.protocol),
            Role::Idle | Role::Claiming { .. } => None,
        }
    }

    /// The replica of the group.
    pub(crate) const fn replica(&self) -> &G {
        &self.group.protocol
    }

    /// See [`Algorithm::eviction`].
    pub(crate) fn eviction(&mut self) -> Option<&mut Eviction> {
        self.group.protocol.eviction()
    }

    /// The group's entries in a record.
    pub(crate) fn entries(record: &<Self as Protocol>::Record) -> Option<&Run> {
        match record {
            Record::Group(record) => G::entries(record),
            Record::Own(_) | Record::Snapshot { .. } => None,
        }
    }

    /// See [`Algorithm::set_own_disk`].
    pub(crate) fn set_own_disk(&mut self, disk: OwnDisk) {
        self.group.protocol.set_own_disk(disk);
    }

    /// The group's membership, its index, and whether it is committed and not joint.
    pub(crate) fn members(&self) -> Option<(&Membership, Index, bool)> {
        let (index, members) = self.members.as_ref()?;
        let is_settled = *index <= self.applied_index && members.outgoing.is_empty();
        Some((members, *index, is_settled))
    }

    /// The number of records of the hosted node that are kept here.
    pub(crate) fn record_count(&self) -> usize {
        self.log.count()
    }

    fn receive(
        &mut self,
        now: Time,
        from: NodeId,
        message: <Self as Protocol>::Message,
        effects: &mut Effects<Self>,
    ) {
        match message {
            Message::Group(message) => {
                self.step_group(now, Input::Receive { from, message }, effects);
            }
            Message::ToHosted(message) => self.step_hosted(now, Input::Receive { from, message }),
            Message::Snapshot { manifest, at: offset, part } => {
                self.on_snapshot_part(from, manifest, offset, SnapshotPart::decode(&part), effects);
            }
            Message::SnapshotWanted { id, at: offset } => {
                self.on_part_request(now, from, id, offset, effects)
            }
            // For the machine's own node.
            Message::Own(_) | Message::FromHosted { .. } => {}
        }
    }
}
