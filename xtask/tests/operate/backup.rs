//! Backups under load, and restores into new clusters of different sizes.

use super::cluster::{
    Cluster, Load, TIMEOUT, TestDir, call, free_addresses, join_addresses, verify_keys,
};
use bytes::Bytes;
use consensus_core::{ClientId, contract::register::Version, kv};
use net_quic::{
    backup::Backup,
    recovery::{self, RecoveryError, RecoveryOptions, Source},
    testing::block_until,
};
use raft::Raft;
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    os::unix::fs::symlink,
    process::{Child, Command, Stdio},
    sync::atomic::Ordering::SeqCst,
};

const CLIENT_ID: ClientId = ClientId(77);

/// An operation whose result differs if it is executed twice, because the key then already has a
/// version.
fn non_idempotent_operation() -> Option<kv::Operation> {
    Some(kv::Operation::CompareAndSet {
        key: Bytes::from_static(b"once"),
        expected: Version(0),
        value: Bytes::from_static(b"done"),
    })
}

async fn check_backup_and_restore(algorithm: &str, other_algorithm: &str) {
    let directory = TestDir::new(&format!("backup-{algorithm}"));
    let mut old_cluster = Cluster::bootstrap(&directory, algorithm);
    let client = old_cluster.client("client");
    call(&client, CLIENT_ID, 0, None).await;
    let first_result = call(&client, CLIENT_ID, 1, non_idempotent_operation()).await;
    let load = Load::start(old_cluster.client("client"));
    load.wait_for_writes(200).await;
    let writes_before_backup = load.write_count.load(SeqCst);
    let backup = |file: &str| {
        let args = ["backup", file, "--config", "old/node-1.toml"];
        directory.expect_exit(0, &args)
    };
    let output = tokio::task::block_in_place(|| backup("state.backup"));
    assert!(output.contains("is valid"), "{output}");
    load.wait_for_writes(50).await;
    let total_writes = load.finish().await;
    // The cluster keeps serving, and a later backup succeeds too. It is written through a symlink
    // to another disk.
    let (link, other_disk_dir) = (directory.0.join("later.backup"), directory.0.join("disk"));
    fs::create_dir(&other_disk_dir).unwrap();
    symlink("disk/later.backup", &link).unwrap();
    tokio::task::block_in_place(|| backup("later.backup"));
    assert!(link.is_symlink());
    Backup::verify(&other_disk_dir.join("later.backup")).unwrap();
    old_cluster.kill_all();

    directory.expect_exit(0, &["backup", "--verify", "state.backup"]);
    let mut bytes = fs::read(directory.0.join("state.backup")).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(directory.0.join("rotten.backup"), bytes).unwrap();
    let output = directory.expect_exit(1, &["backup", "--verify", "rotten.backup"]);
    assert!(output.contains("rotten.backup is damaged at byte"), "{output}");
    let address_list = join_addresses(&free_addresses(1));
    let output =
        directory.expect_exit(2, &["restore", "rotten.backup", "rotten", "--at", &address_list]);
    assert!(output.contains("take an older backup") && !directory.0.join("rotten").exists());

    let (verified_backup, cancel_flag) =
        (Backup::verify(&directory.0.join("state.backup")), true.into());
    let destination = directory.0.join("stopped");
    let options = RecoveryOptions::default().with_cancellation(&cancel_flag);
    let restore_result = recovery::create_cluster::<Raft>(
        Source::Backup(&verified_backup.unwrap()),
        &destination,
        &free_addresses(1),
        options,
    );
    assert!(matches!(restore_result, Err(RecoveryError::Stopped)));
    assert_eq!(directory.count_with_prefix("stopped"), 0, "a copy of the data is left");

    let mut key_counts = Vec::new();
    for (node_count, target_algorithm) in
        [(1, algorithm), (3, algorithm), (5, algorithm), (3, other_algorithm)]
    {
        let (cluster_dir, addresses) =
            (format!("new-{node_count}-{target_algorithm}/"), free_addresses(node_count));
        let address_list = join_addresses(&addresses);
        let args = [
            "restore",
            "state.backup",
            &cluster_dir,
            "--at",
            &address_list,
            "--algorithm",
            target_algorithm,
        ];
        directory.expect_exit(0, &args);
        let new_cluster = Cluster::start(directory.0.join(&cluster_dir), addresses);
        let client = new_cluster.client("client");
        // The client sends the same call to the new cluster, as if it had not received the response.
        assert_eq!(
            call(&client, CLIENT_ID, 1, non_idempotent_operation()).await,
            first_result,
            "{cluster_dir}"
        );
        key_counts.push(verify_keys(&client, writes_before_backup).await);
        // The new cluster takes load like any other.
        let load = Load::start(new_cluster.client("client"));
        load.wait_for_writes(20).await;
        load.finish().await;
        let old_client = old_cluster.client("client");
        old_client.set_address(consensus_core::NodeId(1), new_cluster.addresses[0]);
        let response = old_client.inspect(consensus_core::NodeId(1), TIMEOUT);
        assert!(response.await.is_err(), "the old cluster speaks to the new one");
    }
    assert!(key_counts.iter().all(|count| *count == key_counts[0] && *count <= total_writes));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_backup_of_raft_is_restored_on_any_number_of_nodes_with_its_sessions() {
    check_backup_and_restore("raft", "multipaxos").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_backup_of_multipaxos_is_restored_on_any_number_of_nodes_with_its_sessions() {
    // The algorithm's name is accepted in its usual spelling.
    check_backup_and_restore("multipaxos", "Raft").await;
}

/// Starts a backup that would take minutes, and waits until some of it has arrived. `shell_prelude` is a
/// shell command to run first.
fn spawn_slow_backup(directory: &TestDir, shell_prelude: &str) -> Child {
    let backup_command = "exec \"$0\" backup state.backup --per-second 1 --config old/node-1.toml";
    let backup_process = Command::new("sh")
        .args(["-c", &format!("{shell_prelude}{backup_command}")])
        .arg(crate::program())
        .current_dir(&directory.0)
        .spawn()
        .unwrap();
    let partial_file = directory.0.join("state.backup.part");
    block_until("the backup has begun", || {
        fs::metadata(&partial_file).is_ok_and(|partial_file| partial_file.len() > 0)
    });
    backup_process
}

/// Whether a process ignores SIGHUP, whose bit is the lowest.
fn ignores_hangup(process: &Child) -> bool {
    let status = fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    u64::from_str_radix(mask.unwrap().trim(), 16).unwrap() & 1 == 1
}

/// The backup is interrupted by Ctrl-C, or by the loss of its terminal.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_interrupted_backup_leaves_no_copy_of_the_data() {
    let directory = TestDir::new("backup-interrupted");
    let cluster = Cluster::bootstrap(&directory, "raft");
    let config_args = ["--config", "old/node-1.toml"];
    directory.expect_exit(0, &[&["kv", "greeting", "hello"], &config_args[..]].concat());
    let interrupt_and_check = |mut backup_process: Child, signal: Signal| {
        kill_process(Pid::from_child(&backup_process), signal).unwrap();
        assert_eq!(backup_process.wait().unwrap().code(), Some(130));
        assert_eq!(directory.count_with_prefix("state.backup"), 0);
    };
    interrupt_and_check(spawn_slow_backup(&directory, ""), Signal::INT);
    let backup_process = spawn_slow_backup(&directory, "");
    // The tests themselves may run under `nohup`.
    let signal = match ignores_hangup(&backup_process) {
        true => Signal::TERM,
        false => Signal::HUP,
    };
    interrupt_and_check(backup_process, signal);
    // Ignore SIGHUP, as `nohup` does.
    let backup_process = spawn_slow_backup(&directory, "trap '' HUP; ");
    assert!(ignores_hangup(&backup_process), "it would end with its terminal");
    interrupt_and_check(backup_process, Signal::INT);
    drop(cluster);
}

/// Regression test: the backup waited for a leader, which such a group never has.
#[test]
fn a_backup_of_a_group_without_a_log_fails_with_the_reason() {
    let directory = TestDir::new("backup-paxos");
    let cluster = Cluster::bootstrap(&directory, "paxos");
    let backup_args = ["backup", "state.backup", "--config", "old/node-1.toml"];
    let output = directory.expect_exit(2, &backup_args);
    assert!(output.contains("keeps no state"), "{output}");
    assert_eq!(directory.count_with_prefix("state.backup"), 0);
    drop(cluster);
}

/// Regression test: the command waited ten minutes for the dead node, without any output.
#[test]
#[ignore = "long tier: waits for real timeouts"]
fn a_backup_moves_to_another_node_when_its_source_dies() {
    let directory = TestDir::new("backup-failover");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    // Three chunks of at most 1 MiB, so that the copy can be interrupted.
    let value = "x".repeat(110_000);
    for key in 0..20 {
        directory.expect_exit(0, &["kv", &key.to_string(), &value, "--config", "old/node-1.toml"]);
    }
    let command_line = "backup state.backup --per-second 1MiB --config old/node-1.toml";
    let backup_process = Command::new(crate::program())
        .args(command_line.split(' '))
        .current_dir(&directory.0)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let copied_bytes =
        || fs::metadata(directory.0.join("state.backup.part")).map(|part| part.len());
    block_until("the backup has begun", || {
        copied_bytes().is_ok_and(|bytes| bytes > 0) || directory.0.join("state.backup").exists()
    });
    let has_snapshot = |node: &u16| {
        let snapshots = fs::read_dir(cluster.dir.join(format!("data-{node}/snapshots")));
        snapshots.is_ok_and(|mut files| files.next().is_some())
    };
    let sources: Vec<_> = (1..=3).filter(has_snapshot).collect();
    let source = sources[0];
    cluster.kill_node(source);
    // On a stalled machine the kill may come too late, or after an earlier failover.
    let is_interrupted = sources.len() == 1 && copied_bytes().is_ok_and(|bytes| bytes <= 1 << 20);
    let output = backup_process.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{stderr}");
    Backup::verify(&directory.0.join("state.backup")).unwrap();
    let warning = format!("warning: node {source} failed, trying another node");
    if is_interrupted {
        assert!(stderr.contains(&warning), "{stderr}");
    }
}
