//! The pump is the task that owns the protocol. It takes all pending input as one batch, steps the
//! protocol and [executes the effects](finish).

mod finish;
pub(super) mod housekeeping;
pub(super) mod invariants;
pub(super) mod outbound;

use self::{
    housekeeping::Housekeeping,
    outbound::{Outbound, RecordWriter},
};
use super::{
    applier::{ServiceChannel, ServiceRunner},
    disk::{
        closing::close_aside,
        read_back::EntryReader,
        snapshots::{SnapshotDependency, SnapshotKeeper, SnapshotReports},
    },
    event_count::{EventCount, lock},
    handle::Calls,
    network::{
        inbox::{Inbox, InputBatch, ReadableLanes},
        transport::Transport,
    },
    node::NodeError,
    options::Options,
    resignation::Resignation,
    status::stats::{Counters, Status},
    timing::{
        clock::{Clock, TimerRng},
        stretched_timers::StretchedTimers,
        timeout_scaler::TimeoutScaler,
    },
};
use crate::{
    Algorithm, Effects, Epoch, Gate, Input, Lsn, NodeId, Time, Wire, admission::Roster,
    driver::timers::TimerQueue, prefetch,
};
use alloc::{boxed::Box, collections::VecDeque, vec::Vec};
use core::{mem, pin::Pin, time::Duration};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, Sleep, timeout},
};

/// How long a stopping node waits for an application that does not return.
const SERVICE_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Proposals of this total size no longer wait for the batch in flight. A larger batch would save
/// nothing, and the network would idle during the sync.
const HELD_PROPOSAL_BYTES_MAX: usize = 32 << 10;

/// How long a leader that is shutting down waits for another node to take over, given the
/// `round_trip` to the farthest node.
#[must_use]
#[doc(hidden)]
pub fn hand_over_within(round_trip: Duration) -> Duration {
    Duration::from_millis(500) + 4 * round_trip
}

/// The state of the task that drives one node's protocol.
pub(super) struct Pump<A: Algorithm, T> {
    pub(super) protocol: A,
    pub(super) effects: Effects<A>,
    pub(super) gate: Gate,
    pub(super) timers: TimerQueue<A::Timer>,
    pub(super) stretched_timers: StretchedTimers<A::Timer>,
    pub(super) timer_rng: TimerRng,
    pub(super) timeout_scaler: TimeoutScaler,
    pub(super) clock: Clock,
    pub(super) outbound: Outbound<A::Message, T, A::Event>,
    pub(super) record_writer: RecordWriter,
    pub(super) entry_reader: EntryReader,
    pub(super) inbox: Inbox<A::Message>,
    pub(super) input: InputBatch<A::Message>,
    pub(super) service_placement: ServicePlacement<A>,
    pub(super) requests: Vec<A::Request>,
    pub(super) calls: Arc<Calls>,
    pub(super) counters: Arc<Counters>,
    pub(super) status_tx: watch::Sender<Status>,
    /// Publishes the epoch and its leader, separately from the status, because thousands of clients
    /// may be waiting for each group's next leader.
    pub(super) leadership_tx: watch::Sender<(Epoch, Option<NodeId>)>,
    pub(super) rosters_tx: watch::Sender<Arc<[Roster]>>,
    /// The version of the rosters that were published last.
    pub(super) rosters_version: u64,
    pub(super) options: Options,
    pub(super) is_stopping: Arc<AtomicBool>,
    /// Whether the node should transfer leadership before it stops. Set for a shutdown that the
    /// node's owner waits for, and cleared when the protocol is asked to resign.
    pub(super) should_resign: Arc<AtomicBool>,
    pub(super) resignation: Arc<Resignation>,
    /// Whether the protocol is transferring leadership, after which the node stops.
    pub(super) is_resigning: bool,
    pub(super) wakeups: Arc<EventCount>,
    pub(super) housekeeping: Housekeeping,
    pub(super) snapshot_store: Option<Arc<dyn SnapshotKeeper>>,
    pub(super) snapshot_dependency: SnapshotDependency,
    /// The total number of events passed to the service.
    pub(super) events_delivered: u64,
    pub(super) snapshot_reports: Option<SnapshotReports>,
    /// The number of inputs in the last batch from peers, callers and the application.
    pub(super) batch_input_count: usize,
    /// Whether the node has processed commands since it last busy-polled for more.
    pub(super) should_busy_poll: bool,
}

