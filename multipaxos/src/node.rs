//! The node's state, and the dispatch of inputs to handlers.

use crate::{
    config::Config,
    extensions::{group::MembershipHistory, settings_check::Settings, status::Status},
    flow::heartbeat::HeartbeatState,
    leader::Leader,
    message::{FetchPurpose, Heartbeat, HeartbeatResponse, Message},
    promises::Promises,
    record::Record,
    slots::Slots,
};
use alloc::{boxed::Box, sync::Arc, vec::Vec};
use consensus_core::{
    Algorithm as _, Ballot, Boot, Effects, IgnoredInEq, Index, Input, Lsn, NodeId, Protocol,
    RecoverError, Since, Time,
    admission::OwnDisk,
    contract::replicated_log::{Event, Manifest, Request},
};

/// The protocol's timers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// Ends a heartbeat round: evaluates the responses and starts the next round.
    Heartbeat,
    /// Starts a campaign after the leader has been missing long enough.
    Campaign,
}

/// A node's proposer role. Every node is also an acceptor and a replica.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Role {
    /// Does not propose.
    Follower,
    /// Collects promises for its ballot. Boxed, like the leader state, because it is large.
    Candidate(Box<Promises>),
    /// Proposes under its ballot.
    Leader(Box<Leader>),
}

/// A Multi-Paxos node [Lamport01 §3].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct MultiPaxos {
    /// Never changes, so comparisons ignore it.
    pub(crate) config: IgnoredInEq<Config>,

    // Durable: the acceptor.
    /// The highest promised ballot. Lower ballots are rejected.
    pub(crate) promised: Ballot,
    /// Invariant: no ballot here exceeds `promised`, and the values up to `chosen_index` are the chosen
    /// ones.
    pub(crate) slots: Slots,
    /// The newest snapshot.
    pub(crate) snapshot: Option<Box<Manifest>>,
    /// The positions of this state in the write-ahead log.
    pub(crate) wal_marks: IgnoredInEq<crate::extensions::reclaim::WalMarks>,

    // Volatile: the replica.
    /// The memberships chosen up to `chosen_index`. Shared between the clones that a model checker makes.
    pub(crate) memberships: Arc<MembershipHistory>,
    /// `None` if the driver has not supplied this node's disk ID.
    pub(crate) own_disk: IgnoredInEq<Option<OwnDisk>>,
    /// The first known membership that lists this disk; zero for an initial member. `None` while
    /// the membership lists this node with another disk, or this disk is not admitted yet.
    pub(crate) admitted_at: Option<Index>,
    /// Counts the changes of `memberships` and `own_disk`, so that a driver notices them cheaply.
    pub(crate) roster_version: IgnoredInEq<u64>,
    /// `memberships` has changed in this batch.
    pub(crate) membership_changed: bool,
    /// A configuration decided its last slot in this batch.
    pub(crate) configuration_ended: bool,
    /// The last slot of a configuration that ended while this node led, or through its own removal
    /// of itself. Cleared once enough of the new voters have all slots up to it. Until then the
    /// former voters count as outgoing.
    pub(crate) handover_index: Option<Index>,
    /// The last membership entry that this node proposed.
    pub(crate) own_membership_index: Index,
    pub(crate) snapshot_transfers: Vec<crate::extensions::snapshot::SnapshotTransfer>,
    /// Invariant: base ≤ delivered ≤ chosen ≤ last slot held.
    pub(crate) chosen_index: Index,
    /// Highest slot delivered to the application.
    pub(crate) delivered_index: Index,
    /// The last record that replaced a slot's value with another, and whether it is durable.
    pub(crate) overwrite_record: Since,
    /// The value of `chosen_index` that was last written to the log.
    pub(crate) chosen_recorded: Index,
    /// The chosen index announced by the owner of the promised ballot.
    pub(crate) leader_chosen: Index,
    /// The highest chosen index that a peer has reported beyond this node's, and that peer.
    pub(crate) peer_ahead: (Index, NodeId),
    pub(crate) catch_up: crate::replica::CatchUp,
    pub(crate) deferred_requests: Vec<(NodeId, crate::flow::deferred::Deferred)>,
    /// Slots accepted in this batch that are not acknowledged to the leader yet.
    pub(crate) pending_ack: Option<(Index, Index)>,
    /// The last lease that this node granted, unless it has promised another ballot since.
    pub(crate) lease_grant: Option<crate::extensions::lease::Grant>,

    // Volatile: elections.
    /// Round zero of this incarnation's ballots.
    pub(crate) base_ballot: Ballot,
    /// The record of the current promise, and whether it is durable.
    pub(crate) promise_record: Since,
    pub(crate) role: Role,
    /// The ballot of the leader that this node follows; zero when it knows none.
    pub(crate) leader_ballot: Ballot,
    /// The leadership last reported to the application.
    pub(crate) reported_leader: Option<(Ballot, Option<NodeId>)>,
    pub(crate) heartbeats: HeartbeatState,
    /// Idle rounds after which a leader offers to quiesce. `None` disables quiescence.
    pub(crate) quiesce_after_rounds: Option<u8>,
    /// Cleared once this node has promised or knows a leader.
    pub(crate) first_election: Option<crate::extensions::first_leader::FirstElection>,
    /// On a quiesced follower: the newest round whose offer it accepted.
    pub(crate) quiesced_round: Option<u64>,
}

