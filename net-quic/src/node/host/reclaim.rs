//! Reclaims space in the log that a host's groups share.
//!
//! The oldest segment is deleted once no group needs its records. A running replica is asked to
//! rewrite the records that it still needs, or to take a snapshot. A group that has failed or was
//! not restarted cannot do that, so the host copies its records unchanged to the end of the log.

use super::{
    groups::{CopyGuard, Entry, Groups},
    open_disk::OpenDisk,
};
use crate::node::{Durability, directory::DataDirectory};
use consensus_core::platform;
use consensus_core::{
    GroupId, Lsn,
    runtime::SharedDisk,
    sorted::SortedMap,
    storage::{Recovered, wal::read_short_groups},
};
use std::{collections::BTreeMap, mem, sync::Arc, thread, time::Duration};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::{Instant, sleep};

/// How often groups that pin old segments are asked to rewrite their records. A busy group checks
/// by itself.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The most bytes copied for one group. All other groups wait for the sync that writes the copy.
const COPY_BYTES_MAX: usize = 16 << 20;
/// For the same reason, records are copied only when the log is this many times their size.
const LOG_TO_COPY_RATIO: u64 = 8;
/// The delay before a copy, so that a mere restart of a replica does not cause one.
const COPY_DELAY: Duration = Duration::from_secs(5);

/// Up to this many bytes are copied even on a full disk, into the log's reserve, because that frees
/// space.
const SMALL_COPY_BYTES: usize = 64 << 10;
/// The most groups with small records that are read in one pass. The result is held in memory.
const SMALL_GROUPS_PER_PASS: usize = 512;
/// The same limit for groups with large records.
const LARGE_GROUPS_PER_PASS: usize = 4;

/// The state of the task that reclaims log space.
#[derive(Clone)]
pub(super) struct Reclaimer {
    pub(super) disk: OpenDisk,
    pub(super) groups: Arc<Groups>,
    /// `None` on an in-memory host.
    pub(super) log: Option<Log>,
}

/// The location and segment size of the log.
#[derive(Clone)]
pub(super) struct Log {
    directory: DataDirectory,
    /// The maximum size of a segment file.
    segment_bytes: u64,
}

impl Log {
    pub(super) fn new(directory: DataDirectory, durability: &Durability) -> Self {
        let segment_bytes = match durability {
            Durability::Fsync { options, .. } => options.segment_bytes,
            Durability::Memory => 0,
        };
        // The WAL uses smaller segments on a small file system.
        let capacity = directory.files.capacity(&directory.dir).ok().flatten();
        Self {
            directory,
            segment_bytes: capacity
                .map_or(segment_bytes, |capacity| segment_bytes.min(capacity / 64)),
        }
    }

    /// Free bytes on the file system, if it reports them.
    fn free(&self) -> Option<u64> {
        let DataDirectory { files, dir } = &self.directory;
        files.free(dir).ok().flatten()
    }
}

