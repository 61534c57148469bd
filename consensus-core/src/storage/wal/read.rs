//! Reads the records of selected protocol groups from a log that is being written or is corrupt.

use super::{
    Damage, FileSystem, OpenError,
    kept::Selection,
    recover::{identity, names, recover_damaged, recover_wanted},
};
use crate::{
    GroupId, Lsn,
    storage::{Recovered, files::Files},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    thread,
    time::Duration,
    vec::Vec,
};

/// The writer may create or delete a segment while the files are being read, so reads are retried.
const ATTEMPTS: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The records of one group.
struct Read {
    records: Vec<Recovered>,
    /// `false` if the records exceeded the size limit and the oldest were dropped.
    is_whole: bool,
}

/// The records of each group, or else a group whose expected last record is missing, with that LSN.
type ReadResult = Result<BTreeMap<GroupId, Read>, (GroupId, Lsn)>;

/// Reads the unreleased records of `group`, up to `last`, from a log that this process has open.
/// This lets a replica restart while other groups keep writing. All records up to `last` must be
/// durable, and the group must not write in the meantime. Scans the whole log.
///
/// # Errors
/// [`OpenError`] if the log still cannot be read after several attempts.
pub fn read_group(
    files: &dyn FileSystem,
    dir: &Path,
    group: GroupId,
    last: Lsn,
) -> Result<Vec<Recovered>, OpenError> {
    let last_lsns = BTreeMap::from([(group, last)]);
    let read = read_written(files, dir, &last_lsns, usize::MAX)?;
    Ok(records(read))
}

/// Like [`read_group`], but for several groups in one pass. `last_lsns` has the last LSN of each. A
/// group whose records exceed `bytes_max` bytes maps to `None`.
///
/// # Errors
/// The same as [`read_group`].
pub fn read_short_groups(
    files: &dyn FileSystem,
    dir: &Path,
    last_lsns: &BTreeMap<GroupId, Lsn>,
    bytes_max: usize,
) -> Result<BTreeMap<GroupId, Option<Vec<Recovered>>>, OpenError> {
    let read = read_written(files, dir, last_lsns, bytes_max)?;
    let short = |read: Read| {
        let bytes: usize = read.records.iter().map(|record| record.bytes.len()).sum();
        (read.is_whole && bytes <= bytes_max).then_some(read.records)
    };
    let read = read.into_iter();
    Ok(read.map(|(group, read)| (group, short(read))).collect())
}

/// Like [`read_group`], but the last records may still be waiting for space on a full disk.
///
/// # Errors
/// [`OpenError::Full`] while they are. Otherwise the same as [`read_group`].
pub fn read_unwritten_group(
    files: &dyn FileSystem,
    dir: &Path,
    group: GroupId,
    last: Lsn,
) -> Result<Vec<Recovered>, OpenError> {
    let last_lsns = BTreeMap::from([(group, last)]);
    match read(files, dir, &last_lsns, usize::MAX, false)? {
        Ok(read) => Ok(records(read)),
        Err(_) => Err(OpenError::Full { dir: dir.into() }),
    }
}

/// Reads the unreleased records of `group` that precede the corruption in a log that does not open.
/// This is an earlier state of the node, to be used as a last resort. Modifies nothing and takes no
/// lock.
///
/// # Errors
/// [`OpenError`] if the log does not contain all of that state either.
pub fn read_damaged_group(
    files: &dyn FileSystem,
    dir: &Path,
    group: GroupId,
) -> Result<Vec<Recovered>, OpenError> {
    let mut records = read_damaged_groups(files, dir, [group].into())?;
    Ok(records.remove(&group).unwrap_or_default())
}

/// Like [`read_damaged_group`], but for several groups in one pass.
///
/// # Errors
/// The same as [`read_damaged_group`].
pub fn read_damaged_groups(
    files: &dyn FileSystem,
    dir: &Path,
    groups: BTreeSet<GroupId>,
) -> Result<BTreeMap<GroupId, Vec<Recovered>>, OpenError> {
    let system = Files(files);
    let file_names = names(system, dir)?;
    let stored = identity(system, dir, &file_names, None)?;
    let selection = Selection::Newest(groups, usize::MAX);
    let log = recover_damaged(system, dir, &file_names, stored, selection)?;
    Ok(log.records.by_group)
}

fn records(read: BTreeMap<GroupId, Read>) -> Vec<Recovered> {
    let read = read.into_values();
    read.flat_map(|read| read.records).collect()
}

fn read_written(
    files: &dyn FileSystem,
    dir: &Path,
    last_lsns: &BTreeMap<GroupId, Lsn>,
    bytes_max: usize,
) -> Result<BTreeMap<GroupId, Read>, OpenError> {
    let missing = |lost| Damage {
        file: dir.into(),
        offset: 0,
        what: "records that were acknowledged are not there".into(),
        lost: Some(lost),
    };
    read(files, dir, last_lsns, bytes_max, true)?.map_err(|lost| missing(lost).into())
}

/// Reads the log, retrying on errors. With `must_be_complete`, also retries when a last record is
/// missing.
fn read(
    files: &dyn FileSystem,
    dir: &Path,
    last_lsns: &BTreeMap<GroupId, Lsn>,
    bytes_max: usize,
    must_be_complete: bool,
) -> Result<ReadResult, OpenError> {
    let system = Files(files);
    let attempt = || -> Result<ReadResult, OpenError> {
        let file_names = names(system, dir)?;
        // Read the identity file before listing the directory again, so that the listing includes
        // the segment that it names.
        let stored = identity(system, dir, &file_names, None)?;
        let file_names = names(system, dir)?;
        let selection = Selection::Newest(last_lsns.keys().copied().collect(), bytes_max);
        let mut log = recover_wanted(system, dir, &file_names, stored, selection, &mut |_| {})?;
        let mut read = BTreeMap::new();
        for (group, last) in last_lsns {
            if log.ledger.last(*group) < *last {
                return Ok(Err((*group, *last)));
            }
            let released = log.ledger.released(*group).max(Lsn(1));
            let group_records = Read {
                records: log.records.by_group.remove(group).unwrap_or_default(),
                is_whole: log.records.dropped(*group) < released,
            };
            read.insert(*group, group_records);
        }
        Ok(Ok(read))
    };
    let mut read = attempt();
    for _ in 1..ATTEMPTS {
        if matches!(&read, Ok(found) if found.is_ok() || !must_be_complete) {
            break;
        }
        thread::sleep(RETRY_DELAY);
        read = attempt();
    }
    read
}
