//! The algorithm-independent part of starting a node: opens the disk and binds the socket.
//!
//! Nothing here is generic and the future is boxed, so it is compiled once instead of per program
//! and algorithm.

#[cfg(feature = "monitor")]
use super::monitor;
use super::{
    Durability, GROUP, Joins, StartError,
    assembly::{Assembly, Ended, NodeContext},
    bootstrap::Confirmations,
    directory::DataDirectory,
    durability::{self, Opened, run_blocking},
    founding::{BootstrapFile, DiskState, ExpectedBootstrap, InitialMembersOf},
    liveness::LivenessMonitor,
    random_u64,
};
use crate::{
    Endpoint, EndpointConfig, Identity, Limits, LinkControl,
    transport::{cluster_settings::Values, snapshots::SessionLimit},
};
use consensus_core::{
    ClusterId, Contract, Lsn, Members, NodeId, runtime,
    storage::{
        snapshots::SnapshotStore,
        wal::{self, FileSystem},
    },
};
use std::{collections::BTreeMap, iter, net::SocketAddr, pin::Pin, sync::Arc};

/// [`Settings`](super::Settings) without the protocol's options, plus the algorithm's constants.
pub(super) struct Start {
    pub(super) algorithm: &'static str,
    pub(super) cluster_settings: Values,
    pub(super) contract: Contract,
    pub(super) readmits: bool,
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
    pub(super) identity: Identity,
    pub(super) members: BTreeMap<NodeId, SocketAddr>,
    pub(super) joins: Joins,
    pub(super) contacts: BTreeMap<NodeId, SocketAddr>,
    pub(super) listen: Option<SocketAddr>,
    pub(super) durability: Durability,
    pub(super) files: Arc<dyn FileSystem>,
    pub(super) runtime: runtime::Options,
    pub(super) limits: Limits,
    pub(super) link: Option<LinkControl>,
}

/// A node whose log is open but whose socket is not bound yet.
pub(super) struct Unbound {
    start: Start,
    expected: ExpectedBootstrap,
    address: SocketAddr,
    opened: Opened,
    founding: Option<BootstrapFile>,
    /// None if the replica need not wait for bootstrap.
    confirmations: Option<Arc<Confirmations>>,
    snapshots: Option<SnapshotStore>,
}

type Opening = Pin<Box<dyn Future<Output = Result<Unbound, StartError>> + Send>>;

impl Start {
    /// Checks the data directory and reads the log.
    pub(super) fn open(mut self) -> Opening {
        Box::pin(async move {
            let (founders, address) = self.members_and_address()?;
            self.runtime.seed = random_u64()?;
            let expected = ExpectedBootstrap {
                protocol: self.algorithm,
                founders,
            };
            let directory = DataDirectory::of(&self.durability, &self.files);
            let founding = match directory.clone() {
                // Check before opening the log, which advances the boot number.
                Some(directory) => Some(check(directory, expected.clone()).await?),
                None => None,
            };
            let (cluster, node) = (self.cluster, self.node);
            let kept = (self.durability.clone(), Arc::clone(&self.files));
            let opened = durability::open(kept, wal::Identity { cluster, node }).await?;
            let lasts = opened.lasts.clone().into_iter();
            let logged = lasts.filter_map(|(group, last)| (last > Lsn::ZERO).then_some(group));
            let confirmations = match directory.clone().zip(founding.as_ref()) {
                Some((directory, founding)) if self.joins == Joins::Founds => {
                    let (is_blank, named) =
                        (opened.is_blank(), founding.known().into_keys().collect());
                    let others = expected.founders.others(node).collect();
                    run_blocking(move || {
                        Confirmations::open(&directory, is_blank, named, Some(&others))
                    })
                    .await?
                }
                _ => None,
            };
            let snapshots = match directory {
                Some(directory) => {
                    let read = run_blocking(move || {
                        // Detect a host's data directory whose `groups` subdirectory has been lost.
                        for group in logged {
                            directory.group(group).founding(group, true)?;
                        }
                        directory.snapshots(cluster)
                    });
                    Some(read.await?)
                }
                None => None,
            };
            Ok(Unbound {
                start: self,
                expected,
                address,
                opened,
                founding,
                confirmations,
                snapshots,
            })
        })
    }

