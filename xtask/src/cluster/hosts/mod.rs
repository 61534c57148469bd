//! `--hosts FILE`: nodes and clients on other machines, over ssh.
//!
//! One shell per machine stays open while the command runs, and is used to create directories, send
//! files and signal processes. When the shell exits, for any reason, it kills the nodes and removes
//! their directory. Each node has its own ssh connection for its standard input and output, and
//! exits when that closes. A lost shell is opened again before the next run.

mod address;
mod file;
mod hardware;
mod shell;
mod ssh;

pub(crate) use file::{Spec, read};
pub(crate) use shell::OpenShells;
pub(crate) use ssh::{Session, open_log, read_line};

use crate::{
    cluster::{directory::is_memory_fs_type, fault::Schedule, program},
    exit_status::refusal,
    proc::{self, CpuTicks, Usage},
};
use anyhow::{Context as _, bail};
use bench::report::model::Machine;
use consensus_core::{
    NodeId,
    fault::{Fault, FaultFamily},
};
use futures_util::future::join_all;
use rustix::process::Signal;
use shell::Shell;
use ssh::Ssh;
use std::{
    fmt, fs,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

/// The placement in reports when nodes and clients share one machine.
pub(crate) const SAME_HOST: &str = "same host";

/// The other machines. If there are none, everything runs locally.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hosts {
    /// The machines with the connections that this value uses.
    all: Vec<Arc<Host>>,
    /// The same machines with their newest connections, shared by all clones.
    newest: Arc<Mutex<Vec<Arc<Host>>>>,
    shells: OpenShells,
}

/// A machine that is ready to run a node, given a configuration.
#[derive(Debug)]
pub(crate) struct Host {
    spec: Spec,
    ssh: Ssh,
    shell: Shell,
    /// The operating system and the architecture, as `uname -sm` prints them.
    platform: String,
    machine: Machine,
    /// This command's directory on the machine. It is removed when the shell exits.
    base_dir: String,
    program: String,
    /// Differs from the address in `spec` if that is translated.
    listen_address: IpAddr,
    /// Whether the first node there responded to UDP from this machine.
    pub(super) first_probe_succeeded: OnceLock<bool>,
}

impl Hosts {
    /// Opens a shell on each machine, makes a directory, and copies this program where no path is
    /// given.
    ///
    /// # Errors
    /// A refusal that names the machine and the missing prerequisite.
    pub(crate) async fn open(
        specs: &[Spec],
        ssh_command: &str,
        shells: &OpenShells,
    ) -> anyhow::Result<Self> {
        let ssh_args: Vec<String> = ssh_command.split_whitespace().map(str::to_owned).collect();
        let mut hosts = Vec::new();
        for spec in specs {
            let ssh = Ssh::new(&ssh_args, &spec.ssh_destination);
            let host = Host::open(spec, ssh, shells).await.map_err(|error| {
                let reason = crate::exit_status::one_line(&error);
                refusal(format!("host {}: {reason}", spec.ssh_destination))
            })?;
            crate::output::eshowln!("host {}: ready in {}", spec.ssh_destination, host.base_dir);
            crate::output::eshowln!("host {}: {}", spec.ssh_destination, host.machine);
            hosts.push(Arc::new(host));
        }
        Ok(Self { all: hosts.clone(), newest: Arc::new(Mutex::new(hosts)), shells: shells.clone() })
    }

    /// The same machines, after connecting again to those whose connection was lost.
    ///
    /// # Errors
    /// Names a machine that cannot be reached any more.
    pub(crate) async fn reconnected(&self) -> anyhow::Result<Self> {
        let mut all = self.lock_newest().clone();
        let connection_states = join_all(all.iter().map(|host| host.is_connected())).await;
        for (index, is_connected) in connection_states.into_iter().enumerate() {
            if !is_connected {
                all[index] = Arc::new(all[index].reopen(&self.shells).await?);
                self.lock_newest()[index] = Arc::clone(&all[index]);
            }
        }
        Ok(Self { all, ..self.clone() })
    }

