//! The host of the coordinator: its commit latency, and its behaviour once it is deposed.

use super::cluster::DeposedCluster;
use consensus_core::{Time, contract::atomic_commit, replicated::Options};

/// TP-32, inquiries: a deposed coordinator without a record does not respond, because nothing
/// proves that it still leads.
#[test]
fn tp32_a_deposed_host_responds_to_no_inquiry() {
    let mut cluster = DeposedCluster::new(Options::default());
    cluster.depose();
    assert_eq!(cluster.inquire_at_deposed(), 0);
}

/// Without the proof of leadership, the deposed coordinator presumes an abort.
#[cfg(feature = "faults")]
#[test]
fn tp32_is_caught_where_the_proof_is_left_out() {
    let mut cluster = DeposedCluster::new(Options { unproven: true, ..Options::default() });
    cluster.set_partitioned(true);
    cluster.run_for_ms(100);
    assert_ne!(cluster.inquire_at_deposed(), 0);
}

/// TP-32, decisions: a decision that a deposed coordinator made without its group never commits,
/// and its successor reports the outcome to participants that voted for it.
#[test]
fn tp32_a_late_proposal_of_a_deposed_host_never_commits() {
    let mut cluster = DeposedCluster::new(Options::default());
    cluster.depose();
    cluster.begin(2);
    cluster.run_for_ms(5_000);
    let late_transaction = cluster.started_transactions[1];
    let outcomes_of = |cluster: &DeposedCluster| -> Vec<_> {
        let outcomes = cluster.outcomes.iter();
        let late_outcomes = outcomes.filter(|(_, transaction, _)| *transaction == late_transaction);
        late_outcomes.map(|(node, _, outcome)| (*node, *outcome)).collect()
    };
    assert_eq!(outcomes_of(&cluster), [], "both have voted, and neither knows the outcome");
    cluster.set_partitioned(false);
    cluster.run_for_ms(30_000);
    let mut late_results = outcomes_of(&cluster);
    late_results.sort();
    let mut participants = [cluster.old_coordinator, cluster.participant];
    participants.sort();
    assert_eq!(late_results, participants.map(|node| (node, atomic_commit::Outcome::Abort)));
}

/// Otherwise clients wait for their timeouts, and a report shows a longer outage than there was.
#[test]
fn a_deposed_host_reports_that_it_no_longer_coordinates() {
    let mut cluster = DeposedCluster::new(Options::default());
    cluster.depose();
    assert!(!cluster.stepped_down_nodes.contains(&cluster.old_coordinator), "it does not know");
    cluster.set_partitioned(false);
    cluster.run_for_ms(30_000);
    assert!(cluster.stepped_down_nodes.contains(&cluster.old_coordinator), "nothing was reported");
}

/// The additional cost is one round of the group: a client gets its response after four delays
/// instead of two, and participants know after five instead of three.
#[test]
fn a_commit_takes_two_delays_more_than_one_machine_would() {
    let mut cluster = DeposedCluster::new(Options::default());
    let started_at = cluster.world.now();
    cluster.begin(2);
    cluster.run_for_ms(2_000);
    let elapsed_us = |time: Time| time.since(started_at).as_micros();
    assert_eq!((elapsed_us(cluster.responded_at), elapsed_us(cluster.notified_at)), (4_000, 5_000));
}
