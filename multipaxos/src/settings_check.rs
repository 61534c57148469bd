//! Settings that must be the same on every node: quorum sizes and α. Heartbeats compare them.
//!
//! Quorums of different sizes need not intersect, so a leader could miss a value that another has
//! acknowledged. Every heartbeat therefore carries its sender's settings in the unused high bits of
//! the round number. If they differ, the receiver neither responds nor follows the sender. A leader
//! needs more than half of the nodes in one of the phases, so a single misconfigured node never
//! leads and never becomes ready.
//!
//! | sender | receiver runs the first release | receiver runs this release |
//! |---|---|---|
//! | first release | responds | responds: the heartbeat has no settings |
//! | this release | responds: the settings count as part of the round | responds if the settings match |
//!
//! Each of the two nodes names the other in the warning that its driver shows.
//!
//! This check does not detect a rolling change, because the nodes with the new settings agree with
//! each other.

use crate::{config::Options, group::quorums_of, message::Message, node::MultiPaxos};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use consensus_core::NodeId;

/// The two highest bits belong to [`consensus_core::rest`].
const HAS_SETTINGS: u64 = 1 << 61;
const PHASE1: u32 = 54;
const PHASE2: u32 = 47;
const ALPHA: u32 = 40;
/// Mask of a seven-bit field. No group has this many members.
const SIZE_MAX: u64 = (1 << 7) - 1;

/// The round number without flags and settings.
pub(crate) const fn number(round: u64) -> u64 {
    round & ((1 << ALPHA) - 1)
}

/// Extracts a quorum size from a round. Zero encodes the default, a majority.
const fn size_in(round: u64, shift: u32) -> Option<usize> {
    match round >> shift & SIZE_MAX {
        0 => None,
        size => Some(size as usize),
    }
}

/// Extracts the seven-bit hash of α from a round.
const fn alpha_in(round: u64) -> u64 {
    round >> ALPHA & SIZE_MAX
}

impl Options {
    /// Encodes this node's settings into `round`.
    fn marked(&self, round: u64) -> u64 {
        let size = |size: Option<usize>| size.map_or(0, |size| size as u64 & SIZE_MAX);
        let alpha = self.alpha.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - 7);
        let sizes = size(self.phase1) << PHASE1 | size(self.phase2) << PHASE2;
        round | HAS_SETTINGS | sizes | alpha << ALPHA
    }
}

impl MultiPaxos {
    /// Builds a heartbeat that carries this node's settings.
    pub(crate) fn heartbeat(&self, round: u64) -> Message {
        let round = self.config.options.marked(round);
        Message::Heartbeat { round }
    }

    /// Records and returns whether the sender's settings match this node's. A heartbeat without
    /// settings matches.
    pub(crate) fn compare_settings(&mut self, from: NodeId, round: u64) -> bool {
        let agrees = round & HAS_SETTINGS == 0 || self.has_settings_of(round);
        let others = &mut self.heartbeats.others;
        if agrees {
            others.remove(&from);
        } else {
            others.insert(from);
        }
        agrees
    }

    fn has_settings_of(&self, round: u64) -> bool {
        let options = &self.config.options;
        if alpha_in(options.marked(0)) != alpha_in(round) {
            return false;
        }
        let peer_sizes = (size_in(round, PHASE1), size_in(round, PHASE2));
        let own_sizes = (options.phase1, options.phase2);
        // One node may configure a majority explicitly while the other uses the default.
        own_sizes == peer_sizes
            || self.group.active().iter().all(|c| {
                let peer_quorums = quorums_of(c.quorums.members().clone(), peer_sizes);
                peer_quorums == c.quorums
            })
    }

    /// A warning for the operator if any member has different settings.
    pub(crate) fn settings_differ(&self) -> Option<String> {
        let others = self.heartbeats.others.iter();
        let others = others.filter(|node| self.heartbeats.has_peer(**node));
        let others: Vec<_> = others.map(ToString::to_string).collect();
        (!others.is_empty()).then(|| {
            format!(
                "`phase1`, `phase2` or `alpha` differs between this node and node {}, so neither follows the other: set them as \
                 on most nodes, and restart the node that differed",
                others.join(", ")
            )
        })
    }

    /// Whether `message` asks this node to follow a peer whose settings are known to differ.
    #[inline]
    pub(crate) fn is_from_mismatched_peer(&self, from: NodeId, message: &Message) -> bool {
        !self.heartbeats.others.is_empty()
            && self.heartbeats.others.contains(&from)
            && (message.leader_ballot().is_some() || matches!(message, Message::Prepare { .. }))
    }
}
