//! The node to which clients send. Clients at the same site share a router, and so do all clients
//! without a location: the leader, or a node that responds, is the same for all of them.

use consensus_core::NodeId;
use std::{
    sync::atomic::{AtomicU16, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// Selects the node that clients call.
#[deprecated(since = "0.1.3", note = "`net_quic::Client` routes the calls of a load")]
pub struct Router {
    node_count: AtomicU16,
    preferred: AtomicU16,
    /// When that node last responded, in microseconds since the start of the run.
    responded_at_us: AtomicU64,
}

impl Router {
    /// Creates a router over `node_count` nodes that starts with node 1.
    pub const fn new(node_count: u16) -> Self {
        Self::from(NodeId(1), node_count)
    }

    /// Creates a router over `node_count` nodes that starts with `first_node`.
    pub const fn from(first_node: NodeId, node_count: u16) -> Self {
        Self {
            node_count: AtomicU16::new(node_count),
            preferred: AtomicU16::new(first_node.0),
            responded_at_us: AtomicU64::new(0),
        }
    }

    /// Returns the number of nodes.
    pub fn nodes(&self) -> u16 {
        self.node_count.load(Relaxed)
    }

    /// Sets the number of nodes.
    pub fn grow(&self, node_count: u16) {
        self.node_count.fetch_max(node_count, Relaxed);
    }

    /// The node to call now.
    pub fn preferred(&self) -> NodeId {
        NodeId(self.preferred.load(Relaxed))
    }

    /// Directs the clients to `node`.
    pub fn prefer(&self, node: NodeId) {
        self.preferred.store(node.0, Relaxed);
    }

    /// Records that `node` executed an operation.
    pub fn answered(&self, node: NodeId, now: Duration) {
        if node == self.preferred() {
            self.responded_at_us.store(now.as_micros() as u64, Relaxed);
        }
    }

    /// Records that an operation sent to `node` at `sent_at` timed out. Clients move on, unless the
    /// node has recently responded to others. In that case it is only slow, and redirects from
    /// other nodes would slow it further.
    pub fn timed_out(&self, node: NodeId, sent_at: Duration, now: Duration) {
        let midpoint = (sent_at + now) / 2;
        if Duration::from_micros(self.responded_at_us.load(Relaxed)) < midpoint {
            self.away_from(node);
        }
    }

    /// Moves clients from `node` to the next node, unless another client has already moved them.
    pub fn away_from(&self, node: NodeId) {
        let next_node = node.0 % self.nodes() + 1;
        // Losing this race is fine: another client has moved on from the same node.
        let _ = self.preferred.compare_exchange(node.0, next_node, Relaxed, Relaxed);
    }

    /// Follows a redirect from `node`, or moves on if it names no valid leader.
    pub fn redirected(&self, node: NodeId, leader: Option<NodeId>) {
        match leader {
            Some(leader) if (1..=self.nodes()).contains(&leader.0) && leader != node => {
                let _ = self.preferred.compare_exchange(node.0, leader.0, Relaxed, Relaxed);
            }
            _ => self.away_from(node),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_rotate_through_the_nodes() {
        let router = Router::new(3);
        let mut visited_nodes = Vec::new();
        for _ in 0..4 {
            visited_nodes.push(router.preferred().0);
            router.away_from(router.preferred());
        }
        assert_eq!(visited_nodes, [1, 2, 3, 1]);
    }

    #[test]
    fn repeated_failures_of_one_node_advance_only_once() {
        let router = Router::new(3);
        router.away_from(NodeId(1));
        router.away_from(NodeId(1));
        assert_eq!(router.preferred(), NodeId(2));
    }

    #[test]
    fn clients_stay_with_a_slow_node_and_leave_a_dead_one() {
        let router = Router::new(3);
        let ms = Duration::from_millis;
        router.answered(NodeId(1), ms(900));
        router.timed_out(NodeId(1), ms(0), ms(1000));
        assert_eq!(router.preferred(), NodeId(1));
        // Sent before the node died, right after its last response.
        router.timed_out(NodeId(1), ms(880), ms(1880));
        assert_eq!(router.preferred(), NodeId(2));
        // A late response from the previous node says nothing about the current one.
        router.answered(NodeId(1), ms(2800));
        router.timed_out(NodeId(2), ms(1900), ms(2900));
        assert_eq!(router.preferred(), NodeId(3));
    }

    #[test]
    fn leader_hint_is_followed_unless_it_is_invalid() {
        let router = Router::new(3);
        router.redirected(NodeId(1), Some(NodeId(3)));
        assert_eq!(router.preferred(), NodeId(3));
        router.redirected(NodeId(3), Some(NodeId(9)));
        assert_eq!(router.preferred(), NodeId(1));
        router.redirected(NodeId(1), Some(NodeId(1)));
        assert_eq!(router.preferred(), NodeId(2));
        router.redirected(NodeId(2), None);
        assert_eq!(router.preferred(), NodeId(3));
    }
}
