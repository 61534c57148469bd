//! Logs with default options on full, long and unequal links, which deliver in order like TCP
//! connections.

use crate::applications::Log;
use bytes::Bytes;
use consensus_core::{
    Index, NodeId, Token,
    node::{LogEvent, MemoryStore, Node, NodeOptions},
};
use std::{collections::BTreeMap, time::Duration};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const LONG_DELAY: Duration = Duration::from_millis(300);

struct Network<P: Log> {
    /// Each running node, with the last index that it has applied.
    nodes: BTreeMap<NodeId, (Node<P, MemoryStore>, Index)>,
    options: NodeOptions<P::Options>,
    /// By time of arrival, and then in the order of sending.
    in_flight: BTreeMap<(Duration, usize), (NodeId, NodeId, Bytes)>,
    busy_until: BTreeMap<(NodeId, NodeId), Duration>,
    megabits: u32,
    /// The links of these nodes have the long delay.
    distant_nodes: Vec<NodeId>,
    /// Makes each node take its peers for release 0.1.4.
    hides_link_support: bool,
    sent_bytes: usize,
    committed_count: usize,
    last_token: u64,
    leader_changes: usize,
    restore_count: usize,
    now: Duration,
}

fn transfer_time(bytes: usize, megabits: u32) -> Duration {
    Duration::from_micros(8 * bytes as u64) / megabits
}

impl<P: Log> Network<P> {
    fn new(node_count: u16, megabits: u32, seed: u64) -> Self {
        let mut options = NodeOptions::from(P::Options::default());
        options.seed = seed;
        let members: Vec<_> = (1..=node_count).map(NodeId).collect();
        let create = |id| Node::create(id, &members, MemoryStore::new(), options.clone()).unwrap();
        Self {
            nodes: members.iter().map(|id| (*id, (create(*id), Index::ZERO))).collect(),
            options,
            in_flight: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            megabits,
            distant_nodes: Vec::new(),
            hides_link_support: false,
            sent_bytes: 0,
            committed_count: 0,
            last_token: 0,
            leader_changes: 0,
            restore_count: 0,
            now: Duration::ZERO,
        }
    }

    /// Lets the nodes elect a leader, and resets the counts.
    fn settled(mut self, duration: Duration) -> Self {
        self.run(duration);
        assert!(self.leader().is_some(), "no first leader");
        self.sent_bytes = 0;
        self.leader_changes = 0;
        self
    }

    fn leader(&self) -> Option<NodeId> {
        let mut nodes = self.nodes.values().map(|(node, _)| node);
        nodes.find(|node| node.leader() == Some(node.id())).map(Node::id)
    }

    /// Proposes a command at the leader, if there is one.
    fn propose(&mut self, bytes: usize) {
        if let Some((leader, _)) = self.leader().and_then(|id| self.nodes.get_mut(&id)) {
            self.last_token += 1;
            leader.propose(Token(self.last_token), &vec![0; bytes]);
        }
    }

    /// Stops a node. Its messages that are still in flight are lost.
    fn stop(&mut self, id: NodeId) -> MemoryStore {
        self.in_flight.retain(|_, (from, ..)| *from != id);
        self.busy_until.retain(|(from, _), _| *from != id);
        self.nodes.remove(&id).unwrap().0.into_store()
    }

    #[track_caller]
    fn assert_serves_within(&mut self, limit: Duration) {
        let deadline = self.now + limit;
        let committed_before = self.committed_count;
        while self.committed_count == committed_before {
            assert!(self.now < deadline, "nothing is committed within {limit:?}");
            self.propose(1);
            self.run(20 * MILLISECOND);
        }
    }

    fn run(&mut self, duration: Duration) {
        for _ in 0..duration.as_millis() {
            self.now += MILLISECOND;
            while let Some(entry) = self.in_flight.first_entry().filter(|e| e.key().0 <= self.now) {
                let (from, to, bytes) = entry.remove();
                if let Some((node, _)) = self.nodes.get_mut(&to) {
                    node.receive(from, bytes);
                }
            }
            self.step();
        }
    }

    fn step(&mut self) {
        for (&id, (node, applied)) in &mut self.nodes {
            if node.deadline().is_none_or(|deadline| deadline > self.now) {
                continue;
            }
            let send = |to, bytes: &[u8]| {
                let busy_until = self.busy_until.entry((id, to)).or_default();
                *busy_until = self.now.max(*busy_until) + transfer_time(bytes.len(), self.megabits);
                self.sent_bytes += bytes.len();
                let is_long = [id, to].iter().any(|end| self.distant_nodes.contains(end));
                let arrival = *busy_until + if is_long { LONG_DELAY } else { MILLISECOND };
                let mut bytes = bytes.to_vec();
                if self.hides_link_support {
                    let position = bytes.windows(5).position(|name| name == b"links").unwrap();
                    bytes[position] = b'-';
                }
                self.in_flight.insert((arrival, self.sent_bytes), (id, to, bytes.into()));
            };
            node.step(self.now, send).unwrap();
            while let Some(event) = node.next_event() {
                match event {
                    LogEvent::Committed { commands, token } => {
                        *applied = commands.last();
                        self.committed_count += usize::from(token.is_some());
                    }
                    LogEvent::Restore { index, .. } => {
                        *applied = index;
                        self.restore_count += 1;
                    }
                    LogEvent::SnapshotDue => node.snapshot_at(*applied, vec![1; 1_000]).unwrap(),
                    LogEvent::LeaderChanged { .. } => self.leader_changes += 1,
                    _ => {}
                }
            }
        }
    }
}

