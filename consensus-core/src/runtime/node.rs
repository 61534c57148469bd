//! Start and shutdown of a node.

mod error;

pub use error::NodeError;

use super::{
    applier::{self, ServiceChannel, ServiceRunner},
    awake::AwakeGroups,
    clock::{Clock, Dice},
    event_count::EventCount,
    handle::Handle,
    housekeeping::Housekeeping,
    inbox::{Inbox, Taken},
    options::{Options, Placement},
    outbound::{Outbound, Queued, Records},
    pump::{Application, Pump},
    read_back::{EntryReader, LogMemory, recover},
    reports::Reports,
    snapshots::{Resting, SnapshotReports, Snapshots},
    stats::{Counters, Counts, Status},
    stretch::Stretch,
    timeouts::{Leases, Retiming, TimeoutsError},
    transport::Transport,
    workers::OnWorker,
};
use crate::{
    Algorithm, Boot, Contract, Effects, Epoch, Gate, Lsn, Members, NodeId, Timeouts, Timers, Wire,
    admission::{OwnDisk, Roster},
    service::{Group, Service},
    storage::{Disk, GroupRecords, Recovered},
};
use alloc::{
    boxed::Box,
    collections::VecDeque,
    string::{String, ToString},
    sync::Arc,
    vec::Vec,
};
use core::{pin::Pin, task::Waker, time::Duration};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tokio::{sync::watch, task::JoinHandle};

/// What a node is made of.
pub struct NodeParts<A: Algorithm, T> {
    /// The node's id.
    pub node: NodeId,
    /// Which run of it this is: raised and synced when the disk was opened.
    pub boot: Boot,
    /// All members of its cluster, itself included.
    pub members: Members,
    /// Choices that hold for the whole cluster.
    pub protocol: A::Options,
    /// Bounds and habits of this node's driver.
    pub options: Options,
    /// What was found on the disk of this group, in order.
    pub recovered: Vec<Recovered>,
    /// The newest record that the disk has ever numbered for this group; it may be released since.
    pub durable: Lsn,
    /// Takes what will be written.
    pub disk: Box<dyn Disk>,
    /// The reports of that disk; its [`completion`](Reports::completion) was given to the disk.
    pub reports: Reports,
    /// Made by [`inbox`], filled by the transport.
    pub inbox: Inbox<A::Message>,
    /// Sends to peers.
    pub transport: T,
}

/// A node's inbox, to be given to its transport before the node starts.
#[must_use]
pub fn inbox<M: Wire>(reports: &Reports, options: &Options) -> Inbox<M> {
    Inbox::new(Arc::clone(reports.wakeups()), options)
}

/// What tasks may run: any algorithm whose types may move between threads.
pub trait Runnable:
    Algorithm<
        Config: Send,
        Message: Send,
        Record: Send,
        Request: Send,
        Event: Send,
        Timer: Send,
        Service: Send,
    > + Send
    + 'static
{
}

impl<A> Runnable for A where
    A: Algorithm<
            Config: Send,
            Message: Send,
            Record: Send,
            Request: Send,
            Event: Send,
            Timer: Send,
            Service: Send,
        > + Send
        + 'static
{
}

/// A node that runs. Dropping it shuts the node down without waiting for that.
#[derive(Debug)]
pub struct Running<A: Algorithm> {
    node: NodeId,
    handle: Handle,
    inbox: Inbox<A::Message>,
    status: watch::Receiver<Status>,
    led: watch::Receiver<(Epoch, Option<NodeId>)>,
    group: watch::Receiver<Option<Arc<Group>>>,
    rosters: Option<watch::Receiver<Arc<[Roster]>>>,
    counters: Arc<Counters>,
    stopping: Arc<AtomicBool>,
    resigns: Arc<AtomicBool>,
    wakeups: Arc<EventCount>,
    retiming: Retiming,
    log_memory: LogMemory,
    snapshots: Option<SnapshotReports>,
    /// None once it has been waited for.
    pump: Option<JoinHandle<Result<(), NodeError>>>,
    /// How it has ended, once it has been waited for.
    outcome: Result<(), NodeError>,
    /// How it has ended, once it has.
    end: watch::Receiver<Option<Result<(), String>>>,
}

