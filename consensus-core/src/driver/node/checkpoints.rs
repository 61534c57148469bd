//! Checkpoints of the resource under 2PC and 3PC. A checkpoint only shortens the log, so the node
//! skips one whose state may lack the restored state, or may include a commit that is not done.
//!
//! A state of more than one part stays out of the protocol's record. The node writes the parts, has
//! the protocol log an empty state, and supplies the real one in `Restore`.

use super::{
    Node, NodeError, NodeProtocol, QueuedInput, Store,
    adapter::Adapter as _,
    journal::StateEnd,
    saves::{Covers, Save},
};
use crate::{
    Algorithm, Input,
    contract::atomic_commit::{Event, Request, Transaction},
};
use alloc::collections::{BTreeMap, VecDeque};
use bytes::Bytes;

/// The node's state for atomic commit. It stays empty under the other contracts.
#[derive(Default)]
pub(super) struct Checkpoints {
    /// The store may hold a checkpoint that the resource has not restored yet. Taking the event
    /// proves nothing, because events may be collected first; the `Done` of a later commit does.
    awaits_restore: bool,
    has_taken_commit: bool,
    /// The commits taken since the last step, each with the number of checkpoints queued before it.
    recent_commits: BTreeMap<Transaction, usize>,
    /// For each queued `Request::Checkpoint`, whether to skip it.
    queued_skips: VecDeque<bool>,
    /// The newest checkpoint's state, if it is stored in parts.
    state_in_parts: Option<Bytes>,
}

impl Checkpoints {
    pub(super) fn new(has_records: bool, state_in_parts: Option<Bytes>) -> Self {
        Self { awaits_restore: has_records, state_in_parts, ..Self::default() }
    }

    pub(super) fn on_started<P: Algorithm>(&mut self, events: &mut [P::Event]) {
        let restore = events
            .iter_mut()
            .find(|event| matches!(P::commit_event(event), Some(Event::Restore { .. })));
        self.awaits_restore = restore.is_some();
        if let Some(state) = self.state_in_parts.clone() {
            let restore = restore.expect("a state ends in the block of its checkpoint's record");
            *restore = P::restore_event(state).expect("only then is a state written in parts");
        }
    }

    /// A resource that keeps a commit across a step is asynchronous. It may always have such a
    /// commit, so skipping its checkpoints would let the log grow forever.
    #[inline]
    pub(super) fn on_step(&mut self) {
        if !self.recent_commits.is_empty() {
            self.recent_commits.clear();
        }
    }

    #[inline]
    pub(super) fn on_event_taken(&mut self, event: Option<&Event>) {
        if let Some(Event::Commit { transaction, .. }) = event {
            self.has_taken_commit = true;
            self.recent_commits.entry(*transaction).or_insert(self.queued_skips.len());
        }
    }

    #[inline]
    pub(super) fn on_request_queued(&mut self, request: Option<&Request>) {
        match request {
            Some(Request::Done { transaction, .. }) => {
                self.awaits_restore &= !self.has_taken_commit;
                // The resource may have applied this commit before the checkpoints in between.
                if let Some(earlier_count) = self.recent_commits.remove(transaction) {
                    for should_skip in self.queued_skips.iter_mut().skip(earlier_count) {
                        *should_skip = true;
                    }
                }
            }
            Some(Request::Checkpoint { .. }) => self.queued_skips.push_back(self.awaits_restore),
            _ => {}
        }
    }
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    #[inline]
    pub(super) fn handle_request(&mut self, request: P::Request) {
        if !matches!(P::Event::commit_request(&request), Some(Request::Checkpoint { .. })) {
            return self.handle(Input::Request(request));
        }
        let previous_lsn = self.stepper.effects.last_lsn;
        if self.checkpoints.queued_skips.pop_front() != Some(true) {
            self.handle(Input::Request(request));
        } else {
            self.saves.skipped_count += 1;
        }
        if self.stepper.effects.last_lsn > previous_lsn {
            self.on_inline_checkpoint();
        }
    }

