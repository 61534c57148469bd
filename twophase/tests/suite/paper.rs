//! Claims of the literature, a test each, on a whole cluster that the test drives step by step.

use crate::presumptions::{ALL_PRESUMPTIONS, cluster, options_for};
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, Boot, Input, NodeId, Protocol as _, Token, Wire,
    contract::atomic_commit::{AbortReason, Event, Outcome, Reason, Request, Transaction},
    sim::manual_cluster::first,
};
use twophase::{Message, Options, Presumption, Record, Timer};

/// TP-13: the transaction holds its locks while it waits, so operators must be able to see it.
#[test]
fn a_transaction_that_waits_for_a_coordinator_is_shown_as_in_doubt() {
    let mut cluster = cluster(3, &options_for(Presumption::Abort));
    cluster.begin(1, &[1, 2, 3]);
    while cluster.deliver_to(2) {}
    let unresolved_before = cluster.node(2).protocol.unresolved().expect("it commits");
    assert_eq!((unresolved_before.in_doubt, unresolved_before.damage), (1, 0));
    assert!(unresolved_before.since.is_some());
    cluster.settle();
    let unresolved = cluster.node(2).protocol.unresolved().expect("it commits");
    assert_eq!((unresolved.in_doubt, unresolved.since), (0, None));
}

/// A decision for a transaction that the node does not have, such as a mistyped one, changes nothing in the list.
#[test]
fn a_transaction_that_an_operator_decided_is_no_longer_listed_as_in_doubt() {
    let mut cluster = cluster(3, &options_for(Presumption::Abort));
    cluster.begin(1, &[1, 2, 3]);
    cluster.begin(2, &[1, 2, 3]);
    while cluster.deliver_to(2) {}
    let [decided_transaction, undecided_transaction, unknown_transaction] =
        [1, 2, 9].map(|sequence| Transaction { sequence, ..first(1) });
    for transaction in [decided_transaction, unknown_transaction] {
        let outcome = Outcome::Commit;
        cluster.ask(2, Request::DecideByHand { transaction, outcome });
    }
    let token = Token(7);
    cluster.ask(2, Request::ListInDoubt { token });
    for _ in 0..3 {
        for transaction in [decided_transaction, undecided_transaction] {
            cluster.expire(2, Timer::Outcome(transaction));
        }
    }
    let (mut listed_transactions, mut blocked_transactions) = (Vec::new(), Vec::new());
    for event in &cluster.node(2).events {
        match event {
            Event::InDoubt { transactions, .. } => {
                listed_transactions
                    .extend(transactions.iter().map(|(transaction, _)| *transaction));
            }
            Event::Blocked { transaction, .. } => blocked_transactions.push(*transaction),
            _ => {}
        }
    }
    assert_eq!(
        (listed_transactions, blocked_transactions),
        (vec![undecided_transaction], vec![undecided_transaction])
    );
    let status = cluster.node(2).protocol.status();
    assert_eq!(status.in_doubt.len(), 2, "its true outcome is still missing");
}

/// TP-18: a timeout after the last yes vote is ignored, and so is a yes vote after the timeout.
#[test]
fn tp18_a_timeout_and_the_last_yes_race_in_both_orders() {
    for presumption in ALL_PRESUMPTIONS {
        for vote_is_first in [true, false] {
            let options = Options { vote_rounds: 1, ..options_for(presumption) };
            let mut cluster = cluster(3, &options);
            cluster.begin(1, &[2, 3]);
            while cluster.deliver_to(2) || cluster.deliver_to(3) {}
            let timeout_input = Input::Timer(Timer::Votes(first(1)));
            cluster.deliver_to(1);
            if vote_is_first {
                cluster.deliver_to(1);
                cluster.input(1, timeout_input);
            } else {
                cluster.input(1, timeout_input);
                cluster.deliver_to(1);
            }
            cluster.settle();
            let outcome = match vote_is_first {
                true => Outcome::Commit,
                false => Outcome::Abort,
            };
            assert_eq!(cluster.answer(1).map(|(outcome, _)| outcome), Some(outcome));
            for node in [2, 3] {
                assert_eq!(cluster.outcome(node, first(1)), Some(outcome), "{presumption:?}");
            }
        }
    }
}

/// An invalid transaction is rejected with the reason.
#[test]
fn an_invalid_transaction_is_rejected() {
    let mut cluster = cluster(3, &Options::default());
    for (token, nodes) in [(1, &[][..]), (2, &[2, 2][..]), (3, &[2, 9][..])] {
        cluster.begin(token, nodes);
        let rejection = Event::Rejected { token: Token(token), reason: Reason::BadParticipants };
        assert!(cluster.node(1).events.contains(&rejection), "{nodes:?}");
    }
    let (token, work) = (Token(4), vec![(NodeId(1), Bytes::new())]);
    cluster.input(2, Input::Request(Request::Begin { token, work }));
    let rejection =
        Event::Rejected { token, reason: Reason::NotCoordinator { hint: Some(NodeId(1)) } };
    assert!(cluster.node(2).events.contains(&rejection));
}

/// A missing vote causes an abort, whose reason names the participant.
#[test]
fn an_unreachable_participant_causes_an_abort_in_time() {
    let mut cluster = cluster(3, &Options::default());
    cluster.begin(1, &[2, 3]);
    cluster.settle_without(&[3]);
    for _ in 0..Options::default().vote_rounds {
        cluster.input(1, Input::Timer(Timer::Votes(first(1))));
        cluster.settle_without(&[3]);
    }
    let node = NodeId(3);
    let timeout_reason = AbortReason::Timeout { node };
    assert_eq!(cluster.answer(1), Some((Outcome::Abort, timeout_reason)));
    assert_eq!(cluster.outcome(2, first(1)), Some(Outcome::Abort));
}

/// Sample messages and a record round-trip through their encoding.
#[test]
fn two_phase_messages_and_records_round_trip() {
    let transaction = first(3);
    let messages = [
        Message::Prepare {
            transaction,
            work: "w".into(),
            participants: vec![(NodeId(2), Boot(7))],
            presumption: Presumption::Nothing,
            oldest_live: transaction,
        },
        Message::Vote { transaction, vote: twophase::Ballot::No("why".into()), boot: Boot(2) },
        Message::Decision {
            transaction,
            outcome: Outcome::Abort,
            presumption: Presumption::Commit,
            oldest_live: Some(transaction),
        },
        Message::Greet {},
    ];
    for message in messages {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert_eq!(Message::decode(bytes.into()), Ok(message));
    }
    let record = Record::Prepared {
        transaction,
        presumption: Presumption::Abort,
        participants: vec![(NodeId(2), Boot(7))],
        redo: "r".into(),
    };
    let mut bytes = Vec::new();
    record.encode(&mut bytes);
    assert_eq!(Record::decode(bytes.into()), Ok(record));
}
