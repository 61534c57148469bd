//! Reads a whole log and classifies any defect: a torn tail, corruption, a missing file, a file
//! from another log, or a stale copy. Modifies nothing.

use super::{
    Identity,
    error::{Damage, OpenError, io_error},
    kept::{RecordCollector, Selection},
    layout::{
        FILE_MAX, Flaw, Frame, IDENTITY, NO_DOWNGRADE, SegmentHeader, Stored, VERSION,
        segment_name, segment_number,
    },
    ledger::Ledger,
    scan::{Scan, scan},
};
use crate::{DiskId, GroupId, Lsn, storage::files::Files};
use std::{
    borrow::ToOwned,
    format, io,
    path::{Path, PathBuf},
    string::{String, ToString},
    vec::Vec,
};

/// The remains of the last, unacknowledged write group after a crash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TornTail {
    /// The segment file.
    pub file: PathBuf,
    /// The byte offset in the file at which the torn data starts.
    pub offset: u64,
    /// The length of the torn data.
    pub bytes: u64,
}

/// A segment as read from disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ScannedSegment {
    pub(super) header: SegmentHeader,
    pub(super) scan: Scan,
    /// The length of the file.
    pub(super) length: u64,
}

/// A log that has passed validation and can be opened.
#[derive(Debug)]
pub(super) struct Log {
    pub(super) stored: Stored,
    pub(super) newest: Option<NewestSegment>,
    pub(super) records: RecordCollector,
    pub(super) ledger: Ledger,
    pub(super) torn: Option<TornTail>,
    /// Released segments whose deletion was interrupted by a crash.
    pub(super) leftovers: Vec<u64>,
}

/// The newest segment, in which the log ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewestSegment {
    pub(super) number: u64,
    pub(super) end: u64,
    /// The offset of its last write group, or `end` if it has none.
    pub(super) last: u64,
    pub(super) length: u64,
    pub(super) sequence: u64,
    pub(super) chain: u32,
    pub(super) boot: crate::Boot,
}

/// Reads the identity file and checks it against `expected`. Without `expected`, any cluster and
/// node are accepted.
pub(super) fn identity(
    files: Files<'_>,
    dir: &Path,
    names: &[String],
    expected: Option<Identity>,
) -> Result<Stored, OpenError> {
    let file = dir.join(IDENTITY);
    if !names.iter().any(|name| name == IDENTITY) {
        if names.iter().any(|name| segment_number(name).is_some()) {
            let description = "the log has segments but no identity file";
            return Err(Damage::new(file, 0, description).into());
        }
        return Err(OpenError::NotFormatted {
            dir: dir.to_owned(),
        });
    }
    let bytes = files
        .read(&file, FILE_MAX)
        .map_err(io_error("read", &file))?;
    let stored = Stored::decode(&bytes).map_err(|flaw| match flaw {
        Flaw::Version(version) => OpenError::Version {
            file: file.clone(),
            found: version,
            known: NO_DOWNGRADE,
        },
        Flaw::Bytes(_) | Flaw::Content(_) => flaw_to_error(&file, 0, flaw),
    })?;
    if let Some(expected) = expected {
        check_equal(&file, "cluster", &expected.cluster, &stored.cluster)?;
        check_equal(&file, "node", &expected.node, &stored.node)?;
    }
    Ok(stored)
}

/// The segment numbers among the file `names`, in ascending order.
pub(super) fn numbers(names: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> = names.iter().filter_map(|n| segment_number(n)).collect();
    numbers.sort_unstable();
    numbers
}

/// Reads and validates the whole log, and calls `visit` for each segment.
pub(super) fn recover(
    files: Files<'_>,
    dir: &Path,
    names: &[String],
    stored: Stored,
    visit: &mut dyn FnMut(&ScannedSegment),
) -> Result<Log, OpenError> {
    recover_wanted(files, dir, names, stored, Selection::All, visit)
}

/// Like [`recover`], but keeps only the records in `selection` in memory.
pub(super) fn recover_wanted(
    files: Files<'_>,
    dir: &Path,
    names: &[String],
    stored: Stored,
    selection: Selection,
    visit: &mut dyn FnMut(&ScannedSegment),
) -> Result<Log, OpenError> {
    let (mut validator, numbers) = Validator::new(files, dir, names, stored, selection);
    validator.segments(&numbers, visit)?;
    validator.finish()
}

