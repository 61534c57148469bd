//! Assembles a replica from its protocol, service, snapshot store and status sources.

use super::{
    GROUP_ZERO, LogProtocol, RunningNode, StartError,
    backup::Backups,
    calls::ReplicaGateway,
    checksums::{self, Checksums},
    directory::DataDirectory,
    disk_state::{self, OpenedLog},
    full_disk::FullDiskMonitor,
    inspect,
    inventory::Inventory,
    participation::Participation,
    preference, service_options,
};
#[cfg(feature = "monitor")]
use super::{monitor, readiness::RequiredPeers};
use crate::{
    Endpoint,
    transport::{
        snapshots::{SnapshotKeeperAdapter, SnapshotTransfers},
        tenancy::Tenancy,
    },
};
use consensus_core::{
    Boot, Contract, GroupId, Index, Lsn, Members, NodeId, StateMachine,
    admission::OwnDisk,
    runtime::{self, Inbox, NodeParts, Reports, Runnable, SnapshotReports, Snapshots, Transport},
    service::Service,
    storage::{Disk, GroupRecords, snapshots::SnapshotStore, wal},
};
use std::{net::SocketAddr, num::NonZeroU64, pin::Pin, sync::Arc, time::Duration};

/// The number of consecutive heartbeats without a request after which a leader proposes to quiesce.
const QUIESCE_AFTER_HEARTBEATS: u8 = 10;
/// The same for a host's groups. With requests spread over thousands of groups, each request wakes
/// one, and the heartbeats that follow are most of its cost.
const HOSTED_QUIESCE_AFTER_HEARTBEATS: u8 = 3;

/// Resolves when a replica has stopped, with the reason if it failed.
pub(super) type ReplicaExit = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

type BoundService<A> = Result<Box<dyn Service<A> + Send>, StartError>;

/// A service that has not touched its state yet, because the log may be another application's.
pub(super) struct UnboundService<A: Runnable> {
    pub(super) application: &'static str,
    bind: Box<dyn FnOnce(OpenedLog) -> BoundService<A> + Send>,
}

impl<A: Runnable> UnboundService<A> {
    /// For a service that does not depend on its log.
    pub(super) fn new(service: Box<dyn Service<A> + Send>) -> Self {
        Self { application: service.application_name(), bind: Box::new(|_| Ok(service)) }
    }
}

/// Creates a replica's service once its log is open.
pub(super) trait MakeService<A: Runnable>:
    FnOnce(&A::Options, &Members, NodeId, Boot) -> UnboundService<A>
{
}

impl<A: Runnable, F> MakeService<A> for F where
    F: FnOnce(&A::Options, &Members, NodeId, Boot) -> UnboundService<A>
{
}

/// For a service that the caller builds.
pub(super) fn custom_service<A: Runnable>(
    make_service: impl FnOnce(&A::Options, &Members, NodeId, Boot) -> Box<dyn Service<A> + Send>,
) -> impl MakeService<A> {
    |options: &A::Options, members: &Members, node, boot| {
        let service = make_service(options, members, node, boot);
        let requested_limits = service_options::requested_limits::<A>(options, members, node);
        service_options::warn_if_unused(requested_limits, service.configured_limits());
        UnboundService::new(service)
    }
}

/// For a state machine, which may have a state on disk that belongs to the log in `directory`.
pub(super) fn replica_service<A: LogProtocol, S: StateMachine + Send + 'static>(
    mut replica: runtime::Replica<S>,
    directory: Option<DataDirectory>,
) -> impl MakeService<A> {
    move |_: &A::Options, _: &Members, _, _| UnboundService {
        application: replica.machine_mut().application_name(),
        bind: Box::new(move |log| -> BoundService<A> {
            disk_state::bind(replica.machine_mut(), log, directory.as_ref())?;
            Ok(Box::new(replica))
        }),
    }
}

/// The node on which a replica runs.
#[derive(Clone)]
pub(super) struct NodeContext {
    pub(super) node: NodeId,
    pub(super) boot: Boot,
    pub(super) address: SocketAddr,
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) recovery_report: wal::Report,
    pub(super) inventory: Arc<Inventory>,
    pub(super) tenancy: Tenancy,
    /// The node exchanges liveness probes with its peers, without which no group may quiesce.
    pub(super) has_liveness_probes: bool,
    pub(super) awake_groups: runtime::AwakeGroups,
    /// Request durations across all groups.
    #[cfg(feature = "monitor")]
    pub(super) durations: monitor::RequestDurations,
}

