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
//! A mismatch is never reported from the cache. Writes of one key run one at a time in arrival
//! order. After a caller has left, the newest is next. Gets have a queue of their own, and all that wait share the next read.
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

use super::{Answer, Call, CallId, Outbox, Refusal, Service, exceeds_pending_bytes};
use crate::{
    NodeId, Protocol, Sequence, Time, Token, Wire as _,
    contract::register::{Event, Instance, Key, Reason, Request, Version},
    hashed::HashedMap,
    kv::{self, Operation, Outcome},
    prefetch::{load, load_bytes, stage},
    sorted::SequenceMap,
    util::{arena::Arena, short_list::ShortList},
};
use alloc::{collections::BTreeSet, vec::Vec};
use bytes::Bytes;
use cache::{Cache, Lookup};
use core::time::Duration;
use envelope::ProposalOutcome;
use queue::{InFlightRequest, Job, JobKind, Lane, Queue, Queues, RequestKind};

/// A put proposes no further version after this long. Its client has probably abandoned it, and may
/// have written a newer value through another node.
const PUT_TIMEOUT: Duration = Duration::from_secs(10);

/// The response to a call that this node has not executed, because it lacks a quorum.
const TRY_ANOTHER_NODE: Answer = Answer::Refused(Refusal::NotLeader(None));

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
        Self { calls_max: 65_536, cached_keys_max: 65_536, value_bytes_max: 1 << 20, history: 8 }
    }
}

/// Executes [`kv::Operation`]s on any protocol that implements the register contract. Its queues
/// and its cache are volatile.
#[derive(Clone, Debug)]
pub struct RegisterService {
    node: NodeId,
    limits: Limits,
    last_token: u64,
    queues: Queues,
    /// The requests in flight, with their keys.
    requests: SequenceMap<Token, (Key, InFlightRequest)>,
    /// For each pending call, its key, its lane and the size of the value that it would write.
    pending_calls: HashedMap<CallId, (Key, Lane, usize)>,
    /// The sum of those sizes.
    pending_bytes: usize,
    /// The waiting calls that [`Service::next_blocked_call`] has not returned yet.
    blocked_calls: BTreeSet<CallId>,
    cache: Cache,
    arena: Arena,
}

/// The output buffers and the current time, while a call or an event is handled.
struct Sink<'a> {
    now: Time,
    requests: &'a mut Vec<Request>,
    responses: &'a mut Vec<(CallId, Answer)>,
}

impl<'a> Sink<'a> {
    fn new<P: Protocol<Request = Request>>(out: &'a mut Outbox<P>, now: Time) -> Self {
        Self { now, requests: &mut out.requests, responses: &mut out.answers }
    }
}

impl RegisterService {
    /// Creates the service of `node`.
    #[must_use]
    pub fn new(node: NodeId, limits: Limits) -> Self {
        Self {
            node,
            limits,
            last_token: 0,
            queues: Queues::default(),
            requests: SequenceMap::new(),
            pending_calls: HashedMap::new(),
            pending_bytes: 0,
            blocked_calls: BTreeSet::new(),
            cache: Cache::new(limits.cached_keys_max),
            arena: Arena::new(),
        }
    }

