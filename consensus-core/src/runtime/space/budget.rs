//! Accounts for the disk space that the groups of one disk need for their next compactions.

use crate::{
    GroupId,
    runtime::event_count::lock,
    service::{Chunks, DiskUse, SnapshotReport},
    storage::LogUsage,
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use core::{mem, time::Duration};
use std::sync::{
    Mutex,
    atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed},
};
use tokio::time::Instant;

/// Every write takes at least a sector of the log.
const WRITE_OVERHEAD_BYTES: u64 = 512;
/// With this much headroom no burst can use it up between two checks, so calls are not counted.
pub(super) const AMPLE_HEADROOM_BYTES: i64 = 1 << 30;
/// Room is kept for this many snapshots of the largest group. A host writes four at a time, and
/// deletes their predecessors a moment later.
const CONCURRENT_SNAPSHOTS_MAX: u64 = 8;

/// How long a measurement of the free space is reused while the log's size stays the same.
const MEASUREMENT_TTL: Duration = Duration::from_secs(1);
/// The same, without ample headroom.
const SHORT_MEASUREMENT_TTL: Duration = Duration::from_millis(5);

/// If writes are paused and nothing happens for this long, all groups try again to free space. The
/// delay doubles up to [`RETRY_DELAY_MAX`], because a snapshot that does not fit fills the disk briefly.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// If nothing happens for this long, the disk counts as full.
const EXHAUSTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The space on a node's volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DiskRoom {
    /// The bytes that the file system reports as free. Most quotas are not reflected in them.
    pub free_bytes: u64,
    /// The bytes that the node keeps free for its next snapshot, checkpoint or rewrite.
    pub reserved_bytes: u64,
}

impl DiskRoom {
    /// The free bytes beyond the reserved ones. At zero, the node rejects writes.
    #[must_use]
    pub const fn headroom_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.reserved_bytes)
    }

    /// Whether the headroom is less than a quarter of the reserved space, so that writes stop if the
    /// state grows by about a tenth.
    #[must_use]
    pub const fn is_low(&self) -> bool {
        self.headroom_bytes() < self.reserved_bytes / 4
    }
}

/// The space that one group needs for its next compaction.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Claim {
    /// Bytes that are free again as soon as this group has finished.
    pub(super) temporary_bytes: u64,
    /// Bytes that may stay in use until all groups have finished.
    pub(super) permanent_bytes: u64,
}

/// The state of the disk, given the claims of all groups.
#[derive(Clone, Copy, Debug)]
pub(super) struct Balance {
    pub(super) free_bytes: u64,
    /// The free bytes beyond all claims and the margin.
    pub(super) headroom_bytes: i64,
    pub(super) is_paused: bool,
    /// Increases whenever the groups should try again to free space.
    pub(super) retry_count: u64,
    pub(super) group_count: u64,
}

/// Shared by all groups of a disk.
#[derive(Debug, Default)]
pub(in crate::runtime) struct SpaceBudget {
    /// Whether `allowance_bytes` applies.
    is_limited: AtomicBool,
    /// The bytes of calls that may be accepted until the next update.
    allowance_bytes: AtomicI64,
    is_overdrawn: AtomicBool,
    /// The bytes that the ways out of a full disk may still write.
    overdraft_bytes: AtomicU64,
    /// Whether a write has not fitted the overdraft since it was renewed.
    is_overdraft_spent: AtomicBool,
    is_exhausted: AtomicBool,
    /// The bytes that unfinished snapshots have produced.
    unfinished_bytes: AtomicU64,
    state: Mutex<BudgetState>,
}

#[derive(Debug, Default)]
struct BudgetState {
    claims: BTreeMap<GroupId, Claim>,
    claims_by_temporary_bytes: BTreeSet<(u64, GroupId)>,
    total_claim: Claim,
    measurement: Option<Measurement>,
    pause: Option<Pause>,
    retry_count: u64,
    room: Option<DiskRoom>,
    has_warned: bool,
    low_since: Option<Instant>,
    /// The last value of [`SpaceBudget::is_overdraft_spent`].
    was_overdraft_spent: bool,
    /// The last value of [`LogUsage::deleted`].
    deleted_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    taken_at: Instant,
    free_bytes: u64,
    log_usage: LogUsage,
    unfinished_bytes: u64,
    /// The part of `unfinished_bytes` that is already missing from `free_bytes`.
    written_bytes: u64,
}

