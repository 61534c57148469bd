//! Runs of one seed: a safety phase in which anything may fail, a liveness phase without new faults, and the
//! check of the result.

use super::{
    chance::Chance,
    faults::{Faults, KINDS},
    network::NetworkConfig,
    operated::Operation,
    operator::{Operated, Operator},
    options::{RunOptions, simulate},
    phases::{Clients, Phases},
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

const MILLI: u64 = 1_000_000;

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

/// Runs one seed. With `operation`, the run has an operator.
pub(super) fn run_subject(
    seed: u64,
    settings: &Settings,
    subject: &mut dyn Subject<'_>,
    workload: Option<Box<dyn Workload>>,
    operation: Option<&Operation>,
) -> (Outcome, Operated) {
    let (mut shape, contract) = (Chance::new(seed, purpose::SHAPE), subject.contract());
    let default_count = draw_nodes(&mut shape, settings);
    let (count, all) = operation.map_or((default_count, default_count), |operation| {
        operation.draw_nodes(seed, settings, contract, default_count)
    });
    let world_config = draw_world(&mut shape);
    let mut outcome = Outcome {
        seed,
        nodes: all,
        ..Outcome::default()
    };
    let (initial_members, members) =
        match first_nodes(count).and_then(|initial| Ok((initial, first_nodes(all)?))) {
            Ok(member_sets) => member_sets,
            Err(e) => return refuse(outcome, &e),
        };
    let drawn = subject.draw(seed, &initial_members);
    let needed = match workload {
        // Only the operator knows which disks the group can afford to lose.
        _ if operation.is_some() => all,
        // Transfers concern all nodes, and in the end each has to report its accounts.
        None if contract == Contract::AtomicCommit => count,
        _ => subject.needed(&initial_members),
    };
    let budget = all.saturating_sub(needed);
    let outside = drawn.excluded_faults;
    let mut faults = draw_faults(seed, settings, outside, budget);
    faults.prolong(outside, drawn.harmful_after);
    outcome.drawn = describe(&drawn.options, &world_config, &faults);
    let workload = workload.unwrap_or_else(|| match contract {
        Contract::Register | Contract::ReplicatedLog => Box::new(KeyValue::draw(&mut shape)),
        Contract::AtomicCommit => {
            let nodes: Vec<NodeId> = members.iter().collect();
            Box::new(Transfers::draw(&nodes, &mut shape))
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
    let (mut world, operator) = match set_up(subject, plan, operation) {
        Ok(member_sets) => member_sets,
        Err(e) => return refuse(outcome, &e),
    };
    world.crash_damage = (faults.is_on(FaultKind::Lost), faults.is_on(FaultKind::Torn));
    world.trace = settings.trace.then(Vec::new);
    // A crash at a point that the state machine under test marks counts as a kill.
    if has_test_service && faults.is_on(FaultKind::Kill) {
        world.crashes = Some(Chance::new(seed, purpose::CRASH));
    }
    let mut clients = draw_clients(&mut shape);
    if let Some(operation) = operation {
        operation.pace(seed, &mut clients);
        if let (Some(timeouts), Some(after)) = (&drawn.timeouts, operation.draw_quiescence(seed)) {
            world.quiesce_after = Some(after);
            world.start_probes(timeouts);
        }
    }
    let mut run = Phases::new(world, faults, workload, clients, needed);
    run.operator = operator;
    let result = catch_unwind(AssertUnwindSafe(|| run.run_all(seed, settings)));
    outcome.violation = match result {
        Ok(Ok(check_counts)) => {
            outcome.checks.extend(check_counts);
            None
        }
        Ok(Err(violation)) => Some(violation),
        Err(panic) => Some(violation_of(panic)),
    };
    run.faults.collect(&*run.world);
    outcome.count(&run);
    outcome.trace_hash = run.world.trace_hash();
    outcome.faults = run.faults.fired;
    let excused = outcome.faults.keys().any(|kind| outside.contains(kind));
    if excused {
        let expected = |violation: &mut Violation| subject.expected().contains(&violation.property);
        outcome.expected = outcome.violation.take_if(expected);
    }
    outcome.trace = run.world.trace.take().unwrap_or_default();
    (
        outcome,
        run.operator
            .map(|operator| operator.done)
            .unwrap_or_default(),
    )
}

/// Creates a world, and its operator if there is an `operation`.
pub(super) fn set_up<'a>(
    subject: &mut dyn Subject<'a>,
    plan: WorldPlan<'_>,
    operation: Option<&Operation>,
) -> Result<(Box<dyn AnyWorld + 'a>, Option<Operator>), String> {
    let Some(operation) = operation else {
        return Ok((subject.world(plan, None)?, None));
    };
    let (world, operator) = operation.set_up(subject, plan)?;
    Ok((world, Some(operator)))
}

/// The nodes 1 to `count`.
pub(super) fn first_nodes(count: usize) -> Result<Members, QuorumError> {
    Members::new((1..=count as u16).map(NodeId))
}

pub(super) fn draw_nodes(shape: &mut Chance, settings: &Settings) -> usize {
    let drawn = *[3, 3, 3, 5, 5, 4, 7]
        .get(shape.below(7) as usize)
        .unwrap_or(&3);
    settings.nodes.unwrap_or(drawn).max(1)
}

/// Kinds `outside` the algorithm's fault model are injected only if requested by name.
pub(super) fn draw_faults(
    seed: u64,
    settings: &Settings,
    outside: &[FaultKind],
    budget: usize,
) -> Faults {
    let mut kinds = settings.faults.clone();
    if kinds == KINDS {
        kinds.retain(|kind| !outside.contains(kind));
    }
    Faults::draw(seed, &kinds, budget)
}

pub(super) fn draw_clients(shape: &mut Chance) -> Clients {
    Clients {
        count: 1 + shape.below(8) as usize,
        think_time: shape.within(0..=40 * MILLI),
        timeout: shape.within(100 * MILLI..=2_000 * MILLI),
    }
}

/// The text of [`Outcome::drawn`].
pub(super) fn describe(options: &str, world: &WorldConfig, faults: &Faults) -> String {
    format!("{options} {world:?}{FAULTS}{:?}", faults.kinds())
}

pub(super) fn violation_of(panic: Box<dyn Any + Send>) -> Violation {
    match panic.downcast::<Violation>() {
        // Raised by a state machine test: an application cannot return a violation.
        Ok(violation) => *violation,
        Err(panic) => Violation {
            property: "panic",
            detail: message(panic.as_ref()),
        },
    }
}

/// The options that a seed draws for a cluster of `members`.
pub(super) fn draw_options<A: Algorithm>(seed: u64, members: &Members) -> A::Options {
    let mut rng = Chance::new(seed, purpose::OPTIONS);
    A::draw(members, &mut |range| rng.within(range))
}

/// Precedes the kinds of fault in [`Outcome::drawn`].
const FAULTS: &str = " faults ";

impl Outcome {
    /// Sets the counts of a run that has ended.
    pub(super) fn count(&mut self, run: &Phases<'_>) {
        let (properties, check_counts) = run.world.checks();
        self.checks
            .extend(properties.iter().copied().zip(check_counts.iter().copied()));
        if run.world.reads_back > 0 {
            self.checks
                .insert("evicted entries are on disk", run.world.reads_back);
        }
        self.events = run.world.events;
        self.snapshots = run.world.counts.snapshots;
        self.operations = run.answered;
        self.unknown = run.unknown;
    }

    /// The kinds of fault that the seed drew out of those allowed. None when the run never began.
    pub(super) fn drawn_faults(&self) -> Option<Vec<FaultKind>> {
        // Parsed from text, because a new field would break code that lists all fields of this
        // type.
        let (_, list) = self.drawn.rsplit_once(FAULTS)?;
        let words: Vec<&str> = list.trim_matches(['[', ']']).split(", ").collect();
        let is_drawn = |kind: &&FaultKind| words.contains(&&*format!("{kind:?}"));
        Some(KINDS.iter().filter(is_drawn).copied().collect())
    }
}

pub(super) fn refuse(outcome: Outcome, reason: &dyn core::fmt::Display) -> (Outcome, Operated) {
    let violation = Violation {
        property: "configuration",
        detail: format!("{reason}"),
    };
    let outcome = Outcome {
        violation: Some(violation),
        ..outcome
    };
    (outcome, Operated::default())
}

pub(super) fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no panic message")
        .into()
}

pub(super) fn draw_world(shape: &mut Chance) -> WorldConfig {
    let mut up_to = |min: u64, max: u64| {
        // Roughly log-uniform, so that small values are as likely as large ones.
        let doublings = (max / min.max(1)).max(1).ilog2();
        let high = min << shape.below(u64::from(doublings) + 1);
        shape.within(min..=high.max(min))
    };
    let min_latency = up_to(20_000, 4 * MILLI);
    let jitter = up_to(10_000, 8 * MILLI);
    let sync_least = up_to(10_000, 4 * MILLI);
    let sync_jitter = up_to(10_000, 4 * MILLI);
    let sync_depth = up_to(1, 4) as u32;
    let segment = up_to(1, 32);
    WorldConfig {
        weather: NetworkConfig {
            least: min_latency,
            jitter,
            tailed: shape.one_in(1, 2),
            ordered: shape.one_in(1, 2),
            drop: Rate(0),
            only: None,
            dup: Rate(0),
            echo: MILLI,
            reorder: Rate(0),
            slower: 1,
        },
        sync_least,
        sync_jitter,
        sync_depth,
        gather: if shape.one_in(1, 2) {
            shape.within(1_000..=MILLI)
        } else {
            0
        },
        segment,
        reclaim: if shape.one_in(1, 2) {
            4 << shape.below(6)
        } else {
            0
        },
        wire: shape.one_in(1, 8),
    }
}
