//! Settings that must be equal on all nodes, and bootstrap on blank disks, through the library.
#![allow(clippy::unwrap_used)]

use crate::{
    cluster::{WAIT_LIMIT, in_virtual_time, until},
    groups::hosts::{Hosts, INITIAL_MEMBERS, Sum, add, open_session},
};
use consensus_core::{GroupId, NodeId, runtime::Leases, service::replicated_log::Limits};
use multipaxos::MultiPaxos;
use net_quic::{
    Counter, Role,
    node::{self, LogProtocol, ReplicaNode, ReplicaSettings},
    testing::{TestDir, retry},
};
use raft::Raft;
use std::{collections::BTreeMap, time::Duration};

/// Three nodes of a `ClusterDir`.
struct Nodes<A: LogProtocol> {
    replicas: BTreeMap<u16, ReplicaNode<A>>,
    cluster: TestDir,
}

impl<A: LogProtocol> Nodes<A> {
    fn new() -> Self {
        Self { replicas: BTreeMap::new(), cluster: TestDir::new(3) }
    }

    async fn stop(&mut self, id: u16) {
        if let Some(node) = self.replicas.remove(&id) {
            node.shutdown().await.unwrap();
        }
    }

    async fn restart(&mut self, id: u16, options: &A::Options) {
        self.stop(id).await;
        let mut settings = self.cluster.settings::<A>(NodeId(id)).unwrap();
        settings.protocol = options.clone();
        let start_future = self.cluster.start_with(settings, Limits::default(), Sum::default());
        self.replicas.insert(id, start_future.await.unwrap());
    }

    /// Commits a command, and waits until all these nodes have applied it.
    async fn commit_and_wait_for(&self, ids: &[u16]) {
        let client = self.cluster.client().unwrap();
        add(&mut client.session(WAIT_LIMIT).await.unwrap(), 1).await;
        let applied_index_of = |id: &u16| self.replicas[id].progress().applied;
        let max_applied = self.replicas.keys().map(applied_index_of).max().unwrap();
        until("the nodes have applied it", || {
            ids.iter().all(|id| applied_index_of(id) >= max_applied)
        })
        .await;
    }

    /// Waits until a field of a node's status contains `expected_text`.
    async fn wait_for_status_field(&self, id: u16, field: &str, expected_text: &str) {
        let operator = self.cluster.operator().unwrap();
        let inspect = async || {
            let text = operator.inspect(NodeId(id), WAIT_LIMIT).await.unwrap();
            let status: serde_json::Value = serde_json::from_str(&text).unwrap();
            let value = status[field].to_string();
            value.contains(expected_text).then_some(()).ok_or((field, value))
        };
        retry(WAIT_LIMIT, inspect).await;
    }
}

