//! Claims of the literature, a test each, on a whole cluster that the test drives step by step.

use crate::presumptions::{ALL, cluster, each};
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
    let mut c = cluster(3, &each(Presumption::Abort));
    c.begin(1, &[1, 2, 3]);
    while c.deliver_to(2) {}
    let waiting = c.node(2).protocol.unresolved().expect("it commits");
    assert_eq!((waiting.in_doubt, waiting.damage), (1, 0));
    assert!(waiting.since.is_some());
    c.settle();
    let over = c.node(2).protocol.unresolved().expect("it commits");
    assert_eq!((over.in_doubt, over.since), (0, None));
}

/// A decision for a transaction that the node does not have, such as a mistyped one, changes nothing in the list.
#[test]
fn a_transaction_that_an_operator_decided_is_no_longer_listed_as_in_doubt() {
    let mut c = cluster(3, &each(Presumption::Abort));
    c.begin(1, &[1, 2, 3]);
    c.begin(2, &[1, 2, 3]);
    while c.deliver_to(2) {}
    let [decided, open, unknown] = [1, 2, 9].map(|sequence| Transaction {
        sequence,
        ..first(1)
    });
    for transaction in [decided, unknown] {
        let outcome = Outcome::Commit;
        c.ask(
            2,
            Request::DecideByHand {
                transaction,
                outcome,
            },
        );
    }
    let token = Token(7);
    c.ask(2, Request::ListInDoubt { token });
    for _ in 0..3 {
        for transaction in [decided, open] {
            c.expire(2, Timer::Outcome(transaction));
        }
    }
    let (mut listed, mut blocked) = (Vec::new(), Vec::new());
    for event in &c.node(2).events {
        match event {
            Event::InDoubt { transactions, .. } => {
                listed.extend(transactions.iter().map(|(transaction, _)| *transaction));
            }
            Event::Blocked { transaction, .. } => blocked.push(*transaction),
            _ => {}
        }
    }
    assert_eq!((listed, blocked), (vec![open], vec![open]));
    let status = c.node(2).protocol.status();
    assert_eq!(
        status.in_doubt.len(),
        2,
        "its true outcome is still missing"
    );
}

/// TP-18: a timeout after the last yes vote is ignored, and so is a yes vote after the timeout.
#[test]
fn tp18_a_timeout_and_the_last_yes_race_in_both_orders() {
    for presumption in ALL {
        for vote_is_first in [true, false] {
            let options = Options {
                vote_rounds: 1,
                ..each(presumption)
            };
            let mut c = cluster(3, &options);
            c.begin(1, &[2, 3]);
            while c.deliver_to(2) || c.deliver_to(3) {}
            let late = Input::Timer(Timer::Votes(first(1)));
            c.deliver_to(1);
            if vote_is_first {
                c.deliver_to(1);
                c.input(1, late);
            } else {
                c.input(1, late);
                c.deliver_to(1);
            }
            c.settle();
            let outcome = match vote_is_first {
                true => Outcome::Commit,
                false => Outcome::Abort,
            };
            assert_eq!(c.answer(1).map(|(outcome, _)| outcome), Some(outcome));
            for node in [2, 3] {
                assert_eq!(c.outcome(node, first(1)), Some(outcome), "{presumption:?}");
            }
        }
    }
}

/// An invalid transaction is rejected with the reason.
#[test]
fn an_invalid_transaction_is_rejected() {
    let mut c = cluster(3, &Options::default());
    for (token, nodes) in [(1, &[][..]), (2, &[2, 2][..]), (3, &[2, 9][..])] {
        c.begin(token, nodes);
        let rejected = Event::Rejected {
            token: Token(token),
            reason: Reason::BadParticipants,
        };
        assert!(c.node(1).events.contains(&rejected), "{nodes:?}");
    }
    let (token, work) = (Token(4), vec![(NodeId(1), Bytes::new())]);
    c.input(2, Input::Request(Request::Begin { token, work }));
    let rejected = Event::Rejected {
        token,
        reason: Reason::NotCoordinator {
            hint: Some(NodeId(1)),
        },
    };
    assert!(c.node(2).events.contains(&rejected));
}

/// A missing vote causes an abort, whose reason names the participant.
#[test]
fn a_missing_vote_aborts_in_time() {
    let mut c = cluster(3, &Options::default());
    c.begin(1, &[2, 3]);
    c.settle_without(&[3]);
    for _ in 0..Options::default().vote_rounds {
        c.input(1, Input::Timer(Timer::Votes(first(1))));
        c.settle_without(&[3]);
    }
    let node = NodeId(3);
    let late = AbortReason::Timeout { node };
    assert_eq!(c.answer(1), Some((Outcome::Abort, late)));
    assert_eq!(c.outcome(2, first(1)), Some(Outcome::Abort));
}

/// Every message and record round-trips through its encoding.
#[test]
fn everything_written_is_read_back() {
    let transaction = first(3);
    let messages = [
        Message::Prepare {
            transaction,
            work: "w".into(),
            participants: vec![(NodeId(2), Boot(7))],
            presumption: Presumption::Nothing,
            oldest_live: transaction,
        },
        Message::Vote {
            transaction,
            vote: twophase::Ballot::No("why".into()),
            boot: Boot(2),
        },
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
