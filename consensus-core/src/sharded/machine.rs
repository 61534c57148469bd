//! One machine: its shard replicas, and the commit-protocol nodes that it hosts.

use super::{
    CommitAlgorithm, Config, Event, Message, Record, Request, pinning::PinnedLogTracker,
    relay::Reachability, route::Route,
};
use crate::{
    Boot, Early, Effects, Index, Input, Lsn, NodeId, Protocol, RecoverError, Time,
    admission::OwnDisk,
    contract::atomic_commit,
    replicated::{
        self, LogAlgorithm,
        host::Host,
        inner::{NestedProtocol, OuterMapping, OutgoingMessages},
    },
    service::Group,
    sorted::SortedMap,
};
use alloc::{boxed::Box, vec::Vec};
use core::{fmt, ops::RangeInclusive, time::Duration};

/// Marks an output that depends on no record, and so need not wait for the disk.
pub(super) const NO_RECORD: Early = Early::Authority(Lsn::ZERO);

/// A rewrite needs this fraction of its size in addition, because it leaves segments partly empty.
const REWRITE_PADDING_DIVISOR: u64 = 8;

/// A machine of a sharded cluster: replicas of groups of `G`, and nodes of the commit protocol `C`.
///
/// To a driver, it is an ordinary [`Protocol`].
#[derive(Clone)]
pub struct Sharded<G: LogAlgorithm, C: CommitAlgorithm> {
    pub(super) config: Config<G, C>,
    pub(super) shards: SortedMap<NodeId, NestedProtocol<Host<G, C>>>,
    /// The hosted incarnation of each shard's node, as last reported to the application.
    pub(super) hosted_incarnations: SortedMap<NodeId, Boot>,
    /// The newest incarnation of each shard's node on any machine, as last reported.
    reported_incarnations: SortedMap<NodeId, Boot>,
    /// Each shard's membership index and whether it is settled, as last reported.
    reported_memberships: SortedMap<NodeId, (Index, bool)>,
    pub(super) routes: SortedMap<NodeId, Route>,
    /// How messages travel to the other machines.
    pub(super) reachability: SortedMap<NodeId, Reachability>,
    /// The longest round trip to another machine. Zero if the driver measures none.
    pub(super) round_trip: Duration,
    pinned_log_tracker: PinnedLogTracker,
    /// The bytes that new snapshots may take. Each replica borrows them while it runs.
    disk_room_bytes: u64,
    /// The factor by which the groups' timeouts are scaled: see [`Self::update_timeout_factor`].
    timeout_factor: f64,
    /// The application waits for this machine to transfer all its leaderships.
    is_transfer_pending: bool,
    /// The disk of a readmitted machine, while its replicas may have been added without a disk ID.
    pub(super) unresolved_disk: Option<OwnDisk>,
}

impl<G: LogAlgorithm, C: CommitAlgorithm> fmt::Debug for Sharded<G, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sharded")
            .field("node", &self.config.node)
            .field("hosting", &self.hosted_incarnations)
            .finish_non_exhaustive()
    }
}

/// The timer of one shard's replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Timer<G, C> {
    /// The shard.
    pub shard: NodeId,
    /// The timer.
    pub timer: replicated::Timer<G, C>,
}

/// The status of one shard at one machine.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ShardStatus<G, C> {
    /// The shard.
    pub shard: NodeId,
    /// The machine's replica.
    pub group: G,
    /// The newest known incarnation of the shard's node.
    pub run: Boot,
    /// The shard's node, if it runs here.
    pub node: Option<C>,
    /// The number of records of the shard's node that are kept here.
    pub records: usize,
}

/// Tags the records and timers of a replica with its shard.
struct ShardTag {
    shard: NodeId,
    shard_count: u32,
    timeout_factor: f64,
}

