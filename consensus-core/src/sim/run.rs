//! Runs of one seed: a safety phase in which anything may fail, a liveness phase without new faults, and the
//! check of the result.

use super::{
    chance::Chance,
    faults::{Faults, KINDS},
    network::NetworkConfig,
    operated::OperatorConfig,
    operator::{Operated, Operator},
    options::{RunOptions, simulate},
    phases::{ClientConfig, PhaseRunner},
    subject::{Subject, WorldPlan},
    trace::TraceEvent,
    transfers::Transfers,
    workload::{KeyValue, Workload},
    world::{AnyWorld, WorldConfig, purpose},
};
use crate::{
    Algorithm, Contract, Members, NodeId, QuorumError, Violation,
    fault::{FaultKind, Rate},
};
use alloc::{boxed::Box, collections::BTreeMap, format, string::String, vec::Vec};
use core::{any::Any, time::Duration};
use std::panic::{AssertUnwindSafe, catch_unwind};

const NANOS_PER_MS: u64 = 1_000_000;

/// The settings of a run, apart from the seed.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The number of nodes. With `None`, the seed draws 3 to 7.
    pub nodes: Option<usize>,
    /// Operations of the safety phase.
    pub operations: u64,
    /// The kinds of fault that may be drawn, out of [`KINDS`]. Default: all within the algorithm's
    /// fault model.
    pub faults: Vec<FaultKind>,
    /// Keep every step of the trace.
    pub trace: bool,
    /// The longest that the safety phase may take, in virtual time.
    pub safety: Duration,
    /// The time limit, in virtual time, for the healed core to complete its operations.
    pub liveness: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            nodes: None,
            operations: 200,
            faults: KINDS.to_vec(),
            trace: false,
            safety: Duration::from_secs(120),
            liveness: Duration::from_secs(60),
        }
    }
}

/// The result of one seed.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// How many nodes the run had.
    pub nodes: usize,
    /// The drawn settings, as text.
    pub drawn: String,
    /// Steps of the world.
    pub events: u64,
    /// A hash of all steps, to check that two runs took the same ones.
    pub trace_hash: u64,
    /// Operations that ended, with a result or an unknown outcome.
    pub operations: u64,
    /// Operations of unknown outcome among them.
    pub unknown: u64,
    /// The numbers of snapshots taken locally, and received from another node.
    pub snapshots: (u64, u64),
    /// How often each kind of fault was injected.
    pub faults: BTreeMap<FaultKind, u64>,
    /// How often each property was checked.
    pub checks: BTreeMap<&'static str, u64>,
    /// The violated property.
    pub violation: Option<Violation>,
    /// The violated property, if that is [expected](Algorithm::EXPECTED): a fault outside the
    /// algorithm's fault model was requested by name and injected.
    pub expected: Option<Violation>,
    /// Every step, if [`Settings::trace`] is set.
    pub trace: Vec<TraceEvent>,
}

/// Shorthand for [`simulate`] without further options.
///
/// A panic of the protocol is a violation of the property `panic`.
#[must_use]
pub fn run<A: Algorithm>(seed: u64, settings: &Settings) -> Outcome {
    run_with::<A>(seed, settings, &|_| {}, None)
}

/// As [`run`], but `adjust` changes the options that the seed has drawn, and `workload` replaces that of the
/// contract.
#[must_use]
pub fn run_with<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    workload: Option<Box<dyn Workload>>,
) -> Outcome {
    let mut options = RunOptions::<A>::new(settings).with_adjustment(adjust);
    options.workload = workload;
    simulate(seed, options).outcome
}

