//! Distant nodes and slow disks, in virtual time. Every algorithm works with its defaults, however
//! long the links, and guarantees that assume equal timeouts hold with unequal ones.

#![allow(clippy::unwrap_used)]

use bench::{app::Client, recorder::Outcome};
use consensus_core::{
    ClientId, GroupId, Lsn, NodeId, Sequence, Wire,
    contract::replicated_log::MemberChange,
    kv::{self, Operation},
    runtime::{
        Distances, Handle, NodeParts, Options, Peers, Runnable, Running, Transport,
        distant_cluster, parts, start,
    },
    service::{Answer, Manage},
    storage::{Append, Completion, Disk},
};
use std::time::Duration;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn handles<A: Runnable>(nodes: &[Running<A>]) -> Vec<Handle> {
    nodes.iter().map(|node| node.handle().clone()).collect()
}

/// Retries until the response is final.
async fn call_until_final(nodes: &[Handle], client: &mut Client) -> Answer {
    loop {
        let node = &nodes[usize::from(client.home().0) - 1];
        let call = node.call(client.id(), client.sequence(), client.body());
        match call.await {
            Answer::Refused(refusal) if client.retries(refusal) => sleep(ms(5)).await,
            response => return response,
        }
    }
}

/// Opens a session and executes `operation_count` operations sequentially. Returns their latencies.
async fn run_operations<A: Runnable>(
    nodes: &[Running<A>],
    operation_count: usize,
) -> Vec<Duration> {
    let mut client = Client::new(A::CONTRACT, 1, nodes.len() as u16, 64);
    let handles = handles(nodes);
    call_until_final(&handles, &mut client).await;
    let mut latencies = Vec::new();
    while latencies.len() < operation_count {
        client.advance();
        let started_at = Instant::now();
        let response = call_until_final(&handles, &mut client).await;
        // An atomic commitment may abort while the nodes are still connecting.
        if client.outcome(&response) == Outcome::Done {
            latencies.push(started_at.elapsed());
        }
    }
    latencies
}

