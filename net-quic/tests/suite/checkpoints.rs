//! Real nodes whose state machine keeps its state on disk, so that checkpoints truncate the log.
#![allow(clippy::unwrap_used)]

mod compat;

use crate::cluster::{WAIT_LIMIT, retry_change, until};
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, Index, NodeId, OnDisk, Sequence, StateMachine,
    runtime::Management as _,
    service::{Answer, Refusal},
    storage::wal,
};
use multipaxos::MultiPaxos;
use net_quic::{
    ClusterDir,
    backup::{Backup, BackupOptions},
    member,
    node::{Host, LogProtocol, ReplicaNode, ReplicaSettings, StartError},
    processes::free_addresses,
    recovery::{self, HostSurvivor, RecoveryError, RecoveryOptions, Source, Survivor},
    testing::TestCluster,
};
use raft::Raft;
use std::{
    fs, iter,
    path::Path,
    slice,
    sync::{Arc, Mutex, MutexGuard},
};

/// A few commands of this size fill the snapshot interval of a [`TestCluster`].
const COMMAND: [u8; 6_000] = [0; 6_000];

#[derive(Clone, Default)]
struct CounterFile {
    count: u64,
    applied: Index,
    owner: Option<String>,
    snapshots_taken: u32,
}

/// Counts commands. Its clones stand for one file, which survives a restart.
#[derive(Clone, Default)]
struct Counter(Arc<Mutex<CounterFile>>);

impl Counter {
    fn stored(&self) -> MutexGuard<'_, CounterFile> {
        self.0.lock().unwrap()
    }

    fn deep_copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.stored().clone())))
    }

    async fn wait_for_count(&self, count: u64) {
        until("the replica has every command", || self.stored().count == count).await;
    }
}

impl StateMachine for Counter {
    fn apply(&mut self, index: Index, _: &[u8]) -> Bytes {
        let mut stored = self.stored();
        (stored.count, stored.applied) = (stored.count + 1, index);
        stored.count.to_string().into()
    }

    fn applied(&self) -> Index {
        self.stored().applied
    }

    fn make_durable(&mut self) -> Option<Index> {
        Some(self.applied())
    }

    fn on_disk(&self) -> Option<OnDisk> {
        Some(OnDisk::new("counter.db", self.stored().owner.clone()))
    }

    fn set_owner(&mut self, owner: &str) {
        self.stored().owner = Some(owner.to_owned());
    }

    type Snapshot = iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        let mut stored = self.stored();
        stored.snapshots_taken += 1;
        iter::once(format!("{} {}", stored.count, stored.applied).into())
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let text = chunks.next().ok_or("empty")?;
        let (count, applied) = str::from_utf8(&text).unwrap().split_once(' ').unwrap();
        let mut stored = self.stored();
        (stored.count, stored.applied) = (count.parse().unwrap(), Index(applied.parse().unwrap()));
        Ok(())
    }
}

/// Returns the result of the last command.
async fn write_commands(cluster: &ClusterDir, command_count: u64) -> u64 {
    let mut session = cluster.client().unwrap().session(WAIT_LIMIT).await.unwrap();
    let mut last_response = Bytes::new();
    for _ in 0..command_count {
        last_response = session.call(&COMMAND[..]).await.unwrap();
    }
    str::from_utf8(&last_response).unwrap().parse().unwrap()
}

/// A single node, which has applied ten commands and truncated its log without a snapshot.
async fn start_with_truncated_log<A: LogProtocol<Options: Send>>()
-> (TestCluster<A, Counter>, Counter) {
    let state = Counter::default();
    let machine_state = state.clone();
    let cluster = TestCluster::<A, _>::start(1, move |_, _| machine_state.clone()).await;
    assert_eq!(write_commands(cluster.dir(), 10).await, 10);
    until("the log is truncated", || {
        let log = cluster.node(NodeId(1)).status().log;
        log.is_some_and(|log| log.base > Index::ZERO)
    })
    .await;
    assert_eq!(state.stored().snapshots_taken, 0);
    (cluster, state)
}

