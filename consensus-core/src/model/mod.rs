//! Model checking with stateright: explores every interleaving of events in a small cluster.
//! Feature `model`.
//!
//! The checker runs the production types. It tries every choice that the simulator makes at random:
//! which message arrives next, when a disk syncs, how many unsynced records survive a crash, and
//! when a timer expires. Each input is its own batch. A [`World`] is the model, and a [`State`] is
//! one of its states.
//!
//! | action | what happens |
//! |---|---|
//! | [`Action::Deliver`] | a message that was sent arrives |
//! | [`Action::Repeat`] | a message arrives and also stays in flight |
//! | [`Action::Ask`] | a request from the fixed list is made |
//! | [`Action::Sync`] | all of a node's writes become durable: held output is released, and the protocol is notified |
//! | [`Action::Crash`] | a node loses power; a prefix of its unsynced records survives, and it restarts |
//! | [`Action::Start`] | a node that is down restarts; only under [`World::synchronous`] |
//! | [`Action::Fire`] | a timer expires, regardless of its duration |
//! | [`Action::Reclaim`] | a node is asked to rewrite all its records; the records it then releases are gone after a crash |
//!
//! With [`World::reports`], hosts may also report nodes as unreachable at any time, which a
//! protocol that [quiesces](crate::Protocol::may_rest) relies on.
//!
//! Some faults need no action. A lost message is simply never delivered. A node that is down simply
//! receives nothing, so crash and restart are one step. Time does not advance (protocols get
//! [`Time::ZERO`](crate::Time::ZERO) with every input), so leases cannot be checked here.
//!
//! In every state, fresh [`Invariants`] are given the records on all disks, then the known messages
//! and events, then the nodes. A property that depends on the interleaving of several nodes'
//! records cannot be checked this way. Panics and unrecoverable disks also count as violations.

#[doc(hidden)]
pub mod commit;
mod host;
mod memo;
mod state;
mod step;

use crate::{Algorithm, Invariants, Members, NodeId, Violation, admission::OwnDisk};
use alloc::{boxed::Box, format, string::String, vec::Vec};
use core::{fmt, hash::Hash};
use stateright::{Checker, HasDiscoveries, Model, Property};

pub use state::{Envelope, Node, State};
pub use step::Action;

/// An algorithm whose states the checker can compare and share between threads. Implemented for
/// every type that meets the bounds.
pub trait Checkable:
    Algorithm<
        Config: Send + Sync,
        Message: Send + Sync,
        Record: Send + Sync,
        Request: Send + Sync,
        Event: Send + Sync,
        Timer: Send + Sync,
    > + Eq
    + Hash
    + Send
    + Sync
    + 'static
{
}

impl<A> Checkable for A where
    A: Algorithm<
            Config: Send + Sync,
            Message: Send + Sync,
            Record: Send + Sync,
            Request: Send + Sync,
            Event: Send + Sync,
            Timer: Send + Sync,
        > + Eq
        + Hash
        + Send
        + Sync
        + 'static
{
}

/// The limits of an exploration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Bounds {
    /// Total crashes.
    pub crashes: u8,
    /// Total timer expirations.
    pub alarms: u8,
    /// Total requests to rewrite a log.
    pub reclaims: u8,
    /// Maximum messages in flight. States with more are pruned.
    pub messages: usize,
    /// Total duplicate deliveries.
    pub repeats: u8,
    /// Maximum transitions, including those to known states. An exploration that hits this limit is
    /// not [`exhausted`](Exploration::exhausted).
    pub transitions: usize,
}

impl Default for Bounds {
    /// No crashes, timers, reclaims or duplicates, and ten million transitions.
    fn default() -> Self {
        Self {
            crashes: 0,
            alarms: 0,
            reclaims: 0,
            messages: usize::MAX,
            repeats: 0,
            transitions: 10_000_000,
        }
    }
}

type StatePredicate<A> = fn(&State<A>) -> bool;
type StateFilter<A> = Box<dyn Fn(&State<A>) -> bool + Send + Sync>;

