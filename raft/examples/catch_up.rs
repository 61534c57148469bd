//! Measures how a group performs while an empty node catches up on a large state: client latency
//! before, during and after the catch-up, and the memory of every process.
//!
//! ```text
//! cargo run --release --example catch_up -- 1024       # MiB of state
//! ```

use bytes::Bytes;
use consensus_core::{Index, NodeId, StateMachine};
use net_quic::{Client, ClusterDir};
use raft::Raft;
use std::{
    collections::BTreeMap,
    env,
    error::Error,
    fs,
    net::{SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// Size in bytes of each value that fills the state.
const VALUE: usize = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(60);
/// A node counts as caught up when it lags by fewer entries than this, because the log keeps
/// growing.
const NEAR: u64 = 500;
/// Number of clients whose latency is measured. Each has one 256-byte call in flight.
const CLIENTS: u32 = 4;

/// Values by number. A snapshot shares them instead of copying.
#[derive(Default)]
struct Values(BTreeMap<u32, Bytes>);

impl StateMachine for Values {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        if let Some((number, _)) = command.split_first_chunk() {
            let value = Bytes::copy_from_slice(command);
            self.0.insert(u32::from_le_bytes(*number), value);
        }
        Bytes::new()
    }

    type Snapshot = std::collections::btree_map::IntoValues<u32, Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        self.0.clone().into_values()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        for chunk in chunks {
            let (number, _) = chunk.split_first_chunk().ok_or("a value without number")?;
            let number = u32::from_le_bytes(*number);
            self.0.insert(number, chunk);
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
    let words: Vec<String> = env::args().skip(1).collect();
    match &words[..] {
        [dir, addresses, node] => {
            let site = site(dir.as_ref(), &parse(addresses)?)?;
            let node = NodeId(node.parse()?);
            let mut node = site.start::<Raft, _>(node, Values::default()).await?;
            Ok(node.wait().await?)
        }
        [mebibytes] => drive(mebibytes.parse()?).await,
        _ => Err("usage: catch_up MEBIBYTES".into()),
    }
}

fn parse(addresses: &str) -> Result<Vec<SocketAddr>, Box<dyn Error>> {
    let addresses: Result<_, _> = addresses.split(',').map(str::parse).collect();
    Ok(addresses?)
}

fn site(dir: &Path, addresses: &[SocketAddr]) -> Result<ClusterDir, Box<dyn Error>> {
    Ok(ClusterDir::open_or_create(dir, addresses)?)
}

/// The node processes and their directory, which are removed on drop.
struct Nodes {
    dir: PathBuf,
    addresses: String,
    children: Vec<Child>,
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl Nodes {
    fn start(&mut self, node: usize) -> Result<(), Box<dyn Error>> {
        let mut command = Command::new(env::current_exe()?);
        command.arg(&self.dir).arg(&self.addresses);
        self.children.push(command.arg(node.to_string()).spawn()?);
        Ok(())
    }

    /// The peak memory of each node.
    fn memory(&self) -> String {
        let peak = |child: &Child| {
            let status = fs::read_to_string(format!("/proc/{}/status", child.id())).ok()?;
            let line = status.lines().find(|line| line.starts_with("VmHWM"))?;
            let kib: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
            Some(kib / 1024)
        };
        let peaks: Option<Vec<u64>> = self.children.iter().map(peak).collect();
        peaks.map_or("unknown".into(), |mib| format!("{mib:?} MiB at most"))
    }
}

async fn drive(mebibytes: usize) -> Result<(), Box<dyn Error>> {
    let sockets: Result<Vec<_>, _> = (0..3).map(|_| UdpSocket::bind("127.0.0.1:0")).collect();
    let addresses: Result<Vec<_>, _> = sockets?.iter().map(UdpSocket::local_addr).collect();
    let addresses = addresses?;
    let dir = env::current_dir()?.join(format!("target/catch-up-{}", std::process::id()));
    let site = site(&dir, &addresses)?;
    let text: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
    let mut nodes = Nodes {
        dir,
        addresses: text.join(","),
        children: Vec::new(),
    };
    nodes.start(1)?;
    nodes.start(2)?;
    let client = site.client()?;
    let started_at = Instant::now();
    fill(&client, (mebibytes << 20) / VALUE).await?;
    println!(
        "filled with {mebibytes} MiB in {:.1?}",
        started_at.elapsed()
    );

    let load = Load::start(&client).await?;
    // Nodes 1 and 2 may still be storing the initial state.
    tokio::time::sleep(Duration::from_secs(10)).await;
    load.take();
    tokio::time::sleep(Duration::from_secs(10)).await;
    println!("before  {}", load.take());
    println!("memory of nodes 1, 2: {}", nodes.memory());
    let started_at = Instant::now();
    nodes.start(3)?;
    let mut arrived = None;
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let Ok(text) = client.inspect(NodeId(3), TIMEOUT).await else {
            continue;
        };
        if number(&text, "received") > Some(0) {
            arrived.get_or_insert(started_at.elapsed());
        }
        let leader = client.inspect(NodeId(1), TIMEOUT).await?;
        if let Some(node_applied) = number(&text, "applied")
            && let Some(leader) = number(&leader, "applied")
            && node_applied + NEAR > leader
        {
            break;
        }
    }
    let elapsed = started_at.elapsed();
    println!("during  {}", load.take());
    match arrived {
        Some(arrived) => print!("node 3 has the snapshot after {arrived:.1?}"),
        None => print!("node 3 got no snapshot"),
    }
    println!(", and caught up after {elapsed:.1?}");
    tokio::time::sleep(Duration::from_secs(5)).await;
    println!("after   {}", load.take());
    println!("memory of nodes 1, 2, 3: {}", nodes.memory());
    let leader = client.inspect(NodeId(1), TIMEOUT).await?;
    let term = leader
        .split("term: ")
        .nth(1)
        .and_then(|rest| rest.split(',').next());
    println!("term {} in the end", term.unwrap_or("unknown"));
    load.stop();
    Ok(())
}

/// Returns the named field of a node's status.
fn number(status: &str, name: &str) -> Option<u64> {
    let (_, after) = status.split_once(&format!("\"{name}\":"))?;
    let digits = after.split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

async fn fill(client: &Client, count: usize) -> Result<(), Box<dyn Error>> {
    let mut tasks = Vec::new();
    for part in 0..8 {
        let mut session = client.session(TIMEOUT).await?;
        tasks.push(tokio::spawn(async move {
            for number in (part..count).step_by(8) {
                let mut value = vec![number as u8; VALUE];
                value[..4].copy_from_slice(&(number as u32).to_le_bytes());
                session
                    .call(value)
                    .await
                    .map_err(|error| error.to_string())?;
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
    waited: Arc<Mutex<Vec<Duration>>>,
    stopping: Arc<AtomicBool>,
}

impl Load {
    async fn start(client: &Client) -> Result<Self, Box<dyn Error>> {
        let load = Self {
            waited: Arc::default(),
            stopping: Arc::default(),
        };
        for number in 0..CLIENTS {
            let mut session = client.session(TIMEOUT).await?;
            let (waited, stopping) = (Arc::clone(&load.waited), Arc::clone(&load.stopping));
            tokio::spawn(async move {
                let mut body = vec![0; 256];
                body[..4].copy_from_slice(&(u32::MAX - number).to_le_bytes());
                while !stopping.load(Relaxed) {
                    let started_at = Instant::now();
                    if let Err(error) = session.call(body.clone()).await {
                        eprintln!("a client's call: {error}");
                    }
                    waited.lock().expect("no panic").push(started_at.elapsed());
                }
            });
        }
        Ok(load)
    }

    /// Returns the latency of the calls that completed since the previous call of this method.
    fn take(&self) -> String {
        let mut waited = std::mem::take(&mut *self.waited.lock().expect("no panic"));
        waited.sort_unstable();
        let Some(longest) = waited.last() else {
            return "no call has ended".into();
        };
        let calls = waited.len();
        let [p50, p99, p999] = [500, 990, 999].map(|share| waited[calls * share / 1000]);
        format!(
            "{calls} calls, p50 {p50:.1?}, p99 {p99:.1?}, p99.9 {p999:.1?}, longest {longest:.1?}"
        )
    }

    fn stop(&self) {
        self.stopping.store(true, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_without_completed_calls_has_no_latency() {
        let load = Load {
            waited: Arc::default(),
            stopping: Arc::default(),
        };
        assert_eq!(load.take(), "no call has ended");
        let call = Duration::from_millis(2);
        load.waited.lock().expect("no panic").push(call);
        assert_eq!(
            load.take(),
            "1 calls, p50 2.0ms, p99 2.0ms, p99.9 2.0ms, longest 2.0ms"
        );
    }
}
