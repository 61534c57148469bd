//! Bootstraps a cluster from existing data, such as a database or another consensus library.

use super::{RecoveryError, RecoveryOptions, Source, create_cluster};
use crate::{ClusterDir, atomic_rename, backup::Backup, node::LogProtocol};
use bytes::Bytes;
use consensus_core::{
    ClusterId, Epoch, Index, NodeId, StateMachine, Time,
    contract::replicated_log::{Event, Manifest, Membership, SnapshotId},
    log::{Commands, EntryKind, Place},
    service::{
        Outbox, Service,
        replicated_log::{Limits, LogService},
    },
    storage::{snapshots::SnapshotStore, wal::RealFileSystem},
};
use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Creates a cluster of nodes at `addresses` whose initial state is `state`, in a directory that
/// does not exist yet. Fill `state` from your data and call this once, on one machine;
/// [`cluster_dir`](crate::cluster_dir) lists the files that the other machines need. Nodes are then
/// started as in any other cluster, with an empty state machine, even the first time.
///
/// ```no_run
/// # use consensus_core::{NodeId, StateMachine};
/// # async fn run<A: net_quic::node::LogProtocol, Store: StateMachine + Default + Send + 'static>(
/// #     read_old_database: fn() -> Store,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// let addresses = ["10.0.0.1:7000".parse()?, "10.0.0.2:7000".parse()?, "10.0.0.3:7000".parse()?];
/// let cluster = net_quic::recovery::bootstrap_with::<A, _>(read_old_database(), "cluster".as_ref(), &addresses)?;
/// let node = cluster.start::<A, _>(NodeId(1), Store::default()).await?;
/// # Ok(())
/// # }
/// ```
///
/// The data is stored as a snapshot in each node's directory. The disk needs space for one extra
/// copy until this returns. The group keeps 100,000 sessions, regardless of its nodes'
/// `sessions_max`.
///
/// If the process is killed during the call, no cluster exists and the call can be repeated. Delete
/// the leftover directories next to `dir`, which contain the data. They are named like `dir`,
/// followed by `.new-` and a number.
///
/// # Errors
/// [`RecoveryError`]. No cluster was created.
///
/// # Panics
/// If taking the snapshot of `state` panics.
pub fn bootstrap_with<A: LogProtocol, S: StateMachine + 'static>(
    state: S,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    if dir.exists() {
        return Err(RecoveryError::Exists(dir.to_owned()));
    }
    let applied_index = state.applied();
    if applied_index > Index::ZERO {
        return Err(RecoveryError::HasLog(applied_index));
    }
    let temp_dir = TempDirectory(atomic_rename::temporary_path(dir));
    let backup = write_snapshot::<A, S>(state, &temp_dir.0)?;
    create_cluster::<A>(Source::Backup(&backup), dir, addresses, RecoveryOptions::default())
}

/// A directory that is removed on drop.
pub(super) struct TempDirectory(pub(super) PathBuf);

impl Drop for TempDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// The first log index, which the initial state covers.
const FIRST_INDEX: Index = Index(1);

/// Wraps a state so that it reports the first entry as applied. An on-disk state machine is then
/// not reset to this state when its node restarts.
struct InitialState<S>(S);

impl<S: StateMachine> StateMachine for InitialState<S> {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        self.0.apply(index, command)
    }

    fn applied(&self) -> Index {
        FIRST_INDEX
    }

    fn application_name(&self) -> &'static str {
        self.0.application_name()
    }

    type Snapshot = S::Snapshot;

    fn snapshot(&self) -> Self::Snapshot {
        self.0.snapshot()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        self.0.restore(chunks)
    }
}

/// Writes the state to `directory` as a snapshot at the first log index.
fn write_snapshot<A: LogProtocol, S: StateMachine + 'static>(
    state: S,
    directory: &Path,
) -> Result<Backup, RecoveryError> {
    let epoch = Epoch::of_term(1);
    let mut service = LogService::new(NodeId(1), InitialState(state), Limits::default());
    // A node without data requests the first entry, and is sent the snapshot only if the snapshot
    // covers that entry. So apply a no-op there.
    let mut noop_commands = Commands::default();
    noop_commands.push(b"");
    let first_entry = noop_commands.place(Place {
        first: FIRST_INDEX,
        epoch,
        previous: Epoch::ZERO,
        kind: EntryKind::Noop,
    });
    let (commit_event, mut out) = (Event::Committed(first_entry), Outbox::default());
    Service::<A>::event(&mut service, Time::ZERO, commit_event, &mut out);
    let manifest = Manifest {
        id: SnapshotId(1),
        index: FIRST_INDEX,
        epoch,
        members: Membership::default(),
        coming: Vec::new(),
        size: 0,
    };
    let store = SnapshotStore::open(Arc::new(RealFileSystem), directory, ClusterId::default())?;
    let saved_manifest = store.keep(&manifest, service.frozen())?;
    Ok(Backup::in_folder(directory, &saved_manifest)?)
}