    #[cold]
    pub(super) fn begin_checkpoint(&mut self, last_commit: Transaction, state: Bytes) {
        if state.len() > self.journal.part_bytes() && P::restore_event(Bytes::new()).is_some() {
            self.cancel_checkpoint_move();
            self.queue_save(Covers::Commit(last_commit), state);
        } else if self.protocol.checkpoint_at(last_commit, state, &mut self.stepper.effects) {
            self.on_inline_checkpoint();
        } else {
            self.saves.skipped_count += 1;
        }
    }

    /// The protocol has just logged a checkpoint with the state in its record.
    #[cold]
    fn on_inline_checkpoint(&mut self) {
        if self.checkpoints.state_in_parts.take().is_some() {
            self.cancel_checkpoint_move();
            self.journal.push_inline_checkpoint();
            self.buffer_records();
        }
    }

    /// Ends a checkpoint whose parts are durable, unless the protocol rejects it.
    pub(super) fn adopt_checkpoint(&mut self, last_commit: Transaction, save: Save) -> bool {
        let effects = &mut self.stepper.effects;
        let is_adopted = self.protocol.checkpoint_at(last_commit, Bytes::new(), effects);
        if is_adopted {
            self.journal.push_end(save.id, &save.state, StateEnd::Checkpoint);
            self.buffer_records();
            self.checkpoints.state_in_parts = Some(save.state);
            self.reclaim_target = self.journal.lsn_at_state().or(self.reclaim_target);
        }
        is_adopted
    }

    /// Writes the stored state again if it keeps more obsolete records in the store than its own
    /// size. Otherwise the store of a node that takes no more checkpoints would grow forever.
    #[cold]
    pub(super) fn move_checkpoint_if_due(&mut self) {
        if let Some(state) = self.checkpoints.state_in_parts.clone()
            && self.saves.is_empty()
            && self.journal.pinned_bytes() > 2 * state.len() as u64
        {
            let id = self.journal.new_save_id();
            self.saves.active = Some(Save { id, covers: Covers::StoredCheckpoint, state });
        }
    }

    pub(super) fn finish_checkpoint_move(&mut self, save: &Save) -> Result<(), NodeError> {
        self.journal.push_end(save.id, &save.state, StateEnd::Checkpoint);
        self.journal.release_pinned()
    }

    fn cancel_checkpoint_move(&mut self) {
        if self.saves.active.take_if(|save| save.covers == Covers::StoredCheckpoint).is_some() {
            self.journal.abandon_parts();
        }
    }
}

/// Checkpoints of 2PC and 3PC.
impl<P: Algorithm<Request = Request, Event = Event>, S: Store> Node<P, S> {
    /// Saves the `state` of a resource that reports `Kept::Log`. The state includes the commit of
    /// `last_commit` and every [`Event::Commit`] before it, and no later one. After a restart, the
    /// node delivers it in [`Event::Restore`], followed by the later commits.
    ///
    /// The state may be handed in at any time until the node restarts, before or after
    /// [`Request::Done`], so another thread can apply the commits and serialize it. The next steps
    /// write it in [parts](super::NodeOptions::part_bytes) between the log's blocks.
    pub fn checkpoint_at(&mut self, last_commit: Transaction, state: impl Into<Bytes>) {
        self.queued_inputs.push(QueuedInput::Checkpoint(last_commit, state.into()));
    }

    /// The number of checkpoints since the start that were not saved. That loses no data, but the
    /// log shrinks only when one is saved. The node skips:
    ///
    /// - a [`Request::Checkpoint`] between taking a commit and its [`Request::Done`], unless a step
    ///   separates those two, or if no commit is done since the stored checkpoint was loaded. Use
    ///   [`checkpoint_at`](Self::checkpoint_at).
    /// - a `checkpoint_at` whose commit is unknown, or covered by an earlier checkpoint, or that is
    ///   still waiting for its turn when the next one is handed in.
    #[must_use]
    pub const fn skipped_checkpoints(&self) -> u64 {
        self.saves.skipped_count
    }
}
