//! The simulated network: delay, loss, duplication, reordering and partitions.

mod bandwidth;

pub(crate) use bandwidth::{Bandwidth, Traffic};

use super::chance::Chance;
use crate::{fault::Rate, wire::Class};
use alloc::{vec, vec::Vec};
use core::time::Duration;

/// One direction of a link between two nodes.
#[derive(Clone, Debug, Default)]
struct Link {
    /// The number of active faults that close the link.
    close_count: u16,
    /// No message arrives before this time.
    clogged_until: u64,
    /// Arrival time of the last message sent, to preserve order.
    last_arrival_at: u64,
    /// Extra delay of every message on this link.
    extra_delay_nanos: u64,
}

/// Network delays, in nanoseconds, and fault rates.
#[derive(Clone, Debug)]
pub struct NetworkConfig {
    /// The minimum delay.
    pub least: u64,
    /// The mean additional delay.
    pub jitter: u64,
    /// Whether the additional delay is long-tailed. Otherwise it is uniform up to twice the mean.
    pub tailed: bool,
    /// Whether links preserve order in the absence of faults.
    pub ordered: bool,
    /// Rate of lost messages.
    pub drop: Rate,
    /// If set, only messages of this kind are lost.
    pub only: Option<&'static str>,
    /// Rate of duplicated messages.
    pub dup: Rate,
    /// The mean extra delay of a duplicate.
    pub echo: u64,
    /// Rate of messages that others may overtake.
    pub reorder: Rate,
    /// Multiplier for all delays, normally 1.
    pub slower: u64,
}

impl NetworkConfig {
    /// A constant delay without faults.
    #[must_use]
    pub const fn constant(delay_nanos: u64) -> Self {
        Self {
            least: delay_nanos,
            jitter: 0,
            tailed: false,
            ordered: true,
            drop: Rate(0),
            only: None,
            dup: Rate(0),
            echo: 0,
            reorder: Rate(0),
            slower: 1,
        }
    }
}

/// The arrival times of one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Delivery {
    /// When the message arrives, or `None` if it is lost.
    pub(crate) arrives_at: Option<u64>,
    /// When its duplicate arrives, if any.
    pub(crate) duplicate_at: Option<u64>,
}

/// How many messages each network fault affected.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FaultCounts {
    pub(crate) dropped: u64,
    pub(crate) duplicated: u64,
    pub(crate) reordered: u64,
    pub(crate) delayed: u64,
    pub(crate) blocked: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Network {
    node_count: usize,
    links: Vec<Link>,
    pub(crate) config: NetworkConfig,
    /// Links between these nodes are immune to faults. They form the core of the liveness phase.
    pub(crate) is_protected: Vec<bool>,
    pub(crate) fault_counts: FaultCounts,
    /// `None` if it is unlimited.
    pub(crate) bandwidth: Option<Bandwidth>,
    rng: Chance,
}

impl Network {
    pub(crate) fn new(node_count: usize, config: NetworkConfig, rng: Chance) -> Self {
        Self {
            node_count,
            links: vec![Link::default(); node_count * node_count],
            config,
            is_protected: vec![false; node_count],
            fault_counts: FaultCounts::default(),
            bandwidth: None,
            rng,
        }
    }

    /// Closes the link from `from` to `to`. Calls nest.
    pub(crate) fn close(&mut self, from: usize, to: usize) {
        self.links[from * self.node_count + to].close_count += 1;
    }

    /// Undoes one [`close`](Self::close).
    pub(crate) fn open(&mut self, from: usize, to: usize) {
        let link = &mut self.links[from * self.node_count + to];
        link.close_count = link.close_count.saturating_sub(1);
    }

    pub(crate) fn clog(&mut self, from: usize, to: usize, until: u64) {
        let link = &mut self.links[from * self.node_count + to];
        link.clogged_until = link.clogged_until.max(until);
    }

    /// Adds `extra_delay_nanos` to the delay of every message on this link.
    pub(crate) fn set_extra_delay(&mut self, from: usize, to: usize, extra_delay_nanos: u64) {
        self.links[from * self.node_count + to].extra_delay_nanos = extra_delay_nanos;
    }

    /// Loses the messages on this link that are longer than `bytes_max`. Needs limited bandwidth,
    /// without which messages have no size.
    pub(crate) fn limit_message_size(&mut self, from: usize, to: usize, bytes_max: usize) {
        let bandwidth = self.bandwidth.as_mut().expect("messages have sizes");
        bandwidth.limit_message_size(from * self.node_count + to, bytes_max);
    }

    pub(crate) fn is_open(&self, from: usize, to: usize) -> bool {
        self.links[from * self.node_count + to].close_count == 0
    }

    /// The round trip of a packet without jitter, or `None` if either direction is closed.
    pub(crate) fn round_trip(&self, now: u64, node: usize, peer: usize) -> Option<Duration> {
        let delay_nanos = |from: usize, to: usize| {
            let index = from * self.node_count + to;
            let link = &self.links[index];
            let wait = self.bandwidth.as_ref().map_or(0, |links| links.buffered_nanos(now, index));
            (link.close_count == 0).then_some(self.config.least + link.extra_delay_nanos + wait)
        };
        Some(Duration::from_nanos(delay_nanos(node, peer)? + delay_nanos(peer, node)?))
    }