    /// Whether the newest connection to some machine is lost.
    pub(crate) async fn has_lost_connection(&self) -> bool {
        let all = self.lock_newest().clone();
        join_all(all.iter().map(|host| host.is_connected())).await.contains(&false)
    }

    fn lock_newest(&self) -> MutexGuard<'_, Vec<Arc<Host>>> {
        self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The machines as they were given.
    pub(crate) fn specs(&self) -> Vec<Spec> {
        self.all.iter().map(|host| host.spec.clone()).collect()
    }

    /// The machines to which nodes are assigned round-robin.
    pub(crate) fn for_nodes(&self) -> impl Iterator<Item = &Arc<Host>> + Clone {
        self.all.iter().filter(|host| host.spec.has_nodes)
    }

    /// The machines that run only clients.
    pub(crate) fn for_clients(&self) -> impl Iterator<Item = &Arc<Host>> {
        self.all.iter().filter(|host| !host.spec.has_nodes)
    }

    /// Whether nodes run on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.all.is_empty()
    }

    /// A node's machine; `None` if it runs locally.
    pub(crate) fn host_of(&self, node: NodeId) -> Option<&Arc<Host>> {
        let node_index = usize::from(node.0).saturating_sub(1);
        self.for_nodes().cycle().nth(node_index)
    }

    /// The first machine on which nodes keep their files in memory, and the directory there.
    pub(crate) async fn find_in_memory_directory(&self) -> Option<(&str, &str)> {
        for host in self.for_nodes() {
            if host.is_in_memory().await {
                return Some((host.spec.ssh_destination.as_str(), host.spec.directory.as_str()));
            }
        }
        None
    }

    /// Kills the nodes of one cluster on all machines, and removes their directories.
    pub(crate) fn remove_cluster(&self, cluster_name: &str) {
        for host in &self.all {
            let directory = host.cluster_directory(cluster_name);
            host.shell.enqueue_script(&cleanup_script(&directory, &format!("{directory}/*.pid")));
        }
    }

    /// The placement of the nodes, for reports.
    pub(crate) fn placement(specs: &[Spec]) -> String {
        let node_specs = specs.iter().filter(|spec| spec.has_nodes);
        let addresses: Vec<_> = node_specs.map(|spec| spec.address.to_string()).collect();
        match addresses[..] {
            [] => SAME_HOST.to_owned(),
            _ => format!("nodes on {}", addresses.join(", ")),
        }
    }

    /// # Errors
    /// A refusal when a fault can only be injected on this machine.
    pub(crate) fn validate_faults(specs: &[Spec], faults: &Schedule) -> anyhow::Result<()> {
        // Malicious peers send from 127.0.0.1, which reaches no other machine.
        let is_on_loopback = |spec: &Spec| spec.address.is_ipv4() && spec.address.is_loopback();
        let all_on_loopback = specs.iter().all(is_on_loopback);
        let needs_local_nodes = |fault: &Fault| {
            fault.family() == FaultFamily::Damage
                || (fault.family() == FaultFamily::Peer && !all_on_loopback)
                || matches!(fault, Fault::Slow(..) | Fault::Add(_) | Fault::Readmit(_))
        };
        match faults.faults.iter().find(|spec| needs_local_nodes(&spec.fault)) {
            Some(spec) if !specs.is_empty() => Err(refusal(format!(
                "--fault '{spec}' needs the nodes on this machine; leave --hosts out"
            ))),
            _ => Ok(()),
        }
    }
}

