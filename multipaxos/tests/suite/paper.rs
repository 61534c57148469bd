//! The claims of the papers, one test each, with messages that the tests make themselves.

use crate::cluster::{Cluster, members};
use consensus_core::{
    Ballot, Boot, Index, NodeId, Token,
    contract::replicated_log::{Event, Manifest, Reason, Request, SnapshotId},
    log::{Commands, EntryKind, Place, Run},
};
use multipaxos::{Message, Options, Page, Record, Role};
use std::time::Duration;

/// No node campaigns unless a test asks it to.
fn without_elections() -> Options {
    Options {
        elections: false,
        #[cfg(feature = "faults")]
        fault: planted::FAULT.get(),
        ..Options::default()
    }
}

fn ballot(round: u64, node: u16) -> Ballot {
    Ballot { round, node: NodeId(node), boot: Boot(1) }
}

/// Commands from slot `first_slot` on, first proposed under `ballot`.
fn command_run(first_slot: u64, ballot: Ballot, commands: &[&str]) -> Run {
    let mut batch = Commands::default();
    commands.iter().for_each(|command| batch.push(command.as_bytes()));
    batch.place(Place { first: Index(first_slot), epoch: ballot.into(), ..Place::default() })
}

fn campaign_request(node: u16) -> Request {
    Request::TransferLeadership { token: Token(0), to: Some(NodeId(node)) }
}

fn promise(ballot: Ballot, after_slot: u64, accepted_runs: Vec<(Ballot, Run)>) -> Message {
    let last_slot = accepted_runs.last().map_or(Index(after_slot), |(_, run)| run.last());
    let page = Page {
        after: Index(after_slot),
        through: last_slot,
        last: true,
        chosen: Index::ZERO,
        accepted: accepted_runs,
    };
    Message::Promise { ballot, page: Box::new(page) }
}

fn accept(ballot: Ballot, run: Run, chosen_index: u64) -> Message {
    Message::Accept { ballot, run, chosen: Index(chosen_index) }
}

/// Slots that `from` has proposed to `to` under `ballot`: kind and command.
fn proposed_slots(
    cluster: &Cluster,
    from: u16,
    to: u16,
    expected_ballot: Ballot,
) -> Vec<(u64, EntryKind, String)> {
    let mut slots = Vec::new();
    for (source, target, message) in &cluster.sent {
        let Message::Accept { ballot, run, .. } = message else {
            continue;
        };
        if (*source, *target) == (from, to) && *ballot == expected_ballot {
            for (offset, payload) in run.iter().enumerate() {
                let text = String::from_utf8_lossy(payload).into_owned();
                slots.push((run.first().0 + offset as u64, run.kind(), text));
            }
        }
    }
    slots
}

fn messages_from(cluster: &Cluster, from: u16) -> Vec<&Message> {
    let own_messages = cluster.sent.iter().filter(|(source, ..)| *source == from);
    own_messages.map(|(_, _, message)| message).collect()
}

/// Makes node 2 campaign, and returns its ballot.
fn start_campaign(cluster: &mut Cluster) -> Ballot {
    cluster.ask(2, campaign_request(2));
    let promised_ballot = cluster.status(2).promised;
    assert_eq!(promised_ballot.node, NodeId(2));
    promised_ballot
}

/// Phase 1 is run once, however many slots follow [Lamport01 §3].
#[test]
fn a_stable_leader_prepares_once() {
    let mut cluster = Cluster::new(3, without_elections());
    cluster.ask(1, campaign_request(1));
    cluster.run(Duration::from_millis(10));
    for command in ["a", "b", "c"] {
        cluster.propose(1, command);
        cluster.run(Duration::from_millis(10));
    }
    let count_sent = |predicate: fn(&Message) -> bool| {
        cluster.sent.iter().filter(|(_, _, m)| predicate(m)).count()
    };
    assert_eq!(count_sent(|m| matches!(m, Message::Prepare { .. })), 2);
    assert_eq!(count_sent(|m| matches!(m, Message::Accept { .. })), 6);
    assert_eq!(count_sent(|m| matches!(m, Message::Accepted { .. })), 6);
    assert_eq!(cluster.committed(3).len(), 3);
}

