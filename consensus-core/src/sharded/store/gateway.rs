//! The gateway serves the calls of this machine's clients. It sends requests ([`ShardRequest`]) to
//! the shards involved, and retries after a timeout, a leader change or a conflict.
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

use super::{
    Item, Limits, Operation, Outcome, Step,
    ask::{Reply, ShardRequest},
    first_call, refusal, shard_of,
};
use crate::{
    Boot, ClientId, DiskId, NodeId, Sequence, Time, Wire as _,
    contract::atomic_commit::Transaction,
    kv::encode,
    service::{Answer, Call, CallId, Refusal, is_too_much},
    sharded::{Request, route::transfer_time},
    sorted::SortedMap,
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec,
    vec::Vec,
};
use bytes::Bytes;
use core::time::Duration;

/// How long to wait for a shard's reply before resending the request. The shard executes a
/// duplicate request only once.
pub(super) const RESEND_TIMEOUT: Duration = Duration::from_millis(100);
/// Exponential back-off starts after this many timeouts: the link may be slow, and every resend
/// makes it slower.
const BACKOFF_AFTER: u32 = 3;
/// The initial retry delay after a conflict. It doubles up to six times.
const CONFLICT_DELAY: Duration = Duration::from_millis(1);
/// Number of conflicts after which a read stops comparing rounds and takes locks instead.
const READ_CONFLICTS_MAX: u32 = 8;

/// The wait-die timestamp of a transaction at its first attempt. It decreases by one for each
/// microsecond that the client has waited, which makes the transaction older. Clock readings cannot
/// serve as timestamps, because they are not comparable between machines.
const YOUNGEST: u64 = 1 << 36;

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
    /// The keys are written too often for that: run a transaction that locks them all.
    Locks,
    /// The locking transaction has committed: fetch from the shards the values that it read.
    Fetches(Transaction),
}

#[derive(Debug, Default)]
struct Read {
    keys: Vec<Bytes>,
    /// The result of the previous complete round, unless a key was locked.
    before: Option<Vec<Item>>,
    /// The replies of the current round, by shard: the items, and whether any key was locked.
    replies: SortedMap<NodeId, (Vec<Item>, bool)>,
    /// The number of shards that hold the keys.
    shards: usize,
    mode: ReadMode,
}

#[derive(Debug)]
struct Pending {
    id: CallId,
    /// The size of the call's body.
    bytes: usize,
    since: Time,
    task: Task,
    /// The unanswered requests of the current attempt, and the shard of each.
    outstanding: SortedMap<u64, NodeId>,
    /// The ID of the first request in the latest send. Lower IDs belong to earlier sends.
    newest: u64,
    /// Whether a request for this transaction has timed out, so that it may have committed.
    may_have_committed: bool,
    conflicts: u32,
    /// The number of timeouts so far.
    unanswered: u32,
    /// When the call is next retried or timed out.
    next: Time,
}

#[derive(Debug)]
pub(super) struct Gateway {
    shards: u16,
    limits: Limits,
    /// The offset of call and request IDs for this machine's current disk. Zero for the disk of an
    /// initial member.
    origin: u64,
    /// The most recently assigned call or request ID.
    newest: u64,
    pending: BTreeMap<u64, Pending>,
    /// The total body size of the pending calls.
    bytes: usize,
    /// Maps each request ID to its call.
    call_of_request: BTreeMap<u64, u64>,
    calls: BTreeMap<CallId, u64>,
    due: BTreeSet<(Time, u64)>,
    /// Each call without a session occupies a slot, and a shard remembers the last call of each
    /// slot. `slots` is the number of slots created so far, and `free` lists the unused ones.
    slots: u64,
    free: Vec<Sequence>,
    pub(super) reads_once: bool,
}

/// The gateway's output: requests for the protocol and responses for clients.
pub(super) struct Out<'a> {
    pub(super) requests: &'a mut Vec<Request>,
    pub(super) responses: &'a mut Vec<(CallId, Answer)>,
}

impl Read {
    /// Groups the keys by shard.
    fn parts(&self, shards: u16) -> SortedMap<NodeId, Vec<Bytes>> {
        let mut parts: SortedMap<NodeId, Vec<Bytes>> = SortedMap::new();
        for key in &self.keys {
            parts
                .entry(shard_of(key, shards))
                .or_default()
                .push(key.clone());
        }
        parts
    }

