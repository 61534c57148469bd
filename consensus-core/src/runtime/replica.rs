//! A replicated state machine at one real node: a [`LogService`] whose progress and leader other
//! tasks can watch.

use super::{
    event_count::lock,
    readiness::{Committed, Questions, Readiness},
};
use crate::{
    Epoch, Index, NodeId, Protocol, StateMachine, Time,
    contract::replicated_log::{Event, Request},
    service::{
        Applying, Call, CallId, Manage, Outbox, Service, SnapshotReport,
        checksum::Checker,
        replicated_log::{Limits, LogService},
    },
};
use alloc::vec::Vec;
use core::{fmt, task::Waker};
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering::SeqCst},
};
use tokio::sync::{mpsc, watch};

/// The leader and its epoch, which serves as a fencing token: requests under an older epoch can be
/// refused.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Leadership {
    /// The authority. Never decreases, but a cluster that was restored from a backup begins with the backup's.
    pub epoch: Epoch,
    /// Its holder; none while an election is on.
    pub leader: Option<NodeId>,
}

/// How far a node has come, as of the last event that its service has handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// The last entry whose effect the state has.
    pub applied: Index,
    /// That entry's epoch.
    pub epoch: Epoch,
    /// The leader and its epoch.
    pub leadership: Leadership,
}

impl Progress {
    /// Whether a leader is known and an entry of its own epoch has been applied here: from then on
    /// everything that was committed before its election is in the state, and the group takes changes
    /// of its members. A leader whose protocol appends nothing when it is elected, as Multi-Paxos, appends an empty
    /// command a quarter of a second later, unless a client was faster. One of release 0.1 does not, and this holds from its
    /// first command on.
    ///
    /// After a restart the state may still lack what was committed under the same leader meanwhile:
    /// [`ReplicaWatch::wait_until_ready`] waits for that too.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.leadership.leader.is_some() && self.epoch == self.leadership.epoch
    }
}

/// Watches a replica. Cheap to clone; outlives the node. What is not `async` never waits, neither for the service nor for
/// the protocol or the disk.
#[derive(Clone)]
pub struct ReplicaWatch(Arc<Shared>);

struct Shared {
    progress: watch::Sender<Progress>,
    listeners: Mutex<Listeners>,
    questions: Questions,
}

struct Listeners {
    now: Leadership,
    senders: Vec<mpsc::UnboundedSender<Leadership>>,
    /// The node has ended.
    ended: bool,
}

impl fmt::Debug for ReplicaWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ReplicaWatch")
            .field(&*self.0.progress.borrow())
            .finish()
    }
}

/// Every change of leadership from some moment on, in order, none left out: first what holds at that
/// moment. For a receiver that does not read, one small value per election is kept.
#[derive(Debug)]
pub struct Leaderships(mpsc::UnboundedReceiver<Leadership>);

impl Leaderships {
    /// The next; none when the node has ended. Nothing is lost when the waiting is given up.
    pub async fn next(&mut self) -> Option<Leadership> {
        self.0.recv().await
    }
}

impl ReplicaWatch {
    /// How far the node has come.
    #[must_use]
    pub fn progress(&self) -> Progress {
        *self.0.progress.borrow()
    }

    /// Every change of leadership from now on; the first is what holds now.
    #[must_use]
    pub fn leaderships(&self) -> Leaderships {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut listeners = lock(&self.0.listeners);
        // The other end is here.
        let _ = sender.send(listeners.now);
        if !listeners.ended {
            listeners.senders.push(sender);
        }
        Leaderships(receiver)
    }

    /// Waits until the group serves and the state has everything that was committed when this was called: the node asks
    /// the leader. None when the node ends before.
    ///
    /// A Multi-Paxos node that does not lead cannot ask. There this waits for [`Progress::is_ready`] alone, and what was
    /// committed under the same leader while the node was down may still be missing.
    pub async fn wait_until_ready(&self) -> Option<Progress> {
        let ready = self.wait_until(Progress::is_ready).await?;
        match self.0.questions.ask().await? {
            Committed::OnlyLeaderKnows => Some(ready),
            Committed::Through(index) => {
                let has_all = |now: &Progress| now.is_ready() && now.applied >= index;
                self.wait_until(has_all).await
            }
        }
    }

    /// Waits until the state has everything up to `index`. None when the node ends before.
    pub async fn wait_until_applied(&self, index: Index) -> Option<Progress> {
        self.wait_until(|progress| progress.applied >= index).await
    }

    async fn wait_until(&self, holds: impl Fn(&Progress) -> bool) -> Option<Progress> {
        let mut progress = self.0.progress.subscribe();
        loop {
            let now = *progress.borrow_and_update();
            if holds(&now) {
                return Some(now);
            }
            if lock(&self.0.listeners).ended || progress.changed().await.is_err() {
                return None;
            }
        }
    }

    fn lead(&self, leadership: Leadership) {
        let mut listeners = lock(&self.0.listeners);
        listeners.now = leadership;
        listeners
            .senders
            .retain(|listener| listener.send(leadership).is_ok());
    }

    fn end(&self) {
        let mut listeners = lock(&self.0.listeners);
        listeners.ended = true;
        listeners.senders.clear();
        drop(listeners);
        self.0.questions.end();
        self.0.progress.send_modify(|_| {});
    }
}

/// A state machine's service at a real node. Give it to [`start_with`](super::start_with).
pub struct Replica<S> {
    service: LogService<S>,
    node: NodeId,
    watch: ReplicaWatch,
    progress: Progress,
    readiness: Readiness,
    sessions_max: Arc<AtomicUsize>,
}

