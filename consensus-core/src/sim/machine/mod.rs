//! Tests of an application's own [`StateMachine`] under every fault that the simulator can inject.
//!
//! A replicated service is correct only if all replicas have the same state after the same
//! commands, even after restarts, lag and snapshot restores. [`run_machine`] searches for commands
//! and snapshots that violate this, and reports the first entry at which two states differ.

mod compare;
mod replica;

use super::{
    chance::Chance,
    minimise::minimise,
    run::{Outcome, Settings, run_subject},
    subject::TypedSubject,
    workload::{Workload, is_permanent, permanent_rejection},
    world::purpose,
};
use crate::{
    Algorithm, NodeId, StateMachine, Time, Violation,
    contract::replicated_log::{Event, Request},
    service::Churn,
    service::{
        Answer, Refusal,
        replicated_log::{Limits, LogService},
    },
};
use alloc::{
    boxed::Box,
    format,
    rc::Rc,
    string::{String, ToString},
    vec::Vec,
};
use bytes::Bytes;
use compare::{CRASH_PROPERTY, Comparison, SAME_STATE_PROPERTY, SNAPSHOT_PROPERTY};
use core::{cell::RefCell, fmt, ops::Range};
use replica::Replica;
use std::io::Write as _;

/// Runs `seeds` on a group of `S` replicas, with the commands that `generate_command` generates. Nodes
/// crash, are partitioned, lag, and restore snapshots. After each entry, all replicas must have the
/// same state.
///
/// ```
/// use bytes::Bytes;
/// use consensus_core::{Index, StateMachine, sim};
/// # use consensus_core::{Algorithm, contract::replicated_log::{Event, Request}};
///
/// #[derive(Default)]
/// struct Sum(u64);
///
/// impl StateMachine for Sum {
///     fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
///         self.0 += command.len() as u64;
///         self.0.to_string().into()
///     }
///     type Snapshot = std::iter::Once<Bytes>;
///     fn snapshot(&self) -> Self::Snapshot {
///         std::iter::once(self.0.to_string().into())
///     }
///     fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
///         let text = chunks.next().ok_or("empty")?;
///         self.0 = str::from_utf8(&text).ok().and_then(|text| text.parse().ok()).ok_or("no number")?;
///         Ok(())
///     }
/// }
///
/// # fn test<Raft: Algorithm<Request = Request, Event = Event> + 'static>() {
/// sim::run_machine::<Raft, Sum>(0..2_000, |chance| vec![b'+'; chance.below(9) as usize]);
/// # }
/// ```
///
/// States are compared by their snapshot bytes, so every replica must produce them in the same
/// order. A `HashMap` does not: use a `BTreeMap`, or [`MachineTest::compare_by`].
///
/// [`MachineTest`] has more options.
///
/// # Panics
/// If two replicas differ, with the entry, the nodes and how to replay the seed. Also if no
/// replicas were compared.
pub fn run_machine<A, S>(
    seeds: Range<u64>,
    generate_command: impl Fn(&mut Chance) -> Vec<u8> + 'static,
) -> Outcome
where
    A: Algorithm<Request = Request, Event = Event> + 'static,
    S: StateMachine + Default + 'static,
{
    MachineTest::new(|_| S::default(), generate_command).hold::<A>(seeds)
}

type MachineFactory<S> = Rc<dyn Fn(NodeId) -> S>;
type DiskFactory<S> = Rc<dyn Fn() -> MachineFactory<S>>;
type CommandGenerator = Rc<dyn Fn(&mut Chance) -> Vec<u8>>;
type StateFormatter<S> = Rc<dyn Fn(&S) -> Vec<u8>>;

/// A test of one kind of state machine.
///
/// ```
/// # use consensus_core::{Algorithm, StateMachine, contract::replicated_log::{Event, Request}, sim::MachineTest};
/// # fn test<Raft, Store>()
/// # where
/// #     Raft: Algorithm<Request = Request, Event = Event> + 'static,
/// #     Store: StateMachine + Default + std::fmt::Debug + 'static,
/// # {
/// MachineTest::new(|_node| Store::default(), |chance| format!("put {}", chance.below(5)).into())
///     .compare_by(|store| format!("{store:?}"))
///     .hold::<Raft>(0..2_000);
/// # }
/// ```
pub struct MachineTest<S> {
    disk_factory: DiskFactory<S>,
    generate_command: CommandGenerator,
    format_state: StateFormatter<S>,
    is_on_disk: bool,
    can_copy_disks: bool,
    settings: Settings,
}

