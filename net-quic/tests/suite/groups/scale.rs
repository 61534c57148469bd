//! The cost of a group.
//! `HOSTED_GROUPS=1000 .ci/long net-quic groups::scale --nocapture` prints it.

use super::hosts::{Hosts, INITIAL_MEMBERS, Sum, add, open_session};
use crate::cluster::in_virtual_time;
use consensus_core::{GroupId, NodeId, service::replicated_log::Limits};
use futures_util::{
    StreamExt as _,
    future::{join_all, try_join_all},
};
use net_quic::{
    Counter, Role,
    node::{Host, ReplicaNode, ReplicaSettings, StartError},
    testing::until_quiet,
};
use raft::Raft;
use std::{
    env, fs,
    time::{Duration, Instant},
};

/// The memory of this process, in KiB.
fn resident_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    kib.expect("the kernel names it")
}

/// The CPU time of this process so far.
fn cpu_time() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    let fields = stat.rsplit(')').next().unwrap().split_whitespace();
    // Ticks of 10 ms, in user mode and in the kernel.
    let ticks = fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap());
    Duration::from_millis(10 * ticks.sum::<u64>())
}

async fn start_all(host: &Host, group_count: u32) -> Result<Vec<ReplicaNode<Raft>>, StartError> {
    let start = |group| {
        let settings = ReplicaSettings::<Raft>::new(GroupId(group), INITIAL_MEMBERS);
        host.start_replica(settings, Limits::default(), Sum::default())
    };
    try_join_all((1..=group_count).map(start)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn groups_that_start_together_all_serve() {
    let requested_group_count = env::var("HOSTED_GROUPS").ok();
    let group_count: u32 =
        requested_group_count.as_ref().map_or(30, |group_count| group_count.parse().unwrap());
    let hosts = Hosts::start().await;
    let (resident_kib_before, started_at) = (resident_kib(), Instant::now());
    let [host_1_start, host_2_start, host_3_start] =
        [1, 2, 3].map(|id| start_all(&hosts.hosts[&id], group_count));
    let replicas_by_host = tokio::try_join!(host_1_start, host_2_start, host_3_start).unwrap();
    let startup_time = started_at.elapsed();
    // Wait concurrently. Each wait queries its group, so sequential waits would wake them one by
    // one.
    let all_replicas =
        replicas_by_host.0.iter().chain(&replicas_by_host.1).chain(&replicas_by_host.2);
    let ready_results = join_all(all_replicas.map(|replica| replica.wait_until_ready())).await;
    assert!(ready_results.iter().all(Option::is_some));
    let time_to_ready = started_at.elapsed();
    // Other tests may have freed memory meanwhile.
    let kib_per_replica =
        resident_kib().saturating_sub(resident_kib_before) / u64::from(3 * group_count);
    println!(
        "{group_count} groups: started in {startup_time:?}, led in {time_to_ready:?}, {kib_per_replica} KiB a replica"
    );
    let client = hosts.client(Role::Client);
    let calls = (1..=group_count).map(|group| {
        let client = &client;
        async move { add(&mut open_session(client, group).await, 1).await }
    });
    let calls = futures_util::stream::iter(calls).buffer_unordered(50);
    assert!(calls.all(|sum| async move { sum == 1 }).await);
    println!("all have served after {:?}", started_at.elapsed());
    let leaders = replicas_by_host.0.iter().map(|replica| replica.progress().leadership.leader);
    let count_groups_led_by =
        |node| leaders.clone().filter(|leader| *leader == Some(NodeId(node))).count();
    println!("led by nodes 1, 2, 3: {:?}", [1, 2, 3].map(count_groups_led_by));
    if requested_group_count.is_some() {
        // The groups are quiescent by then.
        tokio::time::sleep(Duration::from_secs(5)).await;
        let (cpu_time_before, started_at) = (cpu_time(), Instant::now());
        tokio::time::sleep(Duration::from_secs(10)).await;
        let cores_per_node =
            (cpu_time() - cpu_time_before).div_duration_f64(started_at.elapsed()) / 3.0;
        println!("idle: {:.1} % of a core for each node", 100.0 * cores_per_node);
    }
}

/// Members of idle groups send nothing, and each pair of nodes only periodic liveness probes.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn idle_groups_quiesce_and_wake_on_request() {
    in_virtual_time(async {
        let mut hosts = Hosts::start().await;
        hosts.start_groups(1..=IDLE_GROUP_COUNT).await;
        let client = hosts.client(Role::Client);
        let mut sessions = Vec::new();
        for group in 1..=IDLE_GROUP_COUNT {
            sessions.push(open_session(&client, group).await);
            assert_eq!(add(&mut sessions[group as usize - 1], 1).await, 1);
        }
        let messages_sent = || {
            let hosts = hosts.hosts.values();
            let message_counts = hosts.map(|host| host.stats().count(Counter::SentControl));
            message_counts.sum::<u64>()
        };
        // An active group sends four messages per heartbeat interval, twenty times per second.
        until_quiet(u64::from(IDLE_GROUP_COUNT) * 10 - 1, messages_sent).await;
        for session in &mut sessions {
            assert_eq!(add(session, 1).await, 2);
        }
        // The next request wakes the followers, which then notice that their leaders are gone.
        hosts.stop(1).await;
        for session in &mut sessions {
            assert_eq!(add(session, 1).await, 3);
        }
    });
}

const IDLE_GROUP_COUNT: u32 = 20;
