//! Length of the outage after each fault.

use crate::recorder::Kind;
use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// A client that starts an operation within this time of its previous one counts as waiting
/// continuously.
const NO_BREAK: Duration = Duration::from_millis(10);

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
    faults: usize,
    outages: Mutex<Vec<Fault>>,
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
struct Fault {
    moments: Moments,
    /// The writes of all clients, together with the probes.
    writes: Vec<Service>,
    has_client_writes: bool,
    /// Every other traffic that has occurred.
    others: Vec<(Traffic, Vec<Service>)>,
}

#[derive(Clone, Copy, Default)]
struct Moments {
    /// When a fault with delayed effect began.
    began: Option<Duration>,
    /// When it had taken effect.
    struck: Option<Duration>,
    /// When the next fault began.
    next: Option<Duration>,
}

/// A group's activity since a fault.
#[derive(Clone, Default)]
struct Service {
    /// When it first completed an operation that began after the fault.
    back: Option<Duration>,
    /// When its last operation completed. `longest` is the longest outage so far.
    last: Duration,
    longest: Away,
    /// Gaps between completions that are longer than `longest`. They are not yet known to be
    /// outages: there may have been no requests, or an operation that began then may still be in
    /// flight.
    silent: Vec<Away>,
    /// The earliest start of an operation that failed since the last completion.
    asked: Option<Duration>,
    /// The latest start of an operation that failed.
    undone: Option<Duration>,
    /// The latest time at which a client gave up an operation.
    given_up: Option<Duration>,
    /// Until when measured clients kept waiting after `back`.
    clients_waited: Option<Duration>,
    /// Whether a measured client has completed an operation since `back`.
    clients_resumed: bool,
}

impl Service {
    /// When the outage ended for the measured clients.
    fn back_for_clients(&self) -> Option<Duration> {
        self.back.max(self.clients_waited)
    }

    /// Extends the outage by a client's operation that was pending when the outage seemed to end.
    fn client_waited(&mut self, started: Duration, ended: Duration, is_done: bool) {
        if self.clients_resumed && is_done {
            // Threads may report their operations out of order.
            self.clients_waited = self.clients_waited.min(Some(ended));
        }
        let Some(until) = self.back_for_clients().filter(|_| !self.clients_resumed) else {
            return;
        };
        if started <= until + NO_BREAK {
            self.clients_waited = Some(until.max(ended));
        }
        self.clients_resumed = is_done;
    }

    fn resume(&mut self, at: Duration) {
        self.back = Some(self.back.map_or(at, |back| back.min(at)));
    }

    fn undone(&mut self, started: Duration, ended: Duration) {
        self.undone = self.undone.max(Some(started));
        self.given_up = self.given_up.max(Some(ended));
        self.asked = Some(self.asked.map_or(started, |asked| asked.min(started)));
    }

    fn done(&mut self, fault: Moments, started: Duration, ended: Duration) {
        if fault.struck.is_some_and(|struck| started >= struck) {
            self.resume(ended);
        }
        let Some(began) = fault.began else { return };
        // After service has resumed, further gaps belong to the next fault.
        let until = match (fault.next, self.back) {
            (Some(next), Some(back)) => ended.min(next.max(back)),
            _ => ended,
        };
        let since = self.last.max(began);
        let lasted = until.saturating_sub(since);
        if lasted > self.longest.lasted {
            self.silent.push(Away { since, lasted });
        }
        let asked = self
            .asked
            .take()
            .map_or(started, |asked| asked.min(started));
        for silent in &self.silent {
            let since = silent.since.max(asked);
            let lasted = (silent.since + silent.lasted).saturating_sub(since);
            if lasted > self.longest.lasted {
                self.longest = Away { since, lasted };
            }
        }
        let longest = self.longest.lasted;
        self.silent.retain(|silent| silent.lasted > longest);
        self.last = self.last.max(ended);
    }
}

impl Fault {
    /// The state of each group for this traffic, if there was any.
    fn groups(&self, traffic: Traffic) -> Option<&[Service]> {
        if traffic == Traffic::WRITES {
            return Some(&self.writes);
        }
        let (_, groups) = self.others.iter().find(|(other, _)| *other == traffic)?;
        Some(groups)
    }

    fn groups_mut(&mut self, traffic: Traffic) -> &mut [Service] {
        if traffic == Traffic::WRITES {
            self.has_client_writes = true;
            return &mut self.writes;
        }
        let index = self.others.iter().position(|(other, _)| *other == traffic);
        let index = index.unwrap_or_else(|| {
            self.others
                .push((traffic, vec![Service::default(); self.writes.len()]));
            self.others.len() - 1
        });
        &mut self.others[index].1
    }

