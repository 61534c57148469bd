//! Votes on which other nodes relied, and votes that were lost.

use crate::presumptions::{Cluster, cluster, options_for};
use bytes::Bytes;
use consensus_core::{
    Boot, Input, Members, NodeId, Protocol as _,
    contract::atomic_commit::{AbortReason, Outcome, Request, Transaction, Vote},
    sim::manual_cluster::{Node, first},
};
use std::time::Duration;
use twophase::{Ballot, Config, Message, Options, Presumption, Timer};

/// Node 3 votes no and its vote is lost, or it has not voted. Node 2 asks it for the outcome, and
/// aborts. After a restart node 3 is asked to vote again.
fn assert_reported_abort_survives_restart(votes_no: bool, compacts_log: bool) {
    let mut cluster = cluster(3, &Options::default());
    if votes_no {
        cluster.refusing = vec![3];
    } else {
        cluster.silent = vec![3];
    }
    cluster.begin(1, &[2, 3]);
    cluster.deliver_to(2);
    cluster.deliver_to(3);
    cluster.network.retain(|(from, ..)| *from == 2);
    cluster.deliver_to(1);
    cluster.expire(2, Timer::Outcome(first(1)));
    cluster.expire(2, Timer::Outcome(first(1)));
    cluster.network.retain(|(_, to, _)| *to == 3);
    cluster.deliver_to(3);
    cluster.deliver_to(2);
    assert_eq!(cluster.outcome(2, first(1)), Some(Outcome::Abort));
    if compacts_log {
        let last_lsn = cluster.node(3).last();
        cluster.input(3, Input::Reclaim(last_lsn.next()));
    }
    (cluster.refusing, cluster.silent) = (Vec::new(), Vec::new());
    cluster.crash(3);
    cluster.settle();
    assert_eq!(cluster.answer(1).map(|(outcome, _)| outcome), Some(Outcome::Abort));
}

#[test]
fn a_no_that_another_participant_relied_on_survives_a_restart() {
    assert_reported_abort_survives_restart(true, false);
    assert_reported_abort_survives_restart(false, false);
}

#[test]
fn a_no_that_another_participant_relied_on_survives_log_compaction() {
    assert_reported_abort_survives_restart(true, true);
    assert_reported_abort_survives_restart(false, true);
}

/// A restarted coordinator has no record of a transaction that it delegated to the only
/// participant, and reports that it has ended.
#[test]
fn a_transaction_that_its_coordinator_forgot_is_not_committed_later() {
    for is_work_late in [false, true] {
        let mut cluster = cluster(2, &Options::default());
        cluster.silent = vec![2];
        cluster.begin(1, &[2]);
        if !is_work_late {
            cluster.settle();
        }
        cluster.crash(1);
        // The greeting of the new incarnation overtakes the work.
        cluster.network.reverse();
        cluster.settle();
        let (transaction, vote) = (first(1), Vote::Yes { redo: Bytes::new() });
        cluster.ask(2, Request::Vote { transaction, vote });
        let outcome = cluster.outcome(2, transaction);
        assert_ne!(outcome, Some(Outcome::Commit), "late: {is_work_late}");
    }
}

/// The participant inquires before it announces its restart. Work addressed to its former
/// incarnation would be aborted.
#[test]
fn a_restarted_participant_is_not_taken_for_its_former_incarnation() {
    let mut cluster = cluster(3, &Options::default());
    cluster.begin(1, &[2, 3]);
    cluster.deliver_to(2);
    cluster.input(1, Input::Unreachable(NodeId(2)));
    cluster.begin(2, &[2]);
    cluster.network.clear();
    cluster.crash(2);
    cluster.settle();
    assert_eq!(cluster.answer(2), Some((Outcome::Commit, AbortReason::None)));
}

/// Node 2 was partitioned when the transaction aborted, and the abort is not resent. Its rows stay
/// locked against the next transaction.
#[test]
fn a_participant_asks_again_as_soon_as_its_coordinator_greets_it() {
    let mut cluster = cluster(3, &Options::default());
    cluster.refusing = vec![3];
    cluster.begin(1, &[2, 3]);
    cluster.deliver_to(2);
    cluster.settle_without(&[2]);
    for _ in 0..4 {
        cluster.expire(2, Timer::Outcome(first(1)));
        cluster.settle_without(&[2]);
    }
    assert_eq!(cluster.outcome(2, first(1)), None);
    cluster.input(1, Input::Unreachable(NodeId(2)));
    cluster.begin(2, &[2, 3]);
    cluster.settle();
    assert_eq!(cluster.outcome(2, first(1)), Some(Outcome::Abort));
}

