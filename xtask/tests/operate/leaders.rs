//! Preferred leaders of real nodes.

use super::cluster::{Cluster, Load, PATIENCE, TestDir, inspect};
use net_quic::Client;
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// Longer than a preferred node has to keep up before it is made the leader.
const STEADY: Duration = Duration::from_secs(13);

/// Records each leader change that `node` learns of, until `ends` holds.
async fn leaders(
    operator: &Client,
    node: u16,
    mut ends: impl FnMut(&[u64], Duration) -> bool,
) -> Vec<u64> {
    let (mut seen, mut since) = (Vec::new(), Instant::now());
    // Each transfer from the same node waits twice as long as the one before.
    let until = Instant::now() + 2 * PATIENCE;
    loop {
        let status = inspect(operator, node).await;
        let leader = status.and_then(|status| status["leader"].as_u64());
        if let Some(leader) = leader.filter(|leader| seen.last() != Some(leader)) {
            seen.push(leader);
            since = Instant::now();
        }
        if ends(&seen, since.elapsed()) {
            return seen;
        }
        assert!(Instant::now() < until, "{seen:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Leads for so long that other nodes would have got their turn.
fn stays(leader: u64) -> impl FnMut(&[u64], Duration) -> bool {
    move |seen, since| seen.last() == Some(&leader) && since > STEADY
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_preferred_node_is_made_the_leader_once_and_stays_it() {
    let directory = TestDir::new("leaders");
    let mut cluster = Cluster::found(&directory, "raft");
    let load = Load::start(cluster.client("client"));
    load.more(50).await;
    let lead = ["members", "--config", "old/node-1.toml", "--lead", "3"];
    tokio::task::block_in_place(|| directory.ended(0, &lead));
    cluster.configure(&[
        ("preferred_leaders", "[2, 1]"),
        // Keep a busy machine from causing spurious elections.
        ("election_timeout", "\"2s\""),
    ]);
    let operator = cluster.client("operator");
    leaders(&operator, 1, |seen, _| seen.last() == Some(&3)).await;
    cluster.hang_up();
    assert_eq!(leaders(&operator, 1, stays(2)).await, [3, 2]);

    // It fails and comes back. Until it has caught up, another one leads.
    cluster.kill_node(2);
    let seen = leaders(&operator, 1, |seen, _| {
        seen.last().is_some_and(|leader| *leader != 2)
    })
    .await;
    load.more(200).await;
    cluster.start_node(2, Path::new(crate::program()));
    let back = leaders(&operator, 1, stays(2)).await;
    println!("{seen:?}, then {back:?}");
    assert_eq!(back.iter().filter(|leader| **leader == 2).count(), 1);
    load.end().await;
}

/// Otherwise its groups would always prefer the initial members.
#[test]
fn a_node_that_was_added_gets_its_share_of_the_groups() {
    let directory = TestDir::new("leaders-added");
    let mut cluster = Cluster::found_groups(&directory, 4);
    cluster.add_node(&directory, 4);
    let until = Instant::now() + 2 * PATIENCE;
    loop {
        let table = directory.ended(0, &["inspect", "--config", "old/node-1.toml"]);
        let mut rows = table.lines().map(str::trim);
        let row = rows.find(|row| row.starts_with("4 ")).unwrap();
        if row.contains("leads ") && !row.contains("leads 0") {
            return;
        }
        assert!(Instant::now() < until, "{table}");
        std::thread::sleep(Duration::from_millis(200));
    }
}
