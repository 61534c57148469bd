//! Simulated machines and the processes on them.

use super::{
    Failure,
    disk::{Disk, SimulatedFiles},
    state::{State, TICK, lock},
    unseeded::{Sampler, take_panic},
};
use consensus_core::{
    NodeId,
    platform::{self, NodeBug, Simulated, Worker},
    storage::wal::FileSystem,
};
use std::{
    any::Any,
    collections::BTreeSet,
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime},
};
use tokio::{
    runtime::{Builder, Runtime},
    task::{JoinHandle, LocalSet},
    time,
};

/// Every run starts on 2100-01-01. The date is fixed so that logs repeat, and lies in the future
/// so that the modification times of the real files are never ahead of the wall clock.
const RUN_START_SINCE_UNIX_EPOCH: Duration = Duration::from_secs(4_102_444_800);

/// More task polls than this within one tick are a livelock.
const POLLS_PER_TICK_MAX: u64 = 1_000_000;

/// The main task of a process.
pub(super) type MainTask = Pin<Box<dyn Future<Output = Result<(), String>>>>;

/// The hardware of a node, which outlives its processes.
pub(super) struct Machine {
    pub(super) id: NodeId,
    pub(super) disk: Mutex<Disk>,
    pub(super) conditions: Mutex<FaultConditions>,
}

/// The faults that currently affect a machine, except those of its disk's contents.
#[derive(Default)]
pub(super) struct FaultConditions {
    /// The wall clock's error, and whether it is behind.
    pub(super) skew: (Duration, bool),
    /// The number of faults that pause the process.
    pub(super) pause_count: u32,
    /// Whether the pause is a suspension, during which the monotonic clock stops too.
    pub(super) is_suspended: bool,
    /// The total time spent suspended.
    pub(super) suspended_time: Duration,
    /// Added to the longest time that a blocking job takes.
    pub(super) blocking_delay: Duration,
    /// Added to the longest time that a sync of the log takes.
    pub(super) sync_delay: Duration,
}

/// A process as the node's code sees it.
pub(super) struct Context {
    pub(super) id: u64,
    pub(super) state: Arc<State>,
    pub(super) machine: Arc<Machine>,
    this: Weak<Self>,
    /// False from the moment of a crash: packets and file operations have no effect any more.
    is_alive: AtomicBool,
    /// Error texts of the faults that hit this process. The program may fail only with an error
    /// that contains one. They are text, because an I/O error crosses the node's threads as text.
    expected_errors: Mutex<BTreeSet<String>>,
    workers: Mutex<Vec<Arc<dyn Worker>>>,
    /// Task polls in the current tick.
    poll_count: AtomicU64,
    has_started_thread: AtomicBool,
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} on machine {}", self.id, self.machine.id)
    }
}

