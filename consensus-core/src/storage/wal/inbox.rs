//! Command queue from the driver's thread to the writer's.
//!
//! All of the writer's waits are here. On a thread they block. In a simulation they yield until the
//! next tick and check again.

use super::{
    super::{Append, LogUsage},
    layout::GroupBuffer,
};
use crate::{
    GroupId, Lsn,
    platform::{self, Simulated},
    wire::Splices,
};
use core::{future::poll_fn, task::Poll};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
    vec::Vec,
};

#[derive(Debug)]
pub(super) enum Command {
    Append(Append, Splices),
    /// Records that replace all earlier ones of their group.
    Rewrite(Append),
    Release(GroupId, Lsn),
}

impl Command {
    pub(super) const fn group(&self) -> GroupId {
        match self {
            Self::Append(append, _) | Self::Rewrite(append) => append.group,
            Self::Release(group, _) => *group,
        }
    }

    /// Bytes of its records.
    pub(super) const fn bytes(&self) -> usize {
        match self {
            Self::Append(append, splices) => append.bytes.len() + splices.bytes(),
            Self::Rewrite(append) => append.bytes.len(),
            Self::Release(..) => 0,
        }
    }

    pub(super) const fn records(&self) -> Option<&Append> {
        match self {
            Self::Append(append, _) | Self::Rewrite(append) => Some(append),
            Self::Release(..) => None,
        }
    }

    /// The encoded size of its records in a write group.
    pub(super) fn cost(&self) -> u64 {
        let cost = |append: &Append| GroupBuffer::cost(append.count(), self.bytes());
        self.records().map_or(0, cost)
    }
}

#[derive(Debug, Default)]
struct Inner {
    commands: Vec<Command>,
    /// A queued command is forced: messages or events wait for it.
    forced: bool,
    /// When the oldest command was queued. Set only while none is forced.
    since: Option<Instant>,
    stopping: bool,
    /// The writer has work other than commands.
    called: bool,
    /// New commands are dropped, because an earlier one was not written.
    closed: bool,
    asleep: bool,
}

/// Why the writer woke up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wake {
    /// There are commands.
    Work,
    /// The timer has expired.
    Timer,
    /// The identity file needs an update.
    Called,
    /// The log is closing, and the queue is empty.
    Stop,
}

/// Shared by the two threads.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    inner: Mutex<Inner>,
    wake: Condvar,
    backlog: AtomicUsize,
    syncs: AtomicU64,
    usage: Mutex<LogUsage>,
    needs_reclaim: AtomicBool,
    forbids_downgrade: AtomicBool,
    reclaim: Mutex<BTreeMap<GroupId, Lsn>>,
    /// Recycled buffers of large batches that are already written.
    spare: Mutex<Vec<Vec<u8>>>,
    simulated: Option<Arc<dyn Simulated>>,
    /// The simulation's only thread is waiting for the writer, so virtual time cannot advance.
    is_urgent: AtomicBool,
}

