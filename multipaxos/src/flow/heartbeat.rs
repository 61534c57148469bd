//! Heartbeat rounds between all nodes, and the choice of a candidate.
//!
//! Safety needs only that a leader has promises from a phase 1 quorum (`election.rs`). *Which* node
//! campaigns is decided as in Omni-Paxos [Ng23 §5]: a node with two-way connectivity to a quorum
//! campaigns if it sees no leader with such connectivity. It sees a leader that it hears directly,
//! or that a peer reports having heard directly. Such reports are not forwarded, because they could
//! circulate forever.
//!
//! Omni-Paxos discards a response that arrives after its round. Here it counts as contact: on a full
//! link every response is late, and an election would only add promises and copies to the queue.
//!
//! ```text
//!   quorum lost            chain                 what the others see
//!   b   d                  a --- b --- c         a hears from b that c leads, and that b
//!    \ /                   (c leads)             has heard c itself: a does not campaign.
//!     a --- c (leads)                            If c loses b, c reports that it reaches no
//!    /                                           quorum, and a campaigns.
//!   e
//! ```

use crate::{
    extensions::group::MembershipHistory,
    flow::candidate_watch::{CandidateWatch, DuelBackoff},
    message::{Heartbeat, HeartbeatResponse, Message},
    node::{MultiPaxos, Role, Timer},
};
use alloc::{collections::BTreeSet, vec::Vec};
use consensus_core::{
    Ballot, Early, Effects, IgnoredInEq, Index, Lsn, NodeId, Since, Time,
    contract::replicated_log::Event, rest,
};

/// Heartbeat rounds without a response after which a peer counts as unreachable. Two, so that a
/// response may take a whole round to arrive.
pub(crate) const UNREACHABLE_AFTER_ROUNDS: u64 = 2;

/// Rounds without a report from the disk after which a large write counts as hung.
const LARGE_WRITE_ROUNDS: u8 = 6;
/// A write is large if it has at least this fraction of `append_bytes_max`: 64 KiB by default.
const LARGE_WRITE_DIVISOR: usize = 16;

/// The pending writes that decide whether heartbeats wait for the disk.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct PendingWrites {
    /// The newest large record.
    large_record: Since,
    /// Rounds since the disk's last report, while `large_record` is pending.
    stalled_rounds: u8,
    /// The newest record at the last membership change.
    pub(crate) membership_record: Since,
}

impl PendingWrites {
    const fn new() -> Self {
        let already_durable = Since::new(Lsn::ZERO, Lsn::ZERO);
        Self {
            large_record: already_durable,
            stalled_rounds: 0,
            membership_record: already_durable,
        }
    }

    #[inline]
    pub(crate) const fn on_durable(&mut self, durable_lsn: Lsn) {
        self.large_record.settle(durable_lsn);
        self.membership_record.settle(durable_lsn);
        self.stalled_rounds = 0;
    }
}

/// A peer's latest heartbeat response.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct PeerStatus {
    peer: NodeId,
    /// Rounds since that response arrived, or since other evidence that the link works both ways.
    rounds_ago: u64,
    /// The newest round to which the peer has responded.
    answered_round: u64,
    promised: Ballot,
    leader_ballot: Ballot,
    chosen_index: Index,
}

impl PeerStatus {
    const fn silent(peer: NodeId) -> Self {
        Self {
            peer,
            rounds_ago: UNREACHABLE_AFTER_ROUNDS,
            answered_round: 0,
            promised: Ballot::ZERO,
            leader_ballot: Ballot::ZERO,
            chosen_index: Index::ZERO,
        }
    }
}

