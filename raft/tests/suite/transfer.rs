//! A leadership transfer behind a long queue.

use crate::cluster::{Group, NodeExt as _};
use consensus_core::{
    Algorithm, Input, NodeId, Token, contract::replicated_log::Request, log::Commands,
};
use raft::Timer;

#[test]
fn a_transfer_waits_for_the_proposals_in_flight() {
    let mut group = Group::with_leader(3);
    group.node(1).propose(Commands::one(b"queued"));
    let transfer = Request::TransferLeadership { token: Token(9), to: Some(NodeId(2)) };
    group.node(1).batch([Input::Request(transfer)]);
    for _ in 0..5 {
        group.node(1).batch([Input::Timer(Timer::Transfer)]);
    }
    group.settle(|_, _| {});
    assert_eq!(group.node(1).protocol.leader(), Some(NodeId(2)));
}
