//! Starts the replicas of a host.

use super::{
    Host, Inner, ReplicaPlan,
    disks::MemberDisks,
    groups::{GroupState, ReplicaControl, TransitionGuard},
    identity::{ReplicaIdentity, identity},
    settings::ReplicaSettings,
    storage::ReplicaStorage,
    wiring::{ConnectFn, Wiring},
};
use crate::{
    node::{
        GROUP_ZERO, LogProtocol, ReplicaNode, RunningNode, StartError, application_settings,
        assembly::{Assembly, MakeService, ReplicaExit, custom_service, replica_service},
        calls::ReplicaGateway,
        durability::run_blocking,
        founding,
        inspect::StatusSource,
        replica, service_options, session_limit,
    },
    transport::{
        snapshots::{LimitQuery, SessionLimit, SnapshotTransfers},
        tenancy::Tenancy,
    },
};
use consensus_core::{
    Boot, Contract, GroupId, Lsn, Members, NodeId, StateMachine,
    admission::Roster,
    runtime::{self, Runnable, close_aside},
    service::{Service, replicated_log::Limits},
    storage::Recovered,
};
use futures_util::future::BoxFuture;
use std::sync::Arc;
use tokio::sync::watch;

/// A replica whose group has been reserved, and whose stored state has been read.
struct PendingStart {
    plan: ReplicaPlan,
    storage: ReplicaStorage,
    /// Declared last, so that the group is released after its files.
    transition_guard: TransitionGuard,
}

/// A replica that only lacks its protocol and its service.
struct PreparedReplica {
    assembly: Assembly,
    registration: Registration,
}

/// The state that the host needs to list a replica as running.
struct Registration {
    wiring: Wiring,
    protocol: &'static str,
    initial_members: Vec<NodeId>,
    transition_guard: TransitionGuard,
}

/// The handles of a replica that has started, without the type of its protocol.
struct StartedReplica {
    control: ReplicaControl,
    gateway: ReplicaGateway,
    status_source: Arc<StatusSource>,
    transfers: Option<Arc<SnapshotTransfers>>,
    rosters: Option<watch::Receiver<Arc<[Roster]>>>,
    exit: ReplicaExit,
}

impl StartedReplica {
    fn from_node<A: Runnable>(node: &RunningNode<A>, gateway: ReplicaGateway) -> Self {
        Self {
            control: ReplicaControl {
                stop: Arc::new(node.running.stopper()),
                handle: node.handle().clone(),
                watch: node.running.watch(),
                #[cfg(feature = "monitor")]
                status_source: Arc::clone(&node.status_source),
            },
            gateway,
            status_source: Arc::clone(&node.status_source),
            transfers: node.transfers.clone(),
            rosters: node.running.rosters(),
            exit: Box::pin(node.running.ended()),
        }
    }
}

/// Waits for a replica of a shared host to stop, and updates its entry. Keeps the host alive until
/// then, even if the host's handle has been dropped.
async fn watch_replica_exit(replica_exit: ReplicaExit, inner: Arc<Inner>, group: GroupId) {
    let exit_result = replica_exit.await;
    if let Err(error) = &exit_result {
        tracing::error!(group = group.0, "a replica has stopped: {error}");
    }
    inner.node_context.endpoint.unregister_group(group);
    inner.report_interruption(group);
    let last_lsn = inner.disk.with(|disk| disk.last(group)).flatten();
    let last_lsn = last_lsn.unwrap_or_default();
    let groups = Arc::clone(&inner.groups);
    // Release the host before updating the entry: shutdown waits for that update and then closes
    // the disk.
    if let Some(host) = Arc::into_inner(inner) {
        // This was the last replica, and the host's handle is gone. Closing the disk blocks.
        close_aside(host).await;
    }
    groups.update_entry(group, |entry| {
        entry.last_lsn = last_lsn.max(entry.last_lsn);
        entry.state = exit_result.map_or_else(GroupState::Failed, |()| GroupState::Stopped);
        entry.control = None;
    });
}