impl<S> fmt::Debug for MachineTest<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MachineTest").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl<S: StateMachine + 'static> MachineTest<S> {
    /// `new_machine` creates a node's empty state at each start. `generate_command` generates a client's next
    /// command or query. Both must be deterministic, with the given [`Chance`] as the only source
    /// of randomness.
    pub fn new(
        new_machine: impl Fn(NodeId) -> S + 'static,
        generate_command: impl Fn(&mut Chance) -> Vec<u8> + 'static,
    ) -> Self {
        let make_machine: MachineFactory<S> = Rc::new(new_machine);
        Self::from_parts(Rc::new(move || Rc::clone(&make_machine)), generate_command)
    }

    /// Like [`new`](Self::new), for states that are [kept on disk](StateMachine::applied). `disks`
    /// is called once per run and creates empty disks. The function that it returns opens a node's
    /// disk at each start.
    ///
    /// Nodes crash between commands. To crash within [`apply`](StateMachine::apply) too, call
    /// [`may_crash`](fn@super::may_crash) there between two writes. Only that tests whether the
    /// state and its index are written atomically. [`hold`](Self::hold) warns on standard error if
    /// no node crashed there.
    ///
    /// Without [`with_copies`](Self::with_copies), snapshots are checked only when they are sent to
    /// a node, and query results are not checked.
    ///
    /// A simulated crash drops the state machine, so whatever its destructor writes, such as the
    /// rest of a `BufWriter`, reaches the disk. After `kill -9` it would not.
    pub fn on_disk<M: Fn(NodeId) -> S + 'static>(
        disks: impl Fn() -> M + 'static,
        generate_command: impl Fn(&mut Chance) -> Vec<u8> + 'static,
    ) -> Self {
        Self {
            is_on_disk: true,
            ..Self::from_parts(Rc::new(move || Rc::new(disks())), generate_command)
        }
    }

    fn from_parts(
        disk_factory: DiskFactory<S>,
        generate_command: impl Fn(&mut Chance) -> Vec<u8> + 'static,
    ) -> Self {
        Self {
            disk_factory,
            generate_command: Rc::new(generate_command),
            format_state: Rc::new(|machine| machine.snapshot().flatten().collect()),
            is_on_disk: false,
            can_copy_disks: false,
            settings: Settings::default(),
        }
    }

    /// Compares and displays states by `format_state`. The default, the snapshot bytes, cannot reveal data
    /// that snapshots omit, so print the whole state if possible.
    #[must_use]
    pub fn compare_by<T: Into<Vec<u8>>>(
        mut self,
        format_state: impl Fn(&S) -> T + 'static,
    ) -> Self {
        self.format_state = Rc::new(move |machine| format_state(machine).into());
        self
    }

    /// Also restores a copy from every snapshot of an on-disk state, as is always done for
    /// in-memory states. The copy executes the same commands and queries, which reveals incomplete
    /// snapshots and stale query results.
    ///
    /// Each copy needs its own disks: `disks` is called again for it, and must not touch the
    /// earlier ones.
    #[must_use]
    pub fn with_copies(mut self) -> Self {
        self.can_copy_disks = true;
        self
    }

    /// Sets the numbers of nodes and operations, and the kinds of fault.
    #[must_use]
    pub fn settings(mut self, settings: Settings) -> Self {
        self.settings = settings;
        self
    }

    /// Runs one seed deterministically. [`Settings::trace`] records every step.
    #[must_use]
    pub fn run<A>(&self, seed: u64) -> Outcome
    where
        A: Algorithm<Request = Request, Event = Event> + 'static,
    {
        self.run_with_settings::<A>(seed, &self.settings)
    }

    fn run_with_settings<A>(&self, seed: u64, settings: &Settings) -> Outcome
    where
        A: Algorithm<Request = Request, Event = Event> + 'static,
    {
        let make_machine = (self.disk_factory)();
        let disk_factory = self.can_copy_disks.then(|| Rc::clone(&self.disk_factory));
        let comparison =
            Comparison::new(Rc::clone(&make_machine), disk_factory, Rc::clone(&self.format_state));
        let comparison = Rc::new(RefCell::new(comparison));
        let limits = draw_limits(seed);
        let shared_comparison = Rc::clone(&comparison);
        let service_factory = move |node| {
            let replica = Replica::new(node, make_machine(node), Rc::clone(&shared_comparison));
            Box::new(LogService::new(node, replica, limits)) as Box<_>
        };
        let workload = CommandWorkload {
            generate_command: Rc::clone(&self.generate_command),
            check_counts: {
                let (comparison, is_on_disk) = (Rc::clone(&comparison), self.is_on_disk);
                Box::new(move || {
                    let comparison = comparison.borrow();
                    let mut counts = comparison.check_counts();
                    if is_on_disk {
                        counts.push((CRASH_PROPERTY, comparison.interrupted_count));
                    }
                    counts
                })
            },
            rejection: None,
        };
        let mut subject = TypedSubject::<A>::new(&|_| {});
        subject.service_factory = Some(Box::new(service_factory));
        let (mut outcome, _) =
            run_subject(seed, settings, &mut subject, Some(Box::new(workload)), None);
        if let Some(violation) = &mut outcome.violation
            && violation.property == "panic"
            && let Some(current_command) = comparison.borrow().current_command()
        {
            violation.detail = format!("{current_command}: {}", violation.detail);
        }
        outcome
    }

    /// Runs `seeds`, and returns the sum of their outcomes.
    ///
    /// # Panics
    /// If two replicas differ, with the entry, the nodes and how to replay the seed. Also if none
    /// were compared, because no command was applied on two replicas.
    pub fn hold<A>(&self, seeds: Range<u64>) -> Outcome
    where
        A: Algorithm<Request = Request, Event = Event> + 'static,
    {
        let mut total_outcome = Outcome::default();
        for seed in seeds {
            let outcome = self.run::<A>(seed);
            if let Some(violation) = &outcome.violation {
                panic!("{violation}\n{}", self.replay_hint::<A>(seed));
            }
            total_outcome.add(&outcome);
        }
        assert!(
            total_outcome.checks.get(SAME_STATE_PROPERTY) != Some(&0),
            "never checked: {SAME_STATE_PROPERTY}; no command was applied at two replicas: does `is_read` take commands for queries?"
        );
        let hints = [
            (
                SNAPSHOT_PROPERTY,
                "run more seeds, and a state on disk with `MachineTest::with_copies`",
            ),
            (
                CRASH_PROPERTY,
                "run more seeds, and call `sim::may_crash` between two writes of `apply`. Under `#[cfg(test)]` that call is \
                 left out when the test is in a `tests` directory",
            ),
        ];
        for (property, hint) in hints {
            // Only warn: with few seeds this can happen to a correct state machine.
            if total_outcome.checks.get(property) == Some(&0) {
                // Bypass the test harness, which hides the output of passing tests.
                let _ = writeln!(std::io::stderr(), "never checked: {property}; {hint}");
            }
        }
        total_outcome
    }

    /// Describes the smallest run found that violates the same property.
    fn replay_hint<A>(&self, seed: u64) -> String
    where
        A: Algorithm<Request = Request, Event = Event> + 'static,
    {
        let rerun = |settings: &Settings| self.run_with_settings::<A>(seed, settings);
        let replay_text = format!("replay it with {} and the seeds {seed}..{}", A::NAME, seed + 1);
        let minimal_run = minimise(&self.settings, &rerun);
        let smallest_failure = minimal_run.as_ref().and_then(|minimal_run| {
            let violation = minimal_run.outcome.violation.as_ref()?;
            Some((&minimal_run.settings, &minimal_run.outcome, violation))
        });
        let Some((settings, minimal_outcome, violation)) = smallest_failure else {
            return format!(
                "{replay_text}; it does not fail each time: something depends on a clock, on a random \
                 number or on the order of a hash table"
            );
        };
        let fault_names: Vec<_> = settings.faults.iter().map(ToString::to_string).collect();
        format!(
            "{replay_text}; {} nodes, {} operations and the faults [{}] are enough:\n{violation}",
            minimal_outcome.nodes,
            settings.operations,
            fault_names.join(", ")
        )
    }
}

