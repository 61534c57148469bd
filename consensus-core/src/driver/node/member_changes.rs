//! Returns the token of a membership change. The protocols name it only in a rejection.

use super::{LogEvent, Node, NodeProtocol, Store, adapter::Adapter as _};
use crate::{
    Epoch, Index, Token,
    contract::replicated_log::{Handover, LogRole, MemberChange, Request},
    log::Run,
};
use alloc::vec::Vec;

struct OpenChange {
    token: Token,
    /// The node's epoch and commit index at the request. A leader accepts a change only when all
    /// earlier ones are committed, so the next membership entry of that epoch is this change.
    epoch: Epoch,
    commit_index: Index,
    is_committed: bool,
}

#[derive(Default)]
pub(super) struct MemberChanges(Vec<OpenChange>);

impl MemberChanges {
    #[inline]
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn forget(&mut self, token: Token) {
        if let Some(position) = self.0.iter().rposition(|change| change.token == token) {
            self.0.remove(position);
        }
    }

    #[cold]
    pub(super) fn on_membership_committed(&mut self, entries: &Run) {
        for change in &mut self.0 {
            change.is_committed |=
                change.epoch == entries.epoch() && change.commit_index < entries.last();
        }
    }
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    #[cold]
    pub(super) fn begin_member_change(&mut self, token: Token, changes: Vec<MemberChange>) {
        self.log.member_changes.0.extend(self.protocol.view().map(|view| OpenChange {
            token,
            epoch: view.epoch,
            commit_index: view.commit,
            is_committed: false,
        }));
        self.handle_log_request(Request::ChangeMembers { token, changes });
    }

    #[cold]
    pub(super) fn end_member_changes(&mut self) {
        let is_settled = self.protocol.rosters().iter().all(|roster| roster.is_settled());
        let handover = self.protocol.handover();
        let leader_view = self.protocol.view().filter(|view| view.role == LogRole::Leader);
        let led_epoch = leader_view.map(|view| view.epoch);
        // A held event may be the change's rejection or its commit.
        let has_held_events = !self.stepper.effects.events.is_empty();
        self.log.member_changes.0.retain(|&OpenChange { token, epoch, is_committed, .. }| {
            let event = if is_committed && is_settled && handover == Handover::Complete {
                LogEvent::MembersCommitted { token }
            } else if is_committed && handover == Handover::InProgress {
                // A leader that has removed itself steps down before the reports arrive.
                return true;
            } else if led_epoch != Some(epoch) && !has_held_events {
                LogEvent::OutcomeUnknown { token }
            } else {
                return true;
            };
            self.events.extend(P::Event::log_event(event));
            false
        });
    }
}
