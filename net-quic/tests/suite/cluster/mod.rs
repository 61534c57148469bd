//! Helpers for small clusters of real endpoints on loopback, with a real CA.
#![allow(unreachable_pub)]

mod growing_state;
mod member_change;
pub mod raw;

pub use growing_state::CommandHistory;
pub(crate) use member_change::retry_change;

use bytes::Bytes;
use consensus_core::{
    Boot, ClientId, ClusterId, DiskId, GroupId, NodeId, Sequence, codec,
    runtime::Transport as _,
    service::{Answer, Refusal},
};
pub use net_quic::testing::until;
use net_quic::{
    Client, ClusterCa, Counter, Endpoint, EndpointConfig, Gateway, Identity, Inbound, Limits,
    LinkControl, Peers, Role, simulation::Simulation,
};
use std::{collections::BTreeMap, net::SocketAddr, time::Duration};
use tokio::sync::mpsc;

pub const CLUSTER: ClusterId = ClusterId(0xC0FFEE);
pub const GROUP: GroupId = GroupId(1);
/// A timeout that only a failing test reaches.
pub const WAIT_LIMIT: Duration = Duration::from_secs(20);

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    Beat { number: u64 },
    Entry { number: u64, payload: Bytes },
    Novelty { number: u64 },
    Chunk { payload: Bytes },
}

codec! {
    Message version 8 {
        1 since 1 Control => Beat { number },
        2 since 1 Log => Entry { number, payload },
        3 since 8 Control => Novelty { number },
        4 since 1 Bulk => Chunk { payload },
    }
}

#[derive(Clone)]
pub struct Inbox {
    pub messages: mpsc::Sender<(NodeId, Message)>,
    pub unreachable_tx: mpsc::UnboundedSender<NodeId>,
}

impl Inbound<Message> for Inbox {
    async fn receive(&self, from: NodeId, message: Message, _bytes: usize) {
        // The test may have dropped the receiver already.
        let _ = self.messages.send((from, message)).await;
    }
    fn unreachable(&self, node: NodeId) {
        let _ = self.unreachable_tx.send(node);
    }
}

pub struct Node {
    pub endpoint: Endpoint,
    pub peers: Peers<Message>,
    pub inbox: mpsc::Receiver<(NodeId, Message)>,
    pub unreachable_rx: mpsc::UnboundedReceiver<NodeId>,
    pub address: SocketAddr,
}

pub fn generate_ca() -> ClusterCa {
    ClusterCa::generate(CLUSTER).expect("randomness")
}

pub fn config(identity: Identity, node: u16, boot: u32) -> EndpointConfig {
    EndpointConfig {
        node: NodeId(node),
        boot: Boot(boot),
        disk: DiskId(node.into()),
        cluster: CLUSTER,
        address: ([127, 0, 0, 1], 0).into(),
        identity,
        members: BTreeMap::new(),
        limits: Limits::default(),
        link: None,
    }
}

pub fn start(config: EndpointConfig) -> Node {
    let endpoint = Endpoint::bind(config).expect("a free port");
    let (message_tx, inbox) = mpsc::channel(1024);
    let (unreachable_tx, unreachable_rx) = mpsc::unbounded_channel();
    let inbound = Inbox { messages: message_tx, unreachable_tx };
    let peers = endpoint.peers(GROUP, inbound);
    let address = endpoint.local_address().expect("bound");
    Node { endpoint, peers, inbox, unreachable_rx, address }
}

pub fn node(ca: &ClusterCa, id: u16, boot: u32) -> Node {
    let identity = ca.issue(Role::Node(NodeId(id))).expect("issued");
    start(config(identity, id, boot))
}

/// Gives each node the addresses of the others. The nodes have IDs 1, 2, … in this order.
pub fn exchange_addresses(nodes: &[&Node]) {
    let members: BTreeMap<NodeId, SocketAddr> =
        (1..).map(NodeId).zip(nodes.iter().map(|node| node.address)).collect();
    for node in nodes {
        node.endpoint.set_members(members.clone());
    }
}

/// Runs a test and its nodes on one simulated machine, where waiting takes no real time.
pub fn in_virtual_time(test: impl Future<Output = ()> + 'static) {
    Simulation::new(1).check(async |_| test.await);
}

impl Node {
    pub async fn wait_for_connection(&self, id: u16) {
        until(&format!("node {id} is connected"), || {
            self.endpoint.connected().contains(&NodeId(id))
        })
        .await;
    }

    pub fn send(&mut self, to: u16, message: Message) {
        self.peers.send(NodeId(to), message);
        self.peers.flush();
    }

    pub async fn receive(&mut self) -> (NodeId, Message) {
        let received = tokio::time::timeout(WAIT_LIMIT, self.inbox.recv()).await;
        received.expect("a message in time").expect("an open inbox")
    }

    /// Waits until this node reports a peer as unreachable.
    pub async fn wait_for_unreachable_peer(&mut self) -> NodeId {
        let received = tokio::time::timeout(WAIT_LIMIT, self.unreachable_rx.recv()).await;
        received.expect("a loss in time").expect("an open endpoint")
    }

    pub fn count(&self, counter: Counter) -> u64 {
        self.endpoint.stats().count(counter)
    }
}

/// Echoes each request.
pub struct Echo;

impl Gateway for Echo {
    async fn call(&self, _: ClientId, sequence: Sequence, body: Bytes) -> Answer {
        match &body[..] {
            b"who leads" => Answer::Refused(Refusal::NotLeader(Some(NodeId(2)))),
            b"never" => std::future::pending().await,
            b"unknown" => Answer::Unknown,
            _ => Answer::Done([&sequence.0.to_le_bytes()[..], &body].concat().into()),
        }
    }
}

pub fn client(ca: &ClusterCa, role: Role, nodes: &[&Node]) -> Client {
    let identity = ca.issue(role).expect("issued");
    let addresses = (1..).map(NodeId).zip(nodes.iter().map(|node| node.address)).collect();
    Client::connect(addresses, &identity, Limits::default(), None::<&LinkControl>)
        .expect("a free port")
}
