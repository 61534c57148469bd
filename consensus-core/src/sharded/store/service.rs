//! The store's service on one machine: serves its clients' calls and runs the shards that it hosts.

use super::{
    gateway::{Gateway, Out},
    host::{Hosted, Requester},
    members::Manager,
};
use crate::{
    Boot, DiskId, NodeId, Protocol, Time,
    apps::locks::LockPolicy,
    service::{Answer, Call, CallId, Compaction, Manage, Outbox, Refusal, Service, ServiceLimits},
    sharded::{Event, Request, placement::Placement},
    sorted::SortedMap,
};
use alloc::boxed::Box;
use core::time::Duration;

/// An upper bound on the size of a reply, excluding the value that it returns.
pub(in crate::sharded) const ITEM_BYTES: usize = 64;

/// Limits of the store on one machine.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Limits {
    /// Maximum number of pending calls. Further calls are rejected as busy, as is a call that would
    /// bring their total size above 64 MiB. Default: 65,536.
    pub calls_max: usize,
    /// What a transaction does when it finds a key locked. Default: wait-die, in which it waits for
    /// a younger transaction and is otherwise aborted and retried.
    pub policy: LockPolicy,
    /// Number of commits after which a shard writes a checkpoint of its whole state to its log. At
    /// least 1. Default: 4,096. From a state of 1 MiB on, a checkpoint also waits until it makes
    /// 1.5 times its size of log obsolete. The shards' first such checkpoints are staggered.
    pub checkpoint_every: usize,
    /// How long a machine retries a client's call. Default: 10 s, enough for many elections. A
    /// [cut](super::Operation::Cut) holds a shard for at most half of this time.
    pub timeout: Duration,
    /// Maximum number of bytes in one reply from a shard. Must exceed 64, and a value must be at
    /// least 64 bytes smaller. Default: 7 MiB, which fits a transport's largest message. Lowered
    /// for transports with smaller messages.
    pub read_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            calls_max: 65_536,
            policy: LockPolicy::WaitDie,
            checkpoint_every: 4_096,
            timeout: Duration::from_secs(10),
            read_bytes_max: 7 << 20,
        }
    }
}

/// A [store](super) on top of any sharded protocol.
///
/// The shard of a transaction's first step coordinates it. The transaction commits when the commit
/// decision is committed in that shard's replicated log, and the client gets its response only
/// afterwards.
///
/// A client that retries a call with the same [`Sequence`](crate::Sequence), on any machine, gets
/// the original result, because results are recorded in the coordinating shard's log. This requires
/// that the client has only one transaction in flight. If the shard has served 100,000 other
/// clients in the meantime, the call is executed again.
///
/// A call with [`ClientId`](crate::ClientId) zero is executed at most once, but a retry by the
/// client counts as a new call.
#[derive(Debug)]
pub struct StoreService {
    shards: u16,
    limits: Limits,
    gateway: Gateway,
    hosted: SortedMap<NodeId, Hosted>,
    /// `None` if the placement of the shards is unknown.
    manager: Option<Manager>,
    /// The operator's pending request to transfer leadership of all shards hosted here.
    handing_over: Option<CallId>,
    #[cfg(feature = "faults")]
    fault: Option<crate::sharded::PlantedBug>,
}

impl StoreService {
    /// Creates the service for one incarnation of a machine. It does not support membership
    /// changes; the service from [`Algorithm::service`](crate::Algorithm::service) does.
    #[must_use]
    pub const fn new(shards: u16, limits: Limits, boot: Boot) -> Self {
        Self {
            shards,
            limits,
            gateway: Gateway::new(shards, limits, boot),
            hosted: SortedMap::new(),
            manager: None,
            handing_over: None,
            #[cfg(feature = "faults")]
            fault: None,
        }
    }

    pub(in crate::sharded) fn managing(
        mut self,
        placement: Option<Placement>,
        node: NodeId,
    ) -> Self {
        self.manager = placement.map(|placement| Manager::new(placement, node));
        self
    }

    /// Injects a planted bug.
    #[cfg(feature = "faults")]
    #[must_use]
    pub fn with_fault(mut self, fault: Option<crate::sharded::PlantedBug>) -> Self {
        self.fault = fault;
        self.gateway.reads_once = fault == Some(crate::sharded::PlantedBug::ReadOnce);
        self
    }
}

fn split<P: Protocol<Request = Request>>(out: &mut Outbox<P>) -> Out<'_> {
    Out {
        requests: &mut out.requests,
        responses: &mut out.answers,
    }
}

