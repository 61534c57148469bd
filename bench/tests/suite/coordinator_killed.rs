//! Table of results when the coordinator is killed, and the guarantees of each protocol.

use bench::harness::coordinator_killed::{Cell, Ending, render, rows};
use consensus_core::contract::atomic_commit::Outcome;
use expect_test::expect_file;
use std::time::Duration;

fn column(place: usize, partition: bool) -> Vec<Cell> {
    let rows = rows().expect("every run gets to its step");
    let rows = rows.iter().filter(|row| row.partition == partition);
    rows.filter_map(|row| row.cells[place]).collect()
}

fn blocks(cell: &Cell) -> bool {
    matches!(cell.ending, Ending::Blocked(_))
}

/// TH-15, the same crashes for all protocols. The table is exact, so a change of it is a change of a protocol.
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
    let whole = column(0, false);
    assert_eq!(whole.iter().filter(|cell| blocks(cell)).count(), 3);
    let all = whole.into_iter().chain(column(0, true));
    assert!(all.into_iter().all(|cell| cell.ending != Ending::Diverged));
}

/// \[Skeen81\]: crashes alone do not block it. \[SkeenStonebraker83\]: a network partition makes it diverge.
#[test]
fn classic_three_phase_commit_never_blocks_and_diverges_under_a_partition() {
    let (whole, parted) = (column(1, false), column(1, true));
    assert!(!whole.iter().chain(&parted).any(blocks));
    assert!(whole.iter().all(|cell| cell.ending != Ending::Diverged));
    assert!(parted.iter().any(|cell| cell.ending == Ending::Diverged));
}

/// \[KeidarDolev98\]: nodes in a quorum finish, and no two nodes diverge.
#[test]
fn quorum_mode_blocks_the_minority_alone() {
    let (whole, parted) = (column(2, false), column(2, true));
    assert!(!whole.iter().any(blocks));
    assert!(parted.iter().all(|cell| cell.locks <= 1));
    let all = whole.iter().chain(&parted);
    assert!(all.into_iter().all(|cell| cell.ending != Ending::Diverged));
}

/// A replicated coordinator is back as soon as its group has a leader: within two elections. Decisions made
/// before stay valid.
#[test]
fn a_replicated_coordinator_blocks_only_nodes_that_its_group_cannot_reach() {
    let (whole, parted) = (column(3, false), column(3, true));
    let soon = Duration::from_secs(1);
    assert!(
        whole
            .iter()
            .all(|cell| !blocks(cell) && cell.blocked < soon)
    );
    assert!(parted.iter().all(|cell| cell.locks <= 1));
    // The three steps before the decision: one was asked, all were asked, all have voted.
    let aborts = |cell: &&Cell| cell.ending == Ending::Ended(Outcome::Abort);
    assert_eq!(whole.iter().filter(aborts).count(), 3);
    let all = whole.iter().chain(&parted);
    assert!(all.into_iter().all(|cell| cell.ending != Ending::Diverged));
}
