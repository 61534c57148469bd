//! The requests and events of a node that runs a replicated log. The application sees only its own
//! commands and its own state: no-ops, membership entries and manifests stay inside the node.

use super::{
    DropReason, Node, NodeError, NodeOptions, NodeProtocol, QueuedInput, Store,
    adapter::Adapter as _,
    founding::Origin,
    handovers::Handovers,
    journal::{Metadata, Stored},
    member_changes::MemberChanges,
    snapshots::Snapshots,
    transfer::Transfers,
};
use crate::{
    Algorithm, Epoch, Index, NodeId, Token,
    contract::leadership::Leadership,
    contract::replicated_log::{
        Event, Handover, Manifest, Member, MemberChange, Membership, Reason, Request,
    },
    log::{Commands, EntryKind, Run},
};
use alloc::{boxed::Box, collections::VecDeque, format, string::String, vec::Vec};
use bytes::Bytes;

const PROPOSAL_BYTES_MAX: usize = 64 << 20;

/// An event of a [`Node`] that runs a replicated log.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum LogEvent {
    /// Apply these commands. After a restart, all commands since the newest snapshot are reported
    /// again; a state on disk [skips](Run::cut) those that it has. Indexes have gaps where the log
    /// has entries of its own.
    Committed {
        /// The commands, in order.
        commands: Run,
        /// Set if `commands` is the single command of this node's [`Node::propose`].
        token: Option<Token>,
    },
    /// Replace the application's state with a snapshot, which any node may have taken.
    Restore {
        /// The last entry that the state includes.
        index: Index,
        /// The bytes that were passed to [`Node::snapshot_at`].
        state: Bytes,
    },
    /// Call [`Node::snapshot_at`], without which the log cannot shrink. This event comes only when
    /// all others have been taken, and not while a snapshot is being saved.
    SnapshotDue,
    /// Serve this [`Node::read`] from the application's state, which is now recent enough.
    ReadReady {
        /// The read.
        token: Token,
    },
    /// The request was not executed and never will be, so it is safe to retry.
    Rejected {
        /// The request; none for [`Node::propose_batch`].
        token: Option<Token>,
        /// Whether and where to retry.
        reason: Reason,
    },
    /// This node stopped leading before it saw the proposal committed. If another leader commits
    /// the command, it is reported without a token.
    OutcomeUnknown {
        /// The proposal, membership change or leadership transfer.
        token: Token,
    },
    /// The leader known to this node has changed.
    LeaderChanged {
        /// Never decreases.
        epoch: Epoch,
        /// `None` during an election.
        leader: Option<NodeId>,
    },
    /// The nodes that the transport must reach. The change may not be committed yet: see
    /// [`Node::committed_members`].
    MembersChanged(Box<Membership>),
    /// This [`Node::change_members`] is committed and in force. The previous voters are no longer needed.
    #[non_exhaustive]
    MembersCommitted {
        /// The change.
        token: Token,
    },
    /// This [`Node::transfer_leadership`] has succeeded.
    #[non_exhaustive]
    LeadershipTransferred {
        /// The transfer.
        token: Token,
        /// The new leader.
        leader: NodeId,
    },
    /// A problem that an operator must see, such as a new [`Node::warning`], or the first message
    /// of a peer that was [dropped](Node::dropped_messages) for some reason.
    #[non_exhaustive]
    Warning {
        /// The problem and its remedy.
        message: String,
    },
}

/// Raft and Multi-Paxos. Requests take effect in the next [`step`](Self::step). A leader that is
/// deposed, removed or cut off from its quorum ends its open proposals and reads when it steps down.
impl<P: Algorithm<Request = Request, Event = Event>, S: Store> Node<P, S> {
    /// Creates a node that joins a running cluster with these `members`: a new node, or one that
    /// has lost its store and was removed. It waits until the leader adds its
    /// [`member`](Self::member) as a learner. Restart it with [`open`](Self::open).
    ///
    /// # Errors
    /// As [`create`](Self::create).
    pub fn join(
        id: NodeId,
        members: &[NodeId],
        store: S,
        options: impl Into<NodeOptions<P::Options>>,
    ) -> Result<Self, NodeError> {
        let options = options.into();
        let mut metadata = Metadata::new(P::NAME, id, store.id(), members);
        metadata.origin = options.cluster.map(Origin::of_joining_node);
        metadata.members.retain(|member| *member != id);
        Self::format(metadata, store, &options, Stored::default())
    }

    /// Proposes a command of up to 64 MiB at the leader. The token comes back in
    /// [`LogEvent::Committed`], [`LogEvent::Rejected`] or [`LogEvent::OutcomeUnknown`].
    #[inline]
    pub fn propose(&mut self, token: Token, command: &[u8]) {
        let token = Some(token);
        if command.len() > PROPOSAL_BYTES_MAX {
            return self.reject(token);
        }
        let commands = Commands::one(command);
        self.enqueue(Request::Propose { token, commands });
    }

