//! A shard that this machine hosts: its keys, and the transactions that it coordinates.

mod calls;
mod prepare;

use super::{
    Item, Limits, Step, Store,
    ask::{Asked, Reply, ShardRequest},
    refusal,
    resource::{Work, decode, room_for_steps},
    shard_of,
};
use crate::{
    Boot, ClientId, Field as _, NodeId, Sequence, Time, Token,
    bank::accounts::{Resource as _, Votes},
    contract::atomic_commit::{self, AbortReason, Event, Kept, Outcome, Transaction},
    kv,
    service::Group,
    sharded::Request,
    sorted::{SequenceMap, SortedMap},
    util::short_list::ShortList,
};
use alloc::{boxed::Box, collections::BTreeMap, vec::Vec};
use bytes::Bytes;
use calls::{RequestDeduplicator, deduplication_key};
use core::{mem, time::Duration};
use prepare::ContendedWork;

/// A checkpoint is encoded in steps of this size, each of which takes about a millisecond.
const CHECKPOINT_STEP_BYTES: usize = 1 << 20;
const CHECKPOINT_STEP_INTERVAL: Duration = Duration::from_millis(2);

/// The sender and the ID of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Requester {
    pub(super) machine: NodeId,
    pub(super) id: u64,
}

/// A pending read.
#[derive(Debug)]
struct PendingRead {
    requester: Requester,
    keys: Vec<Bytes>,
    kind: ReadKind,
}

/// What a read returns.
#[derive(Debug)]
enum ReadKind {
    Current,
    /// Without the values of these versions, which are in the order of the keys.
    CurrentWithGeneration(Vec<Option<Transaction>>),
    /// The values that this transaction read under its locks.
    LockedBy(Transaction),
}

/// A pending request for the next page of a cut.
#[derive(Debug)]
struct PageRequest {
    requester: Requester,
    cut: Transaction,
    after_key: Option<Bytes>,
    page_bytes_max: usize,
}

/// A transaction that this shard coordinates.
#[derive(Debug)]
struct ActiveTransaction {
    requester: Requester,
    /// Earlier requests for the same call. The client may have called several machines, which would
    /// resend their requests in turn if only the newest counted as pending.
    earlier_requesters: Vec<Requester>,
    client: ClientId,
    sequence: Sequence,
    age: u64,
    transaction: Option<Transaction>,
    /// The call was rejected, and this transaction records the rejection. Otherwise a retry in
    /// flight from another machine could be executed after the client was told that it failed.
    rejection_reason: Option<Bytes>,
    has_replied: bool,
}

#[derive(Debug)]
pub(super) struct HostedShard {
    shard: NodeId,
    shard_count: u16,
    pub(super) incarnation: Boot,
    store: Store,
    contended: ContendedWork,
    read_bytes_max: usize,
    /// Transactions that wait for recovery to finish. `None` once it has.
    awaiting_recovery: Option<Vec<(Requester, ShardRequest)>>,
    reads: BTreeMap<Token, PendingRead>,
    scans: SortedMap<Token, PageRequest>,
    /// The shard's membership, and below, the pending requests for it.
    pub(super) members: Option<Group>,
    membership_reads: SortedMap<Token, Requester>,
    active_transactions: SequenceMap<Token, ActiveTransaction>,
    /// Indexes into `active_transactions`, by transaction and by waiting client.
    tokens_by_transaction: SequenceMap<Transaction, Token>,
    tokens_by_client: BTreeMap<ClientId, Token>,
    deduplicators: SortedMap<(NodeId, u64), RequestDeduplicator>,
    /// An empty buffer for the votes of `store`.
    votes: Votes,
    last_token: u64,
    retakes_locks: bool,
    now: Time,
    /// Whether only the driver may begin a checkpoint, because it might not fit.
    pub(super) lacks_headroom: bool,
    /// When to continue the checkpoint that is being encoded, if there is one.
    pub(super) next_checkpoint_step_at: Option<Time>,
}

