//! Whether a replica has the peers and the working disk that it needs in order to serve clients.

use consensus_core::{
    Algorithm, Dependency, Members, NodeId,
    contract::replicated_log::{Member, Membership},
    majority,
    platform::NodeBug,
    runtime::Counts,
};
use std::time::Duration;

/// A disk that takes this long for a write contributes to no quorum. A busy disk stays far below.
const DISK_HANG_THRESHOLD: Duration = Duration::from_secs(5);

/// # Errors
/// A sentence with the age of a write that the disk does not complete.
pub(super) fn check_disk(counts: &Counts) -> Result<(), String> {
    let write_age = Duration::from_nanos(counts.disk_waiting_ns);
    if write_age < DISK_HANG_THRESHOLD || NodeBug::ReadyWithHungDisk.is_planted() {
        return Ok(());
    }
    Err(format!("a disk write has been pending for {} s", write_age.as_secs()))
}

/// The connections without which a replica is not ready.
pub(super) struct RequiredPeers {
    dependencies: Vec<Dependency>,
    /// False with flexible quorums, where a leader may need fewer voters than a majority.
    has_majority_quorums: bool,
}

impl RequiredPeers {
    pub(super) fn new<A: Algorithm>(options: &A::Options, members: &Members, node: NodeId) -> Self {
        let mut dependencies = A::dependencies(options, members, node);
        dependencies.extend(A::read_dependencies(options, members, node));
        Self {
            dependencies,
            has_majority_quorums: A::needed(options, members) <= majority(members.count()),
        }
    }

    /// Checks the connections of `node`. `leader_and_members` is the leader and the membership of its replicated
    /// log, if it knows both.
    ///
    /// # Errors
    /// A sentence that names the unreachable nodes.
    pub(super) fn check(
        &self,
        node: NodeId,
        connected_nodes: &[NodeId],
        leader_and_members: Option<(NodeId, &Membership)>,
    ) -> Result<(), String> {
        let is_reachable = |peer| peer == node || connected_nodes.contains(&peer);
        for dependency in &self.dependencies {
            dependency.check(is_reachable)?;
        }
        let Some((leader, members)) = leader_and_members else {
            return Ok(());
        };
        // A known leader does not prove that there is a quorum: a leader without a quorum check
        // never steps down, and a node that starts no elections may never forget its leader.
        let is_exempt = match leader == node {
            true => !self.has_majority_quorums,
            false => is_reachable(leader),
        };
        let has_majority = |voters: &[Member]| {
            let voters = voters.iter().map(|member| member.node);
            Dependency::majority("a majority of the voters", voters).check(is_reachable)
        };
        let voter_sets = [&members.voters[..], &members.outgoing[..]].into_iter();
        voter_sets.filter(|voters| !is_exempt && !voters.is_empty()).try_for_each(has_majority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::DiskId;

    #[test]
    fn a_known_leader_is_not_enough_without_a_majority() {
        let member =
            |node| Member { node: NodeId(node), disk: DiskId(1), context: bytes::Bytes::new() };
        let membership =
            Membership { voters: (1..=5).map(member).collect(), ..Membership::default() };
        let members = Members::new((1..=5).map(NodeId)).unwrap();
        let raft_peers = RequiredPeers::new::<raft::Raft>(&Default::default(), &members, NodeId(1));
        let flexible_options =
            multipaxos::Options { phase1: Some(4), phase2: Some(2), ..Default::default() };
        let flexible_peers =
            RequiredPeers::new::<multipaxos::MultiPaxos>(&flexible_options, &members, NodeId(1));
        // Node 1 leads, and node 6 is a learner.
        for (required_peers, node, connected_nodes, is_ready) in [
            (&raft_peers, 1, &[2, 3][..], true),
            (&raft_peers, 1, &[2, 6], false),
            (&flexible_peers, 1, &[2], true),
            (&raft_peers, 2, &[1], true),
            (&raft_peers, 2, &[3, 4], true),
            (&raft_peers, 2, &[3], false),
            (&raft_peers, 6, &[2, 3], false),
        ] {
            let connected_nodes: Vec<_> = connected_nodes.iter().copied().map(NodeId).collect();
            let readiness = required_peers.check(
                NodeId(node),
                &connected_nodes,
                Some((NodeId(1), &membership)),
            );
            assert_eq!(
                readiness.is_ok(),
                is_ready,
                "{node} with {connected_nodes:?}: {readiness:?}"
            );
        }
    }
}
