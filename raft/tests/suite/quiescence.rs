//! Quiescence in every order of events, beyond the tests of the contract.

use consensus_core::{
    Members, NodeId, Protocol,
    contract::replicated_log::{Event, Request},
    log::Commands,
    model::{Bounds, Exploration, State, World as Model},
};
use raft::{Options, Raft, Role};

fn explore(
    prepare_node: fn(&mut Raft),
    node_count: u16,
    bounds: Bounds,
    reports_max: u8,
) -> Exploration {
    let members = Members::new((1..=node_count).map(NodeId)).expect("distinct nodes");
    let options = Options { pre_vote: false, ..Options::default() };
    let is_quiescent = |state: &State<Raft>| {
        let mut nodes = state.nodes();
        nodes.all(|(_, node)| node.protocol().is_resting())
    };
    let has_committed = |state: &State<Raft>| {
        let commits_x = |event: &Event| match event {
            Event::Committed(run) => run.iter().any(|entry| entry == b"x"),
            _ => false,
        };
        state.told().any(|(_, event)| commits_x(event))
    };
    let propose = Request::Propose { token: None, commands: Commands::one(b"x") };
    Model::<Raft>::new(&options, &members, bounds)
        .expect("the options fit")
        .prepare(prepare_node)
        .reports(reports_max)
        .ask(NodeId(1), propose)
        .remember(|event| matches!(event, Event::Committed(_)))
        .after_loss("who lost its leader can elect", survivors_have_leader)
        .sometimes("everybody rests", is_quiescent)
        .sometimes("x is committed", has_committed)
        .explore()
}

/// A majority of three follows a leader that has committed everything in its log.
fn survivors_have_leader(state: &State<Raft>, lost_node: NodeId) -> bool {
    let status_of = |node: NodeId| {
        let entry = state.nodes().find(|(id, _)| *id == node);
        entry.map(|(_, node)| node.protocol().status())
    };
    let survivors = || state.nodes().map(|(id, _)| id).filter(|id| *id != lost_node);
    survivors().any(|leader| {
        let is_leader =
            |status: &raft::Status| status.role == Role::Leader && status.commit == status.last;
        let Some(status) = status_of(leader).filter(is_leader) else {
            return false;
        };
        survivors().all(|node| {
            status_of(node).is_some_and(|peer_status| {
                peer_status.leader == Some(leader) && peer_status.term == status.term
            })
        })
    })
}

const NARROW_BOUNDS: Bounds =
    Bounds { crashes: 0, alarms: 4, reclaims: 0, messages: 2, repeats: 0, transitions: 4_000_000 };

#[test]
#[ignore = "long tier: exhaustive search"]
fn no_order_of_reports_and_messages_leaves_a_new_group_without_a_leader() {
    explore(|raft| raft.may_rest(0), 3, NARROW_BOUNDS, 2).assert_complete("quiescing", 10_000, &[]);
}

#[cfg(feature = "faults")]
#[test]
fn a_leader_that_quiesces_alone_is_found() {
    use consensus_core::sim::measure::Laboratory;
    let settle_time = std::time::Duration::from_secs(60);
    let laboratory = Laboratory::<Options> { settle: settle_time, ..Laboratory::default() };
    let plant_bug = |raft: &mut Raft| {
        raft.may_rest(10);
        raft.rest_alone();
    };
    let idle_result = laboratory.idle::<Raft>(Some(plant_bug), 10 * settle_time);
    assert!(idle_result.expect("no violation").leader_changes > 0);
}
