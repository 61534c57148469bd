//! The validated description of a replica that is about to start.
//!
//! A plan is not generic over the protocol, so the code that follows it is compiled only once.

use super::ReplicaSettings;
use crate::{
    node::{
        GROUP_ZERO, StartError, cluster_settings,
        directory::{DataDirectory, is_tombstone},
        durability::run_blocking,
        founding::ExpectedBootstrap,
        joins::{Arrival, JoinRecord},
        liveness::LIVENESS_GROUP,
        random_u64,
    },
    transport::cluster_settings::SettingValues,
};
use consensus_core::{
    Contract, GroupId, Index, Members, NodeId,
    platform::NodeBug,
    runtime::{self, Runnable},
};
use futures_util::future::BoxFuture;

/// A replacement that counts as listed by every entry that has its node without a disk ID.
const UNNAMED_REPLACEMENT: Arrival = Arrival::Replacement { unnamed_from: Some(Index(1)) };

/// The caller's parameters for starting a replica.
pub(in crate::node) struct ReplicaRequest {
    pub(in crate::node) node: NodeId,
    pub(in crate::node) group: GroupId,
    /// The initial members. May include `node` even if it is being readmitted.
    pub(in crate::node) initial_members: Vec<NodeId>,
    pub(in crate::node) arrival: Arrival,
    /// The replica runs on a shared host.
    pub(in crate::node) is_hosted: bool,
    pub(in crate::node) runtime: runtime::Options,
}

impl ReplicaRequest {
    /// Completes the request with the record in the data directory `data_dir` of how the replica has
    /// joined. Boxed, so that it is not compiled again in every crate that starts a node.
    pub(in crate::node) fn load_join_record(
        mut self,
        data_dir: Option<DataDirectory>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let Some(directory) = data_dir.map(|data_dir| data_dir.group_directory(self.group))
            else {
                return Ok(self);
            };
            run_blocking(move || self.read_arrival(&directory).map(|()| self)).await
        })
    }

    fn read_arrival(&mut self, directory: &DataDirectory) -> Result<(), StartError> {
        let Some(record) = JoinRecord::read(directory)? else {
            // Up to release 0.1.2, group 0 could add a host without a disk ID. It stays a member.
            let may_be_unnamed = self.is_hosted
                && self.group == GROUP_ZERO
                && self.arrival != Arrival::InitialMember
                && !self.initial_members.contains(&self.node);
            if may_be_unnamed
                && directory.read_bootstrap_record(GROUP_ZERO, false)?.protocol.is_some()
            {
                self.arrival = UNNAMED_REPLACEMENT;
            }
            return Ok(());
        };
        // The record of a replica that was removed from this host does not apply to its successor.
        if self.group != GROUP_ZERO
            && is_tombstone(&directory.read_bootstrap_record(self.group, false)?)
        {
            return Ok(());
        }
        // Only the caller can know of an entry that has added the node without a disk ID since.
        let has_unnamed_from_index =
            matches!(self.arrival, Arrival::Replacement { unnamed_from: Some(_) });
        // A node that was started as a new one by mistake is corrected by starting it as a
        // replacement.
        let is_correction = record.arrival == Arrival::NewNode
            && matches!(self.arrival, Arrival::Replacement { .. })
            && (!self.is_hosted || self.initial_members.contains(&self.node));
        if !has_unnamed_from_index && !is_correction {
            self.arrival = record.arrival;
        }
        if self.initial_members == [self.node] {
            self.initial_members.extend(record.assumed_members);
        }
        Ok(())
    }

    /// The members with which the protocol starts. `supports_readmission` is true if the protocol can give an
    /// initial member a new disk.
    fn starting_members(
        &self,
        contract: Contract,
        supports_readmission: bool,
    ) -> Result<Members, StartError> {
        let (node, group) = (self.node, self.group);
        if group == LIVENESS_GROUP {
            return Err(StartError::Permanent { group });
        }
        let is_initial_member = self.arrival == Arrival::InitialMember;
        let initial_members = self.initial_members.iter().copied();
        let members =
            Members::new(initial_members.filter(|member| is_initial_member || *member != node));
        let members =
            members.map_err(|source| StartError::Members { node, source: Some(source) })?;
        let is_listed = self.initial_members.contains(&node);
        let has_log = contract == Contract::ReplicatedLog;
        let may_start = match self.arrival {
            Arrival::InitialMember => is_listed,
            Arrival::NewNode => has_log && !is_listed,
            // With a fixed set of node IDs, an unlisted node would be mistaken for another initial
            // member. Such a protocol has several logs, and only the hello, which belongs to
            // group 0, has room for a claim about each.
            Arrival::Replacement { .. } => {
                has_log || (supports_readmission && is_listed && group == GROUP_ZERO)
            }
        };
        may_start.then_some(members).ok_or(StartError::Members { node, source: None })
    }
}

