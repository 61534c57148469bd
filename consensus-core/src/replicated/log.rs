//! The hosted node's disk, as one replica reconstructs it from the group's committed log.

use super::{
    command::Command,
    part::{PartCommand, PartialRecord},
    proposals::LogPosition,
    rope::{Rope, SHARED_BYTES_MIN},
};
use crate::{Boot, DecodeError, Decoder, Field, Lsn, NodeId, Wire, wire::Splices};
use alloc::{collections::VecDeque, vec::Vec};
use bytes::Bytes;
use core::marker::PhantomData;

/// Roughly the bytes that a command or a snapshot adds to each record.
const RECORD_OVERHEAD_BYTES: usize = 16;

/// The host that began an incarnation: its machine, the machine's own incarnation, and the attempt
/// number.
pub(super) type HostClaim = (NodeId, Boot, u64);

/// The effect of a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ApplyOutcome {
    /// A new incarnation has begun.
    IncarnationStarted(HostClaim),
    /// A record is durable.
    RecordWritten(Lsn),
    /// The records up to this one were released.
    Released(Lsn),
    /// No effect that a host waits for.
    NoEffect,
}

/// The encoding of a record.
#[derive(Clone, Eq, Debug)]
enum Encoding {
    Contiguous(Bytes),
    Sliced(Rope),
}

impl Encoding {
    fn len(&self) -> usize {
        match self {
            Self::Contiguous(bytes) => bytes.len(),
            Self::Sliced(rope) => rope.len(),
        }
    }

    fn to_bytes(&self) -> Bytes {
        match self {
            Self::Contiguous(bytes) => bytes.clone(),
            Self::Sliced(rope) => rope.to_bytes(),
        }
    }
}

impl PartialEq for Encoding {
    fn eq(&self, other: &Self) -> bool {
        self.to_bytes() == other.to_bytes()
    }
}

