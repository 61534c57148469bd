//! Checkpoints of the resource under 2PC and 3PC. A checkpoint only shortens the log, so the node
//! skips one whose state may lack the restored state, or may include a commit that is not done.

use super::{Node, QueuedInput, Store};
use crate::{
    Algorithm,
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
    pub(super) skipped_count: u64,
}

impl Checkpoints {
    pub(super) fn new(has_records: bool) -> Self {
        Self { awaits_restore: has_records, ..Self::default() }
    }

    pub(super) fn on_started<P: Algorithm>(&mut self, events: &[P::Event]) {
        self.awaits_restore = events
            .iter()
            .any(|event| matches!(P::commit_event(event), Some(Event::Restore { .. })));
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

    /// Returns whether the protocol may see the oldest queued request.
    #[inline]
    pub(super) fn admit(&mut self, request: Option<&Request>) -> bool {
        let should_skip = matches!(request, Some(Request::Checkpoint { .. }))
            && self.queued_skips.pop_front() == Some(true);
        self.skipped_count += u64::from(should_skip);
        !should_skip
    }
}

/// Checkpoints of 2PC and 3PC.
impl<P: Algorithm<Request = Request, Event = Event>, S: Store> Node<P, S> {
    /// Saves the `state` of a resource that reports `Kept::Log`. The state includes the commit of
    /// `last_commit` and every [`Event::Commit`] before it, and no later one. After a restart, the
    /// node delivers it in [`Event::Restore`], followed by the later commits.
    ///
    /// The state may be handed in at any time until the node restarts, before or after
    /// [`Request::Done`], so another thread can apply the commits and serialize it.
    pub fn checkpoint_at(&mut self, last_commit: Transaction, state: impl Into<Bytes>) {
        self.queued_inputs.push(QueuedInput::Checkpoint(last_commit, state.into()));
    }

    /// The number of checkpoints since the start that were not saved. That loses no data, but the
    /// log shrinks only when one is saved. The node skips:
    ///
    /// - a [`Request::Checkpoint`] between taking a commit and its [`Request::Done`], unless a step
    ///   separates those two, or if no commit is done since the stored checkpoint was loaded. Use
    ///   [`checkpoint_at`](Self::checkpoint_at).
    /// - a `checkpoint_at` whose commit is unknown, or covered by an earlier checkpoint.
    #[must_use]
    pub const fn skipped_checkpoints(&self) -> u64 {
        self.checkpoints.skipped_count
    }
}
