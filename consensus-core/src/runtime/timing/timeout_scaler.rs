//! Adaptive timeouts: computes the factor by which a node *stretches* its protocol's timer delays
//! when round trips are long.
//!
//! The transport measures the round trip to each peer, even before any election. The slowest path
//! to a voter that [may soon be needed](crate::protocol::round_trip) determines the factor. The
//! factors of a group's nodes need not be equal; see
//! [`Algorithm::timeouts`](crate::Algorithm::timeouts).
//!
//! A path counts as slower only after it has been slower for at least half a second, so a burst in
//! a queue or a briefly paused process stretches nothing. A faster path counts immediately, also
//! for [pending timers](crate::runtime::timing::stretched_timers).
//! Measurements from before a group quiesced are stale when it wakes, so only the first new sample
//! counts then.
//!
//! A full link that drops packets adds its [delay](crate::runtime::Transport::congestion_delay) at once,
//! also to pending timers.
//!
//! If a protocol's heartbeats wait for the disk, two of this node's sync times are added to the
//! round trip, one for each end. The timeouts already allow for a disk of ordinary speed, so only
//! the excess counts. A single slow sync stretches nothing. A hung disk completes no sync, and its
//! node falls silent.
//!
//! On a node with many groups, the number of [awake](crate::runtime::status::awake) groups adds to the round trip
//! too. Only this term also makes heartbeats less frequent, since the other members run about as
//! many groups. A member that runs far fewer takes over as leader, which relieves this node.
//!
//! Timeouts that an operator changes at run time are applied here too; see [`crate::runtime::timing::timeouts`].

use crate::{
    Members, NodeId, Time, Timeouts,
    protocol::round_trip::{ROUND_TRIP_MAX, RoundTripChoice},
    runtime::{
        status::awake::AwakeRegistration,
        timing::{recent_minimum::RecentMinimum, timeouts::ConfiguredTimeouts},
    },
    service::Group,
};
use alloc::{sync::Arc, vec::Vec};
use core::time::Duration;
use tokio::sync::watch;

/// The interval between two samples of the transport's round trips.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The same for its congestion delays. Multi-Paxos gives up a peer after two rounds of this length.
const CONGESTION_INTERVAL: Duration = Duration::from_millis(50);
/// A path's round trip is the minimum over the last one to two windows of this length.
const ROUND_TRIP_WINDOW_MS: u64 = 500;
/// How long the last sync times stay valid. An idle node has no newer ones, and its disk may have
/// recovered.
const SYNC_SAMPLE_TTL: Duration = Duration::from_secs(60);
/// A round trip must be too long for this whole time before a warning is logged.
const WARNING_DELAY: Duration = Duration::from_secs(2);

/// The recent round trips to one peer, as smoothed by the transport.
#[derive(Clone, Copy, Debug)]
struct PeerPath {
    peer: NodeId,
    round_trips: RecentMinimum<ROUND_TRIP_WINDOW_MS>,
    congestion_delay: Duration,
}

impl PeerPath {
    fn new(peer: NodeId, now: Time, round_trip: Duration) -> Self {
        let mut round_trips = RecentMinimum::default();
        round_trips.add(now, round_trip);
        Self { peer, round_trips, congestion_delay: Duration::ZERO }
    }

    fn round_trip(&self) -> Duration {
        self.round_trips.get()
    }

    /// The time that timeouts allow for a response.
    fn allowance(&self) -> Duration {
        self.round_trip() + self.congestion_delay
    }
}

/// A warning that a timeout is too short for the measured round trip.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::runtime) struct TimeoutWarning {
    pub(in crate::runtime) timeouts: Timeouts,
    pub(in crate::runtime) peer: NodeId,
    pub(in crate::runtime) round_trip: Duration,
    /// The time of the two disk writes, or zero if the timeouts already allow for it.
    pub(in crate::runtime) disk_write_time: Duration,
}

