//! Old copies and clones of a data directory. The whole-node simulator covers the other algorithms.
#![allow(clippy::unwrap_used)]

use crate::{
    cluster::{WAIT_LIMIT, in_virtual_time, retry_change, until},
    groups::hosts::{Hosts, INITIAL_MEMBERS, Sum, add, open_session},
};
use consensus_core::{
    GroupId, NodeId,
    runtime::{Management as _, NodeError},
    service::replicated_log::Limits,
    storage::{DiskFailure, wal},
};
use net_quic::{
    Role, member,
    membership::ChangeOptions,
    node::{self, Durability, ReplicaNode, ReplicaSettings, Settings, StartError},
    recovery::find_old_copies,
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

/// Long enough for every pair of nodes to have dialed each other.
const CONNECT_TIME: Duration = Duration::from_secs(3);

const NEWEST: u8 = *net_quic::WIRE_VERSIONS.end();

/// Three running nodes. The tests copy the directory of node 3.
struct Nodes {
    running_nodes: BTreeMap<u16, ReplicaNode<Raft>>,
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
        let (running_nodes, dir) = (BTreeMap::new(), TestDir::new(3));
        let mut nodes = Self { running_nodes, dir };
        for id in 1..=3 {
            nodes.start(id).await;
        }
        nodes.commit_command().await;
        nodes
    }

    async fn start_with(
        &self,
        id: u16,
        configure: impl FnOnce(&mut Settings<Raft>),
    ) -> Result<ReplicaNode<Raft>, StartError> {
        let mut settings = self.dir.settings(NodeId(id)).unwrap();
        configure(&mut settings);
        self.dir.start_with(settings, Limits::default(), Sum::default()).await
    }

    async fn start(&mut self, id: u16) {
        let node = self.start_with(id, |_| {}).await;
        self.running_nodes.insert(id, node.unwrap());
    }

    /// Starts node 3 on `copy_dir`, at another address.
    async fn start_copy(&self, copy_dir: &Path) -> Result<ReplicaNode<Raft>, StartError> {
        self.start_with(3, |settings| {
            settings.durability = Durability::fsync(copy_dir);
            settings.listen = Some(([127, 0, 0, 1], 0).into());
        })
        .await
    }

    async fn stop(&mut self, id: u16) {
        self.running_nodes.remove(&id).unwrap().shutdown().await.unwrap();
    }

    /// Commits a command, and waits until all running nodes have applied it.
    async fn commit_command(&self) {
        let client = self.dir.client().unwrap();
        add(&mut client.session(WAIT_LIMIT).await.unwrap(), 1).await;
        let applied_indexes = || self.running_nodes.values().map(|node| node.progress().applied);
        until("all have applied it", || applied_indexes().min() == applied_indexes().max()).await;
    }

    fn copy_node_3_dir(&self) -> PathBuf {
        let copy_dir = self.dir.scratch("copy");
        copy_directory(&self.dir.data(NodeId(3)), &copy_dir);
        copy_dir
    }

    /// Starts the nodes `ids` with wire versions up to `version`, on their real directories or on those
    /// of the drill.
    async fn start_all(&mut self, ids: &[u16], is_drill: bool, version: u8) {
        for &id in ids {
            let configure = |settings: &mut Settings<Raft>| {
                settings.limits.versions = 1..=version;
                if is_drill {
                    settings.durability = Durability::fsync(self.drill_dir(id));
                }
            };
            let node = self.start_with(id, configure).await.unwrap();
            self.running_nodes.insert(id, node);
        }
        sleep(CONNECT_TIME).await;
    }

    async fn stop_all(&mut self) {
        while let Some((_, node)) = self.running_nodes.pop_first() {
            node.shutdown().await.unwrap();
        }
    }

    fn drill_dir(&self, id: u16) -> PathBuf {
        self.dir.scratch(&format!("drill-{id}"))
    }

    /// A stopped cluster whose copy has run once.
    async fn after_restore_drill() -> Self {
        let mut nodes = Self::new().await;
        nodes.stop_all().await;
        for id in 1..=3 {
            copy_directory(&nodes.dir.data(NodeId(id)), &nodes.drill_dir(id));
        }
        nodes.start_all(&[1, 2, 3], true, NEWEST).await;
        nodes.stop_all().await;
        nodes
    }

    /// A stopped cluster with the sum 11. Node 3 and the drill directory of node 2 have the sum 1.
    async fn after_missed_writes() -> Self {
        let mut nodes = Self::new().await;
        nodes.stop(3).await;
        nodes.stop(2).await;
        copy_directory(&nodes.dir.data(NodeId(2)), &nodes.drill_dir(2));
        nodes.start(2).await;
        assert_eq!(nodes.add(10).await, 11);
        nodes.stop_all().await;
        nodes
    }

    /// Adds `amount`, and returns the sum.
    async fn add(&self, amount: u64) -> u64 {
        let client = self.dir.client().unwrap();
        add(&mut client.session(WAIT_LIMIT).await.unwrap(), amount).await
    }

    /// Checks that a node on `copy_dir` stops and stays stopped. Returns the evidence.
    async fn assert_stops_as_old_copy(&self, copy_dir: &Path) -> String {
        let mut node = self.start_copy(copy_dir).await.unwrap();
        let error = timeout(WAIT_LIMIT, node.wait()).await.unwrap().unwrap_err();
        assert!(node.readiness().is_err());
        let restart_error = self.start_copy(copy_dir).await.unwrap_err();
        for later_error in [restart_error, node::check_not_old_copy(copy_dir).unwrap_err()] {
            assert_eq!(later_error.to_string(), error.to_string());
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
        let copy_dir = nodes.copy_node_3_dir();
        nodes.commit_command().await;
        for id in [3, 1] {
            nodes.stop(id).await;
        }
        // Starts that no peer has accepted give the copy no support.
        for _ in 0..2 {
            nodes.start_copy(&copy_dir).await.unwrap().shutdown().await.unwrap();
        }
        nodes.start(1).await;
        let evidence = nodes.assert_stops_as_old_copy(&copy_dir).await;
        assert!(evidence.contains("node 1 reports that the disk had written"), "{evidence}");
        nodes.start(3).await;
        nodes.commit_command().await;
    });
}

