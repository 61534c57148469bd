//! The hosted node's disk, as one replica reconstructs it from the group's committed log.

use super::{
    command::Command,
    part::{Begun, Long},
    proposals::Reached,
};
use crate::{Boot, DecodeError, Decoder, Field, Lsn, NodeId, Wire, wire::put_payload};
use alloc::{collections::VecDeque, vec::Vec};
use bytes::Bytes;
use core::marker::PhantomData;

/// Roughly the bytes that a command or a snapshot adds to each record.
const RECORD_OVERHEAD: usize = 16;

/// The host that began an incarnation: its machine, the machine's own incarnation, and the attempt
/// number.
pub(super) type Holder = (NodeId, Boot, u64);

/// The effect of a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Applied {
    /// A new incarnation has begun.
    Began(Holder),
    /// A record is durable.
    Wrote(Lsn),
    /// The records up to this one were released.
    Released(Lsn),
    /// No effect that a host waits for.
    Nothing,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Log<R> {
    /// The latest incarnation, or zero before the first.
    pub(super) run: Boot,
    pub(super) holder: Option<Holder>,
    /// The last record that took effect.
    pub(super) last: Lsn,
    /// The records that have not been released. They are valid encodings of `R`, and share the
    /// buffers of the group's entries: decoded, they would take several times the memory.
    records: VecDeque<(Lsn, Bytes)>,
    /// The total size of `records`.
    bytes: usize,
    begun: Begun,
    record: PhantomData<fn() -> R>,
}

/// The state of a log between two records, without the records themselves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Position {
    run: Boot,
    holder: Option<Holder>,
    pub(super) last: Lsn,
}

impl<R> From<Position> for Log<R> {
    /// A log whose records are all released.
    fn from(Position { run, holder, last }: Position) -> Self {
        Self {
            run,
            holder,
            last,
            records: VecDeque::new(),
            bytes: 0,
            begun: Begun::default(),
            record: PhantomData,
        }
    }
}

impl<R> Default for Log<R> {
    fn default() -> Self {
        Position::default().into()
    }
}

impl<R: Wire> Log<R> {
    /// The log's current position.
    pub(super) fn reached(&self) -> Reached {
        (self.last, self.begun.0.len())
    }

    /// `None` between two parts of a record.
    pub(super) fn position(&self) -> Option<Position> {
        self.begun.0.is_empty().then_some(Position {
            run: self.run,
            holder: self.holder,
            last: self.last,
        })
    }

