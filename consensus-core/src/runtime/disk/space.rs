//! Keeps room on the disk for the next *compaction*: the snapshot or checkpoint without which the
//! log cannot shrink. A log that took this room would fill the disk for good.
//!
//! Each group claims the space for its next compaction in the disk's [`SpaceBudget`]. The free space
//! beyond all claims is the *headroom*. As it shrinks:
//!
//! 1. a group compacts early, once that frees more than the remaining headroom. If the headroom is less
//!    than a snapshot, nothing else starts a compaction;
//! 2. without headroom, writes are rejected as busy until a compaction has made room. If none does, a
//!    machine with shards [rewrites its replicas](replicas);
//! 3. once the margin is used up too, the disk is *overdrawn*: a follower stops reading its leader's
//!    entries, an acceptor drops proposals, and a participant in atomic commit votes no;
//! 4. if no compaction makes progress, the disk counts as full, and a leader hands over.
//!
//! Each stage begins at a level of free space, so more space never rejects more. [`admission`] keeps
//! the ways out of a full disk open.
//!
//! All of this runs with the housekeeping. With ample headroom, a call only reads two flags.

mod admission;
mod budget;
mod estimate;
mod proposals;
mod replicas;
mod rewrite;

pub(in crate::runtime) use admission::is_served_without_space;
pub use budget::DiskRoom;
pub(in crate::runtime) use budget::SpaceBudget;
pub(in crate::runtime) use estimate::SnapshotEstimate;
pub(in crate::runtime) use rewrite::RewriteSchedule;

use crate::{
    Algorithm, Contract, Index, Input, Time,
    contract::replicated_log::{Request, SnapshotId},
    platform::NodeBug,
    runtime::{network::transport::Transport, pump::Pump},
    service::{Compaction, ContractTypes, Service},
    storage::LogUsage,
};
use budget::{AMPLE_HEADROOM_BYTES, Balance, Claim};
use core::{mem, time::Duration};
use proposals::UnappliedProposals;
use replicas::ReplicaRewrites;

/// The interval of a disk's checks while writes are paused. Its groups take turns.
const PAUSED_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The fewest bytes of records between two checks.
const CHECK_INTERVAL_BYTES_MIN: u64 = 4 << 10;
/// With default options, a log keeps up to this many segments without asking for their release.
const IDLE_SEGMENTS_MAX: u64 = 5;
/// Shards claim this fraction of their records in addition. A checkpoint leaves segments partly empty,
/// and must also fit on followers, whose logs may be longer than their leader's.
const CHECKPOINT_SLACK_DIVISOR: u64 = 3;

/// The ID and the index of the snapshot whose arrival `request` reports, if any.
#[inline]
pub(in crate::runtime) fn received_snapshot<A: Algorithm>(
    request: &A::Request,
) -> Option<(SnapshotId, Index)> {
    let ContractTypes::Log(as_log_request, _) = <A::Service as Service<A>>::contract_types()?
    else {
        return None;
    };
    match as_log_request(request) {
        Request::SnapshotReceived { manifest, .. } => Some((manifest.id, manifest.index)),
        _ => None,
    }
}

/// One group's state for reserving the disk space of its next compaction.
#[derive(Debug, Default)]
pub(in crate::runtime) struct SpaceGuard {
    /// Whether disk space is reserved for this group.
    pub(in crate::runtime) is_active: bool,
    /// Writes are paused, so even an idle node must keep checking.
    pub(in crate::runtime) are_writes_paused: bool,
    /// Whether only this guard begins compactions. The claim covers one snapshot, and the service or the log
    /// might begin the next before the previous one is deleted.
    pub(in crate::runtime) times_compactions: bool,
    /// Whether log messages are handled only as far as the overdraft covers them.
    rations_log_messages: bool,
    /// The bytes of records after which to check again. `None` with ample headroom.
    pub(in crate::runtime) check_interval_bytes: Option<u64>,
    pub(in crate::runtime) proposals: UnappliedProposals,
    /// The log when the last compaction began.
    usage_at_compaction: Option<LogUsage>,
    /// The size of the checkpoints that were last requested.
    requested_checkpoint_bytes: u64,
    replica_rewrites: ReplicaRewrites,
    /// The protocol's snapshot at the last check.
    snapshot: Option<SnapshotId>,
    /// Whether the next new snapshot is one that this guard has requested.
    has_requested_snapshot: bool,
    /// The last value of [`Balance::retry_count`].
    retry_count: u64,
    /// [`LogUsage::allocated`] at that retry, on a machine with shards.
    allocated_at_retry: Option<u64>,
}

