//! Metrics, readiness and liveness of real nodes.

use super::cluster::{Cluster, Load, TIMEOUT, TestDir, free_addresses, join_addresses};
use bench::app::bank;
use bytes::Bytes;
use consensus_core::{ClientId, Sequence, Wire as _, bank::Outcome, service::Answer};
use net_quic::testing::block_retrying;
use std::{
    fs,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::Path,
    time::{Duration, Instant},
};

/// Returns status and body.
fn http_request(address: SocketAddr, request: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(address).ok()?;
    write!(stream, "{request} HTTP/1.1\r\nHost: node\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let status = response.split(' ').nth(1)?.parse().ok()?;
    let (_, body) = response.split_once("\r\n\r\n")?;
    Some((status, body.to_owned()))
}

/// Retries until the response has this status.
fn wait_for_status(address: SocketAddr, request: &str, status: u16) -> String {
    block_retrying(TIMEOUT, || match http_request(address, request) {
        Some((actual_status, body)) if actual_status == status => Ok(body),
        response => Err((request, response)),
    })
}

/// Adds a `monitor` address and `extra_settings` to the files of nodes 1 to 3 of a stopped cluster.
fn enable_monitoring(dir: &Path, extra_settings: &str) -> [SocketAddr; 3] {
    let monitor_addresses: [SocketAddr; 3] = free_addresses(3).try_into().unwrap();
    for (node, address) in (1..).zip(monitor_addresses) {
        let file = dir.join(format!("node-{node}.toml"));
        let config = fs::read_to_string(&file).unwrap();
        fs::write(&file, format!("monitor = \"{address}\"\n{extra_settings}{config}")).unwrap();
    }
    monitor_addresses
}

/// The sum of one metric over all pages.
fn sum_metric(pages: &[String], name: &str) -> f64 {
    let lines = pages.iter().flat_map(|page| page.lines());
    let values = lines.filter_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
    values.sum::<f64>()
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn metrics_and_leadership_transfers_are_per_group() {
    let directory = TestDir::new("monitored-groups");
    let node_addresses = free_addresses(3);
    directory.expect_exit(
        0,
        &["found", "old", "--at", &join_addresses(&node_addresses), "--algorithm", "raft"],
    );
    let monitor_addresses = enable_monitoring(&directory.0.join("old"), "groups = 4\n");
    let _cluster = Cluster::start(directory.0.join("old"), node_addresses);
    let pages = monitor_addresses.map(|address| {
        wait_for_status(address, "GET /readyz", 200);
        wait_for_status(address, "GET /metrics", 200)
    });
    for group in 1..=4 {
        let name = format!("consensus_leader_known{{group=\"{group}\"}} ");
        assert_eq!(sum_metric(&pages, &name), 3.0, "group {group}");
    }
    // Node-wide metrics appear only once.
    for name in ["consensus_starts ", "consensus_disk_syncs_total "] {
        for page in &pages {
            assert_eq!(page.matches(&format!("\n{name}")).count(), 1, "{name}");
        }
    }
    let lead_args = ["members", "--config", "old/node-1.toml", "--lead", "3"];
    let output = directory.expect_exit(2, &lead_args);
    assert!(output.contains("--group"), "{output}");
    let group_2_args = [&lead_args[..], &["--group", "2"]].concat();
    let output = directory.expect_exit(0, &group_2_args);
    assert!(output.contains("node 3 leads"), "{output}");
    let unknown_group_args = [&lead_args[..], &["--group", "9"]].concat();
    assert!(directory.expect_exit(2, &unknown_group_args).contains("groups 1 to 4"));
}

/// Nothing can be written, so an alert must fire.
#[test]
fn a_node_without_the_leaders_of_its_shards_is_not_ready() {
    let directory = TestDir::new("monitored-shards");
    let node_addresses = free_addresses(3);
    let bootstrap_args = ["found", "old", "--algorithm", "twophase", "--at"];
    directory.expect_exit(0, &[&bootstrap_args[..], &[&join_addresses(&node_addresses)]].concat());
    let dir = directory.0.join("old");
    let monitor_addresses = enable_monitoring(&dir, "shards = 2\n");
    let mut cluster = Cluster::stopped(dir, node_addresses);
    let program = Path::new(crate::program());
    cluster.start_node(1, program);
    wait_for_status(monitor_addresses[0], "GET /livez", 200);
    assert!(wait_for_status(monitor_addresses[0], "GET /readyz", 503).contains("no leader"));
    let page = wait_for_status(monitor_addresses[0], "GET /metrics", 200);
    assert!(page.contains("\nconsensus_leader_known 0\n"), "{page}");
    cluster.start_node(2, program);
    wait_for_status(monitor_addresses[0], "GET /readyz", 200);
}

/// Regression test: these nodes were always ready, because they elect no leader.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_node_without_elections_is_ready_only_while_it_reaches_the_nodes_that_it_needs() {
    for (algorithm, reason) in [
        ("paxos", "a quorum: no connection to nodes 1, 3"),
        ("twophase", "the coordinator: no connection to node 1"),
        ("threephase", "the coordinator: no connection to node 1"),
    ] {
        let directory = TestDir::new(&format!("monitored-{algorithm}"));
        let node_addresses = free_addresses(3);
        let address_list = join_addresses(&node_addresses);
        directory
            .expect_exit(0, &["found", "old", "--algorithm", algorithm, "--at", &address_list]);
        let dir = directory.0.join("old");
        let [monitor_1, monitor_2, _] = enable_monitoring(&dir, "");
        let mut cluster = Cluster::stopped(dir, node_addresses);
        let program = Path::new(crate::program());
        cluster.start_node(1, program);
        assert!(wait_for_status(monitor_1, "GET /readyz", 503).contains("cannot reach"));
        // Node 3 never runs.
        cluster.start_node(2, program);
        wait_for_status(monitor_1, "GET /readyz", 200);
        wait_for_status(monitor_2, "GET /readyz", 200);
        cluster.stop_node(1);
        let body = wait_for_status(monitor_2, "GET /readyz", 503);
        assert_eq!(body, format!("cannot reach {reason}\n"));
    }
}

/// No transaction can begin, so an alert must fire. Nodes without a replica of the coordinator know
/// no leader, and decide from their connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn no_node_shows_a_leader_when_the_coordinator_has_lost_its_majority() {
    const POLL_INTERVAL: Duration = Duration::from_millis(20);
    let directory = TestDir::new("monitored-coordinator");
    let node_addresses = free_addresses(5);
    let bootstrap_args = ["found", "old", "--algorithm", "twophase", "--at"];
    directory.expect_exit(0, &[&bootstrap_args[..], &[&join_addresses(&node_addresses)]].concat());
    let dir = directory.0.join("old");
    let coordinator_setting = "coordinator = \"replicated\"\n";
    let monitor_addresses = enable_monitoring(&dir, coordinator_setting);
    for node in [4, 5] {
        let file = dir.join(format!("node-{node}.toml"));
        let config = fs::read_to_string(&file).unwrap();
        fs::write(&file, format!("{coordinator_setting}{config}")).unwrap();
    }
    let mut cluster = Cluster::start(dir, node_addresses);

    // Nodes 1 and 2 take part in a transaction, and thereby learn of a coordinator.
    let client = cluster.client("client");
    let request = bank::body(&bank::transfer(2, 0, 1, Bytes::new()));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let timeout = TIMEOUT / 30;
        let call = client.call(ClientId(1), Sequence(1), request.clone(), timeout);
        let response = call.await;
        if let Ok(Answer::Done(encoded)) = &response
            && let Ok(Outcome::Committed { .. }) = Outcome::decode(encoded.clone())
        {
            break;
        }
        assert!(Instant::now() < deadline, "{response:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    cluster.kill_node(4);
    cluster.kill_node(5);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let pages = [0, 1, 2].map(|node_index: usize| {
            wait_for_status(monitor_addresses[node_index], "GET /metrics", 200)
        });
        // The alert takes the maximum of this metric, so at least one node must export it.
        if sum_metric(&pages, "consensus_leader_known ") == 0.0 {
            let page = &pages[2];
            assert!(page.contains("\nconsensus_leader_known 0\n"), "{page}");
            break;
        }
        assert!(Instant::now() < deadline, "a node still shows a leader");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let body = wait_for_status(monitor_addresses[0], "GET /readyz", 503);
    assert!(body.contains("a majority of the replicas"), "{body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn nodes_report_their_health() {
    let directory = TestDir::new("monitor");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    cluster.kill_all();
    let monitor_addresses = enable_monitoring(&cluster.dir, "");
    let program = Path::new(crate::program());
    cluster.start_node(1, program);
    // A single node is alive, but not ready for requests.
    wait_for_status(monitor_addresses[0], "GET /livez", 200);
    assert!(wait_for_status(monitor_addresses[0], "GET /readyz", 503).contains("no leader"));
    cluster.start_node(2, program);
    cluster.start_node(3, program);
    // Two nodes can serve the whole load before the third has heard of the leader.
    for address in monitor_addresses {
        wait_for_status(address, "GET /readyz", 200);
    }
    let load = Load::start(cluster.client("client"));
    load.wait_for_writes(50).await;
    let write_count = load.finish().await;

    let pages = monitor_addresses.map(|address| wait_for_status(address, "GET /metrics", 200));
    let metric_sum = |name: &str| sum_metric(&pages, name);
    assert_eq!(metric_sum("consensus_is_leader "), 1.0);
    assert_eq!(metric_sum("consensus_leader_known "), 3.0);
    assert!(metric_sum("consensus_call_duration_seconds_count ") >= write_count as f64);
    assert!(metric_sum("consensus_disk_syncs_total ") > 0.0);
    assert_eq!(metric_sum("consensus_peer_connected{peer=\"1\"} "), 2.0);
    assert_eq!(wait_for_status(monitor_addresses[0], "POST /metrics", 405), "GET only\n");
    assert!(wait_for_status(monitor_addresses[0], "GET /", 404).contains("/metrics"));

    let table = directory.expect_exit(0, &["inspect", "--config", "old/node-2.toml"]);
    assert_eq!(table.matches("leader").count(), 1, "{table}");
    assert_eq!(table.matches("follower").count(), 2, "{table}");
    cluster.stop_node(3);
    let output = directory.expect_exit(1, &["inspect", "--config", "old/node-2.toml", "--json"]);
    assert!(output.contains("problem: node 3"), "{output}");
}
