//! The entry point of every seeded run, and its options.

use super::{
    DriverBug, KINDS, Operated, Outcome, Settings, Watch, Workload, World,
    groups::run_hosts,
    operated::{OperatorConfig, shorten_safety_phase},
    progress::run_worlds,
    run::{configuration_failure, run_subject},
    subject::TypedSubject,
};
use crate::{Algorithm, GroupId, NodeId};
use alloc::{boxed::Box, rc::Rc};
use core::{cell::RefCell, fmt};

type Adjustment<'a, O> = Box<dyn Fn(&mut O) + 'a>;
pub(super) type WatchFactory<'a, A> = Box<dyn FnMut(GroupId) -> Watch<A> + 'a>;

/// The work of an operator during a run. [`Outcome::nodes`] then counts all nodes, members or not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum OperatorTasks {
    /// The cluster starts with 1 to 7 members whose options differ. The operator adds, promotes,
    /// demotes and removes nodes, transfers leadership, keeps nodes down, and takes and restores
    /// backups. With the fault `wipe` it also destroys disks, several at a time, and readmits their
    /// nodes.
    ///
    /// When the faults stop, a quorum of the members runs. It has to serve the clients, and every
    /// running member has to catch up.
    All,
    /// Adds blank nodes, removes others, and transfers leadership to named nodes.
    ReplaceNodes,
    /// One node at a time loses its disk, and is [readmitted](Algorithm::READMITS) with an empty one.
    ReplaceDisks,
}

/// Options of [`simulate`].
#[must_use]
#[non_exhaustive]
pub struct RunOptions<'a, A: Algorithm> {
    settings: Settings,
    adjust_options: Adjustment<'a, A::Options>,
    group_count: Option<u16>,
    has_pressure: bool,
    pub(super) watch: Option<WatchFactory<'a, A>>,
    pub(super) workload: Option<Box<dyn Workload>>,
    pub(super) enable_quiescence: Option<fn(&mut A)>,
    pub(super) before_start: Option<fn(&mut A)>,
    pub(super) operator: Option<OperatorTasks>,
    pub(super) driver_bug: Option<DriverBug>,
}

impl<A: Algorithm> fmt::Debug for RunOptions<'_, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunOptions")
            .field("settings", &self.settings)
            .field("groups", &self.group_count)
            .field("operator", &self.operator)
            .finish_non_exhaustive()
    }
}

impl<A: Algorithm> Default for RunOptions<'_, A> {
    fn default() -> Self {
        Self::new(&Settings::default())
    }
}

impl<'a, A: Algorithm> RunOptions<'a, A> {
    /// One group with the workload of its contract, and no operator.
    pub fn new(settings: &Settings) -> Self {
        Self {
            settings: settings.clone(),
            adjust_options: Box::new(|_| {}),
            group_count: None,
            has_pressure: false,
            watch: None,
            workload: None,
            enable_quiescence: None,
            before_start: None,
            operator: None,
            driver_bug: None,
        }
    }

    /// Changes the algorithm's options that the seed has drawn, for the cluster and for each node.
    pub fn with_adjustment(mut self, adjust: impl Fn(&mut A::Options) + 'a) -> Self {
        self.adjust_options = Box::new(adjust);
        self
    }

    /// Replaces the workload of the algorithm's contract. Not with [groups](Self::with_groups).
    pub fn with_workload(mut self, workload: Box<dyn Workload>) -> Self {
        self.workload = Some(workload);
        self
    }

    /// Calls `watch` after every change of a replica's protocol, disk or process, with its group, that
    /// group's world, and its node.
    pub fn with_watch(mut self, watch: impl FnMut(GroupId, &World<A>, NodeId) + 'static) -> Self {
        let shared_watch = Rc::new(RefCell::new(watch));
        self.watch = Some(Box::new(move |group| {
            let watch = Rc::clone(&shared_watch);
            Box::new(move |world, node| watch.borrow_mut()(group, world, node))
        }));
        self
    }

    /// Runs on hosts that meet the requirements of [`may_rest`](crate::Protocol::may_rest). `enable`
    /// is called with each protocol before its start. Not with [groups](Self::with_groups), which
    /// always quiesce.
    pub fn with_quiescence(mut self, enable: fn(&mut A)) -> Self {
        self.enable_quiescence = Some(enable);
        self
    }

    /// Calls `prepare` with each protocol before its start, for example to plant a bug.
    pub fn with_preparation(mut self, prepare: fn(&mut A)) -> Self {
        self.before_start = Some(prepare);
        self
    }