impl HostedShard {
    /// Starts with an empty store, which the new incarnation's events restore.
    pub(super) fn new(
        shard: NodeId,
        shard_count: u16,
        incarnation: Boot,
        limits: &Limits,
        requests: &mut Vec<Request>,
    ) -> Self {
        let mut hosted_shard = Self {
            shard,
            shard_count,
            incarnation,
            store: Store::new(limits),
            contended: ContendedWork::default(),
            read_bytes_max: limits.read_bytes_max,
            awaiting_recovery: Some(Vec::new()),
            reads: BTreeMap::new(),
            scans: SortedMap::new(),
            members: None,
            membership_reads: SortedMap::new(),
            active_transactions: SequenceMap::new(),
            tokens_by_transaction: SequenceMap::new(),
            tokens_by_client: BTreeMap::new(),
            deduplicators: SortedMap::new(),
            votes: Votes::new(),
            last_token: 0,
            retakes_locks: true,
            now: Time::ZERO,
            lacks_headroom: false,
            next_checkpoint_step_at: None,
        };
        // The reply follows all recovery events, and so marks the end of recovery.
        hosted_shard.confirm_leadership(requests);
        hosted_shard
    }

    #[cfg(feature = "faults")]
    pub(super) fn with_fault(mut self, fault: Option<crate::sharded::PlantedBug>) -> Self {
        use crate::sharded::PlantedBug;
        self.retakes_locks = fault != Some(PlantedBug::LocksNotRetaken);
        if fault == Some(PlantedBug::ReadersUnlockEarly) {
            self.store.unlock_readers_early();
        }
        if fault == Some(PlantedBug::CutDoesNotWait) {
            self.store.cut_immediately();
        }
        self
    }

    const fn next_token(&mut self) -> Token {
        self.last_token += 1;
        Token(self.last_token)
    }

    fn request(&self, request: atomic_commit::Request, requests: &mut Vec<Request>) {
        requests.push(Request::Node { shard: self.shard, run: self.incarnation, request });
    }

    fn reply(&self, requester: Requester, reply: &Reply, requests: &mut Vec<Request>) {
        requests.push(Request::Answer {
            to: requester.machine,
            shard: self.shard,
            id: requester.id,
            body: kv::encode(reply),
        });
    }

    /// Requests confirmation that this machine still leads. The confirmation is delivered after all
    /// earlier events.
    fn confirm_leadership(&mut self, requests: &mut Vec<Request>) -> Token {
        let token = self.next_token();
        self.request(atomic_commit::Request::ListInDoubt { token }, requests);
        token
    }

    /// Advances the store's clock. Call this before each request and each event.
    pub(super) fn advance_clock(&mut self, now: Time, requests: &mut Vec<Request>) {
        self.now = now;
        self.store.advance_clock(now, &mut self.votes);
        self.submit_votes(requests);
    }

    pub(super) fn on_request(
        &mut self,
        requester: Requester,
        body: Bytes,
        requests: &mut Vec<Request>,
    ) {
        let request = match Asked::decode(body) {
            Some(Asked::Request(request)) => request,
            Some(Asked::LossProbe) => {
                let reply = Reply::working(self.pending_request_ids(requester.machine));
                return self.reply(requester, &reply, requests);
            }
            // No machine of this version sends an undecodable request.
            None => return,
        };
        match request {
            _ if self.is_misrouted(&request) => {
                let reason = Bytes::from_static(refusal::WRONG_SHARD);
                self.reply(requester, &Reply::Refused { reason }, requests);
            }
            ShardRequest::Read { keys } => {
                self.begin_read(requester, keys, ReadKind::Current, requests);
            }
            ShardRequest::ReadWithGeneration { keys } => {
                self.begin_read(
                    requester,
                    keys,
                    ReadKind::CurrentWithGeneration(Vec::new()),
                    requests,
                );
            }
            ShardRequest::ReadChanged { keys, versions } => {
                self.begin_read(
                    requester,
                    keys,
                    ReadKind::CurrentWithGeneration(versions),
                    requests,
                );
            }
            ShardRequest::Seen { transaction, keys } => {
                self.begin_read(requester, keys, ReadKind::LockedBy(transaction), requests);
            }
            ShardRequest::Scan { cut, after: after_key, bytes: page_bytes_max } => {
                let page_bytes_max = self.read_bytes_max.min(page_bytes_max as usize);
                let scan = PageRequest { requester, cut, after_key, page_bytes_max };
                // Confirm leadership first. A new leader does not hold the shard for this cut, and
                // may have allowed writes too early.
                let token = self.confirm_leadership(requests);
                self.scans.insert(token, scan);
            }
            ShardRequest::Members {} => self.read_membership(requester, requests),
            ShardRequest::Change { since: expected_index, change } => {
                let (shard, change) = (self.shard, Box::new(change));
                requests.push(Request::ChangeMembers { shard, since: expected_index, change });
                self.read_membership(requester, requests);
            }
            request => match &mut self.awaiting_recovery {
                Some(awaiting_recovery) => awaiting_recovery.push((requester, request)),
                None => self.coordinate(requester, request, requests),
            },
        }
    }

