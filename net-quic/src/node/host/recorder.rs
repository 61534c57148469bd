//! The task that records the disks of peers as they connect.

use super::disks::{DiskLookup, PeerDisks};
use crate::{Endpoint, node::founding::BootstrapFile};
use consensus_core::{DiskId, NodeId, platform};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::timeout;

/// How often a failed write of the peers' disk IDs is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

struct PeerDiskRecorder {
    peer_disk_registry: Arc<PeerDisks>,
    connected_disk: DiskLookup,
    file: BootstrapFile,
    /// The last attempt to write `file` failed.
    has_failed_write: bool,
}

/// Adds the disk of each peer that connects to `peer_disk_registry`, where it is enforced immediately, and to
/// `file`. An in-memory node has no file.
pub(super) fn start(
    endpoint: &Endpoint,
    peer_disk_registry: Arc<PeerDisks>,
    file: Option<BootstrapFile>,
) {
    let (mut peer_disks_rx, connected_disk) =
        (endpoint.peer_disks(), endpoint.weak_connected_disks());
    let Some(file) = file else {
        return endpoint.spawn(async move {
            while peer_disks_rx.changed().await.is_ok() {
                let disks = peer_disks_rx.borrow_and_update().clone();
                peer_disk_registry.record_disks(&disks, &connected_disk);
            }
        });
    };
    file.announce_disks_to(endpoint);
    let mut recorder =
        PeerDiskRecorder { peer_disk_registry, connected_disk, file, has_failed_write: false };
    let write_permits = endpoint.directory_write_permits();
    let bootstrap = Arc::clone(endpoint.bootstrap());
    endpoint.spawn(async move {
        loop {
            match timeout(RETRY_INTERVAL, peer_disks_rx.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_)
                    if recorder.has_failed_write || recorder.peer_disk_registry.has_unsaved() => {}
                Err(_) => continue,
            }
            let (write_permits, disks) =
                (Arc::clone(&write_permits), peer_disks_rx.borrow_and_update().clone());
            let write_task = platform::spawn_blocking(move || {
                // The endpoint may have shut down while this closure was queued. Another node may
                // own the directory by now.
                if let Ok(_permit) = write_permits.try_acquire() {
                    recorder.record_disks(&disks);
                }
                recorder
            });
            let Ok(returned_recorder) = write_task.await else {
                return;
            };
            recorder = returned_recorder;
            // A disk is confirmed to its node only once it is durable here.
            bootstrap.record_first_disks(&recorder.file.known_disks());
        }
    });
}

impl PeerDiskRecorder {
    /// Blocks on the disk.
    fn record_disks(&mut self, disks: &BTreeMap<NodeId, DiskId>) {
        self.peer_disk_registry.record_disks(disks, &self.connected_disk);
        let result = self.file.add_disks(disks);
        if let (Err(error), false) = (&result, self.has_failed_write) {
            super::disks::warn_save_failed(error);
        }
        self.has_failed_write = result.is_err();
    }
}
