//! Transactions over replicated shards: every shard is a Raft group that hosts a node of two-phase commit.

mod cluster;
mod cuts;
mod deletions;
mod disk_room;
mod example;
mod interleavings;
mod large_state;
mod long_link;
mod long_queue;
mod machine;
mod operator;
mod quiescence;
mod recovery;
mod single_machine;
mod slow_link;
mod snapshot_membership;
mod survivor;
mod watched_deletions;

use cluster::{Cluster, MESSAGE_DELAY, add_operation, one_key_per_shard};
use consensus_core::{
    NodeId, Protocol as _,
    fault::FaultKind,
    sharded::{
        Options, Sharded,
        store::{Operation, Outcome, Step},
    },
    sim::{
        self, Keep, ListAppend, Settings, run_with,
        suite::{is_long_tier, tier_seeds},
    },
};
use raft::Raft;
use std::{collections::BTreeSet, ops::Range, time::Duration};
use twophase::TwoPhase;

type Shards = Sharded<Raft, TwoPhase>;
type ShardOptions = Options<Raft, TwoPhase>;

fn run_seed(seed: u64, adjust_options: &dyn Fn(&mut ShardOptions)) -> sim::Outcome {
    let workload = Box::new(watched_deletions::WatchedDeletions::default());
    run_with::<Shards>(seed, &Settings::default(), adjust_options, Some(workload))
}

/// Regression seeds in which a machine waited forever, because it queried only the shard's previous
/// host.
const REGRESSION_SEEDS: [u64; 4] = [1093, 1233, 2586, 2916];

/// `SHARDED_SEEDS` chooses other seeds, for example with `3000` or `518..519`.
fn seeds(default_count: u64) -> Range<u64> {
    let Ok(seed_range_text) = std::env::var("SHARDED_SEEDS") else {
        return tier_seeds(0..default_count);
    };
    let (first, end) = seed_range_text.split_once("..").unwrap_or(("0", &seed_range_text));
    let parse_seed = |text: &str| text.parse().expect("a number");
    parse_seed(first)..parse_seed(end)
}

/// Strict serializability under all faults of the simulator, reads over all shards included; then
/// progress of a healed majority, although all other machines stay away forever.
#[test]
fn every_seed_is_strictly_serializable() {
    let mut totals = sim::Outcome::default();
    for seed in seeds(100).chain(REGRESSION_SEEDS.into_iter().filter(|_| is_long_tier())) {
        let outcome = run_seed(seed, &|_| {});
        let violation = &outcome.violation;
        assert!(violation.is_none(), "seed {seed}: {violation:?}\n{}", outcome.drawn);
        totals.add(&outcome);
    }
    println!(
        "{} operations, {} of them unknown, {:?}, {:?}",
        totals.operations, totals.unknown, totals.faults, totals.checks
    );
    // A few named seeds need not have every fault.
    let expected_faults = [FaultKind::Kill, FaultKind::Isolate, FaultKind::Powerloss];
    for kind in expected_faults.into_iter().filter(|_| seeds(100).count() >= 25) {
        assert!(totals.faults.contains_key(&kind), "{kind} was never injected");
    }
}

/// In these seeds a log keeps only a few entries in memory.
#[test]
fn shards_read_evicted_entries_back_under_faults() {
    let mut totals = sim::Outcome::default();
    for seed in tier_seeds(10_000..10_040).filter(|seed| seed % 4 < 2) {
        let outcome = run_seed(seed, &|_| {});
        assert_eq!(outcome.violation, None, "seed {seed}");
        totals.add(&outcome);
    }
    if is_long_tier() {
        let evicted_read_count = totals.checks.get("evicted entries are on disk");
        assert!(evicted_read_count > Some(&100), "{evicted_read_count:?} reads");
    }
}

