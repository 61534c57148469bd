//! Key-value operations on the [`register`](crate::contract::register) contract, which databases
//! call lightweight transactions.
//!
//! Every write proposes the version after the newest, in an [`Envelope`] that identifies its call.
//! If another call's value is chosen, a put proposes the next version, and a compare-and-set
//! performs a linearizable read to determine its result.
//!
//! | source of the newest version | used for | if it is stale |
//! |---|---|---|
//! | a read made for this call | everything | it cannot be |
//! | the cache of values that the protocol reported | picking the version to propose | the proposal is superseded, and a read follows |
//! | none: a key that this node has never seen is taken for new | proposing version 1 | the same |
//!
//! A mismatch is never reported from the cache. Calls on one key run one at a time in arrival
//! order, and consecutive gets share one read.
//!
//! # Which value was chosen
//!
//! A *superseded* proposal may have been chosen earlier. The newest value tells: it lists the
//! identities of the preceding writes (`earlier` in [`Envelope::Write`]), so a lagging node can
//! check whether its own call is among them. The response is [`Answer::Unknown`] only if the node
//! lagged by more than [`Limits::history`] writes of other nodes.
//!
//! # Retried and abandoned calls
//!
//! There are no sessions, so `net-quic`'s `Session` reports an unknown outcome instead of retrying.
//! A call that another client retries after a late or lost response finds its own write
//! as long as that is the newest. After that, a put writes again. A compare-and-set still finds its
//! write if only other nodes have written since, at most [`Limits::history`] times; otherwise it
//! reports a mismatch.
//!
//! A put that its client has abandoned may still be executed. For ten seconds after its arrival it
//! keeps looking for a free version, and so may overwrite other clients' later writes. After that
//! it can only be chosen for the version for which it was last proposed, if that version is still
//! undecided. **If this matters, read first and write with a compare-and-set on the version that
//! was read**: it never overwrites a value that its client has not seen.

mod cache;
mod envelope;
mod queue;
#[cfg(test)]
mod tests;

pub use envelope::{Envelope, Identity};

use super::{Answer, Call, CallId, Outbox, Refusal, Service, is_too_much};
use crate::{
    NodeId, Protocol, Sequence, Time, Token,
    contract::register::{Event, Instance, Key, Reason, Request, Version},
    hashed::HashedMap,
    kv::{self, Operation, Outcome},
};
use alloc::vec::Vec;
use bytes::Bytes;
use cache::{Cache, Lookup};
use core::time::Duration;
use envelope::ProposalOutcome;
use queue::{Job, Kind, Queue, Running, Step};

/// A put proposes no further version after this long. Its client has probably abandoned it, and may
/// have written a newer value through another node.
const PUT_WITHIN: Duration = Duration::from_secs(10);

/// Limits of a [`RegisterService`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Limits {
    /// Maximum number of running and queued calls. Further calls are rejected as busy, as is a call
    /// that would bring the total size of their values above 64 MiB. Default: 65,536.
    pub calls_max: usize,
    /// Maximum number of keys whose newest known value is cached; at least one. The least recently
    /// updated key is evicted first. A put on an evicted key reads before it writes. Default:
    /// 65,536.
    pub cached_keys_max: usize,
    /// The maximum size of a value, in bytes. Default: 1 MiB.
    pub value_bytes_max: usize,
    /// Number of earlier writes whose identity is stored with a value, about 20 bytes each.
    /// Default: 8.
    pub history: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            calls_max: 65_536,
            cached_keys_max: 65_536,
            value_bytes_max: 1 << 20,
            history: 8,
        }
    }
}

/// Executes [`kv::Operation`]s on any protocol that implements the register contract. Its queues
/// and its cache are volatile.
#[derive(Clone, Debug)]
pub struct RegisterService {
    node: NodeId,
    limits: Limits,
    tokens: u64,
    queues: HashedMap<Key, Queue>,
    /// The key of each request in flight.
    running: HashedMap<Token, Key>,
    /// For each pending call, its key and the size of the value that it would write.
    calls: HashedMap<CallId, (Key, usize)>,
    /// The sum of those sizes.
    bytes: usize,
    cache: Cache,
}

/// The output buffers and the current time, while a call or an event is handled.
struct Sink<'a> {
    now: Time,
    requests: &'a mut Vec<Request>,
    responses: &'a mut Vec<(CallId, Answer)>,
}

impl<'a> Sink<'a> {
    fn new<P: Protocol<Request = Request>>(out: &'a mut Outbox<P>, now: Time) -> Self {
        Self {
            now,
            requests: &mut out.requests,
            responses: &mut out.answers,
        }
    }
}

