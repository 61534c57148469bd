//! Partitions: which links the current faults cut, and the commands for the nodes.
//!
//! Several faults may cut the same link, and the end of one must not heal a link that another still
//! cuts. So the state of all links is recomputed from the active faults, and only the differences
//! are sent.

use consensus_core::{
    NodeId,
    sorted::{SortedMap, SortedSet},
};

/// One direction of a link, from the point of view of the node that cuts it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Direction {
    /// Messages that the node sends are lost.
    Out,
    /// Messages to the node are lost.
    In,
}

/// The links that one fault cuts: the node that cuts, its peer, and the direction.
pub(crate) type Cut = SortedSet<(NodeId, NodeId, Direction)>;

/// Both directions between two nodes, at both ends.
pub(crate) fn between(a: NodeId, b: NodeId) -> Cut {
    [(a, b), (b, a)]
        .into_iter()
        .flat_map(|(endpoint, peer)| {
            [(endpoint, peer, Direction::Out), (endpoint, peer, Direction::In)]
        })
        .collect()
}

/// The links between a node and all others, in the given directions, cut at that node alone.
pub(crate) fn around(node: NodeId, node_count: u16, directions: &[Direction]) -> Cut {
    let peers = (1..=node_count).map(NodeId).filter(|peer| *peer != node);
    peers
        .flat_map(|peer| directions.iter().map(move |direction| (node, peer, *direction)))
        .collect()
}

/// The links between all pairs of nodes for which `is_link_kept` is false.
pub(crate) fn all_but(node_count: u16, is_link_kept: impl Fn(u16, u16) -> bool) -> Cut {
    let pairs = (1..=node_count).flat_map(|a| (a + 1..=node_count).map(move |b| (a, b)));
    pairs
        .filter(|(a, b)| !is_link_kept(*a, *b))
        .flat_map(|(a, b)| between(NodeId(a), NodeId(b)))
        .collect()
}

/// All current cuts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cuts {
    active: SortedMap<usize, Cut>,
}

impl Cuts {
    /// A fault begins. Returns the commands for the nodes.
    pub(crate) fn begin(&mut self, fault_index: usize, cut: Cut) -> Vec<(NodeId, String)> {
        let cut_before = self.all_cut_links();
        self.active.insert(fault_index, cut);
        transition_commands(&cut_before, &self.all_cut_links())
    }

    /// A fault ends. Returns the commands for the nodes.
    pub(crate) fn end(&mut self, fault_index: usize) -> Vec<(NodeId, String)> {
        let cut_before = self.all_cut_links();
        self.active.remove(&fault_index);
        transition_commands(&cut_before, &self.all_cut_links())
    }

    /// The commands for a node that has just started without any cuts.
    pub(crate) fn commands_for(&self, node: NodeId) -> Vec<(NodeId, String)> {
        let mut commands = transition_commands(&Cut::new(), &self.all_cut_links());
        commands.retain(|(endpoint, _)| *endpoint == node);
        commands
    }

    fn all_cut_links(&self) -> Cut {
        self.active.values().flatten().copied().collect()
    }
}

fn transition_commands(before: &Cut, after: &Cut) -> Vec<(NodeId, String)> {
    let mut commands = Vec::new();
    // `heal` affects both directions, so a direction that must stay cut is cut again below.
    let mut healed_links = SortedSet::new();
    for (endpoint, peer, _) in before.iter().filter(|cut| !after.contains(*cut)) {
        if healed_links.insert((*endpoint, *peer)) {
            commands.push((*endpoint, format!("heal {peer}")));
        }
    }
    for cut @ (endpoint, peer, direction) in after {
        if !before.contains(cut) || healed_links.contains(&(*endpoint, *peer)) {
            let direction = match direction {
                Direction::Out => "out",
                Direction::In => "in",
            };
            commands.push((*endpoint, format!("cut {peer} {direction}")));
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_commands(commands: &[(NodeId, String)]) -> Vec<String> {
        commands.iter().map(|(node, command)| format!("{node}: {command}")).collect()
    }

    #[test]
    fn cut_and_heal_are_sent_to_both_ends() {
        let mut cuts = Cuts::default();
        assert_eq!(
            format_commands(&cuts.begin(0, between(NodeId(1), NodeId(3)))),
            ["1: cut 3 out", "1: cut 3 in", "3: cut 1 out", "3: cut 1 in"]
        );
        assert_eq!(format_commands(&cuts.end(0)), ["1: heal 3", "3: heal 1"]);
    }

    #[test]
    fn ending_a_fault_does_not_heal_links_that_another_cuts() {
        let mut cuts = Cuts::default();
        cuts.begin(0, around(NodeId(2), 3, &[Direction::In]));
        assert_eq!(
            format_commands(&cuts.begin(1, around(NodeId(2), 3, &[Direction::Out, Direction::In]))),
            ["2: cut 1 out", "2: cut 3 out"]
        );
        assert_eq!(
            format_commands(&cuts.end(1)),
            ["2: heal 1", "2: heal 3", "2: cut 1 in", "2: cut 3 in"]
        );
    }

    #[test]
    fn restarted_node_receives_its_cuts() {
        let mut cuts = Cuts::default();
        cuts.begin(0, between(NodeId(1), NodeId(2)));
        assert_eq!(format_commands(&cuts.commands_for(NodeId(2))), ["2: cut 1 out", "2: cut 1 in"]);
    }

    #[test]
    fn a_chain_keeps_neighbours_and_a_star_its_centre() {
        let chain = all_but(4, |lower, higher| higher - lower == 1);
        assert!(!chain.contains(&(NodeId(2), NodeId(3), Direction::Out)));
        assert!(chain.contains(&(NodeId(1), NodeId(3), Direction::Out)));
        let star = all_but(4, |a, b| a == 2 || b == 2);
        assert_eq!(star.len(), 3 * 4, "three pairs, told at both ends, both ways");
        assert!(!star.iter().any(|(endpoint, peer, _)| endpoint.0 == 2 || peer.0 == 2));
    }
}
