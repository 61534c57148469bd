//! Log compaction: the outcomes, in-doubt transactions and heuristic decisions that a rewritten log
//! retains.

use crate::presumptions::{ALL, Cluster, cluster, each};
use bytes::Bytes;
use consensus_core::{
    Boot, Input, NodeId, Protocol as _,
    contract::atomic_commit::{AbortReason, Kept, Outcome, Request, Transaction},
    sim::manual_cluster::first,
};
use twophase::{Message, Options, Presumption, Record, Timer};

/// Rewrites the whole log of `node`, in as many steps as that takes.
fn rewrite_log(c: &mut Cluster, node: u16) {
    let last = c.node(node).last();
    while (c.node(node).disk.keys().next()).is_some_and(|first| *first <= last) {
        c.input(node, Input::Reclaim(last.next()));
    }
}

/// A rewritten log gives the same node: its outcomes, doubts and uncovered commits.
#[test]
fn a_rewritten_log_recovers_the_same_state() {
    for presumption in ALL {
        let mut c = cluster(3, &each(presumption));
        for token in 1..=5 {
            c.begin(token, &[1, 2, 3]);
            c.settle();
        }
        c.begin(6, &[1, 2, 3]);
        // Node 2 has voted and receives nothing more.
        c.settle_without(&[3]);
        for node in [1, 2] {
            c.crash(node);
            let before = c.node(node).protocol.status();
            rewrite_log(&mut c, node);
            c.crash(node);
            let after = c.node(node).protocol.status();
            assert_eq!(before.in_doubt, after.in_doubt);
            assert_eq!(before.uncovered, after.uncovered);
            assert_eq!(before.live, after.live);
        }
    }
}

/// Node 2 votes for `transaction`, and an operator decides there before it receives more.
fn decide_by_hand_at_2(c: &mut Cluster, transaction: Transaction, outcome: Outcome) -> Transaction {
    let asks = |message: &Message| matches!(message, Message::Prepare { transaction: t, .. } if *t == transaction);
    let prepare = (c.network.iter()).position(|(_, to, message)| *to == 2 && asks(message));
    let (_, _, message) = c.network.remove(prepare.expect("it is asked"));
    let from = NodeId(1);
    c.input(2, Input::Receive { from, message });
    let decide = Request::DecideByHand {
        transaction,
        outcome,
    };
    c.input(2, Input::Request(decide));
    transaction
}

/// A heuristic commit, after which all other messages are delivered.
fn commit_by_hand_at_2(c: &mut Cluster) -> Transaction {
    let transaction = decide_by_hand_at_2(c, first(1), Outcome::Commit);
    c.settle();
    transaction
}

/// Node 2 commits by a heuristic decision. Its resource applies that after the true outcome has
/// arrived, and its checkpoint includes it.
fn committed_by_hand(truth: Outcome) -> Cluster {
    let mut c = cluster(3, &Options::default());
    c.slow = vec![2];
    if truth == Outcome::Abort {
        c.refusing = vec![3];
    }
    c.begin(1, &[1, 2, 3]);
    let transaction = commit_by_hand_at_2(&mut c);
    // A later transaction shows that the coordinator has forgotten this one.
    c.begin(2, &[1, 2, 3]);
    c.settle();
    if truth == Outcome::Abort {
        c.input(2, Input::Timer(Timer::Outcome(transaction)));
        c.settle();
    }
    let kept = Kept::Log;
    c.input(2, Input::Request(Request::Done { transaction, kept }));
    let state = Bytes::from_static(b"with it");
    c.input(2, Input::Request(Request::Checkpoint { state }));
    c
}

/// A commit that a checkpoint covers is not sent again, although the true outcome arrived before
/// the resource had applied the heuristic decision.
#[test]
fn a_heuristic_commit_that_a_checkpoint_covers_is_not_redelivered() {
    for truth in [Outcome::Commit, Outcome::Abort] {
        let mut c = committed_by_hand(truth);
        let damage = c.node(2).protocol.status().damage;
        assert_eq!(damage, usize::from(truth == Outcome::Abort), "{truth:?}");
        c.crash(2);
        assert_eq!(c.outcome(2, first(1)), None, "{truth:?}");
    }
}

