//! Support for state machines that persist their own state: entries that they applied before a
//! restart are not applied again.

use super::session::Sessions;
use crate::{ClientId, Decoder, Field, Index, Sequence, wire};
use alloc::{collections::BTreeSet, vec::Vec};

/// The last index that a state machine had applied when its node started. Zero for an in-memory
/// state machine.
#[derive(Debug, Default)]
pub(super) struct StoredState {
    applied_index: Index,
    /// Commands that were applied, but whose results the state machine no longer knew after a
    /// restart.
    lost_results: BTreeSet<(ClientId, Sequence)>,
}

impl StoredState {
    /// Records that the state machine has applied all entries up to `applied_index`.
    pub(super) const fn set_applied_index(&mut self, applied_index: Index) {
        self.applied_index = applied_index;
    }

    #[inline]
    pub(super) const fn applied_index(&self) -> Index {
        self.applied_index
    }

    /// Whether the state machine had already applied the entry at `index` when it started.
    #[inline]
    pub(super) const fn contains(&self, index: Index) -> bool {
        index.0 <= self.applied_index.0
    }

    #[cold]
    pub(super) fn mark_result_lost(&mut self, client: ClientId, sequence: Sequence) {
        self.lost_results.insert((client, sequence));
    }

    #[inline]
    pub(super) fn is_result_lost(&self, client: ClientId, sequence: Sequence) -> bool {
        !self.lost_results.is_empty() && self.lost_results.contains(&(client, sequence))
    }

    /// Appends to a snapshot the index of the last applied command, and the commands whose results
    /// are lost. The index of an in-memory state machine is zero.
    pub(super) fn put(&self, last_command_index: Index, sessions: &Sessions, out: &mut Vec<u8>) {
        last_command_index.put(out);
        // Omit results that the sessions have evicted, which can no longer be requested.
        let lost_results = self.lost_results.iter();
        let lost_results: Vec<_> = lost_results
            .filter(|(client, sequence)| sessions.has_cached_result(*client, *sequence))
            .collect();
        wire::put_varint(lost_results.len() as u64, out);
        for (client, sequence) in lost_results {
            client.put(out);
            sequence.put(out);
        }
    }

    /// Decodes the output of [`put`](Self::put). Releases before 0.1.3 write nothing for an
    /// in-memory state machine.
    pub(super) fn take(input: &mut Decoder) -> Result<(Index, Self), &'static str> {
        let mut stored_state = Self::default();
        if input.remaining() == 0 {
            return Ok((Index::ZERO, stored_state));
        }
        let mut decode_fields = || {
            let last_command_index = Index::take(input)?;
            for _ in 0..input.count(17, "lost results")? {
                let client = ClientId::take(input)?;
                stored_state.lost_results.insert((client, Sequence::take(input)?));
            }
            Ok(last_command_index)
        };
        let last_command_index = decode_fields()
            .map_err(|_: crate::DecodeError| "the snapshot does not record its applied index")?;
        Ok((last_command_index, stored_state))
    }
}
