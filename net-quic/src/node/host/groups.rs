//! The table of a host's groups and their lifecycle states.

#[cfg(feature = "monitor")]
use crate::node::inspect::StatusSource;
use crate::transport::snapshots::SnapshotTransfers;
use consensus_core::{
    GroupId, Lsn, NodeId,
    runtime::{Handle, Watch},
    sorted::SortedMap,
    storage::Recovered,
};
use futures_util::FutureExt as _;
use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};
use tokio::{sync::watch, task::unconstrained};

/// A group that has a replica or log records on a host.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct HostedGroup {
    /// The group's ID.
    pub group: GroupId,
    /// The state of its replica.
    pub state: GroupState,
    /// The protocol that wrote its records, if known.
    pub protocol: Option<String>,
    /// Its initial members, if known.
    pub founders: Option<Vec<NodeId>>,
}

/// The lifecycle state of a replica on a host.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum GroupState {
    /// The replica is not running, but its records are retained. This is the state after the host
    /// starts and after the replica is shut down.
    Stopped,
    /// The replica stopped with this error. Its records are retained.
    Failed(String),
    /// The replica is running.
    Running,
    /// The replica is being started or removed.
    Changing,
}

/// The host's bookkeeping for one group.
pub(super) struct GroupEntry {
    pub(super) state: GroupState,
    pub(super) protocol: Option<String>,
    pub(super) initial_members: Option<Vec<NodeId>>,
    /// Records recovered when the log was opened. `None` once a replica has consumed them: they
    /// then have to be read from disk.
    pub(super) records: Option<Vec<Recovered>>,
    /// The LSN of the last record. Valid only while no replica runs.
    pub(super) last_lsn: Lsn,
    /// Records up to this LSN are void, even if no `founding` file records that.
    pub(super) removed_through: Lsn,
    pub(super) control: Option<ReplicaControl>,
    /// Belongs to the last replica, which may still be writing a snapshot after it has stopped.
    pub(super) transfers: Option<Arc<SnapshotTransfers>>,
    /// The records are being copied to the end of the log. No replica may start meanwhile.
    pub(super) is_being_copied: bool,
    /// The copy has reached its write phase, for which the log must stay open.
    pub(super) is_being_written: bool,
    /// A lower bound on the size of the records while no replica runs. `None` if they are too large
    /// to copy or cannot be read.
    pub(super) record_bytes_min: Option<usize>,
    /// The host has already logged that this group keeps the WAL from being truncated.
    pub(super) has_logged_wal_pin: bool,
}

/// The host's handles to a running replica, which the caller owns.
#[derive(Clone)]
pub(super) struct ReplicaControl {
    pub(super) stop: Arc<dyn Fn() + Send + Sync>,
    pub(super) handle: Handle,
    pub(super) watch: Watch,
    #[cfg(feature = "monitor")]
    pub(super) status_source: Arc<StatusSource>,
}

impl ReplicaControl {
    /// Whether the replica has stopped. Its owner may learn that before the entry is updated.
    pub(super) fn has_ended(&self) -> bool {
        let mut watch = self.watch.clone();
        loop {
            match unconstrained(watch.changed()).now_or_never() {
                // Skip a status that was published earlier.
                Some(true) => {}
                result => return result.is_some(),
            }
        }
    }
}

impl Default for GroupEntry {
    fn default() -> Self {
        Self {
            state: GroupState::Stopped,
            protocol: None,
            initial_members: None,
            records: Some(Vec::new()),
            last_lsn: Lsn::ZERO,
            removed_through: Lsn::ZERO,
            control: None,
            transfers: None,
            is_being_copied: false,
            is_being_written: false,
            record_bytes_min: Some(0),
            has_logged_wal_pin: false,
        }
    }
}

impl GroupEntry {
    /// Whether the group has a replica or any live data on this host.
    fn is_used(&self) -> bool {
        self.state != GroupState::Stopped
            || self.protocol.is_some()
            || self.last_lsn > self.removed_through
    }

