//! An operator's requests to a node of atomic commit: listing in-doubt transactions, asking for an
//! outcome, and heuristic decisions.

use super::{
    Answer, Call, CallId, Outbox, Refusal,
    external::{Ask, Told},
    waiting::PendingCalls,
};
use crate::{
    NodeId, Protocol, Token,
    contract::atomic_commit::{Outcome, Request, Transaction},
    kv::encode,
    wire::Wire as _,
};
use alloc::{collections::BTreeMap, vec::Vec};

/// Whether `call` lists the in-doubt transactions. An inquiry does not qualify, because its
/// response may be a decision.
pub(crate) fn is_listing(call: &Call) -> bool {
    matches!(Ask::decode(call.body.clone()), Ok(Ask::ListInDoubt {}))
}

/// Whether `call` settles a transaction, or acknowledges the damage that a settlement has done.
pub(crate) fn is_settlement(call: &Call) -> bool {
    matches!(
        Ask::decode(call.body.clone()),
        Ok(Ask::DecideByHand { .. } | Ask::AcknowledgeDamage { .. })
    )
}

#[derive(Debug)]
pub(super) struct OperatorRequests {
    /// Wrong heuristic decisions, with the true outcome, until an operator acknowledges them.
    pub(super) heuristic_damage: BTreeMap<Transaction, Outcome>,
    /// Decisions that the protocol may not have handled yet. They do not count towards the limit of
    /// [`PendingCalls`], because such a request may be needed to end an overload.
    pending_decisions: BTreeMap<Token, CallId>,
}

impl OperatorRequests {
    pub(super) const fn new() -> Self {
        Self { heuristic_damage: BTreeMap::new(), pending_decisions: BTreeMap::new() }
    }

    /// Handles any request but [`Ask::Begin`]. `settle_in_resource` offers a decision to the resource, and
    /// returns whether the resource was waiting for it.
    pub(super) fn handle<P: Protocol<Request = Request>>(
        &mut self,
        id: CallId,
        request: &Ask,
        pending_calls: &mut PendingCalls,
        settle_in_resource: impl FnOnce(Transaction, Outcome) -> bool,
        out: &mut Outbox<P>,
    ) {
        let request = match *request {
            Ask::Begin { .. } => return out.answer(id, Answer::Refused(Refusal::Malformed)),
            Ask::Inquire { .. } | Ask::ListInDoubt {} => {
                let Some(token) = pending_calls.try_insert(id, &[]) else {
                    return out.answer(id, Answer::Refused(Refusal::Busy));
                };
                return out.requests.push(match *request {
                    Ask::Inquire { transaction } => Request::Inquire { token, transaction },
                    _ => Request::ListInDoubt { token },
                });
            }
            Ask::DecideByHand { transaction, outcome } => {
                let is_settled = settle_in_resource(transaction, outcome);
                // Only the true outcome acknowledges damage. The wrong decision may just be a retry
                // after a lost response, which does not show that an operator has seen the damage.
                if self.heuristic_damage.get(&transaction) == Some(&outcome) {
                    self.heuristic_damage.remove(&transaction);
                    Request::AcknowledgeDamage { transaction }
                } else if is_settled {
                    return out.answer(id, Answer::Done(encode(&Told::Heard {})));
                } else {
                    Request::DecideByHand { transaction, outcome }
                }
            }
            Ask::AcknowledgeDamage { transaction } => {
                self.heuristic_damage.remove(&transaction);
                Request::AcknowledgeDamage { transaction }
            }
        };
        // The protocol does not respond to these requests, so follow up with `ListInDoubt` as a
        // barrier: its response is held until all earlier forced records are durable. Responding
        // sooner would confirm a decision that a crash, or the true outcome, could still undo.
        let token = pending_calls.new_token();
        self.pending_decisions.insert(token, id);
        out.requests.push(request);
        out.requests.push(Request::ListInDoubt { token });
    }

    /// Handles the protocol's list of in-doubt transactions. `unsettled_transactions` is the resource's list.
    pub(super) fn on_in_doubt_list<P: Protocol>(
        &mut self,
        token: Token,
        mut transactions: Vec<(Transaction, Vec<NodeId>)>,
        unsettled_transactions: Vec<Transaction>,
        pending_calls: &mut PendingCalls,
        out: &mut Outbox<P>,
    ) {
        if let Some(id) = self.pending_decisions.remove(&token) {
            out.answer(id, Answer::Done(encode(&Told::Heard {})));
        } else if let Some(id) = pending_calls.complete(token) {
            let transactions_to_settle =
                self.transactions_to_settle(unsettled_transactions).into_iter();
            transactions
                .extend(transactions_to_settle.map(|transaction| (transaction, Vec::new())));
            out.answer(id, Answer::Done(encode(&Told::InDoubt { transactions })));
        }
    }

    /// The transactions that need an operator's attention, given those that the resource lists.
    pub(super) fn transactions_to_settle(
        &self,
        mut unsettled_transactions: Vec<Transaction>,
    ) -> Vec<Transaction> {
        unsettled_transactions
            .retain(|transaction| !self.heuristic_damage.contains_key(transaction));
        unsettled_transactions.extend(self.heuristic_damage.keys());
        unsettled_transactions
    }

    pub(super) fn abandon(&mut self, id: CallId) {
        self.pending_decisions.retain(|_, call_id| *call_id != id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClientId, Sequence};

    #[test]
    fn a_listing_needs_no_disk_space_but_a_transaction_does() {
        let call = |request: Ask| Call {
            id: CallId(1),
            client: ClientId(0),
            sequence: Sequence(1),
            body: encode(&request),
        };
        assert!(is_listing(&call(Ask::ListInDoubt {})));
        assert!(!is_listing(&call(Ask::Begin { work: Vec::new() })));
    }
}