/// A period in which writes are rejected.
#[derive(Debug)]
struct Pause {
    /// The last measurement that showed a compaction at work.
    last_progress: Measurement,
    /// Since when every snapshot has failed. Further attempts write chunks too, but make no room.
    failing_since: Option<Instant>,
    retried_at: Instant,
    retry_delay: Duration,
}

impl BudgetState {
    fn remove(&mut self, group: GroupId) {
        if let Some(claim) = self.claims.remove(&group) {
            self.claims_by_temporary_bytes.remove(&(claim.temporary_bytes, group));
            self.total_claim.temporary_bytes -= claim.temporary_bytes;
            self.total_claim.permanent_bytes -= claim.permanent_bytes;
        }
    }

    fn insert(&mut self, group: GroupId, claim: Claim) {
        self.remove(group);
        self.claims.insert(group, claim);
        self.claims_by_temporary_bytes.insert((claim.temporary_bytes, group));
        self.total_claim.temporary_bytes += claim.temporary_bytes;
        self.total_claim.permanent_bytes += claim.permanent_bytes;
    }

    fn claimed_bytes(&self) -> u64 {
        let largest_claim_bytes =
            self.claims_by_temporary_bytes.last().map_or(0, |(bytes, _)| *bytes);
        self.total_claim.permanent_bytes
            + self.total_claim.temporary_bytes.min(CONCURRENT_SNAPSHOTS_MAX * largest_claim_bytes)
    }

    /// Warns once per shortage. The headroom rises and falls with every compaction, so a shortage
    /// must last a moment, and ends only far above the level at which it began.
    fn set_room(&mut self, room: DiskRoom, now: Instant) {
        self.room = Some(room);
        self.low_since = room.is_low().then(|| self.low_since.unwrap_or(now));
        if room.headroom_bytes() > 2 * room.reserved_bytes {
            self.has_warned = false;
        } else if self.low_since.is_some_and(|since| now - since >= MEASUREMENT_TTL)
            && !mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(
                "the disk is nearly full: {} bytes are free, and this node rejects writes once only the {} \
                 bytes for its next snapshot or checkpoint are left; enlarge the volume or shrink the state",
                room.free_bytes,
                room.reserved_bytes
            );
        }
    }

    /// Begins or continues a pause. Returns for how long no compaction has made progress.
    fn stay_paused(&mut self, measurement: Measurement) -> Duration {
        let pause = self.pause.get_or_insert(Pause {
            last_progress: measurement,
            failing_since: None,
            retried_at: measurement.taken_at,
            retry_delay: RETRY_DELAY_MIN,
        });
        let last_progress = pause.last_progress;
        if (measurement.log_usage, measurement.unfinished_bytes)
            != (last_progress.log_usage, last_progress.unfinished_bytes)
            || measurement.free_bytes
                >= last_progress.free_bytes + measurement.log_usage.segment_bytes
        {
            pause.last_progress = measurement;
        }
        if measurement.taken_at - pause.last_progress.taken_at.max(pause.retried_at)
            >= pause.retry_delay
        {
            pause.retried_at = measurement.taken_at;
            pause.retry_delay = (2 * pause.retry_delay).min(RETRY_DELAY_MAX);
            self.retry_count += 1;
        }
        let progress_at = pause.last_progress.taken_at;
        let stalled_since = pause.failing_since.map_or(progress_at, |since| since.min(progress_at));
        measurement.taken_at - stalled_since
    }
}

impl SpaceBudget {
    /// Whether a call of `bytes` may be accepted. If so, counts it.
    #[inline]
    pub(in crate::runtime) fn try_admit(&self, bytes: usize) -> bool {
        !self.is_limited.load(Relaxed) || self.allowance_bytes.fetch_sub(bytes as i64, Relaxed) > 0
    }

    /// Whether the overdraft covers a write of `bytes`.
    pub(super) fn can_overdraw(&self, bytes: u64) -> bool {
        let fits = self.overdraft_bytes.load(Relaxed) >= bytes + WRITE_OVERHEAD_BYTES;
        self.is_overdraft_spent.fetch_or(!fits, Relaxed);
        fits
    }

