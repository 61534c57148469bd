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
pub(super) fn source_root() -> Option<&'static Path> {
    let build_root = Path::new(env!("CARGO_MANIFEST_DIR")).parent();
    build_root.filter(|root| root.join("Cargo.toml").exists())
}

/// The root of this source tree, or else the current directory.
pub(crate) fn root_dir() -> PathBuf {
    source_root().unwrap_or(Path::new(".")).to_owned()
}

/// The environment variable that sets cargo's build directory.
const TARGET_DIR_VARIABLE: &str = "CARGO_TARGET_DIR";

/// The directory for all build output, measurements and charts.
pub(crate) fn target_dir() -> PathBuf {
    let (current_dir, source_tree) = current_dir_and_source_tree();
    resolve_target_dir(&current_dir, &source_tree, env::var_os(TARGET_DIR_VARIABLE))
}

/// The source tree, if the tool is used there. An installed tool must not write into the source from which it was built.
pub(crate) fn source_tree_in_use() -> Option<PathBuf> {
    let (current_dir, source_tree) = current_dir_and_source_tree();
    source_root().and(current_dir.starts_with(&source_tree).then_some(source_tree))
}

fn current_dir_and_source_tree() -> (PathBuf, PathBuf) {
    let current_dir = env::current_dir().unwrap_or_else(|_| PathBuf::from("."));
    let source_tree = root_dir();
    (current_dir, source_tree.canonicalize().unwrap_or(source_tree))
}

/// `configured_dir`, if it is set. Otherwise `target` in the source tree if the tool is
/// [used there](source_tree_in_use), or else in the current directory.
fn resolve_target_dir(
    current_dir: &Path,
    source_tree: &Path,
    configured_dir: Option<OsString>,
) -> PathBuf {
    match configured_dir.filter(|directory| !directory.is_empty()) {
        Some(directory) => current_dir.join(directory),
        None if current_dir.starts_with(source_tree) => source_tree.join("target"),
        None => current_dir.join("target"),
    }
}

/// The directory of reports, and of clusters while they run. It is beside the build, not under
/// `/tmp`, which may be in memory.
pub(crate) fn clusters_dir() -> PathBuf {
    target_dir().join("cluster")
}

/// Makes a directory in [`target_dir`].
///
/// # Errors
/// A refusal that names the remedy, because the source tree may be read-only.
pub(crate) fn create_dir(directory: &Path) -> anyhow::Result<()> {
    let create_result = fs::create_dir_all(directory);
    create_result.map_err(|error| {
        unsuitable_directory(format!("cannot create {}: {error}", directory.display()))
    })
}

/// Checks that nodes can store their files under `parent`, including their logs if `stores_logs`.
///
/// # Errors
/// A refusal that names the remedy.
pub(super) fn check_storage(parent: &Path, stores_logs: bool) -> anyhow::Result<()> {
    create_dir(parent)?;
    let probe_result = TempDir::new(parent, "try").and_then(|directory| {
        check_mode_preserved(directory.path())?;
        match stores_logs {
            // Shared directories of virtual machines may not support this.
            true => File::open(directory.path())?
                .sync_all()
                .with_context(|| format!("syncing {}", directory.path().display())),
            false => Ok(()),
        }
    });
    probe_result.map_err(|error| unsuitable_directory(one_line(&error)))
}

/// Checks that a private directory has kept its mode. On a file system without permissions, other
/// users could read the keys, and nodes reject such keys.
fn check_mode_preserved(directory: &Path) -> anyhow::Result<()> {
    let mode = fs::metadata(directory)?.permissions().mode() & 0o777;
    anyhow::ensure!(
        mode & 0o077 == 0,
        "{} does not preserve permissions: its mode is {mode:o}",
        directory.display()
    );
    Ok(())
}

fn unsuitable_directory(problem: String) -> anyhow::Error {
    refusal(format!("{problem}; set {TARGET_DIR_VARIABLE} to a directory on a local disk"))
}

/// Creates a new directory. If the name is taken, appends a number: two measurements may start in
/// the same second.
///
/// # Errors
/// When it cannot be made.
pub(super) fn create_unique_dir(directory: &Path) -> io::Result<PathBuf> {
    let mut candidate = directory.to_owned();
    for number in 2.. {
        match fs::create_dir(&candidate) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                let mut name = directory.as_os_str().to_owned();
                name.push(format!("-{number}"));
                candidate = name.into();
            }
            result => return result.map(|()| candidate),
        }
    }
    unreachable!("some number is free")
}

/// The directory given as `--out`.
///
/// # Errors
/// A refusal for a leading `~`, which shells do not expand in `--out=~/reports`.
pub(super) fn validate_out_dir(requested_dir: &Path) -> anyhow::Result<&Path> {
    match requested_dir.to_string_lossy().starts_with('~') {
        true => Err(refusal(format!(
            "--out {}: `~` is not expanded: write the full path",
            requested_dir.display()
        ))),
        false => Ok(requested_dir),
    }
}

/// The command line, with the seed even when it was chosen at random.
pub(crate) fn command_line_with_seed(seed: u64) -> String {
    format_seeded_command(env::args_os().skip(1), seed)
}

/// The command line as it was given.
pub(crate) fn command_line() -> String {
    format_command_line(&to_lossy_strings(env::args_os().skip(1)))
}

