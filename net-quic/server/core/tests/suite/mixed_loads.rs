//! Admission does no harm, and a burst leaves no trace, in every kind of cluster. All times are virtual.
//! `MIXED_SEEDS=FIRST..END` chooses other seeds.

#![allow(clippy::unwrap_used)]

use crate::{
    overload::{LeaderChanges, Setup, install, seeds},
    slow_links::{NODES, SECOND, create_dir},
    support::workload::Workload,
};
use bytes::Bytes;
use consensus_core::{
    GroupId,
    fault::{Fault, Rate, Target},
    runtime::Runnable,
    sharded,
};
use consensus_node_core::replicated::{OverRaft, OverShards};
use multipaxos::MultiPaxos;
use net_quic::{
    Client, Session,
    simulation::{Simulation, World},
};
use paxos::Paxos;
use raft::Raft;
use std::{num::NonZeroU64, ops::Range, time::Duration};
use threephase::ThreePhase;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};
use twophase::TwoPhase;

const MILLISECOND: Duration = Duration::from_millis(1);
/// Bounds the cost of a run.
const CALLS_PER_SECOND_MAX: f64 = 150.0;

/// A number between the bounds, with each order of magnitude equally likely.
fn draw_scale(world: &World, low: f64, high: f64) -> f64 {
    low * (high / low).powf(world.random(0..=1_000) as f64 / 1_000.0)
}

fn is_one_in(world: &World, count: u64) -> bool {
    world.random(1..=count) == 1
}

/// The links and the application that a seed draws.
#[derive(Clone, Copy, Debug)]
struct Conditions {
    delay: Duration,
    jitter: Duration,
    /// The delay after a change of the route.
    later_delay: Duration,
    has_loss: bool,
    bytes_per_second: u64,
    call_time: Duration,
}

impl Conditions {
    fn draw(world: &World) -> Self {
        let delay = MILLISECOND.mul_f64(draw_scale(world, 1.0, 40.0));
        let call_time = MILLISECOND.mul_f64(draw_scale(world, 1.0, 100.0));
        Self {
            delay,
            jitter: if is_one_in(world, 3) { delay / 10 } else { Duration::ZERO },
            later_delay: if is_one_in(world, 3) { delay * 5 / 3 } else { delay },
            has_loss: is_one_in(world, 4),
            bytes_per_second: draw_scale(world, 500_000.0, 2_500_000.0) as u64,
            call_time: if is_one_in(world, 3) { call_time } else { Duration::ZERO },
        }
    }

    const fn steady(delay: Duration, bytes_per_second: u64) -> Self {
        let (jitter, call_time) = (Duration::ZERO, Duration::ZERO);
        Self { delay, jitter, later_delay: delay, has_loss: false, bytes_per_second, call_time }
    }

    fn set_links(&self, world: &World, delay: Duration) {
        world.heal();
        world.inject(&Fault::Delay { mean: delay, jitter: self.jitter });
        if self.has_loss {
            world.inject(&Fault::Drop(Rate(2_000)));
        }
        world.set_bandwidth(NonZeroU64::new(self.bytes_per_second));
        world.set_unlimited_clients(true);
    }

    /// How long a value occupies the slowest resource. With shards, it crosses a link up to three times.
    fn work_time(&self, value_bytes: usize) -> Duration {
        let link_seconds = 2.0 * (value_bytes + 256) as f64 / self.bytes_per_second as f64;
        self.call_time.max(Duration::from_secs_f64(link_seconds))
    }
}

/// Callers that behave alike. Each makes one call at a time, and at most one per `period`.
#[derive(Clone, Copy, Debug)]
struct Class {
    is_read: bool,
    value_bytes: usize,
    timeout: Duration,
    has_hot_key: bool,
    /// Otherwise each caller cycles through so many keys of its own.
    cold_key_count: u32,
    caller_count: u32,
    period: Duration,
    /// Whether all callers call at the same moment.
    is_periodic: bool,
    has_own_connection: bool,
}

