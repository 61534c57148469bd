//! Overdue replies: a timer sends a small probe, and a request is resent only on evidence of loss.
//!
//! The *probe* is a read of no keys. It follows the requests on the same stream, and the shard
//! replies with the requests on which it is still working. Any other earlier request that has no
//! reply by then has been lost, or its reply has. All calls share the probes of a shard.

use super::{
    Gateway, GatewayOutput, PendingCall, RESEND_TIMEOUT, ReadMode, Reply, ShardRequest, Task,
    coordinator_of,
};
use crate::{NodeId, Time, Wire as _, kv::encode, sharded::Request};
use alloc::{collections::VecDeque, vec::Vec};
use bytes::Bytes;
use core::time::Duration;

/// How long a probe may take while no round trip has been measured: TCP's initial timeout
/// (RFC 6298 §2).
const INITIAL_SILENCE_TIMEOUT: Duration = Duration::from_secs(1);

/// The probes of one shard.
#[derive(Debug, Default)]
pub(super) struct Probes {
    /// The ID and the send time of each unanswered probe, oldest first.
    unanswered: VecDeque<(u64, Time)>,
    last_sent_at: Option<Time>,
    /// When the first probe after the shard's latest reply was sent.
    silent_since: Option<Time>,
    /// An upper bound on the round trip to the shard's host. A probe's reply replaces it. Any other
    /// reply includes the shard's work, and so can only lower it.
    round_trip: Option<Duration>,
    /// Whether the shard's incarnation may be of a release that ignores [`ShardRequest::ReadChanged`].
    pub(super) has_lost_read: bool,
}

impl Probes {
    /// Whether a probe has had no reply for longer than the link explains.
    fn is_overdue(&self, now: Time) -> bool {
        let timeout = self
            .round_trip
            .map_or(INITIAL_SILENCE_TIMEOUT, |round_trip| RESEND_TIMEOUT + 2 * round_trip);
        self.silent_since.is_some_and(|since| now.since(since) >= timeout)
    }
}

impl PendingCall {
    /// The ID of the newest unanswered request to `shard`.
    fn newest_request_to(&self, shard: NodeId) -> Option<u64> {
        let requests = self.outstanding_requests.iter();
        requests.filter(|(_, asked_shard)| **asked_shard == shard).map(|(id, _)| *id).max()
    }
}

impl Gateway {
    /// Probes the shards whose replies to a call are overdue.
    pub(super) fn probe_shards(
        &mut self,
        now: Time,
        call_number: u64,
        out: &mut GatewayOutput<'_>,
    ) {
        let Some(call) = self.pending_calls.get(&call_number) else {
            return;
        };
        let shards: Vec<NodeId> = call.outstanding_requests.values().copied().collect();
        for shard in shards {
            self.probe(now, shard, out);
        }
        self.schedule(call_number, now + RESEND_TIMEOUT);
    }

    fn probe(&mut self, now: Time, shard: NodeId, out: &mut GatewayOutput<'_>) {
        let probes = self.probes.entry(shard).or_default();
        if probes.last_sent_at.is_some_and(|sent_at| now.since(sent_at) < RESEND_TIMEOUT) {
            return;
        }
        // The calls that preceded an older probe have timed out.
        probes.unanswered.retain(|(_, sent_at)| now.since(*sent_at) < self.limits.timeout);
        self.last_id += 1;
        probes.unanswered.push_back((self.last_id, now));
        probes.last_sent_at = Some(now);
        probes.silent_since.get_or_insert(now);
        let body = encode(&ShardRequest::Read { keys: Vec::new() });
        out.requests.push(Request::Ask { shard, id: self.last_id, body });
    }

    /// Holds a transaction back if a probe of its coordinator is overdue, and returns whether it did.
    ///
    /// Such a shard is behind a long queue or is changing its leader. The payload would be relayed
    /// through every replica, ahead of the log entries that the new leader needs in order to start.
    pub(super) fn hold_if_silent(
        &mut self,
        now: Time,
        call_number: u64,
        out: &mut GatewayOutput<'_>,
    ) -> bool {
        let Some(PendingCall { task: Task::Transact { steps, .. }, held_for, .. }) =
            self.pending_calls.get_mut(&call_number)
        else {
            return false;
        };
        let shard = coordinator_of(steps, self.shard_count);
        let is_silent = self.probes.get(&shard).is_some_and(|probes| probes.is_overdue(now));
        *held_for = is_silent.then_some(shard);
        if is_silent {
            self.probe(now, shard, out);
            self.schedule(call_number, now + RESEND_TIMEOUT);
        }
        is_silent
    }

