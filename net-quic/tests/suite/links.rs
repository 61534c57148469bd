//! Peers with faulty links, slow readers and different versions.
#![allow(clippy::unwrap_used)]

use crate::cluster::{
    GROUP, Message, Node, config, exchange_addresses, generate_ca, in_virtual_time, node, start,
    until,
};
use bytes::Bytes;
use consensus_core::{NodeId, contract::replicated_log::Membership, runtime::Transport};
use net_quic::{ClusterCa, Counter, Endpoint, EndpointConfig, Inbound, LinkControl, Role, Stats};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

/// The settings of a node behind an emulated link.
fn config_with_link(ca: &ClusterCa, id: u16, link: &LinkControl) -> EndpointConfig {
    let identity = ca.issue(Role::Node(NodeId(id))).unwrap();
    let mut settings = config(identity, id, 1);
    settings.link = Some(link.clone());
    settings
}

fn start_with_link(ca: &ClusterCa, id: u16, link: &LinkControl) -> Node {
    start(config_with_link(ca, id, link))
}

/// N1 to N4: packet faults never reach the protocol as lost, duplicated or reordered messages
/// within a class.
#[tokio::test]
async fn loss_duplication_and_reordering_of_packets_leave_messages_whole() {
    let ca = generate_ca();
    let link = LinkControl::of_spec("delay=1ms,jitter=1ms,loss=5%,dup=20%,reorder=10%", 3).unwrap();
    let (mut node_1, mut node_2) = (start_with_link(&ca, 1, &link), node(&ca, 2, 1));
    exchange_addresses(&[&node_1, &node_2]);
    node_1.wait_for_connection(2).await;
    node_2.wait_for_connection(1).await;
    for number in 0..200 {
        let payload = Bytes::from(vec![number as u8; 1000]);
        node_1.peers.send(NodeId(2), Message::Entry { number, payload });
        if number % 10 == 9 {
            node_1.peers.flush();
        }
    }
    for expected_number in 0..200 {
        let (_, message) = node_2.receive().await;
        assert!(matches!(message, Message::Entry { number, .. } if number == expected_number));
    }
}

#[tokio::test]
async fn a_delay_is_at_least_the_configured_one() {
    let ca = generate_ca();
    let link = LinkControl::new(3);
    let (mut node_1, mut node_2) = (start_with_link(&ca, 1, &link), node(&ca, 2, 1));
    exchange_addresses(&[&node_1, &node_2]);
    node_1.wait_for_connection(2).await;
    node_2.wait_for_connection(1).await;
    link.command("delay 2 30ms").unwrap();
    for number in 0..3 {
        let started_at = Instant::now();
        node_1.send(2, Message::Beat { number });
        node_2.receive().await;
        assert!(started_at.elapsed() >= Duration::from_millis(30));
    }
}

/// N6, N7: both ends detect a cut link, and reconnect when it heals.
#[test]
fn a_cut_is_noticed_and_a_healed_link_is_used_again() {
    in_virtual_time(async {
        let ca = generate_ca();
        // Run them concurrently, because each waits for the idle timeout.
        tokio::join!(
            check_cut_and_heal(&ca, "cut 2"),
            check_cut_and_heal(&ca, "cut 2 in"),
            check_cut_and_heal(&ca, "cut 2 out"),
            check_cut_and_heal(&ca, "isolate"),
        );
    });
}

async fn check_cut_and_heal(ca: &ClusterCa, command: &str) {
    let link = LinkControl::new(3);
    let mut settings = config_with_link(ca, 1, &link);
    settings.limits.idle_timeout = Duration::from_secs(2);
    settings.limits.keep_alive = Duration::from_millis(400);
    let (mut node_1, mut node_2) = (start(settings), node(ca, 2, 1));
    exchange_addresses(&[&node_1, &node_2]);
    node_1.wait_for_connection(2).await;
    node_2.wait_for_connection(1).await;
    link.command(command).unwrap();
    assert_eq!(node_1.wait_for_unreachable_peer().await, NodeId(2), "{command}");
    until("node 2 notices", || node_2.endpoint.connected().is_empty()).await;
    node_2.send(1, Message::Beat { number: 1 });
    assert!(node_2.count(Counter::DroppedUnreachable) >= 1);
    link.command("heal").unwrap();
    node_1.wait_for_connection(2).await;
    node_2.wait_for_connection(1).await;
    node_2.send(1, Message::Beat { number: 2 });
    assert_eq!(node_1.receive().await.1, Message::Beat { number: 2 }, "{command}");
}

