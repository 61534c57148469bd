//! The rule for open requests at a node that stops leading, which `LogService` and the sans-I/O
//! `Node` share.
//!
//! A proposal gets its result when the log reaches its index. Only its leader can count on that:
//! the next leader's log may be shorter and never grow, and an isolated or removed node receives no
//! more entries. So a proposal ends with the leadership that appended it. Its outcome is unknown,
//! because a later leader may still commit it. A read that waits for an index is rejected at every
//! change of leader, since a read is safe to repeat.
//!
//! A leader that hands over commits its entries first, so a transfer leaves no outcome unknown.

use crate::{Epoch, NodeId};

/// The latest [`LeaderChanged`](super::replicated_log::Event::LeaderChanged) event.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Leadership {
    pub(crate) epoch: Epoch,
    pub(crate) leader: Option<NodeId>,
}

impl Leadership {
    /// Whether this change of leader ends a proposal that this node appended in `proposal_epoch`.
    /// A new leader may append before it reports its election, and an epoch has only one leader.
    pub(crate) fn ends(self, proposal_epoch: Epoch) -> bool {
        self.leader.is_none() || proposal_epoch < self.epoch
    }
}
