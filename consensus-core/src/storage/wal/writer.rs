//! The writer: the only code that writes to an open log.

use super::{
    Options,
    inbox::{Command, Inbox, Wake},
    layout::{GroupBuffer, NO_DOWNGRADE, SegmentHeader, Stored},
    ledger::Ledger,
    queue::{Queue, SYNC_BYTES},
    segment::{LogDir, Segment, WriteFailure, broken, classify_error},
};
use crate::{
    GroupId, Lsn,
    storage::{Append, Completion, DiskFailure, unlinked::step_bytes},
    wire::Splices,
};
use std::{
    boxed::Box,
    string::ToString as _,
    sync::Arc,
    thread,
    time::{Duration, Instant},
    vec::Vec,
};

/// The first retry delay on a full disk. It doubles up to [`RETRY_LAST`].
const RETRY_FIRST: Duration = Duration::from_millis(10);
const RETRY_LAST: Duration = Duration::from_secs(1);

/// The pause between two steps of deleting segments while space is short.
const URGENT_DELETE_PAUSE: Duration = Duration::from_millis(1);

/// How often the writer checks that its segment is still in the data directory. A check takes two
/// `stat` calls. Checking before every acknowledgement would save no data, because the directory
/// can just as well be deleted a moment after the acknowledgement.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time to wait for other protocol groups' records: about one sync on a fast disk.
const GATHER_MAX: Duration = Duration::from_micros(300);
/// The wait ends earlier after this many consecutive yields without new records.
const GATHER_YIELDS: u32 = 3;

pub(super) struct Writer {
    pub(super) inbox: Arc<Inbox>,
    pub(super) completion: Box<dyn Completion>,
    pub(super) options: Options,
    pub(super) log_dir: LogDir,
    pub(super) segment: Segment,
    pub(super) ledger: Ledger,
    /// The sequence number and the checksum of the last durable write group.
    pub(super) sequence: u64,
    pub(super) chain: u32,
    pub(super) state: State,
}

/// A group that has been written and not yet synced.
struct UnsyncedGroup {
    /// The offset after it in the segment.
    end: u64,
    /// Its checksum, which the next group continues.
    chain: u32,
}

/// The writer's state that starts out empty.
#[derive(Default)]
pub(super) struct State {
    batch: Vec<Command>,
    /// Commands taken from the inbox that are not in a write group yet.
    waiting: Queue,
    group: GroupBuffer,
    /// Moving average of the write group size, in bytes.
    average_bytes: u64,
    /// The LSN ranges in the current write group.
    written: Vec<(GroupId, Lsn, Lsn)>,
    released: Vec<(GroupId, Lsn)>,
    bytes: usize,
    /// The last LSNs of the previous write group, which the next one seals.
    acknowledged: Vec<(GroupId, Lsn)>,
    /// When the last write group was written, while it is unsealed.
    unsealed: Option<Instant>,
    /// A segment that is created but not yet recorded in the identity file.
    prepared: Option<Segment>,
    full: bool,
    /// The log takes much of the available space, so writes may be waiting for its deletions.
    lacks_space: bool,
    retry_at: Option<Instant>,
    retry_after: Duration,
    /// When to retry failed deletions.
    delete_at: Option<Instant>,
    /// When the data directory is checked next. None before the first check.
    check_directory_at: Option<Instant>,
}

impl State {
    fn append(&mut self, append: Append, splices: Splices) {
        self.bytes += append.bytes.len() + splices.bytes();
        extend_ranges(&mut self.written, &append);
        self.group.append_spliced(append, splices);
    }

    fn release(&mut self, group: GroupId, before: Lsn) {
        self.group.release(group, before);
        self.released.push((group, before));
    }
}

impl Writer {
    pub(super) async fn run(mut self) {
        if let Err(failure) = self.serve().await {
            self.inbox.close();
            self.completion.failed(failure);
        }
    }

