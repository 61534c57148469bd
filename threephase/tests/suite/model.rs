//! Model checking: every order of one transaction's messages, its votes, the disks and its timers,
//! by the production code.

use consensus_core::model::{
    Bounds, Exploration, World,
    commit::{self, begin, yes},
};
use threephase::{Mode, Options, ThreePhase};

/// Decides with the first quorum, so that no timer is spent on waiting for more.
fn options(mode: Mode) -> Options {
    Options { mode, eager: true, remembered_max: 0, ..Options::default() }
}

/// Nodes 1 to `node_count` take part; node 1 coordinates.
fn explore(options: &Options, node_count: u16, bounds: Bounds) -> Exploration {
    build_world(options, node_count, bounds).explore()
}

fn build_world(options: &Options, node_count: u16, bounds: Bounds) -> World<ThreePhase> {
    let participants: Vec<_> = (1..=node_count).collect();
    let mut requests = vec![begin(1, &participants)];
    requests.extend(participants.iter().map(|node| yes(*node)));
    commit::world(options, node_count, bounds, &requests).expect("the options fit")
}

const NO_CRASHES: Bounds = Bounds {
    crashes: 0,
    alarms: 1,
    reclaims: 0,
    messages: usize::MAX,
    repeats: 0,
    transitions: 3_000_000,
};

/// Three sites, with messages in any order and arbitrarily delayed, at most four in flight, and an
/// election at any time.
#[test]
#[ignore = "long tier: exhaustive search"]
fn a_quorum_of_three_has_one_outcome_through_an_election() {
    let bounds = Bounds { messages: 4, transitions: 5_000_000, ..NO_CRASHES };
    let report = explore(&options(Mode::Quorum), 3, bounds);
    report.assert_complete("quorum of three", 10_000, &[]);
}

/// Two sites, and one of them crashes.
#[test]
#[ignore = "long tier: exhaustive search"]
fn a_quorum_of_two_has_one_outcome_through_a_crash() {
    let bounds = Bounds { crashes: 1, ..NO_CRASHES };
    let report = explore(&options(Mode::Quorum), 2, bounds);
    report.assert_complete("quorum of two", 1_000, &[]);
}

/// Inside the assumptions of classic mode: no node times out while the others live.
#[test]
fn classic_mode_has_one_outcome_while_no_node_is_silent() {
    let bounds = Bounds { alarms: 0, ..NO_CRASHES };
    let report = explore(&options(Mode::Classic), 3, bounds);
    report.assert_complete("classic", 100, &["aborted"]);
}

/// Classic mode within its assumptions: a node crashes at any point, its disk keeps any prefix, and
/// timers fire only when nothing else can happen. The node restarts at any later point.
#[test]
#[ignore = "long tier: exhaustive search"]
fn classic_mode_has_one_outcome_through_a_crash_that_is_noticed_in_time() {
    for (node_count, timer_firings) in [(2, 3), (3, 3)] {
        let bounds = Bounds { crashes: 1, alarms: timer_firings, ..NO_CRASHES };
        let report =
            build_world(&options(Mode::Classic), node_count, bounds).synchronous().explore();
        report.assert_complete(&format!("classic, synchronous, {node_count} sites"), 1_000, &[]);
    }
}

/// TH-04, outside classic mode's assumptions: two timeouts of live nodes are enough for divergent
/// outcomes.
#[test]
#[ignore = "long tier: exhaustive search"]
fn classic_mode_diverges_when_live_nodes_are_suspected() {
    // The coordinator times out on node 2; node 2 on the coordinator, twice.
    let bounds = Bounds { alarms: 3, ..NO_CRASHES };
    let report = explore(&options(Mode::Classic), 2, bounds);
    eprintln!("classic, impatient: {report}");
    let counterexample = report.counterexample.as_ref().expect("it divides");
    assert!(format!("{counterexample:?}").contains("ac1_agreement"), "{report}");
}

/// Each planted bug breaks one rule; each has to be found. Run by
/// `cargo test -p threephase --features faults`.
#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use threephase::PlantedBug;

    #[track_caller]
    fn assert_bug_found(fault: PlantedBug, mode: Mode, node_count: u16, bounds: Bounds) {
        let options = Options { fault: Some(fault), ..options(mode) };
        let report = explore(&options, node_count, bounds);
        eprintln!("{fault:?}: {report}");
        assert!(report.counterexample.is_some(), "{fault:?}: {report}");
    }

    #[test]
    fn a_yes_vote_sent_before_the_sync_is_found_in_classic_mode() {
        assert_bug_found(PlantedBug::VoteBeforeDisk, Mode::Classic, 2, NO_CRASHES);
    }

    #[test]
    fn a_pre_commit_acknowledged_before_the_sync_is_found() {
        assert_bug_found(PlantedBug::UnloggedPreCommit, Mode::Classic, 2, NO_CRASHES);
    }

    #[test]
    fn a_missing_vote_counted_as_yes_is_found_in_quorum_mode() {
        assert_bug_found(PlantedBug::SilenceIsConsent, Mode::Quorum, 3, NO_CRASHES);
    }

    /// TH-09: of two sites, the one that restarts decides from its state before the crash.
    #[test]
    fn a_recovered_site_that_decides_alone_is_found() {
        let options =
            Options { fault: Some(PlantedBug::RecoveredDecides), ..options(Mode::Classic) };
        let bounds = Bounds { crashes: 2, alarms: 4, ..NO_CRASHES };
        let report = build_world(&options, 2, bounds).synchronous().explore();
        eprintln!("RecoveredDecides: {report}");
        assert!(report.counterexample.is_some(), "{report}");
    }

    /// TH-16.
    #[test]
    fn a_report_before_the_election_is_stored_is_found() {
        assert_bug_found(PlantedBug::ReportsBeforeElected, Mode::Quorum, 3, NO_CRASHES);
    }
}
