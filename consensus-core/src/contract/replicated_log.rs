//! Replicated log contract: agreement on a sequence of commands.
//!
//! Every protocol that implements this contract guarantees:
//! 1. *State machine safety*: the concatenated runs of [`Event::Committed`] are a prefix of one
//!    sequence, which is the same on all nodes and never changes.
//! 2. A command is committed at most once for each time it was proposed.
//! 3. *Read freshness*: the index of an [`Event::ReadReady`] covers every command that was
//!    committed anywhere before the read was requested. The application responds once it has
//!    applied that index.
//! 4. [`Event::LeaderChanged`] is never skipped, and its epochs never decrease.
//! 5. Snapshots are exchanged as [`Manifest`]s only; the driver transfers the bytes.

pub use super::history::History;
pub use super::view::{LogRole, LogView, PeerView};

use crate::{
    DiskId, Epoch, Field, Index, NodeId, Token,
    log::{Commands, Run},
    wire,
};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;

/// A request from the application to its node. Rare variants are boxed, because every command
/// passes through queues of this type.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Request {
    /// Append commands to the log. Followed by [`Event::Rejected`], or by [`Event::Appended`] when
    /// there is a token; and by [`Event::Committed`] if they survive.
    Propose {
        /// If set, [`Event::Appended`] reports the index of the first command.
        token: Option<Token>,
        /// One or more.
        commands: Commands,
    },
    /// A linearizable read, at the leader or, if the protocol forwards reads, at any node.
    /// Completed by [`Event::ReadReady`] or [`Event::Rejected`].
    Read {
        /// Identifies the request in its response.
        token: Token,
    },
    /// Change the group's membership. Completed by [`Event::MembersChanged`] (on append) or
    /// [`Event::Rejected`].
    ChangeMembers {
        /// Identifies the request in its response.
        token: Token,
        /// The changes, applied atomically.
        changes: Vec<MemberChange>,
    },
    /// Transfer leadership. Completed by [`Event::LeaderChanged`] or [`Event::Rejected`]. The leader
    /// first commits the proposals that it has accepted, and rejects new ones as [`Reason::Busy`].
    TransferLeadership {
        /// Identifies the request in its response.
        token: Token,
        /// The target; `None` selects the most up-to-date follower.
        to: Option<NodeId>,
    },
    /// Stop waiting for a request, which may still be executed. No new events are emitted for this
    /// token. One that is already waiting for the disk may still arrive, so never reuse a token.
    Cancel {
        /// The request.
        token: Token,
    },
    /// A local snapshot is complete, durable and verified, so the entries that it covers may be
    /// compacted.
    SnapshotTaken(Box<Manifest>),
    /// A snapshot transfer made progress. Counts as contact with `peer`, on both sides.
    SnapshotProgress {
        /// The other side of the transfer.
        peer: NodeId,
        /// The snapshot.
        id: SnapshotId,
        /// Bytes so far.
        bytes: u64,
    },
    /// A snapshot announced by a leader has been received, synced and verified.
    SnapshotReceived {
        /// The node that sent it.
        from: NodeId,
        /// The snapshot's manifest.
        manifest: Box<Manifest>,
    },
    /// A transfer failed and may be retried.
    SnapshotFailed {
        /// The other side.
        peer: NodeId,
        /// The snapshot.
        id: SnapshotId,
    },
}

/// An event that the node reports to its application.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Event {
    /// These entries are committed, and follow those of the previous event. After a restart, all
    /// entries since the newest snapshot are reported again: the application starts from that
    /// snapshot, or from an empty state.
    Committed(Run),
    /// The commands of a proposal with a token were appended from index `first`, in `epoch`. If an
    /// entry of another epoch commits there, they certainly do not. Delivery may be deferred until
    /// the [next event](Self::can_wait).
    Appended {
        /// The proposal.
        token: Token,
        /// The index of its first command.
        first: Index,
        /// The epoch of its entries.
        epoch: Epoch,
    },
    /// The read may be served once `index` is applied.
    ReadReady {
        /// The read.
        token: Token,
        /// The index that must be applied first.
        index: Index,
    },
    /// The leader known to this node has changed.
    LeaderChanged {
        /// Never decreases. It is new each time a node becomes leader, even after a restart, so a
        /// [`LogClock`](crate::LogClock) can tell one leader's clock from its predecessor's.
        epoch: Epoch,
        /// The leader; `None` during an election.
        leader: Option<NodeId>,
    },
    /// The current membership. Emitted at startup, on append, when a truncation restores the
    /// previous one, and when a removed node learns of its removal from a peer because its own log
    /// lacks the change.
    MembersChanged {
        /// The index of the membership entry; zero for the initial membership.
        index: Index,
        /// The members.
        members: Box<Membership>,
    },
    /// Send a local snapshot to a peer that is too far behind: the newest one, or an earlier one
    /// whose transfer can resume. Has no effect if that transfer is already in progress.
    ///
    /// A [checkpoint](SnapshotId::is_checkpoint) is never sent. The application takes a full
    /// snapshot instead, which the protocol orders as soon as it gets [`Request::SnapshotTaken`].
    SendSnapshot {
        /// The receiver.
        to: NodeId,
        /// The snapshot's manifest.
        manifest: Box<Manifest>,
    },
    /// Replace the state with this snapshot. The next committed entries follow it.
    Restore(Box<Manifest>),
    /// The request was certainly not executed.
    Rejected {
        /// The request; none for a proposal without a token.
        token: Option<Token>,
        /// The reason, which says where to retry.
        reason: Reason,
    },
}

