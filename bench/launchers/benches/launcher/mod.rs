//! Builds and starts the program that contains the benchmarks.
//!
//! Cargo would compile the whole workspace again for the profile `bench`. The targets of
//! `cargo bench` therefore depend on nothing, and build the program in the profile of `cargo xtask`,
//! whose libraries it shares.

#![allow(dead_code, reason = "each launcher uses a part")]

pub(crate) mod session;

use std::{
    env,
    path::{Path, PathBuf},
    process::{self, Command},
    sync::LazyLock,
    time::SystemTime,
};

const PROGRAM_NAME: &str = "bench-programs";

/// `BENCH_PROGRAM` names a program that is already built.
static PROGRAM: LazyLock<PathBuf> =
    LazyLock::new(|| env::var_os("BENCH_PROGRAM").map_or_else(build, PathBuf::from));

/// Runs a group of benchmarks with this process's arguments. Exits if it fails.
pub(crate) fn run(group: &str) {
    run_or_exit(&mut command(group));
}

/// Runs groups of benchmarks, and prints the results of each side by side.
pub(crate) fn compare(groups: &[&str]) {
    session::join();
    for group in groups {
        let started_at = SystemTime::now();
        run(group);
        print_tables(started_at);
    }
}

/// Prints the results that Criterion has saved since a given time.
pub(crate) fn print_tables(since: SystemTime) {
    print_saved("tables", since);
}

/// Prints the summary of those results.
pub(crate) fn print_summary(since: SystemTime) {
    print_saved("summary", since);
}

fn print_saved(group: &str, since: SystemTime) {
    if session::is_measuring() {
        let since = since.duration_since(SystemTime::UNIX_EPOCH);
        let since_unix_nanos = since.unwrap_or_default().as_nanos();
        run_or_exit(command(group).env("BENCH_SINCE", since_unix_nanos.to_string()));
    }
}

/// Builds the program in the profile that the user has chosen, or else in `xtask`.
fn build() -> PathBuf {
    // Cargo has no variable for the profile, but it names the directory: `…/PROFILE/deps/LAUNCHER`.
    let launcher = env::current_exe().unwrap_or_default();
    let own_directory = launcher.ancestors().nth(2).and_then(|path| path.file_name()?.to_str());
    let (profile, directory) = match own_directory {
        None | Some("release") => ("xtask", "xtask"),
        Some("debug") => ("dev", "debug"),
        Some(name) => (name, name),
    };
    let target_directory = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("");
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // With `xtask` selected too, the libraries get the same features as for `cargo xtask`.
    cargo
        .args(["build", "--profile", profile, "--package", "xtask", "--package", PROGRAM_NAME])
        .args(["--bin", PROGRAM_NAME, "--target-dir"])
        .arg(&target_directory)
        .current_dir(env!("CARGO_MANIFEST_DIR"));
    // The build script of `ring` runs again if these differ from those of `cargo xtask`.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    run_or_exit(&mut cargo);
    target_directory.join(directory).join(PROGRAM_NAME)
}

fn command(group: &str) -> Command {
    let mut command = Command::new(&*PROGRAM);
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
