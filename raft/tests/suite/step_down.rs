//! The behaviour of a leader after it has stepped down.

use consensus_core::{
    Algorithm, Input, NodeId,
    contract::replicated_log::{Request, SnapshotId},
    sim::{World, measure::Laboratory},
};
use raft::{Options, Raft};
use std::time::Duration;

fn leader(world: &World<Raft>, node: NodeId) -> Option<NodeId> {
    world.protocol(node).and_then(Raft::leader)
}

/// The former leader is still sending a snapshot, and cannot vote because its disk is full. The two
/// others are a majority only with the snapshot's receiver.
#[test]
fn the_messages_of_a_leader_that_has_stepped_down_delay_no_election() {
    let laboratory = Laboratory::<Options> {
        settle: Duration::from_secs(2),
        ..Laboratory::default()
    };
    let mut world = laboratory.world::<Raft>().expect("it starts");
    let old = leader(&world, NodeId(1)).expect("one leads");
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|node| *node != old).collect();
    for other in &others {
        world.cut(old, *other);
        world.cut(*other, old);
    }
    let mut end = world.now();
    for bytes in 1..=500 {
        end = end + Duration::from_millis(20);
        while world.next().is_some_and(|next| next <= end) {
            world.step().expect("no violation");
        }
        let (peer, id) = (old, SnapshotId(1));
        let moved = Request::SnapshotProgress { peer, id, bytes };
        let node_index = usize::from(others[0].0) - 1;
        let input = world.input(node_index, Input::Request(moved));
        input.expect("no violation");
        let new = leader(&world, others[0]);
        if new.is_some_and(|new| new != old) && new == leader(&world, others[1]) {
            assert!(bytes > 50, "bytes that move are contact, for a while");
            return;
        }
    }
    panic!("ten seconds without a leader");
}
