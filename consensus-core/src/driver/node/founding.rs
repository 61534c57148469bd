//! Creates a cluster from a state, and keeps it apart from the cluster that the state came from.

use super::{
    DropReason, Node, NodeError, NodeOptions, NodeProtocol, Store,
    journal::{Metadata, Stored},
    snapshots::snapshot_id,
};
use crate::{
    Algorithm, ClusterId, DecodeError, Decoder, DiskId, Epoch, Field, Index, Lsn, NodeId,
    contract::replicated_log::{Event, History, Manifest, Member, Membership, Request},
    log::{EntryKind, Run},
};
use alloc::{format, vec::Vec};
use bytes::Bytes;
use twox_hash::XxHash64;

/// The cluster that a node belongs to. Part of its metadata and of its messages' headers.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub(super) cluster: ClusterId,
    /// The checksum of the initial state and its index, or zero without one. A node that joined
    /// later does not know it.
    state_checksum: Option<u64>,
}

impl Origin {
    pub(super) const fn without_state(cluster: ClusterId) -> Self {
        Self { cluster, state_checksum: Some(0) }
    }

    pub(super) const fn of_joining_node(cluster: ClusterId) -> Self {
        Self { cluster, state_checksum: None }
    }

    /// The logs of nodes with different origins may seem to match although their states differ.
    pub(super) fn check_peer(own: Option<Self>, peer: Option<Self>) -> Result<(), DropReason> {
        if own.map(|origin| origin.cluster) != peer.map(|origin| origin.cluster) {
            return Err(DropReason::OtherCluster);
        }
        match [own, peer].map(|origin| origin?.state_checksum) {
            [Some(own), Some(peer)] if own != peer => Err(DropReason::OtherInitialState),
            _ => Ok(()),
        }
    }
}

impl Field for Origin {
    fn put(&self, out: &mut Vec<u8>) {
        (self.cluster, self.state_checksum).put(out);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let (cluster, state_checksum) = Field::take(input)?;
        Ok(Self { cluster, state_checksum })
    }
}

/// The end of a surviving node's log: see [`Node::log_tail`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogTail {
    /// The [rank](History::rank) of this survivor's log. Under Multi-Paxos, the survivor with the
    /// greatest position may still lack commands that another has applied.
    #[deprecated(since = "0.1.6", note = "use `LogTail::combine`")]
    pub position: (Epoch, Index),
    /// The commands after the last event that was taken. Some may have been acknowledged to clients,
    /// and others may never have been committed.
    pub commands: Vec<Run>,
    /// Whether the node stores later commands that are left out. Multi-Paxos accepts them although it
    /// has missed an earlier one, without which they cannot be applied. They may have been acknowledged.
    pub has_gap: bool,
    history: History,
    /// The last entry that the application has taken.
    last_taken: Index,
}

impl LogTail {
    /// Chooses among the tails of one cluster's survivors, by [`History::combine`]. Returns the
    /// position in `tails` of the survivor whose state to continue, and the tail to apply to that
    /// state. This tail includes the commands that only other survivors hold, and
    /// [has a gap](Self::has_gap) if any of them has.
    ///
    /// `None` if `tails` is empty.
    #[must_use]
    pub fn combine(tails: &[Self]) -> Option<(usize, Self)> {
        let (position, history) = History::combine(tails.iter().map(|tail| &tail.history))?;
        let has_gap = tails.iter().any(|tail| tail.has_gap);
        Some((position, Self::new(history, tails.get(position)?.last_taken, has_gap)))
    }

    #[allow(deprecated, reason = "released programs read the position")]
    fn new(history: History, last_taken: Index, has_gap: bool) -> Self {
        let runs = history.runs.iter().filter(|entries| entries.kind() == EntryKind::Command);
        let commands =
            runs.filter_map(|entries| entries.cut(last_taken.next()..entries.last().next()));
        Self {
            position: history.rank(),
            commands: commands.collect(),
            has_gap,
            history,
            last_taken,
        }
    }
}

