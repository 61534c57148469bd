//! Clients that wait for the outcome of a transaction.

use super::{Answer, CallId, Outbox, Refusal, is_too_much};
use crate::{
    NodeId, Protocol, Token,
    contract::atomic_commit::{COORDINATOR_MOVED, Reason, Transaction},
};
use alloc::collections::BTreeMap;
use bytes::Bytes;

/// The calls that wait, by token, and the transaction that each has begun.
#[derive(Debug)]
pub(super) struct Waiting {
    limit: usize,
    next_token: u64,
    /// With the length of the work of the transaction that each begins.
    calls: BTreeMap<Token, (CallId, usize)>,
    begun: BTreeMap<Token, Transaction>,
    /// The sum of these lengths. Calls that were given up do not count: a coordinator that moves to another machine never
    /// reports their end.
    bytes: usize,
}

impl Waiting {
    /// At most `limit` calls at a time.
    pub(super) const fn new(limit: usize) -> Self {
        Self {
            limit,
            next_token: 0,
            calls: BTreeMap::new(),
            begun: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Adds a call, with the work of its transaction if it begins one. None: too much is waiting.
    pub(super) fn enter(&mut self, id: CallId, work: &[(NodeId, Bytes)]) -> Option<Token> {
        let bytes: usize = work.iter().map(|(_, work)| work.len()).sum();
        if is_too_much(bytes, self.bytes) || self.calls.len() >= self.limit {
            return None;
        }
        let token = self.new_token();
        self.calls.insert(token, (id, bytes));
        self.bytes += bytes;
        Some(token)
    }

    /// A token that no call has had.
    pub(super) const fn new_token(&mut self) -> Token {
        self.next_token += 1;
        Token(self.next_token)
    }

    /// The call's transaction has an identifier now. Returns whether its client still waits.
    pub(super) fn started(&mut self, token: Token, transaction: Transaction) -> bool {
        let waits = self.calls.contains_key(&token);
        if waits {
            self.begun.insert(token, transaction);
        }
        waits
    }

    /// Removes and returns the call to answer, if its client still waits.
    pub(super) fn end(&mut self, token: Token) -> Option<CallId> {
        self.begun.remove(&token);
        self.forget(token)
    }

    /// Refuses the call, if its client still waits. `coordinator`: the only one, if there is only one.
    ///
    /// When the coordinator has moved to another machine, all calls are answered: their transactions may be committed, and only
    /// its successor knows.
    pub(super) fn reject<P: Protocol>(
        &mut self,
        token: Token,
        reason: Reason,
        coordinator: Option<NodeId>,
        out: &mut Outbox<P>,
    ) {
        if token == COORDINATOR_MOVED {
            self.begun.clear();
            self.bytes = 0;
            for (id, _) in core::mem::take(&mut self.calls).into_values() {
                out.answer(id, Answer::Unknown);
            }
            return;
        }
        let refusal = match reason {
            Reason::Busy => Refusal::Busy,
            Reason::BadParticipants => Refusal::Malformed,
            Reason::NotCoordinator { hint } => Refusal::NotLeader(hint.or(coordinator)),
        };
        if let Some(id) = self.end(token) {
            out.answer(id, Answer::Refused(refusal));
        }
    }

    /// The client no longer waits. Returns the transaction that its call has begun, if any.
    pub(super) fn leave(&mut self, id: CallId) -> Option<Transaction> {
        let mut waiting = self.calls.iter();
        let token = *waiting.find(|(_, (call, _))| *call == id)?.0;
        self.forget(token);
        self.begun.remove(&token)
    }

    fn forget(&mut self, token: Token) -> Option<CallId> {
        let (id, bytes) = self.calls.remove(&token)?;
        self.bytes -= bytes;
        Some(id)
    }
}
