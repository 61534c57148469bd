//! Replicas that are removed and come back.

use super::hosts::{Hosts, INITIAL_MEMBERS, SHORT_TIMEOUT, add, open_session};
use crate::cluster::{WAIT_LIMIT, in_virtual_time, retry_change, until};
use consensus_core::{GroupId, NodeId, runtime::Management};
use net_quic::{
    Role, member,
    node::{ReplicaSettings, StartError},
};
use std::time::Duration;

const GROUP: GroupId = GroupId(7);

/// Node 3 removes its replica without a membership change and starts another, and node 2 stops. The
/// leader must not count the new replica in place of the one that made promises.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_replica_that_comes_back_does_not_vote_on_old_promises() {
    in_virtual_time(async {
        let mut hosts = Hosts::start().await;
        hosts.start_groups([7, 8]).await;
        let (client, operator) = (hosts.client(Role::Client), hosts.client(Role::Operator));
        let (mut session_7, mut session_8) =
            (open_session(&client, 7).await, open_session(&client, 8).await);
        assert_eq!((add(&mut session_7, 1).await, add(&mut session_8, 2).await), (1, 2));

        hosts.hosts[&3].remove(GROUP).await.unwrap();
        hosts.replicas.remove(&(3, 7));
        assert!(hosts.hosts[&3].groups().iter().all(|hosted_group| hosted_group.group != GROUP));
        let restart_result =
            hosts.try_start_replica(3, ReplicaSettings::new(GROUP, INITIAL_MEMBERS)).await;
        assert!(matches!(restart_result, Err(StartError::Removed { .. })), "{restart_result:?}");
        let join_settings = || ReplicaSettings::joining(GROUP, INITIAL_MEMBERS);
        hosts.try_start_replica(3, join_settings()).await.unwrap();
        hosts.replicas.remove(&(2, 7)).unwrap().shutdown().await.unwrap();
        session_7.patience = Duration::from_secs(2);
        assert!(session_7.call("1").await.is_err(), "one node of three has decided");
        assert_eq!(add(&mut session_8, 1).await, 3);

        // The group adds it under its new identity, which differs from its disk ID.
        hosts.try_start_replica(2, ReplicaSettings::new(GROUP, INITIAL_MEMBERS)).await.unwrap();
        session_7.patience = WAIT_LIMIT;
        let response = session_7.repeat("1").await.unwrap();
        assert_eq!(&response[..], b"2");
        let replica = &hosts.replicas[&(3, 7)];
        assert_ne!(replica.disk(), hosts.hosts[&3].disk());
        let new_member = member(NodeId(3), replica.disk(), hosts.addresses[&NodeId(3)]);
        let group_operator = operator.group(GROUP);
        retry_change(|time_left| group_operator.readmit(new_member.clone(), time_left)).await;
        retry_change(|time_left| group_operator.promote(NodeId(3), time_left)).await;
        hosts.replicas.remove(&(2, 7)).unwrap().shutdown().await.unwrap();
        assert_eq!(add(&mut session_7, 1).await, 3);

        // The new replica keeps its identity across a restart, even for a peer that has missed the
        // change.
        hosts.stop(3).await;
        hosts.start_host(3).await;
        hosts.try_start_replica(3, join_settings()).await.unwrap();
        hosts.start_groups([]).await;
        assert_eq!(add(&mut session_7, 1).await, 4);
        hosts.try_start_replica(2, ReplicaSettings::new(GROUP, INITIAL_MEMBERS)).await.unwrap();
        hosts.stop(1).await;
        assert_eq!(add(&mut session_7, 1).await, 5);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_removed_group_stays_removed_after_a_restart() {
    let mut hosts = Hosts::start().await;
    hosts.start_groups([7, 8]).await;
    let client = hosts.client(Role::Client);
    assert_eq!(add(&mut open_session(&client, 7).await, 1).await, 1);
    let snapshot_dir = hosts.data_dir(1).join("groups/7/snapshots");
    until("the group has taken a snapshot", || snapshot_dir.is_dir()).await;
    let session_limit_file = hosts.data_dir(1).join("groups/7/sessions");
    until("the limit of sessions is kept", || session_limit_file.exists()).await;
    for id in 1..=3 {
        hosts.hosts[&id].remove(GROUP).await.unwrap();
    }
    assert!(!session_limit_file.exists(), "another group may have the number");
    // No member is left that could add a replica.
    let initial_member_settings = ReplicaSettings::new(GROUP, INITIAL_MEMBERS);
    let error = hosts.try_start_replica(1, initial_member_settings).await.unwrap_err();
    let reason = error.to_string();
    assert!(reason.contains("a new group ID"), "{reason}");
    hosts.stop(1).await;
    hosts.start_host(1).await;
    let remaining_groups: Vec<_> =
        hosts.hosts[&1].groups().iter().map(|hosted_group| hosted_group.group).collect();
    assert_eq!(remaining_groups, [GroupId(8)]);
    let mut session_result = client.group(GROUP).session(SHORT_TIMEOUT / 10).await;
    assert!(session_result.as_mut().is_err(), "no node has it");
    let group_0_removal = hosts.hosts[&1].remove(GroupId(0)).await;
    assert!(matches!(group_0_removal, Err(StartError::Permanent { .. })));
}