impl SpaceGuard {
    /// How many of the log messages with these `message_sizes` one batch may handle. A follower that
    /// resumes has a whole window of entries waiting, which may exceed its headroom.
    #[inline]
    fn messages_max(&self, message_sizes: impl Iterator<Item = u64>) -> usize {
        let Some(interval_bytes) = self.check_interval_bytes else {
            return usize::MAX;
        };
        let mut total_bytes = 0;
        let fits = |message_bytes: &u64| {
            total_bytes += message_bytes;
            total_bytes - message_bytes < interval_bytes
        };
        message_sizes.take_while(fits).count()
    }

    /// Notices a snapshot that the service has taken by itself, or received.
    fn observe_snapshot(&mut self, snapshot: Option<SnapshotId>, log_usage: LogUsage) {
        let is_new = mem::replace(&mut self.snapshot, snapshot) != snapshot;
        // At the first check, the whole log may follow the snapshot.
        if is_new && self.is_active && !mem::take(&mut self.has_requested_snapshot) {
            self.usage_at_compaction = Some(log_usage);
        }
    }

    /// Whether a snapshot of up to `snapshot_bytes` fits, and frees more than the remaining headroom.
    /// `log_range` returns the log's base and its commit index.
    fn is_snapshot_due(
        &self,
        snapshot_bytes: u64,
        log_usage: LogUsage,
        balance: Balance,
        is_retry: bool,
        log_range: impl FnOnce() -> Option<(Index, Index)>,
    ) -> bool {
        let pinned_bytes = log_usage.allocated
            - self
                .usage_at_compaction
                .map_or(0, |previous_usage| previous_usage.allocated)
                .max(log_usage.deleted);
        let is_worthwhile = pinned_bytes > balance.headroom_bytes.max(0) as u64
            && balance.free_bytes >= snapshot_bytes + log_usage.segment_bytes;
        // A retry does not trust the estimate: the state may have shrunk. But without a newer commit,
        // the snapshot would only duplicate a received one, and take the room of the next.
        (is_retry || is_worthwhile)
            && log_range().is_none_or(|(base_index, commit_index)| commit_index > base_index)
    }

    /// The room that the requested checkpoints will take once they are encoded and replicated. A retry
    /// follows a time without progress, so they are complete or lost by then.
    fn pending_checkpoint_bytes(&self, log_usage: LogUsage, is_retry: bool) -> u64 {
        self.usage_at_compaction.filter(|_| !is_retry).map_or(0, |previous_usage| {
            (previous_usage.allocated + self.requested_checkpoint_bytes)
                .saturating_sub(log_usage.allocated)
        })
    }

    /// Whether to write the checkpoints of the shards hosted here, which take `state_bytes` bytes and make
    /// `obsolete_bytes` bytes unnecessary. The records of all local replicas take `live_bytes` bytes.
    fn is_checkpoint_due(
        &self,
        (state_bytes, obsolete_bytes, live_bytes): (u64, u64, u64),
        log_usage: LogUsage,
        balance: Balance,
        is_retry: bool,
    ) -> bool {
        // While the log before the previous checkpoint remains, the shards that other machines host
        // pin it, so a second checkpoint must leave room for theirs. A checkpoint that does not fit
        // would block the log for good.
        let idle_bytes = IDLE_SEGMENTS_MAX * log_usage.segment_bytes;
        let has_log_shrunk = self.usage_at_compaction.is_none_or(|previous_usage| {
            log_usage.deleted
                > previous_usage.deleted.max(previous_usage.allocated.saturating_sub(idle_bytes))
        });
        let needed_bytes = if has_log_shrunk {
            state_bytes
        } else {
            let other_shards_bytes = live_bytes.saturating_sub(state_bytes);
            state_bytes + other_shards_bytes + other_shards_bytes / CHECKPOINT_SLACK_DIVISOR
        };
        let pending_bytes = self.pending_checkpoint_bytes(log_usage, is_retry);
        if state_bytes == 0
            || balance.free_bytes < pending_bytes + needed_bytes + log_usage.segment_bytes
        {
            return false;
        }
        if is_retry {
            return obsolete_bytes > 0;
        }
        // Assume the same share of obsolete records in the other machines' shards.
        let reclaimable_bytes = (u128::from(live_bytes) * u128::from(obsolete_bytes)
            / u128::from(state_bytes + obsolete_bytes)) as u64;
        // A checkpoint that a crash or an election interrupts stays in the log. So begin while a
        // second attempt fits too, unless that would mean very frequent checkpoints.
        let headroom_bytes = balance.headroom_bytes.max(0) as u64;
        let threshold_bytes =
            headroom_bytes.saturating_sub(live_bytes).max(headroom_bytes.min(live_bytes / 4));
        reclaimable_bytes > threshold_bytes.max(log_usage.segment_bytes)
    }
}

