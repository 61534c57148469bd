//! The log's folder, for the writer: makes segments, keeps one in reserve, and records the newest
//! segment in the file of identity.

use super::{
    file_system::{FileSystem, LogFile, is_full, write_all},
    layout::{
        Finished, IDENTITY, IDENTITY_NEW, RESERVE, SEGMENT_NEW, SegmentHeader, Stored, segment_name,
    },
};
use crate::storage::{
    DiskFailure,
    direct::{Appender, BLOCK},
    files::Files,
};
use std::{
    boxed::Box,
    io,
    ops::Range,
    path::{Path, PathBuf},
    string::{String, ToString},
    sync::Arc,
    vec::Vec,
};

/// The reserve is this much longer than a segment; cut off when it is taken, that leaves room for
/// the file of identity on a full disk.
pub(super) const SLACK: u64 = 64 << 10;

/// A start on a full disk makes do with a first segment of this length: what reclaims room fits in.
const SHORTEST: u64 = 64 << 10;

/// Why something could not be written.
#[derive(Debug)]
pub(super) enum Trouble {
    /// No room, now. What was tried can be tried again.
    Full,
    /// Nothing is trusted any more.
    Broken(DiskFailure),
}

/// For `map_err`: what an error of `operation` on `file` means.
pub(super) fn trouble(operation: &'static str, file: &Path) -> impl FnOnce(io::Error) -> Trouble {
    move |error| {
        if is_full(&error) {
            Trouble::Full
        } else {
            broken(operation, file)(error)
        }
    }
}

/// As [`trouble`], for operations after which a full disk is a failure too: after a failed sync
/// what was written is in doubt.
pub(super) fn broken(operation: &'static str, file: &Path) -> impl FnOnce(io::Error) -> Trouble {
    move |error| {
        Trouble::Broken(DiskFailure::Broken {
            operation,
            file: file.display().to_string(),
            reason: error.to_string(),
        })
    }
}

/// The segment that is being written.
pub(super) struct Segment {
    pub(super) file: Box<dyn LogFile>,
    pub(super) path: PathBuf,
    pub(super) number: u64,
    pub(super) seed: u32,
    /// Where the next group goes.
    pub(super) end: u64,
    /// The file's length, unless a large record made it longer.
    pub(super) length: u64,
    /// Zeros have been written up to here, beyond `end`.
    pub(super) zeroed: u64,
    direct: Appender,
}

impl Segment {
    /// Writes `group` at the end, and zeros after it up to `zeros_end`. Neither syncs nor moves the end.
    pub(super) fn write(&mut self, group: &Finished<'_>, zeros_end: u64) -> io::Result<()> {
        let end = self.end + group.length();
        let blocks_end = end.next_multiple_of(BLOCK).max(zeros_end / BLOCK * BLOCK);
        // The last block of a segment may be a part of one.
        if blocks_end <= self.length && self.direct.append(group.pieces(), self.end, blocks_end)? {
            return Ok(());
        }
        let mut at = self.end;
        for piece in group.pieces() {
            write_all(&*self.file, piece, at)?;
            at += piece.len() as u64;
        }
        write_zeros(&*self.file, end..zeros_end)
    }
}

/// The folder.
pub(super) struct Folder {
    pub(super) files: Arc<dyn FileSystem>,
    pub(super) dir: PathBuf,
    pub(super) stored: Stored,
    pub(super) segment_bytes: u64,
    /// Whether the reserve is there.
    pub(super) reserve: bool,
    /// Segments that nobody needs and the system did not delete.
    pub(super) undeleted: Vec<u64>,
}

/// Why a file is still there.
pub(super) struct Undeleted {
    pub(super) file: String,
    pub(super) reason: String,
}