    /// Copies the faults of `other`, whose messages share the same links.
    pub(crate) fn copy_faults_from(&mut self, other: &Self) {
        self.config.clone_from(&other.config);
        for (link, other_link) in self.links.iter_mut().zip(&other.links) {
            (link.close_count, link.clogged_until) =
                (other_link.close_count, other_link.clogged_until);
        }
    }

    /// Opens every link among `core_nodes` and protects it from network faults.
    pub(crate) fn protect(&mut self, core_nodes: &[usize]) {
        for &from in core_nodes {
            self.is_protected[from] = true;
            for &to in core_nodes {
                let link = &mut self.links[from * self.node_count + to];
                let extra_delay_nanos = link.extra_delay_nanos;
                *link = Link { extra_delay_nanos, ..Link::default() };
            }
        }
    }

    /// The arrival time of a message that would arrive at `time` with unlimited bandwidth, or `None`
    /// if it is lost.
    pub(crate) fn transmit(
        &mut self,
        time: u64,
        from: usize,
        to: usize,
        class: Class,
        bytes: usize,
    ) -> Option<u64> {
        let Some(bandwidth) = &mut self.bandwidth else {
            return Some(time);
        };
        bandwidth.transmit(time, from * self.node_count + to, class, bytes)
    }

    #[inline]
    pub(crate) fn route(
        &mut self,
        now: u64,
        from: usize,
        to: usize,
        kind: &'static str,
    ) -> Delivery {
        let link = &mut self.links[from * self.node_count + to];
        if link.close_count > 0 {
            self.fault_counts.blocked += 1;
            return Delivery::default();
        }
        let config = &self.config;
        let is_protected = self.is_protected[from] && self.is_protected[to];
        // One random value decides all faults, using 16 bits for each.
        let fault_bits = if is_protected { u64::MAX } else { self.rng.bits() };
        let is_hit = |rate: Rate, lane: u32| {
            rate.0 > 0
                && ((fault_bits >> (16 * lane)) & 0xffff) * 1_000_000 < u64::from(rate.0) << 16
        };
        if is_hit(config.drop, 0) && config.only.is_none_or(|only_kind| only_kind == kind) {
            self.fault_counts.dropped += 1;
            return Delivery::default();
        }
        let jitter = if config.jitter == 0 {
            0
        } else if config.tailed {
            self.rng.exponential(config.jitter)
        } else {
            self.rng.below(2 * config.jitter)
        };
        let delay_factor = if is_protected { 1 } else { config.slower };
        let mut arrives_at = now + (config.least + link.extra_delay_nanos + jitter) * delay_factor;
        if delay_factor > 1 || link.clogged_until > arrives_at {
            self.fault_counts.delayed += 1;
            arrives_at = arrives_at.max(link.clogged_until);
        }
        if is_hit(config.reorder, 1) {
            self.fault_counts.reordered += 1;
            arrives_at += self.rng.exponential(4 * (config.least + config.jitter));
        } else if config.ordered {
            arrives_at = arrives_at.max(link.last_arrival_at);
            link.last_arrival_at = arrives_at;
        }
        let duplicate_at = is_hit(config.dup, 2).then(|| {
            self.fault_counts.duplicated += 1;
            arrives_at + self.rng.exponential(config.echo)
        });
        Delivery { arrives_at: Some(arrives_at), duplicate_at }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(config: NetworkConfig) -> Network {
        Network::new(3, config, Chance::new(1, 1))
    }

    #[test]
    fn a_constant_link_delays_by_its_constant() {
        let mut network = network(NetworkConfig::constant(7));
        for now in [0, 5, 100] {
            let delivery = network.route(now, 0, 1, "X");
            assert_eq!(delivery, Delivery { arrives_at: Some(now + 7), duplicate_at: None });
        }
    }

    #[test]
    fn link_is_closed_in_one_direction_until_every_cut_is_undone() {
        let mut network = network(NetworkConfig::constant(7));
        network.close(0, 1);
        network.close(0, 1);
        network.open(0, 1);
        assert_eq!(network.route(0, 0, 1, "X"), Delivery::default());
        assert!(network.route(0, 1, 0, "X").arrives_at.is_some());
        network.open(0, 1);
        assert!(network.route(0, 0, 1, "X").arrives_at.is_some());
    }

    #[test]
    fn the_drop_rate_applies_only_to_its_kind_and_to_unprotected_links() {
        let drop_rate = Rate(250_000);
        let mut network = network(NetworkConfig {
            drop: drop_rate,
            only: Some("X"),
            ..NetworkConfig::constant(7)
        });
        let count_lost = |network: &mut Network, to, kind| {
            (0..10_000).filter(|_| network.route(0, 0, to, kind).arrives_at.is_none()).count()
        };
        assert!((2_300..2_700).contains(&count_lost(&mut network, 1, "X")));
        assert_eq!(count_lost(&mut network, 1, "Y"), 0);
        network.protect(&[0, 1]);
        assert_eq!(count_lost(&mut network, 1, "X"), 0);
        assert!(count_lost(&mut network, 2, "X") > 0);
    }

    #[test]
    fn an_ordered_link_keeps_order() {
        let config = NetworkConfig { jitter: 50, tailed: true, ..NetworkConfig::constant(7) };
        let mut network = network(config);
        let mut last_arrival_at = 0;
        for now in 0..1_000 {
            let arrives_at = network.route(now, 0, 1, "X").arrives_at.expect("nothing is lost");
            assert!(arrives_at >= last_arrival_at);
            last_arrival_at = arrives_at;
        }
    }
}