    /// Takes the items of a complete round, in the order of the keys, and whether any key was
    /// locked.
    fn round(&mut self, shards: u16) -> (Vec<Item>, bool) {
        let locked = self.replies.values().any(|(_, locked)| *locked);
        let items_by_shard = core::mem::take(&mut self.replies).into_iter();
        let mut items_by_shard: SortedMap<_, _> = items_by_shard
            .map(|(shard, (items, _))| (shard, items.into_iter()))
            .collect();
        let items = self.keys.iter().map(|key| {
            let shard = items_by_shard.get_mut(&shard_of(key, shards));
            shard.and_then(Iterator::next).unwrap_or_default()
        });
        (items.collect(), locked)
    }
}

impl Gateway {
    pub(super) const fn new(shards: u16, limits: Limits, boot: Boot) -> Self {
        Self {
            shards,
            limits,
            origin: 0,
            newest: first_call(boot),
            pending: BTreeMap::new(),
            bytes: 0,
            call_of_request: BTreeMap::new(),
            calls: BTreeMap::new(),
            due: BTreeSet::new(),
            slots: 0,
            free: Vec::new(),
            reads_once: false,
        }
    }

    pub(super) fn next(&self) -> Option<Time> {
        self.due.first().map(|(deadline, _)| *deadline)
    }

    /// Separates the call and request IDs from those of the machine's earlier disks, whose replies
    /// may still arrive.
    pub(super) const fn joined_with(&mut self, disk: DiskId) {
        // A disk ID is random. The top two bits stay clear, as headroom for counting up.
        self.origin = ((disk.0 >> 64) as u64 ^ disk.0 as u64) >> 2;
        self.newest += self.origin;
    }

    pub(super) const fn number(&mut self) -> u64 {
        self.newest += 1;
        self.newest
    }

    /// Allocates a slot for a call without a session.
    fn allocate_slot(&mut self) -> Sequence {
        self.free.pop().unwrap_or_else(|| {
            self.slots += 1;
            Sequence(self.slots)
        })
    }