impl Host {
    /// Starts a replica of the state machine `machine`. The replica stops when the returned node is
    /// dropped.
    ///
    /// Take `limits` from [`ClusterDir::log_limits`](crate::ClusterDir::log_limits). For a node with
    /// one group, use [`ClusterDir::start`](crate::ClusterDir::start).
    ///
    /// A command has to fit into one message between nodes. Commands that exceed
    /// [`frame_bytes_max`](crate::Limits::frame_bytes_max) are rejected regardless of `limits`.
    ///
    /// # Errors
    /// [`StartError`]. Other replicas are not affected.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start_replica<A: LogProtocol, S: StateMachine + Send + 'static>(
        &self,
        settings: ReplicaSettings<A>,
        limits: Limits,
        machine: S,
    ) -> Result<ReplicaNode<A>, StartError> {
        let data_dir = self.inner.directory.clone();
        let (plan, protocol_options) =
            ReplicaPlan::for_shared_host(self.id(), data_dir, settings).await?;
        self.start_machine(plan, protocol_options, limits, machine, Wiring::connect_any_group).await
    }

    /// Like [`start_replica`](Self::start_replica), for any protocol and any service. `make_service`
    /// builds the service from the protocol's options, the initial members, the node and its
    /// incarnation. For a state machine in a single group, use
    /// [`ClusterDir::start`](crate::ClusterDir::start).
    ///
    /// # Errors
    /// [`StartError`]. Paxos, 2PC and 3PC need a new incarnation for each start, so restarting one
    /// of them takes a restart of the host.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start_service<A: Runnable>(
        &self,
        settings: ReplicaSettings<A>,
        make_service: impl FnOnce(&A::Options, &Members, NodeId, Boot) -> Box<dyn Service<A> + Send>,
    ) -> Result<RunningNode<A>, StartError> {
        let data_dir = self.inner.directory.clone();
        let (plan, protocol_options) =
            ReplicaPlan::for_shared_host(self.id(), data_dir, settings).await?;
        let make_service = custom_service(make_service);
        self.start_planned(
            plan,
            protocol_options,
            Arc::default(),
            make_service,
            Wiring::connect_any_group,
        )
        .await
    }

    /// Starts a replica of a state machine, whose sessions have a limit.
    pub(in crate::node) async fn start_machine<A: LogProtocol, S: StateMachine + Send + 'static>(
        &self,
        plan: ReplicaPlan,
        protocol_options: A::Options,
        limits: Limits,
        machine: S,
        connect: ConnectFn<A::Message>,
    ) -> Result<ReplicaNode<A>, StartError> {
        let (inner, group) = (&self.inner, plan.group);
        let context = &inner.node_context;
        let frame_bytes_max = context.endpoint.frame_bytes_max();
        let members = &plan.expected_bootstrap.initial_members;
        let requested_limits =
            service_options::requested_limits::<A>(&protocol_options, members, context.node);
        let limits = service_options::log_limits(requested_limits, limits);
        if limits.snapshot_bytes == 0 {
            // Once, because a host may have thousands of groups with the same limits.
            inner.snapshot_warning.call_once(|| {
                tracing::warn!(
                    %group,
                    "this replica takes no snapshots, so its log grows without bound: set \
                     `snapshot_bytes` in its limits, or start from `ClusterDir::log_limits`"
                );
            });
        }
        let limits = replica::clamp_limits(limits, frame_bytes_max, &inner.durability);
        let directory = inner.directory.as_ref().map(|data_dir| data_dir.group_directory(group));
        let limit_query = match (plan.has_joined(), context.tenancy) {
            (true, _) => Some(LimitQuery::Everyone),
            (false, Tenancy::Dedicated) => Some(LimitQuery::Senders),
            // A shared host may bootstrap thousands of groups at a time, and each would drop its
            // first messages while it asks.
            (false, Tenancy::Shared) => None,
        };
        let service_creation = session_limit::create_service(
            directory.clone(),
            limit_query,
            context.node,
            machine,
            limits,
        );
        let (service, replica_watch, pending_limit) = service_creation.await?;
        let (announcer, service) = (pending_limit.announcer(), replica_service(service, directory));
        let node =
            self.start_planned(plan, protocol_options, pending_limit.limit(), service, connect);
        let node = node.await?;
        pending_limit.resolve_and_persist(node.transfers.as_ref(), &replica_watch);
        announcer.start(&node.endpoint, group, &replica_watch);
        Ok(ReplicaNode { node, watch: replica_watch })
    }

    /// Starts a replica. Every kind of node and service goes through this function.
    pub(in crate::node) async fn start_planned<A: Runnable>(
        &self,
        plan: ReplicaPlan,
        protocol_options: A::Options,
        session_limit: Arc<SessionLimit>,
        make_service: impl MakeService<A>,
        connect: ConnectFn<A::Message>,
    ) -> Result<RunningNode<A>, StartError> {
        let mut pending_start = self.load(plan).await?;
        pending_start.storage.validate(
            &self.inner,
            &pending_start.plan,
            &|expected_bootstrap, disk_state| {
                founding::determine_initial_members::<A>(
                    expected_bootstrap,
                    &protocol_options,
                    disk_state,
                )
            },
        )?;
        let context = &self.inner.node_context;
        let protocol_options =
            A::within(protocol_options, context.endpoint.frame_bytes_max() as usize);
        let plan = &mut pending_start.plan;
        let service = make_service(
            &protocol_options,
            &plan.expected_bootstrap.initial_members,
            context.node,
            context.boot,
        );
        plan.application_settings = application_settings(service.application);
        // The participants of a transaction may each have another kind of resource.
        if A::CONTRACT != Contract::AtomicCommit {
            plan.cluster_settings.extend(plan.application_settings.clone());
        }
        let PreparedReplica { assembly, registration } =
            self.prepare(pending_start, session_limit).await?;
        let group = assembly.group;
        let inbox = runtime::inbox::<A::Message>(&assembly.disk_reports, &assembly.options);
        let transport = connect(&registration.wiring, inbox.clone());
        let start_result =
            assembly.start(protocol_options, context.clone(), inbox, transport, service);
        let (node, gateway) =
            start_result.inspect_err(|_| context.endpoint.unregister_group(group))?;
        // On an error, dropping `node` stops the replica, which shutdown waits for.
        self.register(registration, StartedReplica::from_node(&node, gateway))?;
        Ok(node)
    }

    /// Reserves the group and reads the replica's stored state.
    fn load(&self, plan: ReplicaPlan) -> BoxFuture<'_, Result<PendingStart, StartError>> {
        Box::pin(async move {
            let (transition_guard, records, last_lsn) = self.reserve(plan.group).await?;
            let host = Arc::clone(&self.inner);
            run_blocking(move || {
                let storage = ReplicaStorage::read(&host, &plan, records, last_lsn);
                // Drop the host before the guard: shutdown waits for the guard and then closes the
                // disk.
                drop(host);
                Ok(PendingStart { plan, storage: storage?, transition_guard })
            })
            .await
        })
    }

    /// Commits a validated start, and tells the endpoint under which conditions the replica takes
    /// messages.
    fn prepare(
        &self,
        mut pending_start: PendingStart,
        session_limit: Arc<SessionLimit>,
    ) -> BoxFuture<'_, Result<PreparedReplica, StartError>> {
        Box::pin(async move {
            let (inner, host) = (&self.inner, Arc::clone(&self.inner));
            let commit_task = run_blocking(move || {
                let commit_result = pending_start.storage.commit(&host, &pending_start.plan);
                drop(host);
                commit_result.map(|()| pending_start)
            });
            let PendingStart { plan, storage, transition_guard } = commit_task.await?;
            let (context, group) = (&inner.node_context, plan.group);
            let (node, endpoint) = (context.node, &context.endpoint);
            session_limit.keep_if_used(storage.own_last_lsn());
            let group_disk = inner.disk.with(|disk| disk.group(group));
            let (disk, reports) = group_disk.ok_or(StartError::ShuttingDown { group })?;
            if let Some(confirmations) = inner.confirmations.as_ref().filter(|_| !plan.has_joined())
            {
                let other_members = plan.expected_bootstrap.initial_members.others(node).collect();
                confirmations.hold_until_confirmed(endpoint, group, &other_members);
            }
            endpoint.cluster_settings().declare(Some(group), plan.cluster_settings);
            let own_disk = plan.arrival.own_disk(identity(inner.disk_id, storage.removed_through));
            let identity = (group != GROUP_ZERO).then(|| {
                let disks = MemberDisks {
                    group,
                    connected_disk: endpoint.weak_last_disks(),
                    peer_disks: Arc::clone(&inner.peer_disks),
                    growth: Arc::clone(&endpoint.bootstrap().growth),
                };
                Arc::new(ReplicaIdentity::new(node, own_disk, storage.removed_through, disks))
            });
            Ok(PreparedReplica {
                assembly: Assembly {
                    group,
                    own_disk,
                    members: plan.expected_bootstrap.initial_members,
                    options: plan.runtime,
                    first_leader: plan.first_leader,
                    records: storage.records,
                    durable_lsn: storage.last_lsn,
                    disk,
                    disk_reports: reports,
                    snapshots: storage.snapshots,
                },
                registration: Registration {
                    wiring: Wiring {
                        endpoint: Arc::clone(endpoint),
                        tenancy: context.tenancy,
                        group,
                        session_limit,
                        identity,
                    },
                    protocol: plan.expected_bootstrap.protocol,
                    initial_members: plan.initial_members,
                    transition_guard,
                },
            })
        })
    }

    /// Makes a replica that has started reachable for peers and clients, and lists it as running.
    fn register(
        &self,
        registration: Registration,
        started_replica: StartedReplica,
    ) -> Result<(), StartError> {
        let (inner, wiring) = (&self.inner, registration.wiring);
        let (endpoint, group) = (&wiring.endpoint, wiring.group);
        let status_source = &started_replica.status_source;
        let membership = status_source.membership.clone();
        if let Some(identity) = &wiring.identity {
            identity.follow_membership(started_replica.rosters, membership.clone());
            let peer_disks = Arc::clone(&inner.peer_disks);
            let initial_disk = Box::new(move |node| peer_disks.initial_disk(group, node));
            endpoint.follow_other_group(group, membership, initial_disk);
        } else {
            endpoint.follow_membership(membership);
            endpoint.publish_leader_changes(status_source.watch.led());
        }
        started_replica.gateway.serve(endpoint, wiring.tenancy, status_source);
        let is_closing = registration.transition_guard.update_entry(|entry| {
            // Two replicas would vote independently under one node ID.
            assert!(entry.control.is_none(), "a host runs one replica of group {group}");
            (entry.control, entry.transfers) =
                (Some(started_replica.control), started_replica.transfers);
            entry.protocol = Some(registration.protocol.into());
            entry.initial_members = Some(registration.initial_members);
            inner.groups.is_closing()
        });
        registration.transition_guard.mark_running();
        if wiring.tenancy.is_shared() {
            // The group may have quiesced without this replica, so wake it. Otherwise a learner
            // would never find the leader, and a voter would start an election.
            inner.report_interruption(group);
            // Not an endpoint task, because it must see the replica stop even after the endpoint
            // has closed.
            tokio::spawn(watch_replica_exit(started_replica.exit, Arc::clone(inner), group));
        } else if let Some(liveness) = inner.liveness.clone() {
            // The process and its liveness probes may outlive the replica.
            endpoint.spawn(async move {
                let _ = started_replica.exit.await;
                liveness.report_interruption(group);
            });
        }
        match is_closing {
            true => Err(StartError::ShuttingDown { group }),
            false => Ok(()),
        }
    }

    /// Reserves a group for a start. If the previous replica has stopped but its entry is not
    /// updated yet, or the records are being copied, waits instead of failing.
    ///
    /// Also returns the group's records if they are still in memory, and its last LSN.
    async fn reserve(
        &self,
        group: GroupId,
    ) -> Result<(TransitionGuard, Option<Vec<Recovered>>, Lsn), StartError> {
        let groups = &self.inner.groups;
        loop {
            let reservation = groups.update_entry(group, |entry| {
                if groups.is_closing() {
                    return Err(StartError::ShuttingDown { group });
                }
                if entry.is_being_copied {
                    return Ok(None);
                }
                match &entry.state {
                    GroupState::Running
                        if entry.control.as_ref().is_some_and(ReplicaControl::has_ended) =>
                    {
                        return Ok(None);
                    }
                    GroupState::Running | GroupState::Changing => {
                        return Err(StartError::Running { group });
                    }
                    GroupState::Stopped | GroupState::Failed(_) => {}
                }
                entry.state = GroupState::Changing;
                (entry.record_bytes_min, entry.has_logged_wal_pin) = (Some(0), false);
                Ok(Some((entry.records.take(), entry.last_lsn)))
            })?;
            if let Some((records, last_lsn)) = reservation {
                return Ok((TransitionGuard::new(groups, group), records, last_lsn));
            }
            groups.wait_until_stopped(group).await;
        }
    }
}

impl Inner {
    /// Tells the peers that this node's replica of `group` has stopped or started.
    fn report_interruption(&self, group: GroupId) {
        if let Some(liveness) = &self.liveness {
            liveness.report_interruption(group);
        }
    }
}