/// Where the service runs: on the pump's task or on its own.
pub(super) enum ServicePlacement<A: Algorithm> {
    Inline(Box<ServiceRunner<A>>),
    /// On its own task, with the channel to it and its handle.
    OwnTask(Arc<ServiceChannel<A>>, JoinHandle<()>),
}

/// Closes a node's inbox and call queue when it is dropped.
struct CloseGuard<A: Algorithm> {
    inbox: Inbox<A::Message>,
    calls: Arc<Calls>,
    channel: Option<Arc<ServiceChannel<A>>>,
}

impl<A: Algorithm> CloseGuard<A> {
    fn new<T>(pump: &Pump<A, T>) -> Self {
        Self {
            inbox: pump.inbox.clone(),
            calls: Arc::clone(&pump.calls),
            channel: match &pump.service_placement {
                ServicePlacement::Inline(_) => None,
                ServicePlacement::OwnTask(channel, _) => Some(Arc::clone(channel)),
            },
        }
    }
}

impl<A: Algorithm> Drop for CloseGuard<A> {
    fn drop(&mut self) {
        self.inbox.stop();
        self.calls.stop();
        if let Some(channel) = &self.channel {
            channel.stop();
        }
    }
}

/// Waits for `service_task`, if there is one, and closes the disk. Returns the first
/// failure. Boxed, so that it is compiled once and not for each protocol.
fn shut_down(
    result: Result<(), NodeError>,
    service_task: Option<JoinHandle<()>>,
    record_writer: RecordWriter,
    calls: &Calls,
) -> Pin<Box<dyn Future<Output = Result<(), NodeError>> + Send + '_>> {
    Box::pin(async move {
        let mut is_service_hung = false;
        if let Some(task) = service_task {
            match timeout(SERVICE_STOP_TIMEOUT, task).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(NodeError::Panicked { task: "service" }),
                // A hung thread cannot be killed, but its callers need not keep waiting for it.
                Err(_) => {
                    calls.complete_all(VecDeque::new());
                    is_service_hung = true;
                }
            }
        }
        let RecordWriter { disk, reports, .. } = record_writer;
        let is_disk_closed = match disk.keeps() {
            // Dropping the disk writes, syncs and seals the log, which blocks.
            true => close_aside(disk).await,
            false => {
                drop(disk);
                true
            }
        };
        result?;
        if !is_disk_closed {
            return Err(NodeError::Panicked { task: "disk" });
        }
        if is_service_hung {
            let waited = SERVICE_STOP_TIMEOUT;
            return Err(NodeError::Hangs { waited });
        }
        reports.failure().map_or(Ok(()), |failure| Err(failure.into()))
    })
}

/// The result of one iteration of the loop.
enum TurnOutcome {
    /// A batch was handled, and more input may be waiting.
    HandledBatch,
    /// There was no input.
    Idle,
    /// The shutdown is complete.
    Done,
}

impl<A: Algorithm, T: Transport<A::Message>> Pump<A, T> {
    /// Runs until the node is stopped or fails. `self` is boxed because the future would otherwise
    /// hold two copies of it.
    pub(super) async fn run(mut self: Box<Self>) -> Result<(), NodeError> {
        // Closes the inbox and the call queue on every exit path, including a panic.
        let close_guard = CloseGuard::new(&self);
        let result = self.event_loop().await;
        drop(close_guard);
        let Self { service_placement, record_writer, calls, .. } = *self;
        let service_task = match service_placement {
            ServicePlacement::Inline(_) => None,
            ServicePlacement::OwnTask(_, task) => Some(task),
        };
        shut_down(result, service_task, record_writer, &calls).await
    }

