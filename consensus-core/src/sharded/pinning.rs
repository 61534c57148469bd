//! Decides when a shard must rewrite its records to let the machine's log be truncated.
//!
//! All shards of a machine share one log, which is deleted only from its start. A busy shard
//! releases its old entries at no cost, after each checkpoint. A quiet one pins the log until it
//! writes a full snapshot, which is worth it only once the log has grown by a multiple of that size.

use super::Record;
use crate::{Algorithm, Lsn, NodeId, log::Run, replicated, sorted::SortedMap};

/// The multiple. Evenly loaded shards log about 2.5 times their data between two checkpoints, and so
/// stay below it.
const LOG_GROWTH_FACTOR: u64 = 3;
/// The padding of a disk write, which is most of the log at a low rate.
const SYNC_PADDING_BYTES: u64 = 512;

/// An estimate of how much the machine has logged since each shard's last snapshot.
#[derive(Clone, Debug, Default)]
pub(super) struct PinnedLogTracker {
    /// The last record that was counted.
    last_counted_lsn: Lsn,
    logged_bytes: u64,
    /// The value of `logged_bytes` at each shard's last snapshot.
    logged_bytes_at_snapshot: SortedMap<NodeId, u64>,
}

impl PinnedLogTracker {
    /// Counts the record at `lsn`, unless that was done before.
    pub(super) fn count_record<G: Algorithm, C>(
        &mut self,
        lsn: Lsn,
        record: &Record<G::Record, C>,
    ) {
        if lsn <= self.last_counted_lsn {
            return;
        }
        self.last_counted_lsn = lsn;
        match &record.record {
            replicated::Record::Group(record) => {
                self.logged_bytes += G::entries(record).map_or(0, Run::payload_bytes) as u64;
            }
            replicated::Record::Snapshot { state, .. } => {
                self.logged_bytes += state.len() as u64;
                self.logged_bytes_at_snapshot.insert(record.shard, self.logged_bytes);
            }
            replicated::Record::Own(_) => {}
        }
    }

    /// Counts a completed disk write.
    pub(super) const fn count_sync(&mut self) {
        self.logged_bytes += SYNC_PADDING_BYTES;
    }

    /// Whether `shard` pins enough of the log to justify a snapshot of `snapshot_bytes`. The machine has
    /// `shard_count` replicas, whose snapshots would take `total_bytes` bytes.
    pub(super) fn justifies_snapshot(
        &self,
        shard: NodeId,
        snapshot_bytes: usize,
        shard_count: usize,
        total_bytes: usize,
    ) -> bool {
        let pinned_bytes =
            self.logged_bytes - self.logged_bytes_at_snapshot.get(&shard).copied().unwrap_or(0);
        // Every shard may pay for the same stretch of log, so each is charged for all of them.
        let cost_bytes = total_bytes.min(snapshot_bytes.saturating_mul(shard_count));
        pinned_bytes / LOG_GROWTH_FACTOR >= cost_bytes as u64
    }
}
