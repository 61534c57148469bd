//! Starts a replica with one of the applications that users run on it.

use super::{cluster::Cluster, mistakes};
use bench::ready_made;
use consensus_core::{
    GroupId, NodeId,
    contract::atomic_commit,
    runtime::{self, Runnable},
    service::replicated_log,
    sim::Chance,
};
use futures_util::future::LocalBoxFuture;
use multipaxos::MultiPaxos;
use net_quic::node::{
    Host, LogProtocol, ReplicaNode, ReplicaSettings, RunningNode, Settings, StartError,
};
use raft::Raft;
use std::{any::Any, ops::Deref};
use threephase::ThreePhase;
use twophase::TwoPhase;

type StartFuture<'a, T> = LocalBoxFuture<'a, Result<T, StartError>>;

/// What the nodes of a cluster run on top of their protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Application {
    BuiltInService,
    StateInMemory,
    StateOnDisk,
    Database,
}

/// A running replica of any kind.
pub(super) trait Replica<A: Runnable> {
    fn node(&self) -> &RunningNode<A>;
    fn wait(&mut self) -> LocalBoxFuture<'_, Result<(), runtime::NodeError>>;
    fn shutdown(self: Box<Self>) -> LocalBoxFuture<'static, Result<(), runtime::NodeError>>;
}

impl<A: Runnable> Replica<A> for RunningNode<A> {
    fn node(&self) -> &Self {
        self
    }
    fn wait(&mut self) -> LocalBoxFuture<'_, Result<(), runtime::NodeError>> {
        Box::pin(self.wait())
    }
    fn shutdown(self: Box<Self>) -> LocalBoxFuture<'static, Result<(), runtime::NodeError>> {
        Box::pin((*self).shutdown())
    }
}

impl<A: LogProtocol> Replica<A> for ReplicaNode<A> {
    fn node(&self) -> &RunningNode<A> {
        Deref::deref(self)
    }
    fn wait(&mut self) -> LocalBoxFuture<'_, Result<(), runtime::NodeError>> {
        Box::pin(self.wait())
    }
    fn shutdown(self: Box<Self>) -> LocalBoxFuture<'static, Result<(), runtime::NodeError>> {
        Box::pin((*self).shutdown())
    }
}

impl<A: Runnable> Replica<A> for consensus_node::node::Replicas<A> {
    fn node(&self) -> &RunningNode<A> {
        self.first()
    }
    fn wait(&mut self) -> LocalBoxFuture<'_, Result<(), runtime::NodeError>> {
        Box::pin(self.wait())
    }
    fn shutdown(self: Box<Self>) -> LocalBoxFuture<'static, Result<(), runtime::NodeError>> {
        Box::pin((*self).shutdown())
    }
}

pub(super) type AnyReplica<A> = Box<dyn Replica<A>>;
type StartHosted<A> =
    for<'a> fn(&'a Cluster, &'a Host, ReplicaSettings<A>) -> StartFuture<'a, AnyReplica<A>>;

/// The functions that start a replica, on its own or on a host.
pub(super) struct ReplicaStarter<A: Runnable> {
    pub(super) start_single: fn(&Cluster, Settings<A>) -> StartFuture<'_, AnyReplica<A>>,
    pub(super) start_hosted: StartHosted<A>,
}

impl<A: Runnable> Clone for ReplicaStarter<A> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<A: Runnable> Copy for ReplicaStarter<A> {}

impl<A: Runnable> ReplicaStarter<A> {
    /// The algorithm's built-in service, which `consensus-node` runs.
    const fn with_service() -> Self {
        Self {
            start_single: |cluster, settings| {
                Box::pin(async {
                    let node = ready_made::start(settings).await?;
                    cluster.dir.keep_renewed(&node);
                    Ok(Box::new(node) as _)
                })
            },
            start_hosted: |_, host, settings| {
                if const { !ready_made::is_hosted::<A>() } {
                    unreachable!("only replicated logs have groups");
                } else {
                    Box::pin(async {
                        Ok(Box::new(ready_made::start_replica(host, settings).await?) as _)
                    })
                }
            },
        }
    }
}

impl<A: LogProtocol> ReplicaStarter<A> {
    /// A state machine, as a user's program runs it.
    const fn with_store() -> Self {
        Self {
            start_single: |cluster, settings| {
                let (node, group) = (settings.node, GroupId(0));
                let store = cluster.replicas.open(cluster, group, node);
                let limits = draw_log_limits(cluster, node, group);
                let start_future = cluster.dir.start_with(settings, limits, store);
                Box::pin(async move { Ok(with_leader_tasks(cluster, group, start_future.await?)) })
            },
            start_hosted: |cluster, host, settings| {
                let (node, group) = (host.id(), settings.group);
                let store = cluster.replicas.open(cluster, group, node);
                let limits = draw_log_limits(cluster, node, group);
                let start_future = host.start_replica(settings, limits, store);
                Box::pin(async move { Ok(with_leader_tasks(cluster, group, start_future.await?)) })
            },
        }
    }
}

fn with_leader_tasks<A: LogProtocol>(
    cluster: &Cluster,
    group: GroupId,
    replica: ReplicaNode<A>,
) -> AnyReplica<A> {
    cluster.replicas.start_leader_tasks(cluster, group, &replica);
    Box::new(replica)
}

fn draw_log_limits(cluster: &Cluster, node: NodeId, group: GroupId) -> replicated_log::Limits {
    let mut limits = replicated_log::Limits {
        snapshot_bytes: match cluster.has_huge_values {
            true => 16 << 20,
            false => 512 << cluster.random(0..=7),
        },
        reads_anywhere: cluster.one_in(2),
        ..cluster.dir.log_limits()
    };
    match cluster.one_in(3) {
        true => cluster.record_situation("default snapshot growth"),
        false => limits.snapshot_growth_percent = cluster.pick(&[0, 50]),
    }
    mistakes::change_limits(cluster, node, group, &mut limits);
    limits
}

impl<A> ReplicaStarter<A>
where
    A: Runnable<Request = atomic_commit::Request, Event = atomic_commit::Event>,
{
    /// A participant with a database.
    const fn with_database() -> Self {
        Self {
            start_single: |cluster, settings| {
                let connection = cluster.databases.connect(settings.node);
                let start_future = cluster.dir.start_participant_with(settings, connection);
                Box::pin(async { Ok(Box::new(start_future.await?) as _) })
            },
            ..Self::with_service()
        }
    }
}

/// Draws an application that suits the algorithm.
pub(super) fn draw<A: Runnable>(rng: &mut Chance) -> (Application, ReplicaStarter<A>) {
    use Application::*;
    // These need traits that only the concrete types have.
    let (raft, multipaxos) =
        (ReplicaStarter::<Raft>::with_store(), ReplicaStarter::<MultiPaxos>::with_store());
    let starters: [(_, &dyn Any); 6] = [
        (StateInMemory, &raft),
        (StateInMemory, &multipaxos),
        (StateOnDisk, &raft),
        (StateOnDisk, &multipaxos),
        (Database, &ReplicaStarter::<TwoPhase>::with_database()),
        (Database, &ReplicaStarter::<ThreePhase>::with_database()),
    ];
    let downcast =
        |(application, starter): (_, &dyn Any)| Some((application, *starter.downcast_ref()?));
    let mut choices: Vec<_> = starters.into_iter().filter_map(downcast).collect();
    choices.push((BuiltInService, ReplicaStarter::with_service()));
    rng.pick(&choices).expect("there is a choice")
}
