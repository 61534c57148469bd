//! Invalid measurements: missing values, runs without a completed operation, and reports with
//! nothing in common must not count as results.

use super::{TestDir, command_lines_containing, retry_until_costs_known, text, xtask};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{fs, process::Output};

fn run_cluster(args: &str, directory: &TestDir) -> Output {
    let args = format!(
        "cluster --algorithm raft --warmup 0 --durability memory --json {args} --out {}",
        directory.path_str()
    );
    xtask(&args.split_whitespace().collect::<Vec<_>>())
}

fn first_run(output: &Output) -> Value {
    let json: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    json["runs"][0].clone()
}

/// A disk in memory reports every batch as written.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn operations_in_memory_cost_no_sync() {
    let directory = TestDir::new();
    let output = retry_until_costs_known(|| {
        run_cluster("--clients 2 --keys 10 --duration 1500ms", &directory)
    });
    assert!(output.status.success(), "{}", text(&output.stderr));
    let costs = first_run(&output)["per_operation"].clone();
    assert!(costs["messages"].as_f64() > Some(0.0), "{costs}");
    assert_eq!(costs["syncs"], 0.0, "{costs}");
}

/// Every key exists with a value of the run's size, and the checker has its write.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn reads_find_their_keys() {
    let directory = TestDir::new();
    let args = "--read-ratio 100% --payload 4KiB --keys 300 --clients 8 --duration 1500ms";
    fs::create_dir_all(directory.path_str()).expect("the directory is ours");
    let history = format!("{}/history.edn", directory.path_str());
    let output = run_cluster(&format!("{args} --history {history}"), &directory);
    let stderr = text(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert!(stderr.contains("300 keys written"), "{stderr}");
    let run = first_run(&output);
    assert!(run["reads_us"].is_object() && run["writes_us"].is_null());
    assert_eq!(run["check"]["ok"], true, "{run}");
    let reasons = run["verdict"]["reasons"].to_string();
    assert!(!reasons.contains("empty reads"), "{reasons}");
    // `--history` implies `--check`, and exports every operation that was checked.
    let history = fs::read_to_string(history).expect("the history was exported");
    let invocation_count = history.matches(":type :invoke").count();
    assert_eq!(history.lines().count(), 2 * invocation_count);
    assert!(Some(invocation_count as u64) >= run["check"]["operations"].as_u64());
    assert_eq!(history.matches(":f :write").count(), 2 * 300);
}

/// No response can arrive in time. Regression test: only the JSON gave the reason for the failure.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn failed_run_is_named_on_stderr_with_json_output() {
    let directory = TestDir::new();
    let args = "--clients 1 --duration 300ms --timeout 50 --link delay=100ms";
    let output = run_cluster(args, &directory);
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("problem: raft: nothing was done"), "{stderr}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn persistent_rejection_aborts_the_run_with_the_reason() {
    let directory = TestDir::new();
    let output = run_cluster("--payload 2MiB --duration 1s", &directory);
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("values of 2097152 bytes are rejected"), "{stderr}");
    // The report must contain the run, so that `compare` sees the failure.
    let run = first_run(&output);
    assert_eq!(run["verdict"]["valid"], false, "{run}");
    assert!(run["throughput_ops"].is_null(), "{run}");
    let reasons = run["verdict"]["reasons"].to_string();
    assert!(reasons.contains("values of 2097152 bytes"), "{reasons}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn disk_fault_that_never_took_effect_invalidates_the_run() {
    let directory = TestDir::new();
    for fault in ["enospc", "eio"] {
        let command_line = format!(
            "cluster --algorithm raft --warmup 0 --duration 1500ms --clients 1 --keys 10 --json --out {} \
             --fault {fault}:2@1000000",
            directory.path_str()
        );
        let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
        let run = first_run(&output);
        assert_eq!(run["verdict"]["valid"], false, "{run}");
        let reasons = run["verdict"]["reasons"].to_string();
        assert!(reasons.contains("never injected: node 2"), "{reasons}");
    }
}

