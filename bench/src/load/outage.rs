//! Length of the outage after each fault.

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
pub struct Outages {
    faults: usize,
    outages: Mutex<Vec<Outage>>,
}

/// A period of unavailability after a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Away {
    /// Its start.
    pub since: Duration,
    /// Its duration.
    pub lasted: Duration,
}

#[derive(Clone, Default)]
struct Outage {
    moments: Moments,
    groups: Vec<Service>,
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

    fn done(&mut self, fault: Moments, started: Duration, ended: Duration) {
        if fault.struck.is_some_and(|struck| started >= struck) {
            self.back = Some(self.back.map_or(ended, |back| back.min(ended)));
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

impl Outage {
    /// Whether the outage still lasted when the run ended.
    fn is_open(&self) -> bool {
        let Moments { began, next, .. } = self.moments;
        self.groups.iter().any(|group| match began {
            None => group.back.is_none(),
            Some(_) if group.back.is_some() => next.is_none() && group.undone > Some(group.last),
            // The fault may have taken effect after the clients had stopped.
            Some(began) => group.given_up > Some(group.last.max(began)),
        })
    }

    fn away(&self) -> Option<Away> {
        let struck = self.moments.struck.filter(|_| !self.is_open())?;
        let groups = self.groups.iter();
        if self.moments.began.is_some() {
            let longest = groups.map(|group| group.longest);
            return longest.max_by_key(|away| away.lasted);
        }
        let back = groups.filter_map(Service::back_for_clients).max()?;
        Some(Away {
            since: struck,
            lasted: back.saturating_sub(struck),
        })
    }
}

impl Outages {
    /// No fault has taken effect yet.
    pub fn new(faults: usize, groups: usize) -> Self {
        let outage = Outage {
            groups: vec![Service::default(); groups],
            ..Outage::default()
        };
        Self {
            faults,
            outages: Mutex::new(vec![outage; faults]),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Outage>> {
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

    /// A group has completed an operation of a measured client.
    pub fn done(&self, group: usize, started: Duration, ended: Duration) {
        for outage in self.lock().iter_mut() {
            let service = &mut outage.groups[group];
            service.done(outage.moments, started, ended);
            service.client_waited(started, ended, true);
        }
    }

    /// A group has completed a probe.
    pub fn probed(&self, group: usize, started: Duration, ended: Duration) {
        for outage in self.lock().iter_mut() {
            outage.groups[group].done(outage.moments, started, ended);
        }
    }

    /// Records that a client gave up an operation, or that a coordinator aborted it because other
    /// nodes did not respond.
    pub fn undone(&self, group: usize, started: Duration, ended: Duration) {
        for outage in self.lock().iter_mut() {
            let service = &mut outage.groups[group];
            service.undone = service.undone.max(Some(started));
            service.given_up = service.given_up.max(Some(ended));
            let asked = service.asked.map_or(started, |asked| asked.min(started));
            service.asked = Some(asked);
            service.client_waited(started, ended, false);
        }
    }

    /// The groups that have not served since a fault.
    pub fn waiting(&self, fault: usize) -> Vec<usize> {
        let outages = self.lock();
        let groups = outages[fault].groups.iter().enumerate();
        let waiting = groups.filter(|(_, service)| service.back.is_none());
        waiting.map(|(group, _)| group).collect()
    }

    /// Whether service has come back since a fault.
    pub fn is_back(&self, fault: usize) -> bool {
        let outages = self.lock();
        let mut groups = outages[fault].groups.iter();
        groups.all(|service| service.back.is_some())
    }

    /// The outage that a fault caused; `None` if it had not ended by the end of the run.
    pub fn away(&self, fault: usize) -> Option<Away> {
        self.lock()[fault].away()
    }

    /// How long after a fault the nodes served again, if the measured clients took noticeably longer.
    pub fn served_earlier(&self, fault: usize) -> Option<Duration> {
        let outages = self.lock();
        let outage = Some(&outages[fault]).filter(|outage| outage.moments.began.is_none())?;
        let away = outage.away()?;
        let back = outage.groups.iter().filter_map(|group| group.back).max()?;
        let served = back.saturating_sub(away.since);
        (served + NO_BREAK < away.lasted).then_some(served)
    }
}

/// Records the start of a new fault as the `next` of all earlier ones.
fn follows(outages: &mut [Outage], at: Duration) {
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
}
