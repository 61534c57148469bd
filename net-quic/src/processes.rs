//! Test support that runs an example's nodes and clients as real processes, which can be killed
//! with `kill -9`. Requires the feature `processes`.
//!
//! All examples share one command line: `EXAMPLE DIR ADDRESS,… run NODE` runs a node in the
//! foreground, and any other arguments after the addresses run a client. Errors panic, which fails
//! the test.

use consensus_core::{NodeId, sorted::SortedMap};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    fs,
    io::{BufRead, BufReader, Lines},
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    ops::{Deref, DerefMut, Range},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};
use tempfile::TempDir;

/// Ports below the ephemeral range, which starts at 32,768 on Linux.
const NON_EPHEMERAL_PORTS: Range<u32> = 10_000..32_000;

/// Returns loopback addresses whose ports were just free. They are not ephemeral ports, so they
/// stay free while a node is down unless a program binds them explicitly.
///
/// # Panics
/// If too few ports are free.
#[must_use]
pub fn free_addresses(count: usize) -> Vec<SocketAddr> {
    static NEXT_OFFSET: AtomicU32 = AtomicU32::new(0);
    // Concurrent test processes start at different ports.
    let start_offset = std::process::id().wrapping_mul(499);
    let candidates = NON_EPHEMERAL_PORTS.filter_map(|_| {
        let offset = start_offset.wrapping_add(NEXT_OFFSET.fetch_add(1, Relaxed));
        let port = NON_EPHEMERAL_PORTS.start
            + offset % (NON_EPHEMERAL_PORTS.end - NON_EPHEMERAL_PORTS.start);
        let port = u16::try_from(port).expect("a port");
        // Some tests use the port for TCP.
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
        UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()
    });
    let sockets = candidates.take(count);
    let address_of = |socket: UdpSocket| socket.local_addr().expect("a bound socket has one");
    let addresses: Vec<_> = sockets.map(address_of).collect();
    assert_eq!(addresses.len(), count, "no port is free");
    addresses
}

/// Returns the path of an example of `package`: see [`build_example`].
///
/// # Panics
/// If it cannot be built, or the test is not run by cargo.
#[must_use]
pub fn example(package: &str, name: &str) -> PathBuf {
    build_example(package, &[], name)
}

/// Returns the path of an example of `package`. Uses the binary that `cargo test` has built if it
/// is up to date, and otherwise builds it with `features`.
///
/// # Panics
/// If it cannot be built, or the test is not run by cargo.
#[must_use]
pub fn build_example(package: &str, features: &[&str], name: &str) -> PathBuf {
    let test_executable = std::env::current_exe().expect("the test itself");
    if let Some(binary) =
        built_example_path(&test_executable, name).filter(|binary| is_up_to_date(binary))
    {
        return binary;
    }
    let cargo = std::env::var_os("CARGO").expect("cargo runs the tests");
    let mut build_command = Command::new(cargo);
    build_command.args(["build", "--quiet", "--offline", "--package", package]);
    build_command.args(["--features", &features.join(","), "--example", name]);
    build_command.arg("--message-format=json-render-diagnostics");
    if test_executable.iter().any(|directory| directory == "release") {
        build_command.arg("--release");
    }
    // Cargo sets these variables for the test. Passing them on would rerun the build script of
    // `ring` and rebuild its dependents, both now and in the next build without them.
    for (variable, _) in std::env::vars_os() {
        let text = variable.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            build_command.env_remove(variable);
        }
    }
    let output = build_command.stderr(Stdio::inherit()).output();
    let output = output.expect("cargo can be run");
    assert!(output.status.success(), "{name} cannot be built");
    let reported_path =
        executable_from_cargo_output(&String::from_utf8_lossy(&output.stdout), name);
    reported_path.expect("cargo says where it has put an example")
}

/// Finds an example's path in the output of `cargo build --message-format=json`.
fn executable_from_cargo_output(cargo_output: &str, name: &str) -> Option<PathBuf> {
    cargo_output.lines().find_map(|line| {
        let message: Value = serde_json::from_str(line).ok()?;
        let is_match = message["target"]["name"] == name;
        let path = message["executable"].as_str().filter(|_| is_match)?;
        Some(PathBuf::from(path))
    })
}

