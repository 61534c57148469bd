//! Checkpoints of the resource under 2PC and 3PC. A checkpoint only shortens the log, so the node
//! skips any for which it cannot tell which commits the state includes.

use super::{Node, QueuedInput, Store};
use crate::{
    Algorithm,
    contract::atomic_commit::{Event, Request, Transaction},
};
use alloc::collections::BTreeSet;
use bytes::Bytes;

/// The node's state for atomic commit. It stays empty under the other contracts.
#[derive(Default)]
#[allow(unnameable_types, reason = "only a sealed trait mentions it")]
pub struct Checkpoints {
    /// The store may hold a checkpoint that the resource has not restored yet. Taking the event
    /// proves nothing, because events may be collected first; the `Done` of a later commit does.
    awaits_restore: bool,
    /// Commits that the resource has taken without reporting `Done`. It may have applied them.
    unconfirmed_commits: BTreeSet<Transaction>,
    pub(super) skipped_count: u64,
}

impl Checkpoints {
    pub(super) fn new(has_records: bool) -> Self {
        Self { awaits_restore: has_records, ..Self::default() }
    }

    pub(super) fn on_started(&mut self, events: &[Event]) {
        self.awaits_restore = events.iter().any(|event| matches!(event, Event::Restore { .. }));
    }

    #[inline]
    pub(super) fn on_event_taken(&mut self, event: &Event) {
        if let Event::Commit { transaction, .. } = event {
            self.unconfirmed_commits.insert(*transaction);
        }
    }

    /// Returns whether the protocol may see the request.
    #[inline]
    pub(super) fn admit(&mut self, request: &Request) -> bool {
        match request {
            Request::Done { transaction, .. } => {
                self.awaits_restore &= !self.unconfirmed_commits.remove(transaction);
            }
            Request::Checkpoint { .. }
                if self.awaits_restore || !self.unconfirmed_commits.is_empty() =>
            {
                self.skipped_count += 1;
                return false;
            }
            _ => {}
        }
        true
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
    /// - a [`Request::Checkpoint`] while a taken commit lacks its [`Request::Done`], or if no commit
    ///   is done since the stored checkpoint was loaded. Use [`checkpoint_at`](Self::checkpoint_at).
    /// - a `checkpoint_at` whose commit is unknown, or covered by an earlier checkpoint.
    #[must_use]
    pub const fn skipped_checkpoints(&self) -> u64 {
        self.checkpoints.skipped_count
    }
}