/// The coordinator announces its restart at startup, before it is connected, and sends nothing else
/// until the next transaction.
#[test]
fn a_participant_asks_again_as_soon_as_its_coordinator_has_restarted() {
    let mut cluster = cluster(3, &Options::default());
    cluster.silent = vec![3];
    cluster.begin(1, &[2, 3]);
    cluster.settle();
    for _ in 0..4 {
        cluster.expire(2, Timer::Outcome(first(1)));
        cluster.settle_without(&[1, 3]);
    }
    cluster.crash(1);
    cluster.network.clear();
    cluster.input(2, Input::Unreachable(NodeId(1)));
    cluster.settle();
    assert_eq!(cluster.outcome(2, first(1)), Some(Outcome::Abort));
}

/// Thousands of greetings may come after an outage.
#[test]
fn a_participant_asks_again_at_the_first_greeting_after_each_outage() {
    let mut cluster = cluster(3, &Options::default());
    cluster.silent = vec![3];
    cluster.begin(1, &[2, 3]);
    cluster.settle();
    for _ in 0..2 {
        for _ in 0..4 {
            cluster.expire(2, Timer::Outcome(first(1)));
            cluster.settle_without(&[1, 3]);
        }
        for expected_inquiry_count in [1, 0, 0] {
            let (from, message) = (NodeId(1), Message::Greet {});
            cluster.input(2, Input::Receive { from, message });
            let sent_messages = cluster.network.drain(..);
            let is_inquiry = |message: &Message| matches!(message, Message::Inquire { .. });
            let sent_messages = sent_messages.filter(|(_, _, message)| is_inquiry(message));
            assert_eq!(sent_messages.count(), expected_inquiry_count);
        }
    }
}

/// Node 3 has room for two transactions of node 1, whose own limits are higher.
fn cluster_with_small_participant(presumption: Presumption) -> Cluster {
    let options = Options { vote_rounds: 1, ..options_for(presumption) };
    let mut cluster = cluster(3, &options);
    let members = Members::new((1..=3).map(NodeId)).expect("distinct nodes");
    let small_options = Options { span_max: 1, running_max: 1, ..options };
    let config = Config::new(NodeId(3), members, small_options).expect("valid options");
    cluster.start(3, Node::recover(config, []).expect("an empty disk"));
    cluster.settle();
    cluster
}

/// Under presumed commit, a full participant that voted no and forgot its vote could vote yes
/// later, after the coordinator has forgotten the abort.
#[test]
fn a_full_participant_sends_no_vote_that_it_would_forget() {
    let mut cluster = cluster_with_small_participant(Presumption::Commit);
    (1..=3).for_each(|token| cluster.begin(token, &[1, 3]));
    let duplicate_message = cluster.network[2].clone();
    while cluster.deliver_to(3) {}
    assert_eq!(cluster.network.len(), 2, "the third transaction gets no vote");
    cluster.settle();
    cluster.network.push(duplicate_message);
    cluster.settle();
    cluster.expire(3, Timer::Outcome(Transaction { sequence: 3, ..first(1) }));
    cluster.settle();
}

/// A participant of release 0.1.0 votes no because it has restarted or is full, and does not record
/// the vote. After a retransmission, it votes yes and inquires.
#[test]
fn a_no_that_its_participant_forgets_is_never_presumed_committed() {
    for (reason, boot) in [("restarted", 2), ("busy", 1)] {
        let mut cluster = cluster(3, &options_for(Presumption::Commit));
        cluster.begin(1, &[2, 3]);
        let (from, transaction) = (NodeId(2), first(1));
        let message =
            Message::Vote { transaction, vote: Ballot::No(reason.into()), boot: Boot(boot) };
        cluster.input(1, Input::Receive { from, message });
        cluster.settle_without(&[2]);
        let message =
            Message::Inquire { transaction, presumption: Presumption::Commit, boot: Boot(1) };
        cluster.input(1, Input::Receive { from, message });
        let responses = cluster.network.iter().filter_map(|(.., message)| match message {
            Message::Decision { outcome, .. } => Some(*outcome),
            _ => None,
        });
        assert_eq!(responses.collect::<Vec<_>>(), [Outcome::Abort], "{reason}");
    }
}

