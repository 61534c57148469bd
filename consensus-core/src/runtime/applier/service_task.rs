//! Runs a service on its own task, and defines the channel between that task and the pump.

use super::{
    Pool, ServiceRunner,
    blocking_task::{Activity, BlockingTask},
};
use crate::{
    Algorithm, Time,
    runtime::{
        event_count::{EventCount, lock},
        node::NodeError,
    },
};
use alloc::{boxed::Box, vec::Vec};
use core::{cell::Cell, future::poll_fn, mem, pin::pin, task::Poll, time::Duration};
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

/// The bytes of log that may be queued for a service, per event that may be queued. This gives 256
/// MiB with the default limit.
const BACKLOG_BYTES_PER_EVENT: u64 = 4 << 10;

/// Whether a service is so far behind that its node must apply backpressure. Unhandled events stay
/// in memory, and a few large commands use as much as many small ones, so bytes are limited too.
const fn is_behind(event_count: usize, backlog_bytes: u64, events_limit: usize) -> bool {
    event_count > events_limit
        || backlog_bytes > (events_limit as u64).saturating_mul(BACKLOG_BYTES_PER_EVENT)
}

/// A service with a backlog yields to the tasks that it has woken, but at most this often, because
/// a yield may wake another thread and so cost a few microseconds.
const YIELD_INTERVAL: Duration = Duration::from_millis(1);

/// The channel between the pump and a service on its own task.
#[derive(Debug)]
pub(in crate::runtime) struct ServiceChannel<A: Algorithm> {
    events: Mutex<EventQueue<A>>,
    /// Whether a queued event requires waking the service.
    needs_wakeup: AtomicBool,
    requests: Mutex<Vec<A::Request>>,
    /// The number of events that the service has not handled yet.
    pub(in crate::runtime) pending_event_count: AtomicUsize,
    /// The bytes of log that correspond to those events.
    pending_bytes: AtomicU64,
    /// The log's memory limit, which applies to `pending_bytes` too.
    bytes_max: AtomicU64,
    pub(in crate::runtime) open_call_count: AtomicUsize,
    activity: Arc<Activity>,
    is_stopping: AtomicBool,
    /// Notified when `is_stopping` is set.
    stop_signal: Notify,
    /// The error with which the service stopped on its own, if known.
    pub(in crate::runtime) failure: Mutex<Option<NodeError>>,
    pub(in crate::runtime) has_ended: AtomicBool,
    pub(in crate::runtime) pump_wakeups: Arc<EventCount>,
    pub(in crate::runtime) service_wakeups: Arc<EventCount>,
}

#[derive(Debug)]
struct EventQueue<A: Algorithm> {
    events: Vec<A::Event>,
    /// When the oldest urgent event was queued.
    first_urgent_at: Option<Time>,
    /// The bytes of log written between the previously taken events and the last of these.
    queued_log_bytes: u64,
    /// The total bytes of log written when events were last queued.
    total_log_bytes: u64,
}

impl<A: Algorithm> ServiceChannel<A> {
    pub(in crate::runtime) fn new(
        pump_wakeups: Arc<EventCount>,
        service_wakeups: Arc<EventCount>,
    ) -> Self {
        Self {
            events: Mutex::new(EventQueue {
                events: Vec::new(),
                first_urgent_at: None,
                queued_log_bytes: 0,
                total_log_bytes: 0,
            }),
            needs_wakeup: AtomicBool::new(false),
            requests: Mutex::new(Vec::new()),
            pending_event_count: AtomicUsize::new(0),
            pending_bytes: AtomicU64::new(0),
            bytes_max: AtomicU64::new(u64::MAX),
            open_call_count: AtomicUsize::new(0),
            activity: Arc::default(),
            is_stopping: AtomicBool::new(false),
            stop_signal: Notify::new(),
            failure: Mutex::new(None),
            has_ended: AtomicBool::new(false),
            pump_wakeups,
            service_wakeups,
        }
    }

