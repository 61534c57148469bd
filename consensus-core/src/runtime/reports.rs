//! Reports of the disk: a register that holds the newest one, not a queue.

use super::event_count::{EventCount, lock};
use crate::{
    GroupId, Lsn,
    storage::{Completion, DiskFailure},
};
use alloc::vec::Vec;
use core::mem;
use std::sync::{
    Arc, Condvar, Mutex, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};
use tokio::{sync::Notify, time::Instant};

/// The receiving end of a disk's reports. Made before the disk is opened, because the disk takes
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
}

#[derive(Debug, Default)]
struct Shared {
    durable: AtomicU64,
    count: AtomicU64,
    full: AtomicBool,
    has_failed: AtomicBool,
    reclaim: AtomicBool,
    /// The node can do nothing with the next report, and sleeps on until something else wakes it.
    can_wait: AtomicBool,
    /// The reports for which it was not woken, and when they came.
    unheard: Mutex<Vec<(Lsn, Instant)>>,
    /// A replica ends, and waits for its last records.
    is_awaited: AtomicBool,
    awaited: Mutex<()>,
    written: Condvar,
    failure: Mutex<Option<DiskFailure>>,
    wakeups: Arc<EventCount>,
    /// Told when the disk has become full.
    filled: Notify,
}

impl Reports {
    /// No report yet. Reports on other groups than `group` are ignored.
    #[must_use]
    pub fn new(group: GroupId) -> Self {
        Self {
            group,
            shared: Arc::default(),
        }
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

    /// Whether the node is woken for the next progress. Call this after `prepare_wait`, and look at [`durable`](Self::durable)
    /// before sleeping.
    pub(super) fn set_needed(&self, is_needed: bool) {
        self.shared.can_wait.store(!is_needed, SeqCst);
    }

    /// The progress for which the node was not woken since this was last called, and when it was made.
    pub(super) fn take_unheard(&self) -> Vec<(Lsn, Instant)> {
        mem::take(&mut *lock(&self.shared.unheard))
    }

    /// How often the disk has reported progress: once a sync.
    pub(super) fn count(&self) -> u64 {
        self.shared.count.load(SeqCst)
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.shared.full.load(SeqCst)
    }

    /// Waits until the disk is full; not at all while it is.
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
    /// Every record up to `lsn` is on disk.
    pub(super) fn progress(&self, lsn: Lsn) {
        let shared = &self.shared;
        // After a failure nothing is acknowledged, whatever the disk reports.
        if shared.has_failed.load(SeqCst) {
            return;
        }
        shared.durable.fetch_max(lsn.0, SeqCst);
        shared.count.fetch_add(1, SeqCst);
        // After the progress: a node that changes this looks at that once more before it sleeps.
        if !shared.can_wait.load(SeqCst) {
            shared.wakeups.notify();
        } else if !shared.wakeups.was_notified() {
            lock(&shared.unheard).push((lsn, Instant::now()));
        }
        self.tell_awaiting();
    }

    pub(super) fn fail(&self, failure: DiskFailure) {
        let shared = &self.shared;
        lock(&shared.failure).get_or_insert(failure);
        shared.has_failed.store(true, SeqCst);
        shared.wakeups.notify();
        self.tell_awaiting();
    }

    fn tell_awaiting(&self) {
        if self.shared.is_awaited.load(SeqCst) {
            // A thread that checked before this report waits by now.
            drop(lock(&self.shared.awaited));
            self.shared.written.notify_all();
        }
    }

    /// Blocks the thread until everything up to `last` is on disk, or the disk has failed or is full.
    pub(super) fn wait_until_written(&self, last: Lsn) {
        let shared = &self.shared;
        if let Some(process) = crate::platform::simulated() {
            return process.flush_workers();
        }
        shared.is_awaited.store(true, SeqCst);
        let mut awaited = lock(&shared.awaited);
        let is_stuck = || shared.has_failed.load(SeqCst) || self.is_full();
        while self.durable() < last && !is_stuck() {
            let waited = shared.written.wait(awaited);
            awaited = waited.unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Returns whether it was full before.
    pub(super) fn set_full(&self, full: bool) -> bool {
        let before = self.shared.full.swap(full, SeqCst);
        if before != full {
            // An idle node publishes its status for nothing else.
            self.shared.reclaim.store(true, SeqCst);
        }
        if full {
            self.shared.filled.notify_waiters();
        }
        self.shared.wakeups.notify();
        self.tell_awaiting();
        before
    }

    pub(super) fn log_full(before: bool, full: bool) {
        match full {
            true if !before => {
                tracing::error!(
                    "the disk is full: until there is room, this node refuses everything but the reads of a replicated log, \
                     which another one leads unless most disks are full"
                );
            }
            false if before => tracing::warn!("the disk has room again"),
            _ => {}
        }
    }

    pub(super) fn log_undeleted(file: &str, reason: &str) {
        tracing::warn!("{file} is not needed any more, and cannot be deleted now: {reason}");
    }

    /// The log is too long because of this group: its node looks at once, also when it is idle.
    pub(super) fn ask_to_reclaim(&self) {
        self.shared.reclaim.store(true, SeqCst);
        self.shared.wakeups.notify();
    }

    /// Whether that was asked since this was last called.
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
