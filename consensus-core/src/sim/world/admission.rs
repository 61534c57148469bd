//! Disk identities in the simulator. Each message passes the admission rule of real nodes, with
//! only the inputs that a real node has: its rosters, the bootstrap disks that it recorded, and the
//! sender's claim.

use super::{Environment, World};
use crate::{
    Algorithm, DiskId, Index, NodeId,
    admission::{self, Claim, OwnDisk, PeerHistory, Roster, Standing},
    contract::replicated_log::Membership,
    service::Group,
    sorted::SortedMap,
};
use alloc::{vec, vec::Vec};

/// The nodes' knowledge of the disks with which their peers bootstrapped the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BootstrapDisks {
    /// They were written into the data directory of every initial member.
    Recorded,
    /// A node records a peer's disk when the two first connect.
    Learned,
    /// Nothing is recorded, as in the data directories of release 0.1.0.
    Unknown,
}

/// Bugs of a driver that can be planted in a run with an operator, to show that the checks find them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum DriverBug {
    /// The protocol is not told its disk, and applies membership entries of earlier disks to itself.
    OwnDiskNotSet,
    /// A machine with shards claims to be readmitted, but omits the indexes. A peer that has missed
    /// the readmission cannot tell the new disk from an earlier one.
    ClaimWithoutIndexes,
}

/// A membership that some node has written or used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SeenMembership {
    pub(crate) log: u16,
    pub(crate) index: Index,
    pub(crate) members: Membership,
}

/// One node's disk ID, and its record of its peers' disk IDs.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) disk: OwnDisk,
    /// The node's last rosters; empty until it first starts on this disk.
    pub(crate) rosters: Vec<Roster>,
    claim: Claim,
    /// The source of `rosters`: the protocol's version, or the service's membership.
    roster_source: Option<(u64, Option<Group>)>,
    /// Each peer's bootstrap disk, by node index. Survives a crash.
    bootstrap_disks: Vec<Option<DiskId>>,
    /// The last accepted claim, by node index. Lost in a crash.
    accepted_claims: Vec<Option<Claim>>,
}

impl Identity {
    pub(super) fn new(disk: OwnDisk, node_count: usize) -> Self {
        Self {
            disk,
            rosters: Vec::new(),
            claim: Claim::of(disk, &[]),
            roster_source: None,
            bootstrap_disks: vec![None; node_count],
            accepted_claims: vec![None; node_count],
        }
    }
}

/// The identities of all nodes, in a run with an operator.
pub(crate) struct Identities {
    pub(crate) nodes: Vec<Identity>,
    /// Memberships that decide entries, or may yet do so. The operator drops outdated ones.
    pub(crate) memberships: Vec<SeenMembership>,
    /// Readmitted nodes that have just replayed a membership from before their admission. Drained
    /// by the run.
    pub(crate) replaying_nodes: Vec<usize>,
    /// For each log, the index before which no membership is needed.
    settled_indexes: SortedMap<u16, Index>,
    bootstrap_mode: BootstrapDisks,
    driver_bug: Option<DriverBug>,
    /// How many disks were formatted.
    formatted_disk_count: u64,
}

impl Identities {
    pub(crate) const fn new(bootstrap_mode: BootstrapDisks, driver_bug: Option<DriverBug>) -> Self {
        Self {
            nodes: Vec::new(),
            memberships: Vec::new(),
            replaying_nodes: Vec::new(),
            settled_indexes: SortedMap::new(),
            bootstrap_mode,
            driver_bug,
            formatted_disk_count: 0,
        }
    }

    const fn next_disk_id(&mut self) -> DiskId {
        self.formatted_disk_count += 1;
        DiskId((self.formatted_disk_count as u128) << 64 | 1)
    }