/// The clients only read, so only an election would make the node write. Regression test: the node
/// was killed, and the run was reported as having a torn write.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn torn_write_fault_on_an_idle_node_invalidates_the_run() {
    let directory = TestDir::new();
    let command_line = format!(
        "cluster --algorithm raft --warmup 0 --duration 2s --clients 1 --keys 10 --read-ratio 100% --json \
         --out {} --election-timeout 2s --fault torn:follower@1s",
        directory.path_str()
    );
    let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    let run = first_run(&output);
    assert_eq!(run["verdict"]["valid"], false, "{run}");
    let reasons = run["verdict"]["reasons"].to_string();
    assert!(reasons.contains("had nothing to write"), "{reasons}");
}

#[test]
fn a_page_stays_intact_when_its_disk_is_full() {
    let directory = TestDir::new();
    let sample = include_str!("../../../bench/testdata/report.json");
    fs::write(directory.path().join("report.json"), sample).expect("there is room");
    assert!(xtask(&["report", directory.path_str()]).status.success());
    let read_page = || fs::read(directory.path().join("report.html")).expect("it was written");
    let original_page = read_page();
    // No file may have more than a block, and a write that goes beyond fails as on a full disk.
    let size_limited_script = "trap '' XFSZ; ulimit -f 1; exec \"$0\" report \"$1\"";
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", size_limited_script, env!("CARGO_BIN_EXE_xtask"), directory.path_str()]);
    let output = shell.output().expect("there is a shell");
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("cannot write"), "{stderr}");
    assert!(read_page() == original_page, "the page has changed");
    let file_count = fs::read_dir(directory.path()).expect("it is ours").count();
    assert_eq!(file_count, 2, "half a file is left");
}

/// For example, `compare <(ssh ci cat report.json) after`.
#[test]
fn a_report_is_read_from_a_pipe_too() {
    let directory = TestDir::new();
    let sample = include_str!("../../../bench/testdata/report.json");
    fs::write(directory.path().join("report.json"), sample).expect("there is room");
    for command in ["report /dev/stdin", "compare /dev/stdin \"$1\""] {
        let pipe_script = format!("cat \"$1/report.json\" | \"$0\" {command}");
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &pipe_script, env!("CARGO_BIN_EXE_xtask"), directory.path_str()]);
        let output = shell.output().expect("there is a shell");
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(0), "{command}: {stderr}");
        assert!(text(&output.stdout).contains("raft"), "{command}: {stderr}");
        let is_report = command.starts_with("report");
        assert_eq!(stderr.contains("--into DIR"), is_report, "{stderr}");
    }
}

#[test]
fn reports_with_nothing_in_common_do_not_pass() {
    let directory = TestDir::new();
    let sample = include_str!("../../../bench/testdata/report.json");
    let mut report: Value = serde_json::from_str(sample).expect("it is JSON");
    let mut write_report = |name: &str, payload: u32| {
        for run in report["runs"].as_array_mut().expect("a list") {
            run["payload"] = payload.into();
        }
        let path = directory.path().join(name);
        fs::create_dir_all(&path).expect("the test directory is writable");
        // PowerShell writes a redirected file as UTF-16 with a byte-order mark and carriage
        // returns.
        let text = format!("\u{feff}{report:#}").replace('\n', "\r\n");
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(path.join("report.json"), bytes).expect("there is room");
        path.to_str().expect("the path is text").to_owned()
    };
    let (first_report, second_report) = (write_report("a", 64), write_report("b", 128));
    for extra_args in [&[][..], &["--fail-above", "5"]] {
        let output = xtask(
            &[&["compare", first_report.as_str(), second_report.as_str()], extra_args].concat(),
        );
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains("nothing was compared"), "{stderr}");
        assert!(stderr.contains("64 B") && stderr.contains("128 B"), "{stderr}");
        assert!(stderr.contains("report A B --into DIR"), "{stderr}");
        assert!(output.stdout.starts_with(b"not compared: "), "no empty table");
    }
}

