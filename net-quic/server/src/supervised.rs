//! The protocol between a node and the process that started it: one line of JSON each way. The node reports
//! its address, then receives the addresses of its peers. So every node may bind port 0, and two clusters
//! never compete for a port.
//!
//! ```text
//! node    → stdout   {"ready":{"node":1,"address":"127.0.0.1:40123"}}
//! parent  → stdin    {"peers":[{"node":1,"address":"127.0.0.1:40123"},…]}
//! ```
//!
//! If the parent is on another machine, the node exits when its input closes. A parent that injects
//! disk faults then sends commands, and gets a response to each:
//!
//! ```text
//! parent  → stdin    {"disk":"eio 50"}
//! node    → stdout   {"refused":null}
//! ```

use anyhow::{Context as _, bail};
use rustix::process::{Signal, getpid, getppid, kill_process};
use serde::{Deserialize, Serialize};
use std::{
    env, fs,
    io::{BufRead as _, Write as _},
    net::SocketAddr,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    time::Duration,
};

/// How often the parent is checked on systems without a parent-death signal.
const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The address of one node.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct NodeAddress {
    /// The node ID.
    pub node: u16,
    /// Its QUIC address.
    pub address: SocketAddr,
}

/// The message of the node.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Ready {
    /// The node's own address.
    #[serde(rename = "ready")]
    pub node_address: NodeAddress,
}

/// The message of the parent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Peers {
    /// The addresses of all nodes, including the receiver.
    pub peers: Vec<NodeAddress>,
}

/// A fault for the node's disk.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct DiskCommand {
    /// Such as `eio 50`.
    #[serde(rename = "disk")]
    pub fault: String,
}

/// The node's response to a [`DiskCommand`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct DiskResponse {
    /// Why the command was rejected; null if it was executed.
    #[serde(rename = "refused")]
    pub rejection_reason: Option<String>,
    /// Whether the previous fault was still pending.
    #[serde(rename = "waited", default)]
    pub was_fault_pending: bool,
}

/// Kills this process when its parent exits, for any reason.
///
/// On Linux the kernel sends SIGKILL, which also ends a stopped process. It does so when the *thread*
/// that started this process exits, so a parent must start nodes from a thread that lives as long as
/// they should.
///
/// # Errors
/// When the parent has died before the call.
pub fn die_with(parent_pid: u32) -> anyhow::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
        .context("asking to be killed with the parent")?;
    if !is_parent(parent_pid) {
        bail!("process {parent_pid}, which started this node, has exited");
    }
    if !cfg!(target_os = "linux") {
        watch_parent(parent_pid)?;
    }
    Ok(())
}

fn is_parent(process_id: u32) -> bool {
    getppid().is_some_and(|pid| pid.as_raw_nonzero().get().unsigned_abs() == process_id)
}

/// Starts a thread that kills this process once it has been reparented.
///
/// The thread does not run while the node is stopped. But each node has its own process group, and
/// POSIX sends SIGHUP and SIGCONT to a group with a stopped member when the group becomes orphaned.
fn watch_parent(parent_pid: u32) -> anyhow::Result<()> {
    let watch = move || {
        while is_parent(parent_pid) {
            std::thread::sleep(PARENT_CHECK_INTERVAL);
        }
        let _ = kill_process(getpid(), Signal::KILL);
    };
    let thread = std::thread::Builder::new().name("parent watcher".to_owned());
    thread.spawn(watch).context("starting a thread")?;
    Ok(())
}

/// Sets the process name to the program's, so that `pgrep` finds it. The parent starts it as
/// `/proc/self/exe`, so the kernel would call it `exe`.
pub fn take_name() {
    let program = env::args_os().next().unwrap_or_default();
    if let Some(name) = Path::new(&program).file_name() {
        // The name is only cosmetic.
        let _ = fs::write("/proc/self/comm", name.as_bytes());
    }
}

/// Reports this node's address to the parent.
pub fn report_ready(address: NodeAddress) -> anyhow::Result<()> {
    print_json_line(&Ready { node_address: address })
        .context("telling the parent that the node is ready")
}

fn print_json_line(message: &impl Serialize) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    serde_json::to_writer(&mut out, message)?;
    writeln!(out)?;
    Ok(out.flush()?)
}

/// Receives disk commands on a separate thread until the parent exits, and then kills this process
/// if `ends_with_parent`. `execute` executes a command, and returns whether the previous fault was
/// still pending.
pub fn serve_disk_commands(
    ends_with_parent: bool,
    mut execute: impl FnMut(&str) -> Result<bool, String> + Send + 'static,
) -> anyhow::Result<()> {
    let read_commands = move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            let command = serde_json::from_str(&line).map_err(|error| error.to_string());
            let result = command.and_then(|DiskCommand { fault }| execute(&fault));
            let response = DiskResponse {
                was_fault_pending: result == Ok(true),
                rejection_reason: result.err(),
            };
            if print_json_line(&response).is_err() {
                break;
            }
        }
        if ends_with_parent {
            // No parent is left to request a graceful shutdown.
            let _ = kill_process(getpid(), Signal::KILL);
        }
    };
    // The thread is never joined: it reads until the parent exits, and the node may exit first.
    std::thread::Builder::new()
        .name("disk commands".to_owned())
        .spawn(read_commands)
        .context("starting a thread")?;
    Ok(())
}

/// Waits for the addresses of the peers.
pub fn read_peers() -> anyhow::Result<Peers> {
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line)?;
    serde_json::from_str(&line).context("the parent's line about the peers")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        io::BufReader,
        process::{Command, Stdio},
    };

    /// Runs itself as the child of a shell and ends the shell.
    #[test]
    fn without_help_from_linux_a_child_dies_with_its_parent() {
        const PARENT_ENV_VAR: &str = "XTASK_TEST_PARENT";
        if let Ok(parent_pid) = env::var(PARENT_ENV_VAR) {
            watch_parent(parent_pid.parse().expect("a process ID")).expect("a thread");
            crate::output::showln!("\nwatching");
            std::thread::sleep(Duration::from_secs(60));
            return crate::output::showln!("survived");
        }
        let script = format!("{PARENT_ENV_VAR}=$$ \"$0\" --nocapture \"$1\" & read line");
        let mut shell = Command::new("sh")
            .args(["-c", &script])
            .arg(env::current_exe().expect("the test program"))
            .arg("supervised::tests::without_help_from_linux")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("there is a shell");
        let output = BufReader::new(shell.stdout.take().expect("it is piped"));
        let mut lines = output.lines().map_while(Result::ok);
        let watching_line = lines.find(|line| line.starts_with("watching"));
        // `wait` closes the shell's input.
        shell.wait().expect("it exits");
        assert_eq!(watching_line.as_deref(), Some("watching"));
        assert_eq!(lines.next(), None);
    }
}
