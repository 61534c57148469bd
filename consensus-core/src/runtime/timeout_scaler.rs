//! Adaptive timeouts: computes the factor by which a node *stretches* its protocol's timer delays
//! when round trips are long.
//!
//! The transport measures the round trip to each peer, even before any election. The slowest path
//! to a voter determines the factor, because after other voters have failed, any voter's response
//! may be needed. All nodes of a group arrive at similar factors, because no path is slower than a
//! detour through a third node. The factors need not be equal; see
//! [`Algorithm::timeouts`](crate::Algorithm::timeouts).
//!
//! A path counts as slower only after it has been slower for at least half a second, so a burst in
//! a queue or a briefly paused process stretches nothing. A faster path counts immediately.
//! Measurements from before a group quiesced are stale when it wakes, so only the first new sample
//! counts then.
//!
//! If a protocol's heartbeats wait for the disk, two of this node's sync times are added to the
//! round trip, one for each end. The timeouts already allow for a disk of ordinary speed, so only
//! the excess counts. A single slow sync stretches nothing. A hung disk completes no sync, and its
//! node falls silent.
//!
//! On a node with many groups, the number of [awake](super::awake) groups adds to the round trip
//! too. Only this term also makes heartbeats less frequent, since the other members run about as
//! many groups. A member that runs far fewer takes over as leader, which relieves this node.
//!
//! Timeouts that an operator changes at run time are applied here too; see [`super::timeouts`].

use super::{awake::AwakeRegistration, timeouts::ConfiguredTimeouts};
use crate::{Members, NodeId, Time, Timeouts, service::Group};
use alloc::{sync::Arc, vec::Vec};
use core::time::Duration;
use tokio::sync::watch;

/// The interval between two samples of the transport's round trips.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A path's round trip is the minimum over the last one to two windows of this length.
const WINDOW: Duration = Duration::from_millis(500);
/// The longest round trip to which timeouts adapt. An unbounded queue must not delay the failover
/// from a dead leader forever.
pub(super) const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);
/// How long the last sync times stay valid. An idle node has no newer ones, and its disk may have
/// recovered.
const SYNC_SAMPLE_TTL: Duration = Duration::from_secs(60);
/// A round trip must be too long for this whole time before a warning is logged.
const WARN_AFTER: Duration = Duration::from_secs(2);

/// The recent round trips to one peer, as smoothed by the transport.
#[derive(Clone, Copy, Debug)]
struct Path {
    peer: NodeId,
    /// The minimum of the current window, which started at `started_at`, and of the previous
    /// window.
    shortest: [Duration; 2],
    started_at: Time,
}

impl Path {
    const fn new(peer: NodeId, now: Time, round_trip: Duration) -> Self {
        Self {
            peer,
            shortest: [round_trip; 2],
            started_at: now,
        }
    }

    fn measure(&mut self, now: Time, round_trip: Duration) {
        if now.since(self.started_at) >= 2 * WINDOW {
            *self = Self::new(self.peer, now, round_trip);
        } else if now.since(self.started_at) >= WINDOW {
            self.shortest = [round_trip, self.shortest[0]];
            self.started_at = now;
        } else {
            self.shortest[0] = self.shortest[0].min(round_trip);
        }
    }

    fn round_trip(&self) -> Duration {
        self.shortest[0].min(self.shortest[1])
    }
}

/// A warning that a timeout is too short for the measured round trip.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TooShort {
    pub(super) timeouts: Timeouts,
    pub(super) peer: NodeId,
    pub(super) round_trip: Duration,
    /// The time of the two disk writes, or zero if the timeouts already allow for it.
    pub(super) writes: Duration,
}

