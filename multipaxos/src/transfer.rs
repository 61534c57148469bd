//! Leadership transfer: the target campaigns and preempts the leader with a higher ballot. A node
//! that is asked to transfer leadership to itself campaigns immediately.

use crate::{
    config::Options,
    heartbeat::HeartbeatState,
    message::Message,
    node::{MultiPaxos, Role},
    requests::reject,
    window::Window,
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
    /// The target has been asked to campaign.
    is_target_notified: bool,
    /// Heartbeat rounds that are left.
    remaining_rounds: u8,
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
            is_target_notified: false,
            remaining_rounds: TRANSFER_TIMEOUT_ROUNDS,
        });
        // Wait for a lagging target: while it caught up as a candidate, no command would be served.
        if to.is_none() || self.is_up_to_date(target) {
            self.ask_target_to_campaign(effects);
        }
    }

    /// Asks the target to campaign. It may be elected at any moment from now on, so the lease is
    /// given up.
    fn ask_target_to_campaign(&mut self, effects: &mut Effects<Self>) {
        let (ballot, promise_lsn) = (self.promised, self.promise_record.lsn());
        if let Role::Leader(leader) = &mut self.role
            && let Some(transfer) = &mut leader.transfer
        {
            (transfer.is_target_notified, transfer.remaining_rounds) =
                (true, TRANSFER_TIMEOUT_ROUNDS);
            leader.lease.give_up();
            let message = Message::Succeed { ballot };
            effects.send_early(transfer.to, message, Early::Authority(promise_lsn));
        }
    }

    /// Fails the transfer if, after [`TRANSFER_TIMEOUT_ROUNDS`] rounds, the target has not caught up or this node
    /// still leads. The leader keeps serving during a transfer.
    pub(crate) fn tick_leadership_transfer(&mut self, effects: &mut Effects<Self>) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(transfer) = &mut leader.transfer else {
            return;
        };
        transfer.remaining_rounds -= 1;
        if transfer.remaining_rounds > 0 {
            let (target, is_target_notified) = (transfer.to, transfer.is_target_notified);
            if !is_target_notified && self.is_up_to_date(target) {
                self.ask_target_to_campaign(effects);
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