    /// Notes that `shard` has replied to a call that began `call_age` ago.
    pub(super) fn on_call_reply(&mut self, now: Time, shard: NodeId, call_age: Duration) {
        let round_trip = &mut self.probes.entry(shard).or_default().round_trip;
        *round_trip = Some(round_trip.map_or(call_age, |round_trip| round_trip.min(call_age)));
        self.on_shard_heard(now, shard);
    }

    /// Ends the silence of `shard`, and wakes the transactions that were held back.
    fn on_shard_heard(&mut self, now: Time, shard: NodeId) {
        if self.probes.get_mut(&shard).and_then(|probes| probes.silent_since.take()).is_none() {
            return;
        }
        let held_calls = self.pending_calls.iter().filter(|(_, call)| call.held_for == Some(shard));
        let call_numbers: Vec<u64> = held_calls.map(|(call_number, _)| *call_number).collect();
        for call_number in call_numbers {
            self.schedule(call_number, now);
        }
    }

    /// If `probe_id` belongs to a probe, resends the requests that its reply shows to be lost.
    pub(super) fn on_probe_reply(
        &mut self,
        now: Time,
        probe_id: u64,
        body: Option<Bytes>,
        out: &mut GatewayOutput<'_>,
    ) {
        let has_probe = |probes: &Probes| probes.unanswered.iter().any(|(id, _)| *id == probe_id);
        let Some((&shard, probes)) = self.probes.iter_mut().find(|(_, probes)| has_probe(probes))
        else {
            return;
        };
        while let Some((_, sent_at)) = probes.unanswered.pop_front_if(|(id, _)| *id <= probe_id) {
            probes.round_trip = Some(now.since(sent_at));
        }
        // A new incarnation has none of the requests.
        let reply = body.and_then(|body| Reply::decode(body).ok());
        let working_ids = reply.map(Reply::into_working_ids).unwrap_or_default();
        let is_lost = |id| id < probe_id && working_ids.binary_search(&id).is_err();
        self.resend_lost(now, shard, is_lost, out);
    }

    /// A new incarnation of `shard` has started, so the requests to the previous one are lost.
    pub(in crate::sharded::store) fn on_shard_restarted(
        &mut self,
        now: Time,
        shard: NodeId,
        out: &mut GatewayOutput<'_>,
    ) {
        // The new host may be further away.
        self.probes.entry(shard).or_default().round_trip = None;
        self.resend_lost(now, shard, |_| true, out);
        self.probes.entry(shard).or_default().has_lost_read = false;
    }

    fn resend_lost(
        &mut self,
        now: Time,
        shard: NodeId,
        is_lost: impl Fn(u64) -> bool,
        out: &mut GatewayOutput<'_>,
    ) {
        self.on_shard_heard(now, shard);
        let call_numbers: Vec<u64> = self
            .pending_calls
            .iter()
            // A resend postpones the call's timer, so it must not keep an expired call alive.
            .filter(|(_, call)| now.since(call.started_at) < self.limits.timeout)
            .filter(|(_, call)| call.newest_request_to(shard).is_some_and(&is_lost))
            .map(|(call_number, _)| *call_number)
            .collect();
        for call_number in call_numbers {
            let task = self.pending_calls.get_mut(&call_number).map(|call| &mut call.task);
            self.probes.entry(shard).or_default().has_lost_read |=
                matches!(task, Some(Task::Read(_)));
            match task {
                // A host of release 0.1.4 would ignore the request again. Locks need no generations.
                Some(Task::Read(read)) if read.mode == ReadMode::RoundsWithGenerations => {
                    read.mode = ReadMode::LockKeys;
                    self.start_attempt(now, call_number, out);
                }
                _ => self.send_requests(now, call_number, out),
            }
        }
    }
}