impl core::fmt::Display for TimeoutWarning {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let Self { timeouts, peer, round_trip, disk_write_time } = self;
        let (option_name, configured_timeout) = (timeouts.option(), timeouts.value());
        // Round up to a value that an operator would write.
        let round_up = |duration: Duration, step_ms: u64| {
            let steps = (duration.as_millis() as u64).div_ceil(step_ms);
            Duration::from_millis(steps * step_ms)
        };
        let needed_timeout = round_up(timeouts.needed(*round_trip + *disk_write_time), 50);
        let round_trip = round_up(*round_trip, 1);
        write!(
            f,
            "{option_name} {configured_timeout:?} is too short for a round trip of {round_trip:?} to node {peer}"
        )?;
        if disk_write_time.as_millis() > 0 {
            let disk_write_time = round_up(*disk_write_time, 1);
            write!(f, " and disk writes of {disk_write_time:?}")?;
        }
        f.write_str(": ")?;
        if timeouts.are_stretched() {
            write!(f, "it adapts only up to {ROUND_TRIP_MAX:?}; ")?;
        }
        write!(f, "set it to {needed_timeout:?} or more")
    }
}

/// The factors by which one node scales its protocol's timer delays.
#[derive(Debug)]
pub(in crate::runtime) struct TimeoutScaler {
    /// `None` if the protocol's timeouts must not be adjusted.
    configured_timeouts: Option<ConfiguredTimeouts>,
    initial_members: Members,
    membership: watch::Receiver<Option<Arc<Group>>>,
    /// `None` if the group is the only one on its node, or is not a replicated log.
    pub(in crate::runtime) awake_registration: Option<AwakeRegistration>,
    pub(in crate::runtime) round_trip_choice: RoundTripChoice,
    /// The leader that the protocol knew at the last sample.
    pub(in crate::runtime) leader: Option<NodeId>,
    paths: Vec<PeerPath>,
    next_sample_at: Time,
    congestion_sampled_at: Time,
    /// The longest recent congestion delay, and when it was last reached. A delay that comes and goes
    /// must not postpone a timer for ever.
    congestion_peak: (Duration, Time),
    timeout_factor: f64,
    /// The factor by which the number of awake groups lengthens heartbeat periods.
    period_factor: f64,
    /// The round trip to which the timeouts are currently adapted.
    adapted_round_trip: Duration,
    /// See [`Self::round_trip`].
    round_trip: Duration,
    /// The durations of the last two syncs, newest first.
    recent_sync_times: [Duration; 2],
    /// When the last sync completed.
    last_sync_at: Time,
    /// Since when the round trip has been too long.
    too_slow_since: Option<Time>,
    has_warned: bool,
}

impl TimeoutScaler {
    pub(in crate::runtime) fn new(
        configured_timeouts: Option<ConfiguredTimeouts>,
        initial_members: Members,
        membership: watch::Receiver<Option<Arc<Group>>>,
    ) -> Self {
        Self {
            configured_timeouts,
            initial_members,
            membership,
            awake_registration: None,
            round_trip_choice: RoundTripChoice::default(),
            leader: None,
            paths: Vec::new(),
            next_sample_at: Time::ZERO,
            congestion_sampled_at: Time::ZERO,
            congestion_peak: (Duration::ZERO, Time::ZERO),
            timeout_factor: 1.0,
            period_factor: 1.0,
            adapted_round_trip: Duration::ZERO,
            round_trip: Duration::ZERO,
            recent_sync_times: [Duration::ZERO; 2],
            last_sync_at: Time::ZERO,
            too_slow_since: None,
            has_warned: false,
        }
    }

    /// Records a completed sync. `written_at` is when the newest forced write that it covers was
    /// submitted. The time that this write spent waiting for the previous sync is excluded, or one
    /// slow sync would look like two.
    #[inline]
    pub(in crate::runtime) fn on_synced(&mut self, now: Time, written_at: Time) {
        let sync_time = now.since(written_at.max(self.last_sync_at));
        (self.recent_sync_times, self.last_sync_at) = ([sync_time, self.recent_sync_times[0]], now);
    }

