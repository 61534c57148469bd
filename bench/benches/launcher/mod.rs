//! Starts the programs that contain the benchmarks.
//!
//! Fat LTO optimises Criterion, tokio and the protocols again for every program that links them.
//! The benchmarks are therefore in two programs of similar size, which build in parallel, and each
//! target of `cargo bench` only starts its groups there. A launcher must use no crate but `std`.

#![allow(dead_code, reason = "each launcher uses a part")]

pub(crate) mod session;

use std::{
    env,
    path::Path,
    process::{self, Command},
    time::SystemTime,
};

/// The program with the benchmarks that use no socket and no file.
pub(crate) const IN_MEMORY: &str = env!("CARGO_BIN_EXE_bench-in-memory");
/// The program with the other benchmarks.
pub(crate) const WITH_IO: &str = env!("CARGO_BIN_EXE_bench-with-io");

/// Runs a group of benchmarks with this process's arguments. Exits if it fails.
pub(crate) fn run(program: &str, group: &str) {
    run_or_exit(&mut command(program, group));
}

/// Runs groups of benchmarks, then prints their results side by side.
pub(crate) fn compare(groups: &[(&str, &str)]) {
    let started_at = SystemTime::now();
    session::join();
    for (program, group) in groups {
        run(program, group);
    }
    print_tables(started_at);
}

/// Prints the results that Criterion has saved since a given time.
pub(crate) fn print_tables(since: SystemTime) {
    if session::is_measuring() {
        let since = since.duration_since(SystemTime::UNIX_EPOCH);
        let since_unix_nanos = since.unwrap_or_default().as_nanos();
        run_or_exit(command(IN_MEMORY, "tables").env("BENCH_SINCE", since_unix_nanos.to_string()));
    }
}

fn command(program: &str, group: &str) -> Command {
    let mut command = Command::new(program);
    command
        .args(env::args_os().skip(1))
        .env("BENCH_GROUP", group)
        .env("BENCH_TMPDIR", env!("CARGO_TARGET_TMPDIR"));
    // Criterion would ask `cargo metadata`, which does not know about `--target-dir`.
    if env::var_os("CRITERION_HOME").is_none() {
        command.env(
            "CRITERION_HOME",
            Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("criterion"),
        );
    }
    command
}

fn run_or_exit(command: &mut Command) {
    let program = command.get_program().display().to_string();
    match command.status() {
        Ok(status) if status.success() => return,
        Ok(status) => match status.code() {
            // The program has printed the cause.
            Some(code) => process::exit(code),
            None => eprintln!("error: {program} failed: {status}"),
        },
        Err(error) => eprintln!("error: cannot start {program}: {error}"),
    }
    process::exit(1);
}
