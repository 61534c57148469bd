//! A run is a range of consecutive entries in one buffer. It is encoded once and shared by the log,
//! the disk, every follower and the application, at the cost of one reference count update per
//! handover.

use crate::{Epoch, Field, Index, Lsn, wire};
use alloc::{sync::Arc, vec::Vec};
use bytes::Bytes;
use core::{
    fmt,
    hash::{Hash, Hasher},
    ops::{Deref, Range, RangeInclusive},
};

/// The kind of the entries in a run. A run has a single kind: entries other than commands are rare
/// and are appended individually.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(u8)]
pub enum EntryKind {
    /// A command for the application.
    #[default]
    Command = 0,
    /// An empty entry: the first entry of a term, or one that fills a gap.
    Noop = 1,
    /// The membership of the group.
    Membership = 2,
}

/// The position and kind of a run's entries, fixed once the leader has appended them.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Place {
    /// Index of the first entry.
    pub first: Index,
    /// The term or ballot in which the entries were appended.
    pub epoch: Epoch,
    /// The epoch of the entry before the first [Ongaro14 §3.5].
    pub previous: Epoch,
    /// The kind of the entries.
    pub kind: EntryKind,
}

/// Commands that have not been assigned log indexes yet.
///
/// ```
/// use consensus_core::log::{Commands, Place};
/// let mut commands = Commands::default();
/// commands.push(b"x = 1");
/// commands.push(b"y = 2");
/// let run = commands.place(Place { first: consensus_core::Index(7), ..Place::default() });
/// assert_eq!(run.last(), consensus_core::Index(8));
/// assert_eq!(run.iter().nth(1), Some(&b"y = 2"[..]));
/// ```
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Commands {
    /// The concatenated payloads.
    payloads: Vec<u8>,
    end_offsets: EndOffsets,
}

/// The end offset of every payload except the last. A single command, the usual case for a client
/// that waits for each response, thus needs no allocation for offsets.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
enum EndOffsets {
    /// There are no payloads.
    #[default]
    None,
    /// There is one more payload than there are offsets.
    AllButLast(Vec<u32>),
}

impl EndOffsets {
    #[inline]
    fn as_slice(&self) -> &[u32] {
        match self {
            Self::None => &[],
            Self::AllButLast(end_offsets) => end_offsets,
        }
    }

    #[inline]
    const fn count(&self) -> usize {
        match self {
            Self::None => 0,
            Self::AllButLast(end_offsets) => end_offsets.len() + 1,
        }
    }
}

impl Commands {
    /// The maximum total payload size of a run, in bytes.
    pub const BYTES_MAX: usize = 1 << 30;

    /// Creates an empty list with capacity for `capacity_bytes` of payload.
    #[must_use]
    pub fn with_room(capacity_bytes: usize) -> Self {
        Self { payloads: Vec::with_capacity(capacity_bytes), end_offsets: EndOffsets::None }
    }

    /// Creates a list with a single command.
    #[inline]
    #[must_use]
    pub fn one(command: &[u8]) -> Self {
        let mut commands = Self::default();
        commands.push(command);
        commands
    }

    /// Appends a command.
    ///
    /// # Panics
    /// If the payloads exceed [`Commands::BYTES_MAX`]. Callers must limit their batches.
    #[inline]
    pub fn push(&mut self, command: &[u8]) {
        self.push_with(|payloads| payloads.extend_from_slice(command));
    }

    /// Appends a command that `write_payload` adds to the end of the buffer, so that the caller needs no
    /// buffer of its own to assemble it.
    ///
    /// # Panics
    /// Like [`Commands::push`].
    #[inline]
    pub fn push_with(&mut self, write_payload: impl FnOnce(&mut Vec<u8>)) {
        let end_offset = self.payloads.len() as u32;
        match &mut self.end_offsets {
            EndOffsets::None => self.end_offsets = EndOffsets::AllButLast(Vec::new()),
            EndOffsets::AllButLast(end_offsets) => end_offsets.push(end_offset),
        }
        write_payload(&mut self.payloads);
        self.assert_size_limit();
    }

