//! The released entry points that [`simulate`] and [`simulate_seeds`] replace, former names, and
//! accessors for facts that a released type has no field for.
#![allow(deprecated)]

use super::{
    DriverBug, KINDS, NetworkConfig, Operated, OperatorTasks, Outcome, RunOptions, RunReport,
    Settings, TraceEvent, Watch, Workload, WorldConfig, manual_cluster, run::FAULTS_LABEL,
    seed_sweep::check_reports, simulate, simulate_seeds,
};
use crate::{Algorithm, GroupId, fault::FaultKind};
use alloc::{boxed::Box, format, vec::Vec};
use core::{fmt, ops::Range};

/// The former name of [`WorldConfig`].
#[doc(hidden)]
#[deprecated(note = "it is called `WorldConfig`")]
pub type Climate = WorldConfig;

/// The former name of [`NetworkConfig`].
#[doc(hidden)]
#[deprecated(note = "it is called `NetworkConfig`")]
pub type Weather = NetworkConfig;

/// The former name of [`TraceEvent`].
#[doc(hidden)]
#[deprecated(note = "it is called `TraceEvent`")]
pub type Happening = TraceEvent;

/// The former name of [`manual_cluster`].
#[doc(hidden)]
#[deprecated(note = "it is called `manual_cluster`")]
pub mod by_hand {
    pub use crate::sim::manual_cluster::*;
}

impl<A: Algorithm> manual_cluster::Cluster<A> {
    /// The former name of [`expire`](Self::expire).
    #[doc(hidden)]
    #[deprecated(note = "it is called `expire` now")]
    pub fn alarm(&mut self, node_id: u16, timer: A::Timer) {
        self.expire(node_id, timer);
    }
}

impl Outcome {
    /// The kinds of fault that the seed drew out of those allowed. None when the run never began.
    ///
    /// The released signature of [`minimise`](super::minimise()) provides only an `Outcome`, which
    /// cannot gain a field, so the kinds are read from the description of the run.
    pub(super) fn drawn_faults(&self) -> Option<Vec<FaultKind>> {
        let (_, fault_list) = self.drawn.rsplit_once(FAULTS_LABEL)?;
        let fault_names: Vec<&str> = fault_list.trim_matches(['[', ']']).split(", ").collect();
        let is_drawn = |kind: &&FaultKind| fault_names.contains(&&*format!("{kind:?}"));
        Some(KINDS.iter().filter(is_drawn).copied().collect())
    }
}

type AdjustOptions<'a, O> = &'a dyn Fn(&mut O);

/// A test's customizations of a run with an operator. The default changes nothing.
#[non_exhaustive]
#[doc(hidden)]
#[deprecated(note = "use `RunOptions`")]
pub struct OperatorRun<'a, A: Algorithm> {
    /// Changes the options that the seed has drawn, for the cluster and for each node.
    pub adjust: Option<AdjustOptions<'a, A::Options>>,
    /// Is called with each protocol before its start, for example to plant a bug.
    pub prepare: Option<fn(&mut A)>,
    /// Replaces the workload of the algorithm's contract.
    pub workload: Option<Box<dyn Workload>>,
    /// A planted bug of the driver.
    pub planted: Option<DriverBug>,
}

impl<A: Algorithm> Default for OperatorRun<'_, A> {
    fn default() -> Self {
        Self { adjust: None, prepare: None, workload: None, planted: None }
    }
}

impl<A: Algorithm> fmt::Debug for OperatorRun<'_, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug_struct = f.debug_struct("OperatorRun");
        debug_struct.field("planted", &self.planted).finish_non_exhaustive()
    }
}

impl<'a, A: Algorithm> OperatorRun<'a, A> {
    fn into_options(self, settings: &Settings) -> RunOptions<'a, A> {
        let mut options =
            build_options(settings, self.adjust.unwrap_or(&|_| {}), None, self.workload);
        (options.before_start, options.driver_bug) = (self.prepare, self.planted);
        options.with_operator(OperatorTasks::All)
    }
}

fn build_options<'a, A: Algorithm>(
    settings: &Settings,
    adjust: impl Fn(&mut A::Options) + 'a,
    enable_quiescence: Option<fn(&mut A)>,
    workload: Option<Box<dyn Workload>>,
) -> RunOptions<'a, A> {
    let mut options = RunOptions::new(settings).with_adjustment(adjust);
    (options.enable_quiescence, options.workload) = (enable_quiescence, workload);
    options
}

fn with_single_watch<'a, A: Algorithm + 'a>(
    mut options: RunOptions<'a, A>,
    mut watch: Option<Watch<A>>,
) -> RunOptions<'a, A> {
    if watch.is_some() {
        options.watch = Some(Box::new(move |_| watch.take().expect("the run has one group")));
    }
    options
}

fn split_report(report: RunReport) -> (Outcome, Operated) {
    (report.outcome, report.operated)
}

/// [`simulate`] with [`RunOptions::with_watch`].
#[must_use]
#[doc(hidden)]
#[deprecated(note = "use `simulate`")]
pub fn run_watched<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    workload: Option<Box<dyn Workload>>,
    watch: Option<Watch<A>>,
) -> Outcome {
    let options = build_options(settings, adjust, None, workload);
    simulate(seed, with_single_watch(options, watch)).outcome
}

/// [`simulate`] with [`RunOptions::with_quiescence`].
#[must_use]
#[doc(hidden)]
#[deprecated(note = "use `simulate`")]
pub fn run_hosted<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    prepare: fn(&mut A),
    workload: Option<Box<dyn Workload>>,
    watch: Option<Watch<A>>,
) -> Outcome {
    let options = build_options(settings, adjust, Some(prepare), workload);
    simulate(seed, with_single_watch(options, watch)).outcome
}

