//! Backoff: how long a preempted proposer waits before it tries the next ballot. Without it,
//! dueling proposers can preempt each other forever [Lamport01 §2.4].

use core::{fmt, ops::RangeInclusive, time::Duration};

/// A backoff policy. It yields a range, from which the driver picks a random delay.
///
/// Besides the variants there are [`TURNS`](Self::TURNS), the default, and [`STICKY`](Self::STICKY).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Backoff {
    /// Retry immediately. Proposers with equal timing may livelock; this policy demonstrates that.
    None,
    /// A uniformly random delay, independent of the number of preemptions.
    Uniform {
        /// The shortest wait.
        low: Duration,
        /// The longest wait. Treated as `low` if it is less than `low`.
        high: Duration,
    },
    /// A delay between zero and `base · 2^k` after the k-th preemption, starting at k = 1. The
    /// range grows until it suits the number of competing proposers, which need not be configured.
    Exponential {
        /// The unit; about one message delay.
        base: Duration,
        /// The maximum delay.
        cap: Duration,
    },
}

const DEFAULT_BASE: Duration = Duration::from_millis(1);
const DEFAULT_CAP: Duration = Duration::from_millis(128);

// Neither this enum nor `Options` can grow without breaking released code, so two bases stand for
// the newer policies. Programs compute with the default base, so both are a millisecond in effect.
// They are primes, which no multiple of another base hits by accident.
const TURNS_BASE: Duration = Duration::from_nanos(1_000_003);
const STICKY_BASE: Duration = Duration::from_nanos(1_000_033);

impl fmt::Debug for Backoff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("None"),
            Self::Uniform { low, high } => write!(f, "Uniform {{ low: {low:?}, high: {high:?} }}"),
            Self::Exponential { base, cap } => match *base {
                TURNS_BASE => write!(f, "Turns {{ cap: {cap:?} }}"),
                STICKY_BASE => write!(f, "Sticky {{ cap: {cap:?} }}"),
                _ => write!(f, "Exponential {{ base: {base:?}, cap: {cap:?} }}"),
            },
        }
    }
}

impl Backoff {
    /// Proposers take turns: the node that has waited longest gets the highest ballot, and the others
    /// wait until it has finished or [`Options::resend`](crate::Options::resend) has passed. If that
    /// node is unreachable, they back off exponentially.
    ///
    /// In a `match`, this is an [`Exponential`](Self::Exponential) whose `base` is a few nanoseconds
    /// above 1 ms. Changing the `base` selects plain exponential backoff.
    pub const TURNS: Self = Self::Exponential { base: TURNS_BASE, cap: DEFAULT_CAP };

    /// Like [`TURNS`](Self::TURNS), and a node keeps its turn until another node asks for it: writing
    /// a key again takes one round trip instead of two. This is the option `sticky=on`.
    ///
    /// It takes effect once every member has it. From then on, release 0.1.2 cannot open the logs.
    ///
    /// | write | round trips | messages | disk writes in sequence |
    /// |---|---|---|---|
    /// | default | 2 | 5(N−1) | 2 |
    /// | repeated, with this option | 1 | 3(N−1) | 1 |
    ///
    /// The option can be set during a rolling upgrade. A node that starts while a member is down
    /// runs both phases until that member is back and has confirmed the option. A write also runs
    /// both phases after a restart, and after another node has tried to write the key.
    pub const STICKY: Self = Self::Exponential { base: STICKY_BASE, cap: DEFAULT_CAP };

    /// The option `backoff=exponential`.
    pub(crate) const EXPONENTIAL: Self = Self::Exponential { base: DEFAULT_BASE, cap: DEFAULT_CAP };

    pub(crate) const fn takes_turns(self) -> bool {
        matches!(self, Self::Exponential { base: TURNS_BASE | STICKY_BASE, .. })
    }

    pub(crate) const fn is_sticky(self) -> bool {
        matches!(self, Self::Exponential { base: STICKY_BASE, .. })
    }

    /// Has no effect on a policy without turns.
    pub(crate) const fn set_sticky(&mut self, is_sticky: bool) {
        if self.takes_turns()
            && let Self::Exponential { base, .. } = self
        {
            *base = if is_sticky { STICKY_BASE } else { TURNS_BASE };
        }
    }

    /// The range of the delay after `preemption_count` consecutive preemptions, starting at 1.
    ///
    /// ```
    /// use core::time::Duration;
    /// let policy = paxos::Backoff::Exponential {
    ///     base: Duration::from_millis(1),
    ///     cap: Duration::from_millis(64),
    /// };
    /// assert_eq!(policy.wait(3), Duration::ZERO..=Duration::from_millis(8));
    /// assert_eq!(policy.wait(60), Duration::ZERO..=Duration::from_millis(64));
    /// ```
    #[must_use]
    pub fn wait(&self, preemption_count: u32) -> RangeInclusive<Duration> {
        match *self {
            Self::None => Duration::ZERO..=Duration::ZERO,
            Self::Uniform { low, high } => low..=high.max(low),
            Self::Exponential { base, cap } => {
                let base = if self.takes_turns() { DEFAULT_BASE } else { base };
                let factor = 1u32.checked_shl(preemption_count).unwrap_or(u32::MAX);
                Duration::ZERO..=base.saturating_mul(factor).min(cap)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_can_double_the_default_base() {
        for policy in [crate::Options::default().backoff, Backoff::STICKY] {
            let Backoff::Exponential { base, cap } = policy else {
                panic!("{policy:?} has no base");
            };
            let doubled = Backoff::Exponential { base: base * 2, cap };
            assert!(policy.takes_turns() && !doubled.takes_turns());
            assert_eq!(doubled.wait(1).end().as_micros(), 4_000);
        }
    }
}
