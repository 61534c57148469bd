//! `Node`s of the previous release and of this one in one cluster. `.ci/mixed-nodes` builds this
//! program, because it depends on both versions of the crates.
//!
//! One or two nodes are upgraded on their stores. Each node in turn then catches up from a snapshot.

use bytes::Bytes;
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

type Network = Vec<(u16, u16, Vec<u8>)>;

#[derive(Clone, Default)]
struct Table(u16, Rc<RefCell<BTreeMap<u64, Bytes>>>);

#[derive(Default)]
struct Application {
    text: Vec<u8>,
    applied: u64,
    restore_count: usize,
}

trait Replica {
    /// Handles the messages, and proposes `command` if the node leads.
    fn tick(
        &mut self,
        application: &mut Application,
        ms: u64,
        inbox: &Network,
        command: Option<&[u8]>,
    ) -> Network;
}

macro_rules! release {
    ($module:ident, $core:ident, $raft:ident, $multipaxos:ident) => {
        mod $module {
            use super::*;
            use $core::{
                Algorithm, DiskId, Index, NodeId, Token,
                contract::replicated_log::{Event, Request},
                node::{LogEvent, Node, NodeOptions, Store, StoreError},
            };

            impl Store for Table {
                fn id(&self) -> DiskId {
                    DiskId(self.0.into())
                }
                fn load(&mut self) -> Result<Vec<(u64, Bytes)>, StoreError> {
                    Ok(self.1.borrow().clone().into_iter().collect())
                }
                fn append(&mut self, number: u64, block: &[u8]) -> Result<(), StoreError> {
                    self.1.borrow_mut().insert(number, Bytes::copy_from_slice(block));
                    Ok(())
                }
                fn release(&mut self, before: u64) -> Result<(), StoreError> {
                    self.1.borrow_mut().retain(|number, _| *number >= before);
                    Ok(())
                }
            }

            impl<P: Algorithm<Request = Request, Event = Event>> Replica for Node<P, Table> {
                fn tick(
                    &mut self,
                    application: &mut Application,
                    ms: u64,
                    inbox: &Network,
                    command: Option<&[u8]>,
                ) -> Network {
                    let id = self.id();
                    for (from, _, bytes) in inbox.iter().filter(|(_, to, _)| *to == id.0) {
                        self.receive(NodeId(*from), bytes.clone());
                    }
                    if let Some(command) = command.filter(|_| self.leader() == Some(id)) {
                        self.propose(Token(ms), command);
                    }
                    let mut sent = Network::new();
                    let send = |to: NodeId, bytes: &[u8]| sent.push((id.0, to.0, bytes.to_vec()));
                    self.step(Duration::from_millis(ms), send).unwrap();
                    assert_eq!(self.dropped_messages().next(), None);
                    while let Some(event) = self.next_event() {
                        match event {
                            LogEvent::Committed { commands, .. } => {
                                commands.iter().for_each(|command| {
                                    application.text.extend_from_slice(command)
                                });
                                application.applied = commands.last().0;
                            }
                            LogEvent::Restore { index, state } => {
                                application.text = state.into();
                                application.applied = index.0;
                                application.restore_count += 1;
                            }
                            LogEvent::SnapshotDue => {
                                let state = application.text.clone();
                                self.snapshot_at(Index(application.applied), state).unwrap();
                            }
                            _ => {}
                        }
                    }
                    sent
                }
            }

            fn start_as<P>(options: P::Options, store: Table) -> Box<dyn Replica>
            where
                P: Algorithm<Request = Request, Event = Event> + 'static,
            {
                let id = NodeId(store.0);
                let mut options = NodeOptions::from(options);
                options.compact_bytes = 10_000;
                let node = if store.1.borrow().is_empty() {
                    Node::<P, _>::create(id, &[1, 2, 3].map(NodeId), store, options)
                } else {
                    Node::open(id, store, options)
                };
                Box::new(node.unwrap())
            }

            pub(super) fn start(protocol: &str, store: Table) -> Box<dyn Replica> {
                if protocol == "raft" {
                    let options = $raft::Options { keep_bytes: 0, ..Default::default() };
                    start_as::<$raft::Raft>(options, store)
                } else {
                    let options = $multipaxos::Options { keep_bytes: 0, ..Default::default() };
                    start_as::<$multipaxos::MultiPaxos>(options, store)
                }
            }
        }
    };
}

release!(previous, previous_core, previous_raft, previous_multipaxos);
release!(current, consensus_core, raft, multipaxos);

#[derive(Default)]
struct Cluster {
    nodes: Vec<(Box<dyn Replica>, Application)>,
    network: Network,
    isolated_node: Option<u16>,
    ms: u64,
}

impl Cluster {
    fn run_until(&mut self, is_writing: bool, is_done: impl Fn(&[&Application]) -> bool) {
        for _ in 0..10_000 {
            if is_done(&Vec::from_iter(self.nodes.iter().map(|(_, application)| application))) {
                return;
            }
            self.ms += 5;
            let mut inbox = std::mem::take(&mut self.network);
            inbox.retain(|(from, to, _)| ![Some(*from), Some(*to)].contains(&self.isolated_node));
            let command = self.ms.to_le_bytes().repeat(4_000);
            for (node, application) in &mut self.nodes {
                self.network.extend(node.tick(
                    application,
                    self.ms,
                    &inbox,
                    is_writing.then_some(&command),
                ));
            }
        }
        panic!("the cluster makes no progress");
    }
}

/// Nodes below `upgraded_count` run this release, and `lagging` catches up from a snapshot.
fn check(protocol: &str, upgraded_count: usize, lagging: usize) {
    let stores = [1, 2, 3].map(|id| Table(id, Rc::default()));
    let mut cluster = Cluster::default();
    let start_previous =
        |store: &Table| (previous::start(protocol, store.clone()), Application::default());
    cluster.nodes.extend(stores.iter().map(start_previous));
    cluster.run_until(true, |nodes| nodes.iter().all(|node| node.text.len() > 200_000));
    let acknowledged = cluster.nodes[0].1.text.clone();
    for (node, store) in cluster.nodes.iter_mut().zip(&stores).take(upgraded_count) {
        *node = (current::start(protocol, store.clone()), Application::default());
    }
    cluster.run_until(true, |nodes| nodes.iter().all(|node| node.text.len() > 400_000));

    let restore_count = cluster.nodes[lagging].1.restore_count;
    cluster.isolated_node = Some(stores[lagging].0);
    cluster.run_until(true, |nodes| nodes.iter().any(|node| node.text.len() > 6_000_000));
    cluster.isolated_node = None;
    cluster.run_until(false, |nodes| nodes.iter().all(|node| node.applied == nodes[0].applied));
    assert!(cluster.nodes[lagging].1.restore_count > restore_count);
    let text = &cluster.nodes[0].1.text;
    assert!(
        text.starts_with(&acknowledged) && cluster.nodes.iter().all(|(_, node)| node.text == *text)
    );
}

fn main() {
    for protocol in ["raft", "multipaxos"] {
        for upgraded_count in 1..=2 {
            (0..3).for_each(|lagging| check(protocol, upgraded_count, lagging));
        }
        println!("{protocol}: nodes of both releases agree");
    }
}
