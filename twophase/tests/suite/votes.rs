//! Votes on which other nodes relied, and votes that were lost.

use crate::presumptions::{Cluster, cluster, each};
use bytes::Bytes;
use consensus_core::{
    Boot, Input, NodeId, Protocol as _, Token,
    contract::atomic_commit::{AbortReason, Outcome, Request, Transaction, Vote},
    sim::manual_cluster::first,
};
use std::time::Duration;
use twophase::{Ballot, Message, Options, Presumption, Timer};

/// Node 3 votes no and its vote is lost, or it has not voted. Node 2 asks it for the outcome, and
/// aborts. After a restart node 3 is asked to vote again.
fn relies_on_a_no(refuses: bool, rewrites: bool) {
    let mut c = cluster(3, &Options::default());
    if refuses {
        c.refusing = vec![3];
    } else {
        c.silent = vec![3];
    }
    c.begin(1, &[2, 3]);
    c.deliver_to(2);
    c.deliver_to(3);
    c.network.retain(|(from, ..)| *from == 2);
    c.deliver_to(1);
    c.expire(2, Timer::Outcome(first(1)));
    c.expire(2, Timer::Outcome(first(1)));
    c.network.retain(|(_, to, _)| *to == 3);
    c.deliver_to(3);
    c.deliver_to(2);
    assert_eq!(c.outcome(2, first(1)), Some(Outcome::Abort));
    if rewrites {
        let last = c.node(3).last();
        c.input(3, Input::Reclaim(last.next()));
    }
    (c.refusing, c.silent) = (Vec::new(), Vec::new());
    c.crash(3);
    c.settle();
    assert_eq!(
        c.answer(1).map(|(outcome, _)| outcome),
        Some(Outcome::Abort)
    );
}

#[test]
fn a_no_that_another_participant_relied_on_survives_a_restart() {
    relies_on_a_no(true, false);
    relies_on_a_no(false, false);
}

#[test]
fn a_no_that_another_participant_relied_on_survives_log_compaction() {
    relies_on_a_no(true, true);
    relies_on_a_no(false, true);
}

/// A restarted coordinator has no record of a transaction that it delegated to the only
/// participant, and reports that it has ended.
#[test]
fn a_transaction_that_its_coordinator_forgot_is_not_committed_later() {
    for is_late in [false, true] {
        let mut c = cluster(2, &Options::default());
        c.silent = vec![2];
        c.begin(1, &[2]);
        if !is_late {
            c.settle();
        }
        c.crash(1);
        // The greeting of the new incarnation overtakes the work.
        c.network.reverse();
        c.settle();
        let (transaction, vote) = (first(1), Vote::Yes { redo: Bytes::new() });
        c.ask(2, Request::Vote { transaction, vote });
        let outcome = c.outcome(2, transaction);
        assert_ne!(outcome, Some(Outcome::Commit), "late: {is_late}");
    }
}

/// The participant inquires before it announces its restart. Work addressed to its former
/// incarnation would be aborted.
#[test]
fn a_restarted_participant_is_not_taken_for_its_former_incarnation() {
    let mut c = cluster(3, &Options::default());
    c.begin(1, &[2, 3]);
    c.deliver_to(2);
    c.input(1, Input::Unreachable(NodeId(2)));
    c.begin(2, &[2]);
    c.network.clear();
    c.crash(2);
    c.settle();
    assert_eq!(c.answer(2), Some((Outcome::Commit, AbortReason::None)));
}

/// Node 2 was partitioned when the transaction aborted, and the abort is not resent. Its rows stay
/// locked against the next transaction.
#[test]
fn a_participant_asks_again_as_soon_as_its_coordinator_greets_it() {
    let mut c = cluster(3, &Options::default());
    c.refusing = vec![3];
    c.begin(1, &[2, 3]);
    c.deliver_to(2);
    c.settle_without(&[2]);
    for _ in 0..4 {
        c.expire(2, Timer::Outcome(first(1)));
        c.settle_without(&[2]);
    }
    assert_eq!(c.outcome(2, first(1)), None);
    c.input(1, Input::Unreachable(NodeId(2)));
    c.begin(2, &[2, 3]);
    c.settle();
    assert_eq!(c.outcome(2, first(1)), Some(Outcome::Abort));
}

