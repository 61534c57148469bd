//! The running program, which `cluster` starts once more for each node.

use anyhow::ensure;
use std::{
    env, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::OnceLock,
};
use tokio::process::Command;

/// Identifies one build of a program: its inode and its modification time.
type BuildId = (u64, i64, i64);

/// A path to the running program. One measurement must never mix two builds.
///
/// # Errors
/// If the program was rebuilt, on a system that keeps no path to the old file.
pub(super) fn path() -> anyhow::Result<PathBuf> {
    static FIRST_BUILD: OnceLock<BuildId> = OnceLock::new();
    match cfg!(target_os = "linux") {
        true => Ok("/proc/self/exe".into()),
        false => ensure_unchanged(env::current_exe()?, &FIRST_BUILD),
    }
}

/// Returns `program` if it is the same file as at the first call.
fn ensure_unchanged(program: PathBuf, first_build: &OnceLock<BuildId>) -> anyhow::Result<PathBuf> {
    let metadata = fs::metadata(&program)?;
    let build = (metadata.ino(), metadata.mtime(), metadata.mtime_nsec());
    ensure!(
        *first_build.get_or_init(|| build) == build,
        "{} was rebuilt during the measurement; run the command again",
        program.display()
    );
    Ok(program)
}

/// A command that starts the program again, under the name by which it was called.
///
/// # Errors
/// As [`path`].
pub(super) fn self_command() -> anyhow::Result<Command> {
    let mut command = Command::new(path()?);
    command.arg0(env::args_os().next().unwrap_or_else(|| "xtask".into()));
    Ok(command)
}

/// Whether the program was built from the current state of the source tree.
pub(super) fn is_current() -> bool {
    // `cargo xtask` has just built the program that it starts.
    let manifest_dir = env::var_os("CARGO_MANIFEST_DIR");
    manifest_dir.is_some_and(|manifest_dir| manifest_dir == env!("CARGO_MANIFEST_DIR"))
        || env::current_exe().is_ok_and(|program| is_newer_than_sources(&program))
}

/// Whether cargo's dependency file is next to the program, which is not true of a copy, and no
/// source in it is newer than the program.
fn is_newer_than_sources(program: &Path) -> bool {
    let mut dep_file = program.as_os_str().to_owned();
    dep_file.push(".d");
    // `PROGRAM: SOURCE SOURCE…`, with `\ ` for a space in a name.
    let dep_text = fs::read_to_string(dep_file).unwrap_or_default();
    let Some((_, sources)) = dep_text.trim_end().split_once(": ") else {
        return false;
    };
    let sources = sources.replace("\\ ", "\0");
    let modified_at = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    let built_at = modified_at(program);
    sources.split(' ').all(|source| {
        let source_modified_at = modified_at(Path::new(&source.replace('\0', " ")));
        source_modified_at.is_some() && source_modified_at <= built_at
    })
}

/// Whether this is one of cargo's git checkouts, which stay at one commit.
pub(super) fn is_cargo_checkout(source: &Path) -> bool {
    // `git/checkouts/REPOSITORY/COMMIT`
    let checkouts_dir = source.ancestors().nth(2);
    checkouts_dir.is_some_and(|checkouts_dir| checkouts_dir.ends_with("git/checkouts"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, SystemTime};

    #[test]
    fn a_copy_or_a_program_older_than_its_source_is_not_current() {
        let directory = tempfile::tempdir().expect("a directory");
        let names = ["program", "program.old", "a source.rs"];
        let [program, copy, source] = &names.map(|name| directory.path().join(name));
        let set_mtime = |file: &Path, seconds| {
            let file = fs::File::create(file).expect("the test directory is writable");
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            file.set_modified(time).expect("the file is ours");
        };
        let escaped_source = source.to_str().expect("it is text").replace(' ', "\\ ");
        let dep_file = format!("program: {escaped_source}\n");
        fs::write(directory.path().join("program.d"), dep_file)
            .expect("the test directory is writable");
        set_mtime(source, 10);
        set_mtime(program, 20);
        set_mtime(copy, 20);
        assert!(is_newer_than_sources(program) && !is_newer_than_sources(copy));
        set_mtime(source, 30);
        assert!(!is_newer_than_sources(program));
    }

    #[test]
    fn only_a_cargo_git_checkout_is_pinned_to_one_commit() {
        let is_checkout = |source: &str| is_cargo_checkout(Path::new(source));
        assert!(is_checkout("/home/me/.cargo/git/checkouts/repo-1f/2e3d4c5"));
        assert!(!is_checkout("/home/me/git/repo"));
    }

    #[test]
    fn a_rebuilt_program_is_not_started() {
        let directory = tempfile::tempdir().expect("a directory");
        let [program, rebuilt_program] =
            ["program", "rebuilt"].map(|name| directory.path().join(name));
        fs::write(&program, "old").expect("the test directory is writable");
        fs::write(&rebuilt_program, "new").expect("the test directory is writable");
        let first_build = OnceLock::new();
        for _ in 0..2 {
            ensure_unchanged(program.clone(), &first_build).expect("it is the same file");
        }
        fs::rename(rebuilt_program, &program).expect("the test directory is writable");
        let error = ensure_unchanged(program, &first_build).expect_err("it is another file");
        assert!(error.to_string().contains("was rebuilt"), "{error}");
    }
}
