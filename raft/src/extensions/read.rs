//! Linearizable reads without a log entry (ReadIndex) [Ongaro14 §6.4]. The leader serves them
//! directly; other nodes ask it for the read index.
//!
//! A read is confirmed once a quorum was in the leader's term at some time after the read began. A
//! voter's `ReadIndex` request proves that for its sender, so with three voters a follower's read
//! needs no heartbeat round. The request may have been delayed, so it proves nothing about other
//! reads and extends no lease.

use crate::{
    message::{HeartbeatResponse, Message, UNPROMPTED_ROUND},
    node::{Raft, Role, Timer},
};
use alloc::{collections::VecDeque, vec::Vec};
use consensus_core::{
    Boot, Early, Effects, Index, NodeId, Time, Token,
    contract::replicated_log::{Event, Reason},
};

/// The origin of a read.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum ReadOrigin {
    /// This node's application.
    Local(Token),
    /// Another node's request, identified by node, incarnation and request number.
    Peer(NodeId, Boot, u64),
}

/// A read waiting for proof that this node was still the leader after the read arrived.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct PendingRead {
    origin: ReadOrigin,
    /// The commit index when the read arrived. `None` if no entry of this term was committed yet.
    index: Option<Index>,
    /// The first heartbeat round that began after the read arrived. `None` until that round begins.
    round: Option<u64>,
}

/// A leader's reads and heartbeat rounds.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct LeaderReads {
    round: u64,
    pending: VecDeque<PendingRead>,
    /// Whether an entry of this term is committed. Only then does the commit index cover all
    /// earlier terms' commits.
    may_serve: bool,
    /// Start times of unconfirmed rounds. Tracked only if leases are enabled.
    round_starts: VecDeque<(u64, Time)>,
    /// Start time of the latest confirmed round, from which the lease is measured.
    lease_start: Option<Time>,
    /// Whether lease reads are disabled for the rest of this term.
    is_lease_revoked: bool,
    #[cfg(feature = "faults")]
    pub(crate) requests_count_as_heartbeats: bool,
}

impl LeaderReads {
    pub(crate) const fn may_serve(&self) -> bool {
        self.may_serve
    }

    pub(crate) const fn enable_serving(&mut self) {
        self.may_serve = true;
    }

    /// Whether reads can be served and none is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.may_serve && self.pending.is_empty()
    }

    /// The latest round started.
    pub(crate) const fn round(&self) -> u64 {
        self.round
    }

    /// The next round to start.
    pub(crate) const fn next_round(&self) -> u64 {
        self.round + 1
    }

    pub(crate) fn begin_round(&mut self, now: Time, leases_enabled: bool) -> u64 {
        self.round += 1;
        for read in &mut self.pending {
            // A round that began before the read cannot confirm it: another leader may have been
            // elected, and committed a write, in between.
            read.round.get_or_insert(self.round);
        }
        if leases_enabled && !self.is_lease_revoked {
            self.round_starts.push_back((self.round, now));
        }
        self.round
    }

    pub(crate) fn drain_local_tokens(&mut self) -> Vec<Token> {
        // Other nodes detect the leader change themselves, and reject their own reads.
        let local_token = |read: PendingRead| match read.origin {
            ReadOrigin::Local(token) => Some(token),
            ReadOrigin::Peer(..) => None,
        };
        self.pending.drain(..).filter_map(local_token).collect()
    }

    pub(crate) fn cancel(&mut self, token: Token) {
        self.pending.retain(|read| read.origin != ReadOrigin::Local(token));
    }

    /// Gives up the lease for the rest of this term.
    pub(crate) fn revoke_lease(&mut self) {
        self.is_lease_revoked = true;
        self.lease_start = None;
        self.round_starts.clear();
    }

    /// Records that a quorum has responded to `round`, and moves the reads that this confirms to
    /// `ready_reads`.
    fn confirm(&mut self, round: u64, commit: Index, ready_reads: &mut Vec<(ReadOrigin, Index)>) {
        while let Some((started_round, started_at)) = self.round_starts.front().copied()
            && started_round <= round
        {
            // Measure the lease from the start of the round. Each follower restarted its election
            // timeout later than that, so the lease expires first.
            self.lease_start = Some(started_at);
            self.round_starts.pop_front();
        }
        if !self.may_serve {
            return;
        }
        while let Some(read) = self.pending.front()
            && read.round.is_some_and(|required_round| required_round <= round)
        {
            ready_reads.push((read.origin, read.index.unwrap_or(commit)));
            self.pending.pop_front();
        }
    }

    /// Moves the reads of other nodes to `ready_reads` if the sender and the voters that have responded
    /// to the read's round form a quorum.
    fn confirm_forwarded(
        &mut self,
        is_quorum: impl Fn(NodeId, u64) -> bool,
        commit: Index,
        ready_reads: &mut Vec<(ReadOrigin, Index)>,
    ) {
        if !self.may_serve {
            return;
        }
        self.pending.retain(|read| match (read.origin, read.round) {
            (ReadOrigin::Peer(sender, ..), Some(round)) if is_quorum(sender, round) => {
                ready_reads.push((read.origin, read.index.unwrap_or(commit)));
                false
            }
            _ => true,
        });
    }
}

