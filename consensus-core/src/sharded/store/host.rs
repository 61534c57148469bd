//! A shard that this machine hosts: its keys, and the transactions that it coordinates.

mod calls;

use super::{
    Item, Limits, Step, Store,
    ask::{Reply, ShardRequest},
    refusal,
    resource::{Work, decode},
    shard_of,
};
use crate::{
    Boot, ClientId, NodeId, Sequence, Time, Token, Wire as _,
    bank::accounts::{Resource as _, Votes},
    contract::atomic_commit::{self, AbortReason, Event, Kept, Outcome, Transaction, Vote},
    kv,
    service::Group,
    sharded::Request,
    sorted::SortedMap,
};
use alloc::{boxed::Box, collections::BTreeMap, vec::Vec};
use bytes::Bytes;
use calls::{Calls, caller};
use core::time::Duration;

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
struct Read {
    requester: Requester,
    keys: Vec<Bytes>,
    /// If set, return the values that this transaction read, instead of the current ones.
    seen_by: Option<Transaction>,
}

/// A pending request for the next page of a cut.
#[derive(Debug)]
struct PageRequest {
    requester: Requester,
    cut: Transaction,
    after: Option<Bytes>,
    bytes: usize,
}

/// A transaction that this shard coordinates.
#[derive(Debug)]
struct ActiveTransaction {
    requester: Requester,
    client: ClientId,
    sequence: Sequence,
    age: u64,
    transaction: Option<Transaction>,
    /// The call was rejected, and this transaction records the rejection. Otherwise a retry in
    /// flight from another machine could be executed after the client was told that it failed.
    refused: Option<Bytes>,
    has_replied: bool,
}

#[derive(Debug)]
pub(super) struct Hosted {
    shard: NodeId,
    shards: u16,
    pub(super) run: Boot,
    store: Store,
    read_bytes_max: usize,
    /// Transactions that wait for recovery to finish. `None` once it has.
    waiting: Option<Vec<(Requester, ShardRequest)>>,
    reads: BTreeMap<Token, Read>,
    scans: SortedMap<Token, PageRequest>,
    /// The shard's membership, and below, the pending requests for it.
    pub(super) members: Option<Group>,
    membership_reads: SortedMap<Token, Requester>,
    active: BTreeMap<Token, ActiveTransaction>,
    /// Indexes into `active`, by transaction and by waiting client.
    names: BTreeMap<Transaction, Token>,
    clients: BTreeMap<ClientId, Token>,
    calls: SortedMap<(NodeId, u64), Calls>,
    tokens: u64,
    retakes: bool,
    now: Time,
    /// When to continue the checkpoint that is being encoded, if there is one.
    pub(super) next_step: Option<Time>,
}

impl Hosted {
    /// Starts with an empty store, which the new run's events restore.
    pub(super) fn new(
        shard: NodeId,
        shards: u16,
        run: Boot,
        limits: &Limits,
        requests: &mut Vec<Request>,
    ) -> Self {
        let mut new = Self {
            shard,
            shards,
            run,
            store: Store::new(limits),
            read_bytes_max: limits.read_bytes_max,
            waiting: Some(Vec::new()),
            reads: BTreeMap::new(),
            scans: SortedMap::new(),
            members: None,
            membership_reads: SortedMap::new(),
            active: BTreeMap::new(),
            names: BTreeMap::new(),
            clients: BTreeMap::new(),
            calls: SortedMap::new(),
            tokens: 0,
            retakes: true,
            now: Time::ZERO,
            next_step: None,
        };
        // The reply follows all recovery events, and so marks the end of recovery.
        new.prove(requests);
        new
    }

    #[cfg(feature = "faults")]
    pub(super) fn with_fault(mut self, fault: Option<crate::sharded::PlantedBug>) -> Self {
        use crate::sharded::PlantedBug;
        self.retakes = fault != Some(PlantedBug::LocksNotRetaken);
        if fault == Some(PlantedBug::ReadersUnlockEarly) {
            self.store.free_readers();
        }
        if fault == Some(PlantedBug::CutDoesNotWait) {
            self.store.cut_immediately();
        }
        self
    }

