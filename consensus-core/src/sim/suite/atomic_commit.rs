//! Tests for atomic commit protocols, on a cluster that checks the invariants after every step.
//! Node 1 coordinates. A test with `variants` runs once with each of those options.

use crate::{
    Boot, Input, Lsn, Members, NodeId, Time, Token,
    contract::atomic_commit::{
        AbortReason, Event, Kept, Outcome, Reason, Request, Transaction, Unresolved, Vote,
    },
    sim::manual_cluster::{Cluster, CommitProtocol, first},
};
use alloc::{vec, vec::Vec};
use bytes::Bytes;

/// Counts a node's transactions: as `live_count`, those that it still coordinates; as `in_doubt_count`,
/// those for which it has voted without knowing the outcome.
pub type Count<A> = fn(&A) -> usize;

const FIRST_TRANSACTION: Transaction = first(1);

/// Rewrites the whole log of `node`, in as many steps as that takes.
fn rewrite_log<A: CommitProtocol>(cluster: &mut Cluster<A>, node: u16) {
    let last_lsn = cluster[node].last();
    while cluster[node].disk.keys().any(|lsn| *lsn <= last_lsn) {
        cluster.input(node, Input::Reclaim(last_lsn.next()));
    }
}

/// AC4, non-triviality (Gray and Lamport 2006, §2).
pub fn all_vote_yes_and_nothing_fails_commits<A: CommitProtocol>(
    variants: &[A::Options],
    live_count: Count<A>,
    in_doubt_count: Count<A>,
) {
    for options in variants {
        for node_count in [1, 2, 3, 5, 7] {
            let mut cluster = Cluster::<A>::new(node_count, options);
            let participants: Vec<u16> = (1..=node_count).collect();
            cluster.begin(1, &participants);
            cluster.settle();
            assert_eq!(cluster.answer(1), Some((Outcome::Commit, AbortReason::None)));
            for node in 1..=node_count {
                assert_eq!(cluster.outcome(node, FIRST_TRANSACTION), Some(Outcome::Commit));
                assert_eq!(in_doubt_count(&cluster[node].protocol), 0);
            }
            assert_eq!(live_count(&cluster[1].protocol), 0);
        }
    }
}

/// AC3: one no aborts everywhere, and its reason reaches the client.
pub fn one_no_aborts_everywhere<A: CommitProtocol>(variants: &[A::Options], live_count: Count<A>) {
    for options in variants {
        let mut cluster = Cluster::<A>::new(3, options);
        cluster.refusing = vec![2];
        cluster.begin(1, &[1, 2, 3]);
        cluster.settle();
        let reason = AbortReason::VotedNo { node: NodeId(2), reason: "no".into() };
        assert_eq!(cluster.answer(1), Some((Outcome::Abort, reason)));
        assert_eq!(cluster.outcome(1, FIRST_TRANSACTION), Some(Outcome::Abort));
        assert_eq!(cluster.outcome(3, FIRST_TRANSACTION), Some(Outcome::Abort));
        assert_eq!(live_count(&cluster[1].protocol), 0);
    }
}

/// The resource of node 3 has nothing to do after its vote, and may have forgotten the transaction.
/// `participants` must include nodes 2 and 3.
pub fn a_resource_that_has_only_read_gets_no_outcome<A: CommitProtocol>(
    variants: &[A::Options],
    participants: &[u16],
    live_count: Count<A>,
) {
    for options in variants {
        for (outcome, restarts) in [
            (Outcome::Commit, false),
            (Outcome::Commit, true),
            (Outcome::Abort, false),
            (Outcome::Abort, true),
        ] {
            let mut cluster = Cluster::<A>::new(3, options);
            cluster.silent = vec![2, 3];
            cluster.begin(1, participants);
            cluster.settle();
            let (transaction, vote) = (FIRST_TRANSACTION, Vote::ReadOnly);
            cluster.ask(3, Request::Vote { transaction, vote });
            if restarts {
                cluster.crash(3);
            }
            cluster.settle();
            match outcome {
                Outcome::Commit => {
                    let vote = Vote::Yes { redo: Bytes::new() };
                    cluster.ask(2, Request::Vote { transaction, vote });
                }
                Outcome::Abort => cluster.ask(1, Request::Abort { transaction }),
            }
            cluster.settle();
            assert_eq!(cluster.answer(1).map(|(outcome, _)| outcome), Some(outcome));
            assert_eq!(live_count(&cluster[1].protocol), 0);
            // The inquiry is the only message that it receives about the transaction.
            for _ in 0..2 {
                let mut events = cluster.node(3).events.iter();
                let unexpected_event = events.find(|event| !matches!(event, Event::Prepare { .. }));
                assert_eq!(unexpected_event, None);
                cluster.crash(3);
                cluster.settle();
            }
        }
    }
}