    /// Whether no replica, start, removal or copy is using the group.
    fn is_stopped(&self) -> bool {
        let is_stopped = matches!(self.state, GroupState::Stopped | GroupState::Failed(_));
        is_stopped && !self.is_being_copied
    }
}

/// All groups of a host.
pub(super) struct GroupTable {
    entries: Mutex<BTreeMap<GroupId, GroupEntry>>,
    /// The host is shutting down. Written under the lock on `entries`, where each replica start reads
    /// it.
    is_closing: AtomicBool,
    /// Notified whenever an entry changes.
    changes: watch::Sender<()>,
}

impl GroupTable {
    pub(super) fn new(entries: BTreeMap<GroupId, GroupEntry>) -> Self {
        Self {
            entries: Mutex::new(entries),
            is_closing: AtomicBool::new(false),
            changes: watch::Sender::default(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, GroupEntry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn list(&self) -> Vec<HostedGroup> {
        let entries = self.lock();
        let used_entries = entries.iter().filter(|(_, entry)| entry.is_used());
        used_entries
            .map(|(group, entry)| HostedGroup {
                group: *group,
                state: entry.state.clone(),
                protocol: entry.protocol.clone(),
                founders: entry.initial_members.clone(),
            })
            .collect()
    }

    /// Updates the entry of one group, and wakes the tasks in [`wait_until`](Self::wait_until).
    pub(super) fn update_entry<T>(
        &self,
        group: GroupId,
        update: impl FnOnce(&mut GroupEntry) -> T,
    ) -> T {
        let result = update(self.lock().entry(group).or_default());
        self.changes.send_replace(());
        result
    }

    /// Rejects all further replica starts.
    pub(super) fn close(&self) {
        let _guard = self.lock();
        self.is_closing.store(true, SeqCst);
    }

    /// Whether the host is shutting down. Call it inside [`update_entry`](Self::update_entry) to avoid a race.
    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(SeqCst)
    }

    /// The running replicas.
    pub(super) fn running_replicas(&self) -> Vec<ReplicaControl> {
        let entries = self.lock();
        entries.values().filter_map(|entry| entry.control.clone()).collect()
    }

    /// Where each running replica publishes its status and its counters.
    pub(super) fn watches(&self) -> SortedMap<GroupId, Watch> {
        let entries = self.lock();
        let watches = entries.iter().filter_map(|(group, entry)| {
            let control = entry.control.as_ref()?;
            Some((*group, control.watch.clone()))
        });
        watches.collect()
    }

    /// The status source of each running replica.
    #[cfg(feature = "monitor")]
    pub(super) fn status_sources(&self) -> SortedMap<GroupId, Arc<StatusSource>> {
        let entries = self.lock();
        let status_sources = entries.iter().filter_map(|(group, entry)| {
            let control = entry.control.as_ref()?;
            Some((*group, Arc::clone(&control.status_source)))
        });
        status_sources.collect()
    }

    /// Waits until `condition` holds.
    pub(super) async fn wait_until(
        &self,
        condition: impl Fn(&BTreeMap<GroupId, GroupEntry>) -> bool,
    ) {
        let mut changes = self.changes.subscribe();
        while !condition(&self.lock()) {
            // The sender is borrowed, so the channel is open.
            let _ = changes.changed().await;
        }
    }

    /// Waits until `group` has no running replica and its records are not being copied.
    pub(super) async fn wait_until_stopped(&self, group: GroupId) {
        let is_busy =
            |entry: &GroupEntry| entry.state == GroupState::Running || entry.is_being_copied;
        self.wait_until(|entries| !entries.get(&group).is_some_and(is_busy)).await;
    }

    /// The stopped groups whose records can be copied, each with a lower bound on their size.
    pub(super) fn copyable_groups(&self) -> Vec<(GroupId, usize)> {
        let entries = self.lock();
        let stopped_groups = entries.iter().filter(|(_, entry)| entry.is_stopped());
        let stopped_groups =
            stopped_groups.filter_map(|(group, entry)| Some((*group, entry.record_bytes_min?)));
        stopped_groups.collect()
    }

    /// The stopped groups whose copy is in its write phase.
    pub(super) fn groups_being_written(&self) -> Vec<GroupId> {
        let entries = self.lock();
        let entries_being_written = entries.iter().filter(|(_, entry)| entry.is_being_written);
        entries_being_written.map(|(group, _)| *group).collect()
    }
}

/// A guard that reserves a stopped group while its records are copied to the end of the log.
pub(super) struct CopyGuard {
    groups: Arc<GroupTable>,
    group: GroupId,
}

impl CopyGuard {
    /// Returns `None` if the group is in use or the host is shutting down.
    pub(super) fn begin(groups: &Arc<GroupTable>, group: GroupId) -> Option<Self> {
        let is_free = groups.update_entry(group, |entry| {
            let is_free = entry.is_stopped() && !groups.is_closing();
            entry.is_being_copied |= is_free;
            is_free
        });
        is_free.then(|| Self { groups: Arc::clone(groups), group })
    }

    pub(super) const fn group(&self) -> GroupId {
        self.group
    }

    /// Enters the write phase, which shutdown waits for. Returns false if the host is already
    /// shutting down.
    pub(super) fn begin_write(&self) -> bool {
        self.update_entry(|entry| {
            entry.is_being_written = !self.groups.is_closing();
            entry.is_being_written
        })
    }

    /// Updates the group's entry.
    pub(super) fn update_entry<T>(&self, update: impl FnOnce(&mut GroupEntry) -> T) -> T {
        self.groups.update_entry(self.group, |entry| {
            // The copy and a replica would both append after `last_lsn`.
            assert!(
                matches!(entry.state, GroupState::Stopped | GroupState::Failed(_)),
                "group {} stays stopped while its records are copied",
                self.group
            );
            update(entry)
        })
    }
}

impl Drop for CopyGuard {
    fn drop(&mut self) {
        self.groups.update_entry(self.group, |entry| {
            (entry.is_being_copied, entry.is_being_written) = (false, false);
        });
    }
}

/// A guard that keeps a group in [`GroupState::Changing`] while it is being started or removed.
///
/// Blocking disk work takes ownership of the guard. That work continues if its caller is cancelled,
/// and nothing else may touch the group's files until it has finished.
pub(super) struct TransitionGuard {
    groups: Arc<GroupTable>,
    group: GroupId,
    next_state: GroupState,
}

impl TransitionGuard {
    /// The caller must already have set the entry's state to [`GroupState::Changing`].
    pub(super) fn new(groups: &Arc<GroupTable>, group: GroupId) -> Self {
        Self { groups: Arc::clone(groups), group, next_state: GroupState::Stopped }
    }

    pub(super) const fn group(&self) -> GroupId {
        self.group
    }

    /// Updates the group's entry.
    pub(super) fn update_entry<T>(&self, update: impl FnOnce(&mut GroupEntry) -> T) -> T {
        self.groups.update_entry(self.group, |entry| {
            assert!(
                entry.state == GroupState::Changing && !entry.is_being_copied,
                "a start or a removal has exclusive use of group {}",
                self.group
            );
            update(entry)
        })
    }

    /// Marks the replica as running, and releases the guard.
    pub(super) fn mark_running(mut self) {
        self.next_state = GroupState::Running;
    }
}

impl Drop for TransitionGuard {
    fn drop(&mut self) {
        let next_state = mem::replace(&mut self.next_state, GroupState::Stopped);
        self.groups.update_entry(self.group, |entry| entry.state = next_state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reading a long log may take longer than the shutdown timeout.
    #[test]
    fn shutdown_does_not_wait_for_copies_in_the_read_phase() {
        let groups = Arc::new(GroupTable::new(BTreeMap::new()));
        let [first_guard, second_guard] =
            [1, 2].map(|group| CopyGuard::begin(&groups, GroupId(group)).expect("it is free"));
        assert!(first_guard.begin_write());
        groups.close();
        assert!(!second_guard.begin_write());
        assert_eq!(groups.groups_being_written(), [GroupId(1)]);
        assert!(CopyGuard::begin(&groups, GroupId(3)).is_none());
        drop((first_guard, second_guard));
        assert_eq!(groups.groups_being_written(), []);
    }
}
