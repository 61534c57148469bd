//! Our nodes in one process with the application that openraft's have: it counts commands.

use crate::in_process::Clients;
use bench::harness::in_process::{InProcess, Threads};
use bytes::Bytes;
use consensus_core::{
    Index, StateMachine,
    replicated::LogAlgorithm,
    runtime::Runnable,
    service::replicated_log::{Limits, LogService},
};
use std::{
    iter,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

/// A replicated log that tasks may run.
pub(crate) trait LogProtocol: LogAlgorithm + Runnable {}

impl<A: LogAlgorithm + Runnable> LogProtocol for A {}

/// On a cache line of its own: nodes run on several threads.
#[derive(Default)]
#[repr(align(128))]
struct Count(AtomicU64);

struct Counter(Arc<Count>);

impl StateMachine for Counter {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        // No other thread writes it.
        let Count(count) = &*self.0;
        count.store(count.load(Relaxed) + 1, Relaxed);
        Bytes::new()
    }

    type Snapshot = iter::Empty<Bytes>;

    /// Never called: neither system takes snapshots here.
    fn snapshot(&self) -> Self::Snapshot {
        iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Err("there are no snapshots")
    }
}

/// Three nodes of which the first leads, and their clients.
pub(crate) struct CounterCluster<A: LogProtocol> {
    cluster: InProcess<A>,
    client_count: u64,
    counts: [Arc<Count>; 3],
}

impl<A: LogProtocol> CounterCluster<A> {
    pub(crate) fn start(threads: Threads, client_count: usize) -> Self {
        let client_count = u32::try_from(client_count).expect("a few thousand");
        let counts: [Arc<Count>; 3] = Default::default();
        let cluster = InProcess::with_service(
            3,
            client_count,
            threads,
            &A::Options::default(),
            |_, node, _| {
                let counter = Counter(Arc::clone(&counts[usize::from(node.0) - 1]));
                Box::new(LogService::new(node, counter, Limits::default()))
            },
        );
        Self {
            cluster: cluster.expect("the default options fit three members"),
            client_count: client_count.into(),
            counts,
        }
    }

    /// The highest count of any node.
    fn max_count(&self) -> u64 {
        let counts = self.counts.iter().map(|count| count.0.load(Relaxed));
        counts.max().unwrap_or_default()
    }
}

impl<A: LogProtocol> Clients for CounterCluster<A> {
    fn run(&mut self, operations_per_client: u64) -> Duration {
        let count_before = self.max_count();
        let elapsed = self.cluster.run(operations_per_client);
        assert_eq!(
            self.max_count() - count_before,
            operations_per_client * self.client_count,
            "each command counts once"
        );
        elapsed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_counted() {
        for threads in [Threads::One, Threads::Two] {
            let mut cluster = CounterCluster::<raft::Raft>::start(threads, 3);
            let count_before = cluster.max_count();
            cluster.run(5);
            assert_eq!(cluster.max_count(), count_before + 15, "{threads:?}");
        }
    }
}
