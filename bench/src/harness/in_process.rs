//! The tokio runtime with channels between the nodes and storage in memory. The difference to
//! [`in_memory`](super::in_memory) is the cost of the driver.

use crate::{app::Client, recorder::Outcome};
use bytes::Bytes;
use consensus_core::{
    Boot, Contract, Members, NodeId,
    runtime::{self, Handle, NodeError, NodeParts, Options, Runnable, Running},
    service::{Answer, Manage, Service},
};
use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    runtime::{Builder, Runtime},
    task::JoinSet,
};

/// The node on the thread of the clients.
const FIRST_NODE: NodeId = NodeId(1);
/// Bytes per command.
const PAYLOAD_BYTES: usize = 64;
/// How long to wait before a retry when the node did not know the leader.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Why a cluster in this process did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InProcessError {
    /// The system could not start the threads.
    #[error("cannot start the runtime")]
    Runtime(#[from] io::Error),
    /// The options are invalid for these nodes.
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// The threads on which nodes and clients run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Threads {
    /// Everything on the caller's thread.
    One,
    /// The first node and all clients on the caller's thread, the other nodes on a second one.
    Two,
}

/// A cluster and its clients in this process.
#[derive(Debug)]
pub struct InProcess<A: Runnable> {
    nodes: Vec<Running<A>>,
    clients: Vec<Client>,
    // Dropped after the nodes, whose tasks run on it.
    main_runtime: Runtime,
    _second_runtime: Option<Runtime>,
}

impl<A: Runnable> InProcess<A> {
    /// Starts nodes 1 to `node_count` and opens the sessions of `client_count` clients. The first node and all clients
    /// run on the caller's thread, the other nodes on a second one. If the protocol has a leader, it is the
    /// first node.
    ///
    /// With a single client, everything runs on the caller's thread: the steps are sequential, and
    /// waking another core costs more than the rest of a command.
    ///
    /// # Errors
    /// If the threads cannot be started, or the options are invalid.
    pub fn new(
        node_count: u16,
        client_count: u32,
        options: &A::Options,
    ) -> Result<Self, InProcessError> {
        let threads = match client_count {
            0 | 1 => Threads::One,
            _ => Threads::Two,
        };
        Self::with_service(node_count, client_count, threads, options, |members, node, boot| {
            Box::new(A::service(options, members, node, boot))
        })
    }