impl<S> fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica")
            .field("progress", &self.progress)
            .finish_non_exhaustive()
    }
}

impl<S> Drop for Replica<S> {
    fn drop(&mut self) {
        self.watch.end();
    }
}

impl<S: StateMachine + 'static> Replica<S> {
    /// An empty state at `node`, and how to watch it.
    pub fn new(node: NodeId, machine: S, limits: Limits) -> (Self, ReplicaWatch) {
        let leadership = Leadership {
            epoch: Epoch::ZERO,
            leader: None,
        };
        let progress = Progress {
            applied: Index::ZERO,
            epoch: Epoch::ZERO,
            leadership,
        };
        let watch = ReplicaWatch(Arc::new(Shared {
            progress: watch::Sender::new(progress),
            listeners: Mutex::new(Listeners {
                now: leadership,
                senders: Vec::new(),
                ended: false,
            }),
            questions: Questions::default(),
        }));
        let replica = Self {
            service: LogService::new(node, machine, limits),
            node,
            watch: watch.clone(),
            progress,
            readiness: Readiness::default(),
            sessions_max: Arc::new(AtomicUsize::new(limits.sessions_max)),
        };
        (replica, watch)
    }

    /// How many sessions the replica keeps. What is put there before it applies its first entry counts in place of its limits;
    /// later it is what a snapshot says from which it was restored.
    pub fn sessions_max(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.sessions_max)
    }

    /// The state machine, for checks before the node starts.
    #[doc(hidden)]
    pub const fn machine_mut(&mut self) -> &mut S {
        self.service.machine_mut()
    }

    fn tell(&mut self) {
        if self.progress.epoch == self.progress.leadership.epoch {
            self.readiness.settle();
        }
        self.watch.0.progress.send_replace(self.progress);
    }
}

impl<S, P> Service<P> for Replica<S>
where
    S: StateMachine + 'static,
    P: Protocol<Request = Request, Event = Event>,
{
    fn woken_by(&mut self, waker: Waker) {
        self.watch.0.questions.wakes(waker);
    }

    fn only_reads(&self, call: &Call) -> bool {
        Service::<P>::only_reads(&self.service, call)
    }

    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<P>) {
        self.service.call(now, call, out);
    }

    fn event(&mut self, now: Time, event: Event, out: &mut Outbox<P>) {
        match event {
            Event::LeaderChanged { epoch, leader } => {
                let leadership = Leadership { epoch, leader };
                self.service.event(now, event, out);
                if leadership != self.progress.leadership {
                    self.progress.leadership = leadership;
                    self.readiness.owe(now, leader == Some(self.node));
                    self.watch.lead(leadership);
                    self.tell();
                }
            }
            Event::Committed(run) => {
                let (applied, epoch) = (run.last(), run.epoch());
                if self.progress.applied == Index::ZERO {
                    self.service
                        .set_sessions_max(self.sessions_max.load(SeqCst));
                }
                self.service.event(now, Event::Committed(run), out);
                (self.progress.applied, self.progress.epoch) = (applied, epoch);
                self.tell();
            }
            Event::ReadReady { token, index } if self.readiness.answered(token, index) => {}
            Event::Rejected {
                token: Some(token),
                ref reason,
            } if self.readiness.rejected(
                (now, self.node),
                (token, reason),
                &self.watch.0.questions,
            ) => {}
            event => self.service.event(now, event, out),
        }
    }

    fn manage(&mut self, now: Time, id: CallId, what: Manage, out: &mut Outbox<P>) {
        self.service.manage(now, id, what, out);
    }

    fn snapshot(&mut self, now: Time, report: SnapshotReport, out: &mut Outbox<P>) {
        let restored = match &report {
            SnapshotReport::Opened { manifest, .. } => Some((manifest.index, manifest.epoch)),
            _ => None,
        };
        Service::<P>::snapshot(&mut self.service, now, report, out);
        if let Some((applied, epoch)) = restored
            && Service::<P>::failure(&self.service).is_none()
        {
            (self.progress.applied, self.progress.epoch) = (applied, epoch);
            self.sessions_max.store(self.service.sessions_max(), SeqCst);
            self.tell();
        }
    }

    fn keep_snapshot(&mut self, now: Time, out: &mut Outbox<P>) {
        self.service.keep_snapshot(now, out);
    }

    fn shorten_log(&mut self, now: Time, out: &mut Outbox<P>) {
        self.service.shorten_log(now, out);
    }

    fn set_snapshot_bytes(&mut self, bytes: usize) {
        Service::<P>::set_snapshot_bytes(&mut self.service, bytes);
    }

    fn set_checker(&mut self, checker: Arc<dyn Checker>) {
        Service::<P>::set_checker(&mut self.service, checker);
    }

    fn applied(&self) -> Option<Index> {
        Service::<P>::applied(&self.service)
    }

    fn applying(&self) -> Option<Applying> {
        Service::<P>::applying(&self.service)
    }

    fn failure(&self) -> Option<&str> {
        Service::<P>::failure(&self.service)
    }

    fn next_wake(&self) -> Option<Time> {
        self.readiness.next_wake(&self.watch.0.questions)
    }

    fn wake(&mut self, now: Time, out: &mut Outbox<P>) {
        let questions = &self.watch.0.questions;
        self.readiness.wake(now, questions, &mut out.requests);
    }

    fn abandon(&mut self, now: Time, id: CallId, out: &mut Outbox<P>) {
        self.service.abandon(now, id, out);
    }
}
