//! The gateway serves the calls of this machine's clients. It sends requests ([`ShardRequest`]) to
//! the shards involved, and retries after a loss, a leader change or a conflict.
//!
//! The gateway has no durable state and decides nothing. It forwards a transaction to the shard of
//! its first step, which coordinates two-phase commit. **The transaction commits when the commit
//! decision is committed in the coordinating shard's replicated log.** If that shard is the only
//! participant, its own commit record is the decision. The client gets its response only after this
//! point, when other participants may not have applied the outcome yet. They keep their keys locked
//! until they have, and a read never returns the value of a locked key.
//!
//! A timeout at the gateway does not abort a transaction. If one of its requests went unanswered,
//! the transaction may have committed or may still commit, and the client gets [`Answer::Unknown`].

mod known_values;
mod large_writes;
mod resend;
mod shared_reads;

use super::{
    Item, Limits, Operation, Outcome, Step,
    ask::{Generation, Reply, ShardRequest},
    first_call_number, refusal,
    resource::room_for_steps,
    shard_of,
};
use crate::{
    Boot, ClientId, DiskId, NodeId, Sequence, Time, Wire as _,
    contract::atomic_commit::Transaction,
    kv::encode,
    service::{Answer, Call, CallId, Refusal, exceeds_pending_bytes},
    sharded::Request,
    sorted::{SequenceMap, SortedMap},
    util::short_list::ShortList,
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use bytes::Bytes;
use core::time::Duration;
use known_values::KnownValues;

/// How long to wait for a shard's reply before probing the shard.
pub(super) const RESEND_TIMEOUT: Duration = Duration::from_millis(100);
/// The initial retry delay after a conflict. It doubles up to six times.
const CONFLICT_DELAY: Duration = Duration::from_millis(1);
/// Number of conflicts after which a read stops comparing rounds and takes locks instead.
const READ_CONFLICTS_MAX: u32 = 8;

/// The wait-die timestamp of a transaction at its first attempt. It decreases by one for each
/// microsecond that the client has waited, which makes the transaction older. Clock readings cannot
/// serve as timestamps, because they are not comparable between machines.
const YOUNGEST_TIMESTAMP: u64 = 1 << 36;

/// The multiplier of Fibonacci hashing, which spreads consecutive numbers evenly.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// A decoded client call.
#[derive(Debug)]
enum Task {
    /// A transaction. One without steps takes a consistent cut.
    Transact {
        client: ClientId,
        sequence: Sequence,
        steps: Vec<Step>,
    },
    Read(Read),
    /// A single scan request to this shard.
    Scan(NodeId, ShardRequest),
}

/// How a read obtains a consistent view of its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum ReadMode {
    /// Read all keys repeatedly until two consecutive rounds agree.
    #[default]
    Rounds,
    /// A key has no version. It would have none again if it were written, deleted and forgotten
    /// between two rounds, so the rounds must also agree on each shard's generation.
    RoundsWithGenerations,
    /// Rounds have failed, usually because the keys are written too often: run a transaction that locks them all.
    LockKeys,
    /// The locking transaction has committed: fetch from the shards the values that it read.
    FetchLockedValues(Transaction),
}

/// What one shard, or all shards of a read, returned in a round.
#[derive(PartialEq, Eq, Debug)]
struct Round {
    items: Vec<Item>,
    /// Whether any key was locked.
    is_locked: bool,
    /// In the order of the shards. Empty unless they were requested.
    generations: Vec<Generation>,
}

#[derive(Debug, Default)]
struct Read {
    /// The encoded call. Reads with equal bodies [share their result](shared_reads).
    body: Bytes,
    keys: Vec<Bytes>,
    /// The result of the previous complete round, unless a key was locked.
    previous_round: Option<Round>,
    /// Changes only between attempts, because the replies of an attempt refer to it.
    known_values: KnownValues,
    /// The replies of the current round, by shard.
    replies: SortedMap<NodeId, Round>,
    /// The number of shards that hold the keys.
    shard_count: usize,
    mode: ReadMode,
}

