//! A test's handle on the simulation: machines, their programs, time and random numbers.

use super::{
    faults::ActiveFaults,
    network,
    process::{Context, Machine, MainTask},
    scheduler::TEST_MACHINE,
    state::{State, TICK, lock},
};
use consensus_core::{Epoch, NodeId, fault::FaultKind};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    error::Error,
    fmt, io,
    net::SocketAddr,
    num::NonZeroU64,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{sync::watch, time::sleep};

const NODE_PORT: u16 = 4700;

/// A program that has exited is started again after this long, as by a service manager.
const RESTART_DELAY_MS: RangeInclusive<u64> = 20..=500;

/// The machines of a [`Simulation`](super::Simulation). Clones refer to the same machines.
#[derive(Clone)]
pub struct World(pub(super) Rc<WorldInner>);

pub(super) struct WorldInner {
    pub(super) state: Arc<State>,
    root: PathBuf,
    slots: RefCell<BTreeMap<NodeId, MachineSlot>>,
    processes_started: Cell<u64>,
    pub(super) faults: RefCell<ActiveFaults>,
}

type Program = Rc<dyn Fn(Node) -> MainTask>;

/// A machine and the supervision of its program.
pub(super) struct MachineSlot {
    pub(super) machine: Arc<Machine>,
    program: Option<Program>,
    pub(super) running_process: Option<RunningProcess>,
    /// Whether the test wants the program to run.
    is_enabled: bool,
    /// The number of faults that keep the machine down.
    pub(super) outage_count: u32,
    /// The number of faults that make the clock wrong.
    pub(super) clock_fault_count: u32,
    restart_at: Duration,
}

pub(super) struct RunningProcess {
    pub(super) context: Arc<Context>,
    pub(super) terminate: watch::Sender<bool>,
    leader_epoch: Option<Box<dyn Fn() -> Option<Epoch>>>,
}

/// The process in which a program runs.
#[derive(Clone, Debug)]
pub struct Node {
    id: NodeId,
    world: World,
    terminated: watch::Receiver<bool>,
}

impl Node {
    /// The machine.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// The simulation.
    #[must_use]
    pub const fn world(&self) -> &World {
        &self.world
    }

    /// Waits until the program is asked to shut down, as by `SIGTERM`.
    pub async fn terminated(&self) {
        let _ = self.terminated.clone().wait_for(|is_set| *is_set).await;
    }

    /// Lets faults target the leader. `leader_epoch` returns the epoch in which this node leads, if any.
    pub fn report_leadership(&self, leader_epoch: impl Fn() -> Option<Epoch> + 'static) {
        self.world.with_slot(self.id, |slot| {
            if let Some(running_process) = &mut slot.running_process {
                running_process.leader_epoch = Some(Box::new(leader_epoch));
            }
        });
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("elapsed", &self.elapsed()).finish_non_exhaustive()
    }
}

impl World {
    /// The virtual time since the start of the run, the same on all machines.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.0.state.elapsed()
    }

    /// An empty directory for all files of the run. It is deleted afterwards.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.0.root
    }

    /// An address of `machine`. It can bind any other port of the same IP address too.
    #[must_use]
    pub fn address(&self, machine: NodeId) -> SocketAddr {
        SocketAddr::new(network::ip_of(machine), NODE_PORT)
    }

    /// A random number that follows from the seed.
    ///
    /// # Panics
    /// If `range` is empty.
    #[must_use]
    pub fn random(&self, range: RangeInclusive<u64>) -> u64 {
        self.0.state.random(range)
    }

    /// Limits the link between any two machines, in each direction. This is not a fault, so it outlasts
    /// [`heal`](Self::heal).
    pub fn set_bandwidth(&self, bytes_per_second: Option<NonZeroU64>) {
        lock(&self.0.state.network).bytes_per_second = bytes_per_second;
    }

    /// Exempts the test's own clients from [`set_bandwidth`](Self::set_bandwidth), so that they can
    /// overload the links between the nodes.
    pub fn set_unlimited_clients(&self, is_unlimited: bool) {
        lock(&self.0.state.network).has_unlimited_clients = is_unlimited;
    }

    /// Applies [`set_bandwidth`](Self::set_bandwidth) to everything that a machine sends, instead of
    /// to each of its links.
    pub fn set_shared_uplinks(&self, is_shared: bool) {
        lock(&self.0.state.network).shares_uplinks = is_shared;
    }

    /// Adds a line to the trace.
    pub fn note(&self, text: impl fmt::Display) {
        let machine = Context::current().map_or(TEST_MACHINE, |context| context.machine.id);
        self.0.state.log(machine, text);
    }

    /// Runs `program` on `machine`, and again after every crash or exit until it is
    /// [stopped](Self::stop). An earlier program is replaced when it next exits.
    ///
    /// The run fails if the program returns an error that no fault explains: one that neither has
    /// an injected disk error among its causes, nor is about a certificate under a wrong clock.
    ///
    /// # Panics
    /// For machine 0, which runs the test.
    pub fn install(
        &self,
        machine: NodeId,
        program: impl AsyncFn(Node) -> Result<(), Box<dyn Error>> + 'static,
    ) {
        assert_ne!(machine, TEST_MACHINE, "machines are numbered from 1");
        let program = Rc::new(program);
        let program: Program = Rc::new(move |node| {
            let program = Rc::clone(&program);
            Box::pin(async move { program(node).await.map_err(|error| crate::explain(&*error)) })
        });
        self.with_slot(machine, |slot| slot.program = Some(program));
        self.start(machine);
    }

    /// Lets the program on `machine` run again after [`stop`](Self::stop) or
    /// [`crash`](Self::crash).
    pub fn start(&self, machine: NodeId) {
        self.with_slot(machine, |slot| slot.is_enabled = true);
    }

    /// Asks the program to shut down and waits until it has exited. It stays down.
    pub async fn stop(&self, machine: NodeId) {
        self.with_slot(machine, |slot| {
            slot.is_enabled = false;
            slot.terminate();
        });
        self.wait_for_exit(machine).await;
    }

    /// Kills the process, as by `SIGKILL`, and waits until it is gone. It stays down. Afterwards the
    /// test may move or change the machine's files.
    pub async fn crash(&self, machine: NodeId) {
        self.with_slot(machine, |slot| {
            slot.is_enabled = false;
            slot.kill();
        });
        self.wait_for_exit(machine).await;
    }

    async fn wait_for_exit(&self, machine: NodeId) {
        while self.is_running(machine) {
            sleep(TICK).await;
        }
        self.with_slot(machine, |slot| lock(&slot.machine.disk).write_back());
    }

    /// Whether a process is running on `machine`. Its node may still be starting.
    #[must_use]
    pub fn is_running(&self, machine: NodeId) -> bool {
        let slots = self.0.slots.borrow();
        slots.get(&machine).is_some_and(|slot| slot.running_process.is_some())
    }

    /// The machines whose program is not stopped.
    #[must_use]
    pub fn machines(&self) -> Vec<NodeId> {
        let slots = self.0.slots.borrow();
        let enabled_slots = slots.iter().filter(|(_, slot)| slot.is_enabled);
        enabled_slots.map(|(machine, _)| *machine).collect()
    }

    /// The machine that [reports](Node::report_leadership) leading in the highest epoch.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        let slots = self.0.slots.borrow();
        let leaders = slots.iter().filter_map(|(machine, slot)| {
            let leader_epoch = slot.running_process.as_ref()?.leader_epoch.as_ref()?;
            Some((leader_epoch()?, *machine))
        });
        leaders.max().map(|(_, machine)| machine)
    }
}