/// The coordinator announces its restart at startup, before it is connected, and sends nothing else
/// until the next transaction.
#[test]
fn a_participant_asks_again_as_soon_as_its_coordinator_has_restarted() {
    let mut c = cluster(3, &Options::default());
    c.silent = vec![3];
    c.begin(1, &[2, 3]);
    c.settle();
    for _ in 0..4 {
        c.expire(2, Timer::Outcome(first(1)));
        c.settle_without(&[1, 3]);
    }
    c.crash(1);
    c.network.clear();
    c.input(2, Input::Unreachable(NodeId(1)));
    c.settle();
    assert_eq!(c.outcome(2, first(1)), Some(Outcome::Abort));
}

/// Thousands of greetings may come after an outage.
#[test]
fn a_participant_asks_again_at_the_first_greeting_after_each_outage() {
    let mut c = cluster(3, &Options::default());
    c.silent = vec![3];
    c.begin(1, &[2, 3]);
    c.settle();
    for _ in 0..2 {
        for _ in 0..4 {
            c.expire(2, Timer::Outcome(first(1)));
            c.settle_without(&[1, 3]);
        }
        for inquiries in [1, 0, 0] {
            let (from, message) = (NodeId(1), Message::Greet {});
            c.input(2, Input::Receive { from, message });
            let sent = c.network.drain(..);
            let inquires = |message: &Message| matches!(message, Message::Inquire { .. });
            let sent = sent.filter(|(_, _, message)| inquires(message));
            assert_eq!(sent.count(), inquiries);
        }
    }
}

/// Under presumed commit, a full participant that voted no and forgot its vote could vote yes
/// later, after the coordinator has forgotten the abort.
#[test]
fn a_full_participant_sends_no_vote_that_it_would_forget() {
    let options = Options {
        coordinator: None,
        span_max: 1,
        running_max: 1,
        ..each(Presumption::Commit)
    };
    let mut c = cluster(4, &options);
    for node in [1, 2, 4] {
        let work = [node, 3].map(|n| (NodeId(n), Bytes::new())).to_vec();
        let token = Token(1);
        c.ask(node, Request::Begin { token, work });
    }
    let again = c.network[2].clone();
    (0..3).for_each(|_| {
        c.deliver_to(3);
    });
    c.expire(3, Timer::Outcome(first(1)));
    c.settle();
    c.network.push(again);
    c.settle();
    let late = Transaction {
        coordinator: NodeId(4),
        ..first(1)
    };
    c.expire(3, Timer::Outcome(late));
    c.settle();
}

/// A participant of release 0.1.0 votes no because it has restarted or is full, and does not record
/// the vote. After a retransmission, it votes yes and inquires.
#[test]
fn a_no_that_its_participant_forgets_is_never_presumed_committed() {
    for (reason, boot) in [("restarted", 2), ("busy", 1)] {
        let mut c = cluster(3, &each(Presumption::Commit));
        c.begin(1, &[2, 3]);
        let (from, transaction) = (NodeId(2), first(1));
        let message = Message::Vote {
            transaction,
            vote: Ballot::No(reason.into()),
            boot: Boot(boot),
        };
        c.input(1, Input::Receive { from, message });
        c.settle_without(&[2]);
        let message = Message::Inquire {
            transaction,
            presumption: Presumption::Commit,
            boot: Boot(1),
        };
        c.input(1, Input::Receive { from, message });
        let answers = c.network.iter().filter_map(|(.., message)| match message {
            Message::Decision { outcome, .. } => Some(*outcome),
            _ => None,
        });
        assert_eq!(answers.collect::<Vec<_>>(), [Outcome::Abort], "{reason}");
    }
}

