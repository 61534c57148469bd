//! Large transactions that begin with the same key take turns.
//!
//! Together they would abort each other, and each retry sends the values again. That fills the links,
//! so locks are held for longer, and hardly any commits. Here they hold no lock and use no link.

use super::{Gateway, PendingCall, RESEND_TIMEOUT, Task};
use crate::Time;
use alloc::collections::BTreeSet;
use bytes::Bytes;

/// The retry of a smaller transaction costs less than the round trip that a turn adds.
const LARGE_BYTES: usize = 16 << 10;

/// The pending large transactions of one key.
#[derive(Debug)]
pub(super) struct Writers {
    running: u64,
    waiting: BTreeSet<u64>,
    /// Whether a call has ended without its turn since the last turn began.
    has_lost_a_caller: bool,
}

impl PendingCall {
    /// The key for which this call takes turns, if it does.
    fn turn_key(&self) -> Option<&Bytes> {
        match &self.task {
            Task::Transact { steps, .. } if self.body_bytes >= LARGE_BYTES => {
                steps.first().map(|step| step.key())
            }
            _ => None,
        }
    }
}

impl Gateway {
    /// Holds a transaction back until its turn, and returns whether it did.
    pub(super) fn hold_until_turn(&mut self, now: Time, call_number: u64) -> bool {
        let Some(call) = self.pending_calls.get(&call_number) else {
            return false;
        };
        let Some(key) = call.turn_key() else {
            return false;
        };
        // The key shares the buffer of a large call, which the map may outlive.
        let writers = self.writers.entry(Bytes::copy_from_slice(key)).or_insert(Writers {
            running: call_number,
            waiting: BTreeSet::new(),
            has_lost_a_caller: false,
        });
        if writers.running == call_number {
            return false;
        }
        writers.waiting.insert(call_number);
        // Each time, the driver checks whether the caller has left.
        self.blocked_calls.insert(call.id);
        self.schedule(call_number, now + RESEND_TIMEOUT);
        true
    }

    /// Forgets a call that has ended, and passes on its turn.
    pub(super) fn remove_writer(&mut self, call: &PendingCall, call_number: u64) {
        let Some((key, writers)) =
            call.turn_key().and_then(|key| Some((key, self.writers.get_mut(key)?)))
        else {
            return;
        };
        if writers.running != call_number {
            writers.has_lost_a_caller |= writers.waiting.remove(&call_number);
            return;
        }
        // In a queue that outlasts its callers, only the newest call has time to finish.
        let next_number = match core::mem::take(&mut writers.has_lost_a_caller) {
            true => writers.waiting.pop_last(),
            false => writers.waiting.pop_first(),
        };
        match next_number {
            Some(number) => {
                writers.running = number;
                self.schedule(number, Time::ZERO);
            }
            None => drop(self.writers.remove(key)),
        }
    }
}
