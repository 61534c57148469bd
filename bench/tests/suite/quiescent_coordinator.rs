//! Two-phase commit with a replicated coordinator, while there is nothing to coordinate.

use bench::replicated::{Over, OverMultiPaxos, OverRaft};
use consensus_core::{
    Algorithm, Protocol,
    replicated::Options,
    sim::{
        RunOptions,
        measure::{Idle, Laboratory},
        simulate,
        suite::tier_seeds,
    },
};
use raft::Raft;
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);

fn measure_idle_cost(allow_quiescence: Option<fn(&mut OverRaft)>) -> Idle {
    let laboratory = Laboratory::<Options<Over<Raft>>> { settle: MINUTE, ..Laboratory::default() };
    let idle_cost = laboratory.idle::<OverRaft>(allow_quiescence, 10 * MINUTE);
    idle_cost.expect("no violation")
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_idle_coordinator_costs_next_to_nothing() {
    let (awake_cost, quiescent_cost) =
        (measure_idle_cost(None), measure_idle_cost(Some(|machine| machine.may_rest(10))));
    println!("in ten minutes awake {awake_cost:?}, resting {quiescent_cost:?}");
    assert!(awake_cost.messages > 40_000 && awake_cost.records > 400, "{awake_cost:?}");
    assert!(quiescent_cost.messages <= 100 && quiescent_cost.timers <= 100, "{quiescent_cost:?}");
    let records_and_leader_changes = (quiescent_cost.records, quiescent_cost.leader_changes);
    assert_eq!(records_and_leader_changes, (0, 0), "{quiescent_cost:?}");
}

/// Under all faults of the simulator.
fn check_all_properties<A: Algorithm>() {
    for seed in tier_seeds(0..50) {
        let allow_quiescence: fn(&mut A) = match seed % 2 {
            0 => |machine| machine.may_rest(0),
            _ => |machine| machine.may_rest(2),
        };
        let outcome =
            simulate(seed, RunOptions::default().with_quiescence(allow_quiescence)).outcome;
        let violation = &outcome.violation;
        assert!(violation.is_none(), "seed {seed}: {violation:?}\n{}", outcome.drawn);
    }
}

#[test]
fn a_quiescent_coordinator_keeps_every_guarantee() {
    check_all_properties::<OverRaft>();
    check_all_properties::<OverMultiPaxos>();
}
