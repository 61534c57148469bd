//! Real machines whose shards have nothing to do.

#![allow(clippy::unwrap_used)]

use crate::support::{ANY_PORT, CLUSTER, TIMEOUT, exchange_addresses};
use bytes::Bytes;
use consensus_core::{
    Algorithm, NodeId, Wire, kv,
    sharded::store::{Operation, Outcome, Step, shard_of},
};
use consensus_node_core::replicated::OverShards;
use net_quic::{
    Client, ClusterCa, Limits, LinkControl, Role,
    node::{self, RunningNode, Settings},
    testing::until_quiet,
};
use std::{collections::BTreeMap, net::SocketAddr};

type Machines = BTreeMap<NodeId, RunningNode<OverShards>>;

/// Waits until no machine sends any more.
async fn until_quiescent(machines: &Machines) {
    let messages_sent = || -> u64 {
        let counts = machines.values().map(|node| node.counts().messages_sent);
        counts.sum()
    };
    until_quiet(0, messages_sent).await;
}

/// Adds one to a number in the first shard.
async fn increment_in_first_shard(client: &Client) {
    let shard_count = <OverShards as Algorithm>::Options::default().shards;
    let mut keys = (0..u8::MAX).map(|key| Bytes::from(vec![key]));
    let key = keys.find(|key| shard_of(key, shard_count) == NodeId(1)).unwrap();
    let steps = vec![Step::Add { key, amount: 1 }];
    let mut session = client.session(TIMEOUT).await.unwrap();
    let response = session.call(kv::encode(&Operation::Transact { steps }));
    let outcome = Outcome::decode(response.await.unwrap()).unwrap();
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
}

/// Connections outlast this test, so only liveness probes reveal the failure.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_quiescent_shard_gets_another_leader_when_its_machine_is_lost() {
    let ca = ClusterCa::generate(CLUSTER).unwrap();
    let (mut machines, mut links) = (Machines::new(), BTreeMap::new());
    for id in [1, 2, 3].map(NodeId) {
        let identity = ca.issue(Role::Node(id)).unwrap();
        let members: BTreeMap<NodeId, SocketAddr> =
            [1, 2, 3].map(|id| (NodeId(id), ANY_PORT.into())).into();
        let mut settings = Settings::<OverShards>::new(CLUSTER, id, identity, members);
        settings.limits.idle_timeout = 10 * TIMEOUT;
        let link = LinkControl::new(id.0.into());
        settings.link = Some(link.clone());
        links.insert(id, link);
        machines.insert(id, node::start(settings).await.unwrap());
    }
    let mut addresses = exchange_addresses(machines.values());
    let identity = ca.issue(Role::Client).unwrap();
    let connect = |addresses| Client::connect(addresses, &identity, Limits::default(), None);
    increment_in_first_shard(&connect(addresses.clone()).unwrap()).await;
    until_quiescent(&machines).await;

    let leader = machines.values().find_map(|node| node.status().leader);
    let lost_node = leader.unwrap();
    links[&lost_node].command("isolate").unwrap();
    addresses.remove(&lost_node);
    increment_in_first_shard(&connect(addresses).unwrap()).await;
}