impl<A: Algorithm, T: Transport<A::Message>> Pump<A, T> {
    /// Updates this group's claim, and compacts or pauses if the headroom requires it.
    pub(in crate::runtime) fn reserve_compaction_space(
        &mut self,
        now: Time,
        schedules_rewrites: bool,
    ) {
        let (disk, reports) = (&self.record_writer.disk, &self.record_writer.reports);
        let Some(log_usage) = disk.usage().filter(|_| !NodeBug::LateSnapshot.is_planted()) else {
            return;
        };
        // Read before the growth, so that a command which is applied in between is not missed.
        let applied_index = Index(self.counters.applied.get());
        let compaction = self
            .snapshot_reports
            .as_ref()
            .and_then(|snapshot_reports| snapshot_reports.compaction());
        let live_bytes = |protocol: &A| protocol.checkpoint().map_or(0, |(_, bytes)| bytes as u64);
        let claim = compaction.map(|compaction| {
            let backlog_bytes = disk.backlog() as u64;
            match compaction {
                Compaction::Snapshot { state_bytes, growth_bytes, .. } => {
                    let held_bytes: usize =
                        self.requests.iter().filter_map(A::proposed_bytes).sum();
                    let proposals = &mut self.housekeeping.space.proposals;
                    let submitted_bytes = self.record_writer.submitted_bytes;
                    let unapplied_bytes = self.protocol.view().map_or(0, |log_view| {
                        // A custom service may not report how far it has applied.
                        let applied_index = if applied_index == Index::ZERO {
                            log_view.commit
                        } else {
                            applied_index
                        };
                        proposals.claim(
                            applied_index,
                            log_view.last,
                            submitted_bytes,
                            held_bytes as u64,
                        )
                    });
                    Claim {
                        temporary_bytes: state_bytes,
                        permanent_bytes: growth_bytes + backlog_bytes,
                        unapplied_bytes,
                    }
                }
                Compaction::Checkpoint { state_bytes, .. } => {
                    let bytes = live_bytes(&self.protocol).max(state_bytes);
                    let permanent_bytes = bytes + bytes / CHECKPOINT_SLACK_DIVISOR + backlog_bytes;
                    Claim { permanent_bytes, ..Claim::default() }
                }
            }
        });
        let rewrite_schedule = &mut self.housekeeping.rewrites;
        let claim = claim.or_else(|| {
            schedules_rewrites.then(|| match A::CONTRACT {
                Contract::AtomicCommit => {
                    rewrite_schedule.claim_with_checkpoint(log_usage, disk.backlog() as u64)
                }
                _ => rewrite_schedule.claim(log_usage, disk.backlog() as u64),
            })
        });
        let balance = reports.budget().update(reports.group(), claim, log_usage, &|| disk.free());
        let retry_count = self.housekeeping.space.retry_count;
        // Without a pause, the last checkpoints of shards may still be on their way.
        let has_shards = matches!(compaction, Some(Compaction::Checkpoint { .. }));
        let is_retry = balance.is_some_and(|balance| {
            balance.retry_count != retry_count
                && (balance.is_paused || (!has_shards && reports.budget().has_oversized_call()))
        });
        if schedules_rewrites {
            self.continue_rewrite(now, log_usage, balance, is_retry);
        }
        let reports = &self.record_writer.reports;
        let space_guard = &mut self.housekeeping.space;
        let Some(balance) = balance else {
            if mem::take(space_guard).is_active {
                self.protocol.grant_disk_room(u64::MAX, None);
                self.snapshot_reports.iter().for_each(|reports| reports.set_lacks_headroom(false));
            }
            return;
        };
        space_guard.observe_snapshot(self.protocol.snapshot(), log_usage);
        space_guard.is_active = claim.is_some();
        space_guard.are_writes_paused = balance.is_paused;
        let snapshot_bytes = claim.map_or(0, |claim| claim.temporary_bytes);
        space_guard.times_compactions = balance.headroom_bytes <= snapshot_bytes as i64;
        if let Some(snapshot_reports) = &self.snapshot_reports {
            snapshot_reports.set_lacks_headroom(space_guard.times_compactions);
        }
        let headroom_share_bytes = balance.headroom_bytes.max(log_usage.segment_bytes as i64)
            as u64
            / (4 * balance.group_count);
        space_guard.check_interval_bytes = (balance.headroom_bytes < AMPLE_HEADROOM_BYTES)
            .then_some(headroom_share_bytes.max(CHECK_INTERVAL_BYTES_MIN));
        let is_follower = matches!(compaction, Some(Compaction::Snapshot { .. }))
            && self.protocol.leader().is_some_and(|leader| leader != self.outbound.node);
        // A participant in atomic commit keeps reading: it needs the outcomes, and classic 3PC would
        // take the silence for a crash and decide alone.
        let is_acceptor = schedules_rewrites && matches!(A::CONTRACT, Contract::Register);
        space_guard.rations_log_messages =
            reports.budget().is_overdrawn() && (is_follower || is_acceptor);
        if reports.budget().is_exhausted() {
            reports.notify_full();
        } else if balance.is_paused {
            let next_check_at = now + PAUSED_CHECK_INTERVAL * balance.group_count as u32;
            self.housekeeping.due_at = self.housekeeping.due_at.min(next_check_at);
        }
        // The previous snapshot is about to be deleted.
        if self.snapshot_dependency.is_waiting() {
            return;
        }
        space_guard.retry_count = balance.retry_count;
        let is_compaction_due = match compaction {
            None | Some(Compaction::Snapshot { is_running: true, .. }) => false,
            Some(Compaction::Snapshot { state_bytes, growth_bytes, .. }) => {
                let log_range =
                    || self.protocol.view().map(|log_view| (log_view.base, log_view.commit));
                space_guard.is_snapshot_due(
                    state_bytes + growth_bytes,
                    log_usage,
                    balance,
                    is_retry,
                    log_range,
                )
            }
            Some(Compaction::Checkpoint { state_bytes, obsolete_bytes }) => {
                let sizes = (state_bytes, obsolete_bytes, live_bytes(&self.protocol));
                self.make_room_for_shards(now, sizes, log_usage, balance, is_retry)
            }
        };
        // A snapshot that the log has not adopted may take the room of the next one.
        if (is_retry || is_compaction_due)
            && let Some(snapshot_store) = &self.snapshot_store
        {
            let commit_index = self.protocol.view().map_or(Index::ZERO, |log_view| log_view.commit);
            snapshot_store.free_space(self.protocol.snapshot(), commit_index);
        }
        let space_guard = &mut self.housekeeping.space;
        if is_compaction_due && let Some(snapshot_reports) = &self.snapshot_reports {
            (space_guard.usage_at_compaction, space_guard.has_requested_snapshot) =
                (Some(log_usage), true);
            if let Some(Compaction::Checkpoint { state_bytes, .. }) = compaction {
                space_guard.requested_checkpoint_bytes = state_bytes;
            }
            snapshot_reports.request_compaction();
        }
        if is_retry && compaction.is_some() {
            // Give up the entries that are retained for lagging followers, and the newest segments,
            // which the log would not ask for.
            let reclaim_before = self.effects.last().next();
            self.protocol.handle(now, Input::Reclaim(reclaim_before), &mut self.effects);
        }
    }

