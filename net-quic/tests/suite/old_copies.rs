//! Old copies and clones of a data directory. The whole-node simulator covers the other algorithms.
#![allow(clippy::unwrap_used)]

use crate::{
    cluster::{PATIENCE, in_virtual_time, until},
    groups::hosts::{Sum, add},
};
use consensus_core::{
    NodeId, runtime::NodeError, service::replicated_log::Limits, storage::DiskFailure,
};
use net_quic::{
    node::{self, Durability, ReplicaNode, Settings, StartError},
    testing::TestDir,
};
use raft::Raft;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// Three running nodes. The tests copy the directory of node 3.
struct Nodes {
    running: BTreeMap<u16, ReplicaNode<Raft>>,
    dir: TestDir,
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy_directory(&entry.path(), &to),
            false => drop(fs::copy(entry.path(), to).unwrap()),
        }
    }
}

impl Nodes {
    async fn new() -> Self {
        let (running, dir) = (BTreeMap::new(), TestDir::new(3));
        let mut nodes = Self { running, dir };
        for id in 1..=3 {
            nodes.start(id).await;
        }
        nodes.write().await;
        nodes
    }

    async fn start_with(
        &self,
        id: u16,
        change: impl FnOnce(&mut Settings<Raft>),
    ) -> Result<ReplicaNode<Raft>, StartError> {
        let mut settings = self.dir.settings(NodeId(id)).unwrap();
        change(&mut settings);
        self.dir
            .start_with(settings, Limits::default(), Sum::default())
            .await
    }

    async fn start(&mut self, id: u16) {
        let node = self.start_with(id, |_| {}).await;
        self.running.insert(id, node.unwrap());
    }

    /// Starts node 3 on `copy`, at another address.
    async fn start_copy(&self, copy: &Path) -> Result<ReplicaNode<Raft>, StartError> {
        self.start_with(3, |settings| {
            settings.durability = Durability::fsync(copy);
            settings.listen = Some(([127, 0, 0, 1], 0).into());
        })
        .await
    }

    async fn stop(&mut self, id: u16) {
        self.running.remove(&id).unwrap().shutdown().await.unwrap();
    }

    /// Commits a command, and waits until all running nodes have applied it.
    async fn write(&self) {
        let client = self.dir.client().unwrap();
        add(&mut client.session(PATIENCE).await.unwrap(), 1).await;
        let applied = || self.running.values().map(|node| node.progress().applied);
        until("all have applied it", || applied().min() == applied().max()).await;
    }

    fn copy(&self) -> PathBuf {
        let copy = self.dir.scratch("copy");
        copy_directory(&self.dir.data(NodeId(3)), &copy);
        copy
    }

    /// Checks that a node on `copy` stops and stays stopped. Returns the evidence.
    async fn evidence_against(&self, copy: &Path) -> String {
        let mut node = self.start_copy(copy).await.unwrap();
        let error = timeout(PATIENCE, node.wait()).await.unwrap().unwrap_err();
        assert!(node.readiness().is_err());
        let restart = self.start_copy(copy).await.unwrap_err();
        for later in [restart, node::check_not_old_copy(copy).unwrap_err()] {
            assert_eq!(later.to_string(), error.to_string());
        }
        match error {
            NodeError::Disk(DiskFailure::OldCopy { evidence, .. }) => evidence,
            error => panic!("{error}"),
        }
    }
}

#[test]
fn an_old_copy_stops_although_its_only_witness_has_restarted() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        nodes.stop(2).await;
        let copy = nodes.copy();
        nodes.write().await;
        for id in [3, 1] {
            nodes.stop(id).await;
        }
        nodes.start(1).await;
        let evidence = nodes.evidence_against(&copy).await;
        assert!(
            evidence.contains("node 1 reports that the disk had written"),
            "{evidence}"
        );
        nodes.start(3).await;
        nodes.write().await;
    });
}

#[test]
fn a_clone_of_an_idle_node_stops_and_the_original_stays_the_member() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        sleep(Duration::from_secs(3)).await;
        let evidence = nodes.evidence_against(&nodes.copy()).await;
        assert!(evidence.contains("still running"), "{evidence}");
        nodes.stop(2).await;
        nodes.write().await;
    });
}

#[test]
fn a_directory_that_is_moved_after_a_stop_is_no_old_copy_but_its_source_becomes_one() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        nodes.stop(3).await;
        let moved = nodes.start_copy(&nodes.copy()).await.unwrap();
        nodes.running.insert(3, moved);
        nodes.write().await;
        let evidence = nodes.evidence_against(&nodes.dir.data(NodeId(3))).await;
        assert!(evidence.contains("lacks that start"), "{evidence}");
        nodes.write().await;
    });
}

#[test]
fn an_operator_can_accept_an_old_copy() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        let copy = nodes.copy();
        nodes.stop(2).await;
        nodes.write().await;
        nodes.start(2).await;
        nodes.write().await;
        nodes.stop(3).await;
        nodes.evidence_against(&copy).await;
        fs::write(copy.join("accept-old-copy"), "").unwrap();
        for _ in 0..2 {
            let accepted = nodes.start_copy(&copy).await.unwrap();
            nodes.running.insert(3, accepted);
            nodes.write().await;
            nodes.stop(3).await;
        }
        assert!(!copy.join("accept-old-copy").exists());
    });
}

#[test]
fn a_rolling_upgrade_raises_no_alarm() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        for newest in [5, 6] {
            for id in 1..=3 {
                nodes.stop(id).await;
                // Release 0.1.2 has wire version 5, and does not write this file.
                fs::remove_file(nodes.dir.data(NodeId(id)).join("lineage")).unwrap();
                let node = nodes.start_with(id, |settings| settings.limits.versions = 1..=newest);
                let node = node.await.unwrap();
                nodes.running.insert(id, node);
                nodes.write().await;
            }
        }
    });
}

#[test]
fn a_damaged_lineage_is_reported_and_an_older_log_beside_an_intact_one_is_an_old_copy() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        let copy = nodes.copy();
        nodes.write().await;
        nodes.stop(3).await;
        let newest = fs::read(nodes.dir.data(NodeId(3)).join("lineage")).unwrap();
        let mut damaged = newest.clone();
        damaged[5] ^= 1;
        for (lineage, expected) in [(damaged, "it is damaged"), (newest, "is an old copy")] {
            fs::write(copy.join("lineage"), lineage).unwrap();
            let error = net_quic::explain(&nodes.start_copy(&copy).await.unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    });
}
