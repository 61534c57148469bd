//! Linearizable reads without a log entry (ReadIndex) [Ongaro14 §6.4]. The leader serves them
//! directly; other nodes ask it for the read index.
//!
//! A read is confirmed once a quorum was in the leader's term at some time after the read began. A
//! voter's `ReadIndex` request proves that for its sender, so with three voters a follower's read
//! needs no heartbeat round. The request may have been delayed, so it proves nothing about other
//! reads and extends no lease.

use crate::{
    message::Message,
    node::{Raft, Role, Timer},
};
use alloc::{collections::VecDeque, vec::Vec};
use consensus_core::{
    Boot, Early, Effects, Index, NodeId, Time, Token,
    contract::replicated_log::{Event, Reason},
    rest,
};

/// The origin of a read.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Reader {
    /// This node's application.
    Own(Token),
    /// Another node's request, identified by node, incarnation and request number.
    Peer(NodeId, Boot, u64),
}

/// A read waiting for proof that this node was still the leader after the read arrived.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct PendingRead {
    reader: Reader,
    /// The commit index when the read arrived. `None` if no entry of this term was committed yet.
    index: Option<Index>,
    /// The first heartbeat round that began after the read arrived. `None` until that round begins.
    round: Option<u64>,
}

/// A leader's reads and heartbeat rounds.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Reads {
    round: u64,
    waiting: VecDeque<PendingRead>,
    /// Whether an entry of this term is committed. Only then does the commit index cover all
    /// earlier terms' commits.
    may_serve: bool,
    /// Start times of unconfirmed rounds. Tracked only if leases are enabled.
    round_starts: VecDeque<(u64, Time)>,
    /// Start time of the latest confirmed round, from which the lease is measured.
    confirmed: Option<Time>,
    /// Whether lease reads are disabled for the rest of this term.
    lease_void: bool,
    #[cfg(feature = "faults")]
    requests_count_as_heartbeats: bool,
}

impl Reads {
    pub(crate) const fn may_serve(&self) -> bool {
        self.may_serve
    }

    pub(crate) const fn serve_from_now(&mut self) {
        self.may_serve = true;
    }

    /// Whether reads can be served and none is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.may_serve && self.waiting.is_empty()
    }

    /// The latest round started.
    pub(crate) const fn round(&self) -> u64 {
        self.round
    }

    /// The next round to start.
    pub(crate) const fn next_round(&self) -> u64 {
        self.round + 1
    }

    pub(crate) fn begin_round(&mut self, now: Time, lease: bool) -> u64 {
        self.round += 1;
        for read in &mut self.waiting {
            // A round that began before the read cannot confirm it: another leader may have been
            // elected, and committed a write, in between.
            read.round.get_or_insert(self.round);
        }
        if lease && !self.lease_void {
            self.round_starts.push_back((self.round, now));
        }
        self.round
    }

    pub(crate) fn take_all(&mut self) -> Vec<Token> {
        // Other nodes detect the leader change themselves, and reject their own reads.
        let local_token = |read: PendingRead| match read.reader {
            Reader::Own(token) => Some(token),
            Reader::Peer(..) => None,
        };
        self.waiting.drain(..).filter_map(local_token).collect()
    }

    pub(crate) fn cancel(&mut self, token: Token) {
        self.waiting
            .retain(|read| read.reader != Reader::Own(token));
    }

    /// Gives up the lease for the rest of this term.
    pub(crate) fn void_lease(&mut self) {
        self.lease_void = true;
        self.confirmed = None;
        self.round_starts.clear();
    }

    /// Records that a quorum has responded to `round`, and moves the reads that this confirms to
    /// `ready`.
    fn confirm(&mut self, round: u64, commit: Index, ready: &mut Vec<(Reader, Index)>) {
        while let Some((started_round, started_at)) = self.round_starts.front().copied()
            && started_round <= round
        {
            // Measure the lease from the start of the round. Each follower restarted its election
            // timeout later than that, so the lease expires first.
            self.confirmed = Some(started_at);
            self.round_starts.pop_front();
        }
        if !self.may_serve {
            return;
        }
        while let Some(read) = self.waiting.front()
            && read.round.is_some_and(|needed| needed <= round)
        {
            ready.push((read.reader, read.index.unwrap_or(commit)));
            self.waiting.pop_front();
        }
    }

    /// Moves the reads of other nodes to `ready` if the sender and the voters that have responded
    /// to the read's round form a quorum.
    fn confirm_forwarded(
        &mut self,
        is_quorum: impl Fn(NodeId, u64) -> bool,
        commit: Index,
        ready: &mut Vec<(Reader, Index)>,
    ) {
        if !self.may_serve {
            return;
        }
        self.waiting.retain(|read| match (read.reader, read.round) {
            (Reader::Peer(sender, ..), Some(round)) if is_quorum(sender, round) => {
                ready.push((read.reader, read.index.unwrap_or(commit)));
                false
            }
            _ => true,
        });
    }
}