/// Rebuilds the protocol from what its disk holds and starts the node's tasks on the runtime of the
/// caller.
///
/// For nodes with their own transport. Otherwise prefer `net_quic::ClusterDir::start`.
///
/// # Errors
/// When the configuration is not valid or the log cannot be read as this protocol's; the disk is
/// then dropped unchanged.
///
/// # Panics
/// Outside a tokio runtime.
pub fn start<A: Runnable, T: Transport<A::Message>>(
    parts: NodeParts<A, T>,
) -> Result<Running<A>, NodeError> {
    let service = A::service(&parts.protocol, &parts.members, parts.node, parts.boot);
    start_with(parts, Box::new(service), None)
}

/// As [`start`], with the caller's service instead of the one for harnesses, and with a keeper for
/// its snapshots.
///
/// For nodes with their own transport. Otherwise prefer `net_quic::ClusterDir::start`.
///
/// # Errors
/// As [`start`].
///
/// # Panics
/// Outside a tokio runtime.
pub fn start_with<A: Runnable, T: Transport<A::Message>>(
    parts: NodeParts<A, T>,
    service: Box<dyn Service<A> + Send>,
    snapshots: Option<Snapshots>,
) -> Result<Running<A>, NodeError> {
    start_on(parts, service, snapshots, &Context::default())
}

/// As [`start_with`], and after `rests_after` heartbeats without a request the protocol may rest: the caller's transport
/// keeps the promises of [`Protocol::may_rest`](crate::Protocol::may_rest).
///
/// For nodes with their own transport. Otherwise prefer `net_quic::ClusterDir::start`.
///
/// # Errors
/// As [`start`].
///
/// # Panics
/// Outside a tokio runtime.
pub fn start_resting<A: Runnable, T: Transport<A::Message>>(
    parts: NodeParts<A, T>,
    service: Box<dyn Service<A> + Send>,
    snapshots: Option<Snapshots>,
    rests_after: u8,
) -> Result<Running<A>, NodeError> {
    let context = Context {
        rests_after: Some(rests_after),
        ..Context::default()
    };
    start_on(parts, service, snapshots, &context)
}

/// As [`start_with`], for one of many nodes in a process: a service that is placed [apart](Placement::Apart) delays
/// others by a few milliseconds at most, even if it never returns. With `rests_after` the protocol may rest, as with [`start_resting`]. Give all of them
/// the same `awake`: default time-outs and heartbeat intervals are longer while hundreds do not rest.
///
/// For nodes with their own transport. Otherwise prefer `net_quic::ClusterDir::start`.
///
/// # Errors
/// As [`start`].
///
/// # Panics
/// Outside a tokio runtime.
pub fn start_among<A: Runnable, T: Transport<A::Message>>(
    parts: NodeParts<A, T>,
    service: Box<dyn Service<A> + Send>,
    snapshots: Option<Snapshots>,
    rests_after: Option<u8>,
    awake: &AwakeGroups,
) -> Result<Running<A>, NodeError> {
    let context = Context {
        among: Some(awake),
        rests_after,
        own_disk: None,
        records: None,
    };
    start_on(parts, service, snapshots, &context)
}

/// The surroundings of a node, for [`start_on`]. The default is that of [`start_with`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Context<'a> {
    /// The node is one of many in a process: see [`start_among`].
    pub among: Option<&'a AwakeGroups>,
    /// The protocol may rest: see [`start_resting`].
    pub rests_after: Option<u8>,
    /// The node's disk. A driver that readmits nodes must give it, and must filter messages with
    /// [`admit`](crate::admission::admit) and [`Running::rosters`].
    pub own_disk: Option<OwnDisk>,
    /// Takes the place of [`NodeParts::recovered`], for a log that may not fit into memory.
    pub records: Option<&'a GroupRecords>,
}

