//! The first election after a start, in both replicated logs. No timer expires by itself here.

use consensus_core::{
    Algorithm, Boot, Effects, Input, Lsn, Members, NodeId, Outlet, Protocol, Stepper, Time,
    sim::bare::Bare,
};
use multipaxos::{Message, MultiPaxos};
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

fn new_multipaxos_node(first_leader: Option<NodeId>) -> MultiPaxos {
    let members = Members::new(NODES).expect("distinct nodes");
    let config = MultiPaxos::config(&Default::default(), &members, NodeId(1)).expect("it fits");
    let mut node = <MultiPaxos as Protocol>::recover(config, Boot(1), []).expect("an empty disk");
    first_leader.into_iter().for_each(|first_leader| choose(&mut node, first_leader));
    node
}

#[derive(Default)]
struct HeartbeatReceivers(Vec<NodeId>);

impl<E> Outlet<Message, E> for HeartbeatReceivers {
    fn message(&mut self, to: NodeId, message: Message) {
        self.0.extend(matches!(message, Message::Heartbeat { .. }).then_some(to));
    }
    fn event(&mut self, _: E) {}
    fn release(&mut self, _: Lsn) {}
}

#[test]
fn the_chosen_multipaxos_node_repeats_its_heartbeat_to_a_peer_that_appears() {
    for (first_leader, expected) in [(NodeId(1), &[2, 3, 2][..]), (NodeId(3), &[2, 3])] {
        let mut node = new_multipaxos_node(Some(first_leader));
        let (mut stepper, mut receivers) = (Stepper::new(Lsn::ZERO), HeartbeatReceivers::default());
        let heartbeat =
            Input::Receive { from: NodeId(2), message: Message::Heartbeat { round: 1 } };
        stepper.step(&mut node, Time::ZERO, [Input::Start, heartbeat], &mut receivers);
        assert_eq!(receivers.0.iter().map(|node| node.0).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn another_multipaxos_node_waits_one_round_for_the_chosen_one() {
    let rounds_before_campaign = |first_leader: Option<NodeId>| {
        let mut node = new_multipaxos_node(first_leader);
        let mut effects = Effects::new(Lsn::ZERO);
        node.handle(Time::ZERO, Input::Start, &mut effects);
        (1..10).find(|&round| {
            let (promised, leader, chosen) = Default::default();
            let message = Message::Alive { round, promised, leader, chosen };
            node.handle(Time::ZERO, Input::Receive { from: NodeId(2), message }, &mut effects);
            node.handle(Time::ZERO, Input::Timer(multipaxos::Timer::Heartbeat), &mut effects);
            effects.take_timers().any(|(timer, _)| timer == multipaxos::Timer::Campaign)
        })
    };
    assert_eq!(rounds_before_campaign(None), Some(1));
    assert_eq!(rounds_before_campaign(Some(NodeId(3))), Some(2));
    assert_eq!(rounds_before_campaign(Some(NodeId(9))), Some(1), "not a voter");
}
