//! Adapts pending timers when the links change.
//!
//! A link can fill within one timeout, which was set for an idle link and would depose the leader.
//!
//! A spike in latency does depose it, and then stretches the election timers to many seconds.
//! The group must not wait for those once its links are fast again.

use crate::{Time, driver::timers::TimerQueue, runtime::timing::timeout_scaler::TimeoutScaler};
use alloc::collections::BTreeMap;
use core::{hash::Hash, time::Duration};

struct StretchedTimer {
    /// The delay that the protocol asked for.
    base_delay: Duration,
    /// The round trip for which the delay was scaled.
    round_trip: Duration,
    deadline: Time,
}

/// The pending timers that a long round trip has delayed noticeably. Empty on a local network.
pub(in crate::runtime) struct StretchedTimers<T>(BTreeMap<T, StretchedTimer>);

impl<T: Copy + Ord + Hash> StretchedTimers<T> {
    pub(in crate::runtime) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Returns the deadline of a timeout that begins `now`.
    #[inline]
    pub(in crate::runtime) fn start(
        &mut self,
        now: Time,
        timer: T,
        base_delay: Duration,
        scaler: &TimeoutScaler,
    ) -> Time {
        let deadline = now + scaler.scale_timeout(base_delay);
        if scaler.is_worth_resampling(base_delay) {
            let round_trip = scaler.adapted_round_trip();
            self.0.insert(timer, StretchedTimer { base_delay, round_trip, deadline });
        }
        deadline
    }

    /// Forgets a timer that has expired, or is cancelled or reset.
    #[inline]
    pub(in crate::runtime) fn remove(&mut self, timer: T) {
        if !self.0.is_empty() {
            self.0.remove(&timer);
        }
    }

    /// When the node must wake up to sample its round trips, even without any input.
    #[inline]
    pub(in crate::runtime) fn next_sample(&self, scaler: &TimeoutScaler) -> Option<Time> {
        (!self.0.is_empty()).then(|| scaler.resample_at())
    }

    /// Postpones the timeouts that were pending at `sampled_at`, after which the delay of a link rose
    /// by `rise`. Timeouts allow three times the delay, but a short timer stays short.
    #[cold]
    pub(in crate::runtime) fn lengthen(
        &mut self,
        (sampled_at, rise): (Time, Duration),
        queue: &mut TimerQueue<T>,
        is_timeout: impl Fn(T) -> bool,
    ) {
        for (deadline, timer) in queue.pending().filter(|(_, timer)| is_timeout(*timer)) {
            let deadline = deadline + 3 * rise.min(deadline.since(sampled_at));
            queue.set(timer, deadline);
            self.0.entry(timer).and_modify(|stretched| stretched.deadline = deadline);
        }
    }

    /// Restarts the timers whose round trip has halved, if they then expire sooner. Each gets a
    /// whole new timeout, because a response may have been sent while the link was slow.
    pub(in crate::runtime) fn shorten(
        &mut self,
        now: Time,
        scaler: &TimeoutScaler,
        queue: &mut TimerQueue<T>,
    ) {
        self.0.retain(|timer, stretched| {
            if 2 * scaler.adapted_round_trip() > stretched.round_trip {
                return true;
            }
            let new_deadline = now + scaler.scale_timeout(stretched.base_delay);
            stretched.deadline = stretched.deadline.min(new_deadline);
            stretched.round_trip = scaler.adapted_round_trip();
            queue.set(*timer, stretched.deadline);
            scaler.is_worth_resampling(stretched.base_delay)
        });
    }
}