impl<G: LogAlgorithm, C: CommitAlgorithm> OuterMapping<Host<G, C>, Sharded<G, C>> for ShardTag {
    fn record(
        &self,
        record: replicated::Record<G::Record, C::Record>,
    ) -> Record<G::Record, C::Record> {
        let Self { shard, shard_count, .. } = *self;
        Record { shard, shards: shard_count, record }
    }
    fn timer(&self, timer: replicated::Timer<G::Timer, C::Timer>) -> Timer<G::Timer, C::Timer> {
        let shard = self.shard;
        Timer { shard, timer }
    }
    fn delay(
        &self,
        timer: replicated::Timer<G::Timer, C::Timer>,
        delay: RangeInclusive<Duration>,
    ) -> RangeInclusive<Duration> {
        match timer {
            replicated::Timer::Group(timer)
                if self.timeout_factor > 1.0 && G::is_stretched(timer) =>
            {
                delay.start().mul_f64(self.timeout_factor)
                    ..=delay.end().mul_f64(self.timeout_factor)
            }
            _ => delay,
        }
    }
}

impl<G: LogAlgorithm, C: CommitAlgorithm> Protocol for Sharded<G, C> {
    type Config = Config<G, C>;
    type Message = Message<G::Message, C::Message>;
    type Record = Record<G::Record, C::Record>;
    type Request = Request;
    type Event = Event;
    type Timer = Timer<G::Timer, C::Timer>;
    type Status = Vec<ShardStatus<G::Status, C::Status>>;