    /// Appends all commands of `other`.
    #[inline]
    pub fn append(&mut self, other: Self) {
        let EndOffsets::AllButLast(end_offsets) = &mut self.end_offsets else {
            *self = other;
            return;
        };
        let EndOffsets::AllButLast(other_end_offsets) = other.end_offsets else {
            return;
        };
        let offset_shift = self.payloads.len() as u32;
        end_offsets.push(offset_shift);
        end_offsets
            .extend(other_end_offsets.into_iter().map(|end_offset| end_offset + offset_shift));
        self.payloads.extend_from_slice(&other.payloads);
        self.assert_size_limit();
    }

    #[inline]
    fn assert_size_limit(&self) {
        let bytes = self.payload_bytes();
        assert!(bytes <= Self::BYTES_MAX, "a run of {bytes} bytes exceeds the bound");
    }

    /// The number of commands.
    #[inline]
    #[must_use]
    pub const fn count(&self) -> usize {
        self.end_offsets.count()
    }

    /// Whether there are no commands.
    #[inline]
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        matches!(self.end_offsets, EndOffsets::None)
    }

    /// The total payload size in bytes.
    #[inline]
    #[must_use]
    pub const fn payload_bytes(&self) -> usize {
        self.payloads.len()
    }

    /// The commands in order.
    #[inline]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> + '_ {
        iter_payloads(&self.payloads, self.end_offsets.as_slice(), 0, self.count())
    }

    /// Assigns the commands their log position. Does not copy them unless the buffer's capacity is
    /// much larger than its content, because the log's memory limit counts only payload bytes.
    ///
    /// # Panics
    /// If there are no commands.
    #[inline]
    #[must_use]
    pub fn place(mut self, run_position: Place) -> Run {
        assert!(!self.is_empty(), "a run has at least one entry");
        if self.payloads.capacity() / 4 * 3 > self.payloads.len() + 64 {
            self.payloads.shrink_to_fit();
        }
        Run::new(run_position, Payloads::Owned(self.payloads), self.end_offsets)
    }
}

/// Iterates over `count` payloads after skipping `skipped_count`. `end_offsets` has the end offset of every payload
/// except the last.
#[inline]
fn iter_payloads<'a>(
    payloads: &'a [u8],
    end_offsets: &'a [u32],
    skipped_count: usize,
    count: usize,
) -> impl ExactSizeIterator<Item = &'a [u8]> + 'a {
    let mut start_offset = match skipped_count {
        0 => 0,
        skipped_count => end_offsets[skipped_count - 1] as usize,
    };
    (skipped_count..skipped_count + count).map(move |payload_index| {
        let end_offset = end_offsets
            .get(payload_index)
            .map_or(payloads.len(), |end_offset| *end_offset as usize);
        let payload = &payloads[start_offset..end_offset];
        start_offset = end_offset;
        payload
    })
}

/// Decoded payloads of at least this total size stay in their receive buffer. Smaller ones are
/// copied, because they may share the buffer with other messages and would keep those alive.
const ZERO_COPY_BYTES_MIN: usize = 16 << 10;

/// The buffer that holds a run's payloads.
enum Payloads {
    /// Owned: commands that were appended on this node, or a copy of a small message.
    Owned(Vec<u8>),
    /// A slice of a received message.
    Received(Bytes),
    /// The run is a placeholder: its `count` payloads are only in the WAL, in these `records`.
    Evicted { count: u32, bytes: u32, records: (Lsn, Lsn) },
}

impl Deref for Payloads {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Owned(bytes) => bytes,
            Self::Received(bytes) => bytes,
            Self::Evicted { .. } => {
                panic!("evicted entries must be read back before they are used")
            }
        }
    }
}

