//! Accounts for the disk space that the groups of one disk need for their next compactions.

use crate::{GroupId, runtime::event_count::lock, service::Chunks, storage::LogUsage};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use core::time::Duration;
use std::sync::{
    Mutex,
    atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed},
};
use tokio::time::Instant;

/// Segments that are kept free in addition, for writes in flight and for elections.
const MARGIN_SEGMENTS: u64 = 2;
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
    /// Another program filled the disk before any space could be reserved.
    pub(super) is_filled_externally: bool,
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
    is_exhausted: AtomicBool,
    /// The bytes that unfinished snapshots have already taken out of their claims.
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
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    taken_at: Instant,
    free_bytes: u64,
    log_usage: LogUsage,
    unfinished_bytes: u64,
}

/// A period in which writes are rejected.
#[derive(Debug)]
struct Pause {
    /// The last measurement that showed a compaction at work.
    last_progress: Measurement,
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

    /// Begins or continues a pause. Returns for how long no compaction has made progress.
    fn stay_paused(&mut self, measurement: Measurement) -> Duration {
        let pause = self.pause.get_or_insert(Pause {
            last_progress: measurement,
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
        measurement.taken_at - pause.last_progress.taken_at
    }
}

impl SpaceBudget {
    /// Whether a call of `bytes` may be accepted. If so, counts it.
    #[inline]
    pub(in crate::runtime) fn try_admit(&self, bytes: usize) -> bool {
        !self.is_limited.load(Relaxed) || self.allowance_bytes.fetch_sub(bytes as i64, Relaxed) > 0
    }

    /// Whether writes are paused, and work from other nodes has still taken a segment of the margin.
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
        let Some(measurement) = self.measure(&mut state, log_usage, measure_free_bytes) else {
            self.lift_limit(&mut state);
            return None;
        };
        let needed_bytes = state.claimed_bytes().saturating_sub(measurement.unfinished_bytes)
            + MARGIN_SEGMENTS * log_usage.segment_bytes;
        let headroom_bytes =
            i64::try_from(measurement.free_bytes).unwrap_or(i64::MAX) - needed_bytes as i64;
        // If another program has taken everything, there is nothing left to protect. The log uses
        // the space that it has preallocated, and then reports a full disk itself.
        let is_filled_externally = measurement.free_bytes + measurement.unfinished_bytes
            < log_usage.segment_bytes
            && state.pause.is_none();
        let is_paused = headroom_bytes <= 0 && !is_filled_externally;
        let is_overdrawn = is_paused && headroom_bytes < -(log_usage.segment_bytes as i64);
        self.is_overdrawn.store(is_overdrawn, Relaxed);
        if !is_paused {
            state.pause = None;
            if self.is_exhausted.swap(false, Relaxed) {
                tracing::warn!("the disk has room again");
            }
        } else if state.stay_paused(measurement) >= EXHAUSTION_TIMEOUT
            && !self.is_exhausted.swap(true, Relaxed)
        {
            tracing::error!(
                "the disk is full: {} bytes are free, and {needed_bytes} are kept for the next snapshot \
                 or checkpoint, so this node rejects writes; enlarge the volume or free space on it",
                measurement.free_bytes
            );
        }
        // A command takes space twice: in the log, and in the next snapshot.
        self.allowance_bytes.store(headroom_bytes - headroom_bytes / 2, Relaxed);
        self.is_limited
            .store(headroom_bytes < AMPLE_HEADROOM_BYTES && !is_filled_externally, Relaxed);
        Some(Balance {
            free_bytes: measurement.free_bytes,
            headroom_bytes,
            is_paused,
            is_filled_externally,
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
            state.measurement = Some(Measurement {
                taken_at: now,
                unfinished_bytes: self.unfinished_bytes.load(Relaxed),
                free_bytes: measure_free_bytes()?,
                log_usage,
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
    use bytes::Bytes;
    use tokio::time::advance;

    const LOG_USAGE: LogUsage = LogUsage { segment_bytes: 10, allocated: 10, deleted: 0 };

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
        assert_eq!(update(&budget, 0, 145).await.headroom_bytes, 20);
        assert!(budget.try_admit(6) && budget.try_admit(6) && !budget.try_admit(6));
        for _ in 0..3 {
            assert!(update(&budget, 0, 125).await.is_paused);
            assert!(!budget.try_admit(0) && !budget.is_exhausted());
        }
        assert_eq!(update(&budget, 0, 125).await.retry_count, 3);
        assert!(budget.is_exhausted());
        assert!(!update(&budget, 0, 126).await.is_paused);
        assert!(budget.try_admit(1) && !budget.is_exhausted());
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_uses_its_own_claim_while_it_is_written() {
        let budget = Arc::<SpaceBudget>::default();
        let mut chunks = budget.track_snapshot(Chunks::new([Bytes::from_static(&[0; 60])]));
        chunks.next();
        assert_eq!(update(&budget, 0, 145 - 60).await.headroom_bytes, 20);
        drop(chunks);
        assert!(update(&budget, 0, 145 - 60).await.is_paused);
        budget.withdraw_claim(GroupId(0));
        assert!(budget.try_admit(1));
    }

    #[tokio::test(start_paused = true)]
    async fn many_groups_do_not_need_room_for_all_snapshots_at_once() {
        let budget = SpaceBudget::default();
        for group in 1..100 {
            update(&budget, group, 2_000).await;
        }
        let needed_bytes = 8 * 100 + 100 * 5 + 20;
        assert_eq!(update(&budget, 0, 2_000).await.headroom_bytes, 2_000 - needed_bytes);
    }
}
