//! Adapts timeouts to the links, as the runtime does. Unlike the runtime, a simulated node knows
//! its round trips at once.

use super::Environment;
use crate::{
    Algorithm, Timeouts,
    protocol::round_trip::{ROUND_TRIP_MAX, RoundTripChoice},
};
use alloc::{vec, vec::Vec};

pub(crate) struct AdaptiveTimeouts {
    timeouts: Timeouts,
    /// By node.
    choices: Vec<RoundTripChoice>,
    /// The latest factor for each node's timeouts.
    factors: Vec<f64>,
}

impl AdaptiveTimeouts {
    pub(crate) fn new(timeouts: Timeouts, choice: RoundTripChoice, node_count: usize) -> Self {
        Self { timeouts, choices: vec![choice; node_count], factors: vec![1.0; node_count] }
    }

    pub(crate) fn factors(&self) -> &[f64] {
        &self.factors
    }
}

impl Environment {
    /// Tells `protocol` its longest round trip, and returns the factor for its timeouts.
    pub(super) fn adapt_timeouts(
        &mut self,
        node_index: usize,
        protocol: &mut impl Algorithm,
    ) -> f64 {
        let now = self.now();
        let Some(adaptive) = &mut self.adaptive_timeouts else {
            return 1.0;
        };
        let peers = (0..self.nodes.len()).filter(|peer| *peer != node_index);
        let running_peers = peers.filter(|peer| self.nodes[*peer].is_up);
        let mut round_trips: Vec<_> = running_peers
            .filter_map(|peer| self.network.round_trip(self.now, node_index, peer))
            .collect();
        protocol.set_round_trip(round_trips.iter().copied().max().unwrap_or_default());
        let leader_round_trip = protocol.leader().map(|leader| {
            let leader_index = self.nodes.iter().position(|node| node.id == leader && node.is_up);
            let peer = leader_index.filter(|peer| *peer != node_index);
            peer.and_then(|peer| self.network.round_trip(self.now, node_index, peer))
                .unwrap_or_default()
        });
        let choice = &mut adaptive.choices[node_index];
        let round_trip = choice.choose(now, &mut round_trips, self.nodes.len(), leader_round_trip);
        let factor = adaptive.timeouts.stretch(round_trip.min(ROUND_TRIP_MAX));
        adaptive.factors[node_index] = factor;
        factor
    }
}
