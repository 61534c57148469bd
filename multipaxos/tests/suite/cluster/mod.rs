//! The core's hand-stepped cluster with helpers for Multi-Paxos. Timeouts are random, and disks
//! keep every record.

use consensus_core::{
    Algorithm, Class, DiskId, Index, Lsn, Members, NodeId, Protocol, Wire as _,
    admission::OwnDisk,
    contract::replicated_log::{Event, Member, Membership, PeerView, Request},
    log::{Commands, EntryKind, Run},
    sim::manual_cluster::{self, Node},
};
use multipaxos::{Message, MultiPaxos, Options, Record, Role, Status};
use std::{
    ops::{Deref, DerefMut},
    time::Duration,
};

/// A group of these voters.
pub(crate) fn members(voters: &[u16]) -> Membership {
    let voters = voters.iter().map(|node| member(*node));
    Membership { voters: voters.collect(), ..Membership::default() }
}

/// A member, with its address as context.
pub(crate) fn member(node: u16) -> Member {
    Member { node: NodeId(node), disk: DiskId::default(), context: format!("host-{node}").into() }
}

/// A chosen entry as reported: its slot and its command, or nothing for a no-op.
pub(crate) type CommittedEntry = (u64, Option<String>);

/// Bytes of entries that a message carries.
pub(crate) fn payload_bytes(message: &Message) -> usize {
    match message {
        Message::Accept { run, .. } => run.payload_bytes(),
        Message::Learn { runs, .. } => runs.iter().map(Run::payload_bytes).sum(),
        Message::Promise { page, .. } => {
            let runs = page.accepted.iter().map(|(_, run)| run);
            runs.map(Run::payload_bytes).sum()
        }
        _ => 0,
    }
}

/// A message's size on a slow link. Those of the log stream wait for each other, and heartbeats
/// overtake them.
pub(crate) fn log_stream_bytes(message: &Message) -> usize {
    payload_bytes(message) + usize::from(message.class() == Class::Log)
}

pub(crate) struct Cluster {
    inner: manual_cluster::Cluster<MultiPaxos>,
    options: Options,
    initial_members: Members,
}

impl Deref for Cluster {
    type Target = manual_cluster::Cluster<MultiPaxos>;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}

impl Cluster {
    /// Starts nodes 1 to `node_count`.
    pub(crate) fn new(node_count: u16, options: Options) -> Self {
        let mut cluster = Self {
            inner: manual_cluster::Cluster::default(),
            options,
            initial_members: Members::new((1..=node_count).map(NodeId)).expect("distinct"),
        };
        cluster.deletes_released = false;
        cluster.randomize_timeouts(1);
        for node in 1..=node_count {
            cluster.start(node, Vec::new());
        }
        cluster
    }

    /// Starts a node from these records.
    pub(crate) fn start(&mut self, node: u16, records: Vec<Record>) {
        let options = self.options.clone();
        self.start_with(node, records, &options);
    }

    /// Starts a node with its own options.
    pub(crate) fn start_with(&mut self, node: u16, records: Vec<Record>, options: &Options) {
        let config = MultiPaxos::config(options, &self.initial_members, NodeId(node));
        let recovered_node =
            Node::recover(config.expect("valid options"), (1..).map(Lsn).zip(records));
        self.inner.start(node, recovered_node.expect("a legal disk"));
    }

    /// Stops a node, and returns its records.
    pub(crate) fn stop(&mut self, node: u16) -> Vec<Record> {
        let stopped_node = self.inner.stop(node);
        stopped_node.map_or(Vec::new(), |node| node.disk.into_values().collect())
    }

    pub(crate) fn set_own_disk(&mut self, node: u16, disk: OwnDisk) {
        self.node(node).protocol.set_own_disk(disk);
    }

    pub(crate) fn protocol(&self, node: u16) -> &MultiPaxos {
        &self[node].protocol
    }

    /// Limits the payload bandwidth from `from` to `to`. Messages without payload are not delayed.
    pub(crate) fn slow_down(&mut self, from: u16, to: u16, nanos_per_byte: u64) {
        self.limit_bandwidth((from, to), Duration::from_nanos(nanos_per_byte), payload_bytes);
    }

    /// A command without a token.
    pub(crate) fn propose(&mut self, node: u16, command: &str) {
        let commands = Commands::one(command.as_bytes());
        self.ask(node, Request::Propose { token: None, commands });
    }

    pub(crate) fn status(&self, node: u16) -> Status {
        self.protocol(node).status()
    }

    /// A leader's view of another node.
    pub(crate) fn peer_view(&self, leader: u16, node: u16) -> Option<PeerView> {
        let view = self.protocol(leader).view()?;
        view.peers.into_iter().find(|peer| peer.node == NodeId(node))
    }

    /// A node's warning for its operator.
    pub(crate) fn warning(&self, node: u16) -> Option<String> {
        self.protocol(node).warning()
    }

    /// The nodes that consider themselves leader.
    pub(crate) fn leaders(&self) -> Vec<u16> {
        let nodes = self.nodes().map(|(id, _)| id);
        nodes.filter(|id| self.status(*id).role == Role::Leader).collect()
    }

    /// The entries delivered to a node's application, in order.
    pub(crate) fn committed(&self, node: u16) -> Vec<CommittedEntry> {
        let mut committed_entries = Vec::new();
        for event in self.events(node) {
            let Event::Committed(run) = event else {
                continue;
            };
            for (offset, payload) in run.iter().enumerate() {
                let Index(first_index) = run.first();
                let command = (run.kind() == EntryKind::Command)
                    .then(|| String::from_utf8_lossy(payload).into_owned());
                committed_entries.push((first_index + offset as u64, command));
            }
        }
        committed_entries
    }

    /// The events of all incarnations of a node.
    pub(crate) fn events(&self, node: u16) -> impl Iterator<Item = &Event> {
        let own_events = self.events.iter().filter(move |(emitter, _)| *emitter == node);
        own_events.map(|(_, event)| event)
    }
}