/// A replica that its protocol can run.
pub(in crate::node) struct ReplicaPlan {
    pub(super) group: GroupId,
    /// The initial members as the caller has listed them.
    pub(super) initial_members: Vec<NodeId>,
    pub(super) expected_bootstrap: ExpectedBootstrap,
    pub(super) arrival: Arrival,
    /// The content that the file `joined` should have. `None` for an initial member.
    pub(super) join_record: Option<JoinRecord>,
    pub(super) runtime: runtime::Options,
    pub(super) cluster_settings: SettingValues,
    /// The settings that name the application. Empty until the service has been created.
    pub(super) application_settings: SettingValues,
    pub(super) has_valid_options: bool,
    /// Some member of the group runs a replica that elects a leader, and so may quiesce.
    pub(super) may_quiesce: bool,
    pub(super) first_leader: Option<NodeId>,
}

impl ReplicaPlan {
    /// # Errors
    /// If the node cannot be a member of the group in this way. Invalid options are reported later,
    /// when the protocol starts.
    pub(in crate::node) fn new<A: Runnable>(
        request: ReplicaRequest,
        protocol_options: &A::Options,
    ) -> Result<Self, StartError> {
        let expected_bootstrap = ExpectedBootstrap {
            protocol: A::NAME,
            initial_members: request.starting_members(A::CONTRACT, A::READMITS)?,
        };
        let elects_leader = |members: &Members, node| {
            A::config(protocol_options, members, node).is_ok_and(|config| A::elects_leader(&config))
        };
        let has_valid_options =
            A::config(protocol_options, &expected_bootstrap.initial_members, request.node).is_ok();
        Self::from_request(
            request,
            expected_bootstrap,
            cluster_settings::<A>(protocol_options),
            has_valid_options,
            &elects_leader,
        )
    }

    fn from_request(
        request: ReplicaRequest,
        expected_bootstrap: ExpectedBootstrap,
        cluster_settings: SettingValues,
        has_valid_options: bool,
        elects_leader: &dyn Fn(&Members, NodeId) -> bool,
    ) -> Result<Self, StartError> {
        let members = &expected_bootstrap.initial_members;
        let has_replica = elects_leader(members, request.node);
        let may_quiesce =
            has_replica || members.iter().any(|member| elects_leader(members, member));
        let arrival = match request.arrival {
            // A node without a replica has made no promises, and has no log that could list it.
            Arrival::Replacement { .. } if !has_replica => Arrival::NewNode,
            arrival => arrival,
        };
        Ok(Self {
            join_record: (arrival != Arrival::InitialMember).then(|| JoinRecord {
                arrival: request.arrival,
                assumed_members: members.iter().collect(),
            }),
            group: request.group,
            initial_members: request.initial_members,
            expected_bootstrap,
            arrival,
            runtime: runtime::Options { seed: random_u64()?, ..request.runtime },
            cluster_settings,
            application_settings: SettingValues::new(),
            has_valid_options,
            may_quiesce,
            first_leader: None,
        })
    }

    /// The plan for a replica on a shared host, and its protocol's options.
    pub(super) async fn for_shared_host<A: Runnable>(
        node: NodeId,
        data_dir: Option<DataDirectory>,
        settings: ReplicaSettings<A>,
    ) -> Result<(Self, A::Options), StartError> {
        let request = ReplicaRequest {
            node,
            group: settings.group,
            initial_members: settings.founders.into_iter().collect(),
            arrival: match settings.joins {
                false => Arrival::InitialMember,
                // The settings do not say whether the node had an earlier disk, so a member without
                // a disk ID may be that disk.
                true => Arrival::Replacement { unnamed_from: None },
            },
            is_hosted: true,
            runtime: settings.runtime,
        };
        let mut request = request.load_join_record(data_dir).await?;
        if request.group == GROUP_ZERO
            && NodeBug::UnnamedGroupZero.is_planted()
            && request.arrival != Arrival::InitialMember
        {
            request.arrival = UNNAMED_REPLACEMENT;
        }
        let plan = Self::new::<A>(request, &settings.protocol)?;
        Ok((Self { first_leader: settings.first_leader, ..plan }, settings.protocol))
    }

    /// Whether the replica was added after bootstrap.
    pub(super) fn has_joined(&self) -> bool {
        self.arrival != Arrival::InitialMember
    }
}
