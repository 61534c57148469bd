//! Transactions over resources outside the node that answer asynchronously, such as databases.
//!
//! A [`Resource`] uses the contract's own types: it receives [`Event`]s, and sends [`Request`]s whenever it
//! has any. [`ExternalService`] connects it with the protocol and with clients, which send an [`Ask`] and get
//! a [`Told`]. Only the resource interprets the work of a participant.

use super::{
    Answer, Call, CallId, Outbox, Refusal, Service,
    atomic_commit::{REMEMBERS_NO_CALLS, words},
    waiting::Waiting,
};
use crate::{
    NodeId, Protocol, Sequence, Time, Token, codec,
    contract::atomic_commit::{Event, Outcome, Request, Transaction, Vote},
    kv::encode,
    wire::Wire,
};
use alloc::{collections::BTreeMap, vec::Vec};
use bytes::Bytes;
use core::task::Waker;

/// A participant's resource outside the node. No method may block.
///
/// It receives [`Event::Prepare`], [`Event::Recovered`], [`Event::Commit`] and [`Event::Abort`], and sends
/// [`Request::Vote`] and [`Request::Done`]. It also sends [`Request::FoundPrepared`] after every start of the
/// node and of the resource, and whenever it finds a prepared transaction that it got no event about. Those
/// that the participant does not know are then aborted.
///
/// A resource around another one, which counts or logs for example, passes on **every** method: those with a default too.
/// Otherwise a database forgets its newest commits with each restart, and what it loses is not listed.
pub trait Resource: Send {
    /// Sets the waker to wake when the resource has requests.
    fn woken_by(&mut self, waker: Waker);
    /// Receives one of the four events.
    fn tell(&mut self, event: Event);
    /// Whether the resource has requests.
    fn is_waiting(&self) -> bool;
    /// Moves the resource's requests to the end of `requests`, in their order.
    fn take(&mut self, requests: &mut Vec<Request>);

    /// What the resource has to remember after a restart, for a checkpoint that covers every transaction it
    /// has reported done. Default: nothing.
    fn checkpoint(&mut self) -> Bytes {
        Bytes::new()
    }

    /// Called after a restart, before any event, with what [`checkpoint`](Self::checkpoint) returned last.
    /// Default: ignored.
    fn restore(&mut self, state: Bytes) {
        let _ = state;
    }

    /// Whether the program that was built with release 0.1.0 would lose what this resource has prepared. The node's data
    /// folder is then refused by that release. A resource that wraps another one passes its answer on. Default: false.
    fn forbids_downgrade(&self) -> bool {
        false
    }

    /// Transactions whose outcome the resource can neither carry out nor prove to be carried out, so that an
    /// operator has to look. Listed among those in doubt, waiting for no node. Default: none.
    fn unsettled(&self) -> Vec<Transaction> {
        Vec::new()
    }

    /// An operator has looked at an [unsettled](Self::unsettled) transaction: `outcome` is its outcome here
    /// from now on. Returns whether it was unsettled. Default: false.
    fn settle(&mut self, transaction: Transaction, outcome: Outcome) -> bool {
        let _ = (transaction, outcome);
        false
    }
}

/// The resource of a node that only coordinates: it votes no.
#[derive(Debug, Default)]
pub struct NoResource(Vec<Request>);

impl Resource for NoResource {
    fn woken_by(&mut self, _: Waker) {}

    fn tell(&mut self, event: Event) {
        if let Event::Prepare { transaction, .. } = event {
            let reason = Bytes::from_static(b"there is no resource at this node");
            let vote = Vote::No { reason };
            self.0.push(Request::Vote { transaction, vote });
        }
    }

    fn is_waiting(&self) -> bool {
        !self.0.is_empty()
    }

    fn take(&mut self, requests: &mut Vec<Request>) {
        requests.append(&mut self.0);
    }
}

/// A client's request. The body of a [`Call`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Ask {
    /// To the coordinator: carry out all of this work or none. Not repeated automatically: a client that gets
    /// no answer sends it again, with an identifier in the work by which the resource knows the repeat.
    Begin {
        /// The work of each participant.
        work: Vec<(NodeId, Bytes)>,
    },
    /// To the coordinator: return the outcome of a transaction.
    Inquire {
        /// Which.
        transaction: Transaction,
    },
    /// To a participant: list its transactions in doubt.
    ListInDoubt {},
    /// To a participant, from an operator: a heuristic decision. Ends a transaction in doubt at this node
    /// alone. If the true outcome differs, it is listed again, without a node, until an operator has repaired the resource
    /// and settled it once more, with the true outcome.
    #[doc(alias = "heuristic")]
    DecideByHand {
        /// Which.
        transaction: Transaction,
        /// Its outcome here.
        outcome: Outcome,
    },
    /// To a participant, from an operator: stop reporting this damage.
    AcknowledgeDamage {
        /// Which.
        transaction: Transaction,
    },
}