impl Reclaimer {
    pub(super) async fn run(self) {
        let mut held_since = SortedMap::new();
        let mut copy_done: Option<oneshot::Receiver<()>> = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(blocking_groups) = self.request_release() else {
                return;
            };
            // A group that no longer pins the log starts its delay afresh the next time.
            held_since.retain(|group, _| blocking_groups.contains_key(group));
            let mut due = Vec::new();
            for (group, bytes) in blocking_groups {
                let since = held_since.entry(group).or_insert_with(Instant::now);
                if since.elapsed() >= COPY_DELAY {
                    due.push((group, bytes));
                }
            }
            // Reading a long log is slow, so keep asking the running replicas meanwhile.
            if copy_done
                .as_mut()
                .is_none_or(|done| done.try_recv() != Err(TryRecvError::Empty))
            {
                copy_done = self.start_copying(due);
            }
        }
    }

    /// Asks the running replicas to release old records. Returns the stopped groups whose records
    /// should be copied, each with a lower bound on their size, or `None` after shutdown.
    fn request_release(&self) -> Option<SortedMap<GroupId, usize>> {
        self.disk.with(|disk| {
            disk.reclaim();
            let Some(log) = &self.log else {
                return SortedMap::new();
            };
            let mut blocking_groups = self.groups.stopped();
            // Records that a full disk has not written yet cannot be read back.
            blocking_groups.retain(|(group, _)| disk.is_held_by(*group) && disk.is_written(*group));
            if !blocking_groups.is_empty() {
                let (length, free) = (disk.length(), log.free());
                blocking_groups.retain(|(_, bytes)| is_due(*bytes, length, free));
            }
            blocking_groups.into_iter().collect()
        })
    }

    /// Starts a thread that copies the records of some or all of the groups that are `due`.
    fn start_copying(&self, mut due: Vec<(GroupId, usize)>) -> Option<oneshot::Receiver<()>> {
        if due.is_empty() {
            return None;
        }
        let log = self.log.clone()?;
        let free = log.free();
        due.retain(|(group, bytes)| {
            let has_room = has_room(*bytes, free, log.segment_bytes);
            if !has_room {
                self.report(*group, NO_ROOM);
            }
            has_room
        });
        let (chosen, bytes_max) = choose(due);
        // Skip groups that have been started meanwhile, and all groups during shutdown.
        let copy_guard = chosen
            .into_iter()
            .filter_map(|group| CopyGuard::begin(&self.groups, group));
        let mut copy_guard: Vec<_> = copy_guard.collect();
        // Check again: a replica may have run and written records before the reservation.
        let is_written = |group| self.disk.with(|disk| disk.is_written(group));
        copy_guard.retain(|copy_guard| is_written(copy_guard.group()) == Some(true));
        if copy_guard.is_empty() {
            return None;
        }
        let task = self.clone();
        // A dedicated thread, because hung applications may occupy tokio's whole blocking pool.
        let (running, done) = oneshot::channel();
        let copy = move || {
            task.copy_all(&log, copy_guard, bytes_max);
            drop((task, running));
        };
        match platform::simulated() {
            Some(_) => drop(platform::spawn_blocking(copy)),
            None => drop(
                thread::Builder::new()
                    .name("reclaim".into())
                    .spawn(copy)
                    .ok()?,
            ),
        }
        Some(done)
    }

    /// Reads the log once, at most `bytes_max` bytes per group, and copies each group. Blocks on the
    /// disk.
    fn copy_all(&self, log: &Log, copy_guard: Vec<CopyGuard>, bytes_max: usize) {
        let unread = |copy_guard: &CopyGuard| {
            let last = |entry: &mut Entry| entry.records.is_none().then_some(entry.last);
            Some((copy_guard.group(), copy_guard.change(last)?))
        };
        let unread: BTreeMap<_, _> = copy_guard.iter().filter_map(unread).collect();
        let (mut read, mut error) = (BTreeMap::new(), None);
        if !unread.is_empty() {
            let DataDirectory { files, dir } = &log.directory;
            match read_short_groups(&**files, dir, &unread, bytes_max) {
                Ok(group_records) => read = group_records,
                Err(reason) => error = Some(reason.to_string()),
            }
        }
        for copy_guard in copy_guard {
            let group = copy_guard.group();
            let group_records = read.remove(&group).flatten();
            let copied = match &error {
                Some(reason) if unread.contains_key(&group) => Err(reason.clone()),
                _ => self.copy(log, &copy_guard, group_records, bytes_max),
            };
            // After shutdown the directory may be gone, which is not worth reporting.
            if let Err(reason) = copied
                && !self.groups.is_closing()
            {
                copy_guard.change(|entry| entry.bytes = None);
                self.report(group, &reason);
            }
        }
    }

    /// Copies the records of one group. `read` holds them unless they are still in memory or exceed
    /// `bytes_max` bytes. An error means that they will never be copied.
    fn copy(
        &self,
        log: &Log,
        copy_guard: &CopyGuard,
        read: Option<Vec<Recovered>>,
        bytes_max: usize,
    ) -> Result<(), String> {
        let group = copy_guard.group();
        let read_entry = |entry: &mut Entry| (entry.records.clone(), entry.last, entry.removed);
        let (in_memory, last, removed) = copy_guard.change(read_entry);
        let is_in_memory = in_memory.is_some();
        let Some(mut records) = in_memory.or(read) else {
            if bytes_max >= COPY_BYTES_MAX {
                return Err(TOO_LONG.into());
            }
            // Retry in a pass for large records, which reads fewer groups and checks for free
            // space.
            copy_guard.change(|entry| entry.bytes = Some(bytes_max + 1));
            return Ok(());
        };
        let removed = removed.max(self.removed(log, group)?);
        // The promises of a removed replica must not come back under new LSNs.
        records.retain(|record| record.lsn > removed);
        let bytes = records.iter().map(|record| record.bytes.len()).sum();
        if bytes > COPY_BYTES_MAX {
            return Err(TOO_LONG.into());
        }
        copy_guard.change(|entry| entry.bytes = Some(bytes));
        // Before cloning the disk: shutdown either waits for this copy or has already begun.
        if !copy_guard.writes() {
            return Ok(());
        }
        let Some(disk) = self.disk.with(SharedDisk::clone) else {
            return Ok(());
        };
        if records.is_empty() {
            disk.release(group, last.next());
            return Ok(());
        }
        let free = log.free();
        if !is_due(bytes, disk.length(), free) {
            return Ok(());
        }
        if !has_room(bytes, free, log.segment_bytes) {
            self.report(group, NO_ROOM);
            return Ok(());
        }
        let Some(newest) = disk.write_anew(group, &records, last) else {
            return Ok(());
        };
        // The copies follow the group's last record. Renumber the cached records to match, so that
        // a replica that starts from them sees the LSNs that are on disk.
        let mut lsn = last;
        for record in &mut records {
            lsn = lsn.next();
            record.lsn = lsn;
        }
        copy_guard.change(|entry| {
            entry.last = newest;
            entry.records = is_in_memory.then_some(records);
            entry.is_reported = false;
        });
        Ok(())
    }

    /// The LSN of the last record of the group's removed replicas, according to its `founding`
    /// file.
    fn removed(&self, log: &Log, group: GroupId) -> Result<Lsn, String> {
        let bootstrap_record = log.directory.group(group).founding(group, true);
        let bootstrap_record = bootstrap_record.map_err(|error| error.to_string())?;
        Ok(bootstrap_record.removed)
    }

    /// Logs once that the group keeps the WAL from being truncated.
    fn report(&self, group: GroupId, reason: &str) {
        let reported = |entry: &mut Entry| mem::replace(&mut entry.is_reported, true);
        if !self.groups.change(group, reported) {
            tracing::error!(
                group = group.0,
                "this group is not running here and keeps the log from being truncated, so the \
                 disk will fill and stop all groups: start the group, or remove it with \
                 `Host::remove` ({reason})"
            );
        }
    }
}

