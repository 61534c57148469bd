//! The program on a simulated machine: starts a node with freshly drawn settings and serves.
//!
//! This is the only part of a run that is generic over the algorithm.

use super::{
    cluster::{Cluster, Signal},
    mistakes,
};
use bench::ready_made;
use consensus_core::{
    Contract, Epoch, GroupId, Members, NodeId,
    fault::FaultKind,
    runtime::{self, Placement, Runnable},
    service::replicated_log,
    sim::{self, Chance},
};
use consensus_node::{
    Shipped,
    node::{Reloader, config::Config},
};
use futures_util::future::{LocalBoxFuture, select_all};
use multipaxos::MultiPaxos;
use net_quic::{
    ClusterDir,
    backup::{Backup, GroupsBackup},
    node::{
        Host, Joins, LogProtocol, ReplicaNode, ReplicaSettings, RunningNode, Settings, StartError,
    },
    recovery::{self, HostSurvivor, RecoveryError, Survivor},
    simulation::Node,
};
use raft::Raft;
use std::{
    any::Any, cell::Cell, error::Error, net::SocketAddr, ops::Deref, path::Path, rc::Rc,
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{interval, timeout},
};

type Starting<'a, T> = LocalBoxFuture<'a, Result<T, StartError>>;

/// Everything that a run needs of an algorithm.
pub(crate) trait Launcher {
    fn name(&self) -> &'static str;
    fn contract(&self) -> Contract;
    fn describe(&self) -> String;
    /// Whether the algorithm stays correct under this kind of fault.
    fn tolerates(&self, kind: FaultKind) -> bool;
    /// Whether every quorum is a majority, so that any one node may be replaced.
    fn has_majority_quorums(&self) -> bool;
    fn serve<'a>(
        &'a self,
        cluster: &'a Cluster,
        node: NodeId,
        process: Node,
    ) -> LocalBoxFuture<'a, Result<(), Box<dyn Error>>>;
    fn restore(&self, backup: &Backup, dir: &Path, at: &[SocketAddr]) -> NewCluster;
    fn read_survivor(&self, data: &Path) -> Result<Survivor, RecoveryError>;
    fn recover(&self, survivor: &Survivor, dir: &Path, at: &[SocketAddr]) -> NewCluster;
    fn restore_groups(&self, backup: &GroupsBackup, dir: &Path, at: &[SocketAddr]) -> NewCluster;
    fn read_host(&self, data: &Path) -> Result<HostSurvivor, RecoveryError>;
    fn recover_groups(&self, hosts: &[HostSurvivor], dir: &Path, at: &[SocketAddr]) -> NewCluster;
}

type NewCluster = Result<ClusterDir, RecoveryError>;

/// Draws the options of a cluster of `nodes`. `adjust` applies those of the command line.
pub(crate) fn launcher<A: Runnable>(
    nodes: u16,
    rng: &mut Chance,
    adjust: impl Fn(&mut A::Options) + 'static,
) -> Rc<dyn Launcher> {
    let members = Members::new((1..=nodes).map(NodeId)).expect("the flag allows 1 to 15 nodes");
    let mut options = A::draw(&members, &mut |range| rng.within(range));
    adjust(&mut options);
    // Replicas with a state machine need `LogProtocol`, which only the concrete types have.
    let with_store: [&dyn Any; 2] = [
        &const { Starter::<Raft>::with_store() },
        &const { Starter::<MultiPaxos>::with_store() },
    ];
    let with_store = with_store
        .into_iter()
        .find_map(|starter| starter.downcast_ref());
    let with_store = with_store.copied().filter(|_| rng.one_in(2, 3));
    Rc::new(Program::<A> {
        has_store: with_store.is_some(),
        starter: with_store.unwrap_or(Starter::with_service()),
        members,
        options,
        adjust: Box::new(adjust),
    })
}

