//! Every kind of cluster exports what the shipped alerts read, unless the manual names the exception.

#![allow(clippy::unwrap_used)]

use crate::support::{ANY_PORT, TIMEOUT, until};
use consensus_core::{
    NodeId,
    runtime::{ManageError, Runnable},
};
use consensus_node_core::replicated::{OverRaft, OverShards};
use net_quic::{
    membership::{Change, ChangeOptions, Obstacle},
    node::{self, RunningNode},
    testing::{TestDir, retry},
};
use std::{
    collections::BTreeSet,
    fs,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::LazyLock,
    time::Duration,
};

static RULES: LazyLock<String> = LazyLock::new(|| read_manual("alerts.yml"));
static MANUAL: LazyLock<String> = LazyLock::new(|| read_manual("alerts.md"));

/// Their metrics appear only on a host with several groups, or after a comparison of checksums. The
/// tests of `net-quic` check both.
const CONDITIONAL_METRICS: [&str; 3] =
    ["consensus_group_failed", "consensus_state_compared_index", "consensus_state_diverged"];

fn read_manual(name: &str) -> String {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/operating");
    fs::read_to_string(directory.join(name)).unwrap()
}

async fn start_cluster<A: Runnable>(
    directory: &TestDir,
    options: A::Options,
) -> Vec<RunningNode<A>> {
    let mut nodes = Vec::new();
    for id in [1, 2, 3].map(NodeId) {
        let mut settings = directory.settings::<A>(id).unwrap();
        settings.protocol = options.clone();
        nodes.push(node::start(settings).await.unwrap());
    }
    until("all are ready", || nodes.iter().all(|node| node.readiness().is_ok())).await;
    nodes
}

fn scrape(address: SocketAddr) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    page
}

/// The alerts for which `page` lacks a metric. A rule with `or` needs only one of its alternatives.
fn blind_alerts(page: &str) -> BTreeSet<&'static str> {
    let is_available = |word: &str| {
        let is_metric = word.starts_with("consensus_") || word.starts_with("process_");
        !is_metric
            || CONDITIONAL_METRICS.contains(&word)
            || [' ', '{'].iter().any(|next| page.contains(&format!("\n{word}{next}")))
    };
    let is_complete = |expression: &str| {
        expression.split(|c: char| !c.is_ascii_lowercase() && c != '_').all(is_available)
    };
    let blind_rules = RULES.split("- alert: ").skip(1).filter(|rule| {
        let (_, rule) = rule.split_once("expr:").unwrap();
        let (expression, _) = rule.split_once("labels:").unwrap();
        !expression.split(" or ").any(is_complete)
    });
    let names = blind_rules.map(|rule| rule.lines().next().unwrap());
    // Only Linux reports the memory.
    names.filter(|name| cfg!(target_os = "linux") || !name.contains("Memory")).collect()
}

/// The alerts that the manual says do not apply to `kind`.
fn exceptions(kind: &str) -> BTreeSet<&'static str> {
    let (_, table) = MANUAL.split_once("## Alerts that do not apply").unwrap();
    let rows = table.lines().filter_map(|row| row.strip_prefix("| `")?.split_once(" | "));
    let rows =
        rows.filter(|(_, kinds)| kinds.trim_end_matches(" |").split(", ").any(|k| k == kind));
    rows.flat_map(|(alerts, _)| alerts.split(", ")).map(|alert| alert.trim_matches('`')).collect()
}

/// Returns the page of node 1.
async fn check_alerts<A: Runnable>(kind: &str, options: A::Options) -> String {
    let directory = TestDir::new(3);
    let nodes = start_cluster::<A>(&directory, options).await;
    let address = nodes[0].monitor(ANY_PORT.into()).await.unwrap();
    retry(TIMEOUT, async || {
        let page = tokio::task::spawn_blocking(move || scrape(address)).await.unwrap();
        let blind_alerts = blind_alerts(&page);
        let has_state = page.contains("\nconsensus_state_bytes ");
        let is_right =
            has_state == (kind != "replicated coordinator") && blind_alerts == exceptions(kind);
        is_right.then_some(page).ok_or((kind, has_state, blind_alerts))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn the_alerts_work_for_each_algorithm() {
    // The server takes snapshots by default, but these options do not.
    let snapshot_bytes = 64 << 20;
    tokio::join!(
        check_alerts::<paxos::Paxos>("Paxos", Default::default()),
        check_alerts::<multipaxos::MultiPaxos>(
            "Multi-Paxos",
            multipaxos::Options { snapshot_bytes, ..Default::default() }
        ),
        check_alerts::<raft::Raft>("Raft", raft::Options { snapshot_bytes, ..Default::default() }),
        check_alerts::<twophase::TwoPhase>("2PC", Default::default()),
        check_alerts::<threephase::ThreePhase>("3PC", Default::default()),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn the_alerts_work_for_each_shard_and_for_a_replicated_coordinator() {
    let (shards, coordinator) = tokio::join!(
        check_alerts::<OverShards>("shards", Default::default()),
        check_alerts::<OverRaft>("replicated coordinator", Default::default()),
    );
    // A ready node knows a leader of each log, which has won an election and committed an entry.
    for (page, labels) in
        [(&shards, "{shard=\"1\"}"), (&shards, "{shard=\"2\"}"), (&coordinator, "")]
    {
        for name in ["epoch", "log_committed_index", "log_applied_index"] {
            let series = format!("consensus_{name}{labels} ");
            let value = page.lines().find_map(|line| line.strip_prefix(&series));
            assert!(value.is_some_and(|value| value != "0"), "{series}: {page}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_shard_names_the_node_because_of_which_it_rejects_a_removal() {
    let directory = TestDir::new(3);
    let mut nodes = start_cluster::<OverShards>(&directory, Default::default()).await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    // A leader that has just heard from node 3 would accept the removal, and lose its quorum.
    for _ in 0..2 {
        let node = nodes.remove(0);
        let settings = directory.settings::<OverShards>(node.id()).unwrap();
        node.shutdown().await.unwrap();
        nodes.push(node::start(settings).await.unwrap());
    }
    let operator = directory.operator().unwrap();
    let options = ChangeOptions::default().with_timeout(Duration::from_secs(1));
    retry(TIMEOUT, async || {
        let error = operator.ensure(&Change::Remove(NodeId(2)), &options).await.unwrap_err();
        let is_named =
            matches!(error.obstacle, Some(Obstacle::ShardAwaits { node: NodeId(3), .. }));
        (is_named && error.response == ManageError::Unknown).then_some(()).ok_or(error)
    })
    .await;
}