/// A type-erased transport, so that the runtime is not instantiated per transport type. It is a
/// newtype because a blanket implementation for `Box` could conflict with one in a user's crate.
struct AnyTransport<M>(Box<dyn Transport<M>>);

impl<M: 'static> Transport<M> for AnyTransport<M> {
    fn send(&mut self, to: NodeId, message: M) {
        self.0.send(to, message);
    }

    fn flush(&mut self) {
        self.0.flush();
    }

    fn is_carried(&self) -> bool {
        self.0.is_carried()
    }

    fn congestion_delay(&self, peer: NodeId) -> Duration {
        self.0.congestion_delay(peer)
    }

    fn steady_state_rate(&self, peer: NodeId) -> Option<NonZeroU64> {
        self.0.steady_state_rate(peer)
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.0.round_trips()
    }
}

/// The parts of a replica other than its protocol, node and transport.
pub(super) struct Assembly {
    pub(super) group: GroupId,
    pub(super) own_disk: OwnDisk,
    pub(super) members: Members,
    pub(super) options: runtime::Options,
    pub(super) first_leader: Option<NodeId>,
    pub(super) records: GroupRecords,
    pub(super) durable_lsn: Lsn,
    pub(super) disk: Box<dyn Disk>,
    pub(super) disk_reports: Reports,
    pub(super) snapshots: Option<SnapshotStore>,
}

