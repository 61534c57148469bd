//! Test helper: a cluster of processes in a temporary directory, and its clients.

use bytes::Bytes;
use consensus_core::{ClientId, NodeId, Sequence, kv, service::Answer};
pub(crate) use net_quic::processes::free_addresses;
use net_quic::{
    Client, Identity, Limits,
    processes::Process,
    testing::{block_retrying, retry, until},
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};
use tempfile::TempDir;
use tokio::task::JoinHandle;

/// Time limit after which a cluster counts as broken; a working one needs much less.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A temporary directory for one test. It is removed when the test ends.
pub(crate) struct TestDir(
    pub(crate) PathBuf,
    #[expect(dead_code, reason = "removes the directory on drop")] TempDir,
);

impl TestDir {
    pub(crate) fn new(name: &str) -> Self {
        Self::new_in(Path::new(env!("CARGO_TARGET_TMPDIR")), name)
    }

    /// Like `new`, under a path that a shell reads as one word, wherever the repository is.
    pub(crate) fn with_shell_safe_path(name: &str) -> Self {
        Self::new_in(&std::env::temp_dir(), name)
    }

    fn new_in(parent: &Path, name: &str) -> Self {
        let directory = TempDir::with_prefix_in(format!("operate-{name}-"), parent).unwrap();
        Self(directory.path().to_owned(), directory)
    }

    /// A command that runs in the directory.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(crate::program());
        command.args(args).current_dir(&self.0);
        command.env_remove("RUST_LOG");
        command
    }

    /// Runs a command in the directory.
    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// The number of its entries whose names start with `prefix`.
    pub(crate) fn count_with_prefix(&self, prefix: &str) -> usize {
        let entries = fs::read_dir(&self.0).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with(prefix)).count()
    }

    /// The exit status of a command whose standard output is closed, as after `| head -1`.
    pub(crate) fn exit_code_with_closed_stdout(&self, args: &[&str]) -> Option<i32> {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        self.command(args).stdout(writer).status().unwrap().code()
    }

    /// The output of a command that must exit with `status`: standard output for zero, otherwise
    /// standard error.
    pub(crate) fn expect_exit(&self, status: i32, args: &[&str]) -> String {
        let deadline = Instant::now() + TIMEOUT;
        let (output, stderr) = loop {
            let output = self.run(args);
            let stderr = String::from_utf8(output.stderr.clone()).unwrap();
            // A busy machine has elections at any moment.
            let is_electing = args.first() == Some(&"inspect") && stderr.contains("no node leads");
            if status != 0 || output.status.success() || !is_electing || Instant::now() > deadline {
                break (output, stderr);
            }
        };
        assert_eq!(output.status.code(), Some(status), "{args:?}: {stderr}");
        match status {
            0 => String::from_utf8(output.stdout).unwrap(),
            _ => stderr,
        }
    }
}

/// The addresses in the form of `--at`.
pub(crate) fn join_addresses(addresses: &[SocketAddr]) -> String {
    let addresses: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
    addresses.join(",")
}

/// A minimal configuration of a Raft node whose certificates are in `certs`.
pub(crate) fn node_config(node: u16, addresses: &[SocketAddr]) -> String {
    let listen = addresses[usize::from(node) - 1];
    let mut text = format!(
        "algorithm = \"raft\"\nnode = {node}\nlisten = \"{listen}\"\ndata = \"data-{node}\"\n\
         [identity]\ncertificate = \"certs/node-{node}.pem\"\nkey = \"certs/node-{node}.key\"\n\
         authority = \"certs/ca.pem\"\n"
    );
    for (peer, address) in (1..).zip(addresses) {
        text += &format!("[[peer]]\nnode = {peer}\naddress = \"{address}\"\n");
    }
    text
}

/// Running node processes.
pub(crate) struct Cluster {
    pub(crate) dir: PathBuf,
    pub(crate) addresses: Vec<SocketAddr>,
    children: BTreeMap<u16, Process>,
}

impl Cluster {
    /// The nodes of a directory from `found`, `restore` or `recover`, none of which runs.
    pub(crate) const fn stopped(dir: PathBuf, addresses: Vec<SocketAddr>) -> Self {
        Self { dir, addresses, children: BTreeMap::new() }
    }

