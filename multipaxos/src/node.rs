//! The node's state, and the dispatch of inputs to handlers. Decides nothing.

use crate::{
    config::Config, group::Group, heartbeat::Pulse, leader::Leader, message::Message,
    promises::Promises, record::Record, slots::Slots, status::Status,
};
use alloc::{boxed::Box, sync::Arc, vec::Vec};
use consensus_core::{
    Algorithm as _, Ballot, Boot, Effects, IgnoredInEq, Index, Input, Lsn, NodeId, Protocol,
    RecoverError, Since, Time,
    admission::OwnDisk,
    contract::replicated_log::{Event, Manifest, Request},
};

/// The names of timers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// A heartbeat round is over: look at the answers, begin the next.
    Heartbeat,
    /// A leader has been missing long enough: campaign.
    Campaign,
}

/// What a node is beside an acceptor and a replica, which every node always is.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Role {
    /// Nothing else.
    Follower,
    /// Gathers promises for its ballot. Boxed, like the leader, for it is much larger.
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
    /// Nothing below is promised or accepted any more.
    pub(crate) promised: Ballot,
    /// Invariant: no ballot in here exceeds `promised`; up to `chosen`, what stands here is chosen.
    pub(crate) slots: Slots,
    /// The newest snapshot.
    pub(crate) snapshot: Option<Box<Manifest>>,
    /// Where on disk all that is.
    pub(crate) marks: IgnoredInEq<crate::reclaim::Marks>,

    // Volatile: the replica.
    /// What `chosen` says about members; shared with the copies of this value in a model checker.
    pub(crate) group: Arc<Group>,
    /// None if the driver has not said on which disk this node runs.
    pub(crate) own_disk: IgnoredInEq<Option<OwnDisk>>,
    /// The first known membership that means this disk; zero for an initial member. None while the
    /// node's ID stands for another disk, or for none.
    pub(crate) admitted_at: Option<Index>,
    /// Counts the changes of `group` and `own_disk`, so that a driver notices them cheaply.
    pub(crate) roster_version: IgnoredInEq<u64>,
    /// `group` has changed in this batch.
    pub(crate) group_changed: bool,
    /// A group has decided its last slot in this batch.
    pub(crate) group_ended: bool,
    /// The last slot of a group that ended while this node led, or by this node's own removal of itself, until enough voters
    /// of the next one have everything up to there. Until then the former voters count as outgoing.
    pub(crate) unsettled: Option<Index>,
    /// The last entry about members that this node has proposed.
    pub(crate) own_change: Index,
    pub(crate) sending: Vec<crate::snapshot::Sending>,
    /// Invariant: base ≤ told ≤ chosen ≤ last slot held.
    pub(crate) chosen: Index,
    /// Reported to the application up to here.
    pub(crate) told: Index,
    /// What was last written down of `chosen`.
    pub(crate) chosen_recorded: Index,
    /// What the owner of the promised ballot knows as chosen.
    pub(crate) leader_chosen: Index,
    /// The last slot that a peer knows as chosen and this node does not, and that peer.
    pub(crate) ahead: (Index, NodeId),
    pub(crate) catch_up: crate::replica::CatchUp,
    pub(crate) deferred: Vec<(NodeId, crate::deferred::Deferred)>,
    /// Slots accepted in this batch that are not acknowledged to the leader yet.
    pub(crate) acknowledge: Option<(Index, Index)>,
    /// The lease that this node has granted last, if it has not promised another ballot since.
    pub(crate) grant: Option<crate::lease::Grant>,

    // Volatile: elections.
    /// This incarnation's own ballots: round zero of them.
    pub(crate) own: Ballot,
    /// The record that the present promise rests on.
    pub(crate) since: Since,
    pub(crate) role: Role,
    /// The ballot of the leader that this node follows; zero when it knows none.
    pub(crate) leader: Ballot,
    /// The leadership last reported to the application.
    pub(crate) leader_told: Option<(Ballot, Option<NodeId>)>,
    pub(crate) pulse: Pulse,
    /// An idle leader offers rest after so many rounds. None: this node never rests.
    pub(crate) rest_after: Option<u8>,
    /// At a follower that rests: the newest round whose offer it has accepted.
    pub(crate) rests: Option<u64>,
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

    // Into the driver, which knows what kind of input it has, and so neither builds the enum nor takes it apart.
    #[inline(always)]
    fn handle(&mut self, now: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        match input {
            Input::Start => self.start(now, effects),
            Input::Receive { from, message } => self.receive(now, from, message, effects),
            Input::Request(request) => self.request(now, request, effects),
            Input::Timer(Timer::Heartbeat) => self.on_round_over(effects),
            Input::Timer(Timer::Campaign) => self.on_campaign_due(now, effects),
            Input::Durable(lsn) => self.on_durable(lsn, effects),
            Input::Unreachable(node) => self.on_unreachable(node, effects),
            Input::Reclaim(before) => self.on_reclaim(before, effects),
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
        self.tell_chosen(effects);
        if self.group_changed {
            self.meet_members(effects);
        }
        self.tell_leader(effects);
        self.slots.free_some();
        // A leader's unchosen entries have their own limit. A follower that is catching up accepts
        // any number of slots beyond the gap.
        let evictable = match self.role {
            Role::Leader(_) => self.chosen,
            _ => self.slots.last(),
        };
        self.slots.evict(evictable, effects.durable());
    }

    fn may_rest(&mut self, after: u8) {
        self.rest_after = Some(after);
    }

    fn status(&self) -> Status {
        Status::of(self)
    }
}

