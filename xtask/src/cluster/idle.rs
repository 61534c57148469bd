//! CPU usage of idle nodes.

use super::nodes::Nodes;
use crate::proc;
use consensus_core::sorted::SortedMap;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Nodes keep exchanging messages after the last operation. A group quiesces within ten heartbeats.
const SETTLE_TIME: Duration = Duration::from_millis(750);
/// Three liveness probe intervals.
const MEASURED: Duration = Duration::from_millis(750);

/// The number of cores that all nodes use together. `None` if a node is remote, or the kernel has
/// no per-thread accounting.
pub(super) async fn cores(nodes: &Nodes) -> Option<f64> {
    let pids = nodes.pids_here()?;
    let read = || -> Option<Vec<_>> { pids.iter().map(|pid| proc::threads(*pid).ok()).collect() };
    sleep(SETTLE_TIME).await;
    let (started_at, before) = (Instant::now(), read()?);
    sleep(MEASURED).await;
    let (elapsed, after) = (started_at.elapsed(), read()?);
    if after
        .iter()
        .flat_map(SortedMap::values)
        .all(Duration::is_zero)
    {
        // The nodes have done work, so the kernel is not accounting for it.
        return None;
    }
    let mut used = Duration::ZERO;
    for (before, after) in before.iter().zip(after) {
        for (thread, time) in after {
            // Threads that have exited meanwhile are skipped.
            used += time.saturating_sub(before.get(&thread).copied().unwrap_or_default());
        }
    }
    Some(used.as_secs_f64() / elapsed.as_secs_f64())
}