impl Host {
    async fn open(spec: &Spec, ssh: Ssh, shells: &OpenShells) -> anyhow::Result<Self> {
        let shell = Shell::open(&ssh, shells).await;
        let shell = shell.context("cannot be reached by ssh")?;
        let platform = shell.run_script("uname -sm").await?.trim().to_owned();
        let directory = &spec.directory;
        let mkdir_script =
            format!("umask 077; mkdir -p {directory} && mktemp -d {directory}/xtask-XXXXXX");
        let mkdir_result = shell.run_script(&mkdir_script).await;
        let base_dir = mkdir_result
            .with_context(|| {
                format!("cannot create a directory in {directory}; choose another with folder=PATH")
            })?
            .trim()
            .to_owned();
        // From here on the shell cleans up, whatever ends the connection.
        let cleanup = cleanup_script(&base_dir, &format!("{base_dir}/*/*.pid"));
        let trap_script = format!("trap '{cleanup}' EXIT; trap exit HUP INT TERM PIPE");
        shell.run_script(&trap_script).await?;
        let mut host = Self {
            program: format!("{base_dir}/program"),
            spec: spec.clone(),
            machine: hardware::describe(&shell, spec.address.to_string()).await,
            listen_address: address::listen_address(&shell, spec.address).await,
            ssh,
            shell,
            platform,
            base_dir,
            first_probe_succeeded: OnceLock::new(),
        };
        host.ensure_program().await?;
        Ok(host)
    }

    async fn is_connected(&self) -> bool {
        self.shell.run_script("true").await.is_ok()
    }

    /// Opens the machine again, in a new directory.
    async fn reopen(&self, shells: &OpenShells) -> anyhow::Result<Self> {
        let host = Self::open(&self.spec, self.ssh.clone(), shells)
            .await
            .with_context(|| self.to_string())?;
        // A shell that was killed, as by a reboot, has not cleaned up.
        let old_dir = &self.base_dir;
        host.shell.enqueue_script(&cleanup_script(old_dir, &format!("{old_dir}/*/*.pid")));
        crate::output::eshowln!("{host}: connected again");
        Ok(host)
    }

    /// Executes a script of a run. Its error names the machine.
    async fn run_script(&self, script: &str) -> anyhow::Result<String> {
        self.shell.run_script(script).await.with_context(|| self.to_string())
    }

    /// Makes sure that there is a program to run nodes with.
    async fn ensure_program(&mut self) -> anyhow::Result<()> {
        match &self.spec.program {
            None => self.copy_program().await,
            Some(program) => {
                let probe_result = self.probe_program(program).await;
                probe_result.with_context(|| {
                    format!(
                        "{program} does not run there; leave program= out to have this one copied"
                    )
                })?;
                self.program.clone_from(program);
                Ok(())
            }
        }
    }

    /// # Errors
    /// The machine's error output if the program does not run.
    async fn probe_program(&self, program: &str) -> anyhow::Result<()> {
        let probe_command = format!("{program} node --help > /dev/null");
        self.shell.run_script(&probe_command).await.map(drop)
    }

    async fn copy_program(&self) -> anyhow::Result<()> {
        let platform = &self.platform;
        let local_platform = std::process::Command::new("uname").arg("-sm").output()?;
        let local_platform = String::from_utf8_lossy(&local_platform.stdout).trim().to_owned();
        if local_platform != *platform {
            bail!(
                "it is {platform}, and this program is for {local_platform}; build one for it and name it with program=PATH"
            );
        }
        let program = fs::read(program::path()?).context("reading this program")?;
        let remote_path = &self.program;
        let upload_result = self.ssh.upload_program(&program, remote_path).await;
        upload_result.context("this program could not be copied there")?;
        // The machine's libraries may be older, or its file system mounted `noexec`.
        let probe_result = self.probe_program(remote_path).await;
        probe_result.with_context(|| {
            format!(
                "a copy of this program does not run in {}; build one for that machine and name it with program=PATH, \
                 or choose another directory with folder=PATH",
                self.spec.directory
            )
        })
    }

    /// Whether the machine reports that the nodes' directory is in memory.
    async fn is_in_memory(&self) -> bool {
        let script = format!("stat -f -c %t {}", self.base_dir);
        let fs_type = self.shell.run_script(&script).await.unwrap_or_default();
        u64::from_str_radix(fs_type.trim(), 16).is_ok_and(is_memory_fs_type)
    }

