//! Large transactions: over a slow link, without a response, and too many of them.

use crate::presumptions::{Cluster, cluster};
use bytes::Bytes;
use consensus_core::{
    ClientId, Input, NodeId, Sequence, Time, Token,
    contract::atomic_commit::{AbortReason, Event, Kept, Outcome, Request, Vote},
    kv::encode,
    service::{
        Answer, Call, CallId, Outbox, Refusal, Service as _,
        external::{Ask, ExternalService, NoResource},
    },
    sim::manual_cluster::first,
};
use std::time::Duration;
use twophase::{Message, Options, Timer, TwoPhase};

/// Transmission time of a byte on each link: 8 Mbit/s.
const TIME_PER_BYTE: Duration = Duration::from_micros(1);

/// 1 MiB for each node.
fn large_work(nodes: &[u16]) -> Vec<(NodeId, Bytes)> {
    let work = Bytes::from(vec![7; 1 << 20]);
    let work_by_participant = nodes.iter().map(|node| (NodeId(*node), work.clone()));
    work_by_participant.collect()
}

/// Three nodes on slow links. Their resources store the outcomes themselves.
fn slow_cluster() -> Cluster {
    let mut cluster = Cluster::default();
    cluster.application = |_, _, event| match *event {
        Event::Prepare { transaction, .. } => {
            let vote = Vote::Yes { redo: Bytes::new() };
            Some(Request::Vote { transaction, vote })
        }
        Event::Commit { transaction, .. } | Event::Abort { transaction } => {
            let kept = Kept::Resource;
            Some(Request::Done { transaction, kept })
        }
        _ => None,
    };
    for link in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        cluster.limit_bandwidth(link, TIME_PER_BYTE, |message| encode(message).len());
    }
    cluster.bootstrap(3, &Options::default());
    cluster
}

fn fast_cluster() -> Cluster {
    let mut cluster = cluster(3, &Options::default());
    cluster.keeps_history = true;
    cluster
}

fn run_until(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) {
    while !condition(cluster) {
        assert!(cluster.advance(Time::ZERO + Duration::from_secs(600)), "no progress");
    }
}

/// The number of messages with work that were sent.
fn work_messages_sent(cluster: &Cluster) -> usize {
    let messages = cluster.sent.iter().map(|(.., message)| message);
    messages
        .filter(|message| {
            matches!(message, Message::Prepare { work, .. } | Message::CommitOnePhase { work, .. } if !work.is_empty())
        })
        .count()
}

/// The outcomes that were reported to clients.
fn outcomes(cluster: &Cluster) -> Vec<Outcome> {
    let outcomes = cluster.events.iter().filter_map(|(_, event)| match event {
        Event::Ended { outcome, .. } => Some(*outcome),
        _ => None,
    });
    outcomes.collect()
}

/// The `Hello` for a queued `Greet` arrives after the work was sent, and looks like a report of loss.
#[test]
fn waiting_transactions_share_their_greetings() {
    let mut cluster = slow_cluster();
    cluster.run(Duration::from_secs(1));
    cluster.cut(1, 2);
    cluster.input(1, Input::Unreachable(NodeId(2)));
    cluster.sent.clear();
    for token in (1..=50).map(Token) {
        cluster.ask(1, Request::Begin { token, work: vec![(NodeId(2), "work".into())] });
        cluster.run(Duration::from_millis(7));
    }
    let greetings = cluster.sent.iter().filter(|(.., message)| *message == Message::Greet {});
    let greeting_count = greetings.count();
    assert!((2..=4).contains(&greeting_count), "{greeting_count}");
}

/// The queue outlasts the vote deadline several times.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_burst_commits_over_a_slow_link_without_copies() {
    for participants in [&[2][..], &[2, 3]] {
        for (count, work_bytes) in [(250, 16_000), (2, 2 << 20)] {
            let mut cluster = slow_cluster();
            let work = Bytes::from(vec![7; work_bytes]);
            for token in (1..).map(Token).take(count) {
                let work = participants.iter().map(|node| (NodeId(*node), work.clone())).collect();
                cluster.ask(1, Request::Begin { token, work });
            }
            cluster.run(Duration::from_secs(5));
            assert_eq!(outcomes(&cluster), vec![Outcome::Commit; count]);
            assert_eq!(work_messages_sent(&cluster), count * participants.len());
        }
    }
}

/// At 1 Mbit/s the work takes 8.4 s, which is longer than the deadline on an unmeasured link.
#[test]
fn a_late_vote_gives_later_work_the_time_that_the_link_needs() {
    let mut cluster = slow_cluster();
    let commit = |cluster: &mut Cluster, token| {
        cluster.ask(1, Request::Begin { token: Token(token), work: large_work(&[2, 3]) });
        run_until(cluster, |c| outcomes(c).len() as u64 == token);
        outcomes(cluster).pop()
    };
    cluster.limit_bandwidth((1, 2), 8 * TIME_PER_BYTE, |message| encode(message).len());
    assert_eq!(commit(&mut cluster, 1), Some(Outcome::Abort));
    // The vote arrives during this pause.
    cluster.run(Duration::from_secs(5));
    for token in 2..=3 {
        assert_eq!(commit(&mut cluster, token), Some(Outcome::Commit));
    }

    // Once the link is fast again, so is the abort.
    cluster.limit_bandwidth((1, 2), TIME_PER_BYTE, |message| encode(message).len());
    assert_eq!(commit(&mut cluster, 4), Some(Outcome::Commit));
    cluster.cut(1, 2);
    let cut_at = cluster.now;
    assert_eq!(commit(&mut cluster, 5), Some(Outcome::Abort));
    assert!(cluster.now.since(cut_at) < Duration::from_secs(5));
}

