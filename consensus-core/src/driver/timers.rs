//! A timer queue for drivers. The expiry order depends only on the deadlines and the timer names.

use crate::Time;
use alloc::{
    collections::{BTreeMap, BinaryHeap},
    vec::Vec,
};
use core::cmp::Reverse;

/// Pending timers of one protocol.
#[derive(Clone, Debug)]
pub struct Timers<T> {
    moments: BTreeMap<T, Time>,
    /// May contain stale entries, but never at the top. A second B-tree would take four times as
    /// long to compile for each protocol.
    order: BinaryHeap<Reverse<(Time, T)>>,
}

impl<T> Default for Timers<T> {
    fn default() -> Self {
        Self {
            moments: BTreeMap::new(),
            order: BinaryHeap::new(),
        }
    }
}

impl<T: Copy + Ord> Timers<T> {
    /// Sets `timer` to fire at `moment`, replacing any previous deadline.
    pub fn set(&mut self, timer: T, moment: Time) {
        if self.moments.insert(timer, moment) != Some(moment) {
            self.order.push(Reverse((moment, timer)));
            self.drop_outdated();
        }
    }

    /// Cancels `timer`.
    pub fn cancel(&mut self, timer: T) {
        if self.moments.remove(&timer).is_some() {
            self.drop_outdated();
        }
    }

    fn drop_outdated(&mut self) {
        // Rebuild the heap, or stale entries would accumulate below a timer that stays on top.
        if self.order.len() > 2 * self.moments.len() + 2 {
            self.order.clear();
            for (timer, moment) in &self.moments {
                self.order.push(Reverse((*moment, *timer)));
            }
        }
        while let Some(Reverse((moment, timer))) = self.order.peek()
            && self.moments.get(timer) != Some(moment)
        {
            self.order.pop();
        }
    }

    /// The earliest deadline.
    #[must_use]
    pub fn next(&self) -> Option<Time> {
        self.order.peek().map(|Reverse((moment, _))| *moment)
    }

    /// Removes and returns the earliest timer that has expired by `now`. Ties are broken by timer
    /// name.
    pub fn pop(&mut self, now: Time) -> Option<T> {
        let Reverse((moment, timer)) = *self.order.peek()?;
        if moment > now {
            return None;
        }
        self.cancel(timer);
        Some(timer)
    }

    /// All pending timers in the order in which they expire.
    pub fn iter(&self) -> impl Iterator<Item = (Time, T)> + '_ {
        let pending = self.moments.iter().map(|(timer, moment)| (*moment, *timer));
        let mut pending: Vec<_> = pending.collect();
        pending.sort_unstable();
        pending.into_iter()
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
            let (mut timers, mut expected) = (Timers::default(), Vec::new());
            for (kind, timer, moment) in steps {
                let moment = Time::from_nanos(moment);
                if kind == 0 {
                    let is_due = expected.first().is_some_and(|(first, _)| *first <= moment);
                    prop_assert_eq!(timers.pop(moment), is_due.then(|| expected.remove(0).1));
                } else {
                    expected.retain(|(_, other)| *other != timer);
                    if kind == 1 {
                        timers.cancel(timer);
                    } else {
                        timers.set(timer, moment);
                        expected.push((moment, timer));
                        expected.sort_unstable();
                    }
                }
                prop_assert_eq!(timers.next(), expected.first().map(|(moment, _)| *moment));
                prop_assert_eq!(&timers.iter().collect::<Vec<_>>(), &expected);
                prop_assert!(timers.order.len() <= 2 * expected.len() + 2);
            }
        }
    }
}
