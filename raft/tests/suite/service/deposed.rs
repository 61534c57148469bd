//! Reads that wait for an index which the next leader's log may never reach.

use super::*;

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

#[test]
fn a_waiting_read_is_redirected_whether_or_not_a_new_leader_is_known() {
    for successor in [Some(NodeId(2)), None] {
        let (node, read_call) = deposed_leader(successor);
        let redirect = Answer::Refused(Refusal::NotLeader(successor));
        assert_eq!(node.outbox.answers, [(read_call, redirect)]);
    }
}
