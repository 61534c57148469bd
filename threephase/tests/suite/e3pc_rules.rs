//! Why E3PC needs its two rules \[KeidarDolev98\]: without either, one quorum commits while another
//! aborts. The tests need injected bugs: `cargo test -p threephase --features faults`.
#![cfg(feature = "faults")]

use consensus_core::{
    contract::atomic_commit::{Outcome, Transaction},
    sim::manual_cluster::{self, first},
};
use threephase::{Message, Mode, Options, PlantedBug, ThreePhase, Timer};

type Cluster = manual_cluster::Cluster<ThreePhase>;

const TRANSACTION: Transaction = first(1);

/// Delivers the matching message in flight from `from` to `to`.
fn deliver(cluster: &mut Cluster, from: u16, to: u16, predicate: fn(&Message) -> bool) {
    let is_match = |(sender, receiver, message): &(u16, u16, Message)| {
        (*sender, *receiver) == (from, to) && predicate(message)
    };
    let position = cluster.network.iter().position(is_match);
    let envelope = cluster.network.remove(position.expect("it is in flight"));
    cluster.network.insert(0, envelope);
    cluster.deliver_to(to);
}

/// Three sites, each a participant, quorums of two. All have voted yes, the coordinator's
/// pre-commits are in flight, and node 3 has been asked by node 2, which campaigns.
fn cluster_with_election_started(fault: Option<PlantedBug>) -> Cluster {
    let options = Options { mode: Mode::Quorum, fault, ..Options::default() };
    let mut cluster = Cluster::new(3, &options);
    if fault.is_some() {
        // The test continues past the property that detects the bug first.
        cluster.overlooked = vec!["report_is_durable"];
    }
    cluster.begin(1, &[1, 2, 3]);
    for node in [2, 3] {
        deliver(&mut cluster, 1, node, |m| matches!(m, Message::CanCommit { .. }));
        deliver(&mut cluster, node, 1, |m| matches!(m, Message::Vote { .. }));
    }
    cluster.expire(2, Timer::Participant(TRANSACTION));
    deliver(&mut cluster, 2, 3, |m| matches!(m, Message::Elect { .. }));
    cluster
}

/// Node 3 gets the coordinator's pre-commit after it has reported.
fn cluster_with_pre_commit_after_report(fault: Option<PlantedBug>) -> Cluster {
    let mut cluster = cluster_with_election_started(fault);
    deliver(&mut cluster, 1, 3, |m| matches!(m, Message::PreCommit { .. }));
    cluster
}

/// Node 2 handles the report, and node 3 the resulting message.
fn finish_election_with_abort(cluster: &mut Cluster) {
    deliver(cluster, 3, 2, |m| matches!(m, Message::Report { .. }));
    cluster.expire(2, Timer::Election(TRANSACTION));
    deliver(cluster, 2, 3, |m| matches!(m, Message::PreAbort { .. }));
    deliver(cluster, 3, 2, |m| matches!(m, Message::Attempted { .. }));
}

#[test]
#[should_panic(expected = "ac1_agreement")]
fn th16_a_stale_report_breaks_agreement() {
    let mut cluster = cluster_with_pre_commit_after_report(Some(PlantedBug::ReportsBeforeElected));
    deliver(&mut cluster, 3, 1, |m| matches!(m, Message::Attempted { .. }));
    assert_eq!(cluster.outcome(1, TRANSACTION), Some(Outcome::Commit));
    finish_election_with_abort(&mut cluster);
}

/// The same steps with the rule: the pre-commit is rejected, and no node can commit.
#[test]
fn th16_a_stored_election_rejects_a_conflicting_attempt() {
    let mut cluster = cluster_with_pre_commit_after_report(None);
    deliver(&mut cluster, 3, 1, |m| matches!(m, Message::Refuse { .. }));
    assert_eq!(cluster.outcome(1, TRANSACTION), None);
    finish_election_with_abort(&mut cluster);
    assert_eq!(cluster.outcome(2, TRANSACTION), Some(Outcome::Abort));
    cluster.settle();
    assert_eq!(cluster.outcome(1, TRANSACTION), Some(Outcome::Abort));
    assert_eq!(cluster.outcome(3, TRANSACTION), Some(Outcome::Abort));
}

/// TH-14: node 1 is pre-committed in the coordinator's round, and nodes 2 and 3 have pre-aborted in a newer
/// one and aborted at node 2. Node 3 asks node 1.
fn cluster_with_older_attempt_reported(fault: Option<PlantedBug>) -> Cluster {
    let mut cluster = cluster_with_election_started(fault);
    finish_election_with_abort(&mut cluster);
    assert_eq!(cluster.outcome(2, TRANSACTION), Some(Outcome::Abort));
    cluster.network.clear();
    cluster.expire(3, Timer::Participant(TRANSACTION));
    deliver(&mut cluster, 3, 1, |m| matches!(m, Message::Elect { .. }));
    deliver(&mut cluster, 1, 3, |m| matches!(m, Message::Report { .. }));
    cluster.expire(3, Timer::Election(TRANSACTION));
    cluster
}

#[test]
#[should_panic(expected = "ac1_agreement")]
fn th14_accepting_an_older_attempt_breaks_agreement() {
    let mut cluster = cluster_with_older_attempt_reported(Some(PlantedBug::IgnoresAttempts));
    deliver(&mut cluster, 3, 1, |m| matches!(m, Message::PreCommit { .. }));
    deliver(&mut cluster, 1, 3, |m| matches!(m, Message::Attempted { .. }));
}

#[test]
fn th14_the_newest_attempt_determines_the_outcome() {
    let mut cluster = cluster_with_older_attempt_reported(None);
    deliver(&mut cluster, 3, 1, |m| matches!(m, Message::PreAbort { .. }));
    deliver(&mut cluster, 1, 3, |m| matches!(m, Message::Attempted { .. }));
    assert_eq!(cluster.outcome(3, TRANSACTION), Some(Outcome::Abort));
    cluster.settle();
    assert_eq!(cluster.outcome(1, TRANSACTION), Some(Outcome::Abort));
}
