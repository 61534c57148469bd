//! Assembles a node from a log, a transport and a snapshot keeper, and serves its port.

use crate::{
    Addresses, Failure, Store,
    frames::{Connection, FRAME_BYTES_MAX, Request, Response},
    random,
    snapshots::{Keeper, Transfers},
    transport::{self, Tcp},
};
use consensus_core::{
    Algorithm as _, ClusterId, GroupId, Members, NodeId,
    admission::OwnDisk,
    runtime::{
        self, Handle, Inbox, NodeParts, Placement, Replica, Reports, Shared, Snapshots, Watch,
    },
    service::{Answer, Refusal, replicated_log::Limits},
    storage::{
        snapshots::SnapshotStore,
        wal::{self, Identity, RealFileSystem, Wal},
    },
    typed::Typed,
};
use raft::Raft;
use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    time::sleep,
};

const GROUP: GroupId = GroupId(0);
// These three are tiny, so that a few commands show a snapshot transfer. Use 64 MiB in production.
const SNAPSHOT_BYTES: usize = 64 << 10;
const SEGMENT_BYTES: u64 = 1 << 20;
const LOG_BYTES_KEPT_FOR_FOLLOWERS: usize = 0;

fn data_dir(dir: &Path, node: NodeId) -> PathBuf {
    dir.join(format!("data-{node}"))
}

/// Formats the disks of a new cluster. `run` never formats one: a node on a blank disk has forgotten
/// its votes, and could help to elect two leaders in one term.
pub(crate) fn init(dir: &Path, addresses: &Addresses) -> Result<(), Failure> {
    let create_result = fs::create_dir(dir);
    create_result.map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    let cluster = ClusterId(random());
    for node in addresses.keys().copied() {
        wal::format(&data_dir(dir, node), Identity { cluster, node })?;
    }
    Ok(())
}

/// Runs a node until it fails.
pub(crate) async fn run(dir: &Path, node: NodeId, addresses: Addresses) -> Result<(), Failure> {
    // Storage. The log tells the node through `reports` which records are durable.
    let dir = data_dir(dir, node);
    let cluster = wal::whose(&dir)?.0.cluster;
    let reports = Reports::new(GROUP);
    let log_options = wal::Options { segment_bytes: SEGMENT_BYTES, ..wal::Options::default() };
    let identity = Identity { cluster, node };
    let log = Wal::open(&dir, identity, log_options, reports.completion())?;
    let store = SnapshotStore::open(Arc::new(RealFileSystem), &dir.join("snapshots"), cluster)?;

    // Network.
    let address = addresses[&node];
    let listener = TcpListener::bind(address).await;
    let listener = listener.map_err(|error| format!("cannot listen on {address}: {error}"))?;
    let transfers = Arc::new(Transfers::new(store, cluster, node, addresses.clone()));
    let snapshots = Snapshots {
        keeper: Arc::new(Keeper(Arc::clone(&transfers))),
        reports: transfers.reports.clone(),
    };

    // Application. `Replica` adds sessions, linearizable reads and snapshots to a state machine.
    let state = Shared::new(Typed(Store::default()));
    let limits =
        Limits { snapshot_bytes: SNAPSHOT_BYTES, snapshot_growth_percent: 50, ..Limits::default() };
    let (replica, _) = Replica::new(node, state.clone(), limits);

    let options = runtime::Options {
        // Each node needs its own seed, or all election timers would fire together.
        seed: random() as u64,
        placement: Placement::Apart,
        ..runtime::Options::default()
    };
    let protocol_options =
        raft::Options { keep_bytes: LOG_BYTES_KEPT_FOR_FOLLOWERS, ..raft::Options::default() };
    let parts = NodeParts::<Raft, _> {
        node,
        boot: log.boot,
        members: Members::new(addresses.keys().copied())?,
        protocol: Raft::within(protocol_options, FRAME_BYTES_MAX),
        durable: log.durable(GROUP),
        recovered: log.records,
        disk: Box::new(log.wal),
        inbox: runtime::inbox(&reports, &options),
        transport: Tcp::new(cluster, node, &addresses),
        options,
        reports,
    };
    let mut context = runtime::Context::default();
    context.own_disk = Some(OwnDisk::initial(log.disk));
    let mut running_node = runtime::start_on(parts, Box::new(replica), Some(snapshots), &context)?;

    let server = Server {
        cluster,
        inbox: running_node.inbox().clone(),
        handle: running_node.handle().clone(),
        watch: running_node.watch(),
        transfers,
        state,
    };
    tokio::spawn(Arc::new(server).accept(listener));
    Ok(running_node.wait().await?)
}

struct Server {
    cluster: ClusterId,
    inbox: Inbox<raft::Message>,
    handle: Handle,
    watch: Watch,
    transfers: Arc<Transfers>,
    state: Shared<Typed<Store>>,
}

impl Server {
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                // The process may be out of file descriptors.
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let server = Arc::clone(&self);
            // An error closes only this connection, and the other side retries.
            tokio::spawn(async move { server.serve(stream).await });
        }
    }

    async fn serve(&self, stream: TcpStream) -> Result<(), Failure> {
        let mut connection = Connection::new(stream)?;
        let response = match connection.receive().await?.0 {
            Request::Messages { cluster, from } | Request::Snapshot { cluster, from, .. }
                if cluster != self.cluster =>
            {
                tracing::warn!("rejected node {from} of another cluster; check the addresses");
                return Ok(());
            }
            Request::Messages { from, .. } => {
                return transport::receive(connection, from, &self.inbox).await;
            }
            Request::Snapshot { from, manifest, .. } => {
                let receive_result = self.transfers.receive(connection, from, manifest).await;
                return receive_result
                    .inspect_err(|error| tracing::warn!("snapshot not received: {error}"));
            }
            Request::Call { client, sequence, body } => {
                respond(self.handle.call(client, sequence, body).await)
            }
            Request::Peek { key } => Response::Text {
                text: self.state.read_stale(|Typed(store)| store.0.get(&key).cloned()),
            },
            Request::Status {} => Response::Text { text: self.status() },
        };
        connection.send(&response).await
    }

    fn status(&self) -> Option<String> {
        let log = self.watch.status().log?;
        let (commit, compacted) = (log.commit.0, log.base.0);
        let received_count = self.transfers.received_count.load(Relaxed);
        Some(format!(
            "role {:?}\ncommit {commit}\ncompacted {compacted}\nsnapshots_received {received_count}",
            log.role
        ))
    }
}

fn respond(response: Answer) -> Response {
    use Refusal::{Busy, DiskFull, NotLeader, ShuttingDown};
    match response {
        Answer::Done(result) => Response::Done { result },
        // The session makes a retry safe.
        Answer::Unknown => Response::Retry { reason: "the outcome is unknown".into() },
        Answer::Refused(refusal @ (NotLeader(_) | Busy | DiskFull | ShuttingDown)) => {
            let reason = refusal.to_string();
            Response::Retry { reason }
        }
        Answer::Refused(refusal) => Response::Failed { reason: refusal.to_string() },
    }
}