    /// Starts the nodes of such a directory.
    pub(crate) fn start(dir: PathBuf, addresses: Vec<SocketAddr>) -> Self {
        let mut cluster = Self::stopped(dir, addresses);
        for node in 1..=cluster.addresses.len() as u16 {
            cluster.start_node(node, Path::new(crate::program()));
        }
        cluster
    }

    /// Bootstraps a cluster of three and starts it.
    pub(crate) fn bootstrap(directory: &TestDir, algorithm: &str) -> Self {
        let addresses = free_addresses(3);
        let address_list = join_addresses(&addresses);
        directory
            .expect_exit(0, &["found", "old", "--at", &address_list, "--algorithm", algorithm]);
        Self::start(directory.0.join("old"), addresses)
    }

    /// Bootstraps and starts three Raft nodes that each host `group_count` groups.
    pub(crate) fn bootstrap_groups(directory: &TestDir, group_count: u32) -> Self {
        Self::bootstrap_with(directory, "raft", &format!("groups = {group_count}"))
    }

    /// Three nodes whose files begin with `config_line`.
    pub(crate) fn bootstrap_with(directory: &TestDir, algorithm: &str, config_line: &str) -> Self {
        let addresses = free_addresses(3);
        let address_list = join_addresses(&addresses);
        directory
            .expect_exit(0, &["found", "old", "--at", &address_list, "--algorithm", algorithm]);
        let dir = directory.0.join("old");
        for node in 1..=3 {
            let file = dir.join(format!("node-{node}.toml"));
            let text = fs::read_to_string(&file).unwrap();
            fs::write(&file, format!("{config_line}\n{text}")).unwrap();
        }
        Self::start(dir, addresses)
    }

    /// Adds a node, starts it and promotes it. Returns its address.
    pub(crate) fn add_node(&mut self, directory: &TestDir, node: u16) -> String {
        let run_members = |args: &[&str]| {
            let command = ["members", "--config", "old/node-1.toml"];
            directory.expect_exit(0, &[&command, args].concat())
        };
        let (address, node_arg) = (free_addresses(1)[0].to_string(), node.to_string());
        let output = run_members(&["--add", &address]);
        assert!(output.starts_with(&format!("node {node_arg} belongs")), "{output}");
        self.start_node(node, Path::new(crate::program()));
        run_members(&["--promote", &node_arg]);
        address
    }

    pub(crate) fn config_path(&self, node: u16) -> PathBuf {
        self.dir.join(format!("node-{node}.toml"))
    }

    /// The file with the node's standard error.
    pub(crate) fn log_path(&self, node: u16) -> PathBuf {
        self.dir.join(format!("node-{node}.log"))
    }

    /// Waits until a node has logged this text. Returns its whole log.
    pub(crate) fn wait_for_log(&self, node: u16, text: &str) -> String {
        block_retrying(TIMEOUT, || {
            let log = fs::read_to_string(self.log_path(node)).unwrap();
            if log.contains(text) { Ok(log) } else { Err(log) }
        })
    }

    /// Sets top-level keys of every node's file, as an operator does with an editor. The nodes
    /// apply them at SIGHUP.
    pub(crate) fn configure(&self, settings: &[(&str, &str)]) {
        for node in self.children.keys() {
            let file = self.config_path(*node);
            let text = fs::read_to_string(&file).unwrap();
            let is_retained = |line: &&str| {
                let key = line.split(" = ").next().unwrap();
                settings.iter().all(|(changed_key, _)| *changed_key != key)
            };
            let new_values = settings.iter().filter(|(_, value)| !value.is_empty());
            let new_lines = new_values.map(|(key, value)| format!("{key} = {value}"));
            let kept_lines = text.lines().filter(is_retained).map(str::to_owned);
            let lines: Vec<_> = new_lines.chain(kept_lines).collect();
            fs::write(&file, lines.join("\n")).unwrap();
        }
    }

    pub(crate) fn signal(&self, node: u16, signal: Signal) {
        kill_process(Pid::from_child(&self.children[&node]), signal).unwrap();
    }

    /// SIGHUP to every node.
    pub(crate) fn send_sighup(&self) {
        for node in self.children.keys() {
            self.signal(*node, Signal::HUP);
        }
    }