    /// Takes a write of `bytes` out of the overdraft, if that covers it.
    pub(super) fn try_overdraw(&self, bytes: u64) -> bool {
        let subtract = |remaining: u64| remaining.checked_sub(bytes + WRITE_OVERHEAD_BYTES);
        self.can_overdraw(bytes)
            && self.overdraft_bytes.fetch_update(Relaxed, Relaxed, subtract).is_ok()
    }

    /// Whether work of `bytes` may be accepted although there is no headroom. If so, counts it.
    pub(super) fn try_admit_without_headroom(&self, disk_use: DiskUse, bytes: u64) -> bool {
        match disk_use {
            DiskUse::Negligible => true,
            DiskUse::Temporary => self.try_overdraw(bytes),
            DiskUse::Permanent => false,
        }
    }

    /// The room as of the last update, and whether a new measurement is due.
    pub(in crate::runtime) fn room(&self) -> Option<(DiskRoom, bool)> {
        let state = lock(&self.state);
        Some((state.room?, state.measurement?.taken_at.elapsed() >= MEASUREMENT_TTL))
    }

    /// Whether writes are paused, and the margin for work from other nodes is used up too.
    #[inline]
    pub(in crate::runtime) fn is_overdrawn(&self) -> bool {
        self.is_overdrawn.load(Relaxed)
    }

