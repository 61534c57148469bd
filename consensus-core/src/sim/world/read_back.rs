//! Reads evicted log entries back from a node's disk.

use super::World;
use crate::{Algorithm, Violation};
use alloc::format;

/// From this seed on, two in four seeds limit the memory of logs to a few entries. Lower seeds,
/// which tests and bug reports name, keep their traces.
const FIRST_SMALL_MEMORY_SEED: u64 = 10_000;

/// The memory limit of every log in the run of `seed`.
pub(super) const fn log_memory_limit(seed: u64) -> usize {
    const LIMITS: [usize; 5] = [0, 300, 800, 1_500, 3_000];
    match seed >= FIRST_SMALL_MEMORY_SEED && seed % 4 < 2 {
        true => LIMITS[(seed / 4 % LIMITS.len() as u64) as usize],
        false => usize::MAX,
    }
}

impl<A: Algorithm> World<A> {
    /// Performs the read that a node's protocol is waiting for, and returns whether there was one.
    ///
    /// # Errors
    /// If the protocol has evicted an entry that a crash could lose, or has released its record.
    pub(super) fn read_back(&mut self, node_index: usize) -> Result<bool, Violation> {
        let node = &self.env.nodes[node_index];
        let Some(process) = &mut self.processes[node_index] else {
            return Ok(false);
        };
        let mut evictions = process.protocol.evictions();
        let request =
            evictions.find_map(|(log_id, eviction)| Some((eviction.wanted()?, log_id, eviction)));
        let Some((mut pending_read, log_id, eviction)) = request else {
            return Ok(false);
        };
        let lsns = node.disk.readable_lsns(pending_read.records());
        for entries in lsns
            .map(|lsn| &self.records[node_index][lsn])
            .filter_map(|record| A::entries_of(log_id, record))
        {
            pending_read.add(entries);
        }
        self.env.read_back_count += 1;
        eviction.load(&pending_read).map_err(|missing_entry| Violation {
            property: "evicted entries are on disk",
            detail: format!("node {}: {missing_entry}", node.id),
        })?;
        Ok(true)
    }
}