    async fn event_loop(&mut self) -> Result<(), NodeError> {
        let now = self.clock.now();
        self.protocol.handle(now, Input::Start, &mut self.effects);
        self.finish_batch(now).await;
        self.housekeeping.is_dirty = true;
        let mut sleep = Box::pin(tokio::time::sleep_until(Instant::now()));
        let mut armed_deadline = None;
        let mut shutdown_deadline = None;
        // There is almost always work after a wake-up and rarely more after a batch, so prepare to
        // sleep only in the latter case.
        let mut may_sleep = false;
        loop {
            if may_sleep {
                // Announce the wait before checking for input. Input that arrives after the check
                // then wakes the pump instead of being missed.
                self.wakeups.prepare_wait();
                self.record_writer.reports.set_wakeup_needed(self.needs_disk());
            }
            may_sleep = match self.run_turn(&mut shutdown_deadline).await? {
                TurnOutcome::HandledBatch => {
                    // Under load, let other tasks run first so that the next batch is large. On two
                    // threads, this cuts the time per command to a third. A single request
                    // continues immediately, because a yield takes as long as the whole request.
                    if self.batch_input_count > 1 {
                        tokio::task::yield_now().await;
                    } else {
                        tokio::task::consume_budget().await;
                    }
                    true
                }
                TurnOutcome::Idle if may_sleep => {
                    self.sleep(sleep.as_mut(), &mut armed_deadline, shutdown_deadline).await;
                    false
                }
                TurnOutcome::Idle => true,
                TurnOutcome::Done => return Ok(()),
            };
        }
    }

    /// Waits for a wake-up or the next deadline. If a timer has been postponed, the sleep stays
    /// armed for the old deadline: one spurious wake-up is cheaper than rearming in every batch.
    async fn sleep(
        &mut self,
        mut sleep: Pin<&mut Sleep>,
        armed_deadline: &mut Option<Instant>,
        shutdown_deadline: Option<Time>,
    ) {
        let wake_at = [
            self.timers.next(),
            self.stretched_timers.next_sample(&self.timeout_scaler),
            self.next_wake(),
            self.housekeeping.wakeup_deadline(),
            self.outbound.flush_deadline(),
            shutdown_deadline,
        ]
        .into_iter()
        .flatten()
        .min();
        if mem::take(&mut self.should_busy_poll) && self.busy_poll(wake_at).await {
            return;
        }
        // Compare on tokio's clock, which falls behind the protocol's when the machine is
        // suspended.
        let wake_at = wake_at.map(|wake_at| self.clock.instant_of(wake_at));
        if let Some(wake_at) = wake_at
            && armed_deadline.is_none_or(|armed_deadline| wake_at < armed_deadline)
        {
            sleep.as_mut().reset(wake_at);
            *armed_deadline = Some(wake_at);
        }
        tokio::select! {
            biased;
            () = self.wakeups.wait() => {}
            () = sleep, if armed_deadline.is_some() => *armed_deadline = None,
        }
    }

    /// Busy-polls for up to `idle_poll`. Returns whether input has arrived or `wake_at` has been
    /// reached.
    async fn busy_poll(&mut self, wake_at: Option<Time>) -> bool {
        // Not tokio's clock: if a test has paused that, it does not advance while any task is
        // awake.
        let started_at = std::time::Instant::now();
        if crate::platform::simulated().is_some() {
            return false;
        }
        while started_at.elapsed() < self.options.idle_poll {
            // Yield to other threads first, then to this thread's tasks, including the network's.
            std::thread::yield_now();
            tokio::task::yield_now().await;
            if self.wakeups.was_notified()
                || wake_at.is_some_and(|wake_at| wake_at <= self.clock.now())
            {
                return true;
            }
        }
        false
    }

    fn next_wake(&self) -> Option<Time> {
        match &self.service_placement {
            ServicePlacement::Inline(runner) if self.takes_calls(self.readable_lanes()) => {
                runner.next_wake()
            }
            // Only taking the calls ends a commit delay, so its end would be due in every turn.
            ServicePlacement::Inline(runner) => runner.next_service_wake(),
            ServicePlacement::OwnTask(..) => None,
        }
    }

    /// Calls are taken despite backpressure if the disk lacks space. They add nothing to it,
    /// because each is either rejected or needs no space.
    fn takes_calls(&self, readable_lanes: ReadableLanes) -> bool {
        readable_lanes == ReadableLanes::Everything
            || self.record_writer.reports.is_full()
            || self.pauses_log_messages()
    }

