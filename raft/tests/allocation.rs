//! Allocations per command. This is a program of its own, because the counters are process-wide.

use consensus_core::{Input, NodeId, sim::bare::Bare};
use raft::{Options, Raft, Timer};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use std::alloc::System;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const LEADER: NodeId = NodeId(1);

/// Three nodes, the first of which leads; nothing is kept by disks and applications.
fn group_with_leader() -> Bare<Raft> {
    let options = Options { keep_bytes: 0, ..Options::default() };
    let mut group = Bare::new(3, &options);
    group.settle(|_, _| None);
    for timer in [Timer::Quiet, Timer::Election] {
        group.input(LEADER, Input::Timer(timer));
    }
    group
}

fn allocation_counters() -> [usize; 3] {
    let stats = ALLOCATOR.stats();
    [stats.allocations, stats.reallocations, stats.bytes_allocated]
}

consensus_core::contract_tests! { replicated_log for Raft:
    a_batch_of_any_size_is_one_allocation(group_with_leader(), Timer::Heartbeat, allocation_counters);
}