    /// For the pump: queues events for the service, and wakes it unless all of them can wait.
    /// `total_log_bytes` is the total that the node has written so far.
    pub(in crate::runtime) fn queue_events(
        &self,
        now: Time,
        total_log_bytes: u64,
        new_events: &mut Vec<A::Event>,
        events_limit: usize,
    ) {
        if new_events.is_empty() {
            return;
        }
        let is_urgent = !new_events.iter().all(A::can_wait);
        self.pending_event_count.fetch_add(new_events.len(), SeqCst);
        {
            let mut queue = lock(&self.events);
            let new_bytes =
                total_log_bytes - mem::replace(&mut queue.total_log_bytes, total_log_bytes);
            self.pending_bytes.fetch_add(new_bytes, SeqCst);
            queue.queued_log_bytes += new_bytes;
            if is_urgent {
                queue.first_urgent_at.get_or_insert(now);
            }
            queue.events.append(new_events);
            // Wake the service for non-urgent events too if it is behind: the node may stop reading
            // until they are handled, and then no urgent event would follow.
            if !is_urgent && !self.is_behind(events_limit) {
                return;
            }
            self.needs_wakeup.store(true, SeqCst);
        }
        self.service_wakeups.notify();
    }

    /// For the pump: whether the service must catch up before the node accepts more input.
    pub(in crate::runtime) fn is_behind(&self, events_limit: usize) -> bool {
        let (pending_event_count, pending_bytes) = (&self.pending_event_count, &self.pending_bytes);
        self.exceeds_limits(
            pending_event_count.load(SeqCst),
            pending_bytes.load(SeqCst),
            events_limit,
        )
    }

    fn exceeds_limits(&self, event_count: usize, backlog_bytes: u64, events_limit: usize) -> bool {
        is_behind(event_count, backlog_bytes, events_limit)
            || backlog_bytes > self.bytes_max.load(SeqCst)
    }

    /// For the pump: limits the bytes of log that may be queued.
    pub(in crate::runtime) fn set_bytes_max(&self, bytes_max: u64) {
        if self.bytes_max.load(SeqCst) == bytes_max {
            return;
        }
        self.bytes_max.store(bytes_max, SeqCst);
        if self.pending_bytes.load(SeqCst) > bytes_max {
            // The queue may hold only events that can wait, for which the service was not woken.
            self.needs_wakeup.store(true, SeqCst);
            self.service_wakeups.notify();
        }
    }

    /// Whether the service waits for a thread.
    pub(in crate::runtime) fn lacks_thread(&self) -> bool {
        self.activity.lacks_thread.load(SeqCst)
    }

    /// How long the service has been running its current batch, or waiting for a thread to run it.
    pub(in crate::runtime) fn busy_duration(&self, now: Time) -> Duration {
        match self.activity.started_ns.load(SeqCst) {
            0 => Duration::ZERO,
            started_ns => now.since(Time::from_nanos(started_ns)),
        }
    }

    /// For the pump: appends the service's requests to `requests`.
    pub(in crate::runtime) fn take_requests(&self, requests: &mut Vec<A::Request>) {
        requests.append(&mut lock(&self.requests));
    }

    /// For the pump: tells the service to stop.
    pub(in crate::runtime) fn stop(&self) {
        self.is_stopping.store(true, SeqCst);
        self.service_wakeups.notify();
        self.stop_signal.notify_one();
    }

    /// For the service: takes the queued events into `events`, which must be empty. Returns when
    /// the oldest urgent event was queued, and the bytes of log that correspond to all of them.
    fn take_events(&self, events: &mut Vec<A::Event>) -> (Option<Time>, u64) {
        let mut queue = lock(&self.events);
        self.needs_wakeup.store(false, SeqCst);
        mem::swap(&mut queue.events, events);
        (queue.first_urgent_at.take(), mem::take(&mut queue.queued_log_bytes))
    }

    /// For the service: reports that `event_count` events, corresponding to `handled_bytes` of log, have been
    /// handled.
    fn mark_handled(&self, event_count: usize, handled_bytes: u64, events_limit: usize) {
        let event_count_before = self.pending_event_count.fetch_sub(event_count, SeqCst);
        let bytes_before = self.pending_bytes.fetch_sub(handled_bytes, SeqCst);
        if self.exceeds_limits(event_count_before, bytes_before, events_limit) {
            // The pump may have stopped reading because this queue was too long.
            self.pump_wakeups.notify();
        }
    }

