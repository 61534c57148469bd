//! Rolling upgrade: nodes of an earlier release are replaced one at a time while clients write.
//!
//! The tests build the last release from this repository's history, unless the variable
//! `RELEASED_XTASK` has the path of a binary. The last test always builds release 0.1.0.

pub(crate) mod commit;

use super::{
    cluster::{Cluster, Load, TIMEOUT, TestDir, free_addresses, verify_keys, wait_for_all_nodes},
    shards::{ACCOUNTS, payment, read},
};
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, Lsn, NodeId, Sequence, Time, Wire as _,
    check::{History, linearizable},
    kv,
    service::Answer,
    storage::{
        Completion, Disk as _, DiskFailure,
        wal::{self, Wal},
    },
};
use std::{
    env,
    fmt::Write as _,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

/// The commits of the releases.
const RELEASE_0_1_0: &str = "af6d793";
const RELEASE_0_1_4: &str = "4e41c6bd";
const RELEASE_0_1_5: &str = "1d42a8f1";

/// The binary of the release to upgrade from.
fn released_binary() -> &'static Path {
    static RELEASED_PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    RELEASED_PROGRAM.get_or_init(|| {
        let configured_value = env::var_os("RELEASED_XTASK").unwrap_or_else(|| "build".into());
        match configured_value.to_str() {
            Some("build" | "build-0.1.5") => build_release(RELEASE_0_1_5),
            Some("build-0.1.4") => build_release(RELEASE_0_1_4),
            Some("build-0.1.0") => build_release(RELEASE_0_1_0),
            _ => configured_value.into(),
        }
    })
}

/// Takes minutes the first time.
fn build_release(commit: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("released-{commit}"));
    let source = directory.join("source");
    fs::create_dir_all(&source).unwrap();
    let mut archive = Command::new("git");
    let archive = archive.args(["archive", commit]).stdout(Stdio::piped());
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut archive = archive.current_dir(repository).spawn().unwrap();
    let mut unpack = Command::new("tar");
    let unpack = unpack.arg("-x").arg("-C").arg(&source);
    let unpack_status = unpack.stdin(archive.stdout.take().unwrap()).status();
    assert!(unpack_status.unwrap().success() && archive.wait().unwrap().success());
    let mut cargo = Command::new(env!("CARGO"));
    let cargo = cargo.args(["build", "--locked", "--package", "xtask", "--target-dir"]);
    let build_status = cargo.arg(directory.join("target")).current_dir(&source).status();
    assert!(build_status.unwrap().success());
    directory.join("target/debug/xtask")
}

/// Bootstraps nodes with the old release, and returns their directory and addresses. Each
/// configuration begins with `config_line`.
fn prepare_old_cluster(
    directory: &TestDir,
    old_binary: &Path,
    algorithm: &str,
    config_line: &str,
    node_count: usize,
) -> (PathBuf, Vec<SocketAddr>) {
    let dir = directory.0.join("old");
    let run = |args: &[&str]| {
        let mut command = Command::new(old_binary);
        let output = command.args(args).current_dir(&directory.0).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
    };
    run(&["certs", "old", "--nodes", &node_count.to_string()]);
    let addresses = free_addresses(node_count);
    let mut peer_sections = String::new();
    for (node, address) in (1..).zip(&addresses) {
        let _ = write!(peer_sections, "[[peer]]\nnode = {node}\naddress = \"{address}\"\n");
    }
    for (node, address) in (1..).zip(&addresses) {
        // Small snapshots, so that both releases take and send some.
        let text = format!(
            "{config_line}\nalgorithm = \"{algorithm}\"\nnode = {node}\nlisten = \"{address}\"\ndata = \"data-{node}\"\n\
             snapshot_bytes = 4000\n[identity]\ncertificate = \"node-{node}.pem\"\nkey = \"node-{node}.key\"\n\
             authority = \"ca.pem\"\n{peer_sections}"
        );
        fs::write(dir.join(format!("node-{node}.toml")), text).unwrap();
        run(&["node", "--format", "--config", &format!("old/node-{node}.toml")]);
    }
    (dir, addresses)
}

