//! Restarts of a participant: which outcomes its resource receives again, and which messages reach
//! the coordinator before the resource has responded. An operator may have committed a transaction
//! in the database that is to be aborted.

use consensus_core::{
    Algorithm as _, Boot, Effects, Input, Lsn, Members, NodeId, Protocol as _, Time, Token,
    contract::atomic_commit::{
        AbortReason, Event, Kept, Outcome, Reason, Request, Transaction, Unresolved, Vote,
    },
    sim::manual_cluster::{self, first},
};
use threephase::{Message, Mode, Options, Record, ThreePhase, Timer};

type Cluster = manual_cluster::Cluster<ThreePhase>;

/// The transaction that these tests use.
const T: Transaction = first(1);

/// The resource of node 2 is told of the abort, and the coordinator remembers it until that
/// resource has responded.
#[track_caller]
fn is_acknowledged_when_the_resource_has_responded(c: &mut Cluster) {
    c.expire(1, Timer::Coordinator(T));
    c.settle();
    assert_eq!(c.outcome(2, T), Some(Outcome::Abort));
    assert_eq!(c.node(1).protocol.status().live, 1);
    let (transaction, kept) = (T, Kept::Resource);
    c.ask(2, Request::Done { transaction, kept });
    c.settle();
    assert_eq!(c.node(1).protocol.status().live, 0);
}

/// The log records the abort, but not that the resource has applied it.
#[test]
fn an_abort_is_not_acknowledged_after_a_restart_before_the_resource_has_applied_it() {
    for is_rewritten in [false, true] {
        let mut c = Cluster::new(3, &Options::default());
        (c.slow, c.refusing) = (vec![2], vec![3]);
        c.begin(1, &[2, 3]);
        c.settle();
        assert_eq!(c.outcome(2, T), Some(Outcome::Abort));
        assert_eq!(c.node(1).protocol.status().live, 1);
        let last = c.node(2).last();
        while is_rewritten && c.node(2).disk.keys().any(|lsn| *lsn <= last) {
            c.input(2, Input::Reclaim(last.next()));
        }
        c.crash(2);
        c.settle();
        is_acknowledged_when_the_resource_has_responded(&mut c);
    }
}

/// The node was killed when its database had prepared the work, and before its own log had the vote.
#[test]
fn an_abort_of_an_unlogged_transaction_is_not_acknowledged_before_the_resource_responds() {
    let mut c = Cluster::new(3, &Options::default());
    (c.slow, c.silent) = (vec![2], vec![2]);
    c.begin(1, &[2, 3]);
    c.settle();
    c.crash(2);
    c.ask(1, Request::Abort { transaction: T });
    c.settle();
    is_acknowledged_when_the_resource_has_responded(&mut c);
}

/// A transaction that has finished everywhere is neither retained nor delivered again.
#[test]
fn an_abort_that_all_have_applied_is_not_delivered_again() {
    let mut c = Cluster::new(3, &Options::default());
    c.refusing = vec![3];
    c.begin(1, &[2, 3]);
    c.settle();
    c.refusing.clear();
    c.begin(2, &[2, 3]);
    c.settle();
    c.crash(2);
    assert_eq!(c.outcome(2, T), None);
}

/// It holds no locks, for however long it cannot reach a quorum.
#[test]
fn a_participant_that_has_only_read_is_not_counted_as_in_doubt() {
    let options = Options {
        mode: Mode::Quorum,
        ..Options::default()
    };
    let mut c = Cluster::new(3, &options);
    c.silent = vec![2, 3];
    c.begin(1, &[2, 3]);
    c.settle();
    for (node, vote, count) in [
        (2, Vote::Yes { redo: "it".into() }, 1),
        (3, Vote::ReadOnly, 0),
    ] {
        let transaction = T;
        c.ask(node, Request::Vote { transaction, vote });
        c.network.clear();
        let unresolved = c
            .node(node)
            .protocol
            .unresolved()
            .expect("it may have some");
        assert_eq!(unresolved.in_doubt, count);
        assert_eq!(unresolved.since.is_some(), count > 0);
        assert_eq!(c.node(node).protocol.status().in_doubt.len(), 1);
    }
}

/// Nothing is in doubt then, and later the coordinator rejects all new transactions.
#[test]
fn an_outcome_that_a_resource_does_not_apply_is_reported_by_its_coordinator() {
    let mut c = Cluster::new(3, &Options::default());
    c.slow = vec![3];
    c.begin(1, &[2, 3]);
    c.settle();
    let waits = Unresolved::default().with_unconfirmed(Some(Time::ZERO));
    assert_eq!(c.node(1).protocol.unresolved(), Some(waits));
    c.crash(1);
    c.settle();
    assert_eq!(c.node(1).protocol.unresolved(), Some(waits));
    let (transaction, kept) = (T, Kept::Resource);
    c.ask(3, Request::Done { transaction, kept });
    c.settle();
    let nothing = Unresolved::default();
    assert_eq!(c.node(1).protocol.unresolved(), Some(nothing));
}

/// The status text is built several times per second. An operator asks for the whole list.
#[test]
fn the_status_text_lists_only_some_of_thousands_of_in_doubt_transactions() {
    let members = Members::new([1, 2].map(NodeId)).expect("distinct nodes");
    let config = ThreePhase::config(&Options::default(), &members, NodeId(2));
    let voted = |sequence| {
        let record = Record::Voted {
            transaction: Transaction { sequence, ..T },
            participants: vec![(NodeId(2), Boot(1))],
            redo: "it".into(),
            oldest_live: T,
        };
        (Lsn(sequence), record)
    };
    let records = (1..=10_000).map(voted);
    let node = ThreePhase::recover(config.expect("they fit"), Boot(2), records);
    let node = node.expect("a legal disk");
    let text = node.describe();
    assert!(text.len() < 20_000, "{} bytes", text.len());
    assert!(text.starts_with("10000 transactions are in doubt"));
    assert_eq!(node.status().in_doubt.len(), 10_000);
}

