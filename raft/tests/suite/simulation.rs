//! Simulation of Raft under every fault that the simulator can inject.

use consensus_core::{
    Algorithm, NodeId,
    fault::FaultKind,
    sim::{
        OperatorTasks, Outcome, RunOptions, Settings, World,
        measure::Laboratory,
        run, run_with, simulate,
        suite::{common::seeds_keep_every_guarantee, is_long_tier, replicated_log, tier_seeds},
    },
};
use raft::Raft;
use std::{collections::BTreeSet, panic::catch_unwind, time::Duration};

fn replay_hint(outcome: &Outcome) -> String {
    format!(
        "{:?}\nreplay with: cargo xtask sim --algorithm raft --seed {}",
        outcome.violation, outcome.seed
    )
}

/// Safety under faults, then progress after healing, then a linearizable history: every seed.
#[test]
fn random_seeds_keep_every_guarantee() {
    let totals = seeds_keep_every_guarantee::<Raft>(tier_seeds(0..300));
    if is_long_tier() {
        assert!(
            totals.snapshots.0 > 1_000 && totals.snapshots.1 > 30,
            "few snapshots: {:?}",
            totals.snapshots
        );
    }
}

/// Checks that the drawn options take effect: memberships change, leadership is transferred,
/// snapshots are taken and received, and reads are served.
#[test]
fn members_change_leaders_hand_over_and_reads_are_served() {
    let traced_settings = Settings { trace: true, ..Settings::default() };
    let trace_patterns = [
        "Append { run: [", // followed by `Membership`
        "MembersChanged",
        "TimeoutNow",
        "Restore(",
        "ReadReady",
        "ReadIndexed", // at nodes that do not lead
    ];
    let mut match_counts = [0_u64; 6];
    for seed in tier_seeds(0..40) {
        let outcome = run::<Raft>(seed, &traced_settings);
        assert!(outcome.violation.is_none(), "{}", replay_hint(&outcome));
        for line in outcome.trace.iter().map(ToString::to_string) {
            for (count, pattern) in match_counts.iter_mut().zip(trace_patterns) {
                let is_non_membership_append =
                    pattern.starts_with("Append") && !line.contains(" Membership ");
                *count += u64::from(line.contains(pattern) && !is_non_membership_append);
            }
        }
    }
    println!("{trace_patterns:?} {match_counts:?}");
    if is_long_tier() {
        assert!(
            match_counts.iter().all(|count| *count > 40),
            "{trace_patterns:?} {match_counts:?}"
        );
    }
}

/// With quiescence, heartbeats are short enough that groups quiesce between client calls.
fn shorten_heartbeat_if_quiescing(options: &mut raft::Options, may_quiesce: bool) {
    if may_quiesce {
        options.heartbeat = Duration::from_millis(5);
    }
}

fn tune_for_lost_disks(options: &mut raft::Options, may_quiesce: bool) {
    shorten_heartbeat_if_quiescing(options, may_quiesce);
    // Churn could remove the vote of a node that the group needs meanwhile.
    options.unrest.every = 0;
}

consensus_core::contract_tests! { replicated_log for Raft:
    nodes_may_be_replaced_under_faults(tier_seeds(0..300), tier_seeds(10_080..10_120), shorten_heartbeat_if_quiescing);
    nodes_may_lose_their_disks_and_be_readmitted_under_faults(tier_seeds(0..250), tune_for_lost_disks);
}

/// A seed's options depend on its number, which no command reproduces.
#[test]
fn a_failure_while_nodes_are_replaced_names_the_seeds_that_repeat_it() {
    // No configuration allows it.
    let set_zero_heartbeat = |options: &mut raft::Options, _| options.heartbeat = Duration::ZERO;
    for seed in [3, 4] {
        let run_test = || {
            replicated_log::nodes_may_be_replaced_under_faults::<Raft>(
                seed..seed + 1,
                0..0,
                set_zero_heartbeat,
            )
        };
        let panic = catch_unwind(run_test).expect_err("it does not start");
        let panic_message = panic.downcast::<String>().expect("a text");
        let expected_hint = format!("replay with the seeds {seed}..{}", seed + 1);
        assert!(panic_message.ends_with(&expected_hint), "{panic_message}");
    }
}

/// Nodes are killed and start again while all logs keep their entries: a leader sends a snapshot only to a node
/// that lacks entries which the leader no longer has.
#[test]
fn a_node_that_lacks_few_entries_is_sent_no_snapshot() {
    let retain_entries = |options: &mut raft::Options| {
        (options.snapshot_bytes, options.keep_bytes) = (60, 1 << 30);
    };
    let settings =
        Settings { faults: vec![FaultKind::Kill, FaultKind::Powerloss], ..Settings::default() };
    for seed in tier_seeds(0..100) {
        let mut active_transfers = BTreeSet::new();
        let check_snapshot_transfers = move |_, world: &World<Raft>, node: NodeId| {
            let view = |node| world.protocol(node).and_then(Algorithm::view);
            let Some(leader_view) = view(node) else {
                return;
            };
            for peer in &leader_view.peers {
                if !peer.snapshot {
                    active_transfers.remove(&(node, peer.node));
                } else if active_transfers.insert((node, peer.node))
                    && let Some(follower_view) = view(peer.node)
                {
                    assert!(
                        follower_view.commit < leader_view.base,
                        "node {node} holds entries from {} on, and sends node {} a snapshot, which has committed {}",
                        leader_view.base.next(),
                        peer.node,
                        follower_view.commit
                    );
                }
            }
        };
        let options = RunOptions::<Raft>::new(&settings).with_adjustment(retain_entries);
        let outcome = simulate(seed, options.with_watch(check_snapshot_transfers)).outcome;
        assert!(outcome.violation.is_none(), "{}", replay_hint(&outcome));
    }
}

