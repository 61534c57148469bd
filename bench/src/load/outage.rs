//! Length of the outage after each fault.

use crate::recorder::Kind;
use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// A client that starts an operation within this time of its previous one counts as waiting
/// continuously.
const MAX_CONTINUOUS_WAIT_GAP: Duration = Duration::from_millis(10);

/// Tracks the outage after each fault. An outage ends when every group serves again. Times are
/// relative to the start of the run.
///
/// A fault with immediate effect, such as a kill, causes one outage, which lasts until an operation
/// that began after the fault completes. A fault with delayed effect, such as a restart, may
/// interrupt service at any later time. Its outage is the longest period in which a group completed
/// nothing although it had requests.
///
/// Outages are measured as the clients experience them. A probe at a surviving node may succeed
/// while all measured clients still wait for a dead node; the outage then lasts until one of them
/// is served.
///
/// Only a write proves that the nodes have recovered. A leader without a quorum serves reads until
/// its lease expires, so the outage of reads may begin later than that of writes.
pub struct Outages {
    fault_count: usize,
    observations: Mutex<Vec<FaultObservations>>,
}

/// A period of unavailability after a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Away {
    /// Its start.
    pub since: Duration,
    /// Its duration.
    pub lasted: Duration,
}

/// The operations of one kind from one site.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Traffic {
    /// The index of the site, or `None` for all clients.
    pub site: Option<usize>,
    /// Reads or writes.
    pub kind: Kind,
}

impl Traffic {
    const WRITES: Self = Self::new(None, Kind::Write);
    const READS: Self = Self::new(None, Kind::Read);

    /// The operations of this kind from `site`, or from all clients.
    #[must_use]
    pub const fn new(site: Option<usize>, kind: Kind) -> Self {
        Self { site, kind }
    }
}

/// The observations after one fault.
#[derive(Clone)]
struct FaultObservations {
    times: FaultTimes,
    /// The writes of all clients, together with the probes.
    writes: Vec<GroupActivity>,
    has_client_writes: bool,
    /// Every other traffic that has occurred.
    other_traffic: Vec<(Traffic, Vec<GroupActivity>)>,
}

#[derive(Clone, Copy, Default)]
struct FaultTimes {
    /// When a fault with delayed effect began.
    armed_at: Option<Duration>,
    /// When it had taken effect.
    injected_at: Option<Duration>,
    /// When the next fault began.
    next_fault_at: Option<Duration>,
}

/// A group's activity since a fault.
#[derive(Clone, Default)]
struct GroupActivity {
    /// When it first completed an operation that began after the fault.
    recovered_at: Option<Duration>,
    /// When its last operation completed. `longest_outage` is the longest outage so far.
    last_completed_at: Duration,
    longest_outage: Away,
    /// Gaps between completions that are longer than `longest_outage`. They are not yet known to be
    /// outages: there may have been no requests, or an operation that began then may still be in
    /// flight.
    candidate_gaps: Vec<Away>,
    /// The earliest start of an operation that failed since the last completion.
    first_failed_start: Option<Duration>,
    /// The latest start of an operation that failed.
    last_failed_start: Option<Duration>,
    /// The latest time at which a client gave up an operation.
    last_failed_end: Option<Duration>,
    /// Until when measured clients kept waiting after `recovered_at`.
    clients_waited_until: Option<Duration>,
    /// Whether a measured client has completed an operation since `recovered_at`.
    clients_resumed: bool,
}

impl GroupActivity {
    /// When the outage ended for the measured clients.
    fn client_recovery_time(&self) -> Option<Duration> {
        self.recovered_at.max(self.clients_waited_until)
    }

    /// Extends the outage by a client's operation that was pending when the outage seemed to end.
    fn record_client_wait(&mut self, started_at: Duration, ended_at: Duration, is_done: bool) {
        if self.clients_resumed && is_done {
            // Threads may report their operations out of order.
            self.clients_waited_until = self.clients_waited_until.min(Some(ended_at));
        }
        let Some(until) = self.client_recovery_time().filter(|_| !self.clients_resumed) else {
            return;
        };
        if started_at <= until + MAX_CONTINUOUS_WAIT_GAP {
            self.clients_waited_until = Some(until.max(ended_at));
        }
        self.clients_resumed = is_done;
    }

