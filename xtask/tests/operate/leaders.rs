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
async fn leaders(
    operator: &Client,
    node: u16,
    mut is_done: impl FnMut(&[u64], Duration) -> bool,
) -> Vec<u64> {
    let (mut leader_history, mut since) = (Vec::new(), Instant::now());
    // Each transfer from the same node waits twice as long as the one before.
    let until = Instant::now() + 2 * TIMEOUT;
    loop {
        let status = inspect(operator, node).await;
        let leader = status.and_then(|status| status["leader"].as_u64());
        if let Some(leader) = leader.filter(|leader| leader_history.last() != Some(leader)) {
            leader_history.push(leader);
            since = Instant::now();
        }
        if is_done(&leader_history, since.elapsed()) {
            return leader_history;
        }
        assert!(Instant::now() < until, "{leader_history:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A condition that holds once `leader` has led long enough for any pending transfer to have
/// happened.
fn remains_leader(leader: u64) -> impl FnMut(&[u64], Duration) -> bool {
    move |leader_history, since| leader_history.last() == Some(&leader) && since > STABLE_PERIOD
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_preferred_node_is_made_the_leader_once_and_stays_it() {
    let directory = TestDir::new("leaders");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let load = Load::start(cluster.client("client"));
    load.wait_for_writes(50).await;
    let lead = ["members", "--config", "old/node-1.toml", "--lead", "3"];
    tokio::task::block_in_place(|| directory.expect_exit(0, &lead));
    cluster.configure(&[
        ("preferred_leaders", "[2, 1]"),
        // Keep a busy machine from causing spurious elections.
        ("election_timeout", "\"2s\""),
    ]);
    let operator = cluster.client("operator");
    leaders(&operator, 1, |leader_history, _| {
        leader_history.last() == Some(&3)
    })
    .await;
    cluster.hang_up();
    assert_eq!(leaders(&operator, 1, remains_leader(2)).await, [3, 2]);

    // The preferred node fails and restarts. Another node leads until it has caught up.
    cluster.kill_node(2);
    let leader_history = leaders(&operator, 1, |leader_history, _| {
        leader_history.last().is_some_and(|leader| *leader != 2)
    })
    .await;
    load.wait_for_writes(200).await;
    cluster.start_node(2, Path::new(crate::program()));
    let after_return = leaders(&operator, 1, remains_leader(2)).await;
    println!("{leader_history:?}, then {after_return:?}");
    assert_eq!(
        after_return.iter().filter(|leader| **leader == 2).count(),
        1
    );
    load.end().await;
}

/// Otherwise its groups would always prefer the initial members.
#[test]
fn a_node_that_was_added_gets_its_share_of_the_groups() {
    let directory = TestDir::new("leaders-added");
    let mut cluster = Cluster::bootstrap_groups(&directory, 4);
    cluster.add_node(&directory, 4);
    let until = Instant::now() + 2 * TIMEOUT;
    loop {
        let table = directory.expect_exit(0, &["inspect", "--config", "old/node-1.toml"]);
        let mut rows = table.lines().map(str::trim);
        let row = rows.find(|row| row.starts_with("4 ")).unwrap();
        if row.contains("leads ") && !row.contains("leads 0") {
            return;
        }
        assert!(Instant::now() < until, "{table}");
        std::thread::sleep(Duration::from_millis(200));
    }
}
