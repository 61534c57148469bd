//! Snapshots in the simulator: stored on the nodes' disks, and transferred separately from the
//! protocol's messages.

use super::{Due, World};
use crate::{
    Algorithm, Violation,
    contract::replicated_log::Manifest,
    service::{Chunks, SnapshotOrder, SnapshotReport},
    sim::{disk::File, may_crash::survives, trace::What},
};
use alloc::{format, vec::Vec};

/// A snapshot that is being written or sent.
pub(super) struct SnapshotTransfer {
    from: usize,
    to: usize,
    /// The `life` numbers of both ends: a crash of either one ends the transfer, and leaves nothing behind.
    lives: (u32, u32),
    file: File,
    /// The unread chunks of a local snapshot. The state keeps changing meanwhile, as on a real
    /// node.
    unread: Option<Chunks>,
    /// The number of pieces left to transfer.
    left: u64,
}

impl SnapshotTransfer {
    /// Handles the crash of the process at `place`.
    pub(super) fn crashed(&mut self, place: usize) {
        if self.from == place {
            self.unread = None;
        }
    }
}

/// The maximum number of pieces per transfer.
const PIECES: u64 = 12;

impl<A: Algorithm> World<A> {
    /// Executes a service's snapshot requests.
    pub(super) fn snapshot_orders(&mut self, place: usize) {
        let Some(process) = &mut self.nodes[place].process else {
            return;
        };
        for order in core::mem::take(&mut process.outbox.snapshots) {
            match order {
                SnapshotOrder::Keep { manifest, chunks } => {
                    let file = File {
                        manifest,
                        chunks: Vec::new(),
                    };
                    self.move_snapshot(place, place, file, Some(chunks));
                }
                SnapshotOrder::Send { to, manifest, .. } => {
                    let file = self.nodes[place].disk.file(manifest.id).cloned();
                    match (self.members.position(to), file) {
                        (Some(to), Some(File { chunks, .. })) => {
                            self.move_snapshot(place, to, File { manifest, chunks }, None);
                        }
                        _ => self.snapshot_failed(place, to, &manifest),
                    }
                }
                SnapshotOrder::Open { manifest } => self.open_snapshot(place, manifest),
            }
        }
    }

    fn open_snapshot(&mut self, place: usize, manifest: Manifest) {
        let chunks = match self.nodes[place].disk.file(manifest.id) {
            Some(file) => file.chunks.clone(),
            None => panic!(
                "node {} is told to restore a snapshot at {} that it does not have",
                self.nodes[place].id, manifest.index
            ),
        };
        let chunks = Chunks::new(chunks);
        self.report_snapshot(place, SnapshotReport::Opened { manifest, chunks });
    }

    /// Passes a report to a service. Its requests are handled in the node's next batch.
    fn report_snapshot(&mut self, place: usize, report: SnapshotReport) {
        let node = &mut self.nodes[place];
        if let Some(process) = &mut node.process {
            let now = node.clock.read(self.now);
            let (service, outbox) = process.service();
            if survives(&mut self.crashes, || service.snapshot(now, report, outbox)) {
                self.serviced(place);
            } else {
                self.crashed_inside(place);
            }
        }
    }

    fn snapshot_failed(&mut self, place: usize, to: crate::NodeId, manifest: &Manifest) {
        let report = SnapshotReport::Failed {
            peer: to,
            id: manifest.id,
        };
        self.report_snapshot(place, report);
    }

    fn move_snapshot(&mut self, from: usize, to: usize, file: File, unread: Option<Chunks>) {
        let transfer = SnapshotTransfer {
            from,
            to,
            lives: (self.nodes[from].life, self.nodes[to].life),
            file,
            unread,
            left: self.snapshot_rng.within(1..=PIECES),
        };
        let free = self.transfers.iter().position(Option::is_none);
        let place = free.unwrap_or_else(|| {
            self.transfers.push(None);
            self.transfers.len() - 1
        });
        self.transfers[place] = Some(transfer);
        self.snapshot_later(place);
    }

    fn snapshot_later(&mut self, place: usize) {
        let at = self.now + 1 + self.snapshot_rng.exponential(20_000_000);
        self.push(at, Due::Snapshot(place as u32));
    }

    /// A piece is written, or has arrived at the other end.
    pub(super) fn snapshot_due(&mut self, place: u32) -> Result<(), Violation> {
        let slot = place as usize;
        let Some(mut transfer) = self.transfers[slot].take() else {
            return Ok(());
        };
        let (from, to) = (transfer.from, transfer.to);
        let alive = |place: usize, life| {
            let node = &self.nodes[place];
            node.life == life && node.process.is_some()
        };
        if !alive(from, transfer.lives.0) {
            return Ok(());
        }
        let (source, target) = (self.nodes[from].id, self.nodes[to].id);
        let open = from == to || self.network.is_open(from, to);
        if !alive(to, transfer.lives.1) || !open || !self.are_connected(from, to) {
            self.snapshot_failed(from, target, &transfer.file.manifest);
            return self.ready(from);
        }
        transfer.left -= 1;
        if let Some(chunks) = &mut transfer.unread {
            let File {
                manifest,
                chunks: read,
            } = &mut transfer.file;
            let count = if transfer.left > 0 { 1 } else { usize::MAX };
            read.extend(chunks.take(count));
            manifest.size = read.iter().map(|chunk| chunk.len() as u64).sum();
        }
        let (id, size) = (transfer.file.manifest.id, transfer.file.manifest.size);
        if transfer.left > 0 {
            if from != to {
                let bytes = size / (transfer.left + 1);
                for (end, peer) in [(from, target), (to, source)] {
                    self.report_snapshot(end, SnapshotReport::Progress { peer, id, bytes });
                }
            }
            self.transfers[slot] = Some(transfer);
            self.snapshot_later(slot);
            self.ready(from)?;
            return self.ready(to);
        }
        let manifest = transfer.file.manifest.clone();
        self.note(Some(to), || {
            What::Note(format!(
                "a snapshot at {} of {source} is whole",
                manifest.index
            ))
        });
        self.nodes[to].disk.keep_file(transfer.file);
        let report = if from == to {
            self.counts.snapshots.0 += 1;
            SnapshotReport::Kept(manifest)
        } else {
            self.counts.snapshots.1 += 1;
            SnapshotReport::Received {
                from: source,
                manifest,
            }
        };
        self.report_snapshot(to, report);
        self.ready(to)
    }
}