impl Context {
    pub(super) fn new(id: u64, state: &Arc<State>, machine: &Arc<Machine>) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            id,
            state: Arc::clone(state),
            machine: Arc::clone(machine),
            this: this.clone(),
            is_alive: AtomicBool::new(true),
            expected_errors: Mutex::default(),
            workers: Mutex::default(),
            poll_count: AtomicU64::new(0),
            has_started_thread: AtomicBool::new(false),
        })
    }

    /// The process that this thread is running.
    pub(super) fn current() -> Option<Arc<Self>> {
        let process: Arc<dyn Any + Send + Sync> = platform::simulated()?;
        process.downcast().ok()
    }

    pub(super) fn is_alive(&self) -> bool {
        self.is_alive.load(Relaxed)
    }

    /// Disconnects the process. The scheduler drops it at the end of the tick, and its destructors
    /// cannot flush the log or notify a peer.
    pub(super) fn kill(&self) {
        self.is_alive.store(false, Relaxed);
    }

    /// Whether a fault that has hit this process explains `error`.
    pub(super) fn is_explained_by_fault(&self, error: &str) -> bool {
        lock(&self.expected_errors).iter().any(|expected_error| error.contains(expected_error))
    }

    /// Returns the error of a disk fault, with which the program may fail from now on.
    pub(super) fn record_injected_error(&self, error: io::Error) -> io::Error {
        let mut expected_errors = lock(&self.expected_errors);
        expected_errors.insert(error.to_string());
        if error.kind() == io::ErrorKind::StorageFull {
            // The node reports a full disk with its own message.
            expected_errors.insert("is full".to_owned());
        }
        error
    }

    /// A node refuses to start with a certificate that seems invalid by its clock.
    pub(super) fn note_wrong_clock(&self) {
        lock(&self.expected_errors).insert("certificate".to_owned());
    }

    pub(super) fn log(&self, text: impl fmt::Display) {
        if self.is_alive() {
            self.state.log(self.machine.id, text);
        }
    }

    fn step_workers(&self, is_urgent: bool) {
        // A step may drop the last handle of another log, which steps that log's worker.
        let mut workers = std::mem::take(&mut *lock(&self.workers));
        workers.retain(|worker| !worker.step(is_urgent));
        let mut registered_workers = lock(&self.workers);
        workers.append(&mut registered_workers);
        *registered_workers = workers;
    }

    /// Usually up to `typical_max`, and sometimes much longer, which reorders concurrent work.
    fn latency(&self, typical_max: Duration, extra_delay: Duration) -> Duration {
        let outlier_factor = if self.state.one_in(32) { 10 } else { 1 };
        self.state.random_delay(typical_max * outlier_factor + extra_delay)
    }
}

impl Simulated for Context {
    fn now(&self) -> Instant {
        self.state.now()
    }

    fn wall_clock(&self) -> SystemTime {
        let true_time = SystemTime::UNIX_EPOCH + RUN_START_SINCE_UNIX_EPOCH + self.state.elapsed();
        match lock(&self.machine.conditions).skew {
            (skew, true) => true_time - skew,
            (skew, false) => true_time + skew,
        }
    }

    fn suspended(&self) -> Duration {
        lock(&self.machine.conditions).suspended_time
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        self.state.fill_random(bytes);
    }

    fn blocking_latency(&self) -> Duration {
        self.latency(TICK, lock(&self.machine.conditions).blocking_delay)
    }

    fn sync_latency(&self) -> Duration {
        self.latency(2 * TICK, lock(&self.machine.conditions).sync_delay)
    }

    fn files(&self) -> Arc<dyn FileSystem> {
        let this = self.this.upgrade().expect("a method runs on a live value");
        Arc::new(SimulatedFiles(this))
    }

    fn add_worker(&self, worker: Arc<dyn Worker>) {
        lock(&self.workers).push(worker);
    }

    fn flush_workers(&self) {
        self.step_workers(true);
    }

    fn planted_bug(&self) -> Option<NodeBug> {
        self.state.planted_bug
    }
}

/// A running process. Dropping it is a crash.
pub(super) struct Process {
    pub(super) context: Arc<Context>,
    /// None only while the process is dropped.
    executor: Option<(LocalSet, Runtime)>,
    main_task: JoinHandle<Result<(), String>>,
    /// Time that the monotonic clock has to catch up on after a pause.
    missed_time: Duration,
    /// Only if the runtime is not seeded.
    sampler: Option<Arc<Sampler>>,
}

impl Process {
    pub(super) fn start(context: Arc<Context>, main_task: MainTask) -> Result<Self, Failure> {
        let mut builder = Builder::new_current_thread();
        builder.enable_time().start_paused(true);
        let hook_context = Arc::clone(&context);
        builder.on_thread_start(move || hook_context.has_started_thread.store(true, Relaxed));
        // Drawn in every build, so that a seed begins with the same faults.
        let seed = context.state.random(0..=u64::MAX);
        let (local_set, sampler) = match context.state.seeds_runtime {
            true => (seed_runtime(&mut builder, &context, seed), None),
            false => (LocalSet::new(), Some(Sampler::current()?)),
        };
        let runtime = builder.build()?;
        Ok(Self {
            main_task: local_set.spawn_local(main_task),
            executor: Some((local_set, runtime)),
            context,
            missed_time: Duration::ZERO,
            sampler,
        })
    }

