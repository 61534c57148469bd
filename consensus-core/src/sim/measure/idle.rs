//! Cost of an idle group: messages, timers and records.

use super::Laboratory;
use crate::{
    Algorithm, Members, NodeId,
    sim::world::{World, WorldConfig},
};
use alloc::string::{String, ToString};
use core::time::Duration;

/// The total activity of a group without requests over a period.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Idle {
    /// Messages sent.
    pub messages: u64,
    /// Timers that expired.
    pub timers: u64,
    /// Records written.
    pub records: u64,
    /// How often a node's view of the leader changed.
    pub leader_changes: u64,
}

impl<O: Clone> Laboratory<O> {
    /// Counts the activity of a settled group without requests during `duration`. If `prepare` is
    /// given, it is called with each protocol before its start, and the hosts provide the liveness
    /// reports required by [`Protocol::may_rest`](crate::Protocol::may_rest).
    ///
    /// # Errors
    /// If the options are invalid, or an invariant is violated.
    pub fn idle<A: Algorithm<Options = O>>(
        &self,
        prepare: Option<fn(&mut A)>,
        duration: Duration,
    ) -> Result<Idle, String> {
        let nodes = (1..=self.nodes as u16).map(NodeId);
        let members = Members::new(nodes).map_err(|e| e.to_string())?;
        let config = WorldConfig::constant(self.delay, self.sync);
        let mut world = World::<A>::new(1, members, self.options.clone(), config)?;
        world.observe();
        if let Some(prepare) = prepare {
            world.host(prepare);
        }
        for node_index in 0..self.nodes {
            world.start(node_index).map_err(|e| e.to_string())?;
        }
        run_counting_leader_changes(&mut world, self.settle)?;
        let (counts_before, timers_before) = (world.counts(), world.expired());
        let leader_changes = run_counting_leader_changes(&mut world, duration)?;
        let idle_counts = world.counts().since(counts_before);
        Ok(Idle {
            messages: idle_counts.messages,
            timers: world.expired() - timers_before,
            records: idle_counts.records,
            leader_changes,
        })
    }
}

/// Advances time by `duration`. Returns how often a node's view of the leader changed.
fn run_counting_leader_changes<A: Algorithm>(
    world: &mut World<A>,
    duration: Duration,
) -> Result<u64, String> {
    let end_time = world.now() + duration;
    let leader_by_node = |world: &World<A>| -> alloc::vec::Vec<_> {
        let nodes = world.members().iter();
        nodes.map(|node| world.protocol(node).and_then(A::leader)).collect()
    };
    let (mut previous_leaders, mut change_count) = (leader_by_node(world), 0);
    while world.next().is_some_and(|next_event_at| next_event_at <= end_time) {
        world.step().map_err(|e| e.to_string())?;
        let current_leaders = leader_by_node(world);
        change_count += current_leaders
            .iter()
            .zip(&previous_leaders)
            .filter(|(current, previous)| current != previous)
            .count() as u64;
        previous_leaders = current_leaders;
    }
    Ok(change_count)
}
