//! Quorum systems: which sets of nodes may decide. Intersection is checked once, when a quorum
//! system is constructed, and not on use.

use crate::NodeId;
use alloc::vec::Vec;

/// Why a quorum system is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QuorumError {
    /// The member list is empty.
    #[error("a group needs at least one member")]
    NoMembers,
    /// The same node is listed twice.
    #[error("node {0} is named twice among the members")]
    Duplicate(NodeId),
    /// More members than [`Tally`] can count.
    #[error("{0} members are more than the {max} that one group can have", max = Members::MAX)]
    TooMany(usize),
    /// The quorum size is zero or exceeds the number of members.
    #[error("a quorum of {size} is impossible with {members} members")]
    Size {
        /// The requested quorum size.
        size: usize,
        /// The number of members.
        members: usize,
    },
    /// A phase 1 quorum and a phase 2 quorum could be disjoint \[Howard16\].
    #[error(
        "phase 1 quorum {phase1} + phase 2 quorum {phase2} must exceed {members} members, so that any two overlap"
    )]
    NoOverlap {
        /// Nodes in a phase 1 quorum.
        phase1: usize,
        /// Nodes in a phase 2 quorum.
        phase2: usize,
        /// The number of members.
        members: usize,
    },
}

/// The members of a group, sorted by node ID.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Members(Vec<NodeId>);

impl Members {
    /// The maximum number of members in a group: the number of bits in a [`Tally`].
    pub const MAX: usize = 64;

    /// Creates the set from nodes in any order.
    ///
    /// # Errors
    /// If `nodes` is empty, contains a duplicate or has more than [`Members::MAX`] elements.
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> Result<Self, QuorumError> {
        let mut nodes: Vec<NodeId> = nodes.into_iter().collect();
        nodes.sort_unstable();
        if nodes.is_empty() {
            return Err(QuorumError::NoMembers);
        }
        if let Some(pair) = nodes.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(QuorumError::Duplicate(pair[0]));
        }
        if nodes.len() > Self::MAX {
            return Err(QuorumError::TooMany(nodes.len()));
        }
        Ok(Self(nodes))
    }

    /// The number of members.
    #[inline]
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Whether `node` is a member.
    #[inline]
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.position(node).is_some()
    }

    /// The position of `node` among the sorted members.
    #[inline]
    #[must_use]
    pub fn position(&self, node: NodeId) -> Option<usize> {
        self.0.iter().position(|member| *member == node)
    }

    /// All members, in ascending order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.0.iter().copied()
    }

    /// All members except `node`, in ascending order.
    #[inline]
    pub fn others(&self, node: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.iter().filter(move |member| *member != node)
    }
}

/// The members that have responded. A set rather than a counter, so that a duplicate response is
/// not counted twice.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Tally(u64);

impl Tally {
    /// The empty tally.
    pub const EMPTY: Self = Self(0);

    /// Adds `node` and returns whether it was newly added. A non-member is never counted.
    #[inline]
    pub fn add(&mut self, members: &Members, node: NodeId) -> bool {
        let Some(position) = members.position(node) else {
            return false;
        };
        let bits_before = self.0;
        self.0 |= 1 << position;
        self.0 != bits_before
    }

    /// Whether `node` is counted.
    #[inline]
    #[must_use]
    pub fn has(self, members: &Members, node: NodeId) -> bool {
        members.position(node).is_some_and(|position| self.0 & (1 << position) != 0)
    }

    /// The number of members counted.
    #[inline]
    #[must_use]
    pub const fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    /// The number of members counted both here and in `other`, a tally over the same members.
    #[inline]
    #[must_use]
    pub const fn common(self, other: Self) -> usize {
        (self.0 & other.0).count_ones() as usize
    }

    /// The members counted, in ascending order.
    pub fn iter(self, members: &Members) -> impl Iterator<Item = NodeId> + '_ {
        members.iter().enumerate().filter(move |(i, _)| self.0 & (1 << i) != 0).map(|(_, n)| n)
    }
}

/// The smallest number of nodes that is more than half of `member_count`.
#[inline]
#[must_use]
pub const fn majority(member_count: usize) -> usize {
    member_count / 2 + 1
}

/// Quorums defined by a size per phase \[Howard16\]. Every phase 1 quorum intersects every phase 2
/// quorum; two quorums of the same phase need not intersect.
///
/// ```
/// use consensus_core::{Flexible, Members, NodeId};
/// let members = Members::new((1..=4).map(NodeId)).unwrap();
/// assert!(Flexible::new(members.clone(), 3, 2).is_ok());
/// assert!(Flexible::new(members, 2, 2).is_err());
/// ```
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Flexible {
    members: Members,
    phase1: usize,
    phase2: usize,
}

impl Flexible {
    /// Creates a system in which phase 1 needs `phase1_size` members and phase 2 needs `phase2_size`.
    ///
    /// # Errors
    /// If a size is out of range, or if quorums of the two phases could be disjoint.
    pub fn new(
        members: Members,
        phase1_size: usize,
        phase2_size: usize,
    ) -> Result<Self, QuorumError> {
        let member_count = members.count();
        for size in [phase1_size, phase2_size] {
            if size == 0 || size > member_count {
                return Err(QuorumError::Size { size, members: member_count });
            }
        }
        if phase1_size + phase2_size <= member_count {
            return Err(QuorumError::NoOverlap {
                phase1: phase1_size,
                phase2: phase2_size,
                members: member_count,
            });
        }
        Ok(Self { members, phase1: phase1_size, phase2: phase2_size })
    }

    /// Majorities in both phases.
    #[must_use]
    pub fn majority(members: Members) -> Self {
        let size = majority(members.count());
        Self { members, phase1: size, phase2: size }
    }