#[test]
fn reports_are_merged_into_a_new_report() {
    let directory = TestDir::new();
    let sample = include_str!("../../../bench/testdata/report.json");
    let path = |name: &str| format!("{}/{name}", directory.path_str());
    let write_report = |name: &str, text: &str| {
        fs::create_dir_all(path(name)).expect("the test directory is writable");
        fs::write(path(name) + "/report.json", text).expect("there is room");
    };
    write_report("a", sample);
    write_report("b", &sample.replace("\"payload\": 256", "\"payload\": 64"));
    write_report("other", &sample.replace("\"cores\": 2", "\"cores\": 8"));
    let paths = ["a", "b", "other", "all"].map(path);
    let [first_report, second_report, other_machine_report, merged_dir] =
        paths.each_ref().map(String::as_str);
    for (args, reason) in [
        (&["report", first_report, second_report][..], "--into"),
        (&["report", first_report, second_report, "--into", second_report][..], "would replace"),
        (
            &["report", first_report, other_machine_report, "--into", merged_dir][..],
            "cores 2 and 8",
        ),
    ] {
        let output = xtask(args);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains(reason), "{stderr}");
    }
    let merged_payloads = |extra_args: &[&str]| -> Vec<Value> {
        let output = xtask(
            &[&["report", first_report, second_report, "--into", merged_dir][..], extra_args]
                .concat(),
        );
        assert!(output.status.success(), "{}", text(&output.stderr));
        let merged_report = fs::read(path("all/report.json")).expect("it was written");
        let merged_report: Value = serde_json::from_slice(&merged_report).expect("it is JSON");
        let runs = merged_report["runs"].as_array().expect("a list");
        runs.iter().map(|run| run["payload"].clone()).collect()
    };
    assert_eq!(merged_payloads(&[]), [256, 256, 64, 64]);
    assert_eq!(merged_payloads(&["--mixed", other_machine_report]).len(), 6);
}

/// Without etcd, the report would contain only our own nodes.
#[test]
fn peers_report_is_rejected_without_etcd() {
    let directory = TestDir::new();
    let report_dir = directory.path().join("report");
    let mut peers_command = std::process::Command::new(env!("CARGO_BIN_EXE_xtask"));
    // No program is found in this directory.
    peers_command.args(["peers", "--out"]).arg(&report_dir).env("PATH", directory.path());
    let output = peers_command.output().expect("it can be run");
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("install `protoc` and `etcd`"), "{stderr}");
    assert!(!report_dir.exists());
}

/// A script that discards part of the output must still learn whether the comparison failed.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_comparison_keeps_its_exit_status_when_its_output_is_not_read() {
    let directory = TestDir::new();
    let sample = include_str!("../../../bench/testdata/report.json");
    fs::write(directory.path().join("report.json"), sample).expect("there is room");
    // A baseline with a row that the sample lacks fails the comparison.
    let mut report: Value = serde_json::from_str(sample).expect("it is JSON");
    let mut extra_run = report["runs"][0].clone();
    extra_run["algorithm"] = "multipaxos".into();
    report["runs"].as_array_mut().expect("a list").push(extra_run);
    let path = directory.path_str();
    let (baseline_path, missing_path) =
        (format!("{path}/baseline.json"), format!("{path}/missing"));
    fs::write(&baseline_path, report.to_string()).expect("there is room");
    for (args, expected_status) in [
        (&["compare", path, path][..], 0),
        (&["compare", baseline_path.as_str(), path, "--fail-above", "5"][..], 1),
        (&["compare", path, missing_path.as_str()][..], 2),
        (&["report", path][..], 0),
        (&["report", "--table"][..], 0),
        (&["sim", "--algorithm", "paxos", "--seeds", "3"][..], 0),
    ] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_xtask"));
        let command = command.args(args);
        let stderr_writer = writer.try_clone().expect("a free number");
        let output = command.stdout(writer).output().expect("it can be run");
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(expected_status), "{args:?}: {stderr}");
        assert!(!stderr.contains("panicked"), "{args:?}: {stderr}");
        // Simulate `2>&1 | head`.
        let status = command.stderr(stderr_writer).status().expect("it can be run");
        assert_eq!(status.code(), Some(expected_status), "{args:?}");
    }
}

