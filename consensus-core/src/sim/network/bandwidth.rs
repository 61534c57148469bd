//! Links with limited bandwidth and an unbounded queue.

use crate::wire::Class;
use alloc::vec::Vec;
use core::mem;

/// The messages that were put on one direction of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) bytes: usize,
    pub(crate) messages: u64,
}

#[derive(Clone, Debug, Default)]
struct Queue {
    /// When the queue was last empty.
    busy_since: u64,
    empty_at: u64,
}

impl Queue {
    fn add(&mut self, time: u64, transfer_nanos: u64) {
        if self.empty_at <= time {
            self.busy_since = time;
        }
        self.empty_at = self.empty_at.max(time) + transfer_nanos;
    }

    /// The part of the queue that has left the sender for the network's buffers. Congestion control
    /// fills these gradually.
    fn buffered_nanos(&self, time: u64) -> u64 {
        (time.saturating_sub(self.busy_since) / 2).min(self.empty_at.saturating_sub(time))
    }
}

#[derive(Clone, Debug)]
struct Link {
    bytes_per_second: u64,
    queue: Queue,
    traffic: Traffic,
    /// Longer messages are lost.
    message_bytes_max: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Bandwidth {
    links: Vec<Link>,
    /// So many consecutive links share their buffers in the network: 1, or all those of a sender.
    pub(crate) links_per_buffer: usize,
    buffered_nanos_max: u64,
    lost_message_bytes_min: usize,
}

impl Bandwidth {
    /// `rates` has the bytes per second of each link.
    pub(crate) fn new(rates: Vec<u64>, buffered_nanos_max: u64) -> Self {
        let new_link = |bytes_per_second| Link {
            bytes_per_second,
            queue: Queue::default(),
            traffic: Traffic::default(),
            message_bytes_max: usize::MAX,
        };
        Self {
            links: rates.into_iter().map(new_link).collect(),
            links_per_buffer: 1,
            buffered_nanos_max,
            lost_message_bytes_min: usize::MAX,
        }
    }

    /// How long every packet on this link waits in the network's buffers.
    pub(super) fn buffered_nanos(&self, time: u64, link_index: usize) -> u64 {
        let first_index = link_index - link_index % self.links_per_buffer;
        let links = &self.links[first_index..first_index + self.links_per_buffer];
        let waits = links.iter().map(|link| link.queue.buffered_nanos(time));
        waits.max().unwrap_or_default().min(self.buffered_nanos_max)
    }

    /// When all queues will be empty.
    pub(crate) fn empty_at(&self) -> u64 {
        self.links.iter().map(|link| link.queue.empty_at).max().unwrap_or_default()
    }

    /// Loses the next message that has at least `bytes_min` bytes, on any link.
    pub(crate) const fn lose_next_message_of(&mut self, bytes_min: usize) {
        self.lost_message_bytes_min = bytes_min;
    }

    pub(super) fn limit_message_size(&mut self, link_index: usize, bytes_max: usize) {
        self.links[link_index].message_bytes_max = bytes_max;
    }

    /// The traffic of the link that has taken the most bytes since the last call.
    pub(crate) fn take_busiest_traffic(&mut self) -> Traffic {
        let traffic = self.links.iter_mut().map(|link| mem::take(&mut link.traffic));
        traffic.max().unwrap_or_default()
    }

    /// When a message that reaches the queue at `time` has passed it, or `None` if it is lost.
    ///
    /// On its own stream in QUIC, a control message overtakes the payloads that wait at the sender,
    /// but not those in the network's buffers.
    pub(super) fn transmit(
        &mut self,
        time: u64,
        link_index: usize,
        class: Class,
        bytes: usize,
    ) -> Option<u64> {
        if bytes >= self.lost_message_bytes_min {
            self.lost_message_bytes_min = usize::MAX;
            return None;
        }
        let link = &mut self.links[link_index];
        if bytes > link.message_bytes_max {
            return None;
        }
        link.traffic.bytes += bytes;
        link.traffic.messages += 1;
        link.queue.add(time, bytes as u64 * 1_000_000_000 / link.bytes_per_second);
        let sent_at = if class == Class::Control { time } else { link.queue.empty_at };
        Some(sent_at.max(time + self.buffered_nanos(time, link_index)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    #[test]
    fn messages_queue_per_link_and_control_messages_overtake() {
        let mut bandwidth = Bandwidth::new(vec![1_000_000_000; 4], 0);
        assert_eq!(bandwidth.transmit(5, 1, Class::Log, 100), Some(105));
        assert_eq!(bandwidth.transmit(6, 1, Class::Control, 10), Some(6));
        assert_eq!(bandwidth.transmit(7, 1, Class::Log, 100), Some(215));
        assert_eq!(bandwidth.transmit(7, 2, Class::Log, 100), Some(107));
        assert_eq!(bandwidth.take_busiest_traffic(), Traffic { bytes: 210, messages: 3 });
        assert_eq!(bandwidth.take_busiest_traffic(), Traffic::default());
    }

    #[test]
    fn the_links_of_one_sender_can_share_their_buffers() {
        let mut bandwidth = Bandwidth::new(vec![1_000_000_000; 9], 100);
        bandwidth.links_per_buffer = 3;
        bandwidth.transmit(0, 1, Class::Log, 1_000);
        let arrivals = [2, 3].map(|link| bandwidth.transmit(500, link, Class::Log, 10));
        assert_eq!(arrivals, [600, 510].map(Some));
    }

    #[test]
    fn control_messages_wait_longer_as_the_buffers_fill() {
        let mut bandwidth = Bandwidth::new(vec![1_000_000_000], 100);
        assert_eq!(bandwidth.transmit(0, 0, Class::Log, 1_000), Some(1_000));
        for (time, expected) in [(20, 30), (100, 150), (500, 600), (950, 1_000), (2_000, 2_000)] {
            assert_eq!(bandwidth.transmit(time, 0, Class::Control, 0), Some(expected));
        }
    }
}