    /// Takes the pending input and handles it as one batch.
    async fn run_turn(
        &mut self,
        shutdown_deadline: &mut Option<Time>,
    ) -> Result<TurnOutcome, NodeError> {
        if let Some(failure) = self.record_writer.reports.failure() {
            return Err(failure.into());
        }
        let did_read_back = self.read_back()?;
        let durable_lsn = self.record_writer.reports.durable();
        if self.record_writer.reports.take_reclaim_request() {
            self.housekeeping.make_due();
        }
        if let Some(request) = self.resignation.take() {
            let time_limit = hand_over_within(self.timeout_scaler.round_trip());
            let result = self.protocol.resign_to(request.target).map(|()| time_limit);
            let _ = request.response_tx.send(result);
            // Force a batch, which starts the transfer.
            self.housekeeping.make_due();
        }
        let readable_lanes = self.readable_lanes();
        self.inbox.take(&mut self.input, readable_lanes);
        let takes_calls = self.takes_calls(readable_lanes);
        let has_new_calls = match &mut self.service_placement {
            ServicePlacement::Inline(runner) => {
                if let Some(error) = runner.take_failure() {
                    return Err(error);
                }
                takes_calls && runner.take_calls()
            }
            ServicePlacement::OwnTask(channel, _) => {
                if channel.has_ended.load(SeqCst) {
                    let service_failure = lock(&channel.failure).take();
                    return Err(service_failure.unwrap_or(NodeError::Panicked { task: "service" }));
                }
                channel.take_requests(&mut self.requests);
                false
            }
        };
        // Read the clock only after the last input has been dequeued. With an earlier reading, a
        // lease could be considered valid although it expired before the input arrived.
        let now = self.clock.now();
        if self.is_drained(now, shutdown_deadline) {
            return Ok(TurnOutcome::Done);
        }
        let is_due = |deadline: Option<Time>| deadline.is_some_and(|deadline| deadline <= now);
        let is_idle = durable_lsn <= self.gate.durable()
            && self.input.control_messages.is_empty()
            && (self.input.log_messages.is_empty() || readable_lanes != ReadableLanes::Everything)
            && self.input.unreachable_peers.is_empty()
            && self.outbound.loopback.is_empty()
            && (self.requests.is_empty() || self.holds_requests())
            && !has_new_calls
            && !did_read_back
            && !is_due(self.timers.next())
            && !is_due(self.stretched_timers.next_sample(&self.timeout_scaler))
            && !is_due(self.next_wake())
            && !is_due(self.outbound.flush_deadline());
        if is_idle && !is_due(self.housekeeping.next_due()) {
            return Ok(TurnOutcome::Idle);
        }
        self.wakeups.cancel_wait();
        self.run_batch(now, durable_lsn, readable_lanes).await;
        // A read counts as load, so that other tasks run before the next one.
        self.batch_input_count += 2 * usize::from(did_read_back);
        // A batch that only did housekeeping does not schedule more, so that an idle node sleeps. A
        // busy service does, because nothing else would reveal that it hangs.
        self.housekeeping.is_dirty = !is_idle
            || self.housekeeping.appended_bytes < self.record_writer.submitted_bytes
            || self.snapshot_dependency.is_waiting()
            || self.housekeeping.space.are_writes_paused
            || self.counters.service_busy_ns.get() > 0;
        Ok(TurnOutcome::HandledBatch)
    }

    /// Whether the disk's next report must wake the pump. If not, the node is waiting for its
    /// peers, and the report is picked up with their responses or, failing that, the next
    /// heartbeat.
    fn needs_disk(&self) -> bool {
        self.gate.is_waiting()
            || !self.requests.is_empty()
            || self.protocol.needs_disk()
            || self.readable_lanes() != ReadableLanes::Everything
    }