/// Converts lossily, because a path need not be valid UTF-8.
fn to_lossy_strings(args: impl Iterator<Item = OsString>) -> Vec<String> {
    args.map(|arg| arg.to_string_lossy().into_owned()).collect()
}

fn format_command_line(args: &[String]) -> String {
    let mut line = "cargo xtask".to_owned();
    for arg in args {
        line.push(' ');
        line.push_str(&quoted(arg));
    }
    line
}

fn format_seeded_command(args: impl Iterator<Item = OsString>, seed: u64) -> String {
    let args = to_lossy_strings(args);
    let mut line = format_command_line(&args);
    if !args.iter().any(|arg| arg == "--seed" || arg.starts_with("--seed=")) {
        line.push_str(&format!(" --seed {seed}"));
    }
    line
}

/// The current time as the name of a directory: `2026-11-25T03-14-15Z`.
pub(crate) fn utc_now() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    format_utc(now.map_or(0, |since_epoch| since_epoch.as_secs()))
}

/// A time in seconds since 1970.
fn format_utc(seconds: u64) -> String {
    let (days, second_of_day) = (seconds / 86_400, seconds % 86_400);
    // Years of 365.2425 days in eras of 400, counted from the first of March, so that the leap day is the
    // last day of a year.
    let days = days + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let months_since_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;
    let (month, year_carry) = if months_since_march < 10 {
        (months_since_march + 3, 0)
    } else {
        (months_since_march - 9, 1)
    };
    format!(
        "{:04}-{month:02}-{day:02}T{:02}-{:02}-{:02}Z",
        era * 400 + year_of_era + year_carry,
        second_of_day / 3600,
        second_of_day / 60 % 60,
        second_of_day % 60
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installed_tool_writes_under_the_current_directory() {
        let target = |current_dir: &str, configured_dir: Option<&str>| {
            let target = resolve_target_dir(
                current_dir.as_ref(),
                "/src/tree".as_ref(),
                configured_dir.map(Into::into),
            );
            target.to_str().expect("it is text").to_owned()
        };
        for current_dir in ["/src/tree", "/src/tree/raft/src"] {
            assert_eq!(target(current_dir, None), "/src/tree/target");
        }
        assert_eq!(target("/home/me", None), "/home/me/target");
        assert_eq!(target("/home/me", Some("")), "/home/me/target");
        assert_eq!(target("/src/tree", Some("/disk")), "/disk");
        assert_eq!(target("/src/tree", Some("built")), "/src/tree/built");
    }

    #[test]
    fn world_readable_directory_is_rejected() {
        let directory = TempDir::new(&env::temp_dir(), "xtask-rights").expect("a directory");
        check_mode_preserved(directory.path()).expect("it is for its owner");
        let world_readable = fs::Permissions::from_mode(0o755);
        fs::set_permissions(directory.path(), world_readable).expect("it has rights");
        let error = check_mode_preserved(directory.path()).expect_err("as on FAT");
        assert!(error.to_string().ends_with("its mode is 755"), "{error}");
    }

    #[test]
    fn measurements_in_the_same_second_get_distinct_directories() {
        let parent = tempfile::tempdir().expect("a directory");
        let directory = parent.path().join("2026-12-24T21-11-05Z");
        for suffix in ["", "-2", "-3"] {
            let created_dir = create_unique_dir(&directory).expect("the parent is ours");
            let name = format!("2026-12-24T21-11-05Z{suffix}");
            assert_eq!(created_dir, parent.path().join(name));
            assert!(created_dir.is_dir());
        }
        assert!(create_unique_dir(&directory.join("no/parent")).is_err());
    }

    #[test]
    fn unexpanded_tilde_is_rejected() {
        for requested_dir in ["~/reports", "~", "~me/x"] {
            let error =
                validate_out_dir(requested_dir.as_ref()).expect_err(requested_dir).to_string();
            assert!(error.ends_with("write the full path"), "{error}");
        }
        let requested_dir = Path::new("./~");
        assert_eq!(validate_out_dir(requested_dir).expect("it says where"), requested_dir);
    }

    #[test]
    fn reported_command_is_shell_quoted() {
        let args = ["cluster", "--ssh", "ssh -F conf"].map(OsString::from);
        assert_eq!(
            format_seeded_command(args.into_iter(), 7),
            "cargo xtask cluster --ssh 'ssh -F conf' --seed 7"
        );
    }

    #[test]
    fn command_with_a_non_utf8_path_is_reported() {
        use std::os::unix::ffi::OsStringExt as _;
        let args = [b"cluster".to_vec(), b"--out".to_vec(), b"\xe9t\xe9".to_vec()];
        let args = args.into_iter().map(OsString::from_vec);
        assert_eq!(
            format_seeded_command(args, 7),
            "cargo xtask cluster --out '\u{fffd}t\u{fffd}' --seed 7"
        );
    }

    #[test]
    fn unix_times_are_formatted_as_utc() {
        for (seconds, date) in [
            (0, "1970-01-01T00-00-00Z"),
            (951_782_399, "2000-02-28T23-59-59Z"),
            (951_782_400, "2000-02-29T00-00-00Z"),
            (1_798_761_599, "2026-12-31T23-59-59Z"),
            (4_107_542_400, "2100-03-01T00-00-00Z"),
        ] {
            assert_eq!(format_utc(seconds), date);
        }
    }
}
