//! What the groups of a host have open together. They share its links and its disk.

use super::work::Work;
use alloc::sync::{Arc, Weak};
use core::{
    mem,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

/// One window's part of the open calls of one kind.
#[derive(Debug, Default)]
pub(super) struct HostShare {
    /// The open bytes of all windows. Each holds a weak reference while it has open calls.
    total_bytes: Arc<AtomicU64>,
    busy_mark: Option<Weak<AtomicU64>>,
    own_bytes: u64,
}

impl HostShare {
    pub(super) const fn new(total_bytes: Arc<AtomicU64>) -> Self {
        Self { total_bytes, busy_mark: None, own_bytes: 0 }
    }

    /// Notes what this window has open.
    pub(super) fn set(&mut self, open: Work) {
        let earlier_bytes = mem::replace(&mut self.own_bytes, open.bytes as u64);
        self.total_bytes.fetch_add(self.own_bytes.wrapping_sub(earlier_bytes), Relaxed);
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
        self.total_bytes.fetch_sub(self.own_bytes, Relaxed);
    }
}