#[test]
fn a_clone_of_an_idle_node_stops_and_the_original_stays_the_member() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        sleep(Duration::from_secs(3)).await;
        let evidence = nodes.assert_stops_as_old_copy(&nodes.copy_node_3_dir()).await;
        assert!(evidence.contains("still running"), "{evidence}");
        nodes.stop(2).await;
        nodes.commit_command().await;
    });
}

#[test]
fn a_directory_that_is_moved_after_a_stop_is_no_old_copy_but_its_source_becomes_one() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        nodes.stop(3).await;
        let moved_node = nodes.start_copy(&nodes.copy_node_3_dir()).await.unwrap();
        nodes.running_nodes.insert(3, moved_node);
        nodes.commit_command().await;
        let evidence = nodes.assert_stops_as_old_copy(&nodes.dir.data(NodeId(3))).await;
        assert!(evidence.contains("lacks that start"), "{evidence}");
        nodes.commit_command().await;
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_operator_can_accept_an_old_copy() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        let copy_dir = nodes.copy_node_3_dir();
        nodes.stop(2).await;
        nodes.commit_command().await;
        nodes.start(2).await;
        nodes.commit_command().await;
        // The peers see a higher boot number than the copy will have.
        for _ in 0..3 {
            nodes.stop(3).await;
            nodes.start(3).await;
        }
        nodes.commit_command().await;
        nodes.stop(3).await;
        nodes.assert_stops_as_old_copy(&copy_dir).await;
        fs::write(copy_dir.join("accept-old-copy"), "").unwrap();
        for _ in 0..2 {
            let accepted_node = nodes.start_copy(&copy_dir).await.unwrap();
            nodes.running_nodes.insert(3, accepted_node);
            nodes.commit_command().await;
            nodes.stop(3).await;
        }
        assert!(!copy_dir.join("accept-old-copy").exists());
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_rolling_upgrade_raises_no_alarm() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        for max_version in [7, NEWEST] {
            for id in 1..=3 {
                nodes.stop(id).await;
                // A directory of release 0.1.2 lacks this file.
                fs::remove_file(nodes.dir.data(NodeId(id)).join("lineage")).unwrap();
                let node =
                    nodes.start_with(id, |settings| settings.limits.versions = 1..=max_version);
                let node = node.await.unwrap();
                nodes.running_nodes.insert(id, node);
                nodes.commit_command().await;
            }
        }
    });
}

