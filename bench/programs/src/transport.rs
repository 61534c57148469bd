//! The transport baseline for all measurements of real nodes: the cost of two endpoints with mutual
//! TLS, on loopback.
//!
//! | benchmark | one iteration |
//! |---|---|
//! | `raw/echo` | 64 bytes to a bare UDP socket on another thread, and back |
//! | `quic/echo` | the same as a client call: encrypted, framed, acknowledged, served by a gateway
//! |
//! | `quic/stream_throughput` | 16 MiB of messages to a peer, in batches of 64 KiB |

use crate::settings;
use bytes::Bytes;
use consensus_core::{
    Boot, ClientId, ClusterId, DiskId, GroupId, NodeId, Sequence, codec, runtime::Transport,
    service::Answer,
};
use criterion::{Criterion, Throughput, criterion_group};
use net_quic::{
    Client, ClusterCa, Endpoint, EndpointConfig, Gateway, Inbound, Limits, Peers, Role,
};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};
use tokio::{
    net::UdpSocket,
    runtime::{Builder, Runtime},
    sync::{Mutex, Notify},
};

const CLUSTER: ClusterId = ClusterId(1);
const GROUP: GroupId = GroupId(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of one round trip, each way.
const ECHO_BYTES: usize = 64;
/// Bytes of one message of a stream: a batch of commands.
const CHUNK_BYTES: usize = 64 << 10;
/// Messages in one iteration: enough to fill every window.
const CHUNKS_PER_ITERATION: u64 = 256;

#[derive(Clone)]
enum Message {
    Entry { payload: Bytes },
}

codec! {
    Message version 1 {
        1 since 1 Log => Entry { payload },
    }
}

/// Counts the messages that arrive.
#[derive(Clone, Default)]
struct MessageCounter {
    received_count: Arc<AtomicU64>,
    iteration_complete: Arc<Notify>,
}

impl Inbound<Message> for MessageCounter {
    async fn receive(&self, _: NodeId, _: Message, _: usize) {
        if self.received_count.fetch_add(1, SeqCst) % CHUNKS_PER_ITERATION
            == CHUNKS_PER_ITERATION - 1
        {
            self.iteration_complete.notify_one();
        }
    }
    fn unreachable(&self, _: NodeId) {}
}

struct Echo;

impl Gateway for Echo {
    async fn call(&self, _: ClientId, _: Sequence, body: Bytes) -> Answer {
        Answer::Done(body)
    }
}

type TimedFuture<'a> = Pin<Box<dyn Future<Output = Duration> + Send + 'a>>;

struct EndpointPair {
    /// Kept so that their tasks keep running.
    _endpoints: [Endpoint; 2],
    peers: Peers<Message>,
    counter: MessageCounter,
    client: Client,
}

fn bind_endpoint(ca: &ClusterCa, node: NodeId) -> Endpoint {
    Endpoint::bind(EndpointConfig {
        node,
        boot: Boot(1),
        disk: DiskId(node.0.into()),
        cluster: CLUSTER,
        address: ([127, 0, 0, 1], 0).into(),
        identity: ca.issue(Role::Node(node)).expect("randomness"),
        members: BTreeMap::new(),
        limits: Limits::default(),
        link: None,
    })
    .expect("a free port")
}

/// The accepting endpoint runs on `remote_runtime`; everything else runs on the caller's runtime.
async fn connect_pair(remote_runtime: &Runtime) -> EndpointPair {
    let ca = ClusterCa::generate(CLUSTER).expect("randomness");
    let accepting_endpoint = {
        let _runtime_guard = remote_runtime.enter();
        bind_endpoint(&ca, NodeId(2))
    };
    let endpoints = [bind_endpoint(&ca, NodeId(1)), accepting_endpoint];
    let address = |index: usize| endpoints[index].local_address().expect("bound");
    let members: BTreeMap<NodeId, SocketAddr> =
        [(NodeId(1), address(0)), (NodeId(2), address(1))].into();
    let counter = MessageCounter::default();
    let peers = endpoints[0].peers(GROUP, MessageCounter::default());
    let _receiver: Peers<Message> = endpoints[1].peers(GROUP, counter.clone());
    endpoints[1].serve(Echo, String::new);
    for endpoint in &endpoints {
        endpoint.set_members(members.clone());
    }
    while endpoints.iter().any(|endpoint| endpoint.connected().is_empty()) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let identity = ca.issue(Role::Client).expect("randomness");
    let client = Client::connect(members, &identity, Limits::default(), None).expect("a port");
    EndpointPair { _endpoints: endpoints, peers, counter, client }
}

impl EndpointPair {
    async fn echo(&self, rounds: u64) -> Duration {
        let body = Bytes::from(vec![7; ECHO_BYTES]);
        let started_at = Instant::now();
        for round in 0..rounds {
            let call = self.client.call_at(
                NodeId(2),
                ClientId(1),
                Sequence(round),
                body.clone(),
                CALL_TIMEOUT,
            );
            assert!(matches!(call.await, Ok(Answer::Done(echoed)) if echoed == body));
        }
        started_at.elapsed()
    }

    async fn stream(&mut self, rounds: u64) -> Duration {
        let payload = Bytes::from(vec![7; CHUNK_BYTES]);
        let started_at = Instant::now();
        for _ in 0..rounds {
            for _ in 0..CHUNKS_PER_ITERATION {
                let payload = payload.clone();
                self.peers.send(NodeId(2), Message::Entry { payload });
                self.peers.flush();
            }
            // The queue holds a whole iteration, because a dropped message would make this wait
            // forever.
            self.counter.iteration_complete.notified().await;
        }
        started_at.elapsed()
    }
}

/// Two plain UDP sockets, the second of which echoes.
async fn connect_udp_echo(remote_runtime: &Runtime) -> UdpSocket {
    let local_address: SocketAddr = ([127, 0, 0, 1], 0).into();
    let echo_socket = {
        let _runtime_guard = remote_runtime.enter();
        let socket = std::net::UdpSocket::bind(local_address).expect("a free port");
        socket.set_nonblocking(true).expect("a socket");
        UdpSocket::from_std(socket).expect("a socket")
    };
    let socket = UdpSocket::bind(local_address).await.expect("a free port");
    let echo_address = echo_socket.local_addr().expect("bound");
    socket.connect(echo_address).await.expect("loopback");
    remote_runtime.spawn(async move {
        let mut packet = [0; 2 * ECHO_BYTES];
        while let Ok((length, from)) = echo_socket.recv_from(&mut packet).await {
            let _ = echo_socket.send_to(&packet[..length], from).await;
        }
    });
    socket
}

async fn measure_udp_echo(socket: &UdpSocket, rounds: u64) -> Duration {
    let mut packet = [7; ECHO_BYTES];
    let started_at = Instant::now();
    for _ in 0..rounds {
        socket.send(&packet).await.expect("loopback");
        let length = socket.recv(&mut packet).await.expect("loopback");
        assert_eq!(length, ECHO_BYTES);
    }
    started_at.elapsed()
}

/// A runtime with one worker thread, like a node's network runtime. It keeps running while no
/// caller blocks on it.
fn single_worker_runtime() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build();
    runtime.expect("a thread")
}

