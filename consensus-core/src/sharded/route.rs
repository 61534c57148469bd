//! One machine's knowledge of which machine hosts each shard's commit-protocol node.

use super::relay::LINK_SILENCE_TIMEOUT;
use crate::{Boot, NodeId, Time};
use core::time::Duration;

/// Messages further apart than this are not retries of each other: protocols retry sooner.
const RETRY_GAP_MAX: Duration = Duration::from_secs(30);

/// A shard's node is probed after this long without a reply, and at most this often.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The route from this machine to the node of one shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Route {
    /// The newest known incarnation of the node. `host_machine` is the machine that runs it.
    pub(super) incarnation: Boot,
    host_machine: Option<NodeId>,
    /// When the first and the latest unanswered message were sent.
    unanswered_send_times: Option<(Time, Time)>,
    /// When the first and the latest unanswered probe were sent.
    unanswered_probe_times: Option<(Time, Time)>,
    next_report_at: Time,
}

/// How a message for a shard's node is sent to one of the shard's replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Delivery {
    /// Directly, because the node runs, or may run, on that machine.
    Direct,
    /// That machine forwards the message unless it runs the node itself.
    Relayed,
    /// The message is not sent to that machine.
    Skipped,
}

impl Route {
    /// Records that a message from the shard's node has arrived from `machine`.
    pub(super) fn on_message(&mut self, incarnation: Boot, machine: NodeId) {
        self.set_host(incarnation, Some(machine));
        self.unanswered_send_times = None;
        self.unanswered_probe_times = None;
    }

    /// Whether to tell the local nodes that the shard runs. Doing so for every message would cost
    /// time in proportion to their number.
    pub(super) fn take_due_report(&mut self, now: Time) -> bool {
        let is_due = now >= self.next_report_at;
        if is_due {
            self.next_report_at = now + PROBE_INTERVAL;
        }
        is_due
    }

    /// Records the host of `incarnation`, as read from the group's log.
    pub(super) fn set_host(&mut self, incarnation: Boot, machine: Option<NodeId>) {
        if incarnation >= self.incarnation && machine.is_some() {
            if incarnation > self.incarnation {
                // The old host's silence says nothing about the link to the new one. All open
                // requests are resent now, and relaying would multiply them.
                self.unanswered_send_times = None;
                self.unanswered_probe_times = None;
            }
            (self.incarnation, self.host_machine) = (incarnation, machine);
        }
    }

    /// How to send a message to the replica on `machine`. It goes directly to the host of the
    /// newest known incarnation and to the group's leader, since either piece of knowledge may be
    /// stale. If neither is known, it goes to every replica, and only the host processes it. If
    /// probes get no reply, the host may have changed or be unreachable from this machine only, so
    /// every replica is asked to forward the message.
    pub(super) fn delivery(
        &self,
        now: Time,
        round_trip: Duration,
        machine: NodeId,
        leader: Option<NodeId>,
    ) -> Delivery {
        let is_silent = self.unanswered_probe_times.is_some_and(|(first_sent_at, _)| {
            now.since(first_sent_at) + PROBE_INTERVAL > LINK_SILENCE_TIMEOUT + 2 * round_trip
        });
        let is_host_known = self.host_machine.is_some() || leader.is_some();
        match Some(machine) == self.host_machine || Some(machine) == leader {
            _ if is_silent => Delivery::Relayed,
            true => Delivery::Direct,
            false if !is_host_known => Delivery::Direct,
            false => Delivery::Skipped,
        }
    }

    /// Records that a message is sent, and returns whether a probe is due. A missing reply alone
    /// says nothing about the link: the message may be queued, or may need no reply.
    pub(super) fn on_sent(&mut self, now: Time) -> bool {
        let is_recent = |(_, last_sent_at): &(Time, Time)| now.since(*last_sent_at) < RETRY_GAP_MAX;
        let first_sent_at = self.unanswered_send_times.filter(is_recent).map_or(now, |(at, _)| at);
        self.unanswered_send_times = Some((first_sent_at, now));
        self.unanswered_probe_times = self.unanswered_probe_times.filter(is_recent);
        let (first_probe_at, waiting_since) =
            self.unanswered_probe_times.unwrap_or((now, first_sent_at));
        let is_probe_due = now.since(waiting_since) >= PROBE_INTERVAL;
        if is_probe_due {
            self.unanswered_probe_times = Some((first_probe_at, now));
        }
        is_probe_due
    }
}
