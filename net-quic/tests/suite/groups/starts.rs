//! Races between starts, stops and removals on one host.
#![allow(unreachable_pub)]

use super::{disk::FaultyFiles, hosts::Sum};
use crate::cluster::until;
use consensus_core::{GroupId, NodeId, service::replicated_log::Limits};
use futures_util::FutureExt as _;
use net_quic::{
    Role,
    node::{Durability, Host, HostSettings, ReplicaNode, ReplicaSettings, StartError},
    testing::TestDir,
};
use raft::Raft;
use std::{fs, path::PathBuf, pin::pin, sync::Arc};

pub const NODE: NodeId = NodeId(1);
const GROUP: GroupId = GroupId(7);

/// A single host.
pub struct SingleHost {
    pub cluster: TestDir,
    pub files: FaultyFiles,
}

impl Drop for SingleHost {
    fn drop(&mut self) {
        // A failing test would otherwise hang on the blocked write.
        self.files.unblock_sync();
        self.files.set_full(false);
    }
}

impl SingleHost {
    pub fn new() -> Self {
        Self { cluster: TestDir::formatted_separately(1), files: FaultyFiles::default() }
    }

    pub fn data_dir(&self) -> PathBuf {
        self.cluster.data(NODE)
    }

    pub async fn start_host(&self) -> Host {
        self.start_host_with(Durability::fsync(self.data_dir())).await
    }

    pub async fn start_host_with(&self, durability: Durability) -> Host {
        let identity = self.cluster.authority().issue(Role::Node(NODE)).unwrap();
        let mut settings = HostSettings::new(self.cluster.id(), NODE, identity, [].into());
        settings.listen = Some(([127, 0, 0, 1], 0).into());
        settings.durability = durability;
        settings.files = Arc::new(self.files.clone());
        Host::start(settings).await.unwrap()
    }

    fn snapshot_dir(&self, group: GroupId) -> PathBuf {
        self.data_dir().join(format!("groups/{group}/snapshots"))
    }
}

async fn bootstrap(host: &Host, group: GroupId) -> Result<ReplicaNode<Raft>, StartError> {
    let settings = ReplicaSettings::new(group, [NODE]);
    let start_future = host.start_replica(settings, Limits::default(), Sum::default());
    start_future.await
}

/// Otherwise its `founding` file would be replaced, and its snapshots deleted, while the new
/// replica runs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_whose_removal_was_abandoned_does_not_start_before_it_finishes() {
    let single_host = SingleHost::new();
    let host = single_host.start_host().await;
    let replica = bootstrap(&host, GROUP).await.unwrap();
    replica.wait_until_ready().await.unwrap();
    replica.shutdown().await.unwrap();

    single_host.files.block_sync(GROUP.0);
    let disk_blocked = until("the disk is waited for", || single_host.files.is_sync_blocked());
    tokio::select! {
        removal_result = host.remove(GROUP) => panic!("{removal_result:?}"),
        () = disk_blocked => {}
    }
    let early_start_result = bootstrap(&host, GROUP).await;
    assert!(
        matches!(early_start_result, Err(StartError::Running { .. })),
        "{early_start_result:?}"
    );

    single_host.files.unblock_sync();
    until("the group is gone", || host.groups().is_empty()).await;
    let late_start_result = bootstrap(&host, GROUP).await;
    assert!(matches!(late_start_result, Err(StartError::Removed { .. })), "{late_start_result:?}");
    host.shutdown().await;
}