/// A wrong heuristic commit is never reported to other nodes as the outcome, however often the log
/// is rewritten and although an operator has seen the damage.
#[test]
fn a_wrong_heuristic_decision_is_not_reported_as_the_outcome_after_reclaiming() {
    let mut c = cluster(3, &Options::default());
    c.refusing = vec![3];
    c.begin(1, &[1, 2, 3]);
    let transaction = commit_by_hand_at_2(&mut c);
    c.input(2, Input::Timer(Timer::Outcome(transaction)));
    c.settle();
    assert_eq!(c.node(2).protocol.status().damage, 1);
    c.input(
        2,
        Input::Request(Request::AcknowledgeDamage { transaction }),
    );
    rewrite_log(&mut c, 2);
    let whole = c.node(2).disk.clone();
    for length in 1..=whole.len() {
        // A power loss may keep any prefix of the rewritten records, on top of the old records.
        c.node(2).disk = whole.clone().into_iter().take(length).collect();
        c.crash(2);
        c.settle();
        assert_ne!(
            outcome_reported_by_2(&mut c, transaction),
            Some(Outcome::Commit)
        );
    }
}

/// Node 2's response to another participant that asks it for the outcome.
fn outcome_reported_by_2(c: &mut Cluster, transaction: Transaction) -> Option<Outcome> {
    let (presumption, boot, from) = (Presumption::Abort, Boot(1), NodeId(3));
    let message = Message::Inquire {
        transaction,
        presumption,
        boot,
    };
    c.network.clear();
    c.input(2, Input::Receive { from, message });
    c.network
        .drain(..)
        .find_map(|(_, _, message)| match message {
            Message::Decision { outcome, .. } => Some(outcome),
            _ => None,
        })
}

/// A heuristic commit is not reported to other nodes before the true outcome is known either. It is
/// compared with that outcome when it arrives, although the log was rewritten in between.
#[test]
fn a_heuristic_decision_without_a_known_outcome_stays_heuristic_after_reclaiming() {
    let mut c = cluster(3, &Options::default());
    c.refusing = vec![3];
    c.begin(1, &[1, 2, 3]);
    let transaction = decide_by_hand_at_2(&mut c, first(1), Outcome::Commit);
    let undelivered: Vec<_> = c.network.drain(..).collect();
    rewrite_log(&mut c, 2);
    c.crash(2);
    assert_eq!(
        c.outcome(2, transaction),
        Some(Outcome::Commit),
        "it is rebuilt"
    );
    assert_eq!(outcome_reported_by_2(&mut c, transaction), None);
    c.network.extend(undelivered);
    c.settle();
    c.input(2, Input::Timer(Timer::Outcome(transaction)));
    c.settle();
    assert_eq!(c.node(2).protocol.status().damage, 1);
}

/// A checkpoint holds a heuristic commit: rewritten behind it, the commit is not sent to the resource
/// again.
#[test]
fn a_heuristic_commit_that_a_checkpoint_covers_is_not_redelivered_after_reclaiming() {
    for truth in [Outcome::Commit, Outcome::Abort] {
        let mut c = cluster(3, &Options::default());
        if truth == Outcome::Abort {
            c.refusing = vec![3];
        }
        c.begin(1, &[1, 2, 3]);
        let transaction = decide_by_hand_at_2(&mut c, first(1), Outcome::Commit);
        let undelivered: Vec<_> = c.network.drain(..).collect();
        let before = c.node(2).last().next();
        let state = Bytes::from_static(b"with it");
        c.input(2, Input::Request(Request::Checkpoint { state }));
        // All records except the checkpoint are rewritten, so they now follow it.
        c.input(2, Input::Reclaim(before));
        c.crash(2);
        assert_eq!(c.outcome(2, transaction), None, "{truth:?}");
        c.network.extend(undelivered);
        c.settle();
        c.input(2, Input::Timer(Timer::Outcome(transaction)));
        c.settle();
        let damage = usize::from(truth == Outcome::Abort);
        assert_eq!(c.node(2).protocol.status().damage, damage, "{truth:?}");
        assert_eq!(c.node(2).protocol.status().in_doubt, [], "{truth:?}");
    }
}