codec! {
    Ask version 1 {
        1 since 1 Log => Begin { work },
        2 since 1 Control => Inquire { transaction },
        3 since 1 Control => ListInDoubt {},
        4 since 1 Control => DecideByHand { transaction, outcome },
        5 since 1 Control => AcknowledgeDamage { transaction },
    }
}

/// The answer to an [`Ask`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Told {
    /// Committed at all participants, now or soon.
    Committed {
        /// The transaction's identifier.
        transaction: Transaction,
    },
    /// Carried out nowhere.
    Aborted {
        /// The transaction's identifier.
        transaction: Transaction,
        /// Why.
        reason: Bytes,
    },
    /// The coordinator does not know the transaction any more: it ended long ago, or the coordinator has restarted since. Its work tells
    /// how it has ended, once no participant lists it as in doubt.
    Forgotten {
        /// The transaction's identifier.
        transaction: Transaction,
    },
    /// The transactions in doubt, each with the nodes that know or can decide its outcome. Without a node, an
    /// operator has to look at the resource.
    InDoubt {
        /// All of it.
        transactions: Vec<(Transaction, Vec<NodeId>)>,
    },
    /// The participant has handled the operator's request. A decision that ends a doubt is on its disk.
    Heard {},
}

codec! {
    Told version 1 {
        1 since 1 Log => Committed { transaction },
        2 since 1 Log => Aborted { transaction, reason },
        3 since 1 Control => Forgotten { transaction },
        4 since 1 Control => InDoubt { transactions },
        5 since 1 Control => Heard {},
    }
}

/// A resource outside the node on top of any protocol that implements the contract.
#[derive(Debug)]
pub struct ExternalService<R> {
    coordinator: Option<NodeId>,
    resource: R,
    waiting: Waiting,
    said: Vec<Request>,
    done: usize,
    checkpoint_every: usize,
    /// Heuristic decisions that were wrong, with the true outcome, until an operator has seen that.
    damaged: BTreeMap<Transaction, Outcome>,
    /// Operators' requests that the protocol may not have handled yet. Not among those that are `waiting`, which have a limit:
    /// such a request may be what ends an overload.
    unheard: BTreeMap<Token, CallId>,
}

impl<R: Resource> ExternalService<R> {
    /// `coordinator`: the only node that begins transactions, if there is only one. At most `calls_max` calls
    /// may wait for an answer at a time; more are refused as busy, and so is a call that would bring the work of all
    /// of them above 64 MiB. After every `checkpoint_every` outcomes that the resource has carried out, the
    /// service requests a checkpoint, so that the protocol need not keep them.
    #[must_use]
    pub const fn new(
        coordinator: Option<NodeId>,
        resource: R,
        calls_max: usize,
        checkpoint_every: usize,
    ) -> Self {
        Self {
            coordinator,
            resource,
            waiting: Waiting::new(calls_max),
            said: Vec::new(),
            done: 0,
            checkpoint_every,
            damaged: BTreeMap::new(),
            unheard: BTreeMap::new(),
        }
    }

    /// The resource.
    #[must_use]
    pub const fn resource(&self) -> &R {
        &self.resource
    }

    /// Passes the resource's requests to the protocol.
    fn listen<P: Protocol<Request = Request>>(&mut self, out: &mut Outbox<P>) {
        if !self.resource.is_waiting() {
            return;
        }
        self.resource.take(&mut self.said);
        for request in self.said.drain(..) {
            self.done += usize::from(matches!(request, Request::Done { .. }));
            out.requests.push(request);
        }
        if self.done >= self.checkpoint_every {
            self.done = 0;
            // The resource keeps its state itself. The checkpoint only records that the outcomes it reported
            // are safe.
            let state = self.resource.checkpoint();
            out.requests.push(Request::Checkpoint { state });
        }
    }

    fn ask<P: Protocol<Request = Request>>(&mut self, id: CallId, ask: Ask, out: &mut Outbox<P>) {
        let request = match ask {
            Ask::DecideByHand {
                transaction,
                outcome,
            } => {
                let is_settled = self.resource.settle(transaction, outcome);
                // A repeat of the wrong decision, whose answer was lost perhaps, does not show that an operator has seen this.
                if self.damaged.get(&transaction) == Some(&outcome) {
                    self.damaged.remove(&transaction);
                    Request::AcknowledgeDamage { transaction }
                } else if is_settled {
                    return out.answer(id, Answer::Done(encode(&Told::Heard {})));
                } else {
                    Request::DecideByHand {
                        transaction,
                        outcome,
                    }
                }
            }
            Ask::AcknowledgeDamage { transaction } => {
                self.damaged.remove(&transaction);
                Request::AcknowledgeDamage { transaction }
            }
            Ask::Begin { .. } | Ask::Inquire { .. } | Ask::ListInDoubt {} => {
                let work: &[(NodeId, Bytes)] = match &ask {
                    Ask::Begin { work } => work,
                    _ => &[],
                };
                let Some(token) = self.waiting.enter(id, work) else {
                    return out.answer(id, Answer::Refused(Refusal::Busy));
                };
                out.requests.push(question(token, ask));
                return;
            }
        };
        // The protocol does not answer these requests. It answers the next one, once what it has forced before is on disk.
        // An earlier answer would promise a decision that a crash, or the true outcome, can still undo.
        let token = self.waiting.new_token();
        self.unheard.insert(token, id);
        out.requests.push(request);
        out.requests.push(Request::ListInDoubt { token });
    }