/// MP-01: a gap is filled with a no-op [Lamport01 §3], and new commands follow all recovered slots.
#[test]
fn a_hole_is_filled_with_a_no_op() {
    let mut cluster = Cluster::new(3, without_elections());
    let old_ballot = ballot(1, 1);
    cluster.receive(1, 2, accept(old_ballot, command_run(1, old_ballot, &["x"]), 0));
    cluster.receive(1, 2, accept(old_ballot, command_run(3, old_ballot, &["z"]), 0));
    let own_ballot = start_campaign(&mut cluster);
    cluster.propose(2, "early");
    cluster.receive(3, 2, promise(own_ballot, 0, vec![]));
    cluster.propose(2, "new");
    let expected = [
        (1, EntryKind::Command, "x".into()),
        (2, EntryKind::Noop, String::new()),
        (3, EntryKind::Command, "z".into()),
        (4, EntryKind::Command, "new".into()),
    ];
    assert_eq!(proposed_slots(&cluster, 2, 3, own_ballot), expected);
}

/// MP-02: the old leader rejoins with its own value in the hole, and adopts the no-op.
#[test]
fn an_old_leader_drops_its_value_in_a_filled_hole() {
    let old_ballot = ballot(1, 1);
    let mut cluster = Cluster::new(3, without_elections());
    let promise_record = Record::Promised { ballot: old_ballot };
    let accepted_record = |run| Record::Accepted { ballot: old_ballot, run };
    cluster.stop(1);
    let records =
        vec![promise_record, accepted_record(command_run(1, old_ballot, &["x", "B", "z"]))];
    cluster.start(1, records);
    cluster.receive(1, 2, accept(old_ballot, command_run(1, old_ballot, &["x"]), 0));
    cluster.receive(1, 2, accept(old_ballot, command_run(3, old_ballot, &["z"]), 0));
    let own_ballot = start_campaign(&mut cluster);
    cluster.cut(1, 2);
    cluster.receive(3, 2, promise(own_ballot, 0, vec![]));
    cluster.run(Duration::from_millis(20));
    cluster.heal();
    cluster.run(Duration::from_secs(1));
    let expected = [(1, Some("x".into())), (2, None), (3, Some("z".into()))];
    for node in 1..=3 {
        assert_eq!(cluster.committed(node), expected, "node {node}");
    }
}

/// MP-03: a promise carries every accepted slot above the candidate's watermark, and counts only once all
/// of its pages have come.
#[test]
fn a_promise_counts_only_when_all_its_pages_have_come() {
    let mut cluster = Cluster::new(3, without_elections());
    let old_ballot = ballot(1, 1);
    let own_ballot = start_campaign(&mut cluster);
    let page = |after_slot, last_slot, is_last, commands: &[&str]| Message::Promise {
        ballot: own_ballot,
        page: Box::new(Page {
            after: Index(after_slot),
            through: Index(last_slot),
            last: is_last,
            chosen: Index::ZERO,
            accepted: vec![(old_ballot, command_run(after_slot + 1, old_ballot, commands))],
        }),
    };
    cluster.receive(3, 2, page(0, 2, false, &["a", "b"]));
    assert_eq!(cluster.status(2).role, Role::Candidate);
    // A page that leaves a gap proves nothing.
    cluster.receive(3, 2, page(3, 4, true, &["d"]));
    assert_eq!(cluster.status(2).role, Role::Candidate);
    cluster.receive(3, 2, page(2, 4, true, &["c", "d"]));
    assert_eq!(cluster.status(2).role, Role::Leader);
    let slots = proposed_slots(&cluster, 2, 3, own_ballot);
    let commands: Vec<_> = slots.iter().map(|(_, _, command)| command.as_str()).collect();
    assert_eq!(commands, ["a", "b", "c", "d"]);
}

/// An acceptor that cannot report everything in one message marks its promise as incomplete.
#[test]
fn a_long_promise_comes_in_pages() {
    let options = Options { append_bytes_max: 4, ..without_elections() };
    let mut cluster = Cluster::new(3, options);
    let old_ballot = ballot(1, 1);
    cluster.receive(
        1,
        3,
        accept(old_ballot, command_run(1, old_ballot, &["aaa", "bbb", "ccc"]), 0),
    );
    cluster.stop(1);
    let own_ballot = start_campaign(&mut cluster);
    cluster.run(Duration::from_millis(10));
    let pages = cluster
        .sent
        .iter()
        .filter(|(from, _, message)| *from == 3 && matches!(message, Message::Promise { .. }));
    assert_eq!(pages.count(), 3);
    assert_eq!(proposed_slots(&cluster, 2, 3, own_ballot).len(), 3);
}

