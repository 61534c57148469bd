//! The futures of a connection's calls. Unlike `FuturesUnordered`, the set reuses their allocations,
//! polls a new future while it is still cached, and links no future to its neighbours.

use consensus_core::prefetch::{BATCH_LEN, load, starts_batch};
use std::{
    collections::VecDeque,
    future::poll_fn,
    mem,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::AcqRel},
    },
    task::{Context, Poll, Wake, Waker},
};

#[derive(Default)]
struct WokenSlots {
    indexes: VecDeque<usize>,
    /// The task that waits in [`CallSet::next`].
    task: Option<Waker>,
}

fn lock(woken: &Mutex<WokenSlots>) -> MutexGuard<'_, WokenSlots> {
    woken.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A waker that outlives its future only causes a spurious poll of the slot's next one.
struct SlotWaker {
    index: usize,
    is_queued: AtomicBool,
    woken: Arc<Mutex<WokenSlots>>,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        if self.is_queued.swap(true, AcqRel) {
            return;
        }
        let mut woken = lock(&self.woken);
        woken.indexes.push_back(self.index);
        let task = woken.task.take();
        drop(woken);
        if let Some(task) = task {
            task.wake();
        }
    }
}

struct Slot<F> {
    future: Pin<Box<Option<F>>>,
    waker: Arc<SlotWaker>,
}

pub(crate) struct CallSet<F> {
    slots: Vec<Slot<F>>,
    free_slots: Vec<usize>,
    woken: Arc<Mutex<WokenSlots>>,
    /// The slots that were taken from `woken` and have not been polled yet.
    due_slots: VecDeque<usize>,
    /// The most futures at a time since the set was last empty.
    peak_len: usize,
}

impl<F: Future> CallSet<F> {
    pub(crate) fn new() -> Self {
        Self {
            slots: Vec::new(),
            free_slots: Vec::new(),
            woken: Arc::default(),
            due_slots: VecDeque::new(),
            peak_len: 0,
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Polls `future` once, and keeps it unless it is ready.
    #[inline]
    pub(crate) fn start(&mut self, future: F) -> Option<F::Output> {
        self.prefetch(self.free_slots.iter().rev());
        let index = self.free_slots.pop().unwrap_or_else(|| self.add_slot());
        self.peak_len = self.peak_len.max(self.len());
        self.slots[index].future.set(Some(future));
        self.poll_slot(index)
    }

    #[inline]
    fn prefetch<'a>(&self, next_indexes: impl ExactSizeIterator<Item = &'a usize>) {
        if starts_batch(next_indexes.len()) {
            for slot in next_indexes.take(BATCH_LEN).filter_map(|index| self.slots.get(*index)) {
                load((slot.future.is_some(), slot.waker.index, Arc::strong_count(&slot.waker)));
            }
        }
    }

    fn add_slot(&mut self) -> usize {
        let index = self.slots.len();
        let woken = Arc::clone(&self.woken);
        let waker = Arc::new(SlotWaker { index, is_queued: AtomicBool::new(false), woken });
        self.slots.push(Slot { future: Box::pin(None), waker });
        index
    }

    /// Waits for a future to complete. Cancel safe.
    pub(crate) fn next(&mut self) -> impl Future<Output = F::Output> {
        poll_fn(|context| {
            if let Some(output) = self.try_next() {
                return Poll::Ready(output);
            }
            let mut woken = lock(&self.woken);
            if woken.indexes.is_empty() {
                woken.task = Some(context.waker().clone());
            } else {
                // Yield, so that a future that keeps waking itself cannot block the thread.
                drop(woken);
                context.waker().wake_by_ref();
            }
            Poll::Pending
        })
    }

    /// Polls woken futures until one completes.
    pub(crate) fn try_next(&mut self) -> Option<F::Output> {
        if self.due_slots.is_empty() {
            mem::swap(&mut self.due_slots, &mut lock(&self.woken).indexes);
        }
        while let Some(index) = self.due_slots.pop_front() {
            self.prefetch(self.due_slots.iter());
            if let Some(slot) = self.slots.get(index)
                && slot.waker.is_queued.swap(false, AcqRel)
                && let Some(output) = self.poll_slot(index)
            {
                return Some(output);
            }
        }
        None
    }

    fn poll_slot(&mut self, index: usize) -> Option<F::Output> {
        let slot = &mut self.slots[index];
        let waker = Waker::from(Arc::clone(&slot.waker));
        let future = slot.future.as_mut().as_pin_mut()?;
        let Poll::Ready(output) = future.poll(&mut Context::from_waker(&waker)) else {
            return None;
        };
        slot.future.set(None);
        self.free_slots.push(index);
        if self.is_empty() {
            // Give back the memory of an earlier burst.
            self.slots.truncate(4 * mem::take(&mut self.peak_len));
            self.free_slots.clear();
            self.free_slots.extend((0..self.slots.len()).rev());
        }
        Some(output)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn calls_complete_in_any_order_and_a_burst_leaves_no_slots_behind() {
        let mut calls = CallSet::new();
        for (call_count, slot_count) in [(100, 100), (100, 100), (1, 4)] {
            let (senders, receivers): (Vec<_>, Vec<_>) =
                (0..call_count).map(|_| oneshot::channel()).unzip();
            assert!(receivers.into_iter().all(|receiver| calls.start(receiver).is_none()));
            for (number, sender) in senders.into_iter().enumerate().rev() {
                tokio::spawn(async move { sender.send(number) });
                assert_eq!(calls.next().await, Ok(number));
                assert_eq!(calls.len(), number);
            }
            assert_eq!(calls.slots.len(), slot_count);
        }
    }

    #[test]
    fn a_future_that_wakes_itself_yields_and_its_last_wakeup_is_harmless() {
        let mut calls = CallSet::new();
        for _ in 0..2 {
            let mut poll_count = 0;
            let restless = poll_fn(move |context| {
                context.waker().wake_by_ref();
                context.waker().wake_by_ref();
                poll_count += 1;
                if poll_count == 3 { Poll::Ready(()) } else { Poll::Pending }
            });
            assert_eq!(calls.start(restless), None);
            assert_eq!(calls.next().now_or_never(), None);
            assert_eq!(calls.next().now_or_never(), Some(()));
        }
        assert_eq!(calls.try_next(), None);
    }
}
