//! Recorder of a run's operations: latencies, outcomes, throughput, timeline.
//!
//! *Response time* is measured from an operation's intended start, so that a system that stalls its
//! clients cannot hide that (the coordinated omission of \[Tene15\]). *Service time*, measured from
//! when it was actually sent, is reported too. A run's operations are those whose intended start is
//! within the measurement window, and those that span the whole window. The run waits for all of
//! them, and an operation without a result counts with the time for which its client waited.
//! Times are durations since the start of the run, including
//! the warm-up, so virtual time works as well as a clock.

pub(crate) mod breakdown;
mod histogram;
mod timeline;
pub(crate) mod wire;

use crate::report::model::{Latency, TimelinePoint};
use histogram::LatencyHistogram;
use std::time::Duration;
use timeline::Timeline;

/// The measurement window of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Window {
    /// The unmeasured time at the start of the run.
    pub warmup: Duration,
    /// The measured time after the warm-up.
    pub measured: Duration,
    /// The client timeout, counted from an operation's intended start.
    pub timeout: Duration,
}

impl Window {
    /// When measurement ends, from the start of the run. After this, clients issue nothing and wait
    /// for the operations in flight.
    #[must_use]
    pub fn end(&self) -> Duration {
        self.warmup + self.measured
    }

    pub(crate) fn contains(&self, time: Duration) -> bool {
        time >= self.warmup && time < self.end()
    }

    /// Whether an operation belongs to the run. A client that waits from the warm-up until after
    /// the window starts nothing within it, and would otherwise be in no figure.
    pub(crate) fn includes(&self, intended: Duration, ended: Duration) -> bool {
        let end = self.end();
        intended < end && (intended >= self.warmup || ended >= end)
    }

    fn clamp(&self, time: Duration) -> Duration {
        time.clamp(self.warmup, self.end()) - self.warmup
    }
}

/// Whether an operation reads or writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Read-only.
    Read,
    /// May change the state.
    Write,
}

/// The result of an operation, as known to the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Executed.
    Done,
    /// Certainly not executed: rejected, or an error.
    Failed,
    /// Certainly not executed: rolled back by a lock policy or a no vote.
    Aborted,
    /// Timed out; possibly executed.
    Timeout,
    /// The response says that the outcome is unknown, or the connection broke. Counts as a timeout.
    Unknown,
}

/// One operation from its intended start to its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sample {
    /// The intended start: the scheduled time in an open loop, or the time at which the client
    /// became idle in a closed loop.
    pub intended: Duration,
    /// The time at which it was actually sent.
    pub started: Duration,
    /// When the response arrived, or the client gave up.
    pub ended: Duration,
    /// Whether the operation reads or writes.
    pub kind: Kind,
    /// The result, as known to the client.
    pub outcome: Outcome,
}

/// Records a run. Each worker thread has its own; they are merged at the end.
#[derive(Clone, Debug)]
pub struct Recorder {
    window: Window,
    response_times: LatencyHistogram,
    service_times: LatencyHistogram,
    read_times: LatencyHistogram,
    write_times: LatencyHistogram,
    /// In an open loop, the delay caused by the clients themselves.
    lateness: LatencyHistogram,
    timeline: Timeline,
    counts: Counts,
    /// Operations that ended within the window, by outcome.
    ended_in_window: Counts,
    /// The sum of end minus intended start, each clamped to the window. Once all operations have
    /// ended, this is the integral of the number of operations in flight, as the issuing side
    /// counts them.
    in_flight_ns: i128,
    /// The sum of the response times of the run's operations, with any outcome.
    occupied_ns: u128,
}

/// Number of operations by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Operations started in the whole run.
    pub issued: u64,
    /// Operations that ended with any outcome, in the whole run.
    pub answered: u64,
    /// Executed.
    pub done: u64,
    /// Certainly not executed.
    pub failed: u64,
    /// Rolled back.
    pub aborted: u64,
    /// Outcome unknown.
    pub timeouts: u64,
}

