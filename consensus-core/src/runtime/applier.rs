//! Runs a service and its pending calls, either on the pump's task or [on its own task](service_task).

mod blocking_task;
mod held_calls;
pub(super) mod pending_calls;
mod pool;
mod service_task;
pub(super) mod workers;

pub(super) use pool::Pool;
pub(super) use service_task::{ServiceChannel, run, run_on_blocking_threads};

use self::pending_calls::CompletedCall;
use super::{
    call_admission::{BusyWindows, CallQueue},
    disk::{
        snapshots::Snapshots,
        space::{SnapshotEstimate, SpaceBudget, is_served_without_space},
    },
    handle::{Calls, QueuedCall},
    node::NodeError,
    options::Options,
    status::stats::Counters,
    timing::clock::Clock,
};
use crate::{
    Algorithm, Time, prefetch,
    service::{
        Answer, CallId, Compaction, Group, Outbox, Refusal, Service, SnapshotOrder, SnapshotReport,
        failure_of,
    },
};
use alloc::{
    boxed::Box,
    collections::{BTreeMap, VecDeque},
    string::String,
    vec::Vec,
};
use core::{any::Any, mem, task::Waker};
use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
};
use tokio::sync::watch;

/// A service and its pending calls.
pub(super) struct ServiceRunner<A: Algorithm> {
    service: Box<dyn Service<A> + Send>,
    snapshots: Option<Snapshots>,
    /// The value that the pump was last given.
    compaction: Option<Compaction>,
    snapshot_estimate: Option<SnapshotEstimate>,
    /// Publishes the membership to the transport.
    membership_tx: watch::Sender<Option<Arc<Group>>>,
    /// Set once the state no longer matches the log. Nothing may be applied after that.
    failure: Option<ServiceFailure>,
    outbox: Outbox<A>,
    /// The number of calls passed to the service that have no response yet.
    open_call_count: usize,
    /// For writes, reads and the openings of sessions.
    admission: [CallQueue; 3],
    /// If not, no call waits in `admission`.
    may_hold_calls: bool,
    /// The latest call in each slot that has waited for a key, and its deadline.
    blocked_deadlines: BTreeMap<u32, (CallId, Time)>,
    calls: Arc<Calls>,
    queued_calls: VecDeque<QueuedCall>,
    abandoned_calls: Vec<CallId>,
    wakers: Vec<Waker>,
    counters: Arc<Counters>,
    clock: Clock,
    batch_calls_max: usize,
}

impl<A: Algorithm> ServiceRunner<A> {
    pub(super) fn new(
        (service, snapshots): (Box<dyn Service<A> + Send>, Option<Snapshots>),
        membership_tx: watch::Sender<Option<Arc<Group>>>,
        calls: Arc<Calls>,
        counters: Arc<Counters>,
        clock: Clock,
        options: &Options,
        busy_windows: BusyWindows,
    ) -> Self {
        Self {
            snapshot_estimate: SnapshotEstimate::new::<A>(&*service),
            service,
            snapshots,
            membership_tx,
            compaction: None,
            failure: None,
            outbox: Outbox::default(),
            open_call_count: 0,
            admission: busy_windows.new_queues(),
            may_hold_calls: false,
            blocked_deadlines: BTreeMap::new(),
            calls,
            queued_calls: VecDeque::new(),
            batch_calls_max: options.batch,
            abandoned_calls: Vec::new(),
            wakers: Vec::new(),
            counters,
            clock,
        }
    }

    /// Fetches newly submitted and abandoned calls. Returns whether there is any work, including
    /// reports from the snapshot keeper.
    pub(super) fn take_calls(&mut self) -> bool {
        if self.queued_calls.is_empty() {
            self.calls.take_queued(&mut self.queued_calls, &mut self.abandoned_calls);
        }
        !self.queued_calls.is_empty()
            || !self.abandoned_calls.is_empty()
            || self.may_hold_calls && self.admission.iter().any(|queue| queue.next_turn().is_some())
            || self.has_snapshot_reports()
    }

    fn has_snapshot_reports(&self) -> bool {
        self.snapshots.as_ref().is_some_and(Snapshots::is_waiting)
    }

