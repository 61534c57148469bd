//! Contention: duelling Paxos proposers, contended locks and split votes.

use crate::settings;
use bench::harness::{
    election::Election,
    locks::{self, Contended, Goodput, Locking},
    virtual_time::{DEFAULT_POLICY, DELAY, DUEL_NODES, POLICIES, duel},
};
use consensus_core::service::locks::LockPolicy;
use criterion::{BenchmarkId, Criterion, SamplingMode, criterion_group};
use std::{env, fs, ops::RangeInclusive, path::PathBuf, time::Duration};

/// Number of message delays after which a duel counts as undecided.
const CUTOFF_DELAYS: u64 = 2_000;

/// `livelock/<policy>/p<P>`: virtual time until P duelling proposers decide. An undecided duel
/// counts as lasting until the cutoff, and the share of such duels is printed.
fn livelock(c: &mut Criterion<settings::VirtualTime>) {
    println!(
        "livelock: {DUEL_NODES} nodes, all acceptors; delay {DELAY:?} ± 10 %; starts over 4 delays; \
         ballots are given up at the first rejection, except by default; undecided duels count as {CUTOFF_DELAYS} delays"
    );
    // A test runs a single duel, which must not replace the share of a saved result.
    let has_flag = |flag: &str| env::args_os().any(|argument| argument == flag);
    let is_measuring = has_flag("--bench") && !has_flag("--test");
    for policy in POLICIES.into_iter().chain([DEFAULT_POLICY]) {
        let mut group = c.benchmark_group(format!("livelock/{}", policy.name));
        group.sampling_mode(SamplingMode::Flat);
        for proposer_count in [2, 3, 5, 7, 9] {
            let (mut total_duels, mut undecided_duels) = (0, 0);
            group.bench_function(format!("p{proposer_count}"), |b| {
                b.iter_custom(|duel_count| {
                    let seeds = total_duels..total_duels + duel_count;
                    total_duels += duel_count;
                    let times = seeds.map(|seed| {
                        let verdict = duel(policy, proposer_count, CUTOFF_DELAYS, seed)
                            .expect("no invariant breaks");
                        undecided_duels += u64::from(verdict.decided.is_none());
                        verdict.decided.unwrap_or(DELAY * CUTOFF_DELAYS as u32)
                    });
                    times.sum()
                });
            });
            if total_duels > 0 && is_measuring {
                save_undecided_share(
                    policy.name,
                    proposer_count,
                    undecided_duels as f64 / total_duels as f64,
                );
            }
            if total_duels > 0 {
                let undecided_percent = 100.0 * undecided_duels as f64 / total_duels as f64;
                println!(
                    "livelock/{}/p{proposer_count}: undecided {undecided_duels} of {total_duels} duels ({undecided_percent:.1} %)",
                    policy.name
                );
            }
        }
        group.finish();
    }
}

/// Saves the share beside Criterion's result for the tables, because a mean time hides it.
fn save_undecided_share(policy_name: &str, proposer_count: usize, share: f64) {
    let home = PathBuf::from(env::var_os("CRITERION_HOME").expect("the launcher sets it"));
    let directory = home.join(format!("livelock_{policy_name}/p{proposer_count}"));
    if directory.exists()
        && let Err(error) = fs::write(directory.join("undecided.json"), share.to_string())
    {
        eprintln!("warning: cannot write to {}: {error}", directory.display());
    }
}

const THETAS: [f64; 4] = [0.0, 0.6, 0.9, 1.2];