    fn recover(
        config: Self::Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Self::Record)>,
    ) -> Result<Self, RecoverError> {
        let mut records_by_shard: SortedMap<NodeId, Vec<_>> = SortedMap::new();
        let (mut last_lsn, mut pinned_log_tracker) = (Lsn::ZERO, PinnedLogTracker::default());
        for (lsn, record) in records {
            pinned_log_tracker.count_record::<G, _>(lsn, &record);
            let Record { shard, shards: shard_count, record } = record;
            last_lsn = lsn;
            if shard_count != config.shard_count() {
                let reason = "the cluster was created with another number of shards, which decides where each key \
                    is stored: set the original number";
                return Err(RecoverError { lsn, reason });
            }
            if !config.local_replica_configs.contains_key(&shard) {
                let reason = "it belongs to a shard that has no replica on this machine";
                return Err(RecoverError { lsn, reason });
            }
            records_by_shard.entry(shard).or_default().push((lsn, record));
        }
        let shards = config.local_replica_configs.iter().map(|(shard, host_config)| {
            let records = records_by_shard.remove(shard).unwrap_or_default();
            let host = Host::recover_until(host_config.clone(), boot, records, last_lsn)?;
            Ok((*shard, NestedProtocol::new(host, last_lsn)))
        });
        Ok(Self {
            shards: shards.collect::<Result<_, RecoverError>>()?,
            config,
            hosted_incarnations: SortedMap::new(),
            reported_incarnations: SortedMap::new(),
            reported_memberships: SortedMap::new(),
            routes: SortedMap::new(),
            reachability: SortedMap::new(),
            round_trip: Duration::ZERO,
            pinned_log_tracker,
            disk_room_bytes: u64::MAX,
            timeout_factor: 1.0,
            is_transfer_pending: false,
            unresolved_disk: None,
        })
    }

    // Never inlined, so that dependent crates link this instance instead of compiling their own.
    #[inline(never)]
    fn handle(&mut self, now: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        match input {
            Input::Start => self.step_all_shards(now, &Input::Start, effects),
            Input::Receive { from, message } => self.receive(now, from, message, effects),
            Input::Request(request) => self.handle_request(now, request, effects),
            Input::Timer(Timer { shard, timer }) => {
                self.step_shard(now, shard, Input::Timer(timer), effects);
            }
            Input::Durable(lsn) => {
                self.pinned_log_tracker.count_sync();
                for host in self.shards.values_mut() {
                    host.effects.durable_lsn = lsn;
                }
                self.step_all_shards(now, &Input::Durable(lsn), effects);
            }
            Input::Unreachable(node) => {
                self.step_all_shards(now, &Input::Unreachable(node), effects)
            }
            Input::Reclaim(before_lsn) => self.reclaim(now, before_lsn, effects),
        }
    }

    #[inline(never)]
    fn flush(&mut self, now: Time, effects: &mut Effects<Self>) {
        let (mut released_before, mut cursor) = (None, 0);
        while let Some(shard) = self.next_shard(&mut cursor) {
            let tag = self.tag(shard);
            let Some(host) = self.shards.get_mut(&shard) else {
                continue;
            };
            host.protocol.disk_room_bytes = self.disk_room_bytes;
            host.flush(now, &tag, effects);
            self.disk_room_bytes = host.protocol.disk_room_bytes;
            let (incarnation, host_released_before) =
                (host.protocol.hosted_incarnation(), host.released_before);
            let (latest_incarnation, _) = host.protocol.latest_incarnation;
            released_before =
                Some(released_before.map_or(host_released_before, |released_before: Lsn| {
                    released_before.min(host_released_before)
                }));
            self.report_members(shard, effects);
            self.report_incarnation(shard, incarnation, effects);
            if self.reported_incarnations.insert(shard, latest_incarnation).unwrap_or(Boot(0))
                != latest_incarnation
            {
                effects.emit_early(Event::Begun { shard }, NO_RECORD);
            }
            self.forward_shard_output(now, shard, effects);
        }
        if let Some(released_before) =
            released_before.filter(|released_before| *released_before > Lsn::ZERO)
        {
            effects.release(released_before);
        }
        let first_lsn = effects.last_lsn.0 + 1 - effects.records.len() as u64;
        for (record, lsn) in effects.records.iter().zip(first_lsn..) {
            self.pinned_log_tracker.count_record::<G, _>(Lsn(lsn), record);
        }
        self.update_timeout_factor();
        self.resolve_own_disk();
        let mut hosts = self.shards.values();
        if self.is_transfer_pending && !hosts.any(|host| host.protocol.is_transfer_pending) {
            self.is_transfer_pending = false;
            let leader = self.remote_leader();
            effects.emit_early(Event::HandedOver { leader }, NO_RECORD);
        }
    }

    fn may_rest(&mut self, idle_heartbeats: u8) {
        for (shard, host) in self.shards.iter_mut() {
            host.protocol.may_rest(idle_heartbeats);
            // `set_first_leader` needs reports of starting peers, which only a caller of `may_rest`
            // promises. Left to random timeouts, one machine could lead all shards.
            if let Some(first_machine) = self.config.placement.first_machine_of(*shard) {
                host.protocol.set_first_leader(first_machine);
            }
        }
    }

    /// The log is deleted only from its start, so the replicas are rewritten in the order in which
    /// they pin it. Each copy then frees room for the next. They are written one at a time, because
    /// copies that shared a segment could only be freed together.
    fn grant_disk_room(&mut self, room_bytes: u64, rewrite_before: Option<Lsn>) -> bool {
        let hosts = self.shards.values();
        let unwritten_bytes = hosts.map(|host| host.protocol.unwritten_snapshot_bytes()).sum();
        self.disk_room_bytes = room_bytes.saturating_sub(unwritten_bytes);
        let Some(before_lsn) = rewrite_before else {
            return false;
        };
        if self.shards.values().any(|host| host.protocol.is_rewriting()) {
            return false;
        }
        let pins_log = |host: &&mut NestedProtocol<Host<G, C>>| {
            host.released_before.max(host.protocol.rewritten_before) < before_lsn
        };
        let oldest =
            self.shards.values_mut().filter(pins_log).min_by_key(|host| host.released_before);
        let Some(NestedProtocol { protocol: host, .. }) = oldest else {
            return false;
        };
        let bytes = host.snapshot_bytes() as u64;
        let begins_rewrite =
            host.can_rewrite() && bytes + bytes / REWRITE_PADDING_DIVISOR <= self.disk_room_bytes;
        if begins_rewrite {
            host.begin_rewrite(before_lsn);
        }
        begins_rewrite
    }

    fn status(&self) -> Self::Status {
        self.build_status(Protocol::status, Protocol::status)
    }
}

