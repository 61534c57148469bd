//! Snapshots in the simulator: stored on the nodes' disks, and transferred separately from the
//! protocol's messages.

use super::{Environment, Processes, environment::ScheduledEvent};
use crate::{
    NodeId, Violation,
    contract::replicated_log::Manifest,
    service::{Chunks, SnapshotOrder, SnapshotReport},
    sim::{disk::File, trace::What},
};
use alloc::{format, vec::Vec};
use std::sync::{Mutex, PoisonError};

/// A snapshot that is being written or sent.
pub(super) struct SnapshotTransfer {
    from: usize,
    to: usize,
    /// The `incarnation` numbers of both ends: a crash of either one ends the transfer, and leaves nothing behind.
    incarnations: (u32, u32),
    file: File,
    /// The unread chunks of a local snapshot. The state keeps changing meanwhile, as on a real
    /// node. The mutex is never locked: it only keeps [`World`](super::World) `Sync`.
    unread: Option<Mutex<Chunks>>,
    /// The number of pieces left to transfer.
    pieces_left: u64,
}

impl SnapshotTransfer {
    /// Handles the crash of the process at `node_index`.
    pub(super) fn crashed(&mut self, node_index: usize) {
        if self.from == node_index {
            self.unread = None;
        }
    }
}

/// The maximum number of pieces per transfer.
const PIECES: u64 = 12;

/// Executes a service's snapshot requests.
pub(super) fn execute(nodes: &mut dyn Processes, node_index: usize, orders: Vec<SnapshotOrder>) {
    for order in orders {
        let env = nodes.env();
        match order {
            SnapshotOrder::Keep { manifest, chunks } => {
                let file = File {
                    manifest,
                    chunks: Vec::new(),
                };
                env.move_snapshot(node_index, node_index, file, Some(chunks));
            }
            SnapshotOrder::Send { to, manifest, .. } => {
                let file = env.nodes[node_index].disk.file(manifest.id).cloned();
                match (env.members.position(to), file) {
                    (Some(to), Some(File { chunks, .. })) => {
                        env.move_snapshot(node_index, to, File { manifest, chunks }, None);
                    }
                    _ => fail(nodes, node_index, to, &manifest),
                }
            }
            SnapshotOrder::Open { manifest } => open(nodes, node_index, manifest),
        }
    }
}

fn open(nodes: &mut dyn Processes, node_index: usize, manifest: Manifest) {
    let env = nodes.env();
    let chunks = match env.nodes[node_index].disk.file(manifest.id) {
        Some(file) => file.chunks.clone(),
        None => panic!(
            "node {} is told to restore a snapshot at {} that it does not have",
            env.nodes[node_index].id, manifest.index
        ),
    };
    let chunks = Chunks::new(chunks);
    nodes.report_snapshot(node_index, SnapshotReport::Opened { manifest, chunks });
}

fn fail(nodes: &mut dyn Processes, node_index: usize, to: NodeId, manifest: &Manifest) {
    let report = SnapshotReport::Failed {
        peer: to,
        id: manifest.id,
    };
    nodes.report_snapshot(node_index, report);
}

/// A piece is written, or has arrived at the other end.
pub(super) fn advance(nodes: &mut dyn Processes, slot: u32) -> Result<(), Violation> {
    let (env, slot) = (nodes.env(), slot as usize);
    let Some(mut transfer) = env.transfers[slot].take() else {
        return Ok(());
    };
    let (from, to) = (transfer.from, transfer.to);
    let alive = |node_index: usize, incarnation| {
        let node = &env.nodes[node_index];
        node.incarnation == incarnation && node.is_up
    };
    if !alive(from, transfer.incarnations.0) {
        return Ok(());
    }
    let (source, target) = (env.nodes[from].id, env.nodes[to].id);
    let is_open = from == to || env.network.is_open(from, to);
    if !alive(to, transfer.incarnations.1) || !is_open || !env.are_connected(from, to) {
        fail(nodes, from, target, &transfer.file.manifest);
        return nodes.ready(from);
    }
    transfer.pieces_left -= 1;
    if let Some(chunks) = transfer.unread.as_mut().map(Mutex::get_mut) {
        let chunks = chunks.unwrap_or_else(PoisonError::into_inner);
        let File {
            manifest,
            chunks: read,
        } = &mut transfer.file;
        let count = if transfer.pieces_left > 0 {
            1
        } else {
            usize::MAX
        };
        read.extend(chunks.take(count));
        manifest.size = read.iter().map(|chunk| chunk.len() as u64).sum();
    }
    let (id, size) = (transfer.file.manifest.id, transfer.file.manifest.size);
    if transfer.pieces_left > 0 {
        if from != to {
            let bytes = size / (transfer.pieces_left + 1);
            for (end, peer) in [(from, target), (to, source)] {
                nodes.report_snapshot(end, SnapshotReport::Progress { peer, id, bytes });
            }
        }
        let env = nodes.env();
        env.transfers[slot] = Some(transfer);
        env.snapshot_later(slot);
        nodes.ready(from)?;
        return nodes.ready(to);
    }
    let manifest = transfer.file.manifest.clone();
    env.note(Some(to), || {
        What::Note(format!(
            "the snapshot at {} of node {source} is complete",
            manifest.index
        ))
    });
    env.nodes[to].disk.keep_file(transfer.file);
    let report = if from == to {
        env.counts.snapshots.0 += 1;
        SnapshotReport::Kept(manifest)
    } else {
        env.counts.snapshots.1 += 1;
        SnapshotReport::Received {
            from: source,
            manifest,
        }
    };
    nodes.report_snapshot(to, report);
    nodes.ready(to)
}

impl Environment {
    fn move_snapshot(&mut self, from: usize, to: usize, file: File, unread: Option<Chunks>) {
        let transfer = SnapshotTransfer {
            from,
            to,
            incarnations: (self.nodes[from].incarnation, self.nodes[to].incarnation),
            file,
            unread: unread.map(Mutex::new),
            pieces_left: self.snapshot_rng.within(1..=PIECES),
        };
        let free = self.transfers.iter().position(Option::is_none);
        let slot = free.unwrap_or_else(|| {
            self.transfers.push(None);
            self.transfers.len() - 1
        });
        self.transfers[slot] = Some(transfer);
        self.snapshot_later(slot);
    }

    fn snapshot_later(&mut self, node_index: usize) {
        let due_at = self.now + 1 + self.snapshot_rng.exponential(20_000_000);
        self.push(due_at, ScheduledEvent::Snapshot(node_index as u32));
    }
}
