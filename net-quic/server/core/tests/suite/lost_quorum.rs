//! The steps of `docs/operating/lost-quorum.md` keep every command that a survivor has applied, when a
//! majority is lost at any moment. All times are virtual. `RECOVERY_SEEDS=FIRST..END` chooses other seeds.

#![allow(clippy::unwrap_used)]

use crate::support::TIMEOUT;
use bytes::Bytes;
use consensus_core::{
    Index, NodeId, StateMachine,
    fault::{Fault, Rate, Target},
    sim::suite::tier_seeds,
};
use net_quic::{
    ClusterDir,
    node::LogProtocol,
    recovery::{RecoveryOptions, Source, Survivor, create_cluster},
    simulation::{Simulation, World},
};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
    vec,
};
use tokio::{task::JoinSet, time::sleep};

/// With five nodes, two can survive the loss of a majority.
const NODES: [NodeId; 5] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4), NodeId(5)];
const SUCCESSOR_MACHINE: NodeId = NodeId(6);
const CALLER_COUNT: u64 = 6;

/// The applied commands, which the test can read after the node has stopped.
#[derive(Clone, Default)]
struct Commands(Arc<Mutex<Vec<Bytes>>>);

impl Commands {
    fn get(&self) -> Vec<Bytes> {
        self.0.lock().unwrap().clone()
    }
}

impl StateMachine for Commands {
    type Snapshot = vec::IntoIter<Bytes>;

    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        self.0.lock().unwrap().push(Bytes::copy_from_slice(command));
        Bytes::new()
    }

    fn snapshot(&self) -> Self::Snapshot {
        self.get().into_iter()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        *self.0.lock().unwrap() = chunks.collect();
        Ok(())
    }
}

fn install<A: LogProtocol>(
    world: &World,
    machine: NodeId,
    dir: &ClusterDir,
    id: NodeId,
) -> Commands {
    let commands = Commands::default();
    let dir = dir.clone();
    let state = commands.clone();
    world.install(machine, async move |process| {
        let node = dir.start::<A, _>(id, state.clone()).await?;
        process.terminated().await;
        Ok(node.shutdown().await.map(drop)?)
    });
    commands
}

/// Splits the nodes in two, or delays their disks, so that leaders change and followers lag.
fn draw_faults(world: &World) {
    world.heal();
    world.inject(&Fault::Drop(Rate(world.random(0..=1) as u32 * 100_000)));
    let is_apart = NODES.map(|_| world.random(0..=2) == 0);
    for (node, is_node_apart) in NODES.into_iter().zip(is_apart) {
        let sync_time = Duration::from_millis(world.random(0..=1) * world.random(0..=20));
        world.inject(&Fault::Slowdisk(Target::Node(node), sync_time));
        for (peer, is_peer_apart) in NODES.into_iter().zip(is_apart) {
            if is_node_apart && !is_peer_apart {
                world.inject(&Fault::Cut(Target::Node(node), Target::Node(peer)));
            }
        }
    }
}

/// Returns the number of commands that the survivors had applied.
async fn recover_after_random_faults<A: LogProtocol>(world: World) -> Result<usize, String> {
    let addresses = NODES.map(|node| world.address(node));
    let dir = ClusterDir::open_or_create(&world.root().join("old"), &addresses).unwrap();
    let applied = NODES.map(|node| install::<A>(&world, node, &dir, node));
    let client = dir.client().unwrap();
    client.session(TIMEOUT).await.unwrap();
    let mut callers = JoinSet::new();
    for caller in 0..CALLER_COUNT {
        let sessions = client.session_pool(Duration::from_millis(100));
        callers.spawn(async move {
            for number in 0_u64.. {
                let _ = sessions.call(Bytes::from(format!("{caller} {number}"))).await;
                sleep(Duration::from_millis(40)).await;
            }
        });
    }
    for _ in 0..world.random(1..=4) {
        draw_faults(&world);
        sleep(Duration::from_millis(world.random(50..=700))).await;
    }

    let mut lost_nodes = NODES.to_vec();
    let survivor_count = world.random(1..=8).min(2);
    let draw_survivor =
        |_| lost_nodes.remove(world.random(0..=lost_nodes.len() as u64 - 1) as usize);
    let survivor_ids: Vec<_> = (0..survivor_count).map(draw_survivor).collect();
    for node in lost_nodes {
        world.crash(node).await;
    }
    drop(callers);
    let mut survivors = Vec::new();
    for node in &survivor_ids {
        world.stop(*node).await;
        survivors.push(Survivor::read::<A>(&dir.data(*node)).unwrap());
    }
    world.heal();

    let (source, new_path) = (Source::Survivors(&survivors), world.root().join("new"));
    let addresses = [world.address(SUCCESSOR_MACHINE)];
    let new_dir = create_cluster::<A>(source, &new_path, &addresses, RecoveryOptions::default());
    let new_dir = new_dir.map_err(|error| error.to_string())?;
    let recovered = install::<A>(&world, SUCCESSOR_MACHINE, &new_dir, NodeId(1));
    new_dir.client().unwrap().session(TIMEOUT).await.unwrap();
    let recovered = recovered.get();
    let mut applied_count = 0;
    for node in survivor_ids {
        let applied = applied[usize::from(node.0) - 1].get();
        if !recovered.starts_with(&applied) {
            return Err(format!("node {node} had applied {applied:?}, and {recovered:?} are kept"));
        }
        applied_count = applied_count.max(applied.len());
    }
    Ok(applied_count)
}

fn check_seeds<A: LogProtocol>() {
    let seeds = std::env::var("RECOVERY_SEEDS").map_or(tier_seeds(0..40), |text| {
        let (first, end) = text.split_once("..").expect("RECOVERY_SEEDS is FIRST..END");
        first.parse().unwrap()..end.parse().unwrap()
    });
    let mut failures = Vec::new();
    let mut applied_count = 0;
    for seed in seeds {
        match Simulation::new(seed).check(recover_after_random_faults::<A>) {
            Ok(count) => applied_count += count,
            Err(failure) => failures.push(format!("seed {seed}: {failure}")),
        }
    }
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n"));
    assert!(applied_count > 0, "no survivor has applied a command");
}

#[test]
fn raft_keeps_what_any_survivor_has_applied() {
    check_seeds::<raft::Raft>();
}

#[test]
fn multipaxos_keeps_what_any_survivor_has_applied() {
    check_seeds::<multipaxos::MultiPaxos>();
}