/// Without a node to wait for, an operator would be asked to look at the resource.
#[test]
fn the_only_participant_waits_for_its_coordinator() {
    let mut c = Cluster::new(2, &Options::default());
    c.silent = vec![2];
    c.begin(1, &[2]);
    c.settle();
    let (transaction, vote) = (T, Vote::Yes { redo: "it".into() });
    c.ask(2, Request::Vote { transaction, vote });
    let in_doubt = c.node(2).protocol.status().in_doubt;
    assert_eq!(in_doubt, [(T, vec![NodeId(1)])]);
}

/// A participant begins no transactions, and cannot report the outcome of one: its coordinator may
/// have committed it, and be down.
#[test]
fn a_client_that_asks_a_participant_is_sent_to_the_coordinator() {
    let mut c = Cluster::new(3, &Options::default());
    c.begin(1, &[2, 3]);
    c.deliver_to(2);
    let (token, transaction) = (Token(2), T);
    let work = vec![(NodeId(3), "it".into())];
    let rejected = Event::Rejected {
        token,
        reason: Reason::NotCoordinator {
            hint: Some(NodeId(1)),
        },
    };
    for request in [
        Request::Inquire { token, transaction },
        Request::Begin { token, work },
    ] {
        c.node(2).events.clear();
        c.ask(2, request);
        assert!(c.node(2).events.contains(&rejected));
    }
}

/// A coordinator that is also a participant has restarted, and the others may still commit.
#[test]
fn a_restarted_coordinator_responds_when_the_participants_have_decided() {
    let mut c = Cluster::new(3, &Options::default());
    c.begin(1, &[1, 2, 3]);
    // Their votes arrive, and the pre-commits; the acknowledgements are lost.
    for node in [2, 3, 1, 1, 2, 3] {
        c.deliver_to(node);
    }
    c.network.clear();
    c.crash(1);
    let (token, transaction) = (Token(2), T);
    c.ask(1, Request::Inquire { token, transaction });
    c.settle();
    let forgotten = Event::Forgotten { token, transaction };
    assert!(!c.node(1).events.contains(&forgotten));
    assert_eq!(c.answer(2), None);
    c.expire(2, Timer::Participant(T));
    c.settle();
    assert_eq!(c.answer(2), Some((Outcome::Commit, AbortReason::None)));
}

/// Two participants need each other, and one was cut off or down. Each election that fails doubles the time until the next one.
#[test]
fn a_participant_that_is_back_is_asked_as_soon_as_at_first() {
    let options = Options {
        mode: Mode::Quorum,
        ..Options::default()
    };
    let next = Message::CanCommit {
        transaction: Transaction { sequence: 2, ..T },
        work: "next".into(),
        participants: vec![(NodeId(2), Boot(1)), (NodeId(3), Boot(2))],
        oldest_live: T,
    };
    let restarted = Message::Hello { boot: Boot(2) };
    for (lost, from, message) in [
        (Some(3), 3, Message::Greet {}),
        (Some(3), 1, next),
        (None, 1, restarted),
    ] {
        let mut c = Cluster::new(3, &options);
        c.begin(1, &[2, 3]);
        c.deliver_to(2);
        c.network.clear();
        if let Some(lost) = lost {
            c.input(2, Input::Unreachable(NodeId(lost)));
        }
        for _ in 0..8 {
            c.expire(2, Timer::Participant(T));
            c.expire(2, Timer::Election(T));
            c.network.clear();
        }
        let mut effects = Effects::new(c.node(2).last());
        let from = NodeId(from);
        let input = Input::Receive { from, message };
        let protocol = &mut c.node(2).protocol;
        protocol.handle(Time::ZERO, input, &mut effects);
        let mut timers = effects.take_timers();
        let timer = timers.find(|(timer, _)| *timer == Timer::Participant(T));
        let wait = timer.and_then(|(_, after)| after).expect("it is set");
        let long = (options.votes + options.bound * 4) * 2;
        assert!(*wait.end() < long, "{wait:?}");
    }
}

/// TH-04: a cut has divided two sites in classic mode. It heals, and before they forget the transaction they compare.
#[test]
fn sites_that_were_divided_notice_it_when_they_settle() {
    let mut c = Cluster::new(3, &Options::default());
    c.overlooked = vec!["ac1_agreement"];
    c.begin(1, &[2, 3]);
    // Both have voted yes, and the pre-commit reaches node 2 alone.
    for node in [2, 3, 1, 1, 2] {
        c.deliver_to(node);
    }
    c.network.clear();
    for (node, outcome) in [(2, Outcome::Commit), (3, Outcome::Abort)] {
        c.expire(node, Timer::Participant(T));
        c.expire(node, Timer::Election(T));
        c.network.clear();
        assert_eq!(c.outcome(node, T), Some(outcome));
    }
    c.crash(1);
    c.settle();
    c.expire(2, Timer::Participant(T));
    c.settle();
    let rejected = c.node(3).protocol.status().refused;
    assert_eq!(rejected.reversed_outcomes, 1);
}
