//! The program on a simulated machine: starts a node with freshly drawn settings and serves.
//!
//! This and `starter` are the only parts of a run that are generic over the algorithm.

use super::{
    POLL_INTERVAL,
    cluster::{Cluster, MEMBERS_MAX, Signal},
    mistakes,
    monitoring::Scraper,
    space::SmallVolumeNode,
    starter::{self, AnyReplica, Application, ReplicaStarter},
};
use bench::ready_made;
use consensus_core::{
    Contract, Epoch, GroupId, Index, Members, NodeId,
    fault::FaultKind,
    runtime::{self, Leases, Placement, Runnable},
    sim::{self, Chance},
    storage::wal,
};
use consensus_node::{
    Shipped,
    node::{Rejoin, Reloader, config::Config},
};
use futures_util::future::{LocalBoxFuture, select_all};
use net_quic::{
    ClusterDir, LinkControl, explain,
    node::{self, Host, Joins, ReplicaSettings, Settings, StartError},
    recovery::{self, HostSurvivor, RecoveryError, RecoveryOptions, Source, Survivor},
    simulation::Node,
};
use std::{
    any::Any, cell::Cell, error::Error, net::SocketAddr, path::Path, rc::Rc, time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{interval, timeout},
};

/// Everything that a run needs of an algorithm.
pub(crate) trait Launcher {
    fn name(&self) -> &'static str;
    fn contract(&self) -> Contract;
    fn application(&self) -> Application;
    fn describe(&self) -> String;
    /// Whether the algorithm stays correct under this kind of fault.
    fn tolerates(&self, kind: FaultKind) -> bool;
    /// Whether every quorum is a majority, so that any one node may be replaced.
    fn has_majority_quorums(&self, cluster: &Cluster) -> bool;
    /// Whether the timeouts allow for `round_trip`, or adapt to it.
    fn tolerates_round_trip(&self, round_trip: Duration) -> bool;
    /// The algorithm's options, as a node may have them.
    fn options(&self, cluster: &Cluster) -> Box<dyn Any>;
    /// Calls [`Rejoin::verify`].
    fn verify(&self, cluster: &Cluster, rejoin: &mut Rejoin);
    fn serve<'a>(
        &'a self,
        cluster: &'a Cluster,
        node: NodeId,
        process: Node,
    ) -> LocalBoxFuture<'a, Result<(), Box<dyn Error>>>;
    /// Like `serve`, without drawn options.
    fn serve_with_defaults<'a>(
        &'a self,
        node: &'a SmallVolumeNode,
        process: Node,
    ) -> LocalBoxFuture<'a, Result<(), Box<dyn Error>>>;
    fn create_cluster(
        &self,
        source: Source<'_>,
        dir: &Path,
        addresses: &[SocketAddr],
        options: RecoveryOptions<'_>,
    ) -> CreateClusterResult;
    fn read_survivor(&self, data_dir: &Path) -> Result<Survivor, RecoveryError>;
    fn read_host(&self, data_dir: &Path) -> Result<HostSurvivor, RecoveryError>;
    /// The last entry of each group that a recovery could take from a disk that may be damaged.
    fn salvage(&self, data_dir: &Path, is_host: bool) -> Result<Vec<Index>, RecoveryError>;
}

type CreateClusterResult = Result<ClusterDir, RecoveryError>;

/// Draws the options of a cluster of `node_count`. `override_options` applies those of the command line.
pub(crate) fn launcher<A: Runnable>(
    node_count: u16,
    rng: &mut Chance,
    override_options: impl Fn(&mut A::Options) + 'static,
) -> Rc<dyn Launcher> {
    let members =
        Members::new((1..=node_count).map(NodeId)).expect("the flag allows 1 to 15 nodes");
    let mut options = A::draw(&members, &mut |range| rng.within(range));
    override_options(&mut options);
    let (application, starter) = starter::draw(rng);
    Rc::new(NodeProgram::<A> {
        application,
        starter,
        members,
        options,
        override_options: Box::new(override_options),
    })
}

