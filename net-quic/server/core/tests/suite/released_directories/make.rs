//! Generator of the directories in `folders.tar.gz`. This is a test of the release that wrote them,
//! kept as documentation. Put it into that release's `bench/tests`, run it with the variable
//! `RELEASED` naming an empty directory, and pack the result with
//! `tar --format=ustar --owner=0 --group=0 -czf folders.tar.gz *`.

#![allow(clippy::unwrap_used)]

use bench::app::bank;
use bytes::Bytes;
use consensus_core::{
    ClientId, ClusterId, NodeId, Sequence, Wire,
    bank::Outcome,
    kv::{self, Operation},
    runtime::{Management, Runnable},
    service::{Answer, Refusal},
    storage::wal,
};
use net_quic::{
    Client, ClusterCa, Identity, Limits, Role,
    node::{self, Durability, Joins, RunningNode, Settings},
};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

const CLUSTER: ClusterId = ClusterId(0xC0FFEE);
const PATIENCE: Duration = Duration::from_secs(30);
const ANYWHERE: ([u8; 4], u16) = ([127, 0, 0, 1], 0);
const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// One group's directory: certificates, and a data directory for each node.
struct Group<A: Runnable> {
    dir: PathBuf,
    ca: ClusterCa,
    options: A::Options,
    nodes: BTreeMap<u16, RunningNode<A>>,
}

impl<A: Runnable> Group<A> {
    async fn start(name: &str, options: A::Options) -> Self {
        let dir = Path::new(&std::env::var_os("RELEASED").unwrap()).join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        ca.save(&dir).unwrap();
        let mut group = Self {
            dir,
            ca,
            options,
            nodes: BTreeMap::new(),
        };
        for id in 1..=3 {
            group.run(id, Joins::Founds).await;
        }
        group.introduce();
        group
    }

    fn identity(&self, role: Role) -> Identity {
        let now = SystemTime::now();
        let identity = self.ca.issue_between(role, now, now + CENTURY).unwrap();
        let name = role.to_string().replace('/', "-");
        let file = |kind| self.dir.join(format!("{name}.{kind}"));
        identity.save(&file("pem"), &file("key")).unwrap();
        identity
    }

    async fn run(&mut self, id: u16, joins: Joins) -> consensus_core::DiskId {
        let data = self.dir.join(format!("data-{id}"));
        let disk = node::init(&data, CLUSTER, NodeId(id)).unwrap();
        let members = (1..=3).map(|id| (NodeId(id), ANYWHERE.into())).collect();
        let identity = self.identity(Role::Node(NodeId(id)));
        let options = wal::Options {
            segment_bytes: 4096,
            zero_ahead: 0,
            ..wal::Options::default()
        };
        let settings = Settings::<A> {
            durability: Durability::Fsync { dir: data, options },
            protocol: self.options.clone(),
            joins,
            listen: Some(ANYWHERE.into()),
            ..Settings::new(CLUSTER, NodeId(id), identity, members)
        };
        self.nodes.insert(id, node::start(settings).await.unwrap());
        disk
    }

    fn introduce(&self) -> BTreeMap<NodeId, SocketAddr> {
        let nodes = self.nodes.iter();
        let addresses: BTreeMap<_, _> = nodes
            .map(|(id, node)| (NodeId(*id), node.address()))
            .collect();
        for node in self.nodes.values() {
            node.set_addresses(addresses.clone());
        }
        addresses
    }

    fn client(&self, role: Role) -> Client {
        let identity = self.identity(role);
        Client::connect(self.introduce(), &identity, Limits::default(), None).unwrap()
    }

    async fn stop(self) {
        for node in self.nodes.into_values() {
            node.shutdown().await.unwrap();
        }
    }
}

async fn ask(client: &Client, sequence: u64, body: Bytes) -> Bytes {
    loop {
        let call = client.call(ClientId(9), Sequence(sequence), body.clone(), PATIENCE);
        match call.await.unwrap() {
            Answer::Done(result) => return result,
            Answer::Refused(Refusal::NotLeader(_) | Refusal::Busy) | Answer::Unknown => {}
            Answer::Refused(Refusal::Malformed) if sequence == 0 => return Bytes::new(),
            Answer::Refused(other) => panic!("{other}"),
        }
    }
}

/// Keys `key-0` to `key-9`, each written thirty times; the last value is the number of the call.
async fn values<A: Runnable>(name: &str, options: A::Options) -> Group<A> {
    let group = Group::<A>::start(name, options).await;
    let client = group.client(Role::Client);
    ask(&client, 0, Bytes::new()).await;
    for sequence in 1..=300 {
        let operation = Operation::Put {
            key: format!("key-{}", sequence % 10).into(),
            value: Bytes::from(sequence.to_string()),
        };
        ask(&client, sequence, kv::encode(&operation)).await;
    }
    group
}

/// Twenty transfers from account 7 at node 1 to the same at the other nodes.
async fn transfers<A: Runnable>(name: &str, options: A::Options) {
    let group = Group::<A>::start(name, options).await;
    let client = group.client(Role::Client);
    let (mut committed, mut sequence) = (0, 0);
    while committed < 20 {
        sequence += 1;
        let body = bank::body(&bank::transfer(3, 7, sequence, Bytes::new()));
        let answer = client.call_at(NodeId(1), ClientId(9), Sequence(sequence), body, PATIENCE);
        let Answer::Done(result) = answer.await.unwrap() else {
            panic!("nothing else is going on");
        };
        match Outcome::decode(result).unwrap() {
            Outcome::Committed { .. } => committed += 1,
            _ => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
    // The participants' acknowledgements end the transactions.
    tokio::time::sleep(Duration::from_millis(500)).await;
    group.stop().await;
}

#[tokio::test]
async fn directories_are_written() {
    let mut raft = raft::Options::default();
    (raft.snapshot_bytes, raft.keep_bytes) = (4000, 0);
    let mut multipaxos = multipaxos::Options::default();
    (multipaxos.snapshot_bytes, multipaxos.keep_bytes) = (4000, 0);
    values::<raft::Raft>("raft", raft.clone())
        .await
        .stop()
        .await;
    values::<multipaxos::MultiPaxos>("multipaxos", multipaxos)
        .await
        .stop()
        .await;
    values::<paxos::Paxos>("paxos", Default::default())
        .await
        .stop()
        .await;
    transfers::<twophase::TwoPhase>("twophase", Default::default()).await;
    transfers::<threephase::ThreePhase>("threephase", Default::default()).await;

    // A group whose log contains a membership change: node 4 was added, node 3 removed.
    let mut grown = values::<raft::Raft>("raft-changed", raft).await;
    let disk = grown.run(4, Joins::New).await;
    let operator = grown.client(Role::Operator);
    let member = net_quic::member(NodeId(4), disk, grown.nodes[&4].address());
    operator.add_learner(member, PATIENCE).await.unwrap();
    operator.promote(NodeId(4), PATIENCE).await.unwrap();
    operator.remove(NodeId(3), PATIENCE).await.unwrap();
    grown.stop().await;
}