/// A node's heartbeat and failure detection state.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct HeartbeatState {
    pub(crate) round: u64,
    peers: Vec<PeerStatus>,
    /// This node had two-way connectivity to a quorum in the last rounds.
    pub(crate) quorum_connected: bool,
    /// A message from the leader itself arrived in this round.
    pub(crate) heard_from_leader: bool,
    pub(crate) candidate: CandidateWatch,
    pub(crate) duel: DuelBackoff,
    /// Heartbeats from other voters since this node last accepted the leader's offer to quiesce.
    pub(crate) heartbeats_while_quiesced: u64,
    /// The campaign timer is set.
    pub(crate) campaign_timer_set: bool,
    /// The chosen index at the end of each of the last rounds, newest first.
    chosen_history: [Index; 3],
    /// This node lags far behind and has postponed its campaign once.
    campaign_postponed: bool,
    /// The peers whose last heartbeat carried different settings.
    pub(crate) mismatched_peers: BTreeSet<NodeId>,
    /// Nodes that sent a heartbeat in this round, and that this node's membership does not list.
    unlisted_nodes: BTreeSet<NodeId>,
    /// A planted bug: those nodes are never asked.
    pub(crate) asks_only_listed_members: bool,
    /// Every heartbeat that skips the disk could also have been sent later, so the model checker
    /// need not tell these states apart.
    pub(crate) writes: IgnoredInEq<PendingWrites>,
}

impl HeartbeatState {
    pub(crate) fn new(memberships: &MembershipHistory, node: NodeId) -> Self {
        let mut heartbeats = Self {
            round: 0,
            peers: Vec::new(),
            quorum_connected: false,
            heard_from_leader: false,
            candidate: CandidateWatch::default(),
            duel: DuelBackoff::default(),
            heartbeats_while_quiesced: 0,
            campaign_timer_set: false,
            chosen_history: [Index::ZERO; 3],
            campaign_postponed: false,
            mismatched_peers: BTreeSet::new(),
            unlisted_nodes: BTreeSet::new(),
            asks_only_listed_members: false,
            writes: IgnoredInEq(PendingWrites::new()),
        };
        heartbeats.sync_members(&memberships.nodes(), node);
        heartbeats
    }

    /// Sets the peers to which `node` sends heartbeats.
    pub(crate) fn sync_members(&mut self, nodes: &BTreeSet<NodeId>, node: NodeId) {
        let other_nodes = nodes.iter().filter(|peer| **peer != node);
        let peers = other_nodes.map(|peer| {
            let existing_status = self.peers.iter().find(|status| status.peer == *peer);
            existing_status.cloned().unwrap_or(PeerStatus::silent(*peer))
        });
        self.peers = peers.collect();
    }

    /// Marks `node` as unreachable, and forgets the leader that it reported.
    pub(crate) fn mark_unreachable(&mut self, node: NodeId) {
        self.heard_from_leader = false;
        for status in self.peers.iter_mut().filter(|status| status.peer == node) {
            (status.rounds_ago, status.leader_ballot) = (UNREACHABLE_AFTER_ROUNDS, Ballot::ZERO);
        }
    }

    /// Notes evidence that the link to `node` works in both directions.
    #[inline]
    pub(crate) fn note_contact(&mut self, node: NodeId) {
        if let Some(status) = self.peers.iter_mut().find(|status| status.peer == node) {
            status.rounds_ago = 0;
        }
    }

    /// Whether a response to `round` is too old to say that another node is alive.
    const fn is_late(&self, round: u64) -> bool {
        self.round.saturating_sub(round) >= UNREACHABLE_AFTER_ROUNDS
    }

    /// Marks the peers for which `is_reachable` holds as reachable, and all others as unreachable.
    pub(crate) fn set_reachable(&mut self, is_reachable: impl Fn(NodeId) -> bool) {
        for status in &mut self.peers {
            status.rounds_ago =
                if is_reachable(status.peer) { 0 } else { UNREACHABLE_AFTER_ROUNDS };
        }
    }

    /// The chosen index that `peer` reported, if it responded recently.
    pub(crate) fn recent_chosen_index(&self, peer: NodeId) -> Option<Index> {
        let status = self.responsive_peers().find(|status| status.peer == peer);
        status.map(|status| status.chosen_index)
    }

    /// The highest chosen index that `peer` has ever reported; zero if none.
    pub(crate) fn highest_reported_chosen(&self, peer: NodeId) -> Index {
        let status = self.peers.iter().find(|status| status.peer == peer);
        status.map_or(Index::ZERO, |status| status.chosen_index)
    }