impl Counts {
    fn add(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Done => self.done += 1,
            Outcome::Failed => self.failed += 1,
            Outcome::Aborted => self.aborted += 1,
            Outcome::Timeout | Outcome::Unknown => self.timeouts += 1,
        }
    }

    fn merge(&mut self, other: &Self) {
        self.issued += other.issued;
        self.answered += other.answered;
        self.done += other.done;
        self.failed += other.failed;
        self.aborted += other.aborted;
        self.timeouts += other.timeouts;
    }

    pub(crate) const fn completed(&self) -> u64 {
        self.done + self.failed + self.aborted + self.timeouts
    }
}

/// The figures of a run.
#[derive(Clone, PartialEq, Debug)]
pub struct Measured {
    /// Counts of the operations whose intended start is within the measurement window, or that span it.
    pub counts: Counts,
    /// Operations that started but never ended, in the whole run. A nonzero value is a bug in the
    /// load generator.
    pub lost: u64,
    /// Successful operations per second within the window.
    pub throughput_ops: f64,
    /// Operations per second that ended with any outcome within the window.
    pub completions_ops: f64,
    /// Response time of completed operations, and of those that timed out or have an unknown
    /// outcome. The latter count with the time until their client gave up.
    pub latency: Latency,
    /// Service time of the same operations, except those that timed out before they were sent.
    pub service: Latency,
    /// Response time of the reads among them.
    pub reads: Option<Latency>,
    /// Response time of the writes among them.
    pub writes: Option<Latency>,
    /// Response time in microseconds: HdrHistogram V2, deflated, in base64.
    pub histogram: String,
    /// The delay between the intended start and sending, while the client was idle. Only the
    /// clients cause this delay. `None` in a closed loop.
    pub late: Option<Latency>,
    /// One point per measured second, by the second in which operations ended.
    pub timeline: Vec<TimelinePoint>,
    /// Mean number of operations in flight, as the issuing side counted them.
    pub in_flight: f64,
    /// The rate of the [counted](Self::counts) operations times their mean response time. By Little's
    /// law this is about [`in_flight`](Self::in_flight), if they represent the measured time.
    pub rate_times_latency: f64,
}

impl Recorder {
    /// Creates an empty recorder.
    #[must_use]
    pub fn new(window: Window) -> Self {
        let new_histogram = || LatencyHistogram::up_to(window.timeout);
        Self {
            window,
            response_times: new_histogram(),
            service_times: new_histogram(),
            read_times: new_histogram(),
            write_times: new_histogram(),
            lateness: new_histogram(),
            timeline: Timeline::default(),
            counts: Counts::default(),
            ended_in_window: Counts::default(),
            in_flight_ns: 0,
            occupied_ns: 0,
        }
    }

    /// Returns the measurement window.
    #[must_use]
    pub const fn window(&self) -> &Window {
        &self.window
    }

    /// Records the start of an operation scheduled for `intended`. Exactly one
    /// [`record`](Self::record) must follow, in this recorder or in one that is merged with it.
    pub fn issue(&mut self, intended: Duration) {
        self.counts.issued += 1;
        // Count it as in flight until the end of the window; `record` subtracts the rest.
        let remaining = self.window.measured - self.window.clamp(intended);
        self.in_flight_ns += remaining.as_nanos() as i128;
    }

    /// Records that a client was idle at `intended`, but sent its operation late by `lateness`.
    pub fn late(&mut self, intended: Duration, lateness: Duration) {
        if self.window.contains(intended) {
            self.lateness.record(lateness);
        }
    }

