//! The states that wait to be saved. A step writes at most one part of one state, and the protocol
//! learns of a state only at its end, so that saving never holds up the log.

use super::{
    Node, NodeError, NodeProtocol, Store,
    journal::{Piece, SaveId},
};
use crate::{Index, contract::atomic_commit::Transaction};
use bytes::Bytes;

/// The last change that a state includes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Covers {
    Entry(Index),
    Commit(Transaction),
    /// The state is the stored checkpoint, which moves to the end of the store.
    StoredCheckpoint,
}

#[derive(Clone)]
pub(super) struct Save {
    pub(super) id: SaveId,
    pub(super) covers: Covers,
    pub(super) state: Bytes,
}

#[derive(Default)]
pub(super) struct Saves {
    /// A newer state does not replace this one, or frequent states would never be saved.
    pub(super) active: Option<Save>,
    waiting: Option<Save>,
    pub(super) skipped_count: u64,
}

impl Saves {
    #[inline]
    pub(super) const fn is_empty(&self) -> bool {
        self.active.is_none() && self.waiting.is_none()
    }
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    /// A state that is ahead of the replayed log waits for it, because only the log knows the epoch
    /// and the membership at its index.
    fn can_begin(&self, save: &Save) -> bool {
        !matches!(save.covers, Covers::Entry(index) if index > self.log.last_delivered)
    }

    /// The state of this node's application that the next step works on.
    pub(super) fn current_save(&self) -> Option<&Save> {
        let waiting = self.saves.waiting.as_ref().filter(|save| self.can_begin(save));
        self.saves.active.as_ref().or(waiting)
    }

    pub(super) fn queue_save(&mut self, covers: Covers, state: Bytes) {
        if let Some(waiting) = &self.saves.waiting {
            self.saves.skipped_count += 1;
            if let (Covers::Entry(waiting_index), Covers::Entry(index)) = (waiting.covers, covers)
                && index < waiting_index
                && self.can_begin(waiting)
            {
                return;
            }
        }
        self.saves.waiting = Some(Save { id: self.journal.new_save_id(), covers, state });
    }

    #[inline]
    pub(super) fn has_unsaved_state(&self) -> bool {
        !self.saves.is_empty() || (Self::IS_LOG && self.log.transfers.has_download())
    }

    /// Whether a step would write a piece of a state.
    #[cold]
    pub(super) fn is_save_due(&self) -> bool {
        if self.log.transfers.has_download() {
            return self.is_download_save_due();
        }
        let next_piece = |save: &Save| self.journal.next_piece(save.id, &save.state, true);
        self.current_save().and_then(next_piece).is_some()
    }

    #[cold]
    pub(super) fn advance_save(&mut self) -> Result<(), NodeError> {
        // A download is newer than any state of this node.
        if self.log.transfers.has_download() {
            self.save_download();
            return Ok(());
        }
        let Some(save) = self.current_save().cloned() else {
            return Ok(());
        };
        if self.saves.active.is_none() {
            self.saves.active = self.saves.waiting.take();
        }
        if matches!(save.covers, Covers::Entry(index) if index <= self.log.snapshots.newest_index())
        {
            self.end_save(false);
            return Ok(());
        }
        match self.journal.next_piece(save.id, &save.state, true) {
            None => {}
            Some(Piece::Part) => self.journal.push_part(save.id, &save.state),
            Some(Piece::End) => {
                let is_saved = match save.covers {
                    Covers::Entry(index) => self.adopt_snapshot(index, save),
                    Covers::Commit(last_commit) => self.adopt_checkpoint(last_commit, save),
                    Covers::StoredCheckpoint => {
                        self.finish_checkpoint_move(&save)?;
                        true
                    }
                };
                self.end_save(is_saved);
            }
        }
        Ok(())
    }

    fn end_save(&mut self, is_saved: bool) {
        self.saves.active = None;
        self.saves.skipped_count += u64::from(!is_saved);
        self.journal.abandon_parts();
    }

    /// Whether a snapshot or a checkpoint is still on its way into the store. A crash meanwhile
    /// loses only that state: the previous one and the log remain.
    #[must_use]
    pub fn is_saving(&self) -> bool {
        self.has_unsaved_state()
            || self
                .queued_inputs
                .iter()
                .any(|input| matches!(input, super::QueuedInput::Checkpoint(..)))
    }
}