#[test]
fn a_damaged_lineage_is_reported_and_an_older_log_beside_an_intact_one_is_an_old_copy() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        let copy_dir = nodes.copy_node_3_dir();
        nodes.commit_command().await;
        nodes.stop(3).await;
        let current_lineage = fs::read(nodes.dir.data(NodeId(3)).join("lineage")).unwrap();
        let mut damaged_lineage = current_lineage.clone();
        damaged_lineage[5] ^= 1;
        for (lineage, expected_text) in
            [(damaged_lineage, "it is damaged"), (current_lineage, "is an old copy")]
        {
            fs::write(copy_dir.join("lineage"), lineage).unwrap();
            let error = net_quic::explain(&nodes.start_copy(&copy_dir).await.unwrap_err());
            assert!(error.contains(expected_text), "{error}");
        }
        // The remedy for a damaged file.
        fs::remove_file(nodes.dir.data(NodeId(3)).join("lineage")).unwrap();
        nodes.start(3).await;
        nodes.commit_command().await;
    });
}

#[test]
fn a_torn_write_raises_no_alarm() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        let data_dir = nodes.dir.data(NodeId(3));
        nodes.stop(3).await;
        let last_segment = wal::inspect(&data_dir).unwrap().segments.pop().unwrap();
        let mut bytes = fs::read(&last_segment.file).unwrap();
        bytes.truncate(last_segment.used as usize);
        bytes.extend([7; 100]);
        fs::write(&last_segment.file, bytes).unwrap();
        nodes.start(3).await;
        assert!(nodes.running_nodes[&3].report().torn.is_some());
        nodes.commit_command().await;
    });
}