impl<P: Protocol<Request = Request, Event = Event>> Service<P> for StoreService {
    fn application_name(&self) -> &'static str {
        crate::service::BUILT_IN_APPLICATION
    }

    fn configured_limits(&self) -> Option<ServiceLimits> {
        Some(ServiceLimits::Store(Limits {
            // A node lowers this limit to fit its transport, which must not count as a set option.
            read_bytes_max: Limits::default().read_bytes_max,
            ..self.limits
        }))
    }

    fn joined_with(&mut self, disk: DiskId) {
        self.gateway.joined_with(disk);
    }

    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<P>) {
        self.gateway.call(now, call, &mut split(out));
    }

    fn event(&mut self, now: Time, event: Event, out: &mut Outbox<P>) {
        match event {
            Event::Hosting { shard, run } => {
                self.hosted.remove(&shard);
                if let Some(run) = run {
                    let requests = &mut out.requests;
                    let mut hosted = Hosted::new(shard, self.shards, run, &self.limits, requests);
                    hosted.members = self
                        .manager
                        .as_ref()
                        .and_then(|manager| manager.group_of(shard).cloned());
                    #[cfg(feature = "faults")]
                    let hosted = hosted.with_fault(self.fault);
                    self.hosted.insert(shard, hosted);
                }
            }
            Event::Begun { shard } => self.gateway.on_shard_restarted(now, shard, &mut split(out)),
            Event::Members { shard, group } => {
                if let Some(hosted) = self.hosted.get_mut(&shard) {
                    hosted.members = Some((*group).clone());
                }
                if let Some(manager) = &mut self.manager {
                    out.group = manager.learn(shard, *group).map(Box::new);
                }
            }
            Event::Node { shard, run, event } => {
                let hosted = self.hosted.get_mut(&shard);
                if let Some(hosted) = hosted.filter(|hosted| hosted.run == run) {
                    hosted.pass(now, &mut out.requests);
                    hosted.event(event, &mut out.requests);
                }
            }
            Event::Asked {
                from,
                shard,
                id,
                body,
            } => {
                if let Some(hosted) = self.hosted.get_mut(&shard) {
                    let machine = from;
                    hosted.pass(now, &mut out.requests);
                    hosted.on_request(Requester { machine, id }, body, &mut out.requests);
                }
            }
            Event::Answered { id, body } => {
                if let (Some(manager), Some(body)) = (&mut self.manager, &body) {
                    manager.on_reply(now, id, body, &mut split(out));
                }
                self.gateway.on_reply(now, id, body, &mut split(out));
            }
            Event::HandedOver { leader } => {
                if let Some(id) = self.handing_over.take() {
                    let failed = Answer::Refused(Refusal::TransferFailed);
                    let done = |leader| Answer::Done(Manage::encode_leader(leader));
                    out.answer(id, leader.map_or(failed, done));
                }
            }
        }
    }

    /// A transfer hands over all shards that this machine leads, which should be done before it
    /// stops. It cannot name a target, because each shard has its own leader. A membership change
    /// concerns one initial member and is applied to all of its shards.
    fn manage(&mut self, now: Time, id: CallId, request: Manage, out: &mut Outbox<P>) {
        let refusal = match request {
            Manage::Transfer(None) if self.hosted.is_empty() => Refusal::NotLeader(None),
            Manage::Transfer(None) if self.handing_over.is_some() => Refusal::ChangePending,
            Manage::Transfer(None) => {
                self.handing_over = Some(id);
                return out.requests.push(Request::HandOver);
            }
            Manage::Transfer(Some(_)) => Refusal::Unmanaged,
            Manage::Change(changes) => match &mut self.manager {
                Some(manager) => {
                    return manager.change(now, (id, changes), &mut self.gateway, &mut split(out));
                }
                None => Refusal::Unmanaged,
            },
        };
        out.answer(id, Answer::Refused(refusal));
    }

    /// The shards share one log, which is deleted only from its start, so all of them checkpoint.
    fn shorten_log(&mut self, now: Time, out: &mut Outbox<P>) {
        for hosted in self.hosted.values_mut() {
            hosted.checkpoint(now, &mut out.requests);
        }
    }

    fn compaction(&self) -> Option<Compaction> {
        let (mut state_bytes, mut obsolete_bytes) = (0, 0);
        for (size, obsolete) in self.hosted.values().map(Hosted::checkpoint_effect) {
            state_bytes += size as u64;
            obsolete_bytes += obsolete as u64;
        }
        Some(Compaction::Checkpoint {
            state_bytes,
            obsolete_bytes,
        })
    }

    fn next_wake(&self) -> Option<Time> {
        let changing = self.manager.as_ref().and_then(Manager::next);
        let steps = self.hosted.values().filter_map(|hosted| hosted.next_step);
        steps.chain(self.gateway.next()).chain(changing).min()
    }

    fn wake(&mut self, now: Time, out: &mut Outbox<P>) {
        for hosted in self.hosted.values_mut() {
            if hosted.next_step.is_some_and(|due| due <= now) {
                hosted.checkpoint(now, &mut out.requests);
            }
        }
        self.gateway.wake(now, &mut split(out));
        if let Some(manager) = &mut self.manager {
            manager.wake(now, &mut self.gateway, &mut split(out));
        }
    }

    fn abandon(&mut self, _: Time, id: CallId, _: &mut Outbox<P>) {
        self.gateway.abandon(id);
        if let Some(manager) = &mut self.manager {
            manager.abandon(id);
        }
        self.handing_over.take_if(|call_id| *call_id == id);
    }
}
