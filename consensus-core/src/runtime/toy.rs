//! The smallest protocol that uses every feature of a driver: a number is stored once it is durable
//! on a majority. Its service echoes each call's body.

use crate::{
    Algorithm, Boot, Contract, Early, Effects, Input, Invariants, Lsn, Members, NodeId, Protocol,
    RecoverError, Tally, Time, Unsynced, Violation, codec, majority,
    service::{Answer, Call, CallId, Outbox, Refusal, Service},
};
use alloc::{collections::BTreeMap, string::String, sync::Arc, vec::Vec};
use bytes::Bytes;
use core::{ops::RangeInclusive, time::Duration};
use std::sync::Mutex;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Message {
    Store { number: u64 },
    Stored { number: u64 },
}

codec! {
    Message version 1 {
        1 since 1 Log => Store { number },
        2 since 1 Control => Stored { number },
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Record {
    Stored { number: u64 },
}

codec! { Record version 1 { 1 since 1 Log => Stored { number } } }

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Resend;

/// Stores numbers that are unique in a test: node and boot are in their high bits.
#[derive(Clone, Debug)]
pub(super) struct Toy {
    members: Members,
    node: NodeId,
    last_message_id: u64,
    stored_count: u64,
    pending_calls: BTreeMap<u64, (CallId, Tally)>,
    own_writes: Unsynced<u64>,
}

/// An event for which no service is woken. No call has this number.
pub(super) const DEFERRABLE_EVENT: CallId = CallId(u64::MAX);

const RESEND_TIMEOUT: RangeInclusive<Duration> =
    Duration::from_millis(20)..=Duration::from_millis(40);

impl Toy {
    fn record_ack(&mut self, node: NodeId, message_id: u64, effects: &mut Effects<Self>) {
        let Some((call_id, acks)) = self.pending_calls.get_mut(&message_id) else {
            return;
        };
        acks.add(&self.members, node);
        if acks.count() >= majority(self.members.count()) {
            effects.emit(*call_id);
            self.pending_calls.remove(&message_id);
        }
    }

    fn broadcast(&self, message_id: u64, effects: &mut Effects<Self>) {
        for to in self.members.others(self.node) {
            // These messages promise nothing, so they need not wait for this node's disk.
            let reason = Early::Authority(Lsn::ZERO);
            effects.send_early(to, Message::Store { number: message_id }, reason);
        }
    }
}

impl Protocol for Toy {
    type Config = (Members, NodeId);
    type Message = Message;
    type Record = Record;
    type Request = CallId;
    type Event = CallId;
    type Timer = Resend;
    type Status = u64;

    fn recover(
        (members, node): Self::Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
    ) -> Result<Self, RecoverError> {
        let records: Vec<_> = records.into_iter().collect();
        Ok(Self {
            members,
            node,
            last_message_id: u64::from(node.0) << 48 | u64::from(boot.0) << 32,
            stored_count: records.len() as u64,
            pending_calls: BTreeMap::new(),
            own_writes: Unsynced::new(records.last().map_or(Lsn::ZERO, |(lsn, _)| *lsn)),
        })
    }

    fn handle(&mut self, _now: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        match input {
            Input::Request(call_id) => {
                self.last_message_id += 1;
                let message_id = self.last_message_id;
                self.stored_count += 1;
                self.pending_calls.insert(message_id, (call_id, Tally::default()));
                let lsn = effects.persist(Record::Stored { number: message_id });
                self.own_writes.push(lsn, message_id);
                self.broadcast(message_id, effects);
                effects.set_timer(Resend, RESEND_TIMEOUT);
            }
            Input::Receive { from, message } => match message {
                Message::Store { number: message_id } => {
                    self.stored_count += 1;
                    effects.persist(Record::Stored { number: message_id });
                    effects.send(from, Message::Stored { number: message_id });
                }
                Message::Stored { number: message_id } => {
                    self.record_ack(from, message_id, effects)
                }
            },
            Input::Durable(lsn) => {
                let durable_message_ids: Vec<_> = self.own_writes.settle(lsn).collect();
                for message_id in durable_message_ids {
                    self.record_ack(self.node, message_id, effects);
                }
            }
            Input::Timer(Resend) => {
                for message_id in self.pending_calls.keys() {
                    self.broadcast(*message_id, effects);
                }
                if !self.pending_calls.is_empty() {
                    effects.set_timer(Resend, RESEND_TIMEOUT);
                }
            }
            Input::Start | Input::Unreachable(_) | Input::Reclaim(_) => {}
        }
    }

    fn flush(&mut self, _now: Time, _effects: &mut Effects<Self>) {}

    fn status(&self) -> u64 {
        self.stored_count
    }
}

impl Algorithm for Toy {
    const NAME: &'static str = "toy";
    const CONTRACT: Contract = Contract::Register;
    type Options = Blocker;
    type Service = Echo;
    type Invariants = NoInvariants;

    fn config(_: &Blocker, members: &Members, node: NodeId) -> Result<Self::Config, String> {
        if !members.contains(node) {
            return Err("the node is not a member".into());
        }
        Ok((members.clone(), node))
    }

    fn service(blocker: &Blocker, _: &Members, _: NodeId, _: Boot) -> Echo {
        Echo { blocker: Arc::clone(blocker), ..Echo::default() }
    }

    fn needs_disk(&self) -> bool {
        let quorum_size = majority(self.members.count());
        let lacks_one_ack = |(_, acks): &(CallId, Tally)| acks.count() + 1 >= quorum_size;
        self.pending_calls.is_empty() || self.pending_calls.values().any(lacks_one_ack)
    }

    fn draw(_: &Members, _: &mut dyn FnMut(RangeInclusive<u64>) -> u64) -> Blocker {
        Blocker::default()
    }

    fn can_wait(event: &CallId) -> bool {
        *event == DEFERRABLE_EVENT
    }

    fn leader(&self) -> Option<NodeId> {
        self.members.iter().next()
    }
}

/// The lock on which a service blocks when asked to.
pub(super) type Blocker = Arc<Mutex<()>>;

/// Echoes a call's body once it is stored, with these exceptions:
///
/// - `panic` panics;
/// - `busy` is read-only and is rejected;
/// - `block` blocks the thread while the [`Blocker`] is locked;
/// - `wait` blocks like `block`, but after it is stored;
/// - `later` gets its response after a second;
/// - `locked` meets a lock once a second, and never gets a response.
#[derive(Default)]
pub(super) struct Echo {
    blocker: Blocker,
    open_calls: BTreeMap<CallId, Bytes>,
    deferred_call: Option<(Time, CallId)>,
    /// The next attempt of a `locked` call, and whether the last one has been reported.
    locked_call: Option<(Time, CallId, bool)>,
}

impl Service<Toy> for Echo {
    fn only_reads(&self, call: &Call) -> bool {
        call.body == b"busy"[..]
    }

    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<Toy>) {
        match &call.body[..] {
            b"panic" => panic!("the service was asked to panic"),
            b"later" => self.deferred_call = Some((now + Duration::from_secs(1), call.id)),
            b"locked" => self.locked_call = Some((now + Duration::from_secs(1), call.id, false)),
            b"block" => {
                drop(self.blocker.lock());
                out.answer(call.id, Answer::Done(call.body));
            }
            b"" => out.answer(call.id, Answer::Refused(Refusal::Malformed)),
            b"busy" => out.answer(call.id, Answer::Refused(Refusal::Busy)),
            _ => {
                self.open_calls.insert(call.id, call.body);
                out.requests.push(call.id);
            }
        }
    }

    fn event(&mut self, _: Time, event: CallId, out: &mut Outbox<Toy>) {
        if let Some(body) = self.open_calls.remove(&event) {
            if body == b"wait"[..] {
                drop(self.blocker.lock());
            }
            out.answer(event, Answer::Done(body));
        }
    }

    fn next_blocked_call(&mut self) -> Option<CallId> {
        let (_, id, is_reported) = self.locked_call.as_mut()?;
        (!core::mem::replace(is_reported, true)).then_some(*id)
    }

    fn next_wake(&self) -> Option<Time> {
        self.deferred_call.map(|(deadline, _)| deadline).or(self.locked_call.map(|call| call.0))
    }

    fn wake(&mut self, now: Time, out: &mut Outbox<Toy>) {
        self.locked_call =
            self.locked_call.map(|(_, id, _)| (now + Duration::from_secs(1), id, false));
        if let Some((_, call_id)) = self.deferred_call.take() {
            out.answer(call_id, Answer::Done(Bytes::from_static(b"later")));
        }
    }

    fn abandon(&mut self, _: Time, id: CallId, _: &mut Outbox<Toy>) {
        self.open_calls.remove(&id);
        self.locked_call.take_if(|call| call.1 == id);
        self.deferred_call = self.deferred_call.filter(|(_, deferred_id)| *deferred_id != id);
    }
}

#[derive(Clone)]
pub(super) struct NoInvariants;

impl Invariants<Toy> for NoInvariants {
    const PROPERTIES: &'static [&'static str] = &[];
    fn new(_: &(Members, NodeId)) -> Self {
        Self
    }
    fn durable(&mut self, _: NodeId, _: &Record) -> Result<(), Violation> {
        Ok(())
    }
    fn sent(&mut self, _: NodeId, _: &Message) -> Result<(), Violation> {
        Ok(())
    }
    fn told(&mut self, _: NodeId, _: &CallId) -> Result<(), Violation> {
        Ok(())
    }
    fn stepped(&mut self, _: NodeId, _: &Toy) -> Result<(), Violation> {
        Ok(())
    }
    fn judged(&self) -> &[u64] {
        &[]
    }
}