/// MP-05: the value of the highest ballot of each slot, not of each promise.
#[test]
fn each_slot_takes_the_value_of_its_own_highest_ballot() {
    let (ballot_1, ballot_2, ballot_3) = (ballot(1, 1), ballot(2, 3), ballot(3, 1));
    let options = Options { phase1: Some(3), phase2: Some(1), ..without_elections() };
    let mut cluster = Cluster::new(3, options);
    let own_ballot = start_campaign(&mut cluster);
    let accepted_at_node_1 = vec![
        (ballot_1, command_run(1, ballot_1, &["X"])),
        (ballot_3, command_run(2, ballot_3, &["Z"])),
    ];
    let accepted_at_node_3 = vec![(ballot_2, command_run(1, ballot_2, &["Y"]))];
    cluster.receive(1, 2, promise(own_ballot, 0, accepted_at_node_1));
    cluster.receive(3, 2, promise(own_ballot, 0, accepted_at_node_3));
    let slots = proposed_slots(&cluster, 2, 3, own_ballot);
    let commands: Vec<_> = slots.iter().map(|(_, _, command)| command.as_str()).collect();
    assert_eq!(commands, ["Y", "Z"]);
}

fn manifest(index: u64, ballot: Ballot) -> Manifest {
    Manifest {
        id: SnapshotId(1),
        index: Index(index),
        epoch: ballot.into(),
        members: members(&[1, 2, 3]),
        coming: Vec::new(),
        size: 0,
    }
}

/// MP-06: an acceptor that has trimmed the requested slots reports that and sends its snapshot; it
/// never reports them as empty.
#[test]
fn a_trimmed_acceptor_sends_its_snapshot() {
    let mut cluster = Cluster::new(3, without_elections());
    let old_ballot = ballot(1, 1);
    cluster.receive(1, 3, accept(old_ballot, command_run(1, old_ballot, &["a", "b"]), 2));
    cluster.ask(3, Request::SnapshotTaken(Box::new(manifest(2, old_ballot))));
    let own_ballot = start_campaign(&mut cluster);
    cluster.stop(1);
    cluster.run(Duration::from_millis(10));
    let trimmed_message = Message::Trimmed { ballot: own_ballot, through: Index(2) };
    assert!(messages_from(&cluster, 3).contains(&&trimmed_message));
    let is_send_snapshot =
        |event: &Event| matches!(event, Event::SendSnapshot { to: NodeId(2), .. });
    assert!(cluster.events(3).any(is_send_snapshot));
    assert_eq!(cluster.status(2).role, Role::Candidate);
    let received_request =
        Request::SnapshotReceived { from: NodeId(3), manifest: Box::new(manifest(2, old_ballot)) };
    cluster.ask(2, received_request);
    cluster.run(Duration::from_millis(100));
    assert_eq!(cluster.status(2).role, Role::Leader);
    assert!(proposed_slots(&cluster, 2, 3, own_ballot).is_empty());
    assert_eq!(cluster.status(2).chosen, Index(2));
}

/// MP-07: a value accepted under an older ballot is not applied just because the leader announces
/// its slot as chosen.
#[test]
fn a_slot_is_executed_only_if_it_was_accepted_under_the_leaders_ballot() {
    let mut cluster = Cluster::new(3, without_elections());
    let (old_ballot, new_ballot) = (ballot(1, 1), ballot(3, 3));
    cluster.receive(1, 2, accept(old_ballot, command_run(1, old_ballot, &["old"]), 0));
    cluster.receive(3, 2, accept(new_ballot, command_run(3, new_ballot, &["third"]), 2));
    assert!(cluster.committed(2).is_empty());
    let runs = vec![command_run(1, new_ballot, &["new", "second"])];
    let chosen = Index(2);
    cluster.receive(3, 2, Message::Learn { runs, chosen });
    assert_eq!(cluster.committed(2), [(1, Some("new".into())), (2, Some("second".into()))]);
    cluster.receive(3, 2, Message::Decide { ballot: new_ballot, chosen: Index(3) });
    assert_eq!(cluster.committed(2).last(), Some(&(3, Some("third".into()))));
}