impl Request {
    /// The size of the commands, if this is a proposal.
    #[must_use]
    pub const fn proposed_bytes(&self) -> Option<usize> {
        match self {
            Self::Propose { commands, .. } => Some(commands.payload_bytes()),
            _ => None,
        }
    }
}

impl Event {
    /// Whether the application needs this event only to interpret later ones, so that no thread has
    /// to be woken for it.
    #[must_use]
    pub const fn can_wait(&self) -> bool {
        matches!(self, Self::Appended { .. })
    }
}

/// Why a request was certainly not executed, and whether and where to retry.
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
    /// Retry once the pending membership change is committed.
    ChangePending {
        /// The index of that change.
        index: Index,
    },
    /// Retry when this node has caught up.
    TooFarBehind {
        /// The node that is behind.
        node: NodeId,
    },
    /// Do not retry: the request is invalid, such as the removal of the last voter.
    Impossible,
    /// A leadership transfer timed out, and the leader has resumed serving.
    TransferFailed,
}

/// One change of membership.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum MemberChange {
    /// Add a node that receives the log but does not vote.
    AddLearner(Member),
    /// Make a learner a voter. Rejected while it lags.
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
    /// The ID of the disk that it was added with; zero if none was given.
    pub disk: DiskId,
    /// Application data, such as an address for the transport. Opaque to the protocol.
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

/// Whether the voters can continue without those of the previous membership.
///
/// In Multi-Paxos, the previous voters decide the slots before a change takes effect. They are
/// needed until a quorum of the new voters durably knows those slots to be chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Handover {
    /// This node waits for no voter.
    Complete,
    /// This node waits for the reports of the new voters.
    InProgress,
    /// This node lacks such reports, and reaches no quorum.
    Stalled,
}

/// All members of a group. While `outgoing` is not empty, both sets of voters must agree.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Membership {
    /// The nodes that vote.
    pub voters: Vec<Member>,
    /// The previous voters, which also vote during joint consensus.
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

/// Identifies one snapshot of one node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct SnapshotId(pub u128);

impl SnapshotId {
    /// The upper 48 bits of a checkpoint's ID. A single bit would misread random IDs.
    const CHECKPOINT_PREFIX: u128 = 0xc4ec_4b01_2700;
    /// The same for a snapshot whose state is ahead of its index.
    const STATE_AHEAD_PREFIX: u128 = 0xc4ec_4b01_2701;

    /// The ID of the checkpoint of `node` at `index`.
    #[must_use]
    pub const fn of_checkpoint(node: NodeId, index: Index) -> Self {
        Self(Self::CHECKPOINT_PREFIX << 80 | (node.0 as u128) << 64 | index.0 as u128)
    }

    /// Whether this is a checkpoint: a snapshot without the state, which the state machine keeps
    /// [on its own disk](crate::StateMachine::make_durable). A checkpoint truncates the log like
    /// any snapshot, but is of no use to another node or as a backup.
    #[must_use]
    pub const fn is_checkpoint(self) -> bool {
        self.0 >> 80 == Self::CHECKPOINT_PREFIX
    }

    /// The ID of a snapshot whose state also has committed commands after `index`.
    pub(crate) const fn of_state_ahead(node: NodeId, index: Index) -> Self {
        Self(Self::STATE_AHEAD_PREFIX << 80 | (node.0 as u128) << 64 | index.0 as u128)
    }

    /// Whether the snapshot holds exactly the state at its index, so that a new log can start from
    /// it. False for a checkpoint, and for a snapshot that a restarted node took for a follower
    /// while its state on disk was ahead of the replayed log.
    #[must_use]
    pub const fn is_self_contained(self) -> bool {
        !self.is_checkpoint() && self.0 >> 80 != Self::STATE_AHEAD_PREFIX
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

/// A snapshot's metadata.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Manifest {
    /// Its ID.
    pub id: SnapshotId,
    /// The last entry that it covers.
    pub index: Index,
    /// The epoch of that entry.
    pub epoch: Epoch,
    /// The membership that decides the entry after it.
    pub members: Membership,
    /// Memberships that were decided by then but take effect later, each with the index of its
    /// entry. Empty if changes take effect immediately. A protocol that needs former memberships
    /// lists them first, followed by the current one.
    pub coming: Vec<(Index, Membership)>,
    /// The file size in bytes.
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
        Ok(Self::from_words([input.varint("epoch")?, input.varint("epoch")?]))
    }
}
