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
const TRANSACTION: Transaction = first(1);

/// The resource of node 2 receives the abort, and the coordinator remembers the transaction until
/// that resource has responded.
#[track_caller]
fn assert_acknowledged_after_resource_responds(cluster: &mut Cluster) {
    cluster.expire(1, Timer::Coordinator(TRANSACTION));
    cluster.settle();
    assert_eq!(cluster.outcome(2, TRANSACTION), Some(Outcome::Abort));
    assert_eq!(cluster.node(1).protocol.status().live, 1);
    let (transaction, kept) = (TRANSACTION, Kept::Resource);
    cluster.ask(2, Request::Done { transaction, kept });
    cluster.settle();
    assert_eq!(cluster.node(1).protocol.status().live, 0);
}

/// The node was killed when its database had prepared the work, and before its own log had the vote.
#[test]
fn an_abort_of_an_unlogged_transaction_is_not_acknowledged_before_the_resource_responds() {
    let mut cluster = Cluster::new(3, &Options::default());
    (cluster.slow, cluster.silent) = (vec![2], vec![2]);
    cluster.begin(1, &[2, 3]);
    cluster.settle();
    cluster.crash(2);
    cluster.ask(1, Request::Abort { transaction: TRANSACTION });
    cluster.settle();
    assert_acknowledged_after_resource_responds(&mut cluster);
}

/// A transaction that has finished everywhere is neither retained nor delivered again.
#[test]
fn an_abort_that_all_have_applied_is_not_delivered_again() {
    let mut cluster = Cluster::new(3, &Options::default());
    cluster.refusing = vec![3];
    cluster.begin(1, &[2, 3]);
    cluster.settle();
    cluster.refusing.clear();
    cluster.begin(2, &[2, 3]);
    cluster.settle();
    cluster.crash(2);
    assert_eq!(cluster.outcome(2, TRANSACTION), None);
}

/// A read-only participant holds no locks, however long it cannot reach a quorum.
#[test]
fn a_participant_that_has_only_read_is_not_counted_as_in_doubt() {
    let options = Options { mode: Mode::Quorum, ..Options::default() };
    let mut cluster = Cluster::new(3, &options);
    cluster.silent = vec![2, 3];
    cluster.begin(1, &[2, 3]);
    cluster.settle();
    for (node, vote, in_doubt_count) in
        [(2, Vote::Yes { redo: "it".into() }, 1), (3, Vote::ReadOnly, 0)]
    {
        let transaction = TRANSACTION;
        cluster.ask(node, Request::Vote { transaction, vote });
        cluster.network.clear();
        let unresolved = cluster.node(node).protocol.unresolved().expect("it may have some");
        assert_eq!(unresolved.in_doubt, in_doubt_count);
        assert_eq!(unresolved.since.is_some(), in_doubt_count > 0);
        assert_eq!(cluster.node(node).protocol.status().in_doubt.len(), 1);
    }
}

/// Without a node to wait for, an operator would be asked to look at the resource.
#[test]
fn the_only_participant_waits_for_its_coordinator() {
    let mut cluster = Cluster::new(2, &Options::default());
    cluster.silent = vec![2];
    cluster.begin(1, &[2]);
    cluster.settle();
    let (transaction, vote) = (TRANSACTION, Vote::Yes { redo: "it".into() });
    cluster.ask(2, Request::Vote { transaction, vote });
    let in_doubt = cluster.node(2).protocol.status().in_doubt;
    assert_eq!(in_doubt, [(TRANSACTION, vec![NodeId(1)])]);
}