impl RegisterService {
    /// Creates the service of `node`.
    #[must_use]
    pub fn new(node: NodeId, limits: Limits) -> Self {
        Self {
            node,
            limits,
            tokens: 0,
            queues: HashedMap::new(),
            running: HashedMap::new(),
            calls: HashedMap::new(),
            bytes: 0,
            cache: Cache::new(limits.cached_keys_max),
        }
    }

    /// The number of pending calls.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.calls.len()
    }

    fn take(&mut self, call: Call, sink: &mut Sink<'_>) {
        if call.sequence == Sequence(0) {
            // Registers have no sessions. Saying so keeps a client from resending a write, which
            // could execute it twice.
            let opened = Bytes::from_static(super::atomic_commit::REMEMBERS_NO_CALLS);
            return sink.responses.push((call.id, Answer::Done(opened)));
        }
        let mut refuse = |refusal| sink.responses.push((call.id, Answer::Refused(refusal)));
        let (key, kind) = match kv::decode(call.body) {
            Err(_) => return refuse(Refusal::Malformed),
            Ok(Operation::WhoLeads {}) => {
                let node = NodeId(0); // Registers have no leader.
                let outcome = kv::encode(&Outcome::Leader { node });
                return sink.responses.push((call.id, Answer::Done(outcome)));
            }
            Ok(Operation::Get { key }) => (key, Kind::Get),
            Ok(Operation::Put { key, value }) => (key, Kind::Put { value }),
            Ok(Operation::CompareAndSet {
                key,
                expected,
                value,
            }) => (key, Kind::CompareAndSet { expected, value }),
        };
        let bytes = kind.value().len();
        if bytes > self.limits.value_bytes_max {
            return refuse(Refusal::TooLarge);
        }
        if is_too_much(bytes, self.bytes) || self.calls.len() >= self.limits.calls_max {
            return refuse(Refusal::Busy);
        }
        let identity = Identity {
            client: call.client,
            sequence: call.sequence,
        };
        self.calls.insert(call.id, (key.clone(), bytes));
        self.bytes += bytes;
        let job = Job {
            id: call.id,
            identity,
            kind,
            since: sink.now,
            is_proposed: false,
            unresolved: None,
        };
        // A key has a queue only while a request is in flight.
        match self.queues.get_mut(&key) {
            Some(queue) => queue.waiting.push_back(job),
            None => self.start(&key, job, sink),
        }
    }

    /// Starts the first queued call on `key`, unless one is already running.
    fn run(&mut self, key: &Key, sink: &mut Sink<'_>) {
        // Loop, because some calls complete immediately.
        while let Some(queue) = self.queues.get_mut(key)
            && queue.running.is_none()
        {
            let Some(job) = queue.waiting.pop_front() else {
                self.queues.remove(key);
                return;
            };
            self.start(key, job, sink);
        }
    }

    /// Starts a call on a key that has no request in flight.
    fn start(&mut self, key: &Key, job: Job, sink: &mut Sink<'_>) {
        match &job.kind {
            Kind::Get => {
                let mut jobs = alloc::vec![job];
                if let Some(queue) = self.queues.get_mut(key) {
                    jobs.extend(queue.further_gets());
                }
                self.read(key, jobs, sink);
            }
            Kind::Put { .. } => self.put(key, job, sink),
            Kind::CompareAndSet { expected, .. } => {
                let expected = *expected;
                // Any node may propose version 1. A later version requires the previous value,
                // including its list of earlier writes.
                if expected == Version::ZERO || self.cache.version(key) == Some(expected) {
                    self.propose(key, job, expected.next(), sink);
                } else {
                    self.read(key, alloc::vec![job], sink);
                }
            }
        }
    }

    /// Proposes the version after the newest known one.
    fn put(&mut self, key: &Key, job: Job, sink: &mut Sink<'_>) {
        let newest = match self.cache.lookup(key) {
            // An earlier attempt by the client wrote this value through another node. Read to check
            // that it is still the newest.
            Lookup::Known(_, value)
                if Envelope::executes(value, (job.identity, job.kind.value())) =>
            {
                None
            }
            Lookup::Known(newest, _) => Some(newest),
            Lookup::Forgotten => None,
            Lookup::New => Some(Version::ZERO),
        };
        let Some(newest) = newest else {
            return self.read(key, alloc::vec![job], sink);
        };
        if sink.now.since(job.since) > PUT_WITHIN {
            let response = match job.is_proposed {
                true => Answer::Unknown,
                false => Answer::Refused(Refusal::Busy),
            };
            return self.respond(job.id, response, sink);
        }
        self.propose(key, job, newest.next(), sink);
    }

    fn request(&mut self, key: &Key, running: Running, request: Request, sink: &mut Sink<'_>) {
        self.running.insert(running.token, key.clone());
        self.queues
            .get_or_insert_with(key, || (key.clone(), Queue::default()))
            .running = Some(running);
        sink.requests.push(request);
    }

    fn token(&mut self) -> Token {
        self.tokens += 1;
        Token(self.tokens)
    }

    fn read(&mut self, key: &Key, jobs: Vec<Job>, sink: &mut Sink<'_>) {
        let token = self.token();
        let running = Running {
            token,
            jobs,
            step: Step::Reading,
        };
        let key_read = key.clone();
        let request = Request::Read {
            token,
            key: key_read,
        };
        self.request(key, running, request, sink);
    }

    /// Proposes `version`. The previous version must be cached or zero.
    fn propose(&mut self, key: &Key, mut job: Job, version: Version, sink: &mut Sink<'_>) {
        job.is_proposed = true;
        let token = self.token();
        let before = self.cache.value(key, version.previous());
        let envelope = Envelope::after(
            version.previous(),
            before,
            self.node,
            job.identity,
            job.kind.value().clone(),
            self.limits.history,
        );
        let running = Running {
            token,
            jobs: alloc::vec![job],
            step: Step::Proposing,
        };
        let request = Request::Propose {
            token,
            instance: Instance {
                key: key.clone(),
                version,
            },
            value: envelope.to_bytes(),
        };
        self.request(key, running, request, sink);
    }

    /// Removes and returns the request in flight with this `token`.
    fn finish(&mut self, token: Token) -> Option<(Key, Running)> {
        let key = self.running.remove(&token)?;
        let running = self.queues.get_mut(&key)?.running.take()?;
        Some((key, running))
    }

    /// Stops tracking a completed or abandoned call. Returns its key.
    fn forget(&mut self, id: CallId) -> Option<Key> {
        let (key, bytes) = self.calls.remove(&id)?;
        self.bytes -= bytes;
        Some(key)
    }

    fn respond(&mut self, id: CallId, response: Answer, sink: &mut Sink<'_>) {
        if self.forget(id).is_some() {
            sink.responses.push((id, response));
        }
    }

    fn done(&mut self, id: CallId, outcome: &Outcome, sink: &mut Sink<'_>) {
        self.respond(id, Answer::Done(kv::encode(outcome)), sink);
    }

    fn written(&mut self, id: CallId, version: Version, sink: &mut Sink<'_>) {
        let position = version.0;
        self.done(id, &Outcome::Written { position, version }, sink);
    }

    fn on_event(&mut self, event: Event, sink: &mut Sink<'_>) {
        match event {
            Event::Chosen {
                token,
                instance,
                value,
            } => self.on_chosen(token, instance, value, sink),
            Event::Newest {
                token,
                key,
                version,
                value,
            } => {
                self.cache.learn(&key, version, &value);
                if let Some((key, running)) = self.finish(token) {
                    for job in running.jobs {
                        self.on_newest(&key, job, version, &value, sink);
                    }
                    self.run(&key, sink);
                }
            }
            Event::Superseded {
                token,
                instance,
                offered,
                ..
            } => {
                self.cache.forget(&instance.key);
                if let Some((key, mut running)) = self.finish(token) {
                    for job in &mut running.jobs {
                        job.unresolved = offered.then_some(instance.version).or(job.unresolved);
                    }
                    self.read(&key, running.jobs, sink);
                }
            }
            Event::Undecided { token } => self.give_up(token, |_, _| Answer::Unknown, sink),
            Event::Rejected { token, reason } => {
                let response = |job: &Job, _: Step| match reason {
                    Reason::Busy if job.unresolved.is_none() => Answer::Refused(Refusal::Busy),
                    _ => Answer::Unknown,
                };
                self.give_up(token, response, sink);
            }
        }
    }

    fn give_up(
        &mut self,
        token: Token,
        response: impl Fn(&Job, Step) -> Answer,
        sink: &mut Sink<'_>,
    ) {
        if let Some((key, running)) = self.finish(token) {
            for job in running.jobs {
                self.respond(job.id, response(&job, running.step), sink);
            }
            self.run(&key, sink);
        }
    }

    fn on_chosen(
        &mut self,
        token: Option<Token>,
        instance: Instance,
        value: Bytes,
        sink: &mut Sink<'_>,
    ) {
        // The protocol keeps the newest chosen value anyway, so share its buffer.
        self.cache
            .learn_with(&instance.key, instance.version, || value.clone());
        let Some((key, running)) = token.and_then(|token| self.finish(token)) else {
            return;
        };
        for job in running.jobs {
            // A put proposes version 1 without a read, so an equal write of another node may be of
            // any age. `put` checks that it is still the newest.
            let may_be_old = instance.version == Version(1)
                && matches!(job.kind, Kind::Put { .. })
                && Envelope::writer(&value) != Some(self.node);
            if !may_be_old && Envelope::executes(&value, (job.identity, job.kind.value())) {
                self.written(job.id, instance.version, sink);
                continue;
            }
            match job.kind {
                // Try the next version, or a later one if the cache has advanced meanwhile.
                Kind::Put { .. } => self.put(&key, job, sink),
                Kind::CompareAndSet { .. } | Kind::Get => {
                    self.read(&key, alloc::vec![job], sink);
                }
            }
        }
        self.run(&key, sink);
    }

    /// Handles a linearizable read that returned `version`: completes the job or makes its next
    /// proposal.
    fn on_newest(
        &mut self,
        key: &Key,
        mut job: Job,
        version: Version,
        value: &Bytes,
        sink: &mut Sink<'_>,
    ) {
        if let Some(tried) = job.unresolved.take() {
            match Envelope::proposal_outcome(value, version, tried, job.identity, Some(self.node)) {
                ProposalOutcome::Won => return self.written(job.id, tried, sink),
                ProposalOutcome::Lost => {}
                ProposalOutcome::Forgotten => return self.respond(job.id, Answer::Unknown, sink),
            }
        }
        let position = version.0;
        match &job.kind {
            Kind::Get => {
                let value = Envelope::payload(value);
                let outcome = Outcome::Value {
                    position,
                    version,
                    value,
                };
                self.done(job.id, &outcome, sink);
            }
            Kind::CompareAndSet {
                expected,
                value: own_value,
            } if *expected != version => {
                // A call that is retried after a late or lost response may find its own write. The
                // addition is checked because the client may have passed the maximum version.
                let target_version = expected.0.checked_add(1).map(Version);
                let is_own = |target_version| {
                    let is_newest = version == target_version;
                    Envelope::proposal_outcome(value, version, target_version, job.identity, None)
                        == ProposalOutcome::Won
                        && (!is_newest || Envelope::payload(value) == *own_value)
                };
                if let Some(target_version) =
                    target_version.filter(|target_version| is_own(*target_version))
                {
                    return self.written(job.id, target_version, sink);
                }
                self.done(job.id, &Outcome::Mismatch { position, version }, sink);
            }
            Kind::Put { value: own_value } => {
                self.cache.learn(key, version, value);
                if Envelope::executes(value, (job.identity, own_value)) {
                    return self.written(job.id, version, sink);
                }
                self.put(key, job, sink);
            }
            Kind::CompareAndSet { .. } => {
                self.cache.learn(key, version, value);
                self.propose(key, job, version.next(), sink);
            }
        }
    }

    fn leave(&mut self, id: CallId, sink: &mut Sink<'_>) {
        let Some(key) = self.forget(id) else {
            return;
        };
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        queue.waiting.retain(|job| job.id != id);
        if let Some(running) = &mut queue.running {
            running.jobs.retain(|job| job.id != id);
            if running.jobs.is_empty() {
                let token = running.token;
                queue.running = None;
                self.running.remove(&token);
                sink.requests.push(Request::Cancel { token });
            }
        }
        self.run(&key, sink);
    }
}

impl<P> Service<P> for RegisterService
where
    P: Protocol<Request = Request, Event = Event>,
{
    fn application_name(&self) -> &'static str {
        super::BUILT_IN_APPLICATION
    }

    fn configured_limits(&self) -> Option<super::ServiceLimits> {
        Some(super::ServiceLimits::Register(self.limits))
    }

    fn contract_types() -> Option<super::ContractTypes<P>> {
        Some(super::ContractTypes::Register(
            |request| request,
            |event| event,
        ))
    }

    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<P>) {
        self.take(call, &mut Sink::new(out, now));
    }

    fn event(&mut self, now: Time, event: Event, out: &mut Outbox<P>) {
        self.on_event(event, &mut Sink::new(out, now));
    }

    fn abandon(&mut self, now: Time, id: CallId, out: &mut Outbox<P>) {
        self.leave(id, &mut Sink::new(out, now));
    }
}
