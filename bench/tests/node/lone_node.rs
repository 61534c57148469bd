//! A cluster of one node, for tests of what a restart brings back.

use bytes::Bytes;
use consensus_core::{
    NodeId,
    contract::atomic_commit::Event,
    node::{EventOf, LogEvent, Node, NodeProtocol, Store},
};

pub(crate) const ID: NodeId = NodeId(1);

/// Steps through the next deadlines, and only then collects the events.
pub(crate) fn run<P: NodeProtocol>(node: &mut Node<P, impl Store>) -> Vec<EventOf<P>> {
    for _ in 0..30 {
        if let Some(deadline) = node.deadline() {
            node.step(deadline, |_, _| {}).unwrap();
        }
    }
    std::iter::from_fn(|| node.next_event()).collect()
}

pub(crate) fn reopen<P: NodeProtocol, S: Store>(node: Node<P, S>) -> Node<P, S> {
    Node::open(ID, node.into_store(), P::Options::default()).unwrap()
}

/// The restored state and the commands.
pub(crate) fn log_contents(events: Vec<LogEvent>) -> Vec<Bytes> {
    let contents = |event| match event {
        LogEvent::Restore { state, .. } => vec![state],
        LogEvent::Committed { commands, .. } => {
            commands.iter().map(Bytes::copy_from_slice).collect()
        }
        _ => Vec::new(),
    };
    events.into_iter().flat_map(contents).collect()
}

/// The restored state and the committed work.
pub(crate) fn commit_contents(events: Vec<Event>) -> Vec<Bytes> {
    let contents = |event| match event {
        Event::Restore { state: bytes } | Event::Commit { redo: bytes, .. } => Some(bytes),
        _ => None,
    };
    events.into_iter().filter_map(contents).collect()
}