#[derive(Debug)]
struct PendingCall {
    id: CallId,
    /// The size of the call's body.
    body_bytes: usize,
    started_at: Time,
    task: Task,
    /// The unanswered requests of the current attempt, and the shard of each.
    outstanding_requests: SortedMap<u64, NodeId>,
    /// The ID of the first request in the latest send. Lower IDs belong to earlier sends.
    latest_send_first_id: u64,
    /// Whether a request for this transaction has timed out, so that it may have committed.
    may_have_committed: bool,
    conflict_count: u32,
    /// The silent shard for which the next attempt waits.
    held_for: Option<NodeId>,
    /// When the call is next retried or timed out.
    deadline: Time,
}

#[derive(Debug)]
pub(super) struct Gateway {
    shard_count: u16,
    limits: Limits,
    /// The offset of call and request IDs for this machine's current disk. Zero for the disk of an
    /// initial member.
    origin: u64,
    /// The most recently assigned call or request ID.
    last_id: u64,
    pending_calls: SequenceMap<u64, PendingCall>,
    /// The total body size of the pending calls.
    pending_bytes: usize,
    /// Maps each request ID to its call.
    call_numbers_by_request: SequenceMap<u64, u64>,
    call_numbers: BTreeMap<CallId, u64>,
    deadlines: BTreeSet<(Time, u64)>,
    probes: SortedMap<NodeId, resend::Probes>,
    /// By the body of their calls.
    readers: BTreeMap<Bytes, shared_reads::Readers>,
    /// By their first key.
    writers: BTreeMap<Bytes, large_writes::Writers>,
    /// How long the latest read ran.
    read_latency: Duration,
    /// Each call without a session occupies a slot, and a shard remembers the last call of each
    /// slot. `slot_count` is the number of slots created so far, and `free_slots` lists the unused ones.
    slot_count: u64,
    free_slots: Vec<Sequence>,
    /// The number of attempts that were retried after a conflict.
    pub(super) conflict_count: u64,
    /// The pending calls that have met a lock, or wait for another call, since the driver last asked.
    pub(super) blocked_calls: BTreeSet<CallId>,
    pub(super) reads_once: bool,
}

/// The gateway's output: requests for the protocol and responses for clients.
pub(super) struct GatewayOutput<'a> {
    pub(super) requests: &'a mut Vec<Request>,
    pub(super) responses: &'a mut Vec<(CallId, Answer)>,
}

/// The shard of the first step coordinates, so every retry reaches the log that holds the decision.
fn coordinator_of(steps: &[Step], shard_count: u16) -> NodeId {
    shard_of(steps.first().map_or(&[], |step| step.key()), shard_count)
}

impl Read {
    /// Groups the keys by shard.
    fn keys_by_shard(&self, shard_count: u16) -> SortedMap<NodeId, Vec<Bytes>> {
        let mut keys_by_shard: SortedMap<NodeId, Vec<Bytes>> = SortedMap::new();
        for key in &self.keys {
            keys_by_shard.entry(shard_of(key, shard_count)).or_default().push(key.clone());
        }
        keys_by_shard
    }

    /// Takes the replies of a complete round, with the items in the order of the keys.
    fn finish_round(&mut self, shard_count: u16) -> Round {
        let is_locked = self.replies.values().any(|reply| reply.is_locked);
        let generations =
            self.replies.values().flat_map(|reply| &reply.generations).copied().collect();
        let replies = core::mem::take(&mut self.replies).into_iter();
        let mut items_by_shard: SortedMap<_, _> =
            replies.map(|(shard, reply)| (shard, reply.items.into_iter())).collect();
        let items = self.keys.iter().map(|key| {
            let shard_items = items_by_shard.get_mut(&shard_of(key, shard_count));
            self.known_values
                .complete(key, shard_items.and_then(Iterator::next).unwrap_or_default())
        });
        let items: Vec<Item> = items.collect();
        self.known_values = KnownValues::new(&self.keys, &items);
        Round { items, is_locked, generations }
    }
}

