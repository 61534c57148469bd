//! One disk for the replicas of many groups: what they write at the same time shares one write and one sync.

use super::{event_count::lock, reports::Reports};
use crate::{
    GroupId, Lsn,
    storage::{Append, Completion, Disk, DiskFailure, RecordReader, Recovered},
};
use alloc::{
    boxed::Box,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    vec::Vec,
};
use core::{cell::RefCell, fmt};
use std::sync::{
    Mutex, PoisonError, RwLock,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

/// A group waits for its own records alone, until so many bytes of all groups wait: then every group takes no more
/// from its peers, for the memory is shared.
const WAITING_MAX: usize = 512 << 20;

/// Passes the reports of one disk on to the [`Reports`] of each group. Made before the disk is opened, because the
/// disk takes the sending end.
#[derive(Clone, Debug, Default)]
pub struct SharedReports(Arc<Groups>);

#[derive(Debug, Default)]
struct Groups {
    reports: RwLock<BTreeMap<GroupId, Reports>>,
    state: Mutex<State>,
    /// The groups whose replica has ended while the disk was full, before its last record was written: that record.
    unwritten: Mutex<BTreeMap<GroupId, Lsn>>,
}

#[derive(Debug, Default)]
struct State {
    failure: Option<DiskFailure>,
    is_full: bool,
}

impl SharedReports {
    /// The sending end, for the disk.
    #[must_use]
    pub fn completion(&self) -> impl Completion + use<> {
        Spread(Arc::clone(&self.0))
    }

    fn enter(&self, group: GroupId) -> Reports {
        let reports = Reports::new(group);
        // Under the lock: what the disk reports meanwhile reaches the new one too.
        let state = lock(&self.0.state);
        if let Some(failure) = &state.failure {
            reports.fail(failure.clone());
        }
        reports.set_full(state.is_full);
        let mut groups = self
            .0
            .reports
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        let before = groups.insert(group, reports.clone());
        assert!(before.is_none(), "one replica of group {group} at a time");
        reports
    }

    fn leave(&self, group: GroupId) {
        let mut groups = self
            .0
            .reports
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        groups.remove(&group);
    }
}

impl Groups {
    fn all(&self, tell: impl Fn(&Reports)) {
        let groups = self.reports.read();
        let groups = groups.unwrap_or_else(PoisonError::into_inner);
        groups.values().for_each(tell);
    }
}

struct Spread(Arc<Groups>);

impl Completion for Spread {
    fn durable(&self, group: GroupId, lsn: Lsn) {
        let groups = self.0.reports.read();
        let groups = groups.unwrap_or_else(PoisonError::into_inner);
        if let Some(reports) = groups.get(&group) {
            reports.progress(lsn);
        }
        // After the progress: a handle that is being dropped has seen that, or its mark is here.
        let mut unwritten = lock(&self.0.unwritten);
        if unwritten.get(&group).is_some_and(|last| *last <= lsn) {
            unwritten.remove(&group);
        }
    }

    fn failed(&self, failure: DiskFailure) {
        let mut state = lock(&self.0.state);
        state.failure.get_or_insert_with(|| failure.clone());
        self.0.all(|reports| reports.fail(failure.clone()));
    }

    fn full(&self, full: bool) {
        let mut state = lock(&self.0.state);
        let before = core::mem::replace(&mut state.is_full, full);
        self.0.all(|reports| {
            reports.set_full(full);
        });
        drop(state);
        Reports::log_full(before, full);
    }

    fn undeleted(&self, file: &str, reason: &str) {
        Reports::log_undeleted(file, reason);
    }
}

/// One disk, of which each group has a handle. It is closed when the last handle and this are dropped.
///
/// ```
/// use consensus_core::{
///     GroupId,
///     runtime::{SharedDisk, SharedReports},
///     storage::MemoryDisk,
/// };
/// let reports = SharedReports::default();
/// let disk = SharedDisk::new(MemoryDisk::new(reports.completion()), reports);
/// // Both are for the `NodeParts` of the group's replica.
/// let (handle, reports) = disk.group(GroupId(7));
/// # let _ = (handle, reports);
/// ```
#[derive(Clone)]
pub struct SharedDisk {
    common: Arc<Common>,
    reports: SharedReports,
}

struct Common {
    disk: Mutex<Box<dyn Disk>>,
    keeps: bool,
    /// Bytes of all groups that are not on disk.
    waiting: AtomicUsize,
    /// The newest record of each group whose replica has ended.
    lasts: Mutex<BTreeMap<GroupId, Lsn>>,
}

impl fmt::Debug for SharedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedDisk")
            .field("waiting", &self.common.waiting)
            .finish_non_exhaustive()
    }
}

