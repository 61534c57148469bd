//! Targets of faults: resolves `leader`, `follower`, `majority` and others when a fault takes effect.

use consensus_core::{NodeId, fault::Target, sorted::SortedMap};

/// State of the cluster when a fault takes effect.
#[derive(Clone, Debug)]
pub(crate) struct Roles {
    /// Number of nodes, including those that are down.
    pub(crate) node_count: u16,
    /// Running nodes.
    pub(crate) running_nodes: Vec<NodeId>,
    /// The leader or coordinator, as the nodes report.
    pub(crate) leader: Option<NodeId>,
}

impl Roles {
    /// The nodes that a target stands for.
    ///
    /// # Errors
    /// When no node has that role now.
    pub(crate) fn resolve(&self, target: Target) -> Result<Vec<NodeId>, String> {
        match target {
            Target::Node(node) => Ok(vec![node]),
            Target::Leader | Target::Coordinator => self
                .leader
                .map(|leader| vec![leader])
                .ok_or_else(|| "no node reports a leader".to_owned()),
            Target::Follower | Target::Participant => self
                .running_nodes
                .iter()
                .find(|node| Some(**node) != self.leader)
                .map(|node| vec![*node])
                .ok_or_else(|| "no other node runs".to_owned()),
            Target::Majority => Ok((1..=self.node_count / 2 + 1).map(NodeId).collect()),
        }
    }
}

/// The nodes that were killed under each target, so that a restart by the same target finds them.
#[derive(Clone, Debug, Default)]
pub(crate) struct KilledTargets(SortedMap<Target, Vec<NodeId>>);

impl KilledTargets {
    /// Records that `nodes` were killed as `target`.
    pub(crate) fn record_kill(&mut self, target: Target, nodes: &[NodeId]) {
        self.0.insert(target, nodes.to_vec());
    }

    /// The nodes that a restart of `target` applies to. A role resolves to the node that was killed
    /// in that role.
    pub(crate) fn nodes_to_restart(&self, target: Target) -> Vec<NodeId> {
        match target {
            Target::Node(node) => vec![node],
            role => self.0.get(&role).cloned().unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roles(leader: Option<u16>) -> Roles {
        Roles {
            node_count: 5,
            running_nodes: vec![NodeId(1), NodeId(2), NodeId(4)],
            leader: leader.map(NodeId),
        }
    }

    #[test]
    fn role_resolves_to_its_current_holder() {
        let with_leader = roles(Some(1));
        assert_eq!(with_leader.resolve(Target::Leader), Ok(vec![NodeId(1)]));
        assert_eq!(with_leader.resolve(Target::Coordinator), Ok(vec![NodeId(1)]));
        assert_eq!(with_leader.resolve(Target::Follower), Ok(vec![NodeId(2)]));
        assert_eq!(roles(None).resolve(Target::Participant), Ok(vec![NodeId(1)]));
        assert!(roles(None).resolve(Target::Leader).is_err());
        assert_eq!(
            with_leader.resolve(Target::Majority),
            Ok(vec![NodeId(1), NodeId(2), NodeId(3)])
        );
    }

    #[test]
    fn restart_by_role_finds_the_node_killed_in_that_role() {
        let mut targets = KilledTargets::default();
        targets.record_kill(Target::Leader, &[NodeId(3)]);
        assert_eq!(targets.nodes_to_restart(Target::Leader), [NodeId(3)]);
        assert_eq!(targets.nodes_to_restart(Target::Node(NodeId(2))), [NodeId(2)]);
        assert!(targets.nodes_to_restart(Target::Follower).is_empty());
    }
}
