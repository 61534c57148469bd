//! Preferred leaders of real nodes.

use super::cluster::{Cluster, Load, TIMEOUT, TestDir, inspect};
use net_quic::Client;
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// Longer than a preferred node has to keep up before it is made the leader.
const STABLE_PERIOD: Duration = Duration::from_secs(13);

/// Records each leader change that `node` learns of, until `is_done` holds.
async fn record_leader_changes(
    operator: &Client,
    node: u16,
    mut is_done: impl FnMut(&[u64], Duration) -> bool,
) -> Vec<u64> {
    let (mut leader_history, mut last_change_at) = (Vec::new(), Instant::now());
    // Each transfer from the same node waits twice as long as the one before.
    let deadline = Instant::now() + 2 * TIMEOUT;
    loop {
        let status = inspect(operator, node).await;
        let leader = status.and_then(|status| status["leader"].as_u64());
        if let Some(leader) = leader.filter(|leader| leader_history.last() != Some(leader)) {
            leader_history.push(leader);
            last_change_at = Instant::now();
        }
        if is_done(&leader_history, last_change_at.elapsed()) {
            return leader_history;
        }
        assert!(Instant::now() < deadline, "{leader_history:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A condition that holds once `leader` has led long enough for any pending transfer to have
/// happened.
fn remains_leader(leader: u64) -> impl FnMut(&[u64], Duration) -> bool {
    move |leader_history, stable_for| {
        leader_history.last() == Some(&leader) && stable_for > STABLE_PERIOD
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: waits for real timeouts"]
async fn preferred_node_becomes_leader_once_and_remains_leader() {
    let directory = TestDir::new("leaders");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let load = Load::start(cluster.client("client"));
    load.wait_for_writes(50).await;
    let lead_args = ["members", "--config", "old/node-1.toml", "--lead", "3"];
    tokio::task::block_in_place(|| directory.expect_exit(0, &lead_args));
    cluster.configure(&[
        ("preferred_leaders", "[2, 1]"),
        // Keep a busy machine from causing spurious elections.
        ("election_timeout", "\"2s\""),
    ]);
    let operator = cluster.client("operator");
    record_leader_changes(&operator, 1, |leader_history, _| leader_history.last() == Some(&3))
        .await;
    cluster.send_sighup();
    assert_eq!(record_leader_changes(&operator, 1, remains_leader(2)).await, [3, 2]);

    // The preferred node fails and restarts. Another node leads until it has caught up.
    cluster.kill_node(2);
    let leader_history = record_leader_changes(&operator, 1, |leader_history, _| {
        leader_history.last().is_some_and(|leader| *leader != 2)
    })
    .await;
    load.wait_for_writes(200).await;
    cluster.start_node(2, Path::new(crate::program()));
    let history_after_restart = record_leader_changes(&operator, 1, remains_leader(2)).await;
    println!("{leader_history:?}, then {history_after_restart:?}");
    assert_eq!(history_after_restart.iter().filter(|leader| **leader == 2).count(), 1);
    load.finish().await;
}

/// Otherwise its groups would always prefer the initial members.
#[test]
#[ignore = "long tier: waits for real timeouts"]
fn a_node_that_was_added_gets_its_share_of_the_groups() {
    let directory = TestDir::new("leaders-added");
    let mut cluster = Cluster::bootstrap_groups(&directory, 4);
    cluster.add_node(&directory, 4);
    let deadline = Instant::now() + 2 * TIMEOUT;
    loop {
        let table = directory.expect_exit(0, &["inspect", "--config", "old/node-1.toml"]);
        let mut rows = table.lines().map(str::trim);
        let row = rows.find(|row| row.starts_with("4 ")).unwrap();
        if row.contains("leads ") && !row.contains("leads 0") {
            return;
        }
        assert!(Instant::now() < deadline, "{table}");
        std::thread::sleep(Duration::from_millis(200));
    }
}
