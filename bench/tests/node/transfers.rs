//! Snapshots over links that deliver in order at a fixed rate, like TCP connections.
//! `NODE_STATE_MIB` sets the size of the largest state.

use crate::{applications::Log, cluster::MEMBERS};
use bytes::Bytes;
use consensus_core::{
    Decoder, Field, Index, NodeId, Token,
    contract::replicated_log::Manifest,
    node::{DropReason, LogEvent, MemoryStore, Node},
};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64;
use std::{collections::BTreeMap, time::Duration};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

struct Replica<P: Log> {
    node: Node<P, MemoryStore>,
    applied: Index,
    restore_count: usize,
}

struct Network<P: Log> {
    replicas: BTreeMap<NodeId, Replica<P>>,
    options: P::Options,
    /// Every snapshot has these bytes.
    state: Bytes,
    /// By time of arrival, and then in the order of sending.
    in_flight: BTreeMap<(Duration, usize), (NodeId, NodeId, Bytes)>,
    busy_until: BTreeMap<(NodeId, NodeId), Duration>,
    megabits: u32,
    delay: Duration,
    /// Loses one message in twenty, and reorders the others.
    faults: Option<Pcg64>,
    /// Makes each node take its peers for release 0.1.3.
    hides_chunk_support: bool,
    sent_bytes: usize,
    now: Duration,
}

fn transfer_time(bytes: usize, megabits: u32) -> Duration {
    Duration::from_micros(8 * bytes as u64) / megabits
}

impl<P: Log> Network<P> {
    fn new(options: P::Options, megabits: u32, state_bytes: usize) -> Self {
        // The period is prime, so a misplaced chunk shows.
        let pattern = Vec::from_iter(0..251).repeat(state_bytes / 251 + 1);
        let mut network = Self {
            replicas: BTreeMap::new(),
            options,
            state: Bytes::from(pattern).slice(..state_bytes),
            in_flight: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            megabits,
            delay: MILLISECOND,
            faults: None,
            hides_chunk_support: false,
            sent_bytes: 0,
            now: Duration::ZERO,
        };
        for id in MEMBERS {
            network.start(
                Node::create(id, &MEMBERS, MemoryStore::new(), network.options.clone()).unwrap(),
            );
        }
        network.run(2 * SECOND);
        network
    }

    /// Returns a network in which a follower has just restarted and needs a snapshot.
    fn with_lagging_follower(megabits: u32, state_bytes: usize) -> (Self, NodeId) {
        let mut network = Self::new(P::without_retention(), megabits, state_bytes);
        let follower = network.stop_follower();
        network.write(3, 100);
        network.take_snapshots();
        network.run(SECOND);
        let id = network.restart(follower);
        network.sent_bytes = 0;
        (network, id)
    }

    fn start(&mut self, node: Node<P, MemoryStore>) {
        self.replicas.insert(node.id(), Replica { node, applied: Index::ZERO, restore_count: 0 });
    }

    fn restart(&mut self, replica: Replica<P>) -> NodeId {
        let id = replica.node.id();
        self.start(Node::open(id, replica.node.into_store(), self.options.clone()).unwrap());
        id
    }

    fn leader(&mut self) -> &mut Node<P, MemoryStore> {
        let mut nodes = self.replicas.values_mut().map(|replica| &mut replica.node);
        nodes.find(|node| node.leader() == Some(node.id())).unwrap()
    }

    fn stop_follower(&mut self) -> Replica<P> {
        let id = NodeId(self.leader().id().0 % 3 + 1);
        self.replicas.remove(&id).unwrap()
    }

    fn write(&mut self, count: usize, command_bytes: usize) {
        for _ in 0..count {
            let token = Token(self.now.as_millis() as u64);
            self.leader().propose(token, &vec![0; command_bytes]);
            self.run(60 * MILLISECOND);
        }
    }

    fn take_snapshots(&mut self) {
        for replica in self.replicas.values_mut() {
            replica.node.snapshot_at(replica.applied, self.state.clone()).unwrap();
        }
    }

    fn run(&mut self, duration: Duration) {
        for _ in 0..duration.as_millis() {
            self.now += MILLISECOND;
            for (_, (from, to, bytes)) in self.in_flight.extract_if(..(self.now, 0), |_, _| true) {
                if let Some(replica) = self.replicas.get_mut(&to) {
                    replica.node.receive(from, bytes);
                }
            }
            self.step();
        }
    }

