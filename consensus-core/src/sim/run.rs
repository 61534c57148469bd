//! Runs of one seed: a safety phase in which anything may fail, a liveness phase without new faults, and the
//! check of the result.

use super::{
    chance::Chance,
    faults::{Faults, KINDS},
    network::NetworkConfig,
    operator::{Job, Operated, Operator},
    phases::{Clients, Phases},
    process::Serves,
    trace::TraceEvent,
    transfers::Transfers,
    workload::{KeyValue, Workload},
    world::{Watch, World, WorldConfig, purpose},
};
use crate::{
    Algorithm, Contract, Invariants, Members, NodeId, Violation,
    fault::{FaultKind, Rate},
};
use alloc::{boxed::Box, collections::BTreeMap, format, rc::Rc, string::String, vec::Vec};
use core::{any::Any, cell::Cell, fmt::Debug, time::Duration};
use std::panic::{AssertUnwindSafe, catch_unwind};

const MILLI: u64 = 1_000_000;

/// The settings of a run, apart from the seed.
#[derive(Clone, Debug)]
pub struct Settings {
    /// How many nodes; none: 3 to 7, as the seed draws.
    pub nodes: Option<usize>,
    /// Operations of the safety phase.
    pub operations: u64,
    /// The kinds of fault that may be drawn, out of [`KINDS`]. Default: all that are inside the algorithm's
    /// assumptions.
    pub faults: Vec<FaultKind>,
    /// Keep every step of the trace.
    pub trace: bool,
    /// The longest that the safety phase may take, in virtual time.
    pub safety: Duration,
    /// How long the healed core may take, in virtual time, to complete the operations that it gets.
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
    /// Equal exactly when two runs took the same steps.
    pub trace_hash: u64,
    /// Operations that were answered: done, or unknown.
    pub operations: u64,
    /// Operations of unknown outcome among them.
    pub unknown: u64,
    /// Snapshots kept by their own node, and received from another.
    pub snapshots: (u64, u64),
    /// How often each kind of fault struck.
    pub faults: BTreeMap<FaultKind, u64>,
    /// How often each property was checked.
    pub checks: BTreeMap<&'static str, u64>,
    /// The property that does not hold.
    pub violation: Option<Violation>,
    /// The property that does not hold, where that is [expected](Algorithm::EXPECTED): a fault outside the
    /// algorithm's assumptions was requested by name, and struck.
    pub expected: Option<Violation>,
    /// Every step, if [`Settings::trace`] is set.
    pub trace: Vec<TraceEvent>,
}

/// Runs one seed with the workload of the algorithm's contract.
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
    run_watched::<A>(seed, settings, adjust, workload, None)
}

/// As [`run_with`], with a function that observes every step.
#[must_use]
pub fn run_watched<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    workload: Option<Box<dyn Workload>>,
    watch: Option<Watch<A>>,
) -> Outcome {
    let application = Application {
        workload,
        serves: None,
        prepare: None,
        operated: None,
    };
    run_application::<A>(seed, settings, adjust, application, watch)
}

/// As [`run_watched`], on nodes whose hosts keep the promises of [`Protocol::may_rest`]. `prepare` is called with each
/// protocol before its start, and allows it to rest.
///
/// [`Protocol::may_rest`]: crate::Protocol::may_rest
#[must_use]
pub fn run_hosted<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    prepare: fn(&mut A),
    workload: Option<Box<dyn Workload>>,
    watch: Option<Watch<A>>,
) -> Outcome {
    let application = Application {
        workload,
        serves: None,
        prepare: Some(prepare),
        operated: None,
    };
    run_application::<A>(seed, settings, adjust, application, watch)
}

/// As [`run_with`], for a replicated log whose nodes an operator replaces meanwhile: blank nodes are added, others removed and
/// their disks destroyed, and leadership is handed to named nodes. [`Outcome::nodes`] counts all that ever ran. With
/// `prepare`, nodes may rest as in [`run_hosted`].
#[must_use]
pub fn run_operated<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    prepare: Option<fn(&mut A)>,
) -> (Outcome, Operated) {
    run_job::<A>((seed, settings), adjust, prepare, None, Job::Replaces)
}

