//! Measures the cost of a commit on this machine: one client and three real nodes in this process,
//! with QUIC on loopback, mutual TLS and a synced log.

use crate::{app::Client, recorder::Outcome};
use consensus_core::{ClusterId, Contract, NodeId, runtime::Runnable, service::Answer};
use net_quic::{
    ClusterCa, Limits, Role,
    node::{self, Durability, RunningNode, Settings},
};
use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio::runtime::{Builder, Runtime};

const CLUSTER: ClusterId = ClusterId(1);
const NODE_COUNT: u16 = 3;
/// Bytes per command.
const PAYLOAD_BYTES: usize = 64;
/// Longer than an election takes.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum attempts per transaction, enough to outlast aborts while connections are being
/// established.
const MAX_ATTEMPTS: u32 = 20;
/// How long to wait before a retry when the node did not know the leader.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// A cluster, its directory and its single client.
pub struct Quic<A: Runnable> {
    // Dropped first: the nodes' tasks run on it, and dropping it waits for their threads.
    runtime: Option<Runtime>,
    nodes: Vec<RunningNode<A>>,
    quic_client: net_quic::Client,
    client: Client,
    directory: PathBuf,
}

impl<A: Runnable> std::fmt::Debug for Quic<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Quic").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl<A: Runnable> Quic<A> {
    /// Starts the nodes with their logs below `parent_directory`, and opens the client's session.
    ///
    /// # Errors
    /// If a directory, socket or thread cannot be created.
    pub fn new(parent_directory: &Path) -> Result<Self, Box<dyn std::error::Error>> {
        let runtime = Builder::new_multi_thread().enable_all().build()?;
        let directory = parent_directory.join(format!("{}-{}", A::NAME, std::process::id()));
        let ca = ClusterCa::generate(CLUSTER)?;
        let (nodes, quic_client) = runtime.block_on(start_nodes::<A>(&ca, &directory))?;
        let mut cluster = Self {
            runtime: Some(runtime),
            nodes,
            quic_client,
            client: Client::new(A::CONTRACT, 0, NODE_COUNT, PAYLOAD_BYTES),
            directory,
        };
        cluster.run_calls(0..1);
        // Warm up, so that the leader is known and all connections are established.
        cluster.run(3);
        Ok(cluster)
    }

    /// Runs `operation_count` operations sequentially. Returns the elapsed time, including attempts
    /// aborted by a protocol timeout.
    ///
    /// # Panics
    /// If an operation fails, which without faults is a bug.
    pub fn run(&mut self, operation_count: u64) -> Duration {
        self.run_calls(1..operation_count + 1)
    }

    /// Makes the calls with these numbers sequentially. Number 0 opens the session.
    fn run_calls(&mut self, call_numbers: Range<u64>) -> Duration {
        let (client, quic_client) = (&mut self.client, &self.quic_client);
        let runtime = self.runtime.as_ref().expect("taken by drop alone");
        runtime.block_on(async {
            let started_at = Instant::now();
            for call_number in call_numbers {
                if call_number > 0 {
                    client.advance();
                }
                let mut response = execute(quic_client, client).await;
                // The first leader may be deposed. Retrying is safe, because a session executes a
                // command only once.
                for _ in 1..MAX_ATTEMPTS {
                    if response == Answer::Unknown && A::CONTRACT == Contract::ReplicatedLog {
                        response = call_until_final(quic_client, client).await;
                    }
                }
                // Contracts without sessions reject the call that opens one.
                let has_succeeded = call_number == 0 || client.outcome(&response) == Outcome::Done;
                assert!(has_succeeded, "{response:?} though nothing failed");
            }
            started_at.elapsed()
        })
    }
}

async fn start_nodes<A: Runnable>(
    ca: &ClusterCa,
    directory: &Path,
) -> Result<(Vec<RunningNode<A>>, net_quic::Client), Box<dyn std::error::Error>> {
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mut nodes = Vec::new();
    for id in (1..=NODE_COUNT).map(NodeId) {
        let data_dir = directory.join(id.to_string());
        fs::create_dir_all(&data_dir)?;
        node::init(&data_dir, CLUSTER, id)?;
        let members = (1..=NODE_COUNT).map(|id| (NodeId(id), any_port)).collect();
        let settings = Settings::<A> {
            durability: Durability::fsync(data_dir),
            ..Settings::new(CLUSTER, id, ca.issue(Role::Node(id))?, members)
        };
        nodes.push(node::start(settings).await?);
    }
    let addresses: BTreeMap<_, _> = nodes.iter().map(|node| (node.id(), node.address())).collect();
    for node in &nodes {
        node.set_addresses(addresses.clone());
    }
    let identity = ca.issue(Role::Client)?;
    let quic_client = net_quic::Client::connect(addresses, &identity, Limits::default(), None)?;
    Ok((nodes, quic_client))
}

/// Calls, and retries an aborted transaction: on a slow disk a vote can miss its deadline.
async fn execute(quic_client: &net_quic::Client, client: &mut Client) -> Answer {
    for _ in 1..MAX_ATTEMPTS {
        let response = call_until_final(quic_client, client).await;
        if client.outcome(&response) != Outcome::Aborted {
            return response;
        }
        client.advance();
    }
    call_until_final(quic_client, client).await
}

/// Retries until the response is final.
async fn call_until_final(quic_client: &net_quic::Client, client: &mut Client) -> Answer {
    loop {
        let (sequence, body) = (client.sequence(), client.body());
        let call = quic_client.call_at(client.home(), client.id(), sequence, body, CALL_TIMEOUT);
        match call.await {
            Ok(Answer::Refused(refusal)) if client.retries(refusal) => {}
            Ok(response) => return response,
            // The connection may not be established yet.
            Err(error) if !error.is_unknown() => {}
            Err(_) => return Answer::Unknown,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

impl<A: Runnable> Drop for Quic<A> {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            let _runtime_guard = runtime.enter();
            self.nodes.clear();
        }
        // There is no caller to report an error to, so a directory that cannot be removed is left
        // behind.
        let _ = fs::remove_dir_all(&self.directory);
    }
}
