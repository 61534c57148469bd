//! A timer queue for drivers. The expiry order depends only on the deadlines and the timer names.

use crate::{Time, hashed::HashedMap};
use alloc::{
    collections::{BTreeMap, BinaryHeap},
    vec::Vec,
};
use core::{cmp::Reverse, hash::Hash};

/// The current deadline of each timer.
pub(crate) trait Deadlines<T> {
    fn len(&self) -> usize;
    fn get(&self, timer: &T) -> Option<&Time>;
    fn insert(&mut self, timer: T, deadline: Time) -> Option<Time>;
    fn remove(&mut self, timer: &T) -> Option<Time>;
    /// In any order, which does not affect the order in which a heap returns them.
    fn entries(&self) -> impl Iterator<Item = (T, Time)>;
}

macro_rules! impl_deadlines {
    ($map:ident, $entries:ident, $($bounds:tt)*) => {
        impl<T: $($bounds)*> Deadlines<T> for $map<T, Time> {
            fn len(&self) -> usize {
                self.len()
            }
            fn get(&self, timer: &T) -> Option<&Time> {
                self.get(timer)
            }
            fn insert(&mut self, timer: T, deadline: Time) -> Option<Time> {
                self.insert(timer, deadline)
            }
            fn remove(&mut self, timer: &T) -> Option<Time> {
                self.remove(timer)
            }
            fn entries(&self) -> impl Iterator<Item = (T, Time)> {
                self.$entries().map(|(timer, deadline)| (*timer, *deadline))
            }
        }
    };
}

impl_deadlines!(BTreeMap, iter, Copy + Ord);
impl_deadlines!(HashedMap, iter_unordered, Copy + Ord + Hash);

/// The implementation of [`Timers`]. A busy node sets and cancels timers for every request, so it
/// keeps the deadlines in a hash map. `Timers` cannot, because its names need not be hashable.
#[derive(Clone, Debug)]
pub(crate) struct TimerQueue<T, D = HashedMap<T, Time>> {
    deadlines: D,
    /// Has an entry at or before the deadline of every timer. May contain stale entries, but never
    /// at the top.
    heap: BinaryHeap<Reverse<(Time, T)>>,
}

impl<T, D: Default> Default for TimerQueue<T, D> {
    fn default() -> Self {
        Self { deadlines: D::default(), heap: BinaryHeap::new() }
    }
}

#[cfg(feature = "runtime")]
impl<T: Copy + Ord + Hash> TimerQueue<T> {
    /// Loads the deadlines of `timers` into the CPU cache.
    pub(crate) fn prefetch(&self, timers: impl Iterator<Item = T>) {
        self.deadlines.candidates(timers).for_each(|deadline| crate::prefetch::load(*deadline));
    }
}

impl<T: Copy + Ord, D: Deadlines<T>> TimerQueue<T, D> {
    pub(crate) fn set(&mut self, timer: T, deadline: Time) {
        let previous_deadline = self.deadlines.insert(timer, deadline);
        // A postponed timer keeps its entry, because it is usually cancelled before it is due.
        if previous_deadline.is_none_or(|previous_deadline| deadline < previous_deadline) {
            self.heap.push(Reverse((deadline, timer)));
        }
        if previous_deadline.is_some() {
            self.drop_stale(timer);
        }
    }

    pub(crate) fn cancel(&mut self, timer: T) {
        if self.deadlines.remove(&timer).is_some() {
            self.drop_stale(timer);
        }
    }

    /// Restores the invariant of `heap` after `changed_timer` was reset or cancelled.
    fn drop_stale(&mut self, changed_timer: T) {
        // Without this, stale entries would accumulate below a timer that stays on top.
        if self.heap.len() > 2 * self.deadlines.len() + 2 {
            return self.rebuild();
        }
        if self.heap.peek().is_none_or(|Reverse((_, top_timer))| *top_timer != changed_timer) {
            return;
        }
        while let Some(&Reverse((queued_deadline, timer))) = self.heap.peek() {
            let deadline = self.deadlines.get(&timer).copied();
            if deadline == Some(queued_deadline) {
                break;
            }
            self.heap.pop();
            if let Some(deadline) = deadline {
                self.heap.push(Reverse((deadline, timer)));
            }
        }
    }