impl core::fmt::Display for TooShort {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let Self {
            timeouts,
            peer,
            round_trip,
            writes,
        } = self;
        let (option, value) = (timeouts.option(), timeouts.value());
        // Round up to a value that an operator would write.
        let rounded = |span: Duration, to: u64| {
            let steps = (span.as_millis() as u64).div_ceil(to);
            Duration::from_millis(steps * to)
        };
        let needed = rounded(timeouts.needed(*round_trip + *writes), 50);
        let round_trip = rounded(*round_trip, 1);
        write!(
            f,
            "{option} {value:?} is too short for a round trip of {round_trip:?} to node {peer}"
        )?;
        if writes.as_millis() > 0 {
            let writes = rounded(*writes, 1);
            write!(f, " and disk writes of {writes:?}")?;
        }
        f.write_str(": ")?;
        if timeouts.are_stretched() {
            write!(f, "it adapts only up to {ROUND_TRIP_MAX:?}; ")?;
        }
        write!(f, "set it to {needed:?} or more")
    }
}

/// The factors by which one node scales its protocol's timer delays.
#[derive(Debug)]
pub(super) struct TimeoutScaler {
    /// `None` if the protocol's timeouts must not be adjusted.
    pace: Option<ConfiguredTimeouts>,
    initial_members: Members,
    group: watch::Receiver<Option<Arc<Group>>>,
    /// `None` if the group is the only one on its node, or is not a replicated log.
    pub(super) shared_load: Option<AwakeRegistration>,
    paths: Vec<Path>,
    due: Time,
    factor: f64,
    /// The factor by which the number of awake groups lengthens heartbeat periods.
    period_factor: f64,
    /// The round trip to which the timeouts are currently adapted.
    round_trip: Duration,
    /// The durations of the last two syncs, newest first.
    syncs: [Duration; 2],
    /// When the last sync completed.
    synced: Time,
    /// Since when the round trip has been too long.
    too_long: Option<Time>,
    warned: bool,
}

impl TimeoutScaler {
    pub(super) const fn new(
        pace: Option<ConfiguredTimeouts>,
        initial_members: Members,
        group: watch::Receiver<Option<Arc<Group>>>,
    ) -> Self {
        Self {
            pace,
            initial_members,
            group,
            shared_load: None,
            paths: Vec::new(),
            due: Time::ZERO,
            factor: 1.0,
            period_factor: 1.0,
            round_trip: Duration::ZERO,
            syncs: [Duration::ZERO; 2],
            synced: Time::ZERO,
            too_long: None,
            warned: false,
        }
    }

    /// Records a completed sync. `written` is when the newest forced write that it covers was
    /// submitted. The time that this write spent waiting for the previous sync is excluded, or one
    /// slow sync would look like two.
    #[inline]
    pub(super) fn on_synced(&mut self, now: Time, written: Time) {
        let sync_time = now.since(written.max(self.synced));
        (self.syncs, self.synced) = ([sync_time, self.syncs[0]], now);
    }

    /// Records whether the group is awake. Called after each batch.
    #[inline]
    pub(super) fn set_awake(&mut self, is_awake: bool) {
        if let Some(shared_load) = &mut self.shared_load {
            shared_load.set_awake(is_awake);
            if !is_awake {
                self.period_factor = 1.0;
            }
        }
    }

    /// Whether the next sample is due.
    #[inline]
    pub(super) fn is_due(&self, now: Time) -> bool {
        self.due <= now && self.pace.is_some()
    }