impl Class {
    /// Callers that write small values to cold keys, almost without a pause.
    const fn writers(caller_count: u32, timeout: Duration) -> Self {
        Self {
            is_read: false,
            value_bytes: 16,
            timeout,
            has_hot_key: false,
            cold_key_count: u32::MAX,
            caller_count,
            period: Duration::from_millis(20),
            is_periodic: false,
            has_own_connection: false,
        }
    }

    /// Draws callers that ask for `demand` times the capacity.
    fn draw(world: &World, conditions: &Conditions, demand: f64) -> Self {
        let is_heavy = demand > 1.0;
        let is_read = is_one_in(world, if is_heavy { 8 } else { 2 });
        // At the highest rate of calls, small values would fill no link.
        let bytes_min = if is_heavy && conditions.call_time.is_zero() { 10_000.0 } else { 16.0 };
        let value_bytes = if is_read { 16 } else { draw_scale(world, bytes_min, 1e6) as usize };
        let work_time = conditions.work_time(value_bytes);
        let queue_time_max = if is_heavy { 12 * SECOND } else { SECOND };
        let callers_max = queue_time_max.div_duration_f64(work_time).clamp(1.0, 200.0);
        let caller_count = draw_scale(world, callers_max.sqrt(), callers_max) as u32;
        let interval = work_time.div_f64(demand).max(SECOND.div_f64(CALLS_PER_SECOND_MAX));
        Self {
            is_read,
            value_bytes,
            // Only a caller with little time to spare notices a needless wait.
            timeout: SECOND.mul_f64(if is_one_in(world, 2) {
                0.3
            } else {
                draw_scale(world, 0.3, 60.0)
            }),
            has_hot_key: is_one_in(world, 3),
            cold_key_count: u32::MAX,
            caller_count,
            period: interval * caller_count,
            is_periodic: is_one_in(world, 3),
            has_own_connection: is_one_in(world, 2),
        }
    }

    /// The longest queue that these callers can form. Paced ones come one at a time.
    fn queue_time(&self, conditions: &Conditions) -> Duration {
        let work_time = conditions.work_time(self.value_bytes);
        let is_paced = !self.is_periodic && self.period > work_time * self.caller_count;
        work_time * if is_paced { 1 } else { self.caller_count }
    }

    /// Raises the timeout to cover `queue_time`, since no cluster could serve the class otherwise.
    /// Reads need no link that carries values.
    fn allow_for(&mut self, conditions: &Conditions, queue_time: Duration) {
        let skips_queue = self.is_read && conditions.call_time.is_zero();
        let wait = if skips_queue { Duration::ZERO } else { 2 * queue_time };
        self.timeout = self.timeout.max(wait + 16 * conditions.later_delay);
    }
}

/// The calls of one class that began in some period.
#[derive(Clone, Copy, Default, Debug)]
struct Tally {
    served: u32,
    failed: u32,
    mean_latency: Duration,
}

impl Tally {
    /// `calls` has the start of each call, and its latency if it was served.
    fn of(calls: &[(Instant, Option<Duration>)], period: &Range<Instant>) -> Self {
        let calls = calls.iter().filter(|(started_at, _)| period.contains(started_at));
        let latencies: Vec<_> = calls.clone().filter_map(|(_, latency)| *latency).collect();
        let served = latencies.len() as u32;
        let mean_latency = latencies.iter().sum::<Duration>() / served.max(1);
        Self { served, failed: calls.count() as u32 - served, mean_latency }
    }
}

/// A running cluster, and the client that classes share.
struct Cluster<'a> {
    world: &'a World,
    workload: Workload,
    groups: Vec<GroupId>,
    shared_client: Client,
}

impl<'a> Cluster<'a> {
    async fn start<A: Runnable>(
        world: &'a World,
        options: fn(u16) -> A::Options,
        has_groups: bool,
        conditions: &Conditions,
        has_admission: bool,
    ) -> Self {
        let part_count = world.random(1..=6);
        let group_count = has_groups.then_some(part_count);
        let setup = Setup { group_count, call_time: conditions.call_time, has_admission };
        let groups =
            install::<A>(world, options(part_count as u16), setup, &LeaderChanges::default());
        conditions.set_links(world, conditions.delay);
        sleep(3 * SECOND).await;
        let shared_client = create_dir(world).client().unwrap();
        Self { world, workload: Workload::of::<A>(), groups, shared_client }
    }

