//! Quiescence: the cost of an idle group, and its safety under faults and in every order of events.

use consensus_core::{
    Members, NodeId, Protocol,
    contract::replicated_log::{Event, Request},
    log::Commands,
    model::{Bounds, Exploration, State, World as Model},
    sim::{
        Settings, World,
        measure::{Idle, Laboratory},
        run_hosted,
    },
};
use raft::{Options, Raft, Role};
use std::{cell::Cell, rc::Rc, time::Duration};

const MINUTE: Duration = Duration::from_secs(60);

/// The activity of three idle nodes over ten minutes.
fn idle(prepare: Option<fn(&mut Raft)>) -> Idle {
    let laboratory = Laboratory::<Options> {
        settle: MINUTE,
        ..Laboratory::default()
    };
    let idle = laboratory.idle::<Raft>(prepare, 10 * MINUTE);
    idle.expect("no violation")
}

#[test]
fn an_idle_group_costs_next_to_nothing() {
    let (awake, resting) = (idle(None), idle(Some(|raft| raft.may_rest(10))));
    println!("in ten minutes awake {awake:?}, resting {resting:?}");
    assert!(awake.messages > 40_000 && awake.records > 400, "{awake:?}");
    assert!(
        resting.messages <= 100 && resting.timers <= 100,
        "{resting:?}"
    );
    assert_eq!(
        (resting.records, resting.leader_changes),
        (0, 0),
        "{resting:?}"
    );
}

/// Every simulated fault, with hosts that report unreachable nodes. Checks safety, progress of the
/// healed core, and linearizability.
#[test]
fn quiescent_groups_keep_every_guarantee_under_faults() {
    let (rests, wakes) = (Rc::new(Cell::new(0_u64)), Rc::new(Cell::new(0_u64)));
    for seed in 0..400_u64 {
        let prepare: fn(&mut Raft) = match seed % 3 {
            0 => |raft| raft.may_rest(0),
            1 => |raft| raft.may_rest(1),
            _ => |raft| raft.may_rest(3),
        };
        let (rests, wakes) = (Rc::clone(&rests), Rc::clone(&wakes));
        let was_resting = Cell::new(0_u64);
        let watch = move |world: &World<Raft>, node: NodeId| {
            let bit = 1 << node.0;
            let leads = |raft: &&Raft| raft.status().role == Role::Leader;
            let leader = world.protocol(node).filter(leads);
            let (is, was) = (
                leader.is_some_and(Raft::is_resting),
                was_resting.get() & bit > 0,
            );
            if is != was {
                was_resting.set(was_resting.get() ^ bit);
                let count = if is { &rests } else { &wakes };
                count.set(count.get() + 1);
            }
        };
        let settings = Settings::default();
        // Heartbeats short enough that groups quiesce between client calls.
        let often = |options: &mut Options| {
            if seed.is_multiple_of(2) {
                options.heartbeat = Duration::from_millis(5);
            }
        };
        let watch = Some(Box::new(watch) as consensus_core::sim::Watch<Raft>);
        let outcome = run_hosted::<Raft>(seed, &settings, &often, prepare, None, watch);
        assert!(
            outcome.violation.is_none(),
            "seed {seed}: {:?}\n{}",
            outcome.violation,
            outcome.drawn
        );
    }
    let counts = (rests.get(), wakes.get());
    println!("leaders quiesced and woke: {counts:?}");
    assert!(counts.0 > 1_000 && counts.1 > 1_000, "{counts:?}");
}

fn explore(prepare: fn(&mut Raft), count: u16, bounds: Bounds, reports: u8) -> Exploration {
    let members = Members::new((1..=count).map(NodeId)).expect("distinct nodes");
    let options = Options {
        pre_vote: false,
        ..Options::default()
    };
    let rests = |state: &State<Raft>| {
        let mut nodes = state.nodes();
        nodes.all(|(_, node)| node.protocol().is_resting())
    };
    let told = |state: &State<Raft>| {
        let committed = |event: &Event| match event {
            Event::Committed(run) => run.iter().any(|entry| entry == b"x"),
            _ => false,
        };
        state.told().any(|(_, event)| committed(event))
    };
    let propose = Request::Propose {
        token: None,
        commands: Commands::one(b"x"),
    };
    Model::<Raft>::new(&options, &members, bounds)
        .expect("the options fit")
        .prepare(prepare)
        .reports(reports)
        .ask(NodeId(1), propose)
        .remember(|event| matches!(event, Event::Committed(_)))
        .after_loss("who lost its leader can elect", serve)
        .sometimes("everybody rests", rests)
        .sometimes("x is committed", told)
        .explore()
}

/// A majority of three follows a leader that has committed everything in its log.
fn serve(state: &State<Raft>, lost: NodeId) -> bool {
    let of = |node: NodeId| {
        let found = state.nodes().find(|(id, _)| *id == node);
        found.map(|(_, node)| node.protocol().status())
    };
    let others = || state.nodes().map(|(id, _)| id).filter(|id| *id != lost);
    others().any(|leader| {
        let leads =
            |status: &raft::Status| status.role == Role::Leader && status.commit == status.last;
        let Some(status) = of(leader).filter(leads) else {
            return false;
        };
        others().all(|node| {
            of(node).is_some_and(|it| it.leader == Some(leader) && it.term == status.term)
        })
    })
}

const NARROW: Bounds = Bounds {
    crashes: 0,
    alarms: 4,
    reclaims: 0,
    messages: 2,
    repeats: 0,
    transitions: 4_000_000,
};

#[test]
fn no_order_of_reports_and_messages_leaves_a_group_without_a_leader() {
    let found = explore(|raft| raft.may_rest(0), 3, NARROW, 2);
    println!("resting: {found}");
    assert!(found.exhausted && found.unreached.is_empty(), "{found}");
    assert!(found.states > 10_000, "{found}");
}

#[cfg(feature = "faults")]
#[test]
fn a_leader_that_quiesces_alone_is_found() {
    let alone = idle(Some(|raft| {
        raft.may_rest(10);
        raft.rest_alone();
    }));
    println!("a leader rests alone: {alone:?}");
    assert!(alone.leader_changes > 0, "{alone:?}");
}