    /// Updates the factors from the transport's round trips to all connected peers. Returns a
    /// warning to log, at most once per incarnation and timeout setting.
    pub(super) fn measure(
        &mut self,
        now: Time,
        measured: &[(NodeId, Duration)],
    ) -> Option<TooShort> {
        self.due = now + SAMPLE_INTERVAL;
        let pace = self.pace.as_mut()?;
        if pace.poll_change(now) {
            // The new value may be too short as well.
            (self.too_long, self.warned) = (None, false);
        }
        let timeouts = pace.timeouts();
        let shared_load = self.shared_load.as_mut();
        let queue = shared_load.map_or(Duration::ZERO, |shared_load| shared_load.queue(now));
        let factor =
            |round_trip: Duration| timeouts.stretch((round_trip + queue).min(ROUND_TRIP_MAX));
        self.factor = factor(self.round_trip);
        // Raise the period gradually, because the other members may notice the load later. A group
        // that one request has woken must also quiesce again soon, or the many awake groups would
        // keep each other awake.
        self.period_factor = factor(Duration::ZERO).min(2.0 * self.period_factor);
        self.paths
            .retain(|path| measured.iter().any(|(peer, _)| *peer == path.peer));
        for (peer, round_trip) in measured {
            match self.paths.iter_mut().find(|path| path.peer == *peer) {
                Some(path) => path.measure(now, *round_trip),
                None => self.paths.push(Path::new(*peer, now, *round_trip)),
            }
        }
        // If no voter is connected, the last known value is the best estimate.
        let slowest = self.slowest()?;
        let (peer, round_trip) = (slowest.peer, slowest.round_trip());
        let max_round_trip = timeouts.round_trip_max();
        let counts = timeouts.wait_for_disks() && now.since(self.synced) < SYNC_SAMPLE_TTL;
        let writes = match 2 * self.syncs[0].min(self.syncs[1]) {
            writes if counts && writes > max_round_trip => writes,
            _ => Duration::ZERO,
        };
        let answered_within = round_trip + writes.saturating_sub(max_round_trip);
        self.round_trip = answered_within.min(ROUND_TRIP_MAX);
        self.factor = factor(self.round_trip);
        let tolerated = match timeouts.are_stretched() {
            true => timeouts.round_trip_max().max(ROUND_TRIP_MAX),
            false => timeouts.round_trip_max(),
        };
        if answered_within <= tolerated {
            self.too_long = None;
            return None;
        }
        let since = *self.too_long.get_or_insert(now);
        if self.warned || now.since(since) < WARN_AFTER {
            return None;
        }
        self.warned = true;
        Some(TooShort {
            timeouts,
            peer,
            round_trip,
            writes,
        })
    }

    /// The slowest path to a voter. Learners take no part in decisions.
    fn slowest(&self) -> Option<&Path> {
        let group = self.group.borrow();
        let votes = |peer| match &*group {
            Some(group) => group.is_voter(peer),
            None => self.initial_members.contains(peer),
        };
        let voters = self.paths.iter().filter(|path| votes(path.peer));
        voters.max_by_key(|path| path.round_trip())
    }

    /// The longest round trip to a voter, including the excess of slow disks and capped at
    /// [`ROUND_TRIP_MAX`]. Zero if none has been measured.
    pub(super) const fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Scales a timeout by the operator's setting and the measured round trip.
    #[inline]
    pub(super) fn scale_timeout(&self, wait: Duration) -> Duration {
        let pace = self
            .pace
            .as_ref()
            .map_or(1.0, ConfiguredTimeouts::timeout_factor);
        times(wait, pace * self.factor)
    }

    /// Scales a period that other nodes rely on, such as the heartbeat interval. It exceeds the
    /// protocol's own value only if many groups are awake.
    #[inline]
    pub(super) fn of_period(&self, period: Duration) -> Duration {
        let pace = self.pace.as_ref().map_or(1.0, ConfiguredTimeouts::periods);
        times(period, pace * self.period_factor)
    }
}