/// MP-15: a replica that has missed accepts asks for exactly the gap.
#[test]
fn a_replica_fetches_exactly_its_missing_entries() {
    let mut cluster = Cluster::new(3, without_elections());
    let leader_ballot = ballot(1, 1);
    cluster.stop(1);
    cluster.receive(1, 2, accept(leader_ballot, command_run(1, leader_ballot, &["a"]), 0));
    cluster.receive(1, 2, accept(leader_ballot, command_run(5, leader_ballot, &["e", "f"]), 6));
    assert_eq!(cluster.committed(2).len(), 1);
    cluster.run(Duration::from_millis(70));
    let gap_fetch = Message::Fetch { after: Index(1), through: Index(4) };
    assert!(messages_from(&cluster, 2).contains(&&gap_fetch), "{:?}", messages_from(&cluster, 2));
    let runs = vec![command_run(2, leader_ballot, &["b", "c", "d"])];
    cluster.receive(1, 2, Message::Learn { runs, chosen: Index(6) });
    assert_eq!(cluster.committed(2).len(), 6);
}

/// MP-09: a leader that was preempted without noticing serves no read.
#[test]
fn a_preempted_leader_serves_no_read() {
    let mut cluster = Cluster::new(3, without_elections());
    cluster.ask(1, campaign_request(1));
    cluster.run(Duration::from_millis(10));
    cluster.cut(1, 2);
    cluster.cut(1, 3);
    cluster.ask(2, campaign_request(2));
    cluster.run(Duration::from_millis(10));
    cluster.propose(2, "newer");
    cluster.run(Duration::from_millis(10));
    cluster.ask(1, Request::Read { token: Token(7) });
    cluster.run(Duration::from_secs(1));
    let is_read_ready = |event: &Event| matches!(event, Event::ReadReady { .. });
    assert!(!cluster.events(1).any(is_read_ready));
    cluster.heal();
    cluster.run(Duration::from_secs(1));
    assert!(!cluster.events(1).any(is_read_ready));
    let is_rejection = |event: &Event| {
        *event
            == Event::Rejected { token: Some(Token(7)), reason: Reason::NotLeader { hint: None } }
    };
    assert!(cluster.events(1).any(is_rejection));
    cluster.ask(2, Request::Read { token: Token(8) });
    cluster.run(Duration::from_millis(10));
    let read_ready = Event::ReadReady { token: Token(8), index: Index(1) };
    assert!(cluster.events(2).any(|event| *event == read_ready));
}

/// An acceptor rejects a ballot below its promise, and notifies the proposer [Lamport01 §2.4].
#[test]
fn an_acceptor_never_accepts_below_its_promise() {
    let mut cluster = Cluster::new(3, without_elections());
    let (low_ballot, high_ballot) = (ballot(1, 1), ballot(2, 3));
    let after = Index::ZERO;
    cluster.receive(
        3,
        2,
        Message::Prepare { ballot: high_ballot, after, released: Ballot::default() },
    );
    cluster.receive(1, 2, accept(low_ballot, command_run(1, low_ballot, &["x"]), 1));
    let rejection = Message::Reject { ballot: low_ballot, promised: high_ballot };
    assert!(messages_from(&cluster, 2).contains(&&rejection));
    assert!(cluster.committed(2).is_empty());
    // The acceptor also rejects a proposal under a ballot that does not belong to the sender.
    cluster.receive(1, 2, accept(high_ballot, command_run(1, high_ballot, &["x"]), 1));
    assert!(cluster.committed(2).is_empty());
}

/// Each test of a claim fails when the corresponding bug is planted.
#[cfg(feature = "faults")]
mod planted {
    use multipaxos::PlantedBug;
    use std::{cell::Cell, panic::catch_unwind};

    thread_local! {
        pub(super) static FAULT: Cell<Option<PlantedBug>> = const { Cell::new(None) };
    }

    #[test]
    fn every_claim_notices_its_bug() {
        let claims: [(PlantedBug, fn()); 4] = [
            (
                PlantedBug::OnePromiseForAll,
                super::each_slot_takes_the_value_of_its_own_highest_ballot,
            ),
            (PlantedBug::HoleFilledWithCommand, super::a_hole_is_filled_with_a_no_op),
            (PlantedBug::TrimmedSaysNothing, super::a_trimmed_acceptor_sends_its_snapshot),
            (
                PlantedBug::ChosenUnverified,
                super::a_slot_is_executed_only_if_it_was_accepted_under_the_leaders_ballot,
            ),
        ];
        for (fault, claim_test) in claims {
            FAULT.set(Some(fault));
            assert!(catch_unwind(claim_test).is_err(), "{fault:?} goes unnoticed");
        }
        FAULT.set(None);
    }
}