const TOO_LONG: &str = "its records are too large to be copied";
const NO_ROOM: &str = "the disk has no room for a copy of its records";

/// Whether to copy `bytes` of records now, given the log's `length` and the `free` disk space.
fn is_due(bytes: usize, length: Option<u64>, free: Option<u64>) -> bool {
    let threshold = LOG_TO_COPY_RATIO.saturating_mul(bytes as u64);
    length.is_none_or(|length| length >= threshold) || free.is_some_and(|free| free < threshold)
}

/// Whether the log can take `bytes` without waiting. Large records may need a new segment, and if
/// there is no space for it, all groups block behind them.
fn has_room(bytes: usize, free: Option<u64>, segment_bytes: u64) -> bool {
    bytes <= SMALL_COPY_BYTES || free.is_none_or(|free| free >= segment_bytes + bytes as u64)
}

/// Picks the groups for the next pass, and the most bytes to read for each. Groups whose records
/// may be small go first.
fn choose(due: Vec<(GroupId, usize)>) -> (Vec<GroupId>, usize) {
    let (short, long): (Vec<_>, Vec<_>) = due
        .into_iter()
        .partition(|(_, bytes)| *bytes <= SMALL_COPY_BYTES);
    let (mut chosen, count, bytes_max) = match short.is_empty() {
        true => (long, LARGE_GROUPS_PER_PASS, COPY_BYTES_MAX),
        false => (short, SMALL_GROUPS_PER_PASS, SMALL_COPY_BYTES),
    };
    chosen.truncate(count);
    (
        chosen.into_iter().map(|(group, _)| group).collect(),
        bytes_max,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_records_are_copied_in_a_long_log_or_on_a_small_disk() {
        assert!(!is_due(100, Some(799), Some(800)));
        assert!(is_due(100, Some(800), Some(u64::MAX)));
        assert!(is_due(100, Some(500), Some(799)));
        assert!(is_due(0, Some(0), None));
    }

    /// Copying small records is how a full disk regains space.
    #[test]
    fn long_records_need_room_for_a_segment_and_short_ones_none() {
        assert!(has_room(SMALL_COPY_BYTES, Some(0), 1 << 20));
        let long = SMALL_COPY_BYTES + 1;
        let threshold = (1 << 20) + long as u64;
        assert!(has_room(long, Some(threshold), 1 << 20) && has_room(long, None, 1 << 20));
        assert!(!has_room(long, Some(threshold - 1), 1 << 20));
    }

    #[test]
    fn the_log_is_read_once_for_all_groups_with_short_records() {
        let groups = |bytes: usize| (1..=200).map(move |group| (GroupId(group), bytes));
        let mixed = groups(0)
            .chain([(GroupId(900), SMALL_COPY_BYTES + 1)])
            .collect();
        let (chosen, bytes_max) = choose(mixed);
        assert!(chosen.into_iter().eq((1..=200).map(GroupId)));
        assert_eq!(bytes_max, SMALL_COPY_BYTES);
        let (chosen, bytes_max) = choose(groups(SMALL_COPY_BYTES + 1).collect());
        assert_eq!(
            (chosen.len(), bytes_max),
            (LARGE_GROUPS_PER_PASS, COPY_BYTES_MAX)
        );
    }
}