    /// Records whether the group is awake. Called after each batch.
    #[inline]
    pub(in crate::runtime) fn set_awake(&mut self, is_awake: bool) {
        if let Some(awake_registration) = &mut self.awake_registration {
            awake_registration.set_awake(is_awake);
            if !is_awake {
                self.period_factor = 1.0;
            }
        }
    }

    /// Whether the next sample is due.
    #[inline]
    pub(in crate::runtime) fn is_due(&self, now: Time) -> bool {
        self.next_sample_at <= now && self.configured_timeouts.is_some()
    }

    /// When a node without input takes its next sample. Like heartbeats, these samples become less
    /// frequent when many groups are awake.
    pub(in crate::runtime) fn resample_at(&self) -> Time {
        self.next_sample_at + scale_duration(SAMPLE_INTERVAL, self.period_factor)
    }

    /// Whether the round trip adds more to `delay` than the time until such a sample.
    #[inline]
    pub(in crate::runtime) fn is_worth_resampling(&self, delay: Duration) -> bool {
        self.timeout_factor > 1.0
            && self.configured_timeouts.as_ref().is_some_and(|configured_timeouts| {
                let factor = configured_timeouts.timeouts().stretch(self.adapted_round_trip);
                scale_duration(delay, factor).saturating_sub(delay) > 2 * SAMPLE_INTERVAL
            })
    }

    /// Updates the congestion delay of each known path, for the next [`measure`](Self::measure). A
    /// longer delay makes that due at once. Returns the time of the previous sample and the rise, if the
    /// delay is longer than it has been lately.
    #[inline]
    pub(in crate::runtime) fn sample_congestion(
        &mut self,
        now: Time,
        delay_of: impl Fn(NodeId) -> Duration,
    ) -> Option<(Time, Duration)> {
        if now < self.congestion_sampled_at + CONGESTION_INTERVAL {
            return None;
        }
        let previous_sample_at = core::mem::replace(&mut self.congestion_sampled_at, now);
        for path in &mut self.paths {
            let delay = delay_of(path.peer).min(ROUND_TRIP_MAX);
            if delay > path.congestion_delay {
                self.next_sample_at = now;
            }
            path.congestion_delay = delay;
        }
        let delay = self.paths.iter().map(|path| path.congestion_delay).max()?;
        let (peak_delay, reached_at) = self.congestion_peak;
        if delay >= peak_delay || now.since(reached_at) >= ROUND_TRIP_MAX {
            self.congestion_peak = (delay, now);
        }
        let are_stretched = self.configured_timeouts.as_ref()?.timeouts().are_stretched();
        (are_stretched && delay > peak_delay).then(|| (previous_sample_at, delay - peak_delay))
    }

