//! Session expiry on hosts.

use super::hosts::{Hosts, INITIAL_MEMBERS, Sum, add, open_session};
use crate::cluster::{WAIT_LIMIT, until};
use consensus_core::{GroupId, service::replicated_log::Limits};
use net_quic::{Role, node::ReplicaSettings};
use raft::Raft;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_replaces_a_session_that_has_expired_while_it_was_idle() {
    let mut hosts = Hosts::start().await;
    start_group(&mut hosts, 2).await;
    let client = hosts.client(Role::Client);
    let pool = client.group(GroupId(1)).session_pool(WAIT_LIMIT);
    assert_eq!(&pool.call("1").await.unwrap()[..], b"1");
    let _other_sessions = (open_session(&client, 1).await, open_session(&client, 1).await);
    assert_eq!(&pool.call("2").await.unwrap()[..], b"3");
}

async fn start_group(hosts: &mut Hosts, sessions_max: usize) {
    for id in 1..=3 {
        let limits = Limits { sessions_max, ..Limits::default() };
        let settings = ReplicaSettings::<Raft>::new(GroupId(1), INITIAL_MEMBERS);
        let start_future = hosts.hosts[&id].start_replica(settings, limits, Sum::default());
        hosts.replicas.insert((id, 1), start_future.await.unwrap());
    }
}

/// On replay, its sessions must not expire earlier than they originally did or than on the other
/// replicas, however short the log was at the restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_keeps_the_limit_of_sessions_with_which_it_began() {
    let mut hosts = Hosts::start().await;
    start_group(&mut hosts, 100).await;
    let client = hosts.client(Role::Client);
    let mut first_session = open_session(&client, 1).await;
    assert_eq!(add(&mut first_session, 1).await, 1);
    let _second_session = open_session(&client, 1).await;
    let mut third_session = open_session(&client, 1).await;
    for id in 1..=3 {
        let limit_file = hosts.data_dir(id).join("groups/1/sessions");
        until("the limit is kept", || limit_file.exists()).await;
        let replica = hosts.replicas.remove(&(id, 1)).unwrap();
        replica.shutdown().await.unwrap();
    }
    start_group(&mut hosts, 2).await;
    assert_eq!(add(&mut third_session, 1).await, 2);
    assert_eq!(add(&mut first_session, 1).await, 3);
}
