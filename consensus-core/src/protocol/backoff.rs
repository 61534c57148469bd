//! Exponential back-off, counted in heartbeat rounds.

/// Maximum number of rounds between two attempts.
const WAIT_ROUNDS_MAX: u8 = 64;

/// Schedules the retransmission of an unanswered message, in heartbeat rounds.
///
/// A message on a slow link is indistinguishable from a lost one, and a premature retransmission
/// displaces the message that is still in flight. Every attempt without a response therefore
/// doubles the wait for the next, up to 64 rounds.
///
/// ```
/// use consensus_core::Backoff;
///
/// let mut backoff = Backoff::new(2);
/// let attempts: Vec<u8> = (1..=32).filter(|_| backoff.is_due()).collect();
/// assert_eq!(attempts, [2, 6, 14, 30]);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Backoff {
    min_rounds: u8,
    wait_rounds: u8,
    remaining_rounds: u8,
}

impl Backoff {
    /// Schedules the first attempt after `min_rounds` rounds without a response. Zero is treated as
    /// one.
    #[must_use]
    pub const fn new(min_rounds: u8) -> Self {
        let min_rounds = if min_rounds == 0 { 1 } else { min_rounds };
        Self { min_rounds, wait_rounds: min_rounds, remaining_rounds: min_rounds }
    }

    /// Records a response in this round. The wait shrinks by only one round, because the next
    /// response may be just as slow.
    pub fn answered(&mut self) {
        self.wait_rounds = self.min_rounds.max(self.wait_rounds - 1);
        self.remaining_rounds = self.wait_rounds;
    }

    /// Records a round without a response. Returns whether another attempt is due.
    pub fn is_due(&mut self) -> bool {
        self.remaining_rounds -= 1;
        if self.remaining_rounds > 0 {
            return false;
        }
        self.wait_rounds =
            self.wait_rounds.saturating_mul(2).min(WAIT_ROUNDS_MAX.max(self.min_rounds));
        self.remaining_rounds = self.wait_rounds;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_soon_covers_responses_that_take_ten_rounds() {
        let mut backoff = Backoff::new(2);
        let mut spurious_retries = 0;
        for _ in 0..100 {
            spurious_retries += (1..10).filter(|_| backoff.is_due()).count();
            backoff.answered();
        }
        assert!(spurious_retries < 15, "{spurious_retries}");
    }

    #[test]
    fn no_wait_is_longer_than_64_rounds() {
        let mut backoff = Backoff::new(1);
        let attempt_count = (0..1_000).filter(|_| backoff.is_due()).count();
        assert!((15..30).contains(&attempt_count), "{attempt_count}");
        assert!((0..64).any(|_| backoff.is_due()));
    }
}