/// The immutable entries and position that all slices of a run share.
struct RunData {
    position: Place,
    /// The concatenated payloads of at least one entry.
    payloads: Payloads,
    end_offsets: EndOffsets,
}

/// The owner of a [`Bytes`] that points into a run.
struct PayloadOwner(Arc<RunData>);

impl AsRef<[u8]> for PayloadOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0.payloads
    }
}

/// Consecutive entries that one leader appended in one epoch. A run is two words in size and
/// reference-counted, so its payloads are never copied when it is moved or cloned.
///
/// A slice of a run ([`Run::cut`]) shares its buffer. Two runs are equal if their entries are
/// equal, regardless of how they were sliced.
///
/// An [`Epoch`] holds a Raft term or a ballot, so both kinds of log use this type. All entries of a
/// run have the same kind, so commands do not pay for a per-entry field that only no-ops and
/// membership entries need.
#[derive(Clone)]
#[doc(alias = "Entries")]
pub struct Run {
    shared: Arc<RunData>,
    skipped_count: u32,
    count: u32,
}

impl Run {
    #[inline]
    fn new(run_position: Place, payloads: Payloads, end_offsets: EndOffsets) -> Self {
        let count = end_offsets.count() as u32;
        Self {
            shared: Arc::new(RunData { position: run_position, payloads, end_offsets }),
            skipped_count: 0,
            count,
        }
    }

    /// A run that stands for `count` evicted entries with `bytes` of payload.
    pub(super) fn placeholder(
        run_position: Place,
        count: usize,
        bytes: usize,
        records: RangeInclusive<Lsn>,
    ) -> Self {
        let (count, bytes, records) = (count as u32, bytes as u32, records.into_inner());
        let payloads = Payloads::Evicted { count, bytes, records };
        Self { count, ..Self::new(run_position, payloads, EndOffsets::None) }
    }

    /// Whether this is a placeholder, whose payloads are [on disk only](super::Eviction).
    /// Placeholders exist only inside a log, never in a message, a record or an event.
    #[inline]
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        matches!(self.shared.payloads, Payloads::Evicted { .. })
    }

    /// The records and the entries of the whole placeholder of which this run is a slice.
    pub(super) fn evicted_ranges(&self) -> Option<(RangeInclusive<Lsn>, RangeInclusive<Index>)> {
        let Payloads::Evicted { count, records, .. } = self.shared.payloads else {
            return None;
        };
        let first_index = self.shared.position.first;
        let last_index = Index(first_index.0 + u64::from(count) - 1);
        Some((records.0..=records.1, first_index..=last_index))
    }

    /// A run with a single entry: a no-op or a membership.
    #[must_use]
    pub fn single(run_position: Place, payload: &[u8]) -> Self {
        Commands::one(payload).place(run_position)
    }

    /// The number of entries.
    #[inline]
    #[must_use]
    pub const fn count(&self) -> usize {
        self.count as usize
    }

    /// The index of the first entry.
    #[inline]
    #[must_use]
    pub fn first(&self) -> Index {
        Index(self.shared.position.first.0 + u64::from(self.skipped_count))
    }

    /// The index of the last entry.
    #[inline]
    #[must_use]
    pub fn last(&self) -> Index {
        Index(self.shared.position.first.0 + u64::from(self.skipped_count + self.count) - 1)
    }

    /// The epoch of every entry.
    #[inline]
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.shared.position.epoch
    }

    /// The epoch of the entry before the first.
    #[inline]
    #[must_use]
    pub fn previous(&self) -> Epoch {
        if self.skipped_count > 0 {
            self.shared.position.epoch
        } else {
            self.shared.position.previous
        }
    }

    /// The kind of the entries.
    #[inline]
    #[must_use]
    pub fn kind(&self) -> EntryKind {
        self.shared.position.kind
    }

    /// The offset at which payload number `position`, counted from zero, starts in the shared buffer.
    #[inline]
    fn payload_offset(&self, position: u32) -> usize {
        if position == 0 {
            return 0;
        }
        if let Some(end_offset) = self.shared.end_offsets.as_slice().get(position as usize - 1) {
            return *end_offset as usize;
        }
        match &self.shared.payloads {
            // A placeholder knows only its total size, and assumes entries of equal size.
            Payloads::Evicted { count: total_count, bytes, .. } => {
                (u64::from(*bytes) * u64::from(position) / u64::from(*total_count)) as usize
            }
            payloads => payloads.len(),
        }
    }

    /// The total payload size of the entries in this slice, in bytes.
    #[inline]
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.payload_offset(self.skipped_count + self.count)
            - self.payload_offset(self.skipped_count)
    }

    /// The payloads in order.
    #[inline]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> + '_ {
        let (skipped_count, count) = (self.skipped_count as usize, self.count());
        iter_payloads(
            &self.shared.payloads,
            self.shared.end_offsets.as_slice(),
            skipped_count,
            count,
        )
    }

    /// Like [`Run::iter`], but each payload keeps this run's buffer alive instead of borrowing it.
    pub(crate) fn shared_payloads(&self) -> impl Iterator<Item = Bytes> + '_ {
        let buffer = Bytes::from_owner(PayloadOwner(self.shared.clone()));
        self.iter().map(move |payload| buffer.slice_ref(payload))
    }

    /// The entries whose indexes are in `range`, sharing this run's buffer. `None` if there are
    /// none.
    #[inline]
    #[must_use]
    pub fn cut(&self, range: Range<Index>) -> Option<Self> {
        let first_index = self.first().max(range.start);
        let end_index = self.last().next().min(range.end);
        if first_index >= end_index {
            return None;
        }
        Some(Self {
            shared: self.shared.clone(),
            skipped_count: self.skipped_count + (first_index.0 - self.first().0) as u32,
            count: (end_index.0 - first_index.0) as u32,
        })
    }
}

