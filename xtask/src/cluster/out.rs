//! Directories of clusters and reports.

use super::directory::TempDir;
use crate::{
    exit_status::{one_line, refusal},
    quoted::quoted,
};
use anyhow::Context as _;
use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

/// The root of this source tree; none when the tree has moved since the build.
pub(super) fn source() -> Option<&'static Path> {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).parent();
    built.filter(|root| root.join("Cargo.toml").exists())
}

/// The root of this source tree, or else the current directory.
pub(crate) fn root() -> PathBuf {
    source().unwrap_or(Path::new(".")).to_owned()
}

/// The environment variable that sets cargo's build directory.
const TARGET: &str = "CARGO_TARGET_DIR";

/// The directory for all build output, measurements and charts.
pub(crate) fn target() -> PathBuf {
    let (here, tree) = here_and_tree();
    target_in(&here, &tree, env::var_os(TARGET))
}

/// The source tree, if the tool is used there. An installed tool must not write into the source from which it was built.
pub(crate) fn tree_in_use() -> Option<PathBuf> {
    let (here, tree) = here_and_tree();
    source().and(here.starts_with(&tree).then_some(tree))
}

fn here_and_tree() -> (PathBuf, PathBuf) {
    let here = env::current_dir().unwrap_or_else(|_| PathBuf::from("."));
    let tree = root();
    (here, tree.canonicalize().unwrap_or(tree))
}

/// The directory `named`, if given. Otherwise `target` in the source tree if the tool is
/// [used there](tree_in_use), or else in the current directory.
fn target_in(here: &Path, tree: &Path, named: Option<OsString>) -> PathBuf {
    match named.filter(|directory| !directory.is_empty()) {
        Some(directory) => here.join(directory),
        None if here.starts_with(tree) => tree.join("target"),
        None => here.join("target"),
    }
}

/// The directory of reports, and of clusters while they run. It is beside the build, not under
/// `/tmp`, which may be in memory.
pub(crate) fn parent() -> PathBuf {
    target().join("cluster")
}

/// Makes a directory in [`target`].
///
/// # Errors
/// A refusal that names the remedy, because the source tree may be read-only.
pub(crate) fn make(directory: &Path) -> anyhow::Result<()> {
    let made = fs::create_dir_all(directory);
    made.map_err(|error| elsewhere(format!("cannot create {}: {error}", directory.display())))
}

/// Checks that nodes can store their files under `parent`, including their logs if `durable`.
///
/// # Errors
/// A refusal that names the remedy.
pub(super) fn try_out(parent: &Path, durable: bool) -> anyhow::Result<()> {
    make(parent)?;
    let tried = TempDir::new(parent, "try").and_then(|directory| {
        keeps_rights(directory.path())?;
        match durable {
            // Shared directories of virtual machines may not support this.
            true => File::open(directory.path())?
                .sync_all()
                .with_context(|| format!("syncing {}", directory.path().display())),
            false => Ok(()),
        }
    });
    tried.map_err(|error| elsewhere(one_line(&error)))
}

/// Checks that a private directory has kept its mode. On a file system without permissions, other
/// users could read the keys, and nodes reject such keys.
fn keeps_rights(directory: &Path) -> anyhow::Result<()> {
    let mode = fs::metadata(directory)?.permissions().mode() & 0o777;
    anyhow::ensure!(
        mode & 0o077 == 0,
        "{} does not preserve permissions: its mode is {mode:o}",
        directory.display()
    );
    Ok(())
}

fn elsewhere(what: String) -> anyhow::Error {
    refusal(format!(
        "{what}; set {TARGET} to a directory on a local disk"
    ))
}

/// Creates a new directory. If the name is taken, appends a number: two measurements may start in
/// the same second.
///
/// # Errors
/// When it cannot be made.
pub(super) fn make_new(directory: &Path) -> io::Result<PathBuf> {
    let mut made = directory.to_owned();
    for number in 2.. {
        match fs::create_dir(&made) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                let mut name = directory.as_os_str().to_owned();
                name.push(format!("-{number}"));
                made = name.into();
            }
            result => return result.map(|()| made),
        }
    }
    unreachable!("some number is free")
}

/// The directory given as `--out`.
///
/// # Errors
/// A refusal for a leading `~`, which shells do not expand in `--out=~/reports`.
pub(super) fn directory(given: &Path) -> anyhow::Result<&Path> {
    match given.to_string_lossy().starts_with('~') {
        true => Err(refusal(format!(
            "--out {}: `~` is not expanded: write the full path",
            given.display()
        ))),
        false => Ok(given),
    }
}

/// The command line, with the seed even when it was chosen at random.
pub(crate) fn command(seed: u64) -> String {
    command_of(env::args_os().skip(1), seed)
}

/// The command line as it was given.
pub(crate) fn command_line() -> String {
    line_of(&texts(env::args_os().skip(1)))
}

