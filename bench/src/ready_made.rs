//! The simulator, compiled here for each algorithm of this repository.
//!
//! `xtask` is built without optimisation and links these instances in place of its own.
//! [`consensus_node_core::compiled`] does the same for nodes, and explains how.

use crate::replicated::OverShards;
use consensus_core::{Members, NodeId, runtime::Runnable, sharded, sim};

pub use consensus_node_core::compiled::{Starting, is_hosted, start, start_replica};

/// As [`sim::run`].
#[inline(never)]
pub fn simulate<A: Runnable>(seed: u64, settings: &sim::Settings) -> sim::Outcome {
    sim::run::<A>(seed, settings)
}

/// As [`simulate`], with [groups](sim::RunOptions::with_groups).
#[inline(never)]
pub fn simulate_groups<A: Runnable>(
    seed: u64,
    settings: &sim::Settings,
    group_count: u16,
) -> sim::Outcome {
    sim::simulate::<A>(seed, sim::RunOptions::new(settings).with_groups(group_count)).outcome
}

/// As [`simulate`], or as [`simulate_groups`] if `group_count` is given. `adjust_options` changes the options
/// that the seed has drawn.
#[inline(never)]
pub fn simulate_adjusted<A: Runnable>(
    seed: u64,
    settings: &sim::Settings,
    group_count: Option<u16>,
    adjust_options: &dyn Fn(&mut A::Options),
) -> sim::Outcome {
    if const { is_hosted::<A>() }
        && let Some(group_count) = group_count
    {
        let options = sim::RunOptions::<A>::new(settings).with_adjustment(adjust_options);
        return sim::simulate(seed, options.with_groups(group_count)).outcome;
    }
    sim::run_with::<A>(seed, settings, adjust_options, None)
}

/// Simulates one seed of transactions over `shard_count` replicated shards.
#[must_use]
pub fn simulate_shards(seed: u64, settings: &sim::Settings, shard_count: u16) -> sim::Outcome {
    let workload = Box::new(sim::ListAppend::default());
    let adjust_options = |options: &mut sharded::Options<_, _>| options.shards = shard_count;
    sim::run_with::<OverShards>(seed, settings, &adjust_options, Some(workload))
}

/// As [`simulate_adjusted`], with an operator: see [`sim::OperatorTasks::All`]. `None` unless the
/// algorithm is a replicated log with [rosters](consensus_core::Algorithm::HAS_ROSTERS).
#[inline(never)]
pub fn simulate_operated<A: Runnable>(
    seed: u64,
    settings: &sim::Settings,
    group_count: Option<u16>,
    adjust_options: &dyn Fn(&mut A::Options),
) -> Option<(sim::Outcome, sim::Operated)> {
    if const { is_hosted::<A>() && A::HAS_ROSTERS } {
        let mut options = sim::RunOptions::<A>::new(settings).with_adjustment(adjust_options);
        if let Some(group_count) = group_count {
            options = options.with_groups(group_count);
        }
        let report = sim::simulate(seed, options.with_operator(sim::OperatorTasks::All));
        return Some((report.outcome, report.operated));
    }
    None
}

/// As [`simulate_shards`], with an operator.
#[must_use]
pub fn simulate_operated_shards(
    seed: u64,
    settings: &sim::Settings,
    shard_count: u16,
) -> (sim::Outcome, sim::Operated) {
    let adjust_options = |options: &mut sharded::Options<_, _>| options.shards = shard_count;
    let options = sim::RunOptions::<OverShards>::new(settings)
        .with_adjustment(adjust_options)
        .with_workload(Box::new(sim::ListAppend::default()))
        .with_operator(sim::OperatorTasks::All);
    let report = sim::simulate(seed, options);
    (report.outcome, report.operated)
}

/// As [`simulate_adjusted`], [under pressure](sim::RunOptions::with_pressure). `None` unless the
/// algorithm has [opted in](consensus_core::Algorithm::draw_for_progress).
#[doc(hidden)]
#[inline(never)]
pub fn simulate_under_pressure<A: Runnable>(
    seed: u64,
    settings: &sim::Settings,
    group_count: Option<u16>,
    adjust_options: &dyn Fn(&mut A::Options),
) -> Option<sim::Outcome> {
    let members = Members::new([1, 2, 3].map(NodeId)).ok()?;
    A::draw_for_progress(&members, &mut |range| *range.start())?;
    let mut options = sim::RunOptions::<A>::new(settings).with_adjustment(adjust_options);
    if let Some(group_count) = group_count {
        options = options.with_groups(group_count);
    }
    Some(sim::simulate(seed, options.with_pressure()).outcome)
}

/// The instances. Only `xtask` needs them: they would take other programs a minute.
#[cfg(all(feature = "ready-made", not(test)))]
mod instances {
    use super::*;
    use crate::{
        algorithms::{PlacedVisitor, Registry as _, Shipped, Visitor},
        harness::Load,
        replicated::OverRaft,
    };
    use std::hint::black_box;

    struct InstanceCompiler;

    impl PlacedVisitor for InstanceCompiler {
        fn visit<A: Runnable>(&mut self, _: A::Options) {
            if const { is_hosted::<A>() } {
                black_box(simulate_groups::<A> as fn(_, &_, _) -> _);
            }
            black_box(simulate::<A> as fn(_, &_) -> _);
            black_box(simulate_operated::<A> as fn(_, &_, _, &dyn Fn(&mut A::Options)) -> _);
            black_box(simulate_under_pressure::<A> as fn(_, &_, _, &dyn Fn(&mut A::Options)) -> _);
            black_box(simulate_adjusted::<A> as fn(_, &_, _, &dyn Fn(&mut A::Options)) -> _);
        }
    }

    impl Visitor for InstanceCompiler {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            PlacedVisitor::visit::<A>(self, A::Options::default());
        }
    }

    /// References every instance. Never called.
    pub fn compile() {
        // An optimized program compiles its own instances: see `build.rs`.
        if const { cfg!(precompiles) } {
            Shipped::each(&mut InstanceCompiler);
            PlacedVisitor::visit::<OverRaft>(&mut InstanceCompiler, Default::default());
            PlacedVisitor::visit::<OverShards>(&mut InstanceCompiler, Default::default());
        }
    }
}
#[cfg(all(feature = "ready-made", not(test)))]
#[doc(hidden)]
pub use instances::compile;