fn draw_runtime_options(cluster: &Cluster, options: &mut runtime::Options) {
    options.placement = cluster.pick(&[Placement::Apart, Placement::Together]);
    options.batch = cluster.pick(&[1, 8, options.batch]);
    options.calls_open = cluster.pick(&[4, options.calls_open, options.calls_open]);
    options.inbox_messages = cluster.pick(&[16, options.inbox_messages, options.inbox_messages]);
    options.events_waiting = cluster.pick(&[4, options.events_waiting]);
    options.disk_backlog = cluster.pick(&[4 << 10, options.disk_backlog]);
}

fn draw_transport_limits(cluster: &Cluster, limits: &mut net_quic::Limits) {
    let (default_age, default_rate) = (limits.connection_age, limits.snapshot_bytes_per_second);
    limits.connection_age = cluster.pick(&[Duration::from_secs(4), default_age, default_age]);
    limits.snapshot_bytes_per_second = cluster.pick(&[256 << 10, default_rate]);
    limits.handshakes_unvalidated = cluster.pick(&[0, limits.handshakes_unvalidated]);
    limits.queue_bytes = cluster.pick(&[256 << 10, limits.queue_bytes]);
}

/// Applies the options of the command line.
type OptionOverrides<Options> = Box<dyn Fn(&mut Options)>;

struct NodeProgram<A: Runnable> {
    starter: ReplicaStarter<A>,
    application: Application,
    members: Members,
    options: A::Options,
    override_options: OptionOverrides<A::Options>,
}

impl<A: Runnable> NodeProgram<A> {
    /// Every start has other settings, as far as the nodes of a cluster may differ.
    fn draw_options(&self, cluster: &Cluster) -> A::Options {
        let mut options = A::draw_for_node(&self.options, &mut |range| cluster.random(range));
        (self.override_options)(&mut options);
        options
    }

    fn settings(&self, cluster: &Cluster, node: NodeId) -> Result<Settings<A>, StartError> {
        let (config, mut settings) = (cluster.config(node), cluster.dir.settings::<A>(node)?);
        settings.contacts = cluster.addresses();
        for (member, address) in &mut settings.members {
            *address = settings.contacts.remove(member).unwrap_or(*address);
        }
        settings.contacts.remove(&node);
        settings.joins = cluster.draw_joins(node, GroupId(0), config.joins);
        settings.listen = Some(config.address);
        settings.protocol = self.draw_options(cluster);
        draw_runtime_options(cluster, &mut settings.runtime);
        draw_transport_limits(cluster, &mut settings.limits);
        Ok(settings)
    }

    async fn start(
        &self,
        cluster: &Cluster,
        node: NodeId,
        link: Option<LinkControl>,
    ) -> Result<(Option<Host>, Vec<AnyReplica<A>>), StartError> {
        let mut settings = self.settings(cluster, node)?;
        settings.link = link;
        // The server's hosts have no group 0. For the only initial member, it needs the peers that
        // `--rejoin` adds to the file, which this operator does not keep.
        let suits_server = self.application == Application::BuiltInService
            && cluster.hosted_groups.is_none()
            && cluster.initial_members != [node];
        if suits_server && cluster.one_in(2) {
            cluster.write_config(node);
            let config_file = cluster.config_file(node);
            let start_result =
                consensus_node::node::start::<A>(&config_file, settings.protocol, settings.link)
                    .await;
            let replicas =
                start_result.map_err(|error| std::io::Error::other(format!("{error:#}")))?;
            cluster.dir.keep_renewed(replicas.first());
            cluster.record_situation("started by the server");
            return Ok((None, vec![Box::new(replicas)]));
        }
        if cluster.hosted_groups.is_none() {
            return Ok((None, vec![(self.starter.start_single)(cluster, settings).await?]));
        }
        let mut host_settings = cluster.dir.host_settings(node)?;
        (host_settings.nodes, host_settings.listen) = (cluster.addresses(), settings.listen);
        (host_settings.limits, host_settings.link) = (settings.limits, settings.link);
        let host = cluster.dir.start_host(host_settings).await?;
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
        settings.joins = cluster.config(host.id()).joins != Joins::Founds
            || cluster.replaced_replicas.borrow().contains(&(group, host.id()));
        let stored_joins = Joins::stored(&cluster.dir.data(host.id()), group);
        if settings.joins
            && cluster.initial_members == [host.id()]
            && matches!(stored_joins, Ok(None))
        {
            // The only initial member has removed its replica, and needs other members to join.
            settings.founders.extend(cluster.members());
        }
        settings.joins &= cluster.draw_joins(host.id(), group, Joins::New) == Joins::New;
        // Some groups have none.
        settings.first_leader = self.members.iter().nth(group.0 as usize % 4);
        settings.protocol = self.draw_options(cluster);
        draw_runtime_options(cluster, &mut settings.runtime);
        (self.starter.start_hosted)(cluster, host, settings).await
    }