/// Without the quorum check a leader that receives no messages stays leader for as long as its own
/// arrive, so progress is required only where links work in both directions or in none.
#[test]
fn without_the_quorum_check_safety_holds() {
    let disable_check_quorum = |options: &mut raft::Options| {
        (options.check_quorum, options.lease_percent) = (false, None);
    };
    for seed in tier_seeds(0..100) {
        let outcome = run_with::<Raft>(seed, &Settings::default(), &disable_check_quorum, None);
        if let Some(violation) = &outcome.violation {
            assert_eq!(violation.property, "liveness", "{}", replay_hint(&outcome));
        }
    }
}

/// Even between a quorum check and the next heartbeat, an observer must not see a healthy node as
/// lost.
#[test]
fn a_leader_shows_healthy_followers_as_active_at_any_time() {
    let laboratory =
        Laboratory::<raft::Options> { settle: Duration::from_secs(2), ..Laboratory::default() };
    let mut world = laboratory.world::<Raft>().expect("it starts");
    let mut observation_count = 0;
    let deadline = world.now() + Duration::from_secs(1);
    while world.next().is_some_and(|next| next <= deadline) {
        world.step().expect("no violation");
        let views = (1..=3).filter_map(|node| world.protocol(NodeId(node))?.view());
        for peer in views.flat_map(|view| view.peers) {
            assert_eq!(peer.active, Some(true), "{peer:?} at {:?}", world.now());
            observation_count += 1;
        }
    }
    assert!(observation_count > 100, "{observation_count} looks");
}

#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use raft::PlantedBug;

    /// How many seeds each planted bug is given, and how many of them have to find it. The others need an order of
    /// events that is rare at random; scenarios play it step by step.
    const SEED_BUDGETS: [(PlantedBug, u64, usize); 8] = [
        (PlantedBug::VoteBeforeDisk, 200, 1),
        (PlantedBug::TermAndVoteApart, 20, 1),
        (PlantedBug::OwnAckBeforeSync, 20, 1),
        (PlantedBug::CountsOldTerms, 300, 1),
        (PlantedBug::ShorterAppendTruncates, 20, 1),
        // One seed in 22 finds it, so the first 150 may all miss. A required share is more robust
        // than a first hit.
        (PlantedBug::CommitsUnverified, 480, 8),
        (PlantedBug::ReadBeforeOwnCommit, 150, 1),
        (PlantedBug::AnswersUnconfirmed, 150, 1),
    ];

    #[test]
    fn planted_bugs_are_found_within_their_seeds() {
        let mut undetected_bugs = Vec::new();
        for (fault, seed_count, min_failures) in SEED_BUDGETS {
            let plant_bug = |options: &mut raft::Options| {
                options.fault = Some(fault);
            };
            let failures = (0..seed_count).filter_map(|seed| {
                let outcome = run_with::<Raft>(seed, &Settings::default(), &plant_bug, None);
                let violation = outcome.violation?;
                (violation.property != "liveness").then_some((seed, violation.property))
            });
            let violations: Vec<_> = failures.take(min_failures).collect();
            println!("{fault:?}: {violations:?}");
            if violations.len() < min_failures {
                undetected_bugs.push(fault);
            }
        }
        assert!(undetected_bugs.is_empty(), "{undetected_bugs:?} survived their seeds");
    }
}

#[test]
#[allow(deprecated)]
fn the_released_entry_points_take_the_steps_of_their_replacements() {
    use OperatorTasks::{All, ReplaceDisks, ReplaceNodes};
    use consensus_core::{Protocol, sim};
    let settings = &Settings { operations: 20, ..Settings::default() };
    let (options, new_operator) =
        (|| RunOptions::<Raft>::new(settings), sim::OperatorRun::<Raft>::default);
    let allow_quiescence: fn(&mut Raft) = |node| Protocol::may_rest(node, 1);
    for (deprecated_outcome, options) in [
        (
            sim::run_watched::<Raft>(1, settings, &|_| {}, None, Some(Box::new(|_, _| {}))),
            options(),
        ),
        (
            sim::run_hosted(1, settings, &|_| {}, allow_quiescence, None, None),
            options().with_quiescence(allow_quiescence),
        ),
        (sim::run_groups::<Raft>(1, settings, 2, &|_| {}, None), options().with_groups(2)),
        (
            sim::run_operated::<Raft>(1, settings, &|_| {}, None).0,
            options().with_operator(ReplaceNodes),
        ),
        (
            sim::run_readmitted::<Raft>(1, settings, &|_| {}, None, None).0,
            options().with_operator(ReplaceDisks),
        ),
        (sim::run_with_operator(1, settings, new_operator()).0, options().with_operator(All)),
        (
            sim::run_groups_with_operator(1, settings, 2, new_operator()).0,
            options().with_operator(All).with_groups(2),
        ),
    ] {
        assert!(deprecated_outcome.events > 0, "{options:?}");
        assert_eq!(deprecated_outcome.trace_hash, simulate(1, options).outcome.trace_hash);
    }
}