    /// Runs this many replicated logs, each of which has a replica on every machine.
    ///
    /// The replicas on a machine crash, pause and restart together, and share a clock and links. They
    /// also share one log: a sync for one covers the others' earlier writes, and a crash leaves a
    /// prefix of all writes. The machines exchange one liveness probe for all groups, and an idle
    /// group quiesces.
    ///
    /// The [operations](Settings::operations) are divided among the groups, and each history is
    /// checked separately. A violation names its group.
    pub fn with_groups(mut self, group_count: u16) -> Self {
        self.group_count = Some(group_count);
        self
    }

    /// Lets an operator work on a replicated log or on shards. Each [group](Self::with_groups) has
    /// its own members and operator, but a machine loses its disk in all groups.
    ///
    /// The run starts with 1 to 7 initial members and sometimes replaces all of them. It loses
    /// several disks, starts new disks before or after the group has added them, leaves bootstrap
    /// disk IDs unknown, takes snapshots during uncommitted changes, keeps nodes down across
    /// generations of members, and gives nodes different options. It checks two more invariants:
    ///
    /// - All replicas have the same membership at a committed index.
    /// - After the faults stop, a running majority elects a leader and every running member catches
    ///   up.
    pub fn with_operator(mut self, tasks: OperatorTasks) -> Self {
        self.operator = Some(tasks);
        self
    }

    /// Checks five rules of progress, on links with limited bandwidth and with the options of
    /// [`Algorithm::draw_for_progress`]: every call ends, a healthy quorum serves soon, a payload
    /// crosses a link about once, an idle cluster comes to rest, and no election happens without a
    /// fault.
    ///
    /// The run draws its own links, workload, faults and quiescence, and has no operator. Of the
    /// [`Settings`], it uses `nodes` and `trace`.
    ///
    /// Timeouts adapt to the round trips, as in the runtime. Each wait is limited to 40 election
    /// timeouts plus three transfer times of the pending values. For atomic commit, one value
    /// crosses its link in half a second. Classic three-phase commit assumes bounded delays, and is
    /// not run.
    pub fn with_pressure(mut self) -> Self {
        self.has_pressure = true;
        self
    }

    /// Plants a bug of the driver. Needs an [operator](Self::with_operator).
    pub fn with_driver_bug(mut self, bug: DriverBug) -> Self {
        self.driver_bug = Some(bug);
        self
    }

    /// Why one of the options would have no effect.
    fn find_conflict(&self) -> Option<&'static str> {
        if self.group_count.is_some()
            && (self.workload.is_some() || self.enable_quiescence.is_some())
        {
            return Some("a run with groups draws its own workload and quiescence");
        }
        if self.has_pressure
            && (self.workload.is_some()
                || self.enable_quiescence.is_some()
                || self.operator.is_some()
                || self.settings.faults != KINDS)
        {
            return Some(
                "a run under pressure draws its own workload, faults and quiescence, and has no operator",
            );
        }
        (self.driver_bug.is_some() && self.operator.is_none())
            .then_some("a bug of the driver needs a run with an operator")
    }
}

/// The result of [`simulate`], or the sum over many seeds.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RunReport {
    /// The counts of the run, and its violation if there is one.
    pub outcome: Outcome,
    /// The procedures that the operator has completed.
    pub operated: Operated,
}

/// Runs one seed: a phase with faults, a phase in which the cluster has to recover, and the checks.
///
/// A panic of the protocol is a violation of the property `panic`, and invalid options are one of
/// `configuration`.
#[must_use]
pub fn simulate<A: Algorithm>(seed: u64, options: RunOptions<'_, A>) -> RunReport {
    let conflict = options.find_conflict();
    let operator_config = options
        .operator
        .map(|tasks| OperatorConfig::new(tasks, &options.settings, options.driver_bug));
    let settings = match options.operator {
        Some(OperatorTasks::All) => shorten_safety_phase(&options.settings),
        _ => options.settings,
    };
    let mut subject = TypedSubject::<A>::new(&*options.adjust_options);
    (subject.enable_quiescence, subject.before_start) =
        (options.enable_quiescence, options.before_start);
    subject.watch = options.watch;
    let (subject, operator_config) = (&mut subject, operator_config.as_ref());
    let (outcome, operator_counts) = match (conflict, options.group_count) {
        (Some(conflict), _) => {
            configuration_failure(Outcome { seed, ..Outcome::default() }, &conflict)
        }
        (None, group_count) if options.has_pressure => {
            match run_worlds(seed, &settings, group_count, subject) {
                Ok(outcome) => (outcome, Operated::default()),
                Err(reason) => {
                    configuration_failure(Outcome { seed, ..Outcome::default() }, &reason)
                }
            }
        }
        (None, Some(group_count)) => {
            run_hosts(seed, &settings, group_count, subject, operator_config)
        }
        (None, None) => run_subject(seed, &settings, subject, options.workload, operator_config),
    };
    RunReport { outcome, operated: operator_counts }
}