    /// Whether writes are paused, and compaction has failed to make room.
    #[inline]
    pub(in crate::runtime) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Relaxed)
    }

    pub(in crate::runtime) fn is_paused(&self) -> bool {
        lock(&self.state).pause.is_some()
    }

    /// Counts the chunks of a snapshot while it is being written.
    pub(in crate::runtime) fn track_snapshot(self: &Arc<Self>, chunks: Chunks) -> Chunks {
        let budget = Arc::clone(self);
        let mut snapshot = UnfinishedSnapshot { budget, bytes: 0 };
        Chunks::new(chunks.inspect(move |chunk| snapshot.add(chunk.len() as u64)))
    }

    /// Notes whether a snapshot has been stored or has failed.
    pub(in crate::runtime) fn on_snapshot_report(&self, report: &SnapshotReport) {
        let has_failed = match report {
            SnapshotReport::Kept(_) => false,
            SnapshotReport::NotKept(_) => true,
            _ => return,
        };
        if let Some(pause) = &mut lock(&self.state).pause {
            pause.failing_since =
                has_failed.then(|| pause.failing_since.unwrap_or_else(Instant::now));
        }
    }

    /// Withdraws the claim of `group`.
    pub(in crate::runtime) fn withdraw_claim(&self, group: GroupId) {
        let mut state = lock(&self.state);
        state.remove(group);
        if state.claims.is_empty() {
            self.lift_limit(&mut state);
        }
    }

    fn lift_limit(&self, state: &mut BudgetState) {
        (state.pause, state.measurement) = (None, None);
        self.is_limited.store(false, Relaxed);
        self.is_overdrawn.store(false, Relaxed);
        self.is_exhausted.store(false, Relaxed);
    }

    /// Replaces the claim of `group`, if it has one, and decides whether writes may continue.
    /// Returns `None` if no group has a claim, or the free space is unknown.
    pub(super) fn update(
        &self,
        group: GroupId,
        claim: Option<Claim>,
        log_usage: LogUsage,
        measure_free_bytes: &dyn Fn() -> Option<u64>,
    ) -> Option<Balance> {
        let mut state = lock(&self.state);
        match claim {
            Some(claim) => state.insert(group, claim),
            None => state.remove(group),
        }
        // Writes within a segment neither change the free space nor show a compaction at work.
        let log_usage = LogUsage { unused: 0, ..log_usage };
        let Some(measurement) = self.measure(&mut state, log_usage, measure_free_bytes) else {
            self.lift_limit(&mut state);
            return None;
        };
        let claimed_bytes = state.claimed_bytes().saturating_sub(measurement.written_bytes);
        // The log's next segment and the overdraft must fit beside the claims. The overdraft counts
        // twice, because the claims grow with the log.
        let overdraft_bytes = log_usage.segment_bytes / 4;
        let margin_bytes = log_usage.segment_bytes + 2 * overdraft_bytes;
        // Calls stop a second margin earlier, so that nodes with equal volumes store what any of them
        // has accepted. A small state needs less, because the overdraft can hold all of it.
        let reserved_bytes = claimed_bytes + margin_bytes + margin_bytes.min(state.claimed_bytes());
        let free_bytes = measurement.free_bytes;
        state.set_room(DiskRoom { free_bytes, reserved_bytes }, measurement.taken_at);
        let headroom_bytes = i64::try_from(free_bytes).unwrap_or(i64::MAX) - reserved_bytes as i64;
        let is_paused = headroom_bytes <= 0;
        let is_overdrawn = free_bytes < claimed_bytes + margin_bytes;
        let was_overdrawn = self.is_overdrawn.swap(is_overdrawn, Relaxed);
        let has_compacted =
            mem::replace(&mut state.deleted_bytes, log_usage.deleted) < log_usage.deleted;
        if !(was_overdrawn && is_overdrawn) || (has_compacted && free_bytes >= claimed_bytes) {
            self.overdraft_bytes.store(overdraft_bytes, Relaxed);
            self.is_overdraft_spent.store(false, Relaxed);
        }
        // A way out waits for a compaction, and has given it something to free.
        let is_spent = self.is_overdraft_spent.load(Relaxed);
        if !mem::replace(&mut state.was_overdraft_spent, is_spent)
            && is_spent
            && let Some(pause) = &mut state.pause
        {
            pause.retry_delay = RETRY_DELAY_MIN;
        }
        if !is_paused {
            state.pause = None;
            if self.is_exhausted.swap(false, Relaxed) {
                tracing::warn!("the disk has room again");
            }
        } else if state.stay_paused(measurement) >= EXHAUSTION_TIMEOUT
            && !self.is_exhausted.swap(true, Relaxed)
        {
            tracing::error!(
                "the disk is full: {free_bytes} bytes are free, and {reserved_bytes} are kept for the next \
                 snapshot or checkpoint, so this node rejects writes; enlarge the volume, free space on \
                 it, or shrink the state"
            );
        }
        // A command takes space twice: in the log, and in the next snapshot.
        self.allowance_bytes.store(headroom_bytes - headroom_bytes / 2, Relaxed);
        self.is_limited.store(headroom_bytes < AMPLE_HEADROOM_BYTES, Relaxed);
        Some(Balance {
            free_bytes,
            headroom_bytes,
            is_paused,
            retry_count: state.retry_count,
            group_count: state.claims.len() as u64,
        })
    }

    fn measure(
        &self,
        state: &mut BudgetState,
        log_usage: LogUsage,
        measure_free_bytes: &dyn Fn() -> Option<u64>,
    ) -> Option<Measurement> {
        if state.claims.is_empty() {
            return None;
        }
        let now = Instant::now();
        let ttl = match self.allowance_bytes.load(Relaxed) < AMPLE_HEADROOM_BYTES / 2 {
            true => SHORT_MEASUREMENT_TTL,
            false => MEASUREMENT_TTL,
        };
        if state.measurement.is_none_or(|last_measurement| {
            last_measurement.log_usage != log_usage || now - last_measurement.taken_at >= ttl
        }) {
            let unfinished_bytes = self.unfinished_bytes.load(Relaxed);
            let free_bytes = measure_free_bytes()?;
            // A chunk is counted before it is written, and may hold the whole state. Only the space
            // that has in fact gone, and not to the log, comes out of the claims.
            let written_bytes = state.measurement.map_or(unfinished_bytes, |last| {
                let previous_bytes =
                    last.free_bytes.saturating_add(last.written_bytes + last.log_usage.length());
                previous_bytes
                    .saturating_sub(free_bytes)
                    .saturating_sub(log_usage.length())
                    .min(unfinished_bytes)
            });
            state.measurement = Some(Measurement {
                taken_at: now,
                free_bytes,
                log_usage,
                unfinished_bytes,
                written_bytes,
            });
        }
        state.measurement
    }
}

struct UnfinishedSnapshot {
    budget: Arc<SpaceBudget>,
    bytes: u64,
}

impl UnfinishedSnapshot {
    fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.budget.unfinished_bytes.fetch_add(bytes, Relaxed);
    }
}

impl Drop for UnfinishedSnapshot {
    fn drop(&mut self) {
        self.budget.unfinished_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Epoch, Index,
        contract::replicated_log::{Manifest, Membership, SnapshotId},
    };
    use alloc::{vec, vec::Vec};
    use bytes::Bytes;
    use tokio::time::advance;

