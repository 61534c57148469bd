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
    is_held_down: bool,
    pause_depth: u32,
    processing_delay_nanos: u64,
    clock_rate: u64,
    is_disk_full: bool,
    extra_sync_latency_nanos: u64,
    damage: Option<FaultKind>,
}

impl MachineState {
    /// The machine's state as one of its replicas sees it.
    pub(super) fn from_node(node: &Node) -> Self {
        Self {
            is_up: node.is_up,
            is_held_down: node.is_held_down,
            pause_depth: node.pause_depth,
            processing_delay_nanos: node.processing_delay_nanos,
            clock_rate: node.clock.rate(),
            is_disk_full: node.disk.is_full,
            extra_sync_latency_nanos: node.disk.extra_latency_nanos,
            damage: node.disk.damage,
        }
    }

    /// Applies this state to the replica at `node_index` of `world`, whose records are durable up
    /// to `synced_lsn`.
    pub(super) fn apply_to(
        self,
        world: &mut dyn AnyWorld,
        node_index: usize,
        synced_lsn: Lsn,
    ) -> Result<(), Violation> {
        let node = &mut world.nodes[node_index];
        let previous_state = Self::from_node(node);
        (node.processing_delay_nanos, node.disk.extra_latency_nanos) =
            (self.processing_delay_nanos, self.extra_sync_latency_nanos);
        node.pause_depth = node.pause_depth.max(self.pause_depth);
        (node.disk.damage, node.is_held_down) = (self.damage, self.is_held_down);
        node.disk.is_full |= self.is_disk_full;
        let newly_synced_count = synced_lsn.0.saturating_sub(node.disk.synced_lsn().0);
        if !self.is_up {
            // The group in which the crash began has counted it.
            let saved_loss_counts = world.loss_counts;
            world.crash(node_index, Some(Keep::Torn(newly_synced_count)));
            world.loss_counts = saved_loss_counts;
        } else if !previous_state.is_up {
            world.start(node_index)?;
        } else if newly_synced_count > 0 {
            node.disk.mark_synced(synced_lsn);
            world.on_synced(node_index, synced_lsn)?;
        }
        if world.nodes[node_index].clock.rate() != self.clock_rate {
            world.set_clock_rate(node_index, self.clock_rate);
        }
        if previous_state.is_disk_full && !self.is_disk_full {
            world.clear_disk_full(node_index);
        }
        for _ in self.pause_depth..previous_state.pause_depth {
            world.resume(node_index)?;
        }
        Ok(())
    }
}