impl SharedDisk {
    /// Shares `disk`, which has been given the completion of `reports`.
    pub fn new(disk: impl Disk, reports: SharedReports) -> Self {
        let common = Common {
            keeps: disk.keeps(),
            disk: Mutex::new(Box::new(disk)),
            waiting: AtomicUsize::new(0),
            lasts: Mutex::default(),
        };
        Self {
            common: Arc::new(common),
            reports,
        }
    }

    /// The handle of one group, and the reports on its records. Dropping the handle waits until everything that
    /// was handed over is on disk.
    ///
    /// # Panics
    /// While another handle of the group is in use.
    #[must_use]
    pub fn group(&self, group: GroupId) -> (Box<dyn Disk>, Reports) {
        let reports = self.reports.enter(group);
        let handle = GroupDisk {
            group,
            common: Some(Arc::clone(&self.common)),
            reports: reports.clone(),
            shared: self.reports.clone(),
            unwritten: RefCell::default(),
            last: Lsn::ZERO,
        };
        (Box::new(handle), reports)
    }

    /// The newest record that a replica of `group` has written since the disk was opened, once it has ended. None
    /// when none was written.
    #[must_use]
    pub fn last(&self, group: GroupId) -> Option<Lsn> {
        lock(&self.common.lasts).get(&group).copied()
    }

    /// Whether everything that the last replica of `group` handed over is on disk. When it ended on a full disk, that may
    /// have to wait for room, and a crash may lose it: numbers of records are used again then.
    #[must_use]
    pub fn is_written(&self, group: GroupId) -> bool {
        !lock(&self.reports.0.unwritten).contains_key(&group)
    }

    /// Records of `group` before `before` will not be asked for again. For a group that has no replica here.
    pub fn release(&self, group: GroupId, before: Lsn) {
        lock(&self.common.disk).release(group, before);
    }

    /// Whether the log is too long because of records of `group`. A replica is asked for them by
    /// [`reclaim`](Self::reclaim). Without one nothing else shortens the log: call [`write_anew`](Self::write_anew).
    #[must_use]
    pub fn is_held_by(&self, group: GroupId) -> bool {
        lock(&self.common.disk).reclaim(group).is_some()
    }

    /// Writes the records of a group that has no replica here once more, so that the old parts of the log can go.
    /// `records` are all that were not released, and `last` is the newest that the group has ever written. Waits for the
    /// disk.
    ///
    /// Returns the number of the last of them, which begin after `last`. None, and nothing is written, where there are no
    /// records or the disk keeps none.
    ///
    /// # Panics
    /// While a handle of the group is in use.
    #[must_use]
    pub fn write_anew(&self, group: GroupId, records: &[Recovered], last: Lsn) -> Option<Lsn> {
        let mut append = Append::new(group, last.next());
        for record in records {
            append.push(|out| out.extend_from_slice(&record.bytes));
        }
        append.forced = true;
        let last = append.last();
        // Dropping the handle waits.
        let (mut handle, _) = self.group(group);
        handle.write_anew(append).then_some(last)
    }

    /// Bytes that the whole log takes, about; none where that is not known.
    #[must_use]
    pub fn length(&self) -> Option<u64> {
        lock(&self.common.disk).length()
    }

    /// Has every group that keeps the log too long write anew what it needs, idle ones too. Call it now and then: a
    /// replica that has nothing to do does not ask by itself.
    pub fn reclaim(&self) {
        let groups = self.reports.0.reports.read();
        let groups = groups.unwrap_or_else(PoisonError::into_inner).clone();
        for (group, reports) in groups {
            if lock(&self.common.disk).reclaim(group).is_some() {
                reports.ask_to_reclaim();
            }
        }
    }

    /// A reader for the durable records of all groups: see [`Disk::reader`].
    #[must_use]
    pub fn reader(&self) -> Option<Arc<dyn RecordReader>> {
        lock(&self.common.disk).reader()
    }

    /// Whether the disk is full, so that all groups wait for room.
    #[must_use]
    pub fn is_full(&self) -> bool {
        lock(&self.reports.0.state).is_full
    }

    /// How often the disk has synced; none where it does not count that.
    #[must_use]
    pub fn syncs(&self) -> Option<u64> {
        lock(&self.common.disk).syncs()
    }
}

