//! Reclaims space in the log that a host's groups share.
//!
//! The oldest segment is deleted once no group needs its records. A running replica is asked to
//! rewrite the records that it still needs, or to take a snapshot. A group that has failed or was
//! not restarted cannot do that, so the host copies its records unchanged to the end of the log.

use super::{
    groups::{CopyGuard, GroupEntry, GroupTable},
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
    pub(super) groups: Arc<GroupTable>,
    /// `None` on an in-memory host.
    pub(super) log: Option<WalInfo>,
}

/// The location and segment size of the log.
#[derive(Clone)]
pub(super) struct WalInfo {
    directory: DataDirectory,
    /// The maximum size of a segment file.
    segment_bytes: u64,
}

impl WalInfo {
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
    fn free_bytes(&self) -> Option<u64> {
        let DataDirectory { files, dir } = &self.directory;
        files.free(dir).ok().flatten()
    }
}

impl Reclaimer {
    pub(super) async fn run(self) {
        let mut pinning_since = SortedMap::new();
        let mut copy_done_rx: Option<oneshot::Receiver<()>> = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(blocking_groups) = self.request_release() else {
                return;
            };
            // A group that no longer pins the log starts its delay afresh the next time.
            pinning_since.retain(|group, _| blocking_groups.contains_key(group));
            let mut due_groups = Vec::new();
            for (group, record_bytes) in blocking_groups {
                let pinned_at = pinning_since.entry(group).or_insert_with(Instant::now);
                if pinned_at.elapsed() >= COPY_DELAY {
                    due_groups.push((group, record_bytes));
                }
            }
            // Reading a long log is slow, so keep asking the running replicas meanwhile.
            if copy_done_rx
                .as_mut()
                .is_none_or(|done_rx| done_rx.try_recv() != Err(TryRecvError::Empty))
            {
                copy_done_rx = self.start_copying(due_groups);
            }
        }
    }

    /// Asks the running replicas to release old records. Returns the stopped groups whose records
    /// should be copied, each with a lower bound on their size, or `None` after shutdown.
    fn request_release(&self) -> Option<SortedMap<GroupId, usize>> {
        self.disk.with(|disk| {
            disk.reclaim();
            let Some(wal_info) = &self.log else {
                return SortedMap::new();
            };
            let mut blocking_groups = self.groups.copyable_groups();
            // Records that a full disk has not written yet cannot be read back.
            blocking_groups.retain(|(group, _)| disk.is_held_by(*group) && disk.is_written(*group));
            if !blocking_groups.is_empty() {
                let (log_bytes, free_bytes) = (disk.length(), wal_info.free_bytes());
                blocking_groups
                    .retain(|(_, record_bytes)| is_copy_due(*record_bytes, log_bytes, free_bytes));
            }
            blocking_groups.into_iter().collect()
        })
    }

    /// Starts a thread that copies the records of some or all of `due_groups`.
    fn start_copying(
        &self,
        mut due_groups: Vec<(GroupId, usize)>,
    ) -> Option<oneshot::Receiver<()>> {
        if due_groups.is_empty() {
            return None;
        }
        let wal_info = self.log.clone()?;
        let free_bytes = wal_info.free_bytes();
        due_groups.retain(|(group, record_bytes)| {
            let has_room = has_space_for_copy(*record_bytes, free_bytes, wal_info.segment_bytes);
            if !has_room {
                self.log_wal_pin_once(*group, REASON_NO_SPACE);
            }
            has_room
        });
        let (chosen_groups, bytes_max) = choose_groups_to_copy(due_groups);
        // Skip groups that have been started meanwhile, and all groups during shutdown.
        let copy_guards =
            chosen_groups.into_iter().filter_map(|group| CopyGuard::begin(&self.groups, group));
        let mut copy_guards: Vec<_> = copy_guards.collect();
        // Check again: a replica may have run and written records before the reservation.
        let is_written = |group| self.disk.with(|disk| disk.is_written(group));
        copy_guards.retain(|copy_guard| is_written(copy_guard.group()) == Some(true));
        if copy_guards.is_empty() {
            return None;
        }
        let reclaimer = self.clone();
        // A dedicated thread, because hung applications may occupy tokio's whole blocking pool.
        let (done_tx, done_rx) = oneshot::channel();
        let copy_job = move || {
            reclaimer.copy_all(&wal_info, copy_guards, bytes_max);
            drop((reclaimer, done_tx));
        };
        match platform::simulated() {
            Some(_) => drop(platform::spawn_blocking(copy_job)),
            None => drop(thread::Builder::new().name("reclaim".into()).spawn(copy_job).ok()?),
        }
        Some(done_rx)
    }

    /// Reads the log once, at most `bytes_max` bytes per group, and copies each group. Blocks on the
    /// disk.
    fn copy_all(&self, wal_info: &WalInfo, copy_guards: Vec<CopyGuard>, bytes_max: usize) {
        let to_unread_group = |copy_guard: &CopyGuard| {
            let last_lsn_if_unread =
                |entry: &mut GroupEntry| entry.records.is_none().then_some(entry.last_lsn);
            Some((copy_guard.group(), copy_guard.update_entry(last_lsn_if_unread)?))
        };
        let unread_groups: BTreeMap<_, _> =
            copy_guards.iter().filter_map(to_unread_group).collect();
        let (mut records_by_group, mut read_error) = (BTreeMap::new(), None);
        if !unread_groups.is_empty() {
            let DataDirectory { files, dir } = &wal_info.directory;
            match read_short_groups(&**files, dir, &unread_groups, bytes_max) {
                Ok(group_records) => records_by_group = group_records,
                Err(reason) => read_error = Some(reason.to_string()),
            }
        }
        for copy_guard in copy_guards {
            let group = copy_guard.group();
            let group_records = records_by_group.remove(&group).flatten();
            let copy_result = match &read_error {
                Some(reason) if unread_groups.contains_key(&group) => Err(reason.clone()),
                _ => self.copy_group(wal_info, &copy_guard, group_records, bytes_max),
            };
            // After shutdown the directory may be gone, which is not worth reporting.
            if let Err(reason) = copy_result
                && !self.groups.is_closing()
            {
                copy_guard.update_entry(|entry| entry.record_bytes_min = None);
                self.log_wal_pin_once(group, &reason);
            }
        }
    }

    /// Copies the records of one group. `records_from_disk` holds them unless they are still in memory or exceed
    /// `bytes_max` bytes. An error means that they will never be copied.
    fn copy_group(
        &self,
        wal_info: &WalInfo,
        copy_guard: &CopyGuard,
        records_from_disk: Option<Vec<Recovered>>,
        bytes_max: usize,
    ) -> Result<(), String> {
        let group = copy_guard.group();
        let read_entry =
            |entry: &mut GroupEntry| (entry.records.clone(), entry.last_lsn, entry.removed_through);
        let (cached_records, last_lsn, removed_through) = copy_guard.update_entry(read_entry);
        let is_in_memory = cached_records.is_some();
        let Some(mut records) = cached_records.or(records_from_disk) else {
            if bytes_max >= COPY_BYTES_MAX {
                return Err(REASON_TOO_LARGE.into());
            }
            // Retry in a pass for large records, which reads fewer groups and checks for free
            // space.
            copy_guard.update_entry(|entry| entry.record_bytes_min = Some(bytes_max + 1));
            return Ok(());
        };
        let removed_through = removed_through.max(self.read_removed_through(wal_info, group)?);
        // The promises of a removed replica must not come back under new LSNs.
        records.retain(|record| record.lsn > removed_through);
        let record_bytes = records.iter().map(|record| record.bytes.len()).sum();
        if record_bytes > COPY_BYTES_MAX {
            return Err(REASON_TOO_LARGE.into());
        }
        copy_guard.update_entry(|entry| entry.record_bytes_min = Some(record_bytes));
        // Before cloning the disk: shutdown either waits for this copy or has already begun.
        if !copy_guard.begin_write() {
            return Ok(());
        }
        let Some(disk) = self.disk.with(SharedDisk::clone) else {
            return Ok(());
        };
        if records.is_empty() {
            disk.release(group, last_lsn.next());
            return Ok(());
        }
        let free_bytes = wal_info.free_bytes();
        if !is_copy_due(record_bytes, disk.length(), free_bytes) {
            return Ok(());
        }
        if !has_space_for_copy(record_bytes, free_bytes, wal_info.segment_bytes) {
            self.log_wal_pin_once(group, REASON_NO_SPACE);
            return Ok(());
        }
        let Some(new_last_lsn) = disk.write_anew(group, &records, last_lsn) else {
            return Ok(());
        };
        // The copies follow the group's last record. Renumber the cached records to match, so that
        // a replica that starts from them sees the LSNs that are on disk.
        let mut lsn = last_lsn;
        for record in &mut records {
            lsn = lsn.next();
            record.lsn = lsn;
        }
        assert_eq!(lsn, new_last_lsn, "each copied record takes one LSN");
        copy_guard.update_entry(|entry| {
            entry.last_lsn = new_last_lsn;
            entry.records = is_in_memory.then_some(records);
            entry.has_logged_wal_pin = false;
        });
        Ok(())
    }

    /// The LSN of the last record of the group's removed replicas, according to its `founding`
    /// file.
    fn read_removed_through(&self, wal_info: &WalInfo, group: GroupId) -> Result<Lsn, String> {
        let bootstrap_record =
            wal_info.directory.group_directory(group).read_bootstrap_record(group, true);
        let bootstrap_record = bootstrap_record.map_err(|error| error.to_string())?;
        Ok(bootstrap_record.removed)
    }

    /// Logs once that the group keeps the WAL from being truncated.
    fn log_wal_pin_once(&self, group: GroupId, reason: &str) {
        let replace_logged_flag =
            |entry: &mut GroupEntry| mem::replace(&mut entry.has_logged_wal_pin, true);
        if !self.groups.update_entry(group, replace_logged_flag) {
            tracing::error!(
                group = group.0,
                "this group is not running here and keeps the log from being truncated, so the \
                 disk will fill and stop all groups: start the group, or remove it with \
                 `Host::remove` ({reason})"
            );
        }
    }
}

