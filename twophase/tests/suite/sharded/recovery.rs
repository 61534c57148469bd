//! The order of events at a new leader, as an application of `Sharded` sees it. The store cannot show
//! it, because it holds its own transactions back until it has recovered.

use super::{
    ShardOptions,
    cluster::{Cluster, add_operation, one_key_per_shard},
};
use bytes::Bytes;
use consensus_core::{
    Input, NodeId, Token,
    contract::atomic_commit,
    sharded::{Event, Request},
};
use std::time::Duration;

const SHARD: NodeId = NodeId(1);

/// Work that overtook the recovery would be prepared against an empty resource.
#[test]
fn a_new_leader_restores_its_resource_before_it_prepares_new_work() {
    let mut cluster = Cluster::new(1, ShardOptions::default(), Duration::from_secs(2));
    let [key, ..] = one_key_per_shard();
    let deposit = cluster.call(0, 1, &add_operation(&[(&key, 10)]));
    cluster.await_response(deposit);
    cluster.run_for(Duration::from_secs(1));

    let (leader, _) = cluster.hosts()[&SHARD];
    cluster.world.observe();
    cluster.world.crash(leader, None);
    let deadline = cluster.world.now() + Duration::from_secs(5);
    let mut order = Vec::new();
    while !order.contains(&"prepare") {
        assert!(cluster.world.now() < deadline, "the work is never prepared: {order:?}");
        cluster.step();
        for (node, event) in cluster.world.take_told() {
            match event {
                Event::Hosting { shard: SHARD, run: Some(run) } => {
                    let work = vec![(SHARD, Bytes::from_static(b"work"))];
                    let request = atomic_commit::Request::Begin { token: Token(1), work };
                    let input = Input::Request(Request::Node { shard: SHARD, run, request });
                    assert_eq!(cluster.world.input(usize::from(node.0) - 1, input), Ok(true));
                }
                Event::Node { shard: SHARD, event, .. } => match event {
                    atomic_commit::Event::Commit { .. } => order.push("redo"),
                    atomic_commit::Event::Prepare { .. } => order.push("prepare"),
                    _ => {}
                },
                _ => {}
            }
        }
    }
    assert_eq!(order, ["redo", "prepare"]);
}
