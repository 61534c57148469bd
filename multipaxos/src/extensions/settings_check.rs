//! Settings that must be the same on every node: quorum sizes and α. Heartbeats compare them.
//!
//! Quorums of different sizes need not intersect, so a leader could miss a value that another has
//! acknowledged. Every heartbeat therefore carries its sender's settings in the unused high bits of
//! the round number. If they differ, the receiver neither responds nor follows the sender. A leader
//! needs more than half of the nodes in one of the phases, so a single misconfigured node never
//! leads and never becomes ready.
//!
//! Each of the two nodes names the other in the warning that its driver shows.
//!
//! This check does not detect a rolling change, because the nodes with the new settings agree with
//! each other.

use crate::{
    config::Options, extensions::group::quorums_with_sizes, message::Message, node::MultiPaxos,
};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use consensus_core::NodeId;

/// The two highest bits belong to [`consensus_core::rest`].
const HAS_SETTINGS: u64 = 1 << 61;
const PHASE1_SHIFT: u32 = 54;
const PHASE2_SHIFT: u32 = 47;
const ALPHA_SHIFT: u32 = 40;
/// Mask of a seven-bit field. No group has this many members.
const FIELD_MASK: u64 = (1 << 7) - 1;

/// The round number without flags and settings.
pub(crate) const fn round_number(round: u64) -> u64 {
    round & ((1 << ALPHA_SHIFT) - 1)
}

/// The settings in a heartbeat's round.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    /// Of phases 1 and 2. `None` is the default, a majority.
    quorum_sizes: (Option<usize>, Option<usize>),
    alpha_hash: u64,
}

impl Settings {
    pub(crate) fn decode(round: u64) -> Option<Self> {
        let field = |shift: u32| round >> shift & FIELD_MASK;
        let size = |shift| Some(field(shift) as usize).filter(|size| *size > 0);
        (round & HAS_SETTINGS != 0).then(|| Self {
            quorum_sizes: (size(PHASE1_SHIFT), size(PHASE2_SHIFT)),
            alpha_hash: field(ALPHA_SHIFT),
        })
    }
}

impl Options {
    /// A hash of α in seven bits.
    const fn alpha_hash(&self) -> u64 {
        self.alpha.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - 7)
    }

    /// Encodes this node's settings into `round`.
    fn encode_into_round(&self, round: u64) -> u64 {
        let encode_size = |size: Option<usize>| size.map_or(0, |size| size as u64 & FIELD_MASK);
        let quorum_size_bits =
            encode_size(self.phase1) << PHASE1_SHIFT | encode_size(self.phase2) << PHASE2_SHIFT;
        round | HAS_SETTINGS | quorum_size_bits | self.alpha_hash() << ALPHA_SHIFT
    }
}

impl MultiPaxos {
    /// Builds a heartbeat that carries this node's settings.
    pub(crate) fn heartbeat_message(&self, round: u64) -> Message {
        let round = self.config.options.encode_into_round(round);
        Message::Heartbeat { round }
    }

    /// Records and returns whether the sender's settings match this node's. A heartbeat without
    /// settings matches.
    pub(crate) fn compare_settings(&mut self, from: NodeId, settings: Option<Settings>) -> bool {
        let settings_match = settings.is_none_or(|settings| self.has_settings_of(settings));
        let mismatched_peers = &mut self.heartbeats.mismatched_peers;
        if settings_match {
            mismatched_peers.remove(&from);
        } else {
            mismatched_peers.insert(from);
        }
        settings_match
    }

    fn has_settings_of(&self, peer: Settings) -> bool {
        let options = &self.config.options;
        if options.alpha_hash() != peer.alpha_hash {
            return false;
        }
        let peer_sizes = peer.quorum_sizes;
        let own_sizes = (options.phase1, options.phase2);
        // One node may configure a majority explicitly while the other uses the default.
        own_sizes == peer_sizes
            || self.memberships.active().iter().all(|c| {
                let peer_quorums = quorums_with_sizes(c.quorums.members().clone(), peer_sizes);
                peer_quorums == c.quorums
            })
    }

    /// A warning for the operator if any member has different settings.
    pub(crate) fn settings_mismatch_warning(&self) -> Option<String> {
        let mismatched_peers = self.heartbeats.mismatched_peers.iter();
        let mismatched_peers = mismatched_peers.filter(|node| self.heartbeats.has_peer(**node));
        let mismatched_peers: Vec<_> = mismatched_peers.map(ToString::to_string).collect();
        (!mismatched_peers.is_empty()).then(|| {
            format!(
                "`phase1`, `phase2` or `alpha` differs between this node and node {}, so neither follows the other: set them as \
                 on most nodes, and restart the node that differed",
                mismatched_peers.join(", ")
            )
        })
    }

    /// Whether `message` asks this node to follow a peer whose settings are known to differ.
    #[inline]
    pub(crate) fn is_from_mismatched_peer(&self, from: NodeId, message: &Message) -> bool {
        !self.heartbeats.mismatched_peers.is_empty()
            && self.heartbeats.mismatched_peers.contains(&from)
            && (message.leader_ballot().is_some() || matches!(message, Message::Prepare { .. }))
    }
}
