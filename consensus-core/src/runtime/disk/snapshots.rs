//! The interface to the component that stores and transfers a service's snapshots, called the
//! keeper, and the keeper's reports to the node.

use crate::{
    Epoch, Lsn, NodeId,
    contract::replicated_log::{Manifest, SnapshotId},
    runtime::event_count::{EventCount, lock},
    service::{Chunks, Compaction, SnapshotReport},
};
use alloc::{string::String, vec::Vec};
use core::{fmt, mem};
use std::sync::{
    Arc, Mutex, OnceLock,
    atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};

/// Stores a node's snapshots and sends them to other nodes. It does the file and network I/O that
/// this crate's runtime does not. No method except [`open`](Self::open) may block; the results of
/// slow operations are reported through [`SnapshotReports`].
pub trait SnapshotKeeper: Send + Sync + 'static {
    /// Writes a snapshot to durable storage in the background, and reports [`SnapshotReport::Kept`]
    /// or [`SnapshotReport::NotKept`]. Reading `chunks` runs application code. If that panics,
    /// nothing is stored.
    fn keep(&self, manifest: Manifest, chunks: Chunks);

    /// Sends a copy to another node on behalf of the leader of `epoch`. Reports
    /// [`SnapshotReport::Progress`], and then [`SnapshotReport::Failed`] if the transfer fails or a
    /// few seconds after it succeeds.
    fn send(&self, to: NodeId, epoch: Epoch, manifest: Manifest);

    /// Opens a stored snapshot. May block on the disk.
    ///
    /// # Errors
    /// A message that names the file. The node stops with this message.
    fn open(&self, manifest: &Manifest) -> Result<Chunks, String>;

    /// Reports that a durable log record now refers to this snapshot, so older ones may be deleted.
    fn rests_on(&self, id: SnapshotId);

    /// Reports that the protocol has handled one [`SnapshotReport::Received`] without adopting the
    /// snapshot, although it is ahead of the log.
    #[doc(hidden)]
    fn mark_ignored(&self, id: SnapshotId) {
        let _ = id;
    }

    /// Deletes whatever is no longer needed, because the disk lacks room for the next snapshot. The
    /// log durably refers to `current_snapshot`, and is `commit_index` up to that index.
    #[doc(hidden)]
    fn free_space(&self, current_snapshot: Option<SnapshotId>, commit_index: crate::Index) {
        let _ = (current_snapshot, commit_index);
    }
}

/// Carries reports from a [`SnapshotKeeper`] to its node's service. Create it before the node
/// starts.
#[derive(Clone, Default)]
pub struct SnapshotReports(Arc<ReportsInner>);

#[derive(Default)]
struct ReportsInner {
    reports: Mutex<Vec<SnapshotReport>>,
    has_pending_work: AtomicBool,
    /// Whether a snapshot of the current state has been requested.
    is_snapshot_requested: AtomicBool,
    /// Whether the log is too long and needs compaction.
    is_compaction_requested: AtomicBool,
    /// Whether disk space is so short that the service compacts only on request.
    lacks_headroom: AtomicBool,
    /// The size of the newest known snapshot in bytes, or zero if there is none.
    snapshot_bytes: AtomicU64,
    /// A new snapshot interval, in bytes of commands, that the service has not received yet.
    new_interval_bytes: Mutex<Option<usize>>,
    /// The disk space that the service needs to compact the log.
    compaction: Mutex<Option<Compaction>>,
    wakeups: OnceLock<Arc<EventCount>>,
}

impl fmt::Debug for SnapshotReports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SnapshotReports")
    }
}

impl SnapshotReports {
    /// Passes a report to the service. Reports are delivered in order. Never blocks.
    pub fn tell(&self, report: SnapshotReport) {
        if let SnapshotReport::Kept(manifest) = &report {
            self.set_snapshot_size(manifest.size);
        }
        lock(&self.0.reports).push(report);
        self.wake();
    }

    /// Asks the service for a snapshot of its current state, for a backup. The keeper learns the
    /// result.
    pub fn request_snapshot(&self) {
        self.0.is_snapshot_requested.store(true, SeqCst);
        self.wake();
    }

    /// Asks the service to compact the log.
    pub(in crate::runtime) fn request_compaction(&self) {
        self.0.is_compaction_requested.store(true, SeqCst);
        self.wake();
    }

    pub(in crate::runtime) fn set_lacks_headroom(&self, lacks_headroom: bool) {
        if self.0.lacks_headroom.swap(lacks_headroom, SeqCst) != lacks_headroom {
            self.wake();
        }
    }

    /// Records the size of the snapshot that was last stored or restored.
    pub(in crate::runtime) fn set_snapshot_size(&self, bytes: u64) {
        self.0.snapshot_bytes.store(bytes, SeqCst);
    }

    pub(in crate::runtime) fn set_compaction(&self, compaction: Option<Compaction>) {
        *lock(&self.0.compaction) = compaction;
    }

    pub(in crate::runtime) fn compaction(&self) -> Option<Compaction> {
        *lock(&self.0.compaction)
    }

    pub(in crate::runtime) fn snapshot_bytes(&self) -> u64 {
        self.0.snapshot_bytes.load(SeqCst)
    }

    /// Asks the service to take a snapshot after every `bytes` of commands from now on.
    pub(in crate::runtime) fn set_snapshot_interval(&self, bytes: usize) {
        *lock(&self.0.new_interval_bytes) = Some(bytes);
        self.wake();
    }