    /// Kills one node, as the loss of its machine does.
    pub(crate) fn kill_node(&mut self, node: u16) {
        self.children.remove(&node).unwrap();
    }

    pub(crate) fn start_node(&mut self, node: u16, program: &Path) {
        self.start_with(node, Command::new(program));
    }

    /// Readmits a node whose disk is lost, and starts it.
    pub(crate) fn rejoin_node(&mut self, node: u16) {
        self.rejoin_with(node, Path::new(crate::program()));
    }

    /// Like `rejoin_node`, but runs `program`.
    pub(crate) fn rejoin_with(&mut self, node: u16, program: &Path) {
        let mut command = Command::new(program);
        command.args(["node", "--rejoin"]).arg(&self.dir);
        self.start_with(node, command);
    }

    /// Starts a node whose log is not read, as when its terminal was closed.
    pub(crate) fn start_with_closed_stderr(&mut self, node: u16) {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        self.start_with_stderr(node, Command::new(crate::program()), writer);
    }

    fn start_with(&mut self, node: u16, command: Command) {
        let log = self.log_path(node);
        let log = fs::File::options().create(true).append(true).open(log);
        self.start_with_stderr(node, command, log.unwrap());
    }

    pub(crate) fn start_with_stderr(
        &mut self,
        node: u16,
        mut command: Command,
        log: impl Into<Stdio>,
    ) {
        if command.get_envs().all(|(name, _)| name != "RUST_LOG") {
            command.env_remove("RUST_LOG");
        }
        command.stderr(log);
        if command.get_args().len() == 0 {
            command.arg("node");
        }
        let node_command = command.arg("--config").arg(self.config_path(node));
        self.children.insert(node, Process::spawn(node_command));
    }

    pub(crate) fn is_running(&mut self, node: u16) -> bool {
        self.children.get_mut(&node).unwrap().is_running()
    }

    /// Stops a node as a service manager does.
    pub(crate) fn stop_node(&mut self, node: u16) {
        let mut child = self.children.remove(&node).unwrap();
        // A majority can serve before this node has installed its signal handlers.
        block_retrying(TIMEOUT, || {
            (!child.is_running() || handles_sigterm(child.id()))
                .then_some(())
                .ok_or("it is starting")
        });
        let status = child.terminate();
        assert!(status.success(), "{status}: {:?}", fs::read_to_string(self.log_path(node)));
    }

    /// Waits for a node that exits by itself.
    pub(crate) fn wait_for_exit(&mut self, node: u16) -> ExitStatus {
        let child = self.children.get_mut(&node).unwrap();
        block_retrying(TIMEOUT, || child.try_wait().unwrap().ok_or("it runs"))
    }

    /// Kills all nodes, as a power loss does.
    pub(crate) fn kill_all(&mut self) {
        for child in self.children.values_mut() {
            let _ = child.kill();
        }
        self.children.clear();
    }

    /// Must be called inside a runtime.
    pub(crate) fn client(&self, role: &str) -> Client {
        let file = |name: &str| self.dir.join(name);
        let (certificate, key) = (format!("{role}.pem"), format!("{role}.key"));
        let identity = Identity::load(&file(&certificate), &file(&key), &file("ca.pem")).unwrap();
        let addresses = (1..).map(NodeId).zip(self.addresses.iter().copied());
        Client::connect(addresses.collect(), &identity, Limits::default(), None).unwrap()
    }
}

