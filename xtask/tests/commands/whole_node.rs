//! `sim --whole-node` for every kind of node.

use super::{text, xtask};
use serde_json::Value;

/// The runs of a command that finds no violation.
fn passing_runs(flags: &str) -> Vec<Value> {
    passing_runs_with_operations(100, flags)
}

fn passing_runs_with_operations(operation_count: u32, flags: &str) -> Vec<Value> {
    let command_line = format!("sim --whole-node --operations {operation_count} --json {flags}");
    let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    assert!(output.status.success(), "{}", text(&output.stderr));
    let json: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    json["runs"].as_array().expect("a list").clone()
}

#[test]
fn a_short_run_passes_for_each_contract() {
    let runs =
        passing_runs_with_operations(10, "--algorithm paxos,raft,twophase --nodes 3 --seeds 1");
    assert_eq!(runs.len(), 3);
    assert!(runs.iter().all(|run| run["whole_node"]["digest"].is_string()), "{runs:?}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn every_kind_of_node_passes_and_replays_in_another_process() {
    for (flags, property) in [
        ("--algorithm paxos", "linearizability"),
        ("--algorithm raft,multipaxos", "linearizability"),
        // Without faults of its own to cause, the operator takes backups.
        ("--algorithm raft --faults kill,drop", "backup_restores"),
        ("--algorithm raft,multipaxos --groups 3", "equal_replicas"),
        ("--algorithm twophase,threephase", "exactly_once"),
        ("--algorithm twophase --shards 3", "strict_serializability"),
    ] {
        let flags = format!("{flags} --seeds 6");
        for (first_run, second_run) in passing_runs(&flags).iter().zip(passing_runs(&flags)) {
            assert!(first_run["checks"][property].as_u64() > Some(0), "{first_run}");
            let digest = &first_run["whole_node"]["digest"];
            assert!(digest.is_string(), "{first_run}");
            let hint = "an exact replay needs `--cfg tokio_unstable`";
            assert_eq!(*digest, second_run["whole_node"]["digest"], "{flags}; {hint}");
        }
    }
}

/// Regression: shards repeated their checkpoints, and followers kept the obsolete ones.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn shards_that_outgrow_their_volumes_keep_room() {
    for seed in [762_008, 762_039, 763_006] {
        let runs = passing_runs_with_operations(
            50,
            &format!(
                "--algorithm twophase --shards 3 --faults enospc --first-seed {seed} --seeds 1"
            ),
        );
        assert!(runs[0]["checks"]["room_for_compaction"].as_u64() > Some(0));
    }
}

/// Regression: followers released their log later than the leader, whose next checkpoint filled their disks.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn followers_free_space_as_early_as_their_leader() {
    let flags = "--algorithm twophase --shards 1 --faults enospc --first-seed 45 --seeds 1";
    let runs = passing_runs_with_operations(200, flags);
    assert!(runs[0]["checks"]["room_for_compaction"].as_u64() > Some(0));
}

/// Regression: the padding of many checkpoints made an idle store write them again at every retry.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn many_shards_come_to_rest_on_a_full_disk() {
    let flags = "--algorithm twophase --shards 8 --faults enospc --first-seed 78100003 --seeds 1";
    let runs = passing_runs_with_operations(20, flags);
    assert!(runs[0]["checks"]["rests_on_a_full_disk"].as_u64() > Some(0));
}

/// Regression: large transfers pinned the log, and a participant accepted work without having room.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn participants_keep_room_and_can_settle_transactions() {
    let cases = [("twophase", 2), ("twophase", 7), ("threephase", 9)];
    for (algorithm, seed) in cases {
        let flags =
            format!("--algorithm {algorithm} --faults enospc --first-seed {seed} --seeds 1");
        let runs = passing_runs_with_operations(20, &flags);
        assert!(runs[0]["checks"]["room_for_compaction"].as_u64() > Some(0));
    }
}

/// Regression: the log took the space that the next snapshot or checkpoint needed.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_large_state_is_overwritten_on_small_volumes() {
    let clusters = ["raft", "paxos", "multipaxos --groups 3", "twophase --shards 3"];
    for algorithm_args in clusters {
        let runs = passing_runs(&format!(
            "--algorithm {algorithm_args} --nodes 3 --faults enospc --seeds 1"
        ));
        for property in [
            "room_for_compaction",
            "rests_on_a_full_disk",
            "ways_out_of_a_full_disk",
            "starts_on_a_full_disk",
        ] {
            assert!(runs[0]["checks"][property].as_u64() > Some(0), "{}", runs[0]);
        }
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_trace_shows_the_faults_and_the_logs_of_the_nodes() {
    let command_line =
        "sim --whole-node --algorithm raft --seed 1 --faults kill --operations 100 --trace";
    let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    let trace = text(&output.stdout);
    assert!(output.status.success(), "{trace}");
    assert!(trace.contains("fault: kill:") && trace.contains("INFO this node leads"), "{trace}");
}

/// `.ci/planted` tries every bug. Seeds find these two quickly.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn seeds_find_planted_bugs_of_the_node_and_of_sessions() {
    for (bug, algorithm) in [("other-members", "paxos"), ("late-sequence", "raft")] {
        let command_line = format!(
            "sim --whole-node --algorithm {algorithm} --seeds 10 --operations 199 --plant {bug}"
        );
        let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(&format!("--whole-node --plant {bug}")), "{stderr}");
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn machine_resource_limit_is_not_a_violation() {
    for (setup, expected_status) in
        [("ulimit -Sn 16", 0), ("ulimit -n 64", 2), ("export TMPDIR=/nonexistent", 2)]
    {
        let flags =
            "--whole-node --algorithm raft --seeds 2 --nodes 5 --operations 10 --faults none";
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &format!("{setup}; exec \"$0\" sim {flags}")]);
        let output = shell.arg(env!("CARGO_BIN_EXE_xtask")).output().expect("there is a shell");
        assert_eq!(output.status.code(), Some(expected_status), "{output:?}");
        assert!(!text(&output.stdout).contains("VIOLATED"), "{output:?}");
    }
}

#[test]
fn a_required_situation_that_no_seed_reaches_fails_the_command() {
    let command_line = "sim --whole-node --algorithm paxos --seeds 1 --nodes 1 --operations 10 --faults none \
                --require-situations";
    let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(
        stderr.contains("two initial members") && !stderr.contains("one initial member"),
        "{stderr}"
    );
}
