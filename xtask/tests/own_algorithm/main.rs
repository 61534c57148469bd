//! An algorithm from another crate (docs/own-algorithm.md): every command works for it, including
//! real nodes. If its first argument is a command, this program executes it. Otherwise it runs the
//! tests, which start it as a command.
#![allow(missing_docs)]

mod primary_backup;

use bench::{
    algorithms::{Registry, Visitor},
    harness::LogLoad,
};
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use primary_backup::{DIVERGES, FORGET_LOG_ON_START, PrimaryBackup};
use std::{
    env, fs,
    process::{Command, ExitCode},
    sync::atomic::Ordering::Relaxed,
};

/// The algorithms that the commands know here. `Shipped` could be added; the tests need only one for
/// comparison.
struct TestRegistry;

impl Registry for TestRegistry {
    fn each(visitor: &mut impl Visitor) {
        visitor.visit::<PrimaryBackup, LogLoad>();
        visitor.visit::<raft::Raft, LogLoad>();
    }
}

const COMMANDS: [&str; 5] = ["cluster", "study", "node", "sim", "report"];
/// Plants a bug into the nodes of a command.
const FORGET_LOG_VARIABLE: &str = "PRIMARY_BACKUP_FORGETS";
const DIVERGE_VARIABLE: &str = "PRIMARY_BACKUP_DIVERGES";

fn main() -> ExitCode {
    if env::args().nth(1).is_some_and(|arg| COMMANDS.contains(&arg.as_str())) {
        FORGET_LOG_ON_START.store(env::var_os(FORGET_LOG_VARIABLE).is_some(), Relaxed);
        DIVERGES.store(env::var_os(DIVERGE_VARIABLE).is_some(), Relaxed);
        return xtask::run::<TestRegistry>();
    }
    let arguments = Arguments::from_args();
    let runs_long_tests = arguments.ignored || arguments.include_ignored;
    // The harness can give a reason only for a test that it has started.
    let long_test = |name, test: fn() -> Result<(), Failed>| {
        let run = move || {
            if !runs_long_tests {
                return Ok(Completion::ignored_with("long tier: too slow without optimization"));
            }
            test().map(|()| Completion::Completed)
        };
        Trial::ignorable_test(name, run).with_ignored_flag(runs_long_tests)
    };
    let tests = [
        long_test("a_study_includes_it", study_includes_the_algorithm),
        Trial::test("cost_sheet_includes_the_algorithm", cost_sheet_includes_the_algorithm),
        long_test("simulator_checks_the_invariants", simulator_checks_the_invariants),
        long_test(
            "algorithm_runs_on_real_nodes_and_is_reported",
            algorithm_runs_on_real_nodes_and_is_reported,
        ),
        long_test(
            "acknowledged_writes_that_are_lost_fail_the_check",
            acknowledged_writes_that_are_lost_fail_the_check,
        ),
        Trial::test("simulator_checks_the_contract", simulator_checks_the_contract),
        Trial::test("its_name_is_listed", unknown_algorithm_error_lists_the_registry),
    ];
    libtest_mimic::run(&arguments, tests.into()).exit_code()
}

/// Standard output of a command that succeeds, or standard error of one that fails.
fn run_command(command_line: &str) -> Result<String, String> {
    let program = env::current_exe().map_err(|error| error.to_string())?;
    let output = Command::new(program)
        .args(command_line.split_whitespace())
        .env_remove("RUST_LOG")
        .output()
        .map_err(|error| error.to_string())?;
    let decode_lossy = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    match output.status.success() {
        true => Ok(decode_lossy(output.stdout)),
        false => Err(decode_lossy(output.stderr)),
    }
}

/// Append, acknowledge, commit: two delays and three messages per backup; the backups' disks write
/// after the primary's.
fn cost_sheet_includes_the_algorithm() -> Result<(), Failed> {
    let sheet = run_command("report --table")?;
    let row = sheet.lines().find(|line| line.contains("primarybackup"));
    let cells: Vec<_> = row.ok_or("no row")?.split('|').map(str::trim).collect();
    assert_eq!((cells[2], cells[3]), ("2", "6 / 12 / 18"));
    assert_eq!((cells[5], cells[6]), ("3 / 5 / 7", "2"));
    Ok(())
}