    /// The requests of the gateway on `machine` that have no reply yet.
    fn pending_request_ids(&self, machine: NodeId) -> Vec<u64> {
        self.active_transactions
            .values()
            .filter(|active| !active.has_replied)
            .flat_map(|active| active.earlier_requesters.iter().chain([&active.requester]))
            .chain(self.awaiting_recovery.iter().flatten().map(|(requester, _)| requester))
            .chain(self.reads.values().map(|read| &read.requester))
            .chain(self.scans.values().map(|scan| &scan.requester))
            .filter(|requester| requester.machine == machine)
            .map(|requester| requester.id)
            .collect()
    }

    fn owns(&self, key: &[u8]) -> bool {
        shard_of(key, self.shard_count) == self.shard
    }

    /// Whether the sender chose this shard for a key of another shard. Such a key would read as
    /// absent here.
    fn is_misrouted(&self, request: &ShardRequest) -> bool {
        match request {
            ShardRequest::Read { keys }
            | ShardRequest::ReadWithGeneration { keys }
            | ShardRequest::ReadChanged { keys, .. }
            | ShardRequest::Seen { keys, .. } => !keys.iter().all(|key| self.owns(key)),
            // The shard of the first key coordinates, and routes the other steps itself.
            ShardRequest::Transact { steps, .. } => {
                steps.first().is_some_and(|step| !self.owns(step.key()))
            }
            ShardRequest::Members {} | ShardRequest::Change { .. } | ShardRequest::Scan { .. } => {
                false
            }
        }
    }

    fn begin_read(
        &mut self,
        requester: Requester,
        keys: Vec<Bytes>,
        kind: ReadKind,
        requests: &mut Vec<Request>,
    ) {
        let token = self.confirm_leadership(requests);
        let read = PendingRead { requester, keys, kind };
        self.reads.insert(token, read);
    }

    /// Confirms leadership first, like a read, because a deposed leader could report a stale
    /// membership.
    fn read_membership(&mut self, requester: Requester, requests: &mut Vec<Request>) {
        let token = self.confirm_leadership(requests);
        self.membership_reads.insert(token, requester);
    }

    fn coordinate(
        &mut self,
        requester: Requester,
        request: ShardRequest,
        requests: &mut Vec<Request>,
    ) {
        let ShardRequest::Transact { origin, call: call_number, client, sequence, age, steps } =
            request
        else {
            return;
        };
        let deduplicator = self.deduplicators.entry((requester.machine, origin)).or_default();
        if !deduplicator.admit(call_number, requester.id) {
            return;
        }
        let (client, sequence) =
            deduplication_key((requester.machine, origin), call_number, (client, sequence));
        let has_session = client != ClientId(0);
        let active_token = self.tokens_by_client.get(&client);
        if let Some(active_transaction) =
            active_token.and_then(|token| self.active_transactions.get_mut(token))
        {
            // A retry of the pending call: it gets the outcome too.
            if active_transaction.sequence == sequence {
                let earlier = mem::replace(&mut active_transaction.requester, requester);
                active_transaction.earlier_requesters.push(earlier);
                return;
            }
            return self.reply(requester, &Reply::Conflict {}, requests);
        }
        if has_session {
            let reply = match self.store.last_call(client) {
                // An earlier incarnation started a call of this client, which is still in doubt.
                _ if self.store.has_call_in_flight(client) => Some(Reply::Conflict {}),
                Some((last_sequence, (transaction, rejection_reason)))
                    if *last_sequence == sequence =>
                {
                    Some(logged_reply(*transaction, rejection_reason.as_ref()))
                }
                Some((last_sequence, _)) if *last_sequence > sequence => {
                    Some(Reply::Refused { reason: Bytes::from_static(refusal::OUTDATED) })
                }
                _ => None,
            };
            if let Some(reply) = reply {
                return self.reply(requester, &reply, requests);
            }
        }
        let work = self.split_work(age, has_session.then_some((client, sequence)), steps);
        let active_transaction = ActiveTransaction {
            requester,
            earlier_requesters: Vec::new(),
            client,
            sequence,
            age,
            transaction: None,
            rejection_reason: None,
            has_replied: false,
        };
        self.begin(active_transaction, work, requests);
    }

