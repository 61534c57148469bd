//! Measures the round-trip times of remote nodes. No `--link` gives them, and timeouts must scale
//! with them.

use super::Nodes;
use crate::cluster::link;
use consensus_core::NodeId;
use serde::Deserialize;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// Timeout for measuring one node.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of pings per node. The fastest counts, to filter out CPU delays.
const PING_COUNT: usize = 3;
/// The round-trip time to assume if no node responds. Hardly any path on Earth is longer.
const FALLBACK_RTT: Duration = Duration::from_secs(1);

/// How long new nodes may take to connect to each other, in addition to some round trips.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
/// Polling interval for nodes that are not connected yet.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The round-trip times known for one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct NodeRtts {
    /// The round trip from this machine to the node.
    client_rtt: Duration,
    /// The longest round trip that the node reports to a peer.
    peer_rtt: Duration,
    /// Whether it has reported the round trips to all peers.
    has_all_peer_rtts: bool,
    /// Whether it will report more once it is connected to all peers.
    is_connecting: bool,
}

impl NodeRtts {
    /// Updates from the status of a node that has `peer_count` peers.
    fn update_from_status(&mut self, status: &str, peer_count: usize) {
        // A baseline has no peers.
        self.has_all_peer_rtts |= peer_count == 0;
        let status: RttStatus = serde_json::from_str(status).unwrap_or_default();
        let Some(round_trips) = status.round_trips_us else {
            return;
        };
        self.has_all_peer_rtts = round_trips.len() >= peer_count;
        self.is_connecting = !self.has_all_peer_rtts;
        let peer_rtt = round_trips.values().copied().max();
        self.peer_rtt = peer_rtt.map_or(self.peer_rtt, Duration::from_micros);
    }
}

/// The round-trip times in a node's status. A node with several groups does not report them.
#[derive(Deserialize, Default)]
struct RttStatus {
    round_trips_us: Option<BTreeMap<String, u64>>,
}

