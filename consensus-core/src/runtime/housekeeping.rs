//! Periodic work between batches: publishing the status, and keeping the log short.

use super::{
    pump::{Application, Pump},
    snapshots::Position,
    space::SpaceGuard,
    transport::Transport,
};
use crate::{Algorithm, Input, Lsn, NodeId, Time, service::Compaction};
use alloc::string::String;
use core::time::Duration;
use std::sync::atomic::Ordering::SeqCst;

/// Bytes of records after which the disk is asked whether its log is too long.
const RECLAIM_BYTES: u64 = 1 << 20;
/// A sleeping node defers this work by up to this long, in case something else wakes it, such as
/// the next heartbeat. Waking a thread costs more than the work itself.
const SLACK: Duration = Duration::from_millis(60);

/// Minimum interval between two snapshot requests.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(60);

/// A group that writes less than [`RECLAIM_BYTES`] in this period is quiet.
const QUIET: Duration = Duration::from_secs(5);

/// The state of the periodic work.
#[derive(Default)]
pub(super) struct Housekeeping {
    /// Whether anything has happened since the last run.
    pub(super) dirty: bool,
    pub(super) due: Time,
    /// Bytes submitted to the disk as of the last run.
    pub(super) appended: u64,
    /// The leader as of the last run. A change is published immediately, because it is used to
    /// measure outages.
    pub(super) leader: Option<NodeId>,
    /// The last known leader.
    pub(super) last_leader: Option<NodeId>,
    /// A hung service has been logged.
    pub(super) service_hangs: bool,
    /// The protocol warning that was logged last.
    pub(super) warned: Option<String>,
    pub(super) space: SpaceGuard,
    /// When a snapshot was last requested.
    snapshot_requested_at: Option<Time>,
    /// The start of the current measurement of the write rate, and the bytes written by then.
    rate_sample: Option<(Time, u64)>,
}

impl Housekeeping {
    /// When the next run is due. `None` while the node is idle.
    pub(super) fn next(&self) -> Option<Time> {
        self.dirty.then_some(self.due)
    }

    /// Whether the group, which has written `appended` bytes in total, writes almost nothing. Call
    /// this periodically.
    pub(super) fn is_quiet(&mut self, now: Time, appended: u64) -> bool {
        let (since, before) = *self.rate_sample.get_or_insert((now, appended));
        if now.since(since) < QUIET {
            return false;
        }
        self.rate_sample = Some((now, appended));
        appended - before < RECLAIM_BYTES
    }

    /// Resets the rate limit on snapshot requests, because the last snapshot has shortened the log.
    pub(super) fn log_is_short(&mut self) {
        (self.snapshot_requested_at, self.rate_sample) = (None, None);
    }

    /// Whether a snapshot may be requested now. If so, records the request.
    pub(super) fn may_ask_for_snapshot(&mut self, now: Time) -> bool {
        let may_request = self
            .snapshot_requested_at
            .is_none_or(|requested_at| now.since(requested_at) >= SNAPSHOT_WITHIN);
        if may_request {
            self.snapshot_requested_at = Some(now);
        }
        may_request
    }

    /// When a node wakes only for this work.
    pub(super) fn wake(&self) -> Option<Time> {
        match self.space.is_waiting {
            true => self.next(),
            false => self.next().map(|due| due + SLACK),
        }
    }

    /// Makes the work due immediately.
    pub(super) fn make_due(&mut self) {
        (self.dirty, self.due) = (true, Time::ZERO);
    }

    pub(super) fn is_due(&self, now: Time, appended: u64, leader: Option<NodeId>) -> bool {
        let step = self.space.step_bytes.unwrap_or(RECLAIM_BYTES);
        appended >= self.appended + step.min(RECLAIM_BYTES)
            || leader != self.leader
            || self.next().is_some_and(|due| due <= now)
    }
}

impl<A: Algorithm, T: Transport<A::Message>> Pump<A, T> {
    /// Publishes a status and asks the disk whether its log is too long.
    pub(super) fn run_housekeeping(&mut self, now: Time) {
        self.log_leader(now);
        self.log_service(now);
        self.log_warning();
        let housekeeping = &mut self.housekeeping;
        housekeeping.due = now + self.options.status_every;
        housekeeping.appended = self.records.bytes;
        housekeeping.leader = self.protocol.leader();
        housekeeping.last_leader = housekeeping.leader.or(housekeeping.last_leader);
        match self.records.disk.reclaim(self.records.reports.group()) {
            Some(before) => self.shorten_log(now, before),
            // In a shared log, other groups may make the next snapshot due a moment later, so the
            // rate limit stays.
            None if !self.records.disk.is_shared() => self.housekeeping.log_is_short(),
            None => {}
        }
        if let Some(snapshot_store) = &self.snapshot_store {
            let (last, done) = self.reached();
            while let Some(id) =
                self.snapshot_dependency
                    .update(self.protocol.snapshot(), last, done)
            {
                snapshot_store.rests_on(id);
            }
        }
        self.keep_room(now);
        self.publish(now);
    }

    /// Returns the records and events that the protocol has produced, and those that are durable or
    /// handled by the service.
    fn reached(&self) -> (Position, Position) {
        let waiting = match &self.application {
            // This service handles events synchronously.
            Application::Together(_) => 0,
            Application::Apart(channel, _) => channel.waiting.load(SeqCst) as u64,
        };
        let pending_events = self.outbound.events.len() + self.effects.events.len();
        let last = Position {
            record: self.effects.last(),
            events: self.events_delivered + pending_events as u64,
        };
        let done = Position {
            record: self.gate.durable(),
            events: self.events_delivered - waiting,
        };
        (last, done)
    }

    /// Asks the protocol to release the records before `before`.
    fn shorten_log(&mut self, now: Time, before: Lsn) {
        let is_old = before > self.effects.last();
        self.protocol
            .handle(now, Input::Reclaim(before), &mut self.effects);
        let Some(reports) = &self.reports else { return };
        if self.effects.release >= Some(before) {
            return;
        }
        // Shards decide for themselves when a quiet one is worth rewriting.
        let has_checkpoints = matches!(reports.compaction(), Some(Compaction::Checkpoint { .. }));
        if has_checkpoints || self.housekeeping.space.is_waiting {
            return;
        }
        // Only a snapshot releases entries of a replicated log, and a quiet group takes its next
        // one too late. The log grows meanwhile through other groups, or through the group's own
        // records, which take a sector each. But if a group has the log to itself and its state is
        // larger than the log, a snapshot would write more than it frees.
        let disk = &self.records.disk;
        let is_worthwhile =
            disk.is_shared() || disk.length().is_none_or(|length| length > reports.size());
        let is_due =
            is_worthwhile && (is_old || self.housekeeping.is_quiet(now, self.records.bytes));
        // A service that does not report the size of its next snapshot has no room kept for it. Take
        // that snapshot early: at worst it is as large as the last one plus the whole log.
        let needed = reports.size() + disk.length().unwrap_or(0);
        let lacks_space = || {
            !self.housekeeping.space.is_active
                && disk.free().is_some_and(|free| free < needed + needed / 4)
        };
        if (is_due || lacks_space()) && self.housekeeping.may_ask_for_snapshot(now) {
            reports.shorten_log();
        }
    }
}
