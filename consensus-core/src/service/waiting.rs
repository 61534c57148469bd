//! Tracks the clients that are waiting for the outcome of a transaction.

use super::{Answer, CallId, Outbox, Refusal, exceeds_pending_bytes};
use crate::{
    NodeId, Protocol, Token,
    contract::atomic_commit::{COORDINATOR_MOVED, Reason, Transaction},
    sorted::SequenceMap,
};
use bytes::Bytes;

#[derive(Debug)]
struct PendingCall {
    id: CallId,
    /// The size of the transaction's work.
    work_bytes: usize,
    transaction: Option<Transaction>,
}

/// The pending calls by token, and the transaction that each has begun.
#[derive(Debug)]
pub(super) struct PendingCalls {
    calls_max: usize,
    last_token: u64,
    calls: SequenceMap<u64, PendingCall>,
    /// The sum of their sizes. Abandoned calls are not counted, because a coordinator that moves to
    /// another machine never reports their outcome.
    total_work_bytes: usize,
}

impl PendingCalls {
    /// Allows at most `calls_max` pending calls.
    pub(super) const fn new(calls_max: usize) -> Self {
        Self { calls_max, last_token: 0, calls: SequenceMap::new(), total_work_bytes: 0 }
    }

    /// Adds a call, with the work of the transaction that it begins, if any. Returns `None` if that
    /// would exceed the limit on calls or bytes.
    pub(super) fn try_insert(&mut self, id: CallId, work: &[(NodeId, Bytes)]) -> Option<Token> {
        let work_bytes: usize = work.iter().map(|(_, work)| work.len()).sum();
        if exceeds_pending_bytes(work_bytes, self.total_work_bytes)
            || self.calls.len() >= self.calls_max
        {
            return None;
        }
        let token = self.new_token();
        self.calls.insert(token.0, PendingCall { id, work_bytes, transaction: None });
        self.total_work_bytes += work_bytes;
        Some(token)
    }

    /// Allocates an unused token.
    pub(super) const fn new_token(&mut self) -> Token {
        self.last_token += 1;
        Token(self.last_token)
    }

    /// Records the ID of the call's transaction. Returns whether the client is still waiting.
    pub(super) fn on_started(&mut self, token: Token, transaction: Transaction) -> bool {
        let Some(call) = self.calls.get_mut(&token.0) else {
            return false;
        };
        call.transaction = Some(transaction);
        true
    }

    /// Removes the call and returns its ID, if the client is still waiting.
    pub(super) fn complete(&mut self, token: Token) -> Option<CallId> {
        self.remove(token).map(|call| call.id)
    }

    /// Rejects the call, if the client is still waiting. `coordinator` is the cluster's fixed
    /// coordinator, if it has one.
    ///
    /// If the coordinator has moved to another machine, all pending calls get [`Answer::Unknown`]:
    /// their transactions may have committed, which only the new coordinator knows.
    pub(super) fn reject<P: Protocol>(
        &mut self,
        token: Token,
        reason: Reason,
        coordinator: Option<NodeId>,
        out: &mut Outbox<P>,
    ) {
        if token == COORDINATOR_MOVED {
            self.total_work_bytes = 0;
            for call in core::mem::take(&mut self.calls).values() {
                out.answer(call.id, Answer::Unknown);
            }
            return;
        }
        let rejection = match reason {
            Reason::Busy => Refusal::Busy,
            Reason::BadParticipants => Refusal::Malformed,
            Reason::NotCoordinator { hint } => Refusal::NotLeader(hint.or(coordinator)),
        };
        if let Some(id) = self.complete(token) {
            out.answer(id, Answer::Refused(rejection));
        }
    }

    /// Removes a call that its client has abandoned. Returns the transaction that it began, if any.
    pub(super) fn abandon(&mut self, id: CallId) -> Option<Transaction> {
        let token = *self.calls.iter().find(|(_, call)| call.id == id)?.0;
        self.remove(Token(token))?.transaction
    }

    fn remove(&mut self, token: Token) -> Option<PendingCall> {
        let call = self.calls.remove(&token.0)?;
        self.total_work_bytes -= call.work_bytes;
        Some(call)
    }
}