    fn wake(&self) {
        self.0.has_pending_work.store(true, SeqCst);
        if let Some(wakeups) = self.0.wakeups.get() {
            wakeups.notify();
        }
    }

    pub(in crate::runtime) fn register_wakeups(&self, wakeups: &Arc<EventCount>) {
        // Sharing the reports between two nodes would be a bug. The first node keeps them.
        let _ = self.0.wakeups.set(Arc::clone(wakeups));
    }

    #[inline]
    fn take_reports(&self) -> Vec<SnapshotReport> {
        if !self.0.has_pending_work.swap(false, SeqCst) {
            return Vec::new();
        }
        mem::take(&mut lock(&self.0.reports))
    }
}

/// The keeper of a node's snapshots, and its reports.
#[derive(Clone)]
pub struct Snapshots {
    /// Executes the service's snapshot orders.
    pub keeper: Arc<dyn SnapshotKeeper>,
    /// The keeper's reports.
    pub reports: SnapshotReports,
}

impl fmt::Debug for Snapshots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Snapshots")
    }
}

impl Snapshots {
    #[inline]
    pub(in crate::runtime) fn is_waiting(&self) -> bool {
        self.reports.0.has_pending_work.load(SeqCst)
    }

    #[inline]
    pub(in crate::runtime) fn take_reports(&self) -> Vec<SnapshotReport> {
        self.reports.take_reports()
    }

    /// The new snapshot interval in bytes of commands, if it has changed since the last call.
    pub(in crate::runtime) fn take_new_interval(&self) -> Option<usize> {
        lock(&self.reports.0.new_interval_bytes).take()
    }

    pub(in crate::runtime) fn lacks_headroom(&self) -> bool {
        self.reports.0.lacks_headroom.load(SeqCst)
    }

    /// Whether a snapshot has been requested since the last call.
    pub(in crate::runtime) fn take_snapshot_request(&self) -> bool {
        self.reports.0.is_snapshot_requested.swap(false, SeqCst)
    }

    /// Whether log compaction has been requested since the last call.
    pub(in crate::runtime) fn take_compaction_request(&self) -> bool {
        self.reports.0.is_compaction_requested.swap(false, SeqCst)
    }
}

/// Determines when the snapshots older than the log's current one may be deleted. The record that
/// names the current snapshot must be durable, and the service must have handled all earlier
/// events, because one of them may make it restore an older snapshot.
#[derive(Debug, Default)]
pub(in crate::runtime) struct SnapshotDependency {
    snapshot: Option<SnapshotId>,
    /// The node's position when the snapshot was first seen. The snapshot's record and all earlier
    /// events are at or before it.
    first_seen_position: Position,
    is_reported: bool,
}

/// A position in a node's log records and in its protocol's events.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::runtime) struct Position {
    pub(in crate::runtime) record_lsn: Lsn,
    pub(in crate::runtime) event_count: u64,
}

impl SnapshotDependency {
    /// `current_snapshot` is the protocol's current snapshot, and `produced_position` its current position. `completed_position` is the
    /// position that is durable and that the service has handled. Returns the snapshot, once, when
    /// older ones may be deleted.
    pub(in crate::runtime) fn update(
        &mut self,
        current_snapshot: Option<SnapshotId>,
        produced_position: Position,
        completed_position: Position,
    ) -> Option<SnapshotId> {
        // Finish the pending snapshot first. If each newer one replaced it, a service that always
        // lags would keep any from being reported.
        if self.snapshot != current_snapshot && !self.is_waiting() {
            (self.snapshot, self.first_seen_position, self.is_reported) =
                (current_snapshot, produced_position, false);
        }
        if self.is_reported
            || completed_position.record_lsn < self.first_seen_position.record_lsn
            || completed_position.event_count < self.first_seen_position.event_count
        {
            return None;
        }
        self.is_reported = true;
        self.snapshot
    }

    /// Whether a snapshot is pending, so that the caller must check again even if the node is idle.
    pub(in crate::runtime) const fn is_waiting(&self) -> bool {
        self.snapshot.is_some() && !self.is_reported
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_reported_once_its_record_is_durable_and_earlier_events_are_handled() {
        let position = |record, event_count| Position { record_lsn: Lsn(record), event_count };
        let mut snapshot_dependency = SnapshotDependency::default();
        let id = Some(SnapshotId(7));
        assert_eq!(snapshot_dependency.update(None, position(3, 0), position(3, 0)), None);
        assert_eq!(snapshot_dependency.update(id, position(5, 2), position(4, 2)), None);
        assert_eq!(snapshot_dependency.update(id, position(9, 4), position(5, 1)), None);
        assert!(snapshot_dependency.is_waiting());
        assert_eq!(snapshot_dependency.update(id, position(9, 4), position(5, 2)), id);
        assert_eq!(snapshot_dependency.update(id, position(9, 4), position(9, 4)), None);
        assert!(!snapshot_dependency.is_waiting());
    }

    /// The service is always two events behind, and each next snapshot exists before it has caught
    /// up.
    #[test]
    fn old_snapshots_are_released_while_the_service_lags() {
        let mut snapshot_dependency = SnapshotDependency::default();
        let reported_snapshots = (1..=10).filter_map(|lsn| {
            let position = |event_count| Position { record_lsn: Lsn(lsn), event_count };
            snapshot_dependency.update(
                Some(SnapshotId(lsn.into())),
                position(lsn + 2),
                position(lsn),
            )
        });
        assert_eq!(reported_snapshots.count(), 3);
    }
}