    const fn token(&mut self) -> Token {
        self.tokens += 1;
        Token(self.tokens)
    }

    fn request(&self, request: atomic_commit::Request, requests: &mut Vec<Request>) {
        requests.push(Request::Node {
            shard: self.shard,
            run: self.run,
            request,
        });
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
    fn prove(&mut self, requests: &mut Vec<Request>) -> Token {
        let token = self.token();
        self.request(atomic_commit::Request::ListInDoubt { token }, requests);
        token
    }

    /// Advances the store's clock. Call this before each request and each event.
    pub(super) fn pass(&mut self, now: Time, requests: &mut Vec<Request>) {
        let mut votes = Votes::new();
        self.now = now;
        self.store.pass(now, &mut votes);
        self.vote(votes, requests);
    }

    pub(super) fn on_request(
        &mut self,
        requester: Requester,
        body: Bytes,
        requests: &mut Vec<Request>,
    ) {
        match ShardRequest::decode(body) {
            Ok(request) if self.is_misrouted(&request) => {
                let reason = Bytes::from_static(refusal::WRONG_SHARD);
                self.reply(requester, &Reply::Refused { reason }, requests);
            }
            Ok(ShardRequest::Read { keys }) => self.look_up(requester, keys, None, requests),
            Ok(ShardRequest::Seen { transaction, keys }) => {
                self.look_up(requester, keys, Some(transaction), requests);
            }
            Ok(ShardRequest::Scan { cut, after, bytes }) => {
                let bytes = self.read_bytes_max.min(bytes as usize);
                let scan = PageRequest {
                    requester,
                    cut,
                    after,
                    bytes,
                };
                // Confirm leadership first. A new leader does not hold the shard for this cut, and
                // may have allowed writes too early.
                let token = self.prove(requests);
                self.scans.insert(token, scan);
            }
            Ok(ShardRequest::Members {}) => self.read_membership(requester, requests),
            Ok(ShardRequest::Change { since, change }) => {
                let (shard, change) = (self.shard, Box::new(change));
                requests.push(Request::ChangeMembers {
                    shard,
                    since,
                    change,
                });
                self.read_membership(requester, requests);
            }
            Ok(request) => match &mut self.waiting {
                Some(waiting) => waiting.push((requester, request)),
                None => self.coordinate(requester, request, requests),
            },
            // No machine of this version sends an undecodable request.
            Err(_) => {}
        }
    }

    fn owns(&self, key: &[u8]) -> bool {
        shard_of(key, self.shards) == self.shard
    }

    /// Whether the sender chose this shard for a key of another shard. Such a key would read as
    /// absent here.
    fn is_misrouted(&self, request: &ShardRequest) -> bool {
        match request {
            ShardRequest::Read { keys } | ShardRequest::Seen { keys, .. } => {
                !keys.iter().all(|key| self.owns(key))
            }
            // The shard of the first key coordinates, and routes the other steps itself.
            ShardRequest::Transact { steps, .. } => {
                steps.first().is_some_and(|step| !self.owns(step.key()))
            }
            ShardRequest::Members {} | ShardRequest::Change { .. } | ShardRequest::Scan { .. } => {
                false
            }
        }
    }

    /// Whether a coordinator sent this shard a step on a key of another shard.
    fn is_misrouted_work(&self, work: &Bytes) -> bool {
        // The store rejects work that cannot be decoded.
        let steps = decode::<Work>(work.clone()).map(|work| work.steps);
        steps.is_ok_and(|steps| !steps.iter().all(|step| self.owns(step.key())))
    }

    fn look_up(
        &mut self,
        requester: Requester,
        keys: Vec<Bytes>,
        seen_by: Option<Transaction>,
        requests: &mut Vec<Request>,
    ) {
        let token = self.prove(requests);
        let read = Read {
            requester,
            keys,
            seen_by,
        };
        self.reads.insert(token, read);
    }

    /// Confirms leadership first, like a read, because a deposed leader could report a stale
    /// membership.
    fn read_membership(&mut self, requester: Requester, requests: &mut Vec<Request>) {
        let token = self.prove(requests);
        self.membership_reads.insert(token, requester);
    }

    fn coordinate(
        &mut self,
        requester: Requester,
        request: ShardRequest,
        requests: &mut Vec<Request>,
    ) {
        let ShardRequest::Transact {
            origin,
            call,
            client,
            sequence,
            age,
            steps,
        } = request
        else {
            return;
        };
        let calls = self.calls.entry((requester.machine, origin)).or_default();
        if !calls.admit(call, requester.id) {
            return;
        }
        let (client, sequence) = caller((requester.machine, origin), call, (client, sequence));
        let has_session = client != ClientId(0);
        let active_token = self.clients.get(&client);
        if let Some(active) = active_token.and_then(|token| self.active.get_mut(token)) {
            // A retry of the pending call: send the outcome to the newest request.
            if active.sequence == sequence {
                active.requester = requester;
                return;
            }
            return self.reply(requester, &Reply::Conflict {}, requests);
        }
        if has_session {
            let reply = match self.store.last_call(client) {
                // An earlier run started a call of this client, which is still in doubt.
                _ if self.store.is_calling(client) => Some(Reply::Conflict {}),
                Some((last, (transaction, refused))) if *last == sequence => {
                    Some(result(*transaction, refused.as_ref()))
                }
                Some((last, _)) if *last > sequence => Some(Reply::Refused {
                    reason: Bytes::from_static(refusal::OUTDATED),
                }),
                _ => None,
            };
            if let Some(reply) = reply {
                return self.reply(requester, &reply, requests);
            }
        }
        let mut parts: SortedMap<NodeId, Vec<Step>> = SortedMap::new();
        if steps.is_empty() {
            parts.extend((1..=self.shards).map(|shard| (NodeId(shard), Vec::new())));
        }
        for step in steps {
            let shard = shard_of(step.key(), self.shards);
            parts.entry(shard).or_default().push(step);
        }
        let work = parts.into_iter().map(|(shard, steps)| {
            let call = (has_session && shard == self.shard).then_some((client, sequence));
            let work = Work {
                age,
                call,
                steps,
                refused: None,
            };
            (shard, work.encode())
        });
        let work = work.collect();
        let active = ActiveTransaction {
            requester,
            client,
            sequence,
            age,
            transaction: None,
            refused: None,
            has_replied: false,
        };
        self.begin(active, work, requests);
    }

    fn begin(
        &mut self,
        active: ActiveTransaction,
        work: Vec<(NodeId, Bytes)>,
        requests: &mut Vec<Request>,
    ) {
        let token = self.token();
        if active.client != ClientId(0) {
            self.clients.insert(active.client, token);
        }
        self.active.insert(token, active);
        self.request(atomic_commit::Request::Begin { token, work }, requests);
    }

    /// Records a transaction's rejection in the log before the client learns of it.
    fn refuse(&mut self, token: Token, reason: Bytes, requests: &mut Vec<Request>) {
        let Some(active) = self.forget(token) else {
            return;
        };
        let work = Work {
            age: active.age,
            call: Some((active.client, active.sequence)),
            steps: Vec::new(),
            refused: Some(reason.clone()),
        };
        let active = ActiveTransaction {
            transaction: None,
            refused: Some(reason),
            ..active
        };
        let work = alloc::vec![(self.shard, work.encode())];
        self.begin(active, work, requests);
    }

    /// Replies to the machine that requested a transaction, at most once.
    fn reply_once(&mut self, token: Token, reply: &Reply, requests: &mut Vec<Request>) {
        let Some(active) = self
            .active
            .get_mut(&token)
            .filter(|active| !active.has_replied)
        else {
            return;
        };
        active.has_replied = true;
        let requester = active.requester;
        self.clients.remove(&active.client);
        self.reply(requester, reply, requests);
    }

    /// Replies unless that was already done, and forgets the transaction.
    fn end(&mut self, token: Token, reply: &Reply, requests: &mut Vec<Request>) {
        self.reply_once(token, reply, requests);
        self.forget(token);
    }

    fn forget(&mut self, token: Token) -> Option<ActiveTransaction> {
        let active = self.active.remove(&token)?;
        if let Some(transaction) = &active.transaction {
            self.names.remove(transaction);
        }
        Some(active)
    }

    fn vote(&self, votes: Votes, requests: &mut Vec<Request>) {
        for (transaction, vote) in votes {
            self.request(atomic_commit::Request::Vote { transaction, vote }, requests);
        }
    }

    /// See [`Store::checkpoint_effect`].
    pub(super) fn checkpoint_effect(&self) -> (usize, usize) {
        self.store.checkpoint_effect()
    }

    /// Begins or continues a checkpoint, unless the store is still being recovered.
    pub(super) fn checkpoint(&mut self, now: Time, requests: &mut Vec<Request>) {
        if self.waiting.is_none() {
            self.next_step = Some(now + CHECKPOINT_STEP_INTERVAL);
            self.encode_checkpoint(CHECKPOINT_STEP_BYTES, requests);
        }
    }

    /// A complete checkpoint is logged at once: it covers exactly the commits reported as done.
    fn encode_checkpoint(&mut self, bytes: usize, requests: &mut Vec<Request>) {
        if let Some(state) = self.store.encode_checkpoint(bytes) {
            self.next_step = None;
            self.request(atomic_commit::Request::Checkpoint { state }, requests);
        }
    }

    /// Reports that the store has applied an outcome.
    fn done(&mut self, transaction: Transaction, votes: Votes, requests: &mut Vec<Request>) {
        let kept = Kept::Log;
        self.request(atomic_commit::Request::Done { transaction, kept }, requests);
        if self.next_step.is_some() {
            self.encode_checkpoint(0, requests);
        } else if self.store.is_checkpoint_due(self.shard.0, self.shards) {
            self.checkpoint(self.now, requests);
        }
        self.vote(votes, requests);
    }

    pub(super) fn event(&mut self, event: Event, requests: &mut Vec<Request>) {
        let mut votes = Votes::new();
        match event {
            Event::Started { token, transaction } => {
                if let Some(active) = self.active.get_mut(&token) {
                    active.transaction = Some(transaction);
                    self.names.insert(transaction, token);
                }
            }
            Event::Prepare { transaction, work } if self.is_misrouted_work(&work) => {
                let reason = Bytes::from_static(refusal::WRONG_SHARD);
                votes.push((transaction, Vote::No { reason }));
                self.vote(votes, requests);
            }
            Event::Prepare { transaction, work } => {
                self.store.prepare(transaction, work, &mut votes);
                self.vote(votes, requests);
            }
            Event::Restore { state } => self.store.restore(state),
            Event::Recovered { transaction, redo } => {
                if self.retakes {
                    self.store.recovered(transaction, redo);
                }
            }
            Event::Commit { transaction, redo } => {
                self.store.commit(transaction, redo, &mut votes);
                self.done(transaction, votes, requests);
                self.committed(transaction, requests);
            }
            Event::Abort { transaction } => {
                self.store.abort(transaction, &mut votes);
                self.done(transaction, votes, requests);
            }
            Event::Ended {
                token,
                transaction,
                outcome,
                reason,
            } => {
                let Some(active) = self.active.get(&token) else {
                    return;
                };
                let reply = match outcome {
                    Outcome::Commit => result(transaction, active.refused.as_ref()),
                    Outcome::Abort => refused(reason),
                };
                match reply {
                    Reply::Refused { reason }
                        if outcome == Outcome::Abort && active.client != ClientId(0) =>
                    {
                        self.refuse(token, reason, requests);
                    }
                    reply => self.end(token, &reply, requests),
                }
            }
            Event::Rejected { token, reason } => {
                let reply = match reason {
                    atomic_commit::Reason::BadParticipants => Reply::Refused {
                        reason: Bytes::from_static(refusal::MALFORMED),
                    },
                    _ => Reply::Conflict {},
                };
                self.end(token, &reply, requests);
            }
            Event::InDoubt { token, .. } => self.proved(token, requests),
            Event::Blocked { .. } | Event::Damage { .. } | Event::Forgotten { .. } => {}
        }
    }

    /// Replies once the coordinating shard has applied a commit. The decision is then committed in
    /// its log, so no leadership confirmation is needed. A single-shard transaction completes here,
    /// after one replication round.
    fn committed(&mut self, transaction: Transaction, requests: &mut Vec<Request>) {
        // `names` contains only the transactions that this shard coordinates.
        let token = self.names.get(&transaction).copied();
        if let Some((token, active)) =
            token.and_then(|token| Some((token, self.active.get(&token)?)))
        {
            let reply = result(transaction, active.refused.as_ref());
            self.reply_once(token, &reply, requests);
        }
    }

    /// Serves the request that waited for `token`. This machine is confirmed to have led when it
    /// made that request, and has seen all earlier commits.
    fn proved(&mut self, token: Token, requests: &mut Vec<Request>) {
        if let Some(read) = self.reads.remove(&token) {
            let seen =
                |transaction| Some((self.store.locked_values(transaction, &read.keys)?, false));
            let items = match read.seen_by {
                Some(transaction) => seen(transaction),
                None => Some(self.store.read(&read.keys)),
            };
            let encode_found = |(items, locked)| read_reply(items, locked, self.read_bytes_max);
            let reply = items.map_or(Reply::Conflict {}, encode_found);
            return self.reply(read.requester, &reply, requests);
        }
        if let Some(scan) = self.scans.remove(&token) {
            let items = self.store.scan(scan.cut, scan.after, scan.bytes);
            return self.reply(scan.requester, &page(items, self.read_bytes_max), requests);
        }
        if let Some(requester) = self.membership_reads.remove(&token) {
            if let Some(Group {
                index,
                members,
                is_settled: true,
            }) = self.members.clone()
            {
                let shard = self.shard;
                self.reply(
                    requester,
                    &Reply::Members {
                        shard,
                        index,
                        members,
                    },
                    requests,
                );
            }
            return;
        }
        let Some(waiting) = self.waiting.take() else {
            return;
        };
        self.store.postpone_checkpoint();
        for (requester, request) in waiting {
            self.coordinate(requester, request, requests);
        }
    }
}

/// Builds the reply to a read, or rejects it if it exceeds `bytes_max` bytes.
fn read_reply(items: Vec<Item>, locked: bool, bytes_max: usize) -> Reply {
    match items.iter().map(|item| item.bytes(&[])).sum::<usize>() > bytes_max {
        true => Reply::Refused {
            reason: Bytes::from_static(refusal::TOO_LONG),
        },
        false => Reply::Found { items, locked },
    }
}

/// Builds the reply to a scan. A single item may exceed `bytes_max` by the length of its key,
/// because a message has room for a seventh more.
fn page(items: Option<Vec<(Bytes, Item)>>, bytes_max: usize) -> Reply {
    let reason = match items {
        Some(items)
            if items
                .iter()
                .all(|(key, item)| item.bytes(key) <= bytes_max + bytes_max / 8) =>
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
fn result(transaction: Transaction, refused: Option<&Bytes>) -> Reply {
    match refused {
        Some(reason) => Reply::Refused {
            reason: reason.clone(),
        },
        None => Reply::Committed { transaction },
    }
}

/// The reply to an aborted transaction. Only a rejection by the store is final; other aborts are
/// retried.
fn refused(reason: AbortReason) -> Reply {
    match reason {
        AbortReason::VotedNo { reason, .. } if refusal::FINAL.contains(&&*reason) => {
            Reply::Refused { reason }
        }
        _ => Reply::Conflict {},
    }
}

#[cfg(test)]
mod tests;