/// A cluster, the requests made to it, and the bounds of the exploration.
pub struct World<A: Checkable> {
    nodes: Vec<(NodeId, A::Config)>,
    requests: Vec<(NodeId, A::Request)>,
    bounds: Bounds,
    is_synchronous: bool,
    is_recorded: fn(&A::Event) -> bool,
    state_filter: StateFilter<A>,
    safety_properties: Vec<(&'static str, StatePredicate<A>)>,
    reachability_properties: Vec<(&'static str, StatePredicate<A>)>,
    before_start: fn(&mut A),
    own_disks: Vec<(NodeId, OwnDisk)>,
    start_condition: Option<StatePredicate<A>>,
    unreachable_reports_max: u8,
    recovery_property: Option<host::RecoveryProperty<A>>,
    step_cache: memo::StepCache<A>,
}

impl<A: Checkable> World<A> {
    /// A cluster of `members`, without requests.
    ///
    /// # Errors
    /// The algorithm's error message, if the options are invalid for these members.
    pub fn new(options: &A::Options, members: &Members, bounds: Bounds) -> Result<Self, String> {
        let nodes = members
            .iter()
            .map(|node| Ok((node, A::config(options, members, node)?)))
            .collect::<Result<_, String>>()?;
        Ok(Self {
            nodes,
            requests: Vec::new(),
            bounds,
            is_synchronous: false,
            is_recorded: |_| true,
            state_filter: Box::new(|_| true),
            safety_properties: Vec::new(),
            reachability_properties: Vec::new(),
            before_start: |_| {},
            own_disks: Vec::new(),
            start_condition: None,
            unreachable_reports_max: 0,
            recovery_property: None,
            step_cache: memo::StepCache::default(),
        })
    }

    /// Lets the application at `node` make `request` once, at any time.
    ///
    /// # Panics
    /// With more than 32 requests.
    #[must_use]
    pub fn ask(mut self, node: NodeId, request: A::Request) -> Self {
        self.requests.push((node, request));
        assert!(self.requests.len() <= 32, "at most 32 requests are tracked");
        self
    }

    /// Makes timeouts reliable, as protocols for synchronous networks assume. A timer expires only
    /// when no running node has a message in flight to it, an unsynced record, or a request still
    /// to be made. A crashed node stays down until a separate restart, and messages sent to it
    /// meanwhile are lost.
    ///
    /// # Panics
    /// With more than 32 nodes.
    #[must_use]
    pub fn synchronous(mut self) -> Self {
        assert!(self.nodes.len() <= 32, "at most 32 nodes are tracked");
        self.is_synchronous = true;
        self
    }

    /// Starts the exploration at the first state of a fault-free run that satisfies `start_condition`. In
    /// that run, timers expire in turn, and after each one all messages are delivered and all disks
    /// sync. Use this if the first election alone has too many interleavings. Bounds and
    /// counterexample steps count from that state.
    #[must_use]
    pub fn begin_when(mut self, start_condition: fn(&State<A>) -> bool) -> Self {
        self.start_condition = Some(start_condition);
        self
    }

    /// Keeps only the events that satisfy `is_recorded`, and shows only those to the invariants.
    /// Keeping fewer events yields fewer states.
    #[must_use]
    pub fn remember(mut self, is_recorded: fn(&A::Event) -> bool) -> Self {
        (self.is_recorded, self.step_cache) = (is_recorded, memo::StepCache::default());
        self
    }

    /// Prunes states that do not satisfy `state_filter`.
    #[must_use]
    pub fn within(
        mut self,
        state_filter: impl Fn(&State<A>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.state_filter = Box::new(state_filter);
        self
    }

    /// Requires every state to satisfy `predicate`, in addition to the invariants.
    #[must_use]
    pub fn always(mut self, name: &'static str, predicate: fn(&State<A>) -> bool) -> Self {
        self.safety_properties.push((name, predicate));
        self
    }

    /// Expects some state to satisfy `predicate`, to show that the bounds are not too tight.
    ///
    /// # Panics
    /// With more than 8 such properties.
    #[must_use]
    pub fn sometimes(mut self, name: &'static str, predicate: fn(&State<A>) -> bool) -> Self {
        self.reachability_properties.push((name, predicate));
        assert!(self.reachability_properties.len() <= 8, "at most 8 are tracked");
        self
    }

    /// Visits every state within the bounds, breadth first, stopping at the first violation.
    ///
    /// # Panics
    /// Only if the checker's own thread fails. A panic in the protocol is reported as a violation.
    #[must_use]
    pub fn explore(self) -> Exploration {
        let reachability_names: Vec<_> =
            self.reachability_properties.iter().map(|(name, _)| *name).collect();
        let transitions_max = self.bounds.transitions;
        let checker = host::WorldWithReports(self)
            .checker()
            .finish_when(HasDiscoveries::AnyFailures)
            .target_state_count(transitions_max)
            .spawn_bfs()
            .join();
        let mut discoveries = checker.discoveries();
        let world = &checker.model().0;
        let counterexample = discoveries
            .remove(SAFETY_PROPERTY)
            .map(|path| Counterexample::new(world, path.into_actions()));
        Exploration {
            states: checker.unique_state_count(),
            transitions: checker.state_count(),
            depth: checker.max_depth(),
            exhausted: counterexample.is_none() && checker.state_count() < transitions_max,
            unreached: reachability_names
                .into_iter()
                .filter(|name| !discoveries.contains_key(name))
                .collect(),
            counterexample,
        }
    }

    /// Checks all properties. Called per state rather than per step, because most steps lead to a
    /// known state.
    fn check_properties(&self, state: &State<A>) -> Result<(), Violation> {
        if let Some(violation) = &state.violation {
            return Err(violation.clone());
        }
        let mut invariants = A::Invariants::new(&self.nodes[0].1);
        for (node, node_state) in state.nodes() {
            node_state.records().try_for_each(|record| invariants.durable(node, record))?;
        }
        for envelope in state.network() {
            invariants.sent(envelope.from, &envelope.message)?;
        }
        for (node, event) in state.told() {
            invariants.told(node, event)?;
        }
        for (node, node_state) in state.nodes() {
            invariants.stepped(node, node_state.protocol())?;
        }
        match self.safety_properties.iter().find(|(_, predicate)| !predicate(state)) {
            None => self.check_after_loss(state),
            Some((property, _)) => Err(Violation { property, detail: format!("{state:?}") }),
        }
    }
}

const SAFETY_PROPERTY: &str = "safety";

impl<A: Checkable> Model for World<A> {
    type State = State<A>;
    type Action = Action<A>;

    fn init_states(&self) -> Vec<State<A>> {
        alloc::vec![self.initial_state()]
    }

    fn actions(&self, state: &State<A>, actions: &mut Vec<Action<A>>) {
        self.enabled_actions(state, actions);
    }

    fn next_state(&self, previous_state: &State<A>, action: Action<A>) -> Option<State<A>> {
        self.step(previous_state, &action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties(self)
    }

    fn within_boundary(&self, state: &State<A>) -> bool {
        // The checker skips states beyond the boundary, and would miss a panic in the step that
        // leads there.
        state.violation.is_some()
            || (state.network().len() <= self.bounds.messages && (self.state_filter)(state))
    }
}

/// A model of a [`World`], with or without its hosts.
trait WorldModel<A: Checkable>: Model<State = State<A>> {
    fn world(&self) -> &World<A>;
}

impl<A: Checkable> WorldModel<A> for World<A> {
    fn world(&self) -> &Self {
        self
    }
}

impl<A: Checkable> WorldModel<A> for host::WorldWithReports<A> {
    fn world(&self) -> &World<A> {
        &self.0
    }
}

fn properties<A: Checkable, M: WorldModel<A>>(model: &M) -> Vec<Property<M>> {
    fn sometimes<A: Checkable, M: WorldModel<A>, const I: usize>(
        model: &M,
        state: &State<A>,
    ) -> bool {
        (model.world().reachability_properties[I].1)(state)
    }
    // Properties are plain functions and cannot capture an index.
    let predicates: [fn(&M, &State<A>) -> bool; 8] = [
        sometimes::<A, M, 0>,
        sometimes::<A, M, 1>,
        sometimes::<A, M, 2>,
        sometimes::<A, M, 3>,
        sometimes::<A, M, 4>,
        sometimes::<A, M, 5>,
        sometimes::<A, M, 6>,
        sometimes::<A, M, 7>,
    ];
    let safety_property = Property::always(SAFETY_PROPERTY, |model: &M, state: &State<A>| {
        model.world().check_properties(state).is_ok()
    });
    let reachability_checks = model.world().reachability_properties.iter().zip(predicates);
    core::iter::once(safety_property)
        .chain(
            reachability_checks.map(|((name, _), predicate)| Property::sometimes(name, predicate)),
        )
        .collect()
}

/// The result of an exploration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Exploration {
    /// Distinct states visited.
    pub states: usize,
    /// Transitions taken, including those to known states.
    pub transitions: usize,
    /// The maximum depth reached.
    pub depth: usize,
    /// Whether every state within the bounds was visited without a violation.
    pub exhausted: bool,
    /// Names given to [`World::sometimes`] that no state satisfied.
    pub unreached: Vec<&'static str>,
    /// A path to a violation, from which no step can be removed.
    pub counterexample: Option<Counterexample>,
}

impl Exploration {
    /// Prints the exploration under `name`. Asserts that it was exhaustive and found no violation,
    /// that it visited more than `states_min` states, and that it reached every [`World::sometimes`]
    /// property except those in `unreached`.
    ///
    /// # Panics
    /// If any of that is false. The message includes the counterexample, if any.
    #[track_caller]
    pub fn assert_complete(&self, name: &str, states_min: usize, unreached: &[&str]) {
        std::eprintln!("{name}: {self}");
        assert!(self.exhausted, "{name}: {self}");
        assert_eq!(self.unreached, unreached, "{name}");
        assert!(self.states > states_min, "{name}: {self}");
    }
}

impl fmt::Display for Exploration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} states, {} transitions, depth {}",
            self.states, self.transitions, self.depth
        )?;
        if self.exhausted {
            f.write_str(", exhausted")?;
        }
        if !self.unreached.is_empty() {
            write!(f, ", never {}", self.unreached.join(", never "))?;
        }
        match &self.counterexample {
            None => Ok(()),
            Some(counterexample) => write!(f, "\n{counterexample}"),
        }
    }
}

/// A path to a violation, from which no step can be removed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counterexample {
    /// The violated property.
    pub violation: Violation,
    /// The steps that lead to the violation.
    pub steps: Vec<String>,
}

impl Counterexample {
    fn new<A: Checkable>(world: &World<A>, transitions: Vec<host::Transition<A>>) -> Self {
        let (transitions, violation) = world.shrink(transitions);
        Self {
            violation: violation
                .unwrap_or(Violation { property: SAFETY_PROPERTY, detail: String::new() }),
            steps: host::describe_steps(&transitions),
        }
    }
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, step) in self.steps.iter().enumerate() {
            writeln!(f, "{:3}. {step}", i + 1)?;
        }
        write!(f, "     {}", self.violation)
    }
}
