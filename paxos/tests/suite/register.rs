//! Versions of one key, linearizable reads, and rewriting the log.

use crate::cluster::*;
use bytes::Bytes;
use consensus_core::{
    Input, Wire,
    contract::register::{Event, Request, Version},
};
use paxos::{Message, Timer};

/// An uncontended read takes one round trip and writes nothing.
#[test]
fn an_uncontended_read_takes_one_round_trip() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.settle();
    let (sent_before, writes_before) = (cluster.sent.len(), cluster[2].writes);
    let token = cluster.read(3);
    cluster.settle();
    assert_eq!(cluster.read_result(3, token), Some((1, &b"x"[..])));
    assert_eq!(cluster.sent.len() - sent_before, 4);
    assert_eq!(cluster[2].writes, writes_before);
}

/// Acceptors send only a value that is newer than the reader's.
#[test]
fn a_read_does_not_fetch_the_value_that_it_knows() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.settle();
    let token = cluster.read(3);
    cluster.deliver(3, 2, "Query");
    let report = cluster.take_message(2, 3, "Report");
    assert!(matches!(report, Message::Report { accepted: None, .. }), "{report:?}");
    cluster.inject_message(2, 3, report);
    assert_eq!(cluster.read_result(3, token), Some((1, &b"x"[..])));

    cluster.network.clear();
    cluster.propose_version(1, 2, "y");
    for (from, to, kind) in [(1, 2, "Prepare"), (2, 1, "Promise"), (1, 2, "Accept")] {
        cluster.deliver(from, to, kind);
    }
    cluster.deliver(2, 1, "Accepted");
    cluster.network.clear();
    let token = cluster.read(3);
    cluster.settle();
    assert_eq!(cluster.read_result(3, token), Some((2, &b"y"[..])));
}

/// An acceptor of release 0.1.5 echoes the read's ID, and always sends its value.
#[test]
fn a_read_accepts_a_report_with_the_value_that_it_knows() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.settle();
    let token = cluster.read(3);
    let Message::Query { key, read } = cluster.take_message(3, 2, "Query") else { unreachable!() };
    let version = Version(1);
    let accepted = Some((version, paxos::Acceptance { ballot: ballot(1, 1), value: bytes("x") }));
    cluster.inject_message(2, 3, Message::Report { key, read, version, accepted, chosen: true });
    assert_eq!(cluster.read_result(3, token), Some((1, &b"x"[..])));
}

/// Each copy would wait on the proposer's link, ahead of its next proposals.
#[test]
fn reads_get_one_copy_of_a_large_value_that_is_in_transit() {
    let mut cluster = cluster(3);
    let value = "x".repeat(20_000);
    cluster.propose(1, &value);
    cluster.deliver(1, 2, "Prepare");
    cluster.deliver(2, 1, "Promise");
    let queries = [(); 3].map(|()| {
        cluster.read(3);
        cluster.deliver(3, 1, "Query")
    });
    cluster.take_message(1, 3, "Report");
    assert!(!cluster.has_message(1, 3, "Report"));
    // A read that needs this acceptor resends its query, in any order.
    for query in queries {
        cluster.inject_message(3, 1, query);
        let report = cluster.take_message(1, 3, "Report");
        assert!(matches!(report, Message::Report { accepted: Some(_), .. }));
    }
}

/// A quorum that reports one ballot is proof enough after all nodes have forgotten the learned
/// value.
#[test]
fn a_read_after_a_power_loss_needs_no_repair() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.settle();
    (1..=3).for_each(|node| cluster.crash(node));
    let token = cluster.read(2);
    cluster.settle();
    assert_eq!(cluster.read_result(2, token), Some((1, &b"x"[..])));
}

/// Before the first choice a read returns version zero, even after a promise.
#[test]
fn a_read_before_the_first_choice_finds_nothing() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.deliver(1, 2, "Prepare");
    cluster.network.clear();
    let token = cluster.read(3);
    cluster.settle();
    assert_eq!(cluster.read_result(3, token), Some((0, &b""[..])));
}

/// A value that some nodes accepted is never returned before it is known to be chosen; the reader
/// completes it when its proposer does not.
#[test]
fn a_read_completes_an_open_instance() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.deliver(1, 2, "Prepare");
    cluster.deliver(2, 1, "Promise");
    cluster.network.clear(); // Accepted by 1 alone.
    cluster.crash(1);
    let token = cluster.read(2);
    cluster.deliver(2, 1, "Query");
    cluster.deliver(1, 2, "Report");
    cluster.settle();
    assert_eq!(cluster.event_for(2, token), None);
    assert!(cluster.fire_timer(2, Timer::Ask));
    cluster.settle();
    if cluster.fire_timer(2, Timer::Retry) {
        cluster.settle();
    }
    assert_eq!(cluster.read_result(2, token), Some((1, &b"x"[..])));
}

