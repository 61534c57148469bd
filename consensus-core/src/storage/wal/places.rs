//! Locates each record on disk, for tools that corrupt a log on purpose.

use super::{
    error::OpenError,
    layout::{Frame, segment_name},
    recover::{list_files, read_identity, recover},
};
use crate::file_system::{FileSystem, RealFileSystem};
use crate::{GroupId, Lsn, storage::files::Files};
use std::{
    path::{Path, PathBuf},
    vec::Vec,
};

/// The location of one record on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct RecordPlace {
    /// The protocol group that the record belongs to.
    pub group: GroupId,
    /// The record's LSN.
    pub lsn: Lsn,
    /// The segment file.
    pub file: PathBuf,
    /// The byte offset of the record's payload in the file.
    pub offset: u64,
    /// The length of the payload.
    pub bytes: u64,
    /// Whether later data on disk proves that the record was synced. If an unsealed record is
    /// corrupted, recovery takes it for a torn write.
    pub sealed: bool,
}

/// Locates every record of the log in `dir`, in write order. Modifies nothing and takes no lock, so
/// the newest records may be missing if the log is being written.
///
/// # Errors
/// The [`OpenError`] with which opening the log would fail.
#[doc(hidden)]
pub fn places(dir: &Path) -> Result<Vec<RecordPlace>, OpenError> {
    places_on(&RealFileSystem, dir)
}

/// Like [`places`], on any file system.
///
/// # Errors
/// The same as [`places`].
#[doc(hidden)]
pub fn places_on(files: &dyn FileSystem, dir: &Path) -> Result<Vec<RecordPlace>, OpenError> {
    let files = Files(files);
    let file_names = list_files(files, dir)?;
    let stored_identity = read_identity(files, dir, &file_names, None)?;
    let mut locations = Vec::new();
    // The number of records before the newest write group. These are sealed.
    let mut sealed_count = 0;
    recover(files, dir, &file_names, stored_identity, &mut |segment| {
        let file = dir.join(segment_name(segment.header.number));
        // A segment is created only after everything before it has been synced.
        sealed_count = locations.len();
        for write_group in &segment.scan.groups {
            sealed_count = locations.len();
            let frames = write_group.frames.iter();
            locations.extend(frames.flat_map(|frame| frame_locations(&file, frame)));
        }
    })?;
    for location in locations.iter_mut().take(sealed_count) {
        location.sealed = true;
    }
    Ok(locations)
}

fn frame_locations(file: &Path, frame: &Frame) -> Vec<RecordPlace> {
    let Frame::Records { group, first: first_lsn, payload_offset, ends: end_offsets } = frame
    else {
        return Vec::new();
    };
    let mut start = 0;
    let lsns_and_ends = (first_lsn.0..).zip(end_offsets);
    lsns_and_ends
        .map(|(lsn, end)| {
            let location = RecordPlace {
                group: *group,
                lsn: Lsn(lsn),
                file: file.into(),
                offset: payload_offset + u64::from(start),
                bytes: u64::from(end - start),
                sealed: false,
            };
            start = *end;
            location
        })
        .collect()
}