/// A running replica of any kind.
trait Replica<A: Runnable> {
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

type AnyReplica<A> = Box<dyn Replica<A>>;
type StartHosted<A> =
    for<'a> fn(&'a Cluster, &'a Host, ReplicaSettings<A>) -> Starting<'a, AnyReplica<A>>;

/// The functions that start a replica, on its own or on a host.
struct Starter<A: Runnable> {
    single: fn(&Cluster, Settings<A>) -> Starting<'_, AnyReplica<A>>,
    hosted: StartHosted<A>,
}

impl<A: Runnable> Clone for Starter<A> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<A: Runnable> Copy for Starter<A> {}

impl<A: Runnable> Starter<A> {
    /// The algorithm's built-in service, which `consensus-node` runs.
    const fn with_service() -> Self {
        Self {
            single: |cluster, settings| {
                Box::pin(async {
                    let node = ready_made::start(settings).await?;
                    cluster.dir.keep_renewed(&node);
                    Ok(Box::new(node) as _)
                })
            },
            hosted: |_, host, settings| {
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

impl<A: LogProtocol> Starter<A> {
    /// A state machine, as a user's program runs it.
    const fn with_store() -> Self {
        Self {
            single: |cluster, settings| {
                let store = cluster.replicas.new_store(GroupId(0), settings.node);
                let limits = draw_log_limits(cluster, settings.node, GroupId(0));
                let started = cluster.dir.start_with(settings, limits, store);
                Box::pin(async { Ok(Box::new(started.await?) as _) })
            },
            hosted: |cluster, host, settings| {
                let store = cluster.replicas.new_store(settings.group, host.id());
                let limits = draw_log_limits(cluster, host.id(), settings.group);
                let started = host.start_replica(settings, limits, store);
                Box::pin(async { Ok(Box::new(started.await?) as _) })
            },
        }
    }
}

fn draw_log_limits(cluster: &Cluster, node: NodeId, group: GroupId) -> replicated_log::Limits {
    let mut limits = replicated_log::Limits {
        snapshot_bytes: 512 << cluster.random(0..=7),
        snapshot_growth_percent: cluster.pick(&[0, 50]),
        ..cluster.dir.log_limits()
    };
    mistakes::change_limits(cluster, node, group, &mut limits);
    limits
}

fn draw_runtime(cluster: &Cluster, options: &mut runtime::Options) {
    options.placement = cluster.pick(&[Placement::Apart, Placement::Together]);
    options.batch = cluster.pick(&[1, 8, options.batch]);
    options.calls_open = cluster.pick(&[4, options.calls_open, options.calls_open]);
    options.inbox_messages = cluster.pick(&[16, options.inbox_messages, options.inbox_messages]);
    options.events_waiting = cluster.pick(&[4, options.events_waiting]);
    options.disk_backlog = cluster.pick(&[4 << 10, options.disk_backlog]);
}

fn draw_transport(cluster: &Cluster, limits: &mut net_quic::Limits) {
    let (age, rate) = (limits.connection_age, limits.snapshot_bytes_per_second);
    limits.connection_age = cluster.pick(&[Duration::from_secs(4), age, age]);
    limits.snapshot_bytes_per_second = cluster.pick(&[256 << 10, rate]);
    limits.handshakes_unvalidated = cluster.pick(&[0, limits.handshakes_unvalidated]);
    limits.queue_bytes = cluster.pick(&[256 << 10, limits.queue_bytes]);
}

/// Applies the options of the command line.
type Adjust<Options> = Box<dyn Fn(&mut Options)>;

struct Program<A: Runnable> {
    starter: Starter<A>,
    has_store: bool,
    members: Members,
    options: A::Options,
    adjust: Adjust<A::Options>,
}

impl<A: Runnable> Program<A> {
    /// Every start has other settings, as far as the nodes of a cluster may differ.
    fn draw_options(&self, cluster: &Cluster) -> A::Options {
        let mut options = A::draw_for_node(&self.options, &mut |range| cluster.random(range));
        (self.adjust)(&mut options);
        options
    }

    fn settings(&self, cluster: &Cluster, node: NodeId) -> Result<Settings<A>, StartError> {
        let (config, mut settings) = (cluster.config(node), cluster.dir.settings::<A>(node)?);
        settings.contacts = cluster.addresses();
        for (member, address) in &mut settings.members {
            *address = settings.contacts.remove(member).unwrap_or(*address);
        }
        settings.contacts.remove(&node);
        (settings.joins, settings.listen) = (config.joins, Some(config.address));
        settings.protocol = self.draw_options(cluster);
        draw_runtime(cluster, &mut settings.runtime);
        draw_transport(cluster, &mut settings.limits);
        Ok(settings)
    }

    async fn start(
        &self,
        cluster: &Cluster,
        node: NodeId,
    ) -> Result<(Option<Host>, Vec<AnyReplica<A>>), StartError> {
        let settings = self.settings(cluster, node)?;
        if cluster.hosted.is_none() {
            return Ok((None, vec![(self.starter.single)(cluster, settings).await?]));
        }
        let mut host = cluster.dir.host_settings(node)?;
        (host.nodes, host.listen) = (cluster.addresses(), settings.listen);
        host.limits = settings.limits;
        let host = cluster.dir.start_host(host).await?;
        let mut replicas = Vec::new();
        for group in cluster.groups() {
            replicas.push(self.start_hosted(cluster, &host, group).await?);
        }
        Ok((Some(host), replicas))
    }

    async fn start_hosted(
        &self,
        cluster: &Cluster,
        host: &Host,
        group: GroupId,
    ) -> Result<AnyReplica<A>, StartError> {
        let mut settings = ReplicaSettings::new(group, self.members.iter());
        settings.joins = cluster.config(host.id()).joins != Joins::Founds;
        settings.protocol = self.draw_options(cluster);
        draw_runtime(cluster, &mut settings.runtime);
        (self.starter.hosted)(cluster, host, settings).await
    }

    /// Sometimes starts the node with settings that it must reject.
    ///
    /// # Errors
    /// The mistake, if the node has started.
    async fn start_wrongly(
        &self,
        cluster: &Cluster,
        node: NodeId,
        is_running: bool,
    ) -> Result<(), String> {
        if let Ok(mut settings) = self.settings(cluster, node)
            && let Some(mistake) = mistakes::make(cluster, &mut settings, is_running)
        {
            let Err(error) = ready_made::start(settings).await else {
                return Err(format!("the node accepts {mistake}"));
            };
            cluster
                .world
                .note(format_args!("{mistake} is rejected: {error}"));
            cluster.count_check("mistakes_rejected", 1);
        }
        Ok(())
    }

    async fn run(
        &self,
        cluster: &Cluster,
        id: NodeId,
        process: Node,
    ) -> Result<(), Box<dyn Error>> {
        let file = cluster.config_file(id);
        let mut reloader = Reloader::new(&file, Config::read(&file)?);
        self.start_wrongly(cluster, id, false).await?;
        let (host, mut replicas) = self.start(cluster, id).await?;
        if let Err(accepted) = self.start_wrongly(cluster, id, true).await {
            // This is correct only if the first node has failed and released the directory.
            let stopped = timeout(Duration::from_secs(10), replicas[0].wait()).await;
            stopped.map_err(|_| accepted)??;
        }
        let (sender, mut signals) = mpsc::unbounded_channel();
        cluster.signals.borrow_mut().insert(id, sender);
        let leads = Rc::new(Cell::new(None));
        let reported = Rc::clone(&leads);
        process.report_leadership(move || reported.get());
        let mut polls = interval(Duration::from_millis(100));
        loop {
            let signal = tokio::select! {
                (stopped, ..) = select_all(replicas.iter_mut().map(|replica| replica.wait())) => {
                    stopped?;
                    return Err("a replica has stopped by itself".into());
                }
                () = process.terminated() => break,
                signal = signals.recv() => signal,
                _ = polls.tick() => None,
            };
            let status = replicas[0].node().status();
            mistakes::check_blank_disk_is_ignored(cluster, id, &status);
            let epoch = status.log.map_or(Epoch::ZERO, |log| log.epoch);
            leads.set((status.leader == Some(id)).then_some(epoch));
            match signal {
                None => {}
                Some(Signal::Reload) => {
                    let nodes = replicas.iter().map(|replica| replica.node());
                    let replicas: Vec<_> = cluster.groups().into_iter().zip(nodes).collect();
                    reloader.reload::<Shipped, A>(&replicas).await;
                    cluster.count_procedure("reload");
                }
                Some(Signal::RestartGroup(group, after)) => {
                    if let Some(host) = &host {
                        let index = group.0 as usize;
                        replicas.remove(index).shutdown().await?;
                        tokio::time::sleep(after).await;
                        replicas.insert(index, self.start_hosted(cluster, host, group).await?);
                    }
                }
            }
        }
        match host {
            Some(host) => host.shutdown().await,
            None => replicas.remove(0).shutdown().await?,
        }
        Ok(())
    }
}

impl<A: Runnable> Launcher for Program<A> {
    fn name(&self) -> &'static str {
        A::NAME
    }

    fn contract(&self) -> Contract {
        A::CONTRACT
    }

    fn describe(&self) -> String {
        let application = if self.has_store {
            "state machine"
        } else {
            "built-in service"
        };
        format!("{application}, {:?}", self.options)
    }

    fn tolerates(&self, kind: FaultKind) -> bool {
        // On a whole node the kinds that the protocol simulator lacks stall or disconnect a node.
        // So do a slow disk and a wrong clock, which invalidates the certificates.
        let outside = A::outside(&self.options);
        let stalls = matches!(
            kind,
            FaultKind::Slow | FaultKind::Slowdisk | FaultKind::Skew | FaultKind::Enospc
        );
        outside.is_empty() || !(outside.contains(&kind) || stalls || !sim::KINDS.contains(&kind))
    }

    fn has_majority_quorums(&self) -> bool {
        A::needed(&self.options, &self.members)
            <= consensus_core::majority(self.members.iter().count())
    }

    fn serve<'a>(
        &'a self,
        cluster: &'a Cluster,
        node: NodeId,
        process: Node,
    ) -> LocalBoxFuture<'a, Result<(), Box<dyn Error>>> {
        Box::pin(self.run(cluster, node, process))
    }

    fn restore(&self, backup: &Backup, dir: &Path, at: &[SocketAddr]) -> NewCluster {
        recovery::restore::<A>(backup, dir, at)
    }

    fn read_survivor(&self, data: &Path) -> Result<Survivor, RecoveryError> {
        Survivor::read::<A>(data)
    }

    fn recover(&self, survivor: &Survivor, dir: &Path, at: &[SocketAddr]) -> NewCluster {
        recovery::recover::<A>(survivor, dir, at)
    }

    fn restore_groups(&self, backup: &GroupsBackup, dir: &Path, at: &[SocketAddr]) -> NewCluster {
        recovery::restore_groups::<A>(backup, dir, at)
    }

    fn read_host(&self, data: &Path) -> Result<HostSurvivor, RecoveryError> {
        HostSurvivor::read::<A>(data)
    }

    fn recover_groups(&self, hosts: &[HostSurvivor], dir: &Path, at: &[SocketAddr]) -> NewCluster {
        recovery::recover_groups::<A>(hosts, dir, at)
    }
}