async fn serves_on_links_of_any_length<A: Runnable>(max_round_trips: u32) {
    for one_way_delay in [1, 40, 100, 150, 300].map(ms) {
        for node_count in [3, 5] {
            let distances = Distances::new(one_way_delay);
            let protocol_options = A::Options::default();
            let nodes = distant_cluster::<A>(
                node_count,
                &protocol_options,
                &Options::default(),
                &distances,
            )
            .unwrap();
            let latencies = timeout(Duration::from_secs(20), run_operations(&nodes, 10)).await;
            let latencies =
                latencies.unwrap_or_else(|_| panic!("{}: {one_way_delay:?} one way", A::NAME));
            let max_latency = 2 * one_way_delay * max_round_trips + ms(5);
            assert!(
                latencies.iter().all(|latency| *latency <= max_latency),
                "{} at {one_way_delay:?} one way: {latencies:?}",
                A::NAME
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn paxos_serves_on_links_of_any_length() {
    serves_on_links_of_any_length::<paxos::Paxos>(2).await;
}

#[tokio::test(start_paused = true)]
async fn multipaxos_serves_on_links_of_any_length() {
    serves_on_links_of_any_length::<multipaxos::MultiPaxos>(1).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn raft_serves_on_links_of_any_length() {
    serves_on_links_of_any_length::<raft::Raft>(1).await;
}

#[tokio::test(start_paused = true)]
async fn twophase_serves_on_links_of_any_length() {
    serves_on_links_of_any_length::<twophase::TwoPhase>(2).await;
}

#[tokio::test(start_paused = true)]
async fn threephase_serves_on_links_of_any_length() {
    serves_on_links_of_any_length::<threephase::ThreePhase>(3).await;
}

/// A slow disk, which is syncing whenever it has something to write.
struct SlowDisk(mpsc::UnboundedSender<(GroupId, Lsn)>);

impl SlowDisk {
    fn new(completion: impl Completion, sync_time: Duration) -> Self {
        let (append_tx, mut append_rx) = mpsc::unbounded_channel::<(GroupId, Lsn)>();
        tokio::spawn(async move {
            while let Some((group, mut last_lsn)) = append_rx.recv().await {
                while let Ok((_, newer_lsn)) = append_rx.try_recv() {
                    last_lsn = newer_lsn;
                }
                sleep(sync_time).await;
                completion.durable(group, last_lsn);
            }
        });
        Self(append_tx)
    }
}

impl Disk for SlowDisk {
    fn append(&mut self, append: Append) {
        if append.count() > 0 {
            let _ = self.0.send((append.group, append.last()));
        }
    }

    fn keeps(&self) -> bool {
        false
    }

    fn release(&mut self, _: GroupId, _: Lsn) {}

    fn backlog(&self) -> usize {
        0
    }
}

/// Nodes that measure short round trips to each other.
struct NearPeers<M> {
    peers: Peers<M>,
    peer_ids: Vec<NodeId>,
}

impl<M: Wire + Send + 'static> Transport<M> for NearPeers<M> {
    fn send(&mut self, to: NodeId, message: M) {
        self.peers.send(to, message);
    }

    fn flush(&mut self) {
        self.peers.flush();
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.peer_ids.iter().map(|other| (*other, ms(1))).collect()
    }
}

/// Multi-Paxos heartbeats wait for the disk. Rounds that are shorter than a sync would never find a
/// quorum connected.
#[tokio::test(start_paused = true)]
async fn multipaxos_serves_where_every_sync_takes_long() {
    let options = Options { idle_poll: Duration::ZERO, ..Options::default() };
    let protocol_options = multipaxos::Options::default();
    let parts = parts::<multipaxos::MultiPaxos>(3, &protocol_options, &options);
    let nodes = parts.into_iter().map(|node_parts| {
        let peer_ids = node_parts.members.iter().filter(|node| *node != node_parts.node);
        let transport = NearPeers { peer_ids: peer_ids.collect(), peers: node_parts.transport };
        let disk = SlowDisk::new(node_parts.reports.completion(), ms(200));
        let node = start::<multipaxos::MultiPaxos, _>(NodeParts {
            transport,
            disk: Box::new(disk),
            node: node_parts.node,
            boot: node_parts.boot,
            members: node_parts.members,
            protocol: node_parts.protocol,
            options: node_parts.options,
            recovered: node_parts.recovered,
            durable: node_parts.durable,
            reports: node_parts.reports,
            inbox: node_parts.inbox,
        });
        node.unwrap()
    });
    let nodes: Vec<_> = nodes.collect();
    let latencies = timeout(Duration::from_secs(20), run_operations(&nodes, 5)).await;
    assert!(latencies.is_ok(), "no node leads for long enough");
}

/// The leader on which all nodes agree, and its epoch.
async fn wait_for_leader<A: Runnable>(nodes: &[&Running<A>]) -> (NodeId, u64) {
    let agreement = async {
        loop {
            let statuses: Vec<_> = nodes.iter().map(|node| node.status()).collect();
            let epochs = statuses.iter().map(|status| status.log.as_ref().map(|log| log.epoch));
            let epochs: Vec<_> = epochs.collect();
            if let (Some(leader), Some(epoch)) = (statuses[0].leader, epochs[0])
                && statuses.iter().all(|status| status.leader == Some(leader))
                && epochs.iter().all(|other| *other == Some(epoch))
            {
                return (leader, epoch.round());
            }
            sleep(ms(20)).await;
        }
    };
    timeout(Duration::from_secs(30), agreement)
        .await
        .unwrap_or_else(|_| panic!("{}: no node leads", A::NAME))
}

/// There is one leader, and no node becomes a candidate after its election.
async fn assert_leader_is_stable<A: Runnable>(distances: &Distances, node_count: u16) {
    let protocol_options = A::Options::default();
    let nodes = distant_cluster::<A>(node_count, &protocol_options, &Options::default(), distances)
        .unwrap();
    let all_nodes: Vec<_> = nodes.iter().collect();
    wait_for_leader(&all_nodes).await;
    // A better placed node may take over during this time.
    sleep(Duration::from_secs(20)).await;
    let initial_leader = wait_for_leader(&all_nodes).await;
    for _ in 0..200 {
        sleep(ms(250)).await;
        assert_eq!(wait_for_leader(&all_nodes).await, initial_leader, "{}", A::NAME);
    }
}

/// Two nodes near each other and one far away; and one pair with a long direct link although both
/// have a short one to the third, as happens with routes on the internet. Their nodes stretch
/// timeouts by different factors.
#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn nodes_at_different_distances_keep_one_leader() {
    let one_far_node = Distances::new(ms(300));
    one_far_node.set(NodeId(1), NodeId(2), Some(ms(1)));
    let detour = Distances::new(ms(1));
    detour.set(NodeId(1), NodeId(3), Some(ms(300)));
    for distances in [one_far_node, detour] {
        assert_leader_is_stable::<raft::Raft>(&distances, 3).await;
        assert_leader_is_stable::<multipaxos::MultiPaxos>(&distances, 3).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn five_regions_keep_one_leader() {
    let distances = Distances::new(ms(1));
    for a in 0..5 {
        for b in 0..a {
            let one_way_delay = bench::planet::round_trip(a, b) / 2;
            distances.set(NodeId(a as u16 + 1), NodeId(b as u16 + 1), Some(one_way_delay));
        }
    }
    assert_leader_is_stable::<raft::Raft>(&distances, 5).await;
    assert_leader_is_stable::<multipaxos::MultiPaxos>(&distances, 5).await;
}

/// Timeouts follow the links between voters, which are short here. The learner's responses take
/// longer.
#[tokio::test(start_paused = true)]
async fn a_distant_learner_becomes_a_voter() {
    let distances = Distances::new(ms(1));
    for voter in 1..=3 {
        distances.set(NodeId(voter), NodeId(4), Some(ms(75)));
    }
    let protocol_options = multipaxos::Options { learners: 1, ..multipaxos::Options::default() };
    let options = Options::default();
    let nodes =
        distant_cluster::<multipaxos::MultiPaxos>(4, &protocol_options, &options, &distances)
            .unwrap();
    let voters: Vec<_> = nodes[..3].iter().collect();
    let handles = handles(&nodes);
    wait_for_leader(&voters).await;
    sleep(Duration::from_secs(3)).await;
    let promote_learner = async {
        loop {
            let (leader, _) = wait_for_leader(&voters).await;
            let promotion = Manage::Change(vec![MemberChange::Promote(NodeId(4))]);
            match handles[usize::from(leader.0) - 1].manage(promotion).await {
                Answer::Done(_) => return,
                Answer::Refused(_) => sleep(ms(100)).await,
                response => panic!("{response:?}"),
            }
        }
    };
    let promotion_result = timeout(Duration::from_secs(10), promote_learner).await;
    assert!(promotion_result.is_ok(), "it counts as too far behind");
}

/// The round-trip time between all nodes rises abruptly, and then falls again.
async fn assert_adapts_to_latency_changes<A: Runnable>() {
    let distances = Distances::new(ms(1));
    let protocol_options = A::Options::default();
    let nodes =
        distant_cluster::<A>(3, &protocol_options, &Options::default(), &distances).unwrap();
    run_operations(&nodes, 3).await;
    let links = [(1, 2), (1, 3), (2, 3)];
    for one_way_delay in [300, 1, 300, 1].map(ms) {
        for (a, b) in links {
            distances.set(NodeId(a), NodeId(b), Some(one_way_delay));
        }
        let latencies = timeout(Duration::from_secs(15), run_operations(&nodes, 3)).await;
        latencies.unwrap_or_else(|_| panic!("{}: no service at {one_way_delay:?}", A::NAME));
        let all_nodes: Vec<_> = nodes.iter().collect();
        let initial_leader = wait_for_leader(&all_nodes).await;
        sleep(Duration::from_secs(20)).await;
        assert!(wait_for_leader(&all_nodes).await.1 <= initial_leader.1 + 1, "{}", A::NAME);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn a_sudden_change_of_the_links_ends_in_one_election() {
    assert_adapts_to_latency_changes::<raft::Raft>().await;
    assert_adapts_to_latency_changes::<multipaxos::MultiPaxos>().await;
}

/// On short links a dead leader is replaced within the timeouts that are configured.
async fn assert_leader_is_replaced_within<A: Runnable>(timeout: Duration) {
    let distances = Distances::new(ms(1));
    let protocol_options = A::Options::default();
    let mut nodes =
        distant_cluster::<A>(3, &protocol_options, &Options::default(), &distances).unwrap();
    run_operations(&nodes, 3).await;
    let all_nodes: Vec<_> = nodes.iter().collect();
    let killed_leader = wait_for_leader(&all_nodes).await.0;
    let leader_index = nodes.iter().position(|node| node.node() == killed_leader).unwrap();
    drop(nodes.remove(leader_index));
    let (started_at, survivors) = (Instant::now(), [&nodes[0], &nodes[1]]);
    while survivors.iter().all(|node| node.status().leader != Some(node.node())) {
        sleep(ms(1)).await;
    }
    let elapsed = started_at.elapsed();
    assert!(elapsed <= timeout, "{}: {elapsed:?}", A::NAME);
}

#[tokio::test(start_paused = true)]
async fn on_short_links_a_dead_leader_is_replaced_within_the_configured_timeouts() {
    assert_leader_is_replaced_within::<raft::Raft>(ms(700)).await;
    assert_leader_is_replaced_within::<multipaxos::MultiPaxos>(ms(500)).await;
}

fn put(value: &'static str) -> bytes::Bytes {
    let (key, value) = (b"x".as_slice().into(), value.into());
    kv::encode(&Operation::Put { key, value })
}

/// A leader far from the other four stretches its timeouts; its successors, near each other, do
/// not. When it is partitioned, it must not serve lease reads after another node has been elected.
async fn no_read_is_stale<A: Runnable>(protocol_options: &A::Options) {
    let distances = Distances::new(ms(1));
    let nodes = distant_cluster::<A>(5, protocol_options, &Options::default(), &distances).unwrap();
    distances.set(NodeId(1), NodeId(5), Some(ms(300)));
    let all_nodes: Vec<_> = nodes.iter().collect();
    let handles = handles(&nodes);
    wait_for_leader(&all_nodes).await;
    sleep(Duration::from_secs(3)).await;
    while wait_for_leader(&all_nodes).await.0 != NodeId(1) {
        let leader_index = usize::from(wait_for_leader(&all_nodes).await.0.0) - 1;
        let transfer = handles[leader_index].manage(Manage::Transfer(Some(NodeId(1))));
        let _ = timeout(Duration::from_secs(10), transfer).await;
        sleep(ms(100)).await;
    }
    let call = |node_index: usize, client, sequence, body| {
        let pending_call = handles[node_index].call(ClientId(client), Sequence(sequence), body);
        timeout(Duration::from_secs(1), pending_call)
    };
    call(0, 1, 0, bytes::Bytes::new()).await.unwrap();
    assert!(matches!(call(0, 1, 1, put("old")).await, Ok(Answer::Done(_))));
    let get = || {
        let key = b"x".as_slice().into();
        kv::encode(&Operation::Get { key })
    };
    let Ok(Answer::Done(old_response)) = call(0, 1, 2, get()).await else {
        panic!("{}: the leader does not respond", A::NAME);
    };
    for peer in 2..=5 {
        distances.set(NodeId(1), NodeId(peer), None);
    }
    let near_nodes = [all_nodes[1], all_nodes[2], all_nodes[3]];
    while near_nodes.iter().all(|node| node.status().leader != Some(node.node())) {
        sleep(ms(1)).await;
    }
    let new_leader_index =
        near_nodes.iter().position(|node| node.status().leader == Some(node.node()));
    let new_leader_index = new_leader_index.unwrap() + 1;
    call(new_leader_index, 2, 0, bytes::Bytes::new()).await.unwrap();
    assert!(matches!(call(new_leader_index, 2, 1, put("new")).await, Ok(Answer::Done(_))));
    // The old leader has received nothing since.
    if let Ok(Answer::Done(read_response)) = call(0, 1, 3, get()).await {
        assert_ne!(read_response, old_response, "{}: a stale read", A::NAME);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_outlasts_no_successor_whose_timeouts_are_shorter() {
    let raft_options = raft::Options { lease_percent: Some(90), ..raft::Options::default() };
    no_read_is_stale::<raft::Raft>(&raft_options).await;
    let multipaxos_options =
        multipaxos::Options { lease: Some(ms(150)), ..multipaxos::Options::default() };
    no_read_is_stale::<multipaxos::MultiPaxos>(&multipaxos_options).await;
}
