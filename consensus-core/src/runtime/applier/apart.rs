//! A service on a task of its own, and what passes between it and the pump.

use super::{Pool, ServiceRunner};
use crate::{
    Algorithm, Time,
    runtime::{
        event_count::{EventCount, lock},
        node::NodeError,
    },
};
use alloc::vec::Vec;
use core::{cell::Cell, future::poll_fn, mem, task::Poll, time::Duration};
use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
};
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, sleep_until},
};

/// Bytes of the log that may wait for a service for each event that may: 256 MiB by default.
const EVENT_BYTES: u64 = 4 << 10;

/// Whether a service is so far behind that its node takes no more. What it has not handled stays in memory, and a few
/// long commands fill that as many short ones do.
const fn is_behind(events: usize, bytes: u64, events_limit: usize) -> bool {
    events > events_limit || bytes > (events_limit as u64).saturating_mul(EVENT_BYTES)
}

/// A service that has more to do lets the tasks run first that it has woken, but no more often than this: that may wake another
/// thread, which costs some microseconds.
const GIVES_WAY_EVERY: Duration = Duration::from_millis(1);

/// Work of this length may hold up other services. For longer work, waking a thread adds a tenth at most.
const SHORT: Duration = Duration::from_micros(200);
/// A service works in the pool after so many short turns in a row: a slow one has short turns too, in which it only takes calls.
const POOLED_AFTER: u8 = 8;

/// What passes between the pump and a service on a task of its own.
#[derive(Debug)]
pub(in crate::runtime) struct ServiceChannel<A: Algorithm> {
    events: Mutex<Events<A>>,
    /// Among the events queued is one that the service is woken for.
    is_needed: AtomicBool,
    requests: Mutex<Vec<A::Request>>,
    /// Events not yet handled by the service.
    pub(in crate::runtime) waiting: AtomicUsize,
    /// Bytes of the log that these events stand for.
    waiting_bytes: AtomicU64,
    pub(in crate::runtime) open: AtomicUsize,
    /// Since when the service has worked on its present batch, or waited for a thread to do so, in nanoseconds; zero while
    /// there is nothing to do.
    working: AtomicU64,
    /// Work waits for a thread: for long only where services that hang hold them all.
    lacks_thread: AtomicBool,
    stopping: AtomicBool,
    /// Told when `stopping` is set.
    stopped: Notify,
    /// Why the service has ended by itself, if that is known.
    pub(in crate::runtime) broken: Mutex<Option<NodeError>>,
    pub(in crate::runtime) ended: AtomicBool,
    pub(in crate::runtime) pump: Arc<EventCount>,
    pub(in crate::runtime) service: Arc<EventCount>,
}

#[derive(Debug)]
struct Events<A: Algorithm> {
    events: Vec<A::Event>,
    /// When the oldest of them was queued that cannot wait for others.
    since: Option<Time>,
    /// How much the log has grown from the events before them to the last of them.
    bytes: u64,
    /// How long the log was when events were last queued.
    log_bytes: u64,
}

impl<A: Algorithm> ServiceChannel<A> {
    pub(in crate::runtime) fn new(pump: Arc<EventCount>, service: Arc<EventCount>) -> Self {
        Self {
            events: Mutex::new(Events {
                events: Vec::new(),
                since: None,
                bytes: 0,
                log_bytes: 0,
            }),
            is_needed: AtomicBool::new(false),
            requests: Mutex::new(Vec::new()),
            waiting: AtomicUsize::new(0),
            waiting_bytes: AtomicU64::new(0),
            open: AtomicUsize::new(0),
            working: AtomicU64::new(0),
            lacks_thread: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            stopped: Notify::new(),
            broken: Mutex::new(None),
            ended: AtomicBool::new(false),
            pump,
            service,
        }
    }