    /// Whether the pending requests wait for the batch in flight, so that a group has one batch in
    /// flight at a time. A lone client never waits, because its previous command is committed. Any
    /// other request, such as a read, releases the proposals before it.
    fn holds_requests(&self) -> bool {
        self.protocol.has_batch_in_flight() && {
            let proposed_bytes: Option<usize> = self.requests.iter().map(A::proposed_bytes).sum();
            proposed_bytes.is_some_and(|proposed_bytes| proposed_bytes < HELD_PROPOSAL_BYTES_MAX)
        }
    }

    /// Which lanes may be read. This backpressure bounds the backlogs of the disk and the
    /// application.
    fn readable_lanes(&self) -> ReadableLanes {
        let disk_backlog_bytes = self.record_writer.disk.backlog();
        if disk_backlog_bytes > self.options.disk_backlog.saturating_mul(2) {
            return ReadableLanes::Nothing;
        }
        let is_service_behind = match &self.service_placement {
            ServicePlacement::Inline(_) => false,
            ServicePlacement::OwnTask(channel, _) => channel.is_behind(self.options.events_waiting),
        };
        // Keep reading control messages, so that backpressure does not cause an election.
        if disk_backlog_bytes > self.options.disk_backlog
            || is_service_behind
            || self.pauses_log_messages()
        {
            return ReadableLanes::ControlOnly;
        }
        ReadableLanes::Everything
    }

    /// Whether a shutdown can complete: no call is pending or the drain timeout has expired, and
    /// any leadership transfer has finished or timed out.
    fn is_drained(&mut self, now: Time, shutdown_deadline: &mut Option<Time>) -> bool {
        if !self.is_stopping.load(SeqCst) {
            return false;
        }
        let deadline = *shutdown_deadline.get_or_insert_with(|| {
            self.calls.stop();
            // Pending calls may need two more round trips.
            now + self.options.drain + 2 * self.timeout_scaler.round_trip()
        });
        if self.is_resigning {
            let is_other_node = |leader| leader != self.outbound.node;
            // `housekeeping.leader` is the leader that was last published.
            return now >= deadline || self.housekeeping.leader.is_some_and(is_other_node);
        }
        let open_call_count = match &self.service_placement {
            ServicePlacement::Inline(runner) => runner.open_call_count(),
            ServicePlacement::OwnTask(channel, _) => channel.open_call_count.load(SeqCst),
        };
        let is_drained = now >= deadline || (open_call_count == 0 && self.requests.is_empty());
        if is_drained && self.should_resign.swap(false, SeqCst) && self.protocol.resign() {
            self.is_resigning = true;
            *shutdown_deadline = Some(now + hand_over_within(self.timeout_scaler.round_trip()));
            // Force a batch, which starts the transfer.
            self.housekeeping.make_due();
            return false;
        }
        is_drained
    }

    async fn run_batch(&mut self, now: Time, durable_lsn: Lsn, readable_lanes: ReadableLanes) {
        if durable_lsn > self.gate.durable() {
            self.on_durable(now, durable_lsn);
            self.should_busy_poll = true;
        }
        while let Some(node) = self.input.unreachable_peers.pop_first() {
            self.protocol.handle(now, Input::Unreachable(node), &mut self.effects);
        }
        self.handle_messages(now, readable_lanes);
        let earlier_request_count = self.requests.len();
        if let ServicePlacement::Inline(runner) = &mut self.service_placement {
            self.batch_input_count += runner.fetched_call_count();
            runner.handle_calls(now);
            runner.wake(now);
            self.requests.append(runner.requests());
        }
        if !self.holds_requests() {
            self.batch_input_count += earlier_request_count;
            let mut requests = self.requests.drain(..);
            while let Some(request) = requests.next() {
                if let Some(batch) = prefetch::next_batch(requests.as_slice()) {
                    self.protocol.prefetch_requests(batch);
                }
                let proposed_bytes = A::proposed_bytes(&request).unwrap_or(0);
                self.housekeeping.space.proposals.on_proposal(proposed_bytes);
                let received_snapshot = super::disk::space::received_snapshot::<A>(&request);
                self.protocol.handle(now, Input::Request(request), &mut self.effects);
                // Raft ignores the snapshot of a deposed leader, and a Multi-Paxos leader ignores all.
                if let Some((snapshot_id, snapshot_index)) = received_snapshot
                    && self.protocol.snapshot() != Some(snapshot_id)
                    && self.protocol.view().is_some_and(|log_view| log_view.commit < snapshot_index)
                    && let Some(snapshot_store) = &self.snapshot_store
                {
                    snapshot_store.mark_ignored(snapshot_id);
                }
            }
        }
        let delay_of = |peer| self.outbound.transport.congestion_delay(peer);
        if let Some(rise) = self.timeout_scaler.sample_congestion(now, delay_of) {
            self.stretched_timers.lengthen(rise, &mut self.timers, A::is_stretched);
        }
        // Timers come after messages. After a pause, the protocol then sees the heartbeats that
        // were waiting before it sees its election timeout.
        while let Some(timer) = self.timers.pop(now) {
            self.stretched_timers.remove(timer);
            self.protocol.handle(now, Input::Timer(timer), &mut self.effects);
        }
        let leader = self.protocol.leader();
        if self.housekeeping.is_due(now, self.record_writer.submitted_bytes, leader) {
            self.run_housekeeping(now);
        }
        self.housekeeping.space.proposals.on_batch_end();
        self.finish_batch(now).await;
    }

