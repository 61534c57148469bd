//! Quiescence in every order of events, beyond the tests of the contract.

use consensus_core::{
    Members, NodeId, Protocol,
    contract::replicated_log::{Event, Request},
    fault::FaultKind,
    log::Commands,
    model::{Bounds, Exploration, State, World as Model},
    sim::{OperatorTasks, Outcome, RunOptions, Settings, simulate, suite::tier_seeds},
};
use multipaxos::{MultiPaxos, Options, Role};

/// Whether the remaining nodes follow one of them, which knows its whole log as chosen.
fn survivors_have_leader(state: &State<MultiPaxos>, lost_node: Option<NodeId>) -> bool {
    let survivors = state.nodes().filter(|(id, _)| Some(*id) != lost_node);
    let survivors: Vec<_> =
        survivors.map(|(id, replica)| (id, replica.protocol().status())).collect();
    survivors.iter().any(|(leader, status)| {
        let is_leader = status.role == Role::Leader && status.chosen == status.last;
        is_leader && survivors.iter().all(|(_, peer_status)| peer_status.leader == Some(*leader))
    })
}

fn all_are_quiescent(state: &State<MultiPaxos>) -> bool {
    state.nodes().all(|(_, node)| node.protocol().is_resting())
}

/// Explores from the state in which `precondition` holds and node 1 leads, with up to `reports_max`
/// reports of an unreachable node.
fn explore(precondition: fn(&State<MultiPaxos>) -> bool, reports_max: u8) -> Exploration {
    let members = Members::new([1, 2, 3].map(NodeId)).expect("distinct nodes");
    let bounds = Bounds { alarms: 1, messages: 3, ..Bounds::default() };
    let propose_request = Request::Propose { token: None, commands: Commands::one(b"x") };
    Model::<MultiPaxos>::new(&Options::default(), &members, bounds)
        .expect("the options fit")
        .ask(NodeId(1), propose_request)
        .prepare(|node| node.may_rest(0))
        .begin_when(precondition)
        .reports(reports_max)
        .remember(|event| matches!(event, Event::Committed(run) if run.iter().any(|command| command == b"x")))
        .after_loss("who lost its leader can elect", |state, lost_node| {
            survivors_have_leader(state, Some(lost_node))
        })
        .sometimes("everybody rests", all_are_quiescent)
        .sometimes("x is chosen", |state| state.told().next().is_some())
        .explore()
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn no_order_of_reports_and_messages_leaves_a_quiescing_group_without_a_leader() {
    explore(|state| survivors_have_leader(state, None), 2).assert_complete(
        "going to rest",
        10_000,
        &[],
    );
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn no_order_of_reports_and_messages_leaves_a_group_stuck_quiescent() {
    explore(all_are_quiescent, 1).assert_complete("waking", 10_000, &[]);
}

#[test]
fn groups_that_fail_together_with_their_machines_keep_every_guarantee() {
    let mut totals = Outcome::default();
    for seed in tier_seeds(0..40) {
        let outcome = simulate::<MultiPaxos>(seed, RunOptions::default().with_groups(4)).outcome;
        assert_eq!(outcome.violation, None, "seed {seed}: {}", outcome.drawn);
        totals.add(&outcome);
    }
    totals.assert_busy(20, 5_000);
}

/// In this seed, the clients of one group pause for seconds between operations.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_pauses_of_clients_are_not_a_lack_of_progress() {
    let options = RunOptions::default().with_groups(3).with_operator(OperatorTasks::All);
    assert_eq!(simulate::<MultiPaxos>(9_200_195, options).outcome.violation, None);
}

/// The leader would write nothing, and so lead forever while it rejects every call.
#[test]
fn a_quiescent_leader_whose_disk_is_full_hands_over() {
    let settings =
        Settings { faults: vec![FaultKind::Enospc], operations: 8, ..Settings::default() };
    for seed in tier_seeds(0..60) {
        let outcome =
            simulate::<MultiPaxos>(seed, RunOptions::new(&settings).with_groups(4)).outcome;
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}
