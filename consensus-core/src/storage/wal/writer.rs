//! The writer: the only code that writes to an open log.

use super::{
    Options,
    inbox::{Command, Inbox, Wake},
    layout::{GroupBuffer, NO_DOWNGRADE, SegmentHeader, Stored},
    ledger::Ledger,
    queue::{Queue, SYNC_BYTES},
    segment::{Folder, Segment, Trouble, broken, trouble},
};
use crate::{
    GroupId, Lsn,
    storage::{Append, Completion, DiskFailure},
};
use std::{
    boxed::Box,
    string::ToString as _,
    sync::Arc,
    thread,
    time::{Duration, Instant},
    vec::Vec,
};

/// A full disk is tried again after this, then after twice as long, up to [`RETRY_LAST`].
const RETRY_FIRST: Duration = Duration::from_millis(10);
const RETRY_LAST: Duration = Duration::from_secs(1);

/// How often the writer checks that its segment is still in the data directory. A check takes two
/// `stat` calls. Checking before every acknowledgement would save no data, because the directory
/// can just as well be deleted a moment after the acknowledgement.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Records of several protocol groups are gathered for no longer than this, about what a sync takes on a fast disk.
const GATHER_MAX: Duration = Duration::from_micros(300);
/// And no longer than until nothing has come while other threads had the processor so many times.
const GATHER_YIELDS: u32 = 3;

pub(super) struct Writer {
    pub(super) inbox: Arc<Inbox>,
    pub(super) completion: Box<dyn Completion>,
    pub(super) options: Options,
    pub(super) folder: Folder,
    pub(super) segment: Segment,
    pub(super) ledger: Ledger,
    /// The last group on disk, and its checksum.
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

/// What a writer starts without.
#[derive(Default)]
pub(super) struct State {
    taken: Vec<Command>,
    /// Taken out of the inbox, not yet in a group.
    waiting: Queue,
    group: GroupBuffer,
    /// How long groups are of late: a running mean, in bytes.
    usual: u64,
    /// What the group being written holds.
    written: Vec<(GroupId, Lsn, Lsn)>,
    released: Vec<(GroupId, Lsn)>,
    bytes: usize,
    /// What the group before held: the next one seals it.
    acknowledged: Vec<(GroupId, Lsn)>,
    /// Since when the last group has not been sealed.
    unsealed: Option<Instant>,
    /// Made and named, not yet in the file of identity.
    prepared: Option<Segment>,
    full: bool,
    retry_at: Option<Instant>,
    retry_after: Duration,
    /// When to try again to delete what the system has refused to.
    delete_at: Option<Instant>,
    /// When the data directory is checked next. None before the first check.
    check_directory_at: Option<Instant>,
}

impl State {
    fn append(&mut self, append: Append) {
        self.bytes += append.bytes.len();
        note(&mut self.written, &append);
        self.group.append(append);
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
        if !self.folder.reserve {
            self.note_full();
        }
        if !self.folder.undeleted.is_empty() {
            self.remove(&[]);
        }
        loop {
            self.check_directory_if_due()?;
            // Without a record too: a database has prepared something before the first one comes. A full disk is tried
            // again.
            settled(self.identify())?;
            let seal = self.state.unsealed.map(|at| at + self.options.seal_after);
            // Of releases that came before a crash, or all at once.
            let deletable = self.ledger.deletable();
            let delete = deletable.map(|_| self.inbox.now() + self.options.seal_after);
            let timers = [
                seal,
                self.state.retry_at,
                delete,
                self.state.delete_at,
                self.state.check_directory_at,
            ];
            let timer = timers.into_iter().flatten().min();
            let lazily = self.options.lazy_within;
            let wake = self.inbox.wait(&mut self.state.taken, lazily, timer).await;
            self.state.waiting.extend(self.state.taken.drain(..));
            match wake {
                Wake::Work => self.work().await?,
                Wake::Timer => self.timer(seal)?,
                Wake::Called => {}
                Wake::Stop => return self.close(),
            }
        }
    }

    /// Writes everything that waits, group by group.
    async fn work(&mut self) -> Result<(), DiskFailure> {
        while !self.state.waiting.is_empty() {
            self.gather();
            let room = self.collect();
            if !self.store(room).await? {
                return Ok(());
            }
            // While records come during every sync, this loop does not end.
            self.retry()?;
            self.inbox.take(&mut self.state.taken);
            self.state.waiting.extend(self.state.taken.drain(..));
        }
        Ok(())
    }

