//! Measures how a group performs while an empty node catches up on a large state: client latency
//! before, during and after the catch-up, and the memory of every process.
//!
//! ```text
//! cargo run --release --example catch_up -- 1024       # MiB of state
//! ```

use bytes::Bytes;
use consensus_core::{Index, NodeId, StateMachine};
use net_quic::{
    Client, ClusterDir,
    processes::{Process, free_addresses},
};
use raft::Raft;
use std::{
    collections::BTreeMap,
    env,
    error::Error,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// Size in bytes of each value that fills the state.
const VALUE_BYTES: usize = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(60);
/// A node counts as caught up when it lags by fewer entries than this, because the log keeps
/// growing.
const CAUGHT_UP_LAG_ENTRIES: u64 = 500;
/// Number of clients whose latency is measured. Each has one 256-byte call in flight.
const CLIENT_COUNT: u32 = 4;

/// Values by number. A snapshot shares them instead of copying.
#[derive(Default)]
struct Values(BTreeMap<u32, Bytes>);

impl StateMachine for Values {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        if let Some((key, _)) = command.split_first_chunk() {
            let value = Bytes::copy_from_slice(command);
            self.0.insert(u32::from_le_bytes(*key), value);
        }
        Bytes::new()
    }

    type Snapshot = std::collections::btree_map::IntoValues<u32, Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        self.0.clone().into_values()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        for chunk in chunks {
            let (key, _) = chunk.split_first_chunk().ok_or("a value without number")?;
            let key = u32::from_le_bytes(*key);
            self.0.insert(key, chunk);
        }
        Ok(())
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let Err(error) = run().await else {
        return ExitCode::SUCCESS;
    };
    eprintln!("{}", net_quic::explain(&*error));
    ExitCode::FAILURE
}

async fn run() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    match &args[..] {
        [dir, addresses, node] => {
            let cluster = open_cluster(dir.as_ref(), &parse_addresses(addresses)?)?;
            let node = NodeId(node.parse()?);
            let mut node = cluster.start::<Raft, _>(node, Values::default()).await?;
            Ok(node.wait().await?)
        }
        [state_mib] => measure_catch_up(state_mib.parse()?).await,
        _ => Err("usage: catch_up MEBIBYTES".into()),
    }
}

fn parse_addresses(addresses: &str) -> Result<Vec<SocketAddr>, Box<dyn Error>> {
    let addresses: Result<_, _> = addresses.split(',').map(str::parse).collect();
    Ok(addresses?)
}

fn open_cluster(dir: &Path, addresses: &[SocketAddr]) -> Result<ClusterDir, Box<dyn Error>> {
    Ok(ClusterDir::open_or_create(dir, addresses)?)
}

/// The node processes and their directory, which are removed on drop.
struct NodeProcesses {
    dir: PathBuf,
    addresses: String,
    children: Vec<Process>,
}