    async fn serve(&mut self) -> Result<(), DiskFailure> {
        if !self.log_dir.reserve {
            self.note_full();
        }
        if !self.log_dir.undeleted.is_empty() {
            self.remove(&[]);
        }
        loop {
            self.check_directory_if_due()?;
            // Mark the log even if no record is pending: a database may have prepared a transaction
            // before the first record arrives. On a full disk, the next iteration retries.
            succeeded(self.identify())?;
            let seal = self
                .state
                .unsealed
                .map(|written_at| written_at + self.options.seal_after);
            // Segments are left to delete after a crash, or after a release of several at a time.
            let deletable = self.ledger.deletable();
            let pause = match self.state.lacks_space {
                true => URGENT_DELETE_PAUSE,
                false => self.options.seal_after,
            };
            let delete = deletable.map(|_| self.inbox.now() + pause);
            let timers = [
                seal,
                self.state.retry_at,
                delete,
                self.state.delete_at,
                self.state.check_directory_at,
            ];
            let timer = timers.into_iter().flatten().min();
            let lazy_timeout = self.options.lazy_within;
            let wake = self
                .inbox
                .wait(&mut self.state.batch, lazy_timeout, timer)
                .await;
            self.state.waiting.extend(self.state.batch.drain(..));
            match wake {
                Wake::Work => self.work().await?,
                Wake::Timer => self.timer(seal)?,
                Wake::Called => {}
                Wake::Stop => return self.close(),
            }
        }
    }

    /// Writes all pending commands, one write group at a time.
    async fn work(&mut self) -> Result<(), DiskFailure> {
        while !self.state.waiting.is_empty() {
            self.gather();
            let length = self.collect();
            if !self.store(length).await? {
                return Ok(());
            }
            // Under constant load this loop never returns to the timers, so retry here.
            self.retry()?;
            self.inbox.take(&mut self.state.batch);
            self.state.waiting.extend(self.state.batch.drain(..));
        }
        Ok(())
    }

    /// Group commit: briefly waits for other active protocol groups to submit their records, since
    /// one sync per group would waste CPU time and disk bandwidth. A single group has already
    /// submitted everything.
    fn gather(&mut self) {
        if self.state.acknowledged.len() < 2 {
            return;
        }
        let since = self.inbox.now();
        let mut idle = 0;
        while idle < GATHER_YIELDS && self.inbox.now() - since < GATHER_MAX {
            thread::yield_now();
            self.inbox.take(&mut self.state.batch);
            idle = if self.state.batch.is_empty() {
                idle + 1
            } else {
                0
            };
            self.state.waiting.extend(self.state.batch.drain(..));
        }
    }

    /// Builds a write group from as many pending commands as fit the segment, and at least one.
    /// Returns its length.
    fn collect(&mut self) -> u64 {
        let state = &mut self.state;
        let is_shared = self.ledger.last_lsns().len() > 1;
        let is_crowded = is_shared && self.inbox.backlog() > SYNC_BYTES;
        state.waiting.choose(is_crowded);
        // The header seals the previous write group: it is written only after that group's sync,
        // which lets recovery distinguish corruption there from a torn write.
        state.group.start(&state.acknowledged);
        state.written.clear();
        state.released.clear();
        state.bytes = 0;
        let free_bytes = self.segment.length.saturating_sub(self.segment.end);
        let mut first = true;
        while let Some(command) = state.waiting.front() {
            let cost = command.cost();
            // The first command may exceed a segment, and then gets a segment of its own size.
            if !first && state.group.length() + cost > free_bytes {
                break;
            }
            first = false;
            match state.waiting.pop() {
                Some(Command::Append(append, splices)) => state.append(append, splices),
                Some(Command::Rewrite(append)) => {
                    // Append and release share one write group, so a crash leaves either the old
                    // records or the new ones.
                    let (group, before) = (append.group, append.first);
                    state.append(append, Splices::default());
                    state.release(group, before);
                }
                Some(Command::Release(group, before)) => state.release(group, before),
                None => {}
            }
        }
        state.group.length()
    }

