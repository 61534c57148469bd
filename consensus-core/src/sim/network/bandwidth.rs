//! Links with limited bandwidth and an unbounded queue.

use crate::wire::Class;
use alloc::{vec, vec::Vec};
use core::mem;

/// The messages that were put on one direction of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) bytes: usize,
    pub(crate) messages: u64,
}

#[derive(Clone, Debug, Default)]
struct Queue {
    empty_at: u64,
    traffic: Traffic,
}

#[derive(Clone, Debug)]
pub(crate) struct Bandwidth {
    bytes_per_second: u64,
    queues: Vec<Queue>,
    lost_message_bytes_min: usize,
}

impl Bandwidth {
    pub(crate) fn new(node_count: usize, bytes_per_second: u64) -> Self {
        let queues = vec![Queue::default(); node_count * node_count];
        Self { bytes_per_second, queues, lost_message_bytes_min: usize::MAX }
    }

    /// Loses the next message that has at least `bytes_min` bytes, on any link.
    pub(crate) const fn lose_next_message_of(&mut self, bytes_min: usize) {
        self.lost_message_bytes_min = bytes_min;
    }

    /// The traffic of the link that has taken the most bytes since the last call.
    pub(crate) fn take_busiest_traffic(&mut self) -> Traffic {
        let traffic = self.queues.iter_mut().map(|queue| mem::take(&mut queue.traffic));
        traffic.max().unwrap_or_default()
    }

    /// When a message that reaches the queue at `time` has passed it, or `None` if it is lost.
    /// Control messages overtake the queue, as they do on their own stream in QUIC.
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
        let queue = &mut self.queues[link_index];
        queue.traffic.bytes += bytes;
        queue.traffic.messages += 1;
        queue.empty_at =
            queue.empty_at.max(time) + bytes as u64 * 1_000_000_000 / self.bytes_per_second;
        Some(if class == Class::Control { time } else { queue.empty_at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_queue_per_link_and_control_messages_overtake() {
        let mut bandwidth = Bandwidth::new(2, 1_000_000_000);
        assert_eq!(bandwidth.transmit(5, 1, Class::Log, 100), Some(105));
        assert_eq!(bandwidth.transmit(6, 1, Class::Control, 10), Some(6));
        assert_eq!(bandwidth.transmit(7, 1, Class::Log, 100), Some(215));
        assert_eq!(bandwidth.transmit(7, 2, Class::Log, 100), Some(107));
        assert_eq!(bandwidth.take_busiest_traffic(), Traffic { bytes: 210, messages: 3 });
        assert_eq!(bandwidth.take_busiest_traffic(), Traffic::default());
    }
}