    /// The approximate size of a snapshot, and of the commands that wrote the unreleased records.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + RECORD_OVERHEAD * self.records.len() + self.begun.0.len()
    }

    /// The number of unreleased records.
    pub(super) fn count(&self) -> usize {
        self.records.len()
    }

    /// The LSN of the unreleased record at `place`, counted from the oldest.
    pub(super) fn lsn_at(&self, place: usize) -> Option<Lsn> {
        self.records.get(place).map(|(lsn, _)| *lsn)
    }

    /// Decodes the unreleased records after `lsn`.
    pub(super) fn records_after(&self, lsn: Lsn) -> impl Iterator<Item = (Lsn, R)> + '_ {
        let first = self.records.partition_point(|(held, _)| *held <= lsn);
        self.records.range(first..).map(|(lsn, bytes)| {
            let record = R::decode(bytes.clone());
            (*lsn, record.expect("only valid records are kept"))
        })
    }

    /// Encodes the whole log.
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.bytes());
        self.run.put(&mut out);
        self.holder.is_some().put(&mut out);
        if let Some((node, boot, attempt)) = self.holder {
            node.put(&mut out);
            boot.put(&mut out);
            attempt.put(&mut out);
        }
        self.last.put(&mut out);
        (self.records.len() as u64).put(&mut out);
        for (lsn, record) in &self.records {
            lsn.put(&mut out);
            record.put(&mut out);
        }
        if !self.begun.0.is_empty() {
            put_payload(&self.begun.0, &mut out);
        }
        out.into()
    }

    /// Decodes what [`Self::encode`] returned.
    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = Decoder::new(bytes);
        let run = Field::take(&mut input)?;
        let holder = match bool::take(&mut input)? {
            true => Some((
                Field::take(&mut input)?,
                Field::take(&mut input)?,
                Field::take(&mut input)?,
            )),
            false => None,
        };
        let last = Field::take(&mut input)?;
        let records = Vec::<(Lsn, Bytes)>::take(&mut input)?;
        for (_, record) in &records {
            R::decode(record.clone())?;
        }
        let begun = match input.remaining() {
            0 => Begun::default(),
            _ => Begun(Bytes::take(&mut input)?.into()),
        };
        let log = Self {
            run,
            holder,
            last,
            bytes: records.iter().map(|(_, record)| record.len()).sum(),
            records: records.into(),
            begun,
            record: PhantomData,
        };
        input.finish("Snapshot")?;
        Ok(log)
    }

    /// Applies the next command of the group's log. An undecodable command was not written by a
    /// host, and is ignored.
    pub(super) fn apply(&mut self, command: Bytes) -> Applied {
        match Command::decode(command.clone()) {
            Ok(Command::Begin {
                node,
                boot,
                attempt,
            }) => {
                self.run = Boot(self.run.0 + 1);
                self.holder = Some((node, boot, attempt));
                self.begun = Begun::default();
                Applied::Began((node, boot, attempt))
            }
            Ok(Command::Write {
                run,
                previous,
                lsn,
                record,
            }) if run == self.run && previous == self.last => self.write(lsn, record),
            Ok(Command::Release { run, before }) if run == self.run => {
                let old = self.records.partition_point(|(lsn, _)| *lsn < before);
                let mut applied = Applied::Nothing;
                for (lsn, record) in self.records.drain(..old) {
                    self.bytes -= record.len();
                    applied = Applied::Released(lsn);
                }
                applied
            }
            Ok(Command::Write { .. } | Command::Release { .. }) => Applied::Nothing,
            Err(_) => match Long::decode(command) {
                Ok(Long::Part {
                    run,
                    previous,
                    lsn,
                    at,
                    is_last,
                    bytes,
                }) if run == self.run && previous == self.last => {
                    match self.begun.take(at, is_last, &bytes) {
                        Some(record) => self.write(lsn, record),
                        None => Applied::Nothing,
                    }
                }
                Ok(Long::Part { .. }) | Err(_) => Applied::Nothing,
            },
        }
    }

    fn write(&mut self, lsn: Lsn, record: Bytes) -> Applied {
        if R::decode(record.clone()).is_err() {
            return Applied::Nothing;
        }
        self.last = lsn;
        self.bytes += record.len();
        self.records.push_back((lsn, record));
        Applied::Wrote(lsn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    #[derive(Clone, PartialEq, Eq, Debug)]
    enum Fact {
        Text { text: Bytes },
    }

    crate::codec! {
        Fact version 1 {
            1 since 1 Log => Text { text },
        }
    }

    fn fact() -> Fact {
        Fact::Text {
            text: "a record".into(),
        }
    }

    fn encoded(command: &impl Wire) -> Bytes {
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        bytes.into()
    }

    /// A command with some bytes of the record, from incarnation `run`.
    fn part(run: u32, bytes: core::ops::Range<usize>) -> Bytes {
        let whole = encoded(&fact());
        let end = bytes.end.min(whole.len());
        encoded(&Long::Part {
            run: Boot(run),
            previous: Lsn(0),
            lsn: Lsn(1),
            at: bytes.start as u64,
            is_last: end == whole.len(),
            bytes: Bytes::copy_from_slice(&whole[bytes.start..end]),
        })
    }

    /// A log in which one incarnation has begun.
    fn begun() -> Log<Fact> {
        let mut log = Log::default();
        log.apply(encoded(&Command::Begin {
            node: NodeId(1),
            boot: Boot(1),
            attempt: 1,
        }));
        log
    }

    #[test]
    fn a_record_in_parts_counts_when_all_have_come() {
        let mut log = begun();
        assert_eq!(log.apply(part(1, 0..5)), Applied::Nothing);
        assert_eq!(log.count(), 0);
        // A replica that receives a snapshot between two parts can complete the record.
        let mut log = Log::<Fact>::decode(log.encode()).expect("it was just encoded");
        assert_eq!(log.apply(part(1, 5..99)), Applied::Wrote(Lsn(1)));
        assert!(log.records_after(Lsn::ZERO).eq([(Lsn(1), fact())]));
        assert_eq!(Log::decode(log.encode()).as_ref(), Ok(&log));
    }

    #[test]
    fn parts_with_a_gap_or_of_an_older_run_are_no_record() {
        for parts in [
            vec![part(1, 0..5), part(1, 6..99)],
            vec![part(1, 5..99)],
            vec![part(0, 0..99)],
        ] {
            let mut log = begun();
            for part in parts {
                assert_eq!(log.apply(part), Applied::Nothing);
            }
            assert_eq!((log.last, log.count()), (Lsn::ZERO, 0));
        }
    }
}