    const LOG_USAGE: LogUsage =
        LogUsage { segment_bytes: 10, allocated: 10, deleted: 0, unused: 0 };

    /// Updates a claim of 100 + 5 bytes, a second after the last update.
    async fn update(budget: &SpaceBudget, group: u32, free_bytes: u64) -> Balance {
        advance(MEASUREMENT_TTL).await;
        let claim = Claim { temporary_bytes: 100, permanent_bytes: 5 };
        let balance = budget.update(GroupId(group), Some(claim), LOG_USAGE, &|| Some(free_bytes));
        balance.expect("the free space is known")
    }

    #[tokio::test(start_paused = true)]
    async fn writes_are_limited_then_paused_then_rejected_until_there_is_room() {
        let budget = SpaceBudget::default();
        assert_eq!(update(&budget, 0, 153).await.headroom_bytes, 20);
        assert!(budget.try_admit(6) && budget.try_admit(6) && !budget.try_admit(6));
        for _ in 0..3 {
            assert!(update(&budget, 0, 133).await.is_paused);
            assert!(!budget.try_admit(0) && !budget.is_exhausted());
        }
        assert_eq!(update(&budget, 0, 133).await.retry_count, 3);
        assert!(budget.is_exhausted());
        assert!(!update(&budget, 0, 134).await.is_paused);
        assert!(budget.try_admit(1) && !budget.is_exhausted());
    }