    /// All members.
    #[inline]
    #[must_use]
    pub const fn members(&self) -> &Members {
        &self.members
    }

    /// The size of a phase 1 quorum.
    #[inline]
    #[must_use]
    pub const fn phase1_size(&self) -> usize {
        self.phase1
    }

    /// The size of a phase 2 quorum.
    #[inline]
    #[must_use]
    pub const fn phase2_size(&self) -> usize {
        self.phase2
    }

    /// Whether `tally` is a phase 1 quorum.
    #[inline]
    #[must_use]
    pub const fn is_phase1(&self, tally: Tally) -> bool {
        tally.count() >= self.phase1
    }

    /// Whether `tally` is a phase 2 quorum.
    #[inline]
    #[must_use]
    pub const fn is_phase2(&self, tally: Tally) -> bool {
        tally.count() >= self.phase2
    }
}

/// The voters of a replicated log: one set of members or, during a membership change, two sets that
/// must both agree (joint consensus) [Ongaro14 §4.3].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Joint {
    incoming: Members,
    outgoing: Option<Members>,
}

impl Joint {
    /// A configuration with a single set of voters.
    #[must_use]
    pub const fn simple(members: Members) -> Self {
        Self { incoming: members, outgoing: None }
    }

    /// A joint configuration, in which both sets must agree.
    #[must_use]
    pub const fn both(incoming: Members, outgoing: Members) -> Self {
        Self { incoming, outgoing: Some(outgoing) }
    }

    /// The voters that remain after any change in progress.
    #[inline]
    #[must_use]
    pub const fn incoming(&self) -> &Members {
        &self.incoming
    }

    /// The old voters, while a membership change is in progress.
    #[inline]
    #[must_use]
    pub const fn outgoing(&self) -> Option<&Members> {
        self.outgoing.as_ref()
    }

    /// Whether `node` votes in either set.
    #[inline]
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.incoming.contains(node) || self.outgoing.as_ref().is_some_and(|o| o.contains(node))
    }

    /// Whether the nodes for which `agrees` holds are a majority of each set.
    #[inline]
    pub fn is_quorum(&self, mut agrees: impl FnMut(NodeId) -> bool) -> bool {
        let mut has_majority = |members: &Members| {
            members.iter().filter(|node| agrees(*node)).count() >= majority(members.count())
        };
        has_majority(&self.incoming) && self.outgoing.as_ref().is_none_or(has_majority)
    }

    /// The highest value that a majority of each set has reached, such as a commit index.
    #[inline]
    pub fn reached(&self, mut value_of: impl FnMut(NodeId) -> u64) -> u64 {
        let mut majority_value = |members: &Members| {
            let count = members.count();
            // Groups are small, so sorting an array on the stack is faster than allocating. Most
            // are so small that zeroing the large array would cost more than the sort.
            let (mut small_buffer, mut large_buffer);
            let values: &mut [u64] = if count <= 8 {
                small_buffer = [0; 8];
                &mut small_buffer
            } else {
                large_buffer = [0; Members::MAX];
                &mut large_buffer
            };
            for (value, node) in values.iter_mut().zip(members.iter()) {
                *value = value_of(node);
            }
            values[..count].sort_unstable();
            values[count - majority(count)]
        };
        let incoming_value = majority_value(&self.incoming);
        self.outgoing
            .as_ref()
            .map_or(incoming_value, |outgoing| incoming_value.min(majority_value(outgoing)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(count: u16) -> Members {
        Members::new((1..=count).map(NodeId)).expect("distinct ids")
    }

    /// Any two quorums of opposite phases share a member, checked against every pair of sets.
    #[test]
    fn flexible_quorums_overlap_exactly_when_the_sizes_say_so() {
        for member_count in 1..=5u16 {
            for phase1_size in 1..=usize::from(member_count) {
                for phase2_size in 1..=usize::from(member_count) {
                    let sets_of_size = |size: usize| {
                        (0u32..1 << member_count).filter(move |s| s.count_ones() as usize == size)
                    };
                    let always_overlap = sets_of_size(phase1_size)
                        .all(|a| sets_of_size(phase2_size).all(|b| a & b != 0));
                    assert_eq!(
                        Flexible::new(members(member_count), phase1_size, phase2_size).is_ok(),
                        always_overlap,
                        "{member_count} {phase1_size} {phase2_size}"
                    );
                }
            }
        }
    }

    #[test]
    fn duplicate_response_counts_once_and_a_non_member_never() {
        let members = members(5);
        let mut tally = Tally::EMPTY;
        assert!(tally.add(&members, NodeId(2)));
        assert!(!tally.add(&members, NodeId(2)));
        assert!(!tally.add(&members, NodeId(9)));
        assert_eq!(tally.count(), 1);
    }

    /// Compares `reached` with a slow reference that tests every value for a quorum.
    #[test]
    fn reached_agrees_with_counting() {
        for packed_values in 0..4u64.pow(4) {
            let value_of = |node: NodeId| packed_values / 4u64.pow(u32::from(node.0) - 1) % 4;
            let three_members = Members::new([NodeId(1), NodeId(2), NodeId(3)]).expect("distinct");
            let two_members = Members::new([NodeId(3), NodeId(4)]).expect("distinct");
            for voters in [
                Joint::simple(three_members.clone()),
                Joint::both(three_members.clone(), two_members),
            ] {
                let expected = (0..4).rev().find(|v| voters.is_quorum(|n| value_of(n) >= *v));
                assert_eq!(Some(voters.reached(value_of)), expected);
            }
        }
    }
}