/// Whether a program exists and is no older than its sources. Cargo cannot be asked: building one
/// package resolves other features for its dependencies, and rebuilds them all.
fn is_up_to_date(program: &Path) -> bool {
    let mtime_of = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    // Cargo's dep-info file has the form `PROGRAM: SOURCE SOURCE…`, with spaces escaped as `\ `.
    let Ok(dep_info) = fs::read_to_string(program.with_extension("d")) else {
        return false;
    };
    let Some((_, sources)) = dep_info.trim_end().split_once(": ") else {
        return false;
    };
    let sources = sources.replace("\\ ", "\0");
    let built_at = mtime_of(program);
    built_at.is_some()
        && sources.split(' ').all(|source| {
            let source = source.replace('\0', " ");
            mtime_of(Path::new(&source)).is_some_and(|modified_at| Some(modified_at) <= built_at)
        })
}

/// Derives an example's path from that of the test, which is in `PROFILE/deps/`, or since Rust
/// 1.100 in `PROFILE/build/PACKAGE/HASH/out/`. This does not work with a separate `build-dir`.
fn built_example_path(test_executable: &Path, name: &str) -> Option<PathBuf> {
    let mut directories = test_executable.ancestors().skip(1);
    let tests_dir = directories
        .find(|directory| directory.ends_with("deps") || directory.ends_with("build"))?;
    Some(tests_dir.parent()?.join("examples").join(name))
}