struct GroupDisk {
    group: GroupId,
    /// None once it is dropped.
    common: Option<Arc<Common>>,
    reports: Reports,
    shared: SharedReports,
    unwritten: RefCell<Unwritten>,
    /// The newest record handed over.
    last: Lsn,
}

/// Batches that are not on disk.
#[derive(Default)]
struct Unwritten {
    batches: VecDeque<(Lsn, usize)>,
    bytes: usize,
}

impl Unwritten {
    /// Forgets what is on disk up to `durable`; how many bytes that was.
    fn forget(&mut self, durable: Lsn) -> usize {
        let mut written = 0;
        while let Some((_, bytes)) = self.batches.pop_front_if(|(last, _)| *last <= durable) {
            written += bytes;
        }
        self.bytes -= written;
        written
    }
}

impl GroupDisk {
    fn common(&self) -> &Common {
        self.common.as_ref().expect("it is taken in `drop` alone")
    }

    fn note(&mut self, last: Lsn, bytes: usize) {
        self.last = last;
        let unwritten = self.unwritten.get_mut();
        unwritten.batches.push_back((last, bytes));
        unwritten.bytes += bytes;
        self.common().waiting.fetch_add(bytes, SeqCst);
    }

    /// So many bytes wait no more. Returns how many of all groups still do.
    fn settle(&self, bytes: usize) -> usize {
        let before = self.common().waiting.fetch_sub(bytes, SeqCst);
        let left = before - bytes;
        if before > WAITING_MAX && left <= WAITING_MAX {
            // The disk has nothing to tell a group without records of its own, which has read nothing meanwhile.
            self.shared.0.all(|reports| reports.wakeups().notify());
        }
        left
    }
}

impl Disk for GroupDisk {
    fn append(&mut self, append: Append) {
        debug_assert_eq!(append.group, self.group);
        if append.count() == 0 {
            return;
        }
        self.note(append.last(), append.bytes.len());
        lock(&self.common().disk).append(append);
    }

    fn write_anew(&mut self, append: Append) -> bool {
        let (last, bytes) = (append.last(), append.bytes.len());
        let is_taken = lock(&self.common().disk).write_anew(append);
        if is_taken {
            self.note(last, bytes);
        }
        is_taken
    }

    fn release(&mut self, group: GroupId, before: Lsn) {
        lock(&self.common().disk).release(group, before);
    }

    fn backlog(&self) -> usize {
        let mut unwritten = self.unwritten.borrow_mut();
        let written = unwritten.forget(self.reports.durable());
        match self.settle(written) {
            all if all > WAITING_MAX => all,
            _ => unwritten.bytes,
        }
    }

    fn keeps(&self) -> bool {
        self.common().keeps
    }

    fn reader(&self) -> Option<Arc<dyn RecordReader>> {
        lock(&self.common().disk).reader()
    }

    fn free(&self) -> Option<u64> {
        lock(&self.common().disk).free()
    }

    fn buffer(&mut self) -> Vec<u8> {
        lock(&self.common().disk).buffer()
    }

    fn reclaim(&self, group: GroupId) -> Option<Lsn> {
        lock(&self.common().disk).reclaim(group)
    }

    fn syncs(&self) -> Option<u64> {
        lock(&self.common().disk).syncs()
    }

    fn is_shared(&self) -> bool {
        let groups = self.shared.0.reports.read();
        groups.unwrap_or_else(PoisonError::into_inner).len() > 1
    }

    fn length(&self) -> Option<u64> {
        lock(&self.common().disk).length()
    }

    fn forbid_downgrade(&mut self) {
        lock(&self.common().disk).forbid_downgrade();
    }
}

impl Drop for GroupDisk {
    fn drop(&mut self) {
        let is_shared = self.common.as_ref().map(Arc::strong_count) > Some(1);
        if is_shared {
            self.reports.wait_until_written(self.last);
        }
        let left = self.unwritten.get_mut().bytes;
        self.settle(left);
        if self.last > Lsn::ZERO {
            lock(&self.common().lasts).insert(self.group, self.last);
        }
        if is_shared && self.last > Lsn::ZERO {
            let mut unwritten = lock(&self.shared.0.unwritten);
            match self.reports.durable() < self.last {
                true => unwritten.insert(self.group, self.last),
                false => unwritten.remove(&self.group),
            };
        }
        // The last handle closes the disk, whose last reports are still for this group.
        self.common.take();
        self.shared.leave(self.group);
    }
}

#[cfg(test)]
mod tests;