    /// Validates and returns the initial members and the listen address.
    fn members_and_address(&self) -> Result<(Members, SocketAddr), StartError> {
        let node = self.node;
        let founders = self.members.keys().copied();
        let founders = founders.filter(|founder| self.joins == Joins::Founds || *founder != node);
        let members = Members::new(founders).map_err(|source| StartError::Members {
            node,
            source: Some(source),
        })?;
        let listed = self.members.get(&node).copied();
        let has_log = self.contract == Contract::ReplicatedLog;
        let may_start = match self.joins {
            Joins::Founds => members.contains(node),
            Joins::New => has_log && listed.is_none(),
            // With a fixed set of node IDs, an unlisted node would be mistaken for another initial
            // member.
            Joins::Again(_) => has_log || (self.readmits && listed.is_some()),
        };
        let address = self.listen.or(listed).filter(|_| may_start);
        let address = address.ok_or(StartError::Members { node, source: None })?;
        Ok((members, address))
    }
}

async fn check(
    directory: DataDirectory,
    expected: ExpectedBootstrap,
) -> Result<BootstrapFile, StartError> {
    run_blocking(move || match directory.others(iter::empty())? {
        groups if groups.is_empty() => BootstrapFile::check(&directory, (GROUP, false), &expected),
        groups => Err(StartError::MoreGroups {
            dir: directory.dir,
            groups,
        }),
    })
    .await
}

impl Unbound {
    /// Binds the socket. `elects` returns whether a member takes part in elections. Invalid options
    /// are reported later, when the protocol starts.
    pub(super) fn bind(
        self,
        limit: &SessionLimit,
        elects: &dyn Fn(&Members, NodeId) -> bool,
        founders: InitialMembersOf<'_>,
    ) -> Result<(NodeContext, Assembly, Option<LivenessMonitor>), StartError> {
        let (start, mut opened, mut founding) = (self.start, self.opened, self.founding);
        let (node, joined) = (start.node, start.joins != Joins::Founds);
        let records = opened.records.remove(&GROUP).unwrap_or_default();
        let durable = opened.lasts.get(&GROUP).copied().unwrap_or_default();
        if let Some(founding) = &mut founding {
            let found = DiskState {
                node,
                disk: opened.disk_id,
                boot: opened.boot,
                durable,
                records: &records,
                joined,
                others: BTreeMap::new(),
            };
            founding.complete(&self.expected, founders, &found)?;
        }
        limit.keep_if_used(durable);
        let members = self.expected.founders;
        // Only groups with a leader quiesce. All nodes are monitored, so those without a replica of
        // such a group send liveness probes too.
        let may_quiesce = members
            .iter()
            .chain([node])
            .any(|member| elects(&members, member));
        let (disk, reports) = opened.disk.group(GROUP);
        // A node without a replica has made no promises, and has no log that could list it.
        let joins = match elects(&members, node) {
            false if joined => Joins::New,
            _ => start.joins,
        };
        let config = EndpointConfig {
            node,
            boot: opened.boot,
            disk: opened.disk_id,
            cluster: start.cluster,
            address: self.address,
            identity: start.identity,
            members: BTreeMap::new(),
            limits: start.limits,
            link: start.link,
        };
        let endpoint = Endpoint::bind_as(config, joins)?;
        if let Some(founding) = founding {
            founding.track_disks(&endpoint);
        }
        if let Some(confirmations) = self.confirmations {
            confirmations.await_for(&endpoint, GROUP, &members.others(node).collect());
        }
        endpoint
            .cluster_settings()
            .declare(Some(GROUP), start.cluster_settings);
        let endpoint = endpoint.listen();
        // Try both addresses if they differ: `contacts` has the current one, `members` the
        // original.
        let mut addresses = BTreeMap::<_, Vec<_>>::new();
        for (node, address) in start.contacts.into_iter().chain(start.members) {
            addresses.entry(node).or_default().push(address);
        }
        endpoint.tell(addresses);
        let node_context = NodeContext {
            node,
            boot: opened.boot,
            address: endpoint.local_address()?,
            endpoint: Arc::new(endpoint),
            report: opened.report,
            is_single_group: true,
            has_liveness_probes: may_quiesce,
            awake: runtime::AwakeGroups::default(),
            #[cfg(feature = "monitor")]
            durations: monitor::RequestDurations::default(),
        };
        let liveness = may_quiesce.then(|| LivenessMonitor::start(&node_context.endpoint));
        // From here on the replica owns the disk, and closes it when it stops.
        let replica = Assembly {
            group: GROUP,
            own_disk: joins.own_disk(opened.disk_id),
            members,
            options: start.runtime,
            records,
            durable,
            disk,
            reports,
            snapshots: self.snapshots,
        };
        Ok((node_context, replica, liveness))
    }
}

/// Notifies the peers when the replica stops, because the process and its liveness probes may
/// continue.
pub(super) fn report_stop_to_peers(endpoint: &Endpoint, liveness: LivenessMonitor, ended: Ended) {
    endpoint.spawn(async move {
        let _ = ended.await;
        liveness.interrupted(GROUP);
    });
}
