//! Divides a full link evenly among the connections of one endpoint.
//!
//! A full queue drops a packet of any one connection, and only that connection slows down. Its share
//! can then stay smaller for many seconds. A quorum commits at the pace of the faster follower, so the
//! slower one falls behind, and fills the link long after the load has ended.
//!
//! A loss therefore also counts for each connection that has a larger window and waits in as long a
//! queue. This couples the connections that share a bottleneck [RFC 8699], and recognizes them by their
//! delay [RFC 8382]. A wrong match costs little, because that connection has a queue of its own.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// A shorter delay may be jitter, and the loss random.
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(10);

/// The state of one connection at some time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) at: Instant,
    pub(super) queue_delay: Duration,
    /// The congestion window.
    pub(super) window: u64,
}

impl Sample {
    pub(super) fn has_queue(&self) -> bool {
        self.queue_delay >= QUEUE_DELAY_MIN
    }
}

/// One connection's view of the losses of its endpoint. Each clone is for another connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Uplink {
    last_loss: Arc<Mutex<Option<Sample>>>,
    /// The time of the last loss that this connection has considered.
    seen_at: Option<Instant>,
}

impl Uplink {
    fn last_loss(&self) -> MutexGuard<'_, Option<Sample>> {
        self.last_loss.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the other connections that this one has slowed down in a queue, from the state `before`.
    pub(super) fn report_loss(&mut self, before: Sample) {
        *self.last_loss() = Some(before);
        self.seen_at = Some(before.at);
    }

    /// Whether this connection should slow down for a new loss of another one. Without a queue, it takes no lock.
    pub(super) fn take_shared_loss(&mut self, own: Sample) -> bool {
        let last_loss = own.has_queue().then(|| *self.last_loss()).flatten();
        last_loss.is_some_and(|loss| {
            self.seen_at.replace(loss.at) != Some(loss.at)
                && own.at <= loss.at + loss.queue_delay
                && own.queue_delay >= loss.queue_delay * 3 / 4
                && own.window > loss.window
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_larger_window_in_the_same_queue_shares_a_loss() {
        let start = Instant::now();
        let sample = |at_ms, queue_ms, window| Sample {
            at: start + Duration::from_millis(at_ms),
            queue_delay: Duration::from_millis(queue_ms),
            window,
        };
        let full_queue = sample(0, 50, 20_000);
        for (case, loss, own, is_shared) in [
            ("same queue", full_queue, sample(5, 45, 30_000), true),
            ("smaller window", full_queue, sample(5, 45, 15_000), false),
            ("another link", full_queue, sample(5, 10, 30_000), false),
            ("old loss", full_queue, sample(500, 45, 30_000), false),
            ("random loss", sample(0, 2, 20_000), sample(1, 2, 30_000), false),
        ] {
            let mut loser = Uplink::default();
            let mut other = loser.clone();
            loser.report_loss(loss);
            assert!(!loser.take_shared_loss(own), "{case}: its own loss");
            assert_eq!(other.take_shared_loss(own), is_shared, "{case}");
            assert!(!other.take_shared_loss(own), "{case}: counted twice");
        }
    }
}