/// [`simulate`] with [`RunOptions::with_groups`].
#[must_use]
#[doc(hidden)]
#[deprecated(note = "use `simulate`")]
pub fn run_groups<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    group_count: u16,
    adjust: &dyn Fn(&mut A::Options),
    watch: Option<&dyn Fn(GroupId) -> Watch<A>>,
) -> Outcome {
    let mut options = build_options::<A>(settings, adjust, None, None).with_groups(group_count);
    if let Some(watch) = watch {
        options.watch = Some(Box::new(watch));
    }
    simulate(seed, options).outcome
}

/// [`simulate`] with [`OperatorTasks::All`].
#[must_use]
#[doc(hidden)]
#[deprecated(note = "use `simulate`")]
pub fn run_with_operator<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    run: OperatorRun<'_, A>,
) -> (Outcome, Operated) {
    split_report(simulate(seed, run.into_options(settings)))
}

/// [`simulate`] with [`OperatorTasks::All`] and [`RunOptions::with_groups`]. Ignores the workload.
#[must_use]
#[doc(hidden)]
#[deprecated(note = "use `simulate`")]
pub fn run_groups_with_operator<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    group_count: u16,
    run: OperatorRun<'_, A>,
) -> (Outcome, Operated) {
    let mut options = run.into_options(settings).with_groups(group_count);
    options.workload = None;
    split_report(simulate(seed, options))
}

/// [`simulate`] with [`OperatorTasks::ReplaceNodes`]. `prepare` enables quiescence.
#[must_use]
#[doc(hidden)]
#[deprecated(note = "use `simulate`")]
pub fn run_operated<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    prepare: Option<fn(&mut A)>,
) -> (Outcome, Operated) {
    let options = build_options(settings, adjust, prepare, None);
    split_report(simulate(seed, options.with_operator(OperatorTasks::ReplaceNodes)))
}

/// [`simulate`] with [`OperatorTasks::ReplaceDisks`]. `prepare` enables quiescence.
#[must_use]
#[doc(hidden)]
#[deprecated(note = "use `simulate`")]
pub fn run_readmitted<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    prepare: Option<fn(&mut A)>,
    workload: Option<Box<dyn Workload>>,
) -> (Outcome, Operated) {
    let options = build_options(settings, adjust, prepare, workload);
    split_report(simulate(seed, options.with_operator(OperatorTasks::ReplaceDisks)))
}

/// [`simulate_seeds`] with [`OperatorTasks::ReplaceNodes`]. Even seeds call `prepare` to enable
/// quiescence, and pass `true` to `adjust`.
///
/// # Panics
/// As [`simulate_seeds`].
#[doc(hidden)]
#[deprecated(note = "use `simulate_seeds`")]
pub fn hold_operated<A: Algorithm>(
    seeds: Range<u64>,
    adjust: &dyn Fn(&mut A::Options, bool),
    prepare: fn(&mut A),
) {
    let settings = Settings::default();
    simulate_seeds(seeds, |seed| {
        let quiesces = seed.is_multiple_of(2);
        let adjust = move |options: &mut A::Options| adjust(options, quiesces);
        build_options(&settings, adjust, quiesces.then_some(prepare), None)
            .with_operator(OperatorTasks::ReplaceNodes)
    });
}

/// [`simulate_seeds`] with [`OperatorTasks::ReplaceDisks`]. Even seeds call `prepare` to enable
/// quiescence, and pass `true` to `adjust`.
///
/// # Panics
/// As [`simulate_seeds`].
#[doc(hidden)]
#[deprecated(note = "use `simulate_seeds`")]
pub fn hold_readmitted<A: Algorithm>(
    seeds: Range<u64>,
    adjust: &dyn Fn(&mut A::Options, bool),
    prepare: fn(&mut A),
    workload: fn() -> Option<Box<dyn Workload>>,
) {
    let settings = Settings { operations: 600, ..Settings::default() };
    simulate_seeds(seeds, |seed| {
        let quiesces = seed.is_multiple_of(2);
        let adjust = move |options: &mut A::Options| adjust(options, quiesces);
        build_options(&settings, adjust, quiesces.then_some(prepare), workload())
            .with_operator(OperatorTasks::ReplaceDisks)
    });
}

/// [`simulate_seeds`] with [`OperatorTasks::All`], for a function that runs a seed itself.
///
/// # Panics
/// As [`simulate_seeds`].
#[doc(hidden)]
#[deprecated(note = "use `simulate_seeds`")]
pub fn hold_with_operator(
    seeds: impl IntoIterator<Item = u64>,
    run_seed: impl Fn(u64) -> (Outcome, Operated),
) -> Operated {
    let to_report =
        |(outcome, operated)| (Some(OperatorTasks::All), RunReport { outcome, operated });
    check_reports(&mut seeds.into_iter().map(run_seed).map(to_report)).operated
}

/// Scales a number of seeds, or a total that those seeds must reach, by the environment variable
/// `TEST_SEED_PERCENT`. Without the variable, returns `full_count`.
#[doc(hidden)]
#[deprecated(since = "0.1.6", note = "use `tier_seeds`")]
#[must_use]
pub fn scaled(full_count: u64) -> u64 {
    let Ok(text) = std::env::var("TEST_SEED_PERCENT") else {
        return full_count;
    };
    let percent: std::num::NonZeroU64 =
        text.parse().expect("TEST_SEED_PERCENT must be a whole number above 0");
    (full_count * percent.get()).div_ceil(100)
}