    /// By the pump: queues events for the service, and wakes it unless all of them can wait. `log_bytes`: all that the node
    /// has written so far.
    pub(in crate::runtime) fn tell(
        &self,
        now: Time,
        log_bytes: u64,
        told: &mut Vec<A::Event>,
        events_limit: usize,
    ) {
        if told.is_empty() {
            return;
        }
        let is_urgent = !told.iter().all(A::can_wait);
        self.waiting.fetch_add(told.len(), SeqCst);
        {
            let mut events = lock(&self.events);
            let bytes = log_bytes - mem::replace(&mut events.log_bytes, log_bytes);
            self.waiting_bytes.fetch_add(bytes, SeqCst);
            events.bytes += bytes;
            if is_urgent {
                events.since.get_or_insert(now);
            }
            events.events.append(told);
            // The node may read nothing until these are handled, and then no other event would come.
            if !is_urgent && !self.is_behind(events_limit) {
                return;
            }
            self.is_needed.store(true, SeqCst);
        }
        self.service.notify();
    }

    /// By the pump: whether the service has to catch up before the node takes more.
    pub(in crate::runtime) fn is_behind(&self, events_limit: usize) -> bool {
        let (events, bytes) = (&self.waiting, &self.waiting_bytes);
        is_behind(events.load(SeqCst), bytes.load(SeqCst), events_limit)
    }

    /// Whether the service waits for a thread.
    pub(in crate::runtime) fn lacks_thread(&self) -> bool {
        self.lacks_thread.load(SeqCst)
    }

    /// How long the service has worked on its present batch, or waited for a thread to do so.
    pub(in crate::runtime) fn works_for(&self, now: Time) -> Duration {
        match self.working.load(SeqCst) {
            0 => Duration::ZERO,
            since => now.since(Time::from_nanos(since)),
        }
    }

    /// By the pump: takes what the service asks. `requests` is empty.
    pub(in crate::runtime) fn take_requests(&self, requests: &mut Vec<A::Request>) {
        mem::swap(&mut *lock(&self.requests), requests);
    }

    /// By the pump: no more events will come.
    pub(in crate::runtime) fn stop(&self) {
        self.stopping.store(true, SeqCst);
        self.service.notify();
        self.stopped.notify_one();
    }

    /// By the service: takes the events queued for it. `events` is empty. Returns since when the oldest has waited that could
    /// not wait for others, and the bytes of the log that all of them stand for.
    fn take_events(&self, events: &mut Vec<A::Event>) -> (Option<Time>, u64) {
        let mut queue = lock(&self.events);
        self.is_needed.store(false, SeqCst);
        mem::swap(&mut queue.events, events);
        (queue.since.take(), mem::take(&mut queue.bytes))
    }

    /// By the service: it has handled so many events, which stand for so many bytes of the log.
    fn handled(&self, events: usize, bytes: u64, events_limit: usize) {
        let events_before = self.waiting.fetch_sub(events, SeqCst);
        let bytes_before = self.waiting_bytes.fetch_sub(bytes, SeqCst);
        if is_behind(events_before, bytes_before, events_limit) {
            // The pump may have stopped reading because this queue was too long.
            self.pump.notify();
        }
    }

    fn request(&self, asked: &mut Vec<A::Request>) {
        if asked.is_empty() {
            return;
        }
        lock(&self.requests).append(asked);
        self.pump.notify();
    }
}