impl Assembly {
    /// Starts the replica. Also returns its client gateway, which the caller has to register.
    pub(super) fn start<A: Runnable>(
        self,
        protocol_options: A::Options,
        node_context: NodeContext,
        inbox: Inbox<A::Message>,
        transport: Box<dyn Transport<A::Message>>,
        service: UnboundService<A>,
    ) -> Result<(RunningNode<A>, ReplicaGateway), StartError> {
        let NodeContext {
            node,
            boot,
            address,
            endpoint,
            recovery_report,
            inventory,
            tenancy,
            has_liveness_probes,
            awake_groups,
            #[cfg(feature = "monitor")]
            durations,
        } = node_context;
        let snapshot_reports = SnapshotReports::default();
        let transfers: Option<Arc<SnapshotTransfers>> = self.snapshots.map(|store| {
            endpoint.enable_snapshot_transfers(self.group, store, snapshot_reports.clone())
        });
        let snapshots = transfers.clone().map(|transfers| Snapshots {
            keeper: Arc::new(SnapshotKeeperAdapter(transfers)),
            reports: snapshot_reports,
        });
        let log = OpenedLog {
            group: self.group,
            node,
            disk: self.own_disk.id(),
            is_blank: self.records.is_empty(),
        };
        let mut service = (service.bind)(log)?;
        if !self.members.contains(node) {
            service.joined_with(self.own_disk.id());
        }
        let has_log = A::CONTRACT == Contract::ReplicatedLog;
        let checksums = has_log.then(|| Checksums::new(self.group, node));
        if let Some(checksums) = &checksums {
            service.set_checker(Arc::clone(checksums) as _);
        }
        let transfers_leadership =
            A::CONTRACT == Contract::ReplicatedLog && !A::is_led_from_outside(&protocol_options);
        // Invalid options are reported when the runtime starts.
        #[cfg(feature = "monitor")]
        let needs_leader = A::config(&protocol_options, &self.members, node)
            .is_ok_and(|config| A::elects_leader(&config));
        #[cfg(feature = "monitor")]
        let required_peers = RequiredPeers::new::<A>(&protocol_options, &self.members, node);
        #[cfg(feature = "monitor")]
        let has_separate_service_task = self.options.placement == runtime::Placement::Apart;
        let quorums = super::isolation::Quorums::new::<A>(
            &protocol_options,
            &self.members,
            node,
            service.application_name(),
        );
        let parts = NodeParts {
            node,
            boot,
            members: self.members,
            protocol: protocol_options,
            options: self.options,
            recovered: Vec::new(),
            durable: self.durable_lsn,
            disk: self.disk,
            reports: self.disk_reports,
            inbox,
            transport: AnyTransport(transport),
        };
        let mut context = runtime::Context::default();
        context.rests_after = has_liveness_probes.then_some(match tenancy {
            Tenancy::Dedicated => QUIESCE_AFTER_HEARTBEATS,
            Tenancy::Shared => HOSTED_QUIESCE_AFTER_HEARTBEATS,
        });
        context.among = tenancy.is_shared().then_some(&awake_groups);
        context.first_leader = self.first_leader;
        context.own_disk = Some(self.own_disk);
        context.records = Some(&self.records);
        let runtime_node = runtime::start_on::<A, _>(parts, service, snapshots, &context)?;
        // The handshake carries one claim per node, that of group 0. Other groups check the
        // sender's identity in each message: see `host::identity`.
        if self.group == GROUP_ZERO {
            endpoint.follow_rosters(self.own_disk, runtime_node.rosters());
        }
        if let Some(transfers) = &transfers {
            let (applied_watch, disk_watch) = (runtime_node.watch(), runtime_node.watch());
            transfers.register_applied_index(move || Index(applied_watch.counts().applied));
            transfers.register_space_check(move || !disk_watch.status().disk_full);
            transfers.handle.get_or_init(|| runtime_node.handle().clone());
        }
        // A leader with a full disk cannot append, and would block a group whose followers can.
        if transfers_leadership && let Some(transfers) = &transfers {
            let full_disk_monitor = FullDiskMonitor {
                group: self.group,
                watch: runtime_node.watch(),
                handle: runtime_node.handle().clone(),
                members: runtime_node.group(),
                transfers: Arc::clone(transfers),
            };
            full_disk_monitor.start(&endpoint, Box::pin(runtime_node.ended()));
        }
        if let Some(checksums) = checksums.clone() {
            let (handle, watch) = (runtime_node.handle().clone(), runtime_node.watch());
            let replica = checksums::Replica { handle, watch };
            checksums.start(&endpoint, replica, Box::pin(runtime_node.ended()));
        }
        let isolation_detector = super::isolation::IsolationDetector::start(
            quorums,
            node,
            &endpoint,
            runtime_node.watch(),
            Box::pin(runtime_node.ended()),
        );
        let participation = Participation::new(
            &endpoint,
            node,
            self.group,
            A::CONTRACT,
            runtime_node.watch(),
            isolation_detector,
        );
        let status_source = Arc::new(inspect::StatusSource {
            participation: participation.clone(),
            algorithm: A::NAME,
            node,
            boot,
            disk: self.own_disk.id(),
            watch: runtime_node.watch(),
            membership: runtime_node.group(),
            stats: endpoint.stats(),
            inventory,
            reachability: Arc::clone(endpoint.reachability()),
            transfers: transfers.clone(),
            checksums,
            transport_status: Box::new(endpoint.weak_status()),
            round_trips: Box::new(endpoint.weak_round_trips()),
            #[cfg(feature = "monitor")]
            maintained_peers: Box::new(endpoint.weak_members()),
            #[cfg(feature = "monitor")]
            needs_leader,
            #[cfg(feature = "monitor")]
            required_peers,
            #[cfg(feature = "monitor")]
            has_separate_service_task,
            #[cfg(feature = "monitor")]
            is_atomic_commit: A::CONTRACT == Contract::AtomicCommit,
        });
        let backups = transfers.clone().filter(|_| A::CONTRACT == Contract::ReplicatedLog);
        let backups =
            backups.map(|transfers| Arc::new(Backups::new(transfers, runtime_node.watch())));
        let gateway = ReplicaGateway {
            participation,
            node,
            transfer_relay: endpoint.transfer_relay(),
            report_unreachable: endpoint.weak_report_replica_lost(self.group),
            group: self.group,
            handle: runtime_node.handle().clone(),
            watch: runtime_node.watch(),
            backups: backups.clone(),
            #[cfg(feature = "monitor")]
            durations: durations.clone(),
        };
        let running_node = RunningNode {
            running: runtime_node,
            endpoint,
            tenancy,
            address,
            boot,
            disk: self.own_disk.id(),
            recovery_report,
            transfers,
            close_task: None,
            backups,
            preferences: preference::Preferences::default(),
            status_source,
            #[cfg(feature = "monitor")]
            durations,
        };
        Ok((running_node, gateway))
    }
}
