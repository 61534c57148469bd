//! Replicated log contract: agreement on a sequence of commands.
//!
//! Laws, for every protocol that speaks this contract:
//! 1. *State machine safety*: the runs of [`Event::Committed`], concatenated, are the same sequence
//!    at every node and for ever; one node may be behind another.
//! 2. A command is committed at most once for each time it was proposed.
//! 3. *Read freshness*: the index of a [`Event::ReadReady`] covers every command that was committed
//!    anywhere before the read was requested. The application answers when it has applied it.
//! 4. [`Event::LeaderChanged`] is never missed and its epochs never decrease.
//! 5. Snapshots are exchanged as [`Manifest`]s only; the driver moves the bytes.

pub use super::history::History;
pub use super::view::{LogRole, LogView, PeerView};

use crate::{
    DiskId, Epoch, Field, Index, NodeId, Token,
    log::{Commands, Run},
    wire,
};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;

/// What the application asks of its node. Rare variants are boxed: every command moves through queues
/// of these.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Request {
    /// Append commands to the log. Followed by [`Event::Rejected`], or by [`Event::Appended`] when
    /// there is a token; and by [`Event::Committed`] if they survive.
    Propose {
        /// Asks for the place of the first command.
        token: Option<Token>,
        /// One or more.
        commands: Commands,
    },
    /// A linearizable read, at the leader or, where the protocol can ask the leader, at any node.
    /// Answered by [`Event::ReadReady`] or [`Event::Rejected`].
    Read {
        /// Ties the answer to the request.
        token: Token,
    },
    /// Change the membership of the group. Answered by [`Event::MembersChanged`] (on append) or
    /// [`Event::Rejected`].
    ChangeMembers {
        /// Ties the answer to the request.
        token: Token,
        /// What to change, all at once.
        changes: Vec<MemberChange>,
    },
    /// Hand leadership to `to`, or to the most advanced follower. Answered by
    /// [`Event::LeaderChanged`] or [`Event::Rejected`].
    TransferLeadership {
        /// Ties the answer to the request.
        token: Token,
        /// The transfer target; the most advanced follower when none is named.
        to: Option<NodeId>,
    },
    /// Stop waiting for a request, which may still be carried out. Nothing more is reported for this
    /// token. But an event that waits for the disk by now may still come, so use no token twice.
    Cancel {
        /// The request.
        token: Token,
    },
    /// A snapshot is whole, synced and verified on this node's disk; what it covers may leave the
    /// log.
    SnapshotTaken(Box<Manifest>),
    /// Bytes of a snapshot reached `to`: counts as contact in both directions.
    SnapshotProgress {
        /// The receiver or, at the receiver, the sender.
        peer: NodeId,
        /// Which snapshot.
        id: SnapshotId,
        /// Bytes so far.
        bytes: u64,
    },
    /// A snapshot announced by a leader is whole, synced and verified here.
    SnapshotReceived {
        /// The node that sent it.
        from: NodeId,
        /// What it is.
        manifest: Box<Manifest>,
    },
    /// A transfer failed and may be tried again.
    SnapshotFailed {
        /// The other side.
        peer: NodeId,
        /// Which snapshot.
        id: SnapshotId,
    },
}