    fn record_recovery(&mut self, now: Duration) {
        self.recovered_at =
            Some(self.recovered_at.map_or(now, |recovered_at| recovered_at.min(now)));
    }

    fn record_failure(&mut self, started_at: Duration, ended_at: Duration) {
        self.last_failed_start = self.last_failed_start.max(Some(started_at));
        self.last_failed_end = self.last_failed_end.max(Some(ended_at));
        self.first_failed_start = Some(
            self.first_failed_start.map_or(started_at, |failed_start| failed_start.min(started_at)),
        );
    }

    fn record_success(
        &mut self,
        fault_times: FaultTimes,
        started_at: Duration,
        ended_at: Duration,
    ) {
        if fault_times.injected_at.is_some_and(|injected_at| started_at >= injected_at) {
            self.record_recovery(ended_at);
        }
        let Some(armed_at) = fault_times.armed_at else {
            return;
        };
        // After service has resumed, further gaps belong to the next fault.
        let until = match (fault_times.next_fault_at, self.recovered_at) {
            (Some(next_fault_at), Some(recovered_at)) => {
                ended_at.min(next_fault_at.max(recovered_at))
            }
            _ => ended_at,
        };
        let since = self.last_completed_at.max(armed_at);
        let duration = until.saturating_sub(since);
        if duration > self.longest_outage.lasted {
            self.candidate_gaps.push(Away { since, lasted: duration });
        }
        let first_request_at = self
            .first_failed_start
            .take()
            .map_or(started_at, |failed_start| failed_start.min(started_at));
        for gap in &self.candidate_gaps {
            let since = gap.since.max(first_request_at);
            let duration = (gap.since + gap.lasted).saturating_sub(since);
            if duration > self.longest_outage.lasted {
                self.longest_outage = Away { since, lasted: duration };
            }
        }
        let longest_outage = self.longest_outage.lasted;
        self.candidate_gaps.retain(|gap| gap.lasted > longest_outage);
        self.last_completed_at = self.last_completed_at.max(ended_at);
    }
}

impl FaultObservations {
    /// The state of each group for this traffic, if there was any.
    fn groups(&self, traffic: Traffic) -> Option<&[GroupActivity]> {
        if traffic == Traffic::WRITES {
            return Some(&self.writes);
        }
        let (_, groups) = self.other_traffic.iter().find(|(other, _)| *other == traffic)?;
        Some(groups)
    }

    fn groups_mut(&mut self, traffic: Traffic) -> &mut [GroupActivity] {
        if traffic == Traffic::WRITES {
            self.has_client_writes = true;
            return &mut self.writes;
        }
        let index = self.other_traffic.iter().position(|(other, _)| *other == traffic);
        let index = index.unwrap_or_else(|| {
            self.other_traffic.push((traffic, vec![GroupActivity::default(); self.writes.len()]));
            self.other_traffic.len() - 1
        });
        &mut self.other_traffic[index].1
    }

    fn record(
        &mut self,
        traffic: Traffic,
        group: usize,
        (started_at, ended_at): (Duration, Duration),
        is_done: bool,
    ) {
        let (mut times, writes_recovered_at) = (self.times, self.writes[group].recovered_at);
        if traffic.kind == Kind::Read && times.armed_at.is_none() {
            // Until the nodes have recovered, any fault may have a delayed effect on reads.
            (times.armed_at, times.next_fault_at) = (times.injected_at, writes_recovered_at);
        }
        let activity = &mut self.groups_mut(traffic)[group];
        // From then on, the outage lasts only while this traffic is waiting.
        if let Some(writes_recovered_at) = writes_recovered_at {
            activity.record_recovery(writes_recovered_at);
        }
        match is_done {
            true => activity.record_success(times, started_at, ended_at),
            false => activity.record_failure(started_at, ended_at),
        }
        activity.record_client_wait(started_at, ended_at, is_done);
    }

