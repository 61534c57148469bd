//! Loss detection must tolerate reordering and still repair real loss quickly. These tests measure
//! a log's rate under each in virtual time, with a round trip of 40 ms unless they say otherwise.
#![allow(clippy::unwrap_used)]

use crate::cluster::WAIT_LIMIT;
use consensus_core::{
    NodeId,
    fault::{Fault, Rate},
    kv::{self, store::KeyValue},
};
use futures_util::future::join_all;
use net_quic::{
    ClusterDir,
    simulation::{Simulation, World},
};
use raft::Raft;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CALLERS: usize = 24;
const DELAY: Duration = Duration::from_millis(20);
const SHORT_DELAY: Duration = Duration::from_micros(7_500);
const OVERTAKING_TIME: Duration = Duration::from_millis(4);
/// Long enough for congestion control to give up its initial window.
const WARM_UP: Duration = Duration::from_secs(2);
const MEASURED_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Copy)]
enum Link {
    Clean,
    /// A few packets overtake those that were sent shortly before them.
    Overtaking,
    /// Every packet has its own delay.
    Unordered,
    /// The same on a path so short that the time allowed for reordering is less than the delay of an ACK.
    ShortUnordered,
    ShortClean,
    /// One packet in a hundred is lost.
    Lossy,
}

impl Link {
    /// Applies the link's faults for as long as the future is polled.
    async fn emulate(self, world: &World) {
        let set_delay = |mean, jitter| {
            world.heal();
            world.inject(&Fault::Delay { mean, jitter });
        };
        set_delay(DELAY, Duration::ZERO);
        match self {
            Self::Clean => {}
            Self::Overtaking => loop {
                sleep(Duration::from_millis(world.random(1..=40))).await;
                set_delay(DELAY - OVERTAKING_TIME, Duration::ZERO);
                sleep(Duration::from_millis(1)).await;
                set_delay(DELAY, Duration::ZERO);
            },
            Self::Unordered => set_delay(DELAY, OVERTAKING_TIME / 2),
            Self::ShortUnordered => set_delay(SHORT_DELAY, SHORT_DELAY / 10),
            Self::ShortClean => set_delay(SHORT_DELAY, Duration::ZERO),
            Self::Lossy => world.inject(&Fault::Drop(Rate(10_000))),
        }
        std::future::pending().await
    }
}

/// Unlike `TestCluster`, keeps the default snapshot interval, so that only the links limit the rate.
fn start_cluster(world: &World) -> ClusterDir {
    let nodes = [1, 2, 3].map(NodeId);
    let addresses = nodes.map(|id| world.address(id));
    let dir = ClusterDir::open_or_create(&world.root().join("cluster"), &addresses).unwrap();
    for id in nodes {
        let dir = dir.clone();
        world.install(id, async move |_| {
            Ok(dir.start::<Raft, _>(id, KeyValue::default()).await?.wait().await?)
        });
    }
    dir
}

fn completed_writes(link: Link, value_bytes: usize) -> f64 {
    Simulation::new(1).check(async move |world| {
        let client = start_cluster(&world).client().unwrap();
        let command = kv::put(b"key", &vec![0; value_bytes]);
        let caller = async |_| {
            let mut session = client.session(WAIT_LIMIT).await.unwrap();
            let started_at = Instant::now();
            let mut write_count = 0;
            while started_at.elapsed() < WARM_UP + MEASURED_TIME {
                write_count += u32::from(started_at.elapsed() >= WARM_UP);
                session.call(command.clone()).await.unwrap();
            }
            f64::from(write_count)
        };
        tokio::select! {
            biased;
            () = link.emulate(&world) => unreachable!(),
            write_counts = join_all((0..CALLERS).map(caller)) => write_counts.iter().sum(),
        }
    })
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn reordering_is_not_taken_for_loss() {
    let clean = completed_writes(Link::Clean, 4_000);
    let shares =
        [Link::Overtaking, Link::Unordered].map(|link| completed_writes(link, 4_000) / clean);
    println!("with reordering: {shares:.2?} of {clean} writes");
    assert!(shares.iter().all(|share| *share >= 0.8));
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn reordering_on_a_short_path_is_not_taken_for_loss() {
    let clean = completed_writes(Link::ShortClean, 4_000);
    let share = completed_writes(Link::ShortUnordered, 4_000) / clean;
    println!("with reordering: {share:.2} of {clean} writes");
    assert!(share >= 0.8);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn real_loss_is_repaired_quickly() {
    let clean = completed_writes(Link::Clean, 256);
    let share = completed_writes(Link::Lossy, 256) / clean;
    println!("with loss: {share:.2} of {clean} writes");
    assert!(share >= 0.75);
}
