//! What the groups of a host have open together. They share its links and its disk.

use super::{CallQueue, work::Work};
use alloc::sync::{Arc, Weak};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// For each kind of call, the open bytes of all windows. Each holds a weak reference while it has open calls.
#[derive(Clone, Debug, Default)]
pub(in crate::runtime) struct BusyWindows([Arc<AtomicU64>; 3]);

impl BusyWindows {
    /// One group's queues for writes, reads and the openings of sessions, in this order.
    pub(in crate::runtime) fn new_queues(&self) -> [CallQueue; 3] {
        let share = |total_bytes| HostShare { total_bytes, busy_mark: None, own_bytes: 0 };
        self.0.clone().map(share).map(CallQueue::new)
    }
}

/// One window's part of [`BusyWindows`].
#[derive(Debug, Default)]
pub(super) struct HostShare {
    total_bytes: Arc<AtomicU64>,
    busy_mark: Option<Weak<AtomicU64>>,
    own_bytes: u64,
}

impl HostShare {
    pub(super) fn set_open(&mut self, open: Work) {
        self.total_bytes.fetch_add((open.bytes as u64).wrapping_sub(self.own_bytes), Relaxed);
        self.own_bytes = open.bytes as u64;
        if self.busy_mark.is_some() != (open.calls > 0.0) {
            self.busy_mark = (open.calls > 0.0).then(|| Arc::downgrade(&self.total_bytes));
        }
    }

    /// The number of windows with open calls, and at least one.
    pub(super) fn sharer_count(&self) -> usize {
        Arc::weak_count(&self.total_bytes).max(1)
    }

    pub(super) fn total_bytes(&self) -> f64 {
        self.total_bytes.load(Relaxed) as f64
    }
}

impl Drop for HostShare {
    fn drop(&mut self) {
        self.set_open(Work::default());
    }
}