/// Starts the only node of a new cluster with an empty state, and returns the result of a command.
async fn start_and_increment<A: LogProtocol>(cluster: &ClusterDir) -> u64 {
    let node = cluster.start::<A, _>(NodeId(1), Counter::default());
    let node = node.await.unwrap();
    let count = write_commands(cluster, 1).await;
    node.shutdown().await.unwrap();
    count
}

/// Creates a cluster of one node in `dir`.
fn create_cluster<A: LogProtocol>(
    source: Source<'_>,
    dir: &Path,
    options: RecoveryOptions<'_>,
) -> Result<ClusterDir, RecoveryError> {
    recovery::create_cluster::<A>(source, dir, &free_addresses(1), options)
}

/// Options that give every survivor this state.
fn with_state<A: LogProtocol>(state: &Counter) -> RecoveryOptions<'_> {
    RecoveryOptions::default().with_state::<A, _>(|_| Ok(Some(state.clone())))
}

async fn check_backup_and_blank_node<A: LogProtocol<Options: Send>>() {
    let (mut cluster, state) = start_with_truncated_log::<A>().await;
    cluster.stop(NodeId(1)).await;
    cluster.run(NodeId(1)).await;
    assert_eq!(write_commands(cluster.dir(), 1).await, 11);
    assert_eq!(state.stored().snapshots_taken, 0);

    let dir = cluster.dir().clone();
    let backup_file = dir.data(NodeId(1)).with_extension("backup");
    let (operator, options) = (dir.operator().unwrap(), BackupOptions::default());
    let backup = operator.backup(&backup_file, &options).await.unwrap();
    let restored_dir = backup_file.with_extension("restored");
    let (source, options) = (Source::Backup(&backup), RecoveryOptions::default());
    let restored_cluster = create_cluster::<A>(source, &restored_dir, options).unwrap();
    assert_eq!(start_and_increment::<A>(&restored_cluster).await, 12);

    assert_eq!(write_commands(&dir, 9).await, 20);
    until("a checkpoint has retired the backup's snapshot", || {
        Backup::newest_in(&dir.data(NodeId(1)).join("snapshots")).is_none()
    })
    .await;
    let (blank_state, address) = (Counter::default(), free_addresses(1)[0]);
    let joined_node = dir.join::<A, _>(NodeId(2), address, blank_state.clone(), WAIT_LIMIT);
    let joined_node = joined_node.await.unwrap();
    blank_state.wait_for_count(20).await;
    assert!(joined_node.snapshots().received > 0);
    joined_node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn raft_copies_the_state_only_for_a_backup_or_a_blank_node() {
    check_backup_and_blank_node::<Raft>().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn multipaxos_copies_the_state_only_for_a_backup_or_a_blank_node() {
    check_backup_and_blank_node::<MultiPaxos>().await;
}

async fn check_recovery_with_state<A: LogProtocol<Options: Send>>() {
    let (mut cluster, state) = start_with_truncated_log::<A>().await;
    let state_behind_log = state.deep_copy();
    // Too short for another checkpoint.
    let client = cluster.dir().client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    assert_eq!(session.call("short").await.unwrap(), "11");
    cluster.stop(NodeId(1)).await;
    let data_dir = cluster.dir().data(NodeId(1));
    let survivor = Survivor::read::<A>(&data_dir).unwrap();
    assert!(survivor.needs_state());

    let new_dir = data_dir.with_extension("recovered");
    let recover = |options: RecoveryOptions<'_>| {
        create_cluster::<A>(Source::Survivors(slice::from_ref(&survivor)), &new_dir, options)
    };
    let error = recover(RecoveryOptions::default()).unwrap_err();
    assert!(matches!(error, RecoveryError::NeedsState(_)), "{error}");
    let foreign_state = state.deep_copy();
    foreign_state.stored().owner = Some("another node".into());
    for wrong_state in [Counter::default(), foreign_state] {
        let error = recover(with_state::<A>(&wrong_state)).unwrap_err();
        assert!(matches!(error, RecoveryError::WrongState { .. }), "{error}");
    }

    let mut state_ahead_of_log = state.deep_copy();
    state_ahead_of_log.apply(Index(survivor.last().0 + 3), b"");
    for (state, recovered_count) in [(state_behind_log, 11), (state, 11), (state_ahead_of_log, 12)]
    {
        let count_before = state.stored().count;
        let recovered_cluster = recover(with_state::<A>(&state)).unwrap();
        assert_eq!(state.stored().count, count_before, "the state is only read");
        assert_eq!(start_and_increment::<A>(&recovered_cluster).await, recovered_count + 1);
        fs::remove_dir_all(&new_dir).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn raft_recovers_from_a_survivor_and_its_state() {
    check_recovery_with_state::<Raft>().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn multipaxos_recovers_from_a_survivor_and_its_state() {
    check_recovery_with_state::<MultiPaxos>().await;
}

/// Regression: without a checkpoint in the log, the state was never looked at.
async fn check_newest_state_is_recovered<A: LogProtocol<Options: Send>>() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses(1));
    let old_cluster = ClusterDir::open_or_create(&dir.path().join("old"), &addresses).unwrap();
    let (state, mut survivors) = (Counter::default(), Vec::new());
    for _ in 0..2 {
        let node = old_cluster.start::<A, _>(NodeId(1), state.clone()).await.unwrap();
        write_commands(&old_cluster, 2).await;
        node.shutdown().await.unwrap();
        survivors.push(Survivor::read::<A>(&old_cluster.data(NodeId(1))).unwrap());
    }
    assert!(!survivors.iter().any(Survivor::needs_state));
    let (source, new_dir) = (Source::Survivors(&survivors[..1]), dir.path().join("one"));
    let recovery_result =
        create_cluster::<A>(source, &new_dir, with_state::<A>(&state.deep_copy()));
    assert_eq!(start_and_increment::<A>(&recovery_result.unwrap()).await, 5);

    // The shorter log comes with a state that is ahead of both.
    let mut newest_state = state.deep_copy();
    newest_state.apply(survivors[1].last().next(), b"");
    let options = RecoveryOptions::default().with_state::<A, _>(|survivor| {
        let is_shorter = survivor.last() < survivors[1].last();
        Ok(Some(if is_shorter { &newest_state } else { &state }.deep_copy()))
    });
    let (source, new_dir) = (Source::Survivors(&survivors), dir.path().join("two"));
    let recovery_result = create_cluster::<A>(source, &new_dir, options);
    assert_eq!(start_and_increment::<A>(&recovery_result.unwrap()).await, 6);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn a_state_that_is_ahead_of_logs_without_a_checkpoint_is_recovered() {
    check_newest_state_is_recovered::<Raft>().await;
    check_newest_state_is_recovered::<MultiPaxos>().await;
}

/// The records behind the damage may have overwritten the entries before it, so these must not be
/// taken for the commands that the state has applied.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn sessions_are_not_rebuilt_from_the_uncommitted_entries_of_a_damaged_log() {
    let (mut cluster, state) = start_with_truncated_log::<Raft>().await;
    let call = async |cluster: &ClusterDir, sequence| {
        let client = cluster.client().unwrap();
        let pending_call = client.call(ClientId(7), Sequence(sequence), Bytes::new(), WAIT_LIMIT);
        pending_call.await.unwrap()
    };
    call(cluster.dir(), 0).await;
    assert_eq!(call(cluster.dir(), 1).await, Answer::Done("11".into()));
    let (state, data_dir) = (state.deep_copy(), cluster.dir().data(NodeId(1)));
    let intact_record_count = wal::places(&data_dir).unwrap().len();
    for sequence in 2..6 {
        call(cluster.dir(), sequence).await;
    }
    cluster.stop(NodeId(1)).await;
    let damaged_record = &wal::places(&data_dir).unwrap()[intact_record_count];
    let mut bytes = fs::read(&damaged_record.file).unwrap();
    bytes[damaged_record.offset as usize] ^= 1;
    fs::write(&damaged_record.file, bytes).unwrap();
    let survivor = Survivor::read_damaged::<Raft>(&data_dir).unwrap();
    assert!(survivor.is_damaged() && state.applied() <= survivor.last());

    let new_dir = data_dir.with_extension("recovered");
    let is_known_committed = state.applied() <= survivor.committed();
    let source = Source::Survivors(slice::from_ref(&survivor));
    let new_cluster = create_cluster::<Raft>(source, &new_dir, with_state::<Raft>(&state)).unwrap();
    let node = new_cluster.start::<Raft, _>(NodeId(1), Counter::default()).await.unwrap();
    let is_expired = call(&new_cluster, 1).await == Answer::Refused(Refusal::SessionExpired);
    // On a stalled machine the idle leader may have recorded its commit index in time.
    assert_eq!(is_expired, !is_known_committed);
    assert_eq!(write_commands(&new_cluster, 1).await, 12);
    node.shutdown().await.unwrap();
}

/// Starts a host whose groups 1 and 2 have these states.
async fn start_host(
    cluster: &ClusterDir,
    states: &[Counter; 2],
) -> (Host, Vec<Result<ReplicaNode<Raft>, StartError>>) {
    let settings = cluster.host_settings(NodeId(1)).unwrap();
    let (host, mut start_results) = (cluster.start_host(settings).await.unwrap(), Vec::new());
    for (group, state) in (1..).map(GroupId).zip(states) {
        let settings = ReplicaSettings::new(group, [NodeId(1)]);
        start_results.push(host.start_replica(settings, cluster.log_limits(), state.clone()).await);
    }
    (host, start_results)
}

/// Returns the result of a command in `group`.
async fn increment_group(cluster: &ClusterDir, group: u32) -> Bytes {
    let client = cluster.client().unwrap().group(GroupId(group));
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    session.call(&COMMAND[..]).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn every_group_of_a_host_is_recovered_with_its_own_state() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses(1));
    let old_cluster = ClusterDir::open_or_create(&dir.path().join("old"), &addresses).unwrap();
    let (old_cluster, states) =
        (old_cluster.with_snapshot_every(COMMAND.len()), Default::default());
    let (host, start_results) = start_host(&old_cluster, &states).await;
    for group in [1, 1, 1, 2, 2, 2, 2] {
        increment_group(&old_cluster, group).await;
    }
    until("the logs are truncated", || {
        let mut logs = start_results.iter().map(|result| result.as_ref().unwrap().status().log);
        logs.all(|log| log.is_some_and(|log| log.base > Index::ZERO))
    })
    .await;
    host.shutdown().await;

    let survivors = [HostSurvivor::read::<Raft>(&old_cluster.data(NodeId(1))).unwrap()];
    let new_dir = dir.path().join("new");
    let options = RecoveryOptions::default();
    let error = create_cluster::<Raft>(Source::Hosts(&survivors), &new_dir, options).unwrap_err();
    assert!(matches!(error, RecoveryError::NeedsState(_)), "{error}");
    let recover = |state_index_of: fn(u32) -> u32| {
        let options = RecoveryOptions::default().with_state::<Raft, _>(|survivor| {
            Ok(Some(states[state_index_of(survivor.group().0) as usize].clone()))
        });
        create_cluster::<Raft>(Source::Hosts(&survivors), &new_dir, options)
    };
    let error = recover(|group| 2 - group).unwrap_err();
    assert!(matches!(error, RecoveryError::WrongState { .. }), "{error}");
    let new_cluster = recover(|group| group - 1).unwrap();

    // An old state would skip the new log's commands, even if it does not store its owner.
    states.iter().for_each(|state| state.stored().owner = None);
    let (host, start_results) = start_host(&new_cluster, &states).await;
    assert!(
        start_results.iter().all(|result| matches!(result, Err(StartError::ForeignState { .. })))
    );
    host.shutdown().await;
    let (host, _replicas) = start_host(&new_cluster, &Default::default()).await;
    assert_eq!(
        (increment_group(&new_cluster, 1).await, increment_group(&new_cluster, 2).await),
        ("4".into(), "5".into())
    );
    host.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn a_replica_that_was_removed_and_added_again_is_recovered_with_its_new_state() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses(2));
    let cluster = ClusterDir::open_or_create(&dir.path().join("old"), &addresses).unwrap();
    let (group, nodes) = (GroupId(1), [1, 2].map(NodeId));
    let start_replica = async |host: &Host, settings: ReplicaSettings<Raft>, state: &Counter| {
        let start_future = host.start_replica(settings, cluster.log_limits(), state.clone());
        start_future.await.unwrap()
    };
    let increment = async |cluster: &ClusterDir| {
        let client = cluster.client().unwrap().group(group);
        let mut session = client.session(WAIT_LIMIT).await.unwrap();
        session.call("increment").await.unwrap()
    };
    let old_states: [Counter; 2] = Default::default();
    let (mut hosts, mut replicas) = (Vec::new(), Vec::new());
    for (node, state) in nodes.into_iter().zip(&old_states) {
        let settings = cluster.host_settings(node).unwrap();
        let host = cluster.start_host(settings).await.unwrap();
        replicas.push(start_replica(&host, ReplicaSettings::new(group, nodes), state).await);
        hosts.push(host);
    }
    assert_eq!(increment(&cluster).await, "1");
    old_states[1].wait_for_count(1).await;

    let operator = cluster.operator().unwrap().group(group);
    retry_change(|time_left| operator.remove(nodes[1], time_left)).await;
    hosts[1].remove(group).await.unwrap();
    drop(replicas.pop());
    let (new_state, settings) = (Counter::default(), ReplicaSettings::joining(group, nodes));
    let replica = start_replica(&hosts[1], settings, &new_state).await;
    assert_ne!(replica.disk(), hosts[1].disk());
    let new_member = member(nodes[1], replica.disk(), addresses[1]);
    retry_change(|time_left| operator.add_learner(new_member.clone(), time_left)).await;
    retry_change(|time_left| operator.promote(nodes[1], time_left)).await;
    assert_eq!(increment(&cluster).await, "2");
    new_state.wait_for_count(2).await;
    for host in hosts {
        host.shutdown().await;
    }

    let survivors = [HostSurvivor::read::<Raft>(&cluster.data(nodes[1])).unwrap()];
    let new_dir = dir.path().join("new");
    let recover = |state: &Counter| {
        create_cluster::<Raft>(Source::Hosts(&survivors), &new_dir, with_state::<Raft>(state))
    };
    let error = recover(&old_states[1]).unwrap_err();
    assert!(matches!(error, RecoveryError::WrongState { .. }), "{error}");
    let new_cluster = recover(&new_state).unwrap();
    let (host, _replicas) = start_host(&new_cluster, &Default::default()).await;
    assert_eq!(increment(&new_cluster).await, "3");
    host.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_state_is_lost_stops_and_names_the_file() {
    let (mut cluster, state) = start_with_truncated_log::<Raft>().await;
    cluster.stop(NodeId(1)).await;
    *state.stored() = CounterFile::default();
    cluster.run(NodeId(1)).await;
    let error = net_quic::explain(&cluster.ended(NodeId(1)).await.unwrap_err());
    let is_explained = error.contains("counter.db has applied entries up to 0");
    assert!(is_explained && error.contains("rejoin"), "{error}");
}