/// As [`run_with`], for an algorithm that [readmits](Algorithm::READMITS) nodes: one after another loses its disk, and an operator
/// brings it back under its number with an empty one. With `prepare`, nodes may rest as in [`run_hosted`].
#[must_use]
pub fn run_readmitted<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    prepare: Option<fn(&mut A)>,
    workload: Option<Box<dyn Workload>>,
) -> (Outcome, Operated) {
    run_job::<A>((seed, settings), adjust, prepare, workload, Job::Readmits)
}

fn run_job<A: Algorithm>(
    (seed, settings): (u64, &Settings),
    adjust: &dyn Fn(&mut A::Options),
    prepare: Option<fn(&mut A)>,
    workload: Option<Box<dyn Workload>>,
    job: Job,
) -> (Outcome, Operated) {
    let operated = Rc::new(Cell::default());
    let application = Application {
        workload,
        serves: None,
        prepare,
        operated: Some((job, Rc::clone(&operated))),
    };
    let outcome = run_application::<A>(seed, settings, adjust, application, None);
    (outcome, operated.get())
}

/// The workload, service and host of a run, where they are not the usual ones of the algorithm's contract.
pub(super) struct Application<A: Algorithm> {
    pub(super) workload: Option<Box<dyn Workload>>,
    pub(super) serves: Option<Serves<A>>,
    /// Hosts send signs of life, and protocols are prepared so.
    pub(super) prepare: Option<fn(&mut A)>,
    /// An operator is at work, and leaves here what it has done.
    pub(super) operated: Option<(Job, Rc<Cell<Operated>>)>,
}

pub(super) fn run_application<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    application: Application<A>,
    watch: Option<Watch<A>>,
) -> Outcome {
    let mut shape = Chance::new(seed, purpose::SHAPE);
    let count = draw_nodes(&mut shape, settings);
    let world_config = draw_world(&mut shape);
    let mut outcome = Outcome {
        seed,
        nodes: count,
        ..Outcome::default()
    };
    let founders = match Members::new((1..=count as u16).map(NodeId)) {
        Ok(members) => members,
        Err(e) => return refuse(outcome, &e),
    };
    let operator = application.operated.as_ref();
    let operator = operator.map(|(job, _)| Operator::draw(seed, count, *job));
    let blank = operator.as_ref().map_or(&[][..], Operator::blank);
    outcome.nodes += blank.len();
    let members = match Members::new(founders.iter().chain(blank.iter().copied())) {
        Ok(members) => members,
        Err(e) => return refuse(outcome, &e),
    };
    let mut options = draw_options::<A>(seed, &founders);
    adjust(&mut options);
    let needed = match application.workload {
        // Any node may be needed when others are removed.
        _ if operator.is_some() => members.count(),
        // Transfers concern all nodes, and in the end each has to report its accounts.
        None if A::CONTRACT == Contract::AtomicCommit => count,
        _ => A::needed(&options, &founders),
    };
    let budget = members.count().saturating_sub(needed);
    let outside = A::outside(&options);
    let mut faults = draw_faults(seed, settings, outside, budget);
    faults.prolong(outside, A::harmful_after(&options));
    outcome.drawn = describe(&options, &world_config, &faults);
    let workload = application.workload.unwrap_or_else(|| match A::CONTRACT {
        Contract::Register | Contract::ReplicatedLog => Box::new(KeyValue::draw(&mut shape)),
        Contract::AtomicCommit => {
            let nodes: Vec<NodeId> = members.iter().collect();
            Box::new(Transfers::draw(&nodes, &mut shape))
        }
    });
    let mut world = match World::<A>::founded_by(&founders, (seed, members), options, world_config)
    {
        Ok(world) => world,
        Err(e) => return refuse(outcome, &e),
    };
    world.loses = (faults.is_on(FaultKind::Lost), faults.is_on(FaultKind::Torn));
    world.trace = settings.trace.then(Vec::new);
    world.watch = watch;
    world.serves = application.serves;
    // It is a kind of kill, at a place that only a state machine under test names.
    if world.serves.is_some() && faults.is_on(FaultKind::Kill) {
        world.crashes = Some(Chance::new(seed, purpose::CRASH));
    }
    if let Some(prepare) = application.prepare {
        world.host(prepare);
    }
    let mut run = Phases::new(world, faults, workload, draw_clients(&mut shape), needed);
    run.operator = operator;
    let result = catch_unwind(AssertUnwindSafe(|| run.whole(seed, settings)));
    outcome.violation = match result {
        Ok(Ok(judged)) => {
            outcome.checks.extend(judged);
            None
        }
        Ok(Err(violation)) => Some(violation),
        Err(panic) => Some(violation_of(panic)),
    };
    run.faults.collect(&run.world);
    if let (Some((_, operated)), Some(operator)) = (application.operated, &run.operator) {
        operated.set(operator.done);
    }
    outcome.count(&run);
    outcome.trace_hash = run.world.trace_hash();
    outcome.faults = run.faults.fired;
    let excused = outcome.faults.keys().any(|kind| outside.contains(kind));
    if excused {
        let expected = |violation: &mut Violation| A::EXPECTED.contains(&violation.property);
        outcome.expected = outcome.violation.take_if(expected);
    }
    outcome.trace = run.world.trace.take().unwrap_or_default();
    outcome
}

