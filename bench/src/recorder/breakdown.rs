//! Results that the totals of a run hide: latency by site, fairness between clients, and stalls.

use super::{Kind, Outcome, Sample, Window, histogram::LatencyHistogram, wire::WindowFields};
use crate::report::model::Site;
use serde::{Deserialize, Serialize};
use std::{mem, time::Duration};

/// Records the same samples as a [`Recorder`](super::Recorder), together with their clients.
#[derive(Clone, Debug)]
pub struct Breakdown {
    window: Window,
    /// Operations that each client completed within the measured time.
    completed_by_client: Vec<u64>,
    /// Measured milliseconds, each with the operations that completed in it. [`settle`](Self::settle)
    /// moves them into the next two fields, so that only one worker needs those.
    unsettled: Vec<(u64, u64)>,
    /// One bit for each measured millisecond: whether an operation completed in it.
    active_ms: Vec<u64>,
    /// Operations that completed in each [`STEP`](Self::STEP) of the measured time.
    completed_by_step: Vec<u64>,
    /// Client `i` is at site `i % sites.len()`.
    sites: Vec<SiteTimes>,
}

/// The form in which a load generator on another machine sends its unsettled [`Breakdown`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "Breakdown")]
pub(crate) struct BreakdownFields {
    #[serde(with = "WindowFields")]
    window: Window,
    completed_by_client: Vec<u64>,
    unsettled: Vec<(u64, u64)>,
    active_ms: Vec<u64>,
    completed_by_step: Vec<u64>,
    sites: Vec<SiteTimes>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct SiteTimes {
    reads: LatencyHistogram,
    writes: LatencyHistogram,
}

impl Breakdown {
    /// The resolution of [`progress`](Self::progress).
    pub const STEP: Duration = Duration::from_millis(50);

    /// An empty record for clients that are spread over `site_count` sites, or have no location if zero.
    pub(crate) fn new(window: Window, site_count: usize) -> Self {
        let new_site_times = |_| SiteTimes {
            reads: LatencyHistogram::up_to(window.timeout),
            writes: LatencyHistogram::up_to(window.timeout),
        };
        Self {
            window,
            completed_by_client: Vec::new(),
            unsettled: Vec::new(),
            active_ms: Vec::new(),
            completed_by_step: Vec::new(),
            sites: (0..site_count).map(new_site_times).collect(),
        }
    }

    /// Records an operation. `response_time` is its response time, if that counts for the run's latency.
    pub(crate) fn record(&mut self, client: u32, sample: &Sample, response_time: Option<Duration>) {
        let client = client as usize;
        if sample.outcome == Outcome::Done && self.window.contains(sample.ended) {
            if self.completed_by_client.len() <= client {
                self.completed_by_client.resize(client + 1, 0);
            }
            self.completed_by_client[client] += 1;
            let ms = self.window.clamp(sample.ended).as_millis() as u64;
            match self.unsettled.last_mut() {
                Some((last_ms, count)) if *last_ms == ms => *count += 1,
                _ => self.unsettled.push((ms, 1)),
            }
        }
        if let Some((response_time, site)) = response_time.zip(client.checked_rem(self.sites.len()))
        {
            match sample.kind {
                Kind::Read => self.sites[site].reads.record(response_time),
                Kind::Write => self.sites[site].writes.record(response_time),
            }
        }
    }

    /// Adds the record of another worker of the same run.
    pub(crate) fn merge(&mut self, other: &Self) {
        let client_count = self.completed_by_client.len().max(other.completed_by_client.len());
        self.completed_by_client.resize(client_count, 0);
        for (ours, theirs) in self.completed_by_client.iter_mut().zip(&other.completed_by_client) {
            *ours += theirs;
        }
        debug_assert!(
            other.active_ms.is_empty(),
            "only the record that collects the others settles"
        );
        self.unsettled.extend(&other.unsettled);
        for (ours, theirs) in self.sites.iter_mut().zip(&other.sites) {
            ours.reads.merge(&theirs.reads);
            ours.writes.merge(&theirs.writes);
        }
    }

    /// Moves the times of completions from another worker's record into this one.
    pub(crate) fn adopt_completions(&mut self, other: &mut Self) {
        self.unsettled.append(&mut other.unsettled);
    }

    /// Makes the completions so far count for the progress and the stalls.
    pub(crate) fn settle(&mut self) {
        if self.active_ms.is_empty() {
            let measured_ms = self.window.measured.as_millis();
            self.active_ms = vec![0; measured_ms as usize / 64 + 1];
            self.completed_by_step = vec![0; (measured_ms / Self::STEP.as_millis()) as usize];
        }
        for (ms, count) in mem::take(&mut self.unsettled) {
            let ms = ms as usize;
            if let Some(bits) = self.active_ms.get_mut(ms / 64) {
                *bits |= 1 << (ms % 64);
            }
            let step = ms / Self::STEP.as_millis() as usize;
            if let Some(step_count) = self.completed_by_step.get_mut(step) {
                *step_count += count;
            }
        }
    }

    /// A record for the same window and sites, without operations.
    pub(crate) fn emptied(&self) -> Self {
        Self::new(self.window, self.sites.len())
    }