    /// Encodes each shard's part of a transaction. The parts share one buffer.
    fn split_work(
        &self,
        age: u64,
        call: Option<(ClientId, Sequence)>,
        steps: Vec<Step>,
    ) -> Vec<(NodeId, Bytes)> {
        let mut parts: SortedMap<NodeId, (ShortList<Step>, usize)> = SortedMap::new();
        if steps.is_empty() {
            parts.extend((1..=self.shard_count).map(|shard| (NodeId(shard), Default::default())));
        }
        for step in steps {
            parts.entry(shard_of(step.key(), self.shard_count)).or_default().0.push(step);
        }
        let room_bytes = parts.values().map(|(steps, _)| room_for_steps(steps));
        let mut buffer = Vec::with_capacity(room_bytes.sum());
        for (shard, (steps, encoded_bytes)) in &mut parts {
            let (call, start) = (call.filter(|_| *shard == self.shard), buffer.len());
            Work { age, call, steps: mem::take(steps), rejection: None }.put(&mut buffer);
            *encoded_bytes = buffer.len() - start;
        }
        let mut buffer = Bytes::from(buffer);
        parts.iter().map(|(shard, (_, bytes))| (*shard, buffer.split_to(*bytes))).collect()
    }

    fn begin(
        &mut self,
        active_transaction: ActiveTransaction,
        shard_work: Vec<(NodeId, Bytes)>,
        requests: &mut Vec<Request>,
    ) {
        let token = self.next_token();
        if active_transaction.client != ClientId(0) {
            self.tokens_by_client.insert(active_transaction.client, token);
        }
        self.active_transactions.insert(token, active_transaction);
        self.request(atomic_commit::Request::Begin { token, work: shard_work }, requests);
    }

    /// Records a transaction's rejection in the log before the client learns of it.
    fn log_rejection(&mut self, token: Token, reason: Bytes, requests: &mut Vec<Request>) {
        let Some(active_transaction) = self.remove_transaction(token) else {
            return;
        };
        let work = Work {
            age: active_transaction.age,
            call: Some((active_transaction.client, active_transaction.sequence)),
            steps: ShortList::default(),
            rejection: Some(reason.clone()),
        };
        let active_transaction = ActiveTransaction {
            transaction: None,
            rejection_reason: Some(reason),
            ..active_transaction
        };
        let work = alloc::vec![(self.shard, work.encode())];
        self.begin(active_transaction, work, requests);
    }

    /// Replies to the machines that requested a transaction, at most once.
    fn reply_once(&mut self, token: Token, reply: &Reply, requests: &mut Vec<Request>) {
        let Some(active_transaction) = self
            .active_transactions
            .get_mut(&token)
            .filter(|active_transaction| !active_transaction.has_replied)
        else {
            return;
        };
        active_transaction.has_replied = true;
        let requester = active_transaction.requester;
        let earlier_requesters = mem::take(&mut active_transaction.earlier_requesters);
        self.tokens_by_client.remove(&active_transaction.client);
        for requester in core::iter::once(requester).chain(earlier_requesters) {
            self.reply(requester, reply, requests);
        }
    }

    /// Replies unless that was already done, and forgets the transaction.
    fn finish_transaction(&mut self, token: Token, reply: &Reply, requests: &mut Vec<Request>) {
        self.reply_once(token, reply, requests);
        self.remove_transaction(token);
    }

    fn remove_transaction(&mut self, token: Token) -> Option<ActiveTransaction> {
        let active_transaction = self.active_transactions.remove(&token)?;
        if let Some(transaction) = &active_transaction.transaction {
            self.tokens_by_transaction.remove(transaction);
        }
        Some(active_transaction)
    }