    fn step(&mut self) {
        for (&id, replica) in &mut self.replicas {
            if replica.node.deadline().is_none_or(|deadline| deadline > self.now) {
                continue;
            }
            let send = |to, bytes: &[u8]| {
                let busy_until = self.busy_until.entry((id, to)).or_default();
                *busy_until = self.now.max(*busy_until) + transfer_time(bytes.len(), self.megabits);
                self.sent_bytes += bytes.len();
                let mut arrival = *busy_until + self.delay;
                if let Some(rng) = &mut self.faults {
                    if rng.random_ratio(1, 20) {
                        return;
                    }
                    arrival += MILLISECOND * rng.random_range(0..10);
                }
                let mut bytes = bytes.to_vec();
                if self.hides_chunk_support {
                    let position = bytes.windows(4).position(|name| name == b"pull").unwrap();
                    bytes[position] = b'-';
                }
                self.in_flight.insert((arrival, self.sent_bytes), (id, to, bytes.into()));
            };
            replica.node.step(self.now, send).unwrap();
            while let Some(event) = replica.node.next_event() {
                match event {
                    LogEvent::Committed { commands, .. } => replica.applied = commands.last(),
                    LogEvent::Restore { index, state } => {
                        assert!(state == self.state);
                        replica.applied = index;
                        replica.restore_count += 1;
                    }
                    _ => {}
                }
            }
        }
    }

    /// Returns the time until the node has caught up, and asserts that the link justifies it.
    #[track_caller]
    fn catch_up(&mut self, id: NodeId) -> Duration {
        let start = self.now;
        let limit = transfer_time(self.state.len(), self.megabits) * 3 / 2 + 2 * SECOND;
        let target = self.replicas.values().map(|replica| replica.applied).max().unwrap();
        while self.replicas[&id].applied < target {
            assert!(self.now - start < limit, "not caught up after {limit:?}");
            self.run(MILLISECOND);
        }
        assert_eq!(self.replicas[&id].node.dropped_messages().next(), None);
        self.now - start
    }

    fn run_until_half_is_sent(&mut self) {
        while self.sent_bytes < self.state.len() / 2 {
            assert!(self.now < 20 * SECOND, "no transfer has begun");
            self.run(MILLISECOND);
        }
    }

    #[track_caller]
    fn assert_sent_about_once(&self) {
        assert!(self.sent_bytes < self.state.len() * 5 / 4 + 50_000, "{} bytes", self.sent_bytes);
    }
}

fn a_snapshot_arrives_at_the_speed_of_the_link<P: Log>() {
    let largest_mib = std::env::var("NODE_STATE_MIB").map_or(17, |mib| mib.parse().unwrap());
    for state_bytes in [0, 1_000, 1 << 20, largest_mib << 20] {
        for (megabits, delay_ms) in [(10, 1), (1_000, 1), (1_000, 20)] {
            let (mut network, id) = Network::<P>::with_lagging_follower(megabits, state_bytes);
            network.delay = delay_ms * MILLISECOND;
            let leader = network.leader().id();
            let time = network.catch_up(id);
            println!("{}: {state_bytes} B, {megabits} Mbit/s, {delay_ms} ms: {time:?}", P::NAME);
            assert_eq!(network.replicas[&id].restore_count, 1);
            assert_eq!(network.leader().id(), leader);
            network.assert_sent_about_once();
        }
    }
}

fn a_snapshot_arrives_although_its_chunks_delay_heartbeats<P: Log>() {
    let (mut network, id) = Network::<P>::with_lagging_follower(1, 500_000);
    network.catch_up(id);
}

fn a_peer_that_cannot_pull_snapshots_is_refused<P: Log>() {
    let mut network = Network::<P>::new(P::Options::default(), 100, 0);
    network.hides_chunk_support = true;
    network.run(3 * SECOND);
    for replica in network.replicas.values() {
        let (.., reason) = replica.node.dropped_messages().next().unwrap();
        assert_eq!(*reason, DropReason::SenderTooOld);
    }
}