/// The general form of [`start_with`], [`start_resting`] and [`start_among`].
///
/// For nodes with their own transport. Otherwise prefer `net_quic::ClusterDir::start`.
///
/// # Errors
/// As [`start`].
///
/// # Panics
/// Outside a tokio runtime.
pub fn start_on<A: Runnable, T: Transport<A::Message>>(
    mut parts: NodeParts<A, T>,
    mut service: Box<dyn Service<A> + Send>,
    snapshots: Option<Snapshots>,
    context: &Context<'_>,
) -> Result<Running<A>, NodeError> {
    let among = context.among;
    let node = parts.node;
    let has_peers = parts.members.others(node).next().is_some();
    if let Some(reason) = parts.options.mistake(has_peers) {
        return Err(NodeError::Config { node, reason });
    }
    let config = A::config(&parts.protocol, &parts.members, node)
        .map_err(|reason| NodeError::Config { node, reason })?;
    let entries = EntryReader::new(&*parts.disk);
    let recovered = GroupRecords::from(parts.recovered);
    let records = context.records.unwrap_or(&recovered);
    let (mut protocol, last) = recover::<A>(config, parts.boot, records, entries.bytes_max())?;
    let (durable, log_memory) = (
        parts.durable.max(last.unwrap_or_default()),
        entries.limit.clone(),
    );
    if let Some(after) = context.rests_after {
        protocol.may_rest(after);
    }
    if let Some(disk) = context.own_disk {
        protocol.set_own_disk(disk);
    }
    let (rosters, followed_rosters) = watch::channel(protocol.rosters().into());
    let clock = Clock::start();
    let options = parts.options;
    let wakeups = Arc::clone(parts.reports.wakeups());
    let counters = Arc::<Counters>::default();
    let (stopping, resigns) = <(Arc<AtomicBool>, Arc<AtomicBool>)>::default();
    let (status, published) = watch::channel(Status::default());
    let (led, leaders) = watch::channel((Epoch::ZERO, None));
    let service_wakeups = match options.placement {
        Placement::Together => Arc::clone(&wakeups),
        Placement::Apart => Arc::default(),
    };
    service.woken_by(Waker::from(Arc::clone(&service_wakeups)));
    if service.forbids_downgrade() {
        parts.disk.forbid_downgrade();
    }
    let handle = Handle::new(
        Arc::clone(&service_wakeups),
        parts.reports.clone(),
        Arc::clone(&counters),
        &options,
    );
    let calls = Arc::clone(handle.calls());
    let keeper = snapshots.as_ref().map(|snapshots| {
        snapshots.reports.wakes(&service_wakeups);
        Arc::clone(&snapshots.keeper)
    });
    let (told, group) = watch::channel(None);
    let (retiming, pace) = Retiming::new::<A>(&parts.protocol, parts.members.clone(), node);
    let mut stretch = Stretch::new(pace, parts.members, group.clone());
    stretch.among = among
        .filter(|_| A::CONTRACT == Contract::ReplicatedLog)
        .map(AwakeGroups::enter);
    let reports = snapshots.as_ref().map(|kept| kept.reports.clone());
    let runner = ServiceRunner::new(
        (service, snapshots),
        told,
        Arc::clone(&calls),
        Arc::clone(&counters),
        clock,
        &options,
    );
    let application = match options.placement {
        Placement::Together => Application::Together(Box::new(runner)),
        Placement::Apart => {
            let channel = Arc::new(ServiceChannel::new(Arc::clone(&wakeups), service_wakeups));
            let (shared, limit) = (Arc::clone(&channel), options.events_waiting);
            let on_worker = among.is_none().then(OnWorker::enter).flatten();
            let task = match on_worker {
                Some(on_worker) => spawn(async move {
                    let _until_it_ends = on_worker;
                    applier::run(runner, shared, limit).await;
                }),
                None => {
                    let pool = among.map(|_| applier::Pool::current());
                    spawn(applier::run_aside(runner, shared, limit, pool))
                }
            };
            Application::Apart(channel, task)
        }
    };
    let pump = Pump {
        rosters,
        rosters_version: protocol.rosters_version(),
        protocol,
        effects: Effects::new(durable),
        gate: Gate::new(durable),
        timers: Timers::default(),
        dice: Dice::new(options.seed),
        stretch,
        clock,
        outbound: Outbound {
            node,
            home: Vec::new(),
            transport: parts.transport,
            events: Vec::new(),
            release: None,
            sent: 0,
            queued: Queued::default(),
        },
        records: Records {
            disk: parts.disk,
            reports: parts.reports,
            under_way: VecDeque::new(),
            bytes: 0,
        },
        entries,
        inbox: parts.inbox.clone(),
        taken: Taken::default(),
        application,
        requests: Vec::new(),
        calls,
        counters: Arc::clone(&counters),
        status,
        led,
        options,
        stopping: Arc::clone(&stopping),
        resigns: Arc::clone(&resigns),
        is_resigning: false,
        wakeups: Arc::clone(&wakeups),
        housekeeping: Housekeeping::default(),
        keeper,
        resting: Resting::default(),
        told: 0,
        reports: reports.clone(),
        inputs: 0,
        worked: false,
    };
    let (ended, end) = watch::channel(None);
    let pump = Box::new(pump);
    let pump = async move {
        let result = pump.run().await;
        let told = match &result {
            Ok(()) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        ended.send_replace(Some(told));
        result
    };
    Ok(Running {
        node,
        handle,
        inbox: parts.inbox,
        status: published,
        led: leaders,
        group,
        rosters: A::HAS_ROSTERS.then_some(followed_rosters),
        counters,
        stopping,
        resigns,
        wakeups,
        retiming,
        log_memory,
        snapshots: reports,
        pump: Some(spawn(pump)),
        outcome: Ok(()),
        end,
    })
}

/// Spawns a task whose type tokio does not know: for each that it knows, all of its code for tasks is compiled again.
fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let task: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(task);
    tokio::spawn(task)
}

