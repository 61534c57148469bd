//! Writes a state in parts between the blocks of the log.
//!
//! A part is written only when the previous one is durable, so a record never waits for more than
//! one part. A store keeps its blocks in order: once the state's end is durable, so are its parts.

use super::Journal;
use crate::{
    Field as _, Lsn,
    contract::replicated_log::SnapshotId,
    node::{
        NodeError, Store,
        block::{CHECKPOINT_END_KIND, SNAPSHOT_END_KIND, SNAPSHOT_PART_KIND},
    },
};

/// No part outgrows the values that `check_store` tests.
const PART_BYTES_MAX: usize = 16 << 20;

/// Tells one state's parts from another's. Only one state is written at a time, so a state that
/// another has interrupted starts again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SaveId(u64);

/// The next piece of a state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Piece {
    Part,
    /// The rest fits into the block of the protocol's record.
    End,
}

#[derive(Clone, Copy)]
pub(crate) enum StateEnd {
    Snapshot(SnapshotId),
    Checkpoint,
}

#[derive(Clone, Copy)]
struct OpenState {
    id: SaveId,
    first_block: u64,
    part_count: u64,
    written_bytes: usize,
    /// The size of the journal with the last part.
    stored_bytes: u64,
}

pub(super) struct Parts {
    part_bytes: usize,
    save_count: u64,
    open_state: Option<OpenState>,
    last_block: u64,
}

impl Parts {
    pub(super) fn new(part_bytes: usize) -> Self {
        let part_bytes = part_bytes.clamp(1, PART_BYTES_MAX);
        Self { part_bytes, save_count: 0, open_state: None, last_block: 0 }
    }

    pub(super) fn first_block(&self) -> Option<u64> {
        self.open_state.map(|state| state.first_block)
    }
}

impl<S: Store> Journal<S> {
    pub(crate) const fn part_bytes(&self) -> usize {
        self.parts.part_bytes
    }

    pub(crate) const fn new_save_id(&mut self) -> SaveId {
        self.parts.save_count += 1;
        SaveId(self.parts.save_count)
    }

    fn open_state(&self, id: SaveId) -> OpenState {
        self.parts.open_state.filter(|state| state.id == id).unwrap_or(OpenState {
            id,
            first_block: self.next_block(),
            part_count: 0,
            written_bytes: 0,
            stored_bytes: self.stored_bytes,
        })
    }

    pub(crate) fn unwritten_bytes(&self, id: SaveId, state: &[u8]) -> usize {
        state.len() - self.open_state(id).written_bytes
    }

    /// The piece that can be written now. Unless `is_whole`, more of `state` is still to come.
    pub(crate) fn next_piece(&self, id: SaveId, state: &[u8], is_whole: bool) -> Option<Piece> {
        if self.parts.last_block > self.durable.block {
            None
        } else if self.unwritten_bytes(id, state) > self.parts.part_bytes {
            Some(Piece::Part)
        } else {
            is_whole.then_some(Piece::End)
        }
    }

    /// Whether a part waits in the buffer.
    #[inline]
    pub(crate) const fn has_buffered_part(&self) -> bool {
        self.parts.last_block > self.written.block
    }

    /// A part is at least as large as the log since the previous part. Otherwise a busy log could
    /// grow by many times the state before the state is saved.
    pub(crate) fn push_part(&mut self, id: SaveId, state: &[u8]) {
        let log_bytes = self.stored_bytes.saturating_sub(self.open_state(id).stored_bytes);
        let part_bytes = (log_bytes.min(PART_BYTES_MAX as u64) as usize).max(self.parts.part_bytes);
        self.parts.open_state = Some(self.push_bytes(id, state, part_bytes));
        self.parts.last_block = self.next_block();
    }

    fn push_bytes(&mut self, id: SaveId, state: &[u8], bytes_max: usize) -> OpenState {
        let mut open_state = self.open_state(id);
        if let Some(part) = state[open_state.written_bytes..].chunks(bytes_max).next() {
            self.push_item(SNAPSHOT_PART_KIND, |out| out.extend_from_slice(part));
            open_state.part_count += 1;
            open_state.written_bytes += part.len();
            open_state.stored_bytes = self.stored_bytes + part.len() as u64;
        }
        open_state
    }

    /// Buffers [`Piece::End`]. The protocol's record must follow before the next write.
    pub(crate) fn push_end(&mut self, id: SaveId, state: &[u8], end: StateEnd) {
        let OpenState { first_block, part_count, written_bytes, .. } =
            self.push_bytes(id, state, self.parts.part_bytes);
        assert_eq!(written_bytes, state.len(), "a state ends only after all its parts");
        match end {
            StateEnd::Snapshot(snapshot_id) => {
                self.push_item(SNAPSHOT_END_KIND, |out| (snapshot_id, part_count).put(out))
            }
            StateEnd::Checkpoint => self.push_item(CHECKPOINT_END_KIND, |out| part_count.put(out)),
        }
        self.parts.open_state = None;
        self.snapshot_block = Some(first_block);
    }

    /// Notes that the next record holds the newest checkpoint's state itself.
    pub(crate) fn push_inline_checkpoint(&mut self) {
        self.push_item(CHECKPOINT_END_KIND, |out| 0_u64.put(out));
        self.snapshot_block = None;
    }

    pub(crate) const fn abandon_parts(&mut self) {
        self.parts.open_state = None;
    }

    /// Writes a state and waits for each part. Its end stays in the buffer.
    pub(crate) fn write_state(&mut self, state: &[u8], end: StateEnd) -> Result<(), NodeError> {
        let id = self.new_save_id();
        while self.next_piece(id, state, true) == Some(Piece::Part) {
            self.push_part(id, state);
            self.write_and_wait()?;
        }
        self.push_end(id, state, end);
        Ok(())
    }

    /// The LSN that follows the records in the blocks before the newest state.
    pub(crate) fn lsn_at_state(&self) -> Option<Lsn> {
        let position = self.snapshot_block?.checked_sub(self.metadata.first_block + 1)?;
        self.blocks.get(position as usize).map(|(last_lsn, _)| last_lsn.next())
    }

    /// The size of the blocks without a live record, which only a state keeps in the store.
    pub(crate) fn pinned_bytes(&self) -> u64 {
        let blocks = self.blocks.iter();
        let released =
            blocks.take_while(|(last_lsn, _)| *last_lsn < self.metadata.first_record_lsn);
        released.map(|(_, block_bytes)| block_bytes).sum()
    }

    /// Deletes the blocks that an earlier state has kept in the store.
    pub(crate) fn release_pinned(&mut self) -> Result<(), NodeError> {
        self.release(self.metadata.first_record_lsn)
    }
}