/// Import, restore and recovery under Raft and Multi-Paxos.
impl<P: Algorithm<Request = Request, Event = Event>, S: Store> Node<P, S> {
    /// Like [`create`](Self::create), but the new cluster starts from `state`, which the first
    /// [`Restore`](super::LogEvent::Restore) delivers. Its log continues after `index`: pass the last
    /// entry that a state of an earlier cluster includes, or else `Index(1)`.
    ///
    /// All `members` must be given the same index and bytes, and the same **new**
    /// [`NodeOptions::cluster`]. Nodes that differ in any of these drop each other's messages, so no
    /// survivor of an earlier cluster can take part. After a crash during this call,
    /// [`open`](Self::open) finds either the node or a blank store, with which this call can be
    /// repeated.
    ///
    /// # Errors
    /// As `create`, and if the options have no cluster ID or the index is zero.
    pub fn create_from(
        id: NodeId,
        members: &[NodeId],
        store: S,
        options: impl Into<NodeOptions<P::Options>>,
        index: Index,
        state: impl Into<Bytes>,
    ) -> Result<Self, NodeError> {
        let options = options.into();
        let state = state.into();
        let mut metadata = Self::initial_metadata(id, members, &store)?;
        let Some(cluster) = options.cluster else {
            let remedy = "set `NodeOptions::cluster` to a new random ID, the same on all members";
            return Err(NodeError::Config(remedy.into()));
        };
        if !(1..=u64::MAX / 4).contains(&index.0) {
            return Err(NodeError::Config(format!(
                "a state cannot end at entry {index}: pass its last applied index, or 1 for an import"
            )));
        }
        let state_checksum = Some(XxHash64::oneshot(index.0, &state));
        metadata.origin = Some(Origin { cluster, state_checksum });

        let member = |node: &NodeId| Member { node: *node, disk: DiskId(0), context: Bytes::new() };
        let mut voters: Vec<_> = members.iter().map(member).collect();
        voters.sort_unstable_by_key(|voter| voter.node);
        let snapshot_id = snapshot_id(id, index);
        let history = History::of_snapshot(Manifest {
            id: snapshot_id,
            index,
            epoch: P::own_epoch(Epoch::of_term(1)),
            members: Membership { voters, ..Membership::default() },
            coming: Vec::new(),
            size: state.len() as u64,
        });
        let records = P::founded_on(&history)
            .ok_or_else(|| NodeError::Config(format!("{} cannot start from a state", P::NAME)))?;
        let stored = Stored {
            records: (1..).map(Lsn).zip(records).collect(),
            snapshot: Some((snapshot_id, state)),
            checkpoint: None,
        };
        Self::format(metadata, store, &options, stored)
    }

    /// The commands that this node has stored but not delivered, for the recovery from a lost quorum.
    /// [`open`](Self::open) each survivor without connecting it, step it once, and apply its events.
    /// [`LogTail::combine`] then names a survivor and the commands to apply to its state, apart from
    /// those that a state on disk already includes. Pass the resulting state to
    /// [`create_from`](Self::create_from).
    ///
    /// `None` while a snapshot or other events remain to be taken, because the commands would not
    /// follow the application's state.
    #[must_use]
    pub fn log_tail(&self) -> Option<LogTail> {
        let history = self.protocol.history()?;
        let last_taken = self.log.snapshots.last_taken;
        let has_started = self.log.last_delivered >= self.log.snapshots.newest_index();
        if !has_started || !self.events.is_empty() {
            return None;
        }
        let has_gap = self.protocol.view()?.last > history.last();
        Some(LogTail::new(history, last_taken, has_gap))
    }
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    pub(super) fn initial_metadata(
        id: NodeId,
        members: &[NodeId],
        store: &S,
    ) -> Result<Metadata, NodeError> {
        if !members.contains(&id) {
            return Err(NodeError::Config(format!("the members must include node {id}")));
        }
        Ok(Metadata::new(P::NAME, id, store.id(), members))
    }
}
