//! The replicas of a node process: one, or one of each group on a host.

use super::{
    cluster_settings::GROUPS_SETTING,
    config::{Config, Joins},
    format::is_persistent,
    stored::{check_group_count, explain_start_error, store_group_count},
};
use crate::exit_status::{refusal, refused};
use consensus_core::{
    Boot, GroupId,
    runtime::{self, NodeError, Runnable},
};
use consensus_node_core::compiled;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use net_quic::node::{Host, HostSettings, ReplicaSettings, RunningNode, Settings};
use std::{future::poll_fn, io, net::SocketAddr, pin::Pin, task::Poll};

/// Number of groups that start concurrently. A first start waits for several syncs, which the disk
/// can batch, but each start occupies a thread.
const CONCURRENT_STARTS: usize = 64;

/// All replicas of a node; at least one.
pub struct Replicas<A: Runnable> {
    replicas: Vec<(GroupId, RunningNode<A>)>,
    /// None for a node with one group.
    host: Option<Host>,
}

impl<A: Runnable> Replicas<A> {
    /// Starts the configured replicas.
    ///
    /// # Errors
    /// A refusal when the disk, the socket or a replica cannot be used.
    pub(super) async fn start(config: &Config, settings: Settings<A>) -> anyhow::Result<Self> {
        // Validation has rejected `groups > 1` for other algorithms. The future is boxed so that
        // the host's code is not compiled into this function.
        if const { compiled::is_hosted::<A>() } && config.groups > 1 {
            let startup: Pin<Box<dyn Future<Output = _>>> =
                Box::pin(Self::start_on_host(config, settings));
            return startup.await;
        }
        check_group_count(config, []).map_err(refused)?;
        let node = compiled::start(settings).await;
        let node = node.map_err(|error| refusal(explain_start_error(config, error)))?;
        // Setting this after the start is safe: nodes with several groups share no group with this
        // one.
        node.require_equal(GROUPS_SETTING, "1");
        start_grace_period_if_unconfirmed(config, &node);
        Ok(Self { replicas: vec![(GroupId::default(), node)], host: None })
    }

    async fn start_on_host(config: &Config, settings: Settings<A>) -> anyhow::Result<Self> {
        let to_refusal = |error| refusal(explain_start_error(config, error));
        let (protocol_options, runtime_options) =
            (settings.protocol.clone(), settings.runtime.clone());
        let host = Host::start(host_settings(settings)).await.map_err(to_refusal)?;
        let stored_groups = host.groups().into_iter().map(|hosted_group| hosted_group.group);
        check_group_count(config, stored_groups).map_err(refused)?;
        store_group_count(config);
        host.require_equal(GROUPS_SETTING, &config.groups.to_string());
        let start_group = async |group| {
            let mut settings = ReplicaSettings::new(group, config.founders());
            settings.joins = config.joins != Joins::Founds;
            let weights = config.leader_weights(group, &config.founders()).into_iter();
            settings.first_leader = weights.max_by_key(|(_, weight)| *weight).map(|(node, _)| node);
            settings.protocol = protocol_options.clone();
            // Use the same options as with one group, so that results are comparable. The store
            // never blocks, so it gets its own task only if the file asks for one.
            settings.runtime = runtime::Options {
                status_every: settings.runtime.status_every,
                ..runtime_options.clone()
            };
            let startup = compiled::start_replica(&host, settings);
            let startup =
                startup.await.inspect(|replica| start_grace_period_if_unconfirmed(config, replica));
            startup.map(|replica| (group, replica))
        };
        let starts = stream::iter(config.group_ids()).map(start_group);
        let replicas = starts.buffer_unordered(CONCURRENT_STARTS).try_collect().await;
        let mut replicas: Vec<_> = replicas.map_err(to_refusal)?;
        replicas.sort_by_cached_key(|(group, _)| *group);
        Ok(Self { replicas, host: Some(host) })
    }

    /// The first replica. Node-wide state, such as connections, can be changed through any replica.
    pub fn first(&self) -> &RunningNode<A> {
        &self.replicas[0].1
    }

    /// All replicas.
    pub(super) fn all(&self) -> Vec<(GroupId, &RunningNode<A>)> {
        self.replicas.iter().map(|(group, replica)| (*group, replica)).collect()
    }

    /// Serves metrics and probes for all replicas.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub(super) async fn monitor(&self, address: SocketAddr) -> io::Result<SocketAddr> {
        match &self.host {
            Some(host) => host.monitor(address).await,
            None => self.first().monitor(address).await,
        }
    }

    /// Waits until a replica stops by itself.
    ///
    /// # Errors
    /// The failure that stopped it.
    pub async fn wait(&mut self) -> Result<(), NodeError> {
        let exits = self.replicas.iter_mut().map(|(_, replica)| replica.wait());
        let mut exits: Vec<_> = exits.map(Box::pin).collect();
        let first_exit = poll_fn(|context| {
            let mut poll_results = exits.iter_mut().map(|exit| exit.as_mut().poll(context));
            poll_results.find(|poll_result| poll_result.is_ready()).unwrap_or(Poll::Pending)
        });
        first_exit.await
    }

    /// Transfers leadership and shuts down gracefully.
    ///
    /// # Errors
    /// Any failure before or during the shutdown.
    pub async fn shutdown(self) -> Result<(), NodeError> {
        if let Some(host) = self.host {
            host.shutdown().await;
            for (_, mut replica) in self.replicas {
                replica.wait().await?;
            }
            return Ok(());
        }
        for (_, replica) in self.replicas {
            replica.shutdown().await?;
        }
        Ok(())
    }
}

/// No peer confirms the disk of the only initial member, so at its first start it may replace a
/// lost one, unless the file names it.
fn start_grace_period_if_unconfirmed<A: Runnable>(config: &Config, replica: &RunningNode<A>) {
    let is_unconfirmed = matches!(&config.peers[..], [only_peer] if only_peer.disk.is_none());
    if is_unconfirmed
        && config.joins == Joins::Founds
        && is_persistent(config)
        && replica.boot() == Boot(1)
    {
        replica.start_bootstrap_grace_period();
    }
}

/// Converts a single node's settings to those of a host.
fn host_settings<A: Runnable>(settings: Settings<A>) -> HostSettings {
    let (cluster, node) = (settings.cluster, settings.node);
    // Peer addresses are set later, once they are known.
    let mut host_settings = HostSettings::new(cluster, node, settings.identity, [].into());
    host_settings.listen = settings.listen;
    host_settings.durability = settings.durability;
    host_settings.files = settings.files;
    host_settings.limits = settings.limits;
    host_settings.link = settings.link;
    host_settings
}