/// Outcomes that a checkpoint covers are not sent to the resource again; the others are, in order.
/// The same holds for a rewritten log.
pub fn a_resource_is_rebuilt_from_its_checkpoint_and_later_outcomes<A: CommitProtocol>(
    variants: &[A::Options],
) {
    for options in variants {
        let mut cluster = Cluster::<A>::new(2, options);
        for token in 1..=4 {
            cluster.begin(token, &[1, 2]);
            cluster.settle();
            if token == 2 {
                let state = Bytes::from_static(b"two");
                cluster.ask(2, Request::Checkpoint { state });
            }
        }
        for is_rewritten in [false, true] {
            if is_rewritten {
                rewrite_log(&mut cluster, 2);
            }
            cluster.crash(2);
            let events: Vec<_> = cluster.node(2).events.iter().collect();
            assert!(matches!(events[0], Event::Restore { state } if state == "two"));
            let commits = events.iter().filter_map(|event| match event {
                Event::Commit { transaction, redo } => Some((transaction.sequence, &redo[..])),
                _ => None,
            });
            assert_eq!(commits.collect::<Vec<_>>(), [(3, &b"work"[..]), (4, b"work")]);
        }
    }
}

/// The transaction is decided, so no node counts it as in doubt.
pub fn an_outcome_that_a_resource_does_not_apply_is_reported_by_its_coordinator<
    A: CommitProtocol,
>() {
    let mut cluster = Cluster::<A>::new(3, &A::Options::default());
    cluster.begin(1, &[2, 3]);
    cluster.settle();
    assert_eq!(cluster[1].protocol.unresolved(), Some(Unresolved::default()));
    cluster.slow = vec![3];
    cluster.begin(2, &[2, 3]);
    cluster.settle();
    let unconfirmed = Unresolved::default().with_unconfirmed(Some(Time::ZERO));
    assert_eq!(cluster[1].protocol.unresolved(), Some(unconfirmed));
    assert_eq!(cluster[3].protocol.unresolved(), Some(Unresolved::default()));
    cluster.crash(1);
    cluster.settle();
    assert_eq!(cluster[1].protocol.unresolved(), Some(unconfirmed));
    let transaction = Transaction { sequence: 2, ..FIRST_TRANSACTION };
    let kept = Kept::Resource;
    cluster.ask(3, Request::Done { transaction, kept });
    cluster.settle();
    assert_eq!(cluster[1].protocol.unresolved(), Some(Unresolved::default()));
}

/// The resource of node 2 does not confirm an abort, because an operator has committed the work
/// there. The coordinator remembers the transaction, and repeats the abort at the timer `resend_timer`.
pub fn an_abort_is_not_acknowledged_after_a_restart_before_the_resource_has_applied_it<
    A: CommitProtocol,
>(
    variants: &[A::Options],
    resend_timer: fn(Transaction) -> A::Timer,
    live_count: Count<A>,
) {
    for options in variants {
        for is_rewritten in [false, true] {
            let mut cluster = Cluster::<A>::new(3, options);
            (cluster.slow, cluster.refusing) = (vec![2], vec![3]);
            cluster.begin(1, &[2, 3]);
            cluster.settle();
            let transaction = FIRST_TRANSACTION;
            assert_eq!(cluster.outcome(2, transaction), Some(Outcome::Abort));
            assert_eq!(live_count(&cluster[1].protocol), 1);
            if is_rewritten {
                rewrite_log(&mut cluster, 2);
            }
            cluster.crash(2);
            cluster.settle();
            cluster.expire(1, resend_timer(transaction));
            cluster.settle();
            let outcome = cluster.outcome(2, transaction);
            assert_eq!(outcome, Some(Outcome::Abort), "{options:?} {is_rewritten}");
            assert_eq!(live_count(&cluster[1].protocol), 1);
            let kept = Kept::Resource;
            cluster.ask(2, Request::Done { transaction, kept });
            cluster.settle();
            assert_eq!(live_count(&cluster[1].protocol), 0);
        }
    }
}

/// A participant begins no transactions, and cannot report the outcome of one: its coordinator may
/// have committed it, and be down.
pub fn a_client_that_asks_a_participant_is_sent_to_the_coordinator<A: CommitProtocol>() {
    let mut cluster = Cluster::<A>::new(3, &A::Options::default());
    cluster.begin(1, &[2, 3]);
    cluster.deliver_to(2);
    let (token, transaction) = (Token(2), FIRST_TRANSACTION);
    let work = vec![(NodeId(3), "it".into())];
    let rejection =
        Event::Rejected { token, reason: Reason::NotCoordinator { hint: Some(NodeId(1)) } };
    for request in [Request::Inquire { token, transaction }, Request::Begin { token, work }] {
        cluster.node(2).events.clear();
        cluster.ask(2, request);
        assert!(cluster.node(2).events.contains(&rejection));
    }
}

/// The status text is built several times per second. `yes_vote` is the record of a vote of node 2.
pub fn the_status_text_lists_only_some_of_thousands_of_in_doubt_transactions<A: CommitProtocol>(
    yes_vote: fn(Transaction) -> A::Record,
    in_doubt_count: Count<A>,
) {
    let members = Members::new([1, 2].map(NodeId)).expect("distinct nodes");
    let config = A::config(&A::Options::default(), &members, NodeId(2));
    let vote_record =
        |sequence| (Lsn(sequence), yes_vote(Transaction { sequence, ..FIRST_TRANSACTION }));
    let records = (1..=10_000).map(vote_record);
    let node = A::recover(config.expect("valid options"), Boot(2), records);
    let node = node.expect("a legal disk");
    let text = node.describe();
    assert!(text.len() < 20_000, "{} bytes", text.len());
    assert!(text.starts_with("10000 transactions are in doubt"));
    assert_eq!(in_doubt_count(&node), 10_000);
}