impl MultiPaxos {
    #[inline(never)]
    fn receive(&mut self, now: Time, from: NodeId, message: Message, effects: &mut Effects<Self>) {
        if self.is_astray(from, &message) {
            return;
        }
        // A node that was removed and still runs sends heartbeats.
        let is_removed = matches!(message, Message::Heartbeat { .. }) && !self.pulse.knows(from);
        if self.rest_after.is_some() && !is_removed {
            self.stir_by_message(&message, effects);
        }
        if let Some(ballot) = message.led_by()
            && !self.may_promise(now, ballot, Ballot::ZERO)
        {
            // To follow a leader is a promise. A node that leads in spite of a lease leads an older
            // group; or it is the target of a transfer, and sends its message again.
            return;
        }
        match message {
            Message::Prepare {
                ballot,
                after,
                released,
            } => {
                if self.admitted_at.is_some() && self.may_promise(now, ballot, released) {
                    self.on_prepare(from, ballot, after, effects);
                }
            }
            Message::Promise { ballot, page } => self.on_promise(from, ballot, *page, effects),
            Message::Trimmed { ballot, through } => {
                self.on_trimmed(from, ballot, through, effects);
            }
            Message::Reject { ballot, promised } => self.on_reject(ballot, promised, effects),
            Message::Accept {
                ballot,
                run,
                chosen,
            } => self.on_accept(from, ballot, run, chosen, effects),
            Message::Accepted {
                ballot,
                first,
                last,
            } => self.on_accepted(from, ballot, first, last),
            Message::Decide { ballot, chosen } => self.on_decide(from, ballot, chosen, effects),
            Message::Confirm {
                ballot,
                round,
                lease,
            } => {
                self.on_confirm(now, from, (ballot, round, lease), effects);
            }
            Message::Confirmed {
                ballot,
                round,
                granted,
            } => {
                self.on_confirmed(from, (ballot, round, granted), effects);
            }
            Message::Succeed { ballot } => self.on_succeed(now, from, ballot, effects),
            Message::Heartbeat { round } => self.on_heartbeat(from, round, effects),
            Message::Alive {
                round,
                promised,
                leader,
                chosen,
            } => self.on_alive(from, round, (promised, leader), chosen, effects),
            Message::Fetch { after, through } => self.on_fetch(from, after, through, effects),
            Message::Learn { runs, chosen } => self.on_learn(from, runs, chosen, effects),
            Message::SnapshotSent { through } => self.on_snapshot_sent(through),
        }
    }

    #[inline(never)]
    fn request(&mut self, now: Time, request: Request, effects: &mut Effects<Self>) {
        if self.rest_after.is_some() {
            self.stir_by_request(&request, effects);
        }
        match request {
            Request::Propose { token, commands } => self.propose(token, commands, effects),
            Request::Read { token } => self.on_read(now, token, effects),
            Request::ChangeMembers { token, changes } => {
                self.change_members(token, &changes, effects);
            }
            Request::TransferLeadership { token, to } => self.transfer(now, token, to, effects),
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
        self.since.settle(lsn);
        match &mut self.role {
            Role::Leader(leader) => leader.settle(lsn),
            Role::Candidate(_) => self.own_promise_durable(effects),
            Role::Follower => {}
        }
    }
}
