//! A thread pool for the short batches of many services. One thread runs all ready batches in turn.
//!
//! Waking a thread for each batch takes longer than a batch of a few commands. But a batch may also
//! hang, so more threads are started once the batches behind it have waited for [`STALL_TIMEOUT`].

use crate::platform::spawn_blocking;
use crate::runtime::event_count::lock;
use alloc::{boxed::Box, collections::VecDeque, vec::Vec};
use core::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, Weak},
};
use tokio::{
    runtime::{Handle, Id},
    sync::{
        Notify,
        oneshot::{self, error::TryRecvError},
    },
    task::{AbortHandle, JoinHandle, yield_now},
    time::{sleep, timeout},
};

/// If the queue is not drained within this time, the number of threads doubles. This is tokio's
/// timer resolution.
const STALL_TIMEOUT: Duration = Duration::from_millis(1);

/// The retry delay after the operating system has failed to create a thread.
const SPAWN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// One pool per runtime, because a pool uses its runtime's blocking threads.
static POOLS: Mutex<Vec<(Id, Weak<Pool>)>> = Mutex::new(Vec::new());

type Job = Box<dyn FnOnce() + Send>;

/// The pool of one runtime. Its dispatcher task is aborted when the last reference is dropped.
pub(in crate::runtime) struct Pool {
    queue: Arc<JobQueue>,
    dispatcher: AbortHandle,
    /// The number of live [`InFlightGuard`]s.
    jobs_in_flight: AtomicUsize,
}

/// Counts a job as in flight until the task that waits for it has resumed and dropped this guard.
#[must_use]
pub(super) struct InFlightGuard<'a>(&'a Pool);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.jobs_in_flight.fetch_sub(1, Relaxed);
    }
}

#[derive(Default)]
struct JobQueue {
    jobs: Mutex<VecDeque<Job>>,
    /// Notified when a job is pushed onto an empty queue.
    became_nonempty: Notify,
}

impl Pool {
    /// The pool of the current runtime.
    pub(in crate::runtime) fn current() -> Arc<Self> {
        let runtime_id = Handle::current().id();
        let mut pools = lock(&POOLS);
        pools.retain(|(_, pool)| pool.strong_count() > 0);
        let mut runtime_pools =
            pools.iter().filter(|(pool_runtime_id, _)| *pool_runtime_id == runtime_id);
        if let Some(pool) = runtime_pools.find_map(|(_, pool)| pool.upgrade()) {
            return pool;
        }
        let queue = Arc::<JobQueue>::default();
        let dispatcher = tokio::spawn(dispatch(Arc::clone(&queue))).abort_handle();
        let pool = Arc::new(Self { queue, dispatcher, jobs_in_flight: AtomicUsize::new(0) });
        pools.push((runtime_id, Arc::downgrade(&pool)));
        pool
    }

    /// Runs `job` on a blocking thread.
    pub(super) fn submit(&self, job: impl FnOnce() + Send + 'static) -> InFlightGuard<'_> {
        let is_only_job = self.jobs_in_flight.fetch_add(1, Relaxed) == 0;
        let guard = InFlightGuard(self);
        if is_only_job {
            // Bypass the queue, which would add a fifth to a single client's latency.
            spawn_blocking(job);
            return guard;
        }
        let mut jobs = lock(&self.queue.jobs);
        jobs.push_back(Box::new(job));
        let was_queue_empty = jobs.len() == 1;
        drop(jobs);
        if was_queue_empty {
            self.queue.became_nonempty.notify_one();
        }
        guard
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.dispatcher.abort();
    }
}

impl JobQueue {
    fn len(&self) -> usize {
        lock(&self.jobs).len()
    }