/// A lease cannot be turned on at one node alone, but it can node by node through `transitional_options`.
async fn check_leases_change_in_two_rounds<A: LogProtocol>(
    setting_name: &str,
    transitional_options: A::Options,
    lease_options: A::Options,
) {
    let mut nodes = Nodes::<A>::new();
    for (id, options) in [(1, &lease_options), (2, &Default::default()), (3, &Default::default())] {
        nodes.restart(id, options).await;
    }
    for id in 1..=3 {
        nodes.wait_for_status_field(id, "settings_differ", setting_name).await;
    }
    nodes.commit_and_wait_for(&[2, 3]).await;
    let mismatched_progress = nodes.replicas[&1].progress();
    assert_eq!((mismatched_progress.applied.0, mismatched_progress.leadership.leader), (0, None));
    for options in [&transitional_options, &lease_options] {
        for id in 1..=3 {
            nodes.restart(id, options).await;
            nodes.commit_and_wait_for(&[1, 2, 3]).await;
        }
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn raft_leases_are_compared_and_can_be_turned_on_node_by_node() {
    in_virtual_time(async {
        let options_with = |lease_percent| raft::Options {
            lease_percent: Some(lease_percent),
            ..Default::default()
        };
        check_leases_change_in_two_rounds::<Raft>("`leases`", options_with(0), options_with(80))
            .await;
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn multipaxos_leases_are_compared_and_can_be_turned_on_node_by_node() {
    in_virtual_time(async {
        let options_with = |lease_ms| multipaxos::Options {
            lease: Some(Duration::from_millis(lease_ms)),
            ..Default::default()
        };
        check_leases_change_in_two_rounds::<MultiPaxos>(
            "`lease`",
            options_with(0),
            options_with(200),
        )
        .await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mismatched_quorum_sizes_are_reported_by_both_nodes() {
    let mut nodes = Nodes::<MultiPaxos>::new();
    let flexible_quorums =
        multipaxos::Options { phase1: Some(3), phase2: Some(1), ..Default::default() };
    nodes.restart(1, &flexible_quorums).await;
    nodes.restart(2, &Default::default()).await;
    for (id, expected_text) in [
        (1, "`phase2` is 1 on this node and majority on node 2"),
        (2, "`phase2` is majority on this node and 1 on node 1"),
    ] {
        nodes.wait_for_status_field(id, "settings_differ", expected_text).await;
    }
}

/// Initial members on a host do not ask each other for the limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_replica_with_another_session_limit_is_cut_off_from_its_group_only() {
    let mut hosts = Hosts::start().await;
    hosts.start_groups([1]).await;
    let settings = || ReplicaSettings::new(GroupId(2), INITIAL_MEMBERS);
    for id in [1, 2] {
        hosts.try_start_replica(id, settings()).await.unwrap();
    }
    let client = hosts.client(Role::Client);
    let mut group_2_session = open_session(&client, 2).await;
    let limits = Limits { sessions_max: 2, ..Limits::default() };
    let mismatched_replica = hosts.hosts[&3].start_replica(settings(), limits, Sum::default());
    let mismatched_replica = mismatched_replica.await.unwrap();
    let stats = hosts.hosts[&3].stats();
    until("it drops messages", || stats.count(Counter::SettingsDiffer) > 0).await;
    assert_eq!(add(&mut group_2_session, 1).await, 1);
    assert_eq!(mismatched_replica.progress().applied.0, 0);
    // Node 3 is needed for a quorum from here on.
    hosts.stop(1).await;
    assert_eq!(add(&mut open_session(&client, 1).await, 1).await, 1);
    mismatched_replica.shutdown().await.unwrap();
    hosts.try_start_replica(3, settings()).await.unwrap();
    assert_eq!(add(&mut group_2_session, 1).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_reformatted_disks_serve_only_when_the_operator_has_named_all_disks() {
    let mut nodes = Nodes::<Raft>::new();
    let disks = INITIAL_MEMBERS.map(|id| (id, nodes.cluster.format(id))).into();
    for id in [1, 2] {
        nodes.restart(id, &Default::default()).await;
    }
    for id in [1, 2] {
        nodes.wait_for_status_field(id, "bootstrap_awaits", "[3]").await;
        assert_eq!(nodes.replicas[&id].progress().leadership.leader, None);
    }
    for id in [1, 2] {
        nodes.stop(id).await;
        node::name_disks(&nodes.cluster.data(NodeId(id)), &disks).unwrap();
        nodes.restart(id, &Default::default()).await;
    }
    nodes.commit_and_wait_for(&[1, 2]).await;
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_election_timeout_changes_under_leases_without_losing_the_quorum() {
    in_virtual_time(async {
        let options_with = |lease_percent, election_timeout_ms| raft::Options {
            lease_percent: Some(lease_percent),
            ..raft::Options::default()
                .with_election_timeout(Duration::from_millis(election_timeout_ms))
        };
        let mut nodes = Nodes::<Raft>::new();
        for id in 1..=3 {
            nodes.restart(id, &options_with(50, 500)).await;
        }
        for options in [
            options_with(0, 800),
            options_with(60, 800),
            options_with(0, 800),
            options_with(50, 300),
        ] {
            for (id, others) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
                nodes.stop(id).await;
                nodes.commit_and_wait_for(&others).await;
                nodes.restart(id, &options).await;
                nodes.commit_and_wait_for(&[1, 2, 3]).await;
            }
        }
        // This node could vote while a leader's lease lasts.
        nodes.restart(1, &options_with(0, 200)).await;
        nodes.wait_for_status_field(1, "settings_differ", "`election_timeout` is 200ms").await;
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_permanent_setting_cannot_change_even_on_all_nodes() {
    in_virtual_time(async {
        let options_with = |name, value| {
            let mut options = multipaxos::Options::default();
            consensus_core::options::apply::<MultiPaxos>(&mut options, [(name, value)]).unwrap();
            options
        };
        let mut nodes = Nodes::<MultiPaxos>::new();
        // A mistake can be corrected until the first record is written.
        nodes.restart(1, &options_with("alpha", "9")).await;
        for id in 1..=3 {
            nodes.restart(id, &Default::default()).await;
        }
        nodes.commit_and_wait_for(&[1, 2, 3]).await;
        for id in 1..=3 {
            nodes.stop(id).await;
        }
        for (changed_setting, value) in [("phase1", "3"), ("phase2", "3"), ("alpha", "9")] {
            let mut settings = nodes.cluster.settings::<MultiPaxos>(NodeId(1)).unwrap();
            settings.protocol = options_with(changed_setting, value);
            let start_future =
                nodes.cluster.start_with(settings, Limits::default(), Sum::default());
            let error = start_future.await.unwrap_err();
            assert!(
                matches!(&error, node::StartError::OtherSetting { name, .. } if name == changed_setting),
                "{error}"
            );
        }
        for id in 1..=3 {
            nodes.restart(id, &options_with("keep_bytes", "1KiB")).await;
        }
        nodes.commit_and_wait_for(&[1, 2, 3]).await;
    });
}

/// Returns whether the running nodes accept the timeouts of `new`. If so, restarts each with `new`.
async fn change_timeouts_and_restart<A: LogProtocol>(old: A::Options, new: A::Options) -> bool {
    let mut nodes = Nodes::<A>::new();
    for id in 1..=3 {
        nodes.restart(id, &old).await;
        nodes.replicas[&id].set_timeouts(&old, Leases::Possible).unwrap();
    }
    nodes.commit_and_wait_for(&[1, 2, 3]).await;
    if nodes.replicas.values().all(|node| node.set_timeouts(&new, Leases::Possible).is_err()) {
        return false;
    }
    for id in 1..=3 {
        nodes.restart(id, &new).await;
        nodes.commit_and_wait_for(&[1, 2, 3]).await;
    }
    true
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn timeouts_that_running_nodes_accept_survive_a_rolling_restart() {
    in_virtual_time(async {
        let timeouts = [500, 800].map(Duration::from_millis);
        for lease_percent in [None, Some(0), Some(50)] {
            let options = raft::Options { lease_percent, ..Default::default() };
            let [old, new] = timeouts.map(|timeout| options.clone().with_election_timeout(timeout));
            assert_eq!(
                change_timeouts_and_restart::<Raft>(old, new).await,
                lease_percent.is_none()
            );
        }
        for lease in [None, Some(Duration::from_millis(400))] {
            let [old, new] = timeouts.map(|timeout| {
                multipaxos::Options { lease, ..Default::default() }.with_election_timeout(timeout)
            });
            assert!(change_timeouts_and_restart::<MultiPaxos>(old, new).await);
        }
        // This option derives the lease from the heartbeat interval.
        let [old, new] = timeouts.map(|timeout| {
            let mut options = multipaxos::Options::default().with_election_timeout(timeout);
            options.set("reads", "lease").unwrap();
            options
        });
        assert!(!change_timeouts_and_restart::<MultiPaxos>(old, new).await);
    });
}
