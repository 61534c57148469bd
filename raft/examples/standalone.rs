//! Three nodes elect a leader and replicate a text. The leader crashes, another takes over, and
//! the old leader restarts and catches up.

use raft::{Index, LogEvent, MemoryStore, Node, NodeError, NodeId, Options, Token};
use std::{collections::BTreeMap, time::Duration};

/// The running nodes, each with its copy of the text and the index of its last command.
type Cluster = BTreeMap<NodeId, (Node<MemoryStore>, Vec<u8>, Index)>;

fn main() -> Result<(), NodeError> {
    let members = [1, 2, 3].map(NodeId);
    let (mut cluster, mut now) = (Cluster::new(), Duration::ZERO);
    for id in members {
        let node = Node::create(id, &members, MemoryStore::new(), Options::default())?;
        cluster.insert(id, (node, Vec::new(), Index::ZERO));
    }
    run(&mut cluster, &mut now)?;
    let first_leader = propose(&mut cluster, Token(1), "hello");
    run(&mut cluster, &mut now)?;

    println!("node {first_leader} crashes");
    let (crashed_node, ..) = cluster.remove(&first_leader).expect("it is running");
    let store = crashed_node.into_store();
    run(&mut cluster, &mut now)?;
    propose(&mut cluster, Token(2), ", world");
    run(&mut cluster, &mut now)?;

    println!("node {first_leader} restarts");
    let restarted_node = Node::open(first_leader, store, Options::default())?;
    cluster.insert(first_leader, (restarted_node, Vec::new(), Index::ZERO));
    run(&mut cluster, &mut now)?;
    for (id, (_, text, _)) in &cluster {
        println!("node {id} has \"{}\"", text.escape_ascii());
        assert_eq!(text, b"hello, world");
    }
    Ok(())
}

/// Proposes a command at the leader, and returns the leader's ID.
fn propose(cluster: &mut Cluster, token: Token, command: &str) -> NodeId {
    let mut nodes = cluster.values_mut().map(|(node, ..)| node);
    let leader = nodes.find(|node| node.leader() == Some(node.id()));
    let leader = leader.expect("a majority has elected a leader");
    println!("node {} leads and proposes {command:?}", leader.id());
    leader.propose(token, command.as_bytes());
    leader.id()
}

/// Runs the nodes for five seconds of simulated time. Messages to a stopped node are lost.
fn run(cluster: &mut Cluster, now: &mut Duration) -> Result<(), NodeError> {
    (0..500).try_for_each(|_| tick(cluster, now))
}

fn tick(cluster: &mut Cluster, now: &mut Duration) -> Result<(), NodeError> {
    *now += Duration::from_millis(10);
    let mut network = Vec::new();
    for (id, (node, text, applied)) in cluster.iter_mut() {
        node.step(*now, |to, bytes| network.push((*id, to, bytes.to_vec())))?;
        while let Some(event) = node.next_event() {
            match event {
                LogEvent::Committed { commands, .. } => {
                    text.extend(commands.iter().flatten());
                    *applied = commands.last();
                }
                LogEvent::SnapshotDue => node.snapshot_at(*applied, text.clone())?,
                LogEvent::Restore { index, state } => (*applied, *text) = (index, state.into()),
                _ => {}
            }
        }
    }
    for (from, to, bytes) in network {
        if let Some((node, ..)) = cluster.get_mut(&to) {
            node.receive(from, bytes);
        }
    }
    Ok(())
}