    /// The address at which others reach it.
    pub(crate) fn address(&self) -> IpAddr {
        self.spec.address
    }

    /// The address on which nodes listen there.
    pub(crate) const fn listen_address(&self) -> IpAddr {
        self.listen_address
    }

    /// Its hardware.
    pub(crate) const fn machine(&self) -> &Machine {
        &self.machine
    }

    /// The longest round trip from there to these nodes; `None` if one does not respond.
    pub(crate) async fn longest_round_trip(&self, addresses: &[SocketAddr]) -> Option<Duration> {
        let words: Vec<_> = addresses.iter().map(|address| format!("'{address}'")).collect();
        let script = format!("{} round-trip {}", self.program, words.join(" "));
        let output = self.shell.run_script(&script).await.ok()?;
        output.trim().parse().ok().map(Duration::from_micros)
    }

    /// The CPU time of the whole machine; `None` if it does not report that.
    pub(crate) async fn cpu_ticks(&self) -> Option<CpuTicks> {
        CpuTicks::parse(&self.shell.run_script("head -n 1 /proc/stat").await.ok()?)
    }

    /// The directory of one cluster there.
    pub(crate) fn cluster_directory(&self, cluster_name: &str) -> String {
        format!("{}/{cluster_name}", self.base_dir)
    }

    /// Sends text files from `local_dir` to a cluster's directory. Each is written under a temporary
    /// name first, because nodes share some of them and a starting node may be reading.
    ///
    /// # Errors
    /// When one cannot be read here or written there.
    pub(crate) async fn upload_files(
        &self,
        cluster_name: &str,
        local_dir: &Path,
        files: &[String],
    ) -> anyhow::Result<()> {
        let directory = self.cluster_directory(cluster_name);
        let mut script = format!("umask 077; mkdir -p {directory}");
        for file in files {
            let text = fs::read_to_string(local_dir.join(file))?;
            let heredoc_delimiter = format!("end-of-{:x}", rand::random::<u64>());
            script.push_str(&format!(
                " && {{ cat > {directory}/{file}.new <<'{heredoc_delimiter}'\n{}\n{heredoc_delimiter}\n}} && mv -f {directory}/{file}.new {directory}/{file}",
                text.trim_end()
            ));
        }
        self.run_script(&script).await.map(drop)
    }

    /// Formats a new disk for the node whose configuration is there.
    ///
    /// # Errors
    /// The node's error.
    pub(crate) async fn format_disk(&self, cluster_name: &str, node: NodeId) -> anyhow::Result<()> {
        let (program, directory) = (&self.program, self.cluster_directory(cluster_name));
        let format_command =
            format!("{program} node --config {directory}/node-{node}.toml --format");
        self.run_script(&format_command).await.map(drop)
    }

    /// Starts a node there, with its standard error in the local file `log`.
    ///
    /// # Errors
    /// If the machine cannot be reached.
    pub(crate) async fn start_node(
        &self,
        cluster_name: &str,
        node: NodeId,
        log: &Path,
    ) -> anyhow::Result<Session> {
        let (program, directory) = (&self.program, self.cluster_directory(cluster_name));
        let script = format!(
            "echo $$ > {directory}/node-{node}.pid; exec {program} node --config {directory}/node-{node}.toml"
        );
        self.ssh.start(&script, Some(log)).await.with_context(|| self.to_string())
    }

    /// Starts a load generator there. Its process ID goes into a file, so that it is
    /// killed together with the nodes.
    ///
    /// # Errors
    /// If the machine cannot be reached, or the generator's lines would be changed on the way.
    pub(crate) async fn start_load_generator(
        &self,
        cluster_name: &str,
        index: usize,
    ) -> anyhow::Result<Session> {
        let (program, directory) = (&self.program, self.cluster_directory(cluster_name));
        let script =
            format!("echo $$ > {directory}/load-{index}.pid; exec {program} load {directory}");
        let session = self.ssh.start(&script, None).await?;
        session.require_binary("connect without a terminal, or run the clients on this machine")?;
        Ok(session)
    }