/// `locks/<policy>/theta<T>`, once for two-phase and once for three-phase commit: virtual time per committed
/// transfer, the inverse of the goodput. Goodput and the share of aborted attempts are printed.
fn locks(c: &mut Criterion<settings::VirtualTime>) {
    println!(
        "locks: {} participants, the first coordinates; {} clients in a closed loop, two of {} accounts \
         at every participant; retries after up to 4 delays; delay {DELAY:?}, disk write {:?}",
        locks::PARTICIPANTS,
        locks::CLIENTS,
        locks::ACCOUNTS,
        locks::SYNC
    );
    for (policy_name, policy) in locks::POLICIES {
        let mut group = c.benchmark_group(format!("locks/{policy_name}"));
        group.sampling_mode(SamplingMode::Flat);
        for theta in THETAS {
            bench_lock_policy::<twophase::TwoPhase>(&mut group, policy_name, policy, theta);
            bench_lock_policy::<threephase::ThreePhase>(&mut group, policy_name, policy, theta);
        }
        group.finish();
    }
}

type Group<'a> = criterion::BenchmarkGroup<'a, settings::VirtualTime>;

fn bench_lock_policy<A: Locking>(
    group: &mut Group<'_>,
    policy_name: &str,
    policy: LockPolicy,
    theta: f64,
) {
    let (mut total_goodput, mut sample_count) = (None::<Goodput>, 0);
    group.bench_function(BenchmarkId::new(format!("theta{theta}"), A::NAME), |b| {
        // This runs once per sample. With a fixed seed, all samples would be equal and the
        // confidence interval empty.
        sample_count += 1;
        let cluster = Contended::<A>::new(policy, theta, sample_count);
        let mut cluster = cluster.expect("the options fit");
        // Criterion uses the real time of this closure to choose the length of a sample.
        b.iter_custom(|commit_count| {
            let goodput = cluster.commit(commit_count).expect("nothing fails");
            total_goodput =
                Some(total_goodput.map_or(goodput, |total_goodput| total_goodput.and(goodput)));
            goodput.elapsed
        });
    });
    if let Some(total_goodput) = total_goodput {
        println!(
            "locks/{policy_name}/theta{theta}/{}: {:.0} commits per second, {:.1} % of attempts aborted",
            A::NAME,
            total_goodput.a_second(),
            100.0 * total_goodput.abort_share()
        );
    }
}

/// Timeout ranges in milliseconds, in the order of [OngaroOusterhout14 §9.3].
const ELECTION_TIMEOUT_RANGES_MS: [(u64, u64); 10] = [
    (150, 150),
    (150, 151),
    (150, 155),
    (150, 175),
    (150, 200),
    (150, 300),
    (100, 200),
    (50, 100),
    (25, 50),
    (12, 24),
];

/// `split_vote/<policy>`: virtual time from the crash of a Raft leader until every survivor knows
/// the new leader, for each range of election timeouts. An unfinished election counts as lasting
/// until the cutoff, and the share of such elections is printed.
fn split_vote(c: &mut Criterion<settings::VirtualTime>) {
    let mut group = c.benchmark_group("split_vote");
    group.sampling_mode(SamplingMode::Flat);
    for (min_timeout_ms, max_timeout_ms) in ELECTION_TIMEOUT_RANGES_MS {
        let ms = Duration::from_millis;
        let election =
            Election::published(RangeInclusive::new(ms(min_timeout_ms), ms(max_timeout_ms)));
        let (mut total_elections, mut unfinished_elections) = (0, 0);
        group.bench_function(format!("{min_timeout_ms}-{max_timeout_ms}"), |b| {
            b.iter_custom(|election_count| {
                let seeds = total_elections..total_elections + election_count;
                total_elections += election_count;
                let times = seeds.map(|seed| {
                    let outage = election.outage(seed).expect("no invariant breaks");
                    unfinished_elections += u64::from(outage.is_none());
                    outage.unwrap_or(election.cutoff)
                });
                times.sum()
            });
        });
        if unfinished_elections > 0 {
            println!(
                "split_vote/{min_timeout_ms}-{max_timeout_ms}: no leader after {:?} in {unfinished_elections} of {total_elections} elections",
                election.cutoff
            );
        }
    }
    group.finish();
}

criterion_group! {
    name = benches;
    config = settings::virtual_time_config();
    targets = livelock, locks, split_vote
}
