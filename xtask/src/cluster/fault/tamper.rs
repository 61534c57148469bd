//! Damage to the log of a stopped node: flipped bits, a block in the wrong place, an empty disk.

use super::injector::FaultInjector;
use crate::compat;
use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use consensus_core::{
    fault::{Fault, Part},
    storage::wal::{RecordPlace, places},
};
use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::Path,
};

/// The unit in which a disk writes.
const BLOCK_BYTES: u64 = 512;

/// Damages the log in `dir` of a node that is down. Returns a description of the damage.
///
/// # Errors
/// When the log has no record that could be damaged in this way.
pub(super) fn tamper(
    fault: &Fault,
    injector: &FaultInjector,
    dir: &Path,
) -> anyhow::Result<String> {
    match fault {
        Fault::Rot(_, part) => flip_bit(*part, injector, dir),
        Fault::Misdirect(_) => misdirect_write(dir),
        Fault::Wipe(_) => {
            fs::remove_dir_all(dir).with_context(|| format!("removing {}", dir.display()))?;
            fs::create_dir(dir).with_context(|| format!("making {}", dir.display()))?;
            Ok("its disk was emptied".to_owned())
        }
        other => Err(anyhow!("{} damages no log", other.kind())),
    }
}

/// The sealed records. In other records a flipped bit looks like a torn write, so the log does not
/// promise to detect it.
fn sealed_records(dir: &Path) -> anyhow::Result<Vec<RecordPlace>> {
    let locations = places(dir).context("looking for records to damage")?;
    let sealed_locations: Vec<_> =
        locations.into_iter().filter(|location| location.sealed).collect();
    match sealed_locations[..] {
        [] => Err(anyhow!("the log in {} holds no sealed record", dir.display())),
        _ => Ok(sealed_locations),
    }
}

fn flip_bit(part: Part, injector: &FaultInjector, dir: &Path) -> anyhow::Result<String> {
    let records = sealed_records(dir)?;
    let location = match part {
        Part::Head => records.first(),
        Part::Middle => records.get(records.len() / 2),
        Part::Tail => records.last(),
        Part::HardState => newest_hard_state(injector, &records)?,
    };
    let location = location.ok_or_else(|| anyhow!("no sealed record of {part:?} in the log"))?;
    let file = open_read_write(&location.file)?;
    let offset = location.offset + location.bytes / 2;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 0x10;
    file.write_all_at(&byte, offset)?;
    file.sync_all()?;
    Ok(format!(
        "byte {offset} of {} was flipped, in record {} of {} sealed ones",
        file_name(&location.file),
        location.lsn,
        records.len()
    ))
}

/// A misdirected write: the block of one record overwrites that of a later one.
fn misdirect_write(dir: &Path) -> anyhow::Result<String> {
    let block_offset = |location: &RecordPlace| location.offset / BLOCK_BYTES * BLOCK_BYTES;
    let records = sealed_records(dir)?;
    let mut pairs = records.windows(2).skip(records.len() / 2);
    let (source_record, target_record) = pairs
        .find_map(|pair| match pair {
            [earlier, later]
                if earlier.file == later.file && block_offset(earlier) != block_offset(later) =>
            {
                Some((earlier, later))
            }
            _ => None,
        })
        .ok_or_else(|| anyhow!("no two records in blocks of their own"))?;
    let file = open_read_write(&source_record.file)?;
    let mut bytes = [0; BLOCK_BYTES as usize];
    file.read_exact_at(&mut bytes, block_offset(source_record))?;
    file.write_all_at(&bytes, block_offset(target_record))?;
    file.sync_all()?;
    Ok(format!(
        "the block at byte {} of {} was written over the one at byte {}",
        block_offset(source_record),
        file_name(&source_record.file),
        block_offset(target_record)
    ))
}

fn open_read_write(file: &Path) -> anyhow::Result<File> {
    let open_result = File::options().read(true).write(true).open(file);
    open_result.with_context(|| format!("opening {}", file.display()))
}

fn file_name(file: &Path) -> String {
    file.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn newest_hard_state<'a>(
    injector: &FaultInjector,
    records: &'a [RecordPlace],
) -> anyhow::Result<Option<&'a RecordPlace>> {
    for location in records.iter().rev() {
        let mut bytes = vec![0; usize::try_from(location.bytes)?];
        open_read_write(&location.file)?.read_exact_at(&mut bytes, location.offset)?;
        let text = injector.catalogue.format_record(&injector.algorithm, Bytes::from(bytes))?;
        if compat::is_hard_state(&text) {
            return Ok(Some(location));
        }
    }
    Ok(None)
}
