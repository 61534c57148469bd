//! Table of results when the coordinator is killed, and the guarantees of each protocol.

use bench::harness::coordinator_killed::{Cell, Ending, render, rows};
use consensus_core::contract::atomic_commit::Outcome;
use expect_test::expect_file;
use std::time::Duration;

fn protocol_results(protocol_index: usize, is_partitioned: bool) -> Vec<Cell> {
    let rows = rows().expect("every run gets to its step");
    let rows = rows.iter().filter(|row| row.partition == is_partitioned);
    rows.filter_map(|row| row.cells[protocol_index]).collect()
}

fn is_blocked(cell: &Cell) -> bool {
    matches!(cell.ending, Ending::Blocked(_))
}

/// TH-15: the same crashes for all protocols. The table is exact, so any difference means that a
/// protocol has changed.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn th15_the_killed_coordinator_table_matches_the_expected_file() {
    let rows = rows().expect("every run gets to its step");
    let table = render(&rows);
    println!("{table}");
    expect_file!["coordinator_killed.md"].assert_eq(&format!("{table}\n"));
}

/// \[Skeen81\]: between the vote and the outcome two-phase commit cannot end without its coordinator.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn two_phase_commit_blocks_and_stays_atomic() {
    let connected_cells = protocol_results(0, false);
    assert_eq!(connected_cells.iter().filter(|cell| is_blocked(cell)).count(), 3);
    let all_cells = connected_cells.into_iter().chain(protocol_results(0, true));
    assert!(all_cells.into_iter().all(|cell| cell.ending != Ending::Diverged));
}

/// \[Skeen81\]: crashes alone do not block three-phase commit. \[SkeenStonebraker83\]: a network
/// partition makes it diverge.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn classic_three_phase_commit_never_blocks_and_diverges_under_a_partition() {
    let (connected_cells, partitioned_cells) =
        (protocol_results(1, false), protocol_results(1, true));
    assert!(!connected_cells.iter().chain(&partitioned_cells).any(is_blocked));
    assert!(connected_cells.iter().all(|cell| cell.ending != Ending::Diverged));
    assert!(partitioned_cells.iter().any(|cell| cell.ending == Ending::Diverged));
}

/// \[KeidarDolev98\]: nodes in a quorum finish, and no two nodes diverge.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn quorum_mode_blocks_the_minority_alone() {
    let (connected_cells, partitioned_cells) =
        (protocol_results(2, false), protocol_results(2, true));
    assert!(!connected_cells.iter().any(is_blocked));
    assert!(partitioned_cells.iter().all(|cell| cell.locks <= 1));
    let all_cells = connected_cells.iter().chain(&partitioned_cells);
    assert!(all_cells.into_iter().all(|cell| cell.ending != Ending::Diverged));
}

/// A replicated coordinator is back as soon as its group has a leader: within two elections. Decisions made
/// before stay valid.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_replicated_coordinator_blocks_only_nodes_that_its_group_cannot_reach() {
    let (connected_cells, partitioned_cells) =
        (protocol_results(3, false), protocol_results(3, true));
    let time_limit = Duration::from_secs(1);
    assert!(connected_cells.iter().all(|cell| !is_blocked(cell) && cell.blocked < time_limit));
    assert!(partitioned_cells.iter().all(|cell| cell.locks <= 1));
    // The three steps before the decision: one prepare was sent, all prepares were sent, all
    // participants have voted.
    let is_aborted = |cell: &&Cell| cell.ending == Ending::Ended(Outcome::Abort);
    assert_eq!(connected_cells.iter().filter(is_aborted).count(), 3);
    let all_cells = connected_cells.iter().chain(&partitioned_cells);
    assert!(all_cells.into_iter().all(|cell| cell.ending != Ending::Diverged));
}
