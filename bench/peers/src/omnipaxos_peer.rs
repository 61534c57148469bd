//! omnipaxos with its own storage in memory. Its log is never trimmed within a turn. So its entries are not
//! freed either, which would cost it more.

use crate::{Cluster, PAYLOAD_BYTES};
use omnipaxos::{
    ClusterConfig, OmniPaxos, OmniPaxosConfig, ServerConfig, macros::Entry, messages::Message,
};
use omnipaxos_storage::memory_storage::MemoryStorage;

#[derive(Clone, Debug, Entry)]
struct Command {
    /// Inline, because omnipaxos clones an entry several times.
    _payload: [u8; PAYLOAD_BYTES],
}

struct ThreeNodes {
    nodes: Vec<OmniPaxos<Command, MemoryStorage<Command>>>,
    leader_index: usize,
    in_flight: Vec<Message<Command>>,
    /// How much of each node's log has been read.
    entries_read: [usize; 3],
}

impl ThreeNodes {
    fn settle(&mut self) {
        loop {
            for node in &mut self.nodes {
                node.take_outgoing_messages(&mut self.in_flight);
            }
            if self.in_flight.is_empty() {
                return;
            }
            for message in self.in_flight.drain(..) {
                let receiver_index = message.get_receiver() as usize - 1;
                self.nodes[receiver_index].handle_incoming(message);
            }
        }
    }
}

impl Cluster for ThreeNodes {
    fn decide(&mut self, window: usize) {
        for _ in 0..window {
            let command = Command { _payload: [7; PAYLOAD_BYTES] };
            let append_result = self.nodes[self.leader_index].append(command);
            append_result.expect("a leader takes commands");
        }
        self.settle();
        for (node, entries_read) in self.nodes.iter().zip(&mut self.entries_read) {
            let decided_count =
                node.read_decided_suffix(*entries_read).map_or(0, |suffix| suffix.len());
            assert_eq!(decided_count, window, "every node has decided every command");
            *entries_read += decided_count;
        }
    }
}

/// The leader sends commands on once it has `batch_size` of them.
pub(crate) fn start(batch_size: usize) -> Box<dyn Cluster> {
    let new_node = |pid| {
        let config = OmniPaxosConfig {
            cluster_config: ClusterConfig {
                configuration_id: 1,
                nodes: vec![1, 2, 3],
                ..ClusterConfig::default()
            },
            server_config: ServerConfig { pid, batch_size, ..ServerConfig::default() },
        };
        config.build(MemoryStorage::default()).expect("it is valid")
    };
    let mut cluster = ThreeNodes {
        nodes: (1..=3).map(new_node).collect(),
        leader_index: 0,
        in_flight: Vec::new(),
        entries_read: [0; 3],
    };
    while cluster.nodes.iter().any(|node| node.get_current_leader().is_none()) {
        cluster.nodes.iter_mut().for_each(OmniPaxos::tick);
        cluster.settle();
    }
    // A second time, so that the leader has finished its prepare phase.
    cluster.settle();
    let leader = cluster.nodes[0].get_current_leader().expect("just elected");
    cluster.leader_index = leader.0 as usize - 1;
    Box::new(cluster)
}