    /// The transactions at which an operator has to look.
    fn to_settle(&self) -> Vec<Transaction> {
        let mut listed = self.resource.unsettled();
        listed.retain(|transaction| !self.damaged.contains_key(transaction));
        listed.extend(self.damaged.keys());
        listed
    }

    fn answer<P: Protocol>(&mut self, token: Token, told: &Told, out: &mut Outbox<P>) {
        if let Some(id) = self.waiting.end(token) {
            out.answer(id, Answer::Done(encode(told)));
        }
    }
}

/// The request for an ask that is answered by a later event.
fn question(token: Token, ask: Ask) -> Request {
    match ask {
        Ask::Begin { work } => Request::Begin { token, work },
        Ask::Inquire { transaction } => Request::Inquire { token, transaction },
        _ => Request::ListInDoubt { token },
    }
}

impl<P, R> Service<P> for ExternalService<R>
where
    P: Protocol<Request = Request, Event = Event>,
    R: Resource,
{
    fn woken_by(&mut self, waker: Waker) {
        self.resource.woken_by(waker);
        // By these two a database notices a resource around it that does not pass on all methods.
        let _ = (self.resource.forbids_downgrade(), self.resource.unsettled());
    }

    fn forbids_downgrade(&self) -> bool {
        self.resource.forbids_downgrade()
    }

    fn call(&mut self, _now: Time, call: Call, out: &mut Outbox<P>) {
        if call.sequence == Sequence(0) {
            // Transactions have identifiers of their own; there is no session to open.
            let opened = Bytes::from_static(REMEMBERS_NO_CALLS);
            return out.answer(call.id, Answer::Done(opened));
        }
        match Ask::decode(call.body) {
            Ok(ask) => self.ask(call.id, ask, out),
            Err(_) => out.answer(call.id, Answer::Refused(Refusal::Malformed)),
        }
    }

    fn event(&mut self, _now: Time, event: Event, out: &mut Outbox<P>) {
        match event {
            Event::Prepare { .. }
            | Event::Recovered { .. }
            | Event::Commit { .. }
            | Event::Abort { .. } => {
                self.resource.tell(event);
                self.listen(out);
            }
            Event::Started { token, transaction } => {
                // The client may have left before its transaction had an identifier.
                if !self.waiting.started(token, transaction) {
                    out.requests.push(Request::Abort { transaction });
                }
            }
            Event::Ended {
                token,
                transaction,
                outcome,
                reason,
            } => {
                let told = match outcome {
                    Outcome::Commit => Told::Committed { transaction },
                    Outcome::Abort => Told::Aborted {
                        transaction,
                        reason: words(reason),
                    },
                };
                self.answer(token, &told, out);
            }
            Event::Forgotten { token, transaction } => {
                self.answer(token, &Told::Forgotten { transaction }, out);
            }
            Event::InDoubt {
                token,
                transactions,
            } => {
                if let Some(id) = self.unheard.remove(&token) {
                    return out.answer(id, Answer::Done(encode(&Told::Heard {})));
                }
                let mut transactions = transactions;
                let to_settle = self.to_settle().into_iter();
                transactions.extend(to_settle.map(|transaction| (transaction, Vec::new())));
                self.answer(token, &Told::InDoubt { transactions }, out);
            }
            Event::Rejected { token, reason } => {
                self.waiting.reject(token, reason, self.coordinator, out);
            }
            // Comes again after each start, until it is acknowledged.
            Event::Damage {
                transaction, truth, ..
            } => {
                self.damaged.insert(transaction, truth);
            }
            // Clients get these by `ListInDoubt`, and operators by the protocol's status.
            Event::Blocked { .. } => {}
            Event::Restore { state } => self.resource.restore(state),
        }
    }

    fn unsettled(&self) -> usize {
        self.to_settle().len()
    }

    fn next_wake(&self) -> Option<Time> {
        self.resource.is_waiting().then_some(Time::ZERO)
    }

    fn wake(&mut self, _now: Time, out: &mut Outbox<P>) {
        self.listen(out);
    }

    /// Aborts the transaction unless it is decided already: its client no longer waits, so its locks should
    /// not be held either.
    fn abandon(&mut self, _now: Time, id: CallId, out: &mut Outbox<P>) {
        self.unheard.retain(|_, call| *call != id);
        if let Some(transaction) = self.waiting.leave(id) {
            out.requests.push(Request::Abort { transaction });
        }
    }
}