/// What the node reports to its application.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Event {
    /// These entries are committed; they follow those of the event before. After a restart all entries
    /// since the newest snapshot are reported again: an application begins with that snapshot's state, or
    /// with an empty one.
    Committed(Run),
    /// The commands of a proposal with a token stand at `first` and after, under `epoch`. If another
    /// epoch's entry commits there, they certainly do not. It may come as late as the [next event](Self::can_wait).
    Appended {
        /// The proposal.
        token: Token,
        /// Where its first command stands.
        first: Index,
        /// Under which authority.
        epoch: Epoch,
    },
    /// The read may be answered once `index` is applied.
    ReadReady {
        /// The read.
        token: Token,
        /// How far the state must have come.
        index: Index,
    },
    /// The leader, as this node knows it; none while an election is on.
    LeaderChanged {
        /// The authority; never lower than the one before. A new one each time that a node begins to lead, after its restart
        /// too: by it a [`LogClock`](crate::LogClock) tells a leader's time from that of the one before.
        epoch: Epoch,
        /// Its holder.
        leader: Option<NodeId>,
    },
    /// The membership from now on: on append, on truncation back to the one before, at the
    /// start, and at a removed node that learns it from other nodes, because its own log does not contain the change.
    MembersChanged {
        /// The log entry that holds it; zero for the initial configuration.
        index: Index,
        /// All of them.
        members: Box<Membership>,
    },
    /// Send a snapshot of this node to a peer that is too far behind: the newest, or the one before if part of it may have
    /// arrived there. An order for one that is on its way already changes nothing.
    ///
    /// A [checkpoint](SnapshotId::is_checkpoint) is never sent. The application takes a full
    /// snapshot instead, which the protocol orders as soon as it gets [`Request::SnapshotTaken`].
    SendSnapshot {
        /// The receiver.
        to: NodeId,
        /// What to send.
        manifest: Box<Manifest>,
    },
    /// Replace the state by this snapshot; what is committed next follows it.
    Restore(Box<Manifest>),
    /// Certainly not done.
    Rejected {
        /// The request; none for a proposal without a token.
        token: Option<Token>,
        /// Why not, and where to retry.
        reason: Reason,
    },
}

impl Event {
    /// Whether an application needs this only to understand the events after it: a node need not wake a thread for it.
    #[must_use]
    pub const fn can_wait(&self) -> bool {
        matches!(self, Self::Appended { .. })
    }
}

/// Why a request was certainly not carried out, and whether and where to retry.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Reason {
    /// Retry at the leader, if it is known.
    NotLeader {
        /// The leader, if it is known.
        hint: Option<NodeId>,
    },
    /// Retry here, later.
    Busy,
    /// Retry when the change that stands at this index is committed.
    ChangePending {
        /// Where it stands.
        index: Index,
    },
    /// Retry when this node has caught up.
    TooFarBehind {
        /// The node that is behind.
        node: NodeId,
    },
    /// Never: the change makes no sense, such as the removal of the last voter.
    Impossible,
    /// A transfer of leadership was given up; service has resumed.
    TransferFailed,
}

/// One change of membership.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum MemberChange {
    /// Add a node that receives the log but does not vote.
    AddLearner(Member),
    /// Let a learner vote; refused while it is behind.
    Promote(NodeId),
    /// Make a voter a learner again.
    Demote(NodeId),
    /// Remove a node.
    Remove(NodeId),
    /// Replace a node's context, such as its address.
    SetContext(NodeId, Bytes),
}

/// One member of a group.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// The disk that it was added with; zero when the group does not check.
    pub disk: DiskId,
    /// What the application attaches, such as an address for the transport. Opaque to the protocol.
    pub context: Bytes,
}

impl Field for Member {
    fn put(&self, out: &mut Vec<u8>) {
        self.node.put(out);
        self.disk.put(out);
        self.context.put(out);
    }
    fn take(input: &mut wire::Decoder) -> Result<Self, wire::DecodeError> {
        Ok(Self {
            node: Field::take(input)?,
            disk: Field::take(input)?,
            context: Field::take(input)?,
        })
    }
}

/// All members of a group. While `outgoing` is not empty, both sets of voters must agree.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Membership {
    /// The nodes that vote.
    pub voters: Vec<Member>,
    /// The nodes that also vote while a joint change is under way.
    pub outgoing: Vec<Member>,
    /// The nodes that only receive the log.
    pub learners: Vec<Member>,
}

impl Field for Membership {
    fn put(&self, out: &mut Vec<u8>) {
        self.voters.put(out);
        self.outgoing.put(out);
        self.learners.put(out);
    }
    fn take(input: &mut wire::Decoder) -> Result<Self, wire::DecodeError> {
        Ok(Self {
            voters: Field::take(input)?,
            outgoing: Field::take(input)?,
            learners: Field::take(input)?,
        })
    }
}