/// An operator has cleaned up, or copied the data directory without its subdirectories.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_replica_stays_removed_without_its_tombstone() {
    let single_host = SingleHost::new();
    let host = single_host.start_host().await;
    let replica = bootstrap(&host, GROUP).await.unwrap();
    replica.wait_until_ready().await.unwrap();
    replica.shutdown().await.unwrap();
    host.remove(GROUP).await.unwrap();
    host.shutdown().await;
    fs::remove_dir_all(single_host.data_dir().join("groups/7")).unwrap();

    let host = single_host.start_host().await;
    let start_joining = || {
        let settings = ReplicaSettings::<Raft>::joining(GROUP, [NodeId(2)]);
        host.start_replica(settings, Limits::default(), Sum::default())
    };
    for result in [bootstrap(&host, GROUP).await, start_joining().await] {
        let reason = result.unwrap_err().to_string();
        assert!(reason.contains("groups/7/founding is missing"), "{reason}");
    }
    // The remedy that the error names.
    host.remove(GROUP).await.unwrap();
    let bootstrap_result = bootstrap(&host, GROUP).await;
    assert!(matches!(bootstrap_result, Err(StartError::Removed { .. })), "{bootstrap_result:?}");
    start_joining().await.unwrap().shutdown().await.unwrap();
    host.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_was_shut_down_starts_again_immediately() {
    let single_host = SingleHost::new();
    let host = single_host.start_host().await;
    // Spawn a task, which may run before any other task learns that the replica has stopped.
    let restart_task = tokio::spawn(async move {
        for _ in 0..100 {
            let replica = bootstrap(&host, GROUP).await.unwrap();
            replica.shutdown().await.unwrap();
        }
        host.shutdown().await;
    });
    restart_task.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_aborts_starts_in_progress_and_rejects_later_ones() {
    let single_host = SingleHost::new();
    let host = single_host.start_host().await;
    single_host.files.block_sync(GROUP.0);
    let start_task = tokio::spawn({
        let host = host.clone();
        async move { bootstrap(&host, GROUP).await.map(drop) }
    });
    until("the disk is waited for", || single_host.files.is_sync_blocked()).await;

    let mut shutdown = pin!(host.clone().shutdown());
    assert!(shutdown.as_mut().now_or_never().is_none(), "it waits");
    let late_start_result = bootstrap(&host, GroupId(8)).await;
    assert!(
        matches!(late_start_result, Err(StartError::ShuttingDown { .. })),
        "{late_start_result:?}"
    );
    drop(host);
    single_host.files.unblock_sync();
    shutdown.await;
    let start_result = start_task.await.unwrap();
    assert!(matches!(start_result, Err(StartError::ShuttingDown { .. })), "{start_result:?}");
    // The log is no longer locked.
    single_host.start_host().await.shutdown().await;
}

/// A web server keeps clones in its state, and may start another host with new settings.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_has_shut_down_has_closed_its_log_although_a_clone_is_left() {
    let single_host = SingleHost::new();
    let host = single_host.start_host().await;
    let replica = bootstrap(&host, GROUP).await.unwrap();
    let host_clone = host.clone();
    host.shutdown().await;
    single_host.start_host().await.shutdown().await;

    assert_eq!(host_clone.syncs(), None);
    let removal_result = host_clone.remove(GROUP).await;
    assert!(matches!(removal_result, Err(StartError::ShuttingDown { .. })), "{removal_result:?}");
    drop(replica);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_that_a_removal_has_left_are_deleted_later() {
    let single_host = SingleHost::new();
    let host = single_host.start_host().await;
    let (other_group, snapshot_count) =
        (GroupId(8), |group| fs::read_dir(single_host.snapshot_dir(group)).unwrap().count());
    for group in [GROUP, other_group] {
        let replica = bootstrap(&host, group).await.unwrap();
        replica.wait_until_ready().await.unwrap();
        replica.shutdown().await.unwrap();
        fs::create_dir_all(single_host.snapshot_dir(group)).unwrap();
        fs::write(single_host.snapshot_dir(group).join("one.snapshot"), "").unwrap();
        single_host.files.fail_next_snapshot_removal();
        let removal_result = host.remove(group).await;
        assert!(matches!(removal_result, Err(StartError::Log(_))), "{removal_result:?}");
        assert_eq!(snapshot_count(group), 1);
    }
    // The next replica deletes the leftover snapshots.
    let settings = ReplicaSettings::<Raft>::joining(other_group, [NodeId(2)]);
    let joining_replica = host.start_replica(settings, Limits::default(), Sum::default());
    let joining_replica = joining_replica.await.unwrap();
    assert_eq!(snapshot_count(other_group), 0);

    // So does the next start of the host.
    joining_replica.shutdown().await.unwrap();
    host.shutdown().await;
    let host = single_host.start_host().await;
    assert_eq!(snapshot_count(GROUP), 0);
    let group_ids: Vec<_> = host.groups().iter().map(|hosted_group| hosted_group.group).collect();
    assert_eq!(group_ids, [other_group]);
    host.shutdown().await;
}