impl Raft {
    /// Plants a bug in a leader, for the rest of its term: a read request counts as a response to
    /// the latest heartbeat round, so it confirms other reads and extends the lease.
    #[cfg(feature = "faults")]
    pub fn count_read_requests_as_heartbeats(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.reads.requests_count_as_heartbeats = true;
        }
    }

    pub(crate) fn on_read(&mut self, now: Time, token: Token, effects: &mut Effects<Self>) {
        match self.role {
            Role::Leader(_) => self.read(now, Reader::Own(token), effects),
            _ => self.forwarded.waiting.push_back((token, None)),
        }
    }

    pub(crate) fn on_read_index(
        &mut self,
        now: Time,
        from: NodeId,
        (boot, number): (Boot, u64),
        effects: &mut Effects<Self>,
    ) {
        #[cfg(feature = "faults")]
        if let Role::Leader(leader) = &self.role
            && leader.reads.requests_count_as_heartbeats
        {
            let round = leader.reads.round;
            self.on_heard(now, from, round, effects);
        }
        self.read(now, Reader::Peer(from, boot, number), effects);
    }

    /// Serves a read that the lease or its sender confirms, or queues it for the next heartbeat round.
    fn read(&mut self, now: Time, reader: Reader, effects: &mut Effects<Self>) {
        let (commit, shortest) = (self.commit, *self.config.election_timeout.start());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        // The lease runs from the start of the confirmed round, for a fraction of the minimum
        // election timeout.
        if let Some(percent) = self.config.lease_percent
            && leader.reads.may_serve
            && let Some(confirmed) = leader.reads.confirmed
            && now < confirmed + shortest * u32::from(percent) / 100
        {
            let justification = Early::LeaseHolds;
            return self.complete_read(reader, commit, justification, effects);
        }
        if planted!(self.config, AnswersUnconfirmed) && matches!(reader, Reader::Peer(..)) {
            return self.complete_read(reader, commit, Early::QuorumHolds, effects);
        }
        if planted!(self.config, ReadBeforeOwnCommit) {
            leader.reads.may_serve = true;
        }
        if let Reader::Peer(sender, ..) = reader
            && leader.reads.may_serve
            && self
                .members
                .voters()
                .is_quorum(|voter| voter == sender || voter == self.config.node)
        {
            return self.complete_read(reader, commit, Early::QuorumHolds, effects);
        }
        let index = leader.reads.may_serve.then_some(commit);
        leader.reads.waiting.push_back(PendingRead {
            reader,
            index,
            round: None,
        });
    }

    /// Starts one heartbeat round for all reads of a batch.
    #[inline]
    pub(crate) fn start_read_round(&mut self, now: Time, effects: &mut Effects<Self>) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if leader
            .reads
            .waiting
            .back()
            .is_some_and(|read| read.round.is_none())
        {
            self.send_heartbeats(now, false, effects);
            self.confirm_rounds(effects);
        }
    }

    pub(crate) fn on_heard(
        &mut self,
        now: Time,
        from: NodeId,
        round: u64,
        effects: &mut Effects<Self>,
    ) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.progress.iter_mut().find(|p| p.peer == from) else {
            return;
        };
        let (accepts_quiescence, round) = (rest::is_acceptance(round), rest::number(round));
        progress.active = true;
        // Responses may be reordered, and a faulty peer must not confirm a future round.
        progress.round = progress.round.max(round.min(leader.reads.round));
        self.confirm_rounds(effects);
        self.on_quiesce_response(now, (from, round, accepts_quiescence), effects);
    }

    /// Finds the latest round that a quorum has responded to, and serves all reads waiting for that
    /// round or an earlier one.
    pub(crate) fn confirm_rounds(&mut self, effects: &mut Effects<Self>) {
        let (node, commit) = (self.config.node, self.commit);
        let voters = self.members.voters();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let (own_round, progress) = (leader.reads.round, &leader.progress);
        let round_of = |voter| {
            if voter == node {
                own_round
            } else {
                progress
                    .iter()
                    .find(|p| p.peer == voter)
                    .map_or(0, |p| p.round)
            }
        };
        let mut ready = Vec::new();
        leader
            .reads
            .confirm(voters.reached(round_of), commit, &mut ready);
        let is_quorum =
            |sender, round| voters.is_quorum(|voter| voter == sender || round_of(voter) >= round);
        leader
            .reads
            .confirm_forwarded(is_quorum, commit, &mut ready);
        for (reader, index) in ready {
            // No need to wait for the local disk: committed entries are durable on a quorum.
            self.complete_read(reader, index, Early::QuorumHolds, effects);
        }
    }

    fn complete_read(
        &self,
        reader: Reader,
        index: Index,
        justification: Early,
        effects: &mut Effects<Self>,
    ) {
        match reader {
            Reader::Own(token) => {
                effects.emit_early(Event::ReadReady { token, index }, justification)
            }
            Reader::Peer(node, boot, number) => {
                let response = Message::ReadIndexed {
                    term: self.term,
                    boot,
                    number,
                    index,
                };
                effects.send_early(node, response, justification);
            }
        }
    }

    /// Cancels any kind of request that the application no longer awaits. Proposals and leadership
    /// transfers continue without their token.
    pub(crate) fn cancel(&mut self, token: Token) {
        self.forwarded
            .waiting
            .retain(|(pending_token, _)| *pending_token != token);
        if let Role::Leader(leader) = &mut self.role {
            leader.reads.cancel(token);
            let proposed = leader
                .proposed
                .iter_mut()
                .map(|(pending_token, _)| pending_token);
            let transfer = leader
                .transfer
                .iter_mut()
                .map(|transfer| &mut transfer.token);
            for pending_token in proposed.chain(transfer) {
                pending_token.take_if(|pending_token| *pending_token == token);
            }
        }
    }
}