    /// Opens the sessions in advance, so that no measured call includes that.
    async fn connect(&self, class: &Class) -> Vec<Session> {
        let own_client = class.has_own_connection.then(|| create_dir(self.world).client().unwrap());
        let client = own_client.unwrap_or_else(|| self.shared_client.clone());
        let mut sessions = JoinSet::new();
        for group in self.groups.iter().cycle().take(class.caller_count as usize) {
            let client = client.group(*group);
            sessions.spawn(async move { client.session(60 * SECOND).await.unwrap() });
        }
        sessions.join_all().await
    }

    /// Starts the callers of a class. Cold keys are unique to `class_index`.
    fn call(
        &self,
        (class_index, class): (usize, Class),
        sessions: Vec<Session>,
        period: Range<Instant>,
    ) -> JoinSet<Vec<(Instant, Option<Duration>)>> {
        let workload = self.workload;
        let value = Bytes::from(vec![7; class.value_bytes]);
        let mut callers = JoinSet::new();
        for (caller, mut session) in (0..).zip(sessions) {
            let value = value.clone();
            let offset = class.period * caller / class.caller_count;
            let mut due_at = period.start + if class.is_periodic { Duration::ZERO } else { offset };
            session.patience = class.timeout;
            callers.spawn(async move {
                let mut calls = Vec::new();
                while due_at < period.end {
                    sleep_until(due_at).await;
                    let cold_key = ((class_index as u64 + 1) << 40)
                        + (u64::from(caller) << 20)
                        + calls.len() as u64 % u64::from(class.cold_key_count);
                    let key = if class.has_hot_key { 0 } else { cold_key };
                    let read = workload.read(key).filter(|_| class.is_read);
                    let started_at = Instant::now();
                    // An abort is a response too.
                    let result =
                        session.call(read.unwrap_or_else(|| workload.write(key, &value))).await;
                    calls.push((started_at, result.ok().map(|_| started_at.elapsed())));
                    due_at = (due_at + class.period).max(Instant::now());
                }
                calls
            });
        }
        callers
    }
}

/// Runs two to four classes at once. Returns what was drawn, and each class's tally.
fn run_classes<A: Runnable>(
    seed: u64,
    options: fn(u16) -> A::Options,
    has_groups: bool,
    has_admission: bool,
) -> (Conditions, Vec<(Class, Tally)>) {
    Simulation::new(seed).check(async move |world| {
        let conditions = Conditions::draw(&world);
        // The first class may keep the cluster busy, like an import.
        let first_demand = if is_one_in(&world, 4) { 0.2 } else { 2.0 };
        let demands = [first_demand, 0.2, 0.2, 0.2].into_iter().take(world.random(2..=4) as usize);
        let mut classes: Vec<_> =
            demands.map(|demand| Class::draw(&world, &conditions, demand)).collect();
        let queue_time = classes.iter().map(|class| class.queue_time(&conditions)).sum();
        classes.iter_mut().for_each(|class| class.allow_for(&conditions, queue_time));
        let cluster =
            Cluster::start::<A>(&world, options, has_groups, &conditions, has_admission).await;
        let mut sessions = Vec::new();
        for class in &classes {
            sessions.push(cluster.connect(class).await);
        }
        let start = Instant::now();
        // A node needs a few round trips to learn how much it can start.
        let measured = start + 4 * SECOND..start + 16 * SECOND;
        let start_class = |(class, sessions)| cluster.call(class, sessions, start..measured.end);
        let callers: Vec<_> =
            classes.iter().copied().enumerate().zip(sessions).map(start_class).collect();
        sleep(8 * SECOND).await;
        conditions.set_links(&world, conditions.later_delay);
        let mut tallies = Vec::new();
        for (class, callers) in classes.into_iter().zip(callers) {
            tallies.push((class, Tally::of(&callers.join_all().await.concat(), &measured)));
        }
        (conditions, tallies)
    })
}