/// The maximum number of recycled buffers, and below, the maximum size of each.
const SPARES: usize = 2;
const SPARE_BYTES: usize = 4 << 20;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code panics while holding these locks.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Inbox {
    pub(super) fn new() -> Self {
        Self {
            simulated: platform::simulated(),
            ..Self::default()
        }
    }

    pub(super) fn simulated(&self) -> Option<&dyn Simulated> {
        self.simulated.as_deref()
    }

    pub(super) fn set_urgent(&self, is_urgent: bool) {
        self.is_urgent.store(is_urgent, Ordering::Relaxed);
    }

    fn is_urgent(&self) -> bool {
        self.is_urgent.load(Ordering::Relaxed)
    }

    /// The writer's clock.
    pub(super) fn now(&self) -> Instant {
        self.simulated().map_or_else(Instant::now, Simulated::now)
    }

    /// Queues a command. Wakes the writer only if it sleeps and its deadline changes.
    pub(super) fn push(&self, command: Command, forced: bool, bytes: usize) {
        let mut inner = locked(&self.inner);
        if inner.closed {
            return;
        }
        self.backlog.fetch_add(bytes, Ordering::Relaxed);
        let first = inner.commands.is_empty();
        inner.commands.push(command);
        let wake = inner.asleep && (first || (forced && !inner.forced));
        inner.forced |= forced;
        if first && !forced {
            inner.since = Some(self.now());
        }
        drop(inner);
        if wake {
            self.wake.notify_one();
        }
    }

    pub(super) fn stop(&self) {
        locked(&self.inner).stopping = true;
        self.wake.notify_one();
    }

    pub(super) fn is_stopping(&self) -> bool {
        locked(&self.inner).stopping
    }

    /// Drains the queue into `commands`, without waiting.
    pub(super) fn take(&self, commands: &mut Vec<Command>) {
        let mut inner = locked(&self.inner);
        drain(&mut inner, commands);
    }

    /// Waits for a forced command, a command that has been queued for `lazily`, `timer`, an
    /// identity update, or shutdown. Due commands are moved into `commands`, which must be empty.
    pub(super) async fn wait(
        &self,
        commands: &mut Vec<Command>,
        lazily: Duration,
        timer: Option<Instant>,
    ) -> Wake {
        self.wait_for(|inner| {
            if core::mem::take(&mut inner.called) {
                return Ok(Wake::Called);
            }
            if inner.commands.is_empty() {
                if inner.stopping {
                    return Ok(Wake::Stop);
                }
            } else if inner.forced || inner.stopping || self.is_urgent() {
                drain(inner, commands);
                return Ok(Wake::Work);
            }
            let (due, now) = (inner.since.map(|since| since + lazily), self.now());
            if due.is_some_and(|due| due <= now) {
                drain(inner, commands);
                return Ok(Wake::Work);
            }
            match [due, timer].into_iter().flatten().min() {
                Some(next) if next <= now => Ok(Wake::Timer),
                next => Err(next.map(|next| next - now)),
            }
        })
        .await
    }

    /// Waits for `pause`, or until the log is being closed.
    pub(super) async fn pause(&self, pause: Duration) {
        let until = self.now() + pause;
        self.wait_for(|inner| match until.saturating_duration_since(self.now()) {
            remaining if remaining.is_zero() || inner.stopping => Ok(()),
            remaining => Err(Some(remaining)),
        })
        .await;
    }

    /// Waits for as long as a simulated sync takes. A real sync takes its time by itself.
    pub(super) async fn sync_latency(&self) {
        if let Some(process) = self.simulated() {
            let until = self.now() + process.sync_latency();
            let is_over = || self.is_urgent() || until <= self.now();
            self.wait_for(|_| is_over().then_some(()).ok_or(None)).await;
        }
    }

    /// Waits until `check` returns `Ok`. Its `Err` is the time after which it must be called again
    /// even without a notification.
    async fn wait_for<T>(
        &self,
        mut check: impl FnMut(&mut Inner) -> Result<T, Option<Duration>>,
    ) -> T {
        poll_fn(|_| {
            let mut inner = locked(&self.inner);
            loop {
                let timeout = match check(&mut inner) {
                    Ok(value) => return Poll::Ready(value),
                    Err(_) if self.simulated.is_some() => return Poll::Pending,
                    Err(timeout) => timeout,
                };
                inner.asleep = true;
                inner = match timeout {
                    None => self
                        .wake
                        .wait(inner)
                        .unwrap_or_else(PoisonError::into_inner),
                    Some(timeout) => {
                        let waited = self.wake.wait_timeout(inner, timeout);
                        waited.unwrap_or_else(PoisonError::into_inner).0
                    }
                };
                inner.asleep = false;
            }
        })
        .await
    }

    pub(super) fn backlog(&self) -> usize {
        self.backlog.load(Ordering::Relaxed)
    }

    pub(super) fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }

    /// Counts the sync of one write group.
    pub(super) fn synced(&self) {
        self.syncs.fetch_add(1, Ordering::Relaxed);
    }

    /// Subtracts `bytes`, which are now durable, from the backlog.
    pub(super) fn written(&self, bytes: usize) {
        self.backlog.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Commands are dropped from now on.
    pub(super) fn close(&self) {
        let mut inner = locked(&self.inner);
        inner.closed = true;
        inner.commands = Vec::new();
    }

    /// Asks the writer to mark the log as unreadable for release 0.1.0, before it writes any later
    /// command.
    pub(super) fn forbid_downgrade(&self) {
        self.forbids_downgrade.store(true, Ordering::Release);
        locked(&self.inner).called = true;
        self.wake.notify_one();
    }

    pub(super) fn forbids_downgrade(&self) -> bool {
        self.forbids_downgrade.load(Ordering::Acquire)
    }

    /// A recycled buffer, or an empty one.
    pub(super) fn spare(&self) -> Vec<u8> {
        locked(&self.spare).pop().unwrap_or_default()
    }

    /// Keeps a buffer for the next batch.
    pub(super) fn give_back(&self, buffer: Vec<u8>) {
        let mut spare = locked(&self.spare);
        if spare.len() < SPARES && buffer.capacity() <= SPARE_BYTES {
            spare.push(buffer);
        }
    }

    pub(super) fn usage(&self) -> LogUsage {
        *locked(&self.usage)
    }

    /// Publishes the log's size in bytes and, if given, the groups that are asked to reclaim.
    pub(super) fn set_usage(&self, usage: LogUsage, reclaim: Option<BTreeMap<GroupId, Lsn>>) {
        *locked(&self.usage) = usage;
        if let Some(reclaim) = reclaim {
            self.update_reclaim(|requests| *requests = reclaim);
        }
    }

    /// Clears the request to reclaim, which `group` has fulfilled.
    pub(super) fn has_reclaimed(&self, group: GroupId) {
        self.update_reclaim(|requests| {
            requests.remove(&group);
        });
    }

    fn update_reclaim(&self, change: impl FnOnce(&mut BTreeMap<GroupId, Lsn>)) {
        let mut requests = locked(&self.reclaim);
        change(&mut requests);
        self.needs_reclaim
            .store(!requests.is_empty(), Ordering::Release);
    }

    pub(super) fn reclaim(&self, group: GroupId) -> Option<Lsn> {
        if !self.needs_reclaim.load(Ordering::Acquire) {
            return None;
        }
        locked(&self.reclaim).get(&group).copied()
    }
}

fn drain(inner: &mut Inner, commands: &mut Vec<Command>) {
    if commands.is_empty() {
        core::mem::swap(&mut inner.commands, commands);
    } else {
        commands.append(&mut inner.commands);
    }
    inner.forced = false;
    inner.since = None;
}