/// Reads pending at a non-leader. Each has the number of the `ReadIndex` request that covers it, or
/// `None` until the end of the batch.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Forwarded {
    number: u64,
    waiting: VecDeque<(Token, Option<u64>)>,
    /// Consecutive retries without a response.
    retries: u32,
}

impl Forwarded {
    /// Whether no read is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

/// Reads at a follower or learner.
impl Raft {
    /// Sends one `ReadIndex` request for all reads of a batch.
    #[inline]
    pub(crate) fn forward_reads(&mut self, effects: &mut Effects<Self>) {
        let newest = self.forwarded.waiting.back();
        if newest.is_some_and(|(_, number)| number.is_none()) {
            self.forward(effects);
        }
    }

    fn forward(&mut self, effects: &mut Effects<Self>) {
        let remote_leader = self.leader.filter(|leader| *leader != self.config.node);
        let Some(leader) = remote_leader else {
            return self.reject_forwarded(effects);
        };
        // One timer covers all outstanding requests. New reads must not postpone it.
        let has_unsent = self
            .forwarded
            .waiting
            .front()
            .is_some_and(|(_, number)| number.is_some());
        self.forwarded.number += 1;
        for (_, number) in &mut self.forwarded.waiting {
            number.get_or_insert(self.forwarded.number);
        }
        self.send_read_index(leader, effects);
        if !has_unsent {
            self.await_read_index(effects);
        }
    }

    /// Handles a `ReadIndex` timeout by resending the latest request, which covers all pending
    /// reads. After the maximum election timeout, rejects the reads with the leader as hint: the
    /// client may be able to reach the leader even if this node cannot.
    pub(crate) fn retry_forwarded_reads(&mut self, effects: &mut Effects<Self>) {
        if self.forwarded.waiting.is_empty() {
            return;
        }
        self.forwarded.retries += 1;
        let asked_for = self.config.heartbeat * self.forwarded.retries;
        match self.leader {
            Some(leader) if asked_for < *self.config.election_timeout.end() => {
                self.send_read_index(leader, effects);
                self.await_read_index(effects);
            }
            _ => self.reject_forwarded(effects),
        }
    }

    /// Sends the latest `ReadIndex` request. It depends on no local state except the term, so it
    /// bypasses pending disk writes once the term is durable.
    fn send_read_index(&self, leader: NodeId, effects: &mut Effects<Self>) {
        let request = Message::ReadIndex {
            term: self.term,
            boot: self.config.boot(),
            number: self.forwarded.number,
        };
        if self.term_record.is_durable() {
            effects.send_early(leader, request, Early::Authority(self.authority()));
        } else {
            effects.send(leader, request);
        }
    }

    fn await_read_index(&self, effects: &mut Effects<Self>) {
        effects.set_timer(Timer::Reads, self.config.heartbeat..=self.config.heartbeat);
    }

    /// Handles a `ReadIndexed` response. Reads that arrived before request `number` was sent may be
    /// served once `index` is applied.
    pub(crate) fn on_read_indexed(
        &mut self,
        (boot, number): (Boot, u64),
        index: Index,
        effects: &mut Effects<Self>,
    ) {
        // Request numbers restart with each incarnation. A response to an earlier incarnation may
        // carry an index that is older than the pending reads.
        if boot != self.config.boot() && !planted!(self.config, AnswersAcrossRuns) {
            return;
        }
        self.forwarded.retries = 0;
        while let Some((token, request_number)) = self.forwarded.waiting.front().copied()
            && request_number.is_some_and(|request_number| request_number <= number)
        {
            effects.emit_early(Event::ReadReady { token, index }, Early::QuorumHolds);
            self.forwarded.waiting.pop_front();
        }
        if self.forwarded.waiting.is_empty() {
            effects.cancel_timer(Timer::Reads);
        }
    }

    /// Rejects all forwarded reads, because the leader has changed, is unknown or does not respond.
    pub(crate) fn reject_forwarded(&mut self, effects: &mut Effects<Self>) {
        if self.forwarded.waiting.is_empty() {
            return;
        }
        effects.cancel_timer(Timer::Reads);
        self.forwarded.retries = 0;
        let hint = self.leader;
        while let Some((token, _)) = self.forwarded.waiting.pop_front() {
            self.reject(Some(token), Reason::NotLeader { hint }, effects);
        }
    }
}