/// Recovers the prefix of a corrupt log that precedes the corruption. Like every prefix of a log,
/// it is a legal state.
///
/// # Errors
/// If the files do not belong to one log, or part of that state has since been deleted.
pub(super) fn recover_damaged(
    files: Files<'_>,
    dir: &Path,
    names: &[String],
    stored: Stored,
    selection: Selection,
) -> Result<Log, OpenError> {
    let (mut validator, numbers) = Validator::new(files, dir, names, stored, selection);
    match validator.segments(&numbers, &mut |_| {}) {
        Ok(()) | Err(OpenError::Damaged(_) | OpenError::Io { .. }) => validator.without_released(),
        Err(error) => Err(error),
    }
}

struct LoadedSegment {
    header: SegmentHeader,
    seed: u32,
    bytes: Vec<u8>,
    /// All bytes after this offset are zero.
    written: usize,
}

struct Validator<'a> {
    files: Files<'a>,
    dir: &'a Path,
    log: Log,
    /// The last LSN of each protocol group before the oldest segment, from that segment's header.
    oldest: Vec<(GroupId, Lsn)>,
}

impl<'a> Validator<'a> {
    /// Also returns the numbers of the segments that make up the log.
    fn new(
        files: Files<'a>,
        dir: &'a Path,
        names: &[String],
        stored: Stored,
        selection: Selection,
    ) -> (Self, Vec<u64>) {
        let mut leftovers = numbers(names);
        // A crash while released segments are being deleted may leave any subset of them. The log
        // is the consecutive range of segments that ends with the newest.
        let consecutive = leftovers
            .iter()
            .rev()
            .zip(leftovers.iter().rev().skip(1))
            .take_while(|(newer, older)| **newer == **older + 1)
            .count()
            + 1;
        let numbers = leftovers.split_off(leftovers.len().saturating_sub(consecutive));
        let log = Log {
            stored,
            newest: None,
            records: RecordCollector::new(selection),
            ledger: Ledger::default(),
            torn: None,
            leftovers,
        };
        let validator = Self {
            files,
            dir,
            log,
            oldest: Vec::new(),
        };
        (validator, numbers)
    }

    /// Validates the segments in order. After an error, `self.log` holds the prefix before it.
    fn segments(
        &mut self,
        numbers: &[u64],
        visit: &mut dyn FnMut(&ScannedSegment),
    ) -> Result<(), OpenError> {
        // Stay one segment behind, because a segment's end is recorded in its successor's header.
        let mut pending: Option<LoadedSegment> = None;
        for number in numbers {
            let next = match self.load(*number) {
                Ok(next) => next,
                Err(error) => {
                    if let Some(loaded) = pending {
                        // Collect the previous segment's records but ignore its result, which would
                        // only say that its successor is missing.
                        let _ = self.segment(loaded, None, visit);
                    }
                    return Err(error);
                }
            };
            if let Some(loaded) = pending.replace(next) {
                let link = pending.as_ref().map(|next| &next.header);
                self.segment(loaded, link, visit)?;
            }
        }
        match pending {
            Some(loaded) => self.segment(loaded, None, visit),
            None => Ok(()),
        }
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(segment_name(number))
    }

    fn load(&self, number: u64) -> Result<LoadedSegment, OpenError> {
        let file = self.path(number);
        let (bytes, written) = self
            .files
            .read_written(&file, FILE_MAX)
            .map_err(io_error("read", &file))?;
        let (header, seed) =
            SegmentHeader::decode(&bytes).map_err(|flaw| flaw_to_error(&file, 0, flaw))?;
        let stored = &self.log.stored;
        check_equal(&file, "cluster", &stored.cluster, &header.cluster)?;
        check_equal(&file, "node", &stored.node, &header.node)?;
        check_equal::<DiskId>(&file, "disk", &stored.disk, &header.disk)?;
        if header.number != number {
            let reason = format!("it was written as segment {}", header.number);
            return Err(OpenError::OlderCopy { file, why: reason });
        }
        Ok(LoadedSegment {
            header,
            seed,
            bytes,
            written,
        })
    }

