//! The state that all replicas on one machine share, and its propagation to each replica.

use crate::{
    Lsn, Violation,
    fault::FaultKind,
    sim::{disk::Keep, process::Node, world::AnyWorld},
};

/// The state of a machine's process, clock and disk, as far as faults change it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct MachineState {
    pub(super) is_up: bool,
    is_held: bool,
    paused: u32,
    slow: u64,
    clock_rate: u64,
    is_full: bool,
    slower_syncs: u64,
    damage: Option<FaultKind>,
}

impl MachineState {
    /// The machine's state as one of its replicas sees it.
    pub(super) fn from_node(node: &Node) -> Self {
        Self {
            is_up: node.is_up,
            is_held: node.is_held,
            paused: node.paused,
            slow: node.slow,
            clock_rate: node.clock.rate(),
            is_full: node.disk.full,
            slower_syncs: node.disk.extra_latency,
            damage: node.disk.damage,
        }
    }

    /// Applies this state to the replica at `node_index` of `world`, whose records are durable up
    /// to `synced`.
    pub(super) fn apply_to(
        self,
        world: &mut dyn AnyWorld,
        node_index: usize,
        synced: Lsn,
    ) -> Result<(), Violation> {
        let node = &mut world.nodes[node_index];
        let before = Self::from_node(node);
        (node.slow, node.disk.extra_latency) = (self.slow, self.slower_syncs);
        node.paused = node.paused.max(self.paused);
        (node.disk.damage, node.is_held) = (self.damage, self.is_held);
        node.disk.full |= self.is_full;
        let covered = synced.0.saturating_sub(node.disk.synced().0);
        if !self.is_up {
            // The group in which the crash began has counted it.
            let counted = world.losses;
            world.crash(node_index, Some(Keep::Torn(covered)));
            world.losses = counted;
        } else if !before.is_up {
            world.start(node_index)?;
        } else if covered > 0 {
            node.disk.cover(synced);
            world.synced(node_index, synced)?;
        }
        if world.nodes[node_index].clock.rate() != self.clock_rate {
            world.skew(node_index, self.clock_rate);
        }
        if before.is_full && !self.is_full {
            world.make_room(node_index);
        }
        for _ in self.paused..before.paused {
            world.resume(node_index)?;
        }
        Ok(())
    }
}