    fn submit_votes(&mut self, requests: &mut Vec<Request>) {
        let (shard, run) = (self.shard, self.incarnation);
        requests.extend(self.votes.drain(..).map(|(transaction, vote)| Request::Node {
            shard,
            run,
            request: atomic_commit::Request::Vote { transaction, vote },
        }));
    }

    pub(super) fn restore_failure(&self) -> Option<&str> {
        self.store.restore_failure()
    }

    /// See [`Store::checkpoint_effect`].
    pub(super) fn checkpoint_effect(&self) -> (usize, usize) {
        self.store.checkpoint_effect()
    }

    /// Begins or continues a checkpoint, unless the store is still being recovered.
    pub(super) fn checkpoint(&mut self, now: Time, requests: &mut Vec<Request>) {
        if self.awaiting_recovery.is_none() {
            self.next_checkpoint_step_at = Some(now + CHECKPOINT_STEP_INTERVAL);
            self.encode_checkpoint(CHECKPOINT_STEP_BYTES, requests);
        }
    }

    /// A complete checkpoint is logged at once: it covers exactly the commits reported as done.
    fn encode_checkpoint(&mut self, step_bytes: usize, requests: &mut Vec<Request>) {
        if let Some(state) = self.store.encode_checkpoint(step_bytes) {
            self.next_checkpoint_step_at = None;
            self.request(atomic_commit::Request::Checkpoint { state }, requests);
        }
    }

    /// Reports that the store has applied an outcome.
    fn report_applied(&mut self, transaction: Transaction, requests: &mut Vec<Request>) {
        let kept = Kept::Log;
        self.request(atomic_commit::Request::Done { transaction, kept }, requests);
        if self.next_checkpoint_step_at.is_some() {
            self.encode_checkpoint(0, requests);
        } else if !self.lacks_headroom
            && self.store.is_checkpoint_due(self.shard.0, self.shard_count)
        {
            self.checkpoint(self.now, requests);
        }
        self.prepare_contended(None);
        self.submit_votes(requests);
    }

    pub(super) fn on_event(&mut self, event: Event, requests: &mut Vec<Request>) {
        match event {
            Event::Started { token, transaction } => {
                if let Some(active_transaction) = self.active_transactions.get_mut(&token) {
                    active_transaction.transaction = Some(transaction);
                    self.tokens_by_transaction.insert(transaction, token);
                }
            }
            Event::Prepare { transaction, work } => {
                self.prepare(transaction, work, requests);
                self.submit_votes(requests);
            }
            Event::Restore { state } => self.store.restore(state),
            Event::Recovered { transaction, redo } => {
                if self.retakes_locks {
                    self.store.recovered(transaction, redo);
                }
            }
            Event::Commit { transaction, redo } => {
                self.store.commit(transaction, redo, &mut self.votes);
                self.report_applied(transaction, requests);
                self.on_committed(transaction, requests);
            }
            Event::Abort { transaction } => {
                self.contended.abort(transaction);
                self.store.abort(transaction, &mut self.votes);
                self.report_applied(transaction, requests);
            }
            Event::Ended { token, transaction, outcome, reason } => {
                let Some(active_transaction) = self.active_transactions.get(&token) else {
                    return;
                };
                let reply = match outcome {
                    Outcome::Commit => {
                        logged_reply(transaction, active_transaction.rejection_reason.as_ref())
                    }
                    Outcome::Abort => abort_reply(reason),
                };
                match reply {
                    Reply::Refused { reason }
                        if outcome == Outcome::Abort
                            && active_transaction.client != ClientId(0) =>
                    {
                        self.log_rejection(token, reason, requests);
                    }
                    reply => self.finish_transaction(token, &reply, requests),
                }
            }
            Event::Rejected { token, reason } => {
                self.prepare_contended(Some(token));
                self.submit_votes(requests);
                let reply = match reason {
                    atomic_commit::Reason::BadParticipants => {
                        Reply::Refused { reason: Bytes::from_static(refusal::MALFORMED) }
                    }
                    _ => Reply::Conflict {},
                };
                self.finish_transaction(token, &reply, requests);
            }
            Event::InDoubt { token, .. } => self.on_leadership_confirmed(token, requests),
            Event::Blocked { .. } | Event::Damage { .. } | Event::Forgotten { .. } => {}
        }
    }

