//! Leaders are on the same nodes in every run, and their elections are counted.

use super::{TestDir, text, xtask};
use serde_json::Value;

/// The runs of a `cluster` command, without baselines.
fn algorithm_runs(args: &str) -> Vec<Value> {
    let directory = TestDir::new();
    let args = format!(
        "cluster --durability memory --duration 1500ms --warmup 0 --clients 4 --keys 100 --json {args} --out {}",
        directory.path_str()
    );
    let output = xtask(&args.split_whitespace().collect::<Vec<_>>());
    let stderr = text(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let json: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    let runs = json["runs"].as_array().expect("a list").iter();
    let replicated_runs = runs.filter(|run| run["nodes"] != 1).cloned();
    replicated_runs.collect()
}

/// On uneven links the leader's location determines the latency.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn node_1_leads_in_every_run() {
    // Keep a busy machine from causing spurious elections.
    let args = "--algorithm raft,multipaxos --repeat 2 --fault kill:leader@200ms \
                --election-timeout 1s";
    let runs = algorithm_runs(args);
    let targets: Vec<_> = runs.iter().map(|run| &run["faults"][0]["node"]).collect();
    assert_eq!(targets, [1; 4]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn elections_are_counted_for_groups_and_reported_as_uncounted_for_shards() {
    let has_warning = |args| {
        let reasons = algorithm_runs(args)[0]["verdict"]["reasons"].to_string();
        reasons.contains("elections: not counted")
    };
    assert!(!has_warning("--algorithm raft --groups 3"));
    assert!(has_warning("--algorithm twophase --shards 2"));
}
