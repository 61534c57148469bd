//! Load test with hostile connections: measures their memory cost to a node, and their effect on an
//! honest client.
//!
//! ```text
//! cargo run --release -p net-quic --example hostile            # everything, about three minutes
//! cargo run --release -p net-quic --example hostile -- idle    # one of them
//! ```
//!
//! | attack | traffic |
//! |---|---|
//! | `full` | 10,000 silent connections from one client, against the default limits |
//! | `idle` | the same, against a node that accepts them all |
//! | `slow` | 1,000 connections that send one byte of a frame every half second |
//! | `garbage` | 1 GiB of random packets, a third of which look like QUIC |
//! | `noise` | a valid hello, then random bytes as frames, repeated for ten seconds |
//! | `oversize` | a valid hello, then a frame that claims 4 GiB, repeated for ten seconds |
//! | `flood` | ten seconds of handshakes from one address: without a certificate, or stalled |
//!
//! The attack runs in a second process, from 127.0.0.2, so that the measured memory is only the
//! node's. Meanwhile one client sends requests continuously, and another connects. If any request
//! fails, the program exits with status 1 at the end.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use consensus_core::{Boot, ClientId, ClusterId, DiskId, NodeId, Sequence, service::Answer};
use net_quic::{
    Client, ClusterCa, Counter, Endpoint, EndpointConfig, Gateway, Identity, Limits, Role,
    hostile::{self, CLIENT, Hello, Raw},
};
use std::{
    collections::BTreeMap,
    net::{SocketAddr, UdpSocket},
    path::Path,
    process::{Child, Command},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{sync::Semaphore, task::JoinSet, time::sleep};

const CLUSTER: ClusterId = ClusterId(0x1d1e);
const ATTACKS: [&str; 7] = ["full", "idle", "slow", "garbage", "noise", "oversize", "flood"];
const CONNECTION_COUNT: usize = 10_000;
const SLOW_CONNECTION_COUNT: usize = 1_000;
const GARBAGE_BYTES: usize = 1 << 30;
/// The duration of open-ended attacks.
const ATTACK_DURATION: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(20);

struct Echo;

impl Gateway for Echo {
    async fn call(&self, _: ClientId, _: Sequence, body: Bytes) -> Answer {
        Answer::Done(body)
    }
}

#[tokio::main]
async fn main() {
    if !cfg!(target_os = "linux") {
        eprintln!("error: this example needs Linux, for /proc and the address 127.0.0.2");
        std::process::exit(2);
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let mut failed_count = 0;
    match args[..] {
        [] => {
            for attack in ATTACKS {
                failed_count += measure_attack(attack).await;
            }
        }
        [attack] if ATTACKS.contains(&attack) => failed_count += measure_attack(attack).await,
        [attack, address, directory] if ATTACKS.contains(&attack) => {
            let ca = ClusterCa::load(Path::new(directory)).unwrap();
            let address = address.parse().expect("an address");
            AttackClient { address, ca }.attack(attack).await;
        }
        _ => {
            eprintln!("usage: hostile [{}]", ATTACKS.join("|"));
            std::process::exit(2);
        }
    }
    if failed_count > 0 {
        eprintln!("{failed_count} calls of honest clients failed");
        std::process::exit(1);
    }
}

/// The second process, which is killed on drop.
struct AttackerProcess(Child);

impl Drop for AttackerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the number of failed requests of honest clients.
async fn measure_attack(attack: &str) -> usize {
    // For the CA's files, which the second process reads.
    let directory = tempfile::tempdir().unwrap();
    let ca = ClusterCa::generate(CLUSTER).unwrap();
    ca.save(directory.path()).unwrap();
    let mut limits = Limits::default();
    if attack == "idle" {
        (limits.clients, limits.clients_of_one) = (2 * CONNECTION_COUNT, 2 * CONNECTION_COUNT);
    }
    let endpoint = Endpoint::bind(EndpointConfig {
        node: NodeId(1),
        boot: Boot(1),
        disk: DiskId(1),
        cluster: CLUSTER,
        address: ([127, 0, 0, 1], 0).into(),
        identity: ca.issue(Role::Node(NodeId(1))).unwrap(),
        members: BTreeMap::new(),
        limits,
        link: None,
    })
    .unwrap();
    endpoint.serve(Echo, String::new);
    let address = endpoint.local_address().unwrap();
    let honest_client = client(&ca, address);
    let mut call_stats = CallStats::default();
    while call_stats.latencies.len() < 2_000 {
        call_stats.measure_one(&honest_client).await;
    }
    println!("{attack}: alone    {}, {} MiB", call_stats.summary(), resident_bytes() >> 20);

    let mut attacker = AttackerProcess(
        Command::new(std::env::current_exe().unwrap())
            .args([attack, &address.to_string()])
            .arg(directory.path())
            .spawn()
            .unwrap(),
    );
    let (mut call_stats, mut peak_bytes) = (CallStats::default(), 0);
    let started_at = Instant::now();
    let mut new_client_task = tokio::spawn(time_new_client(ca, address));
    let mut new_client_latency = None;
    // Run until the attack is over, or for at most 90 s.
    while started_at.elapsed() < Duration::from_secs(90) && attacker.0.try_wait().unwrap().is_none()
    {
        call_stats.measure_one(&honest_client).await;
        peak_bytes = peak_bytes.max(resident_bytes());
        if new_client_latency.is_none() && new_client_task.is_finished() {
            new_client_latency = Some((&mut new_client_task).await.unwrap());
        }
    }
    let new_client_latency = match new_client_latency {
        Some(new_client_latency) => new_client_latency,
        None => new_client_task.await.unwrap(),
    };
    let new_client_summary = match new_client_latency {
        Some(new_client_latency) => {
            format!("was served after {} ms", new_client_latency.as_millis())
        }
        None => "was not served".to_owned(),
    };
    println!(
        "{attack}: attacked {}, at most {} MiB; another client {new_client_summary}",
        call_stats.summary(),
        peak_bytes >> 20,
    );
    let stats = endpoint.stats();
    let counters: Vec<String> = Counter::ALL
        .iter()
        .skip_while(|counter| **counter != Counter::StaleBoot)
        .chain([&Counter::ClientsConnected])
        .filter(|counter| stats.count(**counter) > 0)
        .map(|counter| format!("{} {}", counter.name(), stats.count(*counter)))
        .collect();
    println!("{attack}: counted  {}", counters.join(", "));
    drop(attacker);
    // Dead connections are released after the idle timeout.
    sleep(Duration::from_secs(8)).await;
    println!("{attack}: after    {} MiB", resident_bytes() >> 20);
    call_stats.failed_count + usize::from(new_client_latency.is_none())
}

fn client(ca: &ClusterCa, address: SocketAddr) -> Client {
    let identity = ca.issue(Role::Client).unwrap();
    let nodes = [(NodeId(1), address)].into();
    Client::connect(nodes, &identity, Limits::default(), None).unwrap()
}

/// Connects during the attack. Returns the time until the first response, if there is one.
async fn time_new_client(ca: ClusterCa, address: SocketAddr) -> Option<Duration> {
    sleep(Duration::from_secs(2)).await;
    let started_at = Instant::now();
    let mut call_stats = CallStats::default();
    call_stats.measure_one(&client(&ca, address)).await;
    (call_stats.failed_count == 0).then(|| started_at.elapsed())
}

/// Sends requests sequentially.
#[derive(Default)]
struct CallStats {
    latencies: Vec<Duration>,
    failed_count: usize,
}

impl CallStats {
    async fn measure_one(&mut self, honest_client: &Client) {
        let started_at = Instant::now();
        let (sequence, body) = (self.latencies.len() as u64, Bytes::from_static(b"hello"));
        let call = honest_client.call(ClientId(1), Sequence(sequence), body, TIMEOUT);
        self.failed_count += usize::from(call.await.is_err());
        self.latencies.push(started_at.elapsed());
    }

    fn summary(&mut self) -> String {
        self.latencies.sort_unstable();
        let percentile =
            |percent: usize| self.latencies[(self.latencies.len() - 1) * percent / 100].as_micros();
        let (p50, p99, max) = (percentile(50), percentile(99), percentile(100));
        format!(
            "{} calls, {} failed, p50 {p50} us, p99 {p99} us, longest {max} us",
            self.latencies.len(),
            self.failed_count
        )
    }
}

/// The resident memory of this process, in bytes.
fn resident_bytes() -> u64 {
    // Not `statm`, which counts pages: some ARM systems have larger ones.
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.unwrap().split_whitespace().next().unwrap();
    kib.parse::<u64>().unwrap() << 10
}

/// The second process.
struct AttackClient {
    address: SocketAddr,
    ca: ClusterCa,
}

impl AttackClient {
    async fn attack(&self, attack: &str) {
        match attack {
            "full" | "idle" => {
                self.hold_connections(CONNECTION_COUNT, Duration::from_secs(60), None).await
            }
            "slow" => {
                self.hold_connections(SLOW_CONNECTION_COUNT, ATTACK_DURATION * 2, Some(0)).await
            }
            "garbage" => self.send_random_packets(),
            "noise" => self.send_after_hello(|attempt| vec![attempt as u8 | 1; 64 << 10]).await,
            "oversize" => self.send_after_hello(|_| u32::MAX.to_le_bytes().to_vec()).await,
            _ => self.flood().await,
        }
    }

    fn config(&self, identity: &Identity, presents_certificate: bool) -> quinn::ClientConfig {
        hostile::config(identity, presents_certificate, CLIENT, None).unwrap()
    }

    async fn dial(&self, socket: &quinn::Endpoint, config: &quinn::ClientConfig) -> Option<Raw> {
        let target = (CLUSTER, NodeId(1));
        let raw_connection = hostile::dial(socket.clone(), self.address, target, config.clone());
        raw_connection.await.ok()
    }

    /// Holds connections for `hold_duration` after the last one opens. Each sends nothing, or one byte of
    /// a frame every half second.
    async fn hold_connections(
        &self,
        connection_count: usize,
        hold_duration: Duration,
        trickled_byte: Option<u8>,
    ) {
        let config = self.config(&self.ca.issue(Role::Client).unwrap(), true);
        let handshake_permits = Arc::new(Semaphore::new(16));
        let mut connections = JoinSet::new();
        // Use several sockets, to simulate several machines.
        let sockets: Vec<_> = (0..16).map(|_| hostile::socket_at(2).unwrap()).collect();
        for connection_index in 0..connection_count {
            let permit = handshake_permits.clone().acquire_owned().await.unwrap();
            let (socket, config) =
                (sockets[connection_index % sockets.len()].clone(), config.clone());
            let address = self.address;
            connections.spawn(async move {
                let target = (CLUSTER, NodeId(1));
                let Ok(raw_connection) = hostile::dial(socket, address, target, config).await
                else {
                    return;
                };
                let handshake = raw_connection.settle(&Hello::of(CLUSTER, 0, 0)).await;
                drop(permit);
                let Ok((mut stream, _responses)) = handshake else {
                    return;
                };
                if let Some(byte) = trickled_byte {
                    // Start a frame of 64 KiB.
                    let mut write_result = stream.write_all(&(64_u32 << 10).to_le_bytes()).await;
                    while write_result.is_ok() {
                        sleep(Duration::from_millis(500)).await;
                        write_result = stream.write_all(&[byte]).await;
                    }
                }
                raw_connection.connection.closed().await;
            });
            while connections.try_join_next().is_some() {}
        }
        let _ = tokio::time::timeout(hold_duration, async {
            while connections.join_next().await.is_some() {}
        })
        .await;
    }

    /// Sends random packets as fast as possible.
    fn send_random_packets(&self) {
        let socket = UdpSocket::bind(("127.0.0.2", 0)).unwrap();
        let mut rng_state = 0x9e37_79b9_7f4a_7c15_u64;
        let (mut packet, mut sent_bytes) = ([0; 1200], 0);
        while sent_bytes < GARBAGE_BYTES {
            for word in packet.chunks_exact_mut(8) {
                rng_state ^= rng_state << 13;
                rng_state ^= rng_state >> 7;
                rng_state ^= rng_state << 17;
                word.copy_from_slice(&rng_state.to_le_bytes());
            }
            if rng_state.is_multiple_of(3) {
                // Start like a handshake, so that the packet is parsed further.
                packet[..5].copy_from_slice(&[0xc3, 0, 0, 0, 1]);
            }
            if socket.send_to(&packet, self.address).is_ok() {
                sent_bytes += packet.len();
            }
        }
    }

    /// Sends a valid hello followed by other bytes, on 16 connections at a time.
    async fn send_after_hello(&self, make_packet: fn(usize) -> Vec<u8>) {
        let config = self.config(&self.ca.issue(Role::Client).unwrap(), true);
        let deadline = Instant::now() + ATTACK_DURATION;
        let run_worker = async |worker_index: usize| {
            let socket = hostile::socket_at(2).unwrap();
            for attempt in worker_index.. {
                if Instant::now() > deadline {
                    break;
                }
                let Some(raw_connection) = self.dial(&socket, &config).await else {
                    continue;
                };
                let handshake = raw_connection.settle(&Hello::of(CLUSTER, 0, 0)).await;
                let Ok((mut stream, _responses)) = handshake else {
                    continue;
                };
                let _ = stream.write_all(&make_packet(attempt)).await;
                raw_connection.connection.closed().await;
            }
        };
        futures_util::future::join_all((0..16).map(run_worker)).await;
    }

    /// Starts handshakes on 128 sockets at a time. Half present no certificate, and half go silent
    /// afterwards.
    async fn flood(&self) {
        let identity = self.ca.issue(Role::Client).unwrap();
        let configs =
            [true, false].map(|presents_certificate| self.config(&identity, presents_certificate));
        let deadline = tokio::time::Instant::now() + ATTACK_DURATION;
        let run_worker = async |worker_index: usize| {
            let socket = hostile::socket_at(2).unwrap();
            loop {
                if let Some(raw_connection) = self.dial(&socket, &configs[worker_index % 2]).await {
                    raw_connection.connection.closed().await;
                }
            }
        };
        let all_workers = futures_util::future::join_all((0..128).map(run_worker));
        let _ = tokio::time::timeout_at(deadline, all_workers).await;
    }
}