impl Drop for NodeProcesses {
    fn drop(&mut self) {
        self.children.clear();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl NodeProcesses {
    fn start(&mut self, node: usize) -> Result<(), Box<dyn Error>> {
        let mut command = Command::new(env::current_exe()?);
        command.arg(&self.dir).arg(&self.addresses);
        self.children.push(Process::spawn(command.arg(node.to_string())));
        Ok(())
    }

    /// The peak memory of each node.
    fn peak_memory(&self) -> String {
        let peak_mib = |child: &Process| {
            let status = fs::read_to_string(format!("/proc/{}/status", child.id())).ok()?;
            let line = status.lines().find(|line| line.starts_with("VmHWM"))?;
            let kib: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
            Some(kib / 1024)
        };
        let peaks_mib: Option<Vec<u64>> = self.children.iter().map(peak_mib).collect();
        peaks_mib.map_or("unknown".into(), |mib| format!("{mib:?} MiB at most"))
    }
}

async fn measure_catch_up(state_mib: usize) -> Result<(), Box<dyn Error>> {
    let addresses = free_addresses(3);
    let dir = env::current_dir()?.join(format!("target/catch-up-{}", std::process::id()));
    let cluster = open_cluster(&dir, &addresses)?;
    let address_texts: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
    let mut nodes = NodeProcesses { dir, addresses: address_texts.join(","), children: Vec::new() };
    nodes.start(1)?;
    nodes.start(2)?;
    let client = cluster.client()?;
    let started_at = Instant::now();
    fill_state(&client, (state_mib << 20) / VALUE_BYTES).await?;
    println!("filled with {state_mib} MiB in {:.1?}", started_at.elapsed());

    let load = Load::start(&client).await?;
    // Nodes 1 and 2 may still be storing the initial state.
    tokio::time::sleep(Duration::from_secs(10)).await;
    load.take_summary();
    tokio::time::sleep(Duration::from_secs(10)).await;
    println!("before  {}", load.take_summary());
    println!("memory of nodes 1, 2: {}", nodes.peak_memory());
    let started_at = Instant::now();
    nodes.start(3)?;
    let mut snapshot_arrival_time = None;
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let Ok(node_status) = client.inspect(NodeId(3), TIMEOUT).await else {
            continue;
        };
        if status_field(&node_status, "received") > Some(0) {
            snapshot_arrival_time.get_or_insert(started_at.elapsed());
        }
        let leader_status = client.inspect(NodeId(1), TIMEOUT).await?;
        if let Some(node_applied) = status_field(&node_status, "applied")
            && let Some(leader_applied) = status_field(&leader_status, "applied")
            && node_applied + CAUGHT_UP_LAG_ENTRIES > leader_applied
        {
            break;
        }
    }
    let catch_up_time = started_at.elapsed();
    println!("during  {}", load.take_summary());
    match snapshot_arrival_time {
        Some(snapshot_arrival_time) => {
            print!("node 3 has the snapshot after {snapshot_arrival_time:.1?}")
        }
        None => print!("node 3 got no snapshot"),
    }
    println!(", and caught up after {catch_up_time:.1?}");
    tokio::time::sleep(Duration::from_secs(5)).await;
    println!("after   {}", load.take_summary());
    println!("memory of nodes 1, 2, 3: {}", nodes.peak_memory());
    let leader_status = client.inspect(NodeId(1), TIMEOUT).await?;
    let term = leader_status.split("term: ").nth(1).and_then(|rest| rest.split(',').next());
    println!("term {} in the end", term.unwrap_or("unknown"));
    load.stop();
    Ok(())
}

/// Returns the named field of a node's status.
fn status_field(status: &str, name: &str) -> Option<u64> {
    let (_, rest) = status.split_once(&format!("\"{name}\":"))?;
    let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

async fn fill_state(client: &Client, value_count: usize) -> Result<(), Box<dyn Error>> {
    let mut tasks = Vec::new();
    for task_index in 0..8 {
        let mut session = client.session(TIMEOUT).await?;
        tasks.push(tokio::spawn(async move {
            for key in (task_index..value_count).step_by(8) {
                let mut value = vec![key as u8; VALUE_BYTES];
                value[..4].copy_from_slice(&(key as u32).to_le_bytes());
                session.call(value).await.map_err(|error| error.to_string())?;
            }
            Ok::<_, String>(())
        }));
    }
    for task in tasks {
        task.await??;
    }
    Ok(())
}

/// Clients that write continuously, and the latencies of their calls.
struct Load {
    latencies: Arc<Mutex<Vec<Duration>>>,
    is_stopping: Arc<AtomicBool>,
}

impl Load {
    async fn start(client: &Client) -> Result<Self, Box<dyn Error>> {
        let load = Self { latencies: Arc::default(), is_stopping: Arc::default() };
        for client_index in 0..CLIENT_COUNT {
            let mut session = client.session(TIMEOUT).await?;
            let (latencies, is_stopping) =
                (Arc::clone(&load.latencies), Arc::clone(&load.is_stopping));
            tokio::spawn(async move {
                let mut body = vec![0; 256];
                body[..4].copy_from_slice(&(u32::MAX - client_index).to_le_bytes());
                while !is_stopping.load(Relaxed) {
                    let started_at = Instant::now();
                    if let Err(error) = session.call(body.clone()).await {
                        eprintln!("a client's call: {error}");
                    }
                    latencies.lock().expect("no panic").push(started_at.elapsed());
                }
            });
        }
        Ok(load)
    }

    /// Returns the latency of the calls that completed since the previous call of this method.
    fn take_summary(&self) -> String {
        let mut latencies = std::mem::take(&mut *self.latencies.lock().expect("no panic"));
        latencies.sort_unstable();
        let Some(max_latency) = latencies.last() else {
            return "no call has ended".into();
        };
        let call_count = latencies.len();
        let [p50, p99, p999] =
            [500, 990, 999].map(|per_mille| latencies[call_count * per_mille / 1000]);
        format!(
            "{call_count} calls, p50 {p50:.1?}, p99 {p99:.1?}, p99.9 {p999:.1?}, longest {max_latency:.1?}"
        )
    }

    fn stop(&self) {
        self.is_stopping.store(true, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_without_completed_calls_has_no_latency() {
        let load = Load { latencies: Arc::default(), is_stopping: Arc::default() };
        assert_eq!(load.take_summary(), "no call has ended");
        let latency = Duration::from_millis(2);
        load.latencies.lock().expect("no panic").push(latency);
        assert_eq!(
            load.take_summary(),
            "1 calls, p50 2.0ms, p99 2.0ms, p99.9 2.0ms, longest 2.0ms"
        );
    }
}
