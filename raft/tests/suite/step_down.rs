//! The behaviour of a leader after it has stepped down.

use consensus_core::{
    Algorithm, Input, NodeId,
    contract::replicated_log::{Request, SnapshotId},
    sim::{World, measure::Laboratory},
};
use raft::{Options, Raft};
use std::time::Duration;

fn leader_known_to(world: &World<Raft>, node: NodeId) -> Option<NodeId> {
    world.protocol(node).and_then(Raft::leader)
}

/// The former leader is still sending a snapshot, and cannot vote because its disk is full. The two
/// others are a majority only with the snapshot's receiver.
#[test]
fn the_messages_of_a_leader_that_has_stepped_down_delay_no_election() {
    let laboratory =
        Laboratory::<Options> { settle: Duration::from_secs(2), ..Laboratory::default() };
    let mut world = laboratory.world::<Raft>().expect("it starts");
    let old_leader = leader_known_to(&world, NodeId(1)).expect("one leads");
    let followers: Vec<NodeId> = (1..=3).map(NodeId).filter(|node| *node != old_leader).collect();
    for follower in &followers {
        world.cut(old_leader, *follower);
        world.cut(*follower, old_leader);
    }
    let mut step_deadline = world.now();
    for transferred_bytes in 1..=500 {
        step_deadline = step_deadline + Duration::from_millis(20);
        while world.next().is_some_and(|next| next <= step_deadline) {
            world.step().expect("no violation");
        }
        let (peer, id) = (old_leader, SnapshotId(1));
        let progress_report = Request::SnapshotProgress { peer, id, bytes: transferred_bytes };
        let node_index = usize::from(followers[0].0) - 1;
        let input_result = world.input(node_index, Input::Request(progress_report));
        input_result.expect("no violation");
        let new_leader = leader_known_to(&world, followers[0]);
        if new_leader.is_some_and(|new_leader| new_leader != old_leader)
            && new_leader == leader_known_to(&world, followers[1])
        {
            assert!(transferred_bytes > 50, "bytes that move are contact, for a while");
            return;
        }
    }
    panic!("ten seconds without a leader");
}