    /// Lets the nodes of other protocol groups that are at work hand over their records too, as long as more come:
    /// each hands over its own, and a sync for each would take the processor and the disk from all. The node of one
    /// group alone has handed over everything.
    fn gather(&mut self) {
        if self.state.acknowledged.len() < 2 {
            return;
        }
        let since = self.inbox.now();
        let mut idle = 0;
        while idle < GATHER_YIELDS && self.inbox.now() - since < GATHER_MAX {
            thread::yield_now();
            self.inbox.take(&mut self.state.taken);
            idle = if self.state.taken.is_empty() {
                idle + 1
            } else {
                0
            };
            self.state.waiting.extend(self.state.taken.drain(..));
        }
    }

    /// Puts a group together from what waits, as much as the segment has room for but at least one
    /// command. Returns the room that it needs.
    fn collect(&mut self) -> u64 {
        let state = &mut self.state;
        let is_shared = self.ledger.lasts().len() > 1;
        let is_crowded = is_shared && self.inbox.backlog() > SYNC_BYTES;
        state.waiting.choose(is_crowded);
        state.group.start(&state.acknowledged);
        state.written.clear();
        state.released.clear();
        state.bytes = 0;
        let room = self.segment.length.saturating_sub(self.segment.end);
        let mut first = true;
        while let Some(command) = state.waiting.front() {
            let cost = match command {
                Command::Append(append) | Command::Anew(append) => GroupBuffer::cost(append),
                Command::Release(..) => 0,
            };
            // Alone it may be longer than the segment: then it gets one of its own size.
            if !first && state.group.length() + cost > room {
                break;
            }
            first = false;
            match state.waiting.pop() {
                Some(Command::Append(append)) => state.append(append),
                Some(Command::Anew(append)) => {
                    // In one group on disk: a crash leaves the old records or the new ones, never both.
                    let (group, before) = (append.group, append.first);
                    state.append(append);
                    state.release(group, before);
                }
                Some(Command::Release(group, before)) => state.release(group, before),
                None => {}
            }
        }
        state.group.length()
    }

    /// Writes and syncs the group in the buffer, however long the disk stays full. False when it
    /// was given up because the log is being closed on a full disk.
    async fn store(&mut self, length: u64) -> Result<bool, DiskFailure> {
        let mut pause = RETRY_FIRST;
        loop {
            // Under load, or on a full disk, the writer does not return to its timers.
            self.check_directory_if_due()?;
            let tried = self
                .identify()
                .and_then(|()| self.place(length))
                .and_then(|()| self.write());
            match tried {
                Ok(group) => {
                    self.inbox.sync_latency().await;
                    self.sync(group)?;
                    break;
                }
                Err(Trouble::Broken(failure)) => return Err(failure),
                Err(Trouble::Full) => self.note_full(),
            }
            if self.folder.reserve {
                // The segment at hand has no room after all: go on in the reserve.
                match self.roll(length) {
                    Ok(()) => continue,
                    Err(Trouble::Full) => {}
                    Err(Trouble::Broken(failure)) => return Err(failure),
                }
            }
            if self.inbox.is_stopping() {
                // Later records may be short enough for the room that is left, and would follow a gap.
                self.inbox.close();
                self.state.waiting.clear();
                return Ok(false);
            }
            self.inbox.pause(pause).await;
            pause = (2 * pause).min(RETRY_LAST);
            if !self.folder.undeleted.is_empty() {
                self.remove(&[]);
            }
        }
        self.acknowledge()?;
        Ok(true)
    }

    fn check_directory_if_due(&mut self) -> Result<(), DiskFailure> {
        let now = self.inbox.now();
        if self.state.check_directory_at.is_some_and(|at| now < at) {
            return Ok(());
        }
        self.state.check_directory_at = Some(now + DIRECTORY_CHECK_INTERVAL);
        self.check_directory()
    }

    /// Fails if the current segment is no longer in the data directory.
    fn check_directory(&self) -> Result<(), DiskFailure> {
        match self.segment.file.is_at(&self.segment.path) {
            Ok(false) => Err(DiskFailure::Displaced {
                dir: self.folder.dir.display().to_string(),
            }),
            // An error such as a missing permission does not show that the file is gone. The next
            // check tries again, and a broken disk fails the next write.
            Ok(true) | Err(_) => Ok(()),
        }
    }