    /// Runs the process for one tick. Returns the result of the main task once there is one.
    pub(super) fn tick(&mut self) -> Result<Option<Result<(), String>>, Failure> {
        let (context, machine) = (&self.context, self.context.machine.id);
        {
            let mut conditions = lock(&context.machine.conditions);
            if conditions.pause_count > 0 {
                match conditions.is_suspended {
                    true => conditions.suspended_time += TICK,
                    false => self.missed_time += TICK,
                }
                return Ok(None);
            }
        }
        let (local_set, runtime) = self.executor.as_ref().expect("the process is running");
        let (missed_time, main_task) = (std::mem::take(&mut self.missed_time), &mut self.main_task);
        let sampler = self.sampler.as_deref();
        let tick = async {
            if !missed_time.is_zero() {
                time::advance(missed_time).await;
            }
            context.step_workers(false);
            match sampler {
                Some(sampler) if sampler.completes_without_livelock(time::sleep(TICK)).await => {}
                Some(_) => {
                    context.poll_count.store(u64::MAX, Relaxed);
                    panic!("the tasks never wait");
                }
                None => time::sleep(TICK).await,
            }
            match main_task.is_finished() {
                true => Some(main_task.await),
                false => None,
            }
        };
        context.poll_count.store(0, Relaxed);
        let run_tick = AssertUnwindSafe(|| local_set.block_on(runtime, tick));
        let take_last_panic = || sampler.and_then(|_| take_panic());
        // An earlier panic is not that of this process.
        take_last_panic();
        let outcome = platform::enter(Arc::clone(context) as _, || catch_unwind(run_tick));
        let panic_message = take_last_panic();
        match outcome.map(Option::transpose) {
            _ if context.has_started_thread.load(Relaxed) => Err(Failure::Thread(machine)),
            Ok(Ok(result)) if panic_message.is_none() => Ok(result),
            // The code after a crash point sees errors that no real disk returns.
            _ if !context.is_alive() => Ok(None),
            _ if context.poll_count.load(Relaxed) > POLLS_PER_TICK_MAX => {
                Err(Failure::Livelock(machine))
            }
            _ => {
                let last_error = lock(&context.state.trace).last_errors.remove(&machine);
                Err(Failure::Panic {
                    machine,
                    last_error: last_error.or(panic_message).unwrap_or_else(|| "none".to_owned()),
                })
            }
        }
    }
}

/// Seeds tokio's random choices, and makes a panic in any task end the process.
#[cfg(tokio_unstable)]
fn seed_runtime(builder: &mut Builder, context: &Arc<Context>, seed: u64) -> LocalSet {
    use tokio::runtime::{RngSeed, UnhandledPanic};
    builder.rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()));
    builder.unhandled_panic(UnhandledPanic::ShutdownRuntime);
    let context = Arc::clone(context);
    builder.on_before_task_poll(move |_| {
        let poll_count = context.poll_count.fetch_add(1, Relaxed);
        assert!(poll_count < POLLS_PER_TICK_MAX, "the tasks never wait");
    });
    let mut local_set = LocalSet::new();
    local_set.unhandled_panic(UnhandledPanic::ShutdownRuntime);
    local_set
}

#[cfg(not(tokio_unstable))]
fn seed_runtime(_: &mut Builder, _: &Arc<Context>, _: u64) -> LocalSet {
    LocalSet::new()
}

impl Drop for Process {
    fn drop(&mut self) {
        let context = &self.context;
        context.kill();
        let executor = self.executor.take();
        let drop_tasks = AssertUnwindSafe(|| {
            if let Some((local_set, runtime)) = executor {
                let runtime_guard = runtime.enter();
                drop(local_set);
                drop(runtime_guard);
            }
            // A worker refers to its process, so they would keep each other alive.
            drop(std::mem::take(&mut *lock(&context.workers)));
        });
        let _ = platform::enter(Arc::clone(context) as _, || catch_unwind(drop_tasks));
        lock(&context.state.network).close_sockets_of(context.id);
        lock(&context.machine.disk).release_locks();
    }
}
