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
pub(super) struct Entry {
    pub(super) state: GroupState,
    pub(super) protocol: Option<String>,
    pub(super) initial_members: Option<Vec<NodeId>>,
    /// Records recovered when the log was opened. `None` once a replica has consumed them: they
    /// then have to be read from disk.
    pub(super) records: Option<Vec<Recovered>>,
    /// The LSN of the last record. Valid only while no replica runs.
    pub(super) last: Lsn,
    /// Records up to this LSN are void, even if no `founding` file records that.
    pub(super) removed: Lsn,
    pub(super) control: Option<Control>,
    /// Belongs to the last replica, which may still be writing a snapshot after it has stopped.
    pub(super) transfers: Option<Arc<SnapshotTransfers>>,
    /// The records are being copied to the end of the log. No replica may start meanwhile.
    pub(super) is_being_copied: bool,
    /// The copy has reached its write phase, for which the log must stay open.
    pub(super) is_being_written: bool,
    /// A lower bound on the size of the records while no replica runs. `None` if they are too large
    /// to copy or cannot be read.
    pub(super) bytes: Option<usize>,
    /// The host has already logged that this group keeps the WAL from being truncated.
    pub(super) is_reported: bool,
}

/// The host's handles to a running replica, which the caller owns.
#[derive(Clone)]
pub(super) struct Control {
    pub(super) stop: Arc<dyn Fn() + Send + Sync>,
    pub(super) handle: Handle,
    pub(super) watch: Watch,
    #[cfg(feature = "monitor")]
    pub(super) status_source: Arc<StatusSource>,
}

impl Control {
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

impl Default for Entry {
    fn default() -> Self {
        Self {
            state: GroupState::Stopped,
            protocol: None,
            initial_members: None,
            records: Some(Vec::new()),
            last: Lsn::ZERO,
            removed: Lsn::ZERO,
            control: None,
            transfers: None,
            is_being_copied: false,
            is_being_written: false,
            bytes: Some(0),
            is_reported: false,
        }
    }
}

impl Entry {
    /// Whether the group has a replica or any live data on this host.
    fn is_used(&self) -> bool {
        self.state != GroupState::Stopped || self.protocol.is_some() || self.last > self.removed
    }

