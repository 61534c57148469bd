//! Guarantees for proposers: a lost ballot costs one round, repeated and lost messages do no harm,
//! bounds hold, and every node learns a choice once.

use crate::cluster::*;
use consensus_core::{
    Boot, Input, Lsn, Members, NodeId,
    contract::register::{Event, Instance, Reason, Request, Version},
};
use paxos::{Config, Message, Options, Record, Timer};

/// A rejection carries the ballot to outrank, so one loss suffices to catch up.
#[test]
fn a_rejected_proposer_outranks_immediately() {
    let mut cluster = cluster(3);
    for node in [2, 3] {
        let from = if node == 2 { 3 } else { 2 };
        cluster.inject_message(from, node, prepare(40, from));
    }
    cluster.network.clear();
    let token = cluster.propose(1, "x");
    cluster.settle();
    assert!(cluster.fire_timer(1, Timer::Retry));
    cluster.settle();
    assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
    assert_eq!(consensus_core::Protocol::status(&cluster[1].protocol).rounds, 2);
}

/// Fires the timer of node 1, and lets node 2 answer the probe.
fn time_out_and_probe(cluster: &mut Cluster) {
    assert!(cluster.fire_timer(1, Timer::Resend));
    cluster.deliver(1, 2, "Query");
    cluster.deliver(2, 1, "Report");
}

/// Lost messages are sent again, and repeats of everything do no harm [Lamport01 §2.1: messages can
/// be duplicated and lost].
#[test]
fn a_lossy_network_only_delays() {
    let mut cluster = cluster(3);
    let token = cluster.propose(1, "x");
    cluster.network.clear();
    time_out_and_probe(&mut cluster);
    cluster.deliver(1, 2, "Prepare");
    cluster.take_message(2, 1, "Promise");
    time_out_and_probe(&mut cluster);
    let duplicate = cluster.deliver(1, 2, "Prepare");
    cluster.receive(1, 2, duplicate);
    cluster.deliver(2, 1, "Promise");
    cluster.take_message(1, 2, "Accept");
    time_out_and_probe(&mut cluster);
    let duplicate = cluster.deliver(1, 2, "Accept");
    cluster.receive(1, 2, duplicate);
    cluster.take_message(2, 1, "Accepted");
    time_out_and_probe(&mut cluster);
    cluster.settle();
    assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
    assert!(cluster[1].timers.is_empty(), "nothing is left to wait for");
}

/// The probes that were sent before a copy prove nothing about that copy.
#[test]
fn a_lost_value_is_resent_once_however_many_timeouts_pass() {
    let mut cluster = cluster(2);
    let token = cluster.propose(1, "x");
    cluster.deliver(1, 2, "Prepare");
    cluster.deliver(2, 1, "Promise");
    cluster.take_message(1, 2, "Accept");
    for _ in 0..20 {
        assert!(cluster.fire_timer(1, Timer::Resend));
    }
    cluster.settle();
    assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
    let accepts = cluster.sent.iter().filter(|(.., sent)| matches!(sent, Message::Accept { .. }));
    assert_eq!(accepts.count(), 2);
}

#[test]
fn overdue_operations_share_one_probe() {
    let mut cluster = cluster(2);
    let tokens = [(); 50].map(|()| cluster.read(1));
    cluster.network.clear();
    for number in 1..=50 {
        cluster.expire(1, Timer::Ask(number));
    }
    assert_eq!(cluster.network.len(), 1);
    cluster.settle();
    assert!(tokens.iter().all(|token| cluster.event_for(1, *token).is_some()));
}

/// Attempts are unbounded unless a limit is configured.
#[test]
fn a_bounded_proposer_gives_up_as_undecided() {
    let mut cluster = cluster_with(3, Options { attempts: Some(3), ..Options::default() });
    let token = cluster.propose(1, "x");
    for _ in 0..2 {
        assert!(cluster.fire_timer(1, Timer::Resend));
        assert_eq!(cluster.event_for(1, token), None);
    }
    assert!(cluster.fire_timer(1, Timer::Resend));
    assert_eq!(cluster.event_for(1, token), Some(&Event::Undecided { token }));
    assert!(cluster[1].timers.is_empty());
}