/// No heuristic decision is lost between two steps if the log is rewritten a record at a time.
#[test]
fn every_heuristic_decision_is_remembered_however_small_the_steps_are() {
    let options = Options {
        reclaim_step: 1,
        ..Options::default()
    };
    let mut c = cluster(3, &options);
    let second = Transaction {
        sequence: 2,
        ..first(1)
    };
    c.begin(1, &[1, 2, 3]);
    c.begin(2, &[1, 2, 3]);
    for transaction in [first(1), second] {
        decide_by_hand_at_2(&mut c, transaction, Outcome::Abort);
    }
    let undelivered: Vec<_> = c.network.drain(..).collect();
    rewrite_log(&mut c, 2);
    c.crash(2);
    c.network.extend(undelivered);
    c.settle();
    for transaction in [first(1), second] {
        c.input(2, Input::Timer(Timer::Outcome(transaction)));
        c.settle();
    }
    assert_eq!(c.node(2).protocol.status().damage, 2, "all else committed");
}

/// The only participant's commit is the decision. A coordinator that has not received it gets the
/// same response from a later incarnation, although nothing else needs the record any more.
#[test]
fn a_decision_of_the_only_participant_is_kept_until_its_coordinator_moves_on() {
    let mut c = cluster(2, &Options::default());
    let transaction = first(1);
    c.begin(1, &[2]);
    while c.deliver_to(2) {}
    assert_eq!(c.outcome(2, transaction), Some(Outcome::Commit));
    c.network.clear();
    let state = Bytes::from_static(b"with it");
    c.input(2, Input::Request(Request::Checkpoint { state }));
    for _ in 0..2 {
        rewrite_log(&mut c, 2);
        c.crash(2);
        c.network.clear();
        assert_eq!(c.outcome(2, transaction), None, "the checkpoint covers it");
    }
    c.input(1, Input::Timer(Timer::Votes(transaction)));
    c.settle();
    assert_eq!(c.answer(1), Some((Outcome::Commit, AbortReason::None)));
    // The next transaction shows that the coordinator has forgotten this one, so the record may be
    // dropped.
    c.begin(2, &[2]);
    c.settle();
    rewrite_log(&mut c, 2);
    let of_first = |record: &Record| matches!(record, Record::Committed { transaction: t, .. } if *t == transaction);
    assert!(!c.node(2).disk.values().any(of_first));
}

/// A heuristically aborted transaction that the resource still holds after a crash is rolled back,
/// whether or not the true outcome has arrived or an operator has seen the damage.
#[test]
fn a_heuristically_aborted_transaction_is_not_orphaned_in_the_resource() {
    for (truth_is_known, is_seen) in [(false, false), (true, false), (true, true)] {
        let mut c = cluster(3, &Options::default());
        c.begin(1, &[1, 2, 3]);
        let transaction = decide_by_hand_at_2(&mut c, first(1), Outcome::Abort);
        if truth_is_known {
            c.settle();
            assert_eq!(c.node(2).protocol.status().damage, 1);
        }
        if is_seen {
            c.ask(2, Request::AcknowledgeDamage { transaction });
        }
        c.crash(2);
        assert_eq!(c.outcome(2, transaction), None);
        let transactions = vec![transaction];
        c.input(2, Input::Request(Request::FoundPrepared { transactions }));
        assert_eq!(c.outcome(2, transaction), Some(Outcome::Abort));
    }
}

/// Whatever the resource holds that was never voted for is rolled back.
#[test]
fn an_orphan_of_the_resource_is_aborted() {
    let mut c = cluster(2, &Options::default());
    let orphan = first(9);
    let transactions = vec![orphan];
    c.input(2, Input::Request(Request::FoundPrepared { transactions }));
    assert_eq!(c.outcome(2, orphan), Some(Outcome::Abort));
}

/// A coordinator that presumes abort never resends one. A transaction that an operator committed in
/// the database would never be compared with its outcome.
#[test]
fn a_presumed_abort_is_redelivered_after_a_restart() {
    let mut c = cluster(3, &Options::default());
    (c.slow, c.refusing) = (vec![2], vec![3]);
    c.begin(1, &[2, 3]);
    c.settle();
    let transaction = first(1);
    assert_eq!(c.outcome(2, transaction), Some(Outcome::Abort));
    c.crash(2);
    assert_eq!(c.outcome(2, transaction), Some(Outcome::Abort));
}
