//! openraft: three nodes in one process that call each other's handles, logs in vectors, state machines that
//! count. Nothing is serialized or purged. Options are those of its own benchmark where that sets them:
//! one-shot responders, inline batches, nodes without addresses. Leaders are identified by their term alone,
//! which is faster here than its default.

use crate::{PAYLOAD_BYTES, in_process::Clients};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use openraft::{
    Config, EntryPayload, OptionalSend, Raft, RaftLogReader, RaftSnapshotBuilder, RaftTypeConfig,
    SnapshotPolicy, StoredMembership,
    alias::{
        DefaultEntryOf, EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
    },
    base::{BoxFuture, BoxStream},
    entry::RaftEntry as _,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    impls,
    network::{RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
    storage::{EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftStateMachine},
};
use std::{
    collections::BTreeSet,
    fmt,
    future::Future,
    io,
    ops::{Bound, RangeBounds},
    sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    time::{Duration, Instant},
};
use tokio::{
    runtime::{Builder, Runtime},
    task::JoinSet,
};

/// An election and a first entry take far less time.
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(20));

/// On which threads nodes and clients run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Layout {
    /// Two workers for nodes and clients.
    Shared,
    /// One thread for nodes and clients.
    Single,
    /// One worker for the nodes, one for the clients.
    Split,
    /// One thread for the leader and the clients, one worker for the other nodes.
    LeaderWithClients,
}

#[derive(Clone, Debug)]
struct Command([u8; PAYLOAD_BYTES]);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
struct Types;

impl RaftTypeConfig for Types {
    type D = Command;
    type R = ();
    type NodeId = u64;
    type Node = ();
    type Term = u64;
    type LeaderId = impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = impls::Vote<Self::LeaderId>;
    type Membership = openraft::Membership<u64, ()>;
    type MembershipEdit = openraft::ChangeMembers<u64, ()>;
    type Payload = EntryPayload<Command, Self::Membership>;
    type Entry = DefaultEntryOf<Self>;
    type Responder<T>
        = impls::OneshotResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type AsyncRuntime = openraft_rt_tokio::TokioRuntime;
    type ErrorSource = impls::BoxedErrorSource;
}

type Entry = EntryOf<Types>;
type LogId = LogIdOf<Types>;
type Node = Raft<Types, Counter>;

/// The entry of index i is the i-th: the first, of index 0, is the membership.
#[derive(Default)]
struct StoredLog {
    entries: Vec<Entry>,
    vote: Option<VoteOf<Types>>,
}

#[derive(Clone, Default)]
struct Log(Arc<RwLock<StoredLog>>);

impl Log {
    fn read_state(&self) -> RwLockReadGuard<'_, StoredLog> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_state(&self) -> RwLockWriteGuard<'_, StoredLog> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn entries_in(&self, range: &impl RangeBounds<u64>) -> Vec<Entry> {
        let store = self.read_state();
        let first_index = match range.start_bound() {
            Bound::Included(first_index) => *first_index,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last_index) => last_index + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let end = end.min(store.entries.len() as u64);
        store.entries[first_index.min(end) as usize..end as usize].to_vec()
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        Ok(self.entries_in(&range))
    }

    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        stream::iter(self.entries_in(&range).into_iter().map(Ok))
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.read_state().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let last_log_id = self.read_state().entries.last().map(|entry| entry.log_id());
        Ok(LogState { last_purged_log_id: None, last_log_id })
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.write_state().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flush_callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
    {
        self.write_state().entries.extend(entries);
        flush_callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let retained_count = last_log_id.map_or(0, |last_log_id| last_log_id.index as usize + 1);
        self.write_state().entries.truncate(retained_count);
        Ok(())
    }

    async fn purge(&mut self, _: LogId) -> io::Result<()> {
        unreachable!("there are no snapshots")
    }
}

/// A state machine that counts.
#[derive(Default)]
struct Counter {
    last_applied: Option<LogId>,
    members: StoredMembershipOf<Types>,
    command_count: u64,
}

