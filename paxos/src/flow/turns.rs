//! Proposers take turns on a contended key ([`Backoff::TURNS`](crate::Backoff::TURNS)).
//!
//! A node's *seniority* for a key is the number of its proposals since its value was last chosen,
//! and its first ballot has that round. The node that has waited longest therefore wins the next
//! version. The others wait for its `Chosen` instead of preempting it, which gives one write per 2.5
//! round trips. Paxos is safe with any increasing ballots and any delay.
//!
//! A proposer that only backs off also waits for its rival if its ballots outlast the resend timeout.

use crate::{
    Paxos, Timer,
    flow::backoff::Policy,
    proposer::{Phase, Proposal},
    slots::SlotId,
};
use consensus_core::{Ballot, Effects, NodeId};
use core::{cmp, ops::RangeInclusive, time::Duration};

impl Paxos {
    /// Starts the first ballot of a proposal, unless it is another node's turn.
    pub(crate) fn take_turn(&mut self, slot: SlotId, effects: &mut Effects<Self>) {
        let slot_state = &mut self.slots[slot];
        let Some(proposal) = &mut slot_state.proposal else {
            return;
        };
        if self.config.policy().takes_turns() && !proposal.is_repair {
            // `start_phase1` picks a round above this one.
            proposal.ballot.round = slot_state.seniority.into();
            slot_state.seniority = slot_state.seniority.saturating_add(1);
            let (proposal_number, rival_ballot) = (proposal.number, proposal.highest_seen_ballot);
            if rival_ballot.round > u64::from(slot_state.seniority) && self.yields_to(rival_ballot)
            {
                return effects.set_timer(Timer::Retry(proposal_number), self.turn_timeout(1));
            }
        }
        self.start_phase1(slot, effects);
    }

    /// Whether to let the owner of a higher ballot finish.
    fn yields_to(&self, rival_ballot: Ballot) -> bool {
        self.config.policy().takes_turns()
            && rival_ballot.node != self.config.node()
            && !self.silent_peers.contains(&rival_ballot.node)
    }

    /// The delay of the next ballot of a proposal that has just been preempted.
    pub(crate) fn retry_delay(&self, proposal: &Proposal) -> RangeInclusive<Duration> {
        if self.yields_to(proposal.highest_seen_ballot) {
            return self.turn_timeout(proposal.preemption_count);
        }
        let policy = self.config.policy();
        let backoff = policy.wait(proposal.preemption_count);
        // A backoff far below the round trip never lets the rival finish [Lamport01 §2.4], and one
        // that the user has set does not adapt to the links. The attempts that were not ballots are
        // resend timeouts, which show how slow the ballots are.
        let timeout_count = proposal.attempt_count.saturating_sub(proposal.preemption_count);
        let is_slow_duel = proposal.preemption_count > 1 && timeout_count > 0;
        let backs_off = matches!(policy, Policy::Uniform { .. } | Policy::Exponential { .. });
        if !is_slow_duel || !backs_off || self.config.options().has_default_waits() {
            return backoff;
        }
        cmp::max_by_key(backoff, self.turn_timeout(timeout_count), |delay| *delay.end())
    }

    /// The rival's `Chosen` ends a wait for its turn, so this timeout only covers a rival that has
    /// failed. It grows in case the rival is merely slow.
    fn turn_timeout(&self, resend_count: u32) -> RangeInclusive<Duration> {
        let timeout = self.config.options().resend.saturating_mul(resend_count.clamp(1, 8));
        timeout..=timeout.saturating_mul(2)
    }

    /// Stops waiting for the turns of an unreachable node.
    pub(crate) fn skip_turns_of(&mut self, node: NodeId, effects: &mut Effects<Self>) {
        let policy = self.config.policy();
        if !policy.takes_turns() {
            return;
        }
        let waiting_slots = self.proposals_where(|proposal| {
            proposal.phase == Phase::Waiting && proposal.highest_seen_ballot.node == node
        });
        for proposal in waiting_slots.into_iter().filter_map(|slot| self.slots.proposal(slot)) {
            effects
                .set_timer(Timer::Retry(proposal.number), policy.wait(proposal.preemption_count));
        }
    }
}
