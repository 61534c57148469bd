//! The cluster and the links that a seed draws.

use crate::{
    Members,
    sim::{
        Chance, NetworkConfig, Settings,
        network::{Bandwidth, Network},
        run::numbered_members,
        world::purpose,
    },
};
use alloc::{
    string::{String, ToString as _},
    vec::Vec,
};
use core::time::Duration;

/// 1 Mbit/s.
const BYTES_PER_SECOND_MIN: u64 = 125_000;
const DELAY_MAX: Duration = Duration::from_millis(300);

/// The links of one node. The link between two nodes is as slow as its slower end.
#[derive(Clone, Copy, Debug)]
pub(super) struct Site {
    pub(super) delay: Duration,
    pub(super) bytes_per_second: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Shape {
    pub(super) members: Members,
    pub(super) group_count: usize,
    /// The delay of the shortest links.
    pub(super) delay: Duration,
    pub(super) sites: Vec<Site>,
    /// The connections of a node divide the bandwidth of one link evenly, and share its buffers.
    pub(super) shares_uplinks: bool,
    /// How long a control message may wait behind payloads in the network's buffers.
    pub(super) control_wait_max: Duration,
    /// The size of the values in bursts.
    pub(super) value_bytes: usize,
    /// Hosts report unreachable nodes, and idle groups stop their heartbeats.
    pub(super) quiesces: bool,
}

impl Shape {
    pub(super) fn draw(
        rng: &mut Chance,
        settings: &Settings,
        group_count: usize,
    ) -> Result<Self, String> {
        let drawn_node_count = [3, 3, 3, 4, 5][rng.below(5) as usize];
        let members = numbered_members(settings.nodes.unwrap_or(drawn_node_count));
        let members = members.map_err(|error| error.to_string())?;
        let value_bytes_max = 1 << rng.within(4..=20);
        let value_bytes = rng.within(value_bytes_max / 2..=value_bytes_max) as usize;
        let delay = Duration::from_micros(rng.within(100..=5_000));
        let bytes_per_second = BYTES_PER_SECOND_MIN << rng.below(6);
        let quiesces = rng.one_in(2, 3);
        let has_long_links = rng.one_in(1, 4);
        let has_unequal_rates = rng.one_in(1, 2);
        let draw_site = |_| {
            let is_distant = rng.one_in(1, 2) && has_long_links;
            let long_delay = rng.span(delay..=DELAY_MAX);
            let doublings = rng.below(4) * u64::from(has_unequal_rates);
            Site {
                delay: if is_distant { long_delay } else { delay },
                bytes_per_second: bytes_per_second << doublings,
            }
        };
        let sites = members.iter().map(draw_site).collect();
        let control_wait_max = Duration::from_millis([0, 50, 200, 1_000][rng.below(4) as usize]);
        let shares_uplinks = rng.one_in(1, 4);
        Ok(Self {
            members,
            group_count,
            delay,
            sites,
            shares_uplinks,
            control_wait_max,
            value_bytes,
            quiesces,
        })
    }

    pub(super) fn limit_round_trips(&mut self, round_trip_max: Duration) {
        for site in &mut self.sites {
            site.delay = site.delay.min(round_trip_max / 2).max(self.delay);
        }
    }

    /// Speeds up the links on which one value would take longer than half a second, or longer than
    /// 0.9 s together with a round trip.
    pub(super) fn limit_transfer_time(&mut self) {
        let millis_max = (900 - self.longest_round_trip().as_millis() as u64).min(500);
        let bytes_per_second_min =
            self.value_bytes as u64 * self.peers_per_link() * 1_000 / millis_max;
        for site in &mut self.sites {
            site.bytes_per_second = site.bytes_per_second.max(bytes_per_second_min);
        }
    }

    pub(super) fn network(&self, seed: u64) -> Network {
        let delay_nanos = self.delay.as_nanos() as u64;
        let config =
            NetworkConfig { jitter: delay_nanos / 8, ..NetworkConfig::constant(delay_nanos) };
        let rng = Chance::new(seed, purpose::NETWORK);
        let mut network = Network::new(self.members.count(), config, rng);
        let mut rates = Vec::new();
        for (from, sender) in self.sites.iter().enumerate() {
            for (to, receiver) in self.sites.iter().enumerate() {
                let extra_delay = sender.delay.max(receiver.delay) - self.delay;
                network.set_extra_delay(from, to, extra_delay.as_nanos() as u64);
                let share = sender.bytes_per_second / self.peers_per_link();
                rates.push(share.min(receiver.bytes_per_second));
            }
        }
        let mut bandwidth = Bandwidth::new(rates, self.control_wait_max.as_nanos() as u64);
        bandwidth.links_per_buffer = if self.shares_uplinks { self.members.count() } else { 1 };
        network.bandwidth = Some(bandwidth);
        network
    }

    fn peers_per_link(&self) -> u64 {
        if self.shares_uplinks { (self.members.count() as u64 - 1).max(1) } else { 1 }
    }

    /// The rate of the slowest link, while a node sends to all its peers.
    pub(super) fn bytes_per_second(&self) -> u64 {
        let rates = self.sites.iter().map(|site| site.bytes_per_second);
        rates.min().unwrap_or(BYTES_PER_SECOND_MIN) / self.peers_per_link()
    }

    pub(super) fn longest_round_trip(&self) -> Duration {
        2 * self.sites.iter().map(|site| site.delay).max().unwrap_or_default()
    }

    /// On the slowest link.
    pub(super) fn transfer_time(&self, bytes: usize) -> Duration {
        Duration::from_micros(bytes as u64 * 1_000_000 / self.bytes_per_second())
    }
}
