//! A full uplink leaves room for each connection's heartbeats. All times are virtual.
#![allow(clippy::unwrap_used)]

use consensus_core::typed::{Application, Typed};
use multipaxos::MultiPaxos;
use net_quic::simulation::{Simulation, TestCluster, World};
use serde::{Deserialize, Serialize};
use std::{num::NonZeroU64, time::Duration};
use tokio::{task::JoinSet, time::sleep};

const SECOND: Duration = Duration::from_secs(1);

/// Unlike an application without a state, it sends snapshots over the link too.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u32);

impl Application for Counter {
    type Command = String;
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _: String) {
        self.0 += 1;
    }

    fn read(&self, (): ()) {}
}

/// In seed 2, the connection to one follower kept the queue full, and the other lost every probe.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn one_connection_does_not_starve_another() {
    let keeps_leader = async |world: World| {
        let cluster =
            TestCluster::start::<MultiPaxos, _>(&world, 3, |_, _| Typed(Counter::default()));
        let patient_client = cluster.client().typed::<Counter>(60 * SECOND);
        patient_client.call(&String::new()).await.unwrap();
        sleep(SECOND).await;
        let leader = cluster.leader().await;
        world.set_bandwidth(NonZeroU64::new(130_000));
        world.set_shared_uplinks(true);
        world.set_unlimited_clients(true);
        let client = cluster.client().typed::<Counter>(2 * SECOND);
        let mut calls = JoinSet::new();
        for _ in 0..300 {
            let client = client.clone();
            calls.spawn(async move { client.call(&"x".repeat(4_000)).await });
            sleep(SECOND / 50).await;
            if world.leader() != Some(leader) {
                return false;
            }
        }
        calls.join_all().await;
        world.leader() == Some(leader)
    };
    let failed_seeds: Vec<_> =
        (1..=8).filter(|seed| !Simulation::new(*seed).check(keeps_leader)).collect();
    assert_eq!(failed_seeds, [0; 0]);
}