    /// Sometimes starts the node with settings that it must reject.
    ///
    /// # Errors
    /// The mistake, if the node has started.
    async fn try_misconfigured_start(
        &self,
        cluster: &Cluster,
        node: NodeId,
        is_running: bool,
    ) -> Result<(), String> {
        if let Ok(mut settings) = self.settings(cluster, node)
            && let Some(mistake) = mistakes::maybe_misconfigure(cluster, &mut settings, is_running)
        {
            let Err(error) = ready_made::start(settings).await else {
                return Err(format!("the node accepts {mistake}"));
            };
            cluster.world.note(format_args!("{mistake} is rejected: {error}"));
            cluster.count_check("mistakes_rejected", 1);
        }
        Ok(())
    }

    /// Examines the data directory as `consensus-node wal` and `node --check` do. They must accept
    /// whatever a crash has left.
    fn check_offline(&self, cluster: &Cluster, id: NodeId) {
        let check = || -> Result<(), Box<dyn Error>> {
            let mut log = wal::inspect(&cluster.dir.data(id))?;
            cluster.world.note(format_args!("the log:\n{log}"));
            log.problem.take().map_or(Ok(()), Err)?;
            // A node that has joined does not count itself among the initial members.
            let is_initial = cluster.config(id).joins == Joins::Founds;
            if cluster.initial_members == [id] && !is_initial {
                // Only the directory knows which nodes stand in for the initial members.
                let directory = node::OfflineDirectory::resolve(&log.dir)?;
                directory.verify::<A>(&cluster.groups(), &self.draw_options(cluster))?;
                return Ok(());
            }
            let members = self.members.iter().filter(|node| is_initial || *node != id);
            let (members, options) = (&Members::new(members)?, &self.draw_options(cluster));
            // The same holds for a replaced replica, so its group would need another list.
            let mut groups = node::stored_groups(&log)?;
            groups.retain(|group| !cluster.replaced_replicas.borrow().contains(&(*group, id)));
            node::check_stored::<A>(&log, groups, members, options)?;
            let stored_members = node::stored_members::<A>(&log, GroupId(0), members, options);
            match stored_members.is_none() && A::CONTRACT == Contract::ReplicatedLog {
                true => Err("the membership cannot be read".into()),
                false => Ok(()),
            }
        };
        match check() {
            Ok(()) => cluster.count_check("offline_check_passes", 1),
            Err(_) if cluster.bad_disk_node.get() == Some(id) => {}
            Err(error) => {
                let detail = format!("node {id}: {}", explain(&*error));
                cluster.report_violation("offline_check_passes", detail);
            }
        }
    }