    /// Updates the factors from the transport's round trips to all connected peers. Returns a
    /// warning to log, at most once per incarnation and timeout setting.
    pub(in crate::runtime) fn measure(
        &mut self,
        now: Time,
        round_trips: &[(NodeId, Duration)],
    ) -> Option<TimeoutWarning> {
        self.next_sample_at = now + SAMPLE_INTERVAL;
        let configured_timeouts = self.configured_timeouts.as_mut()?;
        if configured_timeouts.poll_change(now) {
            // The new value may be too short as well.
            (self.too_slow_since, self.has_warned) = (None, false);
        }
        let timeouts = configured_timeouts.timeouts();
        let awake_registration = self.awake_registration.as_mut();
        let queueing_delay = awake_registration
            .map_or(Duration::ZERO, |awake_registration| awake_registration.queueing_delay(now));
        let factor_for = |round_trip: Duration| {
            timeouts.stretch((round_trip + queueing_delay).min(ROUND_TRIP_MAX))
        };
        self.timeout_factor = factor_for(self.adapted_round_trip);
        // Raise the period gradually, because the other members may notice the load later. A group
        // that one request has woken must also quiesce again soon, or the many awake groups would
        // keep each other awake.
        self.period_factor = factor_for(Duration::ZERO).min(2.0 * self.period_factor);
        self.paths.retain(|path| round_trips.iter().any(|(peer, _)| *peer == path.peer));
        for (peer, round_trip) in round_trips {
            match self.paths.iter_mut().find(|path| path.peer == *peer) {
                Some(path) => path.round_trips.add(now, *round_trip),
                None => self.paths.push(PeerPath::new(*peer, now, *round_trip)),
            }
        }
        // If no voter is connected, the last known value is the best estimate.
        let (voter_count, voter_paths) = self.voter_paths();
        let slowest_path = voter_paths.iter().max_by_key(|path| path.round_trip())?;
        let (peer, round_trip) = (slowest_path.peer, slowest_path.round_trip());
        let leader_round_trip = self.leader.map(|leader| {
            let leader_path = voter_paths.iter().find(|path| path.peer == leader);
            leader_path.map_or(Duration::ZERO, PeerPath::allowance)
        });
        let mut voter_round_trips: Vec<_> = voter_paths.iter().map(PeerPath::allowance).collect();
        let needed_round_trip = self.round_trip_choice.choose(
            now,
            &mut voter_round_trips,
            voter_count,
            leader_round_trip,
        );
        let max_round_trip = timeouts.round_trip_max();
        let disk_write_time = match 2 * self.sync_time(now) {
            disk_write_time if timeouts.wait_for_disks() && disk_write_time > max_round_trip => {
                disk_write_time
            }
            _ => Duration::ZERO,
        };
        let disk_excess = disk_write_time.saturating_sub(max_round_trip);
        let response_time = round_trip + disk_excess;
        self.round_trip = response_time.min(ROUND_TRIP_MAX);
        self.adapted_round_trip = (needed_round_trip + disk_excess).min(ROUND_TRIP_MAX);
        self.timeout_factor = factor_for(self.adapted_round_trip);
        let tolerated_round_trip = match timeouts.are_stretched() {
            true => timeouts.round_trip_max().max(ROUND_TRIP_MAX),
            false => timeouts.round_trip_max(),
        };
        if response_time <= tolerated_round_trip {
            self.too_slow_since = None;
            return None;
        }
        let too_slow_since = *self.too_slow_since.get_or_insert(now);
        if self.has_warned || now.since(too_slow_since) < WARNING_DELAY {
            return None;
        }
        self.has_warned = true;
        Some(TimeoutWarning { timeouts, peer, round_trip, disk_write_time })
    }

    /// The shorter of the last two syncs. Zero if they are outdated.
    fn sync_time(&self, now: Time) -> Duration {
        let [newest, previous] = self.recent_sync_times;
        let is_current = now.since(self.last_sync_at) < SYNC_SAMPLE_TTL;
        if is_current { newest.min(previous) } else { Duration::ZERO }
    }

    /// The number of voters, and the paths to the connected ones. Learners take no part in
    /// decisions.
    fn voter_paths(&self) -> (usize, Vec<PeerPath>) {
        let membership = self.membership.borrow();
        let is_voter = |peer| match &*membership {
            Some(membership) => membership.is_voter(peer),
            None => self.initial_members.contains(peer),
        };
        let voter_paths = self.paths.iter().filter(|path| is_voter(path.peer));
        let voter_count = match &*membership {
            Some(membership) => membership.members.voters.len(),
            None => self.initial_members.count(),
        };
        (voter_count, voter_paths.copied().collect())
    }

    /// The round trip to which the timeouts are adapted.
    pub(in crate::runtime) const fn adapted_round_trip(&self) -> Duration {
        self.adapted_round_trip
    }

    /// The longest round trip to a voter, including the excess of slow disks and capped at
    /// [`ROUND_TRIP_MAX`]. Zero if none has been measured.
    pub(in crate::runtime) const fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Scales a timeout by the operator's setting and the measured round trip.
    #[inline]
    pub(in crate::runtime) fn scale_timeout(&self, delay: Duration) -> Duration {
        let configured_factor =
            self.configured_timeouts.as_ref().map_or(1.0, ConfiguredTimeouts::timeout_factor);
        scale_duration(delay, configured_factor * self.timeout_factor)
    }

