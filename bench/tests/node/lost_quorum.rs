//! The guide's recovery from a lost quorum keeps every command that a survivor has applied.
//! `NODE_SEEDS` sets the number of seeds.

use crate::{
    applications::{Log, decode, encode},
    cluster::TestStore,
};
use bytes::Bytes;
use consensus_core::{
    Index, NodeId,
    log::Commands,
    node::{LogEvent, LogTail, Node, NodeOptions},
    sim::suite::tier_seeds,
};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64;
use std::time::Duration;

/// With five nodes, two can survive the loss of a majority.
const IDS: [NodeId; 5] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4), NodeId(5)];
const TICK: Duration = Duration::from_millis(10);
/// Long enough for a node to store what it has learned.
const SETTLE_TICKS: usize = 20;

struct Replica<P: Log> {
    node: Node<P, TestStore>,
    commands: Vec<u64>,
    applied: Index,
}

impl<P: Log> Replica<P> {
    fn new(node: Node<P, TestStore>) -> Self {
        Self { node, commands: Vec::new(), applied: Index::ZERO }
    }

    fn step(&mut self, now: Duration, send: impl FnMut(NodeId, &[u8])) {
        self.node.step(now, send).unwrap();
        while let Some(event) = self.node.next_event() {
            match event {
                LogEvent::Committed { commands, .. } => {
                    self.commands.extend(commands.iter().map(decode::<u64>));
                    self.applied = commands.last();
                }
                LogEvent::Restore { index, state } => {
                    self.commands = decode(&state);
                    self.applied = index;
                }
                LogEvent::SnapshotDue => {
                    self.node.snapshot_at(self.applied, encode(&self.commands)).unwrap();
                }
                _ => {}
            }
        }
    }

    fn commands_with(&self, tail: &LogTail) -> Vec<u64> {
        let later_commands = tail.commands.iter().flat_map(|run| run.iter().map(decode::<u64>));
        self.commands.iter().copied().chain(later_commands).collect()
    }
}

struct Group<P: Log> {
    replicas: Vec<Replica<P>>,
    /// Only nodes on the same side reach each other.
    sides: [usize; 5],
    loss_percent: u32,
    now: Duration,
    last_command: u64,
    rng: Pcg64,
}

impl<P: Log> Group<P> {
    fn new(options: &NodeOptions<P::Options>) -> Self {
        let create = |id| Node::create(id, &IDS, TestStore::default(), options.clone()).unwrap();
        Self {
            replicas: IDS.map(|id| Replica::new(create(id))).into(),
            sides: [0; 5],
            loss_percent: 0,
            now: Duration::ZERO,
            last_command: 0,
            rng: Pcg64::seed_from_u64(options.seed),
        }
    }

    fn run(&mut self, tick_count: usize) {
        for _ in 0..tick_count {
            self.now += TICK;
            let mut messages = Vec::new();
            for (from, replica) in self.replicas.iter_mut().enumerate() {
                replica.step(self.now, |to, bytes| {
                    messages.push((from, usize::from(to.0) - 1, Bytes::copy_from_slice(bytes)));
                });
            }
            for (from, to, bytes) in messages {
                let is_lost = self.rng.random_ratio(self.loss_percent, 100);
                if self.sides[from] == self.sides[to] && !is_lost {
                    self.replicas[to].node.receive(IDS[from], bytes);
                }
            }
        }
    }

    /// The nodes that take themselves for the leader.
    fn leaders(&self) -> Vec<usize> {
        (0..5).filter(|index| self.replicas[*index].node.leader() == Some(IDS[*index])).collect()
    }

    fn propose(&mut self, proposer: usize, command_count: usize) {
        for _ in 0..command_count {
            self.last_command += 1;
            self.replicas[proposer].node.propose_batch(Commands::one(&encode(&self.last_command)));
        }
    }

