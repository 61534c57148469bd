//! The state that a node recovers after a restart.

use crate::cluster::{Cluster, members};
use consensus_core::{
    Ballot, Boot, Index, Input, Lsn, NodeId, Outlet, Stepper, Time,
    contract::replicated_log::{Event, Manifest, MemberChange, Request, SnapshotId},
    log::{Commands, Place, Run},
};
use multipaxos::{Message, Options, Record};
use std::time::Duration;

const fn ballot(round: u64) -> Ballot {
    Ballot { round, node: NodeId(round as u16), boot: Boot(1) }
}

/// The entry of slot 2.
fn entry(text: &str, ballot: Ballot) -> Run {
    Commands::one(text.as_bytes()).place(Place {
        first: Index(2),
        epoch: ballot.into(),
        ..Place::default()
    })
}

fn snapshot() -> Record {
    Record::Snapshot {
        manifest: Box::new(Manifest {
            id: SnapshotId(1),
            index: Index(1),
            epoch: ballot(1).into(),
            members: members(&[1, 2, 3]),
            coming: Vec::new(),
            size: 0,
        }),
    }
}

/// The entries that a node with these records applies before it receives any message.
fn applied_after_recovery(records: Vec<Record>) -> Vec<String> {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.stop(3);
    cluster.start(3, records);
    let committed_entries = cluster.committed(3).into_iter();
    committed_entries.filter_map(|(_, command)| command).collect()
}

/// To shorten the log, the snapshot's record was rewritten after the entries that follow it.
#[test]
fn the_entries_after_a_snapshot_are_recovered_wherever_its_record_is() {
    let learned_record = Record::Learned { run: entry("chosen", ballot(2)) };
    let rewritten_records =
        [snapshot(), Record::Promised { ballot: ballot(2) }, Record::Chosen { through: Index(2) }];
    let (promise, ballot) = (Record::Promised { ballot: ballot(2) }, ballot(1));
    let later_records = [vec![promise, learned_record], rewritten_records.to_vec()].concat();
    assert_eq!(applied_after_recovery(later_records.clone()), ["chosen"]);
    // The same slot holds an acceptance of an older ballot, which was never chosen.
    let run = entry("lost", ballot);
    let stale_records = vec![Record::Accepted { ballot, run }];
    assert_eq!(applied_after_recovery([stale_records, later_records].concat()), ["chosen"]);
}

/// Earlier releases forgot such entries. If all nodes did, the group chose other values in their
/// slots.
#[test]
fn a_value_chosen_after_an_old_release_forgot_an_entry_counts() {
    let learned_record = Record::Learned { run: entry("forgotten", ballot(1)) };
    let accepted_record =
        Record::Accepted { ballot: ballot(2), run: entry("chosen since", ballot(2)) };
    let chosen_record = Record::Chosen { through: Index(2) };
    let records = [learned_record, snapshot(), accepted_record, chosen_record];
    assert_eq!(applied_after_recovery(records.to_vec()), ["chosen since"]);
    let [learned_record, snapshot, accepted_record, chosen_record] = records;
    // The snapshot's record has been rewritten again since.
    let records = vec![learned_record, accepted_record, snapshot, chosen_record];
    assert_eq!(applied_after_recovery(records), ["chosen since"]);
}