    /// Tells the shards how much room they have, and rewrites their replicas if that is due. Returns
    /// whether to write checkpoints instead. `sizes` are as in [`SpaceGuard::is_checkpoint_due`].
    fn make_room_for_shards(
        &mut self,
        now: Time,
        sizes: (u64, u64, u64),
        log_usage: LogUsage,
        balance: Balance,
        is_retry: bool,
    ) -> bool {
        let (_, obsolete_bytes, live_bytes) = sizes;
        let disk = &self.record_writer.disk;
        let space_guard = &mut self.housekeeping.space;
        let mut is_checkpoint_due =
            space_guard.is_checkpoint_due(sizes, log_usage, balance, is_retry);
        // A checkpoint takes room on every machine. One that frees little waits for the next retry, by
        // which the others have made that room.
        if is_retry {
            let is_log_unchanged = space_guard.allocated_at_retry.replace(log_usage.allocated)
                == Some(log_usage.allocated);
            is_checkpoint_due &= is_log_unchanged || obsolete_bytes >= log_usage.segment_bytes;
        }
        // One machine's checkpoints and another's rewrite follow from each other, a retry apart.
        let grown_bytes = |allocated_bytes| log_usage.allocated.saturating_sub(allocated_bytes);
        if space_guard.allocated_at_retry.map(grown_bytes) > Some(log_usage.segment_bytes) {
            self.record_writer.reports.budget().retry_soon();
        }
        let room_bytes = balance.free_bytes.saturating_sub(
            disk.backlog() as u64
                + space_guard.pending_checkpoint_bytes(log_usage, is_retry)
                + log_usage.segment_bytes,
        );
        let rewrites = &mut space_guard.replica_rewrites;
        rewrites.observe(log_usage, live_bytes, is_retry);
        if is_retry && !is_checkpoint_due {
            rewrites.on_retry(now, log_usage);
        }
        let is_stalled = rewrites.take_stall(now, log_usage) && balance.is_paused;
        if is_stalled && rewrites.is_worthwhile(log_usage, live_bytes) {
            rewrites.on_start(log_usage, live_bytes, self.effects.last().next());
        }
        let may_copy = is_stalled || (rewrites.is_running && balance.is_paused);
        let rewrite_before = rewrites.before_lsn.filter(|_| may_copy);
        rewrites.is_running |= self.protocol.grant_disk_room(room_bytes, rewrite_before);
        // Entries would take the room of the copies. They wait at no other time, because they also
        // carry the checkpoints that shorten the log, and an election may need them.
        space_guard.rations_log_messages = rewrites.is_running && balance.is_paused;
        is_checkpoint_due && !rewrites.is_running
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_leaves_the_room_of_the_pending_ones() {
        let usage = |allocated_bytes| LogUsage {
            segment_bytes: 10,
            allocated: allocated_bytes,
            deleted: 0,
            unused: 0,
        };
        let guard = SpaceGuard {
            usage_at_compaction: Some(usage(400)),
            requested_checkpoint_bytes: 280,
            ..SpaceGuard::default()
        };
        let balance = Balance {
            free_bytes: 360,
            headroom_bytes: -60,
            is_paused: true,
            retry_count: 0,
            group_count: 1,
        };
        let is_due = |allocated_bytes, is_retry| {
            guard.is_checkpoint_due((280, 20, 300), usage(allocated_bytes), balance, is_retry)
        };
        assert!(!is_due(400, false));
        assert!(is_due(400, true));
        assert!(is_due(680, false));
    }

    #[test]
    fn a_retry_takes_no_snapshot_without_a_newer_commit() {
        let balance = Balance {
            free_bytes: 50,
            headroom_bytes: -50,
            is_paused: true,
            retry_count: 1,
            group_count: 1,
        };
        let is_due = |commit_index| {
            let log_range = || Some((Index(5), Index(commit_index)));
            SpaceGuard::default().is_snapshot_due(
                100,
                LogUsage::default(),
                balance,
                true,
                log_range,
            )
        };
        assert!(!is_due(5));
        assert!(is_due(6));
    }
}