    /// Whether `peer` has ever reported a promise of at least `ballot` and a chosen index of at
    /// least `index`.
    pub(crate) fn has_reported(&self, peer: NodeId, ballot: Ballot, index: Index) -> bool {
        let mut statuses = self.peers.iter().filter(|status| status.peer == peer);
        statuses.any(|status| status.promised >= ballot && status.chosen_index >= index)
    }

    /// Whether `peer` has responded recently, and its promise is exactly `ballot`.
    pub(crate) fn holds_promise(&self, peer: NodeId, ballot: Ballot) -> bool {
        self.responsive_peers().any(|status| status.peer == peer && status.promised == ballot)
    }

    /// The recipients of heartbeats.
    pub(crate) fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.peers.iter().map(|status| status.peer)
    }

    /// Whether heartbeats go to `node`.
    pub(crate) fn has_peer(&self, node: NodeId) -> bool {
        self.peers.iter().any(|status| status.peer == node)
    }

    fn responsive_peers(&self) -> impl Iterator<Item = &PeerStatus> + '_ {
        self.peers.iter().filter(|status| status.rounds_ago < UNREACHABLE_AFTER_ROUNDS)
    }

    /// The newest leader that a peer reports. Ignores reports that name `node` itself: those peers
    /// have not noticed that it was preempted or restarted. Also ignores late reports about a third node,
    /// or a distant peer would delay every failover.
    fn leader_reported_by_peers(&self, node: NodeId) -> Ballot {
        let current_reports = self.responsive_peers().filter(|status| {
            status.leader_ballot.node == status.peer || !self.is_late(status.answered_round)
        });
        let reported_leaders = current_reports.map(|status| status.leader_ballot);
        let other_leaders = reported_leaders.filter(|leader| leader.node != node);
        other_leaders.max().unwrap_or_default()
    }

    /// Whether every peer has responded recently, and none has reported a leader.
    pub(crate) fn all_peers_lack_leader(&self) -> bool {
        let lacks_leader = |status: &&PeerStatus| status.leader_ballot == Ballot::ZERO;
        self.responsive_peers().filter(lacks_leader).count() == self.peers.len()
    }

    /// Whether the owner of `ballot` has itself recently reported that it leads.
    pub(crate) fn confirmed_by_leader(&self, ballot: Ballot) -> bool {
        self.responsive_peers()
            .any(|status| status.peer == ballot.node && status.leader_ballot == ballot)
    }

    /// The highest promise that any peer has reported.
    pub(crate) fn highest_peer_promise(&self) -> Ballot {
        let peer_promises = self.peers.iter().map(|status| status.promised);
        peer_promises.max().unwrap_or_default()
    }

    /// Records the promise that made a peer reject this node's ballot, so that the next campaign
    /// exceeds it.
    pub(crate) fn record_higher_promise(&mut self, peer_promise: Ballot) {
        let mut peers = self.peers.iter_mut();
        if let Some(status) = peers.find(|status| status.peer == peer_promise.node) {
            status.promised = status.promised.max(peer_promise);
        }
    }
}

/// Heartbeats.
impl MultiPaxos {
    pub(crate) fn start(&mut self, now: Time, effects: &mut Effects<Self>) {
        self.promise_record.settle(effects.durable());
        self.grant_after_restart(now);
        let (index, members) = self.memberships.reported_membership();
        effects.emit(Event::MembersChanged { index, members });
        if let Some(manifest) = &self.snapshot {
            effects.emit(Event::Restore(manifest.clone()));
        }
        self.begin_round(effects);
    }

    /// Notes that record `lsn` holds `payload_bytes` of accepted values.
    #[inline]
    pub(crate) fn note_write(
        &mut self,
        lsn: Lsn,
        payload_bytes: usize,
        effects: &mut Effects<Self>,
    ) {
        // Once per round, the chosen index shares the sync of such a record.
        if self.chosen_recorded < self.heartbeats.chosen_history[0] {
            self.record_chosen(effects);
        }
        if payload_bytes > self.config.options.append_bytes_max / LARGE_WRITE_DIVISOR {
            self.heartbeats.writes.large_record = Since::new(lsn, effects.durable());
        }
    }