/// Recovery from any prefix of a log is a legal state: promise and acceptance are one record.
#[test]
fn every_prefix_of_a_log_is_a_legal_state() {
    let record = |round, value: Option<&str>| {
        let (instance, ballot) = (instance(1), ballot(round, 2));
        match value {
            Some(value) => Record::Accepted { instance, ballot, value: bytes(value) },
            None => Record::Promised { instance, ballot },
        }
    };
    let log = [record(1, None), record(1, Some("x")), record(3, None), record(3, Some("y"))];
    let members = Members::new((1..=3).map(NodeId)).expect("distinct");
    let config = Config::new(NodeId(1), members, Options::default()).expect("valid");
    for prefix_len in 0..=log.len() {
        let records = (1..).map(Lsn).zip(log[..prefix_len].iter().cloned());
        let recover_result =
            <paxos::Paxos as consensus_core::Protocol>::recover(config.clone(), Boot(2), records);
        assert!(recover_result.is_ok(), "cut at {prefix_len}");
    }
    let contradictory_log = [record(1, Some("x")), record(1, Some("y"))];
    let records = (1..).map(Lsn).zip(contradictory_log);
    let result = <paxos::Paxos as consensus_core::Protocol>::recover(config, Boot(2), records);
    assert_eq!(result.map(drop).map_err(|error| error.lsn), Err(Lsn(2)));
}

/// Proposals for one instance at one node share one proposal; each gets a response.
#[test]
fn proposals_of_one_node_share_a_ballot() {
    let mut cluster = cluster(3);
    let tokens = [cluster.propose(1, "x"), cluster.propose(1, "y")];
    cluster.settle();
    assert_eq!(cluster.sent.len(), 5 * 2);
    for token in tokens {
        assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
    }
}

/// A cancelled proposal gets no response, and leaves no state behind.
#[test]
fn a_cancelled_proposal_gets_no_response() {
    let mut cluster = cluster(3);
    let token = cluster.propose(1, "x");
    cluster.input(1, Input::Request(Request::Cancel { token }));
    cluster.settle();
    assert_eq!(cluster.event_for(1, token), None);
    assert!(cluster[1].timers.is_empty());
    assert_eq!(consensus_core::Protocol::status(&cluster[1].protocol).proposals, 0);
}

/// The number of concurrent proposals is bounded, and version zero is invalid.
#[test]
fn too_many_proposals_and_version_zero_are_rejected() {
    let mut cluster = cluster_with(3, Options { running_max: 1, ..Options::default() });
    cluster.propose(1, "x");
    let make_rejection = |reason| move |token| Event::Rejected { token, reason };
    let token = cluster.read(1);
    assert_eq!(cluster.event_for(1, token), Some(&make_rejection(Reason::Busy)(token)));
    let token = cluster.propose_version(1, 0, "x");
    let expected_event = make_rejection(Reason::NoSuchVersion)(token);
    assert_eq!(cluster.event_for(1, token), Some(&expected_event));
}

/// Learners other than the proposer report the choice once each.
#[test]
fn learners_report_a_chosen_value_once() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.settle();
    let duplicate =
        Message::Chosen { instance: instance(1), ballot: ballot(1, 1), value: Some(bytes("x")) };
    cluster.receive(1, 2, duplicate);
    let expected_event = Event::Chosen {
        token: None,
        instance: Instance { key: bytes("k"), version: Version(1) },
        value: bytes("x"),
    };
    for node in [2, 3] {
        assert_eq!(cluster[node].events, std::slice::from_ref(&expected_event));
    }
}

#[test]
fn a_request_ends_only_if_reported_peers_leave_it_no_quorum() {
    for (lost_peers, should_end) in [(&[][..], false), (&[2], false), (&[2, 3], true)] {
        let mut cluster = cluster(3);
        let tokens = [cluster.propose(1, "x"), cluster.read(1)];
        for peer in lost_peers {
            cluster.input(1, Input::Unreachable(NodeId(*peer)));
        }
        cluster.cut(1, 2);
        cluster.cut(1, 3);
        cluster.run(std::time::Duration::from_secs(3));
        for token in tokens {
            let has_ended = cluster[1].events.contains(&Event::Undecided { token });
            assert_eq!(has_ended, should_end, "{lost_peers:?}");
        }
    }
}
