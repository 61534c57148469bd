//! The store's service on one machine: serves its clients' calls and runs the shards that it hosts.

use super::{
    Operation, Step,
    gateway::{Gateway, GatewayOutput},
    host::{HostedShard, Requester},
    members::MembershipManager,
};
use crate::{
    Boot, DiskId, NodeId, Protocol, Time, Wire as _,
    apps::locks::LockPolicy,
    service::{
        Answer, Call, CallId, Compaction, DiskUse, Manage, Outbox, Refusal, Service, ServiceLimits,
    },
    sharded::{Event, Request, placement::Placement},
    sorted::SortedMap,
};
use alloc::{boxed::Box, format, string::String};
use core::time::Duration;

/// An upper bound on the size of a reply, excluding the value that it returns.
pub(in crate::sharded) const REPLY_OVERHEAD_BYTES: usize = 64;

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
    /// 1.5 times its size of log obsolete (at most 64 MiB or its own size, whichever is larger). The
    /// shards' first such checkpoints are staggered.
    pub checkpoint_every: usize,
    /// How long a machine retries a client's call. Default: 10 s, enough for many elections. A
    /// [cut](super::Operation::Cut) holds a shard for at most half of this time, and a shard
    /// remembers the [version](super::Item::version) of a deleted key for at least this time.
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
    shard_count: u16,
    limits: Limits,
    gateway: Gateway,
    hosted_shards: SortedMap<NodeId, HostedShard>,
    /// `None` if the placement of the shards is unknown.
    membership_manager: Option<MembershipManager>,
    /// The operator's pending request to transfer leadership of all shards hosted here.
    pending_transfer: Option<CallId>,
    lacks_headroom: bool,
    /// Set once a shard has failed to restore its checkpoint.
    failure: Option<String>,
    #[cfg(feature = "faults")]
    fault: Option<crate::sharded::PlantedBug>,
}

impl StoreService {
    /// Creates the service for one incarnation of a machine. It does not support membership
    /// changes; the service from [`Algorithm::service`](crate::Algorithm::service) does.
    #[must_use]
    pub const fn new(shard_count: u16, limits: Limits, boot: Boot) -> Self {
        Self {
            shard_count,
            limits,
            gateway: Gateway::new(shard_count, limits, boot),
            hosted_shards: SortedMap::new(),
            membership_manager: None,
            pending_transfer: None,
            lacks_headroom: false,
            failure: None,
            #[cfg(feature = "faults")]
            fault: None,
        }
    }

    pub(in crate::sharded) fn with_placement(
        mut self,
        placement: Option<Placement>,
        node: NodeId,
    ) -> Self {
        self.membership_manager =
            placement.map(|placement| MembershipManager::new(placement, node));
        self
    }

    /// Injects a planted bug.
    #[cfg(feature = "faults")]
    #[must_use]
    #[doc(hidden)]
    pub fn with_fault(mut self, fault: Option<crate::sharded::PlantedBug>) -> Self {
        self.fault = fault;
        self.gateway.reads_once = fault == Some(crate::sharded::PlantedBug::ReadOnce);
        self
    }
}