/// Bootstraps and starts three nodes with the old release.
fn bootstrap(directory: &TestDir, old_binary: &Path, algorithm: &str) -> Cluster {
    bootstrap_with(directory, old_binary, algorithm, "")
}

fn bootstrap_with(
    directory: &TestDir,
    old_binary: &Path,
    algorithm: &str,
    config_line: &str,
) -> Cluster {
    let (dir, addresses) = prepare_old_cluster(directory, old_binary, algorithm, config_line, 3);
    let mut cluster = Cluster::stopped(dir, addresses);
    for node in 1..=3 {
        cluster.start_node(node, old_binary);
    }
    cluster
}

/// Waits until a node has everything that the others had at the time of the call.
async fn wait_for_catch_up(cluster: &Cluster, node: u16) {
    wait_for_catch_up_in(cluster, node, GroupId::default()).await;
}

async fn wait_for_catch_up_in(cluster: &Cluster, node: u16, group: GroupId) {
    let operator = cluster.client("operator").group(group);
    let applied_index_of = async |node: u16| {
        let text = operator.inspect(NodeId(node), Duration::from_secs(2)).await;
        let status: serde_json::Value = serde_json::from_str(&text.ok()?).unwrap();
        status["log"]["applied"].as_u64()
    };
    let deadline = Instant::now() + TIMEOUT;
    let mut target_index = None;
    loop {
        let peer_applied = applied_index_of(node % 3 + 1).await;
        target_index = target_index.or(peer_applied);
        if target_index.is_some() && applied_index_of(node).await >= target_index {
            return;
        }
        assert!(Instant::now() < deadline, "node {node} never catches up");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Upgrades one node.
async fn upgrade_node(cluster: &mut Cluster, node: u16, load: &Load) {
    cluster.stop_node(node);
    load.wait_for_writes(50).await;
    cluster.start_node(node, crate::program().as_ref());
    wait_for_catch_up(cluster, node).await;
    load.wait_for_writes(100).await;
}

async fn upgrade_under_load(algorithm: &str) {
    let old_binary = released_binary();
    let directory = TestDir::new(&format!("upgrade-{algorithm}"));
    let mut cluster = bootstrap(&directory, old_binary, algorithm);
    let load = Load::start(cluster.client("client"));
    load.wait_for_writes(200).await;
    upgrade_node(&mut cluster, 1, &load).await;
    // Only the upgraded node can take a backup, whichever node leads.
    let backup_args = ["backup", "first.backup", "--config", "old/node-1.toml"];
    tokio::task::block_in_place(|| directory.expect_exit(0, &backup_args));
    for node in 2..=3 {
        upgrade_node(&mut cluster, node, &load).await;
    }
    let write_count = load.finish().await;
    assert_eq!(verify_keys(&cluster.client("client"), write_count).await, write_count);
    println!("{algorithm}: {write_count} writes while every node was replaced, none failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn nodes_of_raft_are_upgraded_one_at_a_time_and_no_request_fails() {
    upgrade_under_load("raft").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn nodes_of_multipaxos_are_upgraded_one_at_a_time_and_no_request_fails() {
    upgrade_under_load("multipaxos").await;
}

/// Paxos nodes have no log to catch up with.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn nodes_of_paxos_are_upgraded_one_at_a_time_and_no_request_fails() {
    let old_binary = released_binary();
    let directory = TestDir::new("upgrade-paxos");
    let mut cluster = bootstrap(&directory, old_binary, "paxos");
    let load = Load::start(cluster.client("client"));
    load.wait_for_writes(200).await;
    for node in 1..=3 {
        cluster.stop_node(node);
        load.wait_for_writes(50).await;
        cluster.start_node(node, crate::program().as_ref());
        let is_connected = |status: &serde_json::Value| {
            let connected_peers = status["connected"].as_array();
            connected_peers.is_some_and(|connected_peers| connected_peers.len() == 2)
        };
        wait_for_all_nodes(&cluster, "connects to both others", is_connected).await;
        load.wait_for_writes(100).await;
    }
    let write_count = load.finish().await;
    assert_eq!(verify_keys(&cluster.client("client"), write_count).await, write_count);
}

/// The history of several clients, and the number of operations that each has completed.
#[derive(Default)]
struct HistoryRecorder {
    history: Mutex<History>,
    completed_counts: [AtomicU64; 3],
}

impl HistoryRecorder {
    /// Writes a key of its own repeatedly, and in between writes and reads those of all clients.
    async fn run_client(self: Arc<Self>, client: net_quic::Client, id: u16, started_at: Instant) {
        let now = || Time::ZERO + started_at.elapsed();
        for sequence in 1..u64::MAX {
            let owner = if sequence % 8 < 6 { u64::from(id) } else { 1 + sequence % 3 };
            let (key, value) = (owner.to_string().into(), format!("{id}/{sequence}").into());
            let operation = match sequence % 8 {
                7 => kv::Operation::Get { key },
                _ => kv::Operation::Put { key, value },
            };
            let body = kv::encode(&operation);
            let pending_operation =
                self.history.lock().unwrap().invoke(id.into(), now(), operation);
            match client.call(ClientId(id.into()), Sequence(sequence), body, TIMEOUT).await {
                Ok(Answer::Done(result)) => {
                    let outcome = kv::Outcome::decode(result).unwrap();
                    self.history.lock().unwrap().answer(pending_operation, now(), outcome);
                    self.completed_counts[usize::from(id) - 1].fetch_add(1, SeqCst);
                }
                Ok(Answer::Refused(_)) => self.history.lock().unwrap().refuse(pending_operation),
                Ok(Answer::Unknown) | Err(_) => {}
            }
        }
    }

    async fn wait_for_progress(&self) {
        let deadline = Instant::now() + TIMEOUT;
        for completed_count in &self.completed_counts {
            let target_count = completed_count.load(SeqCst) + 30;
            while completed_count.load(SeqCst) < target_count {
                assert!(Instant::now() < deadline, "a client makes no progress");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

/// The earlier release drops messages with round 0, and does not open a log that contains it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn sticky_paxos_takes_effect_with_the_last_upgraded_node_and_stays_linearizable() {
    let old_binary = released_binary();
    let directory = TestDir::new("upgrade-sticky");
    let mut cluster = bootstrap(&directory, old_binary, "paxos");
    let (recorder, started_at) = (Arc::new(HistoryRecorder::default()), Instant::now());
    let clients = [1, 2, 3].map(|node| {
        let client = cluster.client("client").near(NodeId(node));
        tokio::spawn(Arc::clone(&recorder).run_client(client, node, started_at))
    });
    let has_round_0 = |node: u16| {
        let data_dir = directory.0.join(format!("old/data-{node}"));
        let (identity, _) = wal::whose(&data_dir).unwrap();
        let opened_wal =
            Wal::open(&data_dir, identity, wal::Options::default(), NoopObserver).unwrap();
        opened_wal.records.iter().any(|record| {
            let record = paxos::Record::decode(record.bytes.clone());
            matches!(record, Ok(paxos::Record::Accepted { ballot, .. }) if ballot.round == 0)
        })
    };
    let is_connected = |status: &serde_json::Value| {
        status["connected"].as_array().is_some_and(|peers| peers.len() == 2)
    };
    recorder.wait_for_progress().await;
    // Node 1 restarts a second time, to show its log while node 3 still runs the old release.
    for node in [1, 2, 1, 3] {
        cluster.stop_node(node);
        assert!(!has_round_0(node), "node {node}");
        let config = fs::read_to_string(cluster.config_path(node)).unwrap();
        let option_line = "options = { sticky = \"on\" }\n";
        fs::write(
            cluster.config_path(node),
            [option_line, config.trim_start_matches(option_line)].concat(),
        )
        .unwrap();
        recorder.wait_for_progress().await;
        cluster.start_node(node, crate::program().as_ref());
        wait_for_all_nodes(&cluster, "connects to both others", is_connected).await;
        recorder.wait_for_progress().await;
    }
    // A probe that was lost with a connection is repeated within 256 proposals.
    for _ in 0..4 {
        recorder.wait_for_progress().await;
    }
    for client in clients {
        client.abort();
        assert!(client.await.unwrap_err().is_cancelled());
    }
    cluster.stop_node(1);
    assert!(has_round_0(1));
    let history = recorder.history.lock().unwrap().clone().finish();
    linearizable::check(&history).unwrap();
    linearizable::check_versions(&history).unwrap();
}

/// The lower ID dials. With node 2 first, each release dials the other.
const UPGRADE_ORDER: [u16; 3] = [2, 1, 3];

async fn upgrade_groups_under_load(algorithm: &str) {
    const GROUP_COUNT: u32 = 24;
    let old_binary = released_binary();
    let directory = TestDir::new(&format!("upgrade-groups-{algorithm}"));
    let mut cluster =
        bootstrap_with(&directory, old_binary, algorithm, &format!("groups = {GROUP_COUNT}"));
    let groups = || (1..=GROUP_COUNT).map(GroupId);
    // A node rejects requests for a group that it has not started yet.
    for (node, group) in (1..=3).flat_map(|node| groups().map(move |group| (node, group))) {
        wait_for_catch_up_in(&cluster, node, group).await;
    }
    // The other groups are idle during the upgrade, and must work afterwards.
    let client = cluster.client("client");
    let busy_groups = || groups().step_by(4);
    let loads: Vec<_> = busy_groups().map(|group| Load::start(client.group(group))).collect();
    let await_writes = async |write_count| {
        for load in &loads {
            load.wait_for_writes(write_count).await;
        }
    };
    await_writes(50).await;
    for node in UPGRADE_ORDER {
        cluster.stop_node(node);
        await_writes(10).await;
        cluster.start_node(node, crate::program().as_ref());
        for group in groups() {
            wait_for_catch_up_in(&cluster, node, group).await;
        }
        await_writes(20).await;
    }
    // All loads end first: otherwise the later groups grow while the earlier ones are read.
    let mut write_counts = Vec::new();
    for load in loads {
        write_counts.push(load.finish().await);
    }
    let total_writes: u64 = write_counts.iter().sum();
    for (group, write_count) in busy_groups().zip(write_counts) {
        assert_eq!(verify_keys(&client.group(group), write_count).await, write_count);
    }
    for group in groups() {
        let load = Load::with_key_prefix(client.group(group), "after");
        load.wait_for_writes(1).await;
        load.finish().await;
    }
    println!(
        "{algorithm}, {GROUP_COUNT} groups: {total_writes} writes while every node was replaced, none failed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn hosts_of_raft_groups_are_upgraded_one_at_a_time_and_no_request_fails() {
    upgrade_groups_under_load("raft").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn hosts_of_multipaxos_groups_are_upgraded_one_at_a_time_and_no_request_fails() {
    upgrade_groups_under_load("multipaxos").await;
}

/// Every transaction adds one to each account, so a lost, repeated or partial one shows in the end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn nodes_with_shards_are_upgraded_one_at_a_time_and_no_request_fails() {
    let old_binary = released_binary();
    let directory = TestDir::new("upgrade-shards");
    let mut cluster = bootstrap_with(&directory, old_binary, "twophase", "shards = 4");
    let load = Load::with_requests(cluster.client("client"), |_| kv::encode(&payment()));
    load.wait_for_writes(20).await;
    for node in UPGRADE_ORDER {
        cluster.stop_node(node);
        load.wait_for_writes(5).await;
        cluster.start_node(node, crate::program().as_ref());
        wait_for_all_nodes(&cluster, "knows all leaders", |status| !status["leader"].is_null())
            .await;
        load.wait_for_writes(10).await;
    }
    let write_count = load.finish().await;
    let items = read(&cluster.client("client"), ACCOUNTS.map(Bytes::from).into()).await;
    let balances: Vec<_> = items.into_iter().map(|item| item.value).collect();
    assert_eq!(balances, vec![Some(Bytes::from(write_count.to_string())); ACCOUNTS.len()]);
    println!("shards: {write_count} transactions while every node was replaced, none failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn a_blank_node_bootstraps_with_nodes_of_the_earlier_release() {
    let old_binary = released_binary();
    let directory = TestDir::new("upgrade-bootstrap");
    let (dir, addresses) = prepare_old_cluster(&directory, old_binary, "raft", "", 3);
    let mut cluster = Cluster::stopped(dir, addresses);
    for (node, program) in [(1, old_binary), (2, crate::program().as_ref()), (3, old_binary)] {
        cluster.start_node(node, program);
    }
    let load = Load::start(cluster.client("client"));
    load.wait_for_writes(20).await;
    wait_for_catch_up(&cluster, 2).await;
    // Every further write needs the new node.
    cluster.stop_node(3);
    load.wait_for_writes(20).await;
    load.finish().await;
}

/// The new release fails on one node, which is rolled back to the old release with an empty disk. A
/// later upgrade succeeds.
async fn roll_back_under_load(algorithm: &str) {
    let old_binary = released_binary();
    let directory = TestDir::new(&format!("downgrade-{algorithm}"));
    let mut cluster = bootstrap(&directory, old_binary, algorithm);
    let load = Load::start(cluster.client("client"));
    load.wait_for_writes(200).await;
    // In the second rollback, an upgraded node must accept the old release on a new disk.
    for node in 1..=2 {
        upgrade_node(&mut cluster, node, &load).await;
        cluster.stop_node(node);
        cluster.rejoin_with(node, old_binary);
        cluster.wait_for_log(node, "this node votes again");
        load.wait_for_writes(100).await;
        upgrade_node(&mut cluster, node, &load).await;
    }
    upgrade_node(&mut cluster, 3, &load).await;
    let write_count = load.finish().await;
    assert_eq!(verify_keys(&cluster.client("client"), write_count).await, write_count);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn upgraded_raft_node_is_rolled_back_with_an_empty_disk() {
    roll_back_under_load("raft").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn upgraded_multipaxos_node_is_rolled_back_with_an_empty_disk() {
    roll_back_under_load("multipaxos").await;
}

struct NoopObserver;

impl Completion for NoopObserver {
    fn durable(&self, _: GroupId, _: Lsn) {}
    fn failed(&self, _: DiskFailure) {}
    fn full(&self, _: bool) {}
}

/// The first release would report transactions that it does not find in the database as committed.
#[test]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
fn the_first_release_rejects_the_upgraded_directory_of_a_participant_with_a_database() {
    let old_binary = &build_release(RELEASE_0_1_0);
    let directory = TestDir::new("downgrade-participant");
    let (dir, _) = prepare_old_cluster(&directory, old_binary, "twophase", "", 3);
    let data_dir = dir.join("data-2");
    let (identity, _) = wal::whose(&data_dir).unwrap();
    // The runtime does the same for such a participant.
    let mut opened_wal =
        Wal::open(&data_dir, identity, wal::Options::default(), NoopObserver).unwrap();
    opened_wal.wal.forbid_downgrade();
    drop(opened_wal);
    // Use a timeout, because a node that wrongly starts would never exit.
    let mut command = Command::new("timeout");
    let command = command.arg("60").arg(old_binary);
    let command = command.args(["node", "--config", "old/node-2.toml"]);
    let output = command.current_dir(&directory.0).output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("identity has format version 2"), "{stderr}");
}