/// A child process that is killed with SIGKILL on drop, so that it cannot outlive a failed test.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts `command`. Panics if that fails.
    pub fn spawn(command: &mut Command) -> Self {
        let child = command.spawn();
        Self(child.unwrap_or_else(|error| panic!("cannot run {command:?}: {error}")))
    }

    /// Whether the process has not exited yet.
    pub fn is_running(&mut self) -> bool {
        self.0.try_wait().expect("it is a child").is_none()
    }

    /// Sends SIGTERM, as a service manager does, and waits for the exit.
    pub fn terminate(mut self) -> ExitStatus {
        // The ID of a process that has been reaped may belong to another one.
        if self.is_running() {
            kill_process(Pid::from_child(&self.0), Signal::TERM).expect("it is a child");
        }
        self.0.wait().expect("it is a child")
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// The processes of one example, with their own directory. Dropping this kills them and removes it.
#[derive(Debug)]
pub struct Processes {
    example: PathBuf,
    dir: PathBuf,
    addresses: String,
    running: Mutex<SortedMap<NodeId, Process>>,
    /// The parent of `dir`, unless the caller chose it.
    temp_dir_guard: Option<TempDir>,
}

impl Processes {
    /// Prepares a cluster of `node_count` nodes in `dir`, without starting any. `dir` is removed now and
    /// on drop.
    #[must_use]
    pub fn new(example: PathBuf, dir: PathBuf, node_count: u16) -> Self {
        let _ = fs::remove_dir_all(&dir);
        let addresses = free_addresses(node_count.into());
        let addresses: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
        Self {
            example,
            dir,
            addresses: addresses.join(","),
            running: Mutex::default(),
            temp_dir_guard: None,
        }
    }

    /// Creates a cluster in the temporary directory, and starts all nodes. `test_name` becomes part of
    /// the directory's name.
    ///
    /// # Panics
    /// If the directory cannot be created, or a process cannot be started.
    #[must_use]
    pub fn start(example: PathBuf, test_name: &str, node_count: u16) -> Self {
        let name = example.file_name().unwrap_or_default().to_string_lossy();
        let temp_dir = TempDir::with_prefix(format!("{name}-{test_name}-"));
        let temp_dir = temp_dir.expect("the temporary directory is writable");
        let mut processes = Self::new(example, temp_dir.path().join("cluster"), node_count);
        processes.temp_dir_guard = Some(temp_dir);
        (1..=node_count).for_each(|node| processes.run(NodeId(node)));
        processes
    }

    /// Ignores poisoning, because a panic has already failed the test.
    fn running(&self) -> MutexGuard<'_, SortedMap<NodeId, Process>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The example's command line, followed by `args`.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.example);
        command.arg(&self.dir).arg(&self.addresses).args(args);
        command
    }

    /// Starts a node.
    ///
    /// # Panics
    /// If that fails, or the node is already running.
    pub fn run(&self, node: NodeId) {
        let command = self.command(&["run", &node.to_string()]);
        self.run_as(node, command);
    }

    /// Starts a node with a custom [`command`](Self::command).
    ///
    /// # Panics
    /// If that fails, or the node is already running.
    pub fn run_as(&self, node: NodeId, mut command: Command) {
        let child = Process::spawn(&mut command);
        let previous_process = self.running().insert(node, child);
        assert!(previous_process.is_none(), "node {node} runs twice");
    }

    /// Whether a node is not running, for any reason.
    ///
    /// # Panics
    /// If the process status cannot be read.
    pub fn has_ended(&self, node: NodeId) -> bool {
        let mut running_nodes = self.running();
        let child = running_nodes.get_mut(&node);
        child.is_none_or(|child| !child.is_running())
    }

    /// Kills a node with SIGKILL, so it neither shuts down nor syncs. Does nothing if it is not
    /// running.
    pub fn kill(&self, node: NodeId) {
        let child = self.running().remove(&node);
        drop(child);
    }

    /// Runs a client, and returns its standard output.
    ///
    /// # Errors
    /// The client's error message.
    ///
    /// # Panics
    /// If it cannot be started, or its output is not UTF-8.
    pub fn ask(&self, args: &[&str]) -> Result<String, String> {
        let output = self.command(args).output().expect("it runs");
        let to_text = |bytes| String::from_utf8(bytes).expect("clients print text");
        if output.status.success() {
            Ok(to_text(output.stdout).trim().to_owned())
        } else {
            Err(to_text(output.stderr).trim().to_owned())
        }
    }

    /// Starts a long-running client whose output is read line by line.
    ///
    /// # Panics
    /// If it cannot be started.
    #[must_use]
    pub fn listen(&self, args: &[&str]) -> Listening {
        let mut command = self.command(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = Process::spawn(&mut command);
        let output = child.stdout.take().expect("it is piped");
        Listening {
            input: child.stdin.take(),
            lines: BufReader::new(output).lines(),
            child: Some(child),
        }
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        *self.running() = SortedMap::new();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// A long-running client process, which is killed on drop.
#[derive(Debug)]
pub struct Listening {
    child: Option<Process>,
    input: Option<ChildStdin>,
    lines: Lines<BufReader<ChildStdout>>,
}

// The implementation itself is part of the released API.
impl Drop for Listening {
    fn drop(&mut self) {
        drop(self.child.take());
    }
}

impl Listening {
    /// Waits for the next line. Returns `None` at the end of the output.
    ///
    /// # Panics
    /// If the line is not UTF-8.
    pub fn next_line(&mut self) -> Option<String> {
        self.lines.next().map(|line| line.expect("clients print text"))
    }

    /// The process ID.
    ///
    /// # Panics
    /// If the client was [killed](Self::kill).
    #[must_use]
    pub fn process(&self) -> u32 {
        self.child.as_ref().expect("it runs").id()
    }

    /// Kills the client with SIGKILL.
    pub fn kill(&mut self) {
        self.child = None;
    }

    /// Closes the client's standard input and waits for it to exit. Returns whether it succeeded.
    ///
    /// # Panics
    /// If the client was [killed](Self::kill).
    pub fn finish(mut self) -> bool {
        drop(self.input.take());
        let mut child = self.child.take().expect("it runs");
        child.wait().expect("it is ours").success()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_path_is_derived_for_both_cargo_layouts() {
        let example_path = |test: &str| built_example_path(Path::new(test), "counter");
        let expected_path = Some(PathBuf::from("/build/t/debug/examples/counter"));
        assert_eq!(example_path("/build/t/debug/deps/suite-1f"), expected_path);
        assert_eq!(example_path("/build/t/debug/build/raft/1f/out/suite-1f"), expected_path);
        assert_eq!(example_path("/t/suite-1f"), None);
    }

    #[test]
    fn the_example_path_is_read_from_cargo_output() {
        let cargo_output = r#"{"reason":"compiler-artifact","target":{"name":"raft"},"executable":null}
{"reason":"compiler-artifact","target":{"name":"counter"},"executable":"/far/counter"}
{"reason":"build-finished","success":true}"#;
        assert_eq!(
            executable_from_cargo_output(cargo_output, "counter"),
            Some("/far/counter".into())
        );
        assert_eq!(executable_from_cargo_output(cargo_output, "raft"), None);
    }
}
