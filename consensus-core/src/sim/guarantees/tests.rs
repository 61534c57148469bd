//! Each guarantee, with a history that keeps it and one that violates it.

use super::*;
use crate::{
    Boot, Index, Token,
    contract::{atomic_commit, register as registers, replicated_log},
    log::{Commands, Place},
};
use bytes::Bytes;

const AGREEMENT: Option<&str> = Some("contract_agreement");
const VALIDITY: Option<&str> = Some("contract_validity");
const FRESHNESS: Option<&str> = Some("contract_freshness");

#[test]
fn a_log_commits_one_proposed_command_per_index_and_reads_after_it() {
    use replicated_log::{Event, Request};
    let violated_property = |second_commit: (u64, &str), read_index| {
        let (mut history, mut results) = (log::History::default(), CheckResults::default());
        for command in [b"a", b"b"] {
            let (token, commands) = (None, Commands::one(command));
            history.on_request(NodeId(1), &Request::Propose { token, commands });
        }
        for (node, (index, command)) in [(1, (1, "a")), (2, second_commit)] {
            let position = Place { first: Index(index), ..Place::default() };
            let entries = Commands::one(command.as_bytes()).place(position);
            history.on_event(NodeId(node), &Event::Committed(entries), &mut results);
        }
        let (token, index) = (Token(1), Index(read_index));
        history.on_request(NodeId(1), &Request::Read { token });
        history.on_event(NodeId(1), &Event::ReadReady { token, index }, &mut results);
        Some(results.first_violation?.property)
    };
    assert_eq!(violated_property((1, "a"), 1), None);
    assert_eq!(violated_property((1, "b"), 1), AGREEMENT);
    assert_eq!(violated_property((2, "a"), 2), VALIDITY);
    assert_eq!(violated_property((2, "b"), 1), FRESHNESS);
}

#[test]
fn a_register_returns_its_newest_chosen_value() {
    use registers::{Event, Instance, Request, Version};
    let violated_property = |second_read: (u64, &'static str)| {
        let (mut history, mut results) = (register::History::default(), CheckResults::default());
        let (node, token, key) = (NodeId(1), Token(1), Bytes::new);
        for value in ["a", "b"].map(Bytes::from) {
            let instance = Instance { key: key(), version: Version(1) };
            history.on_request(node, &Request::Propose { token, instance, value });
        }
        for (version, value) in [(1, "a"), second_read] {
            history.on_request(node, &Request::Read { token, key: key() });
            let event =
                Event::Newest { token, key: key(), version: Version(version), value: value.into() };
            history.on_event(node, &event, &mut results);
        }
        Some(results.first_violation?.property)
    };
    assert_eq!(violated_property((1, "a")), None);
    assert_eq!(violated_property((1, "b")), AGREEMENT);
    assert_eq!(violated_property((2, "b")), VALIDITY);
    assert_eq!(violated_property((0, "")), FRESHNESS);
}

#[test]
fn a_commit_needs_every_vote_and_binds_every_prepared_participant() {
    use atomic_commit::{Event, Request, Transaction, Vote};
    let yes_vote = || Vote::Yes { redo: "a".into() };
    let violated_property = |vote_of_aborting_node| {
        let (mut history, mut results) = (commit::History::default(), CheckResults::default());
        let (nodes, token) = ([NodeId(1), NodeId(2)], Token(1));
        let transaction = Transaction { coordinator: nodes[0], boot: Boot(1), sequence: 1 };
        let work = nodes.map(|node| (node, Bytes::new())).into();
        history.on_request(nodes[0], &Request::Begin { token, work });
        history.on_event(nodes[0], &Event::Started { token, transaction }, &mut results);
        for (node, vote) in nodes.into_iter().zip([yes_vote(), vote_of_aborting_node]) {
            history.on_request(node, &Request::Vote { transaction, vote });
        }
        let redo = Bytes::new();
        history.on_event(nodes[0], &Event::Commit { transaction, redo }, &mut results);
        history.on_event(nodes[1], &Event::Abort { transaction }, &mut results);
        Some(results.first_violation?.property)
    };
    assert_eq!(violated_property(Vote::ReadOnly), None);
    assert_eq!(violated_property(yes_vote()), AGREEMENT);
    assert_eq!(violated_property(Vote::No { reason: "".into() }), VALIDITY);
}