#[test]
fn a_group_that_is_removed_reclaimed_and_added_again_raises_no_alarm() {
    in_virtual_time(async {
        let (mut hosts, removed_group) = (Hosts::start().await, GroupId(7));
        hosts.start_groups([7]).await;
        let client = hosts.client(Role::Client);
        let mut session = open_session(&client, 7).await;
        add(&mut session, 1).await;
        let data_dir = hosts.data_dir(3);
        let has_records = || {
            let segments = wal::inspect(&data_dir).unwrap().segments;
            segments.iter().any(|segment| segment.records.contains_key(&removed_group))
        };
        until("node 3 has records", has_records).await;
        hosts.hosts[&3].remove(removed_group).await.unwrap();
        // The first start begins a new segment, and the second finds only that.
        for _ in 0..2 {
            hosts.stop(3).await;
            hosts.start_host(3).await;
            until("the segment is deleted", || !has_records()).await;
        }
        let join_settings = || ReplicaSettings::joining(removed_group, INITIAL_MEMBERS);
        hosts.try_start_replica(3, join_settings()).await.unwrap();
        let disk = hosts.replicas[&(3, 7)].disk();
        let member = member(NodeId(3), disk, hosts.addresses[&NodeId(3)]);
        let group_operator = hosts.client(Role::Operator).group(removed_group);
        retry_change(|time_left| group_operator.readmit(member.clone(), time_left)).await;
        retry_change(|time_left| group_operator.promote(NodeId(3), time_left)).await;
        hosts.stop(3).await;
        hosts.start_host(3).await;
        hosts.try_start_replica(3, join_settings()).await.unwrap();
        hosts.stop(2).await;
        assert_eq!(add(&mut session, 1).await, 2);
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_node_from_a_restore_drill_does_not_stop_the_majority() {
    // If the real node 1 has not run since the copy, the others have no evidence against the drill.
    for (real_nodes, version) in [(&[1, 2, 3][..], NEWEST), (&[2, 3], NEWEST), (&[2, 3], 7)] {
        in_virtual_time(async move {
            let mut nodes = Nodes::after_restore_drill().await;
            nodes.start_all(real_nodes, false, version).await;
            nodes.commit_command().await;
            nodes.stop_all().await;
            nodes.start_all(&[1], true, version).await;
            // Node 2 meets the stale node before it meets node 3.
            nodes.start_all(&[2], false, version).await;
            let reason = nodes.running_nodes[&2].readiness().unwrap_err().to_string();
            assert!(reason.contains("for an old copy"), "{reason}");
            nodes.start_all(&[3], false, version).await;
            let stale_node = nodes.running_nodes.remove(&1).unwrap();
            nodes.commit_command().await;
            assert!(stale_node.readiness().is_err());
            assert!(nodes.running_nodes.values().all(|node| node.readiness().is_ok()));
            stale_node.shutdown().await.unwrap();
            nodes.start(1).await;
            nodes.commit_command().await;
        });
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn deleting_the_marker_clears_a_wrong_verdict_but_not_a_right_one() {
    in_virtual_time(async {
        let mut nodes = Nodes::after_restore_drill().await;
        // No peer has met the real node 3 since the copy, so the drill looks like the newer history.
        nodes.start_all(&[1], true, NEWEST).await;
        let data_dir = nodes.dir.data(NodeId(3));
        for _ in 0..2 {
            nodes.assert_stops_as_old_copy(&data_dir).await;
            fs::remove_file(data_dir.join("old-copy")).unwrap();
        }
        nodes.stop_all().await;
        nodes.start_all(&[1, 2, 3], false, NEWEST).await;
        nodes.commit_command().await;
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_accused_copy_forms_no_quorum_with_a_node_that_missed_the_fork() {
    // After a drill the accusation is mutual.
    for version in [7, NEWEST] {
        in_virtual_time(async move {
            let mut nodes = Nodes::new().await;
            nodes.stop_all().await;
            for id in [1, 2] {
                copy_directory(&nodes.dir.data(NodeId(id)), &nodes.drill_dir(id));
            }
            for _ in 0..2 {
                nodes.start_all(&[1, 2], true, version).await;
                nodes.stop_all().await;
            }
            nodes.start_all(&[1, 2], false, version).await;
            nodes.commit_command().await;
            nodes.stop(1).await;
            nodes.start_all(&[1], true, version).await;
            nodes.stop(2).await;
            nodes.start_all(&[3], false, version).await;
            sleep(3 * CONNECT_TIME).await;
            let reason = nodes.running_nodes[&1].readiness().unwrap_err();
            assert!(reason.contains("for an old copy"), "{reason}");
            let reason = nodes.running_nodes[&3].readiness().unwrap_err();
            assert!(reason.contains("node 1 withholds its votes"), "{reason}");

            // Node 3 has recorded nothing of the copy, so it accepts the original.
            nodes.stop(1).await;
            node::check_not_old_copy(&nodes.drill_dir(1)).unwrap();
            nodes.start_all(&[1], false, version).await;
            let client = nodes.dir.client().unwrap();
            assert_eq!(add(&mut client.session(WAIT_LIMIT).await.unwrap(), 1).await, 3);
        });
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_healthy_node_votes_again_after_a_restart_or_once_its_accuser_is_repaired() {
    for restarted_node in [1, 2] {
        in_virtual_time(async move {
            let mut nodes = Nodes::after_restore_drill().await;
            nodes.start_all(&[1, 2], false, NEWEST).await;
            nodes.stop_all().await;
            nodes.start_all(&[1], true, NEWEST).await;
            nodes.start_all(&[2], false, NEWEST).await;
            nodes.stop(1).await;
            nodes.start_all(&[3], false, NEWEST).await;
            let reason = nodes.running_nodes[&3].readiness().unwrap_err();
            assert!(reason.contains("node 2 withholds its votes"), "{reason}");
            if restarted_node == 2 {
                nodes.stop(2).await;
            }
            nodes.start(restarted_node).await;
            nodes.commit_command().await;
        });
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn rejoin_fails_on_a_directory_from_a_drill_until_it_is_moved_away() {
    in_virtual_time(async {
        let mut nodes = Nodes::after_restore_drill().await;
        nodes.start_all(&[1, 2, 3], false, NEWEST).await;
        nodes.stop(3).await;
        let id = NodeId(3);
        let data_dir = nodes.dir.data(id);
        fs::remove_dir_all(&data_dir).unwrap();
        fs::rename(nodes.drill_dir(3), &data_dir).unwrap();
        let rejoin = async || {
            let mut options = ChangeOptions::default();
            options.timeout = CONNECT_TIME;
            let start = nodes.start_with(3, |_| {});
            nodes.dir.rejoin::<Raft, _>(id, &Default::default(), &options, start).await
        };
        let error = rejoin().await.map(drop).unwrap_err();
        assert!(error.to_string().contains("may be an old copy"), "{error}");
        // The node that the call has dropped closes its directory in the background.
        sleep(CONNECT_TIME).await;
        fs::rename(&data_dir, nodes.drill_dir(3)).unwrap();
        let node = rejoin().await.unwrap();
        nodes.running_nodes.insert(3, node);
        nodes.stop(2).await;
        nodes.commit_command().await;
    });
}

/// The example of `docs/operating/old-copy.md`, with each of its ways out.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_partner_of_an_old_copy_does_not_merge_with_the_partner_of_its_original() {
    for keeps_original in [true, false] {
        in_virtual_time(async move {
            let mut nodes = Nodes::after_missed_writes().await;
            nodes.start_all(&[2], true, NEWEST).await;
            nodes.start_all(&[3], false, NEWEST).await;
            assert_eq!(nodes.add(100).await, 101);
            // The second time, all nodes know the conflict only from their files.
            for sum in [201, 301] {
                nodes.start_all(&[1], false, NEWEST).await;
                let reason = nodes.running_nodes[&1].readiness().unwrap_err();
                assert!(reason.contains("nodes 1 and 3 have different histories"), "{reason}");
                assert!(reason.contains("old copy of node 2"), "{reason}");
                let metrics = nodes.running_nodes[&3].metrics();
                for sample in ["{peer=\"1\"} 1", "{peer=\"2\"} 0"] {
                    let line = format!("\nconsensus_peer_history_conflict{sample}\n");
                    assert!(metrics.contains(&line), "{metrics}");
                }
                assert_eq!(nodes.add(100).await, sum, "a minority stops no majority");
                nodes.stop_all().await;
                nodes.start_all(&[2], true, NEWEST).await;
                nodes.start_all(&[3], false, NEWEST).await;
            }
            nodes.stop_all().await;
            let [dir_1, dir_2, dir_3] = [1, 2, 3].map(|id| nodes.dir.data(NodeId(id)));
            for other_dir in [dir_3.clone(), nodes.drill_dir(2)] {
                let evidence = find_old_copies(&[dir_1.clone(), other_dir]);
                assert!(evidence[&dir_1].contains("have different histories"), "{evidence:?}");
            }
            for dirs in [[dir_1, dir_2], [nodes.drill_dir(2), dir_3]] {
                assert_eq!(find_old_copies(&dirs), BTreeMap::new());
            }

            let (kept_node, replaced_node, sum) =
                if keeps_original { (1, 3, 11) } else { (3, 1, 301) };
            nodes.start_all(&[2], !keeps_original, NEWEST).await;
            nodes.start_all(&[kept_node], false, NEWEST).await;
            let id = NodeId(replaced_node);
            fs::rename(nodes.dir.data(id), nodes.dir.scratch("other-history")).unwrap();
            let start = nodes.start_with(replaced_node, |_| {});
            let options = (Default::default(), ChangeOptions::default());
            let node = nodes.dir.rejoin::<Raft, _>(id, &options.0, &options.1, start).await;
            nodes.running_nodes.insert(replaced_node, node.unwrap());
            nodes.stop(2).await;
            assert_eq!(nodes.add(0).await, sum);
        });
    }
}

/// The same example, in which node 1 is killed soon after the copy.
#[test]
fn a_witness_that_is_killed_keeps_its_evidence() {
    in_virtual_time(async {
        let mut nodes = Nodes::new().await;
        nodes.stop(3).await;
        assert_eq!(nodes.add(1).await, 2);
        sleep(CONNECT_TIME).await;
        copy_directory(&nodes.dir.data(NodeId(2)), &nodes.drill_dir(2));
        let read_lineage = || fs::read(nodes.dir.data(NodeId(1)).join("lineage")).unwrap();
        let earlier_lineage = read_lineage();
        assert_eq!(nodes.add(10).await, 12);
        sleep(Duration::from_millis(100)).await;
        assert!(
            read_lineage() == earlier_lineage,
            "the periodic write came too soon for this test"
        );
        // These are the files that a kill leaves.
        copy_directory(&nodes.dir.data(NodeId(1)), &nodes.drill_dir(1));
        nodes.stop_all().await;
        nodes.start_all(&[2], true, NEWEST).await;
        nodes.start_all(&[3], false, NEWEST).await;
        assert_eq!(nodes.add(100).await, 102);
        nodes.start_all(&[1], true, NEWEST).await;
        let reason = nodes.running_nodes[&1].readiness().unwrap_err();
        assert!(reason.contains("nodes 1 and 3 have different histories"), "{reason}");
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn deleting_the_contacts_overrides_a_conflict_of_histories() {
    in_virtual_time(async {
        let mut nodes = Nodes::after_missed_writes().await;
        nodes.start_all(&[2], true, NEWEST).await;
        nodes.start_all(&[3], false, NEWEST).await;
        nodes.add(100).await;
        nodes.stop_all().await;
        for is_overridden in [false, true] {
            if is_overridden {
                fs::remove_file(nodes.dir.data(NodeId(3)).join("lineage-contacts")).unwrap();
            }
            nodes.start(1).await;
            nodes.start(3).await;
            let has_met = || {
                let node = &nodes.running_nodes[&1];
                let is_conflict = node.readiness().is_err_and(|text| text.contains("histories"));
                if is_overridden { !node.round_trips().is_empty() } else { is_conflict }
            };
            until("the nodes have met", has_met).await;
            nodes.stop_all().await;
        }
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_node_that_has_only_met_an_old_copy_helps_to_stop_it() {
    in_virtual_time(async {
        let mut nodes = Nodes::after_missed_writes().await;
        // Neither node starts an election before node 1 is back.
        for (id, dir) in [(2, nodes.drill_dir(2)), (3, nodes.dir.data(NodeId(3)))] {
            let node = nodes.start_with(id, |settings| {
                settings.durability = Durability::fsync(dir);
                settings.protocol =
                    raft::Options::default().with_election_timeout(4 * CONNECT_TIME);
            });
            let node = node.await.unwrap();
            nodes.running_nodes.insert(id, node);
        }
        until("they have met", || !nodes.running_nodes[&3].round_trips().is_empty()).await;
        nodes.stop(3).await;
        nodes.start_all(&[1, 3], false, NEWEST).await;
        let mut copy = nodes.running_nodes.remove(&2).unwrap();
        let error = timeout(WAIT_LIMIT, copy.wait()).await.unwrap().unwrap_err();
        assert!(matches!(error, NodeError::Disk(DiskFailure::OldCopy { .. })), "{error}");
        assert_eq!(nodes.add(0).await, 11);
    });
}
