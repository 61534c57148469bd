//! Rest: in a group in which every member holds everything, the members stop their timers.
//!
//! 1. After some heartbeats without a request, the leader *offers* rest with its heartbeats.
//! 2. A follower *accepts* if its log is the leader's. From then on it relies on its host's reports about the
//!    leader's node, and no longer on heartbeats.
//! 3. When every member has accepted, the leader stops its heartbeats and quorum checks.
//! 4. A request, a message, or the report that the leader's node is lost wakes a node, and a node that is woken
//!    wakes its leader.
//!
//! The leader does not wait for a voter that is *away*, as long as the others are a quorum: see [`consensus_core::rest`].
//!
//! No rule about votes, entries or commits changes: a node at rest is one whose timers are slow. A leader at rest
//! has no lease, because a lease ends before the followers' stickiness, so its next read takes a round of heartbeats.

use crate::{
    message::Message,
    node::{Raft, Role, Timer},
    progress::Progress,
};
use consensus_core::{
    Early, Effects, Index, NodeId, Time,
    contract::replicated_log::Request,
    rest::{self, CHECK},
};
use core::{ops::RangeInclusive, time::Duration};

impl Raft {
    /// Whether this node rests: none of its timers expires within a minute, and its next message comes after a
    /// request, a message or [`Input::Unreachable`](consensus_core::Input::Unreachable).
    #[must_use]
    pub fn is_resting(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => leader.rest.is_resting(),
            _ => self.rests.is_some(),
        }
    }

    /// A planted bug: the leader rests as soon as the group is idle, without the consent of the others.
    #[cfg(feature = "faults")]
    pub const fn rest_alone(&mut self) {
        self.rests_alone = true;
    }

    /// Whether `rest_alone` was called.
    #[cfg(feature = "faults")]
    pub(crate) const fn is_alone(&self) -> bool {
        self.rests_alone
    }

    #[cfg(not(feature = "faults"))]
    pub(crate) const fn is_alone(&self) -> bool {
        false
    }

    /// A request of this node's application arrives.
    pub(crate) fn stir_by_request(
        &mut self,
        now: Time,
        request: &Request,
        effects: &mut Effects<Self>,
    ) {
        if !rest::wakes(request) {
            return;
        }
        if let Role::Leader(leader) = &mut self.role {
            let may_rest = leader.rest.may_followers_rest();
            leader.rest.busy();
            // What the request needs is sent at the end of the batch, and wakes the followers.
            self.wake_leader(effects);
            if may_rest
                && self.config.lease_percent.is_some()
                && matches!(request, Request::Read { .. })
            {
                // But a lease needs nothing, and the node may hang in what it is asked.
                self.send_heartbeats(now, false, effects);
            }
        } else {
            self.wake_follower(true, effects);
        }
    }

    /// A message arrives. It is looked at before its term is: a leader or follower at rest wakes even if it ignores
    /// the sender, who may miss a leader.
    pub(crate) fn stir_by_message(
        &mut self,
        now: Time,
        from: NodeId,
        message: &Message,
        effects: &mut Effects<Self>,
    ) {
        let own_term = message.term() == self.term;
        match &mut self.role {
            Role::Leader(leader) => {
                // Late answers to heartbeats wake no leader; round 0 is what a woken follower sends.
                let is_answer = matches!(message, Message::Heard { round, .. } if *round > 0);
                if own_term && is_answer {
                    return;
                }
                leader.rest.interrupt();
                if self.wake_leader(effects) {
                    self.on_heartbeat_due(now, effects);
                }
            }
            _ if self.rests.is_some() => {
                let leads = own_term && self.leader == Some(from);
                match message {
                    // Judged by its round.
                    Message::Heartbeat { .. } if leads => {}
                    // A leader that sends new entries is awake.
                    Message::Append { run, .. } if leads && run.last() > self.log.last() => {
                        self.wake_follower(false, effects);
                    }
                    _ => {
                        self.wake_follower(true, effects);
                    }
                }
            }
            _ => {}
        }
    }
}

/// The leader's side.
impl Raft {
    /// Whether rest does not wait for this follower.
    fn is_away(&self, progress: &Progress) -> bool {
        progress.is_away() && self.members.voters().contains(progress.peer)
    }

    /// Every member that is there holds everything, and nothing is under way.
    fn is_idle(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let last = self.log.last();
        let mut followers = leader.progress.iter();
        leader.own == last
            && self.commit == last
            && leader.proposed.is_empty()
            && leader.reads.is_idle()
            && leader.transfer.is_none()
            && !leader.leaving
            && followers.all(|p| p.is_idle(last) || self.is_away(p))
    }

    /// A heartbeat interval has passed. Returns whether the next heartbeat offers rest.
    pub(crate) fn offers_rest(&mut self) -> bool {
        let Some(after) = self.rest_after else {
            return false;
        };
        let is_idle = self.is_idle();
        match &mut self.role {
            Role::Leader(leader) => leader.rest.offers(is_idle, after),
            _ => false,
        }
    }