impl Folder {
    pub(super) fn files(&self) -> Files<'_> {
        Files(&*self.files)
    }

    /// How many segments the log can have here, when it has `count`.
    pub(super) fn room(&self, count: usize) -> usize {
        let free = self
            .files()
            .free(&self.dir)
            .map(|free| free / self.segment_bytes);
        let free = free.map_or(usize::MAX, |free| {
            usize::try_from(free).unwrap_or(usize::MAX)
        });
        free.saturating_add(count)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Makes the segment that `header` describes, of at least `length` bytes, its name durable. On a
    /// full disk it is made of the reserve; with none left, [`Trouble::Full`].
    pub(super) fn make(&mut self, header: &SegmentHeader, length: u64) -> Result<Segment, Trouble> {
        let (bytes, seed) = header.encode();
        let end = bytes.len() as u64;
        let length = length.max(self.segment_bytes);
        let new = self.path(SEGMENT_NEW);
        let (from, file) = match self.fill(&new, &bytes, length) {
            Ok(file) => (new, file),
            Err(Trouble::Full) => {
                // Half a file would hold on to room that others could use.
                let _ = self.files().remove(&new);
                self.take_reserve(&bytes)?
            }
            Err(broken) => return Err(broken),
        };
        let path = self.path(&segment_name(header.number));
        // A folder may need room for a longer name.
        if let Err(trouble) = self.rename(&from, &path) {
            let _ = self.files().remove(&from);
            return Err(trouble);
        }
        self.sync_names()?;
        let direct = self.files().open_direct(&path);
        Ok(Segment {
            file,
            direct: Appender::new(direct, &bytes),
            path,
            number: header.number,
            seed,
            end,
            length,
            zeroed: end,
        })
    }

    /// As [`make`](Self::make), but as long as the full disk allows, down to [`SHORTEST`]. Each start gives back the
    /// rest of the segment before, which is a little less than another one needs.
    pub(super) fn make_to_fit(&mut self, header: &SegmentHeader) -> Result<Segment, Trouble> {
        let usual = self.segment_bytes;
        let mut made = self.make(header, header.end());
        // Little by little: other programs may take what is left, and then the next start has only this much.
        while matches!(made, Err(Trouble::Full)) && self.segment_bytes > SHORTEST {
            self.segment_bytes = (self.segment_bytes / 8 * 7).max(SHORTEST);
            // By way of the reserve, which leaves room for the file of identity.
            made = self
                .replenish()
                .and_then(|()| self.make(header, header.end()));
        }
        self.segment_bytes = usual;
        made
    }

    fn fill(&self, path: &Path, bytes: &[u8], length: u64) -> Result<Box<dyn LogFile>, Trouble> {
        let file = self.files().create(path).map_err(trouble("create", path))?;
        if length > 0 {
            file.allocate(length).map_err(trouble("allocate", path))?;
        }
        write_all(&*file, bytes, 0).map_err(trouble("write", path))?;
        file.sync().map_err(broken("fdatasync", path))?;
        Ok(file)
    }

    fn take_reserve(&mut self, bytes: &[u8]) -> Result<(PathBuf, Box<dyn LogFile>), Trouble> {
        if !self.reserve {
            return Err(Trouble::Full);
        }
        let path = self.path(RESERVE);
        let file = self.files().open(&path).map_err(broken("open", &path))?;
        file.set_len(self.segment_bytes)
            .map_err(broken("truncate", &path))?;
        write_all(&*file, bytes, 0).map_err(trouble("write", &path))?;
        file.sync().map_err(broken("fdatasync", &path))?;
        self.reserve = false;
        Ok((path, file))
    }

    /// Makes the reserve, unless it is there.
    pub(super) fn replenish(&mut self) -> Result<(), Trouble> {
        if self.reserve {
            return Ok(());
        }
        let path = self.path(RESERVE);
        if let Err(trouble) = self.fill(&path, &[], self.segment_bytes + SLACK) {
            let _ = self.files().remove(&path);
            return Err(trouble);
        }
        self.sync_names()?;
        self.reserve = true;
        Ok(())
    }

    /// Writes the file of identity anew.
    pub(super) fn identify(&mut self, stored: Stored) -> Result<(), Trouble> {
        let new = self.path(IDENTITY_NEW);
        let written = self.fill(&new, &stored.encode(), 0);
        if let Err(trouble) = written {
            let _ = self.files().remove(&new);
            return Err(trouble);
        }
        if let Err(trouble) = self.rename(&new, &self.path(IDENTITY)) {
            let _ = self.files().remove(&new);
            return Err(trouble);
        }
        self.sync_names()?;
        self.stored = stored;
        Ok(())
    }

    /// Deletes segments, oldest first, those too that could not be deleted before. One that a crash brings back is deleted by
    /// the next start.
    ///
    /// An error costs no more than their room: a full ZFS refuses for want of it, and a file may be in use on a share. The
    /// first is returned.
    pub(super) fn delete(&mut self, numbers: &[u64]) -> Option<Undeleted> {
        let mut first = None;
        let mut all = core::mem::take(&mut self.undeleted);
        all.extend(numbers);
        all.retain(|number| {
            let path = self.path(&segment_name(*number));
            let removed = self.files().remove(&path);
            let Err(error) = removed.or_else(is_gone) else {
                return false;
            };
            first.get_or_insert_with(|| Undeleted {
                file: path.display().to_string(),
                reason: error.to_string(),
            });
            true
        });
        self.undeleted = all;
        first
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), Trouble> {
        self.files()
            .rename(from, to)
            .map_err(trouble("rename", from))
    }

    /// Makes the folder as it is now durable.
    pub(super) fn sync_names(&self) -> Result<(), Trouble> {
        self.files()
            .sync_dir(&self.dir)
            .map_err(broken("fsync", &self.dir))
    }
}

/// A call that reported an error may have been carried out.
fn is_gone(error: io::Error) -> io::Result<()> {
    match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    }
}

/// Zeros are written in pieces that end at multiples of this many bytes. The page cache takes what comes
/// in one call in as large folios as it can, and each later sync looks through all blocks of every folio
/// that it finds dirty: after pieces of 1 MiB a sync of a few hundred bytes took a quarter longer than
/// after pieces of 16 KiB, smaller ones gained nothing more.
const PIECE: u64 = 16 << 10;

/// Writes zeros ahead of the log.
fn write_zeros(file: &dyn LogFile, range: Range<u64>) -> io::Result<()> {
    let zeros = [0; PIECE as usize];
    let mut at = range.start;
    while at < range.end {
        let next = (at / PIECE + 1) * PIECE;
        let end = next.min(range.end);
        write_all(file, &zeros[..(end - at) as usize], at)?;
        at = end;
    }
    Ok(())
}
