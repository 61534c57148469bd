//! The environment of a measurement. A value that the system does not report is `unknown`.

use super::model::{Environment, Machine};
use consensus_core::sorted::SortedSet;
use std::{fmt, fs, path::Path, process::Command, thread};

/// Placeholder for a value that the system does not report.
pub const UNKNOWN: &str = "unknown";

impl Environment {
    /// This machine and the source tree at `root`, with `busy_threads` processes and client threads that
    /// compute at the same time.
    #[must_use]
    pub fn here(root: &Path, busy_threads: u32) -> Self {
        let cores = cores();
        Self {
            git: git_commit(root),
            rustc: env!("BUILD_RUSTC").to_owned(),
            profile: Some(env!("BUILD_PROFILE").to_owned()),
            cpu: cpu_model(),
            cores,
            kernel: fs::read_to_string("/proc/sys/kernel/osrelease").map_or_else(
                |_| command_output("uname", &["-r"], root),
                |text| text.trim().to_owned(),
            ),
            oversubscribed: busy_threads > cores,
            hosts: Vec::new(),
            client_hosts: Vec::new(),
        }
    }

    /// The differences from another environment, with both values: `cores 2 and 8`.
    #[must_use]
    pub fn differences(&self, other: &Self) -> Vec<String> {
        let pairs = self.named_properties().into_iter().zip(other.named_properties());
        let differing_properties = pairs.filter(|(old, new)| old != new);
        // The addresses of the hosts are part of each run's placement.
        let changed_hosts = self.hosts.iter().chain(&self.client_hosts).filter_map(|old| {
            let new =
                other.hosts.iter().chain(&other.client_hosts).find(|new| new.name == old.name)?;
            (old.to_string() != new.to_string())
                .then(|| format!("host {} ({old}) and ({new})", old.name))
        });
        differing_properties
            .map(|((property, old), (_, new))| format!("{property} {old} and {new}"))
            .chain(changed_hosts)
            .collect()
    }

    /// The properties that neither system reported, and that may therefore differ.
    #[must_use]
    pub fn unknown_to_both(&self, other: &Self) -> Vec<&'static str> {
        let pairs = self.named_properties().into_iter().zip(other.named_properties());
        let unknown_properties =
            pairs.filter(|((_, old), (_, new))| old == UNKNOWN && new == UNKNOWN);
        unknown_properties.map(|((property, _), _)| property).collect()
    }

    fn named_properties(&self) -> [(&'static str, String); 7] {
        let profile = self.profile.as_deref();
        [
            ("commit", self.git.clone()),
            ("compiler", self.rustc.clone()),
            // Reports of the first release have no profile.
            ("profile", profile.unwrap_or("not named").to_owned()),
            ("processor", self.cpu.clone()),
            ("cores", self.cores.to_string()),
            ("kernel", self.kernel.clone()),
            ("oversubscribed", self.oversubscribed.to_string()),
        ]
    }
}

/// The hardware, without the name. Memory is rounded, because it varies a little between boots.
impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gibibytes = |bytes| format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30));
        let parts = [
            ("CPU", self.cpu.clone()),
            ("cores", self.cores.map(|cores| super::number::count_with_noun(cores as f64, "core"))),
            ("memory", self.memory_bytes.map(gibibytes)),
            ("kernel", self.kernel.clone()),
        ];
        let parts =
            parts.map(|(property, text)| text.unwrap_or_else(|| format!("{property} {UNKNOWN}")));
        f.write_str(&super::conditions::printable(&parts.join(", ")))
    }
}

/// The number of threads that this process can run in parallel.
#[must_use]
pub fn cores() -> u32 {
    thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))
}

/// The commit of the tree at `root`. A source archive may have been unpacked inside another repository.
fn git_commit(root: &Path) -> String {
    let git_args = ["ls-files", "--error-unmatch", "."];
    if command_output("git", &git_args, root) == UNKNOWN {
        return UNKNOWN.to_owned();
    }
    let commit = command_output("git", &["rev-parse", "--short=12", "HEAD"], root);
    let git_status =
        command_output("git", &["status", "--porcelain", "--untracked-files=no"], root);
    match (commit.as_str(), git_status.as_str()) {
        (UNKNOWN, _) | (_, UNKNOWN | "") => commit,
        _ => format!("{commit}-dirty"),
    }
}

fn command_output(program: &str, arguments: &[&str], root: &Path) -> String {
    let process_output = Command::new(program)
        .args(arguments)
        .current_dir(root)
        // Inside a git hook these point to the hook's repository.
        .env_remove("GIT_DIR")
        .env_remove("GIT_INDEX_FILE")
        .env_remove("GIT_WORK_TREE")
        .output();
    match process_output {
        Ok(process_output) if process_output.status.success() => {
            String::from_utf8_lossy(&process_output.stdout).trim().to_owned()
        }
        _ => UNKNOWN.to_owned(),
    }
}

