//! Allocations per command. This is a program of its own, because the counters are process-wide.

use consensus_core::{Input, NodeId, contract::replicated_log::Request, sim::bare::Bare};
use multipaxos::{MultiPaxos, Options, Timer};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use std::alloc::System;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const LEADER: NodeId = NodeId(1);

/// Three nodes, the first of which leads; applications keep nothing.
fn cluster_with_leader() -> Bare<MultiPaxos> {
    let options = Options { keep_bytes: 0, elections: false, ..Options::default() };
    let mut cluster = Bare::<MultiPaxos>::new(3, &options);
    let transfer_request =
        Request::TransferLeadership { token: Default::default(), to: Some(LEADER) };
    cluster.input(LEADER, Input::Request(transfer_request));
    cluster
}

fn allocation_counters() -> [usize; 3] {
    let stats = ALLOCATOR.stats();
    [stats.allocations, stats.reallocations, stats.bytes_allocated]
}

consensus_core::contract_tests! { replicated_log for MultiPaxos:
    a_batch_of_any_size_is_one_allocation(cluster_with_leader(), Timer::Heartbeat, allocation_counters);
}