    /// The number of pending calls.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.pending_calls.len()
    }

    fn handle_call(&mut self, call: Call, sink: &mut Sink<'_>) {
        if call.is_command_without_sequence() {
            return sink.responses.push((call.id, Answer::Refused(Refusal::Malformed)));
        }
        if call.sequence == Sequence(0) {
            // Registers have no sessions. Saying so keeps a client from resending a write, which
            // could execute it twice.
            let session_response = Bytes::from_static(super::atomic_commit::REMEMBERS_NO_CALLS);
            return sink.responses.push((call.id, Answer::Done(session_response)));
        }
        let mut reject = |refusal| sink.responses.push((call.id, Answer::Refused(refusal)));
        let (key, kind) = match kv::decode(call.body) {
            Err(_) => return reject(Refusal::Malformed),
            Ok(Operation::WhoLeads {}) => {
                let node = NodeId(0); // Registers have no leader.
                let outcome = kv::encode(&Outcome::Leader { node });
                return sink.responses.push((call.id, Answer::Done(outcome)));
            }
            Ok(Operation::Get { key }) => (key, JobKind::Get),
            Ok(Operation::Put { key, value }) => (key, JobKind::Put { value }),
            Ok(Operation::CompareAndSet { key, expected: expected_version, value }) => {
                (key, JobKind::CompareAndSet { expected: expected_version, value })
            }
        };
        let value_bytes = kind.value().len();
        if value_bytes > self.limits.value_bytes_max {
            return reject(Refusal::TooLarge);
        }
        if exceeds_pending_bytes(value_bytes, self.pending_bytes)
            || self.pending_calls.len() >= self.limits.calls_max
        {
            return reject(Refusal::Busy);
        }
        let identity = Identity { client: call.client, sequence: call.sequence };
        let lane = kind.lane();
        self.pending_calls.insert(call.id, (key.clone(), lane, value_bytes));
        self.pending_bytes += value_bytes;
        let job = Job {
            id: call.id,
            identity,
            kind,
            arrived_at: sink.now,
            is_blocked: false,
            is_proposed: false,
            unresolved_version: None,
        };
        // A key has a queue only while a request is in flight.
        match self.queues[lane].get_mut(&key) {
            Some(queue) => self.blocked_calls.extend(queue.push(job)),
            None => self.start_job(&key, job, sink),
        }
    }

    /// Starts the next queued call on `key`, unless one is already running.
    fn start_next_job(&mut self, key: &Key, lane: Lane, sink: &mut Sink<'_>) {
        // Loop, because some calls complete immediately.
        while let Some(queue) = self.queues[lane].get_mut(key) {
            if queue.in_flight.is_some() {
                // The driver abandons a call that is reported again after its deadline.
                let oldest_job = queue.waiting_jobs.iter().find(|job| job.is_blocked);
                return self.blocked_calls.extend(oldest_job.map(|job| job.id));
            }
            let Some(job) = queue.take_next_job() else {
                self.queues[lane].remove(key);
                return;
            };
            self.start_job(key, job, sink);
        }
    }

    /// Starts a call on a key that has no request in flight.
    fn start_job(&mut self, key: &Key, job: Job, sink: &mut Sink<'_>) {
        match &job.kind {
            JobKind::Get => {
                let mut jobs = alloc::vec![job];
                if let Some(queue) = self.queues[Lane::Gets].get_mut(key) {
                    jobs.extend(queue.waiting_jobs.drain(..));
                }
                self.read(key, jobs.into(), sink);
            }
            JobKind::Put { .. } => self.put(key, job, sink),
            JobKind::CompareAndSet { expected: expected_version, .. } => {
                let expected_version = *expected_version;
                // Any node may propose version 1. A later version requires the previous value,
                // including its list of earlier writes.
                if expected_version == Version::ZERO
                    || self.cache.version(key) == Some(expected_version)
                {
                    self.propose(key, job, expected_version.next(), sink);
                } else {
                    self.read(key, ShortList::One(job), sink);
                }
            }
        }
    }

    /// Proposes the version after the newest known one.
    fn put(&mut self, key: &Key, job: Job, sink: &mut Sink<'_>) {
        let newest_version = match self.cache.lookup(key) {
            // An earlier attempt by the client wrote this value through another node. Read to check
            // that it is still the newest.
            Lookup::Known(_, value)
                if Envelope::is_write_of(value, (job.identity, job.kind.value())) =>
            {
                None
            }
            Lookup::Known(newest_version, _) => Some(newest_version),
            Lookup::Forgotten => None,
            Lookup::New => Some(Version::ZERO),
        };
        let Some(newest_version) = newest_version else {
            return self.read(key, ShortList::One(job), sink);
        };
        if sink.now.since(job.arrived_at) > PUT_TIMEOUT {
            let response = match job.is_proposed {
                true => Answer::Unknown,
                false => Answer::Refused(Refusal::Busy),
            };
            return self.respond(job.id, response, sink);
        }
        self.propose(key, job, newest_version.next(), sink);
    }

    fn submit_request(
        &mut self,
        key: &Key,
        token: Token,
        in_flight: InFlightRequest,
        request: Request,
        sink: &mut Sink<'_>,
    ) {
        let queues = &mut self.queues[in_flight.lane];
        queues.get_or_insert_with(key, || (key.clone(), Queue::default())).in_flight = Some(token);
        self.requests.insert(token, (key.clone(), in_flight));
        sink.requests.push(request);
    }

    fn next_token(&mut self) -> Token {
        self.last_token += 1;
        Token(self.last_token)
    }

    fn read(&mut self, key: &Key, jobs: ShortList<Job>, sink: &mut Sink<'_>) {
        let token = self.next_token();
        let lane = jobs.first().map_or(Lane::Gets, |job| job.kind.lane());
        let in_flight = InFlightRequest { jobs, kind: RequestKind::Reading, lane };
        let read_key = key.clone();
        let request = Request::Read { token, key: read_key };
        self.submit_request(key, token, in_flight, request, sink);
    }

    /// Proposes `version`. The previous version must be cached or zero.
    fn propose(&mut self, key: &Key, mut job: Job, version: Version, sink: &mut Sink<'_>) {
        job.is_proposed = true;
        let token = self.next_token();
        let previous_value = self.cache.value(key, version.previous());
        let envelope = Envelope::for_write_after(
            version.previous(),
            previous_value,
            self.node,
            job.identity,
            job.kind.value().clone(),
            self.limits.history,
        );
        let in_flight = InFlightRequest {
            jobs: ShortList::One(job),
            kind: RequestKind::Proposing,
            lane: Lane::Writes,
        };
        let request = Request::Propose {
            token,
            instance: Instance { key: key.clone(), version },
            value: envelope.to_bytes(&mut self.arena),
        };
        self.submit_request(key, token, in_flight, request, sink);
    }

    /// Removes and returns the request in flight with this `token`.
    fn take_in_flight(&mut self, token: Token) -> Option<(Key, InFlightRequest)> {
        let (key, in_flight) = self.requests.remove(&token)?;
        self.queues[in_flight.lane].get_mut(&key)?.in_flight = None;
        Some((key, in_flight))
    }

    /// Stops tracking a completed or abandoned call. Returns its key and its lane.
    fn remove_call(&mut self, id: CallId) -> Option<(Key, Lane)> {
        let (key, lane, value_bytes) = self.pending_calls.remove(&id)?;
        self.pending_bytes -= value_bytes;
        self.blocked_calls.remove(&id);
        Some((key, lane))
    }

    fn respond(&mut self, id: CallId, response: Answer, sink: &mut Sink<'_>) {
        if self.remove_call(id).is_some() {
            sink.responses.push((id, response));
        }
    }

    fn respond_with_outcome(&mut self, id: CallId, outcome: &Outcome, sink: &mut Sink<'_>) {
        let result = self.arena.encode(|out| outcome.encode(out));
        self.respond(id, Answer::Done(result), sink);
    }

    fn respond_written(&mut self, id: CallId, version: Version, sink: &mut Sink<'_>) {
        let position = version.0;
        self.respond_with_outcome(id, &Outcome::Written { position, version }, sink);
    }

    fn on_event(&mut self, event: Event, sink: &mut Sink<'_>) {
        match event {
            Event::Chosen { token, instance, value } => {
                self.on_chosen(token, instance, value, sink)
            }
            Event::Newest { token, key, version, value } => {
                self.cache.update(&key, version, &value);
                if let Some((key, in_flight)) = self.take_in_flight(token) {
                    for job in in_flight.jobs.into_items() {
                        self.on_read_result(&key, job, version, &value, sink);
                    }
                    self.start_next_job(&key, in_flight.lane, sink);
                }
            }
            Event::Superseded { token, instance, offered: was_offered, .. } => {
                self.cache.invalidate(&instance.key);
                if let Some((key, mut in_flight)) = self.take_in_flight(token) {
                    for job in in_flight.jobs.iter_mut() {
                        self.blocked_calls.insert(job.id);
                        job.unresolved_version =
                            was_offered.then_some(instance.version).or(job.unresolved_version);
                    }
                    self.read(&key, in_flight.jobs, sink);
                }
            }
            Event::Undecided { token } => {
                let response_for = |job: &Job, request: RequestKind| {
                    // A write that fails at its preparatory read has not been executed.
                    let is_unexecuted_write = matches!(request, RequestKind::Reading)
                        && !matches!(job.kind, JobKind::Get)
                        && job.unresolved_version.is_none();
                    if is_unexecuted_write { TRY_ANOTHER_NODE } else { Answer::Unknown }
                };
                self.reject_calls_behind(token, sink);
                self.fail_request(token, response_for, sink);
            }
            Event::Rejected { token, reason } => {
                let response_for = |job: &Job, _: RequestKind| match reason {
                    Reason::Busy if job.unresolved_version.is_none() => {
                        Answer::Refused(Refusal::Busy)
                    }
                    Reason::NoQuorum if job.unresolved_version.is_none() => TRY_ANOTHER_NODE,
                    _ => Answer::Unknown,
                };
                if reason == Reason::NoQuorum {
                    self.reject_calls_behind(token, sink);
                }
                self.fail_request(token, response_for, sink);
            }
        }
    }

    /// Rejects the calls behind a request that found no quorum or ran out of attempts. In turn, each
    /// would take as long to fail, and could then end with an unknown outcome.
    fn reject_calls_behind(&mut self, token: Token, sink: &mut Sink<'_>) {
        let queue = self
            .requests
            .get(&token)
            .and_then(|(key, request)| self.queues[request.lane].get_mut(key));
        let jobs = queue.map(|queue| core::mem::take(&mut queue.waiting_jobs));
        for job in jobs.into_iter().flatten() {
            self.respond(job.id, TRY_ANOTHER_NODE, sink);
        }
    }

    fn fail_request(
        &mut self,
        token: Token,
        response_for: impl Fn(&Job, RequestKind) -> Answer,
        sink: &mut Sink<'_>,
    ) {
        if let Some((key, in_flight)) = self.take_in_flight(token) {
            for job in in_flight.jobs.into_items() {
                self.respond(job.id, response_for(&job, in_flight.kind), sink);
            }
            self.start_next_job(&key, in_flight.lane, sink);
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
        self.cache.update_with(&instance.key, instance.version, || value.clone());
        let Some((key, in_flight)) = token.and_then(|token| self.take_in_flight(token)) else {
            return;
        };
        for job in in_flight.jobs.into_items() {
            // A put proposes version 1 without a read, so an equal write of another node may be of
            // any age. `put` checks that it is still the newest.
            let may_be_old = instance.version == Version(1)
                && matches!(job.kind, JobKind::Put { .. })
                && Envelope::writer(&value) != Some(self.node);
            if !may_be_old && Envelope::is_write_of(&value, (job.identity, job.kind.value())) {
                self.respond_written(job.id, instance.version, sink);
                continue;
            }
            // Another node has the key. The driver abandons the call if its caller has left.
            self.blocked_calls.insert(job.id);
            match job.kind {
                // Try the next version, or a later one if the cache has advanced meanwhile.
                JobKind::Put { .. } => self.put(&key, job, sink),
                JobKind::CompareAndSet { .. } | JobKind::Get => {
                    self.read(&key, ShortList::One(job), sink);
                }
            }
        }
        self.start_next_job(&key, in_flight.lane, sink);
    }

    /// Handles a linearizable read that returned `version`: completes the job or makes its next
    /// proposal.
    fn on_read_result(
        &mut self,
        key: &Key,
        mut job: Job,
        version: Version,
        value: &Bytes,
        sink: &mut Sink<'_>,
    ) {
        if let Some(proposed_version) = job.unresolved_version.take() {
            match Envelope::proposal_outcome(
                value,
                version,
                proposed_version,
                job.identity,
                Some(self.node),
            ) {
                ProposalOutcome::Chosen => {
                    return self.respond_written(job.id, proposed_version, sink);
                }
                ProposalOutcome::NotChosen => {}
                ProposalOutcome::Unknown => return self.respond(job.id, Answer::Unknown, sink),
            }
        }
        let position = version.0;
        match &job.kind {
            JobKind::Get => {
                let value = Envelope::payload(value);
                let outcome = Outcome::Value { position, version, value };
                self.respond_with_outcome(job.id, &outcome, sink);
            }
            JobKind::CompareAndSet { expected: expected_version, value: own_value }
                if *expected_version != version =>
            {
                // A call that is retried after a late or lost response may find its own write. The
                // addition is checked because the client may have passed the maximum version.
                let target_version = expected_version.0.checked_add(1).map(Version);
                let is_own_write = |target_version| {
                    let is_newest = version == target_version;
                    Envelope::proposal_outcome(value, version, target_version, job.identity, None)
                        == ProposalOutcome::Chosen
                        && (!is_newest || Envelope::payload(value) == *own_value)
                };
                if let Some(target_version) =
                    target_version.filter(|target_version| is_own_write(*target_version))
                {
                    return self.respond_written(job.id, target_version, sink);
                }
                self.respond_with_outcome(job.id, &Outcome::Mismatch { position, version }, sink);
            }
            JobKind::Put { value: own_value } => {
                self.cache.update(key, version, value);
                if Envelope::is_write_of(value, (job.identity, own_value)) {
                    return self.respond_written(job.id, version, sink);
                }
                self.put(key, job, sink);
            }
            JobKind::CompareAndSet { .. } => {
                self.cache.update(key, version, value);
                self.propose(key, job, version.next(), sink);
            }
        }
    }

    fn abandon_call(&mut self, id: CallId, sink: &mut Sink<'_>) {
        let Some((key, lane)) = self.remove_call(id) else {
            return;
        };
        let Some(queue) = self.queues[lane].get_mut(&key) else {
            return;
        };
        queue.abandon(id);
        if let Some(token) = queue.in_flight
            && let Some((_, in_flight)) = self.requests.get_mut(&token)
        {
            in_flight.jobs.retain(|job| job.id != id);
            if in_flight.jobs.is_empty() {
                queue.in_flight = None;
                self.requests.remove(&token);
                sink.requests.push(Request::Cancel { token });
            }
        }
        self.start_next_job(&key, lane, sink);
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

    fn is_query(&self, call: &Call) -> bool {
        matches!(kv::decode(call.body.clone()), Ok(Operation::Get { .. } | Operation::WhoLeads {}))
    }

    fn disk_use(&self, call: &Call) -> super::DiskUse {
        match kv::decode(call.body.clone()) {
            // A read writes only to complete an interrupted proposal.
            Ok(Operation::Get { .. } | Operation::WhoLeads {}) => super::DiskUse::Negligible,
            Ok(Operation::Put { value, .. } | Operation::CompareAndSet { value, .. })
                if value.is_empty() =>
            {
                super::DiskUse::Temporary
            }
            _ => super::DiskUse::Permanent,
        }
    }

    fn contract_types() -> Option<super::ContractTypes<P>> {
        Some(super::ContractTypes::Register(|request| request, |event| event))
    }

    fn prefetch_calls(&self, calls: &[&Call]) {
        calls.iter().for_each(|call| load(call.body.first().copied()));
        self.cache.prefetch(calls.iter().filter_map(|call| Some(kv::as_put(&call.body)?.0)), false);
    }

    fn prefetch_events(&self, events: &[Event]) {
        let chosen = events.iter().filter_map(|event| match event {
            Event::Chosen { token, instance, .. } => Some((*token, &instance.key[..])),
            _ => None,
        });
        self.cache.prefetch(chosen.clone().map(|(_, key)| key), true);
        let requests = stage(chosen.filter_map(|(token, _)| self.requests.get(&token?)));
        let jobs = stage(requests.clone().filter_map(|(_, request)| request.jobs.first()));
        jobs.clone().for_each(|job| load_bytes(job.kind.value()));
        self.pending_calls.candidates(jobs.map(|job| job.id)).for_each(|(key, ..)| load(key.len()));
        self.queues[Lane::Writes]
            .candidates(requests.map(|(key, _)| key))
            .for_each(|queue| load(queue.in_flight));
    }

    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<P>) {
        self.handle_call(call, &mut Sink::new(out, now));
    }

    fn event(&mut self, now: Time, event: Event, out: &mut Outbox<P>) {
        self.on_event(event, &mut Sink::new(out, now));
    }

    fn next_blocked_call(&mut self) -> Option<CallId> {
        self.blocked_calls.pop_first()
    }

    fn abandon(&mut self, now: Time, id: CallId, out: &mut Outbox<P>) {
        self.abandon_call(id, &mut Sink::new(out, now));
    }
}
