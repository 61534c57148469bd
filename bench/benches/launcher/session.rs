//! Tells the results of this `cargo bench` from those that earlier invocations have saved.

use std::{
    env, fs,
    os::unix::process::parent_id,
    path::{Path, PathBuf},
    time::SystemTime,
};

/// Holds the process ID of Cargo. Its modification time is the start of the first benchmark.
fn marker() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("bench-session")
}

/// When this invocation of Cargo started its first benchmark, if it has started any.
pub(crate) fn started() -> Option<SystemTime> {
    let is_ours = fs::read_to_string(marker()).ok()? == parent_id().to_string();
    is_ours.then(|| fs::metadata(marker()).ok()?.modified().ok())?
}

/// Starts a session, unless an earlier benchmark program of this invocation has.
pub(crate) fn join() {
    if is_measuring()
        && started().is_none()
        && let Err(error) = fs::write(marker(), parent_id().to_string())
    {
        eprintln!("warning: cannot write {}: {error}", marker().display());
    }
}

/// False under `cargo test`, `--test` and `--list`, whose output other programs read.
pub(crate) fn is_measuring() -> bool {
    let has = |flag: &str| env::args_os().any(|argument| argument == flag);
    has("--bench") && !has("--test") && !has("--list")
}
