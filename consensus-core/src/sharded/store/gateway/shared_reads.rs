//! Concurrent reads of the same keys share their result.
//!
//! A read is small, so admission cannot tell what its reply will cost. If every reader of a hot key
//! fetched a large value, the copies would fill the link from the shard for minutes, ahead of the
//! reply to the write that replaces the value. So only a few such reads run at a time, and each also
//! serves the calls that arrived before it started. That is linearizable: it runs within their duration.

use super::{Gateway, GatewayOutput, KnownValues, Task};
use crate::{Time, service::Answer};
use alloc::{collections::BTreeSet, vec::Vec};
use bytes::Bytes;
use core::time::Duration;

/// The starts are spread evenly, so a call waits for at most this fraction of a read's latency.
const RUNNING_READS_MAX: u32 = 4;

#[derive(Clone, Copy, Debug)]
struct RunningRead {
    call_number: u64,
    started_at: Time,
    /// The calls up to this number had arrived by then.
    last_served_number: u64,
}

/// The pending calls that read one list of keys.
#[derive(Debug, Default)]
pub(super) struct Readers {
    /// Oldest first.
    running: Vec<RunningRead>,
    waiting: BTreeSet<u64>,
    /// How long the latest of them ran. Other keys may be much nearer.
    latency: Option<Duration>,
    /// From the latest round of any of them.
    pub(super) known_values: KnownValues,
}

impl Gateway {
    /// Holds a read back if another one will serve it or is too recent, and returns whether it did.
    pub(super) fn hold_if_shared(&mut self, now: Time, call_number: u64) -> bool {
        let Some(call) = self.pending_calls.get_mut(&call_number) else {
            return false;
        };
        let Task::Read(read) = &mut call.task else {
            return false;
        };
        let Readers { running, waiting, latency, known_values } =
            self.readers.entry(read.body.clone()).or_default();
        if running.iter().any(|read| read.call_number == call_number) {
            return false;
        }
        let has_room = running.len() < RUNNING_READS_MAX as usize;
        let starts_at = match running.last() {
            None => now,
            Some(latest) if has_room && latest.last_served_number < call_number => {
                latest.started_at + latency.unwrap_or(self.read_latency) / RUNNING_READS_MAX
            }
            Some(_) => call.started_at + self.limits.timeout,
        };
        if starts_at <= now {
            waiting.remove(&call_number);
            read.known_values = known_values.clone();
            let last_served_number = self.last_id;
            running.push(RunningRead { call_number, started_at: now, last_served_number });
            return false;
        }
        if waiting.insert(call_number) {
            self.blocked_calls.insert(call.id);
        }
        self.schedule(call_number, starts_at);
        true
    }

    /// Responds to a read, and to the waiting calls that it serves.
    pub(super) fn respond_to_readers(
        &mut self,
        now: Time,
        call_number: u64,
        result: &Bytes,
        out: &mut GatewayOutput<'_>,
    ) {
        let mut served_numbers = Vec::new();
        if let Some(Task::Read(read)) = self.pending_calls.get(&call_number).map(|call| &call.task)
            && let Some(Readers { running, waiting, latency, .. }) =
                self.readers.get_mut(&read.body)
            && let Some(read) = running.iter().find(|read| read.call_number == call_number)
        {
            self.read_latency = *latency.insert(now.since(read.started_at));
            served_numbers.extend(waiting.range(..=read.last_served_number));
        }
        for call_number in served_numbers.into_iter().chain([call_number]) {
            self.respond(call_number, Answer::Done(result.clone()), out);
        }
    }

    /// Forgets a read that has ended, and wakes the oldest call that no running read serves.
    /// An older one would give up the result that it is about to get.
    pub(super) fn remove_reader(&mut self, body: &Bytes, call_number: u64) {
        let Some(Readers { running, waiting, .. }) = self.readers.get_mut(body) else {
            return;
        };
        running.retain(|read| read.call_number != call_number);
        waiting.remove(&call_number);
        let first_unserved = running.last().map_or(0, |latest| latest.last_served_number + 1);
        match waiting.range(first_unserved..).next() {
            Some(&oldest_number) => self.schedule(oldest_number, Time::ZERO),
            None if running.is_empty() => drop(self.readers.remove(body)),
            None => {}
        }
    }
}
