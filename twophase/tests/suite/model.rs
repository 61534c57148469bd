//! Model checking of the production code: every order of one transaction's messages, its votes, the
//! disks and a crash.

use consensus_core::{
    NodeId,
    contract::atomic_commit::Request,
    model::{
        Bounds, Exploration,
        commit::{begin, done, no, world, yes},
    },
};
use twophase::{Options, Presumption, TwoPhase};

fn options(presumption: Presumption) -> Options {
    Options { presumption, remembered_max: 0, vote_rounds: 1, ..Options::default() }
}

/// A cluster whose coordinator is node 1.
fn explore(
    options: &Options,
    node_count: u16,
    bounds: Bounds,
    requests: &[(NodeId, Request)],
) -> Exploration {
    let world = world::<TwoPhase>(options, node_count, bounds, requests);
    world.expect("the options fit").explore()
}

const PRESUMPTIONS: [Presumption; 3] =
    [Presumption::Abort, Presumption::Commit, Presumption::Nothing];

const ONE_CRASH_BOUNDS: Bounds = Bounds {
    crashes: 1,
    alarms: 1,
    reclaims: 0,
    messages: usize::MAX,
    repeats: 0,
    transitions: 3_000_000,
};

/// Two participants, a crash of any node at any point, a timer of any node.
#[test]
#[ignore = "long tier: exhaustive search"]
fn agreement_holds_through_a_crash_and_a_timeout() {
    for presumption in PRESUMPTIONS {
        let requests = [begin(1, &[1, 2]), yes(1), yes(2), done(2)];
        let report = explore(&options(presumption), 2, ONE_CRASH_BOUNDS, &requests);
        report.assert_complete(&format!("{presumption:?}"), 1_000, &[]);
    }
}

/// Two participants besides the coordinator, and no node crashes.
#[test]
#[ignore = "long tier: exhaustive search"]
fn agreement_holds_among_three_nodes() {
    for presumption in PRESUMPTIONS {
        let bounds = Bounds { crashes: 0, ..ONE_CRASH_BOUNDS };
        let requests = [begin(1, &[2, 3]), yes(2), yes(3)];
        let report = explore(&options(presumption), 3, bounds, &requests);
        report.assert_complete(&format!("{presumption:?}"), 1_000, &[]);
    }
}

/// One participant votes no, and messages repeat.
#[test]
#[ignore = "long tier: exhaustive search"]
fn a_no_aborts_although_messages_repeat_and_a_node_crashes() {
    for presumption in PRESUMPTIONS {
        let bounds = Bounds { alarms: 0, repeats: 1, ..ONE_CRASH_BOUNDS };
        let requests = [begin(1, &[1, 2]), yes(1), no(2)];
        let report = explore(&options(presumption), 2, bounds, &requests);
        report.assert_complete(&format!("{presumption:?}"), 500, &["committed"]);
    }
}

/// A log is rewritten before a crash.
#[test]
#[ignore = "long tier: exhaustive search"]
fn agreement_holds_although_a_log_is_rewritten() {
    for presumption in PRESUMPTIONS {
        let bounds = Bounds { alarms: 0, reclaims: 1, ..ONE_CRASH_BOUNDS };
        let requests = [begin(1, &[1, 2]), yes(1), yes(2)];
        let report = explore(&options(presumption), 2, bounds, &requests);
        report.assert_complete(&format!("{presumption:?}"), 1_000, &[]);
    }
}

/// The only participant decides, and its coordinator receives the decision in the end: although
/// messages repeat, or the participant rewrites its log. It aborts when the coordinator has restarted.
#[test]
#[ignore = "long tier: exhaustive search"]
fn one_phase_has_one_outcome_through_a_crash() {
    for (repeats, reclaims) in [(1, 0), (0, 1)] {
        let bounds = Bounds { repeats, reclaims, ..ONE_CRASH_BOUNDS };
        let requests = [begin(1, &[2]), yes(2), done(2)];
        let report = explore(&options(Presumption::Abort), 2, bounds, &requests);
        report.assert_complete("one phase", 200, &[]);
    }
}

/// Each planted bug breaks one rule; each has to be found. Run by
/// `cargo test -p twophase --features faults`.
#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use consensus_core::model::commit::T;
    use twophase::PlantedBug;

    #[track_caller]
    fn assert_bug_found(
        planted_bug: PlantedBug,
        presumption: Presumption,
        bounds: Bounds,
        requests: &[(NodeId, Request)],
    ) {
        let options = Options { fault: Some(planted_bug), ..options(presumption) };
        let highest_node = requests.iter().map(|(node, _)| node.0).max();
        let node_count = highest_node.unwrap_or_default();
        let report = explore(&options, node_count, bounds, requests);
        eprintln!("{planted_bug:?}: {report}");
        assert!(report.counterexample.is_some(), "{planted_bug:?}: {report}");
    }

    #[test]
    fn a_yes_vote_sent_before_the_sync_is_found() {
        let requests = [begin(1, &[1, 2]), yes(1), yes(2)];
        assert_bug_found(
            PlantedBug::VoteBeforeDisk,
            Presumption::Abort,
            ONE_CRASH_BOUNDS,
            &requests,
        );
    }

    #[test]
    fn a_commit_sent_before_the_sync_is_found() {
        let requests = [begin(1, &[1, 2]), yes(1), yes(2)];
        assert_bug_found(
            PlantedBug::CommitBeforeDisk,
            Presumption::Abort,
            ONE_CRASH_BOUNDS,
            &requests,
        );
    }

    #[test]
    fn an_outcome_reported_to_a_client_before_the_sync_is_found() {
        let requests = [begin(1, &[1, 2]), yes(1), yes(2)];
        assert_bug_found(PlantedBug::WrongEarly, Presumption::Abort, ONE_CRASH_BOUNDS, &requests);
    }

    #[test]
    fn a_missing_vote_counted_as_yes_is_found() {
        let requests = [begin(1, &[1, 2]), yes(1), yes(2)];
        assert_bug_found(
            PlantedBug::SilenceIsConsent,
            Presumption::Abort,
            ONE_CRASH_BOUNDS,
            &requests,
        );
    }

    #[test]
    fn a_commit_forgotten_early_is_found() {
        let requests = [begin(1, &[2, 3]), yes(2), yes(3), done(2)];
        let bounds = Bounds { crashes: 0, alarms: 0, ..ONE_CRASH_BOUNDS };
        assert_bug_found(PlantedBug::ForgetsEarly, Presumption::Abort, bounds, &requests);
    }

    #[test]
    fn an_abort_after_a_timeout_is_found() {
        let requests = [begin(1, &[1, 2]), yes(1), yes(2)];
        let bounds = Bounds { crashes: 0, alarms: 2, ..ONE_CRASH_BOUNDS };
        assert_bug_found(PlantedBug::InDoubtTimesOut, Presumption::Abort, bounds, &requests);
    }

    #[test]
    fn an_id_used_again_is_found() {
        let abort_request = (NodeId(1), Request::Abort { transaction: T });
        let requests = [begin(1, &[1, 2]), abort_request, yes(1), yes(2), begin(2, &[1, 2])];
        assert_bug_found(PlantedBug::IdReused, Presumption::Abort, ONE_CRASH_BOUNDS, &requests);
    }
}