/// Converts lossily, because a path need not be valid UTF-8.
fn texts(words: impl Iterator<Item = OsString>) -> Vec<String> {
    words
        .map(|word| word.to_string_lossy().into_owned())
        .collect()
}

fn line_of(words: &[String]) -> String {
    let mut line = "cargo xtask".to_owned();
    for word in words {
        line.push(' ');
        line.push_str(&quoted(word));
    }
    line
}

fn command_of(words: impl Iterator<Item = OsString>, seed: u64) -> String {
    let words = texts(words);
    let mut line = line_of(&words);
    if !words
        .iter()
        .any(|word| word == "--seed" || word.starts_with("--seed="))
    {
        line.push_str(&format!(" --seed {seed}"));
    }
    line
}

/// The current time as the name of a directory: `2026-11-25T03-14-15Z`.
pub(crate) fn utc_now() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    utc(now.map_or(0, |since| since.as_secs()))
}

/// A time in seconds since 1970.
fn utc(seconds: u64) -> String {
    let (days, rest) = (seconds / 86_400, seconds % 86_400);
    // Years of 365.2425 days in eras of 400, counted from the first of March, so that the leap day is the
    // last day of a year.
    let days = days + 719_468;
    let (era, day) = (days / 146_097, days % 146_097);
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (month, carry) = if month < 10 {
        (month + 3, 0)
    } else {
        (month - 9, 1)
    };
    format!(
        "{:04}-{month:02}-{day:02}T{:02}-{:02}-{:02}Z",
        era * 400 + year + carry,
        rest / 3600,
        rest / 60 % 60,
        rest % 60
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_installed_tool_writes_where_it_is_used() {
        let target = |here: &str, named: Option<&str>| {
            let target = target_in(here.as_ref(), "/src/tree".as_ref(), named.map(Into::into));
            target.to_str().expect("it is text").to_owned()
        };
        for here in ["/src/tree", "/src/tree/raft/src"] {
            assert_eq!(target(here, None), "/src/tree/target");
        }
        assert_eq!(target("/home/me", None), "/home/me/target");
        assert_eq!(target("/home/me", Some("")), "/home/me/target");
        assert_eq!(target("/src/tree", Some("/disk")), "/disk");
        assert_eq!(target("/src/tree", Some("built")), "/src/tree/built");
    }

    #[test]
    fn a_directory_that_others_can_read_holds_no_keys() {
        let directory = TempDir::new(&env::temp_dir(), "xtask-rights").expect("a directory");
        keeps_rights(directory.path()).expect("it is for its owner");
        let fixed = fs::Permissions::from_mode(0o755);
        fs::set_permissions(directory.path(), fixed).expect("it has rights");
        let error = keeps_rights(directory.path()).expect_err("as on FAT");
        assert!(error.to_string().ends_with("its mode is 755"), "{error}");
    }

    #[test]
    fn measurements_that_begin_in_the_same_second_have_directories_of_their_own() {
        let parent = tempfile::tempdir().expect("a directory");
        let directory = parent.path().join("2026-12-24T21-11-05Z");
        for end in ["", "-2", "-3"] {
            let made = make_new(&directory).expect("the parent is ours");
            let name = format!("2026-12-24T21-11-05Z{end}");
            assert_eq!(made, parent.path().join(name));
            assert!(made.is_dir());
        }
        assert!(make_new(&directory.join("no/parent")).is_err());
    }

    #[test]
    fn unexpanded_tilde_is_rejected() {
        for given in ["~/reports", "~", "~me/x"] {
            let error = directory(given.as_ref()).expect_err(given).to_string();
            assert!(error.ends_with("write the full path"), "{error}");
        }
        let given = Path::new("./~");
        assert_eq!(directory(given).expect("it says where"), given);
    }

    #[test]
    fn a_shell_reads_the_reported_command_as_it_was() {
        let words = ["cluster", "--ssh", "ssh -F conf"].map(OsString::from);
        assert_eq!(
            command_of(words.into_iter(), 7),
            "cargo xtask cluster --ssh 'ssh -F conf' --seed 7"
        );
    }

    #[test]
    fn a_command_is_reported_also_with_a_path_that_is_no_text() {
        use std::os::unix::ffi::OsStringExt as _;
        let words = [
            b"cluster".to_vec(),
            b"--out".to_vec(),
            b"\xe9t\xe9".to_vec(),
        ];
        let words = words.into_iter().map(OsString::from_vec);
        assert_eq!(
            command_of(words, 7),
            "cargo xtask cluster --out '\u{fffd}t\u{fffd}' --seed 7"
        );
    }

    #[test]
    fn moments_are_dates() {
        for (seconds, date) in [
            (0, "1970-01-01T00-00-00Z"),
            (951_782_399, "2000-02-28T23-59-59Z"),
            (951_782_400, "2000-02-29T00-00-00Z"),
            (1_798_761_599, "2026-12-31T23-59-59Z"),
            (4_107_542_400, "2100-03-01T00-00-00Z"),
        ] {
            assert_eq!(utc(seconds), date);
        }
    }
}
