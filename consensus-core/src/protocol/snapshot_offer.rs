//! How long a replicated log sticks to a snapshot that it has offered to a peer, and retains the
//! entries after it.

use crate::{
    Index,
    contract::replicated_log::{Manifest, SnapshotId},
};
use alloc::boxed::Box;

/// Heartbeat rounds without progress after which the sender checks whether the receiver still needs
/// the snapshot. This does not disturb a transfer that is merely stalled.
const RETRY_AFTER_ROUNDS: u16 = 20;
/// Rounds without progress after which a newer snapshot may replace the offered one. Ten minutes by
/// default, so that a receiver resumes after a shorter outage.
pub const ABANDON_AFTER_ROUNDS: u16 = 12_000;
/// Rounds without progress after which the log retained for a transfer is released if the disk
/// needs space. All groups of a node share one write-ahead log, but the byte bound is per group.
pub const RECLAIM_AFTER_ROUNDS: u16 = 300;
/// A receiver makes no progress while its application restores the snapshot. Its log is therefore
/// retained for [`RECLAIM_AFTER_ROUNDS`] more rounds for every so many bytes of the snapshot.
const RESTORE_BYTES_PER_PERIOD: u64 = 64 << 20;
/// A log of up to this many bytes is always retained for a snapshot's receiver.
const RETAINED_BYTES_MIN: usize = 16 << 20;

/// The snapshot offered to a peer. Offering a newer one would waste the part that has arrived.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct SnapshotOffer {
    /// The snapshot.
    pub manifest: Box<Manifest>,
    /// The peer has installed the snapshot, and now needs the log after it.
    pub is_installed: bool,
    /// The highest byte offset that has arrived.
    received_bytes: u64,
    bytes_at_last_failure: u64,
    /// Heartbeat rounds without progress: in bytes before the installation, in entries after it.
    stalled_rounds: u16,
}

impl SnapshotOffer {
    /// An offer of which nothing has arrived.
    #[must_use]
    pub const fn new(manifest: Box<Manifest>) -> Self {
        Self {
            manifest,
            is_installed: false,
            received_bytes: 0,
            bytes_at_last_failure: 0,
            stalled_rounds: 0,
        }
    }

    /// Counts a heartbeat round. Returns whether a retry is due.
    pub const fn tick(&mut self) -> bool {
        self.stalled_rounds += 1;
        self.stalled_rounds.is_multiple_of(RETRY_AFTER_ROUNDS)
    }

    /// Whether the peer has made no progress for [`ABANDON_AFTER_ROUNDS`].
    #[must_use]
    pub const fn is_abandoned(&self) -> bool {
        self.stalled_rounds >= ABANDON_AFTER_ROUNDS
    }

    /// Records that the transfer of snapshot `id` has reached offset `bytes`.
    pub fn on_progress(&mut self, id: SnapshotId, bytes: u64) {
        self.stalled_rounds = 0;
        if self.manifest.id == id {
            self.received_bytes = self.received_bytes.max(bytes);
        }
    }

    /// Records that the peer's log has advanced to the snapshot, or further.
    #[inline]
    pub const fn on_log_advanced(&mut self) {
        self.is_installed = true;
        self.stalled_rounds = 0;
    }

    /// Records a failed transfer, and returns whether to keep the offer. If the transfer got no
    /// further than at its previous failure, the snapshot may be missing or corrupt here, or too
    /// large for the peer.
    pub const fn survives_failure(&mut self) -> bool {
        self.is_installed
            || self.received_bytes
                > core::mem::replace(&mut self.bytes_at_last_failure, self.received_bytes)
    }

    /// The index after which the log is needed by a peer whose own log ends at `peer_index`, and
    /// the size of the snapshot. `None` if the peer has made no progress for `max_stalled_rounds`,
    /// or for longer if the snapshot is large.
    #[must_use]
    pub fn needs_log_after(
        &self,
        peer_index: Index,
        max_stalled_rounds: u16,
    ) -> Option<(Index, u64)> {
        let stalled_periods = u64::from(self.stalled_rounds / max_stalled_rounds);
        let last_index = if self.is_installed { peer_index } else { self.manifest.index };
        (stalled_periods <= self.manifest.size / RESTORE_BYTES_PER_PERIOD)
            .then_some((last_index, self.manifest.size))
    }
}

/// Lowers `covered_index`, up to which a log could be compacted, by the results of
/// [`SnapshotOffer::needs_log_after`]. Otherwise a peer that is slower than the snapshot interval
/// would be sent snapshots forever.
pub fn limit_compaction(
    covered_index: Index,
    needs: impl Iterator<Item = (Index, u64)>,
    (log_base, log_bytes): (Index, usize),
    keep_bytes: usize,
) -> Index {
    // Retention is bounded, so that a slow peer cannot fill the disk. Once the first entries after
    // the snapshot are gone, the others are of no use to the peer.
    let bytes_max = keep_bytes.saturating_mul(4).max(RETAINED_BYTES_MIN);
    let can_retain = |&(last_index, snapshot_bytes): &(Index, u64)| {
        last_index >= log_base && (log_bytes <= bytes_max || log_bytes as u64 <= snapshot_bytes)
    };
    needs.filter(can_retain).map(|(last_index, _)| last_index).fold(covered_index, Index::min)
}
