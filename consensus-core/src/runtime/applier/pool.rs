//! A thread pool for the short batches of many services. One thread runs all ready batches in turn.
//!
//! Waking a thread for each batch takes longer than a batch of a few commands. But a batch may also
//! hang, so more threads are started once the batches behind it have waited for [`STALL_TIMEOUT`].

use crate::{platform, runtime::event_count::lock};
use alloc::{collections::VecDeque, vec::Vec};
use core::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, LazyLock, Mutex, Weak},
};
use tokio::{
    runtime::{Builder, Handle, Id, Runtime},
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

/// A pool occupies at most this many blocking threads of its runtime, which has 512 by default and also
/// needs them for files. Hung services thus never exhaust them.
const RUNTIME_THREADS_MAX: usize = 64;

/// Provides the threads beyond those. It runs no tasks.
static OVERFLOW_THREADS: LazyLock<Option<Runtime>> =
    LazyLock::new(|| Builder::new_current_thread().max_blocking_threads(1 << 20).build().ok());

pub(super) trait Job: Send + Sync {
    fn run(self: Arc<Self>);
}

/// The pool of one runtime. Its dispatcher task is aborted when the last reference is dropped.
pub(in crate::runtime) struct Pool {
    queue: Arc<JobQueue>,
    dispatcher: AbortHandle,
}

#[derive(Default)]
struct JobQueue {
    jobs: Mutex<VecDeque<Arc<dyn Job>>>,
    /// Notified when a job is pushed onto an empty queue.
    became_nonempty: Notify,
    /// The jobs that have run since the dispatcher last woke.
    recent_job_count: AtomicUsize,
    /// Has one more reference for each of the runtime's threads that the pool occupies.
    runtime_threads: Arc<()>,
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
        let pool = Arc::new(Self { queue, dispatcher });
        pools.push((runtime_id, Arc::downgrade(&pool)));
        pool
    }

    /// Runs `job` on a thread of its own. Call this in the pool's runtime.
    pub(super) fn spawn_thread(&self, job: impl FnOnce() + Send + 'static) {
        drop(self.queue.spawn_thread(job));
    }

    /// Runs `job` on a shared thread.
    pub(super) fn submit(&self, job: Arc<dyn Job>) {
        let mut jobs = lock(&self.queue.jobs);
        jobs.push_back(job);
        let was_queue_empty = jobs.len() == 1;
        drop(jobs);
        if was_queue_empty {
            self.queue.became_nonempty.notify_one();
        }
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

    fn pop(&self) -> Option<Arc<dyn Job>> {
        lock(&self.jobs).pop_front()
    }

    fn spawn_thread(&self, job: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
        if Arc::strong_count(&self.runtime_threads) > RUNTIME_THREADS_MAX
            && platform::simulated().is_none()
            && let Some(overflow_threads) = &*OVERFLOW_THREADS
        {
            let runtime = Handle::current();
            return overflow_threads.spawn_blocking(move || {
                let _context = runtime.enter();
                job();
            });
        }
        let thread_guard = Arc::clone(&self.runtime_threads);
        platform::spawn_blocking(move || {
            job();
            drop(thread_guard);
        })
    }
}

/// Starts worker threads while jobs are waiting.
async fn dispatch(queue: Arc<JobQueue>) {
    loop {
        queue.became_nonempty.notified().await;
        // Let the other ready tasks submit their jobs first. For a single client, that would add a
        // fifth to the latency.
        if queue.recent_job_count.swap(0, Relaxed) > 1 {
            yield_now().await;
        }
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
        let worker_queue = Arc::clone(queue);
        let thread = queue.spawn_thread(move || {
            drop(started_tx);
            while let Some(job) = worker_queue.pop() {
                worker_queue.recent_job_count.fetch_add(1, Relaxed);
                // A panic must not keep the remaining jobs from running.
                let _ = catch_unwind(AssertUnwindSafe(|| job.run()));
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

    impl<F: Fn() + Send + Sync> Job for F {
        fn run(self: Arc<Self>) {
            self();
        }
    }

    /// The clock is paused, so the queue never appears to stall.
    #[tokio::test(start_paused = true)]
    async fn jobs_that_are_ready_together_share_one_thread_and_keep_their_order() {
        let (pool, (done_tx, mut done_rx)) = (Pool::current(), mpsc::unbounded_channel());
        for job_number in 0..100 {
            let done_tx = done_tx.clone();
            pool.submit(Arc::new(move || {
                done_tx.send((job_number, thread::current().id())).expect("awaited");
            }));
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
        pool.submit(Arc::new(|| panic!("as the test wants")));
        // More than the runtime has threads.
        for _ in 0..600 {
            let blocking_lock = Arc::clone(&blocking_lock);
            pool.submit(Arc::new(move || drop(blocking_lock.read())));
        }
        for _ in 0..2 {
            let (done_tx, mut done_rx) = mpsc::unbounded_channel();
            pool.submit(Arc::new(move || done_tx.send(Handle::current().id()).expect("awaited")));
            assert_eq!(done_rx.recv().await, Some(Handle::current().id()));
        }
        tokio::task::spawn_blocking(|| ()).await.expect("the runtime has threads left");
        drop(write_guard);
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