fn cpu_model() -> String {
    match fs::read_to_string("/proc/cpuinfo") {
        Ok(text) => parse_cpu_model(&text).unwrap_or_else(|| UNKNOWN.to_owned()),
        // macOS has no `/proc`.
        Err(_) => command_output("sysctl", &["-n", "machdep.cpu.brand_string"], Path::new("/")),
    }
}

/// Extracts the CPU name from `/proc/cpuinfo`.
#[must_use]
pub fn parse_cpu_model(text: &str) -> Option<String> {
    let values_of = |key: &str| {
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        let values = fields.filter(|(name, _)| name.trim() == key);
        let values: SortedSet<_> = values.map(|(_, value)| value.trim()).collect();
        let values: Vec<_> = values.into_iter().collect();
        (!values.is_empty()).then(|| values.join(" and "))
    };
    // On ARM the kernel reports only numbers. `Hardware` names the board, which may have different
    // processors.
    let name_from_ids = || {
        let (implementer, part) = (values_of("CPU implementer")?, values_of("CPU part")?);
        Some(format!("implementer {implementer}, part {part}"))
    };
    let name = values_of("model name").or_else(name_from_ids);
    name.or_else(|| values_of("Hardware"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_without_a_repository_is_still_described() {
        let environment = Environment::here(Path::new("/"), u32::MAX);
        assert_eq!(environment.git, UNKNOWN);
        assert!(environment.cores >= 1 && environment.oversubscribed);
        let json = serde_json::to_value(&environment).expect("it has no maps");
        assert_eq!(json["profile"], env!("BUILD_PROFILE"));
        assert!(!json["rustc"].as_str().expect("a text").contains("profile"));
        assert_eq!(serde_json::from_value::<Environment>(json).ok(), Some(environment.clone()));
        assert!(!environment.kernel.is_empty() && !environment.cpu.is_empty());
    }

    /// For example, a source archive unpacked inside another repository has none.
    #[test]
    fn only_a_tree_that_git_tracks_has_a_commit() {
        let temp_dir = tempfile::tempdir().expect("a temporary directory");
        let directory = temp_dir.path().join("git");
        fs::create_dir_all(&directory).expect("a directory");
        fs::write(directory.join("Cargo.toml"), "").expect("a file");
        let run_git =
            |line: &str| command_output("git", &line.split(' ').collect::<Vec<_>>(), &directory);
        let commit_args = "-c user.name=a -c user.email=a@b.c -c commit.gpgsign=false commit -q --allow-empty -m a";
        let has_git = run_git("init -q") != UNKNOWN;
        run_git(commit_args);
        let untracked_commit = git_commit(&directory);
        run_git("add Cargo.toml");
        run_git(commit_args);
        let tracked_commit = git_commit(&directory);
        assert_eq!(untracked_commit, UNKNOWN);
        assert_eq!(tracked_commit != UNKNOWN, has_git, "{tracked_commit}");
    }

    #[test]
    fn cpus_without_a_model_name_are_distinguished() {
        let core = |part: &str| {
            format!(
                "processor\t: 0\nCPU implementer\t: 0x41\nCPU architecture: 8\nCPU part\t: {part}\n\n"
            )
        };
        let parse_cpu_model =
            |text: &str| parse_cpu_model(text).unwrap_or_else(|| UNKNOWN.to_owned());
        let (small_core, large_core) = (core("0xd05"), core("0xd0b"));
        let board = "Hardware\t: BCM2835\n";
        assert_eq!(
            parse_cpu_model(&format!("{small_core}{small_core}{board}")),
            "implementer 0x41, part 0xd05"
        );
        assert_eq!(
            parse_cpu_model(&format!("{small_core}{large_core}")),
            "implementer 0x41, part 0xd05 and 0xd0b"
        );
        assert_eq!(
            parse_cpu_model(&format!("model name\t: A\nmodel name\t: A\n{small_core}")),
            "A"
        );
        assert_eq!(parse_cpu_model(board), "BCM2835");
        assert_eq!(parse_cpu_model(""), UNKNOWN);
    }

    #[test]
    fn a_host_with_other_hardware_is_a_difference() {
        let with_cores = |cores| Environment {
            hosts: vec![Machine { cores: Some(cores), ..Machine::default() }],
            ..Environment::default()
        };
        assert!(with_cores(2).differences(&with_cores(2)).is_empty());
        let differences = with_cores(2).differences(&with_cores(8)).concat();
        assert!(differences.contains("2 cores") && differences.contains("8 cores"));
    }

    #[test]
    fn one_busy_process_per_core_is_not_oversubscribed() {
        assert!(!Environment::here(Path::new("/"), cores()).oversubscribed);
    }
}