impl RaftStateMachine<Types> for Counter {
    type SnapshotData = ();
    type SnapshotBuilder = NoSnapshots;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        Ok((self.last_applied, self.members.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.last_applied = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(_) => self.command_count += 1,
                EntryPayload::Membership(members) => {
                    self.members = StoredMembership::new(Some(entry.log_id), members);
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> NoSnapshots {
        NoSnapshots
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        Ok(None)
    }
}

struct NoSnapshots;

impl RaftSnapshotBuilder<Types> for NoSnapshots {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The handles of all nodes, once all have started.
#[derive(Clone, Default)]
struct NodeDirectory(Arc<OnceLock<Vec<Node>>>);

/// The connection to one node.
struct PeerConnection {
    directory: NodeDirectory,
    to: u64,
}

type Replies<'s> = BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>;

fn unreachable_error(error: impl std::error::Error + 'static) -> RPCError<Types> {
    Unreachable::new(&error).into()
}

impl PeerConnection {
    fn node(&self) -> Result<&Node, Unreachable<Types>> {
        let nodes = self.directory.0.get();
        nodes
            .map(|nodes| &nodes[self.to as usize])
            .ok_or_else(|| Unreachable::from_string("it has not started yet"))
    }
}

impl RaftNetworkFactory<Types> for NodeDirectory {
    type Network = PeerConnection;

    async fn new_client(&mut self, to: u64, (): &()) -> PeerConnection {
        PeerConnection { directory: self.clone(), to }
    }
}

impl RaftNetworkV2<Types> for PeerConnection {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        self.node()?.append_entries(request).await.map_err(unreachable_error)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<Replies<'s>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let replies = self.node()?.stream_append(requests);
            let replies: Replies<'s> =
                Box::pin(replies.map(|reply| reply.map_err(unreachable_error)));
            Ok(replies)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.node()?.vote(request).await.map_err(unreachable_error)
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<Types>,
        _: SnapshotOf<Types, ()>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Err(Unreachable::from_string("there are no snapshots").into())
    }
}

/// Three nodes of which the first leads, and their clients.
pub(crate) struct OpenRaft {
    nodes: Vec<Node>,
    client_count: usize,
    commands_written: u64,
    /// Of the clients, and of nodes that have no other.
    client_runtime: Runtime,
    _node_runtime: Option<Runtime>,
}

fn current_thread_runtime() -> Runtime {
    let runtime = Builder::new_current_thread().enable_time().build();
    runtime.expect("this thread is there")
}

fn multi_thread_runtime(worker_count: usize) -> Runtime {
    let runtime = Builder::new_multi_thread().worker_threads(worker_count).enable_time().build();
    runtime.expect("threads can be had")
}

impl OpenRaft {
    /// Starts them, and waits until the first leads.
    pub(crate) fn start(layout: Layout, client_count: usize) -> Self {
        let (client_runtime, node_runtime) = match layout {
            Layout::Shared => (multi_thread_runtime(2), None),
            Layout::Single => (current_thread_runtime(), None),
            Layout::Split => (multi_thread_runtime(1), Some(multi_thread_runtime(1))),
            Layout::LeaderWithClients => (current_thread_runtime(), Some(multi_thread_runtime(1))),
        };
        let directory = NodeDirectory::default();
        let start_on_runtime = |id| {
            let uses_client_runtime = id == 0 && matches!(layout, Layout::LeaderWithClients);
            let runtime =
                node_runtime.as_ref().filter(|_| !uses_client_runtime).unwrap_or(&client_runtime);
            // A node's tasks stay on the runtime on which it was started.
            runtime.block_on(start_node(id, directory.clone()))
        };
        let nodes: Vec<Node> = (0..3).map(start_on_runtime).collect();
        assert!(directory.0.set(nodes.clone()).is_ok(), "it was empty");
        client_runtime.block_on(elect(&nodes));
        Self {
            nodes,
            client_count,
            commands_written: 0,
            client_runtime,
            _node_runtime: node_runtime,
        }
    }
}

async fn start_node(id: u64, directory: NodeDirectory) -> Node {
    let config = Config {
        heartbeat_interval: 1_000,
        election_timeout_min: 5_000,
        election_timeout_max: 10_000,
        max_payload_entries: 4_096,
        snapshot_policy: SnapshotPolicy::Never,
        ..Config::default()
    };
    let config = Arc::new(config.validate().expect("it is valid"));
    let node = Node::new(id, config, directory, Log::default(), Counter::default());
    node.await.expect("it starts")
}

/// Has the first node lead.
async fn elect(nodes: &[Node]) {
    let initialization = nodes[0].initialize(BTreeSet::from([0, 1, 2]));
    initialization.await.expect("it is new");
    for node in nodes {
        let node = node.wait(TIMEOUT);
        let elected = node.applied_index_at_least(Some(1), "the leader's first entry");
        elected.await.expect("it is elected");
    }
}

impl Clients for OpenRaft {
    fn run(&mut self, operations_per_client: u64) -> Duration {
        let leader = self.nodes[0].clone();
        let client_count = self.client_count;
        let elapsed = self.client_runtime.block_on(async move {
            let start = Instant::now();
            let mut tasks = JoinSet::new();
            for _ in 0..client_count {
                let leader = leader.clone();
                tasks.spawn(async move {
                    for _ in 0..operations_per_client {
                        let command = Command([7; PAYLOAD_BYTES]);
                        leader.client_write(command).await.expect("nothing fails");
                    }
                });
            }
            tasks.join_all().await;
            start.elapsed()
        });
        self.commands_written += operations_per_client * client_count as u64;
        elapsed
    }
}

impl Drop for OpenRaft {
    /// Every node must have counted every command.
    fn drop(&mut self) {
        let commands_written = self.commands_written;
        self.client_runtime.block_on(async {
            for node in &self.nodes {
                let waiter = node.wait(TIMEOUT);
                let all_applied = waiter.applied_index_at_least(Some(1 + commands_written), "all");
                all_applied.await.expect("they arrive");
                let applied_commands =
                    node.with_state_machine(|counter| Box::pin(async { counter.command_count }));
                assert_eq!(applied_commands.await.expect("it runs"), commands_written);
            }
            for node in &self.nodes {
                node.shutdown().await.expect("it ends");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When a cluster is dropped it checks that every node has counted every command.
    #[test]
    fn nodes_and_clients_work_on_any_threads() {
        for layout in [Layout::Shared, Layout::Single, Layout::Split, Layout::LeaderWithClients] {
            let mut cluster = OpenRaft::start(layout, 3);
            assert!(cluster.run(5) > Duration::ZERO, "{layout:?}");
        }
    }
}
