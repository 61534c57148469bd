//! raft-rs with its own storage in memory, driven by its ready loop. The leader broadcasts each commit index, as
//! by default.

use crate::{Cluster, PAYLOAD_BYTES};
use bytes::Bytes;
use raft_rs::{
    Config, RawNode, StateRole,
    prelude::{Entry, Message, MessageType},
    storage::MemStorage,
};
use slog::{Discard, Logger, o};

struct ThreeNodes {
    nodes: Vec<RawNode<MemStorage>>,
    in_flight: Vec<Message>,
    decided_counts: [u64; 3],
    /// Whether a window is one proposal.
    is_batched: bool,
}

fn count_commands(entries: &[Entry]) -> u64 {
    entries.iter().filter(|entry| !entry.data.is_empty()).count() as u64
}

impl ThreeNodes {
    /// `RawNode::propose` sends the same message, with a single entry.
    fn propose(&mut self, command_count: usize) {
        let entry = || Entry { data: Bytes::from_static(&[7; PAYLOAD_BYTES]), ..Entry::default() };
        let mut message = Message {
            from: self.nodes[0].raft.id,
            entries: (0..command_count).map(|_| entry()).collect(),
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgPropose);
        let propose_result = self.nodes[0].step(message);
        propose_result.expect("a leader takes commands");
    }

    /// One round of a node's ready loop. Returns whether there was anything to do.
    fn ready(&mut self, node_index: usize) -> bool {
        let node = &mut self.nodes[node_index];
        if !node.has_ready() {
            return false;
        }
        let mut ready = node.ready();
        self.in_flight.extend(ready.take_messages());
        self.decided_counts[node_index] += count_commands(&ready.take_committed_entries());
        if !ready.entries().is_empty() {
            let append_result = node.store().wl().append(ready.entries());
            append_result.expect("memory takes everything");
        }
        if let Some(state) = ready.hs() {
            node.store().wl().set_hardstate(state.clone());
        }
        self.in_flight.extend(ready.take_persisted_messages());
        let mut light_ready = node.advance(ready);
        if let Some(commit_index) = light_ready.commit_index() {
            node.store().wl().mut_hard_state().set_commit(commit_index);
        }
        self.in_flight.extend(light_ready.take_messages());
        self.decided_counts[node_index] += count_commands(&light_ready.take_committed_entries());
        node.advance_apply();
        true
    }

    fn settle(&mut self) {
        loop {
            let is_busy =
                (0..3).fold(false, |is_busy, node_index| self.ready(node_index) || is_busy);
            if !is_busy && self.in_flight.is_empty() {
                return;
            }
            for message in self.in_flight.drain(..) {
                let receiver_index = message.to as usize - 1;
                self.nodes[receiver_index].step(message).expect("peers know each other");
            }
        }
    }
}

impl Cluster for ThreeNodes {
    fn decide(&mut self, window: usize) {
        let count_before = self.decided_counts;
        if self.is_batched {
            self.propose(window);
        } else {
            (0..window).for_each(|_| self.propose(1));
        }
        self.settle();
        for (count_now, count_before) in self.decided_counts.iter().zip(count_before) {
            assert_eq!(
                count_now - count_before,
                window as u64,
                "every node has decided every command"
            );
        }
    }
}

/// `is_batched`: whether a window is one proposal, and appends to one follower that wait are sent as one message.
pub(crate) fn start(is_batched: bool) -> Box<dyn Cluster> {
    let logger = Logger::root(Discard, o!());
    let new_node = |id| {
        let config = Config {
            id,
            election_tick: 10,
            heartbeat_tick: 3,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 256,
            batch_append: is_batched,
            ..Config::default()
        };
        let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], Vec::new()));
        RawNode::new(&config, storage, &logger).expect("it is valid")
    };
    let mut cluster = ThreeNodes {
        nodes: (1..=3).map(new_node).collect(),
        in_flight: Vec::new(),
        decided_counts: [0; 3],
        is_batched,
    };
    cluster.nodes[0].campaign().expect("nobody leads");
    cluster.settle();
    assert_eq!(cluster.nodes[0].raft.state, StateRole::Leader);
    Box::new(cluster)
}