/// **Admission does no harm:** if a load is served without admission, each of its classes is served with it.
fn admission_does_no_harm<A: Runnable>(
    options: fn(u16) -> A::Options,
    has_groups: bool,
    default_seeds: &[u64],
) {
    let mut compared_count = 0;
    let mut failure_count = 0;
    for seed in seeds("MIXED_SEEDS", default_seeds) {
        let (conditions, controls) = run_classes::<A>(seed, options, has_groups, false);
        if controls.iter().any(|(_, control)| control.failed > 0) {
            println!("seed {seed}: not served without admission: {conditions:?} {controls:?}");
            continue;
        }
        let (_, tallies) = run_classes::<A>(seed, options, has_groups, true);
        let pairs = tallies.iter().zip(controls.iter().map(|(_, control)| control));
        let is_harmed = pairs.clone().any(|((_, tally), control)| {
            50 * tally.failed > tally.served || tally.served < control.served / 2
        });
        println!("seed {seed}: {}", if is_harmed { "harmed" } else { "served" });
        if is_harmed {
            println!("  {conditions:?}");
            pairs.for_each(|(tally, control)| println!("  {tally:?}, without: {control:?}"));
        }
        compared_count += 1;
        failure_count += u32::from(is_harmed);
    }
    assert_eq!(failure_count, 0);
    assert!(compared_count > 0, "the cluster serves none of these loads");
}

/// **A burst leaves no trace:** after a burst of any class, a steady load regains its rate and its latency.
fn a_burst_leaves_no_trace<A: Runnable>(
    options: fn(u16) -> A::Options,
    has_groups: bool,
    default_seeds: &[u64],
) {
    let mut failure_count = 0;
    for seed in seeds("MIXED_SEEDS", default_seeds) {
        let result = Simulation::new(seed).check(async move |world| {
            let conditions = Conditions::draw(&world);
            let mut steady = Class::draw(&world, &conditions, 0.2);
            // Writers of one key form a queue of their own.
            steady.has_hot_key = steady.is_read && Workload::of::<A>().read(0).is_some();
            steady.allow_for(&conditions, steady.queue_time(&conditions));
            let mut burst = Class { is_periodic: true, ..Class::draw(&world, &conditions, 10.0) };
            burst.has_hot_key |= steady.has_hot_key && is_one_in(&world, 2);
            let cluster = Cluster::start::<A>(&world, options, has_groups, &conditions, true).await;
            let steady_sessions = cluster.connect(&steady).await;
            let burst_sessions = cluster.connect(&burst).await;
            let start = Instant::now();
            // Both periods use the same keys, because a key's shard decides how many links its value crosses.
            steady.cold_key_count = (4.0 / steady.period.as_secs_f64()).ceil() as u32;
            let length = steady.period * steady.cold_key_count;
            let before = start + length..start + 2 * length;
            let burst_period =
                before.end..before.end + SECOND.mul_f64(draw_scale(&world, 0.3, 3.0));
            // The calls of the burst have ended by then, and the links have carried what they left.
            let calm_at = burst_period.end + burst.timeout.min(8 * SECOND) + 8 * SECOND;
            let after = calm_at..calm_at + length;
            let callers = cluster.call((0, steady), steady_sessions, start..after.end);
            let burst_callers = cluster.call((1, burst), burst_sessions, burst_period);
            sleep_until(calm_at - 8 * SECOND).await;
            drop(burst_callers);
            if burst.has_hot_key {
                // Reads of the burst's large value would be a heavier load than that before it.
                sleep(2 * SECOND).await;
                // Each group has its own hot key.
                let caller_count = cluster.groups.len() as u32;
                let small_write = Class {
                    caller_count,
                    value_bytes: 16,
                    is_read: false,
                    is_periodic: true,
                    ..steady
                };
                let sessions = cluster.connect(&small_write).await;
                let once = Instant::now()..Instant::now() + MILLISECOND;
                cluster.call((2, small_write), sessions, once).join_all().await;
            }
            let calls = callers.join_all().await.concat();
            let [before, after] = [before, after].map(|period| Tally::of(&calls, &period));
            let has_recovered = 5 * after.served >= 4 * before.served
                && after.mean_latency <= 2 * before.mean_latency + 2 * conditions.delay;
            let summary =
                format!("{before:?}, then {after:?}; {steady:?} {burst:?} {conditions:?}");
            if has_recovered { Ok(()) } else { Err(summary) }
        });
        println!("seed {seed}: {result:?}");
        failure_count += u32::from(result.is_err());
    }
    assert_eq!(failure_count, 0);
}

