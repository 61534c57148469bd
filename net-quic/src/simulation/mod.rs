//! Whole nodes on one thread in virtual time, replayable from a seed. Feature `simulation`.
//!
//! A simulation runs the production node, log, snapshot transfer, QUIC, TLS and clients. Only the
//! sockets, clocks, random numbers, threads and file system calls are replaced. Start with
//! [`TestCluster`], which has an example. [`World`] runs any other program.
//!
//! Exact replay needs `--cfg tokio_unstable`, because tokio's random choices cannot be seeded
//! otherwise. Add this to `.cargo/config.toml`:
//!
//! ```toml
//! [build]
//! rustflags = ["--cfg", "tokio_unstable"]
//! ```
//!
//! `RUSTFLAGS` and `target.*.rustflags` replace that line, so add the flag to them if you use them.
//! Without the flag, two runs of a seed differ, and a panic fails the run even if the program
//! catches it.
//!
//! # What is replaced
//!
//! | part | in a simulation |
//! |---|---|
//! | sockets, DNS | queues with a delay of 1 ms |
//! | clocks | one paused tokio runtime per process; a wall clock per machine |
//! | threads | tasks that start after a random delay; the log writer runs in steps |
//! | random numbers | drawn from the seed. TLS session keys are not, so only the lengths of ciphertext repeat. |
//! | disk | real files in a temporary directory. A power loss keeps or reverts each unsynced sector and name. |
//!
//! # How it works
//!
//! Every process has its own tokio runtime with a paused clock. The scheduler delivers the packets
//! that are due and then runs each process for one virtual millisecond. A crash disconnects the
//! process from its sockets and its disk, and then drops its runtime.
//!
//! The scheduler resembles that of the crate `turmoil`, which cannot pause a host, duplicate a
//! packet or crash a host in the middle of a file operation.

mod cluster;
mod disk;
mod faults;
pub(crate) mod handshake;
mod network;
mod observed;
mod process;
mod scheduler;
mod state;
mod trace;
mod unseeded;
mod world;

pub use cluster::TestCluster;
pub(crate) use network::{bind, resolve};
pub use world::{Node, World};

use consensus_core::{NodeId, fault::FaultKind, platform::NodeBug};
use std::{collections::BTreeMap, io, time::Duration};

/// One run of a test in virtual time.
#[derive(Clone, Debug)]
pub struct Simulation {
    seed: u64,
    is_traced: bool,
    time_limit: Duration,
    planted_bug: Option<NodeBug>,
    seeds_runtime: bool,
}

/// The result of a run.
#[derive(Debug)]
#[non_exhaustive]
pub struct Outcome<T> {
    /// The value of the test, or the reason why it did not finish.
    pub result: Result<T, Failure>,
    /// A hash of every packet's time, addresses and length, every file operation and every log
    /// line. Two runs of a seed have the same digest, if it [replays](Simulation::REPLAYS_EXACTLY).
    pub digest: u64,
    /// Faults, notes and the nodes' logs. Empty unless the run was [traced](Simulation::traced).
    pub trace: Vec<String>,
    /// The virtual time that has passed.
    pub elapsed: Duration,
    /// The number of packets, file operations and log lines.
    pub events: u64,
    /// How often each kind of fault was injected.
    pub faults: BTreeMap<FaultKind, u64>,
}

/// The reason why a test did not finish.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// A task panicked. Machine 0 runs the test.
    #[error("a task on machine {machine} panicked; the last error in its log: {last_error}")]
    Panic {
        /// The machine.
        machine: NodeId,
        /// The last line that it logged as an error, or "none".
        last_error: String,
    },
    /// A program failed although no fault explains it.
    #[error("the program on machine {machine} failed without a fault that explains it: {error}")]
    Exited {
        /// The machine.
        machine: NodeId,
        /// The program's error.
        error: String,
    },
    /// Tasks kept waking each other while no time passed.
    #[error("the tasks on machine {0} run forever without waiting for a timer or a packet")]
    Livelock(NodeId),
    /// The run cannot be replayed, because a task started a blocking thread.
    #[error(
        "a task on machine {0} called `spawn_blocking`, which a seed cannot replay: in a \
         simulation, call the function directly"
    )]
    Thread(NodeId),
    /// The test was still running at the time limit.
    #[error("the test has not finished after {0:?} of virtual time")]
    TimeLimit(Duration),
    /// The build lacks `--cfg tokio_unstable`.
    #[deprecated(note = "a simulation runs without the flag: see `Simulation::REPLAYS_EXACTLY`")]
    #[error(
        "a simulation needs `--cfg tokio_unstable`: add it to `build.rustflags` in \
         .cargo/config.toml, or to RUSTFLAGS if that variable is set"
    )]
    Unseeded,
    /// The real directory that backs the simulated disks failed.
    #[error("the temporary directory of the simulation failed: {0}; set TMPDIR to another one")]
    Io(#[from] io::Error),
}

impl Simulation {
    /// Whether the build has `--cfg tokio_unstable`. Without it, two runs of a seed differ, and a
    /// panic fails a run even if the program catches it.
    pub const REPLAYS_EXACTLY: bool = cfg!(tokio_unstable);

    /// A run in which `seed` decides every delay, fault and random number.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self {
            seed,
            is_traced: false,
            time_limit: Duration::from_secs(3600),
            planted_bug: None,
            seeds_runtime: Self::REPLAYS_EXACTLY,
        }
    }

    /// Records the [trace](Outcome::trace). This does not change the run.
    #[must_use]
    pub const fn traced(mut self, is_traced: bool) -> Self {
        self.is_traced = is_traced;
        self
    }

    /// Fails the run after this much virtual time. The default is one hour.
    #[must_use]
    pub const fn with_time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit;
        self
    }

    /// Plants an earlier bug of the node in every process, to test the checks of a simulation.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_planted_bug(mut self, bug: Option<NodeBug>) -> Self {
        self.planted_bug = bug;
        self
    }

    /// Runs `test` on machine 0, which no fault affects, until it returns.
    ///
    /// This machine also has a loopback address. A test that starts its nodes in its own process
    /// therefore runs unchanged, but in virtual time.
    ///
    /// # Panics
    /// Inside a tokio runtime: call it from a plain `#[test]`.
    pub fn run<T: 'static>(&self, test: impl AsyncFnOnce(World) -> T + 'static) -> Outcome<T> {
        let value = std::rc::Rc::new(std::cell::Cell::new(None));
        let value_slot = std::rc::Rc::clone(&value);
        let test = move |world| -> process::MainTask {
            Box::pin(async move {
                value_slot.set(Some(test(world).await));
                Ok(())
            })
        };
        let outcome = scheduler::run(self, Box::new(test));
        Outcome {
            result: (outcome.result).map(|()| value.take().expect("the test has returned")),
            digest: outcome.digest,
            trace: outcome.trace,
            elapsed: outcome.elapsed,
            events: outcome.events,
            faults: outcome.faults,
        }
    }

    /// Like [`run`](Self::run), for a `#[test]`.
    ///
    /// # Panics
    /// If the test fails, with the seed and the trace.
    pub fn check<T: 'static>(&self, test: impl AsyncFnOnce(World) -> T + 'static) -> T {
        let outcome = self.clone().traced(true).run(test);
        outcome.result.unwrap_or_else(|failure| {
            let trace = outcome.trace.join("\n");
            let hint = match self.seeds_runtime {
                true => "",
                false => "\nseeds replay only in a build with `--cfg tokio_unstable`",
            };
            panic!("{trace}\nseed {}: {failure}{hint}", self.seed)
        })
    }
}
