//! File format of a backup of many groups. Numbers are little-endian.
//!
//! ```text
//! header     magic 8 │ version 4
//! snapshots  one for each group, each in the format of a single-group backup
//! table      group 4 │ offset of the end of its snapshot 8      … one row for each group
//! trailer    rows 4 │ check 8
//! ```
//!
//! The check is a prefix of the SHA-256 of the header, the table and the row count. The snapshots
//! have checksums of their own. The table is written last, so a truncated file is never valid.

use super::super::{SnapshotError, io_error};
use consensus_core::GroupId;
use ring::digest::{Context, SHA256};
use std::{fs::File, ops::Range, os::unix::fs::FileExt as _, path::Path};

pub(super) const MAGIC: [u8; 8] = *b"CGROUPBK";
const VERSION: u32 = 1;
const HEADER_BYTES: u64 = 12;
const ROW_BYTES: u64 = 12;
const TRAILER_BYTES: u64 = 12;

/// Each group and the bytes of its snapshot, in ascending order of both.
pub(super) type Table = Vec<(GroupId, Range<u64>)>;

pub(super) fn encode_header() -> Vec<u8> {
    [&MAGIC[..], &VERSION.to_le_bytes()].concat()
}

fn checksum(header: &[u8], rows_and_count: &[u8]) -> [u8; 8] {
    let mut digest = Context::new(&SHA256);
    digest.update(header);
    digest.update(rows_and_count);
    prefix_array(digest.finish().as_ref())
}

fn prefix_array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    std::array::from_fn(|index| bytes[index])
}

/// Encodes the table and the trailer.
pub(super) fn encode_table_and_trailer(table: &Table) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (group, section) in table {
        bytes.extend(group.0.to_le_bytes());
        bytes.extend(section.end.to_le_bytes());
    }
    let row_count = u32::try_from(table.len()).expect("the group IDs are distinct");
    bytes.extend(row_count.to_le_bytes());
    bytes.extend(checksum(&encode_header(), &bytes));
    bytes
}

/// Reads and verifies the table. It has at least one row.
pub(super) fn read_table(handle: &File, file: &Path) -> Result<Table, SnapshotError> {
    let damage_error = |offset, description| SnapshotError::Damaged {
        file: file.to_owned(),
        offset,
        what: description,
    };
    let read_section = |section: Range<u64>| {
        let mut bytes = vec![0; (section.end - section.start) as usize];
        let read_result = handle.read_exact_at(&mut bytes, section.start);
        read_result.map(|()| bytes).map_err(io_error("read", file))
    };
    let file_len = handle.metadata().map_err(io_error("read", file))?.len();
    if file_len < HEADER_BYTES + TRAILER_BYTES {
        return Err(damage_error(file_len, "it ends early"));
    }
    let (header, trailer_offset) = (read_section(0..HEADER_BYTES)?, file_len - TRAILER_BYTES);
    if header[..8] != MAGIC {
        return Err(damage_error(0, "it does not begin like a backup of groups"));
    }
    let trailer = read_section(trailer_offset..file_len)?;
    let table_error = || damage_error(trailer_offset, "its list of groups is missing or corrupt");
    let table_bytes = u64::from(u32::from_le_bytes(prefix_array(&trailer))) * ROW_BYTES;
    // Check before allocating, because in a truncated file the count is arbitrary data. The last
    // row ends where the table begins.
    let table_offset = trailer_offset.checked_sub(table_bytes);
    let table_offset =
        table_offset.filter(|position| (HEADER_BYTES..trailer_offset).contains(position));
    let table_offset = table_offset.ok_or_else(table_error)?;
    if read_section(trailer_offset - 8..trailer_offset)? != table_offset.to_le_bytes() {
        return Err(table_error());
    }
    let rows_and_count = read_section(table_offset..trailer_offset + 4)?;
    if checksum(&header, &rows_and_count) != trailer[4..] {
        return Err(table_error());
    }
    // Checked after the checksum, so that corruption is not reported as a newer format.
    let version = u32::from_le_bytes(prefix_array(&header[8..]));
    if version > VERSION {
        let (file, supported_version) = (file.to_owned(), VERSION);
        return Err(SnapshotError::Version { file, found: version, known: supported_version });
    }
    let mut table = Table::new();
    for row in rows_and_count.as_chunks::<{ ROW_BYTES as usize }>().0 {
        let group = GroupId(u32::from_le_bytes(prefix_array(row)));
        let previous_row = table.last();
        let start = previous_row.map_or(HEADER_BYTES, |(_, section)| section.end);
        let end = u64::from_le_bytes(prefix_array(&row[4..]));
        if end <= start || previous_row.is_some_and(|(previous_group, _)| *previous_group >= group)
        {
            return Err(table_error());
        }
        table.push((group, start..end));
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every later release must be able to read this layout.
    #[test]
    fn version_1_is_written() {
        let table = vec![(GroupId(0), 12..15), (GroupId(7), 15..20)];
        assert_eq!(encode_header(), b"CGROUPBK\x01\0\0\0");
        let expected = b"\0\0\0\0\x0f\0\0\0\0\0\0\0\x07\0\0\0\x14\0\0\0\0\0\0\0\x02\0\0\0\
            \x3f\xee\x0e\x07\x34\x2e\x6c\xca";
        assert_eq!(encode_table_and_trailer(&table), expected);
    }
}