    /// Writes and syncs the buffered write group, retrying while the disk is full. Returns false if
    /// the log is closed first.
    async fn store(&mut self, length: u64) -> Result<bool, DiskFailure> {
        let mut pause = RETRY_FIRST;
        loop {
            // Under load, or on a full disk, the writer does not return to its timers.
            self.check_directory_if_due()?;
            let result = self
                .identify()
                .and_then(|()| self.ensure_space(length))
                .and_then(|()| self.write());
            match result {
                Ok(group) => {
                    // Unlike a write, a failed sync is never retried. The kernel may have dropped
                    // the dirty pages, and a second sync would then succeed without them.
                    self.inbox.sync_latency().await;
                    self.sync(group)?;
                    break;
                }
                Err(WriteFailure::Broken(failure)) => return Err(failure),
                Err(WriteFailure::Full) => self.note_full(),
            }
            if self.log_dir.reserve {
                // The current segment has no space after all, so continue in the reserve.
                match self.roll(length) {
                    Ok(()) => continue,
                    Err(WriteFailure::Full) => {}
                    Err(WriteFailure::Broken(failure)) => return Err(failure),
                }
            }
            if self.inbox.is_stopping() {
                // Drop later records too. They might fit the remaining space, but would follow a
                // gap.
                self.inbox.close();
                self.state.waiting.clear();
                return Ok(false);
            }
            self.inbox.pause(pause).await;
            pause = (2 * pause).min(RETRY_LAST);
            if !self.log_dir.undeleted.is_empty() {
                self.remove(&[]);
            }
        }
        self.acknowledge()?;
        Ok(true)
    }

    fn check_directory_if_due(&mut self) -> Result<(), DiskFailure> {
        let now = self.inbox.now();
        if self
            .state
            .check_directory_at
            .is_some_and(|deadline| now < deadline)
        {
            return Ok(());
        }
        self.state.check_directory_at = Some(now + DIRECTORY_CHECK_INTERVAL);
        self.check_directory()
    }

    /// Fails if the current segment is no longer in the data directory.
    fn check_directory(&self) -> Result<(), DiskFailure> {
        match self.segment.file.is_at(&self.segment.path) {
            Ok(false) => Err(DiskFailure::Displaced {
                dir: self.log_dir.dir.display().to_string(),
            }),
            // An error such as a missing permission does not show that the file is gone. The next
            // check tries again, and a broken disk fails the next write.
            Ok(true) | Err(_) => Ok(()),
        }
    }

    /// The identity file's version, which determines the releases that may open this log.
    fn version(&self) -> u16 {
        match self.inbox.forbids_downgrade() {
            true => NO_DOWNGRADE,
            false => self.log_dir.stored.version,
        }
    }

    /// Marks the directory as unreadable for release 0.1.0, if requested. Must precede the first
    /// record that this release would misinterpret.
    fn identify(&mut self) -> Result<(), WriteFailure> {
        let version = self.version();
        if version == self.log_dir.stored.version {
            return Ok(());
        }
        let stored = Stored {
            version,
            ..self.log_dir.stored
        };
        self.log_dir.identify(stored)
    }

    /// Switches to the next segment if `length` bytes do not fit this one.
    fn ensure_space(&mut self, length: u64) -> Result<(), WriteFailure> {
        let has_room = self.segment.end + length <= self.segment.length;
        if has_room && self.state.prepared.is_none() {
            return Ok(());
        }
        self.roll(length)
    }

    /// Writes the group in the buffer. It counts only after [`sync`](Self::sync).
    fn write(&mut self) -> Result<UnsyncedGroup, WriteFailure> {
        assert!(
            self.state.prepared.is_none(),
            "a segment must not grow once its successor's header records its end"
        );
        let segment = &mut self.segment;
        let group =
            self.state
                .group
                .finish(segment.seed, segment.end, self.sequence + 1, self.chain);
        let length = group.length();
        let end = segment.end + length;
        // Overwriting zeros makes a sync cheaper than writing into preallocated space, whose extent
        // must be marked as written. It also writes everything twice, which from 8 KiB per write
        // group on saves less than a fifth of the sync's time, and from 32 KiB on nothing. The
        // average spans about as many write groups as the zeros would serve. With a shorter one,
        // every few small write groups would trigger it, and the whole log would be written twice.
        let ahead = self.options.zero_ahead;
        // Cap the sample, so that a single checkpoint does not disable zeroing for long.
        self.state.average_bytes = (63 * self.state.average_bytes + length.min(ahead / 16)) / 64;
        let is_worthwhile = length.max(self.state.average_bytes) < ahead / 128;
        let mut zeros_end = end;
        if end > segment.zeroed && end < segment.length && is_worthwhile {
            zeros_end = (end + ahead).min(segment.length);
            segment.zeroed = zeros_end;
        }
        let written = segment.write(&group, zeros_end);
        let path = &segment.path;
        if let Err(error) = written {
            let failure = classify_error("write", path)(error);
            if matches!(failure, WriteFailure::Full) {
                // Roll back the partial write group. The next write extends the file again.
                segment
                    .file
                    .set_len(segment.end)
                    .map_err(broken("truncate", path))?;
                segment.zeroed = segment.end;
            }
            return Err(failure);
        }
        Ok(UnsyncedGroup {
            end,
            chain: group.chain,
        })
    }

