//! Node 1 coordinates a transfer from node 2 to node 3, and crashes before they learn the outcome.
//! They finish the transfer without it.

use std::{collections::BTreeMap, time::Duration};
use threephase::{
    Event, Kept, MemoryStore, Mode, Node, NodeError, NodeId, Options, Request, Token, Vote,
};

/// The running nodes, each with the balance of its account.
type Cluster = BTreeMap<NodeId, (Node<MemoryStore>, i8)>;

fn main() -> Result<(), NodeError> {
    // The default mode is not atomic in a partition.
    let options = Options { mode: Mode::Quorum, ..Options::default() };
    let members = [1, 2, 3].map(NodeId);
    let (mut cluster, mut now) = (Cluster::new(), Duration::ZERO);
    for id in members {
        let node = Node::create(id, &members, MemoryStore::new(), options.clone())?;
        cluster.insert(id, (node, 0));
    }
    let work_for = |node, amount: i8| (NodeId(node), vec![amount as u8].into());
    let (token, work) = (Token(1), vec![work_for(2, -10), work_for(3, 10)]);
    let (coordinator, _) = cluster.get_mut(&NodeId(1)).expect("it is running");
    coordinator.request(Request::Begin { token, work });
    while cluster[&NodeId(2)].0.status().in_doubt.is_empty() {
        tick(&mut cluster, &mut now)?;
    }

    // The coordinator counts the votes and sends its pre-commit, but crashes before it decides.
    tick(&mut cluster, &mut now)?;
    let (crashed_node, _) = cluster.remove(&NodeId(1)).expect("it is running");
    run(&mut cluster, &mut now)?;
    check("finished without the coordinator", &cluster, [-10, 10], 0);

    let restarted_node = Node::open(NodeId(1), crashed_node.into_store(), options.clone())?;
    cluster.insert(NodeId(1), (restarted_node, 0));
    run(&mut cluster, &mut now)?;
    check("after its restart", &cluster, [-10, 10], 0);

    let (participant, _) = cluster.remove(&NodeId(3)).expect("it is running");
    let participant = Node::open(NodeId(3), participant.into_store(), options)?;
    cluster.insert(NodeId(3), (participant, 0));
    run(&mut cluster, &mut now)?;
    check("after node 3 restored its checkpoint", &cluster, [-10, 10], 0);
    Ok(())
}

fn check(stage: &str, cluster: &Cluster, expected_balances: [i8; 2], in_doubt_count: usize) {
    for (id, expected_balance) in [2, 3].map(NodeId).into_iter().zip(expected_balances) {
        let (node, balance) = &cluster[&id];
        assert_eq!(*balance, expected_balance);
        assert_eq!(node.status().in_doubt.len(), in_doubt_count);
        println!("{stage}: node {id} has {balance}, with {in_doubt_count} in doubt");
    }
}

/// Runs the nodes for five seconds of simulated time. Messages to a stopped node are lost.
fn run(cluster: &mut Cluster, now: &mut Duration) -> Result<(), NodeError> {
    (0..500).try_for_each(|_| tick(cluster, now))
}

fn tick(cluster: &mut Cluster, now: &mut Duration) -> Result<(), NodeError> {
    *now += Duration::from_millis(10);
    let mut network = Vec::new();
    for (id, (node, balance)) in cluster.iter_mut() {
        node.step(*now, |to, bytes| network.push((*id, to, bytes.to_vec())))?;
        while let Some(event) = node.next_event() {
            // The balance is only in memory, so the node rebuilds it after a restart.
            let kept = Kept::Log;
            match event {
                Event::Prepare { transaction, work } => {
                    let vote = Vote::Yes { redo: work };
                    node.request(Request::Vote { transaction, vote });
                }
                Event::Commit { transaction, redo } => {
                    *balance += redo[0] as i8;
                    // Lets the log shrink. A larger state would be saved less often.
                    node.checkpoint_at(transaction, vec![*balance as u8]);
                    node.request(Request::Done { transaction, kept });
                }
                Event::Abort { transaction } => node.request(Request::Done { transaction, kept }),
                Event::Restore { state } => *balance = state[0] as i8,
                _ => {}
            }
        }
    }
    for (from, to, bytes) in network {
        if let Some((node, _)) = cluster.get_mut(&to) {
            node.receive(from, bytes);
        }
    }
    Ok(())
}