#[test]
fn settings_that_differ_between_two_reports_are_named() {
    let directory = TestDir::new();
    let sample = include_str!("../../../bench/testdata/report.json");
    let mut report: Value = serde_json::from_str(sample).expect("it is JSON");
    let write_report = |name: &str, report: &Value| {
        let path = directory.path().join(name);
        fs::create_dir_all(&path).expect("the test directory is writable");
        fs::write(path.join("report.json"), report.to_string()).expect("there is room");
        path.to_str().expect("the path is text").to_owned()
    };
    let command = report["command"].as_str().expect("a text").to_owned();
    let original_report = write_report("a", &report);
    let rerun_command = format!("{command} --out elsewhere");
    report["command"] = rerun_command.into();
    let rerun_report = write_report("b", &report);
    report["command"] = format!("{command} --commit-delay 2ms").into();
    report["environment"]["kernel"] = "7.0".into();
    let changed_report = write_report("c", &report);
    let compare_with = |other: &str| {
        let output = xtask(&["compare", &original_report, other]);
        text(&output.stderr).to_owned()
    };
    assert_eq!(compare_with(&rerun_report), "");
    let message = compare_with(&changed_report);
    assert!(message.contains("the commands differ in --commit-delay:"), "{message}");
    assert!(message.contains("environments differ: kernel "), "{message}");
    assert!(!message.contains("unknown"), "{message}");
    report["environment"]["cpu"] = "unknown".into();
    let unknown_cpu_report = write_report("d", &report);
    let output = xtask(&["compare", &unknown_cpu_report, &unknown_cpu_report]);
    let stderr = text(&output.stderr);
    assert!(stderr.ends_with("perhaps different: processor\n"), "{stderr}");
}

/// The source tree may be at another commit when a measurement ends, and a copy of the program may be older than the tree.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_report_names_the_commit_that_was_measured_or_none() {
    use std::{
        os::unix::fs::PermissionsExt as _,
        path::Path,
        process::{Command, Stdio},
    };
    let directory = TestDir::new();
    let [tools_dir, commit_file, program_copy] =
        ["tools", "commit", "copy"].map(|name| directory.path().join(name));
    fs::create_dir(&tools_dir).expect("the test directory is writable");
    // In a tree without changes `git status` prints nothing.
    let git_script = format!("#!/bin/sh\n[ $1 = status ] || cat {}\n", commit_file.display());
    let rustc_script = "#!/bin/sh\necho rustc 0.0.0\n";
    for (name, script) in [("git", &git_script[..]), ("rustc", rustc_script)] {
        let tool = tools_dir.join(name);
        fs::write(&tool, script).expect("the test directory is writable");
        fs::set_permissions(&tool, fs::Permissions::from_mode(0o700)).expect("it is ours");
    }
    let search_path = std::env::var("PATH").expect("there are programs");
    let search_path = format!("{}:{search_path}", tools_dir.display());
    let command_line =
        "cluster --algorithm raft --duration 1 --warmup 0 --clients 2 --durability memory";
    let command = |program: &Path, report_name: &str| {
        let mut command = Command::new(program);
        command.args(command_line.split_whitespace()).arg("--out");
        command.arg(directory.path().join(report_name)).env("PATH", &search_path);
        command.env("CARGO_TARGET_DIR", directory.path().join("target"));
        command.stdout(Stdio::null()).stderr(Stdio::null());
        command
    };
    let environment = |report_name: &str| {
        let report = fs::read(directory.path().join(report_name).join("report.json"))
            .expect("it was written");
        let report: Value = serde_json::from_slice(&report).expect("it is JSON");
        report["environment"].clone()
    };

    fs::write(&commit_file, "measured").expect("the test directory is writable");
    let program = Path::new(env!("CARGO_BIN_EXE_xtask"));
    let mut child = command(program, "new")
        .env("CARGO_MANIFEST_DIR", env!("CARGO_MANIFEST_DIR"))
        .spawn()
        .expect("it can be run");
    let cluster_dir = format!("target/cluster/raft-{}-0", child.id());
    super::block_until("nodes start", || directory.path().join(&cluster_dir).exists());
    fs::write(&commit_file, "later").expect("the test directory is writable");
    assert!(child.wait().expect("it exits").success());
    let recorded_environment = environment("new");
    assert_eq!(recorded_environment["git"], "measured", "{recorded_environment}");
    assert_ne!(recorded_environment["rustc"], "rustc 0.0.0", "{recorded_environment}");

    // Avoid `fs::copy`: a process that another test starts meanwhile would keep the file open for
    // writing.
    let copy_status = Command::new("cp").arg(program).arg(&program_copy).status();
    assert!(copy_status.expect("there is cp").success());
    let mut copy_command = command(&program_copy, "old");
    let status = copy_command.env_remove("CARGO_MANIFEST_DIR").status();
    assert!(status.expect("it can be run").success());
    assert_eq!(environment("old")["git"], "unknown");
}