/// Each coordinator has aborted a transaction while node 3 was away, and forgets nothing newer
/// before that is acknowledged. The newer transactions fill node 3.
#[test]
fn a_full_participant_acknowledges_the_oldest_abort() {
    let options = Options {
        coordinator: None,
        span_max: 3,
        running_max: 3,
        vote_rounds: 1,
        ..each(Presumption::Nothing)
    };
    let mut c = cluster(4, &options);
    let begin = |c: &mut Cluster, node| {
        let work = [node, 3].map(|n| (NodeId(n), Bytes::new())).to_vec();
        let token = Token(1);
        c.ask(node, Request::Begin { token, work });
    };
    let aborted = |node| Transaction {
        coordinator: NodeId(node),
        ..first(1)
    };
    let coordinators = [1, 2, 4];
    for node in coordinators {
        begin(&mut c, node);
        c.settle_without(&[3]);
        c.expire(node, Timer::Votes(aborted(node)));
        c.settle_without(&[3]);
    }
    for node in coordinators {
        begin(&mut c, node);
        begin(&mut c, node);
        c.settle();
    }
    assert_eq!(c.node(3).protocol.status().parts, 6);
    for node in coordinators {
        c.expire(node, Timer::Acknowledgements(aborted(node)));
        c.settle();
        assert_eq!(c.node(node).protocol.status().live, 0, "node {node}");
    }
}

/// Once the coordinator has restarted, neither the in-doubt participant nor the transactions that
/// wait for its locks have to wait for the next inquiry.
#[test]
fn a_coordinator_that_is_back_ends_doubts_immediately() {
    let mut c = cluster(3, &Options::default());
    c.begin(1, &[2, 3]);
    c.deliver_to(2);
    c.network.clear();
    c.crash(1);
    c.settle();
    assert_eq!(c.outcome(2, first(1)), Some(Outcome::Abort));
}

/// An inquiry does not identify the sender's incarnation.
#[test]
fn a_participant_that_inquired_is_not_taken_for_an_older_one() {
    let mut c = cluster(3, &Options::default());
    c.silent = vec![3];
    c.begin(1, &[2, 3]);
    c.settle();
    c.input(1, Input::Unreachable(NodeId(2)));
    c.expire(2, Timer::Outcome(first(1)));
    c.settle();
    c.begin(2, &[2]);
    c.settle();
    assert_eq!(
        c.answer(2).map(|(outcome, _)| outcome),
        Some(Outcome::Commit)
    );
}

/// Node 2 reports that it is still working, and node 3 is dead.
#[test]
fn a_timeout_names_the_node_that_is_silent() {
    let options = Options {
        vote_rounds: 2,
        ..Options::default()
    };
    let mut c = cluster(3, &options);
    c.silent = vec![2];
    c.begin(1, &[2, 3]);
    for _ in 0..2 {
        c.settle_without(&[3]);
        c.expire(1, Timer::Votes(first(1)));
    }
    let reason = AbortReason::Timeout { node: NodeId(3) };
    assert_eq!(c.answer(1), Some((Outcome::Abort, reason)));
}

#[test]
fn timeouts_may_have_their_maximum_values() {
    let options = Options {
        resend: Duration::MAX,
        inquire: Duration::MAX,
        ..Options::default()
    };
    let mut c = cluster(3, &options);
    c.begin(1, &[2, 3]);
    c.deliver_to(2);
    c.expire(2, Timer::Outcome(first(1)));
    c.crash(2);
    c.settle();
    assert_eq!(c.answer(1), Some((Outcome::Commit, AbortReason::None)));
}

/// A resource's vote may contain the work that its client sent.
#[test]
fn no_client_makes_a_yes_look_like_a_read_only_vote() {
    // The only participant decides by itself.
    for participants in [&[2, 3][..], &[3]] {
        let mut c = cluster(3, &Options::default());
        c.silent = vec![3];
        c.begin(1, participants);
        c.settle();
        let transaction = first(1);
        let redo = Bytes::from_static(b"\0voted read-only: nothing to redo\0");
        let vote = Vote::Yes { redo };
        c.ask(3, Request::Vote { transaction, vote });
        c.settle();
        assert_eq!(c.outcome(3, transaction), Some(Outcome::Commit));
    }
}