/// Begins 2,560 transactions while `cut_nodes` receive nothing.
fn cluster_with_backlog(cut_nodes: &[u16]) -> Cluster {
    let mut cluster = fast_cluster();
    // Checking them after each input would take quadratic time.
    cluster.invariants = None;
    for node in cut_nodes {
        cluster.cut(1, *node);
    }
    for token in 1..=2_560 {
        cluster.begin(token, &[2, 3]);
    }
    cluster.sent.clear();
    cluster
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_backlog_is_reminded_less_often_and_still_times_out() {
    let Options { resend, vote_rounds, .. } = Options::default();
    let mut cluster = cluster_with_backlog(&[2, 3]);
    cluster.run(resend * (vote_rounds + 4));
    assert_eq!(outcomes(&cluster), vec![Outcome::Abort; 2_560]);
    let reminders = cluster
        .sent
        .iter()
        .filter(|(_, to, message)| *to == 2 && matches!(message, Message::Prepare { .. }));
    // A lone transaction gets nine.
    let reminders_each = reminders.count() / 2_560;
    assert!((1..=3).contains(&reminders_each), "{reminders_each}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn greetings_prompt_one_inquiry_about_each_transaction_of_a_backlog() {
    let mut cluster = cluster_with_backlog(&[3]);
    cluster.run(Duration::from_millis(10));
    for _ in 0..2 {
        cluster.receive(1, 2, Message::Greet {});
    }
    let inquiries =
        cluster.sent.iter().filter(|(.., message)| matches!(message, Message::Inquire { .. }));
    assert_eq!(inquiries.count(), 2_560);
}

#[test]
fn work_is_not_resent_to_a_slow_resource() {
    for participants in [&[2][..], &[2, 3]] {
        let mut cluster = fast_cluster();
        cluster.silent = vec![2];
        cluster.ask(1, Request::Begin { token: Token(1), work: large_work(participants) });
        cluster.run(Duration::from_secs(30));
        assert_eq!(outcomes(&cluster), []);
        assert_eq!(work_messages_sent(&cluster), participants.len());
    }
}

#[test]
fn one_lost_message_costs_one_timeout() {
    for participants in [&[2][..], &[2, 3]] {
        for (is_response_lost, refusing) in [(false, vec![]), (true, vec![]), (true, vec![2])] {
            let mut cluster = fast_cluster();
            let outcome = if refusing.is_empty() { Outcome::Commit } else { Outcome::Abort };
            cluster.refusing = refusing;
            cluster.ask(1, Request::Begin { token: Token(1), work: large_work(participants) });
            if is_response_lost {
                cluster.deliver_to(2);
            }
            cluster.network.retain(|(_, to, _)| *to == 3);
            cluster.run(Options::default().resend + Duration::from_millis(5));
            assert_eq!(outcomes(&cluster), [outcome]);
        }
    }
}

#[test]
fn work_is_not_resent_to_a_silent_participant() {
    let mut cluster = fast_cluster();
    let (token, work) = (Token(1), large_work(&[2, 3]));
    cluster.ask(1, Request::Begin { token, work });
    while cluster.answer(1).is_none() {
        cluster.expire(1, Timer::Votes(first(1)));
    }
    let reason = AbortReason::Timeout { node: NodeId(2) };
    assert_eq!(cluster.answer(1), Some((Outcome::Abort, reason)));
    assert_eq!(work_messages_sent(&cluster), 2);
}

#[test]
fn large_work_is_resent_when_a_lost_connection_is_restored() {
    let disconnected_node = NodeId(2);
    for participants in [&[2][..], &[2, 3]] {
        let mut cluster = slow_cluster();
        let (token, work) = (Token(1), large_work(participants));
        let begin_request = Request::Begin { token, work };
        cluster.ask(1, begin_request);
        run_until(&mut cluster, |c| work_messages_sent(c) >= participants.len());
        cluster.disconnect(disconnected_node.0);
        cluster.input(1, Input::Unreachable(disconnected_node));
        run_until(&mut cluster, |c| !outcomes(c).is_empty());
        assert_eq!(outcomes(&cluster), [Outcome::Commit]);
        assert_eq!(work_messages_sent(&cluster), participants.len() + 1);
        // The work takes 1,050 ms on the wire.
        assert!(cluster.now < Time::ZERO + Duration::from_millis(1_300));
    }
}

/// Each transaction stays in memory until its client gets a response or gives up.
#[test]
fn a_burst_of_large_work_is_rejected() {
    let mut service = ExternalService::new(None, NoResource::default(), 65_536, 1);
    let mut outbox = Outbox::<TwoPhase>::default();
    let work = large_work(&[2, 3]);
    let body = encode(&Ask::Begin { work });
    let call = |id| Call {
        id: CallId(id),
        client: ClientId(1),
        sequence: Sequence(id),
        body: body.clone(),
    };
    for id in 1..=32 {
        service.call(Time::ZERO, call(id), &mut outbox);
    }
    assert_eq!((outbox.requests.len(), outbox.answers.len()), (32, 0));
    service.call(Time::ZERO, call(33), &mut outbox);
    let busy_response = Answer::Refused(Refusal::Busy);
    assert_eq!(outbox.answers, [(CallId(33), busy_response)]);
    // The call's outcome may never be reported, because the coordinator may have moved to another
    // machine.
    service.abandon(Time::ZERO, CallId(1), &mut outbox);
    service.call(Time::ZERO, call(34), &mut outbox);
    assert_eq!((outbox.requests.len(), outbox.answers.len()), (33, 1));
}
