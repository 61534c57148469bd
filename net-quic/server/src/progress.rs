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
const LINE_EVERY: Duration = Duration::from_secs(5);

/// Progress of one long action.
pub struct Progress {
    bar: Option<ProgressBar>,
    total: u64,
    label: String,
    printed_at: Instant,
}

impl Progress {
    /// Begins the action `label` with `total` steps of `unit` (such as `seeds`).
    pub fn new(label: impl Into<String>, total: u64, unit: &str) -> Self {
        let label = label.into();
        let bar = Terminal::of_errors().has_bars.then(|| {
            let bar =
                ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr_with_hz(8));
            let template =
                format!("{{prefix:24}} {{wide_bar}} {{pos}}/{{len}} {unit} {{elapsed}} {{msg}}");
            if let Ok(style) = ProgressStyle::with_template(&template) {
                bar.set_style(style);
            }
            bar.set_prefix(label.clone());
            bar
        });
        if bar.is_none() {
            crate::output::eshowln!("{label}: {total} {unit}");
        }
        Self {
            bar,
            total,
            label,
            printed_at: Instant::now(),
        }
    }

    /// Updates the position and a short message.
    pub fn at(&mut self, position: u64, message: &str) {
        match &self.bar {
            Some(bar) => {
                bar.set_position(position);
                bar.set_message(message.to_owned());
            }
            None if self.printed_at.elapsed() >= LINE_EVERY => {
                self.printed_at = Instant::now();
                crate::output::eshowln!("{}: {position}/{} {message}", self.label, self.total);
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
    steps: Option<mpsc::Sender<String>>,
    reporter: Option<JoinHandle<()>>,
}

impl Activity {
    /// Begins the operation `name` with its first step.
    pub fn begin(name: &'static str, step: impl Display) -> Self {
        Self::with_output(LINE_EVERY, step.to_string(), move |step, elapsed| {
            crate::output::eshowln!("{name}: {step} ({} s)", elapsed.as_secs());
        })
    }

    fn with_output(
        interval: Duration,
        mut step: String,
        output: impl Fn(&str, Duration) + Send + 'static,
    ) -> Self {
        let (steps, received) = mpsc::channel();
        let report = move || {
            let started_at = Instant::now();
            let mut due = started_at + interval;
            loop {
                match received.recv_timeout(due.saturating_duration_since(Instant::now())) {
                    Ok(next) => step = next,
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                if Instant::now() >= due {
                    output(&step, started_at.elapsed());
                    due = Instant::now() + interval;
                }
            }
        };
        Self {
            steps: Some(steps),
            // The operation works without reports too.
            reporter: thread::Builder::new().spawn(report).ok(),
        }
    }

    /// Replaces the current step.
    pub fn step(&self, step: impl Display) {
        if let Some(steps) = &self.steps {
            let _ = steps.send(step.to_string());
        }
    }
}

/// Returns a function that reports how many of `total` groups `command` has changed. The reports
/// start with its first call and end when it is dropped. A single group needs none.
pub(crate) fn count_groups(command: &'static str, total: usize) -> impl Fn(usize) + Sync {
    let activity = OnceLock::new();
    move |done| {
        if total > 1 {
            let activity = activity.get_or_init(|| Activity::begin(command, "starting"));
            activity.step(format_args!("{done} of {total} groups changed"));
        }
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        // Wait for the thread, so that no report follows the result or the error.
        self.steps = None;
        if let Some(reporter) = self.reporter.take() {
            let _ = reporter.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn activity(interval: Duration) -> (Activity, mpsc::Receiver<String>) {
        let (lines, printed) = mpsc::channel();
        let output = move |step: &str, _| drop(lines.send(step.to_owned()));
        let activity = Activity::with_output(interval, "first".to_owned(), output);
        (activity, printed)
    }

    #[test]
    fn a_blocked_operation_repeats_its_step_and_a_quick_one_prints_nothing() {
        let (blocked, printed) = activity(Duration::from_millis(1));
        assert!(printed.iter().take(2).eq(["first", "first"]));
        blocked.step("second");
        assert!(printed.iter().any(|line| line == "second"));

        let (quick, printed) = activity(Duration::from_secs(3600));
        quick.step("second");
        drop(quick);
        assert_eq!(printed.iter().count(), 0);
    }
}
