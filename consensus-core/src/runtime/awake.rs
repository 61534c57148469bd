//! How many groups of a node are awake: they elect a leader, or exchange heartbeats.
//!
//! They share the processors and the links. With thousands, as after a start or while a node is down, a message waits behind
//! those of all others for longer than an election may take. Every group tries again, none comes to rest, and the queue only
//! grows. So heartbeats and time-outs are [stretched](super::stretch) in proportion: a node has about as many of them in a
//! second however many groups are awake.

use crate::Time;
use alloc::sync::Arc;
use core::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

/// What one group adds to the round trips of all. Raft's default time-outs have room for 250 groups.
const EACH: Duration = Duration::from_micros(200);
/// As far as time-outs follow any round trip.
const QUEUE_MAX: Duration = super::stretch::FOLLOWED_MAX;

/// Counts the groups of one node that are [awake](crate::Algorithm::is_awake), for [`start_among`](super::start_among). Cheap to
/// clone.
#[derive(Clone, Debug, Default)]
pub struct AwakeGroups(Arc<AtomicUsize>);

impl AwakeGroups {
    /// How much longer a round trip is taken to be while so many groups are awake.
    #[must_use]
    pub fn queue_of(groups: usize) -> Duration {
        let groups = u32::try_from(groups).unwrap_or(u32::MAX);
        (EACH * groups).min(QUEUE_MAX)
    }

    /// The part of a group that starts.
    pub(super) fn enter(&self) -> Among {
        self.0.fetch_add(1, Relaxed);
        Among {
            all: self.clone(),
            is_awake: true,
            last: (Time::ZERO, Duration::ZERO),
        }
    }
}

/// One group's part in [`AwakeGroups`], until it is dropped.
#[derive(Debug)]
pub(super) struct Among {
    all: AwakeGroups,
    is_awake: bool,
    /// When the group last asked for the queue, and the answer.
    last: (Time, Duration),
}

impl Among {
    #[inline]
    pub(super) fn set_awake(&mut self, is_awake: bool) {
        match (core::mem::replace(&mut self.is_awake, is_awake), is_awake) {
            (false, true) => self.all.0.fetch_add(1, Relaxed),
            (true, false) => self.all.0.fetch_sub(1, Relaxed),
            _ => return,
        };
    }

    /// How long a message may wait behind those of other groups. It shrinks slowly: when thousands come to rest at once, a
    /// heartbeat that was put off before must still come in time.
    pub(super) fn queue(&mut self, now: Time) -> Duration {
        let others = self.all.0.load(Relaxed) - usize::from(self.is_awake);
        let (asked, before) = self.last;
        let left = before.saturating_sub(now.since(asked) / 4);
        self.last = (now, AwakeGroups::queue_of(others).max(left));
        self.last.1
    }
}

impl Drop for Among {
    fn drop(&mut self) {
        self.set_awake(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_counts_for_the_others_until_it_rests_or_ends() {
        let all = AwakeGroups::default();
        let (mut one, mut other) = (all.enter(), all.enter());
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        other.set_awake(true);
        assert_eq!((one.queue(at(0)), other.queue(at(0))), (EACH, EACH));
        other.set_awake(false);
        other.set_awake(false);
        assert_eq!(one.queue(at(0) + 2 * EACH), EACH / 2, "not at once");
        assert_eq!(
            (one.queue(at(1)), other.queue(at(1))),
            (Duration::ZERO, EACH)
        );
        other.set_awake(true);
        assert_eq!(one.queue(at(2)), EACH);
        drop(other);
        assert_eq!(one.queue(at(3)), Duration::ZERO);
    }
}