    /// Decodes a call. Returns `None` if it is malformed.
    fn task(&mut self, call: Call) -> Option<Task> {
        let steps = match Operation::decode(call.body).ok()? {
            Operation::Read { keys } => {
                return Some(Task::Read(Read {
                    keys,
                    ..Read::default()
                }));
            }
            Operation::Scan {
                cut,
                shard,
                after,
                bytes,
            } => {
                let is_known = (1..=self.shards).contains(&shard.0);
                return is_known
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

    pub(super) fn call(&mut self, now: Time, call: Call, out: &mut Out<'_>) {
        if call.sequence == Sequence(0) {
            // Sequence zero opens a session, which this service does not need.
            return out.responses.push((call.id, Answer::Done(Bytes::new())));
        }
        let bytes = call.body.len();
        if is_too_much(bytes, self.bytes) || self.pending.len() >= self.limits.calls_max {
            let busy = Answer::Refused(Refusal::Busy);
            return out.responses.push((call.id, busy));
        }
        let id = call.id;
        let Some(task) = self.task(call) else {
            return out
                .responses
                .push((id, Answer::Refused(Refusal::Malformed)));
        };
        let number = self.number();
        self.calls.insert(id, number);
        let pending = Pending {
            id,
            bytes,
            since: now,
            task,
            outstanding: SortedMap::new(),
            newest: 0,
            may_have_committed: false,
            conflicts: 0,
            unanswered: 0,
            next: now,
        };
        self.pending.insert(number, pending);
        self.bytes += bytes;
        self.begin(now, number, out);
    }

    pub(super) fn abandon(&mut self, id: CallId) {
        if let Some(number) = self.calls.get(&id).copied() {
            self.forget(number);
        }
    }

    fn forget(&mut self, number: u64) {
        if let Some(pending) = self.pending.remove(&number) {
            self.bytes -= pending.bytes;
            self.calls.remove(&pending.id);
            self.due.remove(&(pending.next, number));
            for id in pending.outstanding.keys() {
                self.call_of_request.remove(id);
            }
        }
    }

    fn done(&mut self, number: u64, outcome: &Outcome, out: &mut Out<'_>) {
        self.end(number, Answer::Done(encode(outcome)), out);
    }

    fn end(&mut self, number: u64, response: Answer, out: &mut Out<'_>) {
        if let Some(pending) = self.pending.get(&number) {
            // Reuse a slot only after a definite result. Otherwise the transaction may still be in
            // flight and would delay the slot's next one.
            if let Task::Transact {
                client: ClientId(0),
                sequence,
                ..
            } = pending.task
                && matches!(response, Answer::Done(_))
            {
                self.free.push(sequence);
            }
            out.responses.push((pending.id, response));
        }
        self.forget(number);
    }

    /// Schedules the next retry or timeout check of a call for `deadline`.
    fn schedule(&mut self, number: u64, deadline: Time) {
        if let Some(pending) = self.pending.get_mut(&number) {
            self.due.remove(&(pending.next, number));
            pending.next = deadline;
            self.due.insert((deadline, number));
        }
    }

    /// Ends the current attempt. Replies to its requests are ignored from now on.
    fn end_attempt(&mut self, number: u64) {
        let Some(pending) = self.pending.get_mut(&number) else {
            return;
        };
        for id in core::mem::take(&mut pending.outstanding).keys() {
            self.call_of_request.remove(id);
        }
        if let Task::Read(read) = &mut pending.task {
            read.replies.clear();
        }
    }

    /// Starts a new attempt.
    fn begin(&mut self, now: Time, number: u64, out: &mut Out<'_>) {
        self.end_attempt(number);
        self.send_requests(now, number, out);
    }

    /// Sends a request to every shard that has not replied in this attempt. Replies to the
    /// attempt's earlier requests still count, because on a slow link they arrive long before the
    /// reply to the newest one.
    fn send_requests(&mut self, now: Time, number: u64, out: &mut Out<'_>) {
        let Some(pending) = self.pending.get_mut(&number) else {
            return;
        };
        // An earlier request that is still unanswered may commit, whatever the answer to this one.
        pending.may_have_committed |=
            matches!(pending.task, Task::Transact { .. }) && !pending.outstanding.is_empty();
        let waited = now.as_nanos().saturating_sub(pending.since.as_nanos());
        let age = YOUNGEST.saturating_sub(waited / 1_000);
        let transact = |client, sequence, steps: Vec<Step>| {
            // The shard of the first step coordinates, so every retry reaches the log that holds
            // the decision.
            let shard = shard_of(steps.first().map_or(&[], |step| step.key()), self.shards);
            let request = ShardRequest::Transact {
                origin: self.origin,
                call: number,
                client,
                sequence,
                age,
                steps,
            };
            (shard, request)
        };
        let requests = match &mut pending.task {
            Task::Transact {
                client,
                sequence,
                steps,
            } => vec![transact(*client, *sequence, steps.clone())],
            Task::Scan(shard, request) => vec![(*shard, request.clone())],
            Task::Read(Read {
                keys,
                mode: ReadMode::Locks,
                ..
            }) => {
                let steps = keys.iter().map(|key| Step::Lock { key: key.clone() });
                vec![transact(ClientId(0), Sequence(0), steps.collect())]
            }
            Task::Read(read) => {
                let request = |keys| match read.mode {
                    ReadMode::Fetches(transaction) => ShardRequest::Seen { transaction, keys },
                    _ => ShardRequest::Read { keys },
                };
                let mut parts = read.parts(self.shards);
                read.shards = parts.len();
                parts.retain(|shard, _| !read.replies.contains_key(shard));
                let parts = parts.into_iter();
                parts.map(|(shard, keys)| (shard, request(keys))).collect()
            }
        };
        if requests.is_empty() {
            return self.done(number, &Outcome::Values { items: Vec::new() }, out);
        }
        pending.newest = self.newest + 1;
        let mut longest = 0;
        for (shard, request) in requests {
            self.newest += 1;
            let id = self.newest;
            pending.outstanding.insert(id, shard);
            self.call_of_request.insert(id, number);
            let body = encode(&request);
            longest = longest.max(body.len());
            out.requests.push(Request::Ask { shard, id, body });
        }
        let doubled = pending.unanswered.saturating_sub(BACKOFF_AFTER).min(5);
        // Resending a large request congests a slow link, so allow for its transfer time. The first
        // resend is not delayed, though: a machine that no longer hosts the shard drops the
        // request, and a single copy behind a delivered request delays nothing.
        let remaining = self.limits.timeout.saturating_sub(now.since(pending.since));
        let transfer_size = match (&pending.task, pending.unanswered) {
            // For a scan it is the reply that is large, and every resend triggers one.
            (Task::Scan(_, ShardRequest::Scan { bytes, .. }), copies) => {
                transfer_time(*bytes as usize) * (1 << copies.min(3))
            }
            (_, 0) => Duration::ZERO,
            (_, copies) => transfer_time(longest) * (1 << copies.min(3)),
        };
        self.schedule(
            number,
            now + RESEND_TIMEOUT * (1 << doubled) + transfer_size.min(remaining),
        );
    }

    /// Handles the calls whose reply timeout or retry delay has expired.
    pub(super) fn wake(&mut self, now: Time, out: &mut Out<'_>) {
        while let Some((_, number)) = self
            .due
            .first()
            .copied()
            .filter(|(deadline, _)| *deadline <= now)
        {
            self.due.pop_first();
            let Some(pending) = self.pending.get_mut(&number) else {
                continue;
            };
            let writes = matches!(pending.task, Task::Transact { .. });
            let is_unanswered = !pending.outstanding.is_empty();
            pending.may_have_committed |= writes && is_unanswered;
            pending.unanswered += u32::from(is_unanswered);
            if now.since(pending.since) < self.limits.timeout {
                match is_unanswered {
                    true => self.send_requests(now, number, out),
                    false => self.begin(now, number, out),
                }
                continue;
            }
            // The call has timed out. `Busy` promises that nothing was executed, which is not known
            // if a request for a transaction went unanswered.
            let response = match pending.may_have_committed {
                true => Answer::Unknown,
                false => Answer::Refused(Refusal::Busy),
            };
            self.end(number, response, out);
        }
    }

    /// A new incarnation of `shard` has started, so requests to the previous one may be lost.
    /// Resends them immediately, because the scheduled resend of a large request would be late.
    pub(super) fn on_shard_restarted(&mut self, now: Time, shard: NodeId, out: &mut Out<'_>) {
        let awaits_shard = |pending: &Pending| {
            pending
                .outstanding
                .values()
                .any(|asked_shard| *asked_shard == shard)
        };
        let waiting = self
            .pending
            .iter()
            .filter(|(_, pending)| awaits_shard(pending));
        let waiting: Vec<u64> = waiting.map(|(number, _)| *number).collect();
        for number in waiting {
            self.send_requests(now, number, out);
        }
    }

    pub(super) fn on_reply(&mut self, now: Time, id: u64, body: Option<Bytes>, out: &mut Out<'_>) {
        let Some(number) = self.call_of_request.remove(&id) else {
            return;
        };
        let Some(pending) = self.pending.get_mut(&number) else {
            return;
        };
        let shard = pending.outstanding.remove(&id).unwrap_or_default();
        let is_newest = id >= pending.newest;
        let reply = match body.map(Reply::decode) {
            Some(Ok(reply)) => reply,
            // The shard has moved to another host, which this machine now knows.
            None if is_newest => return self.send_requests(now, number, out),
            None | Some(Err(_)) => return,
        };
        let is_final = match &reply {
            Reply::Found { .. } | Reply::Committed { .. } | Reply::Page { .. } => true,
            // A transaction's rejection is recorded in the log, and a lost cut stays lost.
            Reply::Refused { .. } => !matches!(pending.task, Task::Read(_)),
            Reply::Conflict {} | Reply::Members { .. } => false,
        };
        // A later request is in flight and may still succeed.
        if !is_final && !is_newest {
            return;
        }
        match (reply, &mut pending.task) {
            (Reply::Found { items, locked }, Task::Read(read)) => {
                read.replies.insert(shard, (items, locked));
                if read.replies.len() >= read.shards {
                    self.round(now, number, out);
                }
            }
            // The commit point has passed: the decision is committed in the coordinating shard's
            // log.
            (Reply::Committed { transaction }, Task::Transact { steps, .. }) => {
                let (cut, shards) = (transaction, self.shards.into());
                let committed = match steps.is_empty() {
                    true => Outcome::Cut { cut, shards },
                    false => Outcome::Committed { transaction },
                };
                self.done(number, &committed, out);
            }
            // Every attempt at a cut blocks all shards, so leave the retry to the client.
            (Reply::Conflict {}, Task::Transact { steps, .. }) if steps.is_empty() => {
                let reason = Bytes::from_static(refusal::NO_CUT);
                self.done(number, &Outcome::Refused { reason }, out);
            }
            (Reply::Page { items }, Task::Scan(..)) => {
                self.done(number, &Outcome::Page { items }, out);
            }
            (Reply::Refused { reason }, Task::Scan(..)) => {
                self.done(number, &Outcome::Refused { reason }, out);
            }
            (Reply::Committed { transaction }, Task::Read(read)) => {
                read.mode = ReadMode::Fetches(transaction);
                self.begin(now, number, out);
            }
            // This rejection is not in the shard's log, and an earlier leader may have executed an
            // earlier copy of the request.
            (Reply::Refused { reason }, Task::Transact { .. })
                if *reason == *refusal::WRONG_SHARD
                    && (pending.may_have_committed || !pending.outstanding.is_empty()) =>
            {
                self.end(number, Answer::Unknown, out);
            }
            (Reply::Refused { reason }, Task::Transact { .. }) if *reason != *refusal::OUTDATED => {
                self.done(number, &Outcome::Refused { reason }, out);
            }
            // The shard has seen a later call from this client and no longer knows whether this one
            // was executed.
            (Reply::Refused { .. }, Task::Transact { .. }) => {
                self.end(number, Answer::Unknown, out);
            }
            (Reply::Refused { reason }, Task::Read(_))
                if [refusal::TOO_LONG, refusal::WRONG_SHARD].contains(&&*reason) =>
            {
                self.done(number, &Outcome::Refused { reason }, out);
            }
            // The shard has a new host, which does not know the values that the locking transaction
            // read.
            (Reply::Conflict {}, Task::Read(read)) if matches!(read.mode, ReadMode::Fetches(_)) => {
                read.mode = ReadMode::Locks;
                self.pause(now, number);
            }
            _ => self.pause(now, number),
        }
    }

    /// Evaluates a read once all shards have replied in the current round.
    fn round(&mut self, now: Time, number: u64, out: &mut Out<'_>) {
        let Some(Pending {
            task: Task::Read(read),
            conflicts,
            ..
        }) = self.pending.get_mut(&number)
        else {
            return;
        };
        let shards = read.replies.len();
        // One round suffices for a single shard, or for values that were read under locks.
        // Otherwise two equal rounds prove that all values coexisted between them. A locked key may
        // be stale, because its transaction may already have committed.
        let (items, locked) = read.round(self.shards);
        let is_consistent = shards == 1
            || self.reads_once
            || matches!(read.mode, ReadMode::Fetches(_))
            || read.before.as_ref() == Some(&items);
        if !locked && is_consistent {
            return self.done(number, &Outcome::Values { items }, out);
        }
        if *conflicts >= READ_CONFLICTS_MAX {
            read.mode = ReadMode::Locks;
            return self.begin(now, number, out);
        }
        let first = read.before.is_none();
        read.before = (!locked).then_some(items);
        match first && !locked {
            true => self.begin(now, number, out),
            false => self.pause(now, number),
        }
    }

    /// Retries a call after a conflict, with exponential back-off. The jitter keeps conflicting
    /// calls from retrying at the same time.
    fn pause(&mut self, now: Time, number: u64) {
        self.end_attempt(number);
        if let Some(pending) = self.pending.get_mut(&number) {
            let pause = CONFLICT_DELAY * (1 << pending.conflicts.min(6));
            pending.conflicts += 1;
            let spread = (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u32;
            self.schedule(number, now + pause + pause * spread / 256);
        }
    }
}

#[cfg(test)]
mod tests;