    fn on_durable(&mut self, now: Time, durable_lsn: Lsn) {
        invariants::check_durable(durable_lsn, self.effects.last());
        // Open the gate first: the protocol may then claim an `Early::Authority` based on these
        // records.
        self.gate.open(durable_lsn, &mut self.effects, &mut self.outbound);
        let mut deferred_reports = self.record_writer.reports.deferred_reports();
        let writes_in_flight = &mut self.record_writer.in_flight;
        let mut last_sync = None;
        while let Some((last_lsn, submitted_at)) =
            writes_in_flight.pop_front_if(|(last_lsn, _)| *last_lsn <= durable_lsn)
        {
            let report =
                deferred_reports.iter().find(|(reported_lsn, _)| *reported_lsn >= last_lsn);
            let synced_at =
                report.map_or(now, |(_, reported_at)| self.clock.time_of(*reported_at).min(now));
            self.counters.sync_count.add(1);
            self.counters.sync_ns.add_duration(synced_at.since(submitted_at));
            last_sync = Some((synced_at, submitted_at));
        }
        deferred_reports.clear();
        drop(deferred_reports);
        if let Some((synced_at, written_at)) = last_sync {
            self.timeout_scaler.on_synced(synced_at, written_at);
            let mean = Duration::from_nanos(self.counters.write_time_ns.get());
            self.counters.write_time_ns.set_duration((3 * mean + synced_at.since(written_at)) / 4);
        }
        self.protocol.handle(now, Input::Durable(durable_lsn), &mut self.effects);
    }

    fn handle_messages(&mut self, now: Time, readable_lanes: ReadableLanes) {
        let (local_node, mut message_budget) = (self.outbound.node, self.options.batch);
        for message in mem::take(&mut self.outbound.loopback) {
            let input = Input::Receive { from: local_node, message };
            self.protocol.handle(now, input, &mut self.effects);
        }
        let log_messages_max = match readable_lanes {
            ReadableLanes::Everything => self.admit_log_messages(),
            _ => 0,
        };
        self.batch_input_count = 0;
        // Control messages use the batch's budget first, so that log traffic cannot starve them.
        for (lane, lane_messages_max) in [
            (&mut self.input.control_messages, usize::MAX),
            (&mut self.input.log_messages, log_messages_max),
        ] {
            let message_count = lane.len().min(message_budget).min(lane_messages_max);
            message_budget -= message_count;
            for _ in 0..message_count {
                if prefetch::starts_batch(lane.len()) {
                    let batch = lane.range(..prefetch::BATCH_LEN);
                    self.protocol.prefetch_messages(batch.map(|(_, _, message)| message));
                }
                let Some((from, _, message)) = lane.pop_front() else {
                    break;
                };
                // A message that can wait was piggybacked on another and does not indicate load.
                self.batch_input_count += usize::from(!message.can_wait());
                self.protocol.handle(now, Input::Receive { from, message }, &mut self.effects);
            }
        }
        let message_count = self.options.batch - message_budget;
        self.counters.messages_received.add(message_count as u64);
    }
}
