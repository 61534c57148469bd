//! Three nodes in one process, each with its own directory and port.

use bytes::Bytes;
use consensus_core::{Index, NodeId, StateMachine, service::replicated_log::Limits, storage::wal};
pub(crate) use net_quic::testing::until;
use net_quic::{
    Session,
    node::{self, Durability, ReplicaNode, Settings, StartError},
    simulation::Simulation,
    testing::TestDir,
};
use raft::Raft;
use std::{
    collections::BTreeMap,
    net::UdpSocket,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

/// A generous timeout that only a failing test reaches.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Overwritable slots, whose current values are shared with the test.
#[derive(Clone, Default)]
pub(crate) struct Slots(pub(crate) Arc<Mutex<BTreeMap<u8, Bytes>>>);

impl StateMachine for Slots {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        let slot = command.first().copied().unwrap_or_default();
        let value = Bytes::copy_from_slice(command);
        self.0.lock().unwrap().insert(slot, value);
        Bytes::copy_from_slice(&[slot])
    }

    type Snapshot = std::collections::btree_map::IntoValues<u8, Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        self.0.lock().unwrap().clone().into_values()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let slots = chunks.filter_map(|chunk| Some((*chunk.first()?, chunk)));
        *self.0.lock().unwrap() = slots.collect();
        Ok(())
    }
}

/// Starts Raft nodes with small logs in a [`TestDir`].
pub(crate) struct Group {
    pub(crate) dir: TestDir,
}

impl Group {
    pub(crate) fn new() -> Self {
        Self { dir: TestDir::new(3) }
    }

    /// Small segments, and a snapshot every 32 KiB of commands.
    pub(crate) async fn start(
        &self,
        id: u16,
        slots: &Slots,
    ) -> Result<ReplicaNode<Raft>, StartError> {
        self.start_with(id, slots, |_| {}).await
    }

    pub(crate) async fn start_with(
        &self,
        id: u16,
        slots: &Slots,
        configure: impl FnOnce(&mut Settings<Raft>),
    ) -> Result<ReplicaNode<Raft>, StartError> {
        let limits = Limits { snapshot_bytes: 32 << 10, ..Limits::default() };
        self.start_machine(id, slots.clone(), limits, configure).await
    }

    pub(crate) async fn start_machine<S: StateMachine + Send + 'static>(
        &self,
        id: u16,
        machine: S,
        limits: Limits,
        configure: impl FnOnce(&mut Settings<Raft>),
    ) -> Result<ReplicaNode<Raft>, StartError> {
        // A port is released shortly after its node has stopped.
        let address = self.dir.address(NodeId(id));
        until("the port is free", || UdpSocket::bind(address).is_ok()).await;
        let mut settings = self.dir.settings::<Raft>(NodeId(id))?;
        settings.protocol.keep_bytes = 0;
        settings.durability = Durability::Fsync {
            dir: self.dir.data(NodeId(id)),
            options: wal::Options {
                segment_bytes: 64 << 10,
                reclaim_segments: 2,
                ..wal::Options::default()
            },
        };
        configure(&mut settings);
        node::start_replica(settings, limits, machine).await
    }

    pub(crate) async fn session(&self) -> Session {
        self.dir.client().unwrap().session(TIMEOUT).await.unwrap()
    }

    /// The paths of a node's files whose names end in `suffix`.
    pub(crate) fn files(&self, id: u16, suffix: &str) -> Vec<PathBuf> {
        let data_dir = self.dir.data(NodeId(id));
        let mut files = Vec::new();
        for directory in [data_dir.clone(), data_dir.join("snapshots")] {
            files.extend(files_with_suffix(&directory, suffix));
        }
        files
    }
}

fn files_with_suffix(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.to_string_lossy().ends_with(suffix))
        .collect()
}

/// Runs a test and its nodes on one simulated machine, where waiting takes no real time.
pub(crate) fn in_virtual_time(test: impl Future<Output = ()> + 'static) {
    Simulation::new(1).check(async |_| test.await);
}
