//! Goodput survives overload, in every kind of cluster, and causes no election. All times are
//! virtual. `OVERLOAD_SEEDS=FIRST..END` chooses other seeds.

#![allow(clippy::unwrap_used)]

use crate::{
    slow_links::{NODES, SECOND, create_dir, set_delay},
    support::{TIMEOUT, slow_service::SlowService, workload::Workload},
};
use bytes::Bytes;
use consensus_core::{
    Contract, GroupId, Index, StateMachine, fault::Fault, runtime::Runnable, sharded,
};
use consensus_node_core::{
    compiled,
    replicated::{OverRaft, OverShards},
};
use multipaxos::MultiPaxos;
use net_quic::{
    Client, Session,
    node::{self, LogProtocol, ReplicaSettings, RunningNode},
    simulation::{Simulation, TestCluster, World},
};
use paxos::Paxos;
use raft::Raft;
use std::{
    cell::Cell,
    num::NonZeroU64,
    rc::Rc,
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

/// The callers that fill a link without overloading it.
const FEW_CALLERS: usize = 24;

/// The links and the load that a seed draws.
#[derive(Clone, Copy, Debug)]
struct Conditions {
    delay_ms: u64,
    bytes_per_second: u64,
    shares_uplinks: bool,
    /// If so, the queue forms in the protocol. Otherwise it forms in the client.
    has_unlimited_clients: bool,
    /// How long a caller waits.
    timeout: Duration,
    value_bytes: u64,
    /// The demand, as a multiple of the capacity.
    factor: u64,
    key_count: u64,
    /// The number of groups or shards, where there are any.
    part_count: u64,
    /// How long the application works on each call.
    call_time: Duration,
}

impl Conditions {
    fn draw(world: &World, seed: u64) -> Self {
        let is_one_in = |count| world.random(1..=count) == 1;
        let delay_ms = world.random(1..=if is_one_in(4) { 300 } else { 20 });
        let bytes_per_second = 125_000 * world.random(1..=4);
        let shares_uplinks = is_one_in(3);
        // The default of `cargo xtask cluster`.
        let timeout_ms = 1_000 + 20 * delay_ms;
        let bytes_per_timeout = bytes_per_second * timeout_ms / 1_000;
        // Not drawn from the world, so that the fixed seeds keep their links.
        let call_ms = if seed % 8 == SLOW_APPLICATION_SEED { 10 + seed * 37 % 91 } else { 0 };
        Self {
            call_time: Duration::from_millis(call_ms),
            delay_ms,
            bytes_per_second: bytes_per_second * (1 + u64::from(shares_uplinks)),
            shares_uplinks,
            has_unlimited_clients: !is_one_in(3),
            timeout: Duration::from_millis(timeout_ms),
            value_bytes: bytes_per_timeout / world.random(80..=160),
            factor: world.random(3..=10),
            key_count: if is_one_in(3) { 200 } else { u64::MAX },
            part_count: world.random(1..=12),
        }
    }
}

/// Callers that write in a closed loop.
struct Load {
    workload: Workload,
    conditions: Conditions,
    value: Bytes,
    last_number: AtomicU64,
    /// The writes that succeeded within their timeout.
    write_count: AtomicU64,
}

impl Load {
    /// Returns the latency if the write succeeds.
    async fn write(&self, session: &mut Session, key: u64) -> Option<Duration> {
        let started_at = Instant::now();
        let result = session.call(self.workload.write(key, &self.value)).await;
        self.workload.is_success(result.ok()?).then(|| started_at.elapsed())
    }

    /// A key that no other write has used.
    fn new_key(&self) -> u64 {
        let number = 1 + self.last_number.fetch_add(1, SeqCst);
        number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 16
    }

    /// The latency of a write without conflicts, or [`TIMEOUT`] if it fails.
    async fn latency(&self, session: &mut Session) -> Duration {
        self.write(session, self.new_key()).await.unwrap_or(TIMEOUT)
    }

    /// The callers time out and retry. They stop when the set is dropped.
    fn start(self: &Arc<Self>, clients: &[Client], caller_count: usize) -> JoinSet<()> {
        let mut callers = JoinSet::new();
        for client in clients.iter().cycle().take(caller_count) {
            let load = Arc::clone(self);
            let client = client.clone();
            callers.spawn(async move {
                let Conditions { timeout, key_count, .. } = load.conditions;
                let mut session = client.session(4 * TIMEOUT).await.unwrap();
                session.patience = timeout;
                loop {
                    match load.write(&mut session, load.new_key() % key_count).await {
                        Some(_) => drop(load.write_count.fetch_add(1, SeqCst)),
                        None => sleep(timeout / 100).await,
                    }
                }
            });
        }
        callers
    }

    /// The mean number of writes in the time of one timeout.
    async fn rate(&self) -> f64 {
        let previous_count = self.write_count.load(SeqCst);
        sleep(4 * self.conditions.timeout).await;
        (self.write_count.load(SeqCst) - previous_count) as f64 / 4.0
    }
}

/// How often any replica has learned of a new leader or epoch.
pub(crate) type LeaderChanges = Rc<Cell<u64>>;

async fn watch_leaders<A: Runnable>(replicas: &[RunningNode<A>], changes: &Cell<u64>) -> ! {
    let mut last_leaders = vec![None; replicas.len()];
    loop {
        for (replica, last_leader) in replicas.iter().zip(&mut last_leaders) {
            let status = replica.status();
            let leader = status.leader.map(|leader| (leader, status.log.map(|log| log.epoch)));
            if leader.is_some() && leader != *last_leader {
                *last_leader = leader;
                changes.set(changes.get() + 1);
            }
        }
        sleep(SECOND / 20).await;
    }
}

/// How the nodes of a cluster are started.
#[derive(Clone, Copy)]
pub(crate) struct Setup {
    /// `None` for nodes with one replica.
    pub(crate) group_count: Option<u64>,
    /// How long the application works on each call.
    pub(crate) call_time: Duration,
    pub(crate) has_admission: bool,
}

/// Starts three nodes, and returns their groups.
pub(crate) fn install<A: Runnable>(
    world: &World,
    options: A::Options,
    Setup { group_count, call_time, has_admission }: Setup,
    changes: &LeaderChanges,
) -> Vec<GroupId> {
    let groups: Vec<_> = (0..group_count.unwrap_or(1) as u32).map(GroupId).collect();
    let make_service = move |options: &_, members: &_, node, boot| {
        Box::new(SlowService::new(A::service(options, members, node, boot), call_time)) as Box<_>
    };
    for id in NODES {
        let dir = create_dir(world);
        let options = options.clone();
        let groups = groups.clone();
        let changes = Rc::clone(changes);
        world.install(id, async move |_| {
            let mut replicas = Vec::new();
            let mut host = None;
            if const { compiled::is_hosted::<A>() } && group_count.is_some() {
                let host = host.insert(dir.start_host(dir.host_settings(id)?).await?);
                for group in &groups {
                    let settings = ReplicaSettings::<A>::new(*group, NODES);
                    replicas.push(host.start_service(settings, make_service).await?);
                }
            } else {
                let mut settings = dir.settings::<A>(id)?;
                settings.protocol = options.clone();
                replicas.push(node::start_with(settings, make_service).await?);
            }
            replicas.iter().for_each(|replica| replica.set_admission(has_admission));
            watch_leaders(&replicas, &changes).await
        });
    }
    groups
}

/// The seeds in the environment variable `name`, or else `default_seeds`.
pub(crate) fn seeds(name: &str, default_seeds: &[u64]) -> Vec<u64> {
    let Ok(seeds) = std::env::var(name) else {
        return default_seeds.to_vec();
    };
    let (first, end) = seeds.split_once("..").expect("seeds are given as FIRST..END");
    (first.parse().expect("a seed")..end.parse().expect("a seed")).collect()
}

/// Returns what was measured, as an error if it breaks a rule.
async fn overload(
    world: &World,
    load: Arc<Load>,
    groups: &[GroupId],
    changes: &Cell<u64>,
) -> Result<String, String> {
    let conditions = load.conditions;
    let timeout = conditions.timeout;
    set_delay(world, conditions.delay_ms);
    world.set_bandwidth(NonZeroU64::new(conditions.bytes_per_second));
    world.set_shared_uplinks(conditions.shares_uplinks);
    world.set_unlimited_clients(conditions.has_unlimited_clients);
    sleep(2 * timeout).await;
    let client = create_dir(world).client().unwrap();
    let clients: Vec<_> = groups.iter().map(|group| client.group(*group)).collect();
    // It has connections of its own.
    let quiet_client = create_dir(world).client().unwrap();
    let mut quiet_session = quiet_client.session(TIMEOUT).await.unwrap();
    let mut normal_latency = Duration::ZERO;
    load.latency(&mut quiet_session).await;
    for _ in 0..3 {
        normal_latency = normal_latency.max(load.latency(&mut quiet_session).await);
    }

    let idle_changes = changes.get();
    // A slow application is kept busy by fewer.
    let few_count = timeout.div_duration_f64(2 * conditions.call_time) as usize;
    let few_callers = load.start(&clients, few_count.min(FEW_CALLERS));
    sleep(2 * timeout).await;
    // Exception: the first load may cause an election before the timeouts have adapted to it. The
    // quiet client's search for the new leader is no trace of the overload that follows.
    if changes.get() > idle_changes {
        println!("the first load has caused an election");
        load.latency(&mut quiet_session).await;
    }
    let earlier_changes = changes.get();
    let capacity = load.rate().await;
    // As many callers as writes per timeout just keep up.
    let many_callers = load.start(&clients, (conditions.factor as f64 * capacity) as usize);
    sleep(5 * timeout).await;
    let share = load.rate().await / capacity;
    let mut quiet_latency = Duration::ZERO;
    // On a full link of its machine, no node can help the quiet client.
    if conditions.has_unlimited_clients {
        for _ in 0..5 {
            quiet_latency = quiet_latency.max(load.latency(&mut quiet_session).await);
        }
        // A new client has measured nothing yet.
        let new_latency = match create_dir(world).client().unwrap().session(TIMEOUT).await {
            Ok(mut session) => load.latency(&mut session).await,
            Err(_) => TIMEOUT,
        };
        quiet_latency = quiet_latency.max(new_latency);
    }
    drop((few_callers, many_callers));
    sleep(2 * timeout).await;
    let later_latency = load.latency(&mut quiet_session).await;
    let leader_changes = changes.get() - earlier_changes;

    let summary = format!(
        "share {share:.2} of {capacity}, quiet client {quiet_latency:?}, afterwards {later_latency:?} \
         against {normal_latency:?}, {leader_changes} leader changes; {conditions:?}"
    );
    let is_right = share >= 0.7
        && quiet_latency <= timeout
        && later_latency <= 2 * normal_latency
        && leader_changes == 0;
    if is_right { Ok(summary) } else { Err(summary) }
}

/// Seeds that have found a bug: a long queue in the client, and one that groups share; elections on a
/// link that drops packets; room for large calls that only small ones had earned; bursts in both
/// directions of a long, thin link; sessions that open fast beside a slow application; calls that reach
/// the node with most of their timeout spent; a follower that falls behind on a shared uplink; aborts
/// that pass for capacity, that undo a cut, and that pass for a fast path; a link that fills within
/// one timeout, at once or in many small losses; a client that sends only calls that are about to expire;
/// drains that leave a long link idle; bursts of jumbo packets that overflow a queue; a queue of session
/// openings that passes for a slow path; a drain that is undone although it has lost no rate;
/// a client whose send buffer is too small for a long link; calls that reach a slow
/// application too late; a slow application that gets seconds of work although it already has a queue;
/// a base that is measured on the calls for a local shard alone, or on a call that has overtaken a drain.
const THIN_CLIENT_LINK_SEED: u64 = 11;
const SHARED_QUEUE_SEED: u64 = 4;
const DROPPING_LINK_SEED: u64 = 12;
const MIXED_SIZES_SEED: u64 = 16;
const LONG_THIN_LINK_SEED: u64 = 19;
const FAST_SESSIONS_SEED: u64 = 2_085;
const SPENT_TIMEOUT_SEED: u64 = 1_001;
const UNEVEN_UPLINK_SEED: u64 = 171_094;
const PROMPT_ABORTS_SEED: u64 = 210_002;
const UNDONE_CUT_SEED: u64 = 210_087;
const OVERTAKING_ABORTS_SEEDS: [u64; 2] = [230_198, 420_047];
const FLOODED_LINK_SEEDS: [u64; 2] = [230_037, 170_317];
const STALE_CLIENT_QUEUE_SEED: u64 = 210_157;
const IDLE_LONG_LINK_SEEDS: [u64; 3] = [270_002, 290_145, 290_018];
const JUMBO_BURST_SEEDS: [u64; 2] = [190_006, 290_104];
const QUEUED_SESSIONS_SEED: u64 = 330_000;
const SEND_BUFFER_SEED: u64 = 390_070;
const LATE_ARRIVALS_SEEDS: [u64; 2] = [390_053, 390_085];
const STANDING_QUEUE_SEED: u64 = 450_189;
const RESTORED_QUEUE_SEED: u64 = 330_181;
const OVERTAKEN_DRAIN_SEED: u64 = 860_181;
const LOCAL_SHARD_SEEDS: [u64; 2] = [820_102, 820_166];
/// Jumbo packets on a thin shared uplink, and on thin links that are full in both directions. Shards
/// miss the second: see the known misses in `docs/internals/simulator.md`.
const THIN_JUMBO_SEEDS: [u64; 2] = [680_094, 640_163];
/// This seed, and every eighth after it, has an application that takes 10 to 100 ms per call.
const SLOW_APPLICATION_SEED: u64 = 5;

/// `options` gets the number of shards. Groups are drawn if `has_groups`.
fn survives_overload<A: Runnable>(
    options: fn(u16) -> A::Options,
    has_groups: bool,
    fixed_seeds: &[u64],
) {
    assert!(!has_groups || A::CONTRACT == Contract::ReplicatedLog);
    let mut failure_count = 0;
    for seed in seeds("OVERLOAD_SEEDS", &[&[0, 1, 2], fixed_seeds].concat()) {
        let result = Simulation::new(seed).check(async move |world| {
            let conditions = Conditions::draw(&world, seed);
            let changes = LeaderChanges::default();
            let options = options(conditions.part_count as u16);
            let group_count = has_groups.then_some(conditions.part_count);
            let setup = Setup { group_count, call_time: conditions.call_time, has_admission: true };
            let groups = install::<A>(&world, options, setup, &changes);
            let load = Load {
                workload: Workload::of::<A>(),
                conditions,
                value: vec![7; conditions.value_bytes as usize].into(),
                last_number: AtomicU64::new(0),
                write_count: AtomicU64::new(0),
            };
            overload(&world, Arc::new(load), &groups, &changes).await
        });
        println!("seed {seed}: {result:?}");
        failure_count += u32::from(result.is_err());
    }
    assert_eq!(failure_count, 0);
}

fn survives_with_defaults<A: Runnable>(fixed_seeds: &[u64]) {
    survives_overload::<A>(
        |_| A::Options::default(),
        false,
        &[&THIN_JUMBO_SEEDS, fixed_seeds].concat(),
    );
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn paxos_survives_overload() {
    survives_with_defaults::<Paxos>(&[IDLE_LONG_LINK_SEEDS[0]]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn multipaxos_survives_overload() {
    survives_with_defaults::<MultiPaxos>(&[
        DROPPING_LINK_SEED,
        MIXED_SIZES_SEED,
        FAST_SESSIONS_SEED,
        LATE_ARRIVALS_SEEDS[0],
    ]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn raft_survives_overload() {
    survives_with_defaults::<Raft>(&[
        THIN_CLIENT_LINK_SEED,
        SLOW_APPLICATION_SEED,
        UNEVEN_UPLINK_SEED,
        STALE_CLIENT_QUEUE_SEED,
        QUEUED_SESSIONS_SEED,
    ]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn twophase_survives_overload() {
    survives_with_defaults::<TwoPhase>(&[SLOW_APPLICATION_SEED, UNDONE_CUT_SEED]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn threephase_survives_overload() {
    // Classic mode assumes bounded delays, which a full link does not have.
    let options = |_| threephase::Options { mode: threephase::Mode::Quorum, ..Default::default() };
    survives_overload::<ThreePhase>(
        options,
        false,
        &[
            &[SPENT_TIMEOUT_SEED, PROMPT_ABORTS_SEED, JUMBO_BURST_SEEDS[0], SEND_BUFFER_SEED][..],
            &OVERTAKING_ABORTS_SEEDS,
            &THIN_JUMBO_SEEDS,
        ]
        .concat(),
    );
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_replicated_coordinator_survives_overload() {
    survives_with_defaults::<OverRaft>(&[
        IDLE_LONG_LINK_SEEDS[1],
        RESTORED_QUEUE_SEED,
        LATE_ARRIVALS_SEEDS[1],
    ]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn shards_survive_overload() {
    survives_overload::<OverShards>(
        |shards| sharded::Options { shards, ..Default::default() },
        false,
        &[
            &[THIN_CLIENT_LINK_SEED, IDLE_LONG_LINK_SEEDS[2], STANDING_QUEUE_SEED][..],
            &THIN_JUMBO_SEEDS[..1],
            &LOCAL_SHARD_SEEDS,
        ]
        .concat(),
    );
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn groups_survive_overload() {
    survives_overload::<Raft>(
        |_| raft::Options::default(),
        true,
        &[
            &[SHARED_QUEUE_SEED, LONG_THIN_LINK_SEED, JUMBO_BURST_SEEDS[1], OVERTAKEN_DRAIN_SEED][..],
            &THIN_JUMBO_SEEDS,
            &FLOODED_LINK_SEEDS,
        ]
        .concat(),
    );
}

/// Keeps nothing, so that its snapshots are small.
struct Sink;

impl StateMachine for Sink {
    type Snapshot = std::iter::Empty<Bytes>;

    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Self::Snapshot {
        std::iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

/// The timeouts are still those of an idle, fast link when the load fills it.
fn a_sudden_overload_of_the_uplink_keeps_the_leader<A: LogProtocol>() {
    let keeps_leader = async |world: World| {
        let cluster = TestCluster::start::<A, _>(&world, 3, |_, _| Sink);
        cluster.client().session(TIMEOUT).await.unwrap();
        sleep(SECOND).await;
        let leader = cluster.leader().await;
        world.set_bandwidth(NonZeroU64::new(130_000));
        world.set_shared_uplinks(true);
        world.set_unlimited_clients(true);
        let sessions = cluster.client().session_pool(2 * SECOND);
        let mut calls = JoinSet::new();
        for _ in 0..300 {
            let sessions = sessions.clone();
            calls.spawn(async move { sessions.call(Bytes::from(vec![7; 4_000])).await });
            sleep(SECOND / 50).await;
            if world.leader() != Some(leader) {
                return false;
            }
        }
        calls.join_all().await;
        world.leader() == Some(leader)
    };
    // In the first three, Multi-Paxos campaigned although a late response had arrived. In the next two, lost
    // packets silenced the leader for a second. In the sixth, they did so before it had reported any loss. In the last
    // two, one connection's smallest window kept the queue full, and the other lost every packet.
    let mut failed_seeds = seeds("OVERLOAD_SEEDS", &[1, 7, 12, 2, 10, 30, 153, 296]);
    failed_seeds.retain(|seed| !Simulation::new(*seed).check(keeps_leader));
    assert_eq!(failed_seeds, [0; 0]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn raft_keeps_its_leader_on_a_full_uplink() {
    a_sudden_overload_of_the_uplink_keeps_the_leader::<Raft>();
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn multipaxos_keeps_its_leader_on_a_full_uplink() {
    a_sudden_overload_of_the_uplink_keeps_the_leader::<MultiPaxos>();
}

/// The first packets of an import overflow the queues of ordinary links, and the heartbeats are lost with them.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn multipaxos_keeps_its_leader_when_an_import_begins() {
    let keeps_leader = async |world: World| {
        let cluster = TestCluster::start::<MultiPaxos, _>(&world, 3, |_, _| Sink);
        set_delay(&world, 3);
        world.set_bandwidth(NonZeroU64::new(1_250_000));
        world.set_unlimited_clients(true);
        let mut session = cluster.client().session(TIMEOUT).await.unwrap();
        let leader = cluster.leader().await;
        for _ in 0..world.random(50..=100) {
            session.call(Bytes::from_static(b"small")).await.unwrap();
        }
        let import = tokio::spawn(async move { session.call(vec![7; 500_000]).await });
        for _ in 0..100 {
            sleep(SECOND / 100).await;
            if world.leader() != Some(leader) {
                return false;
            }
        }
        import.await.unwrap().is_ok()
    };
    let mut failed_seeds = seeds("OVERLOAD_SEEDS", &Vec::from_iter(0..12));
    failed_seeds.retain(|seed| !Simulation::new(*seed).check(keeps_leader));
    assert_eq!(failed_seeds, [0; 0]);
}

/// Jitter looks like a queue, and reordered packets look lost, so timeouts may take the link for full.
fn jitter_does_not_slow_a_failover<A: LogProtocol>() {
    let mean = Duration::from_millis(40);
    let failover_time = |seed, jitter| {
        Simulation::new(seed).check(async move |world| {
            world.inject(&Fault::Delay { mean, jitter });
            let cluster = TestCluster::start::<A, _>(&world, 3, |_, _| Sink);
            for _ in 0..8 {
                let mut session = cluster.client().session(TIMEOUT).await.unwrap();
                tokio::spawn(async move { while session.call(vec![7; 100]).await.is_ok() {} });
            }
            sleep(2 * SECOND).await;
            world.crash(cluster.leader().await).await;
            let crashed_at = Instant::now();
            cluster.leader().await;
            crashed_at.elapsed()
        })
    };
    let [steady, with_jitter] = [Duration::ZERO, mean / 2].map(|jitter| {
        let seeds = seeds("OVERLOAD_SEEDS", &Vec::from_iter(0..12));
        seeds.iter().map(|seed| failover_time(*seed, jitter)).sum::<Duration>() / seeds.len() as u32
    });
    println!("{}: {steady:?} on a steady link, {with_jitter:?} with jitter", A::NAME);
    assert!(with_jitter <= steady * 5 / 4);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn jitter_slows_the_failover_of_neither_log() {
    jitter_does_not_slow_a_failover::<Raft>();
    jitter_does_not_slow_a_failover::<MultiPaxos>();
}
