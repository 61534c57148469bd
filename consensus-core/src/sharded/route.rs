//! One machine's knowledge of which machine hosts each shard's commit-protocol node.

use super::relay::LINK_SILENCE_TIMEOUT;
use crate::{Boot, NodeId, Time};
use core::time::Duration;

/// Messages further apart than this are not retries of each other: protocols retry sooner.
const RETRY_GAP_MAX: Duration = Duration::from_secs(30);

/// The transfer time to allow for a message of `bytes` on a slow link of 2 Mbit/s. Capped at 1.5 s,
/// because the message may be lost. Zero below 64 KiB.
pub(super) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(250) * (bytes >> 16).min(6) as u32
}

/// The route from this machine to the node of one shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Route {
    /// The newest known incarnation of the node. `host_machine` is the machine that runs it.
    pub(super) incarnation: Boot,
    host_machine: Option<NodeId>,
    /// When the first and the latest unanswered message were sent, plus their transfer time.
    unanswered_send_times: Option<(Time, Time)>,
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
    }

    /// Records the host of `incarnation`, as read from the group's log.
    pub(super) fn set_host(&mut self, incarnation: Boot, machine: Option<NodeId>) {
        if incarnation >= self.incarnation && machine.is_some() {
            (self.incarnation, self.host_machine) = (incarnation, machine);
        }
    }

    /// How to send a message to the replica on `machine`. It goes directly to the host of the
    /// newest known incarnation and to the group's leader, since either piece of knowledge may be
    /// stale. If neither is known, it goes to every replica, and only the host processes it. If no
    /// reply arrives, the host may have changed or be unreachable from this machine only, so every
    /// replica is asked to forward the message.
    pub(super) fn delivery(&self, now: Time, machine: NodeId, leader: Option<NodeId>) -> Delivery {
        let is_silent = self
            .unanswered_send_times
            .is_some_and(|(first_sent_at, _)| now.since(first_sent_at) > LINK_SILENCE_TIMEOUT);
        let is_host_known = self.host_machine.is_some() || leader.is_some();
        match Some(machine) == self.host_machine || Some(machine) == leader {
            _ if is_silent => Delivery::Relayed,
            true => Delivery::Direct,
            false if !is_host_known => Delivery::Direct,
            false => Delivery::Skipped,
        }
    }

    /// Records that a message of `bytes` is sent.
    pub(super) fn on_sent(&mut self, now: Time, bytes: usize) {
        let previous_send_times = self.unanswered_send_times;
        let previous_send_times = previous_send_times
            .filter(|(_, last_sent_at)| now.since(*last_sent_at) < RETRY_GAP_MAX);
        // No reply can be expected while the message is still in transit.
        let expected_arrival = now + transfer_time(bytes);
        self.unanswered_send_times = Some((
            previous_send_times.map_or(expected_arrival, |(first_sent_at, _)| first_sent_at),
            expected_arrival,
        ));
    }
}