impl Run {
    /// The longest prefix with at most `bytes_max` of payload, but at least one entry.
    #[must_use]
    pub fn beginning(&self, bytes_max: usize) -> Self {
        if self.payload_bytes() <= bytes_max {
            return self.clone();
        }
        // The whole run does not fit, so the last entry can be left out of the search.
        let (skipped_count, last_position) =
            (self.skipped_count as usize, (self.skipped_count + self.count) as usize - 1);
        let end_offset_max = self.payload_offset(self.skipped_count) + bytes_max;
        let count = self.shared.end_offsets.as_slice()[skipped_count..last_position]
            .partition_point(|end_offset| *end_offset as usize <= end_offset_max)
            .max(1);
        Self { shared: self.shared.clone(), skipped_count: self.skipped_count, count: count as u32 }
    }
}

impl PartialEq for Run {
    fn eq(&self, other: &Self) -> bool {
        self.first() == other.first()
            && self.count == other.count
            && self.kind() == other.kind()
            && self.epoch() == other.epoch()
            && self.previous() == other.previous()
            && self.iter().eq(other.iter())
    }
}

impl Eq for Run {}

impl Hash for Run {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.first(), self.count, self.kind(), self.epoch(), self.previous()).hash(state);
        self.iter().for_each(|payload| payload.hash(state));
    }
}

/// Formats the first few payloads, truncating long ones.
fn fmt_payloads<'a>(
    payloads: impl Iterator<Item = &'a [u8]>,
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    let mut omitted_count = 0;
    for (position, payload) in payloads.enumerate() {
        if position >= 4 {
            omitted_count += 1;
            continue;
        }
        let prefix = &payload[..payload.len().min(16)];
        let ellipsis = if prefix.len() < payload.len() { "…" } else { "" };
        write!(f, " \"{}{ellipsis}\"", prefix.escape_ascii())?;
    }
    if omitted_count > 0 {
        write!(f, " … {omitted_count} more")?;
    }
    Ok(())
}

