//! Whole nodes under load on links with spikes in latency or with loss. All times are virtual.

#![allow(clippy::unwrap_used)]

use crate::support::{TIMEOUT, call_until_final, workload::Workload};
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, NodeId, Sequence,
    fault::{Fault, Rate},
    kv::store::KeyValue,
    runtime::Runnable,
    service::Answer,
};
use consensus_node_core::replicated::{OverRaft, OverShards};
use multipaxos::MultiPaxos;
use net_quic::{
    Client, ClusterDir,
    node::{self, ReplicaSettings},
    simulation::{Simulation, World},
};
use paxos::Paxos;
use raft::Raft;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::time::sleep;
use twophase::TwoPhase;

pub(crate) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Clients that write new keys in a closed loop.
#[derive(Default)]
struct Load {
    last_number: AtomicU64,
    write_count: AtomicU64,
}

impl Load {
    async fn write(self: Arc<Self>, client: Client, workload: Workload, value_bytes: usize) {
        let unique_number = || 1 + self.last_number.fetch_add(1, SeqCst);
        let id = ClientId(unique_number().into());
        let value = Bytes::from(vec![7; value_bytes]);
        call_until_final(&client, id, 0, Bytes::new()).await;
        for sequence in 1..u64::MAX {
            let write = workload.write(unique_number(), &value);
            match client.call(id, Sequence(sequence), write, TIMEOUT).await {
                Ok(Answer::Done(result)) => {
                    self.write_count.fetch_add(workload.is_success(result).into(), SeqCst);
                }
                _ => sleep(SECOND / 100).await,
            }
        }
    }

    async fn writes_in(&self, duration: Duration) -> u64 {
        let previous_count = self.write_count.load(SeqCst);
        sleep(duration).await;
        self.write_count.load(SeqCst) - previous_count
    }
}

async fn start<A: Runnable>(world: &World) -> Client {
    let dir = create_dir(world);
    for id in NODES {
        let dir = dir.clone();
        world.install(id, async move |_| {
            Ok(node::start(dir.settings::<A>(id)?).await?.wait().await?)
        });
    }
    sleep(2 * SECOND).await;
    dir.client().unwrap()
}

/// Starts six Raft groups on three hosts, and returns a client of each.
async fn start_groups(world: &World) -> Vec<Client> {
    let groups = || (1..=6).map(GroupId);
    let dir = create_dir(world);
    for id in NODES {
        let dir = dir.clone();
        world.install(id, async move |_| {
            let host = dir.start_host(dir.host_settings(id)?).await?;
            let mut replicas = Vec::new();
            for group in groups() {
                let settings = ReplicaSettings::<Raft>::new(group, NODES);
                let state = KeyValue::default();
                replicas.push(host.start_replica(settings, dir.log_limits(), state).await?);
            }
            std::future::pending().await
        });
    }
    sleep(2 * SECOND).await;
    let client = dir.client().unwrap();
    groups().map(|group| client.group(group)).collect()
}

pub(crate) fn create_dir(world: &World) -> ClusterDir {
    let addresses = NODES.map(|node| world.address(node));
    ClusterDir::open_or_create(&world.root().join("cluster"), &addresses).unwrap()
}

/// Sets the one-way delay of all links, including those of clients.
pub(crate) fn set_delay(world: &World, millis: u64) {
    world.heal();
    world.inject(&Fault::Delay { mean: Duration::from_millis(millis), jitter: Duration::ZERO });
}

fn serves_soon_after_a_spike_in_latency<A: Runnable>() {
    for spike_seconds in [4_u32, 5] {
        let (before, after) = Simulation::new(spike_seconds.into()).check(async move |world| {
            set_delay(&world, 10);
            let client = start::<A>(&world).await;
            let load = Arc::new(Load::default());
            tokio::spawn(Arc::clone(&load).write(client, Workload::of::<A>(), 30));
            let before = load.writes_in(SECOND).await;
            set_delay(&world, 700);
            sleep(spike_seconds * SECOND).await;
            set_delay(&world, 10);
            sleep(3 * SECOND / 2).await;
            (before, load.writes_in(SECOND).await)
        });
        println!("{}: {before} writes, and {after} after {spike_seconds} s", A::NAME);
        assert!(2 * after > before);
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn paxos_serves_soon_after_a_spike_in_latency() {
    serves_soon_after_a_spike_in_latency::<Paxos>();
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn raft_serves_soon_after_a_spike_in_latency() {
    serves_soon_after_a_spike_in_latency::<Raft>();
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn multipaxos_serves_soon_after_a_spike_in_latency() {
    serves_soon_after_a_spike_in_latency::<MultiPaxos>();
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn coordinators_serve_soon_after_a_spike_in_latency() {
    serves_soon_after_a_spike_in_latency::<TwoPhase>();
    serves_soon_after_a_spike_in_latency::<OverRaft>();
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn shards_serve_soon_after_a_spike_in_latency() {
    serves_soon_after_a_spike_in_latency::<OverShards>();
}

/// Six Raft groups with four clients each, which share the connections of three hosts.
fn writes_of_groups(seed: u64, loss: Rate) -> u64 {
    Simulation::new(seed).check(async move |world| {
        set_delay(&world, 20);
        world.inject(&Fault::Drop(loss));
        let clients = start_groups(&world).await;
        let load = Arc::new(Load::default());
        for client in clients.iter().cycle().take(24) {
            tokio::spawn(Arc::clone(&load).write(client.clone(), Workload::Puts, 256));
        }
        sleep(3 * SECOND).await;
        load.writes_in(3 * SECOND).await
    })
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn groups_keep_their_rate_under_loss() {
    let share = writes_of_groups(1, Rate(10_000)) as f64 / writes_of_groups(1, Rate(0)) as f64;
    assert!(share >= 0.75, "{share:.2}");
}
