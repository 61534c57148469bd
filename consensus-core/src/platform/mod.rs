//! The clocks, threads, random numbers and files of a node. Feature `wal` or `runtime`.
//!
//! Node code reaches the operating system through this module, so that the whole-node simulator
//! (`net_quic::simulation`) can replace it for the calling thread. Without the feature
//! `simulated-platform` nothing can be replaced, and every function is a direct call.

#[cfg(feature = "wal")]
#[doc(hidden)]
mod file_faults;
#[doc(hidden)]
mod planted;

#[cfg(feature = "wal")]
#[doc(hidden)]
pub use file_faults::{FileFaults, FileOperation};
#[doc(hidden)]
pub use planted::NodeBug;

#[cfg(feature = "wal")]
use crate::file_system::{FileSystem, RealFileSystem};
use core::any::Any;
use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

/// One process of a simulation.
#[doc(hidden)]
pub trait Simulated: Any + Send + Sync + core::fmt::Debug {
    /// The monotonic clock, for code that does not depend on tokio.
    fn now(&self) -> Instant;
    /// The wall clock, which may jump.
    fn wall_clock(&self) -> SystemTime;
    /// The total time for which the machine has been suspended.
    fn suspended(&self) -> Duration;
    /// Fills `bytes` from the seed.
    fn fill_random(&self, bytes: &mut [u8]);
    /// Draws the time that a job on a blocking thread takes.
    fn blocking_latency(&self) -> Duration;
    /// Draws the time that a sync of the log takes.
    fn sync_latency(&self) -> Duration;
    /// The file system of the machine.
    #[cfg(feature = "wal")]
    fn files(&self) -> Arc<dyn FileSystem>;
    /// Takes a step of `worker` at every tick, until it has finished.
    fn add_worker(&self, worker: Arc<dyn Worker>);
    /// Takes an urgent step of every worker. Called in place of blocking until a worker has made
    /// progress, which would deadlock the only thread.
    fn flush_workers(&self);
    /// The bug that this run plants, if any.
    fn planted_bug(&self) -> Option<NodeBug>;
}

/// Work that has a thread of its own in production and runs in steps in a simulation.
#[doc(hidden)]
pub trait Worker: Send + Sync {
    /// Runs until the work has to wait, and returns whether it has finished. An urgent step skips
    /// simulated latencies and waits only for new input.
    fn step(&self, is_urgent: bool) -> bool;
}

#[cfg(feature = "simulated-platform")]
std::thread_local! {
    static CURRENT_PROCESS: core::cell::RefCell<Option<Arc<dyn Simulated>>> =
        const { core::cell::RefCell::new(None) };
}

/// Runs `job` as part of `process`.
#[cfg(feature = "simulated-platform")]
#[doc(hidden)]
pub fn enter<T>(process: Arc<dyn Simulated>, job: impl FnOnce() -> T) -> T {
    struct RestoreGuard(Option<Arc<dyn Simulated>>);
    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            CURRENT_PROCESS.set(self.0.take());
        }
    }
    let _restore = RestoreGuard(CURRENT_PROCESS.replace(Some(process)));
    job()
}

/// The simulated process that this thread is running, if any.
#[inline]
#[must_use]
#[doc(hidden)]
pub fn simulated() -> Option<Arc<dyn Simulated>> {
    #[cfg(feature = "simulated-platform")]
    let current_process =
        CURRENT_PROCESS.try_with(|current_process| current_process.borrow().clone()).ok()?;
    #[cfg(not(feature = "simulated-platform"))]
    let current_process = None;
    current_process
}

/// The wall clock.
#[must_use]
pub fn wall_clock() -> SystemTime {
    simulated().map_or_else(SystemTime::now, |process| process.wall_clock())
}

/// The file system that a node uses unless its settings name another. Feature `wal`.
#[cfg(feature = "wal")]
#[must_use]
pub fn files() -> Arc<dyn FileSystem> {
    simulated().map_or_else(|| Arc::new(RealFileSystem) as _, |process| process.files())
}

/// Runs `job` on a blocking thread of the current runtime. A simulation runs it as a task, after
/// a random delay.
///
/// # Panics
/// Outside a tokio runtime.
#[cfg(feature = "runtime")]
#[doc(hidden)]
pub fn spawn_blocking<T: Send + 'static>(
    job: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    // Boxed, so that tokio's task code is compiled once for each result and not for each closure.
    let job: std::boxed::Box<dyn FnOnce() -> T + Send> = std::boxed::Box::new(job);
    #[cfg(feature = "simulated-platform")]
    if let Some(process) = simulated() {
        let latency = process.blocking_latency();
        return tokio::spawn(async move {
            tokio::time::sleep(latency).await;
            job()
        });
    }
    tokio::task::spawn_blocking(job)
}