    /// Validates one segment. `link` is the header of its successor, if it has one.
    fn segment(
        &mut self,
        mut loaded: LoadedSegment,
        link: Option<&SegmentHeader>,
        visit: &mut dyn FnMut(&ScannedSegment),
    ) -> Result<(), OpenError> {
        let file = self.path(loaded.header.number);
        let length = loaded.bytes.len() as u64;
        if let Some(link) = link {
            // Ignore any bytes that a truncated tail or a full disk left after the recorded end.
            let end = usize::try_from(link.previous_end).unwrap_or(usize::MAX);
            loaded.bytes.truncate(end);
        }
        let segment = ScannedSegment {
            scan: scan(&loaded.bytes, loaded.written, &loaded.header, loaded.seed),
            header: loaded.header,
            length,
        };
        visit(&segment);
        if self.log.newest.is_none() {
            self.begin(&segment.header);
        }
        self.log.ledger.open(segment.header.number, length);
        for position in &segment.header.positions {
            self.log.ledger.release(position.group, position.released);
        }
        self.collect(&file, &segment.scan, (&loaded.bytes, loaded.seed))?;
        match link {
            Some(link) => self.link(&file, &segment, link)?,
            None => self.tail(&file, &segment)?,
        }
        self.log.newest = Some(NewestSegment {
            number: segment.header.number,
            end: segment.scan.end,
            last: segment
                .scan
                .groups
                .last()
                .map_or(segment.scan.end, |g| g.offset),
            length,
            sequence: segment.scan.sequence,
            chain: segment.scan.chain,
            boot: segment.header.boot,
        });
        Ok(())
    }

    fn begin(&mut self, header: &SegmentHeader) {
        for position in &header.positions {
            self.oldest.push((position.group, position.last));
            self.log.ledger.start(position.group, position.last);
        }
    }

