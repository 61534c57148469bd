//! Appends replace heartbeats in a group that shares its node with others.

use crate::cluster::{Group, NodeExt as _};
use consensus_core::{
    Input, Protocol as _, Token, contract::replicated_log::Request, log::Commands,
};
use raft::{Message, Timer};

/// A group that may quiesce, whose leader has just sent a round of heartbeats.
fn hosted_group() -> Group {
    let mut group = Group::with_leader(3);
    group.node(1).protocol.may_rest(100);
    tick_and_count_heartbeats(&mut group);
    group
}

/// Expires the leader's heartbeat timer, and counts the heartbeats.
fn tick_and_count_heartbeats(group: &mut Group) -> usize {
    group.node(1).batch([Input::Timer(Timer::Heartbeat)]);
    let mut heartbeat_count = 0;
    group.settle(|_, message| {
        heartbeat_count += usize::from(matches!(message, Message::Heartbeat { .. }))
    });
    heartbeat_count
}

#[test]
fn an_acknowledged_append_replaces_one_heartbeat() {
    let mut group = hosted_group();
    group.node(1).propose(Commands::one(b"x"));
    group.settle(|_, _| {});
    assert_eq!(tick_and_count_heartbeats(&mut group), 0);
    assert_eq!(tick_and_count_heartbeats(&mut group), 2);
}

#[test]
fn an_append_that_a_follower_missed_replaces_no_heartbeat() {
    let mut group = hosted_group();
    group.node(1).propose(Commands::one(b"x"));
    group.settle_without(3);
    assert_eq!(tick_and_count_heartbeats(&mut group), 2);
}

#[test]
fn a_read_whose_round_was_lost_gets_another() {
    let mut group = hosted_group();
    group.node(1).propose(Commands::one(b"x"));
    group.settle(|_, _| {});
    let read = Request::Read { token: Token(1) };
    group.node(1).batch([Input::Request(read)]);
    group.node(1).take_sent();
    assert_eq!(tick_and_count_heartbeats(&mut group), 2);
}
