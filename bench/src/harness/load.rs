//! Applications for the in-memory harness. Each does the minimum that its contract allows, so that
//! only the protocol is timed.

use bytes::Bytes;
use consensus_core::{
    Epoch, Index, NodeId, Protocol, Token,
    contract::{atomic_commit, register, replicated_log},
    log::{Commands, EntryKind, Run},
};

/// Bytes per command.
const PAYLOAD_BYTES: usize = 64;

/// An application that proposes commands and counts the decisions at every node.
pub trait Load<P: Protocol> {
    /// The application of a cluster of nodes 1 to `node_count`.
    fn new(node_count: u16) -> Self;

    /// Whether the cluster accepts commands.
    fn is_ready(&self) -> bool {
        true
    }

    /// Proposes `count` commands through `submit`.
    fn propose(&mut self, count: usize, submit: &mut impl FnMut(NodeId, P::Request));

    /// Whether an event is the response that a command's proposer waits for.
    fn is_answer(event: &P::Event) -> bool;

    /// Handles an event that `node` reports; `submit` sends requests to the same node. Returns how
    /// many commands this event decides there.
    fn told(&mut self, node: NodeId, event: P::Event, submit: &mut impl FnMut(P::Request)) -> u64;
}

/// A single proposer whose commands each write the next version of a register. The set of registers
/// is fixed and nodes keep only the newest version of each, so memory is bounded.
#[derive(Debug)]
pub struct RegisterLoad {
    keys: Vec<(Bytes, register::Version)>,
    payload: [u8; PAYLOAD_BYTES],
    token: u64,
}

impl<P> Load<P> for RegisterLoad
where
    P: Protocol<Request = register::Request, Event = register::Event>,
{
    fn new(_node_count: u16) -> Self {
        Self { keys: Vec::new(), payload: [7; PAYLOAD_BYTES], token: 0 }
    }

    fn propose(&mut self, count: usize, submit: &mut impl FnMut(NodeId, P::Request)) {
        while self.keys.len() < count {
            let key_number = self.keys.len() as u64;
            self.keys.push((crate::app::kv::key(key_number), register::Version::ZERO));
        }
        for (key, version) in &mut self.keys[..count] {
            *version = version.next();
            self.token += 1;
            self.payload[..8].copy_from_slice(&self.token.to_le_bytes());
            let request = register::Request::Propose {
                token: Token(self.token),
                instance: register::Instance { key: key.clone(), version: *version },
                value: Bytes::copy_from_slice(&self.payload),
            };
            submit(NodeId(1), request);
        }
    }

    fn is_answer(event: &P::Event) -> bool {
        matches!(event, register::Event::Chosen { token: Some(_), .. })
    }

    #[inline]
    fn told(
        &mut self,
        _node: NodeId,
        event: P::Event,
        _submit: &mut impl FnMut(P::Request),
    ) -> u64 {
        match event {
            register::Event::Chosen { .. } => 1,
            register::Event::Newest { .. } => 0,
            other => panic!("a lone proposer without failures was told {other:?}"),
        }
    }
}

/// The leader receives all commands in one request, as from a gateway. Every node regularly takes
/// an empty snapshot, so that the log stays short.
#[derive(Debug)]
pub struct LogLoad {
    leader: Option<NodeId>,
    nodes: Vec<LogNode>,
    payload: [u8; PAYLOAD_BYTES],
    proposed_count: u64,
}

#[derive(Debug, Default)]
struct LogNode {
    leader: Option<NodeId>,
    members: replicated_log::Membership,
    snapshot_index: Index,
}

/// Counts the load's commands in a run. Visits each command, as applying would.
fn count_commands(entries: &Run) -> u64 {
    match entries.kind() {
        EntryKind::Command => {
            entries.iter().filter(|command| command.len() == PAYLOAD_BYTES).count() as u64
        }
        EntryKind::Noop | EntryKind::Membership => 0,
    }
}

/// Entries between two snapshots of a node.
const SNAPSHOT_INTERVAL_ENTRIES: u64 = 8_192;

impl LogLoad {
    fn node_mut(&mut self, node: NodeId) -> &mut LogNode {
        &mut self.nodes[usize::from(node.0) - 1]
    }