impl fmt::Debug for Commands {
    /// Formats as `[ "x = 1" "y = 2" ]`, with the payloads shown as in a [`Run`].
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        fmt_payloads(self.iter(), f)?;
        f.write_str(" ]")
    }
}

impl fmt::Debug for Run {
    /// Formats as `[7..=8 @3 "x = 1" "y = 2"]`. Long payloads are truncated.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}", self.first())?;
        if self.count > 1 {
            write!(f, "..={}", self.last())?;
        }
        write!(f, " @{}", self.epoch())?;
        match self.kind() {
            EntryKind::Command => {}
            kind => write!(f, " {kind:?}")?,
        }
        match self.is_evicted() {
            true => f.write_str(" evicted")?,
            false => fmt_payloads(self.iter(), f)?,
        }
        f.write_str("]")
    }
}

impl Run {
    /// Encodes everything except the payloads, and returns their range in the shared buffer.
    #[inline]
    fn put_header(&self, out: &mut Vec<u8>) -> Range<usize> {
        wire::put_varint(self.first().0, out);
        self.epoch().put(out);
        self.previous().put(out);
        out.push(self.kind() as u8);
        wire::put_varint(self.count() as u64, out);
        for payload in self.iter() {
            wire::put_varint(payload.len() as u64, out);
        }
        self.payload_offset(self.skipped_count)
            ..self.payload_offset(self.skipped_count + self.count)
    }
}

impl Field for Run {
    fn put(&self, out: &mut Vec<u8>) {
        let payload_range = self.put_header(out);
        // Leave room for the fields that follow, or their few bytes would force a reallocation.
        out.reserve(payload_range.len() + 32);
        out.extend_from_slice(&self.shared.payloads[payload_range]);
    }

    fn put_spliced(&self, out: &mut Vec<u8>, splices: &mut wire::Splices) {
        if self.payload_bytes() < wire::SPLICED_BYTES_MIN {
            return self.put(out);
        }
        let payload_range = self.put_header(out);
        let buffer = Bytes::from_owner(PayloadOwner(self.shared.clone()));
        splices.add(out, buffer.slice(payload_range));
    }

    fn take(input: &mut wire::Decoder) -> Result<Self, wire::DecodeError> {
        let first_index = Index::take(input)?;
        let run_position = Place {
            first: first_index,
            epoch: Field::take(input)?,
            previous: Field::take(input)?,
            kind: match input.byte("entry kind")? {
                0 => EntryKind::Command,
                1 => EntryKind::Noop,
                2 => EntryKind::Membership,
                kind => {
                    return Err(wire::DecodeError::UnknownKind { kind, what: "entry" });
                }
            },
        };
        let entry_count = input.count(1, "entries of a run")?;
        let range_error = wire::DecodeError::OutOfRange { what: "run" };
        if entry_count == 0
            || first_index.0 == 0
            || first_index.0.checked_add(entry_count as u64).is_none()
        {
            return Err(range_error);
        }
        let mut end_offsets = Vec::with_capacity((entry_count - 1).min(input.remaining()));
        let mut end_offset = 0u64;
        for entry_index in 0..entry_count {
            if entry_index > 0 {
                end_offsets.push(end_offset as u32);
            }
            end_offset =
                end_offset.checked_add(input.varint("entry length")?).ok_or(range_error.clone())?;
            if end_offset > input.remaining() as u64 || end_offset > Commands::BYTES_MAX as u64 {
                return Err(range_error);
            }
        }
        let received_bytes = input.slice(end_offset as usize, "payloads of a run")?;
        let payloads = if received_bytes.len() >= ZERO_COPY_BYTES_MIN {
            Payloads::Received(received_bytes)
        } else {
            Payloads::Owned(received_bytes.to_vec())
        };
        Ok(Self::new(run_position, payloads, EndOffsets::AllButLast(end_offsets)))
    }
}