    fn pop(&self) -> Option<Job> {
        lock(&self.jobs).pop_front()
    }
}

/// Starts worker threads while jobs are waiting.
async fn dispatch(queue: Arc<JobQueue>) {
    loop {
        queue.became_nonempty.notified().await;
        // Let the other ready tasks submit their jobs first.
        yield_now().await;
        let mut thread_count = 1;
        loop {
            let workers = (0..queue.len().min(thread_count)).map(|_| Worker::start(&queue));
            // Tokio panics if it has no blocking thread and cannot create one. This task must
            // survive that, or all services would wait forever.
            let Ok(last_worker) =
                catch_unwind(AssertUnwindSafe(|| workers.reduce(|_, last_worker| last_worker)))
            else {
                sleep(SPAWN_RETRY_DELAY).await;
                continue;
            };
            let Some(last_worker) = last_worker else {
                break;
            };
            // The worker found the queue empty, so any later job notifies `became_nonempty`.
            if last_worker.finishes_without_stall().await {
                break;
            }
            thread_count = thread_count.saturating_mul(2);
        }
    }
}

/// A thread that runs jobs until the queue is empty.
struct Worker {
    started_rx: oneshot::Receiver<()>,
    thread: JoinHandle<()>,
}

impl Worker {
    fn start(queue: &Arc<JobQueue>) -> Self {
        let (started_tx, started_rx) = oneshot::channel();
        let queue = Arc::clone(queue);
        let thread = spawn_blocking(move || {
            drop(started_tx);
            while let Some(job) = queue.pop() {
                // A panic must not keep the remaining jobs from running.
                let _ = catch_unwind(AssertUnwindSafe(job));
            }
        });
        Self { started_rx, thread }
    }

    async fn finishes_without_stall(mut self) -> bool {
        if timeout(STALL_TIMEOUT, &mut self.thread).await.is_ok() {
            return true;
        }
        if self.started_rx.try_recv() != Err(TryRecvError::Empty) {
            return false;
        }
        // The worker has not started: the runtime has no free thread, or the system no free CPU.
        // Requesting more threads would not help.
        let _ = self.started_rx.await;
        timeout(STALL_TIMEOUT, self.thread).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{sync::RwLock, thread};
    use tokio::sync::mpsc;

    /// The clock is paused, so the queue never appears to stall.
    #[tokio::test(start_paused = true)]
    async fn jobs_that_are_ready_together_share_one_thread_and_keep_their_order() {
        let (pool, (done_tx, mut done_rx)) = (Pool::current(), mpsc::unbounded_channel());
        let _first_guard = pool.submit(|| ());
        for job_number in 0..100 {
            let done_tx = done_tx.clone();
            let _ = pool.submit(move || {
                done_tx.send((job_number, thread::current().id())).expect("awaited")
            });
        }
        let mut thread_ids = Vec::new();
        for expected_job_number in 0..100 {
            let (job_number, thread_id) = done_rx.recv().await.expect("runs");
            assert_eq!(job_number, expected_job_number);
            thread_ids.push(thread_id);
        }
        thread_ids.dedup();
        assert_eq!(thread_ids.len(), 1);
    }

    #[expect(clippy::await_holding_lock, reason = "the jobs must block meanwhile")]
    #[tokio::test]
    async fn jobs_that_hang_or_panic_do_not_block_later_jobs() {
        let (pool, blocking_lock) = (Pool::current(), Arc::new(RwLock::new(())));
        let write_guard = blocking_lock.write().expect("new");
        let _first_guard = pool.submit(|| ());
        let _ = pool.submit(|| panic!("as the test wants"));
        for _ in 0..40 {
            let blocking_lock = Arc::clone(&blocking_lock);
            let _ = pool.submit(move || drop(blocking_lock.read()));
        }
        for _ in 0..2 {
            let (done_tx, done_rx) = oneshot::channel();
            let _ = pool.submit(move || done_tx.send(()).expect("awaited"));
            done_rx.await.expect("runs");
        }
        drop(write_guard);
    }

    #[tokio::test]
    async fn a_single_job_bypasses_the_queue() {
        let pool = Pool::current();
        for _ in 0..2 {
            let _guard = pool.submit(|| ());
            assert_eq!(pool.queue.len(), 0);
        }
    }

    #[tokio::test]
    async fn a_runtime_has_one_pool_which_ends_with_its_last_user() {
        let pool = Pool::current();
        assert!(Arc::ptr_eq(&pool, &Pool::current()));
        let queue = Arc::downgrade(&pool.queue);
        drop(pool);
        yield_now().await;
        assert_eq!(queue.strong_count(), 0);
    }
}