    /// The outage of one group, which committed a write again at `writes_recovered_at`. `None` if it still
    /// lasted when the run ended.
    fn group_outage(
        &self,
        group: &GroupActivity,
        writes_recovered_at: Option<Duration>,
    ) -> Option<Away> {
        let FaultTimes { armed_at, injected_at, next_fault_at } = self.times;
        let (since, recovered_at) =
            (injected_at?, group.client_recovery_time().or(writes_recovered_at));
        let has_failed_last = group.last_failed_start > Some(group.last_completed_at);
        let is_ongoing = match armed_at {
            None => writes_recovered_at.is_none() && has_failed_last,
            Some(_) if recovered_at.is_some() => next_fault_at.is_none() && has_failed_last,
            // The fault may have taken effect after the clients had stopped.
            Some(armed_at) => group.last_failed_end > Some(group.last_completed_at.max(armed_at)),
        };
        if is_ongoing || armed_at.is_some() {
            return (!is_ongoing).then_some(group.longest_outage);
        }
        let duration = recovered_at?.saturating_sub(since);
        Some(longer_outage(group.longest_outage, Away { since, lasted: duration }))
    }

    fn outage(&self, traffic: Traffic) -> Option<Away> {
        let groups = self.groups(traffic)?;
        // The nodes serve other sites, but every operation of this one has failed since.
        if let ([only_group], Some(_)) = (groups, traffic.site)
            && only_group.clients_waited_until.is_some()
            && !only_group.clients_resumed
        {
            return None;
        }
        groups.iter().zip(&self.writes).try_fold(Away::default(), |longest, (group, writes)| {
            Some(longer_outage(longest, self.group_outage(group, writes.recovered_at)?))
        })
    }
}

/// The longer outage, or the second of two equal ones.
fn longer_outage(first: Away, second: Away) -> Away {
    std::cmp::max_by_key(first, second, |gap| gap.lasted)
}

