//! One machine: a replica of the group, which may run the hosted node, plus the machine's own node
//! of the outer protocol. This file dispatches inputs; `host.rs` runs the replica, and `run.rs`
//! holds the leadership rules.

use super::{
    Config, HOSTED, Hosting, Message, Record,
    host::Host,
    inner::{FnMapping, NestedProtocol},
    relay::Router,
};
use crate::{Boot, Early, Effects, Index, Input, Lsn, NodeId, Protocol, RecoverError, Time};
use alloc::vec::Vec;
use core::{fmt, time::Duration};

pub(super) type Group<H> = <H as Hosting>::Group;
pub(super) type Outer<H> = <H as Hosting>::Outer;
pub(super) type MessageOf<H> =
    Message<<Group<H> as Protocol>::Message, <Outer<H> as Protocol>::Message>;
pub(super) type RecordOf<H> =
    Record<<Group<H> as Protocol>::Record, <Outer<H> as Protocol>::Record>;

/// The hosted node counts as silent after this long, which exceeds the gaps between a running one's
/// messages.
const HOSTED_SILENCE_TIMEOUT: Duration = Duration::from_millis(100);

/// A machine of a cluster that hosts one node of [`Hosting::Outer`] on a [`Hosting::Group`].
///
/// It is a protocol like any other, and implements the outer protocol's contract.
#[derive(Clone)]
pub struct Replicated<H: Hosting> {
    pub(super) config: Config<H>,
    /// `None` if this machine has no replica.
    pub(super) host: Option<NestedProtocol<Host<Group<H>, Outer<H>>>>,
    pub(super) local_node: NestedProtocol<Outer<H>>,
    /// The latest incarnation of the hosted node that has sent a message here, and its machine.
    last_seen_host: (Boot, Option<NodeId>),
    /// When a message of the hosted node last arrived here.
    last_hosted_message_at: Time,
    /// The incarnation that this machine hosted at the end of the last batch.
    hosted_incarnation: Option<Boot>,
    router: Router,
}

impl<H: Hosting> fmt::Debug for Replicated<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = self.replica();
        f.debug_struct("Replicated")
            .field("node", &self.config.node)
            .field("run", &host.map_or(Boot(0), |host| host.log.incarnation))
            .field("leader", &host.and_then(|host| host.leader))
            .field("applied", &host.map_or(Index::ZERO, |host| host.applied_index))
            .finish_non_exhaustive()
    }
}

/// The timers of a machine: those of the group, `G`, of the outer protocol, `O`, and its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer<G, O> {
    /// A timer of the replica.
    Group(G),
    /// A timer of the machine's own node.
    Own(O),
    /// A timer of this incarnation of the hosted node.
    Hosted(Boot, O),
    /// This incarnation's lazy records are due to be proposed.
    Lazy(Boot),
    /// A leader that failed to become the host retries.
    Again,
    /// This machine has not requested the next part of a snapshot in time.
    Snapshot(NodeId),
}

/// The status of one machine: of its replica of the group, `G`, and of its nodes of the outer
/// protocol, `O`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status<G, O> {
    /// The replica's status, if the machine has one.
    pub group: Option<G>,
    /// The machine's own node.
    pub own: O,
    /// The latest incarnation of the hosted node in the log.
    pub run: Boot,
    /// The hosted node's status, if it runs here.
    pub hosted: Option<O>,
    /// How many records of the hosted node are kept here.
    pub records: usize,
    /// The last entry of the group's log that has been compacted here.
    pub compacted: Index,
    /// How many snapshots this machine's incarnation has restored, including at startup.
    pub restored: u64,
}

impl<H: Hosting> Protocol for Replicated<H> {
    type Config = Config<H>;
    type Message = MessageOf<H>;
    type Record = RecordOf<H>;
    type Request = <Outer<H> as Protocol>::Request;
    type Event = <Outer<H> as Protocol>::Event;
    type Timer = Timer<<Group<H> as Protocol>::Timer, <Outer<H> as Protocol>::Timer>;
    type Status = Status<<Group<H> as Protocol>::Status, <Outer<H> as Protocol>::Status>;