    /// Sends a heartbeat or its response. These wait for pending writes, so that a node with a hung
    /// disk falls silent. A healthy disk may take several rounds for a large write, so they overtake
    /// one. They never overtake a promise or a membership change, because `readmission.rs` and
    /// [`Self::try_complete_handover`] rely on those being durable when they are reported.
    fn send_liveness_message(&self, to: NodeId, message: Message, effects: &mut Effects<Self>) {
        let writes = &self.heartbeats.writes;
        let is_large_write_pending =
            !writes.large_record.is_durable() && writes.stalled_rounds < LARGE_WRITE_ROUNDS;
        let is_membership_durable =
            writes.membership_record.is_durable() && !self.membership_changed;
        if is_large_write_pending && is_membership_durable && self.promise_record.is_durable() {
            effects.send_early(to, message, Early::Authority(self.promise_record.lsn()));
        } else {
            effects.send(to, message);
        }
    }

    /// Sends heartbeats.
    pub(crate) fn begin_round(&mut self, effects: &mut Effects<Self>) {
        self.heartbeats.round += 1;
        let writes = &mut self.heartbeats.writes;
        writes.stalled_rounds =
            writes.stalled_rounds.saturating_add(u8::from(!writes.large_record.is_durable()));
        let offers_quiescence = self.offers_quiescence(self.heartbeats.round);
        let round = if offers_quiescence {
            rest::offer(self.heartbeats.round)
        } else {
            self.heartbeats.round
        };
        if self.config.options.elections {
            let heartbeat = self.heartbeat_message(round);
            for status in &mut self.heartbeats.peers {
                status.rounds_ago = (status.rounds_ago + 1).min(UNREACHABLE_AFTER_ROUNDS);
            }
            let unlisted_nodes = core::mem::take(&mut self.heartbeats.unlisted_nodes);
            for node in self.heartbeats.peers().chain(unlisted_nodes) {
                self.send_liveness_message(node, heartbeat.clone(), effects);
            }
        }
        let interval = self.config.options.heartbeat;
        effects.set_timer(Timer::Heartbeat, interval..=interval + interval / 8);
        if offers_quiescence {
            self.quiesce_if_all_accept(effects);
        }
    }

    pub(crate) fn on_heartbeat(
        &mut self,
        from: NodeId,
        heartbeat: Heartbeat,
        effects: &mut Effects<Self>,
    ) {
        self.note_unlisted(from);
        let (round, accepts_offer) = match heartbeat {
            Heartbeat::Plain(round) => (round, false),
            Heartbeat::OffersQuiescence(round) => {
                (round, self.accepts_quiescence(from, round, effects))
            }
        };
        if !accepts_offer {
            self.unquiesce_after_round(from, round, effects);
            self.unquiesce_if_leader_is_missed(from, effects);
        }
        let round = if accepts_offer { rest::acceptance(round) } else { round };
        let leader_ballot = match self.role {
            Role::Leader(_) if self.heartbeats.quorum_connected => self.promised,
            Role::Leader(_) => Ballot::ZERO,
            // Only what this node has heard from the leader itself is reported.
            _ if self.heartbeats.heard_from_leader
                || self.heartbeats.confirmed_by_leader(self.leader_ballot) =>
            {
                self.leader_ballot
            }
            _ => Ballot::ZERO,
        };
        let alive = Message::Alive {
            round,
            promised: self.promised,
            leader: leader_ballot,
            chosen: self.chosen_index,
        };
        self.send_liveness_message(from, alive, effects);
    }

    /// All members that a lagging node lists may have been replaced. The current members list this
    /// node and send it heartbeats, so it asks for their chosen index and fetches from them. A node
    /// that hears its leader does not ask: the sender is then a removed node that still runs.
    fn note_unlisted(&mut self, node: NodeId) {
        if self.heartbeats.has_peer(node) || planted!(self.heartbeats.asks_only_listed_members) {
            return;
        }
        if !self.known_leader().is_some_and(|leader| self.is_responsive(leader)) {
            self.heartbeats.unlisted_nodes.insert(node);
        }
    }

