//! A node's handling of an incorrect manifest from its application or a peer.

use crate::cluster::{Node, NodeExt as _, config};
use consensus_core::{
    Epoch, Index, Input, NodeId, Protocol as _,
    contract::replicated_log::{Manifest, Membership, Request, SnapshotId},
    log::Commands,
};
use raft::{Message, Timer};

#[test]
fn a_snapshot_with_a_wrong_epoch_costs_no_entry_at_a_restart() {
    let mut node = Node::with_records(config(1, 1), []);
    node.batch([Timer::Quiet, Timer::Election].map(Input::Timer));
    for _ in 0..3 {
        node.propose(Commands::one(b"x"));
    }
    node.report_snapshot(Index(2), Epoch::of_term(7));
    let status_before = node.protocol.status();
    assert_eq!((status_before.base, status_before.last), (Index(2), Index(4)));
    let restarted_node = Node::start(config(1, 1), node.disk).expect("a legal disk");
    assert_eq!(restarted_node.protocol.status().last, status_before.last);
}

#[test]
fn a_snapshot_of_a_group_without_voters_is_rejected() {
    let mut node = Node::with_records(config(2, 3), []);
    let heartbeat = Message::Heartbeat { term: 1, commit: Index::ZERO, round: 1 };
    node.receive(1, heartbeat);
    for (members, expected_last_index) in [(Membership::default(), 0), (config(2, 3).members, 5)] {
        let manifest = Manifest {
            id: SnapshotId(1),
            index: Index(5),
            epoch: Epoch::of_term(1),
            members,
            coming: Vec::new(),
            size: 0,
        };
        node.batch([Input::Request(Request::SnapshotReceived {
            from: NodeId(1),
            manifest: Box::new(manifest),
        })]);
        assert_eq!(node.protocol.status().last, Index(expected_last_index));
    }
}
