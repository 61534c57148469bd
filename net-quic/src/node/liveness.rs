//! Liveness probes between nodes, on which quiescent groups rely instead of heartbeats.
//!
//! An idle group [quiesces](consensus_core::Protocol::may_rest): its members send nothing and set
//! no timers. The node therefore has to tell the group when a peer fails or stops its replica. One
//! probe per pair of nodes replaces the heartbeats of all their idle groups.

use crate::{Endpoint, Inbound, Peers};
use consensus_core::{GroupId, NodeId, codec, runtime::Transport, sorted::SortedMap};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::Instant;
use tokio::{
    sync::mpsc,
    time::{MissedTickBehavior, interval},
};

/// The group ID that is reserved for liveness probes.
pub(super) const LIVENESS_GROUP: GroupId = GroupId(u32::MAX);
/// The interval between probes.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// A peer is reported as failed after this much silence plus two round trips.
///
/// This is longer than an election timeout, because a report wakes every group that the two nodes
/// share, and a stall of a few hundred milliseconds should not wake thousands. Active groups have
/// their own heartbeats, and a request wakes its group immediately. After a report, a follower
/// still waits for its own election timeout.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);

/// The silence after which a peer counts as failed. A lost packet blocks those behind it until it
/// has been retransmitted.
pub(super) fn silence_limit(round_trip: Duration) -> Duration {
    FAILURE_TIMEOUT + 2 * round_trip
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum LivenessMessage {
    Alive,
    /// The sender's replica of a group has stopped or restarted.
    Ended {
        group: GroupId,
    },
}

codec! {
    LivenessMessage version 1 {
        1 since 1 Control => Alive {},
        2 since 1 Control => Ended { group },
    }
}

/// A failed node, or only its replica of one group.
type LostPeer = (NodeId, Option<GroupId>);

/// An event to report to the groups.
enum PeerEvent {
    Lost(LostPeer),
    /// The node is reachable again. It may have restarted, and a learner cannot find the leader by
    /// itself.
    Reachable(NodeId),
}

/// When each node's last probe arrived. A node that was reported as failed has no entry.
#[derive(Clone, Default)]
struct LastSeen(Arc<Mutex<SortedMap<NodeId, Instant>>>);

impl LastSeen {
    fn lock(&self) -> MutexGuard<'_, SortedMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes and returns the nodes that have timed out.
    fn take_timed_out(
        &self,
        now: Instant,
        round_trips: &BTreeMap<NodeId, Duration>,
    ) -> Vec<NodeId> {
        let mut timed_out_nodes = Vec::new();
        self.lock().retain(|node, seen_at| {
            let round_trip = round_trips.get(node).copied().unwrap_or_default();
            let is_silent = now.duration_since(*seen_at) > silence_limit(round_trip);
            timed_out_nodes.extend(is_silent.then_some(*node));
            !is_silent
        });
        timed_out_nodes
    }

    /// Resets all timers after this process has stalled, which says nothing about its peers.
    fn reset_timers(&self, now: Instant) {
        self.lock().values_mut().for_each(|seen_at| *seen_at = now);
    }
}

#[derive(Clone)]
struct InboundHandler {
    last_seen: LastSeen,
    events: mpsc::UnboundedSender<PeerEvent>,
}

impl Inbound<LivenessMessage> for InboundHandler {
    async fn receive(&self, from: NodeId, message: LivenessMessage, _: usize) {
        match message {
            LivenessMessage::Alive => {
                if self.last_seen.lock().insert(from, Instant::now()).is_none() {
                    let _ = self.events.send(PeerEvent::Reachable(from));
                }
            }
            LivenessMessage::Ended { group } => {
                // The receiver is dropped only with the endpoint.
                let _ = self.events.send(PeerEvent::Lost((from, Some(group))));
            }
        }
    }

    /// The transport also reports this to every group, but does not repeat the report.
    fn unreachable(&self, node: NodeId) {
        self.last_seen.lock().remove(&node);
        let _ = self.events.send(PeerEvent::Lost((node, None)));
    }
}

/// A handle to the task that sends and monitors liveness probes.
#[derive(Clone)]
pub(super) struct LivenessMonitor {
    stopped_or_started_groups: mpsc::UnboundedSender<GroupId>,
}

impl LivenessMonitor {
    /// Exchanges probes with all connected nodes until the endpoint closes.
    pub(super) fn start(endpoint: &Endpoint) -> Self {
        let (event_sender, events) = mpsc::unbounded_channel();
        let (stopped_or_started_groups_tx, stopped_or_started_groups) = mpsc::unbounded_channel();
        let last_seen = LastSeen::default();
        let inbound_handler = InboundHandler { last_seen: last_seen.clone(), events: event_sender };
        let peers = endpoint.peers(LIVENESS_GROUP, inbound_handler);
        let (transport_status, round_trips) = (endpoint.weak_status(), endpoint.weak_round_trips());
        let report_unreachable = endpoint.weak_report_unreachable(LIVENESS_GROUP);
        endpoint.spawn(async move {
            let connected_nodes = || transport_status().0;
            let connection_queries = (connected_nodes, round_trips);
            run(
                peers,
                &last_seen,
                (events, stopped_or_started_groups),
                connection_queries,
                report_unreachable,
            )
            .await;
        });
        Self { stopped_or_started_groups: stopped_or_started_groups_tx }
    }

    /// Tells the peers that this node's replica of `group` has stopped or started.
    pub(super) fn report_interruption(&self, group: GroupId) {
        let _ = self.stopped_or_started_groups.send(group);
    }
}

async fn run(
    mut peers: Peers<LivenessMessage>,
    last_seen: &LastSeen,
    (mut events, mut stopped_or_started_groups): (
        mpsc::UnboundedReceiver<PeerEvent>,
        mpsc::UnboundedReceiver<GroupId>,
    ),
    (connected_nodes, round_trips): (
        impl Fn() -> Vec<NodeId>,
        impl Fn() -> BTreeMap<NodeId, Duration>,
    ),
    report_unreachable: impl Fn(NodeId, Option<GroupId>),
) {
    let mut ticks = interval(PROBE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_tick_at = Instant::now();
    // A message that the failed node sent earlier may quiesce a group again, so each report is
    // repeated once.
    let mut repeat_reports: VecDeque<(Instant, LostPeer)> = VecDeque::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                for node in connected_nodes() {
                    peers.send(node, LivenessMessage::Alive);
                }
                peers.flush();
                let now = Instant::now();
                if now.duration_since(last_tick_at) > FAILURE_TIMEOUT / 2 {
                    last_seen.reset_timers(now);
                }
                last_tick_at = now;
                for node in last_seen.take_timed_out(now, &round_trips()) {
                    report_unreachable(node, None);
                    repeat_reports.push_back((now + FAILURE_TIMEOUT, (node, None)));
                }
                while let Some((_, (node, group))) = repeat_reports.pop_front_if(|(due_at, _)| *due_at <= now) {
                    report_unreachable(node, group);
                }
            }
            Some(group) = stopped_or_started_groups.recv() => {
                // Thousands of replicas may start together, so batch their notifications.
                let more_groups = std::iter::from_fn(|| stopped_or_started_groups.try_recv().ok());
                let nodes = connected_nodes();
                for group in std::iter::once(group).chain(more_groups) {
                    for node in &nodes {
                        peers.send(*node, LivenessMessage::Ended { group });
                    }
                }
                peers.flush();
            }
            Some(event) = events.recv() => match event {
                PeerEvent::Lost((node, group)) => {
                    report_unreachable(node, group);
                    repeat_reports.push_back((Instant::now() + FAILURE_TIMEOUT, (node, group)));
                }
                PeerEvent::Reachable(node) => report_unreachable(node, None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_node_is_reported_once_until_it_responds_again() {
        let (last_seen, now) = (LastSeen::default(), Instant::now());
        let take_timed_out_at = |check_time| last_seen.take_timed_out(check_time, &BTreeMap::new());
        last_seen.lock().extend([(NodeId(2), now), (NodeId(3), now + FAILURE_TIMEOUT)]);
        assert_eq!(take_timed_out_at(now + FAILURE_TIMEOUT), []);
        assert_eq!(take_timed_out_at(now + FAILURE_TIMEOUT + PROBE_INTERVAL), [NodeId(2)]);
        assert_eq!(take_timed_out_at(now + FAILURE_TIMEOUT + PROBE_INTERVAL), []);
        last_seen.reset_timers(now + 9 * FAILURE_TIMEOUT);
        assert_eq!(take_timed_out_at(now + 9 * FAILURE_TIMEOUT), []);
    }

    /// Otherwise all idle groups that the two nodes share would be woken repeatedly.
    #[test]
    fn a_lost_packet_on_a_slow_link_is_not_a_failure() {
        let (last_seen, now) = (LastSeen::default(), Instant::now());
        last_seen.lock().extend([(NodeId(2), now), (NodeId(3), now)]);
        let round_trip = Duration::from_millis(600);
        let round_trips = [(NodeId(2), round_trip), (NodeId(3), PROBE_INTERVAL / 10)].into();
        // The next probe is lost and retransmitted.
        let retransmitted_at = now + PROBE_INTERVAL + 2 * round_trip;
        assert_eq!(last_seen.take_timed_out(retransmitted_at, &round_trips), [NodeId(3)]);
        let failed_at = now + FAILURE_TIMEOUT + 2 * round_trip + PROBE_INTERVAL;
        assert_eq!(last_seen.take_timed_out(failed_at, &round_trips), [NodeId(2)]);
    }
}