    pub(crate) fn on_alive(
        &mut self,
        from: NodeId,
        response: HeartbeatResponse,
        (peer_promise, peer_leader): (Ballot, Ballot),
        peer_chosen: Index,
        effects: &mut Effects<Self>,
    ) {
        let (round, accepts_quiescence) = match response {
            HeartbeatResponse::Plain(round) => (round, false),
            HeartbeatResponse::AcceptsQuiescence(round) => (round, true),
        };
        let current_round = self.heartbeats.round;
        let are_ballots_valid = [peer_promise, peer_leader]
            .iter()
            .all(|ballot| *ballot == Ballot::ZERO || ballot.is_sound());
        // A late response may come from a lost disk, unless its sender knows of its own admission.
        let is_late = self.heartbeats.is_late(round);
        if round > current_round
            || !are_ballots_valid
            || is_late && peer_chosen < self.memberships.admission_index(from)
        {
            return;
        }
        if let Some(status) = self.heartbeats.peers.iter_mut().find(|h| h.peer == from) {
            status.rounds_ago = 0;
            if round >= status.answered_round {
                status.answered_round = round;
                status.leader_ballot = peer_leader;
            }
            status.promised = status.promised.max(peer_promise);
            status.chosen_index = status.chosen_index.max(peer_chosen);
        }
        // On a full link, an accept's chosen index is a whole queue old, and the next leader would
        // recover all slots since. This one has overtaken the accepts, so it shows no gap.
        if peer_leader.node == from && peer_leader == self.promised {
            self.verify_chosen(peer_chosen);
        }
        self.note_peer_ahead(from, peer_chosen);
        self.try_complete_handover(effects);
        if peer_promise < self.promised
            && let Role::Leader(leader) = &mut self.role
            && let Some(window) = leader.window(from)
        {
            // The peer missed this node's election, and knows of it only through other peers.
            window.announced_chosen = None;
        }
        let has_same_state = (peer_promise, peer_leader, peer_chosen)
            == (self.promised, self.promised, self.chosen_index);
        self.on_quiesce_response((from, round, accepts_quiescence && has_same_state), effects);
    }

    pub(crate) fn on_round_end(&mut self, effects: &mut Effects<Self>) {
        // A follower that has been quiesced for long checks that its leader is alive. A quiesced
        // leader has cancelled this timer.
        if self.wake_follower(effects) || self.is_resting() {
            return;
        }
        let [previous_chosen, older_chosen, oldest_chosen] = self.heartbeats.chosen_history;
        self.heartbeats.chosen_history = [self.chosen_index, previous_chosen, older_chosen];
        if self.chosen_recorded < self.chosen_index && previous_chosen == self.chosen_index {
            // Record the chosen index. Otherwise this node would fetch its last entries after a
            // restart, and get a snapshot if they were trimmed. The group is idle, so no other
            // record shares the sync.
            self.record_chosen(effects);
        }
        self.heartbeats.quorum_connected = !self.config.options.elections
            || self.reaches_quorums()
            || self.has_advanced_since(oldest_chosen);
        let heard_from_leader = core::mem::take(&mut self.heartbeats.heard_from_leader);
        let is_voter = self.is_voter();
        match &self.role {
            Role::Leader(_) => self.reconsider_leading(effects),
            Role::Candidate(_) if self.heartbeats.quorum_connected && is_voter => {
                self.heartbeats.duel.on_attempt_round();
                self.send_prepares(effects);
                self.hold_off_campaigns(effects);
            }
            Role::Candidate(_) => self.become_follower(effects),
            Role::Follower => self.check_leader(heard_from_leader, effects),
        }
        self.fetch_missing(effects);
        self.tick_snapshot_transfers(previous_chosen);
        self.begin_round(effects);
    }