    /// Gives each node a new disk. `is_initial` says, by node index, which nodes bootstrap the group.
    pub(crate) fn bootstrap(&mut self, is_initial: &[bool]) {
        let disk_ids: Vec<_> = is_initial.iter().map(|_| self.next_disk_id()).collect();
        let node_disks = || disk_ids.iter().copied().zip(is_initial.iter().copied());
        let new_identity = |(id, is_initial): (DiskId, bool)| {
            if !is_initial {
                return Identity::new(OwnDisk::new_node(id), disk_ids.len());
            }
            let mut identity = Identity::new(OwnDisk::initial(id), disk_ids.len());
            if self.bootstrap_mode == BootstrapDisks::Recorded {
                let recorded_disks = node_disks().map(|(id, is_initial)| is_initial.then_some(id));
                identity.bootstrap_disks = recorded_disks.collect();
            }
            identity
        };
        self.nodes = node_disks().map(new_identity).collect();
        self.memberships.clear();
        self.settled_indexes = SortedMap::new();
    }

    pub(super) fn record_membership(&mut self, log_id: u16, index: Index, members: &Membership) {
        if Some(&index) < self.settled_indexes.get(&log_id) {
            return;
        }
        // Each snapshot repeats the membership under a higher index.
        let is_same = |membership: &&mut SeenMembership| {
            membership.log == log_id && membership.members == *members
        };
        match self.memberships.iter_mut().find(is_same) {
            Some(membership) => membership.index = membership.index.max(index),
            None => self.memberships.push(SeenMembership {
                log: log_id,
                index,
                members: members.clone(),
            }),
        }
    }

    /// Whether the node at `node_index` accepts `peer`, which is at `peer_index`. The claim is
    /// remembered only if `is_peer_up`.
    fn admits(
        &mut self,
        node_index: usize,
        peer_index: usize,
        peer: NodeId,
        is_peer_up: bool,
    ) -> bool {
        let [local, remote] =
            (self.nodes.get_disjoint_mut([node_index, peer_index])).expect("two nodes");
        let claim = &remote.claim;
        let history = PeerHistory::new(
            local.bootstrap_disks[peer_index],
            local.accepted_claims[peer_index].as_ref(),
        );
        let rosters = local.roster_source.is_some().then_some(&local.rosters[..]);
        if admission::admit(rosters, peer, claim, history).is_err() {
            return false;
        }
        if is_peer_up && local.accepted_claims[peer_index].as_ref() != Some(claim) {
            local.accepted_claims[peer_index] = Some(claim.clone());
            if self.bootstrap_mode != BootstrapDisks::Unknown && remote.disk.is_initial() {
                local.bootstrap_disks[peer_index].get_or_insert(claim.disk);
            }
        }
        true
    }
}

impl<A: Algorithm> World<A> {
    /// Prepares a protocol that has just been recovered. Returns its disk, if it joined later.
    pub(super) fn init_identity(&mut self, node_index: usize, protocol: &mut A) -> Option<DiskId> {
        let identities = self.env.identities.as_mut()?;
        let identity = &mut identities.nodes[node_index];
        identity.roster_source = None;
        identity.accepted_claims.fill(None);
        if identities.driver_bug != Some(DriverBug::OwnDiskNotSet) {
            protocol.set_own_disk(identity.disk);
        }
        (!identity.disk.is_initial()).then(|| identity.disk.id())
    }

    /// Reads a node's rosters after a batch, as a real driver does.
    #[inline]
    pub(super) fn refresh_rosters(&mut self, node_index: usize) {
        let (Some(identities), Some(process)) = (&self.env.identities, &self.processes[node_index])
        else {
            return;
        };
        let version = process.protocol.rosters_version();
        let membership = process.outbox.group.as_deref().filter(|_| !A::HAS_ROSTERS);
        let source = identities.nodes[node_index].roster_source.as_ref();
        let is_current = source.is_some_and(|(source_version, source_membership)| {
            (*source_version, source_membership.as_ref()) == (version, membership)
        });
        if !is_current && (A::HAS_ROSTERS || membership.is_some()) {
            self.env.set_rosters(node_index, process.protocol.rosters(), (version, membership));
        }
    }

