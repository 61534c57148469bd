//! Membership changes through log entries [Lamport01 §3].
//!
//! Safety rests on α alone (see [`group`](crate::group)): a leader proposes in a slot only when it
//! knows the slot's voters, and a phase 1 quorum of those voters has promised its ballot. So any
//! set of voters may follow any other, the log may hold several pending changes, and no joint
//! consensus is needed. A leader still accepts only one change at a time, which is easier for
//! operators to follow.
//!
//! A change takes two round trips: one to choose it, and one to choose the no-ops that fill the
//! slots until it takes effect. The leader collects the new voters' promises in the meantime.

use crate::{
    group::Configuration,
    message::Message,
    node::{MultiPaxos, Role},
    record::Record,
    requests::reject,
    transfer::best_transfer_target,
    window::Window,
};
use alloc::{boxed::Box, sync::Arc};
use consensus_core::{
    Early, Effects, Index, NodeId, Since, Token,
    contract::replicated_log::{Event, MemberChange, Membership, Reason},
};

impl MultiPaxos {
    /// Marks all slots up to `chosen` as chosen, and applies the membership entries among them.
    #[inline]
    pub(crate) fn advance_to(&mut self, chosen: Index) {
        let first = self.chosen.next();
        self.chosen = chosen;
        let (group, options) = (&mut self.group, &self.config.0.options);
        let mut changed = false;
        self.slots.memberships(first, chosen, |entry, members| {
            Arc::make_mut(group).decide(entry, members, options);
            changed = true;
        });
        if changed {
            // Announce the new membership even if the previous change has not settled.
            (self.group_changed, self.unsettled) = (true, None);
            self.update_admission();
        }
        if self.group.next_through() <= chosen {
            self.end_group();
        }
    }

    /// Switches to the next configuration after the current one has decided its last slot.
    #[cold]
    fn end_group(&mut self) {
        let former = self.group.next().quorums.members().clone();
        Arc::make_mut(&mut self.group).chosen(self.chosen);
        (self.group_changed, self.group_ended) = (true, true);
        self.update_admission();
        let next = self.group.next();
        // Without elections there are no heartbeats, and thus no progress reports.
        let reports = self.config.options.elections;
        // A leader that removed itself responds to the operator even if it no longer leads.
        let has_left = self.own_change == self.group.newest().0 && !next.contains(self.config.node);
        let should_respond = matches!(self.role, Role::Leader(_)) || has_left;
        if reports && should_respond && *next.quorums.members() != former {
            self.unsettled = Some(next.from.previous());
        }
    }

    /// Notifies the application that the former voters are no longer needed, once enough new voters
    /// have all their slots. The operator may then destroy the former voters' disks, which until
    /// now may have held the only other copies of the last entries. Raft needs no such step: a
    /// majority of the new voters has accepted the change, and with it every earlier entry
    /// [Ongaro14 §4].
    pub(crate) fn settle_group(&mut self, effects: &mut Effects<Self>) {
        let Some(last) = self.unsettled else {
            return;
        };
        let (node, next) = (self.config.node, self.group.next());
        let has_all = |voter| voter == node || self.heartbeats.reported(voter) >= last;
        if !next.has_enough(next.quorums.phase2_size(), has_all) {
            return;
        }
        self.unsettled = None;
        if !self.group.is_changing() {
            let (index, members) = self.group.announced();
            // Waits for pending writes, because this node counted its own disk.
            effects.emit(Event::MembersChanged { index, members });
        }
    }

    /// Brings heartbeats, windows and promises in line with the new membership, and notifies the application.
    #[cold]
    pub(crate) fn on_membership_changed(&mut self, effects: &mut Effects<Self>) {
        self.group_changed = false;
        let has_ended = core::mem::take(&mut self.group_ended);
        // Record the chosen index: a restarted node that forgot the change would ask the old
        // members, which may be gone. A disk that joined later must not forget its admission,
        // because the leader promotes it based on its report.
        if self.group.is_changing() && !has_ended && !self.has_joined() {
            self.record_chosen(effects);
        } else {
            // The old members may also have new disks by then. The record is forced, so that a
            // leader can rely on the chosen index that this node reports.
            self.chosen_recorded = self.chosen;
            let through = self.chosen;
            effects.persist(Record::Chosen { through });
        }
        self.heartbeats.writes.membership = Since::new(effects.last(), effects.durable());
        let nodes = self.group.nodes();
        self.heartbeats.sync_members(&nodes, self.config.node);
        // A transfer to a removed node would pin slots and keep the group from quiescing.
        self.sending.retain(|sending| nodes.contains(&sending.to));
        self.sync_acceptors();
        self.send_prepares(effects);
        if self.unsettled.is_some() && !self.group.is_changing() {
            // The change was already announced, with the outgoing voters, when it was chosen.
            return self.settle_group(effects);
        }
        let (index, members) = self.group.announced();
        // A chosen entry is durable on a quorum.
        effects.emit_early(Event::MembersChanged { index, members }, Early::QuorumHolds);
    }

    /// A leader keeps one window for every member, and asks new voters for their promises.
    pub(crate) fn sync_acceptors(&mut self) {
        let (node, chosen) = (self.config.node, self.chosen);
        let nodes = self.group.nodes();
        match &mut self.role {
            Role::Follower => {}
            Role::Candidate(promises) => promises.sync_members(&self.group, node, chosen),
            Role::Leader(leader) => {
                leader.promises.sync_members(&self.group, node, chosen);
                leader.windows.retain(|window| nodes.contains(&window.peer));
                for peer in nodes.into_iter().filter(|peer| *peer != node) {
                    if leader.window(peer).is_none() {
                        leader.windows.push(Window::new(peer, chosen));
                    }
                }
                leader.windows.sort_by_key(|window| window.peer);
                self.count_votes();
            }
        }
    }

