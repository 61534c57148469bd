//! One disk and one connection for all groups, and a restart.
//!
//! Not part of the suite, whose unoptimized hosts are too slow to form batches: in the long tier,
//! `.cargo/rustc` optimizes this program.
#![allow(clippy::unwrap_used)]

#[allow(dead_code, reason = "the suite uses the rest")]
#[path = "suite/groups/hosts.rs"]
mod hosts;

use consensus_core::GroupId;
use hosts::{Hosts, add, open_session};
use net_quic::{Role, node::GroupState, testing::until};
use std::{
    fs,
    time::{Duration, Instant},
};
use tokio::task::JoinSet;

/// A timeout that only a failing test reaches.
const WAIT_LIMIT: Duration = Duration::from_secs(20);
const GROUP_COUNT: u32 = 48;
const CALLS_PER_CLIENT: u64 = 40;

/// The syncs per request across all disks, with `GROUP_COUNT` clients spread over `group_count` groups whose
/// IDs start at `first_group`.
async fn measure_syncs_per_call(hosts: &Hosts, first_group: u32, group_count: u32) -> f64 {
    let client = hosts.client(Role::Client);
    let mut sessions = Vec::new();
    for client_number in 0..GROUP_COUNT {
        sessions.push(open_session(&client, first_group + client_number % group_count).await);
    }
    let total_syncs = || hosts.hosts.values().map(|host| host.syncs().unwrap()).sum::<u64>();
    let (syncs_before, started_at) = (total_syncs(), Instant::now());
    let mut call_tasks = JoinSet::new();
    for mut session in sessions {
        call_tasks.spawn(async move {
            for _ in 0..CALLS_PER_CLIENT {
                add(&mut session, 1).await;
            }
        });
    }
    while let Some(result) = call_tasks.join_next().await {
        result.unwrap();
    }
    let call_count = (u64::from(GROUP_COUNT) * CALLS_PER_CLIENT) as f64;
    let syncs_per_call = (total_syncs() - syncs_before) as f64 / call_count;
    let calls_per_second = call_count / started_at.elapsed().as_secs_f64();
    println!(
        "{group_count} groups: {syncs_per_call:.3} syncs a call, {calls_per_second:.0} calls a second"
    );
    syncs_per_call
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn groups_share_their_syncs_and_come_back_with_their_states() {
    let mut hosts = Hosts::start().await;
    hosts.start_groups(1..=GROUP_COUNT + 1).await;
    measure_syncs_per_call(&hosts, GROUP_COUNT + 1, 1).await;
    let syncs_per_call = measure_syncs_per_call(&hosts, 1, GROUP_COUNT).await;
    // Three nodes force each request to disk, so without sharing it would take three syncs. The
    // faster the disk, the fewer requests share one.
    assert!(syncs_per_call < 2.5, "{syncs_per_call} syncs a call");

    let has_snapshot = |group| {
        let entries = fs::read_dir(hosts.data_dir(1).join(format!("groups/{group}/snapshots")));
        entries.is_ok_and(|mut entries| entries.next().is_some())
    };
    until("every group has kept a snapshot", || (1..=GROUP_COUNT).all(has_snapshot)).await;
    for id in 1..=3 {
        hosts.stop(id).await;
    }
    for id in 1..=3 {
        hosts.start_host(id).await;
        let hosted_groups = hosts.hosts[&id].groups();
        assert_eq!(hosted_groups.len() as u32, GROUP_COUNT + 1);
        assert!(hosted_groups.iter().all(|hosted_group| {
            let is_raft = hosted_group.protocol.as_deref() == Some("raft");
            is_raft && hosted_group.state == GroupState::Stopped && hosted_group.founders.is_some()
        }));
    }
    // The last group is not started, but its records are retained.
    hosts.start_groups(1..=GROUP_COUNT).await;
    let client = hosts.client(Role::Client);
    for group in 1..=GROUP_COUNT {
        assert_eq!(add(&mut open_session(&client, group).await, 0).await, CALLS_PER_CLIENT);
    }
    let last_group = hosts.hosts[&1].groups().pop().unwrap();
    assert_eq!(
        (last_group.group, last_group.state),
        (GroupId(GROUP_COUNT + 1), GroupState::Stopped)
    );
    hosts.start_groups([GROUP_COUNT + 1]).await;
    let sum = add(&mut open_session(&client, GROUP_COUNT + 1).await, 0).await;
    assert_eq!(sum, u64::from(GROUP_COUNT) * CALLS_PER_CLIENT);
}