    /// The current rosters of a node, with current committed indexes. Empty while it is down.
    pub(super) fn rosters(&self, node_index: usize) -> Vec<Roster> {
        let (Some(identities), Some(process)) = (&self.env.identities, &self.processes[node_index])
        else {
            return Vec::new();
        };
        match A::HAS_ROSTERS {
            true => process.protocol.rosters(),
            false => identities.nodes[node_index].rosters.clone(),
        }
    }
}

impl Environment {
    /// Adopts a protocol's `rosters`, or the `membership` of a service whose protocol has none.
    fn set_rosters(
        &mut self,
        node_index: usize,
        mut rosters: Vec<Roster>,
        (version, membership): (u64, Option<&Group>),
    ) {
        let (Some(identities), node) = (&mut self.identities, &self.nodes[node_index]) else {
            return;
        };
        let identity = &mut identities.nodes[node_index];
        let disk = identity.disk;
        rosters.extend(membership.map(|membership| Roster::of_group(membership, node.id, disk)));
        if identities.driver_bug == Some(DriverBug::OwnDiskNotSet) {
            for roster in &mut rosters {
                let history = [(roster.index, &roster.members)];
                roster.standing = disk.standing(node.id, history, roster.committed);
            }
        }
        identity.roster_source = Some((version, membership.cloned()));
        identity.claim = Claim::of(disk, &rosters);
        if identities.driver_bug == Some(DriverBug::ClaimWithoutIndexes) {
            identity.claim.logs.clear();
        }
        // A node that joined later only guesses the initial membership.
        let is_known = |roster: &&Roster| disk.is_initial() || roster.index > Index::ZERO;
        for roster in rosters.iter().filter(is_known) {
            identities.record_membership(roster.log, roster.index, &roster.members);
        }
        let predates_admission =
            |roster: &Roster| roster.standing == Standing::Joining && roster.index > Index::ZERO;
        if rosters.iter().any(predates_admission) && !self.shares_machines {
            identities.replaying_nodes.push(node_index);
        }
        identities.nodes[node_index].rosters = rosters;
    }

    /// Whether two nodes accept each other's disks, without which they have no connection.
    #[inline]
    pub(super) fn are_connected(&mut self, node_index: usize, peer_index: usize) -> bool {
        let Some(identities) = &mut self.identities else {
            return true;
        };
        let nodes = &self.nodes;
        // A node that is down decides nothing. Its earlier messages may still arrive.
        let mut admits = |node_index: usize, peer_index: usize| {
            let is_peer_up = nodes[peer_index].is_up;
            !nodes[node_index].is_up
                || identities.admits(node_index, peer_index, nodes[peer_index].id, is_peer_up)
        };
        node_index == peer_index || admits(node_index, peer_index) && admits(peer_index, node_index)
    }

    /// An ID that no disk has had.
    pub(crate) fn new_disk_id(&mut self) -> DiskId {
        let identities = self.identities.as_mut();
        identities.map_or(DiskId::default(), Identities::next_disk_id)
    }

    /// An operator's change is complete, so earlier memberships decide nothing any more. `change_index` is
    /// the index of the change, if there is only one log.
    pub(crate) fn settle_memberships(&mut self, change_index: Option<Index>) {
        let Some(identities) = &mut self.identities else {
            return;
        };
        let rosters = || identities.nodes.iter().flat_map(|node| &node.rosters);
        for roster in rosters().filter(|roster| roster.is_settled()) {
            let index = change_index.unwrap_or(roster.index);
            let settled_index = identities.settled_indexes.entry(roster.log).or_default();
            *settled_index = index.max(*settled_index);
        }
        let settled_indexes = &identities.settled_indexes;
        let is_needed = |membership: &SeenMembership| {
            Some(&membership.index) >= settled_indexes.get(&membership.log)
        };
        identities.memberships.retain(is_needed);
    }
}
