//! Variants, regions, sweeps, contention and `study`, on real nodes.

use super::{TestDir, text, xtask};
use serde_json::{Value, json};
use std::fs;

/// The JSON output of a command that succeeds.
fn json_output(command_line: &str) -> Value {
    let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    assert!(output.status.success(), "{}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("it is JSON")
}

/// The runs of a short `cluster` command. Its timeout is long, for a busy machine.
fn cluster_runs(flags: &str, directory: &TestDir) -> Vec<Value> {
    let report = json_output(&format!(
        "cluster {flags} --durability memory --warmup 0 --timeout 20s --json --out {}",
        directory.path_str()
    ));
    report["runs"].as_array().expect("a list").clone()
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn clients_in_regions_pay_the_delay_to_the_node_that_they_call() {
    let directory = TestDir::new();
    let file = directory.path().join("regions.csv");
    let matrix = "\u{feff}RTT;;\r\n;<b>near;=far;third\r\n<b>near;0;20,5;10\r\n=far;;0;20\r\n";
    fs::write(&file, matrix).expect("the test directory is writable");
    let flags = format!(
        "--algorithm raft:reads=follower --regions {} --clients 6 --keys 20 --read-ratio 0.5 \
         --duration 700ms --check",
        file.display()
    );
    let run = &cluster_runs(&flags, &directory)[0];
    assert_eq!(run["check"]["ok"], true, "{run}");
    assert_eq!(run["algorithm"], "raft");
    assert_eq!(run["options"], json!({"reads": "follower"}));
    assert_eq!(run["regions"], json!(["<b>near", "=far", "third"]));
    assert_eq!(run["sites"][1]["name"], "=far");
    // Emulated delays are a lower bound on any machine, wherever the leader is: a quorum is at
    // least 20 ms from this site.
    let min_latency_us = run["sites"][1]["latency_us"]["min"].as_u64();
    assert!(min_latency_us >= Some(20_000), "{run}");
    let page = fs::read_to_string(directory.path().join("report.html")).expect("it was written");
    assert!(page.contains("&lt;b&gt;near") && !page.contains("<b>near"));
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn paxos_loses_ballots_only_with_several_proposers() {
    let directory = TestDir::new();
    let flags = "--algorithm paxos:backoff=none --proposers 1,3 --clients 3 --keys 1 \
                 --link delay=1ms --duration 1 --check";
    let runs = cluster_runs(flags, &directory);
    let retries = |run: &Value| run["per_operation"]["retries"].as_f64();
    for run in &runs[..2] {
        assert_eq!(run["swept"], json!(["proposers"]));
        assert_eq!(run["check"]["ok"], true, "{run}");
    }
    // Costs are unknown if the machine stalled a node just as it was asked for its counters.
    assert!(retries(&runs[0]).is_none_or(|retries| retries == 0.0));
    assert!(retries(&runs[1]).is_none_or(|retries| retries > 0.0));
    assert_eq!(runs[1]["sites"].as_array().map(Vec::len), Some(3));
    assert!(runs[1]["longest_stall_ms"].as_f64() >= Some(1.0));
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn load_comes_from_the_machines_of_the_sites() {
    let directory = TestDir::new();
    // Both machines print a banner, and machine `b` runs every command on a pseudo-terminal.
    let ssh = directory.fake_ssh(
        r#"echo "$1 $2" >> ${0%/*}/commands
printf 'Welcome\nLast login: never'
[ "$1 $(uname)" = "b Linux" ] && SHELL=/bin/sh exec script -qec "$2" /dev/null
exec sh -c "$2""#,
    );
    let (remote_dir, hosts_file) = (directory.path().join("far"), directory.path().join("hosts"));
    let host_options =
        format!("folder={} program={}", remote_dir.display(), directory.link_program());
    let hosts_text = format!("127.0.0.1 ssh=a {host_options}\n127.0.0.1 ssh=b {host_options}\n");
    fs::write(&hosts_file, hosts_text).expect("the test directory is writable");
    let flags = format!(
        "--algorithm raft --clients 4 --clients-at 1,2 --duration 500ms --hosts {} --ssh {}",
        hosts_file.display(),
        ssh.display()
    );
    let run = &cluster_runs(&flags, &directory)[0];
    assert_eq!(run["verdict"]["valid"], true, "{run}");
    for site in [0, 1] {
        assert!(run["sites"][site]["writes_us"].is_object(), "{run}");
    }
    let commands = fs::read_to_string(directory.path().join("commands")).expect("ssh was used");
    let generator_commands = commands.lines().filter(|line| line.contains(" load "));
    let machines: Vec<_> = generator_commands.map(|line| &line[..1]).collect();
    assert!(machines.len() == 2 && machines[0] != machines[1], "{commands}");
    assert_eq!(fs::read_dir(&remote_dir).expect("it was made").count(), 0);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn machines_for_clients_share_one_load() {
    let directory = TestDir::new();
    let ssh = directory.fake_ssh("echo \"$1 $2\" >> ${0%/*}/commands\nexec sh -c \"$2\"");
    let hosts_file = directory.path().join("hosts");
    let options =
        format!("folder={}/far program={}", directory.path_str(), directory.link_program());
    let machines = ["a@127.0.0.1", "clients=b@127.0.0.1", "clients=c@127.0.0.1"];
    fs::write(&hosts_file, machines.map(|machine| format!("{machine} {options}\n")).concat())
        .expect("the test directory is writable");
    let load = "--algorithm raft --clients 5 --rate 100 --duration 1 --seed 7 --no-baselines";
    let hosts = format!("--hosts {} --ssh {}", hosts_file.display(), ssh.display());
    let shared = &cluster_runs(&format!("{load} {hosts}"), &directory)[0];
    // The seed decides the schedule, whichever machine sends it.
    assert_eq!(shared["operations"], cluster_runs(load, &directory)[0]["operations"]);
    assert_eq!(shared["hosts"]["machines"].as_array().map(Vec::len), Some(3), "{shared}");
    for round_trip in ["node_round_trip_us", "client_round_trip_us"] {
        assert!(shared["hosts"][round_trip].is_u64(), "{shared}");
    }
    let commands = fs::read_to_string(directory.path().join("commands")).expect("ssh was used");
    let users_of = |word: &str| {
        let lines = commands.lines().filter(|line| line.contains(word));
        let mut users: Vec<_> = lines.map(|line| &line[..1]).collect();
        users.sort_unstable();
        users.concat()
    };
    assert_eq!([users_of(" node --config "), users_of(" load ")], ["aaa", "bc"]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_simulator_runs_variants_as_rows() {
    let variant_list = "raft:reads=lease,threephase:mode=quorum";
    let runs = &json_output(&format!("sim --algorithm {variant_list} --seeds 2 --json"))["runs"];
    assert_eq!(runs[0]["options"], json!({"reads": "lease"}));
    // The quorum mode has no assumptions that a second run could break.
    assert_eq!(runs.as_array().map(Vec::len), Some(2));
    assert_eq!(runs[1]["algorithm"], "threephase");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_study_writes_one_page_and_its_json() {
    let directory = TestDir::new();
    let command_line =
        format!("study latency --duration 300ms --repeat 1 --json --out {}", directory.path_str());
    let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    let study: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    let runs = study["studies"][0]["report"]["runs"].as_array().expect("a list");
    assert_eq!(runs.len(), 8);
    // A busy machine may complete nothing in so short a run, which is a failure.
    let all_measured = runs.iter().all(|run| run["operations"].as_u64() > Some(0));
    assert_eq!(output.status.success(), all_measured, "{}", text(&output.stderr));
    assert!(study["conclusions"][0].is_string(), "{study}");
    for file in ["study.html", "study.json", "latency/report.json"] {
        assert!(directory.path().join(file).is_file(), "{file}");
    }
}

/// Asserts that the last fault readmitted node 1, and that the history was checked.
fn assert_readmitted(flags: &str) {
    let directory = TestDir::new();
    let run_cluster = |seconds: u32| {
        let command_line = format!(
            "cluster {flags} --clients 2 --keys 50 --read-ratio 0.5 --warmup 0 --duration {seconds} \
             --json --out {}",
            directory.path_str()
        );
        xtask(&command_line.split_whitespace().collect::<Vec<_>>())
    };
    // Each fault waits for the previous fault. On a busy machine a short run ends before the last
    // fault.
    let mut output = run_cluster(2);
    for seconds in [10, 40] {
        let stderr = text(&output.stderr);
        if ["never injected", "nothing was done"].iter().any(|phrase| stderr.contains(phrase)) {
            output = run_cluster(seconds);
        }
    }
    assert!(output.status.success(), "{}", text(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    let run = &report["runs"][0];
    assert_eq!(run["check"]["ok"], true, "{run}");
    let readmit_fault = run["faults"].as_array().and_then(|faults| faults.last());
    let detail = readmit_fault.and_then(|fault| fault["detail"].as_str());
    assert!(detail.is_some_and(|detail_text| detail_text.contains("node 1 votes again")), "{run}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_only_initial_member_is_readmitted() {
    let flags = "--algorithm raft --nodes 1 --fault add:2@0s --fault add:3@100ms \
                 --fault wipe:1@200ms --fault readmit:1@300ms";
    assert_readmitted(flags);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn node_with_shards_is_readmitted() {
    let flags = "--algorithm twophase --shards 2 --fault wipe:1@100ms \
                 --fault readmit:1@200ms";
    assert_readmitted(flags);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn transactions_conflict_only_on_the_shared_key() {
    let directory = TestDir::new();
    let flags = "--algorithm twophase --conflicts 0,100 --clients 8 --link delay=1ms \
                 --duration 500ms --no-baselines";
    let runs = cluster_runs(flags, &directory);
    assert_eq!(runs[0]["swept"], json!(["conflicts"]));
    assert_eq!([&runs[0]["load"]["conflicts"], &runs[1]["load"]["conflicts"]], [0.0, 1.0]);
    let retries = |run: &Value| run["per_operation"]["retries"].as_f64();
    assert!(retries(&runs[0]) < retries(&runs[1]), "{runs:?}");
    let page = fs::read_to_string(directory.path().join("report.html")).expect("it was written");
    assert!(page.contains("by conflicts"));
}
