//! The quorum that confirms a read.

use crate::cluster::{Group, Node, NodeExt as _, config};
use consensus_core::{
    Boot, Input, NodeId, Token,
    contract::replicated_log::{Event, MemberChange, Request},
};
use raft::{Config, Message, Raft, Timer};

/// The read joins the heartbeat's round, which no other node exists to confirm.
#[test]
fn a_sole_voter_serves_a_read_that_comes_with_its_heartbeat() {
    let mut node = Node::with_records(config(1, 1), []);
    node.batch([Timer::Quiet, Timer::Election].map(Input::Timer));
    node.events.clear();
    let read = Request::Read { token: Token(1) };
    node.batch([Input::Request(read), Input::Timer(Timer::Heartbeat)]);
    let is_read_ready = |event: &Event| matches!(event, Event::ReadReady { .. });
    assert!(node.events.iter().any(is_read_ready));
}

const READ_INDEX_REQUEST: Message = Message::ReadIndex { term: 1, boot: Boot(1), number: 1 };

/// Delivers `message` from `sender`, and returns the nodes that are sent a read index.
fn nodes_served_after(leader: &mut Node, sender: u16, message: Message) -> Vec<u16> {
    leader.receive(sender, message);
    let sent_messages = leader.take_sent().into_iter();
    let responses =
        sent_messages.filter(|(_, message)| matches!(message, Message::ReadIndexed { .. }));
    responses.map(|(node, _)| node.0).collect()
}

/// Node 1 as the leader of term 1, after `supporters` have voted and stored its first entry.
fn elected_leader(config: Config, supporters: &[u16]) -> Node {
    let mut leader = Node::with_records(config, []);
    leader.batch([Timer::Quiet, Timer::Election].map(Input::Timer));
    let vote = |is_pre_vote| Message::Vote { term: 1, granted: true, pre: is_pre_vote };
    let appended = Message::Appended { term: 1, matched: consensus_core::Index(1) };
    for message in [vote(true), vote(false), appended] {
        for supporter in supporters {
            leader.receive(*supporter, message.clone());
        }
    }
    leader.events.clear();
    leader
}

/// The number of the leader's own reads that are served without any heartbeat response. One read
/// precedes a follower's request, and one follows it and could use a lease.
fn count_own_reads_served(prepare_leader: fn(&mut Raft)) -> usize {
    let mut leader = elected_leader(Config { lease_percent: Some(50), ..config(1, 3) }, &[2]);
    prepare_leader(&mut leader.protocol);
    leader.batch([Input::Request(Request::Read { token: Token(1) })]);
    assert_eq!(nodes_served_after(&mut leader, 2, READ_INDEX_REQUEST), [2]);
    leader.batch([Input::Request(Request::Read { token: Token(2) })]);
    leader.events.iter().filter(|event| matches!(event, Event::ReadReady { .. })).count()
}

#[test]
fn a_request_confirms_no_other_read_and_grants_no_lease() {
    assert_eq!(count_own_reads_served(|_| {}), 0);
    #[cfg(feature = "faults")]
    assert_eq!(count_own_reads_served(Raft::count_read_requests_as_heartbeats), 2);
}

/// The nodes whose requests are served at once while the voters change from 1, 2, 3 to 1, 2, 4.
/// Node 5 is a learner.
fn nodes_served_in_joint_configuration(configure: fn(&mut Config)) -> Vec<u16> {
    let mut config = config(1, 5);
    let all_members = config.members.voters.clone();
    let members =
        |nodes: &[usize]| nodes.iter().map(|node| all_members[node - 1].clone()).collect();
    config.members.voters = members(&[1, 2, 3]);
    config.members.learners = members(&[4, 5]);
    configure(&mut config);
    let mut leader = elected_leader(config, &[2, 3, 4]);
    let changes = vec![MemberChange::Promote(NodeId(4)), MemberChange::Remove(NodeId(3))];
    leader.batch([Input::Request(Request::ChangeMembers { token: Token(1), changes })]);
    (2..=5).flat_map(|sender| nodes_served_after(&mut leader, sender, READ_INDEX_REQUEST)).collect()
}

#[test]
fn a_request_counts_only_in_the_configurations_in_which_its_sender_votes() {
    assert_eq!(nodes_served_in_joint_configuration(|_| {}), [2]);
    #[cfg(feature = "faults")]
    assert_eq!(
        nodes_served_in_joint_configuration(
            |config| config.fault = Some(raft::PlantedBug::AnswersUnconfirmed)
        ),
        [2, 3, 4, 5]
    );
}

#[test]
fn the_sender_of_a_request_counts_once_among_five_voters() {
    let mut group = Group::with_leader(5);
    let leader = group.node(1);
    assert_eq!(nodes_served_after(leader, 2, READ_INDEX_REQUEST), [0; 0]);
    assert_eq!(nodes_served_after(leader, 3, READ_INDEX_REQUEST), [0; 0]);
    // The leader caps the round at its latest.
    let response = Message::Heard { term: 1, round: 1_000 };
    assert_eq!(nodes_served_after(leader, 2, response.clone()), [3]);
    assert_eq!(nodes_served_after(leader, 4, response), [2]);
}

#[test]
fn a_request_waits_for_the_first_commit_of_the_term() {
    let mut leader = Node::with_records(config(1, 3), []);
    leader.batch([Timer::Quiet, Timer::Election].map(Input::Timer));
    for is_pre_vote in [true, false] {
        leader.receive(2, Message::Vote { term: 1, granted: true, pre: is_pre_vote });
    }
    assert_eq!(nodes_served_after(&mut leader, 2, READ_INDEX_REQUEST), [0; 0]);
    let appended = Message::Appended { term: 1, matched: consensus_core::Index(1) };
    assert_eq!(nodes_served_after(&mut leader, 3, appended), [2]);
}