    fn recover(
        config: Config<H>,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, RecordOf<H>)>,
    ) -> Result<Self, RecoverError> {
        let (mut host_records, mut own_records, mut last_lsn) = (Vec::new(), Vec::new(), Lsn::ZERO);
        for (lsn, record) in records {
            last_lsn = lsn;
            match record {
                Record::Own(record) => own_records.push((lsn, record)),
                record => host_records.push((lsn, record)),
            }
        }
        Ok(Self {
            host: match config.is_replica() {
                true => {
                    let host =
                        Host::recover_until(config.host_config(), boot, host_records, last_lsn)?;
                    Some(NestedProtocol::new(host, last_lsn))
                }
                false => None,
            },
            local_node: NestedProtocol::new(
                Outer::<H>::recover(config.local_config.clone(), boot, own_records)?,
                last_lsn,
            ),
            router: Router::new(config.node, &config.machines),
            config,
            last_seen_host: (Boot(0), None),
            last_hosted_message_at: Time::ZERO,
            hosted_incarnation: None,
        })
    }

    // Never inlined, so that dependent crates link this instance instead of compiling their own.
    #[inline(never)]
    fn handle(&mut self, now: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        match input {
            Input::Start => {
                self.step_host(now, Input::Start, effects);
                self.step_local(now, Input::Start, effects);
            }
            Input::Receive { from, message } => self.receive(now, from, message, effects),
            Input::Request(request) => self.handle_request(now, request, effects),
            Input::Timer(Timer::Own(timer)) => self.step_local(now, Input::Timer(timer), effects),
            Input::Timer(timer) => self.step_host(now, Input::Timer(timer), effects),
            Input::Durable(lsn) => {
                if let Some(host) = &mut self.host {
                    host.effects.durable_lsn = lsn;
                }
                self.local_node.effects.durable_lsn = lsn;
                self.step_host(now, Input::Durable(lsn), effects);
                self.step_local(now, Input::Durable(lsn), effects);
            }
            Input::Unreachable(node) => {
                self.step_host(now, Input::Unreachable(node), effects);
                self.step_local(now, Input::Unreachable(node), effects);
                if let Some(host) = &mut self.host {
                    host.protocol.step_hosted(now, Input::Unreachable(node));
                }
            }
            Input::Reclaim(before_lsn) => {
                self.step_host(now, Input::Reclaim(before_lsn), effects);
                self.step_local(now, Input::Reclaim(before_lsn), effects);
            }
        }
    }

    #[inline(never)]
    fn flush(&mut self, now: Time, effects: &mut Effects<Self>) {
        self.local_node.flush(now, &Self::LOCAL_MAPPING, effects);
        self.forward_local_output(now, effects);
        let mut released_before = self.local_node.released_before;
        if let Some(host) = &mut self.host {
            host.flush(now, &Self::HOST_MAPPING, effects);
            Self::forward_host_output(now, host, &mut self.router, effects);
            released_before = released_before.min(host.released_before);
        }
        if released_before > Lsn::ZERO {
            effects.release(released_before);
        }
        let hosted_incarnation = self.replica().and_then(Host::hosted_incarnation);
        let previous_incarnation =
            core::mem::replace(&mut self.hosted_incarnation, hosted_incarnation);
        if previous_incarnation.is_some()
            && previous_incarnation != hosted_incarnation
            && let Some(event) = H::moved(self.host_hint())
        {
            // This event depends on no record, so it need not wait for the disk.
            effects.emit_early(event, Early::Authority(Lsn::ZERO));
        }
    }

    fn may_rest(&mut self, idle_heartbeats: u8) {
        if let Some(host) = &mut self.host {
            host.protocol.may_rest(idle_heartbeats);
        }
        self.local_node.protocol.may_rest(idle_heartbeats);
    }

    fn status(&self) -> Self::Status {
        self.build_status(Protocol::status, Protocol::status)
    }
}

impl<H: Hosting> Replicated<H> {
    /// Builds a status, using `describe_group` to describe the replica and `describe_outer` for the nodes of the
    /// outer protocol.
    pub(super) fn build_status<G, O>(
        &self,
        describe_group: impl Fn(&Group<H>) -> G,
        describe_outer: impl Fn(&Outer<H>) -> O,
    ) -> Status<G, O> {
        let host = self.replica();
        Status {
            group: host.map(|host| describe_group(host.replica())),
            own: describe_outer(&self.local_node.protocol),
            run: host.map_or(Boot(0), |host| host.log.incarnation),
            hosted: host.and_then(Host::hosted_node).map(describe_outer),
            records: host.map_or(0, Host::record_count),
            compacted: host.map_or(Index::ZERO, Host::snapshot_index),
            restored: host.map_or(0, |host| host.restore_count),
        }
    }
}

// Routes inputs and outputs between a machine's components.
impl<H: Hosting> Replicated<H> {
    const HOST_MAPPING: FnMapping<Host<Group<H>, Outer<H>>, Self> =
        FnMapping { record: |record| record, timer: |timer| timer };
    const LOCAL_MAPPING: FnMapping<Outer<H>, Self> =
        FnMapping { record: Record::Own, timer: Timer::Own };