    /// Whether this node reaches a quorum of both phases in every configuration with slots not yet
    /// chosen.
    pub(crate) fn reaches_quorums(&self) -> bool {
        let mut configurations = self.memberships.active().iter();
        configurations
            .all(|configuration| configuration.can_decide(|voter| self.is_responsive(voter)))
    }

    /// Whether this node leads, has advanced past `earlier_chosen`, and has `earlier_chosen` durable locally. Under
    /// load, a heartbeat and its response each wait for a disk, and may be late although a quorum
    /// keeps accepting.
    fn has_advanced_since(&self, earlier_chosen: Index) -> bool {
        matches!(&self.role, Role::Leader(leader) if self.chosen_index > earlier_chosen && leader.persisted_index >= earlier_chosen)
    }

    /// Whether `node` has responded recently, or is this node.
    pub(crate) fn is_responsive(&self, node: NodeId) -> bool {
        node == self.config.node
            || self.heartbeats.responsive_peers().any(|status| status.peer == node)
    }

    /// Whether `node` knows as chosen all slots that this leader recovered, and all that were
    /// chosen before the last rounds. Its latest report may be two rounds old.
    pub(crate) fn is_up_to_date(&self, node: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        // Without elections there are no heartbeats, and thus no reports.
        let expects_reports = self.config.options.elections && node != self.config.node;
        let [.., earlier_chosen] = self.heartbeats.chosen_history;
        !expects_reports
            || self.heartbeats.recent_chosen_index(node)
                >= Some(earlier_chosen.max(leader.last_recovered))
    }

    /// Whether this leader's accepts cannot reach a quorum although its heartbeats do, as on a path that
    /// drops large messages, and the other voters could do without it.
    fn blocks_other_leaders(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let loses_accepts = |voter| {
            leader.windows.iter().any(|window| window.peer == voter && window.loses_accepts())
        };
        let configuration = self.memberships.current_configuration();
        let may_accept = |voter| self.is_responsive(voter) && !loses_accepts(voter);
        configuration.has_enough(1, loses_accepts)
            && !configuration.has_enough(configuration.quorums.phase2_size(), may_accept)
            && configuration.can_decide(|voter| voter != self.config.node)
    }

    /// Steps down if no quorum is reachable or accepts, or if a peer reports a higher promise and would
    /// thus reject this leader.
    fn reconsider_leading(&mut self, effects: &mut Effects<Self>) {
        let is_preempted =
            self.heartbeats.responsive_peers().any(|status| status.promised > self.promised);
        if is_preempted || !self.heartbeats.quorum_connected {
            self.wake_followers_past_disk(effects);
            return self.become_follower(effects);
        }
        if self.blocks_other_leaders() {
            self.heartbeats.duel.make_way();
            return self.become_follower(effects);
        }
        if matches!(&self.role, Role::Leader(leader) if self.chosen_index < leader.last_recovered) {
            self.heartbeats.duel.on_attempt_round();
        } else {
            self.heartbeats.duel = DuelBackoff::default();
        }
        self.on_leader_round_end(effects);
    }

    fn check_leader(&mut self, heard_from_leader: bool, effects: &mut Effects<Self>) {
        let mut observed_leader = self.heartbeats.leader_reported_by_peers(self.config.node);
        if heard_from_leader {
            observed_leader = observed_leader.max(self.leader_ballot);
        }
        self.leader_ballot = observed_leader;
        self.heartbeats.campaign_postponed &= observed_leader == Ballot::ZERO;
        let candidate_is_active = self.heartbeats.candidate.end_round();
        let is_backing_off = self.heartbeats.duel.end_round(observed_leader != Ballot::ZERO);
        let suppress_campaign = self.yield_to_first_leader()
            || candidate_is_active
            || is_backing_off
            || !self.heartbeats.quorum_connected
            || !self.config.options.elections
            || !self.is_voter();
        if observed_leader != Ballot::ZERO || suppress_campaign {
            self.cancel_campaign(effects);
        } else if !core::mem::replace(&mut self.heartbeats.campaign_timer_set, true) {
            let (delay_min, delay_max) = self.config.options.campaign.clone().into_inner();
            let delay_max = if self.campaigns_first() { delay_min } else { delay_max };
            effects.set_timer(Timer::Campaign, delay_min..=delay_max);
        }
    }