    async fn run(
        &self,
        cluster: &Cluster,
        id: NodeId,
        process: Node,
    ) -> Result<(), Box<dyn Error>> {
        let config_file = cluster.config_file(id);
        let mut reloader = Reloader::new(&config_file, Config::read(&config_file)?);
        self.try_misconfigured_start(cluster, id, false).await?;
        if cluster.bad_disk_node.get() == Some(id) || cluster.one_in(3) {
            self.check_offline(cluster, id);
        }
        let link =
            cluster.has_emulated_links.then(|| LinkControl::new(cluster.random(0..=u64::MAX)));
        let (host, mut replicas) = match self.start(cluster, id, link.clone()).await {
            Err(StartError::ForeignState { .. })
                if cluster.replicas.delete_foreign_states(cluster, id) =>
            {
                cluster.count_check("foreign_state_rejected", 1);
                return Ok(());
            }
            start_result => start_result?,
        };
        if cluster.has_huge_values {
            // The node raises this to its minimum.
            replicas.iter().for_each(|replica| replica.node().set_log_memory(0));
        }
        if let Err(accepted_mistake) = self.try_misconfigured_start(cluster, id, true).await {
            // This is correct only if the first node has failed and released the directory.
            let exit_result = timeout(Duration::from_secs(10), replicas[0].wait()).await;
            exit_result.map_err(|_| accepted_mistake)??;
        }
        let (signal_tx, mut signal_rx) = mpsc::unbounded_channel();
        cluster.signals.borrow_mut().insert(id, signal_tx);
        let leader_epoch = Rc::new(Cell::new(None));
        let reported_epoch = Rc::clone(&leader_epoch);
        process.report_leadership(move || reported_epoch.get());
        let (mut poll_timer, mut scraper) = (interval(POLL_INTERVAL), Scraper::default());
        loop {
            let signal = tokio::select! {
                (exit_result, ..) = select_all(replicas.iter_mut().map(|replica| replica.wait())) => {
                    exit_result?;
                    return Err("a replica has stopped by itself".into());
                }
                () = process.terminated() => break,
                signal = signal_rx.recv() => signal,
                _ = poll_timer.tick() => None,
            };
            let status = replicas[0].node().status();
            mistakes::check_blank_disk_is_ignored(cluster, id, &status);
            let epoch = status.log.map_or(Epoch::ZERO, |log| log.epoch);
            leader_epoch.set((status.leader == Some(id)).then_some(epoch));
            let (host, first_replica) = (host.as_ref(), replicas[0].node());
            let readiness = host.map_or_else(|| first_replica.readiness(), Host::readiness);
            super::true_readiness::observe(
                cluster,
                id,
                readiness.is_ok(),
                &first_replica.status(),
                &first_replica.counts(),
            );
            super::copies::maybe_take_copy(cluster, id);
            cluster.readiness.borrow_mut().insert(id, readiness);
            if first_replica.snapshots().received > 0 {
                cluster.record_situation("snapshot received");
            }
            if cluster.one_in(30) {
                scraper.scrape(
                    cluster,
                    id,
                    &host.map_or_else(|| first_replica.metrics(), Host::metrics),
                );
            }
            if let Some(link) = &link
                && cluster.world.elapsed() >= cluster.faults_end_at.get()
            {
                link.command("clear")?;
            }
            match signal {
                None => {}
                Some(Signal::Reload) => {
                    let nodes = replicas.iter().map(|replica| replica.node());
                    let replicas: Vec<_> = cluster.groups().into_iter().zip(nodes).collect();
                    reloader.reload::<Shipped, A>(&replicas).await;
                    cluster.count_procedure("reload");
                    // Timeouts with which this node could have started.
                    let options = self.draw_options(cluster);
                    if first_replica.set_timeouts(&options, Leases::Possible).is_ok() {
                        cluster.count_procedure("set timeouts");
                    }
                }
                Some(Signal::RestartGroup(group, downtime)) => {
                    let (host, index) = (host.ok_or("not a host")?, group.0 as usize);
                    replicas.remove(index).shutdown().await?;
                    tokio::time::sleep(downtime).await;
                    replicas.insert(index, self.start_hosted(cluster, host, group).await?);
                    // The group's counters start again.
                    scraper = Scraper::default();
                }
                Some(Signal::ReplaceReplica(group, disk_tx)) => {
                    let (host, index) = (host.ok_or("not a host")?, group.0 as usize);
                    host.remove(group).await?;
                    cluster.replicas.delete_state(group, id);
                    cluster.replaced_replicas.borrow_mut().insert((group, id));
                    replicas[index] = self.start_hosted(cluster, host, group).await?;
                    let _ = disk_tx.send(replicas[index].node().disk());
                    scraper = Scraper::default();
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

impl<A: Runnable> Launcher for NodeProgram<A> {
    fn name(&self) -> &'static str {
        A::NAME
    }

    fn contract(&self) -> Contract {
        A::CONTRACT
    }

    fn application(&self) -> Application {
        self.application
    }

    fn describe(&self) -> String {
        format!("{:?}, {:?}", self.application, self.options)
    }

    fn tolerates(&self, kind: FaultKind) -> bool {
        // On a whole node the kinds that the protocol simulator lacks stall or disconnect a node.
        // So do a slow disk and a wrong clock, which invalidates the certificates.
        let unmodelled_faults = A::outside(&self.options);
        let is_stall = matches!(
            kind,
            FaultKind::Slow | FaultKind::Slowdisk | FaultKind::Skew | FaultKind::Enospc
        );
        unmodelled_faults.is_empty()
            || !(unmodelled_faults.contains(&kind) || is_stall || !sim::KINDS.contains(&kind))
    }

    fn options(&self, cluster: &Cluster) -> Box<dyn Any> {
        Box::new(self.draw_options(cluster))
    }

    fn verify(&self, cluster: &Cluster, rejoin: &mut Rejoin) {
        rejoin.verify::<A>(&self.draw_options(cluster));
    }

    fn tolerates_round_trip(&self, round_trip: Duration) -> bool {
        A::timeouts(&self.options).is_none_or(|timeouts| {
            timeouts.are_stretched() || timeouts.needed(round_trip) <= timeouts.value()
        })
    }

    fn has_majority_quorums(&self, cluster: &Cluster) -> bool {
        // The cluster's options may ask for membership churn, which no node is started with.
        let mut options = A::draw_for_node(&self.options, &mut |range| *range.start());
        (self.override_options)(&mut options);
        // Explicit quorum sizes stay as they are when members are added or removed. A cluster with
        // shards keeps its size.
        let member_count = cluster.initial_members.len() as u16;
        let mut member_counts =
            cluster.shards.map_or(1..=MEMBERS_MAX, |_| member_count..=member_count);
        member_counts.all(|count| {
            let members = Members::new((1..=count).map(NodeId));
            let quorum_size = members.map(|members| A::needed(&options, &members));
            quorum_size
                .is_ok_and(|quorum_size| quorum_size <= consensus_core::majority(count.into()))
        })
    }

    fn serve<'a>(
        &'a self,
        cluster: &'a Cluster,
        node: NodeId,
        process: Node,
    ) -> LocalBoxFuture<'a, Result<(), Box<dyn Error>>> {
        Box::pin(self.run(cluster, node, process))
    }

    fn serve_with_defaults<'a>(
        &'a self,
        node: &'a SmallVolumeNode,
        process: Node,
    ) -> LocalBoxFuture<'a, Result<(), Box<dyn Error>>> {
        let mut options = A::Options::default();
        (self.override_options)(&mut options);
        Box::pin(node.serve::<A>(options, process))
    }

    fn create_cluster(
        &self,
        source: Source<'_>,
        dir: &Path,
        addresses: &[SocketAddr],
        options: RecoveryOptions<'_>,
    ) -> CreateClusterResult {
        recovery::create_cluster::<A>(source, dir, addresses, options)
    }

    fn read_survivor(&self, data_dir: &Path) -> Result<Survivor, RecoveryError> {
        Survivor::read::<A>(data_dir)
    }

    fn read_host(&self, data_dir: &Path) -> Result<HostSurvivor, RecoveryError> {
        HostSurvivor::read::<A>(data_dir)
    }

    fn salvage(&self, data_dir: &Path, is_host: bool) -> Result<Vec<Index>, RecoveryError> {
        let survivors = match is_host {
            true => HostSurvivor::best(&[HostSurvivor::read_damaged::<A>(data_dir)?])?,
            false => vec![Survivor::read_damaged::<A>(data_dir)?],
        };
        Ok(survivors.iter().map(Survivor::last).collect())
    }
}
