//! Support for state machines that persist their own state: entries that they applied before a
//! restart are not applied again.

use super::session::Sessions;
use crate::{ClientId, Decoder, Field, Index, Sequence, wire};
use alloc::{collections::BTreeSet, vec::Vec};

/// The last index that a state machine had applied when its node started. Zero for an in-memory
/// state machine.
#[derive(Debug, Default)]
pub(super) struct Stored {
    through: Index,
    /// Commands that were applied, but whose results the state machine no longer knew after a
    /// restart.
    lost: BTreeSet<(ClientId, Sequence)>,
}

impl Stored {
    /// Records that the state machine has applied all entries up to `through`.
    pub(super) const fn resume(&mut self, through: Index) {
        self.through = through;
    }

    #[inline]
    pub(super) const fn through(&self) -> Index {
        self.through
    }

    /// Whether the state machine had already applied the entry at `index` when it started.
    #[inline]
    pub(super) const fn contains(&self, index: Index) -> bool {
        index.0 <= self.through.0
    }

    #[cold]
    pub(super) fn lose(&mut self, client: ClientId, sequence: Sequence) {
        self.lost.insert((client, sequence));
    }

    #[inline]
    pub(super) fn has_lost(&self, client: ClientId, sequence: Sequence) -> bool {
        !self.lost.is_empty() && self.lost.contains(&(client, sequence))
    }

    /// Appends to a snapshot the index of the last applied command, and the commands whose results
    /// are lost. The index of an in-memory state machine is zero.
    pub(super) fn put(&self, last: Index, sessions: &Sessions, out: &mut Vec<u8>) {
        last.put(out);
        // Omit results that the sessions have evicted, which can no longer be requested.
        let lost = self.lost.iter();
        let lost: Vec<_> = lost
            .filter(|(client, sequence)| sessions.remembers(*client, *sequence))
            .collect();
        wire::put_varint(lost.len() as u64, out);
        for (client, sequence) in lost {
            client.put(out);
            sequence.put(out);
        }
    }

    /// Decodes the output of [`put`](Self::put). Releases before 0.1.3 write nothing for an
    /// in-memory state machine.
    pub(super) fn take(input: &mut Decoder) -> Result<(Index, Self), &'static str> {
        let mut stored = Self::default();
        if input.remaining() == 0 {
            return Ok((Index::ZERO, stored));
        }
        let mut read = || {
            let last = Index::take(input)?;
            for _ in 0..input.count(17, "lost results")? {
                let client = ClientId::take(input)?;
                stored.lost.insert((client, Sequence::take(input)?));
            }
            Ok(last)
        };
        let last = read()
            .map_err(|_: crate::DecodeError| "the snapshot does not record its applied index")?;
        Ok((last, stored))
    }
}