/// Limits with frequent snapshots. Some seeds enable follower reads, leadership transfers and
/// learners.
fn draw_limits(seed: u64) -> Limits {
    let mut rng = Chance::new(seed, purpose::MACHINE);
    Limits {
        snapshot_bytes: rng.within(30..=1_000) as usize,
        reads_anywhere: rng.one_in(1, 2),
        unrest: Churn {
            every: if rng.one_in(1, 2) { rng.within(5..=40) } else { 0 },
            voters: false,
        },
        ..Limits::default()
    }
}

/// Clients that send the commands drawn by the test.
struct CommandWorkload {
    generate_command: CommandGenerator,
    check_counts: Box<dyn Fn() -> Vec<(&'static str, u64)>>,
    /// Why the service permanently rejected a generated command.
    rejection: Option<Refusal>,
}

impl Workload for CommandWorkload {
    fn next(&mut self, _: u32, _: Time, rng: &mut Chance) -> Bytes {
        (self.generate_command)(rng).into()
    }

    fn answered(&mut self, _: u32, _: Time, response: &Answer) {
        if let Answer::Refused(refusal) = response
            && is_permanent(*refusal)
        {
            self.rejection = Some(*refusal);
        }
    }

    fn closing(&self) -> Vec<Bytes> {
        Vec::new()
    }

    fn ask(&mut self, _: u32, _: Time, _: Bytes) {}

    fn judge(&self) -> Result<Vec<(&'static str, u64)>, Violation> {
        match self.rejection {
            Some(refusal) => Err(permanent_rejection(refusal)),
            None => Ok((self.check_counts)()),
        }
    }
}