    fn queue_requests(&self, requests: &mut Vec<A::Request>) {
        if requests.is_empty() {
            return;
        }
        lock(&self.requests).append(requests);
        self.pump_wakeups.notify();
    }
}

/// Runs the service on its own task until the pump stops it. Pending calls then get the response
/// *unknown*.
///
/// An application that blocks on async code panics here unless it uses `block_in_place`. Wrapping
/// every batch in that would cost all applications up to 10% more CPU time per command.
pub(in crate::runtime) async fn run<A: Algorithm>(
    mut runner: ServiceRunner<A>,
    channel: Arc<ServiceChannel<A>>,
    events_limit: usize,
) {
    // Notifies the pump even if the service panics.
    let _exit_guard = ExitGuard(&channel);
    let mut events = Vec::new();
    let mut next_yield_at = Time::default();
    loop {
        if channel.is_stopping.load(SeqCst) {
            return;
        }
        let did_work = run_batch(&mut runner, &channel, &mut events, events_limit);
        if let Some(error) = runner.take_failure() {
            *lock(&channel.failure) = Some(error);
            return;
        }
        if did_work {
            let has_pending_events = channel.pending_event_count.load(SeqCst) > 0;
            let now = has_pending_events.then(|| runner.clock.now());
            match now.filter(|now| *now >= next_yield_at) {
                Some(now) => {
                    next_yield_at = now + YIELD_INTERVAL;
                    yield_to_woken_tasks().await;
                }
                None => tokio::task::consume_budget().await,
            }
            continue;
        }
        channel.service_wakeups.prepare_wait();
        if channel.is_stopping.load(SeqCst)
            || run_batch(&mut runner, &channel, &mut events, events_limit)
        {
            channel.service_wakeups.cancel_wait();
            continue;
        }
        let next_wake = runner.next_wake().map(|deadline| runner.clock.instant_of(deadline));
        wait_for_wakeup(&channel.service_wakeups, next_wake).await;
    }
}

/// Yields to the tasks that this one has woken. Tokio keeps the most recently woken task in this
/// thread's LIFO slot, from which no other thread can steal it, so it would wait for the whole of
/// the next command. `yield_now` is unsuitable, because it waits until this thread has nothing else
/// to do.
async fn yield_to_woken_tasks() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Like [`run`], for one of many services in a process. The service runs on blocking threads, so it
/// blocks no task if it hangs.
pub(in crate::runtime) async fn run_on_blocking_threads<A: Algorithm>(
    runner: ServiceRunner<A>,
    channel: Arc<ServiceChannel<A>>,
    events_limit: usize,
    pool: Option<Arc<Pool>>,
) where
    A::Event: Send,
    ServiceRunner<A>: Send + 'static,
    ServiceChannel<A>: Send + Sync + 'static,
{
    let _exit_guard = ExitGuard(&channel);
    let (clock, activity) = (runner.clock, Arc::clone(&channel.activity));
    let batches = Box::pin(run_batches(runner, Arc::clone(&channel), events_limit));
    BlockingTask::run(batches, pool, (clock, activity), &channel.stop_signal).await;
}

