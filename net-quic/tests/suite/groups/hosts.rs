//! Three hosts and their clients.
#![allow(unreachable_pub)]

use super::WAIT_LIMIT;
use bytes::Bytes;
use consensus_core::{GroupId, Index, NodeId, StateMachine, service::replicated_log::Limits};
use net_quic::{
    Client, Role, Session,
    node::{Durability, Host, HostSettings, ReplicaNode, ReplicaSettings, StartError},
    processes::free_addresses,
    testing::TestDir,
};
use raft::Raft;
use std::{
    collections::BTreeMap, iter, net::SocketAddr, ops::RangeInclusive, path::PathBuf, sync::mpsc,
    time::Duration,
};
use tokio::task::block_in_place;

pub const INITIAL_MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Adds numbers, and can be made to fail like a user's application.
#[derive(Default)]
pub struct Sum {
    pub sum: u64,
    /// The command `hang` blocks until the sender is dropped.
    pub release_rx: Option<mpsc::Receiver<()>>,
}

impl StateMachine for Sum {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        match command {
            b"panic" => panic!("as the test wants it"),
            b"hang" => {
                // A blocked worker would keep the tasks that have yielded on it, and in a test those
                // may belong to other nodes.
                let block = |release_rx: mpsc::Receiver<()>| block_in_place(|| release_rx.recv());
                let recv_result = self.release_rx.take().map(block);
                assert_ne!(recv_result, Some(Ok(())), "nothing is sent");
            }
            b"lag" => std::thread::sleep(Duration::from_millis(50)),
            number => {
                let number = str::from_utf8(number).unwrap().parse::<u64>().unwrap();
                self.sum += number;
            }
        }
        self.sum.to_string().into()
    }

    fn is_read(&self, body: &[u8]) -> bool {
        assert_ne!(body, b"bad body");
        matches!(body, b"bad query" | b"sum")
    }

    fn read(&self, _: Index, query: &[u8]) -> Bytes {
        assert_eq!(query, b"sum", "as the test wants it");
        self.sum.to_string().into()
    }

    type Snapshot = iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::once(self.sum.to_string().into())
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let sum = chunks.next().ok_or("nothing")?;
        self.sum = str::from_utf8(&sum).unwrap().parse().unwrap();
        Ok(())
    }
}

/// Hosts 1, 2 and 3 with their replicas and files.
pub struct Hosts {
    pub limits: net_quic::Limits,
    pub addresses: BTreeMap<NodeId, SocketAddr>,
    pub hosts: BTreeMap<u16, Host>,
    pub replicas: BTreeMap<(u16, u32), ReplicaNode<Raft>>,
    pub dir: TestDir,
}

impl Hosts {
    pub async fn start() -> Self {
        Self::start_with(net_quic::Limits::default()).await
    }

    pub async fn start_with(limits: net_quic::Limits) -> Self {
        let mut hosts = Self {
            dir: TestDir::formatted_separately(3),
            limits,
            addresses: BTreeMap::new(),
            hosts: BTreeMap::new(),
            replicas: BTreeMap::new(),
        };
        for id in 1..=3 {
            hosts.start_host(id).await;
        }
        for host in hosts.hosts.values() {
            host.set_addresses(hosts.addresses.clone());
        }
        hosts
    }

    pub fn data_dir(&self, id: u16) -> PathBuf {
        self.dir.data(NodeId(id))
    }

    /// Starts a host, at its previous address if it had one.
    pub async fn start_host(&mut self, id: u16) {
        let node = NodeId(id);
        let identity = self.dir.authority().issue(Role::Node(node)).unwrap();
        let mut settings = HostSettings::new(self.dir.id(), node, identity, self.addresses.clone());
        let address = self.addresses.get(&node).copied();
        settings.listen = Some(address.unwrap_or_else(|| free_addresses(1)[0]));
        settings.durability = Durability::fsync(self.data_dir(id));
        settings.limits = self.limits.clone();
        let host = Host::start(settings).await.unwrap();
        self.addresses.insert(node, host.address());
        self.hosts.insert(id, host);
    }

    pub async fn try_start_replica(
        &mut self,
        id: u16,
        settings: ReplicaSettings<Raft>,
    ) -> Result<(), StartError> {
        let group = settings.group.0;
        let host = &self.hosts[&id];
        // Each group has its own snapshots.
        let limits = Limits { snapshot_bytes: 30, ..Limits::default() };
        let start_future = host.start_replica(settings, limits, Sum::default());
        self.replicas.insert((id, group), start_future.await?);
        Ok(())
    }

    pub async fn start_groups(&mut self, groups: impl IntoIterator<Item = u32>) {
        for group in groups {
            for id in 1..=3 {
                let settings = ReplicaSettings::new(GroupId(group), INITIAL_MEMBERS);
                self.try_start_replica(id, settings).await.unwrap();
            }
        }
    }

    /// Starts groups without snapshots, whose applications hang on request until the result is
    /// dropped.
    pub async fn start_blockable_groups(
        &mut self,
        groups: RangeInclusive<u32>,
    ) -> Vec<mpsc::Sender<()>> {
        let mut release_senders = Vec::new();
        for group in groups {
            for id in 1..=3 {
                let (release_tx, release_rx) = mpsc::channel();
                release_senders.push(release_tx);
                let machine = Sum { release_rx: Some(release_rx), ..Sum::default() };
                let settings = ReplicaSettings::new(GroupId(group), INITIAL_MEMBERS);
                let replica = self.hosts[&id].start_replica(settings, Limits::default(), machine);
                let replica = replica.await.unwrap();
                self.replicas.insert((id, group), replica);
            }
        }
        release_senders
    }

    pub fn client(&self, role: Role) -> Client {
        let identity = self.dir.authority().issue(role).unwrap();
        let limits = net_quic::Limits::default();
        Client::connect(self.addresses.clone(), &identity, limits, None).unwrap()
    }

    pub async fn stop(&mut self, id: u16) {
        self.replicas.retain(|(host_id, _), _| *host_id != id);
        let host = self.hosts.remove(&id).unwrap();
        host.shutdown().await;
    }
}

pub async fn open_session(client: &Client, group: u32) -> Session {
    client.group(GroupId(group)).session(WAIT_LIMIT).await.unwrap()
}

/// Adds `number` and returns the sum.
pub async fn add(session: &mut Session, number: u64) -> u64 {
    let sum = session.call(number.to_string()).await.unwrap();
    str::from_utf8(&sum).unwrap().parse().unwrap()
}

/// A short timeout.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(5);
