//! Options of a load beyond its [`Workload`](crate::workload::Workload).

use bytes::Bytes;
use consensus_core::{
    NodeId,
    bank::{Operation, Update},
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The behaviour of the measured clients.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, Debug)]
#[non_exhaustive]
pub struct LoadOptions {
    /// Whether a transfer that loses a lock conflict is retried after a pause, which is the default.
    /// Otherwise it ends as aborted, and its client starts the next one immediately.
    pub backoff: bool,
    /// The longest round trip between two nodes, which scales that pause. Zero if unknown.
    pub round_trip: Duration,
    /// The number of nodes that a transfer touches. `None` means all.
    pub participants: Option<u16>,
    /// The share of operations that use a key of their client's site. The others use any key. Key
    /// `k` belongs to site `k % sites`.
    pub site_keys: f64,
    /// The share of operations that use key 0. The others use keys of their own client. With `None`,
    /// all clients use all keys.
    #[serde(default)]
    pub conflicts: Option<f64>,
    /// The index of this process and the number of processes, if several share the clients and the rate.
    #[serde(default)]
    pub generator: Option<(u32, u32)>,
}

impl Default for LoadOptions {
    fn default() -> Self {
        Self {
            backoff: true,
            round_trip: Duration::ZERO,
            participants: None,
            site_keys: 0.0,
            conflicts: None,
            generator: None,
        }
    }
}

/// Assigns accounts to the nodes that take part in their transfers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Participants {
    node_count: u16,
    participant_count: u16,
}

impl Participants {
    /// Each account is on `participant_count` consecutive nodes out of `node_count`, or on all.
    #[must_use]
    pub fn new(node_count: u16, participant_count: Option<u16>) -> Self {
        let participant_count =
            participant_count.map_or(node_count, |count| count.max(1).min(node_count));
        Self { node_count, participant_count }
    }

    /// The amount that one transfer adds to `account` at `node`, or `None` if that node takes no
    /// part. The first participant pays one unit to each of the others.
    #[must_use]
    pub fn delta(self, node: NodeId, account: u64) -> Option<i64> {
        let node_count = u64::from(self.node_count);
        let first_node_index =
            if self.participant_count == self.node_count { 0 } else { account % node_count };
        match (u64::from(node.0) + node_count - 1 - first_node_index) % node_count {
            // A single participant has no payee, but must still write.
            0 if self.participant_count > 1 => Some(1 - i64::from(self.participant_count)),
            position => (position < u64::from(self.participant_count)).then_some(1),
        }
    }

    pub(crate) fn transfer(self, account: u64, age: u64, note: Bytes) -> Operation {
        let mut updates = Vec::with_capacity(self.participant_count.into());
        for node in (1..=self.node_count).map(NodeId) {
            updates.extend(self.delta(node, account).map(|delta| Update { node, account, delta }));
        }
        Operation::Transfer { age, updates, note }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_rotate_over_the_nodes_and_transfers_create_no_money() {
        let deltas = |participant_count, account| {
            [1, 2, 3, 4]
                .map(|node| Participants::new(4, participant_count).delta(NodeId(node), account))
        };
        assert_eq!(deltas(None, 7), [-3, 1, 1, 1].map(Some));
        assert_eq!(deltas(Some(2), 1), [None, Some(-1), Some(1), None]);
        assert_eq!(deltas(Some(3), 7), [Some(1), Some(1), None, Some(-2)]);
        assert_eq!(deltas(Some(1), 2), [None, None, Some(1), None]);
    }
}