/// Seeds that have found a bug: readers of a key beside its writers; a large value in that key; reads beside
/// an import; small writes beside large ones, and the reverse; a queue that takes half the timeout, and one that takes
/// 80 % of it; late responses that fill a connection; a connection that takes jitter for loss;
/// reads behind the writes of a slow application; copies of a large value that delay its replacement,
/// made by shards, by acceptors and by a client; turns that make a shared connection late; a drain after a false alarm;
/// reads and writes that take each other's share of an application; aborted transfers that fill the links;
/// small calls behind the large ones of their connection; large calls that wait until they are late;
/// and small calls that wait for the turn of a large one.
/// Transactions also get a light load, which they serve without admission.
const HOT_READERS_SEED: u64 = 9;
const LARGE_HOT_VALUE_SEED: u64 = 70_185;
const QUEUED_WRITERS_SEED: u64 = 230_173;
const IMPORT_SEED: u64 = 26;
const PAXOS_IMPORT_SEED: u64 = 250_006;
const SHARDS_IMPORT_SEED: u64 = 190_015;
const SMALL_WRITES_SEED: u64 = 37;
const LARGE_WRITES_SEED: u64 = 190_049;
const LONG_QUEUE_SEED: u64 = 70_124;
const NEARLY_LATE_SEED: u64 = 170_116;
const LATE_RESPONSES_SEED: u64 = 150_074;
const JITTER_SEED: u64 = 150_075;
const WAITING_READS_SEED: u64 = 250_042;
const COPIED_VALUE_SEED: u64 = 290_082;
const REPORTED_VALUE_SEED: u64 = 150_066;
const RESENT_COMMAND_SEED: u64 = 330_196;
const UNEQUAL_TURNS_SEED: u64 = 330_003;
const FALSE_ALARM_SEEDS: [u64; 2] = [400_128, 250_037];
const FALLING_SHARE_SEEDS: [u64; 2] = [310_137, 350_061];
const ABORTED_PAYLOAD_SEEDS: [u64; 2] = [350_097, 330_095];
const SHARED_CONNECTION_SEED: u64 = 370_137;
const OVERTAKEN_CALLS_SEEDS: [u64; 2] = [430_116, 290_043];
const HELD_SMALL_CALLS_SEEDS: [u64; 2] = [820_014, 860_023];
const LIGHT_LOAD_SEED: u64 = 6;

macro_rules! mixed_load_tests {
    ($($kind:ident: $algorithm:ty, $options:expr, $has_groups:literal, $seeds:expr, $burst_seeds:expr;)+) => {$(
        mod $kind {
            use super::*;

            #[test]
            #[ignore = "long tier: too slow without optimization"]
            fn admission_does_no_harm() {
                super::admission_does_no_harm::<$algorithm>($options, $has_groups, &$seeds);
            }

            #[test]
            #[ignore = "long tier: too slow without optimization"]
            fn a_burst_leaves_no_trace() {
                super::a_burst_leaves_no_trace::<$algorithm>($options, $has_groups, &$burst_seeds);
            }

            #[test]
            #[ignore = "long tier: too slow without optimization"]
            fn a_slow_disk_is_no_overload() {
                super::a_slow_disk_is_no_overload::<$algorithm>($options, $has_groups);
            }

            #[test]
            #[ignore = "long tier: too slow without optimization"]
            fn an_overload_on_a_lossy_link_begins_without_a_gap() {
                super::an_overload_on_a_lossy_link_begins_without_a_gap::<$algorithm>($options, $has_groups);
            }
        }
    )+};
}

