//! The atomic commit service of one node. It begins transactions for clients and connects the
//! protocol to this node's resource.

use super::{
    Answer, Call, CallId, Outbox, Refusal, Service,
    bank::{Bank, Resource, Votes},
    external::{Ask, Told},
    in_doubt::{OperatorRequests, is_listing, is_settlement},
    locks::LockPolicy,
    waiting::PendingCalls,
};
use crate::{
    NodeId, Protocol, Sequence, Time, Token,
    bank::{Operation, Outcome, Work, refusal},
    contract::atomic_commit::{self, AbortReason, Event, Kept, Request, Transaction, Vote},
    kv::encode,
    prefetch::load_bytes,
    util::arena::Arena,
    wire::Wire,
};
use alloc::{collections::BTreeMap, format, vec::Vec};
use bytes::Bytes;

/// The response of the atomic commit and register services to a client that opens a session. They
/// do not deduplicate calls: a retry with the same sequence number may execute a second time.
pub const REMEMBERS_NO_CALLS: &[u8] = b"no calls are remembered";

/// A transfer of this size is checked against the coordinator's own locks before it is sent. Its abort
/// does not wait for the links, so the retries on a hot account would fill them.
const LARGE_BYTES: usize = 16 << 10;

/// Limits of a node's service and its bank, and the bank's lock policy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Limits {
    /// Maximum number of pending calls. Further calls are rejected as busy, as is a call that would
    /// bring their total work above 64 MiB. Default: 65,536.
    pub calls_max: usize,
    /// The initial balance of every account. Default: 2⁴⁰, more than any benchmark spends.
    pub initial: i64,
    /// What a transfer does when an account is locked. Default: it is aborted immediately.
    pub policy: LockPolicy,
    /// Number of outcomes after which the bank requests a checkpoint. Default: 4,096.
    pub checkpoint_every: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            calls_max: 65_536,
            initial: 1 << 40,
            policy: LockPolicy::NoWait,
            checkpoint_every: 4_096,
        }
    }
}

impl Limits {
    /// Creates the service of `node` with these limits.
    #[must_use]
    pub fn service(&self, node: NodeId, coordinator: Option<NodeId>) -> CommitService {
        let bank = Bank::new(node, self.initial, self.policy, self.checkpoint_every);
        CommitService {
            limits: Some(*self),
            ..CommitService::new(coordinator, bank, self.calls_max)
        }
    }
}

/// A bank on top of any protocol that implements the contract.
///
/// Clients call the coordinator. Any other node responds with [`Refusal::NotLeader`] and the
/// coordinator's ID. An abort is a result ([`Outcome::Aborted`]), not a rejection.
///
/// Operators list and settle in-doubt transactions with the same [`Ask`]s as for external resources.
#[derive(Debug)]
pub struct CommitService {
    coordinator: Option<NodeId>,
    bank: Bank,
    pending_calls: PendingCalls,
    blocked_transactions: BTreeMap<Transaction, Vec<NodeId>>,
    operator_requests: OperatorRequests,
    /// The bank's output. Empty between events.
    votes: Votes,
    arena: Arena,
    abort_count: u64,
    /// The limits from which the service was created, if any.
    limits: Option<Limits>,
}

impl CommitService {
    /// Creates the service. `coordinator` is the cluster's fixed coordinator, if it has one.
    #[must_use]
    pub const fn new(coordinator: Option<NodeId>, bank: Bank, calls_max: usize) -> Self {
        Self {
            coordinator,
            bank,
            pending_calls: PendingCalls::new(calls_max),
            blocked_transactions: BTreeMap::new(),
            operator_requests: OperatorRequests::new(),
            votes: Votes::new(),
            arena: Arena::new(),
            abort_count: 0,
            limits: None,
        }
    }

    /// This node's resource.
    #[must_use]
    pub const fn bank(&self) -> &Bank {
        &self.bank
    }

    /// The transactions that this node cannot resolve on its own, each with the nodes that know or
    /// can decide its outcome.
    #[must_use]
    pub const fn blocked(&self) -> &BTreeMap<Transaction, Vec<NodeId>> {
        &self.blocked_transactions
    }

    /// The transactions whose heuristic decision was wrong, each with its true outcome.
    #[must_use]
    pub const fn damaged(&self) -> &BTreeMap<Transaction, atomic_commit::Outcome> {
        &self.operator_requests.heuristic_damage
    }

