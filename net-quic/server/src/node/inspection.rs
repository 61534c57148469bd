//! A node's status report, as operator commands parse it.

use crate::compat;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The part of [`Client::inspect`](net_quic::Client::inspect)'s JSON that commands use.
#[derive(Clone, PartialEq, Eq, Deserialize, Default, Debug)]
pub struct Inspection {
    /// The leader or coordinator, as far as the node knows.
    pub leader: Option<u16>,
    /// The nodes to which it has a connection.
    pub connected: Option<Vec<u16>>,
    /// Driver counters since the start; for a host, summed over all groups.
    counts: BTreeMap<String, u64>,
    /// Counters of the transport since the start.
    transport: BTreeMap<String, u64>,
    /// The protocol's own description of its state.
    #[serde(default)]
    status: Option<String>,
    /// The groups of a host; empty for a node that has one group.
    #[serde(default)]
    groups: Vec<GroupInspection>,
}

/// One group of a host.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Debug)]
pub struct GroupInspection {
    /// The group ID.
    pub group: u32,
    /// Its leader, as far as the node knows.
    pub leader: Option<u16>,
    /// The last applied log index; `None` while no replica is running.
    pub applied: Option<u64>,
}

impl Inspection {
    /// Every group of the node; one for a node without a host.
    pub fn groups(&self) -> Vec<GroupInspection> {
        if !self.groups.is_empty() {
            return self.groups.clone();
        }
        vec![GroupInspection {
            group: 0,
            leader: self.leader,
            applied: self.counts.get("applied").copied(),
        }]
    }

    /// One counter of the transport; zero when it does not exist.
    pub fn transport(&self, name: &str) -> u64 {
        self.transport.get(name).copied().unwrap_or_default()
    }

    /// The counters from which costs are computed, under their own names.
    pub fn counters(&self) -> BTreeMap<String, u64> {
        let total_sent = |suffix: &str| {
            let lanes = ["sent_control", "sent_log", "sent_bulk"];
            let counts =
                lanes.iter().filter_map(|lane| self.transport.get(&format!("{lane}{suffix}")));
            counts.sum()
        };
        let mut counters = self.counts.clone();
        counters.insert("messages".to_owned(), total_sent(""));
        counters.insert("bytes".to_owned(), total_sent("_bytes"));
        if let Some(lost_ballots) = self.status.as_deref().and_then(compat::lost_ballots) {
            counters.insert(Self::LOST_BALLOTS.to_owned(), lost_ballots);
        }
        counters
    }

    /// The name of [`paxos::Status::preempted`] among the [counters](Self::counters).
    pub const LOST_BALLOTS: &str = "lost_ballots";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_ballots_are_read_from_the_status_of_paxos() {
        let status = paxos::Status {
            node: consensus_core::NodeId(1),
            boot: consensus_core::Boot(1),
            keys: 1,
            learned: 1,
            proposals: 0,
            reads: 0,
            ballot: None,
            rounds: 50,
            preempted: 42,
            refused: Default::default(),
        };
        let mut inspection = Inspection::default();
        assert_eq!(inspection.counters().get(Inspection::LOST_BALLOTS), None);
        inspection.status = Some(format!("{status:?}"));
        assert_eq!(inspection.counters()[Inspection::LOST_BALLOTS], 42);
    }

    #[test]
    fn costs_count_the_messages_of_every_class() {
        let mut inspection = Inspection::default();
        for (name, count) in
            [("sent_log", 5), ("sent_control", 2), ("sent_log_bytes", 500), ("received_log", 9)]
        {
            inspection.transport.insert(name.to_owned(), count);
        }
        inspection.counts.insert("syncs".to_owned(), 3);
        let counters = inspection.counters();
        assert_eq!((counters["messages"], counters["bytes"], counters["syncs"]), (7, 500, 3));
    }
}
