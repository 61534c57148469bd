//! Leadership transfer [Ongaro14 §3.10]: the leader catches the target up and asks it to campaign.
//! If the target is not elected within an election timeout after the open proposals have committed,
//! the leader resumes.

use crate::{
    flow::progress::Progress,
    message::Message,
    node::{Raft, Role, Timer},
};
use consensus_core::{
    Early, Effects, Index, Joint, NodeId, Token, contract::replicated_log::Reason,
};

/// A pending leadership transfer. Proposals are rejected until it ends.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct LeadershipTransfer {
    /// `None` once the application has cancelled the request.
    pub(crate) token: Option<Token>,
    target: NodeId,
    /// The target has been asked to campaign.
    pub(crate) is_target_notified: bool,
    /// Proposals were still open at the last timeout.
    was_draining: bool,
}

/// The responsive voter with the highest match index.
fn best_transfer_target<'a>(followers: &'a [Progress], voters: &Joint) -> Option<&'a Progress> {
    let responsive_followers = followers.iter().filter(|p| p.is_responsive());
    responsive_followers.filter(|p| voters.contains(p.peer)).max_by_key(|p| p.matched)
}

impl Raft {
    pub(crate) fn start_transfer(
        &mut self,
        token: Token,
        to: Option<NodeId>,
        effects: &mut Effects<Self>,
    ) {
        let hint = self.leader;
        let voters = self.members.voters();
        let Role::Leader(leader) = &mut self.role else {
            return self.reject_request(Some(token), Reason::NotLeader { hint }, effects);
        };
        if leader.transfer.is_some() {
            return self.reject_request(Some(token), Reason::Busy, effects);
        }
        let target = match to {
            Some(to) => {
                let mut voting_followers =
                    leader.progress.iter().filter(|p| voters.contains(p.peer));
                voting_followers.find(|p| p.peer == to)
            }
            None => best_transfer_target(&leader.progress, voters),
        };
        let Some(target) = target.map(|progress| progress.peer) else {
            return self.reject_request(Some(token), Reason::Impossible, effects);
        };
        leader.transfer = Some(LeadershipTransfer {
            token: Some(token),
            target,
            is_target_notified: false,
            was_draining: false,
        });
        let min_election_timeout = *self.config.election_timeout.start();
        effects.set_timer(Timer::Transfer, min_election_timeout..=min_election_timeout);
    }

    /// A removed leader asks the most up-to-date voter to campaign immediately, which saves the
    /// group an election timeout. If the message is lost, a normal election follows.
    pub(crate) fn transfer_before_leaving(&self, effects: &mut Effects<Self>) {
        if let Role::Leader(leader) = &self.role
            && let Some(target) = best_transfer_target(&leader.progress, self.voters())
        {
            let (term, last_index) = (self.term, target.matched);
            let early_send_reason = Early::Authority(self.term_record_lsn());
            effects.send_early(
                target.peer,
                Message::TimeoutNow { term, last: last_index },
                early_send_reason,
            );
        }
    }

    /// Asks the target to campaign once it has the whole log, and that log is committed: the
    /// outcome of a proposal that is still open would be unknown to its client. The target may be
    /// elected at any moment from then on, so leases are void for the rest of this term.
    pub(crate) fn drive_transfer(&mut self, effects: &mut Effects<Self>) {
        let (term, last_index) = (self.term, self.log.last());
        let early_send_reason = Early::Authority(self.term_record_lsn());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(transfer) = &mut leader.transfer else {
            return;
        };
        let is_caught_up =
            leader.progress.iter().any(|p| p.peer == transfer.target && p.matched == last_index);
        if is_caught_up && self.commit == last_index && !transfer.is_target_notified {
            transfer.is_target_notified = true;
            leader.reads.revoke_lease();
            effects.send_early(
                transfer.target,
                Message::TimeoutNow { term, last: last_index },
                early_send_reason,
            );
        }
    }

    /// Whether the transfer gets another timeout. Draining a full link can take any time, and new
    /// proposals would only wait behind the open ones.
    fn extend_transfer(&mut self) -> bool {
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        let Some(transfer) = leader.transfer.as_mut().filter(|transfer| transfer.token.is_some())
        else {
            return false;
        };
        let is_draining = self.commit < self.log.last()
            && leader.progress.iter().any(|p| p.peer == transfer.target && p.keeps_up());
        core::mem::replace(&mut transfer.was_draining, is_draining) || is_draining
    }

    pub(crate) fn on_transfer_timeout(&mut self, effects: &mut Effects<Self>) {
        if self.extend_transfer() {
            let min_election_timeout = *self.config.election_timeout.start();
            return effects.set_timer(Timer::Transfer, min_election_timeout..=min_election_timeout);
        }
        if let Role::Leader(leader) = &mut self.role
            && let Some(transfer) = leader.transfer.take()
            && transfer.token.is_some()
        {
            self.reject_request(transfer.token, Reason::TransferFailed, effects);
        }
    }

    /// Campaigns at the leader's request. The term check has already dropped duplicates and late
    /// messages. A node whose log lacks the entry `last_index` ignores the request, because it would lose
    /// the election.
    ///
    /// A pre-candidate or unsuccessful candidate knows no leader, but campaigns too: only the
    /// leader of the current term sends this message.
    pub(crate) fn on_timeout_now(
        &mut self,
        from: NodeId,
        last_index: Index,
        effects: &mut Effects<Self>,
    ) {
        let is_leader = matches!(self.role, Role::Leader(_));
        let is_from_leader = self.leader.is_none_or(|leader| leader == from);
        let (index, members) = self.members.newest();
        if !is_leader
            && is_from_leader
            && self.is_voter_in(*index, members)
            && self.log.last() >= last_index
        {
            self.reset_election_timeout(effects);
            self.campaign(true, effects);
        }
    }
}
