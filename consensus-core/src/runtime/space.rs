//! Keeps room on the disk for the next *compaction*: the snapshot or checkpoint without which the
//! log cannot shrink. A log that took this room would fill the disk for good.
//!
//! Each group claims the space for its next compaction in the disk's [`SpaceBudget`]. The free space
//! beyond all claims is the *headroom*. As it shrinks:
//!
//! 1. a group compacts early, once that frees more than the remaining headroom;
//! 2. without headroom, writes are rejected as busy until a compaction has made room;
//! 3. one segment later, a follower stops reading its leader's entries;
//! 4. if no compaction makes progress, the disk counts as full, and a leader hands over.
//!
//! All of this runs with the housekeeping. With ample headroom, a call only reads two flags.

mod budget;

pub(super) use budget::SpaceBudget;

use super::{pump::Pump, transport::Transport};
use crate::{
    Algorithm, Input, Time, contract::replicated_log::SnapshotId, platform::NodeBug,
    service::Compaction, storage::LogUsage,
};
use budget::{AMPLE_BYTES, Balance, Claim};
use core::{mem, time::Duration};

/// The interval of a disk's checks while writes are paused. Its groups take turns.
const PAUSED_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The fewest bytes of records between two checks.
const STEP_BYTES_MIN: u64 = 4 << 10;
/// With default options, a log keeps up to this many segments without asking for their release.
const IDLE_SEGMENTS: u64 = 5;

/// One group's part in keeping room.
#[derive(Debug, Default)]
pub(super) struct SpaceGuard {
    /// Whether room is kept for this group.
    pub(super) is_active: bool,
    /// Writes are paused, so even an idle node must keep checking.
    pub(super) is_waiting: bool,
    /// Whether to stop reading log messages.
    pub(super) pauses_log: bool,
    /// The bytes of records after which to check again. `None` with ample headroom.
    pub(super) step_bytes: Option<u64>,
    /// The log when the last compaction began.
    compacted_at: Option<LogUsage>,
    /// The protocol's snapshot at the last check.
    snapshot: Option<SnapshotId>,
    /// Whether the next new snapshot is one that this guard has requested.
    has_requested: bool,
    /// The last value of [`Balance::retries`].
    retries: u64,
    /// The last value of [`Balance::is_taken`].
    was_taken: bool,
}

impl SpaceGuard {
    /// How many of the log messages with these `sizes` one batch may handle. A follower that
    /// resumes has a whole window of entries waiting, which may exceed its headroom.
    #[inline]
    pub(super) fn messages_max(&self, sizes: impl Iterator<Item = u64>) -> usize {
        let Some(step) = self.step_bytes else {
            return usize::MAX;
        };
        let mut total = 0;
        let fits = |size: &u64| {
            total += size;
            total - size < step
        };
        sizes.take_while(fits).count()
    }

    /// Notices a snapshot that the service has taken by itself, or received.
    fn observe(&mut self, snapshot: Option<SnapshotId>, log: LogUsage) {
        let is_new = mem::replace(&mut self.snapshot, snapshot) != snapshot;
        // At the first check, the whole log may follow the snapshot.
        if is_new && self.is_active && !mem::take(&mut self.has_requested) {
            self.compacted_at = Some(log);
        }
    }

    /// Whether a snapshot of up to `bytes` fits, and frees more than the remaining headroom.
    fn is_snapshot_due(&self, bytes: u64, log: LogUsage, balance: Balance) -> bool {
        let pinned = log.allocated
            - self
                .compacted_at
                .map_or(0, |previous| previous.allocated)
                .max(log.deleted);
        pinned > balance.headroom.max(0) as u64 && balance.free >= bytes + log.segment_bytes
    }

    /// Whether to write the checkpoints of the shards hosted here, which take `state` bytes and make
    /// `obsolete` bytes unnecessary. The records of all local replicas take `live` bytes.
    fn is_checkpoint_due(
        &self,
        (state, obsolete, live): (u64, u64, u64),
        log: LogUsage,
        balance: Balance,
        is_retry: bool,
    ) -> bool {
        // Until the log has shrunk, a second checkpoint must leave room for those of the shards
        // that other machines host. A checkpoint that does not fit would block the log for good.
        let has_shrunk = self
            .compacted_at
            .is_none_or(|previous| log.deleted > previous.deleted);
        let needed = if has_shrunk { state } else { state.max(live) };
        if state == 0 || balance.free < needed + log.segment_bytes {
            return false;
        }
        if is_retry {
            return obsolete > 0 || log.length() > live + IDLE_SEGMENTS * log.segment_bytes;
        }
        // Assume the same share of obsolete records in the other machines' shards.
        let gain = (u128::from(live) * u128::from(obsolete) / u128::from(state + obsolete)) as u64;
        // A checkpoint that a crash or an election interrupts stays in the log. So begin while a
        // second attempt fits too, unless that would mean very frequent checkpoints.
        let headroom = balance.headroom.max(0) as u64;
        let threshold = headroom.saturating_sub(live).max(headroom.min(live / 4));
        gain > threshold.max(log.segment_bytes)
    }
}