/// Accepts heartbeats, but blocks forever on the first entry.
#[derive(Clone)]
struct StuckInbound(Arc<AtomicU64>);

impl Inbound<Message> for StuckInbound {
    async fn receive(&self, _: NodeId, message: Message, _bytes: usize) {
        match message {
            Message::Beat { .. } => drop(self.0.fetch_add(1, SeqCst)),
            _ => std::future::pending().await,
        }
    }
    fn unreachable(&self, _: NodeId) {}
}

/// N10, NW-06: the queue for a peer that does not read is bounded and drops its oldest messages.
/// Heartbeats still arrive.
#[tokio::test]
async fn a_peer_that_does_not_read_costs_bounded_memory_and_no_heartbeat() {
    let ca = generate_ca();
    let settings = |id: u16| {
        let mut settings = config(ca.issue(Role::Node(NodeId(id))).unwrap(), id, 1);
        settings.limits.queue_bytes = 1 << 20;
        settings.limits.stream_receive_window = 1 << 20;
        settings
    };
    let mut node_1 = start(settings(1));
    let stuck_endpoint = Endpoint::bind(settings(2)).unwrap();
    let heartbeats_received = Arc::new(AtomicU64::new(0));
    let _peers = stuck_endpoint.peers(GROUP, StuckInbound(Arc::clone(&heartbeats_received)));
    node_1.endpoint.set_members([(NodeId(2), stuck_endpoint.local_address().unwrap())].into());
    node_1.wait_for_connection(2).await;
    let payload = Bytes::from(vec![1; 64 << 10]);
    for number in 0..200 {
        node_1.send(2, Message::Entry { number, payload: payload.clone() });
        tokio::task::yield_now().await;
    }
    assert!(node_1.count(Counter::DroppedFull) > 100, "{:?}", node_1.endpoint.stats());
    for number in 0..10 {
        node_1.send(2, Message::Beat { number });
    }
    until("the beats have passed", || heartbeats_received.load(SeqCst) == 10).await;
}

/// A follower cannot use anything after a dropped message, so the leader would resend and drop it
/// again.
#[tokio::test]
async fn a_burst_of_log_messages_to_a_follower_is_not_dropped() {
    let raft_config = raft::Config::new(NodeId(1), Membership::default());
    let paxos_options = multipaxos::Options::default();
    for (window_bytes, append_bytes_max) in [
        (raft_config.inflight_bytes_max, raft_config.append_bytes_max),
        (paxos_options.inflight_bytes_max, paxos_options.append_bytes_max),
    ] {
        let ca = generate_ca();
        let (mut node_1, mut node_2) = (node(&ca, 1, 1), node(&ca, 2, 1));
        exchange_addresses(&[&node_1, &node_2]);
        node_1.wait_for_connection(2).await;
        node_2.wait_for_connection(1).await;
        let payload = Bytes::from(vec![1; append_bytes_max]);
        // A message is sent while the window is not full, so the last one may exceed it.
        for number in 0..=(window_bytes / append_bytes_max) as u64 {
            let payload = payload.clone();
            node_1.peers.send(NodeId(2), Message::Entry { number, payload });
        }
        node_1.peers.flush();
        assert_eq!(node_1.count(Counter::DroppedFull), 0);
        let (_, first_message) = node_2.receive().await;
        assert!(matches!(first_message, Message::Entry { number: 0, .. }));
    }
}

/// Stops reading a connection until its replacement is established. Counts the large entries that
/// still arrive.
#[derive(Clone)]
struct LaggingInbound {
    sender_stats: Arc<Stats>,
    large_entry_count: Arc<AtomicU64>,
}