/// Runs one seed. With `operator_config`, the run has an operator.
pub(super) fn run_subject(
    seed: u64,
    settings: &Settings,
    subject: &mut dyn Subject<'_>,
    workload: Option<Box<dyn Workload>>,
    operator_config: Option<&OperatorConfig>,
) -> (Outcome, Operated) {
    let (mut shape_rng, contract) = (Chance::new(seed, purpose::SHAPE), subject.contract());
    let default_node_count = draw_node_count(&mut shape_rng, settings);
    let (initial_node_count, node_count) = operator_config
        .map_or((default_node_count, default_node_count), |operator_config| {
            operator_config.draw_nodes(seed, settings, contract, default_node_count)
        });
    let world_config = draw_world(&mut shape_rng);
    let mut outcome = Outcome { seed, nodes: node_count, ..Outcome::default() };
    let (initial_members, members) = match numbered_members(initial_node_count)
        .and_then(|initial_members| Ok((initial_members, numbered_members(node_count)?)))
    {
        Ok(member_sets) => member_sets,
        Err(e) => return configuration_failure(outcome, &e),
    };
    let drawn_config = subject.draw(seed, &initial_members);
    let nodes_needed = match workload {
        // Only the operator knows which disks the group can afford to lose.
        _ if operator_config.is_some() => node_count,
        // Transfers concern all nodes, and in the end each has to report its accounts.
        None if contract == Contract::AtomicCommit => initial_node_count,
        _ => subject.nodes_needed(&initial_members),
    };
    let damageable_disk_count = node_count.saturating_sub(nodes_needed);
    let excluded_faults = drawn_config.excluded_faults;
    let mut faults = draw_faults(seed, settings, excluded_faults, damageable_disk_count);
    faults.prolong(excluded_faults, drawn_config.harmful_after);
    outcome.drawn = describe_config(&drawn_config.options_text, &world_config, &faults);
    let workload = workload.unwrap_or_else(|| match contract {
        Contract::Register | Contract::ReplicatedLog => Box::new(KeyValue::draw(&mut shape_rng)),
        Contract::AtomicCommit => {
            let nodes: Vec<NodeId> = members.iter().collect();
            Box::new(Transfers::draw(&nodes, &mut shape_rng))
        }
    });
    let has_test_service = subject.has_test_service();
    let plan = WorldPlan {
        seed,
        initial_members: &initial_members,
        members,
        config: world_config,
        group: None,
    };
    let (mut world, operator) = match set_up(subject, plan, operator_config) {
        Ok(world_and_operator) => world_and_operator,
        Err(e) => return configuration_failure(outcome, &e),
    };
    world.crash_may_lose_and_tear =
        (faults.is_enabled(FaultKind::Lost), faults.is_enabled(FaultKind::Torn));
    world.trace = settings.trace.then(Vec::new);
    // A crash at a point that the state machine under test marks counts as a kill.
    if has_test_service && faults.is_enabled(FaultKind::Kill) {
        world.crash_rng = Some(Chance::new(seed, purpose::CRASH));
    }
    let mut clients = draw_clients(&mut shape_rng);
    if let Some(operator_config) = operator_config {
        operator_config.slow_down_clients(seed, &mut clients);
        if let (Some(timeouts), Some(quiesce_after)) =
            (&drawn_config.timeouts, operator_config.draw_quiescence(seed))
        {
            world.quiesce_after = Some(quiesce_after);
            world.start_probes(timeouts);
        }
    }
    let mut runner = PhaseRunner::new(world, faults, workload, clients, nodes_needed);
    runner.operator = operator;
    let result = catch_unwind(AssertUnwindSafe(|| runner.run_all(seed, settings)));
    outcome.violation = match result {
        Ok(Ok(check_counts)) => {
            outcome.checks.extend(check_counts);
            None
        }
        Ok(Err(violation)) => Some(violation),
        Err(panic) => Some(violation_from_panic(panic)),
    };
    runner.faults.collect_counts(&*runner.world);
    outcome.collect_counts(&runner);
    outcome.trace_hash = runner.world.trace_hash();
    outcome.faults = runner.faults.injected_counts;
    let is_outside_fault_model = outcome.faults.keys().any(|kind| excluded_faults.contains(kind));
    if is_outside_fault_model {
        let is_expected =
            |violation: &mut Violation| subject.expected_violations().contains(&violation.property);
        outcome.expected = outcome.violation.take_if(is_expected);
    }
    outcome.trace = runner.world.trace.take().unwrap_or_default();
    (outcome, runner.operator.map(|operator| operator.counts).unwrap_or_default())
}

/// Creates a world, and its operator if there is an `operator_config`.
pub(super) fn set_up<'a>(
    subject: &mut dyn Subject<'a>,
    plan: WorldPlan<'_>,
    operator_config: Option<&OperatorConfig>,
) -> Result<(Box<dyn AnyWorld + 'a>, Option<Operator>), String> {
    let Some(operator_config) = operator_config else {
        return Ok((subject.create_world(plan, None)?, None));
    };
    let (world, operator) = operator_config.set_up(subject, plan)?;
    Ok((world, Some(operator)))
}

/// The nodes 1 to `node_count`.
pub(super) fn numbered_members(node_count: usize) -> Result<Members, QuorumError> {
    Members::new((1..=node_count as u16).map(NodeId))
}

pub(super) fn draw_node_count(shape_rng: &mut Chance, settings: &Settings) -> usize {
    let drawn_count = *[3, 3, 3, 5, 5, 4, 7].get(shape_rng.below(7) as usize).unwrap_or(&3);
    settings.nodes.unwrap_or(drawn_count).max(1)
}

