//! The table of a node's pending calls. With one table per node, a whole batch of responses is
//! delivered under one lock, and a call needs no allocation of its own.

use crate::service::{Answer, CallId};
use alloc::vec::Vec;
use core::task::Waker;
use tokio::time::Instant;

/// A slab of pending calls. A [`CallId`] has the slot index in its low half and the slot's
/// generation in its high half, so a stale ID does not match a later call in the same slot.
#[derive(Debug, Default)]
pub(super) struct PendingCalls {
    entries: Vec<Entry>,
    free: Vec<u32>,
}

#[derive(Debug)]
struct Entry {
    generation: u32,
    accepted: Option<Instant>,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The slot is unused.
    Free,
    /// There is no response yet. Holds the caller's waker once it has polled.
    Waiting(Option<Waker>),
    /// The caller has not taken the response yet.
    Answered(Answer),
    /// The caller has stopped waiting, and the service has not been notified yet.
    Abandoned,
}

/// The data returned when a call completes.
#[derive(Debug)]
pub(super) struct CompletedCall {
    pub(super) waker: Option<Waker>,
    /// When the call was accepted, if it is timed.
    pub(super) accepted: Option<Instant>,
}

impl PendingCalls {
    /// Registers a call. `accepted` is the current time if the call is timed.
    pub(super) fn begin(&mut self, accepted: Option<Instant>) -> CallId {
        let state = State::Waiting(None);
        let index = match self.free.pop() {
            Some(index) => {
                let entry = &mut self.entries[index as usize];
                assert!(
                    matches!(entry.state, State::Free),
                    "a slot on the free list holds no call"
                );
                (entry.accepted, entry.state) = (accepted, state);
                index
            }
            None => {
                let index = u32::try_from(self.entries.len()).expect("open calls are bounded");
                self.entries.push(Entry {
                    generation: 1,
                    accepted,
                    state,
                });
                index
            }
        };
        CallId(u64::from(self.entries[index as usize].generation) << 32 | u64::from(index))
    }

    fn entry(&mut self, id: CallId) -> Option<&mut Entry> {
        let entry = self.entries.get_mut(index(id) as usize)?;
        (u64::from(entry.generation) == id.0 >> 32).then_some(entry)
    }

    fn end(&mut self, id: CallId) -> Option<State> {
        let entry = self.entry(id)?;
        // Invalidate the ID, so that a late response cannot reach the slot's next call.
        entry.generation = entry.generation.wrapping_add(1).max(1);
        let state = core::mem::replace(&mut entry.state, State::Free);
        self.free.push(index(id));
        Some(state)
    }

    /// For the caller: takes the response, or registers `waker` to be woken when it arrives.
    pub(super) fn poll(&mut self, id: CallId, waker: &Waker) -> Option<Answer> {
        if let Some(Entry {
            state: State::Waiting(waiting),
            ..
        }) = self.entry(id)
        {
            match waiting {
                Some(registered) => registered.clone_from(waker),
                None => *waiting = Some(waker.clone()),
            }
            return None;
        }
        match self.end(id) {
            Some(State::Answered(response)) => Some(response),
            _ => None,
        }
    }

    /// For a caller that stops waiting. Returns whether the service must be notified.
    pub(super) fn abandon(&mut self, id: CallId) -> bool {
        match self.entry(id) {
            Some(entry) if matches!(entry.state, State::Waiting(_)) => {
                entry.state = State::Abandoned;
                true
            }
            Some(_) => {
                self.end(id);
                false
            }
            None => false,
        }
    }

    /// For the service: stores the response. Returns `None` if the call has already completed.
    #[inline]
    pub(super) fn complete(&mut self, id: CallId, response: Answer) -> Option<CompletedCall> {
        let entry = self.entry(id)?;
        match &mut entry.state {
            State::Waiting(waker) => {
                let completion = CompletedCall {
                    waker: waker.take(),
                    accepted: entry.accepted,
                };
                entry.state = State::Answered(response);
                Some(completion)
            }
            State::Abandoned => {
                self.end(id);
                Some(CompletedCall {
                    waker: None,
                    accepted: None,
                })
            }
            State::Answered(_) | State::Free => None,
        }
    }

    /// For the service: frees an abandoned call after being notified of it. Returns `false` if the
    /// call has already completed.
    pub(super) fn release(&mut self, id: CallId) -> bool {
        let is_abandoned =
            |entry: &mut Entry| matches!(entry.state, State::Abandoned).then_some(());
        let is_open = self.entry(id).and_then(is_abandoned).is_some();
        if is_open {
            self.end(id);
        }
        is_open
    }

    /// The calls that are neither completed nor abandoned.
    pub(super) fn waiting(&self) -> Vec<CallId> {
        let is_waiting = |(_, entry): &(usize, &Entry)| matches!(entry.state, State::Waiting(_));
        let entries = self.entries.iter().enumerate().filter(is_waiting);
        entries
            .map(|(index, entry)| CallId(u64::from(entry.generation) << 32 | index as u64))
            .collect()
    }
}

const fn index(id: CallId) -> u32 {
    id.0 as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_is_over_is_never_taken_for_another_at_its_place() {
        let mut pending = PendingCalls::default();
        let old = pending.begin(None);
        assert!(pending.poll(old, Waker::noop()).is_none());
        assert!(pending.complete(old, Answer::Unknown).is_some());
        assert_eq!(pending.poll(old, Waker::noop()), Some(Answer::Unknown));
        let new = pending.begin(None);
        assert_eq!(index(old), index(new));
        assert!(pending.complete(old, Answer::Unknown).is_none());
        assert!(!pending.abandon(old) && !pending.release(old));
        assert_eq!(pending.waiting(), [new]);
    }

    #[test]
    fn an_abandoned_call_ends_once() {
        let mut pending = PendingCalls::default();
        let [abandoned, answered] = [(); 2].map(|()| pending.begin(None));
        assert!(pending.abandon(abandoned) && pending.abandon(answered));
        assert!(pending.waiting().is_empty());
        assert!(pending.release(abandoned) && !pending.release(abandoned));
        assert!(pending.complete(answered, Answer::Unknown).is_some());
        assert!(!pending.release(answered));
        let late_call = pending.begin(None);
        assert!(pending.complete(late_call, Answer::Unknown).is_some());
        assert!(!pending.abandon(late_call), "the service has done with it");
        assert_eq!(pending.free.len(), pending.entries.len());
    }
}