/// Names one snapshot of one node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct SnapshotId(pub u128);

impl SnapshotId {
    /// The upper 48 bits of a checkpoint's ID. A single bit would misread random IDs.
    const CHECKPOINT: u128 = 0xc4ec_4b01_2700;
    /// The same for a snapshot whose state is ahead of its index.
    const AHEAD: u128 = 0xc4ec_4b01_2701;

    /// The ID of the checkpoint of `node` at `index`.
    #[must_use]
    pub const fn of_checkpoint(node: NodeId, index: Index) -> Self {
        Self(Self::CHECKPOINT << 80 | (node.0 as u128) << 64 | index.0 as u128)
    }

    /// Whether this is a checkpoint: a snapshot without the state, which the state machine keeps
    /// [on its own disk](crate::StateMachine::make_durable). A checkpoint truncates the log like
    /// any snapshot, but is of no use to another node or as a backup.
    #[must_use]
    pub const fn is_checkpoint(self) -> bool {
        self.0 >> 80 == Self::CHECKPOINT
    }

    /// The ID of a snapshot whose state also has committed commands after `index`.
    pub(crate) const fn of_state_ahead(node: NodeId, index: Index) -> Self {
        Self(Self::AHEAD << 80 | (node.0 as u128) << 64 | index.0 as u128)
    }

    /// Whether the snapshot holds exactly the state at its index, so that a new log can start from
    /// it. False for a checkpoint, and for a snapshot that a restarted node took for a follower
    /// while its state on disk was ahead of the replayed log.
    #[must_use]
    pub const fn is_self_contained(self) -> bool {
        !self.is_checkpoint() && self.0 >> 80 != Self::AHEAD
    }
}

impl Field for SnapshotId {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes());
    }
    fn take(input: &mut wire::Decoder) -> Result<Self, wire::DecodeError> {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&input.slice(16, "snapshot id")?);
        Ok(Self(u128::from_le_bytes(bytes)))
    }
}

/// What a snapshot is, without its bytes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Manifest {
    /// Its name.
    pub id: SnapshotId,
    /// The last entry that it covers.
    pub index: Index,
    /// The epoch of that entry.
    pub epoch: Epoch,
    /// The membership that decides the entry after it.
    pub members: Membership,
    /// Memberships decided by then that take effect only at later entries, each with the entry that
    /// holds it. Empty where a change takes effect at once. A protocol that needs former memberships puts them before
    /// these, followed by the present one.
    pub coming: Vec<(Index, Membership)>,
    /// Bytes of the file.
    pub size: u64,
}

impl Manifest {
    /// Whether this is a full snapshot at the index of `checkpoint`, which it then replaces.
    #[must_use]
    pub fn completes(&self, checkpoint: &Self) -> bool {
        self.index == checkpoint.index && checkpoint.id.is_checkpoint() && !self.id.is_checkpoint()
    }
}

impl Field for Manifest {
    fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        self.index.put(out);
        self.epoch.put(out);
        self.members.put(out);
        self.coming.put(out);
        self.size.put(out);
    }
    fn take(input: &mut wire::Decoder) -> Result<Self, wire::DecodeError> {
        Ok(Self {
            id: Field::take(input)?,
            index: Field::take(input)?,
            epoch: Field::take(input)?,
            members: Field::take(input)?,
            coming: Field::take(input)?,
            size: Field::take(input)?,
        })
    }
}

impl Field for Epoch {
    fn put(&self, out: &mut Vec<u8>) {
        let [round, owner] = self.to_words();
        wire::put_varint(round, out);
        wire::put_varint(owner, out);
    }
    fn take(input: &mut wire::Decoder) -> Result<Self, wire::DecodeError> {
        Ok(Self::from_words([
            input.varint("epoch")?,
            input.varint("epoch")?,
        ]))
    }
}
