//! Why a node fails, and why it drops a message.

use super::StoreError;
use crate::{DecodeError, Index, NodeId, RecoverError};
use alloc::string::String;
use core::fmt;

/// An error of a [`Node`](super::Node).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The members or the options are invalid.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// `open` was given a store that holds no node.
    #[error(
        "the store is blank: use `create` or `create_from` for a new cluster, or `join` to replace a lost store of a replicated log"
    )]
    BlankStore,
    /// `create` or `join` was given a store that holds a node.
    #[error("the store already holds a node: use `open` to restart it")]
    UsedStore,
    /// The store holds another node.
    #[error("the store belongs to node {node} of {protocol}: open this node's own store")]
    ForeignStore {
        /// The owner's ID.
        node: NodeId,
        /// The owner's protocol.
        protocol: String,
    },
    /// An option on which past decisions depend, such as a quorum size, has changed.
    #[error("the setting `{name}` cannot change: set it to {stored} again")]
    SettingChanged {
        /// The setting.
        name: String,
        /// Its value when the node was created.
        stored: String,
    },
    /// The store did not return the blocks that it was given.
    #[error("the store is damaged, so treat it as lost: {0}")]
    Damaged(&'static str),
    /// A stored block cannot be decoded.
    #[error("the store is damaged, or needs the newer release that wrote it: {0}")]
    Decode(#[from] DecodeError),
    /// The stored records contradict each other.
    #[error("the store is damaged, so treat it as lost: {0}")]
    Recover(#[from] RecoverError),
    /// A call to the store failed, and the node has stopped.
    #[error("the store failed: {0}; reopen the store and the node once it works again")]
    Store(#[source] StoreError),
    /// An earlier step failed, so the state in memory may be ahead of the store.
    #[error("the node stopped when its store failed: reopen the store and the node")]
    Stopped,
    /// The time is earlier than that of the previous step. The node is unchanged.
    #[error("the time went backwards: use a monotonic clock")]
    TimeWentBack,
    /// No longer returned: only memory limits the size of a snapshot.
    #[error(
        "a snapshot of {0} bytes exceeds 256 MiB: use `consensus_core::runtime`, which streams snapshots"
    )]
    SnapshotTooLarge(usize),
    /// A snapshot claims an entry that the application was given neither in this start nor in an
    /// earlier one. The node is unchanged.
    #[error(
        "the snapshot claims entry {index}, but the events taken end at {last_taken}: pass the index of the last applied command"
    )]
    #[non_exhaustive]
    SnapshotAhead {
        /// The snapshot's index.
        index: Index,
        /// The last entry that `next_event` has returned since the node was opened.
        last_taken: Index,
    },
    /// A state was handed in that includes no entry of the log. The node is unchanged.
    #[error(
        "a snapshot must include an entry of the log: use `create_from` to start a cluster from a state"
    )]
    EmptyLog,
    /// [`NodeOptions::cluster`](super::NodeOptions::cluster) is not the ID that the node was created with.
    #[error(
        "the store was not created with this cluster ID: use the options of its own cluster, or `join` with a blank store"
    )]
    OtherCluster,
}

/// The error of [`Node::try_open`](super::Node::try_open), which gives the store back.
#[derive(thiserror::Error)]
#[error("{error}")]
#[non_exhaustive]
pub struct OpenFailure<S> {
    /// Why the node did not open.
    pub error: NodeError,
    /// The store. Nothing was written to it, unless the error is [`NodeError::Store`].
    pub store: S,
}

impl<S> fmt::Debug for OpenFailure<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenFailure").field("error", &self.error).finish_non_exhaustive()
    }
}

/// Why a [`Node`](super::Node) dropped a message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DropReason {
    /// The bytes are not a message.
    #[error(
        "the message is malformed or from a newer release ({0}): check the transport's framing"
    )]
    Malformed(#[from] DecodeError),
    /// The message has another sender or receiver than the transport says.
    #[error("the message has another sender or receiver: check the transport's addresses")]
    Misrouted,
    /// The nodes differ in their protocol, their initial members or a cluster-wide option.
    #[error("the setting `{0}` differs between the two nodes: give them the same value")]
    SettingDiffers(String),
    /// The sender is a member with another store.
    #[error(
        "the sender is a member with another store: put that back, or remove the sender and let it `join`"
    )]
    SenderReplaced,
    /// The sender knows this node with another store.
    #[error(
        "the sender knows this node with another store: put that back, or remove this node and let it `join`"
    )]
    ReceiverReplaced,
    /// The nodes differ in their [cluster ID](super::NodeOptions::cluster), or only one has an ID.
    #[error(
        "the sender belongs to another cluster: stop it, or let it `join` with a blank store and this cluster's ID"
    )]
    OtherCluster,
    /// Two initial members were created from different states.
    #[error(
        "the nodes were created from different states: pass the same index and bytes to `create_from` on all members"
    )]
    OtherInitialState,
    /// The sender runs Raft or Multi-Paxos of a release before 0.1.4.
    #[error(
        "the sender runs a release before 0.1.4: upgrade through each release, or stop all nodes and upgrade them together"
    )]
    SenderTooOld,
}
