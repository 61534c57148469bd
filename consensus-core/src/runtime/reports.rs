//! Completion reports from the disk. Only the newest is kept; there is no queue.

use super::{
    event_count::{EventCount, lock},
    space::SpaceBudget,
};
use crate::{
    GroupId, Lsn,
    storage::{Completion, DiskFailure},
};
use alloc::vec::Vec;
use std::sync::{
    Arc, Condvar, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};
use tokio::{sync::Notify, time::Instant};

/// The receiving end of a disk's completion reports. Create it before opening the disk, which takes
/// the sending end.
///
/// ```
/// use consensus_core::{GroupId, runtime::Reports};
/// let reports = Reports::new(GroupId(0));
/// let completion = reports.completion();
/// # let _ = completion;
/// ```
#[derive(Clone, Debug)]
pub struct Reports {
    group: GroupId,
    shared: Arc<Shared>,
    budget: Arc<SpaceBudget>,
}

#[derive(Debug, Default)]
struct Shared {
    durable: AtomicU64,
    count: AtomicU64,
    full: AtomicBool,
    has_failed: AtomicBool,
    reclaim: AtomicBool,
    /// The node has no use for the next report, so that report does not wake it.
    can_wait: AtomicBool,
    /// The reports that did not wake the node, with their arrival times.
    deferred: Mutex<Vec<(Lsn, Instant)>>,
    /// A stopping replica waits for its last records.
    is_awaited: AtomicBool,
    awaited: Mutex<()>,
    written: Condvar,
    failure: Mutex<Option<DiskFailure>>,
    wakeups: Arc<EventCount>,
    /// Notified when the disk becomes full.
    filled: Notify,
}

impl Reports {
    /// Creates an empty receiver that ignores reports about groups other than `group`.
    #[must_use]
    pub fn new(group: GroupId) -> Self {
        Self::with_budget(group, Arc::default())
    }

    /// For a group that shares its disk, and therefore its `budget`, with other groups.
    pub(super) fn with_budget(group: GroupId, budget: Arc<SpaceBudget>) -> Self {
        Self {
            group,
            shared: Arc::default(),
            budget,
        }
    }

    #[inline]
    pub(super) fn budget(&self) -> &Arc<SpaceBudget> {
        &self.budget
    }

    /// The sending end, for the disk.
    #[must_use]
    pub fn completion(&self) -> impl Completion + use<> {
        Sender(self.clone())
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    pub(super) fn wakeups(&self) -> &Arc<EventCount> {
        &self.shared.wakeups
    }

    #[inline]
    pub(super) fn durable(&self) -> Lsn {
        Lsn(self.shared.durable.load(SeqCst))
    }

    /// Sets whether the next progress report wakes the node. Call this after `prepare_wait`, and
    /// check [`durable`](Self::durable) before sleeping.
    pub(super) fn set_needed(&self, is_needed: bool) {
        self.shared.can_wait.store(!is_needed, SeqCst);
    }

    /// The reports that did not wake the node, with their arrival times. The caller clears them.
    pub(super) fn deferred(&self) -> MutexGuard<'_, Vec<(Lsn, Instant)>> {
        lock(&self.shared.deferred)
    }

    /// The number of progress reports, one per sync.
    pub(super) fn count(&self) -> u64 {
        self.shared.count.load(SeqCst)
    }

    /// Whether the log cannot grow, or must not because the next snapshot needs the space.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.shared.full.load(SeqCst) || self.budget.is_exhausted()
    }

    /// Wakes the tasks that wait in [`filled`](Self::filled).
    pub(super) fn notify_filled(&self) {
        self.shared.filled.notify_waiters();
    }

    /// Waits until the disk is full, and returns immediately if it is.
    pub(super) async fn filled(&self) {
        loop {
            let filled = self.shared.filled.notified();
            if self.is_full() {
                return;
            }
            filled.await;
        }
    }

    #[inline]
    pub(super) fn failure(&self) -> Option<DiskFailure> {
        if !self.shared.has_failed.load(SeqCst) {
            return None;
        }
        lock(&self.shared.failure).clone()
    }
}