impl Protocol for MultiPaxos {
    type Config = Config;
    type Message = Message;
    type Record = Record;
    type Request = Request;
    type Event = Event;
    type Timer = Timer;
    type Status = Status;

    fn recover(
        config: Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
    ) -> Result<Self, RecoverError> {
        Self::recover_within(config, boot, records, usize::MAX)
    }

    // Inlined into the driver, which knows the variant, so the enum is neither built nor matched.
    #[inline(always)]
    fn handle(&mut self, now: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        match input {
            Input::Start => self.start(now, effects),
            Input::Receive { from, message } => self.receive(now, from, message, effects),
            Input::Request(request) => self.on_request(now, request, effects),
            Input::Timer(Timer::Heartbeat) => self.on_round_end(effects),
            Input::Timer(Timer::Campaign) => self.on_campaign_due(now, effects),
            Input::Durable(lsn) => self.on_durable(lsn, effects),
            Input::Unreachable(node) => {
                self.heartbeats.candidate.on_unreachable(node);
                self.catch_up.stop_waiting_for(node);
                self.on_unreachable(node, effects);
                // A host also reports a peer that has just started.
                self.greet_if_first(node, effects);
            }
            Input::Reclaim(before_lsn) => self.on_reclaim(before_lsn, effects),
        }
    }

    #[inline]
    fn flush(&mut self, now: Time, effects: &mut Effects<Self>) {
        self.slots.eviction().begin_flush();
        self.resume_deferred(effects);
        match &self.role {
            Role::Leader(_) => self.flush_leader(now, effects),
            Role::Follower | Role::Candidate(_) => self.flush_acceptor(effects),
        }
        self.deliver_chosen(effects);
        if self.membership_changed {
            self.on_membership_changed(effects);
        }
        self.report_leader(effects);
        self.slots.free_some();
        // A leader's unchosen entries have their own limit. A follower that is catching up accepts
        // any number of slots beyond the gap.
        let evictable_through = match self.role {
            Role::Leader(_) => self.chosen_index,
            _ => self.slots.last(),
        };
        self.slots.evict(evictable_through, effects.durable());
    }

    fn may_rest(&mut self, idle_rounds: u8) {
        self.quiesce_after_rounds = Some(idle_rounds);
    }

    fn set_first_leader(&mut self, node: NodeId) {
        self.first_election = self.first_election_part(node);
    }

    fn status(&self) -> Status {
        Status::of(self)
    }
}

