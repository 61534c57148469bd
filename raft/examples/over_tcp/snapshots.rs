//! Stores snapshots in files, and transfers each on its own TCP connection. Raft messages carry only
//! a snapshot's manifest.

use crate::{
    Addresses, Failure,
    frames::{Chunk, Connection, Request},
};
use consensus_core::{
    ClusterId, Epoch, NodeId,
    contract::replicated_log::{Manifest, SnapshotId},
    runtime::{SnapshotKeeper, SnapshotReports},
    service::{Chunks, SnapshotReport},
    storage::snapshots::{Incoming, SnapshotStore},
};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::Mutex,
    task::{block_in_place, spawn_blocking},
    time::sleep,
};

const CHUNK_BYTES: usize = 64 << 10;
/// How long a receiver has to acknowledge a snapshot through Raft before it is sent again.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Keeper(pub(crate) Arc<Transfers>);

pub(crate) struct Transfers {
    pub(crate) reports: SnapshotReports,
    /// The number of snapshots received since the node started.
    pub(crate) received_count: AtomicU64,
    store: SnapshotStore,
    cluster: ClusterId,
    node: NodeId,
    addresses: Addresses,
    /// The node may call the keeper from a thread outside tokio.
    runtime: Handle,
    sends_in_progress: Mutex<BTreeSet<(NodeId, SnapshotId)>>,
    /// Held while a snapshot arrives, because two transfers of one snapshot would share a file.
    receive_lock: Mutex<()>,
}

impl SnapshotKeeper for Keeper {
    fn keep(&self, manifest: Manifest, chunks: Chunks) {
        let (transfers, writer) = (Arc::clone(&self.0), Arc::clone(&self.0));
        self.0.runtime.spawn(async move {
            let id = manifest.id;
            // The outer error is a panic in the application, which produces the chunks.
            let store_result = spawn_blocking(move || writer.store.keep(&manifest, chunks)).await;
            let store_result =
                store_result.map_err(Failure::from).and_then(|store_result| Ok(store_result?));
            // The service takes no further snapshot until it has one of these two reports.
            transfers.reports.tell(match store_result {
                Ok(manifest) => SnapshotReport::Kept(manifest),
                Err(error) => {
                    tracing::warn!("cannot store a snapshot: {error}");
                    SnapshotReport::NotKept(id)
                }
            });
        });
    }

    fn send(&self, peer: NodeId, _: Epoch, manifest: Manifest) {
        let transfers = Arc::clone(&self.0);
        self.0.runtime.spawn(async move {
            let id = manifest.id;
            if !transfers.sends_in_progress.lock().await.insert((peer, id)) {
                return;
            }
            if let Err(error) = transfers.send(peer, manifest).await {
                tracing::warn!("cannot send a snapshot to node {peer}: {error}");
            }
            // Report `Failed` even after a success, because the peer may have crashed or ignored the
            // snapshot. Raft disregards the report if the peer has acknowledged it by then.
            sleep(ACKNOWLEDGEMENT_TIMEOUT).await;
            transfers.sends_in_progress.lock().await.remove(&(peer, id));
            transfers.reports.tell(SnapshotReport::Failed { peer, id });
        });
    }

    fn open(&self, manifest: &Manifest) -> Result<Chunks, String> {
        let chunks = self.0.store.chunks(manifest.id);
        chunks.map(Chunks::new).map_err(|error| error.to_string())
    }

    // Delete older snapshots only here: until now, a restart could need one of them.
    fn rests_on(&self, id: SnapshotId) {
        let transfers = Arc::clone(&self.0);
        self.0.runtime.spawn_blocking(move || {
            if let Err(error) = transfers.store.retire_before(id) {
                tracing::warn!("cannot delete an old snapshot: {error}");
            }
        });
    }
}

impl Transfers {
    pub(crate) fn new(
        store: SnapshotStore,
        cluster: ClusterId,
        node: NodeId,
        addresses: Addresses,
    ) -> Self {
        Self {
            reports: SnapshotReports::default(),
            received_count: AtomicU64::new(0),
            store,
            cluster,
            node,
            addresses,
            runtime: Handle::current(),
            sends_in_progress: Mutex::default(),
            receive_lock: Mutex::default(),
        }
    }

    async fn send(&self, peer: NodeId, manifest: Manifest) -> Result<(), Failure> {
        let id = manifest.id;
        let file = block_in_place(|| self.store.outgoing(id))?;
        let request = Request::Snapshot { cluster: self.cluster, from: self.node, manifest };
        let address = self.addresses.get(&peer).ok_or("unknown address")?;
        let mut connection = Connection::open(*address, &request).await?;
        for offset in (0..file.size()).step_by(CHUNK_BYTES) {
            let bytes = block_in_place(|| file.read(offset, CHUNK_BYTES))?.into();
            connection.send(&Chunk::Data { bytes }).await?;
            self.report_progress(peer, id, offset);
        }
        Ok(())
    }

    pub(crate) async fn receive(
        &self,
        connection: Connection,
        from: NodeId,
        manifest: Manifest,
    ) -> Result<(), Failure> {
        let _receive_guard = self.receive_lock.lock().await;
        // `None` means that an earlier transfer has stored this snapshot.
        if let Some(mut file) = block_in_place(|| self.store.receive(&manifest))? {
            if let Err(error) = self.receive_chunks(&mut file, connection, from).await {
                block_in_place(|| self.store.discard(file));
                return Err(error);
            }
            block_in_place(|| self.store.finish(file))?;
        }
        // Report the snapshot only now that it is verified and durable: Raft then drops its log.
        self.received_count.fetch_add(1, Relaxed);
        self.reports.tell(SnapshotReport::Received { from, manifest });
        Ok(())
    }

    async fn receive_chunks(
        &self,
        file: &mut Incoming,
        mut connection: Connection,
        from: NodeId,
    ) -> Result<(), Failure> {
        while !file.is_whole() {
            let (Chunk::Data { bytes }, _) = connection.receive().await?;
            block_in_place(|| file.write(&bytes))?;
            self.report_progress(from, file.manifest().id, file.offset());
        }
        Ok(())
    }

    /// Tells Raft that a long transfer is still alive.
    fn report_progress(&self, peer: NodeId, id: SnapshotId, transferred_bytes: u64) {
        self.reports.tell(SnapshotReport::Progress { peer, id, bytes: transferred_bytes });
    }
}