struct Sender(Reports);

impl Reports {
    /// Reports that all records up to `lsn` are durable.
    pub(super) fn progress(&self, lsn: Lsn) {
        let shared = &self.shared;
        // After a failure nothing is acknowledged, whatever the disk reports.
        if shared.has_failed.load(SeqCst) {
            return;
        }
        shared.durable.fetch_max(lsn.0, SeqCst);
        shared.count.fetch_add(1, SeqCst);
        // Read `can_wait` after publishing the progress: a node that changes the flag rechecks the
        // progress before it sleeps.
        if !shared.can_wait.load(SeqCst) {
            shared.wakeups.notify();
        } else if !shared.wakeups.was_notified() {
            lock(&shared.deferred).push((lsn, Instant::now()));
        }
        self.notify_waiting_replica();
    }

    pub(super) fn fail(&self, failure: DiskFailure) {
        let shared = &self.shared;
        lock(&shared.failure).get_or_insert(failure);
        shared.has_failed.store(true, SeqCst);
        shared.wakeups.notify();
        self.notify_waiting_replica();
    }

    fn notify_waiting_replica(&self) {
        if self.shared.is_awaited.load(SeqCst) {
            // Taking the lock ensures that a thread that checked before this report is now waiting.
            drop(lock(&self.shared.awaited));
            self.shared.written.notify_all();
        }
    }

    /// Blocks the thread until all records up to `last` are durable, or the disk has failed or is
    /// full.
    pub(super) fn wait_until_written(&self, last: Lsn) {
        let shared = &self.shared;
        if let Some(process) = crate::platform::simulated() {
            return process.flush_workers();
        }
        shared.is_awaited.store(true, SeqCst);
        let mut awaited = lock(&shared.awaited);
        let is_stuck = || shared.has_failed.load(SeqCst) || shared.full.load(SeqCst);
        while self.durable() < last && !is_stuck() {
            let waited = shared.written.wait(awaited);
            awaited = waited.unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Returns whether it was full before.
    pub(super) fn set_full(&self, full: bool) -> bool {
        let before = self.shared.full.swap(full, SeqCst);
        if before != full {
            // Trigger housekeeping, without which an idle node would not publish its status.
            self.shared.reclaim.store(true, SeqCst);
        }
        if full {
            self.notify_filled();
        }
        self.shared.wakeups.notify();
        self.notify_waiting_replica();
        before
    }

    pub(super) fn log_full(before: bool, full: bool) {
        match full {
            true if !before => {
                tracing::error!(
                    "the disk is full: until there is space, this node rejects everything except reads of a replicated log, \
                     and another node takes over as leader unless most disks are full"
                );
            }
            false if before => tracing::warn!("the disk has room again"),
            _ => {}
        }
    }

    pub(super) fn log_undeleted(file: &str, reason: &str) {
        tracing::warn!("{file} is not needed any more, and cannot be deleted now: {reason}");
    }

    /// Wakes the node, even if it is idle, because this group's records keep the log too long.
    pub(super) fn ask_to_reclaim(&self) {
        self.shared.reclaim.store(true, SeqCst);
        self.shared.wakeups.notify();
    }

    /// Takes the pending request to reclaim, if any.
    pub(super) fn take_reclaim(&self) -> bool {
        self.shared.reclaim.load(SeqCst) && self.shared.reclaim.swap(false, SeqCst)
    }
}

impl Completion for Sender {
    fn durable(&self, group: GroupId, lsn: Lsn) {
        if group == self.0.group {
            self.0.progress(lsn);
        }
    }

    fn failed(&self, failure: DiskFailure) {
        self.0.fail(failure);
    }

    fn full(&self, full: bool) {
        let before = self.0.set_full(full);
        Reports::log_full(before, full);
    }

    fn undeleted(&self, file: &str, reason: &str) {
        Reports::log_undeleted(file, reason);
    }
}
