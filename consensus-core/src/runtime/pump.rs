//! The pump is the task that owns the protocol. It takes all pending input as one batch, steps the
//! protocol and [executes the effects](finish).

mod finish;

use super::{
    applier::{ServiceChannel, ServiceRunner},
    clock::{Clock, TimerRng},
    closing::close_aside,
    event_count::{EventCount, lock},
    handle::Calls,
    housekeeping::Housekeeping,
    inbox::{Inbox, InputBatch, Reads},
    invariants,
    node::NodeError,
    options::Options,
    outbound::{Outbound, Records},
    read_back::EntryReader,
    snapshots::{SnapshotDependency, SnapshotKeeper, SnapshotReports},
    stats::{Counters, Status},
    timeout_scaler::TimeoutScaler,
    transport::Transport,
};
use crate::{
    Algorithm, Effects, Epoch, Gate, Input, Lsn, NodeId, Time, Wire, admission::Roster,
    driver::timers::TimerQueue,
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
const HELD_BYTES_MAX: usize = 32 << 10;

/// How long a leader that is shutting down waits for another node to take over, given the
/// `round_trip` to the farthest node.
#[must_use]
#[doc(alias = "transfer_timeout")]
pub fn hand_over_within(round_trip: Duration) -> Duration {
    Duration::from_millis(500) + 4 * round_trip
}

/// The state of the task that drives one node's protocol.
pub(super) struct Pump<A: Algorithm, T> {
    pub(super) protocol: A,
    pub(super) effects: Effects<A>,
    pub(super) gate: Gate,
    pub(super) timers: TimerQueue<A::Timer>,
    pub(super) timer_rng: TimerRng,
    pub(super) timeout_scaler: TimeoutScaler,
    pub(super) clock: Clock,
    pub(super) outbound: Outbound<A::Message, T, A::Event>,
    pub(super) records: Records,
    pub(super) entries: EntryReader,
    pub(super) inbox: Inbox<A::Message>,
    pub(super) input: InputBatch<A::Message>,
    pub(super) application: Application<A>,
    pub(super) requests: Vec<A::Request>,
    pub(super) calls: Arc<Calls>,
    pub(super) counters: Arc<Counters>,
    pub(super) status: watch::Sender<Status>,
    /// Publishes the epoch and its leader, separately from the status, because thousands of clients
    /// may be waiting for each group's next leader.
    pub(super) leadership: watch::Sender<(Epoch, Option<NodeId>)>,
    pub(super) rosters: watch::Sender<Arc<[Roster]>>,
    /// The version of the rosters that were published last.
    pub(super) rosters_version: u64,
    pub(super) options: Options,
    pub(super) stopping: Arc<AtomicBool>,
    /// Whether the node should transfer leadership before it stops. Set for a shutdown that the
    /// node's owner waits for, and cleared when the protocol is asked to resign.
    pub(super) resigns: Arc<AtomicBool>,
    /// Whether the protocol is transferring leadership, after which the node stops.
    pub(super) is_resigning: bool,
    pub(super) wakeups: Arc<EventCount>,
    pub(super) housekeeping: Housekeeping,
    pub(super) snapshot_store: Option<Arc<dyn SnapshotKeeper>>,
    pub(super) snapshot_dependency: SnapshotDependency,
    /// The total number of events passed to the service.
    pub(super) events_delivered: u64,
    pub(super) reports: Option<SnapshotReports>,
    /// The number of inputs in the last batch from peers, callers and the application.
    pub(super) inputs: usize,
    /// Whether the node has processed commands since it last busy-polled for more.
    pub(super) worked: bool,
}

/// Where the service runs: on the pump's task or on its own.
pub(super) enum Application<A: Algorithm> {
    Together(Box<ServiceRunner<A>>),
    /// On its own task, with the channel to it and its handle.
    Apart(Arc<ServiceChannel<A>>, JoinHandle<()>),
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
            channel: match &pump.application {
                Application::Together(_) => None,
                Application::Apart(channel, _) => Some(Arc::clone(channel)),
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

/// Waits for the task of the `service`, if it has one, and closes the disk. Returns the first
/// failure. Boxed, so that it is compiled once and not for each protocol.
fn shut_down(
    result: Result<(), NodeError>,
    service: Option<JoinHandle<()>>,
    records: Records,
    calls: &Calls,
) -> Pin<Box<dyn Future<Output = Result<(), NodeError>> + Send + '_>> {
    Box::pin(async move {
        let mut hangs = false;
        if let Some(task) = service {
            match timeout(SERVICE_STOP_TIMEOUT, task).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(NodeError::Panicked { task: "service" }),
                // A hung thread cannot be killed, but its callers need not keep waiting for it.
                Err(_) => {
                    calls.end(VecDeque::new());
                    hangs = true;
                }
            }
        }
        let Records { disk, reports, .. } = records;
        let is_closed = match disk.keeps() {
            // Dropping the disk writes, syncs and seals the log, which blocks.
            true => close_aside(disk).await,
            false => {
                drop(disk);
                true
            }
        };
        result?;
        if !is_closed {
            return Err(NodeError::Panicked { task: "disk" });
        }
        if hangs {
            let waited = SERVICE_STOP_TIMEOUT;
            return Err(NodeError::Hangs { waited });
        }
        reports
            .failure()
            .map_or(Ok(()), |failure| Err(failure.into()))
    })
}

/// The result of one iteration of the loop.
enum Turn {
    /// A batch was handled, and more input may be waiting.
    Worked,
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
        let closing = CloseGuard::new(&self);
        let result = self.run_to_the_end().await;
        drop(closing);
        let Self {
            application,
            records,
            calls,
            ..
        } = *self;
        let service = match application {
            Application::Together(_) => None,
            Application::Apart(_, task) => Some(task),
        };
        shut_down(result, service, records, &calls).await
    }

    async fn run_to_the_end(&mut self) -> Result<(), NodeError> {
        let now = self.clock.now();
        self.protocol.handle(now, Input::Start, &mut self.effects);
        self.finish(now).await;
        self.housekeeping.dirty = true;
        let mut sleep = Box::pin(tokio::time::sleep_until(Instant::now()));
        let mut armed = None;
        let mut deadline = None;
        // There is almost always work after a wake-up and rarely more after a batch, so prepare to
        // sleep only in the latter case.
        let mut may_sleep = false;
        loop {
            if may_sleep {
                // Announce the wait before checking for input. Input that arrives after the check
                // then wakes the pump instead of being missed.
                self.wakeups.prepare_wait();
                self.records.reports.set_needed(self.needs_disk());
            }
            may_sleep = match self.turn(&mut deadline).await? {
                Turn::Worked => {
                    // Under load, let other tasks run first so that the next batch is large. On two
                    // threads, this cuts the time per command to a third. A single request
                    // continues immediately, because a yield takes as long as the whole request.
                    if self.inputs > 1 {
                        tokio::task::yield_now().await;
                    } else {
                        tokio::task::consume_budget().await;
                    }
                    true
                }
                Turn::Idle if may_sleep => {
                    self.sleep(sleep.as_mut(), &mut armed, deadline).await;
                    false
                }
                Turn::Idle => true,
                Turn::Done => return Ok(()),
            };
        }
    }

    /// Waits for a wake-up or the next deadline. If a timer has been postponed, the sleep stays
    /// armed for the old deadline: one spurious wake-up is cheaper than rearming in every batch.
    async fn sleep(
        &mut self,
        mut sleep: Pin<&mut Sleep>,
        armed: &mut Option<Instant>,
        deadline: Option<Time>,
    ) {
        let wake_at = [
            self.timers.next(),
            self.next_wake(),
            self.housekeeping.wake(),
            self.outbound.due(),
            deadline,
        ]
        .into_iter()
        .flatten()
        .min();
        if mem::take(&mut self.worked) && self.busy_poll(wake_at).await {
            return;
        }
        // Compare on tokio's clock, which falls behind the protocol's when the machine is
        // suspended.
        let wake_at = wake_at.map(|wake_at| self.clock.instant(wake_at));
        if let Some(wake_at) = wake_at
            && armed.is_none_or(|armed| wake_at < armed)
        {
            sleep.as_mut().reset(wake_at);
            *armed = Some(wake_at);
        }
        tokio::select! {
            biased;
            () = self.wakeups.wait() => {}
            () = sleep, if armed.is_some() => *armed = None,
        }
    }

    /// Busy-polls for up to `idle_poll`. Returns whether input has arrived or `due` has been
    /// reached.
    async fn busy_poll(&mut self, due: Option<Time>) -> bool {
        // Not tokio's clock: if a test has paused that, it does not advance while any task is
        // awake.
        let since = std::time::Instant::now();
        if crate::platform::simulated().is_some() {
            return false;
        }
        while since.elapsed() < self.options.idle_poll {
            // Yield to other threads first, then to this thread's tasks, including the network's.
            std::thread::yield_now();
            tokio::task::yield_now().await;
            if self.wakeups.was_notified() || due.is_some_and(|due| due <= self.clock.now()) {
                return true;
            }
        }
        false
    }

    fn next_wake(&self) -> Option<Time> {
        match &self.application {
            Application::Together(runner) if self.takes_calls(self.reads()) => runner.next_wake(),
            // Only taking the calls ends a commit delay, so its end would be due in every turn.
            Application::Together(runner) => runner.service_wake(),
            Application::Apart(..) => None,
        }
    }

    /// Calls are taken despite backpressure if the disk lacks space. They add nothing to it,
    /// because each is either rejected or needs no space.
    fn takes_calls(&self, reads: Reads) -> bool {
        reads == Reads::Everything
            || self.records.reports.is_full()
            || self.housekeeping.space.pauses_log
    }

    /// Takes the pending input and handles it as one batch.
    async fn turn(&mut self, deadline: &mut Option<Time>) -> Result<Turn, NodeError> {
        if let Some(failure) = self.records.reports.failure() {
            return Err(failure.into());
        }
        let has_read = self.read_back()?;
        let durable = self.records.reports.durable();
        if self.records.reports.take_reclaim() {
            self.housekeeping.make_due();
        }
        let reads = self.reads();
        self.inbox.take(&mut self.input, reads);
        let takes_calls = self.takes_calls(reads);
        let has_requests = match &mut self.application {
            Application::Together(runner) => {
                if let Some(error) = runner.take_broken() {
                    return Err(error);
                }
                takes_calls && runner.take_calls()
            }
            Application::Apart(channel, _) => {
                if channel.has_ended.load(SeqCst) {
                    let broken = lock(&channel.broken).take();
                    return Err(broken.unwrap_or(NodeError::Panicked { task: "service" }));
                }
                channel.take_requests(&mut self.requests);
                false
            }
        };
        // Read the clock only after the last input has been dequeued. With an earlier reading, a
        // lease could be considered valid although it expired before the input arrived.
        let now = self.clock.now();
        if self.is_drained(now, deadline) {
            return Ok(Turn::Done);
        }
        let is_due = |deadline: Option<Time>| deadline.is_some_and(|deadline| deadline <= now);
        let nothing_new = durable <= self.gate.durable()
            && self.input.control.is_empty()
            && (self.input.log.is_empty() || reads != Reads::Everything)
            && self.input.unreachable.is_empty()
            && self.outbound.loopback.is_empty()
            && (self.requests.is_empty() || self.holds_requests())
            && !has_requests
            && !has_read
            && !is_due(self.timers.next())
            && !is_due(self.next_wake())
            && !is_due(self.outbound.due());
        if nothing_new && !is_due(self.housekeeping.next()) {
            return Ok(Turn::Idle);
        }
        self.wakeups.cancel_wait();
        self.batch(now, durable, reads).await;
        // A read counts as load, so that other tasks run before the next one.
        self.inputs += 2 * usize::from(has_read);
        // A batch that only did housekeeping does not schedule more, so that an idle node sleeps. A
        // busy service does, because nothing else would reveal that it hangs.
        self.housekeeping.dirty = !nothing_new
            || self.housekeeping.appended < self.records.bytes
            || self.snapshot_dependency.is_waiting()
            || self.housekeeping.space.is_waiting
            || self.counters.service_busy_ns.get() > 0;
        Ok(Turn::Worked)
    }

    /// Whether the disk's next report must wake the pump. If not, the node is waiting for its
    /// peers, and the report is picked up with their responses or, failing that, the next
    /// heartbeat.
    fn needs_disk(&self) -> bool {
        self.gate.is_waiting()
            || !self.requests.is_empty()
            || self.protocol.needs_disk()
            || self.reads() != Reads::Everything
    }

    /// Whether the pending requests wait for the batch in flight, so that a group has one batch in
    /// flight at a time. A lone client never waits, because its previous command is committed. Any
    /// other request, such as a read, releases the proposals before it.
    fn holds_requests(&self) -> bool {
        self.protocol.has_batch_in_flight() && {
            let bytes: Option<usize> = self.requests.iter().map(A::proposed_bytes).sum();
            bytes.is_some_and(|bytes| bytes < HELD_BYTES_MAX)
        }
    }

    /// Which lanes may be read. This backpressure bounds the backlogs of the disk and the
    /// application.
    fn reads(&self) -> Reads {
        let backlog = self.records.disk.backlog();
        if backlog > self.options.disk_backlog.saturating_mul(2) {
            return Reads::Nothing;
        }
        let is_behind = match &self.application {
            Application::Together(_) => false,
            Application::Apart(channel, _) => channel.is_behind(self.options.events_waiting),
        };
        // Keep reading control messages, so that backpressure does not cause an election.
        if backlog > self.options.disk_backlog || is_behind || self.housekeeping.space.pauses_log {
            return Reads::ControlOnly;
        }
        Reads::Everything
    }

    /// Whether a shutdown can complete: no call is pending or the drain timeout has expired, and
    /// any leadership transfer has finished or timed out.
    fn is_drained(&mut self, now: Time, deadline: &mut Option<Time>) -> bool {
        if !self.stopping.load(SeqCst) {
            return false;
        }
        let until = *deadline.get_or_insert_with(|| {
            self.calls.stop();
            // Pending calls may need two more round trips.
            now + self.options.drain + 2 * self.timeout_scaler.round_trip()
        });
        if self.is_resigning {
            let is_other = |leader| leader != self.outbound.node;
            // `housekeeping.leader` is the leader that was last published.
            return now >= until || self.housekeeping.leader.is_some_and(is_other);
        }
        let open = match &self.application {
            Application::Together(runner) => runner.open_calls(),
            Application::Apart(channel, _) => channel.open.load(SeqCst),
        };
        let is_drained = now >= until || (open == 0 && self.requests.is_empty());
        if is_drained && self.resigns.swap(false, SeqCst) && self.protocol.resign() {
            self.is_resigning = true;
            *deadline = Some(now + hand_over_within(self.timeout_scaler.round_trip()));
            // Force a batch, which starts the transfer.
            self.housekeeping.make_due();
            return false;
        }
        is_drained
    }

    async fn batch(&mut self, now: Time, durable: Lsn, reads: Reads) {
        if durable > self.gate.durable() {
            self.durable(now, durable);
            self.worked = true;
        }
        while let Some(node) = self.input.unreachable.pop_first() {
            self.protocol
                .handle(now, Input::Unreachable(node), &mut self.effects);
        }
        self.receive(now, reads);
        let earlier_requests = self.requests.len();
        if let Application::Together(runner) = &mut self.application {
            self.inputs += runner.fetched_calls();
            runner.handle_calls(now);
            runner.wake(now);
            self.requests.append(runner.requests());
        }
        if !self.holds_requests() {
            self.inputs += earlier_requests;
            for request in self.requests.drain(..) {
                self.protocol
                    .handle(now, Input::Request(request), &mut self.effects);
            }
        }
        // Timers come after messages. After a pause, the protocol then sees the heartbeats that
        // were waiting before it sees its election timeout.
        while let Some(timer) = self.timers.pop(now) {
            self.protocol
                .handle(now, Input::Timer(timer), &mut self.effects);
        }
        let leader = self.protocol.leader();
        if self.housekeeping.is_due(now, self.records.bytes, leader) {
            self.run_housekeeping(now);
        }
        self.finish(now).await;
    }

    fn durable(&mut self, now: Time, durable: Lsn) {
        invariants::check_durable(durable, self.effects.last());
        // Open the gate first: the protocol may then claim an `Early::Authority` based on these
        // records.
        self.gate
            .open(durable, &mut self.effects, &mut self.outbound);
        let mut deferred = self.records.reports.deferred();
        let in_flight = &mut self.records.in_flight;
        let mut newest = None;
        while let Some((last, since)) = in_flight.pop_front_if(|(last, _)| *last <= durable) {
            let report = deferred.iter().find(|(reported, _)| *reported >= last);
            let synced = report.map_or(now, |(_, reported_at)| {
                self.clock.time(*reported_at).min(now)
            });
            self.counters.sync_count.add(1);
            self.counters.sync_ns.span(synced.since(since));
            newest = Some((synced, since));
        }
        deferred.clear();
        drop(deferred);
        if let Some((synced, written)) = newest {
            self.timeout_scaler.on_synced(synced, written);
        }
        self.protocol
            .handle(now, Input::Durable(durable), &mut self.effects);
    }

    fn receive(&mut self, now: Time, reads: Reads) {
        let (me, mut budget) = (self.outbound.node, self.options.batch);
        for message in mem::take(&mut self.outbound.loopback) {
            let input = Input::Receive { from: me, message };
            self.protocol.handle(now, input, &mut self.effects);
        }
        let sizes = self.input.log.iter().map(|(_, bytes, _)| u64::from(*bytes));
        let log_max = match reads {
            Reads::Everything => self.housekeeping.space.messages_max(sizes),
            _ => 0,
        };
        self.inputs = 0;
        // Control messages use the batch's budget first, so that log traffic cannot starve them.
        for (lane, max) in [
            (&mut self.input.control, usize::MAX),
            (&mut self.input.log, log_max),
        ] {
            let count = lane.len().min(budget).min(max);
            budget -= count;
            for (from, _, message) in lane.drain(..count) {
                // A message that can wait was piggybacked on another and does not indicate load.
                self.inputs += usize::from(!message.can_wait());
                self.protocol
                    .handle(now, Input::Receive { from, message }, &mut self.effects);
            }
        }
        let count = self.options.batch - budget;
        self.counters.messages_received.add(count as u64);
    }
}
