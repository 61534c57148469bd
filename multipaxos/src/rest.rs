//! Rest: in a group in which every member holds everything, the members stop their heartbeat rounds.
//!
//! 1. After some rounds without a request, the leader *offers* rest with its heartbeats.
//! 2. A follower *accepts* if it follows that leader and lacks nothing. It begins no more rounds, and relies on its
//!    host's reports about the leader's node. It still answers heartbeats.
//! 3. When every member has accepted, the leader begins no more rounds either.
//! 4. A request, a message, or the report that the leader's node is lost wakes a node. Its heartbeats wake the leader.
//!
//! The leader does not wait for a voter that is *away*, as long as the others are a quorum: see [`consensus_core::rest`].
//!
//! No rule about ballots, promises or slots changes: a node at rest is one whose rounds are long. A leader at rest
//! renews no lease, so its next read takes a question to a quorum.

use crate::{
    message::Message,
    node::{MultiPaxos, Role, Timer},
    window::Window,
};
use consensus_core::{
    Effects, NodeId,
    contract::replicated_log::Request,
    rest::{self, CHECK},
};

impl MultiPaxos {
    /// Whether this node rests: none of its timers expires within a minute, and its next message comes after a
    /// request, a message or [`Input::Unreachable`](consensus_core::Input::Unreachable).
    #[must_use]
    pub const fn is_resting(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => leader.rest.is_resting(),
            _ => self.rests.is_some(),
        }
    }

    /// A request of this node's application arrives.
    pub(crate) fn stir_by_request(&mut self, request: &Request, effects: &mut Effects<Self>) {
        if !rest::wakes(request) {
            return;
        }
        if let Role::Leader(leader) = &mut self.role {
            let may_rest = leader.rest.may_followers_rest();
            leader.rest.busy();
            if leader.rest.is_resting() {
                self.wake_leader(effects);
            } else if may_rest {
                // This node may hang in what it is asked.
                self.wake_followers(effects);
            }
        } else {
            self.wake_follower(effects);
        }
    }

    /// A message arrives. Answers to heartbeats and questions about reads and leases wake no node; nor does another
    /// node's heartbeat wake a follower.
    pub(crate) fn stir_by_message(&mut self, message: &Message, effects: &mut Effects<Self>) {
        let promised = self.promised;
        match &mut self.role {
            Role::Leader(_) => match message {
                Message::Alive { .. } | Message::Confirmed { .. } => {}
                _ => self.wake_leader(effects),
            },
            _ => match message {
                Message::Alive { .. } | Message::Heartbeat { .. } => {}
                Message::Confirm { ballot, .. } if *ballot == promised => {}
                _ => {
                    self.wake_follower(effects);
                }
            },
        }
    }

    /// The host has missed a node's signs of life.
    ///
    /// A follower whose leader is lost asks it again, as often as after any silence: the host may be less patient than
    /// this group. A lost follower wakes no node, for it had everything; but a leader that may have lost its quorum has
    /// to find out, and asks whether the follower is back.
    pub(crate) fn on_unreachable(&mut self, lost: NodeId, effects: &mut Effects<Self>) {
        if !self.is_resting() {
            return;
        }
        if matches!(self.role, Role::Leader(_)) {
            self.pulse.lose(lost);
            if !self.reaches_quorums() {
                self.wake_leader(effects);
            } else if self.pulse.knows(lost) {
                let round = rest::offer(self.pulse.round);
                effects.send(lost, self.heartbeat(round));
            }
        } else if self.leader.node == lost {
            self.wake_follower(effects);
        }
    }
}

/// The leader's side.
impl MultiPaxos {
    /// Whether rest does not wait for this acceptor.
    fn is_away(&self, window: &Window) -> bool {
        self.group.is_voter(window.peer) && !self.hears(window.peer)
    }

    /// Every member that is there holds everything, and nothing is under way.
    fn is_idle(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let mut windows = leader.windows.iter();
        leader.is_idle(self.chosen)
            && windows.all(|window| window.is_idle(self.chosen) || self.is_away(window))
    }