fn borrow_outbox<P: Protocol<Request = Request>>(out: &mut Outbox<P>) -> GatewayOutput<'_> {
    GatewayOutput { requests: &mut out.requests, responses: &mut out.answers }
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

    fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    fn is_query(&self, call: &Call) -> bool {
        matches!(
            Operation::decode(call.body.clone()),
            Ok(Operation::Read { .. } | Operation::Scan { .. })
        )
    }

    fn disk_use(&self, call: &Call) -> DiskUse {
        let adds_nothing = |step: &Step| match step {
            Step::Delete { .. } | Step::Expect { .. } | Step::Lock { .. } => true,
            Step::Put { value, .. } => value.is_empty(),
            Step::Add { .. } | Step::Append { .. } => false,
        };
        match Operation::decode(call.body.clone()) {
            Ok(Operation::Read { .. } | Operation::Cut {} | Operation::Scan { .. }) => {
                DiskUse::Negligible
            }
            Ok(Operation::Transact { steps }) if steps.iter().all(adds_nothing) => {
                DiskUse::Temporary
            }
            _ => DiskUse::Permanent,
        }
    }

    fn joined_with(&mut self, disk: DiskId) {
        self.gateway.set_origin_from_disk(disk);
    }

    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<P>) {
        self.gateway.call(now, call, &mut borrow_outbox(out));
    }

    fn event(&mut self, now: Time, event: Event, out: &mut Outbox<P>) {
        match event {
            Event::Hosting { shard, run: incarnation } => {
                self.hosted_shards.remove(&shard);
                if let Some(incarnation) = incarnation {
                    let requests = &mut out.requests;
                    let mut hosted_shard = HostedShard::new(
                        shard,
                        self.shard_count,
                        incarnation,
                        &self.limits,
                        requests,
                    );
                    hosted_shard.members = self
                        .membership_manager
                        .as_ref()
                        .and_then(|manager| manager.membership_of(shard).cloned());
                    #[cfg(feature = "faults")]
                    let hosted_shard = hosted_shard.with_fault(self.fault);
                    self.hosted_shards.insert(shard, hosted_shard);
                }
            }
            Event::Begun { shard } => {
                self.gateway.on_shard_restarted(now, shard, &mut borrow_outbox(out))
            }
            Event::Members { shard, group } => {
                if let Some(hosted_shard) = self.hosted_shards.get_mut(&shard) {
                    hosted_shard.members = Some((*group).clone());
                }
                if let Some(manager) = &mut self.membership_manager {
                    out.group = manager.update_membership(shard, *group).map(Box::new);
                }
            }
            Event::Node { shard, run: incarnation, event } => {
                let hosted_shard = self.hosted_shards.get_mut(&shard);
                if let Some(hosted_shard) =
                    hosted_shard.filter(|hosted_shard| hosted_shard.incarnation == incarnation)
                {
                    hosted_shard.advance_clock(now, &mut out.requests);
                    hosted_shard.lacks_headroom = self.lacks_headroom;
                    hosted_shard.on_event(event, &mut out.requests);
                    if let Some(reason) = hosted_shard.restore_failure() {
                        self.failure = Some(format!("shard {shard}: {reason}"));
                        // Until the node stops, the shard must neither serve nor write a checkpoint.
                        self.hosted_shards.remove(&shard);
                    }
                }
            }
            Event::Asked { from, shard, id, body } => {
                if let Some(hosted_shard) = self.hosted_shards.get_mut(&shard) {
                    let machine = from;
                    hosted_shard.advance_clock(now, &mut out.requests);
                    hosted_shard.on_request(Requester { machine, id }, body, &mut out.requests);
                }
            }
            Event::Answered { id, body } => {
                if let (Some(manager), Some(body)) = (&mut self.membership_manager, &body) {
                    manager.on_reply(now, id, body, &mut borrow_outbox(out));
                }
                self.gateway.on_reply(now, id, body, &mut borrow_outbox(out));
            }
            Event::HandedOver { leader } => {
                if let Some(call_id) = self.pending_transfer.take() {
                    let failure_response = Answer::Refused(Refusal::TransferFailed);
                    let success_response = |leader| Answer::Done(Manage::encode_leader(leader));
                    out.answer(call_id, leader.map_or(failure_response, success_response));
                }
            }
        }
    }

    /// A transfer hands over all shards that this machine leads, which should be done before it
    /// stops. It cannot name a target, because each shard has its own leader. A membership change
    /// concerns one initial member and is applied to all of its shards.
    fn manage(&mut self, now: Time, id: CallId, request: Manage, out: &mut Outbox<P>) {
        let refusal = match request {
            Manage::Transfer(None) if self.hosted_shards.is_empty() => Refusal::NotLeader(None),
            Manage::Transfer(None) if self.pending_transfer.is_some() => Refusal::ChangePending,
            Manage::Transfer(None) => {
                self.pending_transfer = Some(id);
                return out.requests.push(Request::HandOver);
            }
            Manage::Transfer(Some(_)) => Refusal::Unmanaged,
            Manage::Change(changes) => match &mut self.membership_manager {
                Some(manager) => {
                    return manager.start_change(
                        now,
                        (id, changes),
                        &mut self.gateway,
                        &mut borrow_outbox(out),
                    );
                }
                None => Refusal::Unmanaged,
            },
        };
        out.answer(id, Answer::Refused(refusal));
    }

    /// The shards share one log, which is deleted only from its start, so all of them checkpoint.
    fn shorten_log(&mut self, now: Time, out: &mut Outbox<P>) {
        for hosted_shard in self.hosted_shards.values_mut() {
            hosted_shard.checkpoint(now, &mut out.requests);
        }
    }

    fn set_lacks_headroom(&mut self, lacks_headroom: bool) {
        self.lacks_headroom = lacks_headroom;
    }

    fn compaction(&self) -> Option<Compaction> {
        let (mut state_bytes, mut obsolete_bytes) = (0, 0);
        for (checkpoint_bytes, shard_obsolete_bytes) in
            self.hosted_shards.values().map(HostedShard::checkpoint_effect)
        {
            state_bytes += checkpoint_bytes as u64;
            obsolete_bytes += shard_obsolete_bytes as u64;
        }
        Some(Compaction::Checkpoint { state_bytes, obsolete_bytes })
    }

    fn conflict_count(&self) -> u64 {
        self.gateway.conflict_count
    }

    fn next_blocked_call(&mut self) -> Option<CallId> {
        self.gateway.blocked_calls.pop_first()
    }

    fn next_wake(&self) -> Option<Time> {
        let change_resend_at =
            self.membership_manager.as_ref().and_then(MembershipManager::next_wake);
        let checkpoint_times = self
            .hosted_shards
            .values()
            .filter_map(|hosted_shard| hosted_shard.next_checkpoint_step_at);
        checkpoint_times.chain(self.gateway.next_deadline()).chain(change_resend_at).min()
    }

    fn wake(&mut self, now: Time, out: &mut Outbox<P>) {
        for hosted_shard in self.hosted_shards.values_mut() {
            if hosted_shard.next_checkpoint_step_at.is_some_and(|due_at| due_at <= now) {
                hosted_shard.checkpoint(now, &mut out.requests);
            }
        }
        self.gateway.wake(now, &mut borrow_outbox(out));
        if let Some(manager) = &mut self.membership_manager {
            manager.wake(now, &mut self.gateway, &mut borrow_outbox(out));
        }
    }

    fn abandon(&mut self, _: Time, id: CallId, _: &mut Outbox<P>) {
        self.gateway.abandon(id);
        if let Some(manager) = &mut self.membership_manager {
            manager.abandon(id);
        }
        self.pending_transfer.take_if(|call_id| *call_id == id);
    }
}
