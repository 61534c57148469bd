//! Virtual time for a [`Cluster`]: messages arrive after a delay, and timers expire on their own.

use super::{Cluster, Envelope};
use crate::{Algorithm, Time};
use alloc::collections::{BTreeMap, BTreeSet};
use core::{ops::RangeInclusive, time::Duration};

/// The one-way delay of every link.
const LINK_LATENCY: Duration = Duration::from_millis(1);

/// How a timeout is chosen from the range that the protocol asks for.
pub(super) enum TimeoutPolicy {
    Shortest,
    /// The state of a linear congruential generator. It is separate from the simulator's, so that
    /// changes there do not reorder the events of hand-written tests.
    Random(u64),
}

impl TimeoutPolicy {
    pub(super) fn choose(&mut self, range: &RangeInclusive<Duration>) -> Duration {
        let Self::Random(state) = self else {
            return *range.start();
        };
        *state = (state.wrapping_mul(6_364_136_223_846_793_005)).wrapping_add(1);
        let range_micros = (*range.end() - *range.start()).as_micros() as u64;
        *range.start() + Duration::from_micros((*state >> 33) % (range_micros + 1))
    }
}

/// A link that transmits one message at a time.
struct SlowLink<M> {
    time_per_byte: Duration,
    message_size: fn(&M) -> usize,
    idle_at: Time,
}

pub(super) struct Links<M> {
    /// By arrival time, then in send order.
    in_transit: BTreeMap<(Time, u64), Envelope<M>>,
    sent_count: u64,
    cut_links: BTreeSet<(u16, u16)>,
    slow_links: BTreeMap<(u16, u16), SlowLink<M>>,
}

impl<M> Default for Links<M> {
    fn default() -> Self {
        Self {
            in_transit: BTreeMap::new(),
            sent_count: 0,
            cut_links: BTreeSet::new(),
            slow_links: BTreeMap::new(),
        }
    }
}

impl<M> Links<M> {
    fn transmit(&mut self, now: Time, (from, to, message): Envelope<M>) {
        let mut departs_at = now;
        if let Some(link) = self.slow_links.get_mut(&(from, to))
            && let message_bytes @ 1.. = (link.message_size)(&message)
        {
            link.idle_at = now.max(link.idle_at) + link.time_per_byte * message_bytes as u32;
            departs_at = link.idle_at;
        }
        self.sent_count += 1;
        if !self.cut_links.contains(&(from, to)) {
            let key = (departs_at + LINK_LATENCY, self.sent_count);
            self.in_transit.insert(key, (from, to, message));
        }
    }
}

/// These functions take the messages out of [`network`](Cluster::network) and put them on links
/// with a delay of 1 ms. From then on only the passing of time delivers them.
impl<A: Algorithm> Cluster<A> {
    /// Draws each later timeout from its range. By default, timers expire as early as they may.
    pub fn randomize_timeouts(&mut self, seed: u64) {
        self.timeout_policy = TimeoutPolicy::Random(seed);
    }

    /// Called before time passes or a link changes, so that each message sees the links as they
    /// were when it was sent.
    fn transmit(&mut self) {
        for envelope in self.network.drain(..) {
            self.links.transmit(self.now, envelope);
        }
    }

    /// Drops the messages between two nodes, in both directions, until [`heal`](Self::heal).
    pub fn cut(&mut self, a: u16, b: u16) {
        self.transmit();
        self.links.cut_links.extend([(a, b), (b, a)]);
    }

    /// Restores all links that were [cut](Self::cut).
    pub fn heal(&mut self) {
        self.transmit();
        self.links.cut_links.clear();
    }

    /// Limits the bandwidth from one node to another. Messages of `message_size` zero do not queue.
    pub fn limit_bandwidth(
        &mut self,
        (from, to): (u16, u16),
        time_per_byte: Duration,
        message_size: fn(&A::Message) -> usize,
    ) {
        self.transmit();
        let link = SlowLink { time_per_byte, message_size, idle_at: Time::ZERO };
        self.links.slow_links.insert((from, to), link);
    }

    /// Drops the messages in flight to and from a node, as a lost connection does.
    pub fn disconnect(&mut self, node: u16) {
        self.transmit();
        let is_affected = |from, to| from == node || to == node;
        let links = &mut self.links;
        (links.in_transit).retain(|_, (from, to, _)| !is_affected(*from, *to));
        for ((from, to), link) in &mut links.slow_links {
            if is_affected(*from, *to) {
                link.idle_at = Time::ZERO;
            }
        }
    }

    /// Lets `duration` pass.
    pub fn run(&mut self, duration: Duration) {
        let end_time = self.now + duration;
        while self.advance(end_time) {}
        self.now = end_time;
    }

    /// Advances to the next arrival or timeout and handles it. Returns false if there is none
    /// until `end_time`. A message goes before a timer that expires at the same time.
    pub fn advance(&mut self, end_time: Time) -> bool {
        self.transmit();
        let timers = self.nodes().filter_map(|(id, node)| {
            let (deadline, timer) = node.next_timer()?;
            Some((deadline, id, timer))
        });
        let timer = timers.min().filter(|(deadline, ..)| *deadline <= end_time);
        let end_time = timer.map_or(end_time, |(deadline, ..)| deadline);
        let next_arrival = self.links.in_transit.first_entry();
        if let Some(arrival) = next_arrival.filter(|arrival| arrival.key().0 <= end_time) {
            self.now = arrival.key().0;
            let (from, to, message) = arrival.remove();
            if !self.links.cut_links.contains(&(from, to)) {
                self.receive(from, to, message);
            }
        } else if let Some((deadline, node, timer)) = timer {
            self.now = deadline;
            self.expire(node, timer);
        } else {
            return false;
        }
        true
    }
}