fn simulator_checks_the_invariants() -> Result<(), Failed> {
    let stdout = run_command("sim --algorithm primarybackup --seeds 30 --json")?;
    let json: serde_json::Value = serde_json::from_str(&stdout)?;
    let run = &json["runs"][0];
    assert_eq!(run["violations"], serde_json::json!([]));
    assert!(run["checks"]["one_sequence"].as_u64() > Some(1_000));
    assert!(run["checks"]["linearizability"].as_u64() > Some(0), "{run}");
    Ok(())
}

fn simulator_checks_the_contract() -> Result<(), Failed> {
    let output = Command::new(env::current_exe()?)
        .args(["sim", "--algorithm", "primarybackup", "--seeds", "3"])
        .env(DIVERGE_VARIABLE, "1")
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("violated: contract_agreement"), "{stderr}");
    Ok(())
}

fn algorithm_runs_on_real_nodes_and_is_reported() -> Result<(), Failed> {
    let temp_dir = tempfile::tempdir()?;
    let directory = temp_dir.path().join("report");
    let command_line = format!(
        "cluster --duration 1 --warmup 0.2 --clients 4 --check --seed 7 --json --out {}",
        directory.display()
    );
    let stdout = run_command(&command_line)?;
    let json: serde_json::Value = serde_json::from_str(&stdout)?;
    let runs = json["runs"].as_array().ok_or("no runs")?;
    for (run, name) in runs.iter().zip(["primarybackup", "raft"]) {
        assert_eq!(run["algorithm"], name);
        assert!(run["operations"].as_u64() > Some(0), "{run}");
        assert_eq!(run["check"]["ok"], true);
    }
    let page = fs::read_to_string(directory.join("report.html"))?;
    assert!(page.contains("primarybackup"));
    Ok(())
}

/// The clients only write, so only the final read can detect the loss.
fn acknowledged_writes_that_are_lost_fail_the_check() -> Result<(), Failed> {
    let temp_dir = tempfile::tempdir()?;
    let directory = temp_dir.path().join("report");
    let command_line = "cluster --algorithm primarybackup --duration 1500ms --warmup 0 --clients 2 --keys 20 \
                --fault kill:leader@1s+100ms --out";
    let output = Command::new(env::current_exe()?)
        .args(command_line.split_whitespace())
        .arg(&directory)
        .env_remove("RUST_LOG")
        .env(FORGET_LOG_VARIABLE, "1")
        .output()?;
    let report = fs::read_to_string(directory.join("report.json"))?;
    let json: serde_json::Value = serde_json::from_str(&report)?;
    let check = &json["runs"][0]["check"];
    assert_eq!(output.status.code(), Some(1), "{check}");
    assert_eq!(check["ok"], false, "{check}");
    let detail = check["detail"].as_str().unwrap_or_default();
    assert!(detail.starts_with("key "), "{check}");
    Ok(())
}

fn study_includes_the_algorithm() -> Result<(), Failed> {
    let temp_dir = tempfile::tempdir()?;
    let out_dir = temp_dir.path().display();
    let stdout = run_command(&format!(
        "study latency --duration 1 --repeat 1 --timeout 20s --json --out {out_dir}"
    ))?;
    let json: serde_json::Value = serde_json::from_str(&stdout)?;
    let answer = json["answers"]["latency"].as_str().ok_or("no answer")?;
    assert!(answer.contains("primarybackup") && answer.contains("raft"), "{answer}");
    Ok(())
}

fn unknown_algorithm_error_lists_the_registry() -> Result<(), Failed> {
    let error = run_command("sim --algorithm paxos").expect_err("it is not known here");
    assert!(error.contains("primarybackup, raft, all"), "{error}");
    Ok(())
}
