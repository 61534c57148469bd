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
type Build = (u64, i64, i64);

/// A path to the running program. One measurement must never mix two builds.
///
/// # Errors
/// If the program was rebuilt, on a system that keeps no path to the old file.
pub(super) fn path() -> anyhow::Result<PathBuf> {
    static FIRST: OnceLock<Build> = OnceLock::new();
    match cfg!(target_os = "linux") {
        true => Ok("/proc/self/exe".into()),
        false => unchanged(env::current_exe()?, &FIRST),
    }
}

/// Returns `program` if it is the same file as at the first call.
fn unchanged(program: PathBuf, first: &OnceLock<Build>) -> anyhow::Result<PathBuf> {
    let file = fs::metadata(&program)?;
    let build = (file.ino(), file.mtime(), file.mtime_nsec());
    ensure!(
        *first.get_or_init(|| build) == build,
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
    let package = env::var_os("CARGO_MANIFEST_DIR");
    package.is_some_and(|package| package == env!("CARGO_MANIFEST_DIR"))
        || env::current_exe().is_ok_and(|program| is_newest(&program))
}

/// Whether cargo's dependency file is next to the program, which is not true of a copy, and no
/// source in it is newer than the program.
fn is_newest(program: &Path) -> bool {
    let mut list = program.as_os_str().to_owned();
    list.push(".d");
    // `PROGRAM: SOURCE SOURCE…`, with `\ ` for a space in a name.
    let list = fs::read_to_string(list).unwrap_or_default();
    let Some((_, sources)) = list.trim_end().split_once(": ") else {
        return false;
    };
    let sources = sources.replace("\\ ", "\0");
    let changed = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    let built = changed(program);
    sources.split(' ').all(|source| {
        let source = changed(Path::new(&source.replace('\0', " ")));
        source.is_some() && source <= built
    })
}

/// Whether this is one of cargo's git checkouts, which stay at one commit.
pub(super) fn is_fetched(source: &Path) -> bool {
    // `git/checkouts/REPOSITORY/COMMIT`
    let all = source.ancestors().nth(2);
    all.is_some_and(|all| all.ends_with("git/checkouts"))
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
        let date = |file: &Path, seconds| {
            let file = fs::File::create(file).expect("the test directory is writable");
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            file.set_modified(time).expect("the file is ours");
        };
        let escaped = source.to_str().expect("it is text").replace(' ', "\\ ");
        let list = format!("program: {escaped}\n");
        fs::write(directory.path().join("program.d"), list)
            .expect("the test directory is writable");
        date(source, 10);
        date(program, 20);
        date(copy, 20);
        assert!(is_newest(program) && !is_newest(copy));
        date(source, 30);
        assert!(!is_newest(program));
    }

    #[test]
    fn only_a_cargo_git_checkout_is_pinned_to_one_commit() {
        let is_fetched = |source: &str| is_fetched(Path::new(source));
        assert!(is_fetched("/home/me/.cargo/git/checkouts/repo-1f/2e3d4c5"));
        assert!(!is_fetched("/home/me/git/repo"));
    }

    #[test]
    fn a_rebuilt_program_is_not_started() {
        let directory = tempfile::tempdir().expect("a directory");
        let [program, rebuilt] = ["program", "rebuilt"].map(|name| directory.path().join(name));
        fs::write(&program, "old").expect("the test directory is writable");
        fs::write(&rebuilt, "new").expect("the test directory is writable");
        let first = OnceLock::new();
        for _ in 0..2 {
            unchanged(program.clone(), &first).expect("it is the same file");
        }
        fs::rename(rebuilt, &program).expect("the test directory is writable");
        let error = unchanged(program, &first).expect_err("it is another file");
        assert!(error.to_string().contains("was rebuilt"), "{error}");
    }
}