    /// Proposes commands of up to 64 MiB in total without tracking their outcomes, which is cheaper.
    /// They are not atomic: a change of leader may lose some of them.
    #[inline]
    pub fn propose_batch(&mut self, commands: Commands) {
        if commands.payload_bytes() > PROPOSAL_BYTES_MAX {
            self.reject(None);
        } else if !commands.is_empty() {
            self.enqueue(Request::Propose { token: None, commands });
        }
    }

    /// Begins a linearizable read, which ends in [`LogEvent::ReadReady`] or [`LogEvent::Rejected`].
    pub fn read(&mut self, token: Token) {
        self.enqueue(Request::Read { token });
    }

    /// Frees the memory of a request that has timed out. It may still be executed.
    pub fn cancel(&mut self, token: Token) {
        self.log.proposals.retain(|proposal| proposal.token != token);
        self.log.pending_reads.retain(|(_, read_token)| *read_token != token);
        self.log.member_changes.forget(token);
        self.log.handovers.forget(token);
        self.queued_inputs.retain(
            |input| !matches!(input, QueuedInput::TransferLeadership(queued, _) if *queued == token),
        );
        self.enqueue(Request::Cancel { token });
    }

    /// This node and its store, for [`MemberChange::AddLearner`] at the leader.
    #[must_use]
    pub fn member(&self) -> Member {
        Member { node: self.id(), disk: self.journal.metadata.disk, context: Bytes::new() }
    }

    /// Changes the membership atomically, at the leader. The token comes back in
    /// [`LogEvent::MembersCommitted`], [`LogEvent::Rejected`] or [`LogEvent::OutcomeUnknown`].
    pub fn change_members(&mut self, token: Token, changes: impl Into<Vec<MemberChange>>) {
        let changes = changes.into();
        // A node that joins accepts only an entry that names its store.
        let lacks_disk = |change: &MemberChange| matches!(change, MemberChange::AddLearner(member) if member.disk.0 == 0);
        if changes.iter().any(lacks_disk) {
            return self.reject(Some(token));
        }
        self.queued_inputs.push(QueuedInput::ChangeMembers(token, changes));
    }

    /// The newest membership that this node knows. `None` while a change is in progress, and on a
    /// joining node that has received no membership yet.
    #[must_use]
    pub fn committed_members(&self) -> Option<Membership> {
        let roster = self.protocol.rosters().pop()?;
        let is_known =
            roster.index > Index::ZERO || self.journal.metadata.members.contains(&self.id());
        let is_complete = roster.is_settled() && self.protocol.handover() == Handover::Complete;
        (is_known && is_complete).then_some(roster.members)
    }

    /// Hands the leadership to `to`, or else to the most up-to-date follower. The token comes back in
    /// [`LogEvent::LeadershipTransferred`] or [`LogEvent::Rejected`], or in
    /// [`LogEvent::OutcomeUnknown`] if this node hears of no new leader for ten seconds.
    pub fn transfer_leadership(&mut self, token: Token, to: Option<NodeId>) {
        self.queued_inputs.push(QueuedInput::TransferLeadership(token, to));
    }

    #[cold]
    fn reject(&mut self, token: Option<Token>) {
        let reason = Reason::Impossible;
        self.events.push_back(LogEvent::Rejected { token, reason });
    }
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    #[cold]
    pub(super) fn report_drop(&mut self, from: NodeId, reason: &DropReason) {
        if self.peers.count_drop(from, reason.clone()) {
            let message = format!("a message from node {from} was dropped, because {reason}");
            self.events.extend(P::Event::log_event(LogEvent::Warning { message }));
        }
    }

    pub(super) fn report_new_warning(&mut self) {
        let warning = self.protocol.warning();
        if warning != self.log.last_warning {
            let event = warning.clone().map(|message| LogEvent::Warning { message });
            self.events.extend(event.and_then(P::Event::log_event));
            self.log.last_warning = warning;
        }
    }
}

/// A command that this node has appended.
struct Proposal {
    index: Index,
    epoch: Epoch,
    token: Token,
}

/// The node's state for a replicated log. It stays empty under the other contracts.
#[derive(Default)]
#[allow(unnameable_types, reason = "only a sealed trait mentions it")]
pub struct LogState {
    /// The last committed entry, of any kind, whose events are queued or taken.
    pub(super) last_delivered: Index,
    /// Sorted by index.
    proposals: VecDeque<Proposal>,
    /// Confirmed reads that wait for an index, sorted by it.
    pending_reads: VecDeque<(Index, Token)>,
    leadership: Leadership,
    pub(super) snapshots: Snapshots,
    pub(super) transfers: Transfers,
    pub(super) member_changes: MemberChanges,
    pub(super) handovers: Handovers,
    last_warning: Option<String>,
}

impl LogState {
    pub(super) fn new(snapshots: Snapshots) -> Self {
        Self { snapshots, ..Self::default() }
    }