    /// The fatal error that stops the node, if any. It is returned only once.
    pub(super) fn take_failure(&mut self) -> Option<NodeError> {
        match self.failure.replace(ServiceFailure::Reported) {
            Some(ServiceFailure::Unreported(error)) => Some(error),
            previous_failure => {
                self.failure = previous_failure;
                None
            }
        }
    }

    fn handle_snapshot_reports(&mut self, now: Time) {
        if !self.has_snapshot_reports() {
            return;
        }
        let Some(snapshots) = &self.snapshots else {
            return;
        };
        let (reports, is_snapshot_requested) =
            (snapshots.take_reports(), snapshots.take_snapshot_request());
        let is_compaction_due = snapshots.take_compaction_request();
        self.service.set_lacks_headroom(snapshots.lacks_headroom());
        if let Some(interval_bytes) = snapshots.take_new_interval() {
            self.service.set_snapshot_bytes(interval_bytes);
        }
        for report in reports {
            self.calls.reports().budget().on_snapshot_report(&report);
            if let Some(estimate) = &mut self.snapshot_estimate {
                estimate.on_report(&report);
            }
            self.service.snapshot(now, report, &mut self.outbox);
        }
        if is_snapshot_requested {
            self.service.keep_snapshot(now, &mut self.outbox);
        } else if is_compaction_due {
            self.service.shorten_log(now, &mut self.outbox);
            if let Some(estimate) = &mut self.snapshot_estimate {
                estimate.on_snapshot_requested();
            }
        }
        if !self.outbox.snapshots.is_empty() {
            self.execute_snapshot_orders(now);
        }
        self.publish_compaction();
    }

    /// Tells the pump how much disk space to keep free.
    fn publish_compaction(&mut self) {
        if let Some(snapshots) = &self.snapshots {
            let compaction = self.service.compaction().or_else(|| {
                self.snapshot_estimate.as_ref()?.compaction(snapshots.reports.snapshot_bytes())
            });
            if mem::replace(&mut self.compaction, compaction) != compaction {
                snapshots.reports.set_compaction(compaction);
            }
        }
    }

    /// Executes the service's snapshot orders. Must run before the service gets any other input.
    fn execute_snapshot_orders(&mut self, now: Time) {
        for order in mem::take(&mut self.outbox.snapshots) {
            if let Some(estimate) = &mut self.snapshot_estimate
                && matches!(order, SnapshotOrder::Keep { .. })
            {
                estimate.on_snapshot_ordered();
            }
            let failure = match submit_snapshot_order(
                order,
                self.snapshots.as_ref(),
                self.calls.reports().budget(),
            ) {
                Ok(None) => None,
                Ok(Some(report @ SnapshotReport::Opened { .. })) => {
                    let mut report = Some(report);
                    let restore_result = run_restore(&mut || {
                        if let Some(report) = report.take() {
                            self.service.snapshot(now, report, &mut self.outbox);
                        }
                    });
                    restore_result.err().or_else(|| {
                        let reason = failure_of(&*self.service)?.into();
                        Some(NodeError::State { reason })
                    })
                }
                Ok(Some(report)) => {
                    self.service.snapshot(now, report, &mut self.outbox);
                    None
                }
                Err(reason) => Some(NodeError::Restore { reason }),
            };
            if let Some(error) = failure {
                self.failure = Some(ServiceFailure::Unreported(error));
                return;
            }
        }
    }

    /// The number of calls that were fetched but not yet handled.
    pub(super) fn fetched_call_count(&self) -> usize {
        self.queued_calls.len()
    }

