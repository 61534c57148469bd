//! A set of nodes that needs no allocation in clusters of ordinary size.

use super::SortedSet;
use crate::NodeId;
use core::{fmt, iter};

/// An ordered set of nodes, such as those that have voted on one transaction.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct NodeSet {
    /// One bit for each ID below 64.
    low_bits: u64,
    high_ids: SortedSet<NodeId>,
}

#[inline]
fn bit(node: NodeId) -> Option<u64> {
    1_u64.checked_shl(node.0.into())
}

impl NodeSet {
    /// The number of nodes.
    #[inline]
    pub const fn len(&self) -> usize {
        self.low_bits.count_ones() as usize + self.high_ids.len()
    }

    /// Whether the set is empty.
    #[inline]
    pub const fn is_empty(&self) -> bool {
        self.low_bits == 0 && self.high_ids.is_empty()
    }

    /// Whether the set contains `node`.
    #[inline]
    pub fn contains(&self, node: &NodeId) -> bool {
        bit(*node).map_or_else(|| self.high_ids.contains(node), |bit| self.low_bits & bit != 0)
    }

    /// Adds a node and returns whether it was new.
    #[inline]
    pub fn insert(&mut self, node: NodeId) -> bool {
        let Some(bit) = bit(node) else {
            return self.high_ids.insert(node);
        };
        let is_new = self.low_bits & bit == 0;
        self.low_bits |= bit;
        is_new
    }

    /// Removes a node if it is present.
    #[inline]
    pub fn remove(&mut self, node: &NodeId) {
        if let Some(bit) = bit(*node) {
            self.low_bits &= !bit;
        } else {
            self.high_ids.remove(node);
        }
    }

    /// All nodes, in order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = NodeId> {
        let mut remaining_bits = self.low_bits;
        let low_ids = iter::from_fn(move || {
            let node = NodeId(remaining_bits.trailing_zeros() as u16);
            remaining_bits &= remaining_bits.checked_sub(1)?;
            Some(node)
        });
        low_ids.chain(self.high_ids.iter().copied())
    }
}

impl Extend<NodeId> for NodeSet {
    fn extend<I: IntoIterator<Item = NodeId>>(&mut self, nodes: I) {
        for node in nodes {
            self.insert(node);
        }
    }
}

impl FromIterator<NodeId> for NodeSet {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> Self {
        let mut set = Self::default();
        set.extend(nodes);
        set
    }
}

impl fmt::Debug for NodeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_and_high_ids_form_one_ordered_set() {
        let nodes = [0, 1, 63, 64, u16::MAX].map(NodeId);
        let mut set: NodeSet = nodes.into_iter().rev().collect();
        assert!(set.len() == 5 && set.iter().eq(nodes));
        for node in nodes {
            assert!(!set.is_empty() && set.contains(&node) && !set.insert(node));
            set.remove(&node);
            assert!(!set.contains(&node));
        }
        assert_eq!(set, NodeSet::default());
    }
}