    fn sync(&mut self, group: UnsyncedGroup) -> Result<(), DiskFailure> {
        let segment = &mut self.segment;
        succeeded(
            segment
                .file
                .sync()
                .map_err(broken("fdatasync", &segment.path)),
        )?;
        self.inbox.synced();
        assert!(group.end > segment.end, "a write group extends its segment");
        self.ledger
            .record_write(segment.seed, segment.end..group.end);
        segment.end = group.end;
        self.sequence += 1;
        self.chain = group.chain;
        Ok(())
    }

    /// Reports the write group as durable, and applies its releases.
    fn acknowledge(&mut self) -> Result<(), DiskFailure> {
        let state = &mut self.state;
        state.acknowledged.clear();
        for (group, first, last) in &state.written {
            self.ledger.append(*group, *first, *last);
            state.acknowledged.push((*group, *last));
        }
        state.unsealed = Some(self.inbox.now());
        self.inbox.written(state.bytes);
        for buffer in state.group.recycle() {
            self.inbox.give_back(buffer);
        }
        for (group, last) in &state.acknowledged {
            self.completion.durable(*group, *last);
        }
        // Apply releases only after the sync. Recovery rejects a log that lacks a segment, unless
        // it finds the release of that segment's records.
        for (group, before) in &state.released {
            if self.ledger.release(*group, *before) {
                self.inbox.has_reclaimed(*group);
            }
        }
        if !state.released.is_empty() {
            self.report_length();
        }
        self.delete()
    }

    /// Deletes the oldest segment if it is fully released. Freeing its space takes as long as dozens
    /// of syncs, and a snapshot may release a GiB, so each call does one step. On a full disk,
    /// deletes all released segments.
    fn delete(&mut self) -> Result<(), DiskFailure> {
        let step = match self.state.unsealed {
            // Space must be freed faster than it is used.
            Some(_) => step_bytes().max(2 * self.state.bytes as u64),
            None => u64::MAX,
        };
        if !self.log_dir.free(step) {
            return Ok(());
        }
        let mut numbers = Vec::new();
        while let Some(number) = self.ledger.deletable() {
            numbers.push(number);
            self.ledger.deleted();
            if !self.state.full {
                break;
            }
        }
        let is_retry_due = self
            .state
            .delete_at
            .is_some_and(|deadline| deadline <= self.inbox.now());
        if numbers.is_empty() && !is_retry_due {
            return Ok(());
        }
        self.report_length();
        self.remove(&numbers);
        if self.state.full {
            // Only a full disk needs the space immediately. Otherwise this sync would just delay
            // the next write group.
            succeeded(self.log_dir.sync_names())?;
            self.state.retry_at = Some(self.inbox.now());
        }
        Ok(())
    }

    fn remove(&mut self, numbers: &[u64]) {
        let undeleted = self.log_dir.delete(numbers);
        // Steps help only a busy log, and a full disk needs the space now.
        if self.state.full || self.state.unsealed.is_none() {
            self.log_dir.unlinked = None;
        }
        if let Some(first) = &undeleted
            && self.state.delete_at.is_none()
        {
            self.completion.undeleted(&first.file, &first.reason);
        }
        self.state.delete_at = undeleted.map(|_| self.inbox.now() + RETRY_LAST);
    }

    fn report_length(&mut self) {
        let segment_capacity = match self.state.full {
            true => 0,
            false => self.log_dir.segment_capacity(self.ledger.count()),
        };
        let limit = self.options.reclaim_segments;
        self.state.lacks_space = segment_capacity < 4 * self.ledger.count();
        let usage = self.ledger.usage(self.log_dir.segment_bytes);
        self.inbox
            .set_usage(usage, self.ledger.reclaim(limit, segment_capacity));
    }

