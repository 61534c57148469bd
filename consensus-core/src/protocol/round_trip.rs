//! Chooses the round trip to which a driver adapts a node's timeouts.
//!
//! Any voter's response may be needed once others have failed, so the slowest reachable voter
//! normally decides. A replicated log that tolerates several failures leaves out its slowest
//! voters, as long as the rest still form a majority after one more failure. One distant voter of
//! five then delays no failover. The leader is never left out: with a full uplink it is the slowest
//! voter of every follower.

use crate::{Algorithm, Contract, Members, Time, majority};
use core::{mem, time::Duration};

/// The longest round trip to which timeouts adapt. An unbounded queue must not delay the failover
/// from a dead leader forever.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);
/// A voter may be reachable and yet not vote, for example with a hung disk. So all voters count
/// once the group has had no leader for this many of its slowest round trips.
const LEADERLESS_ROUND_TRIPS: u32 = 3;
/// How long all voters count after that.
const ALL_VOTERS_PERIOD: Duration = Duration::from_secs(60);

/// The state of this choice at one node. By default, all voters count.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoundTripChoice {
    needs_only_majority: bool,
    leaderless_since: Option<Time>,
    reachable_count: usize,
    counts_all_until: Time,
    /// The round trip that was waited for in vain. At the start, a distant voter is not known yet.
    awaited_round_trip: Duration,
}

impl RoundTripChoice {
    pub(crate) fn new<A: Algorithm>(options: &A::Options, members: &Members) -> Self {
        let needs_only_majority = A::CONTRACT == Contract::ReplicatedLog
            && A::needed(options, members) <= majority(members.count());
        Self { needs_only_majority, ..Self::default() }
    }

    /// `round_trips` are those to the other voters that are reachable, in any order. Returns zero if
    /// there are none. `leader_round_trip` is `None` without a leader, and zero if there is no path to it.
    pub(crate) fn choose(
        &mut self,
        now: Time,
        round_trips: &mut [Duration],
        voter_count: usize,
        leader_round_trip: Option<Duration>,
    ) -> Duration {
        let has_leader = leader_round_trip.is_some();
        let needed = self.choose_for_quorum(now, round_trips, voter_count, has_leader);
        needed.max(leader_round_trip.unwrap_or_default())
    }

    fn choose_for_quorum(
        &mut self,
        now: Time,
        round_trips: &mut [Duration],
        voter_count: usize,
        has_leader: bool,
    ) -> Duration {
        round_trips.sort_unstable();
        // A new cluster waits for all its voters to connect, which says nothing about its timeouts.
        if mem::replace(&mut self.reachable_count, round_trips.len()) < round_trips.len() {
            self.leaderless_since = None;
        }
        let slowest = round_trips.last().copied().unwrap_or_default();
        let quorum_size = majority(voter_count);
        let spare_count = voter_count.saturating_sub(quorum_size + 1);
        let needed_count = round_trips.len().saturating_sub(spare_count).max(quorum_size - 1);
        if !self.needs_only_majority || needed_count >= round_trips.len() {
            self.leaderless_since = None;
            return slowest;
        }
        let needed = round_trips[..needed_count].last().copied().unwrap_or_default();
        self.leaderless_since = (!has_leader).then(|| self.leaderless_since.unwrap_or(now));
        let has_waited = |since| now.since(since) > LEADERLESS_ROUND_TRIPS * slowest;
        if self.leaderless_since.is_some_and(has_waited) {
            self.counts_all_until = now + ALL_VOTERS_PERIOD;
            self.awaited_round_trip = slowest;
        }
        if now < self.counts_all_until {
            self.awaited_round_trip.clamp(needed, slowest)
        } else {
            needed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    fn log_choice() -> RoundTripChoice {
        RoundTripChoice { needs_only_majority: true, ..RoundTripChoice::default() }
    }

    fn durations(millis: &[u64]) -> Vec<Duration> {
        millis.iter().copied().map(Duration::from_millis).collect()
    }

    #[test]
    fn a_slow_voter_counts_only_if_one_failure_would_make_it_necessary() {
        for (voter_count, millis, expected_millis) in [
            (1, &[][..], 0),
            (3, &[600, 2], 600),
            (4, &[2, 600, 2], 600),
            (5, &[2, 600, 2, 2], 2),
            (5, &[2, 600, 2], 2),
            (5, &[2, 600], 600),
            (5, &[2, 600, 500, 2], 500),
            (7, &[2, 600, 500, 2, 2, 2], 2),
        ] {
            let chosen = log_choice().choose_for_quorum(
                Time::ZERO,
                &mut durations(millis),
                voter_count,
                true,
            );
            assert_eq!(chosen.as_millis(), expected_millis, "{millis:?} of {voter_count}");
        }
    }

    #[test]
    fn a_slow_leader_always_counts() {
        let (round_trips, slowest) = (&mut durations(&[2, 600, 2, 2]), Duration::from_millis(600));
        assert_eq!(log_choice().choose(Time::ZERO, round_trips, 5, Some(slowest)), slowest);
    }

    #[test]
    fn every_voter_counts_where_a_majority_is_not_enough() {
        let round_trips = &mut durations(&[2, 600, 2, 2]);
        let chosen = RoundTripChoice::default().choose_for_quorum(Time::ZERO, round_trips, 5, true);
        assert_eq!(chosen.as_millis(), 600);
    }

    #[test]
    fn an_election_before_a_slow_voter_has_connected_does_not_make_it_count() {
        let mut choice = log_choice();
        let at = |millis| Time::ZERO + Duration::from_millis(millis);
        choice.choose_for_quorum(at(0), &mut durations(&[2, 2, 2]), 5, false);
        choice.choose_for_quorum(at(200), &mut durations(&[2, 2, 2]), 5, false);
        choice.choose_for_quorum(at(1_900), &mut durations(&[2, 600, 2, 2]), 5, false);
        let chosen = choice.choose_for_quorum(at(2_700), &mut durations(&[2, 600, 2, 2]), 5, true);
        assert_eq!(chosen.as_millis(), 2);
    }

    #[test]
    fn every_voter_counts_for_a_while_if_the_near_ones_elect_no_leader() {
        let mut choice = log_choice();
        for (seconds, has_leader, expected_millis) in
            [(0, false, 2), (1, false, 2), (2, false, 600), (9, true, 600), (70, true, 2)]
        {
            let now = Time::ZERO + Duration::from_secs(seconds);
            let chosen =
                choice.choose_for_quorum(now, &mut durations(&[2, 600, 2, 2]), 5, has_leader);
            assert_eq!(chosen.as_millis(), expected_millis, "after {seconds} s");
        }
    }
}
