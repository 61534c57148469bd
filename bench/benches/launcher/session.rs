//! Tells the results of this `cargo bench` from those that earlier invocations have saved.

use std::{
    env, fs,
    os::unix::process::parent_id,
    path::{Path, PathBuf},
    process::Command,
    time::SystemTime,
};

/// Identifies this invocation of Cargo by its process ID and start time. The ID alone repeats, in
/// a container even every time.
fn invocation() -> Option<String> {
    let id = parent_id().to_string();
    let Ok(stat) = fs::read_to_string(format!("/proc/{id}/stat")) else {
        let output = Command::new("ps")
            .args(["-o", "pid=", "-o", "lstart=", "-p", &id])
            .output()
            .ok()?;
        return output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).into_owned());
    };
    // The start time is field 22, in ticks since the boot. Field 2 ends with a bracket.
    let started = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?;
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    Some(format!("{id} {started} {boot}"))
}

/// Holds the [`invocation`]. Its modification time is the start of the first benchmark.
fn marker() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("bench-session")
}

/// When this invocation of Cargo started its first benchmark, if it has started any.
pub(crate) fn started() -> Option<SystemTime> {
    let is_ours = fs::read_to_string(marker()).ok()? == invocation()?;
    is_ours.then(|| fs::metadata(marker()).ok()?.modified().ok())?
}

/// Starts a session, unless an earlier benchmark program of this invocation has.
pub(crate) fn join() {
    if is_measuring()
        && started().is_none()
        && let Some(invocation) = invocation()
        && let Err(error) = fs::write(marker(), invocation)
    {
        eprintln!("warning: cannot write {}: {error}", marker().display());
    }
}

/// False under `cargo test`, `--test` and `--list`, whose output other programs read.
pub(crate) fn is_measuring() -> bool {
    let has_flag = |flag: &str| env::args_os().any(|argument| argument == flag);
    has_flag("--bench") && !has_flag("--test") && !has_flag("--list")
}
