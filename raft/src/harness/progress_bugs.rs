//! One planted bug for each rule of progress, to show that runs under pressure find them.

extern crate std;

use crate::Raft;
use consensus_core::sim::{RunOptions, simulate};
use core::cell::Cell;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProgressBug {
    DeposedLeaderKeepsReads,
    IgnoresLostAppends,
    TimerResendsPayload,
    NeverQuiesces,
    NeverMakesWay,
}

std::thread_local! {
    static PLANTED_BUG: Cell<Option<ProgressBug>> = const { Cell::new(None) };
}

impl ProgressBug {
    pub(crate) fn is_planted(self) -> bool {
        PLANTED_BUG.get() == Some(self)
    }
}

fn violated_rule(seed: u64, bug: Option<ProgressBug>) -> Option<&'static str> {
    PLANTED_BUG.set(bug);
    let report = simulate(seed, RunOptions::<Raft>::default().with_pressure());
    report.outcome.violation.map(|violation| violation.property)
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn each_rule_of_progress_finds_its_bug() {
    for (bug, rule) in [
        (ProgressBug::DeposedLeaderKeepsReads, "every_call_ends"),
        (ProgressBug::IgnoresLostAppends, "quorum_serves_soon"),
        (ProgressBug::TimerResendsPayload, "payload_crosses_once"),
        (ProgressBug::NeverQuiesces, "idle_cluster_rests"),
        (ProgressBug::NeverMakesWay, "quorum_serves_soon"),
    ] {
        let is_found = (0..300).any(|seed| {
            violated_rule(seed, Some(bug)) == Some(rule) && violated_rule(seed, None).is_none()
        });
        assert!(is_found, "{bug:?} does not violate {rule}");
    }
}