    /// Recomputes which acceptors vote in the next slot, and how far the promises allow this leader
    /// to propose.
    pub(crate) fn count_votes(&mut self) {
        let node = self.config.node;
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let next = self.group.next();
        for window in &mut leader.windows {
            window.votes = next.contains(window.peer);
        }
        leader.own_votes = next.contains(node);
        leader.promised = leader.promises.are_enough(&self.group, Some(node))
            || planted!(self.config.options, NewGroupNotAsked);
        leader.last_allowed = self.group.leaves_after(node);
        if !leader.promised {
            let missing = |c: &&Configuration| !leader.promises.is_quorum(c, Some(node));
            let missing = self.group.active().iter().find(missing);
            let limit = missing.map_or(Index::ZERO, |missing| missing.from.previous());
            leader.last_allowed = leader.last_allowed.min(limit);
        }
        leader.fill_through = self.group.fill_through();
        leader.match_advanced = true;
    }

    /// The last slot in which this leader may propose. It is less than α beyond the chosen index,
    /// its voters have promised, and this node is still one of them.
    #[inline]
    pub(crate) fn limit(&self) -> Index {
        let Role::Leader(leader) = &self.role else {
            return Index::ZERO;
        };
        let in_flight = self.config.0.options.alpha - 1;
        Index(self.chosen.0.saturating_add(in_flight)).min(leader.last_allowed)
    }

    pub(crate) fn change_members(
        &mut self,
        token: Token,
        changes: &[MemberChange],
        effects: &mut Effects<Self>,
    ) {
        match self.changed(changes) {
            Ok(membership) => self.propose_members(token, Box::new(membership)),
            Err(reason) => reject(Some(token), reason, effects),
        }
    }

    /// Applies `changes` to the newest membership, if a change is allowed now. All recovered slots
    /// must be chosen first, because they may contain another change.
    fn changed(&self, changes: &[MemberChange]) -> Result<Membership, Reason> {
        let Role::Leader(leader) = &self.role else {
            let hint = self.leader_known();
            return Err(Reason::NotLeader { hint });
        };
        let newest = self.group.newest();
        let pending = leader.change.max(leader.recovered);
        if pending > self.chosen {
            return Err(Reason::ChangePending {
                index: pending.min(leader.last.next()),
            });
        }
        if self.group.is_changing() || leader.transfer.is_some() {
            return Err(Reason::ChangePending { index: newest.0 });
        }
        let next = newest.1.changed(changes, |node| self.is_caught_up(node))?;
        self.check_added(&next)?;
        match self.missing(&next) {
            Some(node) => Err(Reason::TooFarBehind { node }),
            None => Ok(next),
        }
    }

    /// Returns a voter that makes `next` unsafe to adopt:
    ///
    /// - an unreachable voter, if the reachable ones are no quorum. Nothing could be chosen after
    ///   the change, not even its reversal.
    /// - a lagging voter, if lagging voters alone could elect a leader. The departing nodes may
    ///   hold the only other copies of the data, and will be shut down.
    fn missing(&self, next: &Membership) -> Option<NodeId> {
        let (options, voters) = (&self.config.options, &next.voters);
        let current_voters = &self.group.newest().1.voters;
        let is_same = voters
            .iter()
            .map(|m| m.node)
            .eq(current_voters.iter().map(|m| m.node));
        // Without elections there are no heartbeats, so reachability is unknown.
        if is_same || !options.elections {
            return None;
        }
        let next_configuration = Configuration::new(next, Index::ZERO, options);
        let mut voters = voters.iter().map(|member| member.node);
        if !next_configuration.can_decide(|voter| self.is_responsive(voter)) {
            return voters.find(|voter| !self.is_responsive(*voter));
        }
        let is_behind = |voter| !self.keeps_up(voter);
        if next_configuration.has_enough(next_configuration.quorums.phase1_size(), is_behind) {
            return voters.find(|voter| is_behind(*voter));
        }
        None
    }

    /// A learner may be promoted when it is at most α slots behind and knows its own admission. The
    /// lag alone is not enough: in a short log even a blank disk is within α, and the last report
    /// may have come from the node's previous disk.
    fn is_caught_up(&self, node: NodeId) -> bool {
        let (admitted, _) = self.group.newest();
        let peer_chosen = self.heartbeats.chosen_at(node);
        peer_chosen.is_some_and(|peer_chosen| {
            peer_chosen >= admitted && peer_chosen.0 + self.config.options.alpha >= self.chosen.0
        })
    }

    /// A leader that is no longer a voter transfers leadership to the most up-to-date voter, and
    /// rejects pending requests.
    #[cold]
    pub(crate) fn leave(&mut self, effects: &mut Effects<Self>) {
        let (ballot, authority) = (self.promised, self.promise_record.lsn());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        leader.lease.give_up();
        if let Some(target) =
            best_transfer_target(&leader.windows, &self.heartbeats, &self.config.options)
        {
            let message = Message::Succeed { ballot };
            effects.send_early(target, message, Early::Authority(authority));
        }
        self.become_follower(effects);
    }
}