/// The service on a task of its own. Ends when the pump stops it; open calls are then answered with *unknown*.
///
/// An application that waits for async code panics here, unless it calls that inside `block_in_place`. To do so for every batch would
/// cost all applications up to a tenth more processor time for each command.
pub(in crate::runtime) async fn run<A: Algorithm>(
    mut runner: ServiceRunner<A>,
    channel: Arc<ServiceChannel<A>>,
    events_limit: usize,
) {
    // Notifies the pump also when the service panics.
    let _ended = Ended(&channel);
    let mut events = Vec::new();
    let mut gives_way_from = Time::default();
    loop {
        if channel.stopping.load(SeqCst) {
            return;
        }
        let worked = apply(&mut runner, &channel, &mut events, events_limit);
        if let Some(error) = runner.take_broken() {
            *lock(&channel.broken) = Some(error);
            return;
        }
        if worked {
            let has_more = channel.waiting.load(SeqCst) > 0;
            let now = has_more.then(|| runner.clock.now());
            match now.filter(|now| *now >= gives_way_from) {
                Some(now) => {
                    gives_way_from = now + GIVES_WAY_EVERY;
                    let_woken_run().await;
                }
                None => tokio::task::consume_budget().await,
            }
            continue;
        }
        channel.service.prepare_wait();
        if channel.stopping.load(SeqCst) || apply(&mut runner, &channel, &mut events, events_limit)
        {
            channel.service.cancel_wait();
            continue;
        }
        let next = runner
            .next_wake()
            .map(|moment| runner.clock.instant(moment));
        woken(&channel.service, next).await;
    }
}

