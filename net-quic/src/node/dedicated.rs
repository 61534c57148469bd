//! Starts a single-group node: a [`Host`] that is [dedicated](crate::transport::tenancy) to
//! group 0.

use super::{
    GROUP_ZERO, Host, HostSettings, Settings, StartError,
    directory::DataDirectory,
    host::{ReplicaPlan, ReplicaRequest},
};
use consensus_core::{NodeId, runtime::Runnable};
use futures_util::future::BoxFuture;
use std::{collections::BTreeMap, net::SocketAddr};

/// A host whose only replica has yet to start. It accepts no connection before
/// [`finish`](Self::finish), so no peer sees it without the replica's claim and settings.
pub(super) struct DedicatedHost {
    pub(super) host: Host,
    addresses: Addresses,
}

type Addresses = BTreeMap<NodeId, Vec<SocketAddr>>;

impl DedicatedHost {
    /// Opens the log and binds the socket. Also returns the arguments for starting the replica.
    pub(super) async fn open<A: Runnable>(
        settings: Settings<A>,
    ) -> Result<(Self, ReplicaPlan, A::Options), StartError> {
        let request = ReplicaRequest {
            node: settings.node,
            group: GROUP_ZERO,
            initial_members: settings.members.keys().copied().collect(),
            arrival: settings.joins.into(),
            is_hosted: false,
            runtime: settings.runtime,
        };
        let data_dir = DataDirectory::from_durability(&settings.durability, &settings.files);
        let request = request.load_join_record(data_dir).await?;
        let plan = ReplicaPlan::new::<A>(request, &settings.protocol)?;
        let host_settings = HostSettings {
            cluster: settings.cluster,
            node: settings.node,
            identity: settings.identity,
            nodes: settings.members,
            listen: settings.listen,
            durability: settings.durability,
            files: settings.files,
            limits: settings.limits,
            link: settings.link,
        };
        let addresses = merge_addresses(settings.contacts, &host_settings.nodes);
        let host = Host::open(host_settings, Some(&plan)).await?;
        Ok((Self { host, addresses }, plan, settings.protocol))
    }

    /// Connects a replica that has started to its peers, and leaves the log and the socket to it.
    /// After a failed start, returns once both have been released.
    pub(super) fn finish(self, has_started: bool) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            match has_started {
                true => self.host.connect(self.addresses),
                false => self.host.shutdown().await,
            }
        })
    }
}

/// Both addresses of a node are tried: `contacts` has the current one, `members` the original.
fn merge_addresses(
    contacts: BTreeMap<NodeId, SocketAddr>,
    members: &BTreeMap<NodeId, SocketAddr>,
) -> Addresses {
    let mut addresses = Addresses::new();
    for (node, address) in contacts.iter().chain(members) {
        addresses.entry(*node).or_default().push(*address);
    }
    addresses
}