    /// Which releases may open this log.
    fn version(&self) -> u16 {
        match self.inbox.forbids_downgrade() {
            true => NO_DOWNGRADE,
            false => self.folder.stored.version,
        }
    }

    /// Has release 0.1.0 refuse the folder, if it must. Before the first record that it would misunderstand.
    fn identify(&mut self) -> Result<(), Trouble> {
        let version = self.version();
        if version == self.folder.stored.version {
            return Ok(());
        }
        let stored = Stored {
            version,
            ..self.folder.stored
        };
        self.folder.identify(stored)
    }

    /// Goes to the next segment when this one is too short.
    fn place(&mut self, length: u64) -> Result<(), Trouble> {
        let has_room = self.segment.end + length <= self.segment.length;
        if has_room && self.state.prepared.is_none() {
            return Ok(());
        }
        self.roll(length)
    }

    /// Writes the group in the buffer. It counts only after [`sync`](Self::sync).
    fn write(&mut self) -> Result<UnsyncedGroup, Trouble> {
        let segment = &mut self.segment;
        let group =
            self.state
                .group
                .finish(segment.seed, segment.end, self.sequence + 1, self.chain);
        let length = group.length();
        let end = segment.end + length;
        // Overwriting zeros costs a sync less than writing into room that was only set aside, whose
        // extent must be marked as written. From some tens of KiB a group on, writing everything twice
        // costs more than that, and others on the same disk wait for the zeros. Zeros after a small group
        // among large ones do not pay either.
        let ahead = self.options.zero_ahead;
        self.state.usual = (7 * self.state.usual + length) / 8;
        let pays = length.max(self.state.usual) < ahead / 32;
        let mut zeros_end = end;
        if end > segment.zeroed && end < segment.length && pays {
            zeros_end = (end + ahead).min(segment.length);
            segment.zeroed = zeros_end;
        }
        let written = segment.write(&group, zeros_end);
        let path = &segment.path;
        if let Err(error) = written {
            let trouble = trouble("write", path)(error);
            if matches!(trouble, Trouble::Full) {
                // Roll the half-written group back; the length comes back with the next write.
                segment
                    .file
                    .set_len(segment.end)
                    .map_err(broken("truncate", path))?;
                segment.zeroed = segment.end;
            }
            return Err(trouble);
        }
        Ok(UnsyncedGroup {
            end,
            chain: group.chain,
        })
    }

    fn sync(&mut self, group: UnsyncedGroup) -> Result<(), DiskFailure> {
        let segment = &mut self.segment;
        settled(
            segment
                .file
                .sync()
                .map_err(broken("fdatasync", &segment.path)),
        )?;
        self.inbox.synced();
        self.ledger.wrote(segment.seed, segment.end..group.end);
        segment.end = group.end;
        self.sequence += 1;
        self.chain = group.chain;
        Ok(())
    }