    /// Two budgets see the same history, except that the second never has less free space.
    #[tokio::test(start_paused = true)]
    async fn more_free_space_never_rejects_more() {
        const SEGMENT_BYTES: u64 = 16 << 10;
        let mut rng_state = 1_u64;
        let mut random_below = |bound: u64| {
            rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (rng_state >> 33) % bound
        };
        let mut seen_verdicts = BTreeSet::new();
        for history in 0..500 {
            let budgets = [SpaceBudget::default(), SpaceBudget::default()];
            let mut log_usage = LogUsage { segment_bytes: SEGMENT_BYTES, ..LogUsage::default() };
            for step in 0..20 {
                advance(MEASUREMENT_TTL).await;
                let compacted_bytes = SEGMENT_BYTES * u64::from(random_below(4) == 0);
                log_usage.allocated += compacted_bytes;
                log_usage.deleted += compacted_bytes;
                let group = GroupId(random_below(2) as u32);
                let claim = Claim {
                    temporary_bytes: random_below(SEGMENT_BYTES),
                    permanent_bytes: random_below(SEGMENT_BYTES),
                };
                let mut free_bytes = 0;
                let [with_less, with_more] = budgets.each_ref().map(|budget| {
                    free_bytes += random_below(6 * SEGMENT_BYTES) >> random_below(3);
                    budget.update(group, Some(claim), log_usage, &|| Some(free_bytes));
                    let admits_call = || !budget.is_exhausted() && budget.try_admit(4_000);
                    [
                        admits_call(),
                        admits_call(),
                        !budget.is_overdrawn(),
                        budget.try_overdraw(1_000),
                    ]
                });
                assert!(
                    with_less.iter().zip(&with_more).all(|(less, more)| less <= more),
                    "history {history}, step {step}: {with_less:?}, but {with_more:?} with more space"
                );
                seen_verdicts.insert(with_less);
            }
        }
        assert_eq!(seen_verdicts.len(), 5, "every stage is reached: {seen_verdicts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_state_needs_less_than_two_free_segments_and_warns_before_it_is_paused() {
        for (free_mib, warns, is_paused) in
            [(125, false, false), (110, true, false), (90, true, true)]
        {
            let budget = SpaceBudget::default();
            let claim = Claim { temporary_bytes: 1_000, permanent_bytes: 0 };
            let log_usage = LogUsage { segment_bytes: 64 << 20, ..LOG_USAGE };
            for has_warned in [false, warns] {
                budget.update(GroupId(0), Some(claim), log_usage, &|| Some(free_mib << 20));
                assert_eq!(lock(&budget.state).has_warned, has_warned, "{free_mib} MiB");
                assert_eq!(budget.is_paused(), is_paused, "{free_mib} MiB");
                advance(MEASUREMENT_TTL).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_uses_its_own_claim_while_it_is_written() {
        let budget = Arc::<SpaceBudget>::default();
        let mut chunks = budget.track_snapshot(Chunks::new([Bytes::from_static(&[0; 60])]));
        assert_eq!(update(&budget, 0, 153).await.headroom_bytes, 20);
        chunks.next();
        assert_eq!(update(&budget, 0, 153).await.headroom_bytes, 20, "nothing is written yet");
        assert_eq!(update(&budget, 0, 153 - 60).await.headroom_bytes, 20);
        drop(chunks);
        assert!(update(&budget, 0, 153 - 60).await.is_paused);
        budget.withdraw_claim(GroupId(0));
        assert!(budget.try_admit(1));
    }

    /// Regression: each snapshot of a full store admitted another write, until no snapshot fitted.
    #[tokio::test(start_paused = true)]
    async fn a_store_that_is_filled_during_snapshots_keeps_room_for_a_backup() {
        const VOLUME_BYTES: u64 = 16_384;
        const VALUE_BYTES: u64 = 120;
        const SEGMENT_BYTES: u64 = 256;
        for chunk_bytes in [VALUE_BYTES, 1_024, VOLUME_BYTES] {
            let budget = Arc::<SpaceBudget>::default();
            let mut log_usage =
                LogUsage { segment_bytes: SEGMENT_BYTES, allocated: SEGMENT_BYTES, ..LOG_USAGE };
            let mut state_bytes = 0;
            let mut stored_bytes = 0;
            for _ in 0..100 {
                let snapshot_bytes = state_bytes;
                let mut snapshot = UnfinishedSnapshot { budget: Arc::clone(&budget), bytes: 0 };
                let mut try_write = async |written_bytes: u64| {
                    advance(MEASUREMENT_TTL).await;
                    let used_bytes = stored_bytes + log_usage.length();
                    assert!(used_bytes + snapshot_bytes <= VOLUME_BYTES, "chunks of {chunk_bytes}");
                    let claim = Claim {
                        temporary_bytes: stored_bytes,
                        permanent_bytes: state_bytes - stored_bytes,
                    };
                    let free_bytes = VOLUME_BYTES - used_bytes - written_bytes;
                    budget.update(GroupId(0), Some(claim), log_usage, &|| Some(free_bytes));
                    while budget.try_admit(VALUE_BYTES as usize) {
                        state_bytes += VALUE_BYTES;
                        log_usage.allocated += VALUE_BYTES;
                    }
                };
                try_write(0).await;
                for written_bytes in (0..snapshot_bytes).step_by(chunk_bytes as usize) {
                    snapshot.add(chunk_bytes.min(snapshot_bytes - written_bytes));
                    try_write(written_bytes).await;
                }
                stored_bytes = snapshot_bytes;
                log_usage.deleted = snapshot_bytes;
            }
            assert!(budget.is_paused() && state_bytes > VOLUME_BYTES / 3, "{state_bytes} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn snapshots_that_keep_failing_do_not_hide_a_full_disk() {
        let manifest = Manifest {
            id: SnapshotId(1),
            index: Index(1),
            epoch: Epoch::ZERO,
            members: Membership { voters: Vec::new(), outgoing: Vec::new(), learners: Vec::new() },
            coming: Vec::new(),
            size: 50,
        };
        let failure = SnapshotReport::NotKept(manifest.id);
        let success = SnapshotReport::Kept(manifest);
        for (later_report, is_exhausted) in [(&failure, true), (&success, false)] {
            let budget = Arc::<SpaceBudget>::default();
            for report in [&failure, later_report, later_report] {
                update(&budget, 0, 90).await;
                let mut chunks = budget.track_snapshot(Chunks::new([Bytes::from(vec![0; 50])]));
                chunks.next();
                update(&budget, 0, 40).await;
                budget.on_snapshot_report(report);
            }
            assert_eq!(budget.is_exhausted(), is_exhausted);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn many_groups_do_not_need_room_for_all_snapshots_at_once() {
        let budget = SpaceBudget::default();
        for group in 1..100 {
            update(&budget, group, 2_000).await;
        }
        let needed_bytes = 8 * 100 + 100 * 5 + 28;
        assert_eq!(update(&budget, 0, 2_000).await.headroom_bytes, 2_000 - needed_bytes);
    }
}