/// If the proposer finishes in time, the reader does not get in its way.
#[test]
fn a_read_waits_for_a_living_proposer() {
    let mut cluster = cluster(3);
    let proposal_token = cluster.propose(1, "x");
    cluster.deliver(1, 2, "Prepare");
    cluster.deliver(2, 1, "Promise");
    let token = cluster.read(3);
    for acceptor in [1, 2] {
        cluster.deliver(3, acceptor, "Query");
        cluster.deliver(acceptor, 3, "Report");
    }
    assert_eq!(cluster.event_for(3, token), None);
    cluster.settle();
    assert_eq!(cluster.chosen_value(1, proposal_token), Some(&b"x"[..]));
    assert_eq!(cluster.read_result(3, token), Some((1, &b"x"[..])));
    assert!(cluster[3].timers.is_empty());
}

/// A newer version that is only promised replaces nothing: the value before it is found, in a
/// second round in which all reports were made after it was chosen.
#[test]
fn a_promise_for_the_next_version_hides_nothing() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.settle_without(&[3]); // 3 has received none of it.
    (1..=2).for_each(|node| cluster.crash(node)); // No node remembers that it was chosen.
    cluster.propose_version(1, 2, "y");
    cluster.deliver(1, 3, "Prepare");
    cluster.deliver(1, 2, "Prepare");
    cluster.network.clear();
    cluster.crash(1);
    cluster.crash(2);
    let token = cluster.read(3);
    cluster.deliver(3, 2, "Query");
    cluster.deliver(2, 3, "Report");
    assert_eq!(cluster.event_for(3, token), None, "one old report may be older than the choice");
    cluster.settle_without(&[1]);
    assert_eq!(cluster.read_result(3, token), Some((1, &b"x"[..])));
}

/// Reports given at different moments must not be mixed: 3 reported before anything was chosen.
#[test]
fn a_read_does_not_mix_reports_from_before_a_choice() {
    let mut cluster = cluster(3);
    let token = cluster.read(3);
    cluster.take_message(3, 1, "Query");
    // Node 3's own acceptor has reported no accepted value. Now x is chosen by 1 and 3, and 2 takes
    // part in version 2.
    cluster.propose(1, "x");
    cluster.deliver(1, 3, "Prepare");
    cluster.deliver(3, 1, "Promise");
    cluster.deliver(1, 3, "Accept");
    cluster.deliver(3, 1, "Accepted");
    cluster.network.retain(|(.., message)| matches!(message, Message::Query { .. }));
    cluster.propose_version(1, 2, "y");
    cluster.deliver(1, 2, "Prepare");
    cluster.deliver(3, 2, "Query");
    cluster.deliver(2, 3, "Report");
    // Nothing accepted in either report: "nothing chosen" is correct, because the read began
    // earlier.
    assert_eq!(cluster.read_result(3, token), Some((0, &b""[..])));
    // A read that begins now finds it.
    let token = cluster.read(3);
    cluster.settle();
    let (version, value) = cluster.read_result(3, token).expect("all are alive");
    assert!((version, value) == (1, b"x") || (version, value) == (2, b"y"));
}

/// An acceptor that takes part in version 2 reports version 1 as superseded, forever.
#[test]
fn an_older_version_is_superseded() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.settle_without(&[3]);
    cluster.propose_version(1, 2, "y");
    cluster.settle_without(&[3]);
    (1..=2).for_each(|node| cluster.crash(node));
    let token = cluster.propose(3, "z");
    cluster.settle();
    assert_eq!(
        cluster.event_for(3, token),
        Some(&Event::Superseded { token, instance: instance(1), by: Version(2), offered: false })
    );
    let token = cluster.propose(1, "z");
    assert!(matches!(cluster.event_for(1, token), Some(Event::Superseded { .. })));
}

/// A proposer of a version whose outcome is known gets that outcome immediately.
#[test]
fn a_late_proposer_is_told_the_chosen_value() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.settle_without(&[3]);
    cluster.network.clear();
    let sent_before = cluster.sent.len();
    let token = cluster.propose(3, "z");
    cluster.deliver(3, 2, "Prepare");
    cluster.settle();
    assert_eq!(cluster.chosen_value(3, token), Some(&b"x"[..]));
    assert!(cluster.sent.len() - sent_before <= 4, "no second ballot");
}

