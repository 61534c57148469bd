//! Whether a replica takes part in its group, for client requests, readiness and the status.

use super::{
    bootstrap::describe_wait,
    isolation::{CallKind, IsolationDetector},
};
use crate::{
    Endpoint,
    transport::{
        bootstrap::Bootstrap, cluster_settings::ClusterSettings, growth::NotServingReason,
    },
};
use consensus_core::{Algorithm, Contract, DiskId, GroupId, NodeId, runtime::Watch};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::timeout;

/// How long a client request waits for bootstrap before the client is sent to another node.
const BOOTSTRAP_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of a replica of `A` that are compared with those of its peers, by name: the
/// algorithm and its [`cluster_settings`](Algorithm::cluster_settings). A node's status shows them
/// as `settings`.
#[must_use]
#[doc(hidden)]
pub fn cluster_settings<A: Algorithm>(options: &A::Options) -> BTreeMap<String, String> {
    let mut settings = A::cluster_settings(options);
    settings.push(("algorithm", A::NAME.to_owned()));
    let to_owned_pair = |(name, value): (&str, String)| (name.to_owned(), value);
    settings.into_iter().map(to_owned_pair).collect()
}

/// The conditions under which a replica is cut off from its group: it waits for bootstrap, may have
/// bootstrapped a second time, has different settings, or is isolated.
/// Does not keep the endpoint alive.
#[derive(Clone)]
pub(super) struct Participation {
    node: NodeId,
    group: GroupId,
    contract: Contract,
    watch: Watch,
    bootstrap: Arc<Bootstrap>,
    settings: Arc<ClusterSettings>,
    #[cfg(feature = "monitor")]
    pub(super) witness: Arc<crate::transport::lineage::witness::Witness>,
    pub(super) isolation: Arc<IsolationDetector>,
}

impl Participation {
    pub(super) fn new(
        endpoint: &Endpoint,
        node: NodeId,
        group: GroupId,
        contract: Contract,
        watch: Watch,
        isolation: Arc<IsolationDetector>,
    ) -> Self {
        Self {
            node,
            group,
            contract,
            watch,
            bootstrap: Arc::clone(endpoint.bootstrap()),
            settings: Arc::clone(endpoint.cluster_settings()),
            #[cfg(feature = "monitor")]
            witness: Arc::clone(endpoint.witness()),
            isolation,
        }
    }

    /// The initial members whose confirmation the replica waits for. None after bootstrap.
    fn awaited_members(&self) -> Option<BTreeSet<NodeId>> {
        Some(self.bootstrap.hold_of(self.group)?.awaited_nodes())
    }

    /// Why the replica's log may not be that of its group.
    pub(super) fn doubt(&self) -> Option<NotServingReason> {
        let has_log = self.contract == Contract::ReplicatedLog;
        has_log.then(|| self.bootstrap.doubt(self.group, self.node))?
    }

    /// Why the replica cannot serve, if one of the conditions holds.
    pub(super) fn cut_off_reason(&self) -> Option<String> {
        match self.awaited_members() {
            Some(awaited_members) if awaited_members.is_empty() => {
                Some("bootstrap is completing".to_owned())
            }
            Some(awaited_members) => Some(describe_wait(&awaited_members)),
            None => {
                if let Some(doubt) = self.doubt() {
                    return Some(doubt.to_string());
                }
                // With a leader the replica has a quorum, so the differing nodes are learners or
                // non-members.
                let difference = self.settings.minority_difference(self.group)?;
                self.watch.status().leader.is_none().then_some(difference)
            }
        }
    }

    /// Removes the peers whose settings differ. They stay connected, but exchange no messages.
    #[cfg(feature = "monitor")]
    pub(super) fn retain_compatible(&self, peers: &mut Vec<NodeId>) {
        let differences = self.settings.differences(Some(self.group));
        peers.retain(|peer| !differences.contains_key(peer));
    }

    /// Whether a client request has to go to another node. Runs for every request.
    pub(super) fn is_cut_off(&self, kind: CallKind) -> bool {
        // A replicated log rejects requests by itself while it has no leader. Other protocols would
        // keep the client waiting for a quorum, or respond from an empty local state.
        match self.contract {
            Contract::ReplicatedLog => self.doubt().is_some(),
            _ => self.cut_off_reason().is_some() || self.isolation.lacks_quorum(kind),
        }
    }

    /// Waits briefly for bootstrap and startup. Returns whether the replica is still cut off.
    pub(super) async fn is_cut_off_after_waiting(&self, kind: CallKind) -> bool {
        let _ =
            timeout(BOOTSTRAP_WAIT_TIMEOUT, self.bootstrap.wait_until_released(self.group)).await;
        self.isolation.wait_for_startup(kind).await;
        self.is_cut_off(kind)
    }

    /// The disk with which `node` bootstrapped the group, if this node has recorded it.
    pub(super) fn bootstrap_disk(&self, node: NodeId) -> Option<DiskId> {
        self.bootstrap.bootstrap_disk(self.group, node)
    }

    /// Fields of the replica's status.
    pub(super) fn status(&self) -> ParticipationStatus {
        let awaited_members = self.awaited_members().unwrap_or_default();
        status(&self.settings, Some(self.group), &awaited_members)
    }
}

pub(super) struct ParticipationStatus {
    pub(super) settings: BTreeMap<String, String>,
    pub(super) differences: Vec<String>,
    pub(super) awaited_members: Vec<u16>,
}

/// Fields of a replica's status, or of a whole host's if `group` is `None`.
pub(super) fn status(
    settings: &ClusterSettings,
    group: Option<GroupId>,
    awaited_members: &BTreeSet<NodeId>,
) -> ParticipationStatus {
    let differences = match group {
        Some(_) => settings.differences(group).into_values().collect(),
        None => settings.all_differences(),
    };
    ParticipationStatus {
        settings: settings.local_values(group),
        differences: Vec::from_iter(differences),
        awaited_members: awaited_members.iter().map(|node| node.0).collect(),
    }
}
