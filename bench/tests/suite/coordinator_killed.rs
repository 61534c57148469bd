//! Table of results when the coordinator is killed, and the guarantees of each protocol.

use bench::harness::coordinator_killed::{Cell, Ending, render, rows};
use consensus_core::contract::atomic_commit::Outcome;
use expect_test::expect_file;
use std::time::Duration;

fn column(index: usize, partition: bool) -> Vec<Cell> {
    let rows = rows().expect("every run gets to its step");
    let rows = rows.iter().filter(|row| row.partition == partition);
    rows.filter_map(|row| row.cells[index]).collect()
}

fn blocks(cell: &Cell) -> bool {
    matches!(cell.ending, Ending::Blocked(_))
}

/// TH-15: the same crashes for all protocols. The table is exact, so any difference means that a
/// protocol has changed.
#[test]
fn th15_the_table_of_a_killed_coordinator_is_this_one() {
    let rows = rows().expect("every run gets to its step");
    let table = render(&rows);
    println!("{table}");
    expect_file!["coordinator_killed.md"].assert_eq(&format!("{table}\n"));
}

/// \[Skeen81\]: between the vote and the outcome two-phase commit cannot end without its coordinator.
#[test]
fn two_phase_commit_blocks_and_stays_atomic() {
    let connected = column(0, false);
    assert_eq!(connected.iter().filter(|cell| blocks(cell)).count(), 3);
    let all = connected.into_iter().chain(column(0, true));
    assert!(all.into_iter().all(|cell| cell.ending != Ending::Diverged));
}

/// \[Skeen81\]: crashes alone do not block three-phase commit. \[SkeenStonebraker83\]: a network
/// partition makes it diverge.
#[test]
fn classic_three_phase_commit_never_blocks_and_diverges_under_a_partition() {
    let (connected, partitioned) = (column(1, false), column(1, true));
    assert!(!connected.iter().chain(&partitioned).any(blocks));
    assert!(connected.iter().all(|cell| cell.ending != Ending::Diverged));
    assert!(
        partitioned
            .iter()
            .any(|cell| cell.ending == Ending::Diverged)
    );
}

/// \[KeidarDolev98\]: nodes in a quorum finish, and no two nodes diverge.
#[test]
fn quorum_mode_blocks_the_minority_alone() {
    let (connected, partitioned) = (column(2, false), column(2, true));
    assert!(!connected.iter().any(blocks));
    assert!(partitioned.iter().all(|cell| cell.locks <= 1));
    let all = connected.iter().chain(&partitioned);
    assert!(all.into_iter().all(|cell| cell.ending != Ending::Diverged));
}

/// A replicated coordinator is back as soon as its group has a leader: within two elections. Decisions made
/// before stay valid.
#[test]
fn a_replicated_coordinator_blocks_only_nodes_that_its_group_cannot_reach() {
    let (connected, partitioned) = (column(3, false), column(3, true));
    let time_limit = Duration::from_secs(1);
    assert!(
        connected
            .iter()
            .all(|cell| !blocks(cell) && cell.blocked < time_limit)
    );
    assert!(partitioned.iter().all(|cell| cell.locks <= 1));
    // The three steps before the decision: one prepare was sent, all prepares were sent, all
    // participants have voted.
    let aborts = |cell: &&Cell| cell.ending == Ending::Ended(Outcome::Abort);
    assert_eq!(connected.iter().filter(aborts).count(), 3);
    let all = connected.iter().chain(&partitioned);
    assert!(all.into_iter().all(|cell| cell.ending != Ending::Diverged));
}