/// Multiplies `wait` by `factor`, without any rounding error if the factor is 1.
#[inline]
fn times(wait: Duration, factor: f64) -> Duration {
    if factor == 1.0 {
        wait
    } else {
        wait.mul_f64(factor)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::AwakeGroups, *};
    use alloc::string::ToString;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    const ELECTION: Timeouts = Timeouts::fixed("election_timeout", ms(150), ms(50));
    const NEAR: (NodeId, Duration) = (NodeId(2), ms(1));

    fn new_scaler(timeouts: Timeouts) -> TimeoutScaler {
        let initial_members = Members::new([1, 2, 3].map(NodeId)).expect("three members");
        let pace = ConfiguredTimeouts::new(timeouts, watch::channel(timeouts).1);
        TimeoutScaler::new(Some(pace), initial_members, watch::channel(None).1)
    }

    /// Samples `round_trip` to node 3 for `span`, at a node's usual interval. Returns the
    /// warnings.
    fn pass(
        scaler: &mut TimeoutScaler,
        now: &mut Time,
        span: Duration,
        round_trip: Duration,
    ) -> Vec<TooShort> {
        let end = *now + span;
        let mut notices = Vec::new();
        while *now < end {
            assert!(scaler.is_due(*now));
            notices.extend(scaler.measure(*now, &[NEAR, (NodeId(3), round_trip)]));
            *now = *now + SAMPLE_INTERVAL;
        }
        notices
    }

    #[test]
    fn the_slowest_voter_counts_from_the_first_measurement_on() {
        let mut scaler = new_scaler(ELECTION.stretched_when(true));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
        scaler.measure(Time::ZERO, &[NEAR]);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
        // Node 9 is not a member, so its round trip does not count.
        let measured = [NEAR, (NodeId(3), ms(600)), (NodeId(9), ms(900))];
        scaler.measure(Time::ZERO, &measured);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(1_800));
        // Node 3 has failed, so the timeouts need not allow for it.
        scaler.measure(Time::ZERO, &[NEAR]);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
        // No peer is connected any more.
        scaler.measure(Time::ZERO, &[(NodeId(3), ms(600))]);
        scaler.measure(Time::ZERO, &[]);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(1_800));
    }

    #[test]
    fn a_burst_stretches_nothing_and_a_longer_way_does_within_a_second() {
        let (mut scaler, mut now) = (new_scaler(ELECTION.stretched_when(true)), Time::ZERO);
        pass(&mut scaler, &mut now, ms(3_000), ms(2));
        pass(&mut scaler, &mut now, ms(400), ms(600));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150), "a burst");
        pass(&mut scaler, &mut now, ms(1_000), ms(2));
        pass(&mut scaler, &mut now, ms(1_100), ms(600));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(1_800), "another way");
        pass(&mut scaler, &mut now, ms(100), ms(2));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150), "short again");
    }

    /// A quiesced leader sets no timers and samples no round trips. It used to step down at the
    /// next request.
    #[test]
    fn a_way_that_has_become_longer_at_rest_counts_when_the_group_wakes() {
        let (mut scaler, mut now) = (new_scaler(ELECTION.stretched_when(true)), Time::ZERO);
        pass(&mut scaler, &mut now, ms(3_000), ms(10));
        now = now + Duration::from_secs(3_600);
        pass(&mut scaler, &mut now, SAMPLE_INTERVAL, ms(600));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(1_800));
    }

    #[test]
    fn slow_syncs_count_where_signs_of_life_wait_for_them() {
        let timeouts = ELECTION.stretched_when(true);
        for (timeouts, slow) in [(timeouts, ms(150)), (timeouts.behind_disks(), ms(1_050))] {
            let (mut scaler, mut now) = (new_scaler(timeouts), Time::ZERO);
            // The last case is a disk of ordinary speed.
            for (sync, wait) in [(200, ms(150)), (200, slow), (300, slow), (40, ms(150))] {
                let written = now;
                now = now + ms(sync);
                scaler.on_synced(now, written);
                scaler.measure(now, &[(NodeId(2), Duration::ZERO)]);
                assert_eq!(
                    scaler.scale_timeout(ms(150)),
                    wait,
                    "{timeouts:?} after {sync} ms"
                );
            }
        }
    }

    #[test]
    fn what_waited_behind_one_slow_sync_stretches_nothing() {
        let mut scaler = new_scaler(ELECTION.stretched_when(true).behind_disks());
        let at = |span| Time::ZERO + ms(span);
        scaler.on_synced(at(500), at(0));
        scaler.on_synced(at(505), at(10));
        scaler.measure(at(505), &[NEAR]);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
    }

    #[test]
    fn an_idle_node_forgets_that_its_disk_was_slow() {
        let mut scaler = new_scaler(ELECTION.stretched_when(true).behind_disks());
        let (at, round_trips) = (|span| Time::ZERO + ms(span), [(NodeId(2), Duration::ZERO)]);
        scaler.on_synced(at(200), at(0));
        scaler.on_synced(at(400), at(200));
        scaler.measure(at(400), &round_trips);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(1_050));
        scaler.measure(at(400) + SYNC_SAMPLE_TTL, &round_trips);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
    }

    #[test]
    fn a_timeout_that_is_too_short_for_the_disk_is_named_with_it() {
        let (mut scaler, mut now) = (new_scaler(ELECTION.behind_disks()), Time::ZERO);
        for _ in 0..2 {
            let written = now;
            now = now + ms(200);
            scaler.on_synced(now, written);
        }
        let notices = pass(&mut scaler, &mut now, ms(10_000), ms(2));
        let notices: Vec<_> = notices.iter().map(ToString::to_string).collect();
        assert_eq!(
            notices,
            [
                "election_timeout 150ms is too short for a round trip of 2ms to node 3 and disk writes of 400ms: set it to 1.25s or more"
            ]
        );
    }

    /// Without this, 10,000 groups that started together took a minute to elect their leaders.
    #[test]
    fn many_groups_that_are_awake_stretch_default_timeouts_and_heartbeats() {
        let scaled_timeouts =
            |scaler: &TimeoutScaler| (scaler.scale_timeout(ms(150)), scaler.of_period(ms(50)));
        let unscaled = (ms(150), ms(50));
        for (timeouts, crowded) in [
            (ELECTION.stretched_when(true), (ms(3_000), ms(1_000))),
            (ELECTION, unscaled),
        ] {
            let (mut scaler, mut now) = (new_scaler(timeouts), Time::ZERO);
            let all = AwakeGroups::default();
            scaler.shared_load = Some(all.enter());
            let mut others: Vec<_> = (0..5_000).map(|_| all.enter()).collect();
            // This must hold before any peer is connected, or all groups would send their first
            // attempts as soon as one is.
            scaler.measure(now, &[]);
            assert_eq!(scaler.scale_timeout(ms(150)), crowded.0);
            now = now + SAMPLE_INTERVAL;
            let notices = pass(&mut scaler, &mut now, ms(5_000), ms(1));
            assert!(notices.is_empty(), "no link is too slow");
            assert_eq!(scaled_timeouts(&scaler).1, crowded.1);
            // After quiescence, the first heartbeats are sent promptly.
            scaler.set_awake(false);
            scaler.set_awake(true);
            pass(&mut scaler, &mut now, SAMPLE_INTERVAL, ms(1));
            assert_eq!(scaled_timeouts(&scaler).1, crowded.1.min(ms(100)));
            others.truncate(200);
            pass(&mut scaler, &mut now, ms(5_000), ms(1));
            assert_eq!(scaled_timeouts(&scaler), unscaled);
        }
    }

    #[test]
    fn a_queue_stretches_no_further_than_a_bound() {
        let (mut scaler, mut now) = (new_scaler(ELECTION.stretched_when(true)), Time::ZERO);
        let notices = pass(&mut scaler, &mut now, ms(5_000), ms(30_000));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(6_000));
        assert_eq!(notices.len(), 1);
    }

    #[test]
    fn a_timeout_that_somebody_has_set_is_kept_and_named_once_when_it_is_too_short() {
        let (mut scaler, mut now) = (new_scaler(ELECTION), Time::ZERO);
        let notices = pass(&mut scaler, &mut now, ms(10_000), ms(600));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
        let notices: Vec<_> = notices.iter().map(ToString::to_string).collect();
        assert_eq!(
            notices,
            [
                "election_timeout 150ms is too short for a round trip of 600ms to node 3: set it to 1.8s or more"
            ]
        );
        let later_notices = pass(&mut scaler, &mut now, ms(10_000), ms(40));
        assert!(later_notices.is_empty());
    }
}