/// The user repeats the `--out` of an earlier measurement by mistake.
#[test]
fn overwriting_a_report_is_announced_before_the_run() {
    let directory = TestDir::new();
    let sample = include_str!("../../../bench/testdata/report.json");
    let report_path = directory.path().join("report.json");
    fs::write(&report_path, sample).expect("there is room");
    // No host is reached, so nothing is measured.
    let output = run_cluster("--hosts 127.0.0.1,127.0.0.1 --ssh false", &directory);
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    let (warning_offset, run_start_offset) =
        (stderr.find("is replaced when"), stderr.find("\nseed "));
    assert!(warning_offset.is_some() && warning_offset < run_start_offset, "{stderr}");
    let contents = fs::read_to_string(&report_path).expect("it is there");
    assert_eq!(contents, sample);
}

/// The first signal may come while the command makes certificates, before it waits for anything.
#[test]
fn an_early_interruption_leaves_no_directory() {
    let directory = TestDir::new();
    let report_dir = directory.path().join("report");
    let mut child = std::process::Command::new(env!("CARGO_BIN_EXE_xtask"))
        .args(["cluster", "--algorithm", "raft", "--duration", "600"])
        .arg("--out")
        .arg(&report_dir)
        .env("CARGO_TARGET_DIR", directory.path_str())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .expect("it can be run");
    let cluster_dir = directory.path().join("cluster");
    let cluster_dir = cluster_dir.join(format!("raft-{}-0", child.id()));
    super::block_until("its directory is there", || cluster_dir.exists());
    kill_process(Pid::from_child(&child), Signal::INT).expect("it runs");
    let status = child.wait().expect("it exits");
    assert_eq!(status.code(), Some(130), "{status}");
    assert!(!cluster_dir.exists(), "the directory with keys is left");
    assert!(!report_dir.exists(), "an empty report directory is left");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn interrupted_measurement_keeps_completed_runs() {
    let directory = TestDir::new();
    let [report_path, unfinished_path] =
        ["report.json", "unfinished.json"].map(|name| directory.path().join(name));
    fs::write(&report_path, "an earlier one").expect("there is room");
    let short_run_flags = "--clients 2 --keys 10 --duration 1500ms";
    let command_line = "cluster --algorithm raft --warmup 0 --durability memory --repeat 100 --out";
    let child = std::process::Command::new(env!("CARGO_BIN_EXE_xtask"))
        .args(
            command_line.split(' ').chain([directory.path_str()]).chain(short_run_flags.split(' ')),
        )
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .expect("it can be run");
    super::block_until("a run has ended", || unfinished_path.exists());
    kill_process(Pid::from_child(&child), Signal::INT).expect("it runs");
    let output = child.wait_with_output().expect("it exits");
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(130), "{stderr}");
    let earlier_report = fs::read_to_string(&report_path).expect("it is there");
    assert_eq!(earlier_report, "an earlier one");

    let (_, advice) = stderr.split_once("kept: cargo xtask ").expect(stderr);
    let advised_output = xtask(&advice.split_whitespace().collect::<Vec<_>>());
    assert!(advised_output.status.success(), "{}", text(&advised_output.stderr));
    assert!(text(&advised_output.stdout).contains("│ raft "));

    assert!(run_cluster(short_run_flags, &directory).status.success());
    assert!(!unfinished_path.exists(), "it is not of this report");
    assert!(!directory.path().join("unfinished.html").exists());
}

/// Regression test: only two of three nodes served, and their figures were reported as those of
/// three nodes.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn nodes_that_cannot_reach_each_other_are_named_and_not_measured() {
    let directory = TestDir::new();
    let [hosts_file, remote_dir] = ["hosts", "far"].map(|name| directory.path().join(name));
    // Node 3 is partitioned from the others. They may query it before it knows them, and get the
    // response only once it does.
    let script = r#"case "$2" in *node-3.pid*)
    file=$(echo "$2" | grep -o '[^ ]*node-3\.toml')
    printf '\n[link]\nseed = 1\ncommands = ["isolate", "delay clients 100ms"]\n' >> "$file" ;;