    fn rebuild(&mut self) {
        let mut entries = core::mem::take(&mut self.heap).into_vec();
        entries.clear();
        let pending_timers = self.deadlines.entries();
        entries.extend(pending_timers.map(|(timer, deadline)| Reverse((deadline, timer))));
        self.heap = entries.into();
    }

    pub(crate) fn next(&self) -> Option<Time> {
        self.heap.peek().map(|Reverse((deadline, _))| *deadline)
    }

    /// All pending timers in the order in which they expire.
    pub(crate) fn pending(&self) -> impl Iterator<Item = (Time, T)> + use<T, D> {
        let pending_timers = self.deadlines.entries().map(|(timer, deadline)| (deadline, timer));
        let mut pending_timers: Vec<_> = pending_timers.collect();
        pending_timers.sort_unstable();
        pending_timers.into_iter()
    }

    pub(crate) fn pop(&mut self, now: Time) -> Option<T> {
        let Reverse((deadline, timer)) = *self.heap.peek()?;
        if deadline > now {
            return None;
        }
        self.cancel(timer);
        Some(timer)
    }
}

/// Pending timers of one protocol.
#[derive(Clone, Debug)]
pub struct Timers<T> {
    queue: TimerQueue<T, BTreeMap<T, Time>>,
}

impl<T> Default for Timers<T> {
    fn default() -> Self {
        Self { queue: TimerQueue::default() }
    }
}

impl<T: Copy + Ord> Timers<T> {
    /// Sets `timer` to fire at `deadline`, replacing any previous deadline.
    pub fn set(&mut self, timer: T, deadline: Time) {
        self.queue.set(timer, deadline);
    }

    /// Cancels `timer`.
    pub fn cancel(&mut self, timer: T) {
        self.queue.cancel(timer);
    }

    /// The earliest deadline.
    #[must_use]
    pub fn next(&self) -> Option<Time> {
        self.queue.next()
    }

    /// Removes and returns the earliest timer that has expired by `now`. Ties are broken by timer
    /// name.
    pub fn pop(&mut self, now: Time) -> Option<T> {
        self.queue.pop(now)
    }

    /// All pending timers in the order in which they expire.
    pub fn iter(&self) -> impl Iterator<Item = (Time, T)> + '_ {
        self.queue.pending()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn timers_expire_as_they_were_last_set(
            steps in prop::collection::vec((0..4u8, 0..6u8, 0..8u64), 0..200),
        ) {
            let (mut timers, mut expected_timers) = (Timers::default(), Vec::new());
            let mut hashed_timers = TimerQueue::<u8>::default();
            for (operation_kind, timer, time) in steps {
                let time = Time::from_nanos(time);
                if operation_kind == 0 {
                    let is_due = expected_timers.first().is_some_and(|(first_deadline, _)| *first_deadline <= time);
                    prop_assert_eq!(hashed_timers.pop(time), is_due.then(|| expected_timers[0].1));
                    prop_assert_eq!(timers.pop(time), is_due.then(|| expected_timers.remove(0).1));
                } else {
                    expected_timers.retain(|(_, other_timer)| *other_timer != timer);
                    if operation_kind == 1 {
                        timers.cancel(timer);
                        hashed_timers.cancel(timer);
                    } else {
                        timers.set(timer, time);
                        hashed_timers.set(timer, time);
                        expected_timers.push((time, timer));
                        expected_timers.sort_unstable();
                    }
                }
                prop_assert_eq!(timers.next(), expected_timers.first().map(|(time, _)| *time));
                prop_assert_eq!(&timers.iter().collect::<Vec<_>>(), &expected_timers);
                prop_assert!(timers.queue.heap.len() <= 2 * expected_timers.len() + 2);
            }
        }
    }
}