    /// Records an operation that completed or was abandoned.
    pub fn record(&mut self, sample: &Sample) {
        let end = self.window.clamp(sample.ended);
        self.counts.answered += 1;
        self.in_flight_ns -= (self.window.measured - end).as_nanos() as i128;
        let counts_in_latency = self.counts_in_latency(sample);
        let response_time = sample.ended.saturating_sub(sample.intended);
        if self.window.contains(sample.ended) {
            self.ended_in_window.add(sample.outcome);
            self.timeline.record(
                end.as_secs() as u32,
                sample.outcome == Outcome::Done,
                counts_in_latency.then_some(response_time),
                self.window.timeout,
            );
        }
        if self.window.includes(sample.intended, sample.ended) {
            self.occupied_ns += response_time.as_nanos();
            self.counts.add(sample.outcome);
            if counts_in_latency {
                self.response_times.record(response_time);
                let expired_unsent = sample.outcome == Outcome::Timeout
                    && sample.started.saturating_sub(sample.intended) >= self.window.timeout;
                if !expired_unsent {
                    self.service_times.record(sample.ended.saturating_sub(sample.started));
                }
                match sample.kind {
                    Kind::Read => self.read_times.record(response_time),
                    Kind::Write => self.write_times.record(response_time),
                }
            }
        }
    }

    /// The response time with which a sample counts in the run's latency; none if it does not count.
    pub(crate) fn counted_response_time(&self, sample: &Sample) -> Option<Duration> {
        (self.counts_in_latency(sample) && self.window.includes(sample.intended, sample.ended))
            .then(|| sample.ended.saturating_sub(sample.intended))
    }

    /// A quick rejection must not improve the latency, but an operation that was rejected until its
    /// timeout is no faster than one that got no response.
    fn counts_in_latency(&self, sample: &Sample) -> bool {
        match sample.outcome {
            Outcome::Done | Outcome::Timeout | Outcome::Unknown => true,
            Outcome::Failed => sample.ended.saturating_sub(sample.intended) >= self.window.timeout,
            Outcome::Aborted => false,
        }
    }

    /// Merges another worker's recorder of the same run into this one.
    ///
    /// # Panics
    /// If `other` has a different window.
    pub fn merge(&mut self, other: &Self) {
        assert_eq!(self.window, other.window, "recorders of different runs");
        self.response_times.merge(&other.response_times);
        self.service_times.merge(&other.service_times);
        self.read_times.merge(&other.read_times);
        self.write_times.merge(&other.write_times);
        self.lateness.merge(&other.lateness);
        self.timeline.merge(&other.timeline);
        self.counts.merge(&other.counts);
        self.ended_in_window.merge(&other.ended_in_window);
        self.in_flight_ns += other.in_flight_ns;
        self.occupied_ns += other.occupied_ns;
    }

    /// Moves the histograms of the seconds that end before `time` from `other` into this recorder.
    pub(crate) fn adopt_seconds(&mut self, other: &mut Self, time: Duration) {
        let second = self.window.clamp(time).as_secs() as u32;
        self.timeline.merge(&other.timeline.take_before(second));
    }

    /// Reduces the seconds that end before `time` to their points of the timeline.
    pub(crate) fn close_seconds(&mut self, time: Duration) {
        self.timeline.close_before(self.window.clamp(time).as_secs() as u32);
    }

    /// The figures of the run.
    #[must_use]
    pub fn measured(&self) -> Measured {
        let measured_secs = self.window.measured.as_secs_f64();
        let measured_ns = self.window.measured.as_nanos() as f64;
        Measured {
            counts: self.counts,
            lost: self.counts.issued.saturating_sub(self.counts.answered),
            throughput_ops: self.ended_in_window.done as f64 / measured_secs,
            completions_ops: self.ended_in_window.completed() as f64 / measured_secs,
            latency: self.response_times.latency().unwrap_or_default(),
            service: self.service_times.latency().unwrap_or_default(),
            reads: self.read_times.latency(),
            writes: self.write_times.latency(),
            late: self.lateness.latency(),
            histogram: self.response_times.encode(),
            timeline: self.timeline.points(measured_secs.ceil() as u32),
            in_flight: self.in_flight_ns as f64 / measured_ns,
            rate_times_latency: self.occupied_ns as f64 / measured_ns,
        }
    }
}

#[cfg(test)]
mod tests;