/// `excluded_faults`, which are outside the fault model, are injected only if requested by name.
pub(super) fn draw_faults(
    seed: u64,
    settings: &Settings,
    excluded_faults: &[FaultKind],
    damageable_disk_count: usize,
) -> Faults {
    let mut kinds = settings.faults.clone();
    if kinds == KINDS {
        kinds.retain(|kind| !excluded_faults.contains(kind));
    }
    Faults::draw(seed, &kinds, damageable_disk_count)
}

pub(super) fn draw_clients(shape_rng: &mut Chance) -> ClientConfig {
    ClientConfig {
        count: 1 + shape_rng.below(8) as usize,
        think_time_nanos: shape_rng.within(0..=40 * NANOS_PER_MS),
        timeout_nanos: shape_rng.within(100 * NANOS_PER_MS..=2_000 * NANOS_PER_MS),
    }
}

/// The text of [`Outcome::drawn`].
pub(super) fn describe_config(
    options_text: &str,
    world_config: &WorldConfig,
    faults: &Faults,
) -> String {
    format!("{options_text} {world_config:?}{FAULTS_LABEL}{:?}", faults.enabled_kinds())
}

pub(super) fn violation_from_panic(panic: Box<dyn Any + Send>) -> Violation {
    match panic.downcast::<Violation>() {
        // Raised by a state machine test: an application cannot return a violation.
        Ok(violation) => *violation,
        Err(panic) => Violation { property: "panic", detail: panic_text(panic.as_ref()) },
    }
}

/// The options that a seed draws for a cluster of `members`.
pub(super) fn draw_options<A: Algorithm>(seed: u64, members: &Members) -> A::Options {
    let mut rng = Chance::new(seed, purpose::OPTIONS);
    A::draw(members, &mut |range| rng.within(range))
}

/// Precedes the kinds of fault in [`Outcome::drawn`].
pub(super) const FAULTS_LABEL: &str = " faults ";

impl Outcome {
    /// Sets the counts of a run that has ended.
    pub(super) fn collect_counts(&mut self, runner: &PhaseRunner<'_>) {
        let (properties, check_counts) = runner.world.invariant_checks();
        self.checks.extend(properties.iter().copied().zip(check_counts.iter().copied()));
        if runner.world.read_back_count > 0 {
            self.checks.insert("evicted entries are on disk", runner.world.read_back_count);
        }
        self.events = runner.world.event_count;
        self.snapshots = runner.world.counts.snapshots;
        self.operations = runner.finished_operation_count;
        self.unknown = runner.unknown_outcome_count;
    }
}

pub(super) fn configuration_failure(
    outcome: Outcome,
    reason: &dyn core::fmt::Display,
) -> (Outcome, Operated) {
    let violation = Violation { property: "configuration", detail: format!("{reason}") };
    let outcome = Outcome { violation: Some(violation), ..outcome };
    (outcome, Operated::default())
}

pub(super) fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no panic message").into()
}

pub(super) fn draw_world(shape_rng: &mut Chance) -> WorldConfig {
    let mut log_uniform = |min: u64, max: u64| {
        // Roughly log-uniform, so that small values are as likely as large ones.
        let doublings = (max / min.max(1)).max(1).ilog2();
        let upper_bound = min << shape_rng.below(u64::from(doublings) + 1);
        shape_rng.within(min..=upper_bound.max(min))
    };
    let latency_min_nanos = log_uniform(20_000, 4 * NANOS_PER_MS);
    let jitter_nanos = log_uniform(10_000, 8 * NANOS_PER_MS);
    let sync_latency_min_nanos = log_uniform(10_000, 4 * NANOS_PER_MS);
    let sync_jitter_nanos = log_uniform(10_000, 4 * NANOS_PER_MS);
    let sync_depth = log_uniform(1, 4) as u32;
    let segment_records = log_uniform(1, 32);
    WorldConfig {
        weather: NetworkConfig {
            least: latency_min_nanos,
            jitter: jitter_nanos,
            tailed: shape_rng.one_in(1, 2),
            ordered: shape_rng.one_in(1, 2),
            drop: Rate(0),
            only: None,
            dup: Rate(0),
            echo: NANOS_PER_MS,
            reorder: Rate(0),
            slower: 1,
        },
        sync_least: sync_latency_min_nanos,
        sync_jitter: sync_jitter_nanos,
        sync_depth,
        gather: if shape_rng.one_in(1, 2) { shape_rng.within(1_000..=NANOS_PER_MS) } else { 0 },
        segment: segment_records,
        reclaim: if shape_rng.one_in(1, 2) { 4 << shape_rng.below(6) } else { 0 },
        wire: shape_rng.one_in(1, 8),
    }
}
