//! Pauses of the clients' machine. A virtual machine with a CPU quota stands still many times per
//! second, and the operations that meet a pause then make up the tail of the latency.

use bench::report::model::{Pauses, Run};
use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

/// The watching thread sleeps in steps of this length, so it underestimates a pause by at most that.
const STEP: Duration = Duration::from_millis(4);
/// A shorter delay is an ordinary wait for a core.
const PAUSE_MIN: Duration = Duration::from_millis(6);
/// Pauses that take this share of the measured time lower the throughput noticeably.
const TIME_SHARE_MIN: f64 = 0.05;
/// Pauses that meet this share of the operations come close to deciding the 99th percentile.
const OPERATION_SHARE_MIN: f64 = 0.005;

/// A thread that notices pauses by waking late. It ends when this is dropped.
pub(super) struct PauseWatcher {
    stop_tx: mpsc::Sender<()>,
    thread: Option<JoinHandle<Pauses>>,
}

impl PauseWatcher {
    pub(super) fn start() -> Self {
        let (stop_tx, stop_rx) = mpsc::channel();
        let watch = move || {
            let mut pauses = Pauses::default();
            let mut previous_wake = Instant::now();
            while stop_rx.recv_timeout(STEP) == Err(RecvTimeoutError::Timeout) {
                let now = Instant::now();
                add_delay(&mut pauses, (now - previous_wake).saturating_sub(STEP));
                previous_wake = now;
            }
            pauses
        };
        Self { stop_tx, thread: thread::Builder::new().name("pauses".to_owned()).spawn(watch).ok() }
    }

    /// The pauses since the start; `None` if no thread could be started.
    pub(super) fn finish(self) -> Option<Pauses> {
        drop(self.stop_tx);
        self.thread?.join().ok()
    }
}

fn add_delay(pauses: &mut Pauses, delay: Duration) {
    if delay >= PAUSE_MIN {
        let delay_ms = delay.as_millis() as f64;
        pauses.count += 1;
        pauses.total_ms += delay_ms;
        pauses.longest_ms = pauses.longest_ms.max(delay_ms);
    }
}

/// A warning if pauses may explain a figure of the run. It has no numbers, so that reports show it
/// once for all runs.
pub(super) fn warning(run: &Run) -> Option<String> {
    let pauses = run.pauses.filter(|_| run.operations > 0)?;
    let delayed_operations = pauses.count as f64 * run.in_flight;
    let explains_tail = delayed_operations >= OPERATION_SHARE_MIN * run.operations as f64
        && pauses.longest_ms * 1e3 >= run.latency_us.p99 as f64 / 2.0;
    let effect = if pauses.total_ms >= TIME_SHARE_MIN * run.seconds * 1e3 {
        "which lowers the rate and raises the tail of the latency"
    } else if explains_tail {
        "which may explain the 99th percentile"
    } else {
        return None;
    };
    Some(format!("paused: the clients' machine stood still or was busy at times, {effect}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One client with 4,000 operations in 4 s.
    fn warning_with(delay_count: usize, delay_ms: u64, p99_ms: u64) -> Option<String> {
        let mut run = Run::default();
        run.seconds = 4.0;
        run.operations = 4_000;
        run.in_flight = 1.0;
        run.latency_us.p99 = p99_ms * 1_000;
        let pauses = run.pauses.insert(Pauses::default());
        for _ in 0..delay_count {
            add_delay(pauses, Duration::from_millis(delay_ms));
        }
        warning(&run)
    }

    #[test]
    fn pauses_are_reported_if_they_can_explain_a_figure() {
        assert!(warning_with(20, 9, 12).is_some_and(|text| text.contains("99th percentile")));
        assert!(warning_with(40, 30, 2).is_some_and(|text| text.contains("lowers the rate")));
        assert_eq!(warning_with(1, 30, 2), None, "too few operations met it");
        assert_eq!(warning_with(20, 9, 200), None, "the tail has another cause");
        assert_eq!(warning_with(1_000, 2, 2), None, "the scheduler");
    }
}
