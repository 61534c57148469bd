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
    pub(super) fn encoded_len(&self) -> u64 {
        let encoded_len = |append: &Append| GroupBuffer::encoded_len(append.count(), self.bytes());
        self.records().map_or(0, encoded_len)
    }
}

#[derive(Debug, Default)]
struct Inner {
    commands: Vec<Command>,
    /// A queued command is forced: messages or events wait for it.
    has_forced_command: bool,
    /// When the oldest command was queued. Set only while none is forced.
    oldest_queued_at: Option<Instant>,
    is_stopping: bool,
    /// The writer must update the identity file.
    needs_identity_update: bool,
    /// New commands are dropped, because an earlier one was not written.
    is_closed: bool,
    is_writer_asleep: bool,
}

/// Why the writer woke up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WakeReason {
    /// There are commands.
    Work,
    /// The timer has expired.
    Timer,
    /// The identity file needs an update.
    IdentityUpdate,
    /// The log is closing, and the queue is empty.
    Stop,
}

/// Shared by the two threads.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    inner: Mutex<Inner>,
    wakeup: Condvar,
    backlog_bytes: AtomicUsize,
    sync_count: AtomicU64,
    usage: Mutex<LogUsage>,
    needs_reclaim: AtomicBool,
    forbids_downgrade: AtomicBool,
    reclaim_requests: Mutex<BTreeMap<GroupId, Lsn>>,
    /// Recycled buffers of large batches that are already written.
    spare_buffers: Mutex<Vec<Vec<u8>>>,
    simulated: Option<Arc<dyn Simulated>>,
    /// The simulation's only thread is waiting for the writer, so virtual time cannot advance.
    is_urgent: AtomicBool,
}

