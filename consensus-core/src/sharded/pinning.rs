//! Decides when a shard must rewrite its records to let the machine's log be truncated.
//!
//! All shards of a machine share one log, which is deleted only from its start. A busy shard
//! releases its old entries at no cost, after each checkpoint. A quiet one pins the log until it
//! writes a full snapshot, which is worth it only once the log has grown by a multiple of that size.

use super::Record;
use crate::{Algorithm, Lsn, NodeId, log::Run, replicated, sorted::SortedMap};

/// The multiple. Evenly loaded shards log about 2.5 times their data between two checkpoints, and so
/// stay below it.
const GROWTH: u64 = 3;
/// The padding of a disk write, which is most of the log at a low rate.
const SYNC_BYTES: u64 = 512;

/// An estimate of how much the machine has logged since each shard's last snapshot.
#[derive(Clone, Debug, Default)]
pub(super) struct Pinning {
    /// The last record that was counted.
    counted: Lsn,
    logged: u64,
    /// The value of `logged` at each shard's last snapshot.
    snapshots: SortedMap<NodeId, u64>,
}

impl Pinning {
    /// Counts the record at `lsn`, unless that was done before.
    pub(super) fn count<G: Algorithm, C>(&mut self, lsn: Lsn, record: &Record<G::Record, C>) {
        if lsn <= self.counted {
            return;
        }
        self.counted = lsn;
        match &record.record {
            replicated::Record::Group(record) => {
                self.logged += G::entries(record).map_or(0, Run::payload_bytes) as u64;
            }
            replicated::Record::Snapshot { state, .. } => {
                self.logged += state.len() as u64;
                self.snapshots.insert(record.shard, self.logged);
            }
            replicated::Record::Own(_) => {}
        }
    }

    /// Counts a completed disk write.
    pub(super) const fn count_sync(&mut self) {
        self.logged += SYNC_BYTES;
    }

    /// Whether `shard` pins enough of the log to justify a snapshot of `bytes`. The machine has
    /// `shards` replicas, whose snapshots would take `total` bytes.
    pub(super) fn justifies(
        &self,
        shard: NodeId,
        bytes: usize,
        shards: usize,
        total: usize,
    ) -> bool {
        let pinned = self.logged - self.snapshots.get(&shard).copied().unwrap_or(0);
        // Every shard may pay for the same stretch of log, so each is charged for all of them.
        let cost = total.min(bytes.saturating_mul(shards));
        pinned / GROWTH >= cost as u64
    }
}
