//! Returns the token of a leadership transfer. The protocols name it only in a rejection.

use super::{LogEvent, Node, NodeProtocol, Store, adapter::Adapter as _};
use crate::{
    Epoch, NodeId, Time, Token,
    contract::replicated_log::{LogRole, Reason, Request},
};
use alloc::{collections::VecDeque, vec::Vec};
use core::time::Duration;

/// How long a node that does not lead waits to hear of the new leader. It may be cut off.
const UNKNOWN_AFTER: Duration = Duration::from_secs(10);

struct Handover {
    token: Token,
    from: NodeId,
    to: Option<NodeId>,
    /// The node's epoch at the request. A leader of a later epoch is the result.
    epoch: Epoch,
    expires_at: Time,
}

#[derive(Default)]
pub(super) struct Handovers(Vec<Handover>);

impl Handovers {
    pub(super) fn forget(&mut self, token: Token) {
        if let Some(position) = self.0.iter().rposition(|handover| handover.token == token) {
            self.0.remove(position);
        }
    }

    pub(super) fn on_leader(
        &mut self,
        epoch: Epoch,
        leader: NodeId,
        events: &mut VecDeque<LogEvent>,
    ) {
        for Handover { token, from, to, .. } in
            self.0.extract_if(.., |handover| handover.epoch < epoch)
        {
            events.push_back(if to.map_or(leader != from, |target| leader == target) {
                LogEvent::LeadershipTransferred { token, leader }
            } else if leader == from {
                LogEvent::Rejected { token: Some(token), reason: Reason::TransferFailed }
            } else {
                let reason = Reason::NotLeader { hint: Some(leader) };
                LogEvent::Rejected { token: Some(token), reason }
            });
        }
    }
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    #[cold]
    pub(super) fn begin_handover(&mut self, token: Token, to: Option<NodeId>) {
        let from = self.id();
        let expires_at = self.now + UNKNOWN_AFTER;
        let handover = |epoch| Handover { token, from, to, epoch, expires_at };
        self.log.handovers.0.extend(self.protocol.view().map(|view| handover(view.epoch)));
        self.handle_log_request(Request::TransferLeadership { token, to });
    }

    pub(super) fn expire_handovers(&mut self) {
        // A held event may be the rejection or the new leader.
        if self.log.handovers.0.is_empty() || !self.stepper.effects.events.is_empty() {
            return;
        }
        let leader_view = self.protocol.view().filter(|view| view.role == LogRole::Leader);
        let led_epoch = leader_view.map(|view| view.epoch);
        self.log.handovers.0.retain_mut(|handover| {
            if led_epoch == Some(handover.epoch) {
                handover.expires_at = self.now + UNKNOWN_AFTER;
            }
            let is_open = self.now < handover.expires_at;
            if !is_open {
                let event = LogEvent::OutcomeUnknown { token: handover.token };
                self.events.extend(P::Event::log_event(event));
            }
            is_open
        });
    }
}