    /// Collects the records of the intact write groups.
    fn collect(
        &mut self,
        file: &Path,
        scan: &Scan,
        (bytes, seed): (&[u8], u32),
    ) -> Result<(), OpenError> {
        for written in &scan.groups {
            let end = written.offset + written.length;
            self.log.ledger.record_write(seed, written.offset..end);
            for frame in &written.frames {
                match frame {
                    Frame::Release { group, before } => {
                        self.log.ledger.release(*group, *before);
                    }
                    Frame::Records {
                        group,
                        first,
                        at,
                        ends,
                    } => {
                        let Some(count) = ends.last().map(|_| ends.len() as u64) else {
                            continue;
                        };
                        let expected = self.log.ledger.last(*group).next();
                        if *first != expected {
                            let description =
                                format!("record {first} of group {group} follows a gap");
                            let mut damage =
                                Damage::new(file.to_owned(), written.offset, &description);
                            damage.lost = Some((*group, expected));
                            return Err(damage.into());
                        }
                        let last = Lsn(first.0 + count - 1);
                        self.log.ledger.append(*group, *first, last);
                        let bytes = &bytes[*at as usize..];
                        self.log.records.take(*group, *first, bytes, ends);
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks that a segment ends exactly where its successor's header says.
    fn link(
        &self,
        file: &Path,
        segment: &ScannedSegment,
        link: &SegmentHeader,
    ) -> Result<(), OpenError> {
        let scan = &segment.scan;
        if segment.header.boot > link.boot {
            let reason = format!("boot {} follows boot {}", link.boot, segment.header.boot);
            let file = self.path(link.number);
            return Err(OpenError::OlderCopy { file, why: reason });
        }
        let proven_lsns = link.positions.iter().map(|s| (s.group, s.last));
        // A segment is synced before its successor is created, so a defect here is never a torn
        // write.
        if let Some(stop) = &scan.stop {
            let proven_lsns = stop.proven_lsns.iter().copied().chain(proven_lsns);
            return Err(self.damage(file, stop.offset, stop.flaw, proven_lsns));
        }
        if scan.end != link.previous_end || scan.sequence != link.sequence {
            let flaw = Flaw::Bytes(
                "groups are missing that the next segment builds on (cut short, or an older copy)",
            );
            return Err(self.damage(file, scan.end, flaw, proven_lsns));
        }
        // The same length with a different checksum: the two segments come from copies of the log
        // that have diverged.
        if scan.chain != link.chain {
            let reason = "the next segment continues another one".to_string();
            let file = file.to_owned();
            return Err(OpenError::OlderCopy { file, why: reason });
        }
        Ok(())
    }

    /// Checks the end of the newest segment, the only place where a torn write group is legal.
    fn tail(&mut self, file: &Path, segment: &ScannedSegment) -> Result<(), OpenError> {
        let recorded_segment = self.log.stored.segment;
        if segment.header.number < recorded_segment {
            return Err(self.missing(recorded_segment));
        }
        let scan = &segment.scan;
        if let Some(stop) = &scan.stop {
            // A later write group, or the identity file, may prove that this one was synced. A
            // valid checksum over invalid content cannot come from a torn write either.
            let sealed = stop.sealed || scan.sequence < self.log.stored.sequence;
            if sealed || !matches!(stop.flaw, Flaw::Bytes(_)) {
                let proven_lsns = stop.proven_lsns.iter().copied();
                return Err(self.damage(file, stop.offset, stop.flaw, proven_lsns));
            }
            self.log.torn = Some(TornTail {
                file: file.to_owned(),
                offset: scan.end,
                bytes: scan.garbage,
            });
        }
        if scan.sequence < self.log.stored.sequence {
            let flaw = Flaw::Bytes(
                "groups are missing that the identity file records (cut short, or an older copy)",
            );
            return Err(self.damage(file, scan.end, flaw, core::iter::empty()));
        }
        self.check_staleness(file, segment)
    }

    /// Checks that neither the newest segment nor the identity file is a stale copy.
    fn check_staleness(&self, file: &Path, segment: &ScannedSegment) -> Result<(), OpenError> {
        let (stored, header) = (&self.log.stored, &segment.header);
        if header.number == stored.segment && header.boot != stored.boot {
            let (file, file_boot, log_boot) = if header.boot > stored.boot {
                (self.dir.join(IDENTITY), stored.boot, header.boot)
            } else {
                (file.to_owned(), header.boot, stored.boot)
            };
            let reason = format!("it is of boot {file_boot}, the log of boot {log_boot}");
            return Err(OpenError::OlderCopy { file, why: reason });
        }
        // An interrupted start or segment switch can leave a segment that the identity file does
        // not name yet, but only an empty one.
        let written = self.log.ledger.newest_with_groups(stored.segment);
        if header.number > stored.segment && (written || !segment.scan.groups.is_empty()) {
            return Err(OpenError::OlderCopy {
                file: self.dir.join(IDENTITY),
                why: format!(
                    "it names segment {}, the log goes on to segment {}",
                    stored.segment, header.number
                ),
            });
        }
        Ok(())
    }

    fn missing(&self, recorded_segment: u64) -> OpenError {
        OpenError::MissingSegment {
            file: self.path(recorded_segment),
            why: "the identity file names it",
        }
    }

    fn damage(
        &self,
        file: &Path,
        offset: u64,
        flaw: Flaw,
        proven_lsns: impl Iterator<Item = (GroupId, Lsn)>,
    ) -> OpenError {
        let error = flaw_to_error(file, offset, flaw);
        let OpenError::Damaged(mut damage) = error else {
            return error;
        };
        damage.lost = proven_lsns
            .filter(|(group, lsn)| *lsn > self.log.ledger.last(*group))
            .map(|(group, _)| (group, self.log.ledger.last(group).next()))
            .min();
        damage.into()
    }

    fn finish(self) -> Result<Log, OpenError> {
        let stored = &self.log.stored;
        if self.log.newest.is_none() && stored.segment > 0 {
            return Err(self.missing(stored.segment));
        }
        self.without_released()
    }

    fn without_released(mut self) -> Result<Log, OpenError> {
        let oldest = self.log.ledger.oldest();
        // Every record before the oldest segment must have been released. Otherwise its segment was
        // lost rather than deleted by the writer.
        for (group, last) in &self.oldest {
            if self.log.ledger.released(*group) <= *last {
                return Err(OpenError::MissingSegment {
                    file: self.path(oldest.saturating_sub(1)),
                    why: "it held records that were not released",
                });
            }
        }
        for (group, records) in &mut self.log.records.by_group {
            let released = self.log.ledger.released(*group);
            records.retain(|record| record.lsn >= released);
        }
        Ok(self.log)
    }
}

fn check_equal<T: PartialEq + ToString>(
    file: &Path,
    field: &'static str,
    expected: &T,
    actual: &T,
) -> Result<(), OpenError> {
    if expected == actual {
        return Ok(());
    }
    Err(OpenError::Foreign {
        file: file.to_owned(),
        what: field,
        expected: expected.to_string(),
        found: actual.to_string(),
    })
}

fn flaw_to_error(file: &Path, offset: u64, flaw: Flaw) -> OpenError {
    match flaw {
        Flaw::Bytes(description) | Flaw::Content(description) => {
            Damage::new(file.to_owned(), offset, description).into()
        }
        Flaw::Version(version) => OpenError::Version {
            file: file.to_owned(),
            found: version,
            known: VERSION,
        },
    }
}

/// The file names in `dir`.
pub(super) fn names(files: Files<'_>, dir: &Path) -> Result<Vec<String>, OpenError> {
    files.list(dir).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => OpenError::NotFormatted {
            dir: dir.to_owned(),
        },
        _ => io_error("list", dir)(error),
    })
}