/// The state in old records is rewritten, a bounded number per call, and the old records are
/// released. A node that recovers from the remainder has the same state.
#[test]
fn a_reclaimed_log_recovers_to_the_same_state() {
    let options = paxos::Options { reclaim_step: 2, ..paxos::Options::default() };
    let mut cluster = cluster_with(3, options);
    for version in 1..=20 {
        cluster.propose_version(1, version, &format!("value {version}"));
        cluster.settle();
    }
    for key in ["a", "b", "c", "d", "e"] {
        let request = Request::Propose {
            token: consensus_core::Token(1000),
            instance: consensus_core::contract::register::Instance {
                key: bytes(key),
                version: Version(1),
            },
            value: bytes("v"),
        };
        cluster.input(1, Input::Request(request));
        cluster.settle();
    }
    cluster.propose_version(1, 21, "open"); // Promised by 1 alone.
    cluster.network.clear();
    let reclaim_lsn = *cluster[1].disk.keys().last().expect("records");
    let mut reclaim_call_count = 0;
    while cluster[1].released < reclaim_lsn {
        cluster.input(1, Input::Reclaim(reclaim_lsn));
        reclaim_call_count += 1;
        assert!(reclaim_call_count < 20, "a pass ends");
    }
    assert!(reclaim_call_count >= 3, "six keys, two a call");
    assert!(cluster[1].disk.len() <= 13, "{:#?}", cluster[1].disk);
    assert!(cluster[1].disk.keys().all(|lsn| *lsn >= reclaim_lsn));
    let state_before_crash = cluster[1].protocol.clone();
    cluster.crash(1);
    cluster.crash(2);
    cluster.crash(3);
    let token = cluster.read(1);
    cluster.settle_without(&[3]);
    assert_eq!(cluster.read_result(1, token), Some((20, &b"value 20"[..])));
    let key_count = |paxos: &paxos::Paxos| consensus_core::Protocol::status(paxos).keys;
    assert_eq!(key_count(&cluster[1].protocol), key_count(&state_before_crash));
}

/// The log grows during a pass, and each time asks to reclaim more. Registers visited earlier have
/// not been rewritten up to the new limit.
#[test]
fn a_reclaim_pass_keeps_its_original_limit_when_the_limit_is_raised() {
    let options = paxos::Options { reclaim_step: 1, ..paxos::Options::default() };
    let mut cluster = cluster_with(1, options);
    let mut record_lsns = Vec::new();
    // A pass visits registers in the order of their creation, so "a" is first but has the newest
    // record.
    for (key, version) in [("a", 1), ("b", 1), ("c", 1), ("a", 2)] {
        let request = Request::Propose {
            token: consensus_core::Token(1000),
            instance: consensus_core::contract::register::Instance {
                key: bytes(key),
                version: Version(version),
            },
            value: bytes(key),
        };
        cluster.input(1, Input::Request(request));
        cluster.settle();
        record_lsns.push(*cluster[1].disk.keys().last().expect("records"));
    }
    let next_lsn = |lsn: consensus_core::Lsn| consensus_core::Lsn(lsn.0 + 1);
    // "a" is new enough and "b" is not; "a" has become old when "c" is looked at.
    cluster.input(1, Input::Reclaim(next_lsn(record_lsns[1])));
    for _ in 0..10 {
        cluster.input(1, Input::Reclaim(next_lsn(record_lsns[3])));
        cluster.settle();
        let is_on_disk = |key: &str| {
            cluster[1].disk.range(cluster[1].released..).any(
                |(_, record)| matches!(record, paxos::Record::Accepted { instance, .. } if instance.key == bytes(key)),
            )
        };
        assert!(["a", "b", "c"].into_iter().all(is_on_disk), "{:#?}", cluster[1].disk);
    }
    assert!(cluster[1].released > record_lsns[3], "and in the end it is done");
}

/// A register is rewritten as its acceptance followed by the higher promise. A crash between the
/// two keeps only the acceptance, so the promise still depends on the old record.
#[test]
fn a_partially_rewritten_register_retains_its_promise_record() {
    let mut cluster = cluster(3);
    cluster.propose(2, "v");
    cluster.settle();
    let accepted_record = || paxos::Record::Accepted {
        instance: instance(1),
        ballot: ballot(1, 2),
        value: bytes("v"),
    };
    let promised_record = paxos::Record::Promised { instance: instance(1), ballot: ballot(5, 3) };
    let lsn = consensus_core::Lsn;
    let records = [accepted_record(), promised_record.clone(), accepted_record()];
    cluster.node(1).disk = (1..).map(lsn).zip(records).collect();
    cluster.crash(1);
    cluster.input(1, Input::Reclaim(lsn(3)));
    let node = &cluster[1];
    let retained_records = node.disk.iter().filter(|(lsn, _)| **lsn >= node.released);
    assert!(
        retained_records.into_iter().any(|(_, record)| *record == promised_record),
        "{:#?}",
        node.disk
    );
}

