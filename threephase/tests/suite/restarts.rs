//! Restarts of a participant: which outcomes its resource receives again, and which messages reach
//! the coordinator before the resource has responded. An operator may have committed a transaction
//! in the database that is to be aborted.

use consensus_core::{
    Algorithm as _, Boot, Effects, Input, NodeId, Protocol as _, Time, Token,
    contract::atomic_commit::{AbortReason, Event, Kept, Outcome, Request, Transaction, Vote},
    sim::manual_cluster::{self, first},
};
use threephase::{Message, Mode, Options, ThreePhase, Timer};

type Cluster = manual_cluster::Cluster<ThreePhase>;

/// The transaction that these tests use.
const T: Transaction = first(1);

/// The resource of node 2 receives the abort, and the coordinator remembers the transaction until
/// that resource has responded.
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

/// A read-only participant holds no locks, however long it cannot reach a quorum.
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

/// TH-04: a partition has led two sites to different outcomes in classic mode. After it heals, they
/// compare outcomes before they forget the transaction.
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
