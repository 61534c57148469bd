//! The hosted node's disk, as one replica reconstructs it from the group's committed log.

use super::{
    command::Command,
    part::{Begun, Long},
    proposals::Reached,
};
use crate::{Boot, DecodeError, Decoder, Field, Lsn, NodeId, Wire};
use alloc::{collections::VecDeque, vec::Vec};
use bytes::Bytes;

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
    /// The records that have not been released.
    pub(super) records: Vec<(Lsn, R)>,
    /// The encoded size of each of `records`, and the sum.
    sizes: VecDeque<usize>,
    bytes: usize,
    begun: Begun,
}

impl<R> Default for Log<R> {
    fn default() -> Self {
        Self {
            run: Boot(0),
            holder: None,
            last: Lsn::ZERO,
            records: Vec::new(),
            sizes: VecDeque::new(),
            bytes: 0,
            begun: Begun::default(),
        }
    }
}

impl<R: Wire> Log<R> {
    /// The log's current position.
    pub(super) fn reached(&self) -> Reached {
        (self.last, self.begun.0.len())
    }

    /// The size of the records that have not been released, which is about that of a snapshot.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Encodes the whole log.
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.bytes + 16 * self.records.len());
        self.run.put(&mut out);
        self.holder.is_some().put(&mut out);
        if let Some((node, boot, attempt)) = self.holder {
            node.put(&mut out);
            boot.put(&mut out);
            attempt.put(&mut out);
        }
        self.last.put(&mut out);
        let records = self.records.iter().map(|(lsn, record)| {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            (*lsn, Bytes::from(bytes))
        });
        records.collect::<Vec<_>>().put(&mut out);
        if !self.begun.0.is_empty() {
            Bytes::copy_from_slice(&self.begun.0).put(&mut out);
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
        let sizes: VecDeque<_> = records.iter().map(|(_, record)| record.len()).collect();
        let records = records.into_iter();
        let records = records.map(|(lsn, record)| Ok((lsn, R::decode(record)?)));
        let begun = match input.remaining() {
            0 => Begun::default(),
            _ => Begun(Bytes::take(&mut input)?.into()),
        };
        let log = Self {
            run,
            holder,
            last,
            records: records.collect::<Result<_, DecodeError>>()?,
            bytes: sizes.iter().sum(),
            sizes,
            begun,
        };
        input.finish("Snapshot")?;
        Ok(log)
    }

    /// Applies the next command of the group's log. An undecodable command was not written by a
    /// host, and is ignored.
    pub(super) fn apply(&mut self, command: &[u8]) -> Applied {
        let command = Bytes::copy_from_slice(command);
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
                self.records.drain(..old);
                self.bytes -= self.sizes.drain(..old).sum::<usize>();
                Applied::Nothing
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
        let size = record.len();
        match R::decode(record) {
            Ok(record) => {
                self.last = lsn;
                self.sizes.push_back(size);
                self.bytes += size;
                self.records.push((lsn, record));
                Applied::Wrote(lsn)
            }
            Err(_) => Applied::Nothing,
        }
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

    fn encoded(command: &impl Wire) -> Vec<u8> {
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        bytes
    }

    /// A command with some bytes of the record, from incarnation `run`.
    fn part(run: u32, bytes: core::ops::Range<usize>) -> Vec<u8> {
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
        log.apply(&encoded(&Command::Begin {
            node: NodeId(1),
            boot: Boot(1),
            attempt: 1,
        }));
        log
    }

    #[test]
    fn a_record_in_parts_counts_when_all_have_come() {
        let mut log = begun();
        assert_eq!(log.apply(&part(1, 0..5)), Applied::Nothing);
        assert_eq!(log.records, []);
        // A replica that receives a snapshot between two parts can complete the record.
        let mut log = Log::<Fact>::decode(log.encode()).expect("it was just encoded");
        assert_eq!(log.apply(&part(1, 5..99)), Applied::Wrote(Lsn(1)));
        assert_eq!(log.records, [(Lsn(1), fact())]);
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
                assert_eq!(log.apply(&part), Applied::Nothing);
            }
            assert_eq!((log.last, log.records), (Lsn::ZERO, vec![]));
        }
    }
}
