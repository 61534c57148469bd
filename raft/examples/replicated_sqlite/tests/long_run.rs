//! A long run of three node processes with a database that is much larger than their memory.
//! Linux only. With the defaults it takes over ten minutes and needs about 40 GB of disk space.
//!
//! ```text
//! MEGABYTES=5000 DURATION=600 cargo test --release --test long_run -- --ignored --nocapture
//! ```
//!
//! Clients write throughout, at the rate that reaches `MEGABYTES` after `DURATION` seconds. At
//! `REPLACE_AT` percent of that size (default 50), a node is replaced by a blank one. Once that has
//! caught up, random nodes are killed at random moments, at least `KILLS` times (default 10).
//! `SEED` repeats those choices, and `TMPDIR` selects the disk.
#![allow(clippy::unwrap_used)]

use consensus_core::{NodeId, runtime::Management as _, runtime::until_known};
use net_quic::{
    ClusterDir, SessionPool,
    processes::{Process, free_addresses},
};
use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io::{BufRead as _, BufReader},
    net::SocketAddr,
    path::PathBuf,
    process::{Command, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};
use tempfile::TempDir;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until, timeout},
};

const MEMORY_MAX_MIB: u64 = 300;
const RESTART_TIME_MAX: Duration = Duration::from_secs(2);
/// Longer than any single step takes.
const TIMEOUT: Duration = Duration::from_secs(1_800);
const WRITER_COUNT: usize = 8;
const ROWS_PER_COMMAND: u64 = 8;
const ROW_BYTES: u64 = 4_000;

fn env_parameter(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |value| value.parse().expect(name))
}

fn random(seed: u64, draw_number: u64) -> u64 {
    let mut hasher = DefaultHasher::new();
    (seed, draw_number).hash(&mut hasher);
    hasher.finish()
}

/// The node processes, which are killed on drop, and their directory.
struct Nodes {
    dir: PathBuf,
    addresses: Vec<SocketAddr>,
    children: Mutex<BTreeMap<NodeId, Process>>,
    /// The peak resident memory of each node over all its starts, in KiB.
    peak_kib_by_node: Mutex<BTreeMap<NodeId, u64>>,
}

impl Nodes {
    fn log(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}.log"))
    }

    /// Starts a node, and returns the time until it has every committed command.
    async fn start(&self, node: NodeId, args: &[&str]) -> Duration {
        let addresses: Vec<_> = self.addresses.iter().map(ToString::to_string).collect();
        let log = File::options().create(true).append(true).open(self.log(node));
        let started_at = Instant::now();
        let mut command = Command::new(env!("CARGO_BIN_EXE_replicated_sqlite"));
        command.arg(&self.dir).arg(addresses.join(",")).args(args);
        let mut child = Process::spawn(command.stdout(Stdio::piped()).stderr(log.unwrap()));
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        self.children.lock().unwrap().insert(node, child);
        let line = timeout(TIMEOUT, spawn_blocking(move || lines.next())).await;
        let line = line.expect("the node becomes ready").unwrap();
        assert!(line.is_some(), "node {node} exited while it started");
        started_at.elapsed()
    }

    async fn run(&self, node: NodeId) -> Duration {
        self.start(node, &["run", &node.to_string()]).await
    }

    /// Reads the kernel's high-water marks, which also cover the time between two samples.
    fn sample_memory(&self) {
        for (node, child) in &*self.children.lock().unwrap() {
            let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
            let peak_text = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
            // A process that has exited has no such line; `kill` reports it.
            let Some(peak_text) = peak_text else { continue };
            let peak_kib = peak_text.trim_end_matches("kB").trim().parse().unwrap();
            let mut peak_kib_by_node = self.peak_kib_by_node.lock().unwrap();
            let highest_kib = peak_kib_by_node.entry(*node).or_default();
            *highest_kib = (*highest_kib).max(peak_kib);
        }
    }

    /// Sends SIGKILL.
    fn kill(&self, node: NodeId) {
        self.sample_memory();
        let mut child = self.children.lock().unwrap().remove(&node).unwrap();
        assert_eq!(child.try_wait().unwrap(), None, "node {node} exited");
        drop(child);
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in (1..=4).map(NodeId).filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.log(node)).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(15)..].join("\n");
            println!("--- node {node}\n{tail}");
        }
    }
}