pub(super) fn draw_nodes(shape: &mut Chance, settings: &Settings) -> usize {
    let drawn = *[3, 3, 3, 5, 5, 4, 7]
        .get(shape.below(7) as usize)
        .unwrap_or(&3);
    settings.nodes.unwrap_or(drawn).max(1)
}

/// Kinds that are `outside` of the algorithm's assumptions strike only where they are asked for by name.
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
        think: shape.within(0..=40 * MILLI),
        timeout: shape.within(100 * MILLI..=2_000 * MILLI),
    }
}

/// The text of [`Outcome::drawn`].
pub(super) fn describe(options: &dyn Debug, world: &WorldConfig, faults: &Faults) -> String {
    format!("{options:?} {world:?}{FAULTS}{:?}", faults.kinds())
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
    let mut chance = Chance::new(seed, purpose::OPTIONS);
    A::draw(members, &mut |range| chance.within(range))
}

/// Precedes the kinds of fault in [`Outcome::drawn`].
const FAULTS: &str = " faults ";

impl Outcome {
    /// Sets the counts of a run that has ended.
    pub(super) fn count<A: Algorithm>(&mut self, run: &Phases<A>) {
        let properties = A::Invariants::PROPERTIES.iter().copied();
        let judged = run.world.invariants.judged();
        self.checks.extend(properties.zip(judged.iter().copied()));
        self.events = run.world.events;
        self.snapshots = run.world.counts.snapshots;
        self.operations = run.answered;
        self.unknown = run.unknown;
    }

    /// The kinds of fault that the seed drew out of those allowed. None when the run never began.
    pub(super) fn drawn_faults(&self) -> Option<Vec<FaultKind>> {
        // There is no field for them, because programs name all fields of this type.
        let (_, list) = self.drawn.rsplit_once(FAULTS)?;
        let words: Vec<&str> = list.trim_matches(['[', ']']).split(", ").collect();
        let is_drawn = |kind: &&FaultKind| words.contains(&&*format!("{kind:?}"));
        Some(KINDS.iter().filter(is_drawn).copied().collect())
    }
}

pub(super) fn refuse(outcome: Outcome, why: &dyn core::fmt::Display) -> Outcome {
    let violation = Violation {
        property: "configuration",
        detail: format!("{why}"),
    };
    Outcome {
        violation: Some(violation),
        ..outcome
    }
}

pub(super) fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("without words")
        .into()
}

pub(super) fn draw_world(shape: &mut Chance) -> WorldConfig {
    let mut up_to = |least: u64, most: u64| {
        // Small numbers are as likely as large ones: uniform in the number of doublings.
        let doublings = (most / least.max(1)).max(1).ilog2();
        let high = least << shape.below(u64::from(doublings) + 1);
        shape.within(least..=high.max(least))
    };
    let least = up_to(20_000, 4 * MILLI);
    let jitter = up_to(10_000, 8 * MILLI);
    let sync_least = up_to(10_000, 4 * MILLI);
    let sync_jitter = up_to(10_000, 4 * MILLI);
    let sync_depth = up_to(1, 4) as u32;
    let segment = up_to(1, 32);
    WorldConfig {
        weather: NetworkConfig {
            least,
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