    /// Passes snapshot reports, up to one batch of fetched calls, and abandonments to the service.
    pub(super) fn handle_calls(&mut self, now: Time) {
        self.handle_snapshot_reports(now);
        if !self.abandoned_calls.is_empty() {
            self.drop_abandoned_calls();
        }
        // A follower has no calls, and the three queues would only take room in its caches.
        if self.may_hold_calls || self.open_call_count > 0 || !self.queued_calls.is_empty() {
            self.fit_admission();
        }
        if self.may_hold_calls {
            self.handle_held_calls(now);
        }
        for _ in 0..self.batch_calls_max {
            if prefetch::starts_batch(self.queued_calls.len()) {
                let batch: [_; prefetch::BATCH_LEN] =
                    core::array::from_fn(|index| &self.queued_calls[index].call);
                self.service.prefetch_calls(&batch);
            }
            let Some(queued_call) = self.queued_calls.pop_front() else {
                break;
            };
            self.handle_new_call(now, queued_call);
        }
        for id in self.abandoned_calls.drain(..) {
            if self.calls.release(id) {
                self.open_call_count -= 1;
                self.admission.iter_mut().for_each(|queue| _ = queue.on_ended(now, id, false));
                self.service.abandon(now, id, &mut self.outbox);
            }
        }
        self.counters.calls_open.set(self.open_call_count as u64);
        let held_count = if self.may_hold_calls { self.held_count() } else { 0 };
        self.may_hold_calls = held_count > 0;
        self.counters.calls_held.set((held_count + self.queued_calls.len()) as u64);
        let unsettled_count = self.service.unsettled();
        self.counters.unsettled.set(unsettled_count as u64);
    }

    /// Drops the calls that were abandoned before the service saw them, so that they never execute.
    #[cold]
    fn drop_abandoned_calls(&mut self) {
        let (abandoned_calls, calls) = (&mut self.abandoned_calls, &self.calls);
        abandoned_calls.sort_unstable();
        // Their slots become free here, so the caller's `release` ignores them.
        for queue in &mut self.admission {
            for id in queue.remove_held(|id| abandoned_calls.binary_search(&id).is_ok()) {
                calls.release(id);
            }
        }
        self.queued_calls.retain(|queued_call| {
            match abandoned_calls.binary_search(&queued_call.call.id) {
                Ok(position) => {
                    calls.release(abandoned_calls.remove(position));
                    false
                }
                Err(_) => true,
            }
        });
    }

    /// Passes a call to the service, and charges it to `admission` with the given index and deadline.
    #[inline]
    fn handle_call(&mut self, now: Time, queued_call: QueuedCall, charge: Option<(usize, Time)>) {
        let reports = self.calls.reports();
        if (reports.is_full() || !reports.budget().try_admit(queued_call.call.body.len()))
            && !is_served_without_space::<A>(&*self.service, &queued_call, reports)
        {
            if reports.is_full() {
                return self.reject(queued_call.call.id, Refusal::DiskFull);
            }
            let is_oversized =
                reports.budget().request_room_if_oversized(queued_call.call.body.len());
            // The pump renews the allowance if there is room.
            reports.request_reclaim();
            if is_oversized {
                return self.reject(queued_call.call.id, Refusal::DiskFull);
            }
            self.counters.refused_busy.add_shared(1);
            return self.reject(queued_call.call.id, Refusal::Busy);
        }
        // Operator requests are exempt from the limit: one may be needed to end an overload, and a
        // service handles only one at a time.
        if queued_call.manage_request.is_none() && self.open_call_count >= self.calls.open_limit() {
            self.counters.refused_busy.add_shared(1);
            return self.reject(queued_call.call.id, Refusal::Busy);
        }
        if let Some(instant) = queued_call.accepted_at {
            let accepted_at = self.clock.time_of(instant);
            self.counters.queue_count.add(1);
            self.counters.queue_ns.add_duration(now.since(accepted_at));
        }
        self.open_call_count += 1;
        self.counters.calls.add(1);
        if let Some((queue_index, deadline)) = charge {
            let call = &queued_call.call;
            self.admission[queue_index].on_admitted(now, call.id, call.body.len(), deadline);
        }
        if let Some(request) = queued_call.manage_request {
            let id = queued_call.call.id;
            return self.service.manage(now, id, *request, &mut self.outbox);
        }
        self.service.call(now, queued_call.call, &mut self.outbox);
    }

    #[cold]
    fn reject(&mut self, id: CallId, refusal: Refusal) {
        let mut responses = alloc::vec![(id, Answer::Refused(refusal))];
        self.calls.deliver_responses(&mut responses, &mut self.wakers, drop);
    }