    fn begin<P: Protocol<Request = Request>>(
        &mut self,
        id: CallId,
        work_by_participant: Vec<(NodeId, Bytes)>,
        out: &mut Outbox<P>,
    ) {
        let Some(token) = self.pending_calls.try_insert(id, &work_by_participant) else {
            return out.answer(id, Answer::Refused(Refusal::Busy));
        };
        out.requests.push(Request::Begin { token, work: work_by_participant });
    }

    fn submit_votes<P: Protocol<Request = Request>>(&mut self, out: &mut Outbox<P>) {
        for (transaction, vote) in self.votes.drain(..) {
            out.requests.push(Request::Vote { transaction, vote });
        }
    }

    /// Reports to the protocol that the resource has applied an outcome.
    fn report_applied<P: Protocol<Request = Request>>(
        &mut self,
        transaction: Transaction,
        out: &mut Outbox<P>,
    ) {
        self.blocked_transactions.remove(&transaction);
        out.requests.push(Request::Done { transaction, kept: Kept::Log });
        if let Some(state) = self.bank.checkpoint() {
            out.requests.push(Request::Checkpoint { state });
        }
        self.submit_votes(out);
    }

    fn on_ended<P: Protocol>(
        &mut self,
        token: Token,
        transaction: Transaction,
        outcome: atomic_commit::Outcome,
        reason: AbortReason,
        out: &mut Outbox<P>,
    ) {
        let Some(id) = self.pending_calls.complete(token) else {
            return;
        };
        // These also respond to `Ask::Inquire`: `Told` encodes both outcomes in the same way.
        let outcome = match outcome {
            atomic_commit::Outcome::Commit => Outcome::Committed { transaction },
            atomic_commit::Outcome::Abort => {
                self.abort_count += u64::from(matches!(reason, AbortReason::VotedNo { .. }));
                Outcome::Aborted { transaction, reason: abort_text(reason) }
            }
        };
        out.answer(id, Answer::Done(self.arena.encode(|bytes| outcome.encode(bytes))));
    }
}