/// One machine after another loses its disk, and rejoins with an empty one.
#[test]
fn machines_may_be_readmitted_under_faults() {
    let settings = Settings { operations: 600, ..Settings::default() };
    let options = |seed: u64| {
        let options = sim::RunOptions::<Shards>::new(&settings)
            .with_workload(Box::new(ListAppend::default()))
            .with_operator(sim::OperatorTasks::ReplaceDisks);
        match seed.is_multiple_of(2) {
            true => options.with_quiescence(|machine| machine.may_rest(1)),
            false => options,
        }
    };
    // Each takes as long as several others.
    let seeds = seeds(20);
    sim::simulate_seeds(seeds, options);
    if is_long_tier() {
        // Regression test: a machine restored a snapshot that listed an earlier disk of its leader, and
        // rejected that leader from then on.
        sim::simulate_seeds(250..251, options);
    }
}

/// A transfer over three shards, during which one machine fails permanently after `step_count` steps,
/// with its unsynced records lost or kept. Returns how long shards had no host, and how long
/// transactions stayed in doubt after that. `None` if the transfer finished first.
fn transfer_with_crash_after(
    step_count: usize,
    victim: usize,
    keep: Keep,
    options: ShardOptions,
) -> Option<(Duration, Duration)> {
    let mut cluster = Cluster::new(1, options, Duration::from_secs(2));
    let keys = one_key_per_shard();
    let read_operation = Operation::Read { keys: keys.to_vec() };
    let payment_call =
        cluster.call(0, 1, &add_operation(&[(&keys[0], 10), (&keys[1], 10), (&keys[2], 10)]));
    cluster.await_response(payment_call);
    cluster.run_for(Duration::from_millis(200));
    let transfer = add_operation(&[(&keys[0], -3), (&keys[1], 2), (&keys[2], 1)]);
    let started_at = cluster.world.now();
    let mut transfer_call = cluster.call(0, 2, &transfer);
    for _ in 0..step_count {
        cluster.step();
    }
    if cluster.world.now().since(started_at) > MESSAGE_DELAY * 15 {
        return None;
    }
    let crashed_at = cluster.world.now();
    cluster.world.crash(victim, Some(keep));
    if victim == 0 && !cluster.responses.contains_key(&transfer_call) {
        // The machine that the client called has crashed, so the client retries on another.
        transfer_call = cluster.call(1, 2, &transfer);
    }
    let deadline = crashed_at + Duration::from_secs(5);
    let survivor = (victim + 1) % 3;
    let (mut elected_at, mut early_read_call) = (None, None);
    // The repeated transfer is in doubt for a while as well, like any other; the failure is not the
    // cause.
    let mut interrupted_transactions = BTreeSet::new();
    loop {
        let hosts = cluster.hosts();
        let mut in_doubt = hosts.values().flat_map(|(_, in_doubt)| in_doubt);
        if elected_at.is_none() {
            interrupted_transactions.extend(in_doubt.clone().copied());
        }
        if hosts.len() == 3 {
            if elected_at.is_none() {
                elected_at = Some(cluster.world.now());
                // Read while shards may still be in doubt.
                early_read_call = Some(cluster.call(survivor, 3, &read_operation));
            }
            if !in_doubt.any(|transaction| interrupted_transactions.contains(transaction)) {
                break;
            }
        }
        assert!(cluster.world.now() < deadline, "still in doubt: {hosts:?}");
        cluster.step();
    }
    let resolved_at = cluster.world.now();
    let (_, outcome) = cluster.await_response(transfer_call);
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    if let Some(early_read_call) = early_read_call {
        let balances = cluster.read_values(early_read_call);
        let is_atomic = balances == [10, 10, 10] || balances == [7, 12, 11];
        assert!(is_atomic, "half a transfer was read: {balances:?}");
    }
    let read_call = cluster.call(survivor, 4, &read_operation);
    assert_eq!(cluster.read_values(read_call), [7, 12, 11], "moved once, and whole");
    let elected_at = elected_at.unwrap_or(crashed_at);
    Some((elected_at.since(crashed_at), resolved_at.since(elected_at)))
}