    /// Passes `events` to the service. `is_stopping` is called before each event, and the remaining
    /// events are dropped once it returns `true`: the node has stopped, and its log still has them.
    pub(super) fn handle_events(
        &mut self,
        now: Time,
        events: &mut Vec<A::Event>,
        is_stopping: impl Fn() -> bool,
    ) {
        self.counters.events.add(events.len() as u64);
        let delivery_result =
            catch_unwind(AssertUnwindSafe(|| self.deliver_events(now, events, is_stopping)));
        if let Err(panic) = delivery_result {
            // A panic outside application code is a bug in this crate, so propagate it.
            let Some(entry) = self.service.applying() else {
                resume_unwind(panic);
            };
            let reason = with_remedy(panic_message(&*panic));
            self.failure = Some(ServiceFailure::Unreported(NodeError::Apply { entry, reason }));
            self.outbox = Outbox::default();
        }
        self.publish_membership();
        self.publish_compaction();
        if let Some(applied_index) = self.service.applied() {
            self.counters.applied.set(applied_index.0);
        }
    }

    fn deliver_events(
        &mut self,
        now: Time,
        events: &mut Vec<A::Event>,
        is_stopping: impl Fn() -> bool,
    ) {
        let mut events = events.drain(..);
        while let Some(event) = events.next() {
            if self.failure.is_some() || is_stopping() {
                continue;
            }
            if let Some(batch) = prefetch::next_batch(events.as_slice()) {
                self.service.prefetch_events(batch);
            }
            // Calls to this node are rejected by now, but those to other nodes still bring work.
            if self.calls.reports().budget().is_overdrawn()
                && let Some(request) =
                    self.service.decline(&event).or_else(|| A::Service::decline_by_contract(&event))
            {
                self.outbox.requests.push(request);
                continue;
            }
            if let Some(estimate) = &mut self.snapshot_estimate {
                estimate.on_event::<A>(&event);
            }
            self.service.event(now, event, &mut self.outbox);
            if let Some(reason) = failure_of(&*self.service).map(String::from) {
                self.failure = Some(ServiceFailure::Unreported(NodeError::State { reason }));
                self.outbox = Outbox::default();
                continue;
            }
            // Publish now, before a slow restore or a long replay. Until then the transport would
            // address peers by the initial membership.
            self.publish_membership();
            if !self.outbox.snapshots.is_empty() {
                self.execute_snapshot_orders(now);
            }
        }
    }

    /// Passes a new membership to the transport.
    fn publish_membership(&mut self) {
        if let Some(membership) = self.outbox.group.take() {
            self.membership_tx.send_replace(Some(Arc::from(membership)));
        }
    }

    /// The next wake-up of the service or of the held calls, or the end of the wait for more calls
    /// to batch.
    pub(super) fn next_wake(&self) -> Option<Time> {
        let commit_delay_end = self.calls.commit_delay_end();
        let commit_delay_end = commit_delay_end.map(|end_instant| self.clock.time_of(end_instant));
        let queues = self.admission.iter().filter(|_| self.may_hold_calls);
        let admission_wake = queues.filter_map(CallQueue::next_wake).min();
        [self.service.next_wake(), admission_wake, commit_delay_end].into_iter().flatten().min()
    }

    /// The service's own next wake-up.
    pub(super) fn next_service_wake(&self) -> Option<Time> {
        self.service.next_wake()
    }

    /// Wakes the service if its wake-up time has been reached.
    pub(super) fn wake(&mut self, now: Time) {
        if self.service.next_wake().is_some_and(|deadline| deadline <= now) {
            self.service.wake(now, &mut self.outbox);
            // A shard may have finished a checkpoint.
            self.publish_compaction();
        }
    }

    /// The service's requests for the protocol.
    pub(super) fn requests(&mut self) -> &mut Vec<A::Request> {
        &mut self.outbox.requests
    }

    pub(super) const fn open_call_count(&self) -> usize {
        self.open_call_count
    }