    /// Scales a period that other nodes rely on, such as the heartbeat interval. It exceeds the
    /// protocol's own value only if many groups are awake.
    #[inline]
    pub(in crate::runtime) fn scale_period(&self, period: Duration) -> Duration {
        let configured_factor =
            self.configured_timeouts.as_ref().map_or(1.0, ConfiguredTimeouts::period_factor);
        scale_duration(period, configured_factor * self.period_factor)
    }
}

/// Multiplies `delay` by `factor`, without any rounding error if the factor is 1.
#[inline]
fn scale_duration(delay: Duration, factor: f64) -> Duration {
    if factor == 1.0 { delay } else { delay.mul_f64(factor) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::AwakeGroups;
    use alloc::string::ToString;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    const ELECTION_TIMEOUTS: Timeouts = Timeouts::fixed("election_timeout", ms(150), ms(50));
    const NEAR_PEER: (NodeId, Duration) = (NodeId(2), ms(1));

    fn new_scaler(timeouts: Timeouts) -> TimeoutScaler {
        let initial_members = Members::new([1, 2, 3].map(NodeId)).expect("three members");
        let configured_timeouts = ConfiguredTimeouts::new(timeouts, watch::channel(timeouts).1);
        TimeoutScaler::new(Some(configured_timeouts), initial_members, watch::channel(None).1)
    }

    /// Samples `round_trip` to node 3 for `duration`, at a node's usual interval. Returns the
    /// warnings.
    fn sample_for(
        scaler: &mut TimeoutScaler,
        now: &mut Time,
        duration: Duration,
        round_trip: Duration,
    ) -> Vec<TimeoutWarning> {
        let end_time = *now + duration;
        let mut warnings = Vec::new();
        while *now < end_time {
            assert!(scaler.is_due(*now));
            warnings.extend(scaler.measure(*now, &[NEAR_PEER, (NodeId(3), round_trip)]));
            *now = *now + SAMPLE_INTERVAL;
        }
        warnings
    }

    #[test]
    fn the_slowest_voter_counts_from_the_first_measurement_on() {
        let mut scaler = new_scaler(ELECTION_TIMEOUTS.stretched_when(true));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
        scaler.measure(Time::ZERO, &[NEAR_PEER]);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
        // Node 9 is not a member, so its round trip does not count.
        let round_trips = [NEAR_PEER, (NodeId(3), ms(600)), (NodeId(9), ms(900))];
        scaler.measure(Time::ZERO, &round_trips);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(1_800));
        // Node 3 has failed, so the timeouts need not allow for it.
        scaler.measure(Time::ZERO, &[NEAR_PEER]);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
        // No peer is connected any more.
        scaler.measure(Time::ZERO, &[(NodeId(3), ms(600))]);
        scaler.measure(Time::ZERO, &[]);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(1_800));
    }

    #[test]
    fn a_burst_scales_no_timeout_but_a_slower_path_does_within_a_second() {
        let (mut scaler, mut now) =
            (new_scaler(ELECTION_TIMEOUTS.stretched_when(true)), Time::ZERO);
        sample_for(&mut scaler, &mut now, ms(3_000), ms(2));
        sample_for(&mut scaler, &mut now, ms(400), ms(600));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150), "a burst");
        sample_for(&mut scaler, &mut now, ms(1_000), ms(2));
        sample_for(&mut scaler, &mut now, ms(1_100), ms(600));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(1_800), "another way");
        sample_for(&mut scaler, &mut now, ms(100), ms(2));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150), "short again");
    }

    /// A quiesced leader sets no timers and samples no round trips. It used to step down at the
    /// next request.
    #[test]
    fn a_path_that_slowed_during_quiescence_counts_when_the_group_wakes() {
        let (mut scaler, mut now) =
            (new_scaler(ELECTION_TIMEOUTS.stretched_when(true)), Time::ZERO);
        sample_for(&mut scaler, &mut now, ms(3_000), ms(10));
        now = now + Duration::from_secs(3_600);
        sample_for(&mut scaler, &mut now, SAMPLE_INTERVAL, ms(600));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(1_800));
    }

    #[test]
    fn congestion_scales_timeouts_but_is_not_reported_as_the_round_trip() {
        let (mut scaler, mut now) =
            (new_scaler(ELECTION_TIMEOUTS.stretched_when(true)), Time::ZERO);
        sample_for(&mut scaler, &mut now, ms(1_000), ms(50));
        for (delay_ms, expected_timeout) in [(150, ms(600)), (0, ms(150))] {
            scaler.sample_congestion(now, |_| ms(delay_ms));
            sample_for(&mut scaler, &mut now, SAMPLE_INTERVAL, ms(50));
            assert_eq!(scaler.scale_timeout(ms(150)), expected_timeout);
            assert_eq!(scaler.round_trip(), ms(50));
        }
    }

    #[test]
    fn only_a_longer_congestion_delay_makes_a_sample_due_early() {
        let mut scaler = new_scaler(ELECTION_TIMEOUTS.stretched_when(true));
        let round_trips = [(NodeId(2), ms(1))];
        let mut now = Time::ZERO;
        for (delay_ms, is_due) in [(60, true), (60, false), (0, false)] {
            scaler.measure(now, &round_trips);
            now = now + CONGESTION_INTERVAL;
            scaler.sample_congestion(now, |_| ms(delay_ms));
            assert_eq!(scaler.is_due(now), is_due, "{delay_ms} ms");
        }
    }

    #[test]
    fn a_delay_that_comes_and_goes_postpones_pending_timers_once() {
        let mut scaler = new_scaler(ELECTION_TIMEOUTS.stretched_when(true));
        let mut now = Time::ZERO;
        scaler.measure(now, &[NEAR_PEER]);
        for (delay_ms, rise_ms) in [(60, Some(60)), (0, None), (60, None), (200, Some(140))] {
            let previous_sample_at = now;
            now = now + CONGESTION_INTERVAL;
            let expected_rise = rise_ms.map(|rise_ms| (previous_sample_at, ms(rise_ms)));
            assert_eq!(scaler.sample_congestion(now, |_| ms(delay_ms)), expected_rise);
        }
    }

    #[test]
    fn slow_syncs_scale_timeouts_if_heartbeats_wait_for_the_disk() {
        let timeouts = ELECTION_TIMEOUTS.stretched_when(true);
        for (timeouts, slow_disk_timeout) in
            [(timeouts, ms(150)), (timeouts.behind_disks(), ms(1_050))]
        {
            let (mut scaler, mut now) = (new_scaler(timeouts), Time::ZERO);
            // The last case is a disk of ordinary speed.
            for (sync_ms, expected_timeout) in
                [(200, ms(150)), (200, slow_disk_timeout), (300, slow_disk_timeout), (40, ms(150))]
            {
                let written_at = now;
                now = now + ms(sync_ms);
                scaler.on_synced(now, written_at);
                scaler.measure(now, &[(NodeId(2), Duration::ZERO)]);
                assert_eq!(
                    scaler.scale_timeout(ms(150)),
                    expected_timeout,
                    "{timeouts:?} after {sync_ms} ms"
                );
            }
        }
    }

    #[test]
    fn writes_queued_behind_one_slow_sync_scale_no_timeout() {
        let mut scaler = new_scaler(ELECTION_TIMEOUTS.stretched_when(true).behind_disks());
        let time_at_ms = |millis| Time::ZERO + ms(millis);
        scaler.on_synced(time_at_ms(500), time_at_ms(0));
        scaler.on_synced(time_at_ms(505), time_at_ms(10));
        scaler.measure(time_at_ms(505), &[NEAR_PEER]);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
    }

    #[test]
    fn an_idle_node_forgets_that_its_disk_was_slow() {
        let mut scaler = new_scaler(ELECTION_TIMEOUTS.stretched_when(true).behind_disks());
        let (time_at_ms, round_trips) =
            (|millis| Time::ZERO + ms(millis), [(NodeId(2), Duration::ZERO)]);
        scaler.on_synced(time_at_ms(200), time_at_ms(0));
        scaler.on_synced(time_at_ms(400), time_at_ms(200));
        scaler.measure(time_at_ms(400), &round_trips);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(1_050));
        scaler.measure(time_at_ms(400) + SYNC_SAMPLE_TTL, &round_trips);
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
    }

    #[test]
    fn the_short_timeout_warning_includes_the_disk_write_time() {
        let (mut scaler, mut now) = (new_scaler(ELECTION_TIMEOUTS.behind_disks()), Time::ZERO);
        for _ in 0..2 {
            let written_at = now;
            now = now + ms(200);
            scaler.on_synced(now, written_at);
        }
        let warnings = sample_for(&mut scaler, &mut now, ms(10_000), ms(2));
        let warnings: Vec<_> = warnings.iter().map(ToString::to_string).collect();
        assert_eq!(
            warnings,
            [
                "election_timeout 150ms is too short for a round trip of 2ms to node 3 and disk writes of 400ms: set it to 1.25s or more"
            ]
        );
    }

    /// Without this, 10,000 groups that started together took a minute to elect their leaders.
    #[test]
    fn many_awake_groups_scale_default_timeouts_and_heartbeats() {
        let scaled_timeouts =
            |scaler: &TimeoutScaler| (scaler.scale_timeout(ms(150)), scaler.scale_period(ms(50)));
        let unscaled_timeouts = (ms(150), ms(50));
        for (timeouts, expected_under_load) in [
            (ELECTION_TIMEOUTS.stretched_when(true), (ms(3_000), ms(1_000))),
            (ELECTION_TIMEOUTS, unscaled_timeouts),
        ] {
            let (mut scaler, mut now) = (new_scaler(timeouts), Time::ZERO);
            let awake_groups = AwakeGroups::default();
            scaler.awake_registration = Some(awake_groups.register());
            let mut other_groups: Vec<_> = (0..5_000).map(|_| awake_groups.register()).collect();
            // This must hold before any peer is connected, or all groups would send their first
            // attempts as soon as one is.
            scaler.measure(now, &[]);
            assert_eq!(scaler.scale_timeout(ms(150)), expected_under_load.0);
            now = now + SAMPLE_INTERVAL;
            let warnings = sample_for(&mut scaler, &mut now, ms(5_000), ms(1));
            assert!(warnings.is_empty(), "no link is too slow");
            assert_eq!(scaled_timeouts(&scaler).1, expected_under_load.1);
            // After quiescence, the first heartbeats are sent promptly.
            scaler.set_awake(false);
            scaler.set_awake(true);
            sample_for(&mut scaler, &mut now, SAMPLE_INTERVAL, ms(1));
            assert_eq!(scaled_timeouts(&scaler).1, expected_under_load.1.min(ms(100)));
            other_groups.truncate(200);
            sample_for(&mut scaler, &mut now, ms(5_000), ms(1));
            assert_eq!(scaled_timeouts(&scaler), unscaled_timeouts);
        }
    }

    #[test]
    fn timeout_scaling_is_capped() {
        let (mut scaler, mut now) =
            (new_scaler(ELECTION_TIMEOUTS.stretched_when(true)), Time::ZERO);
        let warnings = sample_for(&mut scaler, &mut now, ms(5_000), ms(30_000));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(6_000));
        assert_eq!(warnings.len(), 1);
    }

    #[test]
    fn an_explicit_timeout_is_not_scaled_and_warns_once_if_too_short() {
        let (mut scaler, mut now) = (new_scaler(ELECTION_TIMEOUTS), Time::ZERO);
        let warnings = sample_for(&mut scaler, &mut now, ms(10_000), ms(600));
        assert_eq!(scaler.scale_timeout(ms(150)), ms(150));
        let warnings: Vec<_> = warnings.iter().map(ToString::to_string).collect();
        assert_eq!(
            warnings,
            [
                "election_timeout 150ms is too short for a round trip of 600ms to node 3: set it to 1.8s or more"
            ]
        );
        let later_warnings = sample_for(&mut scaler, &mut now, ms(10_000), ms(40));
        assert!(later_warnings.is_empty());
    }
}