/// The reader completes version 1 while version 2 is accepted by its proposer alone, which then dies.
#[test]
fn a_read_continues_when_the_version_it_completed_is_outdated() {
    let mut cluster = cluster(3);
    let deliver_all = |cluster: &mut Cluster, messages: &[(u16, u16, &'static str)]| {
        for (from, to, kind) in messages {
            cluster.deliver(*from, *to, kind);
        }
    };
    cluster.propose(1, "x");
    deliver_all(
        &mut cluster,
        &[(1, 2, "Prepare"), (2, 1, "Promise"), (1, 2, "Accept"), (2, 1, "Accepted")],
    );
    // No other node learns that it was chosen.
    cluster.network.clear();
    let token = cluster.read(3);
    deliver_all(&mut cluster, &[(3, 2, "Query"), (2, 3, "Report")]);
    assert!(cluster.fire_timer(3, Timer::Ask));
    deliver_all(&mut cluster, &[(3, 2, "Prepare"), (2, 3, "Promise"), (3, 2, "Accept")]);
    cluster.propose_version(1, 2, "y");
    deliver_all(
        &mut cluster,
        &[
            (1, 2, "Prepare"),
            (2, 1, "Promise"),
            (3, 1, "Query"),
            (1, 3, "Report"),
            (2, 3, "Accepted"),
        ],
    );
    cluster.crash(1);
    cluster.network.clear();
    assert!(cluster.fire_timer(3, Timer::Ask), "nothing would ever end this read");
    cluster.settle();
    assert_eq!(cluster.read_result(3, token), Some((2, &b"y"[..])));
}

/// Forgetting never drops state that other nodes may need.
#[test]
fn a_forgotten_instance_is_still_superseded() {
    let mut cluster = cluster(3);
    for (version, value) in [(1, "x"), (2, "y")] {
        cluster.propose_version(1, version, value);
        cluster.settle();
    }
    for version in [1, 2] {
        let instance = instance(version);
        cluster.input(1, Input::Request(Request::Forget { instance }));
    }
    let token = cluster.read(1);
    cluster.settle();
    assert_eq!(cluster.read_result(1, token), Some((2, &b"y"[..])));
    let token = cluster.propose(1, "z");
    assert!(matches!(cluster.event_for(1, token), Some(Event::Superseded { .. })));
}

/// Every message and record decodes to the encoded value; no prefix and no extension of its bytes
/// decodes at all.
#[test]
fn messages_and_records_survive_the_wire() {
    let acceptance =
        || paxos::Acceptance { ballot: ballot(u64::MAX, u16::MAX), value: bytes("value") };
    let read_id = paxos::ReadId { boot: consensus_core::Boot(u32::MAX), number: 300, round: 1 };
    let instance = || instance(1 << 40);
    let (first_ballot, key) = (ballot(1, 1), || bytes("key"));
    let mut messages = vec![
        prepare(1, 1),
        promise(7, 2, None),
        promise(7, 2, Some((6, 1, ""))),
        accept(1, 1, "value"),
        accepted(1, 1),
        Message::Reject { instance: instance(), ballot: first_ballot, promised: ballot(2, 2) },
        Message::Superseded { instance: instance(), by: Version(u64::MAX) },
        Message::Query { key: key(), read: read_id },
    ];
    for value in [None, Some(bytes("")), Some(bytes("v"))] {
        messages.push(Message::Chosen { instance: instance(), ballot: first_ballot, value });
    }
    for (accepted, chosen) in [(None, false), (Some((Version(3), acceptance())), true)] {
        messages.push(Message::Report {
            key: key(),
            read: read_id,
            version: Version(4),
            accepted,
            chosen,
        });
    }
    messages.iter().for_each(assert_round_trips);
    let records = [
        paxos::Record::Promised { instance: instance(), ballot: first_ballot },
        paxos::Record::Accepted {
            instance: instance(),
            ballot: first_ballot,
            value: bytes("value"),
        },
    ];
    records.iter().for_each(assert_round_trips);
}

fn assert_round_trips<T: Wire + PartialEq + std::fmt::Debug>(value: &T) {
    let mut encoded = Vec::new();
    value.encode(&mut encoded);
    assert_eq!(T::decode(encoded.clone().into()).as_ref(), Ok(value));
    for prefix_len in 0..encoded.len() {
        let prefix = Bytes::copy_from_slice(&encoded[..prefix_len]);
        assert!(T::decode(prefix).is_err(), "{value:?} cut at {prefix_len}");
    }
    encoded.push(0);
    assert!(T::decode(encoded.into()).is_err(), "{value:?} and more");
}
