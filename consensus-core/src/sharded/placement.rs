//! Replica placement: which machines hold a replica of which shard. Fixed at cluster bootstrap.

use crate::{Members, NodeId, sorted::SortedMap};
use alloc::{
    format,
    string::{String, ToString as _},
};

#[derive(Clone, Debug)]
pub(super) struct Placement {
    pub(super) machines: Members,
    pub(super) shards: Members,
    replicas_by_shard: SortedMap<NodeId, Members>,
}

/// Round robin: the replicas of shard n are on consecutive machines, starting at the n-th and
/// wrapping around.
fn first_machine_index(shard: NodeId, machine_count: usize) -> usize {
    usize::from(shard.0 - 1) % machine_count
}

impl Placement {
    /// Computes the placement on machine `node`. A readmitted machine is missing from its own
    /// `members`, but keeps its position in the placement.
    ///
    /// # Errors
    /// A message for the operator if the number of machines, shards or replicas is invalid.
    pub(super) fn new(
        (shard_count, configured_replica_count): (u16, Option<usize>),
        members: &Members,
        node: NodeId,
    ) -> Result<Self, String> {
        let machines = Members::new(members.others(node).chain([node]));
        let machines = machines.map_err(|e| e.to_string())?;
        let machine_count = machines.count();
        let replica_count = configured_replica_count.unwrap_or(machine_count);
        if replica_count == 0 || replica_count > machine_count {
            return Err(format!("replicas = {replica_count}: there are {machine_count} machines"));
        }
        let shards =
            Members::new((1..=shard_count).map(NodeId)).map_err(|e| format!("shards: {e}"))?;
        let mut replicas_by_shard = SortedMap::new();
        for shard in shards.iter() {
            let first_machine_index = first_machine_index(shard, machine_count);
            let shard_members = machines.iter().chain(machines.iter());
            let shard_members =
                Members::new(shard_members.skip(first_machine_index).take(replica_count));
            replicas_by_shard.insert(shard, shard_members.map_err(|e| e.to_string())?);
        }
        Ok(Self { machines, shards, replicas_by_shard })
    }

    /// Every shard, with the machines that hold its replicas.
    pub(super) fn groups(&self) -> impl Iterator<Item = (NodeId, &Members)> {
        self.replicas_by_shard.iter().map(|(shard, members)| (*shard, members))
    }

    /// The machines with a replica of `shard`.
    pub(super) fn machines_of(&self, shard: NodeId) -> impl Iterator<Item = NodeId> {
        self.replicas_by_shard.get(&shard).into_iter().flat_map(Members::iter)
    }

    /// The machine at which the replicas of `shard` start.
    pub(super) fn first_machine_of(&self, shard: NodeId) -> Option<NodeId> {
        self.machines.iter().nth(first_machine_index(shard, self.machines.count()))
    }

    /// The shards with a replica on `machine`.
    pub(super) fn shards_of(&self, machine: NodeId) -> impl Iterator<Item = NodeId> {
        let groups = self.groups();
        groups.filter_map(move |(shard, members)| members.contains(machine).then_some(shard))
    }

    pub(super) fn has_replica(&self, machine: NodeId, shard: NodeId) -> bool {
        let members = self.replicas_by_shard.get(&shard);
        members.is_some_and(|members| members.contains(machine))
    }
}