fn transport(c: &mut Criterion) {
    let (local_runtime, remote_runtime) = (single_worker_runtime(), single_worker_runtime());
    // The measured work runs on the thread of its endpoint, not on Criterion's.
    let handle = local_runtime.handle().clone();
    let remote_runtime = Arc::new(remote_runtime);
    let pair_runtime = Arc::clone(&remote_runtime);
    let setup_task = handle.spawn(async move { connect_pair(&pair_runtime).await });
    let pair = Arc::new(Mutex::new(handle.block_on(setup_task).expect("a pair")));
    let run_exchange = |rounds, exchange: fn(&mut EndpointPair, u64) -> TimedFuture<'_>| {
        let pair = Arc::clone(&pair);
        let task = handle.spawn(async move { exchange(&mut *pair.lock().await, rounds).await });
        handle.block_on(task).expect("an answer")
    };
    let echo_runtime = Arc::clone(&remote_runtime);
    let setup_task = handle.spawn(async move { Arc::new(connect_udp_echo(&echo_runtime).await) });
    let socket = handle.block_on(setup_task).expect("two sockets");
    c.bench_function("raw/echo", |b| {
        b.iter_custom(|rounds| {
            let socket = Arc::clone(&socket);
            let task = handle.spawn(async move { measure_udp_echo(&socket, rounds).await });
            handle.block_on(task).expect("an answer")
        });
    });
    let mut group = c.benchmark_group("quic");
    group.throughput(Throughput::Elements(1));
    group.bench_function("echo", |b| {
        b.iter_custom(|rounds| run_exchange(rounds, |pair, rounds| Box::pin(pair.echo(rounds))));
    });
    group.throughput(Throughput::Bytes(CHUNK_BYTES as u64 * CHUNKS_PER_ITERATION));
    group.bench_function("stream_throughput", |b| {
        b.iter_custom(|rounds| run_exchange(rounds, |pair, rounds| Box::pin(pair.stream(rounds))));
    });
    group.finish();
    drop(pair);
}

criterion_group! { name = benches; config = settings::wall_time_config(); targets = transport }