/// A node with a snapshot shortens its log again and again, and starts each time with all that it had.
#[test]
fn a_log_is_shortened_and_loses_nothing() {
    let mut cluster = Cluster::new(3, Options::default());
    let one_second = Duration::from_secs(1);
    cluster.run(one_second);
    let leader = cluster.leaders()[0];
    let lagging_node = if leader == 3 { 2 } else { 3 };
    cluster.cut(leader, lagging_node);
    cluster.cut(5 - lagging_node, lagging_node);
    cluster.cut(1, lagging_node);
    for command in ["a", "b", "c"] {
        cluster.propose(leader, command);
    }
    cluster.run(one_second);
    cluster.heal();
    cluster.run(one_second);
    let committed_before = cluster.committed(lagging_node);
    let manifest = Manifest {
        id: SnapshotId(1),
        index: Index(committed_before[0].0),
        epoch: cluster.status(lagging_node).promised.into(),
        members: members(&[1, 2, 3]),
        coming: Vec::new(),
        size: 0,
    };
    cluster.ask(lagging_node, Request::SnapshotTaken(Box::new(manifest)));
    for _ in 0..3 {
        let records = cluster.stop(lagging_node);
        cluster.start(lagging_node, records.clone());
        cluster.input(lagging_node, Input::Reclaim(Lsn(records.len() as u64 + 1)));
        let committed_after = cluster.committed(lagging_node);
        assert_eq!(committed_after.last(), committed_before.last());
    }
}

/// The other members have stopped, so no node could report their removal.
#[test]
fn the_last_member_restarts_without_the_removed_members() {
    let options = Options { alpha: 8, ..Options::default() };
    let mut cluster = Cluster::new(3, options);
    let one_second = Duration::from_secs(1);
    cluster.run(one_second);
    let leader = cluster.leaders()[0];
    let followers: Vec<u16> = (1..=3).filter(|node| *node != leader).collect();
    let removals = followers.iter().map(|node| MemberChange::Remove(NodeId(*node)));
    cluster.ask(
        leader,
        Request::ChangeMembers { token: consensus_core::Token(7), changes: removals.collect() },
    );
    cluster.run(one_second);
    for node in followers {
        cluster.stop(node);
    }
    let records = cluster.stop(leader);
    cluster.start(leader, records);
    cluster.run(one_second);
    assert_eq!(cluster.leaders(), [leader]);
}

/// Whether slot 2 has been delivered.
struct DeliveryRecorder(bool);

impl Outlet<Message, Event> for DeliveryRecorder {
    fn message(&mut self, _: NodeId, _: Message) {}
    fn event(&mut self, event: Event) {
        self.0 |= matches!(event, Event::Committed(run) if run.last() == Index(2));
    }
    fn release(&mut self, _: Lsn) {}
}

/// Regression test: a state on disk applied the chosen value while the disk still had another one.
/// After a crash, recovery from this node alone marked that other command as executed.
#[test]
fn no_value_is_delivered_until_the_value_that_it_replaces_is_gone_from_the_disk() {
    let (run, chosen) = (entry("chosen", ballot(2)), Index(2));
    let accept_message = Message::Accept { ballot: ballot(2), run: run.clone(), chosen };
    let learn_message = Message::Learn { runs: vec![run], chosen };
    for (message, has_stale_value) in [
        (&accept_message, true),
        (&learn_message, true),
        (&accept_message, false),
        (&learn_message, false),
    ] {
        let stale_record = Record::Accepted { ballot: ballot(1), run: entry("lost", ballot(1)) };
        let mut records = vec![snapshot()];
        records.extend(has_stale_value.then_some(stale_record));
        records.push(Record::Promised { ballot: ballot(2) });
        let (mut stepper, mut recorder) =
            (Stepper::new(Lsn(records.len() as u64)), DeliveryRecorder(false));
        let mut cluster = Cluster::new(3, Options::default());
        cluster.stop(3);
        cluster.start(3, records);
        let mut node = cluster.protocol(3).clone();
        let input = Input::Receive { from: NodeId(2), message: message.clone() };
        stepper.step(&mut node, Time::ZERO, [input], &mut recorder);
        assert_eq!(recorder.0, !has_stale_value, "{message:?}");
        let (written_lsn, is_forced, _) = stepper.take_records();
        assert!(is_forced || !has_stale_value, "{message:?}");
        stepper.step(&mut node, Time::ZERO, [Input::Durable(written_lsn)], &mut recorder);
        assert!(recorder.0, "{message:?}");
    }
}
