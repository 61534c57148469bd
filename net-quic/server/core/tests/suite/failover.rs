//! Failover: how long a client of real nodes waits when their leader dies.

#![allow(clippy::unwrap_used)]

use crate::support::{
    TIMEOUT,
    group::{Group, is_leader},
    until, until_port_free,
};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence,
    kv::{self, Operation},
};
use net_quic::{
    LinkControl,
    node::{LogProtocol, RunningNode},
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// A leader is killed. Measures how much longer than the election a caller waits, until that is short in one of a few
/// rounds: everything else on the machine only adds to it.
async fn a_caller_waits_little_longer_than_the_election<A: LogProtocol>(options: A::Options) {
    let mut group = Group::<A>::of_three(options).await;
    let links: BTreeMap<u16, _> = (1..=3).map(|id| (id, LinkControl::new(1))).collect();
    for id in 1..=3 {
        group.stop(id).await;
        until_port_free(group.initial_members[&NodeId(id)]).await;
        let link = links[&id].clone();
        group.start(id, |settings| settings.link = Some(link)).await;
    }
    let mut session = group.client_of_initial_members().session(TIMEOUT).await.unwrap();
    let mut put = async || {
        let (key, value) = (Bytes::from("key"), Bytes::from("value"));
        let call = session.call(kv::encode(&Operation::Put { key, value }));
        call.await.unwrap();
    };
    let mut min_extra_wait = Duration::MAX;
    for _ in 0..10 {
        put().await;
        let leader = group.leader().unwrap();
        let (link, killed_at) = (&links[&leader.0], Instant::now());
        link.command("isolate").unwrap();
        link.command("loss clients 100%").unwrap();
        let election_time = async {
            let other_nodes = || group.nodes.iter().filter(|(id, _)| **id != leader.0);
            until("another leads", || other_nodes().any(|(_, node)| is_leader(node))).await;
            killed_at.elapsed()
        };
        let response_time = async {
            put().await;
            killed_at.elapsed()
        };
        let (election_time, response_time) = tokio::join!(election_time, response_time);
        println!("{}: elected after {election_time:?}, served after {response_time:?}", A::NAME);
        min_extra_wait = min_extra_wait.min(response_time.saturating_sub(election_time));
        if min_extra_wait < Duration::from_millis(250) {
            return;
        }
        link.command("clear").unwrap();
        until("the old leader follows", || !is_leader(&group.nodes[&leader.0])).await;
    }
    panic!("{min_extra_wait:?} longer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_caller_of_a_raft_group_waits_little_longer_than_the_election() {
    a_caller_waits_little_longer_than_the_election::<raft::Raft>(raft::Options::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_caller_of_a_multipaxos_group_waits_little_longer_than_the_election() {
    let options = multipaxos::Options::default();
    a_caller_waits_little_longer_than_the_election::<multipaxos::MultiPaxos>(options).await;
}

/// Regression test: the followers of an idle group took a second to detect their leader's failure,
/// although clients were calling them.
async fn a_client_wakes_a_follower<A: LogProtocol>(options: A::Options) {
    let group = Group::<A>::of_three(options).await;
    for sends_call in [true, false] {
        let all_quiescent = || group.nodes.values().all(RunningNode::is_quiescent);
        until("the group rests", all_quiescent).await;
        let follower = group.nodes.values().find(|node| !is_leader(node)).unwrap();
        let messages_sent = || follower.counts().messages_sent;
        let (node, sent_count_before) = (follower.id(), messages_sent());
        if sends_call {
            let call = group.client.call_at(node, ClientId(1), Sequence(0), Bytes::new(), TIMEOUT);
            call.await.unwrap();
        } else {
            group.client.inspect(node, TIMEOUT).await.unwrap();
        }
        // Without a client, the follower would stay quiescent for a minute.
        until("it asks its leader", || messages_sent() > sent_count_before).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_wakes_a_follower_of_raft() {
    a_client_wakes_a_follower::<raft::Raft>(raft::Options::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_wakes_a_follower_of_multipaxos() {
    a_client_wakes_a_follower::<multipaxos::MultiPaxos>(multipaxos::Options::default()).await;
}
