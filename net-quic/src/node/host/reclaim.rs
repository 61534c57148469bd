//! Keeps the log short that the groups of a host share.
//!
//! The oldest part of the log goes when no group needs its records. A replica that runs is asked to write anew what it
//! needs of them, or to take a snapshot. A group whose application has failed, or that was not started again, has none: the
//! host copies its records as they are to the end of the log.

use super::{
    groups::{Entry, Groups, Renewing},
    open_disk::OpenDisk,
};
use crate::node::{Durability, folder::Folder};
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

/// How often groups that keep the log too long are asked to write anew what they need. A busy one asks by itself.
const EVERY: Duration = Duration::from_secs(1);

/// Longer records stay where they are: all other groups wait while one sync writes them.
const LONGEST: usize = 16 << 20;
/// For the same reason the log may first have so many times their length.
const TIMES: u64 = 8;
/// A replica that is only being started again is no reason for a copy.
const AFTER: Duration = Duration::from_secs(5);

/// Records of so many bytes are copied on a full disk too, where the log has a reserve: that makes room.
const SHORT: usize = 64 << 10;
/// Of so many groups they are read at once. All that is read passes through memory.
const SHORT_AT_ONCE: usize = 512;
/// The same for longer records.
const LONG_AT_ONCE: usize = 4;

/// What the task that keeps the log short needs of a host.
#[derive(Clone)]
pub(super) struct Reclaiming {
    pub(super) disk: OpenDisk,
    pub(super) groups: Arc<Groups>,
    /// None when nothing is kept.
    pub(super) log: Option<Log>,
}

/// Where the log is.
#[derive(Clone)]
pub(super) struct Log {
    folder: Folder,
    /// Of each of its files, at most.
    segment_bytes: u64,
}

impl Log {
    pub(super) fn new(folder: Folder, durability: &Durability) -> Self {
        let wanted = match durability {
            Durability::Fsync { options, .. } => options.segment_bytes,
            Durability::Memory => 0,
        };
        // On a small file system they are shorter.
        let capacity = folder.files.capacity(&folder.dir).ok().flatten();
        Self {
            folder,
            segment_bytes: capacity.map_or(wanted, |capacity| wanted.min(capacity / 64)),
        }
    }

    /// Bytes that its disk can still take, if it reports them.
    fn free(&self) -> Option<u64> {
        let Folder { files, dir } = &self.folder;
        files.free(dir).ok().flatten()
    }
}

impl Reclaiming {
    pub(super) async fn run(self) {
        let mut held_since = SortedMap::new();
        let mut copying: Option<oneshot::Receiver<()>> = None;
        loop {
            sleep(EVERY).await;
            let Some(held) = self.ask() else { return };
            held_since.retain(|group, _| held.contains_key(group));
            let mut due = Vec::new();
            for (group, bytes) in held {
                let since = held_since.entry(group).or_insert_with(Instant::now);
                if since.elapsed() >= AFTER {
                    due.push((group, bytes));
                }
            }
            // Replicas are asked meanwhile: to read a long log takes long.
            if copying
                .as_mut()
                .is_none_or(|done| done.try_recv() != Err(TryRecvError::Empty))
            {
                copying = self.renew(due);
            }
        }
    }

    /// Asks the replicas. Returns the groups without one whose records are to be copied, with the bytes that these have at
    /// least; none when the host has ended.
    fn ask(&self) -> Option<SortedMap<GroupId, usize>> {
        self.disk.with(|disk| {
            disk.reclaim();
            let Some(log) = &self.log else {
                return SortedMap::new();
            };
            let mut held = self.groups.stopped();
            // What a full disk has not written yet cannot be read.
            held.retain(|(group, _)| disk.is_held_by(*group) && disk.is_written(*group));
            if !held.is_empty() {
                let (length, free) = (disk.length(), log.free());
                held.retain(|(_, bytes)| is_due(*bytes, length, free));
            }
            held.into_iter().collect()
        })
    }