    /// Signals a process there, without waiting.
    ///
    /// # Errors
    /// If the signal is not one that nodes are sent.
    pub(crate) fn signal(&self, signal: Signal, pid: u32) -> anyhow::Result<()> {
        // By name, because the numbers of STOP and CONT differ between Linux and macOS.
        let signal_name = match signal {
            Signal::KILL => "KILL",
            Signal::TERM => "TERM",
            Signal::STOP => "STOP",
            Signal::CONT => "CONT",
            other => bail!("{other:?} cannot be sent to another machine"),
        };
        self.shell.enqueue_script(&format!("kill -s {signal_name} {pid}"));
        Ok(())
    }

    /// The resources that a process there has used.
    ///
    /// # Errors
    /// If the process is gone, or the system does not report them.
    pub(crate) async fn usage(&self, pid: u32) -> anyhow::Result<Usage> {
        if !self.platform.starts_with("Linux") {
            let ps_output = self.shell.run_script(&format!("ps -o time= -p {pid}")).await?;
            return Ok(proc::parse_ps(&ps_output)?);
        }
        // One script, so that the distance to the machine delays the sample only once.
        let files =
            self.shell.run_script(&format!("cat /proc/{pid}/stat /proc/{pid}/status")).await?;
        let (stat, status) = files.split_once('\n').unwrap_or((&files, ""));
        Ok(proc::parse_proc(stat, status)?)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {}", self.spec.ssh_destination)
    }
}

/// A script without quotes that kills the nodes whose process IDs are in `pid_files`, and removes their
/// directory. Most nodes exit when their connection closes, but a paused one does not notice. A
/// process ID may have been reused, so the script checks that the command line names the directory.
fn cleanup_script(directory: &str, pid_files: &str) -> String {
    format!(
        "for f in {pid_files}; do p=$(cat $f) && \
         {{ cat /proc/$p/cmdline || ps -ww -o args= -p $p; }} | grep -qF {directory} && kill -9 $p; \
         done 2>/dev/null; rm -rf {directory}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_only_faults_are_rejected_for_remote_hosts() {
        let specs = read(Path::new("10.0.0.1,10.0.0.2")).expect("two addresses");
        for fault in ["badcert:2/expired@1s", "garbage:2@1s", "rot:2@1s"] {
            let faults = Schedule::new(&[fault.to_owned()], 3, Duration::from_secs(5));
            let faults = faults.expect(fault);
            let error = Hosts::validate_faults(&specs, &faults).expect_err(fault);
            assert!(error.to_string().contains("leave --hosts out"), "{error}");
            Hosts::validate_faults(&[], &faults).expect("the nodes are here");
        }
    }

    #[tokio::test]
    async fn a_lost_connection_names_its_host_and_is_opened_again() {
        let directory = tempfile::tempdir().expect("a directory");
        let ssh = directory.path().join("ssh");
        fs::write(&ssh, "while [ $# -gt 2 ]; do shift; done; exec sh -c \"$2\"")
            .expect("it is ours");
        let mut specs = read(Path::new("me@127.0.0.1,")).expect("an address");
        specs[0].program = Some("true".to_owned());
        specs[0].directory = directory.path().join("far").display().to_string();
        let shells = OpenShells::default();
        let hosts = Hosts::open(&specs, &format!("sh {}", ssh.display()), &shells).await;
        let hosts = hosts.expect("there is a shell");
        let error = hosts.all[0].run_script("kill -9 $$").await.expect_err("the shell is gone");
        assert_eq!(error.to_string(), "host me@127.0.0.1");
        assert!(hosts.has_lost_connection().await);

        let reconnected = hosts.reconnected().await.expect("the host accepts connections");
        assert!(reconnected.all[0].is_connected().await && !hosts.has_lost_connection().await);
        assert!(!Path::new(&hosts.all[0].base_dir).exists());
    }
}
