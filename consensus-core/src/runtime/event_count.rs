//! Event count: producers wake the one consuming task once per sleep, not once per item.

use alloc::task::Wake;
use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, Ordering::SeqCst},
};
use tokio::sync::Notify;

/// An event count that wakes a single consumer task. Notifying an awake task costs one atomic load.
///
/// The consumer calls [`prepare_wait`](Self::prepare_wait), checks all its sources again, and only
/// then awaits [`wait`](Self::wait). A producer fills its source and then notifies. These steps are
/// sequentially consistent, so the later side sees the other's write, and no wakeup is lost.
#[derive(Debug, Default)]
pub(super) struct EventCount {
    is_waiting: AtomicBool,
    notify: Notify,
}

impl EventCount {
    /// Wakes the task if it sleeps or is about to.
    #[inline]
    pub(super) fn notify(&self) {
        if self.is_waiting.load(SeqCst) && self.is_waiting.swap(false, SeqCst) {
            self.notify.notify_one();
        }
    }

    /// Enables notifications. Check the sources after this call and before sleeping.
    pub(super) fn prepare_wait(&self) {
        self.is_waiting.store(true, SeqCst);
    }

    /// Whether a producer has notified since [`prepare_wait`](Self::prepare_wait).
    pub(super) fn was_notified(&self) -> bool {
        !self.is_waiting.load(SeqCst)
    }

    /// Disables notifications, because the task has found work.
    pub(super) fn cancel_wait(&self) {
        self.is_waiting.store(false, SeqCst);
    }

    /// Sleeps until a producer notifies. May wake spuriously.
    pub(super) async fn wait(&self) {
        self.notify.notified().await;
    }
}

impl Wake for EventCount {
    fn wake(self: Arc<Self>) {
        self.notify();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.notify();
    }
}

/// Locks `mutex`, ignoring poisoning. A panic stops its node by other means, and the guarded queues
/// are consistent between any two statements.
#[inline]
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
