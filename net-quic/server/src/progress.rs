//! Progress on standard error: a bar on a terminal, plain lines elsewhere.

use crate::terminal::Terminal;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::{
    fmt::Display,
    sync::{
        OnceLock,
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

/// How often a line is written when standard error is not a terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Progress of one long action.
pub struct Progress {
    bar: Option<ProgressBar>,
    total_steps: u64,
    label: String,
    printed_at: Instant,
}

impl Progress {
    /// Begins the action `label` with `total_steps` steps of `unit` (such as `seeds`).
    pub fn new(label: impl Into<String>, total_steps: u64, unit: &str) -> Self {
        let label = label.into();
        let bar = Terminal::of_stderr().supports_progress_bars.then(|| {
            let bar = ProgressBar::with_draw_target(
                Some(total_steps),
                ProgressDrawTarget::stderr_with_hz(8),
            );
            let template =
                format!("{{prefix:24}} {{wide_bar}} {{pos}}/{{len}} {unit} {{elapsed}} {{msg}}");
            if let Ok(style) = ProgressStyle::with_template(&template) {
                bar.set_style(style);
            }
            bar.set_prefix(label.clone());
            bar
        });
        if bar.is_none() {
            crate::output::eshowln!("{label}: {total_steps} {unit}");
        }
        Self { bar, total_steps, label, printed_at: Instant::now() }
    }

    /// Updates the position and a short message.
    pub fn at(&mut self, position: u64, message: &str) {
        match &self.bar {
            Some(bar) => {
                bar.set_position(position);
                bar.set_message(message.to_owned());
            }
            None if self.printed_at.elapsed() >= REPORT_INTERVAL => {
                self.printed_at = Instant::now();
                crate::output::eshowln!(
                    "{}: {position}/{} {message}",
                    self.label,
                    self.total_steps
                );
            }
            None => {}
        }
    }

    /// Ends with a final line.
    pub fn end(self, message: &str) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
        crate::output::eshowln!("{}: {message}", self.label);
    }
}

/// Reports the current step of an operation every few seconds, even while the operation is blocked.
/// An operation that finishes within seconds prints nothing. Dropping it ends the reports.
pub struct Activity {
    step_tx: Option<mpsc::Sender<String>>,
    reporter: Option<JoinHandle<()>>,
}

impl Activity {
    /// Begins the operation `name` with its first step.
    pub fn begin(name: &'static str, step: impl Display) -> Self {
        Self::with_output(REPORT_INTERVAL, step.to_string(), move |step, elapsed| {
            crate::output::eshowln!("{name}: {step} ({} s)", elapsed.as_secs());
        })
    }

    fn with_output(
        interval: Duration,
        mut step: String,
        print_report: impl Fn(&str, Duration) + Send + 'static,
    ) -> Self {
        let (step_tx, step_rx) = mpsc::channel();
        let report_loop = move || {
            let started_at = Instant::now();
            let mut next_report_at = started_at + interval;
            loop {
                match step_rx.recv_timeout(next_report_at.saturating_duration_since(Instant::now()))
                {
                    Ok(next_step) => step = next_step,
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                if Instant::now() >= next_report_at {
                    print_report(&step, started_at.elapsed());
                    next_report_at = Instant::now() + interval;
                }
            }
        };
        Self {
            step_tx: Some(step_tx),
            // The operation works without reports too.
            reporter: thread::Builder::new().spawn(report_loop).ok(),
        }
    }

    /// Replaces the current step.
    pub fn step(&self, step: impl Display) {
        if let Some(step_tx) = &self.step_tx {
            let _ = step_tx.send(step.to_string());
        }
    }
}

/// Returns a function that reports how many of `group_count` groups `command` has changed. The reports
/// start with its first call and end when it is dropped. A single group needs none.
pub(crate) fn group_progress_reporter(
    command: &'static str,
    group_count: usize,
) -> impl Fn(usize) + Sync {
    let activity = OnceLock::new();
    move |groups_changed| {
        if group_count > 1 {
            let activity = activity.get_or_init(|| Activity::begin(command, "starting"));
            activity.step(format_args!("{groups_changed} of {group_count} groups changed"));
        }
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        // Wait for the thread, so that no report follows the result or the error.
        self.step_tx = None;
        if let Some(reporter) = self.reporter.take() {
            let _ = reporter.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recording_activity(interval: Duration) -> (Activity, mpsc::Receiver<String>) {
        let (line_tx, line_rx) = mpsc::channel();
        let print_report = move |step: &str, _| drop(line_tx.send(step.to_owned()));
        let activity = Activity::with_output(interval, "first".to_owned(), print_report);
        (activity, line_rx)
    }

    #[test]
    fn a_blocked_operation_repeats_its_step_and_a_quick_one_prints_nothing() {
        let (blocked_activity, line_rx) = recording_activity(Duration::from_millis(1));
        assert!(line_rx.iter().take(2).eq(["first", "first"]));
        blocked_activity.step("second");
        assert!(line_rx.iter().any(|line| line == "second"));

        let (quick_activity, line_rx) = recording_activity(Duration::from_secs(3600));
        quick_activity.step("second");
        drop(quick_activity);
        assert_eq!(line_rx.iter().count(), 0);
    }
}