impl Raft {
    pub(crate) fn on_read(&mut self, now: Time, token: Token, effects: &mut Effects<Self>) {
        match self.role {
            Role::Leader(_) => self.serve_or_queue_read(now, ReadOrigin::Local(token), effects),
            _ => self.forwarded_reads.pending.push_back((token, None)),
        }
    }

    pub(crate) fn on_read_index(
        &mut self,
        now: Time,
        from: NodeId,
        (boot, number): (Boot, u64),
        effects: &mut Effects<Self>,
    ) {
        if let Role::Leader(leader) = &self.role
            && planted!(leader.reads.requests_count_as_heartbeats)
        {
            let response = HeartbeatResponse::Plain(leader.reads.round);
            self.on_heartbeat_response(now, from, response, effects);
        }
        self.serve_or_queue_read(now, ReadOrigin::Peer(from, boot, number), effects);
    }

    /// Serves a read that the lease or its sender confirms, or queues it for the next heartbeat round.
    fn serve_or_queue_read(&mut self, now: Time, origin: ReadOrigin, effects: &mut Effects<Self>) {
        let (commit, min_election_timeout) = (self.commit, *self.config.election_timeout.start());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        // The lease runs from the start of the confirmed round, for a fraction of the minimum
        // election timeout.
        if let Some(percent) = self.config.lease_percent
            && leader.reads.may_serve
            && let Some(lease_start) = leader.reads.lease_start
            && now < lease_start + min_election_timeout * u32::from(percent) / 100
        {
            let early_send_reason = Early::LeaseHolds;
            return self.complete_read(origin, commit, early_send_reason, effects);
        }
        if planted!(self.config, AnswersUnconfirmed) && matches!(origin, ReadOrigin::Peer(..)) {
            return self.complete_read(origin, commit, Early::QuorumHolds, effects);
        }
        if planted!(self.config, ReadBeforeOwnCommit) {
            leader.reads.may_serve = true;
        }
        if let ReadOrigin::Peer(sender, ..) = origin
            && leader.reads.may_serve
            && self.members.voters().is_quorum(|voter| voter == sender || voter == self.config.node)
        {
            return self.complete_read(origin, commit, Early::QuorumHolds, effects);
        }
        let index = leader.reads.may_serve.then_some(commit);
        leader.reads.pending.push_back(PendingRead { origin, index, round: None });
    }

    /// Starts one heartbeat round for all reads of a batch.
    #[inline]
    pub(crate) fn start_read_round(&mut self, now: Time, effects: &mut Effects<Self>) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if leader.reads.pending.back().is_some_and(|read| read.round.is_none()) {
            self.send_heartbeats(now, false, effects);
            self.confirm_rounds(effects);
        }
    }

    pub(crate) fn on_heartbeat_response(
        &mut self,
        now: Time,
        from: NodeId,
        response: HeartbeatResponse,
        effects: &mut Effects<Self>,
    ) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.progress.iter_mut().find(|p| p.peer == from) else {
            return;
        };
        let (round, accepts_quiescence) = match response {
            HeartbeatResponse::Plain(round) => (round, false),
            HeartbeatResponse::AcceptsQuiescence(round) => (round, true),
            HeartbeatResponse::Unprompted => (UNPROMPTED_ROUND, false),
        };
        progress.active = true;
        // Responses may be reordered, and a faulty peer must not confirm a future round.
        progress.acked_round = progress.acked_round.max(round.min(leader.reads.round));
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
                progress.iter().find(|p| p.peer == voter).map_or(0, |p| p.acked_round)
            }
        };
        let mut ready_reads = Vec::new();
        leader.reads.confirm(voters.reached(round_of), commit, &mut ready_reads);
        let is_quorum =
            |sender, round| voters.is_quorum(|voter| voter == sender || round_of(voter) >= round);
        leader.reads.confirm_forwarded(is_quorum, commit, &mut ready_reads);
        for (origin, index) in ready_reads {
            // No need to wait for the local disk: committed entries are durable on a quorum.
            self.complete_read(origin, index, Early::QuorumHolds, effects);
        }
    }

    fn complete_read(
        &self,
        origin: ReadOrigin,
        index: Index,
        early_send_reason: Early,
        effects: &mut Effects<Self>,
    ) {
        match origin {
            ReadOrigin::Local(token) => {
                effects.emit_early(Event::ReadReady { token, index }, early_send_reason)
            }
            ReadOrigin::Peer(node, boot, number) => {
                let response = Message::ReadIndexed { term: self.term, boot, number, index };
                effects.send_early(node, response, early_send_reason);
            }
        }
    }

    /// Cancels any kind of request that the application no longer awaits. Proposals and leadership
    /// transfers continue without their token.
    pub(crate) fn cancel(&mut self, token: Token) {
        self.forwarded_reads.pending.retain(|(pending_token, _)| *pending_token != token);
        if let Role::Leader(leader) = &mut self.role {
            leader.reads.cancel(token);
            let proposal_tokens =
                leader.pending_proposals.iter_mut().map(|(pending_token, _)| pending_token);
            let transfer_token = leader.transfer.iter_mut().map(|transfer| &mut transfer.token);
            for pending_token in proposal_tokens.chain(transfer_token) {
                pending_token.take_if(|pending_token| *pending_token == token);
            }
        }
    }
}