    /// The operations that completed in each whole [`STEP`](Self::STEP) of the measured time.
    #[must_use]
    pub fn progress(&self) -> &[u64] {
        &self.completed_by_step
    }

    /// The longest part of the measured time in which no operation completed, to a millisecond.
    #[must_use]
    pub fn longest_stall(&self) -> Duration {
        let end_ms = self.window.measured.as_millis() as usize;
        let active_times_ms =
            (0..end_ms).filter(|ms| self.active_ms[ms / 64] & (1 << (ms % 64)) != 0);
        let (mut longest_ms, mut previous_ms) = (0, 0);
        for ms in active_times_ms.chain([end_ms]) {
            longest_ms = longest_ms.max(ms - previous_ms);
            previous_ms = ms;
        }
        Duration::from_millis(longest_ms as u64)
    }

    /// Jain's fairness index, (Σx)² / (n·Σx²), of the operations that each of `client_count` clients
    /// completed. None if no operation completed.
    #[must_use]
    pub fn fairness(&self, client_count: u32) -> Option<f64> {
        let counts = || self.completed_by_client.iter().map(|count| *count as f64);
        let (sum, sum_of_squares): (f64, f64) = (counts().sum(), counts().map(|x| x * x).sum());
        (sum > 0.0).then(|| sum * sum / (f64::from(client_count) * sum_of_squares))
    }

    /// The number of clients that completed an operation within the measured time.
    #[must_use]
    pub fn served_clients(&self) -> u32 {
        self.completed_by_client.iter().map(|count| u32::from(*count > 0)).sum()
    }

    /// Fills in the latencies of the sites.
    pub fn fill(&self, sites: &mut [Site]) {
        for (site, times) in sites.iter_mut().zip(&self.sites) {
            let mut merged = times.reads.clone();
            merged.merge(&times.writes);
            site.latency_us = merged.latency();
            site.reads_us = times.reads.latency();
            site.writes_us = times.writes.latency();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Window = Window {
        warmup: Duration::from_millis(100),
        measured: Duration::from_secs(1),
        timeout: Duration::from_secs(1),
    };

    /// Records `(client, end in ms, outcome)` in turn by two workers. Client `i` takes `i + 1` ms.
    fn breakdown_of(site_count: usize, operations: &[(u32, u64, Outcome)]) -> Breakdown {
        let mut workers = [0, 1].map(|_| Breakdown::new(WINDOW, site_count));
        for (index, (client, ended_at, outcome)) in operations.iter().copied().enumerate() {
            let latency = Duration::from_millis(u64::from(client) + 1);
            let ended_at = Duration::from_millis(ended_at);
            let sample = Sample {
                intended: ended_at - latency,
                started: ended_at - latency,
                ended: ended_at,
                kind: if client < 2 { Kind::Write } else { Kind::Read },
                outcome,
            };
            workers[index % 2].record(client, &sample, Some(latency));
        }
        let [mut merged, other] = workers;
        merged.merge(&other);
        merged.settle();
        merged
    }

    #[test]
    fn only_completed_operations_end_a_stall_and_the_edges_count() {
        let longest_stall_ms =
            |operations: &[_]| breakdown_of(0, operations).longest_stall().as_millis();
        let (done, aborted) = (Outcome::Done, Outcome::Aborted);
        assert_eq!(longest_stall_ms(&[]), 1_000);
        assert_eq!(longest_stall_ms(&[(0, 50, done), (0, 600, aborted)]), 1_000);
        assert_eq!(longest_stall_ms(&[(0, 200, done), (1, 900, done)]), 700);
        assert_eq!(longest_stall_ms(&[(0, 200, done), (1, 300, done)]), 800);
        assert_eq!(longest_stall_ms(&[(0, 1_000, done)]), 900);
    }

    #[test]
    fn a_starved_client_lowers_the_fairness() {
        let two_clients = breakdown_of(0, &[(0, 200, Outcome::Done), (1, 200, Outcome::Done)]);
        assert_eq!((two_clients.fairness(2), two_clients.fairness(4)), (Some(1.0), Some(0.5)));
        assert_eq!(breakdown_of(0, &[(0, 200, Outcome::Timeout)]).fairness(2), None);
    }

    #[test]
    fn each_site_has_the_latencies_of_its_own_clients() {
        let operations = [0, 1, 2].map(|client| (client, 200, Outcome::Done));
        let mut sites = [Site::default(), Site::default()];
        breakdown_of(2, &operations).fill(&mut sites);
        let max_latencies = |site: &Site| {
            [site.latency_us, site.reads_us, site.writes_us].map(|times| Some(times?.max))
        };
        assert_eq!(max_latencies(&sites[0]), [Some(3_000), Some(3_000), Some(1_000)]);
        assert_eq!(max_latencies(&sites[1]), [Some(2_000), None, Some(2_000)]);
    }

    #[test]
    fn progress_shows_an_outage_of_200_ms() {
        let end_times = (100..1_100).filter(|ms| !(220..420).contains(ms));
        let operations: Vec<_> = end_times.map(|ms| (0, ms, Outcome::Done)).collect();
        assert_eq!(breakdown_of(0, &operations).progress()[..8], [50, 50, 20, 0, 0, 0, 30, 50]);
    }
}
