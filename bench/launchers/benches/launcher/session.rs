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
fn invocation_id() -> Option<String> {
    // `/proc` may belong to an outer PID namespace, in which `parent_id` names another process.
    let Some(parent_pid) = stat_field("self", 4) else {
        let parent_pid = parent_id().to_string();
        let output = Command::new("ps")
            .args(["-o", "pid=", "-o", "lstart=", "-p", &parent_pid])
            .output()
            .ok()?;
        return output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).into_owned());
    };
    let start_ticks = stat_field(&parent_pid, 22)?;
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    Some(format!("{parent_pid} {start_ticks} {boot_id}"))
}

/// A field of `/proc/PID/stat`, numbered as in proc(5).
fn stat_field(process: &str, number: usize) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // Field 2 is a name in brackets, which may contain spaces.
    Some(stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.to_owned())
}

/// Holds the [`invocation_id`]. Its modification time is the start of the first benchmark.
fn marker_path() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("bench-session")
}

/// When this invocation of Cargo started its first benchmark, if it has started any.
pub(crate) fn started_at() -> Option<SystemTime> {
    let is_current_invocation = fs::read_to_string(marker_path()).ok()? == invocation_id()?;
    is_current_invocation.then(|| fs::metadata(marker_path()).ok()?.modified().ok())?
}

/// Starts a session, unless an earlier benchmark program of this invocation has.
pub(crate) fn join() {
    if is_measuring()
        && started_at().is_none()
        && let Some(invocation) = invocation_id()
        && let Err(error) = fs::write(marker_path(), invocation)
    {
        eprintln!("warning: cannot write {}: {error}", marker_path().display());
    }
}

/// False under `cargo test`, `--test` and `--list`, whose output other programs read.
pub(crate) fn is_measuring() -> bool {
    let has_flag = |flag: &str| env::args_os().any(|argument| argument == flag);
    has_flag("--bench") && !has_flag("--test") && !has_flag("--list")
}