esac
exec sh -c "$2""#;
    let ssh = directory.fake_ssh(script);
    let hosts_line =
        format!("127.0.0.1 folder={} program={}\n", remote_dir.display(), directory.link_program());
    fs::write(&hosts_file, hosts_line).expect("the test directory is writable");
    let args = format!(
        "--clients 1 --keys 10 --duration 300ms --hosts {} --ssh {}",
        hosts_file.display(),
        ssh.display()
    );
    let output = run_cluster(&args, &directory);
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stderr));
    let run = first_run(&output);
    assert_eq!(run["verdict"]["valid"], false, "{run}");
    let reasons = run["verdict"]["reasons"].to_string();
    let expected_reason = "node 3 at 127.0.0.1 is not connected to node 1 at 127.0.0.1 and node 2";
    assert!(reasons.contains(expected_reason), "{reasons}");
}

/// Figures from a memory file system would be mistaken for those of a disk.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn nodes_that_keep_their_logs_in_memory_on_another_host_are_reported() {
    let directory = TestDir::new();
    let (ssh, hosts_file) =
        (directory.fake_ssh("exec sh -c \"$2\""), directory.path().join("hosts"));
    let mounts = fs::read_to_string("/proc/self/mounts").expect("this is Linux");
    let is_memory = mounts.contains(" /dev/shm tmpfs ");
    let hosts_line = format!("127.0.0.1 folder=/dev/shm program={}", directory.link_program());
    fs::write(&hosts_file, hosts_line).expect("the test directory is writable");
    let command_line = format!(
        "cluster --algorithm raft --warmup 0 --duration 1500ms --clients 1 --json --hosts {} --ssh {} --out {}",
        hosts_file.display(),
        ssh.display(),
        directory.path_str()
    );
    let output = xtask(&command_line.split_whitespace().collect::<Vec<_>>());
    assert!(output.status.success(), "{}", text(&output.stderr));
    let reasons = first_run(&output)["verdict"]["reasons"].to_string();
    let warning = "memory: /dev/shm on host 127.0.0.1 is on an in-memory file system";
    assert_eq!(reasons.contains(warning), is_memory, "{reasons}");
}

/// A file that several nodes share is not rewritten while one of them reads it.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn many_nodes_start_on_one_host_and_exit_after_an_interrupt() {
    let directory = TestDir::new();
    let ssh = directory.fake_ssh("exec sh -c \"$2\"");
    let (hosts_file, remote_dir) = (directory.path().join("hosts"), directory.path().join("far"));
    let hosts_line = format!(
        "\u{feff}# mine\r\n127.0.0.1\u{a0}folder=“{}” program={}  \r\n",
        remote_dir.display(),
        directory.link_program()
    );
    fs::write(&hosts_file, hosts_line).expect("the test directory is writable");
    let command_line = format!(
        "--nodes 7 --clients 1 --duration 600 --hosts {} --ssh {}",
        hosts_file.display(),
        ssh.display()
    );
    let command_line = format!(
        "cluster --algorithm raft --warmup 0 --durability memory {command_line} --out {}",
        directory.path_str()
    );
    let mut child = std::process::Command::new(env!("CARGO_BIN_EXE_xtask"))
        .args(command_line.split_whitespace())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .expect("it can be run");
    let have_all_started = || {
        let base_dirs = fs::read_dir(&remote_dir).into_iter().flatten().flatten();
        let cluster_dirs =
            base_dirs.flat_map(|base| fs::read_dir(base.path()).into_iter().flatten());
        let files = cluster_dirs
            .flatten()
            .flat_map(|entry| fs::read_dir(entry.path()).into_iter().flatten());
        let pid_files =
            files.flatten().filter(|file| file.path().extension().is_some_and(|e| e == "pid"));
        pid_files.count() == 7
    };
    super::block_until("seven nodes start", have_all_started);
    let node_pattern = format!("node --config {}", remote_dir.display());
    let node_count = || command_lines_containing(&node_pattern).len();
    super::block_until("seven nodes run", || node_count() >= 7);
    kill_process(Pid::from_child(&child), Signal::INT).expect("it runs");
    assert_eq!(child.wait().expect("it exits").code(), Some(130));
    let leftovers: Vec<_> = fs::read_dir(&remote_dir).expect("it was made").collect();
    assert!(leftovers.is_empty(), "{leftovers:?}");
    super::block_until("the nodes exit", || node_count() == 0);
}