impl<P> Service<P> for CommitService
where
    P: Protocol<Request = Request, Event = Event>,
{
    fn application_name(&self) -> &'static str {
        super::BUILT_IN_APPLICATION
    }

    fn configured_limits(&self) -> Option<super::ServiceLimits> {
        self.limits.map(super::ServiceLimits::Commit)
    }

    fn contract_types() -> Option<super::ContractTypes<P>> {
        Some(super::ContractTypes::Commit(|request| request, |event| event))
    }

    fn failure(&self) -> Option<&str> {
        self.bank.restore_failure()
    }

    fn conflict_count(&self) -> u64 {
        self.abort_count
    }

    fn only_reads(&self, call: &Call) -> bool {
        is_listing(call)
    }

    fn is_repair(&self, call: &Call) -> bool {
        is_settlement(call)
    }

    fn disk_use(&self, call: &Call) -> super::DiskUse {
        let is_audit = matches!(Operation::decode(call.body.clone()), Ok(Operation::Audit {}));
        if is_audit || is_settlement(call) {
            super::DiskUse::Negligible
        } else {
            super::DiskUse::Permanent
        }
    }

    fn decline_by_contract(event: &Event) -> Option<Request> {
        decline_prepare(event)
    }

    fn decline(&self, event: &Event) -> Option<Request> {
        decline_prepare(event)
    }

    fn prefetch_calls(&self, calls: &[&Call]) {
        calls.iter().for_each(|call| load_bytes(&call.body));
    }

    fn prefetch_events(&self, events: &[Event]) {
        for event in events {
            if let Event::Prepare { work, .. } = event {
                load_bytes(work);
            }
        }
        self.bank.prefetch(events.iter().filter_map(|event| match event {
            Event::Commit { transaction, .. } => Some(*transaction),
            _ => None,
        }));
    }

    fn call(&mut self, _now: Time, call: Call, out: &mut Outbox<P>) {
        if self.bank.restore_failure().is_some() {
            return out.answer(call.id, Answer::Refused(Refusal::ShuttingDown));
        }
        if call.is_command_without_sequence() {
            return out.answer(call.id, Answer::Refused(Refusal::Malformed));
        }
        if call.sequence == Sequence(0) {
            // Transactions have their own IDs, so there is no session to open.
            let session_response = Bytes::from_static(REMEMBERS_NO_CALLS);
            return out.answer(call.id, Answer::Done(session_response));
        }
        match Operation::decode(call.body.clone()) {
            // Its abort is certain. A transaction without work gets an ID for it, and uses no link.
            Ok(Operation::Transfer { updates, .. })
                if call.body.len() >= LARGE_BYTES && self.bank.must_refuse(&updates) =>
            {
                self.begin(call.id, alloc::vec![(self.bank.node(), Bytes::new())], out);
            }
            Ok(Operation::Transfer { age, updates, note }) => {
                let work = Work::encode_per_node(age, updates, &note, &mut self.arena);
                self.begin(call.id, work, out);
            }
            Ok(Operation::Audit {}) => {
                let (changed_balances, prepared) = self.bank.holdings();
                let holdings = Outcome::Holdings {
                    node: self.bank.node(),
                    changed: changed_balances,
                    prepared,
                    locks: self.bank.locks_held() as u64,
                };
                out.answer(call.id, Answer::Done(encode(&holdings)));
            }
            // No request of an operator is also a valid operation.
            Err(_) => match Ask::decode(call.body) {
                Ok(request) => self.operator_requests.handle(
                    call.id,
                    &request,
                    &mut self.pending_calls,
                    |_, _| false,
                    out,
                ),
                Err(_) => out.answer(call.id, Answer::Refused(Refusal::Malformed)),
            },
        }
    }

    fn event(&mut self, _now: Time, event: Event, out: &mut Outbox<P>) {
        if self.bank.restore_failure().is_some() {
            return;
        }
        match event {
            Event::Started { token, transaction } => {
                // The client may have abandoned the call before its transaction had an ID.
                if !self.pending_calls.on_started(token, transaction) {
                    out.requests.push(Request::Abort { transaction });
                }
            }
            Event::Prepare { transaction, work } if work.is_empty() => {
                let vote = Vote::No { reason: Bytes::from_static(refusal::LOCKED) };
                out.requests.push(Request::Vote { transaction, vote });
            }
            Event::Prepare { transaction, work } => {
                self.bank.prepare(transaction, work, &mut self.votes);
                self.submit_votes(out);
            }
            Event::Restore { state } => self.bank.restore(state),
            Event::Recovered { transaction, redo } => self.bank.recovered(transaction, redo),
            Event::Commit { transaction, redo } => {
                self.bank.commit(transaction, redo, &mut self.votes);
                self.report_applied(transaction, out);
            }
            Event::Abort { transaction } => {
                self.bank.abort(transaction, &mut self.votes);
                self.report_applied(transaction, out);
            }
            Event::Ended { token, transaction, outcome, reason } => {
                self.on_ended(token, transaction, outcome, reason, out);
            }
            Event::Rejected { token, reason } => {
                self.pending_calls.reject(token, reason, self.coordinator, out);
            }
            Event::Blocked { transaction, waiting_for } => {
                self.blocked_transactions.insert(transaction, waiting_for);
            }
            Event::Damage { transaction, truth: true_outcome, .. } => {
                self.operator_requests.heuristic_damage.insert(transaction, true_outcome);
            }
            Event::Forgotten { token, transaction } => {
                if let Some(id) = self.pending_calls.complete(token) {
                    out.answer(id, Answer::Done(encode(&Told::Forgotten { transaction })));
                }
            }
            Event::InDoubt { token, transactions } => {
                self.operator_requests.on_in_doubt_list(
                    token,
                    transactions,
                    Vec::new(),
                    &mut self.pending_calls,
                    out,
                );
            }
        }
    }

    /// Aborts the transaction unless it is already decided. Its client is no longer waiting, so
    /// there is no reason to hold its locks.
    fn abandon(&mut self, _now: Time, id: CallId, out: &mut Outbox<P>) {
        self.operator_requests.abandon(id);
        if let Some(transaction) = self.pending_calls.abandon(id) {
            out.requests.push(Request::Abort { transaction });
        }
    }
}

/// Votes no on behalf of a resource whose node has no disk space for the work. A participant may
/// always do so [Gray78]. The resource has not seen the transaction, so it has nothing to undo.
pub(super) fn decline_prepare(event: &Event) -> Option<Request> {
    let Event::Prepare { transaction, .. } = *event else {
        return None;
    };
    let reason = Bytes::from_static(b"a participant's disk is full: enlarge its volume");
    let vote = Vote::No { reason };
    Some(Request::Vote { transaction, vote })
}

/// The reason for an abort, as text for the response to the client.
pub(super) fn abort_text(reason: AbortReason) -> Bytes {
    match reason {
        AbortReason::VotedNo { reason, .. } => reason,
        AbortReason::Timeout { node } => format!("timeout: node {node} has not voted").into(),
        AbortReason::Asked => Bytes::from_static(b"asked"),
        AbortReason::None | AbortReason::Recovery => Bytes::from_static(b"recovery"),
    }
}