    /// Like [`new`](Self::new), with these threads and a custom service, which receives the same
    /// calls.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn with_service(
        node_count: u16,
        client_count: u32,
        threads: Threads,
        options: &A::Options,
        new_service: impl Fn(&Members, NodeId, Boot) -> Box<dyn Service<A> + Send>,
    ) -> Result<Self, InProcessError> {
        let main_runtime = Builder::new_current_thread().enable_time().build()?;
        let second_runtime = (threads == Threads::Two)
            .then(|| {
                let mut builder = Builder::new_multi_thread();
                builder.worker_threads(1).enable_time().build()
            })
            .transpose()?;
        let mut driver_options = Options::default();
        if second_runtime.is_none() {
            driver_options.idle_poll = Duration::ZERO;
        }
        let start_node = |parts: NodeParts<A, _>| {
            let follower_runtime = second_runtime.as_ref().filter(|_| parts.node != FIRST_NODE);
            let _guard = follower_runtime.unwrap_or(&main_runtime).enter();
            let service = new_service(&parts.members, parts.node, parts.boot);
            runtime::start_on(parts, service, None, &Default::default())
        };
        let parts = runtime::parts::<A>(node_count, options, &driver_options);
        let running_nodes: Result<_, _> = parts.into_iter().map(start_node).collect();
        let new_client = |number| Client::new(A::CONTRACT, number, node_count, PAYLOAD_BYTES);
        let mut cluster = Self {
            nodes: running_nodes?,
            clients: (0..client_count).map(new_client).collect(),
            main_runtime,
            _second_runtime: second_runtime,
        };
        cluster.run_clients(|handles, mut client| async move {
            let body = client.body();
            call_until_final(&handles, &mut client, A::CONTRACT, &body).await;
            client
        });
        if A::CONTRACT == Contract::ReplicatedLog {
            cluster.transfer_leadership_to_first_node();
        }
        Ok(cluster)
    }

    /// Moves leadership to the first node, which can respond without waking another core.
    fn transfer_leadership_to_first_node(&mut self) {
        let is_at_first_node = |client: &Client| client.home() == FIRST_NODE;
        while !self.clients.iter().all(is_at_first_node) {
            let leader_index = usize::from(self.clients[0].home().0) - 1;
            let handle = self.nodes[leader_index].handle();
            // The request is rejected if leadership has moved meanwhile; the next iteration asks
            // the new leader.
            self.main_runtime.block_on(handle.manage(Manage::Transfer(Some(FIRST_NODE))));
            self.run(1);
        }
    }

    /// Has all clients concurrently perform `operations_per_client` sequential operations each. Returns the
    /// elapsed time.
    ///
    /// # Panics
    /// If an operation fails, which without faults is a bug.
    pub fn run(&mut self, operations_per_client: u64) -> Duration {
        self.run_operations(operations_per_client, Client::body, false)
    }

    /// As [`run`](Self::run), with linearizable reads of the keys that `run` has written.
    ///
    /// # Panics
    /// When a read fails, and for atomic commit, which has no reads.
    pub fn read(&mut self, operations_per_client: u64) -> Duration {
        assert_ne!(A::CONTRACT, Contract::AtomicCommit, "transfers only write");
        self.run_operations(operations_per_client, Client::read_body, false)
    }

    /// As [`run`](Self::run), but all clients write the same key or accounts. An operation that loses
    /// a conflict is repeated until it succeeds.
    ///
    /// # Panics
    /// When a node rejects an operation for another reason.
    pub fn contend(&mut self, operations_per_client: u64) -> Duration {
        self.run_operations(operations_per_client, Client::contended_body, true)
    }

    fn run_operations(
        &mut self,
        operations_per_client: u64,
        encode_body: BodyEncoder,
        has_conflicts: bool,
    ) -> Duration {
        self.run_clients(move |handles, mut client| async move {
            let mut completed_count = 0;
            let mut body = Bytes::new();
            while completed_count < operations_per_client {
                client.advance();
                // Only transfers differ from call to call.
                if body.is_empty() || A::CONTRACT == Contract::AtomicCommit {
                    body = encode_body(&client);
                }
                let response = call_until_final(&handles, &mut client, A::CONTRACT, &body).await;
                match client.outcome(&response) {
                    Outcome::Done => completed_count += 1,
                    Outcome::Aborted | Outcome::Unknown if has_conflicts => {}
                    _ => panic!("{response:?} though nothing failed"),
                }
            }
            client
        })
    }

    /// Runs `run_client` for all clients concurrently. Returns the time from the first start to the last
    /// finish.
    fn run_clients<F, W>(&mut self, run_client: W) -> Duration
    where
        W: Fn(Arc<[Handle]>, Client) -> F,
        F: Future<Output = Client> + Send + 'static,
    {
        let handles: Arc<[Handle]> = self.nodes.iter().map(|node| node.handle().clone()).collect();
        let client_futures: Vec<F> =
            self.clients.drain(..).map(|client| run_client(Arc::clone(&handles), client)).collect();
        let (elapsed, clients) = self.main_runtime.block_on(async {
            let start = Instant::now();
            let mut tasks = JoinSet::new();
            for client_future in client_futures {
                tasks.spawn(client_future);
            }
            let clients = tasks.join_all().await;
            (start.elapsed(), clients)
        });
        self.clients = clients;
        elapsed
    }
}

/// Encodes a client's current operation.
type BodyEncoder = fn(&Client) -> Bytes;

/// Retries until the response is final.
async fn call_until_final(
    nodes: &[Handle],
    client: &mut Client,
    contract: Contract,
    body: &Bytes,
) -> Answer {
    loop {
        let node = &nodes[usize::from(client.home().0) - 1];
        match node.call(client.id(), client.sequence(), body.clone()).await {
            Answer::Refused(refusal) if client.retries(refusal) => {
                tokio::time::sleep(RETRY_DELAY).await
            }
            // The first leader may be deposed. Retrying is safe, because a session executes a
            // command only once.
            Answer::Unknown if contract == Contract::ReplicatedLog => {
                tokio::time::sleep(RETRY_DELAY).await
            }
            response => return response,
        }
    }
}
