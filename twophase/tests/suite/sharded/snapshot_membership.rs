//! A shard takes a snapshot while a membership change is appended but not committed.

use super::{ShardOptions, Shards};
use consensus_core::{
    Algorithm, Input, Invariants, Members, NodeId, Protocol,
    contract::replicated_log::MemberChange,
    sharded::{Event, Request},
    sim::manual_cluster::{Cluster, Node},
};
use std::{collections::BTreeSet, time::Duration};

type Message = <Shards as Protocol>::Message;
const SHARD: NodeId = NodeId(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// Lets time pass. Timers expire a millisecond late at the `ticking_nodes` machines, and not at all at
/// the others. A message arrives if `should_deliver` accepts it.
fn run_for(
    cluster: &mut Cluster<Shards>,
    millis: u64,
    ticking_nodes: &[u16],
    should_deliver: impl Fn(u16, u16, &Message) -> bool,
) {
    for _ in 0..millis {
        let due_at = cluster.now;
        cluster.now = due_at + MILLISECOND;
        for (from, to, message) in std::mem::take(&mut cluster.network) {
            if should_deliver(from, to, &message) {
                cluster.receive(from, to, message);
            }
        }
        for node in ticking_nodes {
            while let Some((_, timer)) =
                cluster[*node].next_timer().filter(|(deadline, _)| *deadline <= due_at)
            {
                cluster.expire(*node, timer);
            }
        }
    }
}

fn remove_member(cluster: &mut Cluster<Shards>, leader: u16, node: u16) {
    let membership_index = cluster[leader].events.iter().rev().find_map(|event| match event {
        Event::Members { group, .. } => Some(group.index),
        _ => None,
    });
    let request = Request::ChangeMembers {
        shard: SHARD,
        since: membership_index.unwrap_or_default(),
        change: Box::new(MemberChange::Remove(NodeId(node))),
    };
    cluster.ask(leader, request);
}

/// The disk asks for space until the shard has taken a snapshot and dropped its entries.
fn reclaim(cluster: &mut Cluster<Shards>, node: u16) {
    let before_lsn = cluster[node].last().next();
    (0..3).for_each(|_| cluster.input(node, Input::Reclaim(before_lsn)));
}

/// Runs a schedule in which only messages are lost. Returns the properties that were violated.
fn run_schedule(configure_machine: fn(&mut Shards)) -> BTreeSet<&'static str> {
    let members = Members::new((1..=4).map(NodeId)).expect("four nodes are a cluster");
    let options = ShardOptions { shards: 1, ..ShardOptions::default() };
    let config = |node| Shards::config(&options, &members, NodeId(node)).expect("the options fit");
    let mut cluster = Cluster::<Shards>::default();
    cluster.invariants = Some(Invariants::new(&config(1)));
    cluster.violations = Some(Vec::new());
    for id in 1..=4 {
        let mut node = Node::recover(config(id), []).expect("a blank disk is legal");
        configure_machine(&mut node.protocol);
        cluster.start(id, node);
    }
    let is_kind = |message: &Message, kind: &str| format!("{message:?}").contains(kind);

    // Machine 1 leads; 3 is cut off and falls behind.
    run_for(&mut cluster, 400, &[1], |from, to, _| from != 3 && to != 3);
    // Machine 1 appends the removal of 4 and sends a snapshot to 3. The entry reaches no machine.
    remove_member(&mut cluster, 1, 4);
    reclaim(&mut cluster, 1);
    run_for(&mut cluster, 250, &[1], |_, _, message| !is_kind(message, " Membership \""));
    let base = cluster[3].protocol.status()[0].group.base;
    assert!(base.0 > 0, "machine 3 has not received the snapshot");
    // Machine 2 is elected while 1 is cut off, so 4 is never removed.
    run_for(&mut cluster, 400, &[2, 3, 4], |from, to, message| {
        from != 1 && to != 1 && (from == 2 || !is_kind(message, "RequestVote"))
    });
    run_for(&mut cluster, 2000, &[1, 2, 3, 4], |_, _, _| true);
    // The network splits into {1, 3} and {2, 4}. With a wrong membership at 3, both sides commit.
    remove_member(&mut cluster, 2, 1);
    run_for(&mut cluster, 2000, &[2, 3, 4], |from, to, _| from % 2 == to % 2);
    run_for(&mut cluster, 2000, &[1, 2, 3, 4], |from, to, message| {
        from % 2 == to % 2 && (from != 1 || !is_kind(message, "RequestVote"))
    });
    let violations = cluster.violations.into_iter().flatten();
    violations.map(|violation| violation.property).collect()
}

#[test]
fn a_snapshot_carries_the_membership_of_its_last_entry() {
    assert_eq!(run_schedule(|_| {}), BTreeSet::new());
}

#[cfg(feature = "faults")]
#[test]
fn a_snapshot_with_the_appended_membership_violates_safety() {
    assert!(!run_schedule(Shards::send_appended_membership).is_empty());
}
