//! Clusters that are created from a state: import, restore and the recovery from a lost quorum.

use crate::{
    applications::{CommandList, Log, decode, encode},
    cluster::{Cluster, MEMBERS, TestStore},
    logs::{change_membership, has_dropped, start_cluster},
};
use bytes::Bytes;
use consensus_core::{
    ClusterId, Index, NodeId,
    contract::replicated_log::MemberChange,
    node::{DropReason, LogEvent, LogTail, Node, NodeError, NodeOptions},
};
use std::time::Duration;

const IMPORTED: [u64; 3] = [1_000_001, 1_000_002, 1_000_003];

fn state_of(commands: &[u64]) -> Bytes {
    encode(&(commands.to_vec(), Bytes::new()))
}

fn options<P: Log>(cluster: u128) -> NodeOptions<P::Options> {
    let mut options = NodeOptions::from(P::cheap_membership_options());
    options.cluster = Some(ClusterId(cluster));
    options.part_bytes = 4;
    options
}

fn import<P: Log>(fail_at: Option<u64>) -> Cluster<P, CommandList> {
    let create = |id, store, options| {
        Node::create_from(id, &MEMBERS, store, options, Index(1), state_of(&IMPORTED))
    };
    let mut cluster = Cluster::<P, CommandList>::with_options(options::<P>(1), fail_at, create);
    cluster.history.commands = IMPORTED.into();
    cluster
}

fn an_import_survives_every_crash<P: Log>() {
    let point_count = import::<P>(None).crash_points.passed_count.get();
    assert!(point_count >= 3 * 2 * 5, "the state has several parts");
    for point in 0..point_count {
        let mut cluster = import::<P>(Some(point));
        cluster.complete_operations(2);
        MEMBERS.into_iter().for_each(|id| cluster.restart(id));
        cluster.complete_operations(1);
        cluster.converge();
        assert!(
            cluster.running_nodes.values().all(|(node, _)| node.dropped_messages().count() == 0)
        );
        assert_eq!(cluster.history.warnings, [""; 0]);
    }
}

/// Follows the guide, and returns the survivor's tail, its last index and its commands.
fn read_survivor<P: Log>(id: NodeId, store: TestStore) -> (LogTail, Index, Vec<u64>) {
    let mut node = Node::<P, _>::open(id, store, P::cheap_membership_options()).unwrap();
    let mut applied = Index::ZERO;
    let mut state = Vec::new();
    node.step(Duration::ZERO, |_, _| {}).unwrap();
    assert_eq!(node.log_tail(), None, "the events come first");
    let mut runs = Vec::new();
    while let Some(event) = node.next_event() {
        match event {
            LogEvent::Restore { index, state: restored } => {
                (state, _) = decode::<(_, Bytes)>(&restored);
                applied = index;
            }
            LogEvent::Committed { commands, .. } => runs.push(commands),
            _ => {}
        }
    }
    let tail = node.log_tail().unwrap();
    for commands in runs.iter().chain(&tail.commands) {
        state.extend(commands.iter().map(decode::<u64>));
        applied = commands.last();
    }
    (tail, applied, state)
}

fn a_cluster_is_recovered_from_a_survivor_that_cannot_join_by_accident<P: Log>() {
    let (mut cluster, leader, follower) = start_cluster::<P>(P::cheap_membership_options(), 7);
    let survivor = NodeId(6 - leader.0 - follower.0);
    cluster.isolated_node = Some(follower);
    cluster.complete_operations(10);
    // The survivor has stored the last acknowledged commands, but not that they are committed.
    cluster.submit();
    let target_count = cluster.history.commands.len() + 3;
    while cluster.history.commands.len() < target_count {
        cluster.run_ticks(1);
    }
    cluster.running_nodes.clear();
    cluster.isolated_node = None;
    let read = |id| read_survivor::<P>(id, cluster.stores[&id].clone());
    let (tail, index, commands) = read(survivor);
    assert_eq!(LogTail::combine(&[tail, read(follower).0]).unwrap().0, 0);
    assert!(commands.starts_with(&cluster.history.commands));

    cluster.history.commands.clone_from(&commands);
    for id in [leader, follower] {
        let store = cluster.replace_store(id);
        let node =
            Node::create_from(id, &MEMBERS, store, options::<P>(2), index, state_of(&commands));
        cluster.running_nodes.insert(id, (node.unwrap(), CommandList::default()));
    }
    cluster.restart(survivor);
    cluster.complete_operations(3);
    cluster.run_ticks(200);
    assert!(has_dropped(&cluster, &DropReason::OtherCluster));
    assert_eq!(cluster.node(survivor).leader(), None);
    let reopened = Node::<P, _>::open(survivor, cluster.stores[&survivor].clone(), options::<P>(2));
    assert!(matches!(reopened, Err(NodeError::OtherCluster)));

    let node =
        Node::join(survivor, &MEMBERS, cluster.replace_store(survivor), options::<P>(2)).unwrap();
    let member = node.member();
    cluster.running_nodes.insert(survivor, (node, CommandList::default()));
    change_membership(&mut cluster, MemberChange::Remove(survivor), |members| {
        members.find(survivor).is_none()
    });
    change_membership(&mut cluster, MemberChange::AddLearner(member), |members| {
        members.find(survivor).is_some()
    });
    // These options name no cluster, so the nodes use the stored ID.
    MEMBERS.into_iter().for_each(|id| cluster.restart(id));
    assert_eq!(MEMBERS.map(|id| cluster.node(id).cluster()), [Some(ClusterId(2)); 3]);
    cluster.complete_operations(1);
    cluster.converge();
}