impl Inbound<Message> for LaggingInbound {
    async fn receive(&self, _: NodeId, message: Message, _bytes: usize) {
        let Message::Entry { number, payload } = message else {
            return;
        };
        if !payload.is_empty() {
            self.large_entry_count.fetch_add(1, SeqCst);
        }
        while self.sender_stats.count(Counter::PeersConnected) <= number {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    fn unreachable(&self, _: NodeId) {}
}

/// If truncated, the last message of a busy connection would be logged as malformed.
#[tokio::test]
async fn a_message_that_is_in_flight_when_its_connection_is_replaced_arrives_whole() {
    let ca = generate_ca();
    let settings = |id: u16| {
        let mut settings = config(ca.issue(Role::Node(NodeId(id))).unwrap(), id, 1);
        settings.limits.stream_receive_window = 64 << 10;
        settings
    };
    let mut short_lived_config = settings(1);
    short_lived_config.limits.connection_age = Duration::from_secs(1);
    let mut node_1 = start(short_lived_config);
    let node_2 = Endpoint::bind(settings(2)).unwrap();
    let large_entry_count = Arc::new(AtomicU64::new(0));
    let sender_stats = node_1.endpoint.stats();
    let _peers = node_2.peers(
        GROUP,
        LaggingInbound { sender_stats, large_entry_count: Arc::clone(&large_entry_count) },
    );
    node_1.endpoint.set_members([(NodeId(2), node_2.local_address().unwrap())].into());
    let mut connection_count = 0;
    until("a long message has arrived", || {
        let current_connection_count = node_1.count(Counter::PeersConnected);
        if current_connection_count > connection_count {
            connection_count = current_connection_count;
            // The first message blocks the reader, and the second exceeds the stream's window.
            for payload in [Bytes::new(), vec![1; 256 << 10].into()] {
                let number = connection_count;
                node_1.send(2, Message::Entry { number, payload });
            }
        }
        large_entry_count.load(SeqCst) > 0
    })
    .await;
    assert_eq!(node_2.stats().count(Counter::Undecodable), 0);
}

/// P9: a message that the peer's wire version does not support is not sent.
#[tokio::test]
async fn a_newer_node_sends_an_older_one_only_messages_of_its_version() {
    let ca = generate_ca();
    let start_with_version = |id: u16, max_version| {
        let mut settings = config(ca.issue(Role::Node(NodeId(id))).unwrap(), id, 1);
        settings.limits.versions = 1..=max_version;
        start(settings)
    };
    let (mut v8_node, mut v9_node) = (start_with_version(1, 8), start_with_version(2, 9));
    let mut v7_node = start_with_version(3, 7);
    exchange_addresses(&[&v8_node, &v9_node, &v7_node]);
    v8_node.wait_for_connection(2).await;
    v8_node.wait_for_connection(3).await;
    v8_node.send(3, Message::Novelty { number: 1 });
    v8_node.send(3, Message::Beat { number: 2 });
    assert_eq!(v7_node.receive().await.1, Message::Beat { number: 2 });
    assert_eq!(v8_node.count(Counter::DroppedTooNew), 1);
    v8_node.send(2, Message::Novelty { number: 3 });
    assert_eq!(v9_node.receive().await.1, Message::Novelty { number: 3 });
}

#[tokio::test]
async fn a_message_beyond_the_peers_limit_is_dropped_before_it_is_sent() {
    let ca = generate_ca();
    let mut settings = config(ca.issue(Role::Node(NodeId(2))).unwrap(), 2, 1);
    settings.limits.frame_bytes_max = 1000;
    let (mut node_1, mut node_2) = (node(&ca, 1, 1), start(settings));
    exchange_addresses(&[&node_1, &node_2]);
    node_1.wait_for_connection(2).await;
    node_1.send(2, Message::Entry { number: 1, payload: vec![0; 1001].into() });
    node_1.send(2, Message::Entry { number: 2, payload: vec![0; 900].into() });
    assert!(matches!(node_2.receive().await.1, Message::Entry { number: 2, .. }));
    assert_eq!(node_1.count(Counter::DroppedOversize), 1);
}

/// The bytes that a peer accepts without reading are the most that a long link carries per round
/// trip. A leader may have 16 MiB in flight.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn flow_control_admits_the_bytes_that_a_leader_may_have_in_flight() {
    in_virtual_time(async {
        let ca = generate_ca();
        let settings = |id: u16| {
            let mut settings = config(ca.issue(Role::Node(NodeId(id))).unwrap(), id, 1);
            settings.limits.queue_bytes = 2 << 20;
            settings
        };
        let mut sender = start(settings(1));
        let stalled_endpoint = Endpoint::bind(settings(2)).unwrap();
        let _peers = stalled_endpoint.peers(GROUP, StuckInbound(Arc::default()));
        sender
            .endpoint
            .set_members([(NodeId(2), stalled_endpoint.local_address().unwrap())].into());
        sender.wait_for_connection(2).await;
        let mut sent_mebibytes = 0;
        while sender.count(Counter::DroppedFull) == 0 {
            sent_mebibytes += 1;
            assert!(sent_mebibytes < 24, "a stalled peer takes unbounded memory");
            let payload = vec![1; 1 << 20].into();
            sender.send(2, Message::Entry { number: sent_mebibytes, payload });
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert!(sent_mebibytes > 16, "{sent_mebibytes} MiB");
    });
}