    /// Copies what is `due`, or a part of it, on a thread.
    fn renew(&self, mut due: Vec<(GroupId, usize)>) -> Option<oneshot::Receiver<()>> {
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
        let (chosen, most) = choose(due);
        // Others have a replica by now, or the host shuts down.
        let renewing = chosen
            .into_iter()
            .filter_map(|group| Renewing::begin(&self.groups, group));
        let mut renewing: Vec<_> = renewing.collect();
        // Once more: until then a replica may have run.
        let is_written = |group| self.disk.with(|disk| disk.is_written(group));
        renewing.retain(|renewing| is_written(renewing.group()) == Some(true));
        if renewing.is_empty() {
            return None;
        }
        let task = self.clone();
        // Applications that hang may hold all threads that tokio has for such work.
        let (running, done) = oneshot::channel();
        let copy = move || {
            task.copy_all(&log, renewing, most);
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

    /// Waits for the disk. Reads the log once, and of each group no more than `most` bytes.
    fn copy_all(&self, log: &Log, renewing: Vec<Renewing>, most: usize) {
        let unread = |renewing: &Renewing| {
            let last = |entry: &mut Entry| entry.records.is_none().then_some(entry.last);
            Some((renewing.group(), renewing.change(last)?))
        };
        let unread: BTreeMap<_, _> = renewing.iter().filter_map(unread).collect();
        let (mut read, mut error) = (BTreeMap::new(), None);
        if !unread.is_empty() {
            let Folder { files, dir } = &log.folder;
            match read_short_groups(&**files, dir, &unread, most) {
                Ok(found) => read = found,
                Err(why) => error = Some(why.to_string()),
            }
        }
        for renewing in renewing {
            let group = renewing.group();
            let found = read.remove(&group).flatten();
            let copied = match &error {
                Some(why) if unread.contains_key(&group) => Err(why.clone()),
                _ => self.copy(log, &renewing, found, most),
            };
            // After a shutdown the folder may be gone.
            if let Err(why) = copied
                && !self.groups.is_closing()
            {
                renewing.change(|entry| entry.bytes = None);
                self.report(group, &why);
            }
        }
    }

    /// Copies the records of one group. `read` are those that are not in memory; none when there are more than `most` bytes.
    /// Returns why they will never be copied.
    fn copy(
        &self,
        log: &Log,
        renewing: &Renewing,
        read: Option<Vec<Recovered>>,
        most: usize,
    ) -> Result<(), String> {
        let group = renewing.group();
        let look = |entry: &mut Entry| (entry.records.clone(), entry.last, entry.removed);
        let (in_memory, last, removed) = renewing.change(look);
        let is_in_memory = in_memory.is_some();
        let Some(mut records) = in_memory.or(read) else {
            if most >= LONGEST {
                return Err(TOO_LONG.into());
            }
            // They are read with few others, and only if there is room for them.
            renewing.change(|entry| entry.bytes = Some(most + 1));
            return Ok(());
        };
        let removed = removed.max(self.removed(log, group)?);
        // What a replica that was removed had promised must not come back under new numbers.
        records.retain(|record| record.lsn > removed);
        let bytes = records.iter().map(|record| record.bytes.len()).sum();
        if bytes > LONGEST {
            return Err(TOO_LONG.into());
        }
        renewing.change(|entry| entry.bytes = Some(bytes));
        // Before the disk is taken: a host that shuts down waits for this one, or has ended already.
        if !renewing.writes() {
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
        let mut lsn = last;
        for record in &mut records {
            lsn = lsn.next();
            record.lsn = lsn;
        }
        renewing.change(|entry| {
            entry.last = newest;
            entry.records = is_in_memory.then_some(records);
            entry.is_reported = false;
        });
        Ok(())
    }

    /// The newest record that a replica had written that was removed. Or why that is not known.
    fn removed(&self, log: &Log, group: GroupId) -> Result<Lsn, String> {
        let founding = log.folder.group(group).founding(group, true);
        let founding = founding.map_err(|why| why.to_string())?;
        Ok(founding.removed)
    }

    /// Names the group in the log of the node, once.
    fn report(&self, group: GroupId, why: &str) {
        let reported = |entry: &mut Entry| mem::replace(&mut entry.is_reported, true);
        if !self.groups.change(group, reported) {
            tracing::error!(
                group = group.0,
                "this group has no replica here, and the log grows because of it until the disk is full and all groups stop: \
                 start the group, or give it up with `Host::remove` ({why})"
            );
        }
    }
}

const TOO_LONG: &str = "its records are too long to be copied";
const NO_ROOM: &str = "the disk has no room for a copy of its records";

/// Whether records of so many bytes are copied now, in a log of `length` bytes on a disk with `free` ones.
fn is_due(bytes: usize, length: Option<u64>, free: Option<u64>) -> bool {
    let enough = TIMES.saturating_mul(bytes as u64);
    length.is_none_or(|length| length >= enough) || free.is_some_and(|free| free < enough)
}

/// Whether the log takes so many bytes at once. Long records may need another segment, and where there is no room for that,
/// all groups wait behind them.
fn has_room(bytes: usize, free: Option<u64>, segment_bytes: u64) -> bool {
    bytes <= SHORT || free.is_none_or(|free| free >= segment_bytes + bytes as u64)
}

/// The groups whose records are read next, and how many bytes of each at most: first all that may be short.
fn choose(due: Vec<(GroupId, usize)>) -> (Vec<GroupId>, usize) {
    let (short, long): (Vec<_>, Vec<_>) = due.into_iter().partition(|(_, bytes)| *bytes <= SHORT);
    let (mut chosen, count, most) = match short.is_empty() {
        true => (long, LONG_AT_ONCE, LONGEST),
        false => (short, SHORT_AT_ONCE, SHORT),
    };
    chosen.truncate(count);
    (chosen.into_iter().map(|(group, _)| group).collect(), most)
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

    /// To copy short ones is what gives a full disk room again.
    #[test]
    fn long_records_need_room_for_a_segment_and_short_ones_none() {
        assert!(has_room(SHORT, Some(0), 1 << 20));
        let long = SHORT + 1;
        let enough = (1 << 20) + long as u64;
        assert!(has_room(long, Some(enough), 1 << 20) && has_room(long, None, 1 << 20));
        assert!(!has_room(long, Some(enough - 1), 1 << 20));
    }

    #[test]
    fn the_log_is_read_once_for_all_groups_with_short_records() {
        let groups = |bytes: usize| (1..=200).map(move |group| (GroupId(group), bytes));
        let mixed = groups(0).chain([(GroupId(900), SHORT + 1)]).collect();
        let (chosen, most) = choose(mixed);
        assert!(chosen.into_iter().eq((1..=200).map(GroupId)));
        assert_eq!(most, SHORT);
        let (chosen, most) = choose(groups(SHORT + 1).collect());
        assert_eq!((chosen.len(), most), (LONG_AT_ONCE, LONGEST));
    }
}