#[derive(Default)]
struct Load {
    started_commands: AtomicU64,
    acknowledged_commands: AtomicU64,
    should_stop: AtomicBool,
}

impl Load {
    fn bytes(&self) -> u64 {
        self.acknowledged_commands.load(SeqCst) * ROWS_PER_COMMAND * ROW_BYTES
    }

    /// Sends command number `n` no earlier than `n` times `command_interval` after `started_at`.
    async fn write(
        self: Arc<Self>,
        sessions: SessionPool,
        started_at: Instant,
        command_interval: Duration,
    ) {
        while !self.should_stop.load(SeqCst) {
            let command_number = self.started_commands.fetch_add(1, SeqCst);
            sleep_until(started_at + command_interval.mul_f64(command_number as f64)).await;
            let row = |row| {
                let word = format!("{:016x}", random(command_number, row));
                format!("('{}')", word.repeat(ROW_BYTES as usize / word.len()))
            };
            let rows: Vec<_> = (0..ROWS_PER_COMMAND).map(row).collect();
            let text = format!("INSERT INTO documents VALUES {}", rows.join(","));
            match sessions.call(text).await {
                Ok(response) => {
                    assert_eq!(response, "+");
                    self.acknowledged_commands.fetch_add(1, SeqCst);
                }
                Err(error) => println!("command {command_number} has an unknown outcome: {error}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over ten minutes and 40 GB of disk space"]
async fn a_large_database_needs_little_memory_and_survives_kills() {
    let target_bytes = env_parameter("MEGABYTES", 5_000) * 1_000_000;
    let duration = Duration::from_secs(env_parameter("DURATION", 600));
    let replace_at_bytes = target_bytes / 100 * env_parameter("REPLACE_AT", 50);
    let kills_min = env_parameter("KILLS", 10) as usize;
    let seed = env_parameter("SEED", std::process::id().into());

    let mut addresses = free_addresses(4);
    let blank_address = addresses.pop().unwrap().to_string();
    let temp_dir = TempDir::new().unwrap();
    let dir = temp_dir.path().join("cluster");
    let cluster = ClusterDir::open_or_create(&dir, &addresses).unwrap();
    let nodes =
        Nodes { dir, addresses, children: Mutex::default(), peak_kib_by_node: Mutex::default() };
    let database_file = |node| cluster.data(node).with_extension("sqlite");
    let [node_1, node_2, lost_node, blank_node] = [1, 2, 3, 4].map(NodeId);
    tokio::join!(nodes.run(node_1), nodes.run(node_2), nodes.run(lost_node));
    let operator = cluster.operator().unwrap();
    let sessions = cluster.client().unwrap().session_pool(TIMEOUT);
    let create_result = sessions.call("CREATE TABLE documents (body TEXT)").await;
    assert_eq!(create_result.unwrap(), "+");

    let (load, started_at) = (Arc::new(Load::default()), Instant::now());
    let command_interval =
        duration.mul_f64((ROWS_PER_COMMAND * ROW_BYTES) as f64 / target_bytes as f64);
    let write =
        |_| tokio::spawn(Arc::clone(&load).write(sessions.clone(), started_at, command_interval));
    let writers: Vec<_> = (0..WRITER_COUNT).map(write).collect();
    let log_progress = |event: String| {
        let (seconds, megabytes) = (started_at.elapsed().as_secs(), load.bytes() / 1_000_000);
        let peak = nodes.peak_kib_by_node.lock().unwrap().values().max().copied();
        let peak = peak.unwrap_or_default() >> 10;
        println!("{seconds:5} s {megabytes:6} MB, peak {peak:3} MiB  {event}");
    };

    let scenario = async {
        log_progress(format!("seed {seed}"));
        while load.bytes() < replace_at_bytes {
            assert!(!writers.iter().any(|writer| writer.is_finished()));
            sleep(Duration::from_millis(100)).await;
        }
        log_progress(format!("node {lost_node} is replaced by the blank node {blank_node}"));
        nodes.kill(lost_node);
        fs::remove_dir_all(cluster.data(lost_node)).unwrap();
        fs::remove_file(database_file(lost_node)).unwrap();
        let removal = until_known(TIMEOUT, |remaining| operator.remove(lost_node, remaining));
        removal.await.unwrap();
        let catch_up_time = nodes.start(blank_node, &["join", "4", &blank_address]).await;
        log_progress(format!("node {blank_node} has caught up in {catch_up_time:.1?}"));

        let mut restart_times = Vec::new();
        loop {
            // The last restart happens at the full size.
            let is_last = restart_times.len() + 1 >= kills_min
                && load.bytes() >= target_bytes
                && started_at.elapsed() >= duration;
            let random_bits = random(seed, restart_times.len() as u64);
            sleep((duration / 30).mul_f64((random_bits % 1_000) as f64 / 1_000.0)).await;
            let node = [node_1, node_2, blank_node][(random_bits / 1_000 % 3) as usize];
            nodes.kill(node);
            let restart_time = nodes.run(node).await;
            log_progress(format!("node {node} serves {restart_time:.2?} after SIGKILL"));
            restart_times.push(restart_time);
            if is_last {
                break;
            }
        }
        load.should_stop.store(true, SeqCst);
        for writer in writers {
            writer.await.unwrap();
        }
        log_progress("the clients have stopped".into());
        let report = operator.compare_checksums(TIMEOUT).await.unwrap();
        log_progress("the checksums are computed".into());
        (restart_times, report)
    };
    let sampler = async {
        for sample in 1_u64.. {
            nodes.sample_memory();
            sleep(Duration::from_millis(100)).await;
            if sample % 300 == 0 {
                log_progress(String::new());
            }
        }
    };
    let (mut restart_times, report) = tokio::select! {
        outcome = scenario => outcome,
        () = sampler => unreachable!(),
    };
    nodes.sample_memory();

    let rows = sessions.call("SELECT max(rowid) FROM documents").await;
    let rows = rows.unwrap();
    let row_count: u64 = str::from_utf8(&rows[1..]).unwrap().trim().parse().unwrap();
    let [acknowledged_rows, attempted_rows] = [&load.acknowledged_commands, &load.started_commands]
        .map(|count| count.load(SeqCst) * ROWS_PER_COMMAND);
    let file_bytes = fs::metadata(database_file(blank_node)).unwrap().len();
    let peak_kib_by_node = nodes.peak_kib_by_node.lock().unwrap().clone();
    let last_restart_time = *restart_times.last().unwrap();
    restart_times.sort();
    let (median_restart, slowest_restart) =
        (restart_times[restart_times.len() / 2], restart_times[restart_times.len() - 1]);
    println!("database: {file_bytes} bytes, {row_count} rows, {acknowledged_rows} acknowledged");
    for (node, peak_kib) in &peak_kib_by_node {
        println!("node {node}: peak resident memory {} MiB", peak_kib >> 10);
    }
    let kill_count = restart_times.len();
    println!(
        "{kill_count} restarts: median {median_restart:.2?}, slowest {slowest_restart:.2?}, last {last_restart_time:.2?}"
    );
    println!("{report}");

    assert!(report.all_agree() && report.replicas.len() == 3);
    let is_complete = (acknowledged_rows..=attempted_rows).contains(&row_count);
    assert!(is_complete, "rows were lost or duplicated");
    assert!(acknowledged_rows * ROW_BYTES >= target_bytes);
    assert_eq!(peak_kib_by_node.len(), 4, "every node was sampled");
    assert!(peak_kib_by_node.values().all(|peak_kib| *peak_kib < MEMORY_MAX_MIB << 10));
    assert!(slowest_restart <= RESTART_TIME_MAX, "a restart took {slowest_restart:?}");
}
