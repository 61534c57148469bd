//! Timers for the in-memory harness, in which they hardly ever fire.

use consensus_core::{Time, Timers};
use rand::RngExt;
use rand_pcg::Pcg64;
use std::{ops::RangeInclusive, time::Duration};

/// A change of one timer in a batch.
type Change<T> = (T, Option<RangeInclusive<Duration>>);

/// How many changes are buffered before they are processed.
const MAX_BUFFERED_CHANGES: usize = 8_192;

/// One node's timers. Changes are buffered, and processed only when the cluster is idle or the
/// buffer is full, because most timers are set for a command and cancelled when it is decided.
#[derive(Debug)]
pub(super) struct PendingTimers<T> {
    changes: Vec<Change<T>>,
    pending_timers: Timers<T>,
    rng: Pcg64,
}

impl<T: Copy + Ord> PendingTimers<T> {
    pub(super) fn seeded(seed: u128) -> Self {
        Self { changes: Vec::new(), pending_timers: Timers::default(), rng: Pcg64::new(seed, 1) }
    }

    /// Buffers the changes of a batch at `now`. [`apply_changes`](Self::apply_changes) must be called between two
    /// calls with different `now`.
    #[inline]
    pub(super) fn buffer_changes(&mut self, changes: impl Iterator<Item = Change<T>>, now: Time) {
        for change in changes {
            // Fast path: a timer that every message resets is the latest change.
            match self.changes.last_mut() {
                Some(existing) if existing.0 == change.0 => *existing = change,
                _ => self.replace_or_push(change),
            }
        }
        if self.changes.len() > MAX_BUFFERED_CHANGES {
            self.compact_changes(now);
        }
    }

    fn replace_or_push(&mut self, change: Change<T>) {
        let recent_changes = self.changes.iter_mut().rev().take(4);
        match recent_changes.into_iter().find(|(existing, _)| *existing == change.0) {
            Some(existing) => *existing = change,
            None => self.changes.push(change),
        }
    }

    #[cold]
    fn compact_changes(&mut self, now: Time) {
        self.drop_superseded_changes();
        if self.changes.len() > MAX_BUFFERED_CHANGES / 2 {
            self.apply_changes(now);
        }
    }

    /// Keeps only the last change of each timer, and applies cancellations.
    fn drop_superseded_changes(&mut self) {
        self.changes.reverse();
        self.changes.sort_by_key(|(timer, _)| *timer);
        self.changes.dedup_by_key(|(timer, _)| *timer);
        let pending_timers = &mut self.pending_timers;
        self.changes.retain(|(timer, delay_range)| {
            if delay_range.is_none() {
                pending_timers.cancel(*timer);
            }
            delay_range.is_some()
        });
    }

    /// Applies all changes; their durations count from `now`.
    #[cold]
    pub(super) fn apply_changes(&mut self, now: Time) {
        for (timer, delay_range) in self.changes.drain(..) {
            match delay_range {
                None => self.pending_timers.cancel(timer),
                Some(range) => {
                    let (min_nanos, max_nanos) = (range.start().as_nanos(), range.end().as_nanos());
                    let delay_nanos = self.rng.random_range(min_nanos..=max_nanos.max(min_nanos));
                    let delay_nanos = u64::try_from(delay_nanos).unwrap_or(u64::MAX);
                    self.pending_timers.set(timer, now + Duration::from_nanos(delay_nanos));
                }
            }
        }
    }

    /// When the next timer fires, after [`apply_changes`](Self::apply_changes).
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.pending_timers.next()
    }

    /// Removes and returns one timer that has fired by `now`.
    pub(super) fn pop(&mut self, now: Time) -> Option<T> {
        self.pending_timers.pop(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fixed_delay(nanoseconds: u64) -> Option<RangeInclusive<Duration>> {
        let delay = Duration::from_nanos(nanoseconds);
        Some(delay..=delay)
    }

    #[test]
    fn last_change_of_a_timer_wins() {
        for rounds in [1, MAX_BUFFERED_CHANGES as u64] {
            let mut timers = PendingTimers::seeded(1);
            for i in 1..=rounds {
                timers.buffer_changes(
                    [(1, fixed_delay(i)), (2, fixed_delay(i)), (3, fixed_delay(i)), (2, None)]
                        .into_iter(),
                    Time::ZERO,
                );
            }
            timers.buffer_changes([(3, None), (1, fixed_delay(7))].into_iter(), Time::ZERO);
            timers.apply_changes(Time::ZERO);
            assert_eq!(timers.next_deadline(), Some(Time::from_nanos(7)));
            assert_eq!(timers.pop(Time::from_nanos(7)), Some(1));
            assert_eq!(timers.next_deadline(), None);
        }
    }

    #[test]
    fn many_live_timers_are_all_kept() {
        let mut timers = PendingTimers::seeded(1);
        let count = 3 * MAX_BUFFERED_CHANGES as u64;
        for i in 0..count {
            timers.buffer_changes(std::iter::once((i, fixed_delay(i))), Time::ZERO);
        }
        timers.apply_changes(Time::ZERO);
        for i in 0..count {
            assert_eq!(timers.pop(Time::MAX), Some(i));
        }
    }
}