    fn record(
        &mut self,
        traffic: Traffic,
        group: usize,
        (started, ended): (Duration, Duration),
        is_done: bool,
    ) {
        let (mut moments, recovered) = (self.moments, self.writes[group].back);
        if traffic.kind == Kind::Read && moments.began.is_none() {
            // Until the nodes have recovered, any fault may have a delayed effect on reads.
            (moments.began, moments.next) = (moments.struck, recovered);
        }
        let service = &mut self.groups_mut(traffic)[group];
        // From then on, the outage lasts only while this traffic is waiting.
        if let Some(recovered) = recovered {
            service.resume(recovered);
        }
        match is_done {
            true => service.done(moments, started, ended),
            false => service.undone(started, ended),
        }
        service.client_waited(started, ended, is_done);
    }

    /// The outage of one group, which committed a write again at `recovered`. `None` if it still
    /// lasted when the run ended.
    fn group_away(&self, group: &Service, recovered: Option<Duration>) -> Option<Away> {
        let Moments {
            began,
            struck,
            next,
        } = self.moments;
        let (since, back) = (struck?, group.back_for_clients().or(recovered));
        let has_failed_last = group.undone > Some(group.last);
        let is_open = match began {
            None => recovered.is_none() && has_failed_last,
            Some(_) if back.is_some() => next.is_none() && has_failed_last,
            // The fault may have taken effect after the clients had stopped.
            Some(began) => group.given_up > Some(group.last.max(began)),
        };
        if is_open || began.is_some() {
            return (!is_open).then_some(group.longest);
        }
        let lasted = back?.saturating_sub(since);
        Some(longer(group.longest, Away { since, lasted }))
    }

    fn away(&self, traffic: Traffic) -> Option<Away> {
        let groups = self.groups(traffic)?;
        // The nodes serve other sites, but every operation of this one has failed since.
        if let ([only], Some(_)) = (groups, traffic.site)
            && only.clients_waited.is_some()
            && !only.clients_resumed
        {
            return None;
        }
        groups
            .iter()
            .zip(&self.writes)
            .try_fold(Away::default(), |longest, (group, writes)| {
                Some(longer(longest, self.group_away(group, writes.back)?))
            })
    }
}

/// The longer outage, or the second of two equal ones.
fn longer(first: Away, second: Away) -> Away {
    std::cmp::max_by_key(first, second, |away| away.lasted)
}

