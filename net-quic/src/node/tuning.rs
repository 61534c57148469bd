//! Settings that change while a node runs.

use super::RunningNode;
use consensus_core::runtime::{Leases, Runnable, TimeoutsError};
use std::time::Duration;

impl<A: Runnable> RunningNode<A> {
    /// Changes the time-outs of a replicated log's protocol while the node runs, to those of `options`, such as
    /// `raft::Options::default().with_election_timeout(…)`; all else in `options` is ignored. Give every node of the
    /// group the same, and the next start of this node too.
    ///
    /// Longer ones are in force at once, shorter ones after ten seconds: if all nodes are changed within that time,
    /// no node stands for election because of it. A leader that answers reads from a lease counts on the time-outs
    /// of all others, so shorter ones are refused unless `leases` is [`Leases::Off`].
    ///
    /// # Errors
    /// [`TimeoutsError`]; nothing has changed then.
    pub fn set_timeouts(&self, options: &A::Options, leases: Leases) -> Result<(), TimeoutsError> {
        self.running.set_timeouts(options, leases)
    }

    /// From now on, a snapshot is taken when so many bytes of commands have been applied since the last one; zero:
    /// never, and the log keeps growing. Does nothing at a node that keeps nothing on disk.
    pub fn set_snapshot_bytes(&self, bytes: usize) {
        self.running.set_snapshot_bytes(bytes);
    }

    /// Limits the memory of a replicated log's entries. Default: 32 MiB. See
    /// [`Running::set_log_memory`](consensus_core::runtime::Running::set_log_memory).
    pub fn set_log_memory(&self, bytes: usize) {
        self.running.set_log_memory(bytes);
    }

    /// Replaces [`Options::calls_open`](consensus_core::runtime::Options::calls_open), the number of calls that the
    /// node works on at most; more are refused as busy. Calls that are open already go on.
    pub fn set_calls_open(&self, calls: usize) {
        self.running.set_calls_open(calls);
    }
    /// From now on, calls wait for so long for those of other clients, so that they share messages and syncs; zero, as
    /// at first: they do not wait. See
    /// [`Running::set_commit_delay`](consensus_core::runtime::Running::set_commit_delay).
    pub fn set_commit_delay(&self, delay: Duration) {
        self.running.set_commit_delay(delay);
    }
}