impl MultiPaxos {
    #[inline(never)]
    fn receive(&mut self, now: Time, from: NodeId, message: Message, effects: &mut Effects<Self>) {
        if self.is_from_mismatched_peer(from, &message) {
            return;
        }
        // Heartbeats from a removed node that is still running must not wake the group.
        let is_from_removed_node =
            matches!(message, Message::Heartbeat { .. }) && !self.heartbeats.has_peer(from);
        if self.quiesce_after_rounds.is_some() && !is_from_removed_node {
            self.unquiesce_on_message(&message, effects);
        }
        if let Some(ballot) = message.leader_ballot()
            && !self.may_promise(now, ballot, Ballot::ZERO)
        {
            // Following a leader implies a promise, which the lease forbids. The sender either
            // leads an older configuration, or is the target of a transfer and will retransmit.
            return;
        }
        match message {
            Message::Prepare { ballot, after, released: released_ballot } => {
                if self.admitted_at.is_some() && self.may_promise(now, ballot, released_ballot) {
                    self.on_prepare(from, ballot, after, effects);
                }
            }
            Message::Promise { ballot, page } => self.on_promise(from, ballot, *page, effects),
            Message::Trimmed { ballot, through } => {
                self.on_trimmed(from, ballot, through, effects);
            }
            Message::Reject { ballot, promised } => self.on_reject(ballot, promised, effects),
            Message::Accept { ballot, run, chosen } => {
                self.on_accept(from, ballot, run, chosen, effects)
            }
            Message::Accepted { ballot, first, last } => {
                self.on_accepted(from, ballot, first, last)
            }
            Message::Decide { ballot, chosen } => self.on_decide(from, ballot, chosen, effects),
            Message::Confirm { ballot, round, lease: lease_nanos } => {
                self.on_confirm(now, from, (ballot, round, lease_nanos), effects);
            }
            Message::Confirmed { ballot, round, granted: is_lease_granted } => {
                self.on_confirmed(from, (ballot, round, is_lease_granted), effects);
            }
            Message::Succeed { ballot } => self.on_succeed(now, from, ballot, effects),
            Message::Heartbeat { round } => {
                if self.compare_settings(from, Settings::decode(round)) {
                    self.on_heartbeat(from, Heartbeat::decode(round), effects);
                    self.greet_if_first(from, effects);
                }
            }
            Message::Alive { round, promised, leader, chosen } => {
                let response = HeartbeatResponse::decode(round);
                self.on_alive(from, response, (promised, leader), chosen, effects);
                self.campaign_if_first(now, effects);
            }
            Message::Fetch { after, through } => {
                let is_page_missing =
                    self.heartbeats.candidate.is_page_missing(self.promised, from, through);
                match FetchPurpose::decode(after, through, is_page_missing) {
                    FetchPurpose::ChosenEntries => self.on_fetch(from, after, through, effects),
                    FetchPurpose::LostPage => self.send_promise(self.promised, after, effects),
                    FetchPurpose::LossProbe => self.on_probe(from, after, effects),
                    FetchPurpose::Invalid => {}
                }
            }
            Message::Learn { runs, chosen } if runs.is_empty() => {
                self.on_probe_response(from, chosen)
            }
            Message::Learn { runs, chosen } => self.on_learn(from, runs, chosen, effects),
            Message::SnapshotSent { .. } => self.on_snapshot_sent(from),
        }
    }

    #[inline(never)]
    fn on_request(&mut self, now: Time, request: Request, effects: &mut Effects<Self>) {
        if self.quiesce_after_rounds.is_some() {
            self.unquiesce_on_request(&request, effects);
        }
        match request {
            Request::Propose { token, commands } => self.propose(token, commands, effects),
            Request::Read { token } => self.on_read(now, token, effects),
            Request::ChangeMembers { token, changes } => {
                self.change_members(token, &changes, effects);
            }
            Request::TransferLeadership { token, to } => {
                self.transfer_leadership(now, token, to, effects)
            }
            Request::Cancel { token } => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.cancel(token);
                }
            }
            Request::SnapshotTaken(manifest) => self.on_snapshot_taken(manifest, effects),
            Request::SnapshotReceived { manifest, .. } => {
                self.on_snapshot_received(manifest, effects);
            }
            Request::SnapshotProgress { peer, id, bytes } => {
                self.on_snapshot_progress(peer, id, bytes);
            }
            Request::SnapshotFailed { peer, .. } => self.on_snapshot_failed(peer),
        }
    }

    #[inline]
    fn on_durable(&mut self, lsn: Lsn, effects: &mut Effects<Self>) {
        self.promise_record.settle(lsn);
        self.overwrite_record.settle(lsn);
        self.heartbeats.writes.on_durable(lsn);
        match &mut self.role {
            Role::Leader(leader) => leader.on_durable(lsn),
            Role::Candidate(_) => self.check_own_promise_durable(effects),
            Role::Follower => {}
        }
    }
}