    /// Whether no replica, start, removal or copy is using the group.
    fn is_stopped(&self) -> bool {
        let is_stopped = matches!(self.state, GroupState::Stopped | GroupState::Failed(_));
        is_stopped && !self.is_being_copied
    }
}

/// All groups of a host.
pub(super) struct Groups {
    all: Mutex<BTreeMap<GroupId, Entry>>,
    /// The host is shutting down. Written under the lock on `all`, where each replica start reads
    /// it.
    is_closing: AtomicBool,
    /// Notified whenever an entry changes.
    changes: watch::Sender<()>,
}

impl Groups {
    pub(super) fn new(all: BTreeMap<GroupId, Entry>) -> Self {
        Self {
            all: Mutex::new(all),
            is_closing: AtomicBool::new(false),
            changes: watch::Sender::default(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, Entry>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn list(&self) -> Vec<HostedGroup> {
        let all = self.lock();
        let used = all.iter().filter(|(_, entry)| entry.is_used());
        used.map(|(group, entry)| HostedGroup {
            group: *group,
            state: entry.state.clone(),
            protocol: entry.protocol.clone(),
            founders: entry.initial_members.clone(),
        })
        .collect()
    }

    /// Updates the entry of one group, and wakes the tasks in [`wait`](Self::wait).
    pub(super) fn change<T>(&self, group: GroupId, update: impl FnOnce(&mut Entry) -> T) -> T {
        let changed = update(self.lock().entry(group).or_default());
        self.changes.send_replace(());
        changed
    }

    /// Rejects all further replica starts.
    pub(super) fn close(&self) {
        let _all = self.lock();
        self.is_closing.store(true, SeqCst);
    }

    /// Whether the host is shutting down. Call it inside [`change`](Self::change) to avoid a race.
    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(SeqCst)
    }

    /// The running replicas.
    pub(super) fn running(&self) -> Vec<Control> {
        let all = self.lock();
        all.values()
            .filter_map(|entry| entry.control.clone())
            .collect()
    }

    /// Where each running replica publishes its status and its counters.
    pub(super) fn watches(&self) -> SortedMap<GroupId, Watch> {
        let all = self.lock();
        let running = all.iter().filter_map(|(group, entry)| {
            let control = entry.control.as_ref()?;
            Some((*group, control.watch.clone()))
        });
        running.collect()
    }

    /// The status source of each running replica.
    #[cfg(feature = "monitor")]
    pub(super) fn status_source(&self) -> SortedMap<GroupId, Arc<StatusSource>> {
        let all = self.lock();
        let running = all.iter().filter_map(|(group, entry)| {
            let control = entry.control.as_ref()?;
            Some((*group, Arc::clone(&control.status_source)))
        });
        running.collect()
    }

    /// Waits until `condition` holds.
    pub(super) async fn wait(&self, condition: impl Fn(&BTreeMap<GroupId, Entry>) -> bool) {
        let mut changes = self.changes.subscribe();
        while !condition(&self.lock()) {
            // The sender is borrowed, so the channel is open.
            let _ = changes.changed().await;
        }
    }

    /// Waits until `group` has no running replica and its records are not being copied.
    pub(super) async fn wait_for_end(&self, group: GroupId) {
        let is_busy = |entry: &Entry| entry.state == GroupState::Running || entry.is_being_copied;
        self.wait(|all| !all.get(&group).is_some_and(is_busy)).await;
    }

    /// The stopped groups whose records can be copied, each with a lower bound on their size.
    pub(super) fn stopped(&self) -> Vec<(GroupId, usize)> {
        let all = self.lock();
        let stopped = all.iter().filter(|(_, entry)| entry.is_stopped());
        let stopped = stopped.filter_map(|(group, entry)| Some((*group, entry.bytes?)));
        stopped.collect()
    }

    /// The stopped groups whose copy is in its write phase.
    pub(super) fn being_written(&self) -> Vec<GroupId> {
        let all = self.lock();
        let written = all.iter().filter(|(_, entry)| entry.is_being_written);
        written.map(|(group, _)| *group).collect()
    }
}

/// A guard that reserves a stopped group while its records are copied to the end of the log.
pub(super) struct CopyGuard {
    groups: Arc<Groups>,
    group: GroupId,
}

impl CopyGuard {
    /// Returns `None` if the group is in use or the host is shutting down.
    pub(super) fn begin(groups: &Arc<Groups>, group: GroupId) -> Option<Self> {
        let is_free = groups.change(group, |entry| {
            let is_free = entry.is_stopped() && !groups.is_closing();
            entry.is_being_copied |= is_free;
            is_free
        });
        is_free.then(|| Self {
            groups: Arc::clone(groups),
            group,
        })
    }

    pub(super) const fn group(&self) -> GroupId {
        self.group
    }

    /// Enters the write phase, which shutdown waits for. Returns false if the host is already
    /// shutting down.
    pub(super) fn writes(&self) -> bool {
        self.change(|entry| {
            entry.is_being_written = !self.groups.is_closing();
            entry.is_being_written
        })
    }

    /// Updates the group's entry.
    pub(super) fn change<T>(&self, update: impl FnOnce(&mut Entry) -> T) -> T {
        self.groups.change(self.group, update)
    }
}

impl Drop for CopyGuard {
    fn drop(&mut self) {
        self.change(|entry| (entry.is_being_copied, entry.is_being_written) = (false, false));
    }
}

/// A guard that keeps a group in [`GroupState::Changing`] while it is being started or removed.
///
/// Blocking disk work takes ownership of the guard. That work continues if its caller is cancelled,
/// and nothing else may touch the group's files until it has finished.
pub(super) struct TransitionGuard {
    groups: Arc<Groups>,
    group: GroupId,
    next_state: GroupState,
}

impl TransitionGuard {
    /// The caller must already have set the entry's state to [`GroupState::Changing`].
    pub(super) fn new(groups: &Arc<Groups>, group: GroupId) -> Self {
        Self {
            groups: Arc::clone(groups),
            group,
            next_state: GroupState::Stopped,
        }
    }

    pub(super) const fn group(&self) -> GroupId {
        self.group
    }

    /// Updates the group's entry.
    pub(super) fn change<T>(&self, update: impl FnOnce(&mut Entry) -> T) -> T {
        self.groups.change(self.group, update)
    }

    /// Marks the replica as running, and releases the guard.
    pub(super) fn runs(mut self) {
        self.next_state = GroupState::Running;
    }
}

impl Drop for TransitionGuard {
    fn drop(&mut self) {
        let next_state = mem::replace(&mut self.next_state, GroupState::Stopped);
        self.change(|entry| entry.state = next_state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reading a long log may take longer than the shutdown timeout.
    #[test]
    fn a_host_that_shuts_down_waits_for_no_records_that_are_still_being_read() {
        let groups = Arc::new(Groups::new(BTreeMap::new()));
        let [first, two] =
            [1, 2].map(|group| CopyGuard::begin(&groups, GroupId(group)).expect("it is free"));
        assert!(first.writes());
        groups.close();
        assert!(!two.writes());
        assert_eq!(groups.being_written(), [GroupId(1)]);
        assert!(CopyGuard::begin(&groups, GroupId(3)).is_none());
        drop((first, two));
        assert_eq!(groups.being_written(), []);
    }
}
