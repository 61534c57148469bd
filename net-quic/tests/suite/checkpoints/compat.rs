//! The released recovery functions pass their source, state and cancellation flag on to
//! `create_cluster`.
#![allow(deprecated)]

use super::*;
use std::{io, sync::atomic::AtomicBool};
use tempfile::TempDir;

static CANCELLED: AtomicBool = AtomicBool::new(true);

fn assert_stopped(result: Result<ClusterDir, RecoveryError>) {
    let error = result.unwrap_err();
    assert!(matches!(error, RecoveryError::Stopped), "{error}");
}

fn create_old_cluster() -> (TempDir, ClusterDir) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = ClusterDir::open_or_create(&dir.path().join("old"), &free_addresses(1)).unwrap();
    (dir, cluster)
}

/// Starts the only host of `cluster`, and returns the result of a command in each group.
async fn increment_groups(cluster: &ClusterDir, states: &[Counter; 2]) -> [Bytes; 2] {
    let (host, _replicas) = start_host(cluster, states).await;
    let counts = [increment_group(cluster, 1).await, increment_group(cluster, 2).await];
    host.shutdown().await;
    counts
}

#[tokio::test(flavor = "multi_thread")]
async fn released_functions_restore_one_group() {
    let (cluster, _) = start_with_truncated_log::<Raft>().await;
    let backup_file = cluster.dir().data(NodeId(1)).with_extension("backup");
    let (operator, options) = (cluster.dir().operator().unwrap(), BackupOptions::default());
    let backup = operator.backup(&backup_file, &options).await.unwrap();

    let (new_dir, addresses) = (backup_file.with_extension("restored"), free_addresses(1));
    assert_stopped(recovery::restore_unless::<Raft>(&CANCELLED, &backup, &new_dir, &addresses));
    let new_cluster = recovery::restore::<Raft>(&backup, &new_dir, &addresses).unwrap();
    assert_eq!(start_and_increment::<Raft>(&new_cluster).await, 11);
}

#[tokio::test(flavor = "multi_thread")]
async fn released_functions_restore_many_groups() {
    let (dir, old_cluster) = create_old_cluster();
    let (host, _replicas) = start_host(&old_cluster, &Default::default()).await;
    for group in [1, 2, 2] {
        increment_group(&old_cluster, group).await;
    }
    let (operator, options) = (old_cluster.operator().unwrap(), BackupOptions::default());
    let backup_file = dir.path().join("backup");
    let backup = operator.backup_groups(&backup_file, &options).await.unwrap();
    host.shutdown().await;

    let (new_dir, addresses) = (dir.path().join("new"), free_addresses(1));
    assert_stopped(recovery::restore_groups_unless::<Raft>(
        &CANCELLED, &backup, &new_dir, &addresses,
    ));
    let new_cluster = recovery::restore_groups::<Raft>(&backup, &new_dir, &addresses).unwrap();
    assert_eq!(increment_groups(&new_cluster, &Default::default()).await, ["2", "3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn released_functions_recover_one_group() {
    let ((dir, old_cluster), mut state) = (create_old_cluster(), Counter::default());
    let node = old_cluster.start::<Raft, _>(NodeId(1), state.clone());
    let node = node.await.unwrap();
    write_commands(&old_cluster, 2).await;
    node.shutdown().await.unwrap();
    let survivor = Survivor::read::<Raft>(&old_cluster.data(NodeId(1))).unwrap();

    let (new_dir, addresses) = (dir.path().join("from-log"), free_addresses(1));
    assert_stopped(recovery::recover_unless::<Raft>(&CANCELLED, &survivor, &new_dir, &addresses));
    let new_cluster = recovery::recover::<Raft>(&survivor, &new_dir, &addresses).unwrap();
    assert_eq!(start_and_increment::<Raft>(&new_cluster).await, 3);

    // Only the state has this command.
    state.apply(survivor.last().next(), b"");
    let (new_dir, addresses) = (dir.path().join("from-state"), free_addresses(1));
    let new_cluster =
        recovery::recover_with_state::<Raft, _>(&survivor, state, &new_dir, &addresses).unwrap();
    assert_eq!(start_and_increment::<Raft>(&new_cluster).await, 4);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn released_functions_recover_many_groups() {
    let ((dir, old_cluster), states) = (create_old_cluster(), Default::default());
    assert_eq!(increment_groups(&old_cluster, &states).await, ["1", "1"]);
    let survivors = [HostSurvivor::read::<Raft>(&old_cluster.data(NodeId(1))).unwrap()];

    let (new_dir, addresses) = (dir.path().join("from-logs"), free_addresses(1));
    assert_stopped(recovery::recover_groups_unless::<Raft>(
        &CANCELLED, &survivors, &new_dir, &addresses,
    ));
    let new_cluster = recovery::recover_groups::<Raft>(&survivors, &new_dir, &addresses).unwrap();
    assert_eq!(increment_groups(&new_cluster, &Default::default()).await, ["2", "2"]);

    // Group 1 has lost a state that its log does not need. The state of group 2 is ahead of its log.
    let open_state = |survivor: &Survivor| {
        if survivor.group() == GroupId(1) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let mut state = states[1].deep_copy();
        state.apply(survivor.last().next(), b"");
        Ok(state)
    };
    let (new_dir, addresses) = (dir.path().join("from-states"), free_addresses(1));
    let new_cluster = recovery::recover_groups_with_state::<Raft, _>(
        &survivors, open_state, &new_dir, &addresses,
    )
    .unwrap();
    assert_eq!(increment_groups(&new_cluster, &Default::default()).await, ["2", "3"]);
}
