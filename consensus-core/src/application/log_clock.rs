//! A replicated clock that log entries advance, for leases, sessions and other replicated state
//! that expires.

use crate::{DecodeError, Decoder, Epoch, Field};
use alloc::vec::Vec;
use core::time::Duration;

/// A log entry in which a leader records how long it has been leader.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "typed", derive(serde::Serialize, serde::Deserialize))]
pub struct Tick {
    /// The leader's epoch.
    pub epoch: Epoch,
    /// Milliseconds since the leader learned that it leads this epoch.
    pub led: u64,
}

impl Field for Tick {
    fn put(&self, out: &mut Vec<u8>) {
        let [round, owner] = self.epoch.to_words();
        [round, owner, self.led].iter().for_each(|n| n.put(out));
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let words = [u64::take(input)?, u64::take(input)?];
        Ok(Self { epoch: Epoch::from_words(words), led: u64::take(input)? })
    }
}

/// A clock that leaders advance through log entries, so that all replicas agree on the time.
///
/// It never runs faster than real time: each leader counts from when it learned of its leadership,
/// a duplicate entry counts once, and entries from a deposed leader are ignored. The clock stands
/// still between two leaders.
///
/// It also lags between two entries, so a lease that started at [`now`](Self::now) would expire
/// early. Start the lease at the next entry that changes the clock instead. It then lasts longer
/// than promised and, as long as the leaders' own clocks are accurate, never shorter.
///
/// A tick is an ordinary command, so a client can send one too. Implement
/// [`StateMachine::tick_in`](crate::StateMachine::tick_in) to reject ticks from future epochs, which
/// would stop the clock. [`Tick::led`] is not checked.
///
/// ```
/// use consensus_core::{Epoch, LogClock, Tick};
/// # use std::time::Duration;
/// let mut clock = LogClock::default();
/// let led = |term, led| Tick { epoch: Epoch::of_term(term), led };
/// clock.advance(led(1, 0));
/// clock.advance(led(1, 300));
/// clock.advance(led(1, 300)); // a retry, because the response was lost
/// clock.advance(led(2, 0));
/// clock.advance(led(1, 900)); // from a deposed leader
/// clock.advance(led(2, 50));
/// assert_eq!(clock.now(), Duration::from_millis(350));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "typed", derive(serde::Serialize, serde::Deserialize))]
pub struct LogClock {
    now: u64,
    last: Tick,
}

impl Default for LogClock {
    fn default() -> Self {
        let last = Tick { epoch: Epoch::ZERO, led: 0 };
        Self { now: 0, last }
    }
}

impl LogClock {
    /// Advances the clock. Call this when the entry that contains `tick` is applied.
    pub fn advance(&mut self, tick: Tick) {
        // A leader's first tick only sets the baseline: the previous leader may already have
        // counted the time before it.
        if tick.epoch > self.last.epoch {
            self.last = tick;
        } else if tick.epoch == self.last.epoch && tick.led > self.last.led {
            // A client can also submit a tick, with any value, so the addition saturates.
            self.now = self.now.saturating_add(tick.led - self.last.led);
            self.last = tick;
        }
    }

    /// The time since the log began, excluding periods without a leader and the time since the last
    /// tick.
    #[must_use]
    pub const fn now(&self) -> Duration {
        Duration::from_millis(self.now)
    }
}

impl Field for LogClock {
    fn put(&self, out: &mut Vec<u8>) {
        self.now.put(out);
        self.last.put(out);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self { now: u64::take(input)?, last: Tick::take(input)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A typed application keeps the clock in its state, and its leaders send ticks as commands.
    #[cfg(feature = "typed")]
    #[test]
    fn a_clock_and_its_ticks_can_be_parts_of_types_with_serde() {
        fn round_trip<T: serde::Serialize + serde::de::DeserializeOwned>(value: &T) -> T {
            let mut bytes = Vec::new();
            ciborium::into_writer(value, &mut bytes).expect("memory takes it");
            ciborium::from_reader(bytes.as_slice()).expect("it was written just now")
        }
        let tick = |leader_time_ms| Tick { epoch: Epoch::of_term(3), led: leader_time_ms };
        let mut clock = LogClock::default();
        clock.advance(tick(5));
        clock.advance(round_trip(&tick(9)));
        assert_eq!(clock.now(), Duration::from_millis(4));
        assert_eq!(round_trip(&clock), clock);
    }

    fn time_after(ticks: &[(u64, u64)]) -> Duration {
        let mut clock = LogClock::default();
        for (term, leader_time_ms) in ticks {
            let (epoch, leader_time_ms) = (Epoch::of_term(*term), *leader_time_ms);
            clock.advance(Tick { epoch, led: leader_time_ms });
        }
        clock.now()
    }

    #[test]
    fn duplicate_or_reordered_tick_counts_once() {
        let ms = Duration::from_millis;
        assert_eq!(time_after(&[(1, 0), (1, 5), (1, 5), (1, 3), (1, 9)]), ms(9));
    }

    /// A leader was paused, another node took over, and the first leader's tick arrives late.
    #[test]
    fn two_leaders_never_count_the_same_time() {
        let ms = Duration::from_millis;
        assert_eq!(time_after(&[(1, 0), (1, 10), (2, 0), (1, 90), (2, 70)]), ms(80));
        assert_eq!(time_after(&[(1, 0), (2, 100), (2, 130)]), ms(30));
    }

    #[test]
    fn the_clock_saturates_instead_of_overflowing() {
        let ticks = [(1, 0), (1, u64::MAX), (2, 0), (2, u64::MAX)];
        assert_eq!(time_after(&ticks), Duration::from_millis(u64::MAX));
    }

    #[test]
    fn a_clock_survives_a_snapshot() {
        let mut clock = LogClock::default();
        for (term, leader_time_ms) in [(3, 0), (3, 70), (u64::MAX, 2)] {
            let epoch = Epoch::of_term(term);
            clock.advance(Tick { epoch, led: leader_time_ms });
        }
        let mut bytes = Vec::new();
        clock.put(&mut bytes);
        assert_eq!(LogClock::take(&mut Decoder::new(bytes.into())), Ok(clock));
    }
}
