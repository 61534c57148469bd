//! Memory cost of a transaction: it allocates as much as the previous one, and leaks nothing.

use bytes::Bytes;
use consensus_core::{
    Input, NodeId, Token,
    contract::atomic_commit::{Event, Kept, Request, Vote},
    sim::bare::Bare,
};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, Stats, StatsAlloc};
use std::alloc::System;
use twophase::{Options, Presumption, TwoPhase};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const NODE_COUNT: u16 = 3;

/// Resources vote yes, and keep commits in storage of their own.
fn resource_response(event: Event) -> Option<Request> {
    match event {
        Event::Prepare { transaction, work } => {
            Some(Request::Vote { transaction, vote: Vote::Yes { redo: work } })
        }
        Event::Commit { transaction, .. } => {
            Some(Request::Done { transaction, kept: Kept::Resource })
        }
        _ => None,
    }
}

/// Runs until no message is in flight. Returns how many transactions have finished.
fn run_until_idle(nodes: &mut Bare<TwoPhase>) -> u64 {
    let mut ended_count = 0;
    nodes.settle(|_, event| {
        ended_count += u64::from(matches!(event, Event::Ended { .. }));
        resource_response(event)
    });
    ended_count
}

fn run_transactions(nodes: &mut Bare<TwoPhase>, transaction_count: u64, work: &Bytes) {
    for token in 0..transaction_count {
        let work = (1..=NODE_COUNT).map(|node| (NodeId(node), work.clone()));
        let request = Request::Begin { token: Token(token), work: work.collect() };
        nodes.input(NodeId(1), Input::Request(request));
        assert_eq!(run_until_idle(nodes), 1);
    }
}

fn measure_allocations(nodes: &mut Bare<TwoPhase>, transaction_count: u64, work: &Bytes) -> Stats {
    let region = Region::new(ALLOCATOR);
    run_transactions(nodes, transaction_count, work);
    region.change()
}

/// A single test, because the allocation counter is process-wide.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_transaction_costs_as_much_as_the_previous_one_and_leaks_nothing() {
    for presumption in [Presumption::Abort, Presumption::Commit, Presumption::Nothing] {
        let options = Options { presumption, remembered_max: 16, ..Options::default() };
        let mut nodes = Bare::new(NODE_COUNT, &options);
        let (small_work, large_work) = (Bytes::from(vec![1; 16]), Bytes::from(vec![1; 1 << 16]));
        // The first clone of a `Bytes` allocates its reference count.
        drop((small_work.clone(), large_work.clone()));
        run_until_idle(&mut nodes);
        run_transactions(&mut nodes, 200, &small_work);
        let early_stats = measure_allocations(&mut nodes, 100, &small_work);
        run_transactions(&mut nodes, 1_000, &small_work);
        let steady_stats = measure_allocations(&mut nodes, 100, &small_work);
        println!(
            "{presumption:?}: {} allocations of {} bytes each",
            steady_stats.allocations / 100,
            steady_stats.bytes_allocated / 100
        );
        assert_eq!(early_stats.allocations, steady_stats.allocations, "{presumption:?}");
        assert_eq!(steady_stats.bytes_allocated, steady_stats.bytes_deallocated, "{presumption:?}");
        // The work is shared from the request to the resource, never copied.
        let large_work_stats = measure_allocations(&mut nodes, 100, &large_work);
        assert_eq!(
            large_work_stats.bytes_allocated, steady_stats.bytes_allocated,
            "{presumption:?}"
        );
    }
}