/// Lets the tasks run that this one has woken. Tokio keeps the last of them for this thread, and no other takes it: it would wait
/// for the next command, however long that takes. `yield_now` would wait until this thread has nothing else to do.
async fn let_woken_run() {
    let mut has_waited = false;
    poll_fn(|context| {
        if mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// As [`run`], for one of many services in a process: each works on a thread for blocking work, so one that hangs holds up
/// no task. Waking a thread costs some microseconds for each batch of commands, unless the service has a `pool` and its
/// batches are [short](SHORT).
pub(in crate::runtime) async fn run_aside<A: Algorithm>(
    mut runner: ServiceRunner<A>,
    channel: Arc<ServiceChannel<A>>,
    events_limit: usize,
    pool: Option<Arc<Pool>>,
) where
    ServiceRunner<A>: Send + 'static,
    ServiceChannel<A>: Send + Sync + 'static,
{
    let _ended = Ended(&channel);
    // It begins with restoring its state.
    let mut short_in_a_row = 0_u8;
    loop {
        channel.service.prepare_wait();
        if channel.stopping.load(SeqCst) {
            return;
        }
        let next = runner.next_wake();
        let is_due = next.is_some_and(|moment| moment <= runner.clock.now());
        if channel.is_needed.load(SeqCst) || is_due || runner.take_calls() {
            channel.service.cancel_wait();
            let pool = pool.as_deref().filter(|_| short_in_a_row >= POOLED_AFTER);
            let Some((back, took)) = work_aside(runner, &channel, events_limit, pool).await else {
                return;
            };
            runner = back;
            // Where a test has paused the clock, the pool would never find that a service holds it up.
            short_in_a_row = match !took.is_zero() && took <= SHORT {
                true => short_in_a_row.saturating_add(1),
                false => 0,
            };
            if let Some(error) = runner.take_broken() {
                *lock(&channel.broken) = Some(error);
                return;
            }
            continue;
        }
        woken(
            &channel.service,
            next.map(|moment| runner.clock.instant(moment)),
        )
        .await;
    }
}

/// Handles what has come on another thread, and says how long that took. None when the node has ended before a thread was
/// free: it does not wait for the services that hold them all.
async fn work_aside<A: Algorithm>(
    runner: ServiceRunner<A>,
    channel: &Arc<ServiceChannel<A>>,
    events_limit: usize,
    pool: Option<&Pool>,
) -> Option<(ServiceRunner<A>, Duration)>
where
    ServiceRunner<A>: Send + 'static,
    ServiceChannel<A>: Send + Sync + 'static,
{
    let since = runner.clock.now().as_nanos().max(1);
    channel.working.store(since, SeqCst);
    channel.lacks_thread.store(true, SeqCst);
    let waiting = Arc::new(Mutex::new(Some(runner)));
    let (taken, shared) = (Arc::clone(&waiting), Arc::clone(channel));
    let (done, mut working) = oneshot::channel();
    let is_pooled = pool.is_some();
    let job = move || {
        let Some(runner) = lock(&taken).take() else {
            return;
        };
        let work = AssertUnwindSafe(|| work(runner, &shared, events_limit, is_pooled));
        let _ = done.send(catch_unwind(work));
    };
    let _submitted = match pool {
        Some(pool) => Some(pool.submit(job)),
        None => {
            tokio::task::spawn_blocking(job);
            None
        }
    };
    let worked = tokio::select! {
        biased;
        worked = &mut working => worked,
        () = channel.stopped.notified() => {
            let left = lock(&waiting).take();
            if left.is_some() {
                return None;
            }
            working.await
        }
    };
    // Without an answer the runtime is going down, and this task with it.
    Some(worked.ok()?.unwrap_or_else(|panic| resume_unwind(panic)))
}

/// Handles batches until there is none; only one in a pool, where other services wait behind this one.
fn work<A: Algorithm>(
    mut runner: ServiceRunner<A>,
    channel: &ServiceChannel<A>,
    events_limit: usize,
    is_pooled: bool,
) -> (ServiceRunner<A>, Duration) {
    channel.lacks_thread.store(false, SeqCst);
    let (began, mut events) = (runner.clock.now(), Vec::new());
    while !channel.stopping.load(SeqCst) && runner.broken.is_none() {
        if !apply(&mut runner, channel, &mut events, events_limit) || is_pooled {
            channel.working.store(0, SeqCst);
            break;
        }
    }
    let took = runner.clock.now().since(began);
    (runner, took)
}

/// Sleeps until there is something to do, or until `next`.
async fn woken(service: &EventCount, next: Option<Instant>) {
    match next {
        None => service.wait().await,
        Some(moment) => tokio::select! {
            () = service.wait() => {}
            () = sleep_until(moment) => {}
        },
    }
}

/// One round of a service on its own task. Whether there was anything to do.
fn apply<A: Algorithm>(
    runner: &mut ServiceRunner<A>,
    channel: &ServiceChannel<A>,
    events: &mut Vec<A::Event>,
    events_limit: usize,
) -> bool {
    let (since, bytes) = channel.take_events(events);
    let asked = runner.take_calls();
    let now = runner.clock.now();
    let due = runner.next_wake().is_some_and(|moment| moment <= now);
    if events.is_empty() && !asked && !due {
        return false;
    }
    let count = events.len();
    channel.working.store(now.as_nanos().max(1), SeqCst);
    // With long commands a batch may take seconds, and writes may wait for this node: it reads on as soon as there is room,
    // and not only after the batch.
    let each = bytes / count.max(1) as u64;
    let begun = Cell::new(0_usize);
    runner.handle_events(now, events, || {
        if each > EVENT_BYTES && begun.replace(begun.get() + 1) > 0 {
            channel.handled(1, each, events_limit);
        }
        channel.stopping.load(SeqCst)
    });
    if runner.broken.is_some() {
        // The state may hold half a command: no client may read it, and no snapshot or backup keep it.
        return true;
    }
    runner.handle_calls(now);
    runner.wake(now);
    channel.request(runner.requests());
    runner.answer();
    channel.open.store(runner.open_calls(), SeqCst);
    channel.working.store(0, SeqCst);
    if let Some(since) = since {
        runner.counters.apply_count.add(1);
        runner
            .counters
            .apply_ns
            .span(runner.clock.now().since(since));
    }
    if count > 0 {
        let reported = begun.get().saturating_sub(1);
        let bytes_left = bytes - each * reported as u64;
        channel.handled(count - reported, bytes_left, events_limit);
    }
    true
}

struct Ended<'a, A: Algorithm>(&'a ServiceChannel<A>);

impl<A: Algorithm> Drop for Ended<'_, A> {
    fn drop(&mut self) {
        self.0.ended.store(true, SeqCst);
        self.0.open.store(0, SeqCst);
        self.0.pump.notify();
    }
}