/// Reads pending at a non-leader. Each has the number of the `ReadIndex` request that covers it, or
/// `None` until the end of the batch.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct ForwardedReads {
    last_request_number: u64,
    pending: VecDeque<(Token, Option<u64>)>,
    /// Consecutive retries without a response.
    retry_count: u32,
}

impl ForwardedReads {
    /// Whether no read is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

/// Reads at a follower or learner.
impl Raft {
    /// Sends one `ReadIndex` request for all reads of a batch.
    #[inline]
    pub(crate) fn forward_reads(&mut self, effects: &mut Effects<Self>) {
        let newest_read = self.forwarded_reads.pending.back();
        if newest_read.is_some_and(|(_, request_number)| request_number.is_none()) {
            self.forward_pending_reads(effects);
        }
    }

    fn forward_pending_reads(&mut self, effects: &mut Effects<Self>) {
        let remote_leader = self.leader.filter(|leader| *leader != self.config.node);
        let Some(leader) = remote_leader else {
            return self.reject_forwarded_reads(effects);
        };
        // One timer covers all outstanding requests. New reads must not postpone it.
        let has_request_in_flight = self
            .forwarded_reads
            .pending
            .front()
            .is_some_and(|(_, request_number)| request_number.is_some());
        self.forwarded_reads.last_request_number += 1;
        for (_, request_number) in &mut self.forwarded_reads.pending {
            request_number.get_or_insert(self.forwarded_reads.last_request_number);
        }
        self.send_read_index(leader, effects);
        if !has_request_in_flight {
            self.set_read_index_timer(effects);
        }
    }

    /// Handles a `ReadIndex` timeout by resending the latest request, which covers all pending
    /// reads. After the maximum election timeout, rejects the reads with the leader as hint: the
    /// client may be able to reach the leader even if this node cannot.
    pub(crate) fn retry_forwarded_reads(&mut self, effects: &mut Effects<Self>) {
        if self.forwarded_reads.pending.is_empty() {
            return;
        }
        self.forwarded_reads.retry_count += 1;
        let time_waited = self.config.heartbeat * self.forwarded_reads.retry_count;
        match self.leader {
            Some(leader) if time_waited < *self.config.election_timeout.end() => {
                self.send_read_index(leader, effects);
                self.set_read_index_timer(effects);
            }
            _ => self.reject_forwarded_reads(effects),
        }
    }

    /// Sends the latest `ReadIndex` request. It depends on no local state except the term, so it
    /// bypasses pending disk writes once the term is durable.
    fn send_read_index(&self, leader: NodeId, effects: &mut Effects<Self>) {
        let request = Message::ReadIndex {
            term: self.term,
            boot: self.config.boot(),
            number: self.forwarded_reads.last_request_number,
        };
        if self.term_record.is_durable() {
            effects.send_early(leader, request, Early::Authority(self.term_record_lsn()));
        } else {
            effects.send(leader, request);
        }
    }

    fn set_read_index_timer(&self, effects: &mut Effects<Self>) {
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
        self.forwarded_reads.retry_count = 0;
        while let Some((token, request_number)) = self.forwarded_reads.pending.front().copied()
            && request_number.is_some_and(|request_number| request_number <= number)
        {
            effects.emit_early(Event::ReadReady { token, index }, Early::QuorumHolds);
            self.forwarded_reads.pending.pop_front();
        }
        if self.forwarded_reads.pending.is_empty() {
            effects.cancel_timer(Timer::Reads);
        }
    }

    /// Rejects all forwarded reads, because the leader has changed, is unknown or does not respond.
    pub(crate) fn reject_forwarded_reads(&mut self, effects: &mut Effects<Self>) {
        if self.forwarded_reads.pending.is_empty() {
            return;
        }
        effects.cancel_timer(Timer::Reads);
        self.forwarded_reads.retry_count = 0;
        let hint = self.leader;
        while let Some((token, _)) = self.forwarded_reads.pending.pop_front() {
            self.reject_request(Some(token), Reason::NotLeader { hint }, effects);
        }
    }
}