/// Handles batches until the node stops. Yields between two of them, because other services may be
/// waiting for the thread.
async fn run_batches<A: Algorithm>(
    mut runner: ServiceRunner<A>,
    channel: Arc<ServiceChannel<A>>,
    events_limit: usize,
) {
    let (mut events, mut has_run_batch) = (Vec::new(), false);
    let (mut sleep, mut armed_deadline) = (pin!(sleep_until(Instant::now())), None);
    loop {
        channel.service_wakeups.prepare_wait();
        if channel.is_stopping.load(SeqCst) {
            return;
        }
        let next_wake = runner.next_wake();
        let is_wake_due = next_wake.is_some_and(|deadline| deadline <= runner.clock.now());
        if channel.needs_wakeup.load(SeqCst) || is_wake_due || runner.take_calls() {
            channel.service_wakeups.cancel_wait();
            if mem::take(&mut has_run_batch) {
                yield_to_woken_tasks().await;
                continue;
            }
            run_batch(&mut runner, &channel, &mut events, events_limit);
            if let Some(error) = runner.take_failure() {
                *lock(&channel.failure) = Some(error);
                return;
            }
            has_run_batch = true;
            continue;
        }
        has_run_batch = false;
        // As in the pump, a postponed deadline costs one spurious wake-up instead of a new timer.
        if let Some(wake_at) = next_wake.map(|deadline| runner.clock.instant_of(deadline))
            && armed_deadline.is_none_or(|armed_deadline| wake_at < armed_deadline)
        {
            sleep.as_mut().reset(wake_at);
            armed_deadline = Some(wake_at);
        }
        tokio::select! {
            biased;
            () = channel.service_wakeups.wait() => {}
            () = sleep.as_mut(), if armed_deadline.is_some() => armed_deadline = None,
        }
    }
}

/// Sleeps until the service is notified, or until `next_wake`.
async fn wait_for_wakeup(service_wakeups: &EventCount, next_wake: Option<Instant>) {
    match next_wake {
        None => service_wakeups.wait().await,
        Some(deadline) => tokio::select! {
            () = service_wakeups.wait() => {}
            () = sleep_until(deadline) => {}
        },
    }
}

/// Runs one batch of a service on its own task. Returns whether there was any work.
fn run_batch<A: Algorithm>(
    runner: &mut ServiceRunner<A>,
    channel: &ServiceChannel<A>,
    events: &mut Vec<A::Event>,
    events_limit: usize,
) -> bool {
    let (first_urgent_at, batch_bytes) = channel.take_events(events);
    let has_calls = runner.take_calls();
    let now = runner.clock.now();
    let is_wake_due = runner.next_wake().is_some_and(|deadline| deadline <= now);
    if events.is_empty() && !has_calls && !is_wake_due {
        return false;
    }
    let event_count = events.len();
    channel.activity.started_ns.store(now.as_nanos().max(1), SeqCst);
    // A batch of large commands may take seconds, while the group's writes may be waiting for this
    // node. Report progress after each event, so that the pump resumes reading as soon as there is
    // space.
    let bytes_per_event = batch_bytes / event_count.max(1) as u64;
    let started_event_count = Cell::new(0_usize);
    runner.handle_events(now, events, || {
        if bytes_per_event > BACKLOG_BYTES_PER_EVENT
            && started_event_count.replace(started_event_count.get() + 1) > 0
        {
            channel.mark_handled(1, bytes_per_event, events_limit);
        }
        channel.is_stopping.load(SeqCst)
    });
    if runner.failure.is_some() {
        // The state may contain a partially applied command. No client may read it, and no snapshot
        // or backup may store it.
        return true;
    }
    runner.handle_calls(now);
    runner.wake(now);
    channel.queue_requests(runner.requests());
    runner.deliver_responses();
    channel.open_call_count.store(runner.open_call_count(), SeqCst);
    channel.activity.started_ns.store(0, SeqCst);
    if let Some(first_urgent_at) = first_urgent_at {
        runner.counters.apply_count.add(1);
        runner.counters.apply_ns.add_duration(runner.clock.now().since(first_urgent_at));
    }
    if event_count > 0 {
        let reported_event_count = started_event_count.get().saturating_sub(1);
        let unreported_bytes = batch_bytes - bytes_per_event * reported_event_count as u64;
        channel.mark_handled(event_count - reported_event_count, unreported_bytes, events_limit);
    }
    true
}

struct ExitGuard<'a, A: Algorithm>(&'a ServiceChannel<A>);

impl<A: Algorithm> Drop for ExitGuard<'_, A> {
    fn drop(&mut self) {
        self.0.has_ended.store(true, SeqCst);
        self.0.open_call_count.store(0, SeqCst);
        self.0.pump_wakeups.notify();
    }
}
