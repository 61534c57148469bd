//! Locates records in the segments, and reads them back while the log is being written.

use super::{
    FileSystem,
    collector::copy_records,
    layout::{Flaw, Frame, GroupHeader, align_to_sector, segment_name},
};
use crate::{
    GroupId, Lsn,
    storage::{DiskFailure, RecordReader, Recovered, files::Files},
};
use std::{
    collections::{BTreeMap, VecDeque},
    format, io,
    ops::Range,
    path::{Path, PathBuf},
    string::ToString,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    vec::Vec,
};

/// The length of an extent in a log with one protocol group. It grows with the number of groups,
/// each of which has its own extents, to keep the index small.
const EXTENT_BYTES: u64 = 256 << 10;
const EXTENT_BYTES_MAX: u64 = 4 << 20;

/// Consecutive write groups in one segment.
#[derive(Clone, Debug, Default)]
pub(super) struct Location {
    pub(super) segment: u64,
    /// The segment's checksum seed.
    pub(super) seed: u32,
    pub(super) byte_range: Range<u64>,
}

/// The unit of reading: the location of a protocol group's records up to `last_lsn`.
#[derive(Clone, Debug)]
struct Extent {
    last_lsn: Lsn,
    location: Location,
}

#[derive(Debug, Default)]
struct GroupIndex {
    /// Oldest first.
    extents: VecDeque<Extent>,
    released_before: Lsn,
}

/// A sparse index of the durable records, shared by the writer and the readers.
#[derive(Clone, Debug, Default)]
pub(super) struct RecordIndex(Arc<Mutex<BTreeMap<GroupId, GroupIndex>>>);

impl RecordIndex {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, GroupIndex>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that the write group at `location` holds the records of `group` up to `last_lsn`.
    pub(super) fn append(&self, group: GroupId, last_lsn: Lsn, location: &Location) {
        let mut groups = self.lock();
        let length_max = (EXTENT_BYTES * groups.len() as u64).min(EXTENT_BYTES_MAX);
        let extents = &mut groups.entry(group).or_default().extents;
        match extents.back_mut() {
            // A write group may have several frames of one protocol group, and is never split.
            Some(extent)
                if extent.location.segment == location.segment
                    && (location.byte_range.end == extent.location.byte_range.end
                        || location.byte_range.end - extent.location.byte_range.start
                            <= length_max) =>
            {
                (extent.last_lsn, extent.location.byte_range.end) =
                    (last_lsn, location.byte_range.end);
            }
            _ => extents.push_back(Extent { last_lsn, location: location.clone() }),
        }
    }

    pub(super) fn release(&self, group: GroupId, before_lsn: Lsn) {
        let mut groups = self.lock();
        let index = groups.entry(group).or_default();
        index.released_before = index.released_before.max(before_lsn);
        let is_released = |extent: &mut Extent| extent.last_lsn < before_lsn;
        while index.extents.pop_front_if(is_released).is_some() {}
    }

    fn first(&self, group: GroupId) -> Lsn {
        let released_before = self.lock().get(&group).map(|index| index.released_before);
        released_before.unwrap_or_default().max(Lsn(1))
    }

    /// The oldest extent with a record from `from_lsn` on.
    fn find(&self, group: GroupId, from_lsn: Lsn) -> Option<Extent> {
        let groups = self.lock();
        let extents = &groups.get(&group)?.extents;
        let position = extents.partition_point(|extent| extent.last_lsn < from_lsn);
        extents.get(position).cloned()
    }
}

/// Reads the records of an open log.
pub(super) struct Reader {
    pub(super) files: Arc<dyn FileSystem>,
    pub(super) dir: PathBuf,
    pub(super) index: RecordIndex,
}

impl Reader {
    fn read_bytes(&self, path: &Path, range: &Range<u64>) -> io::Result<Vec<u8>> {
        let file = Files(&*self.files).open(path)?;
        let mut bytes = std::vec![0; (range.end - range.start) as usize];
        let mut filled_len = 0;
        while filled_len < bytes.len() {
            match file.read_at(&mut bytes[filled_len..], range.start + filled_len as u64)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                bytes_read => filled_len += bytes_read,
            }
        }
        Ok(bytes)
    }

    /// Reads the records of `group` from `from_lsn` on in one extent, and verifies their checksums.
    fn read_extent(
        &self,
        group: GroupId,
        from_lsn: Lsn,
        location: &Location,
    ) -> Result<Vec<Recovered>, DiskFailure> {
        let path = self.dir.join(segment_name(location.segment));
        let read_failure = |reason| DiskFailure::Broken {
            operation: "read",
            file: path.display().to_string(),
            reason,
        };
        let bytes = self.read_bytes(&path, &location.byte_range);
        let bytes = bytes.map_err(|error| read_failure(error.to_string()))?;
        let (mut frames, mut position) = (Vec::new(), 0);
        while position < bytes.len() as u64 {
            let offset = location.byte_range.start + position;
            let header = GroupHeader::decode_at(&bytes[position as usize..], offset, location.seed);
            let write_group_len = header.and_then(|header| {
                header.decode_frames(&bytes[position as usize..], position, &mut frames)?;
                Ok(header.length)
            });
            position += align_to_sector(write_group_len.map_err(|flaw| match flaw {
                Flaw::Corrupt(description) | Flaw::InvalidContent(description) => {
                    read_failure(format!("{description}, at byte {offset}"))
                }
                Flaw::Version(version) => {
                    read_failure(format!("version {version} at byte {offset}"))
                }
            })?);
        }
        let mut records = Vec::new();
        for frame in frames {
            if let Frame::Records {
                group: frame_group,
                first: first_lsn,
                payload_offset,
                ends: end_offsets,
            } = frame
                && frame_group == group
                && first_lsn.0 + end_offsets.len() as u64 > from_lsn.0
            {
                copy_records(
                    group,
                    first_lsn,
                    &bytes[payload_offset as usize..],
                    &end_offsets,
                    &mut records,
                );
            }
        }
        records.retain(|record| record.lsn >= from_lsn);
        Ok(records)
    }
}

impl RecordReader for Reader {
    fn first(&self, group: GroupId) -> Lsn {
        self.index.first(group)
    }

    fn read(&self, group: GroupId, from_lsn: Lsn) -> Result<Vec<Recovered>, DiskFailure> {
        loop {
            let from_lsn = from_lsn.max(self.first(group));
            let Some(extent) = self.index.find(group, from_lsn) else {
                return Ok(Vec::new());
            };
            match self.read_extent(group, from_lsn, &extent.location) {
                // The extent was released during the read, and its segment may have been deleted.
                Err(_) if self.first(group) > extent.last_lsn => {}
                result => return result,
            }
        }
    }
}