    /// The group is on disk.
    fn acknowledge(&mut self) -> Result<(), DiskFailure> {
        let state = &mut self.state;
        state.acknowledged.clear();
        for (group, first, last) in &state.written {
            self.ledger.append(*group, *first, *last);
            state.acknowledged.push((*group, *last));
        }
        state.unsealed = Some(self.inbox.now());
        self.inbox.written(state.bytes);
        for buffer in state.group.spent() {
            self.inbox.give_back(buffer);
        }
        for (group, last) in &state.acknowledged {
            self.completion.durable(*group, *last);
        }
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

    /// Deletes the oldest segment if nothing in it is needed. One at a time, for giving back its room takes
    /// as long as some dozens of syncs, and a snapshot may release a GiB; but all of them while the disk is
    /// full.
    fn delete(&mut self) -> Result<(), DiskFailure> {
        let mut numbers = Vec::new();
        while let Some(number) = self.ledger.deletable() {
            numbers.push(number);
            self.ledger.deleted();
            if !self.state.full {
                break;
            }
        }
        let again = self
            .state
            .delete_at
            .is_some_and(|at| at <= self.inbox.now());
        if numbers.is_empty() && !again {
            return Ok(());
        }
        self.report_length();
        self.remove(&numbers);
        if self.state.full {
            // Only then is the room needed at once; otherwise this sync would only delay the next group.
            settled(self.folder.sync_names())?;
            self.state.retry_at = Some(self.inbox.now());
        }
        Ok(())
    }

    fn remove(&mut self, numbers: &[u64]) {
        let undeleted = self.folder.delete(numbers);
        if let Some(first) = &undeleted
            && self.state.delete_at.is_none()
        {
            self.completion.undeleted(&first.file, &first.reason);
        }
        self.state.delete_at = undeleted.map(|_| self.inbox.now() + RETRY_LAST);
    }

    fn report_length(&mut self) {
        let room = match self.state.full {
            true => 0,
            false => self.folder.room(self.ledger.count()),
        };
        let limit = self.options.reclaim_segments;
        let length = self.ledger.length();
        self.inbox
            .set_length(length, self.ledger.reclaim(limit, room));
    }

    /// Goes on in a new segment. May be called again after [`Trouble::Full`].
    fn roll(&mut self, length: u64) -> Result<(), Trouble> {
        // A segment created in a directory that replaced ours would pass every later check.
        self.check_directory().map_err(Trouble::Broken)?;
        let segment = match self.state.prepared.take() {
            Some(segment) => segment,
            None => {
                let header = self.next_header();
                let length = header.end() + length;
                self.folder.make(&header, length)?
            }
        };
        let stored = Stored {
            version: self.version(),
            segment: segment.number,
            sequence: self.sequence,
            ..self.folder.stored
        };
        if let Err(trouble) = self.folder.identify(stored) {
            self.state.prepared = Some(segment);
            return Err(trouble);
        }
        self.ledger.open(segment.number, segment.length);
        self.segment = segment;
        self.report_length();
        if !self.folder.reserve {
            self.note_full();
        }
        Ok(())
    }

    fn next_header(&self) -> SegmentHeader {
        let stored = &self.folder.stored;
        SegmentHeader {
            cluster: stored.cluster,
            node: stored.node,
            disk: stored.disk,
            boot: stored.boot,
            number: self.segment.number + 1,
            previous_end: self.segment.end,
            sequence: self.sequence,
            chain: self.chain,
            standings: self.ledger.standings(),
        }
    }

    fn timer(&mut self, seal: Option<Instant>) -> Result<(), DiskFailure> {
        self.retry()?;
        if seal.is_some_and(|at| at <= self.inbox.now()) {
            self.seal()?;
        }
        self.delete()
    }

    /// Writes an empty group: what the one before it held is acknowledged.
    fn seal(&mut self) -> Result<(), DiskFailure> {
        self.state.unsealed = None;
        self.state.group.start(&self.state.acknowledged);
        let length = self.state.group.length();
        // A full disk goes without: the next group seals as well.
        match self.place(length).and_then(|()| self.write()) {
            Ok(group) => {
                self.sync(group)?;
                self.state.acknowledged.clear();
            }
            Err(Trouble::Full) => {}
            Err(Trouble::Broken(failure)) => return Err(failure),
        }
        Ok(())
    }

    fn note_full(&mut self) {
        if !self.state.full {
            self.state.full = true;
            self.state.retry_after = RETRY_FIRST;
            self.state.retry_at = Some(self.inbox.now() + RETRY_FIRST);
            self.report_length();
            self.completion.full(true);
        }
    }

    /// Looks whether a full disk has room again, if it is time.
    fn retry(&mut self) -> Result<(), DiskFailure> {
        match self.state.retry_at {
            Some(at) if at <= self.inbox.now() => self.replenish(),
            _ => Ok(()),
        }
    }

    /// The disk has room again once it has room for a reserve.
    fn replenish(&mut self) -> Result<(), DiskFailure> {
        if settled(self.folder.replenish())? {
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
        if !self.folder.undeleted.is_empty() {
            self.remove(&[]);
        }
        let stored = Stored {
            version: self.version(),
            sequence: self.sequence,
            ..self.folder.stored
        };
        if stored != self.folder.stored {
            settled(self.folder.identify(stored))?;
        }
        Ok(())
    }
}

/// Whether it worked; a full disk is no failure.
fn settled(tried: Result<(), Trouble>) -> Result<bool, DiskFailure> {
    match tried {
        Ok(()) => Ok(true),
        Err(Trouble::Full) => Ok(false),
        Err(Trouble::Broken(failure)) => Err(failure),
    }
}

/// Adds `append` to what a group holds: of each protocol group the first and the last record.
fn note(written: &mut Vec<(GroupId, Lsn, Lsn)>, append: &Append) {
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