    #[inline]
    pub(super) fn translate(&mut self, event: Event, events: &mut VecDeque<LogEvent>) {
        match event {
            Event::Committed(entries) => self.on_committed(entries, events),
            Event::Appended { token, epoch, .. } if epoch < self.leadership.epoch => {
                events.push_back(LogEvent::OutcomeUnknown { token });
            }
            Event::Appended { token, first: index, epoch } => {
                self.end_proposals(|proposal| proposal.epoch < epoch, events);
                self.proposals.push_back(Proposal { index, epoch, token });
            }
            Event::ReadReady { token, index } => {
                let position =
                    self.pending_reads.partition_point(|(other_index, _)| *other_index <= index);
                self.pending_reads.insert(position, (index, token));
                self.release_reads(events);
            }
            Event::LeaderChanged { epoch, leader } => {
                events.push_back(LogEvent::LeaderChanged { epoch, leader });
                self.on_leader_change(Leadership { epoch, leader }, events);
            }
            Event::MembersChanged { members, .. } => {
                events.push_back(LogEvent::MembersChanged(members))
            }
            Event::SendSnapshot { to, manifest } => self.transfers.orders.push((to, manifest)),
            Event::Restore(manifest) => self.on_restore(&manifest, events),
            Event::Rejected { token, reason } => {
                if let Some(token) = token {
                    self.member_changes.forget(token);
                    self.handovers.forget(token);
                }
                events.push_back(LogEvent::Rejected { token, reason })
            }
        }
    }

    #[inline]
    fn on_committed(&mut self, entries: Run, events: &mut VecDeque<LogEvent>) {
        let (mut next_index, last_index) = (entries.first(), entries.last());
        let has_commands = entries.kind() == EntryKind::Command;
        self.last_delivered = last_index;
        self.snapshots.on_committed(&entries);
        if entries.kind() == EntryKind::Membership {
            self.member_changes.on_membership_committed(&entries);
        }
        // Splits the run around this node's proposals. `token` belongs to the entry at `next_index`.
        let mut token = None;
        while let Some(proposal) =
            self.proposals.pop_front_if(|proposal| proposal.index <= last_index)
        {
            // An index and an epoch identify an entry.
            if !has_commands || proposal.epoch != entries.epoch() {
                let reason = Reason::NotLeader { hint: self.leadership.leader };
                events.push_back(LogEvent::Rejected { token: Some(proposal.token), reason });
                continue;
            }
            if next_index < proposal.index
                && let Some(commands) = entries.cut(next_index..proposal.index)
            {
                events.push_back(LogEvent::Committed { commands, token: None });
            }
            (next_index, token) = (proposal.index, Some(proposal.token));
            if next_index < last_index
                && let Some(commands) = entries.cut(next_index..next_index.next())
            {
                events.push_back(LogEvent::Committed { commands, token });
                (next_index, token) = (next_index.next(), None);
            }
        }
        let remaining_entries = if next_index == entries.first() {
            Some(entries)
        } else {
            entries.cut(next_index..last_index.next())
        };
        if has_commands && let Some(commands) = remaining_entries {
            events.push_back(LogEvent::Committed { commands, token });
        }
        self.release_reads(events);
    }

    #[cold]
    fn on_restore(&mut self, manifest: &Manifest, events: &mut VecDeque<LogEvent>) {
        let index = manifest.index;
        let state = self.snapshots.on_restore(manifest);
        self.last_delivered = index;
        events.push_back(LogEvent::Restore { index, state });
        self.end_proposals(|proposal| proposal.index <= index, events);
        self.release_reads(events);
    }

    #[cold]
    fn on_leader_change(&mut self, leadership: Leadership, events: &mut VecDeque<LogEvent>) {
        self.leadership = leadership;
        if let Some(leader) = leadership.leader {
            self.handovers.on_leader(leadership.epoch, leader, events);
        }
        self.end_proposals(|proposal| leadership.ends(proposal.epoch), events);
        for (_, token) in self.pending_reads.drain(..) {
            let reason = Reason::NotLeader { hint: leadership.leader };
            events.push_back(LogEvent::Rejected { token: Some(token), reason });
        }
    }

    /// Ends the oldest proposals as unknown, as long as `should_end` holds.
    #[inline]
    fn end_proposals(
        &mut self,
        should_end: impl Fn(&Proposal) -> bool,
        events: &mut VecDeque<LogEvent>,
    ) {
        while let Some(proposal) = self.proposals.pop_front_if(|proposal| should_end(proposal)) {
            events.push_back(LogEvent::OutcomeUnknown { token: proposal.token });
        }
    }

    #[inline]
    fn release_reads(&mut self, events: &mut VecDeque<LogEvent>) {
        while let Some((_, token)) =
            self.pending_reads.pop_front_if(|(index, _)| *index <= self.last_delivered)
        {
            events.push_back(LogEvent::ReadReady { token });
        }
    }
}
