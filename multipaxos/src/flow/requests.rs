//! Cancels and rejects the requests pending at a leader.

use crate::{
    leader::{Leader, PendingProposal},
    node::MultiPaxos,
};
use alloc::vec::Vec;
use consensus_core::{
    Early, Effects, Lsn, Token,
    contract::replicated_log::{Event, Reason},
};

/// Reports that a request was definitely not executed. This depends on no disk write, so the
/// application can look for the leader even while this node's disk hangs.
pub(crate) fn reject(token: Option<Token>, reason: Reason, effects: &mut Effects<MultiPaxos>) {
    let early_emit_reason = Early::Authority(Lsn::ZERO);
    effects.emit_early(Event::Rejected { token, reason }, early_emit_reason);
}

impl Leader {
    /// Cancels any kind of request that the application no longer awaits. Proposals and leadership
    /// transfers continue without their token.
    pub(crate) fn cancel(&mut self, token: Token) {
        self.reads.cancel(token);
        let proposal_tokens = self.pending_proposals.iter_mut().map(|proposal| match proposal {
            PendingProposal::Commands(pending_token, _)
            | PendingProposal::Members(pending_token, _) => pending_token,
        });
        let transfer_token = self.transfer.iter_mut().map(|transfer| &mut transfer.token);
        for pending_token in proposal_tokens.chain(transfer_token) {
            pending_token.take_if(|pending_token| *pending_token == token);
        }
    }

    /// Rejects the pending proposals and reads of a leader that has stepped down. None of them was
    /// executed.
    pub(crate) fn reject_waiting(mut self, effects: &mut Effects<MultiPaxos>) {
        let reason = Reason::NotLeader { hint: None };
        let tokens = self.pending_proposals.drain(..).filter_map(|proposal| match proposal {
            PendingProposal::Commands(token, _) | PendingProposal::Members(token, _) => {
                token.map(Some)
            }
        });
        let proposal_tokens: Vec<_> = tokens.collect();
        let read_tokens = self.reads.take_all().into_iter().map(Some);
        for token in proposal_tokens.into_iter().chain(read_tokens) {
            reject(token, reason.clone(), effects);
        }
    }
}