/// The coordinator has aborted a transaction while node 3 was away, and forgets nothing newer
/// before that is acknowledged. The newer transactions fill node 3.
#[test]
fn a_full_participant_acknowledges_the_oldest_abort() {
    let mut cluster = cluster_with_small_participant(Presumption::Nothing);
    cluster.begin(1, &[1, 3]);
    cluster.settle_without(&[3]);
    cluster.expire(1, Timer::Votes(first(1)));
    cluster.settle_without(&[3]);
    for token in 2..=4 {
        cluster.begin(token, &[1, 3]);
        cluster.settle();
    }
    let reason = AbortReason::VotedNo { node: NodeId(3), reason: "busy".into() };
    assert_eq!(cluster.answer(4), Some((Outcome::Abort, reason)));
    cluster.expire(1, Timer::Acknowledgements(first(1)));
    cluster.settle();
    assert_eq!(cluster.node(1).protocol.status().live, 0);
}

/// Once the coordinator has restarted, neither the in-doubt participant nor the transactions that
/// wait for its locks have to wait for the next inquiry.
#[test]
fn a_restarted_coordinator_resolves_in_doubt_transactions_immediately() {
    let mut cluster = cluster(3, &Options::default());
    cluster.begin(1, &[2, 3]);
    cluster.deliver_to(2);
    cluster.network.clear();
    cluster.crash(1);
    cluster.settle();
    assert_eq!(cluster.outcome(2, first(1)), Some(Outcome::Abort));
}

/// An inquiry does not identify the sender's incarnation.
#[test]
fn an_inquiring_participant_is_not_mistaken_for_an_older_incarnation() {
    let mut cluster = cluster(3, &Options::default());
    cluster.silent = vec![3];
    cluster.begin(1, &[2, 3]);
    cluster.settle();
    cluster.input(1, Input::Unreachable(NodeId(2)));
    cluster.expire(2, Timer::Outcome(first(1)));
    cluster.settle();
    cluster.begin(2, &[2]);
    cluster.settle();
    assert_eq!(cluster.answer(2).map(|(outcome, _)| outcome), Some(Outcome::Commit));
}

/// Node 2 reports that it is still working, and node 3 is dead.
#[test]
fn a_timeout_names_the_node_that_is_silent() {
    let options = Options { vote_rounds: 2, ..Options::default() };
    let mut cluster = cluster(3, &options);
    cluster.silent = vec![2];
    cluster.begin(1, &[2, 3]);
    for _ in 0..2 {
        cluster.settle_without(&[3]);
        cluster.expire(1, Timer::Votes(first(1)));
    }
    let reason = AbortReason::Timeout { node: NodeId(3) };
    assert_eq!(cluster.answer(1), Some((Outcome::Abort, reason)));
}

#[test]
fn a_participant_that_is_reported_as_running_gets_ten_deadlines() {
    use consensus_core::Algorithm as _;
    for (report_count, expected_rounds) in [(0, 9..=11), (30, 38..=41), (200, 99..=101)] {
        let mut cluster = cluster(3, &Options::default());
        cluster.cut(1, 3);
        cluster.begin(1, &[2, 3]);
        let mut rounds = 0;
        while cluster.answer(1).is_none() {
            if rounds < report_count {
                let now = cluster.now;
                cluster.node(1).protocol.on_peer_alive(now, NodeId(3));
            }
            cluster.run(Options::default().resend);
            rounds += 1;
        }
        assert!(expected_rounds.contains(&rounds), "{rounds} after {report_count} reports");
    }
}

#[test]
fn the_resend_and_inquiry_timeouts_may_have_their_maximum_values() {
    let options = Options { resend: Duration::MAX, inquire: Duration::MAX, ..Options::default() };
    let mut cluster = cluster(3, &options);
    cluster.begin(1, &[2, 3]);
    cluster.deliver_to(2);
    cluster.expire(2, Timer::Outcome(first(1)));
    cluster.crash(2);
    cluster.settle();
    assert_eq!(cluster.answer(1), Some((Outcome::Commit, AbortReason::None)));
}

/// A resource's vote may contain the work that its client sent.
#[test]
fn no_client_makes_a_yes_look_like_a_read_only_vote() {
    // The only participant decides by itself.
    for participants in [&[2, 3][..], &[3]] {
        let mut cluster = cluster(3, &Options::default());
        cluster.silent = vec![3];
        cluster.begin(1, participants);
        cluster.settle();
        let transaction = first(1);
        let redo = Bytes::from_static(b"\0voted read-only: nothing to redo\0");
        let vote = Vote::Yes { redo };
        cluster.ask(3, Request::Vote { transaction, vote });
        cluster.settle();
        assert_eq!(cluster.outcome(3, transaction), Some(Outcome::Commit));
    }
}