fn members_with_different_origins_form_no_quorum<P: Log>() {
    let id = NodeId(2);
    let create_from = |cluster, index, commands: &[u64]| {
        let store = TestStore::default();
        Node::<P, _>::create_from(
            id,
            &MEMBERS,
            store,
            options::<P>(cluster),
            index,
            state_of(commands),
        )
    };
    for (node, reason) in [
        (create_from(2, Index(1), &IMPORTED), DropReason::OtherCluster),
        (create_from(1, Index(2), &IMPORTED), DropReason::OtherInitialState),
        (create_from(1, Index(1), &IMPORTED[..2]), DropReason::OtherInitialState),
        (
            Node::create(id, &MEMBERS, TestStore::default(), options::<P>(1)),
            DropReason::OtherInitialState,
        ),
    ] {
        let mut cluster = import::<P>(None);
        cluster.running_nodes.remove(&NodeId(3));
        cluster.running_nodes.insert(id, (node.unwrap(), CommandList::default()));
        cluster.run_ticks(300);
        assert!(has_dropped(&cluster, &reason), "{reason}");
        cluster.history.warnings.sort();
        let warning_about =
            |peer| format!("a message from node {peer} was dropped, because {reason}");
        assert_eq!(cluster.history.warnings, [1, 2].map(warning_about));
        assert!(cluster.running_nodes.values().all(|(node, _)| node.leader().is_none()));
    }
}

fn invalid_arguments_leave_the_store_blank<P: Log>() {
    for (members, options, index) in [
        (MEMBERS, P::Options::default().into(), Index(1)),
        (MEMBERS, options::<P>(1), Index::ZERO),
        ([NodeId(1); 3], options::<P>(1), Index(1)),
    ] {
        let store = TestStore::default();
        let node = Node::<P, _>::create_from(
            NodeId(1),
            &members,
            store.clone(),
            options,
            index,
            "several parts",
        );
        assert!(matches!(node, Err(NodeError::Config(_))));
        assert!(store.contents().is_empty());
    }
}

for_both_logs!(
    an_import_survives_every_crash,
    a_cluster_is_recovered_from_a_survivor_that_cannot_join_by_accident,
    members_with_different_origins_form_no_quorum,
    invalid_arguments_leave_the_store_blank
);

#[test]
fn a_tail_reports_the_commands_behind_a_gap() {
    use consensus_core::{Token, node::MemoryStore};
    let create =
        |id| Node::create(id, &MEMBERS, MemoryStore::new(), multipaxos::Options::default());
    let mut nodes: [multipaxos::Node<_>; 3] = MEMBERS.map(|id| create(id).unwrap());
    let mut now = Duration::ZERO;
    let mut run = |nodes: &mut [multipaxos::Node<_>; 3], millis, isolated_index| {
        for _ in 0..millis {
            now += Duration::from_millis(1);
            for from in 0..3 {
                let mut messages = Vec::new();
                nodes[from].step(now, |to, bytes| messages.push((to, bytes.to_vec()))).unwrap();
                while nodes[from].next_event().is_some() {}
                for (to, bytes) in messages {
                    let to = usize::from(to.0) - 1;
                    if isolated_index != Some(from) && isolated_index != Some(to) {
                        nodes[to].receive(MEMBERS[from], bytes);
                    }
                }
            }
        }
    };
    run(&mut nodes, 2_000, None);
    let leader = usize::from(nodes[0].leader().unwrap().0) - 1;
    let [with_gap, without_gap] = [1, 2].map(|offset| (leader + offset) % 3);
    nodes[leader].propose(Token(1), b"a");
    run(&mut nodes, 4, Some(with_gap));
    nodes[leader].propose(Token(2), b"b");
    run(&mut nodes, 1, Some(without_gap));
    nodes[with_gap].step(now, |_, _| {}).unwrap();
    while nodes[with_gap].next_event().is_some() {}
    let has_gap = |index: usize| nodes[index].log_tail().unwrap().has_gap;
    assert!(has_gap(with_gap) && !has_gap(without_gap));
}
