//! A failure in one group does not affect the others.

use super::hosts::{Hosts, INITIAL_MEMBERS, SHORT_TIMEOUT, add, open_session};
use crate::cluster::{WAIT_LIMIT, until};
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, NodeId, Sequence,
    runtime::Management,
    service::{Answer, Refusal},
};
use net_quic::{
    Role, SessionError,
    node::{GroupState, ReplicaSettings, StartError},
};

fn group_state(hosts: &Hosts, id: u16, group: u32) -> Option<GroupState> {
    let groups = hosts.hosts[&id].groups().into_iter();
    let matching_groups = groups.filter(|hosted_group| hosted_group.group == GroupId(group));
    matching_groups.map(|hosted_group| hosted_group.state).next()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_panic_of_one_application_leaves_the_other_groups_serving() {
    let mut hosts = Hosts::start().await;
    hosts.start_groups(1..=3).await;
    let client = hosts.client(Role::Client);
    let (mut session_1, mut session_2) =
        (open_session(&client, 1).await, open_session(&client, 2).await);
    assert_eq!((add(&mut session_1, 1).await, add(&mut session_2, 2).await), (1, 2));
    session_1.patience = SHORT_TIMEOUT;
    assert!(session_1.call("panic").await.is_err());
    let failed_nodes = || {
        let is_failed = |id: &u16| matches!(group_state(&hosts, *id, 1), Some(GroupState::Failed(reason)) if reason.contains("as the test"));
        (1..=3).filter(is_failed).collect::<Vec<_>>()
    };
    // The leader fails first, then its successor. The third replica may never learn that the
    // command is committed.
    until("two replicas have failed", || failed_nodes().len() >= 2).await;
    let failed_nodes = failed_nodes();
    #[cfg(feature = "monitor")]
    {
        let metrics = hosts.hosts[&failed_nodes[0]].metrics();
        for line in ["failed{group=\"1\"} 1", "running{group=\"1\"} 0", "failed{group=\"2\"} 0"] {
            assert!(metrics.contains(&format!("\nconsensus_group_{line}\n")), "{line}: {metrics}");
        }
    }
    assert_eq!(add(&mut session_2, 3).await, 5);
    assert_eq!(add(&mut open_session(&client, 3).await, 4).await, 4);

    // A stopped replica can be restarted, and reads its records while other groups write. This
    // application fails at the same command again.
    let settings = || ReplicaSettings::new(GroupId(1), INITIAL_MEMBERS);
    hosts.try_start_replica(failed_nodes[0], settings()).await.unwrap();
    let duplicate_start =
        hosts.try_start_replica(2, ReplicaSettings::new(GroupId(2), INITIAL_MEMBERS));
    assert!(matches!(duplicate_start.await, Err(StartError::Running { .. })));
    hosts.try_start_replica(failed_nodes[1], settings()).await.unwrap();
    until("one has met the command again", || {
        let mut states = failed_nodes.iter().map(|id| group_state(&hosts, *id, 1));
        states.any(|state| matches!(state, Some(GroupState::Failed(_))))
    })
    .await;
    assert_eq!(add(&mut session_2, 1).await, 6);
}

/// Otherwise the client would retry it at each new leader until no node was left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_at_which_the_application_panics_is_rejected_and_hurts_no_replica() {
    let mut hosts = Hosts::start().await;
    hosts.start_groups([1]).await;
    let client = hosts.client(Role::Client);
    let mut session = open_session(&client, 1).await;
    for body in ["bad query", "bad body"] {
        let result = session.call(body).await;
        assert!(matches!(result, Err(SessionError::Refused(Refusal::Malformed))), "{result:?}");
    }
    assert_eq!(add(&mut session, 1).await, 1);
    for id in 1..=3 {
        assert_eq!(group_state(&hosts, id, 1), Some(GroupState::Running));
    }
}

/// All groups share a client's connection to a node, where abandoned requests stay in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn calls_to_applications_that_hang_leave_room_for_calls_to_other_groups() {
    let limits = net_quic::Limits { calls: 16, ..net_quic::Limits::default() };
    let mut hosts = Hosts::start_with(limits).await;
    let release_senders = hosts.start_blockable_groups(1..=3).await;
    hosts.start_groups([5]).await;
    let (client, operator) = (hosts.client(Role::Client), hosts.client(Role::Operator));
    for group in [1, 2, 3, 5] {
        let group_operator = operator.group(GroupId(group));
        let transfer = group_operator.transfer_leadership(Some(NodeId(1)), WAIT_LIMIT);
        assert_eq!(transfer.await, Ok(NodeId(1)));
    }
    let mut healthy_session = open_session(&client, 5).await;
    for group in 1..=3 {
        let mut hung_session = open_session(&client, group).await;
        hung_session.patience = SHORT_TIMEOUT / 10;
        assert!(hung_session.call("hang").await.is_err());
        let group_client = client.group(GroupId(group));
        let calls = (0..20).map(|caller_number| {
            let body = Bytes::from_static(b"1");
            group_client.call(ClientId(caller_number), Sequence(1), body, SHORT_TIMEOUT / 10)
        });
        let responses = futures_util::future::join_all(calls).await;
        let busy_response = Ok(Answer::Refused(Refusal::Busy));
        assert!(responses.contains(&busy_response), "{responses:?}");
    }
    for sum in 1..=100 {
        assert_eq!(add(&mut healthy_session, 1).await, sum);
    }
    drop(release_senders);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn applications_that_hang_leave_the_other_groups_serving() {
    let mut hosts = Hosts::start().await;
    // More hung groups than threads.
    let release_senders = hosts.start_blockable_groups(1..=4).await;
    hosts.start_groups([5]).await;
    let client = hosts.client(Role::Client);
    let mut healthy_session = open_session(&client, 5).await;
    for group in 1..=4 {
        let mut hung_session = open_session(&client, group).await;
        hung_session.patience = SHORT_TIMEOUT / 10;
        assert!(hung_session.call("hang").await.is_err());
    }
    for sum in 1..=100 {
        assert_eq!(add(&mut healthy_session, 1).await, sum);
    }
    drop(release_senders);
    assert_eq!(add(&mut open_session(&client, 1).await, 7).await, 7);
}
