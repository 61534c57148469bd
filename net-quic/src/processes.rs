//! Test support that runs nodes as a user does: each a process of an example, `kill -9`, clients that print.
//! Feature `processes`.
//!
//! The examples have one shape: `EXAMPLE DIR ADDRESS,… run NODE` is a node in the foreground, and any
//! other words after the addresses are a client's. Whatever goes wrong here is the test's failure: it
//! panics.

use consensus_core::{NodeId, sorted::SortedMap};
use serde_json::Value;
use std::{
    fs,
    io::{BufRead, BufReader, Lines},
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    ops::Range,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

/// Ports that no system gives to a socket which asks for any: Linux begins with 32,768.
const STEADY: Range<u32> = 10_000..32_000;

/// Ports of this machine that were free a moment ago. They stay free while a node is down, unless a program asks for
/// them by number.
///
/// # Panics
/// When none is free.
#[must_use]
pub fn free_addresses(count: usize) -> Vec<SocketAddr> {
    static ASKED: AtomicU32 = AtomicU32::new(0);
    // Tests that run at the same time in other processes begin elsewhere.
    let first = std::process::id().wrapping_mul(499);
    let any = STEADY.filter_map(|_| {
        let number = first.wrapping_add(ASKED.fetch_add(1, Relaxed));
        let port = STEADY.start + number % (STEADY.end - STEADY.start);
        let port = u16::try_from(port).expect("a port");
        // Some tests use the port for TCP.
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
        UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()
    });
    let sockets = any.take(count);
    let address = |socket: UdpSocket| socket.local_addr().expect("a bound socket has one");
    let addresses: Vec<_> = sockets.map(address).collect();
    assert_eq!(addresses.len(), count, "no port is free");
    addresses
}

/// An example of `package`: see [`build_example`].
///
/// # Panics
/// When it cannot be built, or cargo does not run this test.
#[must_use]
pub fn example(package: &str, name: &str) -> PathBuf {
    build_example(package, &[], name)
}

/// An example of `package` with `features`: as `cargo test` has built it, which builds all examples, if that is
/// current; else built now.
///
/// # Panics
/// When it cannot be built, or cargo does not run this test.
#[must_use]
pub fn build_example(package: &str, features: &[&str], name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("the test itself");
    if let Some(built) = built(&test, name).filter(|built| is_current(built)) {
        return built;
    }
    let cargo = std::env::var_os("CARGO").expect("cargo runs the tests");
    let mut build = Command::new(cargo);
    build.args(["build", "--quiet", "--offline", "--package", package]);
    build.args(["--features", &features.join(","), "--example", name]);
    build.arg("--message-format=json-render-diagnostics");
    if test.iter().any(|folder| folder == "release") {
        build.arg("--release");
    }
    // Cargo describes a test's package in its environment. The build script of `ring` would run again
    // because of that, and everything above it be built again: now, and by the next build without them.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            build.env_remove(name);
        }
    }
    let output = build.stderr(Stdio::inherit()).output();
    let output = output.expect("cargo can be run");
    assert!(output.status.success(), "{name} cannot be built");
    let told = executable(&String::from_utf8_lossy(&output.stdout), name);
    told.expect("cargo says where it has put an example")
}

/// Where an example is, in what cargo prints with `--message-format=json`.
fn executable(printed: &str, name: &str) -> Option<PathBuf> {
    printed.lines().find_map(|line| {
        let message: Value = serde_json::from_str(line).ok()?;
        let is_it = message["target"]["name"] == name;
        let path = message["executable"].as_str().filter(|_| is_it)?;
        Some(PathBuf::from(path))
    })
}

/// Whether a program is there and none of its sources is younger. Cargo itself cannot be asked: asked to build
/// one package it chooses other features for what is below, and builds all of it anew.
fn is_current(program: &Path) -> bool {
    let changed = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    // Cargo's list of sources, `PROGRAM: SOURCE SOURCE…`, with `\ ` for a space in a name.
    let Ok(list) = fs::read_to_string(program.with_extension("d")) else {
        return false;
    };
    let Some((_, sources)) = list.trim_end().split_once(": ") else {
        return false;
    };
    let sources = sources.replace("\\ ", "\0");
    let built = changed(program);
    built.is_some()
        && sources.split(' ').all(|source| {
            let source = source.replace('\0', " ");
            changed(Path::new(&source)).is_some_and(|source| Some(source) <= built)
        })
}

/// Where cargo puts an example, seen from a test: in `PROFILE/deps/`, or since Rust 1.100 in
/// `PROFILE/build/PACKAGE/HASH/out/`. With a `build-dir` of its own the test does not tell.
fn built(test: &Path, name: &str) -> Option<PathBuf> {
    let mut folders = test.ancestors().skip(1);
    let tests = folders.find(|folder| folder.ends_with("deps") || folder.ends_with("build"))?;
    Some(tests.parent()?.join("examples").join(name))
}

/// Processes of one example in a folder of their own. All are gone when this is dropped.
#[derive(Debug)]
pub struct Processes {
    example: PathBuf,
    dir: PathBuf,
    addresses: String,
    running: Mutex<SortedMap<NodeId, Child>>,
}