impl Gateway {
    pub(super) const fn new(shard_count: u16, limits: Limits, boot: Boot) -> Self {
        Self {
            shard_count,
            limits,
            origin: 0,
            last_id: first_call_number(boot),
            pending_calls: SequenceMap::new(),
            pending_bytes: 0,
            call_numbers_by_request: SequenceMap::new(),
            call_numbers: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            probes: SortedMap::new(),
            readers: BTreeMap::new(),
            writers: BTreeMap::new(),
            read_latency: Duration::ZERO,
            slot_count: 0,
            free_slots: Vec::new(),
            conflict_count: 0,
            blocked_calls: BTreeSet::new(),
            reads_once: false,
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Separates the call and request IDs from those of the machine's earlier disks, whose replies
    /// may still arrive.
    pub(super) const fn set_origin_from_disk(&mut self, disk: DiskId) {
        // A driver may number its disks, so the multiplication moves neighbouring IDs far apart.
        // The top two bits stay clear, as headroom for counting up.
        let folded_id = (disk.0 >> 64) as u64 ^ disk.0 as u64;
        self.origin = folded_id.wrapping_mul(GOLDEN_RATIO) >> 2;
        self.last_id += self.origin;
    }

    pub(super) const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Allocates a slot for a call without a session.
    fn allocate_slot(&mut self) -> Sequence {
        self.free_slots.pop().unwrap_or_else(|| {
            self.slot_count += 1;
            Sequence(self.slot_count)
        })
    }

    /// Decodes a call. Returns `None` if it is malformed.
    fn decode_task(&mut self, call: Call) -> Option<Task> {
        let steps = match Operation::decode(call.body.clone()).ok()? {
            Operation::Read { keys } => {
                return Some(Task::Read(Read { body: call.body, keys, ..Read::default() }));
            }
            Operation::Scan { cut, shard, after, bytes } => {
                let is_valid_shard = (1..=self.shard_count).contains(&shard.0);
                return is_valid_shard
                    .then_some(Task::Scan(shard, ShardRequest::Scan { cut, after, bytes }));
            }
            Operation::Transact { steps } if steps.is_empty() => return None,
            Operation::Transact { steps } => steps,
            Operation::Cut {} => Vec::new(),
        };
        Some(Task::Transact {
            client: call.client,
            sequence: match call.client {
                ClientId(0) => self.allocate_slot(),
                _ => call.sequence,
            },
            steps,
        })
    }

    pub(super) fn call(&mut self, now: Time, call: Call, out: &mut GatewayOutput<'_>) {
        if call.is_command_without_sequence() {
            return out.responses.push((call.id, Answer::Refused(Refusal::Malformed)));
        }
        if call.sequence == Sequence(0) {
            // Sequence zero opens a session, which this service does not need.
            return out.responses.push((call.id, Answer::Done(Bytes::new())));
        }
        let body_bytes = call.body.len();
        if exceeds_pending_bytes(body_bytes, self.pending_bytes)
            || self.pending_calls.len() >= self.limits.calls_max
        {
            let busy_response = Answer::Refused(Refusal::Busy);
            return out.responses.push((call.id, busy_response));
        }
        let id = call.id;
        let Some(task) = self.decode_task(call) else {
            return out.responses.push((id, Answer::Refused(Refusal::Malformed)));
        };
        let call_number = self.next_id();
        self.call_numbers.insert(id, call_number);
        let pending_call = PendingCall {
            id,
            body_bytes,
            started_at: now,
            task,
            outstanding_requests: SortedMap::new(),
            latest_send_first_id: 0,
            may_have_committed: false,
            conflict_count: 0,
            held_for: None,
            deadline: now,
        };
        self.pending_calls.insert(call_number, pending_call);
        self.pending_bytes += body_bytes;
        self.start_attempt(now, call_number, out);
    }

    pub(super) fn abandon(&mut self, id: CallId) {
        if let Some(call_number) = self.call_numbers.get(&id).copied() {
            self.remove_call(call_number);
        }
    }

    fn remove_call(&mut self, call_number: u64) {
        if let Some(call) = self.pending_calls.remove(&call_number) {
            self.pending_bytes -= call.body_bytes;
            self.call_numbers.remove(&call.id);
            self.blocked_calls.remove(&call.id);
            self.deadlines.remove(&(call.deadline, call_number));
            for request_id in call.outstanding_requests.keys() {
                self.call_numbers_by_request.remove(request_id);
            }
            if let Task::Read(read) = &call.task {
                self.remove_reader(&read.body, call_number);
            }
            self.remove_writer(&call, call_number);
        }
    }

    fn respond_with_outcome(
        &mut self,
        call_number: u64,
        outcome: &Outcome,
        out: &mut GatewayOutput<'_>,
    ) {
        self.respond(call_number, Answer::Done(encode(outcome)), out);
    }

    fn respond(&mut self, call_number: u64, response: Answer, out: &mut GatewayOutput<'_>) {
        if let Some(call) = self.pending_calls.get(&call_number) {
            // Reuse a slot only after a definite result. Otherwise the transaction may still be in
            // flight and would delay the slot's next one.
            if let Task::Transact { client: ClientId(0), sequence, .. } = call.task
                && matches!(response, Answer::Done(_))
            {
                self.free_slots.push(sequence);
            }
            out.responses.push((call.id, response));
        }
        self.remove_call(call_number);
    }

    /// Schedules the next retry or timeout check of a call for `deadline`.
    fn schedule(&mut self, call_number: u64, deadline: Time) {
        if let Some(call) = self.pending_calls.get_mut(&call_number) {
            self.deadlines.remove(&(call.deadline, call_number));
            call.deadline = deadline;
            self.deadlines.insert((deadline, call_number));
        }
    }

    /// Ends the current attempt. Replies to its requests are ignored from now on.
    fn end_attempt(&mut self, call_number: u64) {
        let Some(call) = self.pending_calls.get_mut(&call_number) else {
            return;
        };
        for request_id in core::mem::take(&mut call.outstanding_requests).keys() {
            self.call_numbers_by_request.remove(request_id);
        }
        if let Task::Read(read) = &mut call.task {
            read.replies.clear();
        }
    }

    /// Starts a new attempt.
    fn start_attempt(&mut self, now: Time, call_number: u64, out: &mut GatewayOutput<'_>) {
        self.end_attempt(call_number);
        if !self.hold_until_turn(now, call_number)
            && !self.hold_if_silent(now, call_number, out)
            && !self.hold_if_shared(now, call_number)
        {
            self.send_requests(now, call_number, out);
        }
    }

    /// Sends a request to every shard that has not replied in this attempt. Replies to the
    /// attempt's earlier requests still count, because a transport may reorder messages.
    fn send_requests(&mut self, now: Time, call_number: u64, out: &mut GatewayOutput<'_>) {
        let Some(call) = self.pending_calls.get_mut(&call_number) else {
            return;
        };
        // An earlier request that is still unanswered may commit, whatever the answer to this one.
        call.may_have_committed |=
            matches!(call.task, Task::Transact { .. }) && !call.outstanding_requests.is_empty();
        let waited_nanos = now.as_nanos().saturating_sub(call.started_at.as_nanos());
        let age = YOUNGEST_TIMESTAMP.saturating_sub(waited_nanos / 1_000);
        let transact_request = |client, sequence, steps: &mut Vec<Step>| {
            let shard = coordinator_of(steps, self.shard_count);
            let mut body = Vec::with_capacity(room_for_steps(steps));
            let request = ShardRequest::Transact {
                origin: self.origin,
                call: call_number,
                client,
                sequence,
                age,
                steps: core::mem::take(steps),
            };
            request.encode(&mut body);
            // A retry needs the steps again.
            if let ShardRequest::Transact { steps: lent_steps, .. } = request {
                *steps = lent_steps;
            }
            ShortList::One((shard, body.into()))
        };
        let requests: ShortList<(NodeId, Bytes)> = match &mut call.task {
            Task::Transact { client, sequence, steps } => {
                transact_request(*client, *sequence, steps)
            }
            Task::Scan(shard, request) => ShortList::One((*shard, encode(request))),
            Task::Read(Read { keys, mode: ReadMode::LockKeys, .. }) => {
                let steps = keys.iter().map(|key| Step::Lock { key: key.clone() });
                transact_request(ClientId(0), Sequence(0), &mut steps.collect())
            }
            Task::Read(read) => {
                let mut keys_by_shard = read.keys_by_shard(self.shard_count);
                read.shard_count = keys_by_shard.len();
                keys_by_shard.retain(|shard, _| !read.replies.contains_key(shard));
                let request_for = |(shard, keys): (NodeId, Vec<Bytes>)| {
                    let may_omit =
                        |_: &_| self.probes.get(&shard).is_none_or(|probes| !probes.has_lost_read);
                    let request =
                        match (read.mode, read.known_values.versions(&keys).filter(may_omit)) {
                            (ReadMode::FetchLockedValues(transaction), _) => {
                                ShardRequest::Seen { transaction, keys }
                            }
                            (_, Some(versions)) => ShardRequest::ReadChanged { keys, versions },
                            (ReadMode::RoundsWithGenerations, None) => {
                                ShardRequest::ReadWithGeneration { keys }
                            }
                            (ReadMode::Rounds | ReadMode::LockKeys, None) => {
                                ShardRequest::Read { keys }
                            }
                        };
                    (shard, encode(&request))
                };
                keys_by_shard.into_iter().map(request_for).collect()
            }
        };
        if requests.is_empty() {
            return self.respond_with_outcome(
                call_number,
                &Outcome::Values { items: Vec::new() },
                out,
            );
        }
        call.latest_send_first_id = self.last_id + 1;
        for (shard, body) in requests.into_items() {
            self.last_id += 1;
            let request_id = self.last_id;
            call.outstanding_requests.insert(request_id, shard);
            self.call_numbers_by_request.insert(request_id, call_number);
            out.requests.push(Request::Ask { shard, id: request_id, body });
        }
        self.schedule(call_number, now + RESEND_TIMEOUT);
    }

    /// Handles the calls whose reply timeout or retry delay has expired.
    pub(super) fn wake(&mut self, now: Time, out: &mut GatewayOutput<'_>) {
        while let Some((_, call_number)) =
            self.deadlines.first().copied().filter(|(deadline, _)| *deadline <= now)
        {
            self.deadlines.pop_first();
            let Some(call) = self.pending_calls.get_mut(&call_number) else {
                continue;
            };
            let is_transaction = matches!(call.task, Task::Transact { .. });
            let is_unanswered = !call.outstanding_requests.is_empty();
            call.may_have_committed |= is_transaction && is_unanswered;
            if now.since(call.started_at) < self.limits.timeout {
                match is_unanswered {
                    true => self.probe_shards(now, call_number, out),
                    false => self.start_attempt(now, call_number, out),
                }
                continue;
            }
            // The call has timed out. `Busy` promises that nothing was executed, which is not known
            // if a request for a transaction went unanswered.
            let response = match call.may_have_committed {
                true => Answer::Unknown,
                false => Answer::Refused(Refusal::Busy),
            };
            self.respond(call_number, response, out);
        }
    }

    pub(super) fn on_reply(
        &mut self,
        now: Time,
        request_id: u64,
        body: Option<Bytes>,
        out: &mut GatewayOutput<'_>,
    ) {
        let Some(call_number) = self.call_numbers_by_request.remove(&request_id) else {
            return self.on_probe_reply(now, request_id, body, out);
        };
        let Some(call) = self.pending_calls.get_mut(&call_number) else {
            return;
        };
        let shard = call.outstanding_requests.remove(&request_id).unwrap_or_default();
        let call_age = now.since(call.started_at);
        self.on_call_reply(now, shard, call_age);
        let Some(call) = self.pending_calls.get_mut(&call_number) else {
            return;
        };
        let is_from_latest_send = request_id >= call.latest_send_first_id;
        let reply = match body.map(Reply::decode) {
            Some(Ok(reply)) => reply,
            // The shard has moved to another host, which this machine now knows.
            None if is_from_latest_send => return self.send_requests(now, call_number, out),
            None | Some(Err(_)) => return,
        };
        let is_final = match &reply {
            Reply::Found { .. }
            | Reply::FoundInGeneration { .. }
            | Reply::Committed { .. }
            | Reply::Page { .. } => true,
            // A transaction's rejection is recorded in the log, and a lost cut stays lost.
            Reply::Refused { .. } => !matches!(call.task, Task::Read(_)),
            Reply::Conflict {} | Reply::Members { .. } | Reply::Working { .. } => false,
        };
        // A later request is in flight and may still succeed.
        if !is_final && !is_from_latest_send {
            return;
        }
        match (reply, &mut call.task) {
            (Reply::Found { items, locked: is_locked }, Task::Read(_)) => {
                let reply = Round { items, is_locked, generations: Vec::new() };
                self.on_found(now, call_number, shard, reply, out);
            }
            (
                Reply::FoundInGeneration { items, locked: is_locked, generation },
                Task::Read(read),
            ) => {
                let is_requested = read.mode == ReadMode::RoundsWithGenerations;
                let generations = is_requested.then_some(generation).into_iter().collect();
                let reply = Round { items, is_locked, generations };
                self.on_found(now, call_number, shard, reply, out);
            }
            // The commit point has passed: the decision is committed in the coordinating shard's
            // log.
            (Reply::Committed { transaction }, Task::Transact { steps, .. }) => {
                let (cut, shard_count) = (transaction, self.shard_count.into());
                let outcome = match steps.is_empty() {
                    true => Outcome::Cut { cut, shards: shard_count },
                    false => Outcome::Committed { transaction },
                };
                self.respond_with_outcome(call_number, &outcome, out);
            }
            // Every attempt at a cut blocks all shards, so leave the retry to the client.
            (Reply::Conflict {}, Task::Transact { steps, .. }) if steps.is_empty() => {
                let reason = Bytes::from_static(refusal::NO_CUT);
                self.respond_with_outcome(call_number, &Outcome::Refused { reason }, out);
            }
            (Reply::Page { items }, Task::Scan(..)) => {
                self.respond_with_outcome(call_number, &Outcome::Page { items }, out);
            }
            (Reply::Refused { reason }, Task::Scan(..)) => {
                self.respond_with_outcome(call_number, &Outcome::Refused { reason }, out);
            }
            (Reply::Committed { transaction }, Task::Read(read)) => {
                read.mode = ReadMode::FetchLockedValues(transaction);
                self.start_attempt(now, call_number, out);
            }
            // This rejection is not in the shard's log, and an earlier leader may have executed an
            // earlier copy of the request.
            (Reply::Refused { reason }, Task::Transact { .. })
                if *reason == *refusal::WRONG_SHARD
                    && (call.may_have_committed || !call.outstanding_requests.is_empty()) =>
            {
                self.respond(call_number, Answer::Unknown, out);
            }
            (Reply::Refused { reason }, Task::Transact { .. }) if *reason != *refusal::OUTDATED => {
                self.respond_with_outcome(call_number, &Outcome::Refused { reason }, out);
            }
            // The shard has seen a later call from this client and no longer knows whether this one
            // was executed.
            (Reply::Refused { .. }, Task::Transact { .. }) => {
                self.respond(call_number, Answer::Unknown, out);
            }
            (Reply::Refused { reason }, Task::Read(_))
                if [refusal::TOO_LONG, refusal::WRONG_SHARD].contains(&&*reason) =>
            {
                self.respond_with_outcome(call_number, &Outcome::Refused { reason }, out);
            }
            // The shard has a new host, which does not know the values that the locking transaction
            // read.
            (Reply::Conflict {}, Task::Read(read))
                if matches!(read.mode, ReadMode::FetchLockedValues(_)) =>
            {
                read.mode = ReadMode::LockKeys;
                self.retry_after_conflict(now, call_number);
            }
            _ => self.retry_after_conflict(now, call_number),
        }
    }

    /// Adds the reply of `shard` to the current round of a read.
    fn on_found(
        &mut self,
        now: Time,
        call_number: u64,
        shard: NodeId,
        reply: Round,
        out: &mut GatewayOutput<'_>,
    ) {
        let Some(PendingCall { task: Task::Read(read), outstanding_requests, .. }) =
            self.pending_calls.get_mut(&call_number)
        else {
            return;
        };
        read.replies.insert(shard, reply);
        // Other copies of this request need no reply any more.
        outstanding_requests.retain(|id, asked_shard| {
            if *asked_shard == shard {
                self.call_numbers_by_request.remove(id);
            }
            *asked_shard != shard
        });
        if read.replies.len() >= read.shard_count {
            self.finish_round(now, call_number, out);
        }
    }

    /// Evaluates a read once all shards have replied in the current round.
    fn finish_round(&mut self, now: Time, call_number: u64, out: &mut GatewayOutput<'_>) {
        let Some(PendingCall { task: Task::Read(read), conflict_count, .. }) =
            self.pending_calls.get_mut(&call_number)
        else {
            return;
        };
        let shard_count = read.replies.len();
        // One round suffices for a single shard, or for values that were read under locks.
        // Otherwise two equal rounds prove that all values coexisted between them. A locked key may
        // be stale, because its transaction may already have committed.
        let round = read.finish_round(self.shard_count);
        if let Some(readers) = self.readers.get_mut(&read.body) {
            readers.known_values = read.known_values.clone();
        }
        let is_locked = round.is_locked;
        let is_consistent = shard_count == 1
            || self.reads_once
            || matches!(read.mode, ReadMode::FetchLockedValues(_))
            || read.previous_round.as_ref() == Some(&round);
        if !is_locked && is_consistent {
            let result = encode(&Outcome::Values { items: round.items });
            return self.respond_to_readers(now, call_number, &result, out);
        }
        if *conflict_count >= READ_CONFLICTS_MAX {
            read.mode = ReadMode::LockKeys;
            return self.start_attempt(now, call_number, out);
        }
        let is_first_round = read.previous_round.is_none();
        let lacks_generations =
            read.mode == ReadMode::Rounds && round.items.iter().any(|item| item.version.is_none());
        if lacks_generations {
            read.mode = ReadMode::RoundsWithGenerations;
        }
        read.previous_round = (!is_locked && !lacks_generations).then_some(round);
        match is_first_round && !is_locked {
            true => self.start_attempt(now, call_number, out),
            false => self.retry_after_conflict(now, call_number),
        }
    }

    /// Retries a call after a conflict, with exponential back-off. The jitter keeps conflicting
    /// calls from retrying at the same time.
    fn retry_after_conflict(&mut self, now: Time, call_number: u64) {
        self.end_attempt(call_number);
        if let Some(call) = self.pending_calls.get_mut(&call_number) {
            let delay = CONFLICT_DELAY * (1 << call.conflict_count.min(6));
            self.blocked_calls.insert(call.id);
            call.conflict_count += 1;
            self.conflict_count += 1;
            let jitter = (call_number.wrapping_mul(GOLDEN_RATIO) >> 56) as u32;
            self.schedule(call_number, now + delay + delay * jitter / 256);
        }
    }
}

#[cfg(test)]
mod tests;