/// A machine that fails at any step never blocks a transaction, breaks it, or causes it to be
/// applied twice. No lock outlives an election by more than the messages needed to query the
/// outcome.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn any_machine_may_die_at_any_step() {
    let (mut crash_count, mut longest_times) = (0, (Duration::ZERO, Duration::ZERO));
    for victim in 0..3 {
        for keep in [Keep::Synced, Keep::All] {
            for step_count in 0.. {
                let Some((election_time, in_doubt_time)) =
                    transfer_with_crash_after(step_count, victim, keep, ShardOptions::default())
                else {
                    break;
                };
                crash_count += 1;
                longest_times =
                    (longest_times.0.max(election_time), longest_times.1.max(in_doubt_time));
            }
        }
    }
    println!(
        "{crash_count} deaths; no host for {:?}, then in doubt for {:?}",
        longest_times.0, longest_times.1
    );
    assert!(crash_count > 300, "only {crash_count} deaths");
    assert!(longest_times.1 <= MESSAGE_DELAY * 12, "in doubt for {:?}", longest_times.1);
}

#[test]
fn a_crash_delays_a_large_write_no_more_than_a_small_write() {
    let [key, ..] = one_key_per_shard();
    let latency_of = |value_bytes| {
        let mut cluster = Cluster::new(1, ShardOptions::default(), Duration::from_secs(2));
        let (host_index, _) = cluster.hosts()[&NodeId(1)];
        cluster.world.crash(host_index, None);
        let steps = vec![Step::Put { key: key.clone(), value: vec![7; value_bytes].into() }];
        let started_at = cluster.world.now();
        let call = cluster.call((host_index + 1) % 3, 1, &Operation::Transact { steps });
        let (responded_at, outcome) = cluster.await_response(call);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        responded_at.since(started_at)
    };
    let (small_write_latency, large_write_latency) = (latency_of(1), latency_of(400_000));
    assert!(
        large_write_latency <= small_write_latency + MESSAGE_DELAY * 10,
        "{large_write_latency:?}, and not {small_write_latency:?}"
    );
}

#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use consensus_core::sharded::PlantedBug;

    /// How many seeds a planted bug survives at most.
    const SEEDS: u64 = 100;

    fn assert_bug_found(bug_name: &str, plant_bug: &dyn Fn(&mut ShardOptions)) {
        let violation =
            (0..SEEDS).find_map(|seed| Some((seed, run_seed(seed, plant_bug).violation?.property)));
        println!("{bug_name}: {violation:?}");
        assert!(violation.is_some(), "{bug_name} survived {SEEDS} seeds");
    }

    /// A read right after the election finds half a transfer.
    #[test]
    #[should_panic(expected = "half a transfer was read")]
    fn locks_that_are_not_taken_again_are_found() {
        for (victim, step_count) in
            (0..3).flat_map(|victim| (0..200).map(move |step_count| (victim, step_count)))
        {
            let options = ShardOptions {
                fault: Some(PlantedBug::LocksNotRetaken),
                ..ShardOptions::default()
            };
            transfer_with_crash_after(step_count, victim, Keep::All, options);
        }
    }

    #[test]
    fn a_leader_without_proof_is_found() {
        assert_bug_found("no proof", &|options| {
            options.fault = Some(PlantedBug::UnprovenLeader);
            // The bug shows only while a deposed host keeps running, which this makes common.
            options.group = raft::Options { check_quorum: false, ..Default::default() };
        });
    }

    #[test]
    fn a_deletion_that_is_forgotten_too_early_is_found() {
        consensus_core::sharded::store::with_forgotten_deletions(|| {
            assert_bug_found("forgotten deletion", &|_| {});
        });
    }

    /// The commit is sent before the first shard's log has it, so that shard's next leader aborts.
    #[test]
    fn a_lost_decision_is_found() {
        assert_bug_found("decision", &|options| {
            options.commit.fault = Some(twophase::PlantedBug::CommitBeforeDisk)
        });
    }
}

/// More transactions are in doubt than `reclaim_every` allows for records. Rewriting their records
/// must not trigger the next rewrite, or the shards' logs carry nothing else.
///
/// In some of these runs, a majority needs snapshots of many parts from a leader with a lossy link.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn many_live_records_do_not_keep_a_shard_busy_with_reclaiming() {
    let adjust_options = |options: &mut ShardOptions| options.shards = 4;
    for operations in [Settings::default().operations, 220, 270] {
        let settings = Settings { operations, ..Settings::default() };
        let workload = Box::new(ListAppend::default());
        let outcome = run_with::<Shards>(3_002_055, &settings, &adjust_options, Some(workload));
        assert_eq!(outcome.violation, None, "{operations} operations");
    }
}
