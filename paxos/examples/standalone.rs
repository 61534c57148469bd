//! Five nodes agree on one value. Three propose at once while two are down. Then all restart, and
//! later proposals cannot change the value.

use paxos::{
    Bytes, Event, Instance, MemoryStore, Node, NodeError, NodeId, Options, Request, Token, Version,
};
use std::{collections::BTreeMap, time::Duration};

/// The running nodes, each with the value that it has learned.
type Cluster = BTreeMap<NodeId, (Node<MemoryStore>, Option<Bytes>)>;

fn main() -> Result<(), NodeError> {
    let members = [1, 2, 3, 4, 5].map(NodeId);
    let (mut cluster, mut now) = (Cluster::new(), Duration::ZERO);
    for id in members {
        let node = Node::create(id, &members, MemoryStore::new(), Options::default())?;
        cluster.insert(id, (node, None));
    }

    println!("nodes 4 and 5 crash");
    let mut crashed_nodes = cluster.split_off(&NodeId(4));
    for (id, (node, _)) in &mut cluster {
        propose(node, format!("node {id}"));
    }
    run(&mut cluster, &mut now)?;
    let chosen_value = cluster[&NodeId(1)].1.clone().expect("a majority is up");
    println!("the others choose {chosen_value:?}");

    println!("they crash too, and all five restart");
    crashed_nodes.append(&mut cluster);
    for (id, (node, _)) in crashed_nodes {
        let mut node = Node::open(id, node.into_store(), Options::default())?;
        propose(&mut node, "too late".into());
        cluster.insert(id, (node, None));
    }
    run(&mut cluster, &mut now)?;
    for (id, (_, learned_value)) in &cluster {
        assert_eq!(learned_value.as_ref(), Some(&chosen_value));
        println!("node {id} learns {chosen_value:?}");
    }
    Ok(())
}

fn propose(node: &mut Node<MemoryStore>, value: String) {
    node.request(Request::Propose {
        token: Token(1),
        instance: Instance { key: "owner".into(), version: Version(1) },
        value: value.into(),
    });
}

/// Runs the nodes for five seconds of simulated time. Messages to a stopped node are lost.
fn run(cluster: &mut Cluster, now: &mut Duration) -> Result<(), NodeError> {
    (0..500).try_for_each(|_| tick(cluster, now))
}

fn tick(cluster: &mut Cluster, now: &mut Duration) -> Result<(), NodeError> {
    *now += Duration::from_millis(10);
    let mut sent_messages = Vec::new();
    for (id, (node, learned_value)) in cluster.iter_mut() {
        node.step(*now, |to, bytes| sent_messages.push((*id, to, bytes.to_vec())))?;
        while let Some(event) = node.next_event() {
            if let Event::Chosen { value, .. } = event {
                *learned_value = Some(value);
            }
        }
    }
    for (from, to, bytes) in sent_messages {
        if let Some((node, _)) = cluster.get_mut(&to) {
            node.receive(from, bytes);
        }
    }
    Ok(())
}