    /// Switches to a new segment. May be retried after [`WriteFailure::Full`].
    fn roll(&mut self, length: u64) -> Result<(), WriteFailure> {
        // A segment created in a directory that replaced ours would pass every later check.
        self.check_directory().map_err(WriteFailure::Broken)?;
        let mut segment = match self.state.prepared.take() {
            Some(segment) => segment,
            None => {
                let header = self.next_header();
                let length = header.end() + length;
                self.log_dir.make(&header, length)?
            }
        };
        let stored = Stored {
            version: self.version(),
            segment: segment.number,
            sequence: self.sequence,
            ..self.log_dir.stored
        };
        // The identity file must name the segment before any record is written to it. Otherwise the
        // loss of the newest segment would leave a shorter log that looks complete.
        if let Err(failure) = self.log_dir.activate(&mut segment, stored) {
            self.state.prepared = Some(segment);
            return Err(failure);
        }
        self.ledger.open(segment.number, segment.length);
        self.segment = segment;
        self.report_length();
        if !self.log_dir.reserve {
            self.note_full();
        }
        Ok(())
    }

    fn next_header(&self) -> SegmentHeader {
        let stored = &self.log_dir.stored;
        SegmentHeader {
            cluster: stored.cluster,
            node: stored.node,
            disk: stored.disk,
            boot: stored.boot,
            number: self.segment.number + 1,
            previous_end: self.segment.end,
            sequence: self.sequence,
            chain: self.chain,
            positions: self.ledger.positions(),
        }
    }

    fn timer(&mut self, seal: Option<Instant>) -> Result<(), DiskFailure> {
        self.retry()?;
        if seal.is_some_and(|deadline| deadline <= self.inbox.now()) {
            self.seal()?;
        }
        self.delete()
    }

    /// Writes an empty write group, which proves that the previous one was synced.
    fn seal(&mut self) -> Result<(), DiskFailure> {
        self.state.unsealed = None;
        self.state.group.start(&self.state.acknowledged);
        let length = self.state.group.length();
        // Skip the seal on a full disk: the next write group serves as one.
        match self.ensure_space(length).and_then(|()| self.write()) {
            Ok(group) => {
                self.sync(group)?;
                self.state.acknowledged.clear();
            }
            Err(WriteFailure::Full) => {}
            Err(WriteFailure::Broken(failure)) => return Err(failure),
        }
        Ok(())
    }

    fn note_full(&mut self) {
        self.log_dir.unlinked = None;
        if !self.state.full {
            self.state.full = true;
            self.state.retry_after = RETRY_FIRST;
            self.state.retry_at = Some(self.inbox.now() + RETRY_FIRST);
            self.report_length();
            self.completion.full(true);
        }
    }

    /// If a retry is due, checks whether the full disk has space again.
    fn retry(&mut self) -> Result<(), DiskFailure> {
        match self.state.retry_at {
            Some(deadline) if deadline <= self.inbox.now() => self.replenish(),
            _ => Ok(()),
        }
    }

    /// The disk stops counting as full once the reserve can be created again.
    fn replenish(&mut self) -> Result<(), DiskFailure> {
        if succeeded(self.log_dir.replenish())? {
            self.state.full = false;
            self.state.retry_at = None;
            self.completion.full(false);
            return Ok(());
        }
        self.state.retry_after = (2 * self.state.retry_after).min(RETRY_LAST);
        self.state.retry_at = Some(self.inbox.now() + self.state.retry_after);
        Ok(())
    }

    fn close(&mut self) -> Result<(), DiskFailure> {
        if self.state.unsealed.is_some() {
            self.seal()?;
        }
        while self.ledger.deletable().is_some() {
            self.delete()?;
        }
        if !self.log_dir.undeleted.is_empty() {
            self.remove(&[]);
        }
        let stored = Stored {
            version: self.version(),
            sequence: self.sequence,
            ..self.log_dir.stored
        };
        if stored != self.log_dir.stored {
            succeeded(self.log_dir.identify(stored))?;
        }
        Ok(())
    }
}

/// Whether the operation succeeded. A full disk yields false rather than an error.
fn succeeded(result: Result<(), WriteFailure>) -> Result<bool, DiskFailure> {
    match result {
        Ok(()) => Ok(true),
        Err(WriteFailure::Full) => Ok(false),
        Err(WriteFailure::Broken(failure)) => Err(failure),
    }
}

/// Adds `append` to the per-group LSN ranges of a write group.
fn extend_ranges(written: &mut Vec<(GroupId, Lsn, Lsn)>, append: &Append) {
    if append.count() == 0 {
        return;
    }
    match written
        .iter_mut()
        .find(|(group, ..)| *group == append.group)
    {
        Some((_, _, last)) => *last = append.last(),
        None => written.push((append.group, append.first, append.last())),
    }
}