/// One call of a client, repeated until there is a result.
pub(crate) async fn call(
    client: &Client,
    id: ClientId,
    sequence: u64,
    operation: Option<kv::Operation>,
) -> Bytes {
    let deadline = Instant::now() + TIMEOUT;
    let body = operation.map_or_else(Bytes::new, |operation| kv::encode(&operation));
    loop {
        let timeout = Duration::from_secs(2);
        let call = client.call(id, Sequence(sequence), body.clone(), timeout);
        match call.await {
            Ok(Answer::Done(result)) => return result,
            other => assert!(Instant::now() < deadline, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The status of a node, as `cargo xtask inspect --json` shows it; `None` while it does not respond.
pub(crate) async fn inspect(operator: &Client, node: u16) -> Option<serde_json::Value> {
    let text = operator.inspect(NodeId(node), Duration::from_secs(2)).await;
    Some(serde_json::from_str(&text.ok()?).unwrap())
}

/// Waits until every running node's status has this property.
pub(crate) async fn wait_for_all_nodes(
    cluster: &Cluster,
    condition_description: &str,
    condition: impl Fn(&serde_json::Value) -> bool,
) {
    let operator = cluster.client("operator");
    for node in cluster.children.keys() {
        let attempt = async || match inspect(&operator, *node).await {
            Some(status) if condition(&status) => Ok(()),
            status => Err(format!("node {node} never {condition_description}: {status:?}")),
        };
        retry(TIMEOUT, attempt).await;
    }
}

/// The value and version of a key; version zero when there is none.
pub(crate) async fn get(client: &Client, key: &str) -> (u64, Bytes) {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let result = call(client, ClientId(1), 1, Some(kv::Operation::Get { key })).await;
    match consensus_core::Wire::decode(result).unwrap() {
        kv::Outcome::Value { version, value, .. } => (version.0, value),
        other => panic!("{other:?}"),
    }
}

/// A client that writes one key after another, `key-0`, `key-1`, …, until it is stopped. No request may fail.
pub(crate) struct Load {
    /// Number of keys that have been acknowledged, in their order.
    pub(crate) write_count: Arc<AtomicU64>,
    stop_flag: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Load {
    pub(crate) fn start(client: Client) -> Self {
        Self::with_key_prefix(client, "key")
    }

    /// Starts a load whose keys have the prefix `prefix`.
    pub(crate) fn with_key_prefix(client: Client, prefix: &'static str) -> Self {
        Self::with_requests(client, move |write_index| {
            kv::put(format!("{prefix}-{write_index}").as_bytes(), &write_index.to_le_bytes())
        })
    }

    /// Starts a load that sends `make_request(n)` as its n-th request.
    pub(crate) fn with_requests(
        client: Client,
        make_request: impl Fn(u64) -> Bytes + Send + 'static,
    ) -> Self {
        let (write_count, stop_flag) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let (task_write_count, task_stop_flag) = (Arc::clone(&write_count), Arc::clone(&stop_flag));
        let task = tokio::spawn(async move {
            let mut session = client.session(TIMEOUT).await.unwrap();
            while task_stop_flag.load(SeqCst) == 0 {
                let request = make_request(task_write_count.load(SeqCst));
                session.call(request).await.expect("no request fails");
                task_write_count.fetch_add(1, SeqCst);
            }
        });
        Self { write_count, stop_flag, task }
    }

    /// Waits for `count` further writes.
    pub(crate) async fn wait_for_writes(&self, count: u64) {
        let target_count = self.write_count.load(SeqCst) + count;
        let is_reached = || {
            assert!(!self.task.is_finished(), "a request has failed");
            self.write_count.load(SeqCst) >= target_count
        };
        until("more keys are written", is_reached).await;
    }

    /// Stops the load while its cluster is unresponsive. Returns how many keys were acknowledged.
    pub(crate) fn abandon(self) -> u64 {
        self.task.abort();
        self.write_count.load(SeqCst)
    }

    /// Stops the load. Returns how many keys were written, all acknowledged.
    pub(crate) async fn finish(self) -> u64 {
        self.stop_flag.store(1, SeqCst);
        self.task.await.expect("no request failed");
        self.write_count.load(SeqCst)
    }
}

/// Checks that a cluster has exactly the first keys of a [`Load`], at least `min_count`. Returns their number.
pub(crate) async fn verify_keys(client: &Client, min_count: u64) -> u64 {
    verify_keys_with_prefix(client, "key", min_count).await
}

/// Like `verify_keys`, for a load whose keys have the prefix `prefix`.
pub(crate) async fn verify_keys_with_prefix(client: &Client, prefix: &str, min_count: u64) -> u64 {
    let mut key_count = 0;
    loop {
        let (version, value) = get(client, &format!("{prefix}-{key_count}")).await;
        if version == 0 {
            assert!(key_count >= min_count, "{key_count} of {min_count} keys are there");
            return key_count;
        }
        assert_eq!(value[..], u64::to_le_bytes(key_count));
        key_count += 1;
    }
}

fn handles_sigterm(process_id: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{process_id}/status")).unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    u64::from_str_radix(mask.trim(), 16).unwrap() & (1 << (Signal::TERM.as_raw() - 1)) != 0
}