impl<A: Algorithm> Running<A> {
    /// The node's id.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Its clients' side.
    #[must_use]
    pub const fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Its peers' side.
    #[must_use]
    pub const fn inbox(&self) -> &Inbox<A::Message> {
        &self.inbox
    }

    /// A look inside that never waits for the node, not even when its disk hangs.
    #[must_use]
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// The membership of its group, each time that changes. None before the protocol has reported it,
    /// and always where the contract knows no members.
    #[must_use]
    pub fn group(&self) -> watch::Receiver<Option<Arc<Group>>> {
        self.group.clone()
    }

    /// The protocol's [rosters](Algorithm::rosters), each time that they change. None for a
    /// protocol that has none.
    #[must_use]
    pub fn rosters(&self) -> Option<watch::Receiver<Arc<[Roster]>>> {
        self.rosters.clone()
    }

    /// Every status as it is published.
    #[must_use]
    pub fn watch(&self) -> Watch {
        Watch {
            status: self.status.clone(),
            led: self.led.clone(),
            counters: Arc::clone(&self.counters),
            timeouts: self.retiming.watch(),
            reports: self.handle.calls().reports().clone(),
        }
    }

    /// What it has counted so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counters.read()
    }

    /// Changes the time-outs of a replicated log's protocol while the node runs, to those of `options`; all else
    /// in `options` is ignored. What counts is the option that [`Algorithm::timeouts`] names, such as Raft's
    /// shortest election timeout: the other waits keep their proportions to it. Give every node of the group the
    /// same, and the next start of this node too.
    ///
    /// Longer ones are in force at once, shorter ones after ten seconds: if all nodes are changed within that
    /// time, nobody stands for election because of it. Shorter ones are refused unless `leases` is
    /// [`Leases::Off`].
    ///
    /// # Errors
    /// [`TimeoutsError`]; nothing has changed then.
    pub fn set_timeouts(&self, options: &A::Options, leases: Leases) -> Result<(), TimeoutsError> {
        self.retiming.set::<A>(options, leases)
    }

    /// From now on, a snapshot is taken when so many bytes of commands have been applied since the last one; zero:
    /// never. Does nothing where no snapshots are kept.
    pub fn set_snapshot_bytes(&self, bytes: usize) {
        if let Some(reports) = &self.snapshots {
            reports.take_each(bytes);
        }
    }

    /// Limits the memory of a replicated log's entries to `bytes`, but to no less than 1 MiB. Older
    /// entries are read back from the disk when a follower or the state machine needs them. The
    /// queue of a state machine that runs [apart](Placement::Apart) has the same limit. Default:
    /// 32 MiB. There is no limit if the disk has no [reader](Disk::reader).
    pub fn set_log_memory(&self, bytes: usize) {
        self.log_memory.set(bytes);
    }

    /// Replaces [`Options::calls_open`], the number of calls that the service works on at most. Those that are open
    /// already go on.
    pub fn set_calls_open(&self, calls: usize) {
        self.handle.calls().set_open_limit(calls);
    }

    /// From now on, calls wait for so long for those of other clients, so that they share messages and syncs; zero, as
    /// at first: they do not wait. This saves much of the processor time where calls are frequent but not yet so
    /// frequent that they meet anyway, and makes each take longer by up to the delay and a millisecond. A client that
    /// is alone never waits.
    pub fn set_commit_delay(&self, delay: Duration) {
        self.handle.calls().set_delay(delay);
    }

    /// Waits until the node stops by itself, which it does only when something breaks. Once it has stopped, each
    /// further call returns the same.
    ///
    /// # Errors
    /// What broke.
    pub async fn wait(&mut self) -> Result<(), NodeError> {
        if let Some(pump) = &mut self.pump {
            let ended = pump.await;
            self.outcome = ended.unwrap_or(Err(NodeError::Panicked { task: "protocol" }));
            self.pump = None;
        }
        self.outcome.clone()
    }

    /// Refuses new calls, gives open ones [`Options::drain`] to end, lets a leader
    /// [resign](Algorithm::resign), answers the rest with *unknown*, and closes the disk.
    ///
    /// # Errors
    /// What broke before or while shutting down. [`NodeError::Hangs`] when the application runs
    /// [apart](Placement::Apart) and does not return within ten seconds.
    pub async fn shutdown(mut self) -> Result<(), NodeError> {
        self.resigns.store(true, SeqCst);
        self.stop();
        self.wait().await
    }

    /// Waits until the node has stopped and its disk is closed, for code that does not own the node. The error says
    /// what broke.
    pub fn ended(&self) -> impl Future<Output = Result<(), String>> + Send + use<A> {
        let mut end = self.end.clone();
        async move {
            match end.wait_for(Option::is_some).await {
                Ok(ended) => ended.clone().unwrap_or(Ok(())),
                Err(_) => Err(NodeError::Panicked { task: "protocol" }.to_string()),
            }
        }
    }

    /// The same as [`stop`](Self::stop), for code that does not own the node.
    pub fn stopper(&self) -> impl Fn() + Send + Sync + use<A> {
        let (stopping, wakeups) = (Arc::clone(&self.stopping), Arc::clone(&self.wakeups));
        move || {
            stopping.store(true, SeqCst);
            wakeups.notify();
        }
    }

    /// Begins a shutdown; [`wait`](Self::wait) for its end.
    pub fn stop(&self) {
        self.stopping.store(true, SeqCst);
        self.wakeups.notify();
    }
}

