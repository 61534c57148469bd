//! Snapshots in the simulator: stored on the nodes' disks, and transferred separately from the
//! protocol's messages.

use super::{Environment, Processes, environment::ScheduledEvent};
use crate::{
    NodeId, Violation,
    contract::replicated_log::Manifest,
    service::{Chunks, SnapshotOrder, SnapshotReport},
    sim::{disk::SnapshotFile, trace::What},
};
use alloc::{format, vec::Vec};
use std::sync::{Mutex, PoisonError};

/// A snapshot that is being written or sent.
pub(super) struct SnapshotTransfer {
    source_index: usize,
    target_index: usize,
    /// The `incarnation` numbers of both ends: a crash of either one ends the transfer, and leaves nothing behind.
    incarnations: (u32, u32),
    file: SnapshotFile,
    /// The unread chunks of a local snapshot. The state keeps changing meanwhile, as on a real
    /// node. The mutex is never locked: it only keeps [`World`](super::World) `Sync`.
    unread_chunks: Option<Mutex<Chunks>>,
    /// The number of pieces left to transfer.
    pieces_left: u64,
}

impl SnapshotTransfer {
    /// Handles the crash of the process at `node_index`.
    pub(super) fn on_crash(&mut self, node_index: usize) {
        if self.source_index == node_index {
            self.unread_chunks = None;
        }
    }
}

/// The maximum number of pieces per transfer.
const PIECES_MAX: u64 = 12;

/// Executes a service's snapshot requests.
pub(super) fn execute(
    processes: &mut dyn Processes,
    node_index: usize,
    orders: Vec<SnapshotOrder>,
) {
    for order in orders {
        let env = processes.env();
        match order {
            SnapshotOrder::Keep { manifest, chunks } => {
                let file = SnapshotFile { manifest, chunks: Vec::new() };
                env.start_transfer(node_index, node_index, file, Some(chunks));
            }
            SnapshotOrder::Send { to, manifest, .. } => {
                let file = env.nodes[node_index].disk.find_snapshot(manifest.id).cloned();
                match (env.members.position(to), file) {
                    (Some(target_index), Some(SnapshotFile { chunks, .. })) => {
                        env.start_transfer(
                            node_index,
                            target_index,
                            SnapshotFile { manifest, chunks },
                            None,
                        );
                    }
                    _ => report_failure(processes, node_index, to, &manifest),
                }
            }
            SnapshotOrder::Open { manifest } => open(processes, node_index, manifest),
        }
    }
}

fn open(processes: &mut dyn Processes, node_index: usize, manifest: Manifest) {
    let env = processes.env();
    let chunks = match env.nodes[node_index].disk.find_snapshot(manifest.id) {
        Some(file) => file.chunks.clone(),
        None => panic!(
            "node {} is told to restore a snapshot at {} that it does not have",
            env.nodes[node_index].id, manifest.index
        ),
    };
    let chunks = Chunks::new(chunks);
    processes.report_snapshot(node_index, SnapshotReport::Opened { manifest, chunks });
}

fn report_failure(
    processes: &mut dyn Processes,
    node_index: usize,
    to: NodeId,
    manifest: &Manifest,
) {
    let report = SnapshotReport::Failed { peer: to, id: manifest.id };
    processes.report_snapshot(node_index, report);
}

/// A piece is written, or has arrived at the other end.
pub(super) fn advance(processes: &mut dyn Processes, slot: u32) -> Result<(), Violation> {
    let (env, slot) = (processes.env(), slot as usize);
    let Some(mut transfer) = env.transfers[slot].take() else {
        return Ok(());
    };
    let (source_index, target_index) = (transfer.source_index, transfer.target_index);
    let is_alive = |node_index: usize, incarnation| {
        let node = &env.nodes[node_index];
        node.incarnation == incarnation && node.is_up
    };
    if !is_alive(source_index, transfer.incarnations.0) {
        return Ok(());
    }
    let (source_id, target_id) = (env.nodes[source_index].id, env.nodes[target_index].id);
    let is_link_open =
        source_index == target_index || env.network.is_open(source_index, target_index);
    if !is_alive(target_index, transfer.incarnations.1)
        || !is_link_open
        || !env.are_connected(source_index, target_index)
    {
        report_failure(processes, source_index, target_id, &transfer.file.manifest);
        return processes.run_or_schedule(source_index);
    }
    transfer.pieces_left -= 1;
    if let Some(chunks) = transfer.unread_chunks.as_mut().map(Mutex::get_mut) {
        let chunks = chunks.unwrap_or_else(PoisonError::into_inner);
        let SnapshotFile { manifest, chunks: read_chunks } = &mut transfer.file;
        let chunk_limit = if transfer.pieces_left > 0 { 1 } else { usize::MAX };
        read_chunks.extend(chunks.take(chunk_limit));
        manifest.size = read_chunks.iter().map(|chunk| chunk.len() as u64).sum();
    }
    let (id, snapshot_bytes) = (transfer.file.manifest.id, transfer.file.manifest.size);
    if transfer.pieces_left > 0 {
        if source_index != target_index {
            let bytes = snapshot_bytes / (transfer.pieces_left + 1);
            for (endpoint, peer) in [(source_index, target_id), (target_index, source_id)] {
                processes.report_snapshot(endpoint, SnapshotReport::Progress { peer, id, bytes });
            }
        }
        let env = processes.env();
        env.transfers[slot] = Some(transfer);
        env.schedule_next_piece(slot);
        processes.run_or_schedule(source_index)?;
        return processes.run_or_schedule(target_index);
    }
    let manifest = transfer.file.manifest.clone();
    env.trace_event(Some(target_index), || {
        What::Note(format!("the snapshot at {} of node {source_id} is complete", manifest.index))
    });
    env.nodes[target_index].disk.store_snapshot(transfer.file);
    let report = if source_index == target_index {
        env.counts.snapshots.0 += 1;
        SnapshotReport::Kept(manifest)
    } else {
        env.counts.snapshots.1 += 1;
        SnapshotReport::Received { from: source_id, manifest }
    };
    processes.report_snapshot(target_index, report);
    processes.run_or_schedule(target_index)
}

impl Environment {
    fn start_transfer(
        &mut self,
        source_index: usize,
        target_index: usize,
        file: SnapshotFile,
        unread_chunks: Option<Chunks>,
    ) {
        let transfer = SnapshotTransfer {
            source_index,
            target_index,
            incarnations: (
                self.nodes[source_index].incarnation,
                self.nodes[target_index].incarnation,
            ),
            file,
            unread_chunks: unread_chunks.map(Mutex::new),
            pieces_left: self.snapshot_rng.within(1..=PIECES_MAX),
        };
        let free_slot = self.transfers.iter().position(Option::is_none);
        let slot = free_slot.unwrap_or_else(|| {
            self.transfers.push(None);
            self.transfers.len() - 1
        });
        self.transfers[slot] = Some(transfer);
        self.schedule_next_piece(slot);
    }

    fn schedule_next_piece(&mut self, slot: usize) {
        let due_at = self.now + 1 + self.snapshot_rng.exponential(20_000_000);
        self.schedule(due_at, ScheduledEvent::Snapshot(slot as u32));
    }
}
