//! CPU usage of idle nodes.

use super::nodes::Nodes;
use crate::proc;
use consensus_core::sorted::SortedMap;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Nodes keep exchanging messages after the last operation. A group quiesces within ten heartbeats.
const SETTLE_TIME: Duration = Duration::from_millis(750);
/// Three liveness probe intervals.
const MEASUREMENT_WINDOW: Duration = Duration::from_millis(750);

/// The number of cores that all nodes use together. `None` if a node is remote, or the kernel has
/// no per-thread accounting.
pub(super) async fn measure_cores(nodes: &Nodes) -> Option<f64> {
    let pids = nodes.local_pids()?;
    let read_thread_times =
        || -> Option<Vec<_>> { pids.iter().map(|pid| proc::thread_cpu_times(*pid).ok()).collect() };
    sleep(SETTLE_TIME).await;
    let (started_at, times_before) = (Instant::now(), read_thread_times()?);
    sleep(MEASUREMENT_WINDOW).await;
    let (elapsed, times_after) = (started_at.elapsed(), read_thread_times()?);
    if times_after.iter().flat_map(SortedMap::values).all(Duration::is_zero) {
        // The nodes have done work, so the kernel is not accounting for it.
        return None;
    }
    let mut cpu_time = Duration::ZERO;
    for (times_before, times_after) in times_before.iter().zip(times_after) {
        for (thread, time) in times_after {
            // Threads that have exited meanwhile are skipped.
            cpu_time += time.saturating_sub(times_before.get(&thread).copied().unwrap_or_default());
        }
    }
    Some(cpu_time.as_secs_f64() / elapsed.as_secs_f64())
}