impl<A: Algorithm> Drop for Running<A> {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A node's status and counts, for monitoring. Cheap to clone; outlives the node.
#[derive(Clone, Debug)]
pub struct Watch {
    status: watch::Receiver<Status>,
    led: watch::Receiver<(Epoch, Option<NodeId>)>,
    counters: Arc<Counters>,
    timeouts: Option<watch::Receiver<Timeouts>>,
    reports: Reports,
}

impl Watch {
    /// The time-outs that the node was started with, or that were set since; see [`Running::set_timeouts`]. None
    /// where they cannot be changed.
    #[must_use]
    pub fn timeouts(&self) -> Option<Timeouts> {
        self.timeouts.as_ref().map(|set| *set.borrow())
    }

    /// The status last published.
    #[must_use]
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Who leads, and under which epoch, whenever that changes.
    #[doc(hidden)]
    #[must_use]
    pub fn led(&self) -> watch::Receiver<(Epoch, Option<NodeId>)> {
        self.led.clone()
    }

    /// What the node has counted so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counters.read()
    }

    /// Whether this node of a replicated log is not [awake](crate::Algorithm::is_awake): see [`start_resting`].
    #[must_use]
    pub fn is_resting(&self) -> bool {
        self.counters.is_resting()
    }

    /// Waits until the node's disk is full; not at all while it is. For ever if the node ends before.
    #[doc(hidden)]
    pub async fn disk_filled(&self) {
        self.reports.filled().await;
    }

    /// Waits for the next status. False when the node has stopped.
    pub async fn changed(&mut self) -> bool {
        self.status.changed().await.is_ok()
    }
}
