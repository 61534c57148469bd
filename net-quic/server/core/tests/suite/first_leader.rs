//! The first election after a start, in both replicated logs. No timer expires by itself here.

use consensus_core::{
    Algorithm, Boot, Effects, Input, Lsn, Members, NodeId, Protocol, Time, sim::bare::Bare,
};
use multipaxos::MultiPaxos;
use raft::{Raft, Timer};
use std::time::Duration;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn choose<A: Algorithm>(protocol: &mut A, first_leader: NodeId) {
    protocol.may_rest(3);
    protocol.set_first_leader(first_leader);
}

/// Reports the start of every node to the others, as hosts do, and returns each node's leader.
fn leaders_after_reports<A: Algorithm>(nodes: &mut Bare<A>) -> [Option<NodeId>; 3] {
    for node in NODES {
        for peer in NODES.into_iter().filter(|peer| *peer != node) {
            nodes.input(node, Input::Unreachable(peer));
        }
    }
    nodes.settle(|_, _| None);
    NODES.map(|node| nodes.protocol(node).leader())
}

fn the_chosen_node_wins_at_once_and_deposes_no_leader<A: Algorithm>() {
    for (chosen, other) in [(NodeId(2), NodeId(3)), (NodeId(3), NodeId(1))] {
        let mut nodes = Bare::<A>::new(3, &A::Options::default());
        NODES.into_iter().for_each(|node| choose(nodes.protocol_mut(node), chosen));
        assert_eq!(leaders_after_reports(&mut nodes), [Some(chosen); 3]);
        choose(nodes.protocol_mut(other), other);
        assert_eq!(leaders_after_reports(&mut nodes), [Some(chosen); 3]);
    }
    let mut nodes = Bare::<A>::new(3, &A::Options::default());
    assert_eq!(leaders_after_reports(&mut nodes), [None; 3], "without a choice");
}

#[test]
fn raft_elects_the_chosen_node() {
    the_chosen_node_wins_at_once_and_deposes_no_leader::<Raft>();
}

#[test]
fn multipaxos_elects_the_chosen_node() {
    the_chosen_node_wins_at_once_and_deposes_no_leader::<MultiPaxos>();
}

#[test]
fn another_raft_node_has_the_usual_timeout_from_its_first_contact() {
    let election_delay = |first_leader: Option<NodeId>, has_contact: bool| {
        let members = Members::new(NODES).expect("distinct nodes");
        let config = Raft::config(&Default::default(), &members, NodeId(1)).expect("it fits");
        let mut node = <Raft as Protocol>::recover(config, Boot(1), []).expect("an empty disk");
        first_leader.into_iter().for_each(|first_leader| choose(&mut node, first_leader));
        let mut effects = Effects::new(Lsn::ZERO);
        let contact = has_contact.then_some(Input::Unreachable(NodeId(2)));
        for input in [Input::Start].into_iter().chain(contact).chain([Input::Timer(Timer::Quiet)]) {
            node.handle(Time::ZERO, input, &mut effects);
            node.flush(Time::ZERO, &mut effects);
        }
        let (timer, delay) = effects.take_timers().next_back().expect("a timer is set");
        assert_eq!(timer, Timer::Election);
        *delay.expect("it runs").end()
    };
    let usual_delay = election_delay(None, false);
    assert!(election_delay(Some(NodeId(3)), false) > usual_delay + Duration::from_secs(10));
    assert_eq!(election_delay(Some(NodeId(3)), true), usual_delay);
    assert_eq!(election_delay(Some(NodeId(9)), false), usual_delay, "not a voter");
}