impl<G: LogAlgorithm, C: CommitAlgorithm> Sharded<G, C> {
    /// The status of each local shard, with `describe_group` and `describe_node` applied to its replica and its node.
    pub(super) fn build_status<S, N>(
        &self,
        describe_group: impl Fn(&G) -> S,
        describe_node: impl Fn(&C) -> N,
    ) -> Vec<ShardStatus<S, N>> {
        let hosts = self.shards.iter().map(|(shard, host)| (shard, &host.protocol));
        let statuses = hosts.map(|(shard, host)| ShardStatus {
            shard: *shard,
            group: describe_group(host.replica()),
            run: host.latest_incarnation.0,
            node: host.hosted_node().map(&describe_node),
            records: host.record_count(),
        });
        statuses.collect()
    }
}

// Inputs and outputs of the local shards.
impl<G: LogAlgorithm, C: CommitAlgorithm> Sharded<G, C> {
    pub(super) fn step_shard(
        &mut self,
        now: Time,
        shard: NodeId,
        input: Input<Host<G, C>>,
        effects: &mut Effects<Self>,
    ) {
        let tag = self.tag(shard);
        if let Some(host) = self.shards.get_mut(&shard) {
            host.protocol.disk_room_bytes = self.disk_room_bytes;
            host.handle(now, input, &tag, effects);
            self.disk_room_bytes = host.protocol.disk_room_bytes;
            self.forward_shard_output(now, shard, effects);
        }
    }

    fn tag(&self, shard: NodeId) -> ShardTag {
        ShardTag {
            shard,
            shard_count: self.config.shard_count(),
            timeout_factor: self.timeout_factor,
        }
    }

    /// Scales default timeouts so that they outlast the recovery of the largest shard. A machine
    /// sends no heartbeats for any shard while it recovers one. With shorter timeouts, every new
    /// leader would be deposed before it could serve.
    fn update_timeout_factor(&mut self) {
        let hosts = self.shards.values();
        let recovery_time = hosts.map(|host| host.protocol.recovery_time()).max();
        if let (Some(timeouts), Some(recovery_time)) = (self.config.timeouts, recovery_time) {
            // Timeouts tolerate a silence of three round trips.
            self.timeout_factor = timeouts.stretch(recovery_time / 3);
        }
    }

    fn step_all_shards(
        &mut self,
        now: Time,
        input: &Input<Host<G, C>>,
        effects: &mut Effects<Self>,
    ) {
        let mut cursor = 0;
        while let Some(shard) = self.next_shard(&mut cursor) {
            self.step_shard(now, shard, input.clone(), effects);
        }
    }

    /// Iterates over the local shards without borrowing the machine.
    fn next_shard(&self, cursor: &mut usize) -> Option<NodeId> {
        *cursor += 1;
        self.shards.keys().nth(*cursor - 1).copied()
    }

    fn reclaim(&mut self, now: Time, before_lsn: Lsn, effects: &mut Effects<Self>) {
        let hosts = self.shards.values();
        let total_bytes = hosts.map(|host| host.protocol.snapshot_bytes()).sum();
        let shard_count = self.shards.len();
        for (shard, host) in &mut self.shards {
            let snapshot_bytes = host.protocol.snapshot_bytes();
            host.protocol.may_rewrite_snapshot = self.pinned_log_tracker.justifies_snapshot(
                *shard,
                snapshot_bytes,
                shard_count,
                total_bytes,
            );
        }
        self.step_all_shards(now, &Input::Reclaim(before_lsn), effects);
    }

    /// The leader of the first local shard that has one. `None` if this machine leads any shard.
    fn remote_leader(&self) -> Option<NodeId> {
        let leaders = self.shards.values().filter_map(|host| host.protocol.leader);
        let mut leaders = leaders.peekable();
        let first_leader = leaders.peek().copied();
        first_leader.filter(|_| leaders.all(|leader| leader != self.config.node))
    }