/// A coordinator that is also a participant has restarted, and the others may still commit.
#[test]
fn a_restarted_coordinator_responds_when_the_participants_have_decided() {
    let mut cluster = Cluster::new(3, &Options::default());
    cluster.begin(1, &[1, 2, 3]);
    // Their votes arrive, and the pre-commits; the acknowledgements are lost.
    for node in [2, 3, 1, 1, 2, 3] {
        cluster.deliver_to(node);
    }
    cluster.network.clear();
    cluster.crash(1);
    let (token, transaction) = (Token(2), TRANSACTION);
    cluster.ask(1, Request::Inquire { token, transaction });
    cluster.settle();
    let forgotten_event = Event::Forgotten { token, transaction };
    assert!(!cluster.node(1).events.contains(&forgotten_event));
    assert_eq!(cluster.answer(2), None);
    cluster.expire(2, Timer::Participant(TRANSACTION));
    cluster.settle();
    assert_eq!(cluster.answer(2), Some((Outcome::Commit, AbortReason::None)));
}

/// Two participants need each other, and one was cut off or down. Each election that fails doubles the time until the next one.
#[test]
fn the_election_backoff_resets_when_a_peer_returns() {
    let options = Options { mode: Mode::Quorum, ..Options::default() };
    let next_can_commit = Message::CanCommit {
        transaction: Transaction { sequence: 2, ..TRANSACTION },
        work: "next".into(),
        participants: vec![(NodeId(2), Boot(1)), (NodeId(3), Boot(2))],
        oldest_live: TRANSACTION,
    };
    let restart_hello = Message::Hello { boot: Boot(2) };
    for (unreachable_node, from, message) in [
        (Some(3), 3, Message::Greet {}),
        (Some(3), 1, next_can_commit.clone()),
        (None, 1, restart_hello),
        // A partition that has broken no connection.
        (None, 3, Message::Greet {}),
        (None, 1, Message::Greet {}),
        (None, 1, next_can_commit),
    ] {
        let mut cluster = Cluster::new(3, &options);
        cluster.begin(1, &[2, 3]);
        cluster.deliver_to(2);
        cluster.network.clear();
        if let Some(unreachable_node) = unreachable_node {
            cluster.input(2, Input::Unreachable(NodeId(unreachable_node)));
        }
        for _ in 0..8 {
            cluster.expire(2, Timer::Participant(TRANSACTION));
            cluster.expire(2, Timer::Election(TRANSACTION));
            cluster.network.clear();
        }
        let mut effects = Effects::new(cluster.node(2).last());
        let from = NodeId(from);
        let input = Input::Receive { from, message };
        let protocol = &mut cluster.node(2).protocol;
        protocol.handle(Time::ZERO, input, &mut effects);
        let mut timers = effects.take_timers();
        let timer = timers.find(|(timer, _)| *timer == Timer::Participant(TRANSACTION));
        let timeout_range = timer.and_then(|(_, timeout)| timeout).expect("it is set");
        let backed_off_timeout = (options.votes + options.bound * 4) * 2;
        assert!(*timeout_range.end() < backed_off_timeout, "{timeout_range:?}");
    }
}

/// TH-04: a partition has led two sites to different outcomes in classic mode. After it heals, they
/// compare outcomes before they forget the transaction.
#[test]
fn diverged_sites_detect_the_conflict_when_comparing_outcomes() {
    let mut cluster = Cluster::new(3, &Options::default());
    cluster.overlooked = vec!["ac1_agreement"];
    cluster.begin(1, &[2, 3]);
    // Both have voted yes, and the pre-commit reaches node 2 alone.
    for node in [2, 3, 1, 1, 2] {
        cluster.deliver_to(node);
    }
    cluster.network.clear();
    for (node, outcome) in [(2, Outcome::Commit), (3, Outcome::Abort)] {
        cluster.expire(node, Timer::Participant(TRANSACTION));
        cluster.expire(node, Timer::Election(TRANSACTION));
        cluster.network.clear();
        assert_eq!(cluster.outcome(node, TRANSACTION), Some(outcome));
    }
    cluster.crash(1);
    cluster.settle();
    cluster.expire(2, Timer::Participant(TRANSACTION));
    cluster.settle();
    let rejection_counts = cluster.node(3).protocol.status().refused;
    assert_eq!(rejection_counts.reversed_outcomes, 1);
}