mixed_load_tests! {
    in_paxos: Paxos, |_| Default::default(), false, [IMPORT_SEED, PAXOS_IMPORT_SEED, FALSE_ALARM_SEEDS[0], FALLING_SHARE_SEEDS[0], OVERTAKEN_CALLS_SEEDS[0]], [HOT_READERS_SEED, LARGE_HOT_VALUE_SEED, QUEUED_WRITERS_SEED, REPORTED_VALUE_SEED];
    in_multipaxos: MultiPaxos, |_| Default::default(), false, [IMPORT_SEED, LONG_QUEUE_SEED, WAITING_READS_SEED], [HOT_READERS_SEED, LARGE_HOT_VALUE_SEED, LATE_RESPONSES_SEED];
    in_raft: Raft, |_| Default::default(), false, [IMPORT_SEED, SMALL_WRITES_SEED, FALLING_SHARE_SEEDS[1], OVERTAKEN_CALLS_SEEDS[1]], [HOT_READERS_SEED, LARGE_HOT_VALUE_SEED, JITTER_SEED];
    in_twophase: TwoPhase, |_| Default::default(), false, [LIGHT_LOAD_SEED, FALSE_ALARM_SEEDS[1], ABORTED_PAYLOAD_SEEDS[0], HELD_SMALL_CALLS_SEEDS[0]], [HOT_READERS_SEED, LARGE_HOT_VALUE_SEED];
    // Classic mode assumes bounded delays, which a full link does not have.
    in_threephase: ThreePhase, |_| threephase::Options { mode: threephase::Mode::Quorum, ..Default::default() }, false, [LIGHT_LOAD_SEED, NEARLY_LATE_SEED, SHARED_CONNECTION_SEED], [HOT_READERS_SEED, LARGE_HOT_VALUE_SEED, ABORTED_PAYLOAD_SEEDS[1]];
    in_a_replicated_coordinator: OverRaft, |_| Default::default(), false, [LIGHT_LOAD_SEED, LARGE_WRITES_SEED, UNEQUAL_TURNS_SEED, HELD_SMALL_CALLS_SEEDS[1]], [HOT_READERS_SEED, LARGE_HOT_VALUE_SEED];
    in_shards: OverShards, |shards| sharded::Options { shards, ..Default::default() }, false, [LIGHT_LOAD_SEED, SHARDS_IMPORT_SEED], [HOT_READERS_SEED, LARGE_HOT_VALUE_SEED, COPIED_VALUE_SEED, RESENT_COMMAND_SEED];
    in_groups: Raft, |_| Default::default(), true, [IMPORT_SEED], [HOT_READERS_SEED, LARGE_HOT_VALUE_SEED];
}

/// The disks slow down until a write takes 40 to 80 % of the timeout. Fewer open calls would be no faster.
fn a_slow_disk_is_no_overload<A: Runnable>(options: fn(u16) -> A::Options, has_groups: bool) {
    let run = |seed, has_admission| {
        Simulation::new(seed).check(async move |world| {
            let conditions = Conditions::steady(MILLISECOND, 10_000_000);
            let cluster =
                Cluster::start::<A>(&world, options, has_groups, &conditions, has_admission).await;
            let mut class = Class::writers(draw_scale(&world, 10.0, 300.0) as u32, 10 * SECOND);
            let sessions = cluster.connect(&class).await;
            let (disk_time, latency_share) =
                (MILLISECOND * world.random(30..=100) as u32, draw_scale(&world, 0.4, 0.8));
            let set_disks = |time| {
                conditions.set_links(&world, conditions.delay);
                for id in NODES {
                    world.inject(&Fault::Slowdisk(Target::Node(id), time));
                }
            };
            // The timeout is derived from a patient run on the slow disks.
            set_disks(disk_time);
            let period = Instant::now()..Instant::now() + 2 * SECOND;
            let calls =
                cluster.call((0, class), sessions, period.clone()).join_all().await.concat();
            class.timeout = Tally::of(&calls, &(period.start + SECOND..period.end))
                .mean_latency
                .div_f64(latency_share);
            set_disks(disk_time / 3);
            let sessions = cluster.connect(&class).await;
            let start = Instant::now();
            let measured = start + 2 * SECOND..start + 7 * SECOND;
            let callers = cluster.call((1, class), sessions, start..measured.end);
            sleep(SECOND).await;
            set_disks(disk_time);
            (class, Tally::of(&callers.join_all().await.concat(), &measured))
        })
    };
    let (mut compared_count, mut failure_count) = (0, 0);
    for seed in seeds("MIXED_SEEDS", &[0, 1, 2]) {
        let ((_, control), (class, tally)) = (run(seed, false), run(seed, true));
        println!("seed {seed}: {tally:?}, without: {control:?}; {class:?}");
        if 10 * control.failed <= control.served {
            compared_count += 1;
            failure_count += u32::from(5 * tally.served < 4 * control.served);
        }
    }
    assert_eq!(failure_count, 0);
    assert!(compared_count > 0, "the cluster serves none of these loads");
}