/// Appends `rope` in the encoding of a [`Bytes`] field.
fn put_rope(rope: &Rope, out: &mut Vec<u8>, splices: &mut Splices) {
    (rope.len() as u64).put(out);
    for slice in rope.slices() {
        splices.add(out, slice.clone());
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Log<R> {
    /// The latest incarnation, or zero before the first.
    pub(super) incarnation: Boot,
    pub(super) host_claim: Option<HostClaim>,
    /// The last record that took effect.
    pub(super) last_lsn: Lsn,
    /// The records that have not been released. They are valid encodings of `R`, and share the
    /// buffers of the group's entries: decoded, they would take several times the memory.
    records: VecDeque<(Lsn, Encoding)>,
    /// The total size of `records`.
    total_bytes: usize,
    partial_record: PartialRecord,
    record_type: PhantomData<fn() -> R>,
}

/// The state of a log between two records, without the records themselves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct RecordBoundary {
    incarnation: Boot,
    host_claim: Option<HostClaim>,
    pub(super) last_lsn: Lsn,
}

impl<R> From<RecordBoundary> for Log<R> {
    /// A log whose records are all released.
    fn from(RecordBoundary { incarnation, host_claim, last_lsn }: RecordBoundary) -> Self {
        Self {
            incarnation,
            host_claim,
            last_lsn,
            records: VecDeque::new(),
            total_bytes: 0,
            partial_record: PartialRecord::default(),
            record_type: PhantomData,
        }
    }
}

impl<R> Default for Log<R> {
    fn default() -> Self {
        RecordBoundary::default().into()
    }
}

impl<R: Wire> Log<R> {
    /// The log's current position.
    pub(super) fn current_position(&self) -> LogPosition {
        (self.last_lsn, self.partial_record.0.len())
    }

    /// `None` between two parts of a record.
    pub(super) fn record_boundary(&self) -> Option<RecordBoundary> {
        self.partial_record.0.is_empty().then_some(RecordBoundary {
            incarnation: self.incarnation,
            host_claim: self.host_claim,
            last_lsn: self.last_lsn,
        })
    }

    /// The approximate size of a snapshot, and of the commands that wrote the unreleased records.
    pub(super) fn bytes(&self) -> usize {
        self.total_bytes + RECORD_OVERHEAD_BYTES * self.records.len() + self.partial_record.0.len()
    }

    /// The number of unreleased records.
    pub(super) fn count(&self) -> usize {
        self.records.len()
    }

    /// The LSN of the unreleased record at `position`, counted from the oldest.
    pub(super) fn lsn_at(&self, position: usize) -> Option<Lsn> {
        self.records.get(position).map(|(lsn, _)| *lsn)
    }

    /// Decodes the unreleased records after `lsn`.
    pub(super) fn records_after(&self, lsn: Lsn) -> impl Iterator<Item = (Lsn, R)> + '_ {
        let first_index = self.records.partition_point(|(record_lsn, _)| *record_lsn <= lsn);
        self.records.range(first_index..).map(|(lsn, encoding)| {
            let record = R::decode(encoding.to_bytes());
            (*lsn, record.expect("a host writes only valid records"))
        })
    }

    /// Makes every record contiguous, so that a node that recovers from them shares their memory.
    pub(super) fn make_records_contiguous(&mut self) {
        for (_, record) in &mut self.records {
            *record = Encoding::Contiguous(record.to_bytes());
        }
    }

    /// Detaches the newest record from the buffer of its entry. `original_encoding` is the same encoding in
    /// memory that the hosted node keeps anyway. Without it, the record is copied.
    pub(super) fn detach_last(&mut self, original_encoding: Option<Rope>) {
        if let Some((_, record)) = self.records.back_mut() {
            let copy_record = || Encoding::Contiguous(Bytes::copy_from_slice(&record.to_bytes()));
            let detached_encoding = original_encoding.map_or_else(copy_record, Encoding::Sliced);
            assert_eq!(detached_encoding.len(), record.len(), "the host wrote another record");
            debug_assert!(detached_encoding == *record, "the host wrote another record");
            *record = detached_encoding;
        }
    }

    /// The same for the newest part of an incomplete record.
    pub(super) fn detach_last_part(&mut self, original_encoding: &Rope) {
        self.partial_record.0.share_last(original_encoding);
    }

    /// Encodes the whole log, without copying its long records.
    pub(super) fn encode(&self) -> Rope {
        let (mut out, mut splices) = (Vec::new(), Splices::with_bytes_min(SHARED_BYTES_MIN));
        self.incarnation.put(&mut out);
        self.host_claim.is_some().put(&mut out);
        if let Some((node, boot, attempt)) = self.host_claim {
            node.put(&mut out);
            boot.put(&mut out);
            attempt.put(&mut out);
        }
        self.last_lsn.put(&mut out);
        (self.records.len() as u64).put(&mut out);
        for (lsn, record) in &self.records {
            lsn.put(&mut out);
            match record {
                Encoding::Contiguous(bytes) => bytes.put_spliced(&mut out, &mut splices),
                Encoding::Sliced(rope) => put_rope(rope, &mut out, &mut splices),
            }
        }
        if !self.partial_record.0.is_empty() {
            put_rope(&self.partial_record.0, &mut out, &mut splices);
        }
        Rope::from_splices(out, splices)
    }

    /// Decodes what [`Self::encode`] returned.
    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = Decoder::new(bytes);
        let incarnation = Field::take(&mut input)?;
        let host_claim = match bool::take(&mut input)? {
            true => {
                Some((Field::take(&mut input)?, Field::take(&mut input)?, Field::take(&mut input)?))
            }
            false => None,
        };
        let last_lsn = Field::take(&mut input)?;
        let records = Vec::<(Lsn, Bytes)>::take(&mut input)?;
        for (_, record) in &records {
            R::decode(record.clone())?;
        }
        let partial_record = match input.remaining() {
            0 => PartialRecord::default(),
            _ => PartialRecord(Bytes::take(&mut input)?.into()),
        };
        let log = Self {
            incarnation,
            host_claim,
            last_lsn,
            total_bytes: records.iter().map(|(_, record)| record.len()).sum(),
            records: records
                .into_iter()
                .map(|(lsn, record)| (lsn, Encoding::Contiguous(record)))
                .collect(),
            partial_record,
            record_type: PhantomData,
        };
        input.finish("Snapshot")?;
        Ok(log)
    }

    /// Applies the next command of the group's log. An undecodable command was not written by a
    /// host, and is ignored.
    pub(super) fn apply(&mut self, command: Bytes) -> ApplyOutcome {
        match Command::decode(command.clone()) {
            Ok(Command::Begin { node, boot, attempt }) => {
                self.incarnation = Boot(self.incarnation.0 + 1);
                self.host_claim = Some((node, boot, attempt));
                self.partial_record = PartialRecord::default();
                ApplyOutcome::IncarnationStarted((node, boot, attempt))
            }
            Ok(Command::Write { run: incarnation, previous: previous_lsn, lsn, record })
                if incarnation == self.incarnation && previous_lsn == self.last_lsn =>
            {
                // Not validated, which would decode it on every replica: only a host writes records.
                self.write(lsn, Encoding::Contiguous(record))
            }
            Ok(Command::Release { run: incarnation, before: before_lsn })
                if incarnation == self.incarnation =>
            {
                let released_count = self.records.partition_point(|(lsn, _)| *lsn < before_lsn);
                let mut outcome = ApplyOutcome::NoEffect;
                for (lsn, record) in self.records.drain(..released_count) {
                    self.total_bytes -= record.len();
                    outcome = ApplyOutcome::Released(lsn);
                }
                outcome
            }
            Ok(Command::Write { .. } | Command::Release { .. }) => ApplyOutcome::NoEffect,
            Err(_) => match PartCommand::decode(command) {
                Ok(PartCommand::Part {
                    incarnation,
                    previous_lsn,
                    lsn,
                    offset,
                    is_last,
                    bytes,
                }) if incarnation == self.incarnation && previous_lsn == self.last_lsn => {
                    match self.partial_record.add_part(offset, is_last, bytes) {
                        Some(record) => self.write(lsn, Encoding::Sliced(record)),
                        None => ApplyOutcome::NoEffect,
                    }
                }
                Ok(PartCommand::Part { .. }) | Err(_) => ApplyOutcome::NoEffect,
            },
        }
    }

    fn write(&mut self, lsn: Lsn, record: Encoding) -> ApplyOutcome {
        self.last_lsn = lsn;
        self.total_bytes += record.len();
        self.records.push_back((lsn, record));
        ApplyOutcome::RecordWritten(lsn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    #[derive(Clone, PartialEq, Eq, Debug)]
    enum TestRecord {
        Text { text: Bytes },
    }

    crate::codec! {
        TestRecord version 1 {
            1 since 1 Log => Text { text },
        }
    }

    fn test_record() -> TestRecord {
        TestRecord::Text { text: "a record".into() }
    }

    fn encoded(command: &impl Wire) -> Bytes {
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        bytes.into()
    }

    /// A command with some bytes of the record, from incarnation `incarnation`.
    fn part_command(incarnation: u32, byte_range: core::ops::Range<usize>) -> Bytes {
        let full_record = encoded(&test_record());
        let end_offset = byte_range.end.min(full_record.len());
        encoded(&PartCommand::Part {
            incarnation: Boot(incarnation),
            previous_lsn: Lsn(0),
            lsn: Lsn(1),
            offset: byte_range.start as u64,
            is_last: end_offset == full_record.len(),
            bytes: Bytes::copy_from_slice(&full_record[byte_range.start..end_offset]),
        })
    }

    /// A log in which one incarnation has begun.
    fn started_log() -> Log<TestRecord> {
        let mut log = Log::default();
        log.apply(encoded(&Command::Begin { node: NodeId(1), boot: Boot(1), attempt: 1 }));
        log
    }

    #[test]
    fn a_split_record_takes_effect_with_its_last_part() {
        let mut log = started_log();
        assert_eq!(log.apply(part_command(1, 0..5)), ApplyOutcome::NoEffect);
        assert_eq!(log.count(), 0);
        // A replica that receives a snapshot between two parts can complete the record.
        let mut log =
            Log::<TestRecord>::decode(log.encode().to_bytes()).expect("it was just encoded");
        assert_eq!(log.apply(part_command(1, 5..99)), ApplyOutcome::RecordWritten(Lsn(1)));
        assert!(log.records_after(Lsn::ZERO).eq([(Lsn(1), test_record())]));
        assert_eq!(Log::decode(log.encode().to_bytes()).as_ref(), Ok(&log));
    }

    #[test]
    fn parts_with_a_gap_or_from_an_older_incarnation_are_ignored() {
        for parts in [
            vec![part_command(1, 0..5), part_command(1, 6..99)],
            vec![part_command(1, 5..99)],
            vec![part_command(0, 0..99)],
        ] {
            let mut log = started_log();
            for part in parts {
                assert_eq!(log.apply(part), ApplyOutcome::NoEffect);
            }
            assert_eq!((log.last_lsn, log.count()), (Lsn::ZERO, 0));
        }
    }
}
