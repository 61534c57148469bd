//! The peers that a node has to reach before it can serve clients.

use crate::{Members, NodeId, majority};
use alloc::{
    format,
    string::{String, ToString as _},
    vec::Vec,
};

/// A set of nodes, of which a node has to reach a minimum number to serve clients. A node always
/// reaches itself. See [`Algorithm::dependencies`](crate::Algorithm::dependencies).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dependency {
    name: String,
    nodes: Vec<NodeId>,
    required_count: usize,
}

impl Dependency {
    /// A dependency on `required_count` of `nodes`. `name` completes the message "cannot reach …".
    pub fn new(name: &str, nodes: impl IntoIterator<Item = NodeId>, required_count: usize) -> Self {
        Self { name: name.into(), nodes: nodes.into_iter().collect(), required_count }
    }

    /// A dependency on a majority of `nodes`.
    pub fn majority(name: &str, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let mut dependency = Self::new(name, nodes, 0);
        dependency.required_count = majority(dependency.nodes.len());
        dependency
    }

    /// The dependency of `node` in atomic commit: a participant needs the fixed `coordinator`, and
    /// a node that coordinates needs one other member. It does not need all of them, because a
    /// transaction involves only some.
    #[must_use]
    pub fn of_commit(coordinator: Option<NodeId>, members: &Members, node: NodeId) -> Self {
        match coordinator.filter(|coordinator| *coordinator != node) {
            Some(coordinator) => Self::new("the coordinator", [coordinator], 1),
            None => {
                let required_count = members.others(node).count().min(1);
                Self::new("any participant", members.others(node), required_count)
            }
        }
    }

    /// Checks the dependency against the nodes that are reachable now.
    ///
    /// # Errors
    /// A sentence for the operator that names the unreachable nodes.
    pub fn check(&self, is_reachable: impl Fn(NodeId) -> bool) -> Result<(), String> {
        let unreachable_nodes = self.nodes.iter().filter(|node| !is_reachable(**node));
        let unreachable_nodes: Vec<_> = unreachable_nodes.map(|node| node.to_string()).collect();
        if self.nodes.len() - unreachable_nodes.len() >= self.required_count {
            return Ok(());
        }
        let plural_suffix = if unreachable_nodes.len() == 1 { "" } else { "s" };
        let (name, unreachable_nodes) = (&self.name, unreachable_nodes.join(", "));
        Err(format!(
            "cannot reach {name}: no connection to node{plural_suffix} {unreachable_nodes}"
        ))
    }
}