    /// Forwards the messages and events of a shard's replica and node.
    fn forward_shard_output(&mut self, now: Time, shard: NodeId, effects: &mut Effects<Self>) {
        let Some(host) = self.shards.get_mut(&shard) else {
            return;
        };
        host.forward_events(effects, |(incarnation, event)| Event::Node {
            shard,
            run: incarnation,
            event,
        });
        if !host.has_messages() {
            return;
        }
        let mut outgoing = OutgoingMessages::default();
        host.swap_messages(&mut outgoing);
        outgoing.forward_messages(effects, |to, message, send| match message {
            // The shard's node addresses shards, which must be resolved to machines.
            replicated::Message::FromHosted { run: incarnation, message } if to != shard => {
                let from = shard;
                let message = Message::Node { from, run: incarnation, to, message };
                self.route_to_shard(now, to, message, send);
            }
            replicated::Message::FromHosted { .. } => {}
            message => send(to, Message::Replica { shard, message }),
        });
        if let Some(host) = self.shards.get_mut(&shard) {
            host.swap_messages(&mut outgoing);
        }
    }

    fn report_members(&mut self, shard: NodeId, effects: &mut Effects<Self>) {
        let host = self.shards.get(&shard);
        if let Some((members, membership_index, is_settled)) =
            host.and_then(|host| host.protocol.members())
            && self.reported_memberships.insert(shard, (membership_index, is_settled))
                != Some((membership_index, is_settled))
        {
            let membership =
                Box::new(Group { index: membership_index, members: members.clone(), is_settled });
            effects.emit_early(Event::Members { shard, group: membership }, NO_RECORD);
        }
    }

    /// Notifies the application when a shard's node starts or stops running here.
    fn report_incarnation(
        &mut self,
        shard: NodeId,
        incarnation: Option<Boot>,
        effects: &mut Effects<Self>,
    ) {
        let previous_incarnation = match incarnation {
            Some(incarnation) => self.hosted_incarnations.insert(shard, incarnation),
            None => self.hosted_incarnations.remove(&shard),
        };
        if previous_incarnation == incarnation {
            return;
        }
        effects.emit_early(Event::Hosting { shard, run: incarnation }, NO_RECORD);
    }

    fn handle_request(&mut self, now: Time, request: Request, effects: &mut Effects<Self>) {
        match request {
            Request::Node { shard, run: incarnation, request } => {
                // Drop requests from the resource of an earlier incarnation.
                if let Some(host) = self.shards.get_mut(&shard)
                    && host.protocol.hosted_incarnation() == Some(incarnation)
                {
                    if let atomic_commit::Request::Checkpoint { state } = &request {
                        host.protocol.precede_checkpoint(state.len());
                    }
                    host.protocol.step_hosted(now, Input::Request(request));
                }
            }
            Request::HandOver => {
                self.is_transfer_pending = true;
                for (shard, host) in &mut self.shards {
                    host.protocol.transfer_leadership(self.config.transfer_target(*shard));
                }
            }
            Request::ChangeMembers { shard, since: expected_membership_index, change } => {
                if let Some(host) = self.shards.get_mut(&shard) {
                    host.protocol.change_members(expected_membership_index, *change);
                }
            }
            Request::Ask { shard, id, body } => {
                let incarnation = self.route(shard).0.incarnation;
                let message = Message::Ask { shard, run: incarnation, id, body };
                let send = &mut |to, message| effects.send_early(to, message, NO_RECORD);
                self.route_to_shard(now, shard, message, send);
            }
            Request::Answer { to, shard, id, body } => {
                let Some(incarnation) = self.hosted_incarnations.get(&shard).copied() else {
                    return;
                };
                let body = Some(body);
                let message = Message::Answer { shard, run: incarnation, id, body };
                self.send(now, to, message, effects);
            }
        }
    }
}
