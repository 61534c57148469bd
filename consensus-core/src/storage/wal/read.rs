//! Reads the records of selected protocol groups from a log that is being written or is corrupt.

use super::{
    Damage, FileSystem, OpenError,
    kept::Wanted,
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
type Found = Result<BTreeMap<GroupId, Read>, (GroupId, Lsn)>;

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
    let lasts = BTreeMap::from([(group, last)]);
    let read = read_written(files, dir, &lasts, usize::MAX)?;
    Ok(records(read))
}

/// Like [`read_group`], but for several groups in one pass. `lasts` has the last LSN of each. A
/// group whose records exceed `most` bytes maps to `None`.
///
/// # Errors
/// The same as [`read_group`].
pub fn read_short_groups(
    files: &dyn FileSystem,
    dir: &Path,
    lasts: &BTreeMap<GroupId, Lsn>,
    most: usize,
) -> Result<BTreeMap<GroupId, Option<Vec<Recovered>>>, OpenError> {
    let read = read_written(files, dir, lasts, most)?;
    let short = |read: Read| {
        let bytes: usize = read.records.iter().map(|record| record.bytes.len()).sum();
        (read.is_whole && bytes <= most).then_some(read.records)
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
    let lasts = BTreeMap::from([(group, last)]);
    match read(files, dir, &lasts, usize::MAX, false)? {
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
    let found = names(system, dir)?;
    let stored = identity(system, dir, &found, None)?;
    let wanted = Wanted::Newest(groups, usize::MAX);
    let log = recover_damaged(system, dir, &found, stored, wanted)?;
    Ok(log.records.by_group)
}

fn records(read: BTreeMap<GroupId, Read>) -> Vec<Recovered> {
    let read = read.into_values();
    read.flat_map(|read| read.records).collect()
}

fn read_written(
    files: &dyn FileSystem,
    dir: &Path,
    lasts: &BTreeMap<GroupId, Lsn>,
    most: usize,
) -> Result<BTreeMap<GroupId, Read>, OpenError> {
    let missing = |lost| Damage {
        file: dir.into(),
        offset: 0,
        what: "records that were acknowledged are not there".into(),
        lost: Some(lost),
    };
    read(files, dir, lasts, most, true)?.map_err(|lost| missing(lost).into())
}

/// Reads the log, retrying on errors. If the last records `must` exist, also retries when one is
/// missing.
fn read(
    files: &dyn FileSystem,
    dir: &Path,
    lasts: &BTreeMap<GroupId, Lsn>,
    most: usize,
    must: bool,
) -> Result<Found, OpenError> {
    let system = Files(files);
    let attempt = || -> Result<Found, OpenError> {
        let found = names(system, dir)?;
        // Read the identity file before listing the directory again, so that the listing includes
        // the segment that it names.
        let stored = identity(system, dir, &found, None)?;
        let found = names(system, dir)?;
        let wanted = Wanted::Newest(lasts.keys().copied().collect(), most);
        let mut log = recover_wanted(system, dir, &found, stored, wanted, &mut |_| {})?;
        let mut read = BTreeMap::new();
        for (group, last) in lasts {
            if log.ledger.last(*group) < *last {
                return Ok(Err((*group, *last)));
            }
            let released = log.ledger.released(*group).max(Lsn(1));
            let found = Read {
                records: log.records.by_group.remove(group).unwrap_or_default(),
                is_whole: log.records.dropped(*group) < released,
            };
            read.insert(*group, found);
        }
        Ok(Ok(read))
    };
    let mut read = attempt();
    for _ in 1..ATTEMPTS {
        if matches!(&read, Ok(found) if found.is_ok() || !must) {
            break;
        }
        thread::sleep(RETRY_DELAY);
        read = attempt();
    }
    read
}
