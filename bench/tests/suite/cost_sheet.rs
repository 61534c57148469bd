//! The cost table of README.md has the simulator's counts. `UPDATE_EXPECT=1` rewrites it.

#![allow(clippy::unwrap_used)]

use bench::{
    algorithms::Shipped,
    harness::shards::{self, Outage},
};
use std::{env, fs};

const BEGIN_MARKER: &str = "<!-- cost sheet -->\n";
const END_MARKER: &str = "<!-- end of the cost sheet -->\n";

#[test]
#[ignore = "long tier: too slow without optimization"]
fn readme_cost_sheet_matches_the_simulator() {
    let readme_path = concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md");
    let text = fs::read_to_string(readme_path).unwrap();
    let (text_before, rest) = text.split_once(BEGIN_MARKER).expect("it has its place");
    let (published_sheet, text_after) = rest.split_once(END_MARKER).expect("its place has an end");
    let sheet = bench::cost::markdown::<Shipped>().unwrap();
    if env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(
            readme_path,
            format!("{text_before}{BEGIN_MARKER}\n{sheet}\n{END_MARKER}{text_after}"),
        )
        .unwrap();
    } else {
        assert_eq!(published_sheet.trim(), sheet.trim(), "UPDATE_EXPECT=1 rewrites it");
    }
}

/// Replication makes a transaction more expensive, and lets it outlive its coordinator.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn shards_cost_more_than_plain_two_phase_commit_and_block_for_an_election_only() {
    let rows = shards::rows().unwrap();
    println!("{}", shards::render(&rows));
    let costs = rows.iter().map(|row| row.cost);
    let costs = costs.map(|cost| (cost.delays, cost.sequential_writes, cost.messages, cost.writes));
    let expected = [
        (2, 1, 6, 3),
        (2, 1, 9, 3),
        (6, 2, 37, 15),
        (6, 2, 56, 21),
        (2, 2, 4, 5),
        (2, 0, 4, 0),
        (8, 0, 20, 0),
        (12, 0, 30, 0),
    ];
    assert_eq!(costs.collect::<Vec<_>>(), expected);
    let max_election_timeout = *raft::Options::default().election_timeout.end();
    for row in &rows[..4] {
        let is_outage_short = matches!(row.outage, Some(Outage::Ends { median, .. }) if median < max_election_timeout);
        assert!(is_outage_short, "{row:?}");
    }
    assert_eq!(rows[4].outage, Some(Outage::Lasts { in_doubt: 1 }));
}
