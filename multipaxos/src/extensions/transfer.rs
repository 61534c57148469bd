//! Leadership transfer: the leader finishes its proposals, and the target then preempts it with a
//! higher ballot. A node that is asked to transfer leadership to itself campaigns immediately,
//! which deposes the leader as any election does.

use crate::{
    config::Options,
    flow::{heartbeat::HeartbeatState, requests::reject, window::Window},
    message::Message,
    node::{MultiPaxos, Role},
};
use consensus_core::{
    Ballot, Early, Effects, NodeId, Time, Token, contract::replicated_log::Reason,
};

/// Heartbeat rounds after which a transfer has failed.
const TRANSFER_TIMEOUT_ROUNDS: u8 = 4;

/// A pending leadership transfer.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct LeadershipTransfer {
    /// `None` once the application has cancelled the request.
    pub(crate) token: Option<Token>,
    to: NodeId,
    stage: Stage,
    /// Heartbeat rounds that are left.
    remaining_rounds: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Stage {
    /// The target lags, and the leader keeps serving.
    CatchingUp,
    /// The leader waits until its proposals are chosen, so that their clients get a result.
    Draining,
    /// The target has been asked to campaign.
    Campaigning,
}

impl LeadershipTransfer {
    pub(crate) fn rejects_proposals(&self) -> bool {
        self.stage != Stage::CatchingUp
    }
}

/// The reachable voter with the highest chosen index. Accepted slots only break ties, because they
/// may follow gaps that the voter would have to fill before it could lead.
pub(crate) fn best_transfer_target(
    windows: &[Window],
    heartbeats: &HeartbeatState,
    options: &Options,
) -> Option<NodeId> {
    // Without elections there are no heartbeats, so assume that every peer is reachable.
    let is_responsive = |peer| !options.elections || heartbeats.recent_chosen_index(peer).is_some();
    let eligible_windows = windows.iter().filter(|w| w.is_voter && is_responsive(w.peer));
    eligible_windows
        .max_by_key(|w| (heartbeats.recent_chosen_index(w.peer), w.accepted_through))
        .map(|w| w.peer)
}

impl MultiPaxos {
    pub(crate) fn transfer_leadership(
        &mut self,
        now: Time,
        token: Token,
        to: Option<NodeId>,
        effects: &mut Effects<Self>,
    ) {
        // A node needs no permission from the leader to campaign.
        if to == Some(self.config.node) && !matches!(self.role, Role::Leader(_)) {
            if !self.is_voter() {
                return reject(Some(token), Reason::Impossible, effects);
            }
            if !self.lease_forbids_promise(now, self.base_ballot, Ballot::ZERO) {
                return self.campaign(Ballot::ZERO, effects);
            }
            // Only the leader can release this node from its lease, so the request goes there.
            let reason = match self.known_leader() {
                hint @ Some(_) => Reason::NotLeader { hint },
                None => Reason::Busy,
            };
            return reject(Some(token), reason, effects);
        }
        let leader_hint = self.known_leader();
        let mut reject_with = |reason| reject(Some(token), reason, effects);
        let Role::Leader(leader) = &mut self.role else {
            return reject_with(Reason::NotLeader { hint: leader_hint });
        };
        if leader.transfer.is_some() {
            return reject_with(Reason::Busy);
        }
        let best_target =
            || best_transfer_target(&leader.windows, &self.heartbeats, &self.config.options);
        let is_voter = |node| leader.windows.iter().any(|w| w.peer == node && w.is_voter);
        let Some(target) = to.or_else(best_target).filter(|node| is_voter(*node)) else {
            return reject_with(Reason::Impossible);
        };
        leader.transfer = Some(LeadershipTransfer {
            token: Some(token),
            to: target,
            stage: Stage::CatchingUp,
            remaining_rounds: TRANSFER_TIMEOUT_ROUNDS,
        });
        // Wait for a lagging target: while it caught up as a candidate, no command would be served.
        if to.is_none() || self.is_up_to_date(target) {
            self.start_draining();
        }
    }

    fn start_draining(&mut self) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(transfer) = &mut leader.transfer
        {
            transfer.stage = Stage::Draining;
        }
    }

    /// Asks the target to campaign once all proposals are chosen. It may be elected at any moment
    /// from then on, so the lease is given up.
    #[inline]
    pub(crate) fn drive_transfer(&mut self, effects: &mut Effects<Self>) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(transfer) = &mut leader.transfer
            && transfer.stage == Stage::Draining
            && leader.pending_proposals.is_empty()
            && leader.last_proposed <= self.chosen_index
        {
            transfer.stage = Stage::Campaigning;
            transfer.remaining_rounds = TRANSFER_TIMEOUT_ROUNDS;
            leader.lease.give_up();
            let message = Message::Succeed { ballot: self.promised };
            effects.send_early(transfer.to, message, Early::Authority(self.promise_record.lsn()));
        }
    }

    /// Fails the transfer if, after [`TRANSFER_TIMEOUT_ROUNDS`] rounds, the target has not caught up or this node
    /// still leads. Draining a full link can take any time, so its rounds count only while the target
    /// is silent or the request is cancelled.
    pub(crate) fn tick_leadership_transfer(&mut self, effects: &mut Effects<Self>) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(transfer) = &mut leader.transfer else {
            return;
        };
        if transfer.stage == Stage::Draining
            && transfer.token.is_some()
            && self.heartbeats.recent_chosen_index(transfer.to).is_some()
        {
            transfer.remaining_rounds = TRANSFER_TIMEOUT_ROUNDS;
            return;
        }
        transfer.remaining_rounds -= 1;
        if transfer.remaining_rounds > 0 {
            let target = transfer.to;
            if transfer.stage == Stage::CatchingUp && self.is_up_to_date(target) {
                self.start_draining();
            }
            return;
        }
        if let Some(token) = transfer.token {
            reject(Some(token), Reason::TransferFailed, effects);
        }
        leader.transfer = None;
    }

    /// Campaigns at the leader's request. A node that is already a candidate keeps its higher
    /// ballot and asks again, now that the leader has released its lease.
    pub(crate) fn on_succeed(
        &mut self,
        now: Time,
        from: NodeId,
        ballot: Ballot,
        effects: &mut Effects<Self>,
    ) {
        if let Role::Candidate(promises) = &mut self.role
            && ballot.is_sound()
            && ballot.node == from
            && ballot < self.promised
        {
            promises.released_ballot = ballot;
            return self.send_prepares(effects);
        }
        if self.accepts_leader(from, ballot, effects)
            && matches!(self.role, Role::Follower)
            && !self.lease_forbids_promise(now, self.base_ballot, ballot)
        {
            self.campaign(ballot, effects);
        }
    }
}