impl Outages {
    /// No fault has taken effect yet.
    pub fn new(fault_count: usize, group_count: usize) -> Self {
        let observations = FaultObservations {
            times: FaultTimes::default(),
            writes: vec![GroupActivity::default(); group_count],
            has_client_writes: false,
            other_traffic: Vec::new(),
        };
        Self { fault_count, observations: Mutex::new(vec![observations; fault_count]) }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<FaultObservations>> {
        self.observations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether there are no faults.
    pub const fn is_empty(&self) -> bool {
        self.fault_count == 0
    }

    /// Records the start of a fault with delayed effect. Call [`struck`](Self::struck) once it has
    /// taken effect.
    pub fn begins(&self, fault_index: usize, now: Duration) {
        let mut observations = self.lock();
        mark_next_fault(&mut observations, now);
        observations[fault_index].times.armed_at = Some(now);
    }

    /// A fault has taken effect.
    pub fn struck(&self, fault_index: usize, now: Duration) {
        let mut observations = self.lock();
        if observations[fault_index].times.armed_at.is_none() {
            mark_next_fault(&mut observations, now);
        }
        observations[fault_index].times.injected_at = Some(now);
    }

    /// Records the start and the end of a measured client's operation.
    pub(super) fn record(
        &self,
        traffic: Traffic,
        group: usize,
        times: (Duration, Duration),
        is_done: bool,
    ) {
        for observations in self.lock().iter_mut() {
            observations.record(Traffic::new(None, traffic.kind), group, times, is_done);
            if traffic.site.is_some() {
                observations.record(traffic, group, times, is_done);
            }
        }
    }

    /// A group has completed a write of a measured client.
    pub fn done(&self, group: usize, started_at: Duration, ended_at: Duration) {
        self.record(Traffic::WRITES, group, (started_at, ended_at), true);
    }

    /// A group has completed a probe.
    pub fn probed(&self, group: usize, started_at: Duration, ended_at: Duration) {
        for observations in self.lock().iter_mut() {
            observations.writes[group].record_success(observations.times, started_at, ended_at);
        }
    }

    /// Records that a client gave up a write, or that a coordinator aborted it because other
    /// nodes did not respond.
    pub fn undone(&self, group: usize, started_at: Duration, ended_at: Duration) {
        self.record(Traffic::WRITES, group, (started_at, ended_at), false);
    }

    /// The groups that have not served since a fault.
    pub fn waiting(&self, fault_index: usize) -> Vec<usize> {
        let observations = self.lock();
        let groups = observations[fault_index].writes.iter().enumerate();
        let waiting_groups = groups.filter(|(_, activity)| activity.recovered_at.is_none());
        waiting_groups.map(|(group, _)| group).collect()
    }

    /// Whether service has come back since a fault.
    pub fn is_back(&self, fault_index: usize) -> bool {
        let observations = self.lock();
        let mut groups = observations[fault_index].writes.iter();
        groups.all(|activity| activity.recovered_at.is_some())
    }

    /// The longer of the outages of writes and reads that a fault caused; `None` if either had not
    /// ended by the end of the run.
    pub fn away(&self, fault_index: usize) -> Option<Away> {
        let observations = &self.lock()[fault_index];
        let write_outage = observations.outage(Traffic::WRITES)?;
        match observations.groups(Traffic::READS) {
            Some(_) => Some(longer_outage(observations.outage(Traffic::READS)?, write_outage)),
            None => Some(write_outage),
        }
    }

    /// Whether the fault took effect, and the clients sent such operations.
    pub fn is_measured(&self, fault_index: usize, traffic: Traffic) -> bool {
        let observations = &self.lock()[fault_index];
        observations.times.injected_at.is_some()
            && match traffic {
                Traffic::WRITES => observations.has_client_writes,
                _ => observations.groups(traffic).is_some(),
            }
    }

    /// The outage of some of the operations; `None` if it had not ended by the end of the run, or
    /// was not [measured](Self::is_measured).
    pub fn of_traffic(&self, fault_index: usize, traffic: Traffic) -> Option<Away> {
        let observations = &self.lock()[fault_index];
        let gap = observations.outage(traffic)?;
        // If no operation of this kind was waiting, the clients of a closed loop may all have been
        // waiting with the other kind. Their outage then lasted beyond the nodes' recovery.
        let other_kind = match traffic.kind {
            Kind::Read => Kind::Write,
            Kind::Write => Kind::Read,
        };
        let other_outage = observations.outage(Traffic { kind: other_kind, ..traffic });
        let mut groups = observations.groups(traffic)?.iter();
        let had_no_waiting_client = observations.times.armed_at.is_none()
            && groups.all(|group| group.clients_waited_until.is_none());
        Some(
            other_outage
                .filter(|_| had_no_waiting_client)
                .map_or(gap, |other_outage| longer_outage(other_outage, gap)),
        )
    }

    /// The time from a fault until every group had committed a new write. `None` if one never did,
    /// and for a fault with delayed effect.
    pub fn nodes_recovered(&self, fault_index: usize) -> Option<Duration> {
        let FaultObservations { times, writes, .. } = &self.lock()[fault_index];
        let injected_at = times.injected_at.filter(|_| times.armed_at.is_none())?;
        let recovered_at = writes
            .iter()
            .try_fold(injected_at, |latest, group| Some(latest.max(group.recovered_at?)))?;
        Some(recovered_at - injected_at)
    }

    /// How long after a fault the nodes served again, if the measured clients took noticeably longer.
    pub fn served_earlier(&self, fault_index: usize) -> Option<Duration> {
        let recovery_time = self.nodes_recovered(fault_index)?;
        (recovery_time + MAX_CONTINUOUS_WAIT_GAP < self.away(fault_index)?.lasted)
            .then_some(recovery_time)
    }
}

/// Records the start of a new fault as the `next_fault_at` of all earlier ones.
fn mark_next_fault(all_observations: &mut [FaultObservations], now: Duration) {
    let fault_times = all_observations.iter_mut().map(|observations| &mut observations.times);
    for earlier_times in fault_times.filter(|fault_times| fault_times.injected_at.is_some()) {
        earlier_times.next_fault_at.get_or_insert(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn outage_duration(outages: &Outages, fault_index: usize) -> Option<Duration> {
        outages.away(fault_index).map(|gap| gap.lasted)
    }

    #[test]
    fn only_an_operation_started_after_a_fault_ends_its_outage() {
        let outages = Outages::new(2, 1);
        outages.done(0, ms(1), ms(2));
        outages.struck(0, ms(10));
        outages.done(0, ms(9), ms(11));
        assert_eq!(outage_duration(&outages, 0), None);
        outages.done(0, ms(50), ms(60));
        outages.done(0, ms(40), ms(55));
        outages.done(0, ms(70), ms(80));
        assert_eq!(outage_duration(&outages, 0), Some(ms(45)));
        assert!(outages.is_back(0) && !outages.is_back(1));
        assert_eq!(outage_duration(&outages, 1), None);
    }

    /// Paxos under `kill:leader` with four clients: the survivors serve immediately, but every client
    /// waits for the dead node until its timeout.
    #[test]
    fn a_probe_does_not_end_the_outage_of_clients_that_wait_for_a_dead_node() {
        let outages = Outages::new(1, 1);
        outages.struck(0, ms(100));
        outages.probed(0, ms(170), ms(178));
        assert!(outages.is_back(0));
        for _ in 0..4 {
            outages.undone(0, ms(99), ms(1_099));
        }
        outages.done(0, ms(1_100), ms(1_102));
        // A later timeout is not part of this outage.
        outages.undone(0, ms(1_100), ms(2_100));
        assert_eq!(outage_duration(&outages, 0), Some(ms(1_002)));
        assert_eq!(outages.served_earlier(0), Some(ms(78)));
    }

    #[test]
    fn a_probe_ends_the_outage_when_no_client_waits_or_others_are_served() {
        let outages = Outages::new(1, 2);
        outages.struck(0, ms(100));
        for group in [0, 1] {
            outages.probed(group, ms(170), ms(178));
        }
        // An open loop at a low rate.
        outages.done(0, ms(900), ms(901));
        // Only some clients call the dead node.
        outages.done(1, ms(177), ms(179));
        outages.undone(1, ms(99), ms(1_099));
        assert_eq!(outage_duration(&outages, 0), Some(ms(79)));
        assert_eq!(outages.served_earlier(0), None);
    }

    #[test]
    fn service_is_back_when_every_group_serves() {
        let outages = Outages::new(1, 3);
        outages.struck(0, ms(10));
        outages.done(0, ms(11), ms(12));
        outages.done(2, ms(20), ms(90));
        assert_eq!(outages.waiting(0), [1]);
        assert_eq!(outage_duration(&outages, 0), None);
        outages.done(1, ms(30), ms(40));
        assert_eq!(outage_duration(&outages, 0), Some(ms(80)));
    }

    /// The old leader keeps serving for a while, so its next operation does not end the outage.
    #[test]
    fn the_outage_of_a_delayed_fault_is_the_longest_gap_between_completions() {
        let outages = Outages::new(1, 1);
        outages.done(0, ms(1), ms(2));
        outages.begins(0, ms(10));
        outages.struck(0, ms(11));
        outages.done(0, ms(11), ms(12));
        outages.done(0, ms(13), ms(310));
        outages.done(0, ms(310), ms(320));
        let gap = Away { since: ms(13), lasted: ms(297) };
        assert_eq!(outages.away(0), Some(gap));
    }

    #[test]
    fn an_outage_is_ongoing_when_the_last_operations_failed() {
        let outages = Outages::new(1, 1);
        outages.begins(0, ms(10));
        outages.struck(0, ms(11));
        outages.done(0, ms(11), ms(12));
        outages.undone(0, ms(13), ms(1_013));
        assert_eq!(outage_duration(&outages, 0), None);
        outages.done(0, ms(1_013), ms(1_020));
        assert_eq!(outage_duration(&outages, 0), Some(ms(1_007)));
    }

    /// The members of many groups change one after another, which may take longer than the measured time.
    #[test]
    fn a_fault_that_completes_after_the_clients_stop_leaves_no_ongoing_outage() {
        let outages = Outages::new(1, 2);
        outages.begins(0, ms(10));
        outages.done(0, ms(11), ms(12));
        outages.done(1, ms(12), ms(20));
        outages.struck(0, ms(500));
        assert_eq!(outage_duration(&outages, 0), Some(ms(8)));
        // This operation began before the last successful operation.
        outages.undone(1, ms(19), ms(1_019));
        assert_eq!(outage_duration(&outages, 0), None, "it was given up after that one");
    }

    #[test]
    fn period_without_requests_is_not_an_outage() {
        let outages = Outages::new(1, 1);
        outages.begins(0, ms(10));
        outages.struck(0, ms(11));
        outages.done(0, ms(11), ms(12));
        outages.done(0, ms(500), ms(501));
        assert_eq!(outage_duration(&outages, 0), Some(ms(1)));
        // A slow operation that started earlier ends now.
        outages.done(0, ms(20), ms(502));
        assert_eq!(outage_duration(&outages, 0), Some(ms(481)));
    }

    #[test]
    fn an_outage_is_not_attributed_to_the_previous_fault() {
        let outages = Outages::new(2, 1);
        outages.begins(0, ms(10));
        outages.struck(0, ms(11));
        outages.done(0, ms(11), ms(30));
        outages.struck(1, ms(40));
        outages.done(0, ms(500), ms(540));
        assert_eq!(outage_duration(&outages, 0), Some(ms(19)));
        assert_eq!(outage_duration(&outages, 1), Some(ms(500)));
    }

    #[test]
    fn a_lease_read_ends_no_outage() {
        let outages = Outages::new(1, 1);
        let record_read = |started_at, ended_at, is_done| {
            outages.record(Traffic::READS, 0, (ms(started_at), ms(ended_at)), is_done)
        };
        let read_outage = || outages.of_traffic(0, Traffic::READS).map(|gap| gap.lasted);
        outages.struck(0, ms(100));
        record_read(110, 111, true);
        assert!(!outages.is_back(0) && !outages.is_measured(0, Traffic::WRITES));
        // The lease has expired.
        record_read(900, 1_900, false);
        assert_eq!((outage_duration(&outages, 0), read_outage()), (None, None));
        outages.done(0, ms(2_000), ms(2_100));
        record_read(1_900, 2_100, true);
        // A later stall has another cause.
        record_read(2_200, 9_000, true);
        assert_eq!(
            (outage_duration(&outages, 0), read_outage()),
            (Some(ms(2_000)), Some(ms(1_200)))
        );
    }

    #[test]
    fn each_site_has_its_own_outage() {
        let outages = Outages::new(1, 1);
        let sites = [0, 1, 2].map(|site| Traffic::new(Some(site), Kind::Write));
        outages.struck(0, ms(100));
        for (site, started_at, ended_at, is_done) in
            [(0, 101, 115, true), (1, 99, 320, false), (1, 320, 350, true), (2, 99, 1_099, false)]
        {
            outages.record(sites[site], 0, (ms(started_at), ms(ended_at)), is_done);
        }
        let site_outages = sites.map(|site| outages.of_traffic(0, site).map(|gap| gap.lasted));
        assert_eq!(site_outages, [Some(ms(15)), Some(ms(250)), None]);
        assert_eq!(outages.nodes_recovered(0), Some(ms(15)));
        assert!(!outages.is_measured(0, Traffic::READS));
    }

    #[test]
    fn clients_that_wait_with_reads_cannot_write_either() {
        let outages = Outages::new(1, 1);
        outages.struck(0, ms(100));
        outages.probed(0, ms(101), ms(115));
        outages.record(Traffic::READS, 0, (ms(99), ms(350)), true);
        outages.done(0, ms(350), ms(360));
        let write_outage = outages.of_traffic(0, Traffic::WRITES);
        assert_eq!(write_outage.map(|away| away.lasted), Some(ms(250)));
    }
}