const REASON_TOO_LARGE: &str = "its records are too large to be copied";
const REASON_NO_SPACE: &str = "the disk has no room for a copy of its records";

/// Whether to copy `record_bytes` of records now, given the log's size and the free disk space.
fn is_copy_due(record_bytes: usize, log_bytes: Option<u64>, free_bytes: Option<u64>) -> bool {
    let threshold = LOG_TO_COPY_RATIO.saturating_mul(record_bytes as u64);
    log_bytes.is_none_or(|log_bytes| log_bytes >= threshold)
        || free_bytes.is_some_and(|free_bytes| free_bytes < threshold)
}

/// Whether the log can take `record_bytes` without waiting. Large records may need a new segment, and if
/// there is no space for it, all groups block behind them.
fn has_space_for_copy(record_bytes: usize, free_bytes: Option<u64>, segment_bytes: u64) -> bool {
    record_bytes <= SMALL_COPY_BYTES
        || free_bytes.is_none_or(|free_bytes| free_bytes >= segment_bytes + record_bytes as u64)
}

/// Picks the groups for the next pass, and the most bytes to read for each. Groups whose records
/// may be small go first.
fn choose_groups_to_copy(due_groups: Vec<(GroupId, usize)>) -> (Vec<GroupId>, usize) {
    let (small_groups, large_groups): (Vec<_>, Vec<_>) =
        due_groups.into_iter().partition(|(_, record_bytes)| *record_bytes <= SMALL_COPY_BYTES);
    let (mut chosen_groups, groups_max, bytes_max) = match small_groups.is_empty() {
        true => (large_groups, LARGE_GROUPS_PER_PASS, COPY_BYTES_MAX),
        false => (small_groups, SMALL_GROUPS_PER_PASS, SMALL_COPY_BYTES),
    };
    chosen_groups.truncate(groups_max);
    (chosen_groups.into_iter().map(|(group, _)| group).collect(), bytes_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_records_are_copied_if_the_log_is_long_or_space_is_low() {
        assert!(!is_copy_due(100, Some(799), Some(800)));
        assert!(is_copy_due(100, Some(800), Some(u64::MAX)));
        assert!(is_copy_due(100, Some(500), Some(799)));
        assert!(is_copy_due(0, Some(0), None));
    }

    /// Copying small records is how a full disk regains space.
    #[test]
    fn only_large_records_need_space_for_a_segment() {
        assert!(has_space_for_copy(SMALL_COPY_BYTES, Some(0), 1 << 20));
        let large_bytes = SMALL_COPY_BYTES + 1;
        let threshold = (1 << 20) + large_bytes as u64;
        assert!(
            has_space_for_copy(large_bytes, Some(threshold), 1 << 20)
                && has_space_for_copy(large_bytes, None, 1 << 20)
        );
        assert!(!has_space_for_copy(large_bytes, Some(threshold - 1), 1 << 20));
    }

    #[test]
    fn the_log_is_read_once_for_all_groups_with_short_records() {
        let groups =
            |record_bytes: usize| (1..=200).map(move |group| (GroupId(group), record_bytes));
        let mixed_groups = groups(0).chain([(GroupId(900), SMALL_COPY_BYTES + 1)]).collect();
        let (chosen_groups, bytes_max) = choose_groups_to_copy(mixed_groups);
        assert!(chosen_groups.into_iter().eq((1..=200).map(GroupId)));
        assert_eq!(bytes_max, SMALL_COPY_BYTES);
        let (chosen_groups, bytes_max) =
            choose_groups_to_copy(groups(SMALL_COPY_BYTES + 1).collect());
        assert_eq!((chosen_groups.len(), bytes_max), (LARGE_GROUPS_PER_PASS, COPY_BYTES_MAX));
    }
}