/// Polls the nodes that were not yet connected to all peers. A nearby node responds to every
/// ping before it has connected to a distant one.
async fn poll_until_connected(
    measurements: &mut [(NodeId, NodeRtts)],
    peer_count: usize,
    timeout: Duration,
    fetch_status: impl AsyncFn(NodeId, Duration) -> Option<String>,
) {
    let deadline = Instant::now() + timeout;
    while measurements.iter().any(|(_, rtts)| rtts.is_connecting) {
        for (node, rtts) in measurements.iter_mut().filter(|(_, rtts)| rtts.is_connecting) {
            let remaining_time = deadline.saturating_duration_since(Instant::now());
            if remaining_time.is_zero() {
                return;
            }
            if let Some(status) = fetch_status(*node, remaining_time).await {
                rtts.update_from_status(&status, peer_count);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The longest round trip to or between `node_count` nodes, and whether it is partly an estimate.
fn longest_rtt(node_rtts: &[NodeRtts], node_count: usize) -> (Duration, bool) {
    let mut client_rtts: Vec<_> = node_rtts.iter().map(|node| node.client_rtt).collect();
    client_rtts.sort_unstable();
    if client_rtts.len() < node_count {
        // Assume that an unresponsive node is as far away as the farthest.
        client_rtts.resize(node_count, client_rtts.last().copied().unwrap_or(FALLBACK_RTT));
    }
    // The direct path between two nodes is rarely longer than the one through this machine.
    let detour_rtt: Duration = client_rtts.iter().rev().take(2).sum();
    let peer_rtt = node_rtts.iter().map(|node| node.peer_rtt).max();
    let longest_known_rtt = peer_rtt.unwrap_or_default().max(detour_rtt);
    let is_known =
        node_rtts.len() == node_count && node_rtts.iter().all(|node| node.has_all_peer_rtts);
    match is_known {
        true => (longest_known_rtt, false),
        // A direct path is hardly ever twice as long as the detour.
        false => (longest_known_rtt.max(2 * detour_rtt), true),
    }
}

impl Nodes {
    /// Measures the round-trip times, and extends the timeouts accordingly.
    pub(super) async fn measure_rtts(&mut self) {
        let mut requests = JoinSet::new();
        let nodes = self.running_nodes();
        let peer_count = nodes.len() - 1;
        for node in nodes {
            let operator = Arc::clone(self.operator());
            requests.spawn(timeout(PING_TIMEOUT, async move {
                // The first response includes a handshake.
                operator.inspect(node, PING_TIMEOUT).await.ok()?;
                let mut rtts = NodeRtts { client_rtt: PING_TIMEOUT, ..NodeRtts::default() };
                for _ in 0..PING_COUNT {
                    let sent_at = Instant::now();
                    let status = operator.inspect(node, PING_TIMEOUT).await.ok()?;
                    rtts.client_rtt = rtts.client_rtt.min(sent_at.elapsed());
                    rtts.update_from_status(&status, peer_count);
                }
                Some((node, rtts))
            }));
        }
        let responses = requests.join_all().await.into_iter();
        let mut measurements: Vec<_> =
            responses.filter_map(|response| response.ok().flatten()).collect();
        let rtts_of = |measurements: &[(NodeId, NodeRtts)]| -> Vec<_> {
            measurements.iter().map(|(_, rtts)| *rtts).collect()
        };
        // The estimate for the missing round trips bounds the wait for them.
        let time_limit = CONNECT_TIMEOUT + longest_rtt(&rtts_of(&measurements), peer_count + 1).0;
        let operator = self.operator();
        poll_until_connected(
            &mut measurements,
            peer_count,
            time_limit,
            async |node, time_limit| operator.inspect(node, time_limit).await.ok(),
        )
        .await;
        let measurements = rtts_of(&measurements);
        let client_rtts = measurements.iter().map(|node| node.client_rtt);
        self.max_client_rtt = client_rtts.max().unwrap_or(FALLBACK_RTT);
        let (max_rtt, is_assumed) = longest_rtt(&measurements, peer_count + 1);
        if is_assumed {
            crate::output::eshowln!(
                "not every node reports its round-trip times; timeouts assume {} ms",
                max_rtt.as_millis().max(1)
            );
        }
        self.slack = self.slack.max(link::slack(max_rtt));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    #[test]
    fn longest_rtt_covers_client_and_peer_measurements() {
        let ms = Duration::from_millis;
        let longest_of = |rtts_ms: [(u64, u64); 3]| {
            let measurements = rtts_ms.map(|(client_rtt, peer_rtt)| NodeRtts {
                client_rtt: ms(client_rtt),
                peer_rtt: ms(peer_rtt),
                has_all_peer_rtts: true,
                is_connecting: false,
            });
            longest_rtt(&measurements, 3).0
        };
        assert_eq!(longest_of([(1, 0), (280, 0), (1, 0)]), ms(281));
        assert_eq!(longest_of([(1, 600), (280, 600), (1, 1)]), ms(600));
    }

    /// Regression test: the node responded before it had connected to a distant peer, so twice the
    /// distance was assumed.
    #[tokio::test]
    async fn connecting_node_is_polled_again() {
        let early_status = r#"{"node": 1, "round_trips_us": {"2": 90}}"#;
        let later_status = r#"{"node": 1, "round_trips_us": {"2": 90, "3": 1500}}"#;
        let (mut near_rtts, mut multi_group_rtts) = (NodeRtts::default(), NodeRtts::default());
        near_rtts.update_from_status(early_status, 2);
        multi_group_rtts.update_from_status(r#"{"node": 2, "groups": []}"#, 2);
        let mut measurements = [(NodeId(1), near_rtts), (NodeId(2), multi_group_rtts)];
        let responses = Mutex::new(vec![later_status, early_status]);
        let fetch_status = async |node: NodeId, _: Duration| {
            assert_eq!(node, NodeId(1), "the other one never tells");
            let response = responses.lock().expect("the lock is not poisoned").pop();
            response.map(str::to_owned)
        };
        poll_until_connected(&mut measurements, 2, Duration::from_secs(3600), fetch_status).await;
        let [(_, near_rtts), (_, multi_group_rtts)] = measurements;
        assert!(near_rtts.has_all_peer_rtts && !multi_group_rtts.has_all_peer_rtts);
        assert_eq!(near_rtts.peer_rtt, Duration::from_micros(1500));
    }

    #[test]
    fn single_node_needs_no_rtt_estimate() {
        let mut single_node =
            NodeRtts { client_rtt: Duration::from_millis(40), ..NodeRtts::default() };
        single_node.update_from_status(r#"{"leader": 1}"#, 0);
        assert_eq!(longest_rtt(&[single_node], 1), (single_node.client_rtt, false));
    }

    /// Nodes with several groups do not report round trips, and a node may not respond at all.
    #[test]
    fn unknown_rtt_is_not_treated_as_zero() {
        let ms = Duration::from_millis;
        let near_rtts = NodeRtts {
            client_rtt: ms(40),
            peer_rtt: ms(90),
            has_all_peer_rtts: true,
            is_connecting: false,
        };
        assert_eq!(longest_rtt(&[near_rtts; 3], 3), (ms(90), false));
        let without_peer_rtts = NodeRtts { peer_rtt: ms(0), has_all_peer_rtts: false, ..near_rtts };
        assert_eq!(longest_rtt(&[without_peer_rtts; 3], 3), (ms(160), true));
        assert_eq!(longest_rtt(&[near_rtts], 3), (ms(160), true));
        assert_eq!(longest_rtt(&[], 3), (4 * FALLBACK_RTT, true));
    }
}
