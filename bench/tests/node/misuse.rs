//! Mistakes in the use of a node are typed errors or counted drops.

use crate::cluster::{MEMBERS, SyncMode, TestStore};
use paxos::{
    DropReason, Instance, Node, NodeError, NodeId, Options, Request, Store as _, Token, Version,
};
use std::time::Duration;

fn create_node(id: u16, options: Options) -> Node<TestStore> {
    Node::create(NodeId(id), &MEMBERS, TestStore::default(), options).unwrap()
}

fn options_with_other_quorums() -> Options {
    Options { phase1: Some(3), phase2: Some(1), ..Options::default() }
}

/// Returns the node's `Prepare` to node 2.
fn prepare_message(node: &mut Node<TestStore>) -> Vec<u8> {
    let instance = Instance { key: "key".into(), version: Version(1) };
    node.request(Request::Propose { token: Token(1), instance, value: "value".into() });
    let mut sent_messages = Vec::new();
    node.step(Duration::ZERO, |to, bytes| sent_messages.push((to, bytes.to_vec()))).unwrap();
    sent_messages.into_iter().find(|(to, _)| *to == NodeId(2)).unwrap().1
}

fn step_expecting_no_messages(node: &mut Node<TestStore>) -> Result<(), NodeError> {
    node.step(Duration::ZERO, |_, _| panic!("the node responded"))
}

#[test]
fn a_store_opens_only_for_its_own_node_and_settings() {
    let store = create_node(1, Options::default()).into_store();
    let open = |id, store| Node::open(NodeId(id), store, Options::default());
    assert!(matches!(open(1, TestStore::default()), Err(NodeError::BlankStore)));
    assert!(matches!(open(2, store.clone()), Err(NodeError::ForeignStore { .. })));
    let raft_open_result = raft::Node::open(NodeId(1), store.clone(), raft::Options::default());
    assert!(matches!(raft_open_result, Err(NodeError::ForeignStore { .. })));
    let recreate_result = Node::create(NodeId(1), &MEMBERS, store.clone(), Options::default());
    assert!(matches!(recreate_result, Err(NodeError::UsedStore)));
    let reopen_result = Node::open(NodeId(1), store.clone(), options_with_other_quorums());
    assert!(matches!(reopen_result, Err(NodeError::SettingChanged { .. })));
    open(1, store).unwrap();
}

#[test]
fn invalid_members_leave_the_store_blank() {
    for members in [[2, 3], [1, 1], [0, 1]] {
        let store = TestStore::default();
        let create_result =
            Node::create(NodeId(1), &members.map(NodeId), store.clone(), Options::default());
        assert!(matches!(create_result, Err(NodeError::Config(_))));
        assert!(store.contents().is_empty());
    }
}

#[test]
fn a_lost_block_is_reported_as_damage() {
    let mut node = create_node(1, Options::default());
    prepare_message(&mut node);
    let open = |store| Node::open(NodeId(1), store, Options::default());
    let mut store = open(node.into_store()).unwrap().into_store();
    store.release(3).unwrap();
    assert!(matches!(open(store), Err(NodeError::Damaged(_))));
}

#[test]
fn a_node_sends_nothing_after_a_failed_write() {
    let mut node = create_node(2, Options::default());
    let crash_points = &node.store().crash_points;
    crash_points.fail_at.set(Some(crash_points.passed_count.get()));
    node.receive(NodeId(1), prepare_message(&mut create_node(1, Options::default())));
    assert!(matches!(step_expecting_no_messages(&mut node), Err(NodeError::Store(_))));
    assert!(matches!(step_expecting_no_messages(&mut node), Err(NodeError::Stopped)));
}

#[test]
fn a_promise_waits_for_the_peers_disk_and_then_for_its_own_record() {
    let mut node = create_node(2, Options::default());
    node.store().crash_points.sync_mode.set(SyncMode::Late);
    node.receive(NodeId(1), prepare_message(&mut create_node(1, Options::default())));
    for _ in 0..2 {
        step_expecting_no_messages(&mut node).unwrap();
        step_expecting_no_messages(&mut node).unwrap();
        assert_ne!(node.deadline(), Some(Duration::ZERO), "the loop would spin");
        node.store_mut().sync();
    }
    let mut receivers = Vec::new();
    node.step(Duration::ZERO, |to, _| receivers.push(to)).unwrap();
    assert_eq!(receivers, [NodeId(1)]);
}

#[test]
fn time_cannot_go_back() {
    let mut node = create_node(1, Options::default());
    node.step(Duration::from_secs(1), |_, _| {}).unwrap();
    assert!(matches!(step_expecting_no_messages(&mut node), Err(NodeError::TimeWentBack)));
    node.step(Duration::from_secs(1), |_, _| {}).unwrap();
}

#[test]
fn bad_messages_are_counted_and_dropped() {
    let drop_reason = |from, to, message: &[u8]| {
        let mut node = create_node(to, Options::default());
        node.receive(NodeId(from), message.to_vec());
        step_expecting_no_messages(&mut node).unwrap();
        let (peer, count, reason) = node.dropped_messages().next().unwrap();
        assert_eq!((peer, count), (NodeId(from), 1));
        reason.clone()
    };
    let message = prepare_message(&mut create_node(1, Options::default()));
    for length in 0..message.len() {
        assert!(matches!(drop_reason(1, 2, &message[..length]), DropReason::Malformed(_)));
    }
    assert_eq!(drop_reason(3, 2, &message), DropReason::Misrouted);
    assert_eq!(drop_reason(1, 3, &message), DropReason::Misrouted);
    let two_member_node =
        Node::create(NodeId(1), &MEMBERS[..2], TestStore::default(), Options::default());
    for (mut node, setting) in [
        (create_node(1, options_with_other_quorums()), "phase1"),
        (two_member_node.unwrap(), "members"),
    ] {
        assert_eq!(
            drop_reason(1, 2, &prepare_message(&mut node)),
            DropReason::SettingDiffers(setting.into())
        );
    }
}
