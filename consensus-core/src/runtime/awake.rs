//! How many groups of a node are awake: they elect a leader, or exchange heartbeats.
//!
//! They share the processors and the links. With thousands, as after a start or while a node is down, a message waits behind
//! those of all others for longer than an election may take. Every group tries again, none comes to rest, and the queue only
//! grows. So heartbeats and time-outs are [stretched](super::stretch) in proportion: a node has about as many of them in a
//! second however many groups are awake.

use alloc::sync::Arc;
use core::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

/// What one group adds to the round trips of all. Default time-outs have room for 250 groups.
const EACH: Duration = Duration::from_micros(200);
/// A group whose next timer is further away rests. Between the longest stretched time-out and [`rest::CHECK`](crate::rest::CHECK).
const RESTS_FOR: Duration = Duration::from_secs(30);

/// Counts the groups of one node that do not [rest](crate::Protocol::may_rest), for [`start_among`](super::start_among). Cheap to
/// clone.
#[derive(Clone, Debug, Default)]
pub struct AwakeGroups(Arc<AtomicU32>);

impl AwakeGroups {
    /// The part of a group that starts.
    pub(super) fn enter(&self) -> Among {
        self.0.fetch_add(1, Relaxed);
        Among {
            all: self.clone(),
            is_awake: true,
        }
    }
}

/// One group's part in [`AwakeGroups`], until it is dropped.
#[derive(Debug)]
pub(super) struct Among {
    all: AwakeGroups,
    is_awake: bool,
}

impl Among {
    /// The group's next timer expires after so long, or it has none.
    #[inline]
    pub(super) fn set_next_timer(&mut self, after: Option<Duration>) {
        let is_awake = after.is_some_and(|after| after < RESTS_FOR);
        match (core::mem::replace(&mut self.is_awake, is_awake), is_awake) {
            (false, true) => self.all.0.fetch_add(1, Relaxed),
            (true, false) => self.all.0.fetch_sub(1, Relaxed),
            _ => return,
        };
    }

    /// How long a message may wait behind those of other groups.
    pub(super) fn queue(&self) -> Duration {
        EACH * (self.all.0.load(Relaxed) - u32::from(self.is_awake))
    }
}

impl Drop for Among {
    fn drop(&mut self) {
        self.set_next_timer(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rest;

    #[test]
    fn a_group_counts_for_the_others_until_it_rests_or_ends() {
        let all = AwakeGroups::default();
        let (one, mut other) = (all.enter(), all.enter());
        other.set_next_timer(Some(Duration::from_millis(50)));
        assert_eq!((one.queue(), other.queue()), (EACH, EACH));
        // A follower at rest, then a leader.
        for next in [Some(*rest::CHECK.start()), None] {
            other.set_next_timer(next);
            assert_eq!((one.queue(), other.queue()), (Duration::ZERO, EACH));
        }
        other.set_next_timer(Some(Duration::ZERO));
        assert_eq!(one.queue(), EACH);
        drop(other);
        assert_eq!(one.queue(), Duration::ZERO);
    }
}