/// The scheduler's side.
impl World {
    pub(super) fn new(state: Arc<State>, root: PathBuf) -> Self {
        Self(Rc::new(WorldInner {
            state,
            root,
            slots: RefCell::default(),
            processes_started: Cell::new(0),
            faults: RefCell::default(),
        }))
    }

    pub(super) fn with_slot<T>(&self, id: NodeId, action: impl FnOnce(&mut MachineSlot) -> T) -> T {
        let mut slots = self.0.slots.borrow_mut();
        action(slots.entry(id).or_insert_with(|| MachineSlot {
            machine: Arc::new(Machine { id, disk: Mutex::default(), conditions: Mutex::default() }),
            program: None,
            running_process: None,
            is_enabled: false,
            outage_count: 0,
            clock_fault_count: 0,
            restart_at: Duration::ZERO,
        }))
    }

    pub(super) fn new_context(&self, machine: NodeId) -> Arc<Context> {
        let id = self.0.processes_started.get() + 1;
        self.0.processes_started.set(id);
        self.with_slot(machine, |slot| Context::new(id, &self.0.state, &slot.machine))
    }

    /// The processes that are due to start.
    pub(super) fn take_due_starts(&self) -> Vec<(Arc<Context>, MainTask)> {
        let now = self.elapsed();
        let slots = self.0.slots.borrow();
        let due_programs = slots.iter().filter_map(|(machine, slot)| {
            let is_idle =
                slot.is_enabled && slot.running_process.is_none() && slot.outage_count == 0;
            let program = slot.program.as_ref().filter(|_| is_idle && slot.restart_at <= now)?;
            Some((*machine, Rc::clone(program)))
        });
        let due_programs: Vec<_> = due_programs.collect();
        drop(slots);
        let start_process = |(id, program): (NodeId, Program)| {
            let (context, (terminate, terminated)) = (self.new_context(id), watch::channel(false));
            context.log("the process starts");
            self.with_slot(id, |slot| {
                if slot.clock_fault_count > 0 {
                    context.note_wrong_clock();
                }
                let context = Arc::clone(&context);
                slot.running_process =
                    Some(RunningProcess { context, terminate, leader_epoch: None });
            });
            let world = self.clone();
            (context, program(Node { id, world, terminated }))
        };
        due_programs.into_iter().map(start_process).collect()
    }

    pub(super) fn on_process_exit(&self, machine: NodeId) {
        let restart_at = self.elapsed() + Duration::from_millis(self.random(RESTART_DELAY_MS));
        let running_process = self.with_slot(machine, |slot| {
            slot.restart_at = restart_at;
            slot.running_process.take()
        });
        drop(running_process);
    }

    /// Applies the power losses of this tick, now that their processes are gone.
    pub(super) fn recover_disks(&self) -> io::Result<()> {
        let slots = self.0.slots.borrow();
        let mut stopped_slots = slots.values().filter(|slot| slot.running_process.is_none());
        stopped_slots.try_for_each(|slot| lock(&slot.machine.disk).recover(&self.0.state))
    }

    /// Drops the programs, which may refer to this world, and returns the fault counts.
    pub(super) fn finish(&self) -> BTreeMap<FaultKind, u64> {
        drop(self.0.slots.take());
        self.0.faults.take().counts
    }
}

impl MachineSlot {
    pub(super) fn kill(&self) {
        if let Some(running_process) = &self.running_process {
            running_process.context.kill();
        }
    }

    pub(super) fn terminate(&self) {
        if let Some(running_process) = &self.running_process {
            running_process.terminate.send_replace(true);
        }
    }
}