/// A long link with random loss is several times faster at first than it will be, while its congestion window shrinks.
fn an_overload_on_a_lossy_link_begins_without_a_gap<A: Runnable>(
    options: fn(u16) -> A::Options,
    has_groups: bool,
) {
    let (mut early_count, mut late_count) = (0, 0);
    for seed in seeds("MIXED_SEEDS", &Vec::from_iter(0..8)) {
        let [early, late] = Simulation::new(seed).check(async move |world| {
            let conditions = Conditions::steady(80 * MILLISECOND, 100_000_000);
            let cluster = Cluster::start::<A>(&world, options, has_groups, &conditions, true).await;
            let writers = Class::writers(10, 3 * SECOND);
            let class = Class { value_bytes: 4_096, has_own_connection: true, ..writers };
            // A single connection would lose packets too, and shield the nodes.
            let mut sessions = Vec::new();
            for _ in 0..20 {
                sessions.extend(cluster.connect(&class).await);
            }
            world.inject(&Fault::Drop(Rate(30_000)));
            let start = Instant::now();
            let callers = cluster.call((0, class), sessions, start..start + 8 * class.timeout);
            let calls = callers.join_all().await.concat();
            [1, 6].map(|timeout_count| {
                let from = start + timeout_count * class.timeout;
                Tally::of(&calls, &(from..from + 2 * class.timeout)).served
            })
        });
        println!("seed {seed}: {early} calls early, and {late} later");
        (early_count, late_count) = (early_count + early, late_count + late);
    }
    println!("in all: {early_count} calls early, and {late_count} later");
    assert!(late_count > 0 && 3 * early_count >= 2 * late_count);
}

/// Concurrent reads of a key share one reply of its shard, so a short queue has a lower rate than a long one.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn reads_that_share_their_work_keep_their_rate() {
    let read_count = |seed, has_admission| {
        Simulation::new(seed).check(async move |world| {
            let conditions = Conditions::steady(10 * MILLISECOND, 250_000);
            let options = |_| sharded::Options { shards: 6, ..Default::default() };
            let cluster =
                Cluster::start::<OverShards>(&world, options, false, &conditions, has_admission)
                    .await;
            let mut sessions = Vec::new();
            for _ in 0..64 {
                sessions.push(cluster.shared_client.session(60 * SECOND).await.unwrap());
            }
            for key in 0..8 {
                sessions[0]
                    .call(cluster.workload.write(key, &vec![7; 10_000].into()))
                    .await
                    .unwrap();
            }
            let measured = Instant::now() + 6 * SECOND..Instant::now() + 12 * SECOND;
            let mut callers = JoinSet::new();
            for (caller, mut session) in (0..).zip(sessions) {
                let (workload, measured) = (cluster.workload, measured.clone());
                let keys: Vec<_> = (0..100).map(|_| world.random(0..=7)).collect();
                // The first calls of some callers are late.
                session.patience = if caller < 8 { SECOND * 3 / 5 } else { SECOND * 6 / 5 };
                callers.spawn(async move {
                    let mut count = 0;
                    for key in keys.into_iter().take_while(|_| Instant::now() < measured.end) {
                        let result = session.call(workload.read(key).unwrap()).await;
                        count += u32::from(result.is_ok() && measured.contains(&Instant::now()));
                        if Instant::now() + 4 * SECOND > measured.start {
                            session.patience = SECOND * 6 / 5;
                        }
                    }
                    count
                });
            }
            callers.join_all().await.into_iter().sum::<u32>()
        })
    };
    for seed in seeds("MIXED_SEEDS", &[0, 1]) {
        let (control, count) = (read_count(seed, false), read_count(seed, true));
        println!("seed {seed}: {count} reads, and {control} without admission");
        assert!(5 * count >= 4 * control);
    }
}
