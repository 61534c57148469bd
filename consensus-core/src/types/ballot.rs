//! Leadership epochs: the [`Ballot`] of the Paxos family, and [`Epoch`], which lets a log run hold
//! either a ballot or a Raft term.

use crate::{Boot, NodeId};
use core::fmt;

/// A ballot number [Lamport01 §2.2]. Ballots are totally ordered, and each belongs to one
/// incarnation of one node.
///
/// They are compared by round, then node, then boot. Two nodes never share a ballot, and neither do
/// two incarnations of one node. A proposer therefore never reuses a ballot after a restart,
/// without having to write to disk in every round.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Ballot {
    /// Counts attempts; see [`Ballot::ROUND_LIMIT`].
    pub round: u64,
    /// The only node that may propose under this ballot.
    pub node: NodeId,
    /// The incarnation of that node.
    pub boot: Boot,
}

impl Ballot {
    /// Lower than every ballot that a node can own.
    pub const ZERO: Self = Self { round: 0, node: NodeId(0), boot: Boot(0) };

    /// Rounds at or above this limit come from a faulty or hostile peer and are rejected: a node
    /// that adopted such a round could never exceed it.
    pub const ROUND_LIMIT: u64 = 1 << 62;

    /// The first ballot of incarnation `boot` of `node`.
    #[inline]
    #[must_use]
    pub const fn first(node: NodeId, boot: Boot) -> Self {
        Self { round: 1, node, boot }
    }

    /// A ballot of the same owner in the first round above both `self` and `seen_ballot`. Returns `None`
    /// if the rounds are exhausted, which only a hostile peer can cause.
    #[inline]
    #[must_use]
    pub fn above(self, seen_ballot: Self) -> Option<Self> {
        let round = self.round.max(seen_ballot.round).checked_add(1)?;
        (round < Self::ROUND_LIMIT).then_some(Self { round, ..self })
    }

    /// Whether a correct node could have produced this ballot.
    #[inline]
    #[must_use]
    pub const fn is_sound(self) -> bool {
        self.round > 0 && self.round < Self::ROUND_LIMIT && self.node.0 > 0
    }
}

impl fmt::Display for Ballot {
    /// Formats as `round.node`, followed by the boot from the second incarnation on: `7.2`,
    /// `7.2.3`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.round, self.node)?;
        if self.boot.0 > 1 { write!(f, ".{}", self.boot) } else { Ok(()) }
    }
}

/// The Raft term or ballot in which a log run was appended. Epochs have the same order as the terms
/// or ballots that they hold.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(feature = "typed", derive(serde::Serialize, serde::Deserialize))]
pub struct Epoch {
    round: u64,
    owner: u64,
}

impl Epoch {
    /// Lower than every other epoch.
    pub const ZERO: Self = Self { round: 0, owner: 0 };

    /// The epoch of a Raft term, which has no owner.
    #[inline]
    #[must_use]
    pub const fn of_term(term: u64) -> Self {
        Self { round: term, owner: 0 }
    }

    /// The Raft term, or the round of the ballot.
    #[inline]
    #[must_use]
    pub const fn round(self) -> u64 {
        self.round
    }

    /// The ballot. Meaningful only if the epoch was created from one.
    #[inline]
    #[must_use]
    pub const fn ballot(self) -> Ballot {
        Ballot {
            round: self.round,
            node: NodeId((self.owner >> 32) as u16),
            boot: Boot(self.owner as u32),
        }
    }

    /// The two words that represent the epoch in logs and wire frames.
    #[inline]
    #[must_use]
    pub const fn to_words(self) -> [u64; 2] {
        [self.round, self.owner]
    }

    /// The inverse of [`Epoch::to_words`].
    #[inline]
    #[must_use]
    pub const fn from_words(words: [u64; 2]) -> Self {
        Self { round: words[0], owner: words[1] }
    }
}

impl From<Ballot> for Epoch {
    #[inline]
    fn from(ballot: Ballot) -> Self {
        Self {
            round: ballot.round,
            owner: u64::from(ballot.node.0) << 32 | u64::from(ballot.boot.0),
        }
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.owner == 0 { write!(f, "{}", self.round) } else { self.ballot().fmt(f) }
    }
}
