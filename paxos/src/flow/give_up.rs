//! When a request ends as `Undecided`: it has used up its attempts, or its quorum is out of reach.
//!
//! Paxos has no heartbeats, so silence alone may be a large value on a slow link. Only the transport
//! can tell, and a peer counts as lost from its report until the peer's next message.

use crate::Paxos;
use consensus_core::Tally;

/// The attempts that a request gets without a quorum. A report is only a hint, and a peer that has
/// restarted is soon back.
const ATTEMPTS_WITHOUT_QUORUM: u32 = 10;

impl Paxos {
    /// Whether to end a request that needs `quorum_size` responses and has those of `responders`.
    pub(crate) fn should_give_up(
        &self,
        attempt_count: u32,
        quorum_size: usize,
        responders: Tally,
    ) -> bool {
        if let Some(attempts_max) = self.config.options().attempts {
            return attempt_count >= attempts_max;
        }
        let members = self.config.quorums().members();
        let usable_nodes = members
            .iter()
            .filter(|node| responders.has(members, *node) || !self.lost_peers.contains(node));
        attempt_count >= ATTEMPTS_WITHOUT_QUORUM && usable_nodes.count() < quorum_size
    }
}