    /// Stops all nodes, and opens each as the guide says. Returns the commands that it had applied,
    /// the opened replica and its tail.
    fn stop(self) -> Vec<(Vec<u64>, Replica<P>, LogTail)> {
        let reopen = |Replica { node, commands, .. }: Replica<P>| {
            let node = Node::open(node.id(), node.into_store(), P::Options::default());
            let mut replica = Replica::new(node.unwrap());
            replica.step(Duration::ZERO, |_, _| {});
            let tail = replica.node.log_tail().unwrap();
            (commands, replica, tail)
        };
        self.replicas.into_iter().map(reopen).collect()
    }
}

/// Checks the recovery from each pair of nodes. A node that `has_settled` has stored everything
/// that it had applied. Returns whether the deprecated choice by position was right too.
fn check_pairs<P: Log>(group: Group<P>, has_settled: bool, context: &str) -> bool {
    let mut is_position_right = true;
    let survivors = group.stop();
    for pair in (0..5).flat_map(|first| (first..5).map(move |second| [first, second])) {
        let tails = pair.map(|index| survivors[index].2.clone());
        let (position, combined_tail) = LogTail::combine(&tails).unwrap();
        let recovered = survivors[pair[position]].1.commands_with(&combined_tail);
        #[allow(deprecated, reason = "programs that follow the guide of 0.1.5 choose this way")]
        let (_, ranked_replica, ranked_tail) = pair
            .map(|index| &survivors[index])
            .into_iter()
            .max_by_key(|(.., tail)| tail.position)
            .unwrap();
        for (applied, replica, tail) in pair.map(|index| &survivors[index]) {
            let stored = replica.commands_with(tail);
            let stored_count = applied.iter().zip(&stored).take_while(|(a, b)| a == b).count();
            assert!(!has_settled || stored_count == applied.len(), "{context}, {pair:?}");
            assert!(recovered.starts_with(&applied[..stored_count]), "{context}, {pair:?}");
            is_position_right &=
                ranked_replica.commands_with(ranked_tail).starts_with(&applied[..stored_count]);
        }
    }
    is_position_right
}

fn a_former_leader_with_stale_proposals_outranks_a_lagging_follower<P: Log>() {
    let mut group = Group::<P>::new(&P::Options::default().into());
    group.run(300);
    let former_leader = group.leaders()[0];
    group.sides[former_leader] = 1;
    group.propose(former_leader, 60);
    group.run(300);
    group.sides[former_leader] = 0;
    group.run(100);
    let leader = group.leaders()[0];
    group.propose(leader, 5);
    group.run(100);
    let lagging = (0..5).find(|index| ![former_leader, leader].contains(index)).unwrap();
    group.sides[lagging] = 1;
    group.propose(leader, 30);
    group.run(100);
    let command_counts = [former_leader, lagging].map(|index| group.replicas[index].commands.len());
    assert_eq!(command_counts[0], command_counts[1] + 30);
    assert!(check_pairs(group, true, "a former leader"));
}

fn any_majority_may_be_lost_at_any_moment<P: Log>() {
    let requested_seeds = std::env::var("NODE_SEEDS").map(|count| 0..count.parse().unwrap());
    for seed in requested_seeds.unwrap_or_else(|_| tier_seeds(0..200)) {
        let mut options = NodeOptions::from(P::without_retention());
        options.seed = seed;
        if seed % 4 >= 2 {
            options.compact_bytes = 500;
        }
        let mut group = Group::<P>::new(&options);
        group.loss_percent = group.rng.random_range(0..20);
        for _ in 0..group.rng.random_range(100..500) {
            for leader in group.leaders() {
                let command_count = group.rng.random_range(0..3);
                group.propose(leader, command_count);
            }
            if group.rng.random_ratio(1, 40) {
                group.sides = [0; 5].map(|_| usize::from(group.rng.random_ratio(1, 3)));
            }
            group.run(1);
        }
        let has_settled = seed.is_multiple_of(2);
        if has_settled {
            group.sides = [0, 1, 2, 3, 4];
            group.run(SETTLE_TICKS);
        }
        if !check_pairs(group, has_settled, &format!("seed {seed}")) {
            println!("seed {seed}: the survivor with the greatest position lacks applied commands");
        }
    }
}

for_both_logs!(
    a_former_leader_with_stale_proposals_outranks_a_lagging_follower,
    any_majority_may_be_lost_at_any_moment
);