    /// A heartbeat round begins. Returns whether its heartbeats offer rest.
    pub(crate) fn offers_rest(&mut self, round: u64) -> bool {
        let Some(after) = self.rest_after.filter(|_| self.config.options.elections) else {
            return false;
        };
        let is_idle = !self.group.is_changing() && self.sending.is_empty() && self.is_idle();
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        let offers = leader.rest.offers(is_idle, after);
        leader.rest.heartbeat(round, offers);
        offers
    }

    /// A follower has answered a heartbeat, or there is none to ask.
    pub(crate) fn rest_if_all_accept(&mut self, effects: &mut Effects<Self>) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let (rest, windows) = (leader.rest, &leader.windows);
        let accepts = |window: &Window| rest.counts(window.accepted_rest);
        let stays = |node| windows.iter().any(|w| w.peer == node && accepts(w));
        let mut active = self.group.active().iter();
        let is_agreed = windows.iter().all(|w| accepts(w) || self.is_away(w))
            && active.all(|it| it.can_decide(|node| node == self.config.node || stays(node)));
        if rest.is_resting() || !is_agreed || !self.is_idle() {
            return;
        }
        // From now on: it has accepted, and was not reported as lost.
        self.pulse.hear_only(stays);
        if let Role::Leader(leader) = &mut self.role {
            leader.rest.begin();
        }
        effects.cancel_timer(Timer::Heartbeat);
    }

    /// A follower has answered the heartbeat of `round`.
    pub(crate) fn on_rest_answer(
        &mut self,
        (from, round, accepts): (NodeId, u64, bool),
        effects: &mut Effects<Self>,
    ) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if !leader.rest.counts(round) {
            return;
        }
        if accepts {
            if let Some(window) = leader.window(from) {
                window.accepted_rest = window.accepted_rest.max(round);
            }
            self.rest_if_all_accept(effects);
        } else {
            self.wake_leader(effects);
        }
    }

    /// A heartbeat between two rounds, which says nothing about who can be reached.
    fn wake_followers(&mut self, effects: &mut Effects<Self>) {
        self.pulse.round += 1;
        let round = self.pulse.round;
        if let Role::Leader(leader) = &mut self.role {
            leader.rest.heartbeat(round, false);
        }
        for peer in self.pulse.peers() {
            effects.send(peer, self.heartbeat(round));
        }
    }

    /// A follower is awake: what was accepted before counts no more, and a leader at rest begins a round.
    fn wake_leader(&mut self, effects: &mut Effects<Self>) {
        if let Role::Leader(leader) = &mut self.role {
            leader.rest.interrupt();
            if leader.rest.end() {
                self.begin_round(effects);
            }
        }
    }
}

/// The follower's side.
impl MultiPaxos {
    /// `from` has offered rest. Returns whether this node accepts.
    pub(crate) fn accepts_rest(
        &mut self,
        from: NodeId,
        round: u64,
        effects: &mut Effects<Self>,
    ) -> bool {
        let follows = matches!(self.role, Role::Follower)
            && self.leader == self.promised
            && self.leader.node == from;
        // What was accepted under an earlier ballot and never chosen is no longer needed.
        let lacks_nothing = self
            .slots
            .first_under(self.promised, self.chosen.next())
            .is_none()
            && self.leader_chosen <= self.chosen
            && self.ahead.0 <= self.chosen
            && self.acknowledge.is_none();
        if self.rest_after.is_none() || !follows || !lacks_nothing {
            return false;
        }
        if self.rests.is_none() {
            if core::mem::take(&mut self.pulse.armed) {
                effects.cancel_timer(Timer::Campaign);
            }
            effects.set_timer(Timer::Heartbeat, CHECK);
        }
        self.rests = self.rests.max(Some(round));
        self.pulse.leader_spoke = true;
        true
    }

    /// The heartbeat of `round` does not offer rest, or this node has not accepted. A late one from before the leader
    /// went to rest changes nothing.
    pub(crate) fn rest_ends_with(&mut self, from: NodeId, round: u64, effects: &mut Effects<Self>) {
        if self.leader.node == from && self.rests.is_some_and(|accepted| round > accepted) {
            self.wake_follower(effects);
        }
    }

    /// Begins a heartbeat round. Returns whether this node was at rest.
    pub(crate) fn wake_follower(&mut self, effects: &mut Effects<Self>) -> bool {
        let rested = self.rests.take().is_some();
        if rested {
            self.begin_round(effects);
        }
        rested
    }
}