    /// Replies once the coordinating shard has applied a commit. The decision is then committed in
    /// its log, so no leadership confirmation is needed. A single-shard transaction completes here,
    /// after one replication round.
    fn on_committed(&mut self, transaction: Transaction, requests: &mut Vec<Request>) {
        // The map contains only the transactions that this shard coordinates.
        let token = self.tokens_by_transaction.get(&transaction).copied();
        if let Some((token, active_transaction)) =
            token.and_then(|token| Some((token, self.active_transactions.get(&token)?)))
        {
            let reply = logged_reply(transaction, active_transaction.rejection_reason.as_ref());
            self.reply_once(token, &reply, requests);
        }
    }

    /// Serves the request that waited for `token`. This machine is confirmed to have led when it
    /// made that request, and has seen all earlier commits.
    fn on_leadership_confirmed(&mut self, token: Token, requests: &mut Vec<Request>) {
        if let Some(read) = self.reads.remove(&token) {
            let reply = self.read_reply(&read);
            return self.reply(read.requester, &reply, requests);
        }
        if let Some(scan) = self.scans.remove(&token) {
            let items = self.store.scan(scan.cut, scan.after_key, scan.page_bytes_max);
            return self.reply(scan.requester, &page_reply(items, self.read_bytes_max), requests);
        }
        if let Some(requester) = self.membership_reads.remove(&token) {
            if let Some(Group { index, members, is_settled: true }) = self.members.clone() {
                let shard = self.shard;
                self.reply(requester, &Reply::Members { shard, index, members }, requests);
            }
            return;
        }
        let Some(awaiting_recovery) = self.awaiting_recovery.take() else {
            return;
        };
        self.store.postpone_checkpoint();
        for (requester, request) in awaiting_recovery {
            self.coordinate(requester, request, requests);
        }
    }

    /// Builds the reply to a read, or rejects the read if the reply would be too long.
    fn read_reply(&self, read: &PendingRead) -> Reply {
        let (mut items, locked) = match read.kind {
            ReadKind::Current | ReadKind::CurrentWithGeneration(_) => self.store.read(&read.keys),
            ReadKind::LockedBy(transaction) => {
                match self.store.locked_values(transaction, &read.keys) {
                    Some(items) => (items, false),
                    None => return Reply::Conflict {},
                }
            }
        };
        if items.iter().map(|item| item.encoded_len_max(&[])).sum::<usize>() > self.read_bytes_max {
            return Reply::Refused { reason: Bytes::from_static(refusal::TOO_LONG) };
        }
        match &read.kind {
            ReadKind::Current | ReadKind::LockedBy(_) => Reply::Found { items, locked },
            ReadKind::CurrentWithGeneration(known_versions) => {
                for (item, known_version) in items.iter_mut().zip(known_versions) {
                    item.value
                        .take_if(|_| known_version.is_some() && item.version == *known_version);
                }
                let generation = (self.incarnation, self.store.generation());
                Reply::FoundInGeneration { items, locked, generation }
            }
        }
    }
}

/// Builds the reply to a scan. A single item may exceed `bytes_max` by the length of its key,
/// because a message has room for a seventh more.
fn page_reply(items: Option<Vec<(Bytes, Item)>>, bytes_max: usize) -> Reply {
    let reason = match items {
        Some(items)
            if items
                .iter()
                .all(|(key, item)| item.encoded_len_max(key) <= bytes_max + bytes_max / 8) =>
        {
            return Reply::Page { items };
        }
        Some(_) => refusal::TOO_LARGE,
        None => refusal::NO_CUT,
    };
    let reason = Bytes::from_static(reason);
    Reply::Refused { reason }
}

/// The reply to a call whose result is in the log.
fn logged_reply(transaction: Transaction, rejection_reason: Option<&Bytes>) -> Reply {
    match rejection_reason {
        Some(reason) => Reply::Refused { reason: reason.clone() },
        None => Reply::Committed { transaction },
    }
}

/// The reply to an aborted transaction. Only a rejection by the store is final; other aborts are
/// retried.
fn abort_reply(reason: AbortReason) -> Reply {
    match reason {
        AbortReason::VotedNo { reason, .. } if refusal::PERMANENT_REASONS.contains(&&*reason) => {
            Reply::Refused { reason }
        }
        _ => Reply::Conflict {},
    }
}

#[cfg(test)]
mod tests;
