//! A group of a replicated log on real nodes, whose members a test changes.

use super::{
    ANY_PORT, TIMEOUT, exchange_addresses, member_change::retry_change, until, until_port_free,
};
use consensus_core::{
    DiskId, Index, NodeId,
    contract::replicated_log::{LogRole, Member},
    runtime::{ManageError, Management},
};
use net_quic::{
    Client, Limits, Role,
    node::{self, Durability, Joins, LogProtocol, RunningNode, Settings},
    testing::TestDir,
};
use std::{collections::BTreeMap, net::SocketAddr};
use tokio::time::timeout;

/// A group with its clients and its cluster directory.
pub(crate) struct Group<A: LogProtocol> {
    pub(crate) options: A::Options,
    pub(crate) nodes: BTreeMap<u16, RunningNode<A>>,
    pub(crate) initial_members: BTreeMap<NodeId, SocketAddr>,
    pub(crate) client: Client,
    pub(crate) operator: Client,
    pub(crate) directory: TestDir,
}

/// Whether a node considers itself the leader.
pub(crate) fn is_leader<A: LogProtocol>(node: &RunningNode<A>) -> bool {
    let view = node.status().log;
    view.is_some_and(|view| view.role == LogRole::Leader)
}

impl<A: LogProtocol> Group<A> {
    /// Bootstraps a group of nodes 1 to 3.
    pub(crate) async fn of_three(options: A::Options) -> Self {
        let directory = TestDir::formatted_separately(3);
        let placeholder_addresses: BTreeMap<_, _> =
            (1..=3).map(|id| (NodeId(id), ANY_PORT.into())).collect();
        let mut nodes = BTreeMap::new();
        for id in 1..=3 {
            let settings = settings::<A>(&directory, id, &options, &placeholder_addresses);
            nodes.insert(id, node::start(settings).await.unwrap());
        }
        let initial_members = exchange_addresses(nodes.values());
        // Bootstrap needs all three, so a test may stop a node only afterwards.
        let has_leader = |node: &RunningNode<A>| node.status().leader.is_some();
        until("all know a leader", || nodes.values().all(has_leader)).await;
        let connect = |role| {
            let identity = directory.authority().issue(role).unwrap();
            Client::connect(initial_members.clone(), &identity, Limits::default(), None).unwrap()
        };
        let (client, operator) = (connect(Role::Client), connect(Role::Operator));
        Self { directory, options, nodes, initial_members, client, operator }
    }

    pub(crate) fn format(&self, id: u16) -> DiskId {
        self.directory.format(NodeId(id))
    }

    /// Starts a node with an initial member's settings, modified by `configure`.
    pub(crate) async fn start(&mut self, id: u16, configure: impl FnOnce(&mut Settings<A>)) {
        let mut settings = settings::<A>(&self.directory, id, &self.options, &self.initial_members);
        configure(&mut settings);
        self.nodes.insert(id, node::start(settings).await.unwrap());
    }

    /// Starts a node that is not an initial member, at its former address if it had one.
    pub(crate) async fn join(
        &mut self,
        id: u16,
        joins: Joins,
        listen_address: Option<SocketAddr>,
    ) -> SocketAddr {
        if let Some(address) = listen_address {
            until_port_free(address).await;
        }
        let configure_join = |settings: &mut Settings<A>| {
            settings.joins = joins;
            settings.listen = Some(listen_address.unwrap_or(ANY_PORT.into()));
        };
        self.start(id, configure_join).await;
        let address = self.nodes[&id].address();
        for client in [&self.client, &self.operator] {
            client.set_address(NodeId(id), address);
        }
        address
    }

    /// Adds nodes, and promotes them to voters.
    pub(crate) async fn add_voters(&mut self, ids: impl Iterator<Item = u16>) {
        for id in ids {
            let disk = self.format(id);
            let address = self.join(id, Joins::New, None).await;
            self.add_learner(net_quic::member(NodeId(id), disk, address)).await;
            self.promote(id).await;
        }
    }

    /// Adds a learner.
    pub(crate) async fn add_learner(&self, member: Member) {
        retry_change(|remaining_time| self.operator.add_learner(member.clone(), remaining_time))
            .await;
    }

    pub(crate) async fn promote(&self, id: u16) {
        retry_change(|remaining_time| self.operator.promote(NodeId(id), remaining_time)).await;
    }

    pub(crate) async fn remove(&self, id: u16) {
        retry_change(|remaining_time| self.operator.remove(NodeId(id), remaining_time)).await;
    }

    /// Readmits `member`, and returns the index of the entry that added it.
    pub(crate) async fn readmit(&self, member: Member) -> Index {
        let readmission =
            retry_change(|remaining_time| self.operator.readmit(member.clone(), remaining_time));
        readmission.await.unwrap()
    }

    /// Transfers leadership until this node leads.
    pub(crate) async fn make_leader(&self, id: u16) {
        let transfer = timeout(TIMEOUT, async {
            while !is_leader(&self.nodes[&id]) {
                let to = Some(NodeId(id));
                match self.operator.transfer_leadership(to, TIMEOUT).await {
                    Ok(_) | Err(ManageError::TransferFailed | ManageError::Unknown) => {}
                    Err(error) if error.is_transient() => {}
                    // The node has been elected meanwhile.
                    Err(error) => assert!(is_leader(&self.nodes[&id]), "{error}"),
                }
            }
        });
        assert!(transfer.await.is_ok(), "node {id} does not lead");
    }

    pub(crate) async fn stop(&mut self, id: u16) {
        self.nodes.remove(&id).unwrap().shutdown().await.unwrap();
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        let mut nodes = self.nodes.values();
        nodes.find(|node| is_leader(node)).map(RunningNode::id)
    }

    /// A client whose program knows only the initial members.
    pub(crate) fn client_of_initial_members(&self) -> Client {
        let identity = self.directory.authority().issue(Role::Client).unwrap();
        Client::connect(self.initial_members.clone(), &identity, Limits::default(), None).unwrap()
    }
}

fn settings<A: LogProtocol>(
    directory: &TestDir,
    id: u16,
    options: &A::Options,
    members: &BTreeMap<NodeId, SocketAddr>,
) -> Settings<A> {
    let identity = directory.authority().issue(Role::Node(NodeId(id))).unwrap();
    Settings {
        durability: Durability::fsync(directory.data(NodeId(id))),
        protocol: options.clone(),
        ..Settings::new(directory.id(), NodeId(id), identity, members.clone())
    }
}
