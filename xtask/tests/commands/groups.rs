//! Several replicated logs on each node, and transactions over replicated shards: measured and checked.

use super::{TestDir, retry_until_costs_known, text, xtask};
use serde_json::Value;
use std::process::Output;

/// The first run of a command that succeeds, and whose history passes its check.
fn checked_run(command_line: &str) -> Value {
    let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    assert!(output.status.success(), "{}", text(&output.stderr));
    let json: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    let run = json["runs"][0].clone();
    assert_eq!(run["check"]["ok"], true, "{run}");
    run
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn many_groups_survive_the_loss_of_the_node_that_leads_most() {
    let directory = TestDir::new();
    let command_line = format!(
        "cluster --algorithm raft --groups 7 --duration 1500ms --warmup 0 --clients 8 --keys 200 --read-ratio 0.3 \
         --fault kill:leader@300ms+300ms --json --out {}",
        directory.path_str()
    );
    let output =
        retry_until_costs_known(|| xtask(&command_line.split_whitespace().collect::<Vec<_>>()));
    let stderr = text(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert!(stderr.contains("7 groups: node 1 leads "), "{stderr}");
    let json: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    let runs = json["runs"].as_array().expect("a list");
    let run = &runs[0];
    assert_eq!((&run["groups"], &run["placement"]), (&7.into(), &"same host".into()));
    assert_eq!(run["check"]["ok"], true, "{run}");
    assert!(run["operations"].as_u64() > Some(0), "{run}");
    assert!(run["per_operation"]["syncs"].as_f64() > Some(0.0), "{run}");
    assert!(run["faults"][0]["node"].is_number(), "{run}");
    let baselines = runs.iter().skip(1);
    assert!(baselines.map(|run| &run["groups"]).all(Value::is_null));
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn many_groups_whose_commands_are_applied_on_separate_tasks_are_linearizable() {
    let directory = TestDir::new();
    let command_line = format!(
        "cluster --algorithm raft --groups 7 --duration 1 --warmup 0 --clients 8 --keys 200 --read-ratio 0.3 \
         --apply-apart --check --timeout 10000 --json --out {}",
        directory.path_str()
    );
    let run = checked_run(&command_line);
    let reasons = run["verdict"]["reasons"].to_string();
    assert!(reasons.contains("apart: "), "{reasons}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_members_of_many_groups_change_under_load() {
    let directory = TestDir::new();
    let command_line = format!(
        "cluster --algorithm raft --groups 3 --duration 4 --warmup 0 --clients 8 --keys 200 --read-ratio 0.3 \
         --fault add:4@200ms --fault remove:2@2s --json --out {}",
        directory.path_str()
    );
    let run = checked_run(&command_line);
    let faults: Vec<_> = run["faults"].as_array().expect("a list").iter().collect();
    assert_eq!(faults.len(), 2, "{run}");
}

fn expect_four_shard_run(output: &Output) -> Value {
    assert!(output.status.success(), "{}", text(&output.stderr));
    let json: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    let run = &json["runs"][0];
    assert_eq!((&run["algorithm"], &run["shards"]), (&"twophase".into(), &4.into()));
    run.clone()
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn sharded_transactions_survive_a_coordinator_crash() {
    let directory = TestDir::new();
    let command_line = format!(
        "cluster --algorithm twophase --shards 4 --durability memory --duration 4 --warmup 0 \
         --clients 8 --keys 50 --read-ratio 0.3 --fault kill:leader@300ms --json --out {}",
        directory.path_str()
    );
    let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    let run = expect_four_shard_run(&output);
    assert_eq!(run["check"]["kind"], "strictly serializable");
    assert_eq!(run["check"]["ok"], true, "{run}");
    // Every account could be read at the end: no lock was left behind.
    let reasons = run["verdict"]["reasons"].to_string();
    assert!(!reasons.contains("unchecked"), "{reasons}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn sharded_transactions_survive_a_fault_per_second() {
    let directory = TestDir::new();
    let command_line = format!(
        "cluster --algorithm twophase --shards 4 --duration 7 --warmup 0 --clients 8 --keys 50 --read-ratio 0.3 \
         --fault kill:1@500ms+300ms --fault powerloss@1500ms+100ms --fault isolate:2@2500ms+500ms --json --out {}",
        directory.path_str()
    );
    let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    let run = expect_four_shard_run(&output);
    assert_eq!(run["check"]["ok"], true, "{run}");
    let reasons = run["verdict"]["reasons"].to_string();
    assert!(!reasons.contains("unchecked"), "{reasons}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn seeds_with_rare_situations_make_progress() {
    for command_line in [
        // The only new voter has not promised the ballot of the leader that it replaces.
        "sim --algorithm multipaxos --groups 3 --seed 9600472",
        // The coordinator's log is queued behind large work while a participant inquires.
        "sim --algorithm twophase --coordinator replicated --seed 9600442",
    ] {
        let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
        assert!(output.status.success(), "{}", text(&output.stdout));
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn shards_are_simulated_only_for_two_phase_commit() {
    let sim = |command_line: &str| xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    let output = sim("sim --algorithm 2pc --shards 4 --seeds 3 --json");
    let run = expect_four_shard_run(&output);
    let check_count = &run["checks"]["strict_serializability"];
    assert!(check_count.as_u64() > Some(0), "{run}");

    let rejected_output = sim("sim --shards 4");
    assert_eq!(rejected_output.status.code(), Some(2));
    assert!(text(&rejected_output.stderr).contains("add `--algorithm twophase`"));
}
