//! Processor time of idle nodes.

use super::nodes::Nodes;
use crate::proc;
use consensus_core::sorted::SortedMap;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// After the last operation nodes still answer each other, and a group comes to rest after ten heartbeats at most.
const SETTLES: Duration = Duration::from_millis(750);
/// Three signs of life.
const MEASURED: Duration = Duration::from_millis(750);

/// How many cores all nodes use together. None where one runs on another machine, or the kernel keeps no such account.
pub(super) async fn cores(nodes: &Nodes) -> Option<f64> {
    let pids = nodes.pids_here()?;
    let read = || -> Option<Vec<_>> { pids.iter().map(|pid| proc::threads(*pid).ok()).collect() };
    sleep(SETTLES).await;
    let (began, before) = (Instant::now(), read()?);
    sleep(MEASURED).await;
    let (elapsed, after) = (began.elapsed(), read()?);
    if after
        .iter()
        .flat_map(SortedMap::values)
        .all(Duration::is_zero)
    {
        // They have worked: the kernel does not count.
        return None;
    }
    let mut used = Duration::ZERO;
    for (before, after) in before.iter().zip(after) {
        for (thread, time) in after {
            // One that has ended meanwhile is left out, together with all that it did before.
            used += time.saturating_sub(before.get(&thread).copied().unwrap_or_default());
        }
    }
    Some(used.as_secs_f64() / elapsed.as_secs_f64())
}
