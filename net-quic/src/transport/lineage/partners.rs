//! Keeps two nodes apart that have formed quorums with different copies of a third node's disk.
//!
//! A node that has missed the fork of a peer's history accepts the copy, and the two can form a
//! quorum. The node's own lineage stays flawless, so the original's partner would accept it. Their
//! logs may then differ under the same terms or ballots, which no protocol can notice or repair.
//!
//! ```text
//! node 1 ── wrote with ── original of node 2 ─────┬───────── 90
//! node 3 ── wrote with ── copy of node 2          └ boot 2 ────── 70
//! ```
//!
//! So at each handshake, two nodes compare what they have seen of their other peers. They reject the
//! connection only if all of these hold for one disk:
//!
//! 1. They have seen different branches of its history, and records on each.
//! 2. Each node has written a record while it was connected to its branch. A node that has merely
//!    met a copy holds nothing from it, and is needed to outvote it.
//! 3. One of them has done so since it last heard from the other. Nodes that have stayed in contact
//!    have merged their logs already, and separating them would only cost the quorum.
//!
//! Either branch may have served the clients, so neither node stops. A side that is a majority keeps
//! serving, and the operator chooses the history.

use super::{Lineage, Relation, witness::PeerDisk};
use consensus_core::{Boot, DecodeError, Decoder, Field, NodeId};

/// When this node has worked with one disk of a peer. The positions are this node's own.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Partnership {
    /// The position when the peer was last heard.
    pub(crate) heard_at: u64,
    /// The position after the last record that was written during a connection to the peer.
    pub(crate) joint_position: u64,
    /// The peer's boot number at that time. Zero if there is no such record.
    pub(crate) joint_boot: Boot,
    /// While connected: the position up to which the two previous fields cover the records.
    pub(crate) connected_at: Option<u64>,
}

impl Partnership {
    /// Accounts for the records up to `position`, if the peer's start `peer_boot` is connected.
    pub(super) fn settled(self, position: u64, peer_boot: Boot) -> Self {
        if self.connected_at.is_none_or(|connected_at| connected_at >= position) {
            return self;
        }
        Self {
            joint_position: position,
            joint_boot: peer_boot,
            connected_at: Some(position),
            ..self
        }
    }

    /// Ends a stored connection, which has lasted until this node stopped at `position`.
    pub(crate) fn after_stop(self, position: u64, peer_boot: Boot) -> Self {
        if self.connected_at.is_none() {
            return self;
        }
        Self { heard_at: position, connected_at: None, ..self.settled(position, peer_boot) }
    }
}

/// What a node tells a peer about a third node's disk, with which it has written records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Partner {
    pub(crate) disk: PeerDisk,
    pub(crate) lineage: Lineage,
    /// See [`Partnership::joint_boot`].
    pub(crate) joint_boot: Boot,
    /// Whether the sender has written with this disk since it last heard from the receiver.
    pub(crate) is_news: bool,
}

impl Partner {
    /// Whether this branch has records beyond its fork from `other`, and the sender has written
    /// while it was connected to that part.
    fn has_worked_apart_from(&self, other: &Lineage) -> bool {
        let lineage = &self.lineage;
        let fork_position = lineage.last_common_start(other).map_or(0, |start| {
            lineage.end_position_of(start.boot).min(other.end_position_of(start.boot))
        });
        lineage.position > fork_position && self.joint_boot >= lineage.first_boot_apart_from(other)
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        self.disk == other.disk
            && (self.is_news || other.is_news)
            && has_forked(&self.lineage, &other.lineage)
            && self.has_worked_apart_from(&other.lineage)
            && other.has_worked_apart_from(&self.lineage)
    }
}

/// Whether no single directory can have had both lineages. An operator who accepts a copy overrides
/// the earlier generations.
fn has_forked(a: &Lineage, b: &Lineage) -> bool {
    let (earlier, later) =
        if a.current_start.boot <= b.current_start.boot { (a, b) } else { (b, a) };
    a.generation == b.generation
        && !matches!(later.relation_to(earlier), Relation::Same | Relation::Successor)
}

/// The node with whose different copies two nodes have written. Symmetric, so that both ends of a
/// connection reach the same result from the lists that they have exchanged.
pub(crate) fn find_fork(ours: &[Partner], theirs: &[Partner]) -> Option<NodeId> {
    let is_forked = |partner: &&Partner| theirs.iter().any(|other| partner.conflicts_with(other));
    ours.iter().filter(is_forked).map(|partner| partner.disk.0).min()
}

impl Field for Partnership {
    fn put(&self, out: &mut Vec<u8>) {
        self.heard_at.put(out);
        self.joint_position.put(out);
        self.joint_boot.put(out);
        self.connected_at.put(out);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            heard_at: Field::take(input)?,
            joint_position: Field::take(input)?,
            joint_boot: Field::take(input)?,
            connected_at: Field::take(input)?,
        })
    }
}

impl Field for Partner {
    fn put(&self, out: &mut Vec<u8>) {
        self.disk.put(out);
        self.lineage.put(out);
        self.joint_boot.put(out);
        self.is_news.put(out);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            disk: Field::take(input)?,
            lineage: Field::take(input)?,
            joint_boot: Field::take(input)?,
            is_news: Field::take(input)?,
        })
    }
}