impl Outages {
    /// No fault has taken effect yet.
    pub fn new(faults: usize, groups: usize) -> Self {
        let outage = Fault {
            moments: Moments::default(),
            writes: vec![Service::default(); groups],
            has_client_writes: false,
            others: Vec::new(),
        };
        Self {
            faults,
            outages: Mutex::new(vec![outage; faults]),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Fault>> {
        self.outages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether there are no faults.
    pub const fn is_empty(&self) -> bool {
        self.faults == 0
    }

    /// Records the start of a fault with delayed effect. Call [`struck`](Self::struck) once it has
    /// taken effect.
    pub fn begins(&self, fault: usize, at: Duration) {
        let mut outages = self.lock();
        follows(&mut outages, at);
        outages[fault].moments.began = Some(at);
    }

    /// A fault has taken effect.
    pub fn struck(&self, fault: usize, at: Duration) {
        let mut outages = self.lock();
        if outages[fault].moments.began.is_none() {
            follows(&mut outages, at);
        }
        outages[fault].moments.struck = Some(at);
    }

    /// Records the start and the end of a measured client's operation.
    pub(super) fn record(
        &self,
        traffic: Traffic,
        group: usize,
        times: (Duration, Duration),
        is_done: bool,
    ) {
        for fault in self.lock().iter_mut() {
            fault.record(Traffic::new(None, traffic.kind), group, times, is_done);
            if traffic.site.is_some() {
                fault.record(traffic, group, times, is_done);
            }
        }
    }

    /// A group has completed a write of a measured client.
    pub fn done(&self, group: usize, started: Duration, ended: Duration) {
        self.record(Traffic::WRITES, group, (started, ended), true);
    }

    /// A group has completed a probe.
    pub fn probed(&self, group: usize, started: Duration, ended: Duration) {
        for outage in self.lock().iter_mut() {
            outage.writes[group].done(outage.moments, started, ended);
        }
    }

    /// Records that a client gave up a write, or that a coordinator aborted it because other
    /// nodes did not respond.
    pub fn undone(&self, group: usize, started: Duration, ended: Duration) {
        self.record(Traffic::WRITES, group, (started, ended), false);
    }

    /// The groups that have not served since a fault.
    pub fn waiting(&self, fault: usize) -> Vec<usize> {
        let outages = self.lock();
        let groups = outages[fault].writes.iter().enumerate();
        let waiting = groups.filter(|(_, service)| service.back.is_none());
        waiting.map(|(group, _)| group).collect()
    }

    /// Whether service has come back since a fault.
    pub fn is_back(&self, fault: usize) -> bool {
        let outages = self.lock();
        let mut groups = outages[fault].writes.iter();
        groups.all(|service| service.back.is_some())
    }

    /// The longer of the outages of writes and reads that a fault caused; `None` if either had not
    /// ended by the end of the run.
    pub fn away(&self, fault: usize) -> Option<Away> {
        let fault = &self.lock()[fault];
        let writes = fault.away(Traffic::WRITES)?;
        match fault.groups(Traffic::READS) {
            Some(_) => Some(longer(fault.away(Traffic::READS)?, writes)),
            None => Some(writes),
        }
    }

    /// Whether the fault took effect, and the clients sent such operations.
    pub fn is_measured(&self, fault: usize, traffic: Traffic) -> bool {
        let fault = &self.lock()[fault];
        fault.moments.struck.is_some()
            && match traffic {
                Traffic::WRITES => fault.has_client_writes,
                _ => fault.groups(traffic).is_some(),
            }
    }

    /// The outage of some of the operations; `None` if it had not ended by the end of the run, or
    /// was not [measured](Self::is_measured).
    pub fn of_traffic(&self, fault: usize, traffic: Traffic) -> Option<Away> {
        let fault = &self.lock()[fault];
        let away = fault.away(traffic)?;
        // If no operation of this kind was waiting, the clients of a closed loop may all have been
        // waiting with the other kind. Their outage then lasted beyond the nodes' recovery.
        let kind = match traffic.kind {
            Kind::Read => Kind::Write,
            Kind::Write => Kind::Read,
        };
        let other = fault.away(Traffic { kind, ..traffic });
        let mut groups = fault.groups(traffic)?.iter();
        let was_absent =
            fault.moments.began.is_none() && groups.all(|group| group.clients_waited.is_none());
        Some(
            other
                .filter(|_| was_absent)
                .map_or(away, |other| longer(other, away)),
        )
    }

    /// The time from a fault until every group had committed a new write. `None` if one never did,
    /// and for a fault with delayed effect.
    pub fn nodes_recovered(&self, fault: usize) -> Option<Duration> {
        let Fault {
            moments, writes, ..
        } = &self.lock()[fault];
        let struck = moments.struck.filter(|_| moments.began.is_none())?;
        let back = writes
            .iter()
            .try_fold(struck, |last, group| Some(last.max(group.back?)))?;
        Some(back - struck)
    }

    /// How long after a fault the nodes served again, if the measured clients took noticeably longer.
    pub fn served_earlier(&self, fault: usize) -> Option<Duration> {
        let served = self.nodes_recovered(fault)?;
        (served + NO_BREAK < self.away(fault)?.lasted).then_some(served)
    }
}

/// Records the start of a new fault as the `next` of all earlier ones.
fn follows(outages: &mut [Fault], at: Duration) {
    let moments = outages.iter_mut().map(|outage| &mut outage.moments);
    for earlier in moments.filter(|moments| moments.struck.is_some()) {
        earlier.next.get_or_insert(at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn lasted(outages: &Outages, fault: usize) -> Option<Duration> {
        outages.away(fault).map(|away| away.lasted)
    }

    #[test]
    fn only_an_operation_started_after_a_fault_ends_its_outage() {
        let outages = Outages::new(2, 1);
        outages.done(0, ms(1), ms(2));
        outages.struck(0, ms(10));
        outages.done(0, ms(9), ms(11));
        assert_eq!(lasted(&outages, 0), None);
        outages.done(0, ms(50), ms(60));
        outages.done(0, ms(40), ms(55));
        outages.done(0, ms(70), ms(80));
        assert_eq!(lasted(&outages, 0), Some(ms(45)));
        assert!(outages.is_back(0) && !outages.is_back(1));
        assert_eq!(lasted(&outages, 1), None);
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
        assert_eq!(lasted(&outages, 0), Some(ms(1_002)));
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
        assert_eq!(lasted(&outages, 0), Some(ms(79)));
        assert_eq!(outages.served_earlier(0), None);
    }

    #[test]
    fn service_is_back_when_every_group_serves() {
        let outages = Outages::new(1, 3);
        outages.struck(0, ms(10));
        outages.done(0, ms(11), ms(12));
        outages.done(2, ms(20), ms(90));
        assert_eq!(outages.waiting(0), [1]);
        assert_eq!(lasted(&outages, 0), None);
        outages.done(1, ms(30), ms(40));
        assert_eq!(lasted(&outages, 0), Some(ms(80)));
    }

    /// The old leader keeps serving for a while, so its next operation does not end the outage.
    #[test]
    fn the_outage_of_a_fault_that_takes_a_while_is_the_longest_time_without_an_operation() {
        let outages = Outages::new(1, 1);
        outages.done(0, ms(1), ms(2));
        outages.begins(0, ms(10));
        outages.struck(0, ms(11));
        outages.done(0, ms(11), ms(12));
        outages.done(0, ms(13), ms(310));
        outages.done(0, ms(310), ms(320));
        let away = Away {
            since: ms(13),
            lasted: ms(297),
        };
        assert_eq!(outages.away(0), Some(away));
    }

    #[test]
    fn an_outage_is_open_when_the_last_operations_were_given_up() {
        let outages = Outages::new(1, 1);
        outages.begins(0, ms(10));
        outages.struck(0, ms(11));
        outages.done(0, ms(11), ms(12));
        outages.undone(0, ms(13), ms(1_013));
        assert_eq!(lasted(&outages, 0), None);
        outages.done(0, ms(1_013), ms(1_020));
        assert_eq!(lasted(&outages, 0), Some(ms(1_007)));
    }

    /// The members of many groups change one after another, which may take longer than the measured time.
    #[test]
    fn a_fault_that_is_through_when_the_clients_have_ended_leaves_no_outage_open() {
        let outages = Outages::new(1, 2);
        outages.begins(0, ms(10));
        outages.done(0, ms(11), ms(12));
        outages.done(1, ms(12), ms(20));
        outages.struck(0, ms(500));
        assert_eq!(lasted(&outages, 0), Some(ms(8)));
        // It began before the last one that was done.
        outages.undone(1, ms(19), ms(1_019));
        assert_eq!(lasted(&outages, 0), None, "it was given up after that one");
    }

    #[test]
    fn period_without_requests_is_not_an_outage() {
        let outages = Outages::new(1, 1);
        outages.begins(0, ms(10));
        outages.struck(0, ms(11));
        outages.done(0, ms(11), ms(12));
        outages.done(0, ms(500), ms(501));
        assert_eq!(lasted(&outages, 0), Some(ms(1)));
        // An earlier one took long, and ends now.
        outages.done(0, ms(20), ms(502));
        assert_eq!(lasted(&outages, 0), Some(ms(481)));
    }

    #[test]
    fn the_outage_of_the_next_fault_is_not_that_of_the_one_before() {
        let outages = Outages::new(2, 1);
        outages.begins(0, ms(10));
        outages.struck(0, ms(11));
        outages.done(0, ms(11), ms(30));
        outages.struck(1, ms(40));
        outages.done(0, ms(500), ms(540));
        assert_eq!(lasted(&outages, 0), Some(ms(19)));
        assert_eq!(lasted(&outages, 1), Some(ms(500)));
    }

    #[test]
    fn a_lease_read_ends_no_outage() {
        let outages = Outages::new(1, 1);
        let read = |started, ended, is_done| {
            outages.record(Traffic::READS, 0, (ms(started), ms(ended)), is_done)
        };
        let reads = || {
            outages
                .of_traffic(0, Traffic::READS)
                .map(|away| away.lasted)
        };
        outages.struck(0, ms(100));
        read(110, 111, true);
        assert!(!outages.is_back(0) && !outages.is_measured(0, Traffic::WRITES));
        // The lease has expired.
        read(900, 1_900, false);
        assert_eq!((lasted(&outages, 0), reads()), (None, None));
        outages.done(0, ms(2_000), ms(2_100));
        read(1_900, 2_100, true);
        // A later stall has another cause.
        read(2_200, 9_000, true);
        assert_eq!(
            (lasted(&outages, 0), reads()),
            (Some(ms(2_000)), Some(ms(1_200)))
        );
    }

    #[test]
    fn each_site_has_its_own_outage() {
        let outages = Outages::new(1, 1);
        let sites = [0, 1, 2].map(|site| Traffic::new(Some(site), Kind::Write));
        outages.struck(0, ms(100));
        for (site, started, ended, is_done) in [
            (0, 101, 115, true),
            (1, 99, 320, false),
            (1, 320, 350, true),
            (2, 99, 1_099, false),
        ] {
            outages.record(sites[site], 0, (ms(started), ms(ended)), is_done);
        }
        let of_sites = sites.map(|site| outages.of_traffic(0, site).map(|away| away.lasted));
        assert_eq!(of_sites, [Some(ms(15)), Some(ms(250)), None]);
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
        let writes = outages.of_traffic(0, Traffic::WRITES);
        assert_eq!(writes.map(|away| away.lasted), Some(ms(250)));
    }
}
