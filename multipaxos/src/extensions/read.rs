//! Linearizable reads without a log slot. A quorum either confirms that no higher ballot has
//! superseded the leader, or has granted it a [lease](crate::extensions::lease).
//!
//! A new leader collects promises from a phase 1 quorum before it proposes, and that quorum
//! intersects every phase 2 quorum. So if a phase 2 quorum confirms, after a read arrived, that it
//! has promised no higher ballot, then nothing had been chosen under a higher ballot when the read
//! arrived.

use crate::{
    flow::{requests::reject, window::Window},
    leader::Leader,
    message::Message,
    node::{MultiPaxos, Role},
};
use alloc::{collections::VecDeque, vec::Vec};
use consensus_core::{
    Ballot, Early, Effects, Index, NodeId, Time, Token,
    contract::replicated_log::{Event, Reason},
};

/// A read waiting for proof that this node was still the leader after the read arrived.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct PendingRead {
    token: Token,
    /// The first `Confirm` round that began after the read arrived. `None` until that round begins.
    round: Option<u64>,
}

/// A leader's reads.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Reads {
    round: u64,
    /// The latest round that a quorum has responded to.
    confirmed_round: u64,
    /// Whether to start another round because the latest may be lost. A response to either counts.
    must_repeat: bool,
    pending_reads: VecDeque<PendingRead>,
}

impl Reads {
    pub(crate) fn take_all(&mut self) -> Vec<Token> {
        self.pending_reads.drain(..).map(|read| read.token).collect()
    }

    pub(crate) fn cancel(&mut self, token: Token) {
        self.pending_reads.retain(|read| read.token != token);
    }

    /// Whether no read is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending_reads.is_empty()
    }

    /// Schedules another round if a read is still unconfirmed, in case responses were lost. Reads
    /// keep their original round, whose responses may just be slow: on a link slower than the
    /// heartbeat interval, no later round would complete in time either.
    pub(crate) fn retry_unconfirmed(&mut self) {
        let is_unconfirmed =
            |read: &PendingRead| read.round.is_some_and(|round| round > self.confirmed_round);
        self.must_repeat = self.pending_reads.iter().any(is_unconfirmed);
    }

    /// Starts a round if a new read needs one, a retry is due, or the lease is to be renewed.
    #[inline]
    fn begin_round(&mut self, renews_lease: bool) -> Option<u64> {
        let must_repeat = core::mem::take(&mut self.must_repeat);
        let has_new_reads = self.pending_reads.back().is_some_and(|read| read.round.is_none());
        if !has_new_reads && !must_repeat && !renews_lease {
            return None;
        }
        self.round += 1;
        for read in &mut self.pending_reads {
            read.round.get_or_insert(self.round);
        }
        Some(self.round)
    }
}

/// The highest round reached by at least `quorum_size` nodes, given each node's round.
fn highest_quorum_round(rounds: impl Iterator<Item = u64>, quorum_size: usize) -> u64 {
    let mut rounds: Vec<u64> = rounds.collect();
    rounds.sort_unstable_by(|a, b| b.cmp(a));
    rounds.get(quorum_size - 1).copied().unwrap_or(0)
}

impl Leader {
    /// Whether all entries recovered from earlier ballots are chosen, and quorums of all later
    /// configurations have promised. Until then, an earlier leader may have acknowledged entries
    /// that this one does not know.
    const fn has_finished_recovery(&self, chosen_index: Index) -> bool {
        chosen_index.0 >= self.last_recovered.0 && self.has_promise_quorum
    }
}