fn commands_of_any_size_commit_at_the_speed_of_the_link<P: Log>() {
    for (megabits, count, bytes) in [
        (50, 1_000, 1_000),
        (10, 1_000, 1_000),
        (1, 500, 1_000),
        (2, 64, 8 << 10),
        (1, 1, 1 << 20),
        (20, 2, 8 << 20),
    ] {
        let mut network = Network::<P>::new(3, megabits, 0).settled(SECOND);
        (0..count).for_each(|_| network.propose(bytes));
        network.run(transfer_time(count * bytes, megabits) * 9 / 8 + SECOND / 10);
        let case = format!("{count} commands of {bytes} bytes at {megabits} Mbit/s");
        assert_eq!(network.leader_changes, 0, "{case}");
        assert_eq!(network.committed_count, count, "{case}");
        assert!(network.sent_bytes < 2 * count * bytes * 5 / 4, "{case}: {}", network.sent_bytes);
    }
}

fn a_leader_that_fails_within_a_message_is_replaced<P: Log>() {
    for (is_rate_known, is_reported, limit) in
        [(true, false, SECOND), (false, true, SECOND), (false, false, 11 * SECOND)]
    {
        let mut network = Network::<P>::new(3, 100, 0).settled(SECOND);
        if is_rate_known {
            network.propose(1 << 20);
            network.run(SECOND);
        }
        network.propose(512 << 10);
        network.run(20 * MILLISECOND);
        let leader = network.leader().unwrap();
        network.stop(leader);
        if is_reported {
            network.nodes.values_mut().for_each(|(node, _)| node.report_unreachable(leader));
        }
        network.assert_serves_within(limit);
    }
}

fn default_timeouts_adapt_to_long_links<P: Log>() {
    let mut network = Network::<P>::new(3, 100, 0);
    network.distant_nodes = network.nodes.keys().copied().collect();
    let mut network = network.settled(15 * SECOND);
    network.assert_serves_within(SECOND);
    network.run(10 * SECOND);
    assert_eq!(network.leader_changes, 0);
    network.stop(network.leader().unwrap());
    network.assert_serves_within(15 * SECOND);
}

fn one_distant_voter_of_five_delays_no_failover<P: Log>() {
    for seed in 0..4 {
        let mut network = Network::<P>::new(5, 100, seed);
        network.distant_nodes = vec![NodeId(5)];
        let mut network = network.settled(3 * SECOND);
        network.stop(network.leader().unwrap());
        network.assert_serves_within(SECOND);
        // After a second failure, every quorum has the distant voter.
        network.stop(network.leader().unwrap());
        network.assert_serves_within(20 * SECOND);
    }
}

fn a_former_leader_catches_up_without_a_snapshot<P: Log>() {
    for seed in 0..4 {
        let mut network = Network::<P>::new(3, 1_000, seed).settled(SECOND);
        let leader = network.leader().unwrap();
        let store = network.stop(leader);
        network.run(SECOND);
        for _ in 0..60 {
            network.propose(100_000);
            network.run(10 * MILLISECOND);
        }
        network.run(SECOND / 2 + 9 * seed as u32 * MILLISECOND);
        let node = Node::open(leader, store, network.options.clone()).unwrap();
        network.nodes.insert(leader, (node, Index::ZERO));
        network.run(2 * SECOND);
        assert!(network.nodes[&leader].1 >= Index(60), "seed {seed}: it stays behind");
        assert_eq!(network.restore_count, 0, "seed {seed}");
    }
}

fn a_peer_of_the_previous_release_gets_no_announcements<P: Log>() {
    let count_announcements = |hides_link_support| {
        let mut network =
            Network::<P> { hides_link_support, ..Network::new(3, 100, 0) }.settled(SECOND);
        network.run(3 * MILLISECOND);
        network.propose(100_000);
        network.run(MILLISECOND);
        // The kind of an announcement is followed by three bytes of size.
        let is_announcement = |bytes: &Bytes| bytes.len() < 1_000 && bytes[bytes.len() - 4] == 16;
        let count = network.in_flight.values().filter(|(.., bytes)| is_announcement(bytes)).count();
        network.run(SECOND);
        assert_eq!(network.committed_count, 1);
        count
    };
    assert_eq!(count_announcements(false), 2);
    assert_eq!(count_announcements(true), 0);
}

for_both_logs!(
    commands_of_any_size_commit_at_the_speed_of_the_link,
    a_leader_that_fails_within_a_message_is_replaced,
    default_timeouts_adapt_to_long_links,
    one_distant_voter_of_five_delays_no_failover,
    a_former_leader_catches_up_without_a_snapshot,
    a_peer_of_the_previous_release_gets_no_announcements
);
