//! Command queue from the driver's thread to the writer's.
//!
//! All of the writer's waits are here. On a thread they block. In a simulation they yield until the
//! next tick and check again.

use super::super::Append;
use crate::{
    GroupId, Lsn,
    platform::{self, Simulated},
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
    Append(Append),
    /// Records that take the place of all before them.
    Anew(Append),
    Release(GroupId, Lsn),
}

impl Command {
    pub(super) const fn group(&self) -> GroupId {
        match self {
            Self::Append(append) | Self::Anew(append) => append.group,
            Self::Release(group, _) => *group,
        }
    }

    /// Bytes of its records.
    pub(super) const fn bytes(&self) -> usize {
        match self {
            Self::Append(append) | Self::Anew(append) => append.bytes.len(),
            Self::Release(..) => 0,
        }
    }
}

#[derive(Debug, Default)]
struct Inner {
    commands: Vec<Command>,
    /// One of them is forced: messages or events wait for it.
    forced: bool,
    /// Since when the oldest has been here; kept only while none is forced.
    since: Option<Instant>,
    stopping: bool,
    /// The writer has something to do that is no command.
    called: bool,
    /// What comes is dropped: something before it was not written.
    closed: bool,
    asleep: bool,
}

/// What the writer wakes up for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wake {
    /// There are commands.
    Work,
    /// The time given has come.
    Timer,
    /// What the log is to say of itself has changed.
    Called,
    /// Nothing more will come, and nothing is left.
    Stop,
}

/// Shared by the two threads.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    inner: Mutex<Inner>,
    wake: Condvar,
    backlog: AtomicUsize,
    syncs: AtomicU64,
    /// Bytes of all segments.
    length: AtomicU64,
    long: AtomicBool,
    forbids_downgrade: AtomicBool,
    reclaim: Mutex<BTreeMap<GroupId, Lsn>>,
    /// Buffers of large batches that are on disk.
    spare: Mutex<Vec<Vec<u8>>>,
    simulated: Option<Arc<dyn Simulated>>,
    /// The simulation's only thread is waiting for the writer, so virtual time cannot advance.
    is_urgent: AtomicBool,
}

/// So many buffers of at most so many bytes are kept.
const SPARES: usize = 2;
const SPARE_BYTES: usize = 4 << 20;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing panics while it holds one of these.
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

    /// Hands a command over. Wakes the writer only when it sleeps and has reason to look.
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

    /// Moves what is there to `commands`, without waiting.
    pub(super) fn take(&self, commands: &mut Vec<Command>) {
        let mut inner = locked(&self.inner);
        drain(&mut inner, commands);
    }

    /// Waits for forced commands, or for commands that have been here for `lazily`; or for `timer`;
    /// or for a call; or for the end. `commands` is empty and gets them.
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
            left if left.is_zero() || inner.stopping => Ok(()),
            left => Err(Some(left)),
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

    /// A group was written and synced.
    pub(super) fn synced(&self) {
        self.syncs.fetch_add(1, Ordering::Relaxed);
    }

    /// `bytes` are on disk.
    pub(super) fn written(&self, bytes: usize) {
        self.backlog.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Commands are dropped from now on.
    pub(super) fn close(&self) {
        let mut inner = locked(&self.inner);
        inner.closed = true;
        inner.commands = Vec::new();
    }

    /// Release 0.1.0 must not open this log any more: the writer says so on disk, before anything that is pushed from
    /// now on.
    pub(super) fn forbid_downgrade(&self) {
        self.forbids_downgrade.store(true, Ordering::Release);
        locked(&self.inner).called = true;
        self.wake.notify_one();
    }

    pub(super) fn forbids_downgrade(&self) -> bool {
        self.forbids_downgrade.load(Ordering::Acquire)
    }

    /// A buffer that was given back; an empty one where there is none.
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

    pub(super) fn length(&self) -> u64 {
        self.length.load(Ordering::Relaxed)
    }

    /// The log takes `length` bytes. `reclaim`: these groups are asked from now on, if they were not before.
    pub(super) fn set_length(&self, length: u64, reclaim: Option<BTreeMap<GroupId, Lsn>>) {
        self.length.store(length, Ordering::Relaxed);
        if let Some(reclaim) = reclaim {
            self.ask(|asked| *asked = reclaim);
        }
    }

    /// The group has done what it was asked for.
    pub(super) fn has_reclaimed(&self, group: GroupId) {
        self.ask(|asked| {
            asked.remove(&group);
        });
    }

    fn ask(&self, change: impl FnOnce(&mut BTreeMap<GroupId, Lsn>)) {
        let mut asked = locked(&self.reclaim);
        change(&mut asked);
        self.long.store(!asked.is_empty(), Ordering::Release);
    }

    pub(super) fn reclaim(&self, group: GroupId) -> Option<Lsn> {
        if !self.long.load(Ordering::Acquire) {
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