    pub(crate) fn cancel_campaign(&mut self, effects: &mut Effects<Self>) {
        if core::mem::take(&mut self.heartbeats.campaign_timer_set) {
            effects.cancel_timer(Timer::Campaign);
        }
    }

    /// Campaigns, unless a lease that this node granted to another node is still valid.
    pub(crate) fn on_campaign_due(&mut self, now: Time, effects: &mut Effects<Self>) {
        self.heartbeats.campaign_timer_set = false;
        if !matches!(self.role, Role::Follower) || self.leader_ballot != Ballot::ZERO {
            return;
        }
        // On a full link, a lost packet delays a response beyond the end of its round.
        if self.heartbeats.leader_reported_by_peers(self.config.node) != Ballot::ZERO {
            return;
        }
        if self.lease_forbids_promise(now, self.base_ballot, Ballot::ZERO) {
            // Retry with the campaign delay instead of waiting out the lease: a driver may scale
            // timers, but leases are never scaled.
            self.heartbeats.campaign_timer_set = true;
            return effects.set_timer(Timer::Campaign, self.config.options.campaign.clone());
        }
        if !self.heartbeats.campaign_postponed && self.lags_far_behind() {
            // This node would have to catch up first. Give an up-to-date voter the chance to lead.
            (self.heartbeats.campaign_timer_set, self.heartbeats.campaign_postponed) = (true, true);
            let max_delay = *self.config.options.campaign.end();
            return effects.set_timer(Timer::Campaign, max_delay..=2 * max_delay);
        }
        self.heartbeats.campaign_postponed = false;
        self.campaign(Ballot::ZERO, effects);
    }

    /// Whether a reachable voter's chosen index is more than α ahead of this node's.
    fn lags_far_behind(&self) -> bool {
        let lag_limit = self.chosen_index.0.saturating_add(self.config.options.alpha);
        let mut responsive_peers = self.heartbeats.responsive_peers();
        responsive_peers.any(|status| {
            status.chosen_index.0 > lag_limit && self.memberships.is_voter(status.peer)
        })
    }

    /// The leader, as far as this node knows.
    pub(crate) fn known_leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Leader(_) => Some(self.config.node),
            _ => (self.leader_ballot != Ballot::ZERO).then_some(self.leader_ballot.node),
        }
    }

    #[inline]
    pub(crate) fn report_leader(&mut self, effects: &mut Effects<Self>) {
        let ballot = match &self.role {
            Role::Leader(_) => self.promised,
            _ => self.leader_ballot,
        };
        // The steady state: the leader last reported still leads.
        if !matches!(self.reported_leader, Some((reported_ballot, Some(_))) if reported_ballot == ballot)
        {
            self.report_leader_change(ballot, effects);
        }
    }

    #[cold]
    fn report_leader_change(&mut self, ballot: Ballot, effects: &mut Effects<Self>) {
        let reported_ballot =
            self.reported_leader.map_or(Ballot::ZERO, |(reported_ballot, _)| reported_ballot);
        // Report a leader older than the last reported one as no leader.
        let (epoch, leader) = if ballot < reported_ballot || ballot == Ballot::ZERO {
            (reported_ballot, None)
        } else {
            (ballot, Some(ballot.node))
        };
        if self.reported_leader == Some((epoch, leader)) {
            return;
        }
        self.reported_leader = Some((epoch, leader));
        self.first_election.take_if(|_| leader.is_some());
        let event = Event::LeaderChanged { epoch: epoch.into(), leader };
        // Wait for the disk: the application must not treat a node with a hung disk as the leader.
        match leader {
            Some(leader) if leader == self.config.node => effects.emit(event),
            // The leader was elected, so its ballot is durable on a quorum.
            Some(_) => effects.emit_early(event, Early::QuorumHolds),
            // The absence of a leader depends on no durable state.
            None => effects.emit_early(event, Early::Authority(Lsn::ZERO)),
        }
    }
}