    /// Delivers the service's responses to the waiting callers.
    pub(super) fn deliver_responses(&mut self) {
        while let Some(id) = self.service.next_blocked_call() {
            self.handle_blocked_call(id);
        }
        if self.outbox.answers.is_empty() {
            return;
        }
        let (clock, counters, open_call_count) =
            (self.clock, &self.counters, &mut self.open_call_count);
        let admission = &mut self.admission;
        // Read the clock at most once, and only if it is needed.
        let has_open_calls = admission.iter().any(|queue| !queue.window.is_empty());
        let admission_time = has_open_calls.then(|| clock.now());
        let mut now = admission_time;
        counters.answers.add(self.outbox.answers.len() as u64);
        let on_completed = |completion: CompletedCall| {
            *open_call_count -= 1;
            if let Some(now) = admission_time {
                let CompletedCall { id, has_result, .. } = completion;
                admission.iter_mut().find_map(|queue| queue.on_ended(now, id, has_result));
            }
            if let Some(accepted_at) = completion.accepted_at {
                let now = *now.get_or_insert_with(|| clock.now());
                counters.total_count.add(1);
                counters.total_ns.add_duration(now.since(clock.time_of(accepted_at)));
            }
        };
        let responses = &mut self.outbox.answers;
        let is_busy =
            |(_, response): &&(CallId, Answer)| *response == Answer::Refused(Refusal::Busy);
        // Count the calls that hit a limit of the protocol or the service.
        match responses.iter().filter(is_busy).count() {
            0 => {}
            busy_count => counters.refused_busy.add_shared(busy_count as u64),
        }
        self.calls.deliver_responses(responses, &mut self.wakers, on_completed);
        if let Some(now) = admission_time {
            // Only a shorter queue of writes prevents conflicts.
            let conflict_counts = [self.service.conflict_count(), 0, 0];
            for (queue, conflict_count) in self.admission.iter_mut().zip(conflict_counts) {
                queue.on_batch_ended(now, conflict_count);
            }
        }
        self.counters.calls_open.set(self.open_call_count as u64);
    }
}

/// Why the service has stopped applying.
enum ServiceFailure {
    Unreported(NodeError),
    /// The error has already been returned.
    Reported,
}

/// Passes a service's order to the snapshot keeper. Returns the report for the service, unless the
/// keeper will send it later.
///
/// # Errors
/// Why a snapshot cannot be opened.
fn submit_snapshot_order(
    order: SnapshotOrder,
    snapshots: Option<&Snapshots>,
    budget: &Arc<SpaceBudget>,
) -> Result<Option<SnapshotReport>, String> {
    Ok(match (order, snapshots) {
        (SnapshotOrder::Keep { manifest, chunks }, Some(snapshots)) => {
            snapshots.keeper.keep(manifest, budget.track_snapshot(chunks));
            None
        }
        (SnapshotOrder::Send { to, epoch, manifest }, Some(snapshots)) => {
            snapshots.keeper.send(to, epoch, manifest);
            None
        }
        (SnapshotOrder::Open { manifest }, Some(snapshots)) => {
            let chunks = snapshots.keeper.open(&manifest)?;
            snapshots.reports.set_snapshot_size(manifest.size);
            Some(SnapshotReport::Opened { manifest, chunks })
        }
        (SnapshotOrder::Keep { manifest, .. }, None) => Some(SnapshotReport::NotKept(manifest.id)),
        (SnapshotOrder::Send { to, manifest, .. }, None) => {
            Some(SnapshotReport::Failed { peer: to, id: manifest.id })
        }
        (SnapshotOrder::Open { .. }, None) => return Err("this node has no snapshot store".into()),
    })
}

/// Runs the application's restore, which may block or panic.
fn run_restore(restore: &mut dyn FnMut()) -> Result<(), NodeError> {
    catch_unwind(AssertUnwindSafe(|| set_aside(restore))).map_err(|panic| {
        let reason = panic_message(&*panic);
        NodeError::Restore { reason }
    })
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<&str>().copied();
    let message = message.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    message.unwrap_or("no panic message").into()
}

/// If `apply` panicked because tokio does not allow blocking on its threads, appends the remedy to
/// the message.
fn with_remedy(mut reason: String) -> String {
    let tokio_messages = ["from within a runtime", "blocking is not allowed"];
    if tokio_messages.iter().any(|tokio_message| reason.contains(tokio_message)) {
        reason.push_str(" In `apply`, call it inside `tokio::task::block_in_place`");
    }
    reason
}

/// Runs slow, blocking work, such as restoring a state from disk. On a multi-threaded runtime, this
/// thread's other tasks move to other threads in the meantime.
pub fn set_aside<T>(job: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) {
        tokio::task::block_in_place(job)
    } else {
        job()
    }
}

impl<A: Algorithm> Drop for ServiceRunner<A> {
    fn drop(&mut self) {
        self.reject_all_held(Refusal::ShuttingDown);
        self.calls.complete_all(mem::take(&mut self.queued_calls));
    }
}