    /// A follower has answered a heartbeat, or there is none to ask.
    pub(crate) fn rest_if_all_accept(&mut self, effects: &mut Effects<Self>) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let (rest, followers, alone) = (leader.rest, &leader.progress, self.is_alone());
        let accepts = |p: &Progress| rest.counts(p.accepted_rest) || alone;
        let stays = |node| followers.iter().any(|p| p.peer == node && accepts(p));
        let is_agreed = followers.iter().all(|p| accepts(p) || self.is_away(p))
            && self
                .voters()
                .is_quorum(|n| n == self.config.node || stays(n));
        if rest.is_resting() || !is_agreed || !self.is_idle() {
            return;
        }
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        leader.rest.begin();
        for progress in &mut leader.progress {
            // From now on: it has accepted, and was not reported as lost.
            progress.active = accepts(progress);
        }
        effects.cancel_timer(Timer::Heartbeat);
        effects.cancel_timer(Timer::CheckQuorum);
    }

    /// A follower has answered the heartbeat of `round` in this leader's term.
    pub(crate) fn on_rest_answer(
        &mut self,
        now: Time,
        (from, round, accepts): (NodeId, u64, bool),
        effects: &mut Effects<Self>,
    ) {
        let (alone, last) = (self.is_alone(), self.log.last());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if !leader.rest.counts(round) || alone {
            return;
        }
        let follower = leader.progress.iter_mut().find(|p| p.peer == from);
        if let Some(progress) = follower.filter(|p| accepts && p.matched == last) {
            progress.accepted_rest = progress.accepted_rest.max(round);
            self.rest_if_all_accept(effects);
        } else {
            // It is awake, whatever it has accepted before. Or it was away, and its acknowledgements were lost.
            leader.rest.interrupt();
            if self.wake_leader(effects) {
                self.on_heartbeat_due(now, effects);
            }
        }
    }

    /// This leader is about to step down by itself. Its node lives, so no host would report it to followers at rest:
    /// a last heartbeat starts their timers.
    pub(crate) fn wake_followers(&mut self, now: Time, effects: &mut Effects<Self>) {
        if self.rest_after.is_some() {
            self.send_heartbeats(now, false, effects);
        }
    }

    /// Sets the timers of a leader at rest. Returns whether it was at rest.
    fn wake_leader(&mut self, effects: &mut Effects<Self>) -> bool {
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        if !leader.rest.end() {
            return false;
        }
        let (heartbeat, shortest) = (self.config.heartbeat, *self.config.election_timeout.start());
        effects.set_timer(Timer::Heartbeat, heartbeat..=heartbeat);
        effects.set_timer(Timer::CheckQuorum, shortest..=shortest);
        true
    }
}

/// The follower's side.
impl Raft {
    /// The leader has offered rest: its log ends at `last`, and all of it is committed.
    /// Returns whether this node accepts.
    pub(crate) fn accepts_rest(&mut self, round: u64, last: Index) -> bool {
        // An entry of the leader's own term at the same place: the logs agree up to there [Ongaro14 §3.5].
        let agrees = self.log.last() == last && self.log.last_epoch().round() == self.term;
        if self.rest_after.is_none() || !agrees || !self.forwarded.is_empty() {
            return false;
        }
        self.verified = last;
        self.rests = self.rests.max(Some(round));
        true
    }

    /// The leader's heartbeat of `round` does not offer rest, or this node has not accepted. A late one from before
    /// the leader went to rest changes nothing.
    pub(crate) fn rest_ends_with(&mut self, round: u64) {
        if self.rests.is_some_and(|accepted| round > accepted) {
            self.rests = None;
        }
    }

    /// How long after [`Timer::Quiet`] this node acts by itself.
    pub(crate) fn election_delay(&self) -> RangeInclusive<Duration> {
        let range = &self.config.election_timeout;
        if self.rests.is_some() {
            CHECK
        } else {
            Duration::ZERO..=(*range.end() - *range.start())
        }
    }

    /// Waits for the leader as if it had just been heard: if it lives, it will answer. With `tells`, it is asked to.
    /// Returns whether this node was at rest.
    pub(crate) fn wake_follower(&mut self, tells: bool, effects: &mut Effects<Self>) -> bool {
        if self.rests.take().is_none() {
            return false;
        }
        if let Some(leader) = self.leader.filter(|_| tells) {
            self.answer_heartbeat(leader, 0, effects);
        }
        self.sticky = true;
        self.await_leader(effects);
        true
    }

    /// The answer shows which term this node is in, and nothing else that its disk must hold: entries on their way
    /// to the disk do not delay reads and leadership.
    pub(crate) fn answer_heartbeat(&self, to: NodeId, round: u64, effects: &mut Effects<Self>) {
        let term = self.term;
        let heard = Message::Heard { term, round };
        if self.since.is_durable() {
            effects.send_early(to, heard, Early::Authority(self.authority()));
        } else {
            effects.send(to, heard);
        }
    }
}

/// Reports of the host.
impl Raft {
    /// The host has missed a node's signs of life.
    ///
    /// A follower whose leader is lost waits for a heartbeat as if it had just heard one: the host may be less patient
    /// than this group. A lost follower wakes no node, for it had everything; but a leader that may have lost its quorum
    /// has to find out. And the follower may be back already, without a leader: one heartbeat tells it.
    pub(crate) fn rest_without(&mut self, now: Time, lost: NodeId, effects: &mut Effects<Self>) {
        if self.leader == Some(lost) && self.wake_follower(true, effects) {
            return;
        }
        let (node, term, commit) = (self.config.node, self.term, self.commit);
        let why = Early::Authority(self.authority());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if !leader.rest.is_resting() {
            return;
        }
        let progress = &mut leader.progress;
        let Some(lost) = progress.iter_mut().find(|p| p.peer == lost) else {
            return;
        };
        lost.lose();
        let lost = lost.peer;
        let lives = |n| n == node || progress.iter().any(|p| p.peer == n && p.active);
        if !self.members.voters().is_quorum(lives) {
            if self.wake_leader(effects) {
                self.on_heartbeat_due(now, effects);
            }
            return;
        }
        let round = rest::offer(leader.reads.round());
        let heartbeat = Message::Heartbeat {
            term,
            commit,
            round,
        };
        effects.send_early(lost, heartbeat, why);
    }
}
