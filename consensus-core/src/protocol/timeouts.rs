//! The round-trip time that a protocol's timeouts assume, so that a driver can adapt them to its
//! links.

use core::time::Duration;

/// The longest round trip that an algorithm's configured timeouts tolerate.
///
/// A protocol reads no clock and measures no link. It declares this value once
/// ([`Algorithm::timeouts`]), and a driver that measures round trips compares them with it.
/// Timeouts left at their defaults are *stretched*: the driver scales every delay that the protocol
/// requests. Timeouts that the operator has set are not changed, and the node logs it if they are
/// too short.
///
/// [`Algorithm::timeouts`]: crate::Algorithm::timeouts
///
/// # Adaptation in the runtime
///
/// - A longer round-trip time (RTT) takes effect after 0.5 to 1 s, so that a short stall changes
///   nothing. A shorter RTT takes effect immediately. Adaptation stops at an RTT of 2 s.
/// - The RTT does not scale Raft's heartbeat interval, because a follower may have shorter timeouts
///   than its leader.
/// - Multi-Paxos heartbeats wait for the disk, so the local sync time also scales its timeouts. The
///   shorter of the last two syncs counts, for one minute. Heartbeats overtake a write of more than
///   64 KiB for up to six rounds.
///
/// # Resending
///
/// A timer sends only small messages. A payload is resent on evidence of loss: a lost connection, a
/// restart, or the response in this table.
///
/// | sender | its timer sends | it resends when |
/// |---|---|---|
/// | Paxos proposer or reader | one probe per peer | the probe is answered before the request |
/// | Raft leader | its newest entry, or a no-op if that entry is large | the follower reports a gap |
/// | Multi-Paxos leader | its newest entry, or the next entry or a no-op if that entry is large | a later slot is accepted first |
/// | Multi-Paxos replica | a fetch of no slots | that fetch is answered before the earlier one; by a 0.1.4 leader, after 190 rounds |
/// | Multi-Paxos acceptor | an empty page of its promise | the candidate sees a gap and fetches it |
/// | 2PC coordinator | the `Prepare` without its work | the participant responds that it lacks the work |
/// | node that calls a shard | one probe per shard | the shard's response does not list the request as pending |
/// | 3PC coordinator | the abort | never |
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeouts {
    option: &'static str,
    value: Duration,
    round_trip_max: Duration,
    are_scalable: bool,
    wait_for_disks: bool,
}

impl Timeouts {
    /// Timeouts that are not stretched. `option`, currently set to `value`, is the first option to
    /// become too short when a round trip exceeds `round_trip_max`.
    #[must_use]
    pub const fn fixed(option: &'static str, value: Duration, round_trip_max: Duration) -> Self {
        Self { option, value, round_trip_max, are_scalable: false, wait_for_disks: false }
    }

    /// Declares that every heartbeat, and its response, waits for the sender's pending disk write.
    /// The timeouts allow `round_trip_max` for these two writes. A driver with a slower disk adds
    /// the excess to the measured round trip.
    #[must_use]
    pub const fn behind_disks(self) -> Self {
        Self { wait_for_disks: true, ..self }
    }

    /// Allows the driver to stretch the timeouts if they `are_defaults`.
    #[must_use]
    pub const fn stretched_when(self, are_defaults: bool) -> Self {
        Self { are_scalable: are_defaults, ..self }
    }

    /// The name of the option that becomes too short first as round trips grow.
    #[must_use]
    pub const fn option(&self) -> &'static str {
        self.option
    }

    /// The value of that option.
    #[must_use]
    pub const fn value(&self) -> Duration {
        self.value
    }

    /// The longest round trip that the option tolerates, including disk writes.
    #[must_use]
    pub const fn round_trip_max(&self) -> Duration {
        self.round_trip_max
    }

    /// How long a peer may be silent before it is considered lost: three times the longest round
    /// trip.
    #[must_use]
    pub const fn silence_max(&self) -> Duration {
        self.round_trip_max.saturating_mul(3)
    }

    /// Whether the driver stretches the timeouts on slower links.
    #[must_use]
    pub const fn are_stretched(&self) -> bool {
        self.are_scalable
    }

    /// Whether every heartbeat waits for a disk at both ends.
    #[must_use]
    pub const fn wait_for_disks(&self) -> bool {
        self.wait_for_disks
    }

    /// The factor by which all delays are multiplied for the given round trip. At least 1.
    #[must_use]
    pub fn stretch(&self, round_trip: Duration) -> f64 {
        if !self.are_scalable || self.round_trip_max.is_zero() {
            return 1.0;
        }
        (round_trip.as_secs_f64() / self.round_trip_max.as_secs_f64()).max(1.0)
    }

    /// The value that the option would need for the given round trip.
    #[must_use]
    pub fn needed(&self, round_trip: Duration) -> Duration {
        let scalable_timeouts = self.stretched_when(true);
        self.value.mul_f64(scalable_timeouts.stretch(round_trip))
    }

    /// Combines two sets of timeouts that share a driver. The one that tolerates the shorter round
    /// trip determines the limit.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        let are_scalable = self.are_scalable && other.are_scalable;
        let wait_for_disks = self.wait_for_disks || other.wait_for_disks;
        let tighter_timeouts =
            if other.round_trip_max < self.round_trip_max { other } else { self };
        Self { are_scalable, wait_for_disks, ..tighter_timeouts }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    const ELECTION_TIMEOUTS: Timeouts = Timeouts::fixed("election_timeout", ms(150), ms(50));

    #[test]
    fn only_default_timeouts_are_scaled_and_never_shortened() {
        let scaled_timeout =
            |timeouts: Timeouts, round_trip| ms(150).mul_f64(timeouts.stretch(round_trip));
        let default_timeouts = ELECTION_TIMEOUTS.stretched_when(true);
        assert_eq!(scaled_timeout(default_timeouts, ms(600)), ms(1_800));
        assert_eq!(scaled_timeout(default_timeouts, ms(1)), ms(150));
        assert_eq!(scaled_timeout(ELECTION_TIMEOUTS, ms(600)), ms(150));
        assert_eq!(ELECTION_TIMEOUTS.needed(ms(600)), ms(1_800));
        assert_eq!(ELECTION_TIMEOUTS.needed(ms(1)), ms(150));
    }

    #[test]
    fn combined_timeouts_take_the_tighter_limit_and_scale_only_if_both_do() {
        let resend_timeouts = Timeouts::fixed("resend", ms(100), ms(20)).stretched_when(true);
        assert_eq!(ELECTION_TIMEOUTS.and(resend_timeouts), resend_timeouts.stretched_when(false));
        assert_eq!(resend_timeouts.and(ELECTION_TIMEOUTS.stretched_when(true)), resend_timeouts);
        assert!(resend_timeouts.and(ELECTION_TIMEOUTS.behind_disks()).wait_for_disks());
    }
}