impl Processes {
    /// Of a cluster of `nodes`, none of which runs yet, in `dir`, which is emptied first and goes in
    /// the end.
    #[must_use]
    pub fn new(example: PathBuf, dir: PathBuf, nodes: u16) -> Self {
        let _ = fs::remove_dir_all(&dir);
        let addresses = free_addresses(nodes.into());
        let addresses: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
        Self {
            example,
            dir,
            addresses: addresses.join(","),
            running: Mutex::default(),
        }
    }

    /// The same, in the system's folder for temporary files, and all nodes run. `test` sets it apart
    /// from other tests' clusters.
    ///
    /// # Panics
    /// When a process cannot be started.
    #[must_use]
    pub fn start(example: PathBuf, test: &str, nodes: u16) -> Self {
        let name = example.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("{name}-{test}-{}", std::process::id());
        let processes = Self::new(example, std::env::temp_dir().join(name), nodes);
        (1..=nodes).for_each(|node| processes.run(NodeId(node)));
        processes
    }

    /// A thread that panics with it has failed the test already.
    fn running(&self) -> MutexGuard<'_, SortedMap<NodeId, Child>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The example with these words.
    #[must_use]
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.example);
        command.arg(&self.dir).arg(&self.addresses).args(words);
        command
    }

    /// Starts a node.
    ///
    /// # Panics
    /// When that fails, or it runs.
    pub fn run(&self, node: NodeId) {
        let command = self.command(&["run", &node.to_string()]);
        self.run_as(node, command);
    }

    /// Starts a node by a [`command`](Self::command) of one's own.
    ///
    /// # Panics
    /// When that fails, or it runs.
    pub fn run_as(&self, node: NodeId, mut command: Command) {
        let child = command.spawn().expect("the example can be run");
        let before = self.running().insert(node, child);
        assert!(before.is_none(), "node {node} runs twice");
    }

    /// Whether a node does not run, for whatever reason.
    ///
    /// # Panics
    /// When the system does not say.
    pub fn has_ended(&self, node: NodeId) -> bool {
        let mut running = self.running();
        let child = running.get_mut(&node);
        child.is_none_or(|child| child.try_wait().expect("it is ours").is_some())
    }

    /// SIGKILL: no shutdown, no sync. Does nothing to a node that is dead.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn kill(&self, node: NodeId) {
        let child = self.running().remove(&node);
        if let Some(child) = child {
            end(child);
        }
    }

    /// What a client prints.
    ///
    /// # Errors
    /// The client's error message.
    ///
    /// # Panics
    /// When it cannot be started, or prints no text.
    pub fn ask(&self, words: &[&str]) -> Result<String, String> {
        let output = self.command(words).output().expect("it runs");
        let text = |bytes| String::from_utf8(bytes).expect("clients print text");
        if output.status.success() {
            Ok(text(output.stdout).trim().to_owned())
        } else {
            Err(text(output.stderr).trim().to_owned())
        }
    }

    /// A client that goes on printing.
    ///
    /// # Panics
    /// When it cannot be started.
    #[must_use]
    pub fn listen(&self, words: &[&str]) -> Listening {
        let mut command = self.command(words);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("it runs");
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
        let running = std::mem::take(&mut *self.running());
        running.into_values().for_each(end);
        let _ = fs::remove_dir_all(&self.dir);
    }
}

fn end(mut child: Child) {
    child.kill().expect("it is ours");
    child.wait().expect("it is ours");
}

/// A client that goes on printing. Killed when this is dropped.
#[derive(Debug)]
pub struct Listening {
    child: Option<Child>,
    input: Option<ChildStdin>,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Listening {
    /// Waits for the next line; none when there will be no more.
    ///
    /// # Panics
    /// When it is no text.
    pub fn next_line(&mut self) -> Option<String> {
        self.lines
            .next()
            .map(|line| line.expect("clients print text"))
    }

    /// Its process.
    ///
    /// # Panics
    /// When it was [killed](Self::kill).
    #[must_use]
    pub fn process(&self) -> u32 {
        self.child.as_ref().expect("it runs").id()
    }

    /// SIGKILL.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn kill(&mut self) {
        if let Some(child) = self.child.take() {
            end(child);
        }
    }

    /// Ends its input, and waits for its end. Whether it ended well.
    ///
    /// # Panics
    /// When it was [killed](Self::kill).
    pub fn finish(mut self) -> bool {
        drop(self.input.take());
        let mut child = self.child.take().expect("it runs");
        child.wait().expect("it is ours").success()
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_example_is_found_from_where_any_cargo_puts_tests() {
        let found = |test: &str| built(Path::new(test), "counter");
        let example = Some(PathBuf::from("/build/t/debug/examples/counter"));
        assert_eq!(found("/build/t/debug/deps/suite-1f"), example);
        assert_eq!(found("/build/t/debug/build/raft/1f/out/suite-1f"), example);
        assert_eq!(found("/t/suite-1f"), None);
    }

    #[test]
    fn cargo_is_believed_where_it_has_put_an_example() {
        let printed = r#"{"reason":"compiler-artifact","target":{"name":"raft"},"executable":null}
{"reason":"compiler-artifact","target":{"name":"counter"},"executable":"/far/counter"}
{"reason":"build-finished","success":true}"#;
        assert_eq!(executable(printed, "counter"), Some("/far/counter".into()));
        assert_eq!(executable(printed, "raft"), None);
    }
}