impl<A: Algorithm, T: Transport<A::Message>> Pump<A, T> {
    /// Updates this group's claim, and compacts or pauses if the headroom requires it.
    pub(super) fn keep_room(&mut self, now: Time) {
        let (disk, reports) = (&self.records.disk, &self.records.reports);
        let Some(log) = disk.usage().filter(|_| !NodeBug::LateSnapshot.is_planted()) else {
            return;
        };
        let compaction = self
            .reports
            .as_ref()
            .and_then(|service| service.compaction());
        let live = || {
            self.protocol
                .checkpoint()
                .map_or(0, |(_, bytes)| bytes as u64)
        };
        let claim = compaction.map(|compaction| {
            let (temporary, permanent) = match compaction {
                Compaction::Snapshot {
                    state_bytes,
                    growth_bytes,
                    ..
                } => (state_bytes, growth_bytes),
                Compaction::Checkpoint { state_bytes, .. } => (0, live().max(state_bytes)),
            };
            let permanent = permanent + disk.backlog() as u64;
            Claim {
                temporary,
                permanent,
            }
        });
        let balance = reports
            .budget()
            .update(reports.group(), claim, log, &|| disk.free());
        let guard = &mut self.housekeeping.space;
        let Some(balance) = balance else {
            *guard = SpaceGuard::default();
            return;
        };
        guard.observe(self.protocol.snapshot(), log);
        (guard.is_active, guard.is_waiting) =
            (claim.is_some() && !balance.is_taken, balance.is_paused);
        let share = balance.headroom.max(log.segment_bytes as i64) as u64 / (4 * balance.groups);
        guard.step_bytes = (balance.headroom < AMPLE_BYTES).then_some(share.max(STEP_BYTES_MIN));
        // A shard's checkpoint arrives in log messages, and an election may need them too.
        guard.pauses_log = balance.is_paused
            && balance.headroom < -(log.segment_bytes as i64)
            && matches!(compaction, Some(Compaction::Snapshot { .. }))
            && self
                .protocol
                .leader()
                .is_some_and(|leader| leader != self.outbound.node);
        if reports.budget().is_exhausted() {
            reports.notify_filled();
        } else if balance.is_paused {
            let due = now + PAUSED_CHECK_INTERVAL * balance.groups as u32;
            self.housekeeping.due = self.housekeeping.due.min(due);
        }
        // The previous snapshot is about to be deleted.
        if self.snapshot_dependency.is_waiting() {
            return;
        }
        let is_retry = mem::replace(&mut guard.retries, balance.retries) != balance.retries
            && balance.is_paused;
        let is_newly_taken =
            !mem::replace(&mut guard.was_taken, balance.is_taken) && balance.is_taken;
        if (is_retry || is_newly_taken)
            && let Some(snapshot_store) = &self.snapshot_store
        {
            snapshot_store.free_space(self.protocol.snapshot());
        }
        let is_due = match compaction {
            None
            | Some(Compaction::Snapshot {
                is_running: true, ..
            }) => false,
            // A retry does not trust the estimate: the state may have shrunk.
            Some(Compaction::Snapshot {
                state_bytes,
                growth_bytes,
                ..
            }) => is_retry || guard.is_snapshot_due(state_bytes + growth_bytes, log, balance),
            Some(Compaction::Checkpoint {
                state_bytes,
                obsolete_bytes,
            }) => guard.is_checkpoint_due(
                (state_bytes, obsolete_bytes, live()),
                log,
                balance,
                is_retry,
            ),
        };
        if is_due && let Some(service) = &self.reports {
            (guard.compacted_at, guard.has_requested) = (Some(log), true);
            service.shorten_log();
        }
        if is_retry && matches!(compaction, Some(Compaction::Snapshot { .. })) {
            // Give up the entries that are retained for lagging followers, and the newest segments,
            // which the log would not ask for.
            let before = self.effects.last().next();
            self.protocol
                .handle(now, Input::Reclaim(before), &mut self.effects);
        }
    }
}