    fn take_snapshot(
        &mut self,
        node: NodeId,
        index: Index,
        epoch: Epoch,
    ) -> replicated_log::Request {
        let node = self.node_mut(node);
        node.snapshot_index = index;
        replicated_log::Request::SnapshotTaken(Box::new(replicated_log::Manifest {
            id: replicated_log::SnapshotId(u128::from(index.0)),
            index,
            epoch,
            members: node.members.clone(),
            coming: Vec::new(),
            size: 0,
        }))
    }
}

impl<P> Load<P> for LogLoad
where
    P: Protocol<Request = replicated_log::Request, Event = replicated_log::Event>,
{
    fn new(node_count: u16) -> Self {
        Self {
            leader: None,
            nodes: (0..node_count).map(|_| LogNode::default()).collect(),
            payload: [7; PAYLOAD_BYTES],
            proposed_count: 0,
        }
    }

    fn is_ready(&self) -> bool {
        let leader = self.nodes[0].leader;
        leader.is_some() && self.nodes.iter().all(|node| node.leader == leader)
    }

    fn propose(&mut self, count: usize, submit: &mut impl FnMut(NodeId, P::Request)) {
        let leader = self.leader.expect("is_ready comes first");
        let mut commands = Commands::with_room(count * PAYLOAD_BYTES);
        for _ in 0..count {
            self.proposed_count += 1;
            self.payload[..8].copy_from_slice(&self.proposed_count.to_le_bytes());
            commands.push(&self.payload);
        }
        submit(leader, replicated_log::Request::Propose { token: None, commands });
    }

    fn is_answer(event: &P::Event) -> bool {
        matches!(event, replicated_log::Event::Committed(entries) if count_commands(entries) > 0)
    }

    #[inline]
    fn told(&mut self, node: NodeId, event: P::Event, submit: &mut impl FnMut(P::Request)) -> u64 {
        match event {
            replicated_log::Event::Committed(entries) => {
                let last_index = entries.last();
                if last_index.0 - self.node_mut(node).snapshot_index.0 >= SNAPSHOT_INTERVAL_ENTRIES
                {
                    submit(self.take_snapshot(node, last_index, entries.epoch()));
                }
                count_commands(&entries)
            }
            replicated_log::Event::LeaderChanged { leader, .. } => {
                self.node_mut(node).leader = leader;
                self.leader = leader.or(self.leader);
                0
            }
            replicated_log::Event::MembersChanged { members, .. } => {
                self.node_mut(node).members = *members;
                0
            }
            replicated_log::Event::Rejected { reason, .. } => {
                panic!("a steady leader without failures rejected a request: {reason:?}")
            }
            _ => 0,
        }
    }
}

/// Node 1 coordinates. Every node participates in every transaction and votes yes immediately.
#[derive(Debug)]
pub struct AtomicCommitLoad {
    node_count: u16,
    work: Bytes,
    token: u64,
}

impl<P> Load<P> for AtomicCommitLoad
where
    P: Protocol<Request = atomic_commit::Request, Event = atomic_commit::Event>,
{
    fn new(node_count: u16) -> Self {
        Self { node_count, work: Bytes::from_static(&[7; PAYLOAD_BYTES]), token: 0 }
    }

    fn propose(&mut self, count: usize, submit: &mut impl FnMut(NodeId, P::Request)) {
        for _ in 0..count {
            self.token += 1;
            let work =
                (1..=self.node_count).map(|node| (NodeId(node), self.work.clone())).collect();
            submit(NodeId(1), atomic_commit::Request::Begin { token: Token(self.token), work });
        }
    }

    fn is_answer(event: &P::Event) -> bool {
        matches!(event, atomic_commit::Event::Ended { .. })
    }

    #[inline]
    fn told(&mut self, _node: NodeId, event: P::Event, submit: &mut impl FnMut(P::Request)) -> u64 {
        match event {
            atomic_commit::Event::Prepare { transaction, work } => {
                let vote = atomic_commit::Vote::Yes { redo: work };
                submit(atomic_commit::Request::Vote { transaction, vote });
                0
            }
            atomic_commit::Event::Commit { transaction, .. } => {
                // The participant has its own storage, so the log may forget the transaction
                // immediately.
                let outcome_storage = atomic_commit::Kept::Resource;
                submit(atomic_commit::Request::Done { transaction, kept: outcome_storage });
                1
            }
            atomic_commit::Event::Abort { transaction } => {
                panic!("{transaction} aborted without a no vote or a failure")
            }
            _ => 0,
        }
    }
}
