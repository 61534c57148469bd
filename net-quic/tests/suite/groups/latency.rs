//! The latency of healthy groups beside a group whose application hangs, panics or lags.
//! `HOSTED_ROUNDS=9 cargo test -p net-quic --test suite groups::latency -- --nocapture` prints it.

use super::hosts::{Hosts, SHORT_TIMEOUT, add, session};
use futures_util::future::join_all;
use net_quic::{Role, Session};
use std::{
    env, future,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

const HEALTHY: RangeInclusive<u32> = 1..=8;
/// Requests per healthy group and round.
const CALLS: u64 = 100;
/// The number of clients that keep calling the faulty group.
const CALLERS: usize = 4;

/// The commands for the faulty group. The round in which it is idle is the baseline.
const COMMANDS: [Option<&str>; 4] = [None, Some("hang"), Some("panic"), Some("lag")];

/// The sorted latencies of one round over the healthy groups, whose counters start at `before`.
async fn turn(sessions: &mut [Session], before: u64) -> Vec<Duration> {
    let calls = async |session: &mut Session| {
        let mut times = Vec::new();
        for call in 1..=CALLS {
            let started_at = Instant::now();
            assert_eq!(add(session, 1).await, before + call);
            times.push(started_at.elapsed());
        }
        times
    };
    let mut times = join_all(sessions.iter_mut().map(calls)).await.concat();
    times.sort_unstable();
    times
}

/// Sends requests forever.
async fn call_forever(mut session: Session, command: Option<&'static str>) {
    let Some(command) = command else {
        return future::pending().await;
    };
    session.patience = SHORT_TIMEOUT / 50;
    loop {
        let response = session.call(command).await;
        assert!(
            response.is_err() || command == "lag",
            "{command}: {response:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthy_groups_execute_every_call_beside_one_that_hangs_panics_or_lags() {
    let rounds = env::var("HOSTED_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    let mut hosts = Hosts::start().await;
    hosts.start_hanging(HEALTHY).await;
    let client = hosts.client(Role::Client);
    let mut sessions = join_all(HEALTHY.map(|group| session(&client, group))).await;
    let (mut group, mut completed) = (*HEALTHY.end(), 0);
    let mut latencies_by_round = COMMANDS.map(|_| Vec::new());
    for _ in 0..rounds {
        for (command, latencies_by_round) in COMMANDS.into_iter().zip(&mut latencies_by_round) {
            group += 1;
            let releases = hosts.start_hanging(group..=group).await;
            let callers = join_all((0..CALLERS).map(|_| session(&client, group))).await;
            let callers = callers
                .into_iter()
                .map(|session| call_forever(session, command));
            let times = tokio::select! {
                times = turn(&mut sessions, completed) => times,
                _ = join_all(callers) => unreachable!("they never return"),
            };
            latencies_by_round.push([times[times.len() * 99 / 100], times[times.len() - 1]]);
            completed += CALLS;
            drop(releases);
            hosts.replicas.retain(|(_, other), _| *other != group);
        }
    }
    for (command, latencies_by_round) in COMMANDS.into_iter().zip(latencies_by_round) {
        let [p99, longest] = [0, 1].map(|figure| {
            let mut samples: Vec<_> = latencies_by_round.iter().map(|turn| turn[figure]).collect();
            samples.sort_unstable();
            samples[rounds / 2]
        });
        let other = command.unwrap_or("idle");
        println!("{other}: p99 {p99:.1?}, longest {longest:.1?}; medians of {rounds} turns");
    }
}