    pub(super) fn replica(&self) -> Option<&Host<Group<H>, Outer<H>>> {
        self.host.as_ref().map(|host| &host.protocol)
    }

    /// The latest incarnation that this machine knows of, and its host.
    pub(super) fn latest_incarnation(&self) -> (Boot, Option<NodeId>) {
        let latest_in_log = self.replica().map_or((Boot(0), None), |host| host.latest_incarnation);
        if latest_in_log.0 > self.last_seen_host.0 { latest_in_log } else { self.last_seen_host }
    }

    fn step_host(
        &mut self,
        now: Time,
        input: Input<Host<Group<H>, Outer<H>>>,
        effects: &mut Effects<Self>,
    ) {
        if let Some(host) = &mut self.host {
            host.handle(now, input, &Self::HOST_MAPPING, effects);
            Self::forward_host_output(now, host, &mut self.router, effects);
        }
    }

    fn forward_host_output(
        now: Time,
        host: &mut NestedProtocol<Host<Group<H>, Outer<H>>>,
        router: &mut Router,
        effects: &mut Effects<Self>,
    ) {
        host.forward_messages(effects, |to, message, send_message| {
            router.send(now, to, message, send_message)
        });
        host.forward_events(effects, |(_, event)| event);
    }

    fn step_local(&mut self, now: Time, input: Input<Outer<H>>, effects: &mut Effects<Self>) {
        self.local_node.handle(now, input, &Self::LOCAL_MAPPING, effects);
        self.forward_local_output(now, effects);
    }

    /// Forwards the own node's output. Messages for the hosted node go both to its last known host
    /// and to the group's leader, since either may be out of date. If the hosted node has been
    /// silent, they go to every replica.
    fn forward_local_output(&mut self, now: Time, effects: &mut Effects<Self>) {
        let last_known_host = self.latest_incarnation().1;
        let leader = self.replica().and_then(|host| host.leader);
        let is_hosted_silent = now.since(self.last_hosted_message_at) > HOSTED_SILENCE_TIMEOUT;
        let (replicas, router) = (&self.config.replicas, &mut self.router);
        self.local_node.forward_messages(effects, |to, message, send_message| {
            if to != HOSTED {
                return router.send(now, to, Message::Own(message), send_message);
            }
            let may_be_host = |node: &NodeId| {
                is_hosted_silent || Some(*node) == last_known_host || Some(*node) == leader
            };
            for node in replicas.iter().copied().filter(may_be_host) {
                router.send(now, node, Message::ToHosted(message.clone()), send_message);
            }
        });
        self.local_node.forward_events(effects, |event| event);
    }

    fn receive(
        &mut self,
        now: Time,
        from: NodeId,
        message: MessageOf<H>,
        effects: &mut Effects<Self>,
    ) {
        let Some((from, message)) = self.router.receive(now, from, message, effects) else {
            return;
        };
        match message {
            Message::Own(message) => {
                self.step_local(now, Input::Receive { from, message }, effects)
            }
            Message::FromHosted { run: incarnation, message } => {
                if incarnation >= self.latest_incarnation().0 {
                    self.last_seen_host = (incarnation, Some(from));
                }
                self.last_hosted_message_at = now;
                let from = HOSTED;
                self.step_local(now, Input::Receive { from, message }, effects);
            }
            message => self.step_host(now, Input::Receive { from, message }, effects),
        }
    }

    fn handle_request(
        &mut self,
        now: Time,
        request: <Outer<H> as Protocol>::Request,
        effects: &mut Effects<Self>,
    ) {
        if !H::is_for_hosted(&request) {
            return self.step_local(now, Input::Request(request), effects);
        }
        // Rejections depend on no record.
        let early_reason = Early::Authority(Lsn::ZERO);
        if let Some(event) = H::mistake(&request) {
            return effects.emit_early(event, early_reason);
        }
        if let Some(host) = &mut self.host
            && host.protocol.hosted_incarnation().is_some()
        {
            return host.protocol.step_hosted(now, Input::Request(request));
        }
        if let Some(event) = H::refusal(&request, self.host_hint()) {
            effects.emit_early(event, early_reason);
        }
    }

    /// Another machine that probably runs the hosted node.
    fn host_hint(&self) -> Option<NodeId> {
        let is_remote = |node: &NodeId| *node != self.config.node;
        let leader = self.replica().and_then(|host| host.leader);
        leader.or(self.latest_incarnation().1).filter(is_remote)
    }
}
