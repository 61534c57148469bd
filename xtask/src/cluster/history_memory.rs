//! Refuses a checked run whose history will not fit into memory, before the kernel ends the command
//! and every result with it.

use super::plan::Plan;
use crate::{exit_status::refusal, proc};
use anyhow::bail;
use std::time::Duration;

/// The peak for one operation: its entry, the copy when the records are merged, and the checker's tables.
const BYTES_PER_OPERATION: f64 = 1024.0;
/// The rate of a closed loop is extrapolated after this long.
const RATE_KNOWN_AFTER: Duration = Duration::from_secs(5);

/// Checks an open loop, whose number of operations is known in advance.
///
/// # Errors
/// A refusal that names the longest duration that fits.
pub(super) fn check_plan(plan: &Plan) -> anyhow::Result<()> {
    let shortage = plan.rate.zip(proc::available_memory()).and_then(|(rate, available_bytes)| {
        describe_shortage(rate, plan.window.end(), available_bytes)
    });
    shortage.map_or(Ok(()), |shortage| Err(refusal(shortage)))
}

/// Watches the history of a running load.
pub(super) struct HistoryBudget {
    /// At the start of the run; `None` if it is unknown.
    available_bytes: Option<u64>,
    /// The writes of the preload, which say nothing about the rate.
    initial_len: usize,
    run_length: Duration,
}

impl HistoryBudget {
    pub(super) fn new(plan: &Plan, initial_len: usize) -> Self {
        Self {
            available_bytes: proc::available_memory(),
            initial_len,
            run_length: plan.window.end(),
        }
    }

    /// # Errors
    /// If the history will not fit at the rate so far.
    pub(super) fn check(&self, history_len: usize, elapsed: Duration) -> anyhow::Result<()> {
        let rate = history_len.saturating_sub(self.initial_len) as f64 / elapsed.as_secs_f64();
        if let Some(available_bytes) = self.available_bytes.filter(|_| elapsed >= RATE_KNOWN_AFTER)
            && let Some(shortage) = describe_shortage(rate, self.run_length, available_bytes)
        {
            bail!("{shortage}");
        }
        Ok(())
    }
}

fn describe_shortage(rate: f64, run_length: Duration, available_bytes: u64) -> Option<String> {
    let bytes_per_second = rate * BYTES_PER_OPERATION;
    let needed_bytes = bytes_per_second * run_length.as_secs_f64();
    let available_bytes = available_bytes as f64;
    let gibibytes = |bytes: f64| bytes / f64::from(1 << 30);
    (needed_bytes > available_bytes).then(|| {
        format!(
            "the checked history of {rate:.0} operations per second needs about {:.1} GiB of memory, and {:.1} GiB \
             are available; use a lower --rate, or a --duration below {:.0} s",
            gibibytes(needed_bytes),
            gibibytes(available_bytes),
            available_bytes / bytes_per_second
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_that_will_not_fit_ends_the_run_once_its_rate_is_known() {
        let seconds = Duration::from_secs;
        let budget = |available_bytes| HistoryBudget {
            available_bytes,
            initial_len: 1_000_000,
            run_length: seconds(600),
        };
        let limited = budget(Some(2 << 30));
        assert!(limited.check(1_010_000, seconds(10)).is_ok());
        assert!(limited.check(2_000_000, seconds(1)).is_ok(), "the rate is not known yet");
        let error = limited.check(2_000_000, seconds(10)).expect_err("57 GiB").to_string();
        assert!(error.contains("57.2 GiB") && error.contains("below 21 s"), "{error}");
        assert!(budget(None).check(2_000_000, seconds(10)).is_ok());
    }
}
