//! Reads that wait for an index which the next leader's log may never reach.

use super::*;
use std::time::Duration;

/// A node that confirmed a read at index 3 as the leader, and was deposed before it applied anything.
fn deposed_leader(successor: Option<NodeId>) -> (Node, CallId) {
    let mut node = Node::new(1, Limits::default());
    let leader_changed =
        |leader, term| Event::LeaderChanged { leader, epoch: Epoch::of_term(term) };
    node.deliver(leader_changed(Some(NodeId(1)), 1));
    let read_call = node.call(1, kv::encode(&get()));
    let Some(Request::Read { token }) = node.outbox.requests.pop() else {
        panic!("the service requests a read index");
    };
    let index = Index(3);
    node.deliver(Event::ReadReady { token, index });
    node.deliver(leader_changed(successor, 2));
    (node, read_call)
}

fn next_wake(node: &Node) -> Option<Time> {
    Service::<Raft>::next_wake(&node.service)
}

#[test]
fn a_waiting_read_is_sent_to_the_new_leader_once_the_log_stands_still() {
    let (mut node, read_call) = deposed_leader(Some(NodeId(2)));
    let first_check_at = next_wake(&node).expect("a read is waiting");
    let early_time = Time::ZERO + Duration::from_millis(1);
    node.service.wake(early_time, &mut node.outbox);
    assert_eq!(node.outbox.answers, []);

    let mut other_node = Node::new(2, Limits::default());
    other_node.call(0, Bytes::new());
    node.commit(other_node.take_proposed());
    node.service.wake(first_check_at, &mut node.outbox);
    assert_eq!(node.outbox.answers, [], "the log has advanced");

    let second_check_at = next_wake(&node).expect("the read is still waiting");
    node.service.wake(second_check_at, &mut node.outbox);
    let redirect = Answer::Refused(Refusal::NotLeader(Some(NodeId(2))));
    assert_eq!(node.outbox.answers, [(read_call, redirect)]);
    assert_eq!(next_wake(&node), None);
}

#[test]
fn a_read_keeps_waiting_while_no_leader_is_known() {
    let (node, _) = deposed_leader(None);
    assert_eq!(next_wake(&node), None);
    assert_eq!(node.outbox.answers, []);
}