impl MultiPaxos {
    pub(crate) fn on_read(&mut self, now: Time, token: Token, effects: &mut Effects<Self>) {
        let (leader_hint, index) = (self.known_leader(), self.chosen_index);
        let trusted_duration = self.config.options.lease_trusted();
        let Role::Leader(leader) = &mut self.role else {
            return reject(Some(token), Reason::NotLeader { hint: leader_hint }, effects);
        };
        if leader.has_finished_recovery(index) && leader.lease.is_valid(now, trusted_duration) {
            let ready_event = Event::ReadReady { token, index };
            return effects.emit_early(ready_event, Early::LeaseHolds);
        }
        leader.reads.pending_reads.push_back(PendingRead { token, round: None });
    }

    /// Starts one `Confirm` round for all reads of a batch.
    #[inline]
    pub(crate) fn start_confirm_round(&mut self, now: Time, effects: &mut Effects<Self>) {
        let (ballot, promise_lsn, lease_nanos) =
            (self.promised, self.promise_record.lsn(), self.requested_lease_nanos());
        let trusted_duration = self.config.options.lease_trusted();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let renews_lease = core::mem::take(&mut leader.lease.renewal_due);
        let Some(round) = leader.reads.begin_round(renews_lease) else {
            return;
        };
        let requests_lease = leader.lease.begin_round(round, now, trusted_duration);
        let lease_nanos = if requests_lease { lease_nanos } else { 0 };
        for window in &leader.windows {
            let message = Message::Confirm { ballot, round, lease: lease_nanos };
            effects.send_early(window.peer, message, Early::Authority(promise_lsn));
        }
        self.confirm_reads(effects);
    }

    pub(crate) fn on_confirmed(
        &mut self,
        from: NodeId,
        (ballot, round, is_lease_granted): (Ballot, u64, bool),
        effects: &mut Effects<Self>,
    ) {
        let promised_ballot = self.promised;
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let latest_round = leader.reads.round;
        if ballot == promised_ballot
            && round <= latest_round
            && let Some(window) = leader.window(from)
        {
            window.confirmed_round = window.confirmed_round.max(round);
            if is_lease_granted {
                window.granted_round = window.granted_round.max(round);
            }
            self.confirm_reads(effects);
        }
    }

    /// Finds the latest round that a quorum has responded to, and serves all reads waiting for that
    /// round or an earlier one.
    pub(crate) fn confirm_reads(&mut self, effects: &mut Effects<Self>) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let (node, own_round) = (self.config.node, leader.reads.round);
        // Require a phase 2 quorum in every configuration that decides an unchosen slot, since a
        // new leader needs promises from those configurations.
        let quorum_round = |round_of: fn(&Window) -> u64| {
            let rounds = self.memberships.active().iter().map(|configuration| {
                let voter_round =
                    |window: &Window| configuration.contains(window.peer).then(|| round_of(window));
                let peer_rounds = leader.windows.iter().filter_map(voter_round);
                let own_round = configuration.contains(node).then_some(own_round);
                highest_quorum_round(
                    peer_rounds.chain(own_round),
                    configuration.quorums.phase2_size(),
                )
            });
            rounds.min().unwrap_or(0)
        };
        let (confirmed_round, granted_round) =
            (quorum_round(|w| w.confirmed_round), quorum_round(|w| w.granted_round));
        leader.reads.confirmed_round = confirmed_round;
        leader.lease.grant(granted_round);
        self.serve_reads(effects);
    }

    #[inline]
    pub(crate) fn serve_reads(&mut self, effects: &mut Effects<Self>) {
        let chosen_index = self.chosen_index;
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if !leader.has_finished_recovery(chosen_index) {
            return;
        }
        let reads = &mut leader.reads;
        while let Some(read) = reads.pending_reads.front()
            && read.round.is_some_and(|round| round <= reads.confirmed_round)
        {
            // Read at the current `chosen_index`. The oldest configuration that was asked may no longer
            // be active, but then all its slots are chosen.
            let (token, index) = (read.token, chosen_index);
            // No need to wait for the local disk: chosen entries are durable on a quorum.
            effects.emit_early(Event::ReadReady { token, index }, Early::QuorumHolds);
            reads.pending_reads.pop_front();
        }
    }
}