/// The maximum number of recycled buffers, and below, the maximum size of each.
const SPARE_BUFFERS_MAX: usize = 2;
const SPARE_BUFFER_BYTES_MAX: usize = 4 << 20;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code panics while holding these locks.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Inbox {
    pub(super) fn new() -> Self {
        Self { simulated: platform::simulated(), ..Self::default() }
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
    pub(super) fn push(&self, command: Command, is_forced: bool, bytes: usize) {
        let mut inner = lock(&self.inner);
        if inner.is_closed {
            return;
        }
        self.backlog_bytes.fetch_add(bytes, Ordering::Relaxed);
        let was_empty = inner.commands.is_empty();
        inner.commands.push(command);
        let should_wake =
            inner.is_writer_asleep && (was_empty || (is_forced && !inner.has_forced_command));
        inner.has_forced_command |= is_forced;
        if was_empty && !is_forced {
            inner.oldest_queued_at = Some(self.now());
        }
        drop(inner);
        if should_wake {
            self.wakeup.notify_one();
        }
    }

    pub(super) fn stop(&self) {
        lock(&self.inner).is_stopping = true;
        self.wakeup.notify_one();
    }

    pub(super) fn is_stopping(&self) -> bool {
        lock(&self.inner).is_stopping
    }

    /// Drains the queue into `commands`, without waiting.
    pub(super) fn drain_into(&self, commands: &mut Vec<Command>) {
        let mut inner = lock(&self.inner);
        drain(&mut inner, commands);
    }

    /// Waits for a forced command, a command that has been queued for `lazy_timeout`, `timer_deadline`, an
    /// identity update, or shutdown. Due commands are moved into `commands`, which must be empty.
    pub(super) async fn wait(
        &self,
        commands: &mut Vec<Command>,
        lazy_timeout: Duration,
        timer_deadline: Option<Instant>,
    ) -> WakeReason {
        self.wait_for(|inner| {
            if core::mem::take(&mut inner.needs_identity_update) {
                return Ok(WakeReason::IdentityUpdate);
            }
            if inner.commands.is_empty() {
                if inner.is_stopping {
                    return Ok(WakeReason::Stop);
                }
            } else if inner.has_forced_command || inner.is_stopping || self.is_urgent() {
                drain(inner, commands);
                return Ok(WakeReason::Work);
            }
            let (lazy_deadline, now) = (
                inner.oldest_queued_at.map(|oldest_queued_at| oldest_queued_at + lazy_timeout),
                self.now(),
            );
            if lazy_deadline.is_some_and(|lazy_deadline| lazy_deadline <= now) {
                drain(inner, commands);
                return Ok(WakeReason::Work);
            }
            match [lazy_deadline, timer_deadline].into_iter().flatten().min() {
                Some(next_deadline) if next_deadline <= now => Ok(WakeReason::Timer),
                next_deadline => Err(next_deadline.map(|next_deadline| next_deadline - now)),
            }
        })
        .await
    }

    /// Waits for `duration`, or until the log is being closed.
    pub(super) async fn pause(&self, duration: Duration) {
        let deadline = self.now() + duration;
        self.wait_for(|inner| match deadline.saturating_duration_since(self.now()) {
            remaining if remaining.is_zero() || inner.is_stopping => Ok(()),
            remaining => Err(Some(remaining)),
        })
        .await;
    }

    /// Waits for as long as a simulated sync takes. Does nothing outside a simulation.
    pub(super) async fn simulate_sync_latency(&self) {
        if let Some(process) = self.simulated() {
            let deadline = self.now() + process.sync_latency();
            let is_sync_finished = || self.is_urgent() || deadline <= self.now();
            self.wait_for(|_| is_sync_finished().then_some(()).ok_or(None)).await;
        }
    }

    /// Waits until `check` returns `Ok`. Its `Err` is the time after which it must be called again
    /// even without a notification.
    async fn wait_for<T>(
        &self,
        mut check: impl FnMut(&mut Inner) -> Result<T, Option<Duration>>,
    ) -> T {
        poll_fn(|_| {
            let mut inner = lock(&self.inner);
            loop {
                let timeout = match check(&mut inner) {
                    Ok(value) => return Poll::Ready(value),
                    Err(_) if self.simulated.is_some() => return Poll::Pending,
                    Err(timeout) => timeout,
                };
                inner.is_writer_asleep = true;
                inner = match timeout {
                    None => self.wakeup.wait(inner).unwrap_or_else(PoisonError::into_inner),
                    Some(timeout) => {
                        let wait_result = self.wakeup.wait_timeout(inner, timeout);
                        wait_result.unwrap_or_else(PoisonError::into_inner).0
                    }
                };
                inner.is_writer_asleep = false;
            }
        })
        .await
    }

    pub(super) fn backlog(&self) -> usize {
        self.backlog_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn sync_count(&self) -> u64 {
        self.sync_count.load(Ordering::Relaxed)
    }

    /// Counts the sync of one write group.
    pub(super) fn count_sync(&self) {
        self.sync_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Subtracts `bytes`, which are now durable, from the backlog.
    pub(super) fn reduce_backlog(&self, bytes: usize) {
        self.backlog_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Commands are dropped from now on.
    pub(super) fn close(&self) {
        let mut inner = lock(&self.inner);
        inner.is_closed = true;
        inner.commands = Vec::new();
    }

    /// Asks the writer to mark the log as unreadable for release 0.1.0, before it writes any later
    /// command.
    pub(super) fn forbid_downgrade(&self) {
        self.forbids_downgrade.store(true, Ordering::Release);
        lock(&self.inner).needs_identity_update = true;
        self.wakeup.notify_one();
    }

    pub(super) fn forbids_downgrade(&self) -> bool {
        self.forbids_downgrade.load(Ordering::Acquire)
    }

    /// A recycled buffer, or an empty one.
    pub(super) fn take_spare_buffer(&self) -> Vec<u8> {
        lock(&self.spare_buffers).pop().unwrap_or_default()
    }

    /// Keeps a buffer for the next batch.
    pub(super) fn recycle_buffer(&self, buffer: Vec<u8>) {
        let mut spare_buffers = lock(&self.spare_buffers);
        if spare_buffers.len() < SPARE_BUFFERS_MAX && buffer.capacity() <= SPARE_BUFFER_BYTES_MAX {
            spare_buffers.push(buffer);
        }
    }

    pub(super) fn usage(&self) -> LogUsage {
        *lock(&self.usage)
    }

    pub(super) fn set_unused_bytes(&self, unused_bytes: u64) {
        lock(&self.usage).unused = unused_bytes;
    }

    /// Publishes the log's size in bytes and, if given, the groups that are asked to reclaim.
    pub(super) fn set_usage(
        &self,
        usage: LogUsage,
        reclaim_requests: Option<BTreeMap<GroupId, Lsn>>,
    ) {
        *lock(&self.usage) = usage;
        if let Some(reclaim_requests) = reclaim_requests {
            self.update_reclaim(|requests| *requests = reclaim_requests);
        }
    }

    /// Clears the request to reclaim, which `group` has fulfilled.
    pub(super) fn clear_reclaim_request(&self, group: GroupId) {
        self.update_reclaim(|requests| {
            requests.remove(&group);
        });
    }

    fn update_reclaim(&self, update_requests: impl FnOnce(&mut BTreeMap<GroupId, Lsn>)) {
        let mut requests = lock(&self.reclaim_requests);
        update_requests(&mut requests);
        self.needs_reclaim.store(!requests.is_empty(), Ordering::Release);
    }

    pub(super) fn reclaim_request(&self, group: GroupId) -> Option<Lsn> {
        if !self.needs_reclaim.load(Ordering::Acquire) {
            return None;
        }
        lock(&self.reclaim_requests).get(&group).copied()
    }
}

fn drain(inner: &mut Inner, commands: &mut Vec<Command>) {
    if commands.is_empty() {
        core::mem::swap(&mut inner.commands, commands);
    } else {
        commands.append(&mut inner.commands);
    }
    inner.has_forced_command = false;
    inner.oldest_queued_at = None;
}