fn a_transfer_resumes_after_a_broken_connection<P: Log>() {
    for is_reported in [false, true] {
        let (mut network, id) = Network::<P>::with_lagging_follower(100, 8_000_000);
        network.run_until_half_is_sent();
        network.in_flight.clear();
        if is_reported {
            network.leader().report_unreachable(id);
        }
        assert!(network.catch_up(id) < SECOND);
        network.assert_sent_about_once();
    }
}

fn a_transfer_survives_loss_and_reordering<P: Log>() {
    for seed in 0..5 {
        let (mut network, id) = Network::<P>::with_lagging_follower(10, 4_000_000);
        network.faults = Some(Pcg64::seed_from_u64(seed));
        network.catch_up(id);
        network.assert_sent_about_once();
    }
}

fn a_transfer_survives_the_failure_of_any_node<P: Log>() {
    for failing_node in MEMBERS {
        let (mut network, id) = Network::<P>::with_lagging_follower(10, 4_000_000);
        network.run_until_half_is_sent();
        let replica = network.replicas.remove(&failing_node).unwrap();
        if failing_node == id {
            network.restart(replica);
        }
        network.catch_up(id);
    }
}

fn newer_snapshots_do_not_restart_a_transfer<P: Log>() {
    let (mut network, id) = Network::<P>::with_lagging_follower(10, 2_000_000);
    for _ in 0..15 {
        network.write(5, 100);
        network.take_snapshots();
        if network.replicas[&id].restore_count > 0 {
            break;
        }
    }
    assert_eq!(network.replicas[&id].restore_count, 1);
    assert!(network.catch_up(id) < SECOND);
    network.assert_sent_about_once();
}

fn a_follower_within_keep_bytes_needs_no_snapshot<P: Log>() {
    let mut network = Network::<P>::new(P::Options::default(), 1_000, 1_000);
    network.write(10, 100);
    let follower = network.stop_follower();
    network.write(10, 100);
    for _ in 0..3 {
        network.write(30, 100_000);
        network.take_snapshots();
    }
    let id = network.restart(follower);
    network.catch_up(id);
    assert_eq!(network.replicas[&id].restore_count, 0);
}

fn an_invalid_offer_is_counted_and_dropped<P: Log>() {
    const OFFER_KIND: u8 = 3;
    const STATE_BYTES: usize = 40_000;
    let split_offer = |bytes: &Bytes| {
        (1..bytes.len()).filter(|start| bytes[start - 1] == OFFER_KIND).find_map(|start| {
            let manifest = Manifest::take(&mut Decoder::new(bytes.slice(start..))).ok()?;
            (manifest.size == STATE_BYTES as u64).then(|| (bytes[..start].to_vec(), manifest))
        })
    };
    let alterations: [fn(&mut Manifest); 3] = [
        |manifest| manifest.size += 1,
        |manifest| manifest.members = Default::default(),
        |manifest| {
            manifest.id.0 |= u128::from(u64::MAX);
            manifest.index = Index(u64::MAX);
            manifest.size = 0;
        },
    ];
    for alter in alterations {
        let (mut network, id) = Network::<P>::with_lagging_follower(100, STATE_BYTES);
        let (from, (mut offer, mut manifest)) = (0..5_000)
            .find_map(|_| {
                network.run(MILLISECOND);
                network
                    .in_flight
                    .values()
                    .rev()
                    .find_map(|(from, _, bytes)| Some((*from, split_offer(bytes)?)))
            })
            .unwrap();
        alter(&mut manifest);
        manifest.put(&mut offer);
        network.replicas.get_mut(&id).unwrap().node.receive(from, offer);
        network.in_flight.clear();
        network.run(5 * SECOND);
        assert_eq!(network.replicas[&id].node.dropped_messages().count(), 1);
        assert_eq!(network.replicas[&id].restore_count, 1);
    }
}

for_both_logs!(
    an_invalid_offer_is_counted_and_dropped,
    a_peer_that_cannot_pull_snapshots_is_refused,
    #[ignore = "long tier: too slow without optimization"]
    a_snapshot_arrives_at_the_speed_of_the_link,
    a_snapshot_arrives_although_its_chunks_delay_heartbeats,
    a_transfer_resumes_after_a_broken_connection,
    a_transfer_survives_loss_and_reordering,
    a_transfer_survives_the_failure_of_any_node,
    newer_snapshots_do_not_restart_a_transfer,
    a_follower_within_keep_bytes_needs_no_snapshot
);
