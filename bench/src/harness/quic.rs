//! Three real nodes in this process, with QUIC on loopback, mutual TLS and a log that is synced, and one
//! client: the cost of a commit on this machine.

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
const NODES: u16 = 3;
/// Bytes per command.
const PAYLOAD: usize = 64;
/// Longer than an election takes.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Attempts at one transaction: more than are aborted while connections are still being established.
const ATTEMPTS: u32 = 20;
/// How long to wait before a retry when the node did not know the leader.
const PAUSE: Duration = Duration::from_millis(5);

/// A cluster, its folder and its one client.
pub struct Quic<A: Runnable> {
    // Dropped first: the nodes' tasks end on it, and dropping it waits for their threads.
    tokio: Option<Runtime>,
    nodes: Vec<RunningNode<A>>,
    line: net_quic::Client,
    client: Client,
    folder: PathBuf,
}

impl<A: Runnable> std::fmt::Debug for Quic<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Quic")
            .field("folder", &self.folder)
            .finish_non_exhaustive()
    }
}

impl<A: Runnable> Quic<A> {
    /// Starts the nodes with their logs below `parent`, and opens the client's session.
    ///
    /// # Errors
    /// When a folder, a socket or a thread cannot be created.
    pub fn new(parent: &Path) -> Result<Self, Box<dyn std::error::Error>> {
        let tokio = Builder::new_multi_thread().enable_all().build()?;
        let folder = parent.join(format!("{}-{}", A::NAME, std::process::id()));
        let ca = ClusterCa::generate(CLUSTER)?;
        let (nodes, line) = tokio.block_on(start::<A>(&ca, &folder))?;
        let mut cluster = Self {
            tokio: Some(tokio),
            nodes,
            line,
            client: Client::new(A::CONTRACT, 0, NODES, PAYLOAD),
            folder,
        };
        cluster.each(0..1);
        // By then the leader has been found, and every connection is established.
        cluster.run(3);
        Ok(cluster)
    }

    /// Has the client do `operations` operations, one after the other. Returns how long that took, including
    /// attempts that a time-out of the protocol aborted.
    ///
    /// # Panics
    /// When an operation is not done, which without failures is a bug.
    pub fn run(&mut self, operations: u64) -> Duration {
        self.each(1..operations + 1)
    }

    /// Does the calls with these numbers, one after the other. Number 0 opens the session.
    fn each(&mut self, work: Range<u64>) -> Duration {
        let (client, line) = (&mut self.client, &self.line);
        let tokio = self.tokio.as_ref().expect("taken by drop alone");
        tokio.block_on(async {
            let start = Instant::now();
            for number in work {
                if number > 0 {
                    client.advance();
                }
                let mut answer = carry_out(line, client).await;
                // The first leader may not last. A session carries a command out once, however often it is sent.
                for _ in 1..ATTEMPTS {
                    if answer == Answer::Unknown && A::CONTRACT == Contract::ReplicatedLog {
                        answer = ask(line, client).await;
                    }
                }
                // Contracts without sessions refuse to open one.
                let done = number == 0 || client.outcome(&answer) == Outcome::Done;
                assert!(done, "{answer:?} though nothing failed");
            }
            start.elapsed()
        })
    }
}

async fn start<A: Runnable>(
    ca: &ClusterCa,
    folder: &Path,
) -> Result<(Vec<RunningNode<A>>, net_quic::Client), Box<dyn std::error::Error>> {
    let anywhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mut nodes = Vec::new();
    for id in (1..=NODES).map(NodeId) {
        let data = folder.join(id.to_string());
        fs::create_dir_all(&data)?;
        node::init(&data, CLUSTER, id)?;
        let members = (1..=NODES).map(|id| (NodeId(id), anywhere)).collect();
        let settings = Settings::<A> {
            durability: Durability::fsync(data),
            ..Settings::new(CLUSTER, id, ca.issue(Role::Node(id))?, members)
        };
        nodes.push(node::start(settings).await?);
    }
    let addresses: BTreeMap<_, _> = nodes
        .iter()
        .map(|node| (node.id(), node.address()))
        .collect();
    for node in &nodes {
        node.set_addresses(addresses.clone());
    }
    let identity = ca.issue(Role::Client)?;
    let line = net_quic::Client::connect(addresses, &identity, Limits::default(), None)?;
    Ok((nodes, line))
}

/// Calls, and repeats a transaction that was aborted: on a slow disk a vote can miss its deadline.
async fn carry_out(line: &net_quic::Client, client: &mut Client) -> Answer {
    for _ in 1..ATTEMPTS {
        let answer = ask(line, client).await;
        if client.outcome(&answer) != Outcome::Aborted {
            return answer;
        }
        client.advance();
    }
    ask(line, client).await
}

/// Retries until the answer is final.
async fn ask(line: &net_quic::Client, client: &mut Client) -> Answer {
    loop {
        let (sequence, body) = (client.sequence(), client.body());
        let asked = line.call_at(client.home(), client.id(), sequence, body, TIMEOUT);
        match asked.await {
            Ok(Answer::Refused(refusal)) if client.retries(refusal) => {}
            Ok(answer) => return answer,
            // The connection may not be established yet.
            Err(error) if !error.is_unknown() => {}
            Err(_) => return Answer::Unknown,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl<A: Runnable> Drop for Quic<A> {
    fn drop(&mut self) {
        if let Some(tokio) = self.tokio.take() {
            let _within = tokio.enter();
            self.nodes.clear();
        }
        // A folder that cannot be removed is left behind; there is no caller to report it to.
        let _ = fs::remove_dir_all(&self.folder);
    }
}
