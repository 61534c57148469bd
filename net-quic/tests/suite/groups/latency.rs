//! The latency of healthy groups beside a group whose application hangs, panics or lags.
//! `HOSTED_ROUNDS=9 .ci/long net-quic groups::latency --nocapture` prints it.

use super::hosts::{Hosts, SHORT_TIMEOUT, add, open_session};
use futures_util::future::join_all;
use net_quic::{Role, Session};
use std::{
    env, future,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

const HEALTHY_GROUPS: RangeInclusive<u32> = 1..=8;
/// Requests per healthy group and round.
const CALLS_PER_ROUND: u64 = 100;
/// The number of clients that keep calling the faulty group.
const FAULTY_GROUP_CALLERS: usize = 4;

/// The commands for the faulty group. The round in which it is idle is the baseline.
const FAULT_COMMANDS: [Option<&str>; 4] = [None, Some("hang"), Some("panic"), Some("lag")];

/// The sorted latencies of one round over the healthy groups, whose counters start at `initial_sum`.
async fn measure_round(sessions: &mut [Session], initial_sum: u64) -> Vec<Duration> {
    let measure_session = async |session: &mut Session| {
        let mut latencies = Vec::new();
        for call_number in 1..=CALLS_PER_ROUND {
            let started_at = Instant::now();
            assert_eq!(add(session, 1).await, initial_sum + call_number);
            latencies.push(started_at.elapsed());
        }
        latencies
    };
    let mut latencies = join_all(sessions.iter_mut().map(measure_session)).await.concat();
    latencies.sort_unstable();
    latencies
}

/// Sends requests forever.
async fn call_forever(mut session: Session, command: Option<&'static str>) {
    let Some(command) = command else {
        return future::pending().await;
    };
    session.patience = SHORT_TIMEOUT / 50;
    loop {
        let response = session.call(command).await;
        assert!(response.is_err() || command == "lag", "{command}: {response:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn healthy_groups_execute_every_call_beside_one_that_hangs_panics_or_lags() {
    let round_count =
        env::var("HOSTED_ROUNDS").map_or(1, |round_count| round_count.parse().unwrap());
    let mut hosts = Hosts::start().await;
    hosts.start_blockable_groups(HEALTHY_GROUPS).await;
    let client = hosts.client(Role::Client);
    let mut sessions = join_all(HEALTHY_GROUPS.map(|group| open_session(&client, group))).await;
    let (mut faulty_group, mut completed_call_count) = (*HEALTHY_GROUPS.end(), 0);
    let mut latencies_by_fault = FAULT_COMMANDS.map(|_| Vec::new());
    for _ in 0..round_count {
        for (command, latencies_by_round) in FAULT_COMMANDS.into_iter().zip(&mut latencies_by_fault)
        {
            faulty_group += 1;
            let release_senders = hosts.start_blockable_groups(faulty_group..=faulty_group).await;
            let callers =
                join_all((0..FAULTY_GROUP_CALLERS).map(|_| open_session(&client, faulty_group)))
                    .await;
            let callers = callers.into_iter().map(|session| call_forever(session, command));
            let latencies = tokio::select! {
                round_latencies = measure_round(&mut sessions, completed_call_count) => round_latencies,
                _ = join_all(callers) => unreachable!("they never return"),
            };
            latencies_by_round
                .push([latencies[latencies.len() * 99 / 100], latencies[latencies.len() - 1]]);
            completed_call_count += CALLS_PER_ROUND;
            drop(release_senders);
            hosts.replicas.retain(|(_, replica_group), _| *replica_group != faulty_group);
        }
    }
    for (command, latencies_by_round) in FAULT_COMMANDS.into_iter().zip(latencies_by_fault) {
        let [p99, max_latency] = [0, 1].map(|statistic_index| {
            let mut samples: Vec<_> =
                latencies_by_round.iter().map(|round| round[statistic_index]).collect();
            samples.sort_unstable();
            samples[round_count / 2]
        });
        let fault_name = command.unwrap_or("idle");
        println!(
            "{fault_name}: p99 {p99:.1?}, longest {max_latency:.1?}; medians of {round_count} turns"
        );
    }
}
