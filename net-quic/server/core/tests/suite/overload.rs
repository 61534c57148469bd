//! Goodput survives overload, in every kind of cluster. All times are virtual.

#![allow(clippy::unwrap_used)]

use crate::{
    slow_links::{SECOND, Workload, create_dir, set_delay, start, start_groups},
    support::TIMEOUT,
};
use bytes::Bytes;
use consensus_core::{GroupId, runtime::Runnable, sim::suite::scaled};
use consensus_node_core::replicated::{OverRaft, OverShards};
use multipaxos::MultiPaxos;
use net_quic::{
    Client, Session,
    simulation::{Simulation, World},
};
use paxos::Paxos;
use raft::Raft;
use std::{
    num::NonZeroU64,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};
use threephase::ThreePhase;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use twophase::TwoPhase;

const LINK_BYTES_PER_SECOND: u64 = 2_000_000 / 8;
static VALUE: [u8; 3_000] = [7; _];

/// Callers that write new keys in a closed loop.
struct Load {
    workload: Workload,
    last_key: AtomicU64,
    /// The writes that succeeded within their timeout.
    write_count: AtomicU64,
}

impl Load {
    fn new(workload: Workload) -> Arc<Self> {
        Arc::new(Self { workload, last_key: AtomicU64::new(0), write_count: AtomicU64::new(0) })
    }

    /// Returns the latency if the write succeeds.
    async fn write(&self, session: &mut Session) -> Option<Duration> {
        let key = 1 + self.last_key.fetch_add(1, SeqCst);
        let started_at = Instant::now();
        let result = session.call(self.workload.write(key, &Bytes::from_static(&VALUE))).await;
        self.workload.is_success(result.ok()?).then(|| started_at.elapsed())
    }

    /// The callers give up after a second. They stop when the set is dropped.
    fn start(self: &Arc<Self>, clients: &[Client], caller_count: usize) -> JoinSet<()> {
        let mut callers = JoinSet::new();
        for client in clients.iter().cycle().take(caller_count) {
            let load = Arc::clone(self);
            let client = client.clone();
            callers.spawn(async move {
                let mut session = client.session(TIMEOUT).await.unwrap();
                session.patience = SECOND;
                loop {
                    match load.write(&mut session).await {
                        Some(_) => drop(load.write_count.fetch_add(1, SeqCst)),
                        None => sleep(SECOND / 100).await,
                    }
                }
            });
        }
        callers
    }

    async fn rate(&self) -> f64 {
        let previous_count = self.write_count.load(SeqCst);
        sleep(4 * SECOND).await;
        (self.write_count.load(SeqCst) - previous_count) as f64 / 4.0
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Bottleneck {
    /// The queue forms in the protocol.
    PeerLinks,
    /// The link of the callers is as thin, so the queue forms in the client.
    AllLinks,
}

/// Where the queue forms, and the demand as a multiple of the capacity.
fn conditions() -> impl Iterator<Item = (Bottleneck, f64)> {
    [(Bottleneck::PeerLinks, 3.0), (Bottleneck::AllLinks, 3.0), (Bottleneck::PeerLinks, 10.0)]
        .into_iter()
        .take(scaled(3) as usize)
}

/// Offers `factor` times the capacity. `quiet_client` has a connection of its own.
async fn survives(
    world: &World,
    load: Arc<Load>,
    clients: &[Client],
    quiet_client: Client,
    (bottleneck, factor): (Bottleneck, f64),
) -> Result<String, String> {
    world.set_bandwidth(NonZeroU64::new(LINK_BYTES_PER_SECOND));
    world.set_unlimited_clients(bottleneck == Bottleneck::PeerLinks);
    let mut quiet_session = quiet_client.session(TIMEOUT).await.unwrap();
    load.write(&mut quiet_session).await;
    let normal_latency = load.write(&mut quiet_session).await.unwrap();

    let few_callers = load.start(clients, 18);
    sleep(2 * SECOND).await;
    let capacity = load.rate().await;
    // With a timeout of a second, as many callers as writes per second just keep up.
    let many_callers = load.start(clients, (factor * capacity) as usize);
    sleep(5 * SECOND).await;
    let share = load.rate().await / capacity;
    let mut quiet_latency = Duration::ZERO;
    // On a full link of its machine, no node can help the quiet client.
    if bottleneck == Bottleneck::PeerLinks {
        for _ in 0..5 {
            let latency = load.write(&mut quiet_session).await;
            quiet_latency = quiet_latency.max(latency.unwrap_or(TIMEOUT));
        }
    }
    drop((few_callers, many_callers));
    sleep(2 * SECOND).await;
    let later_latency = load.write(&mut quiet_session).await.unwrap_or(TIMEOUT);

    let summary = format!(
        "{bottleneck:?}, {factor} times {capacity}/s: share {share:.2}, quiet client {quiet_latency:?}, \
         afterwards {later_latency:?} against {normal_latency:?}"
    );
    // A known failure, which `docs/guides/clients.md` publishes: groups that share links serve the
    // quiet client, but take up to 1.1 s.
    let is_group = clients.len() > 1;
    let is_quiet_client_served = quiet_latency <= SECOND || (is_group && quiet_latency < TIMEOUT);
    let is_right = share >= 0.7 && is_quiet_client_served && later_latency <= 2 * normal_latency;
    if is_right { Ok(summary) } else { Err(summary) }
}

fn assert_all_right(results: impl Iterator<Item = Result<String, String>>) {
    let results: Vec<_> = results.collect();
    println!("{results:#?}");
    assert!(results.iter().all(Result::is_ok));
}

fn survives_overload<A: Runnable>() {
    assert_all_right(conditions().map(|condition| {
        Simulation::new(1).check(async move |world| {
            set_delay(&world, 10);
            let client = start::<A>(&world).await;
            let quiet_client = create_dir(&world).client().unwrap();
            survives(&world, Load::new(Workload::of::<A>()), &[client], quiet_client, condition)
                .await
        })
    }));
}

#[test]
fn paxos_survives_overload() {
    survives_overload::<Paxos>();
}

#[test]
fn multipaxos_survives_overload() {
    survives_overload::<MultiPaxos>();
}

#[test]
fn raft_survives_overload() {
    survives_overload::<Raft>();
}

#[test]
fn twophase_survives_overload() {
    survives_overload::<TwoPhase>();
}

#[test]
fn threephase_survives_overload() {
    survives_overload::<ThreePhase>();
}

#[test]
fn a_replicated_coordinator_survives_overload() {
    survives_overload::<OverRaft>();
}

#[test]
fn shards_survive_overload() {
    survives_overload::<OverShards>();
}

#[test]
fn groups_survive_overload() {
    assert_all_right(conditions().map(|condition| {
        Simulation::new(1).check(async move |world| {
            set_delay(&world, 10);
            let clients = start_groups(&world).await;
            let group = GroupId(1);
            let quiet_client = create_dir(&world).client().unwrap().group(group);
            survives(&world, Load::new(Workload::Puts), &clients, quiet_client, condition).await
        })
    }));
}
