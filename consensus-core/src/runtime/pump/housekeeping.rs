//! Periodic work between batches: publishing the status, and keeping the log short.

use crate::{
    Algorithm, Input, Lsn, NodeId, Time,
    runtime::{
        disk::{
            snapshots::Position,
            space::{RewriteSchedule, SpaceGuard},
        },
        network::transport::Transport,
        pump::{Pump, ServicePlacement},
    },
    service::Compaction,
};
use alloc::string::String;
use core::time::Duration;
use std::sync::atomic::Ordering::SeqCst;

/// Bytes of records after which the disk is asked whether its log is too long.
const RECLAIM_CHECK_BYTES: u64 = 1 << 20;
/// A sleeping node defers this work by up to this long, in case something else wakes it, such as
/// the next heartbeat. Waking a thread costs more than the work itself.
const WAKEUP_SLACK: Duration = Duration::from_millis(60);

/// Minimum interval between two snapshot requests.
const SNAPSHOT_REQUEST_INTERVAL: Duration = Duration::from_secs(60);

/// A group that writes less than [`RECLAIM_CHECK_BYTES`] in this period is quiet.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// The state of the periodic work.
#[derive(Default)]
pub(in crate::runtime) struct Housekeeping {
    /// Whether anything has happened since the last run.
    pub(in crate::runtime) is_dirty: bool,
    pub(in crate::runtime) due_at: Time,
    /// Bytes submitted to the disk as of the last run.
    pub(in crate::runtime) appended_bytes: u64,
    /// The leader as of the last run. A change is published immediately, because it is used to
    /// measure outages.
    pub(in crate::runtime) leader: Option<NodeId>,
    /// The last known leader.
    pub(in crate::runtime) last_leader: Option<NodeId>,
    /// A hung service has been logged.
    pub(in crate::runtime) is_service_hung: bool,
    /// The protocol warning that was logged last.
    pub(in crate::runtime) last_warning: Option<String>,
    pub(in crate::runtime) space: SpaceGuard,
    pub(in crate::runtime) rewrites: RewriteSchedule,
    /// When a snapshot was last requested.
    snapshot_requested_at: Option<Time>,
    /// The start of the current measurement of the write rate, and the bytes written by then.
    rate_sample: Option<(Time, u64)>,
}

impl Housekeeping {
    /// When the next run is due. `None` while the node is idle.
    pub(in crate::runtime) fn next_due(&self) -> Option<Time> {
        self.is_dirty.then_some(self.due_at)
    }

    /// Whether the group, which has written `appended_bytes` bytes in total, writes almost nothing. Call
    /// this periodically.
    pub(in crate::runtime) fn is_quiet(&mut self, now: Time, appended_bytes: u64) -> bool {
        let (sampled_at, sampled_bytes) = *self.rate_sample.get_or_insert((now, appended_bytes));
        if now.since(sampled_at) < QUIET_PERIOD {
            return false;
        }
        self.rate_sample = Some((now, appended_bytes));
        appended_bytes - sampled_bytes < RECLAIM_CHECK_BYTES
    }

    /// Resets the rate limit on snapshot requests, because the last snapshot has shortened the log.
    pub(in crate::runtime) fn reset_snapshot_rate_limit(&mut self) {
        (self.snapshot_requested_at, self.rate_sample) = (None, None);
    }

    /// Whether a snapshot may be requested now. If so, records the request.
    pub(in crate::runtime) fn try_request_snapshot(&mut self, now: Time) -> bool {
        let may_request = self
            .snapshot_requested_at
            .is_none_or(|requested_at| now.since(requested_at) >= SNAPSHOT_REQUEST_INTERVAL);
        if may_request {
            self.snapshot_requested_at = Some(now);
        }
        may_request
    }

    /// When a node wakes only for this work.
    pub(in crate::runtime) fn wakeup_deadline(&self) -> Option<Time> {
        match self.space.are_writes_paused {
            true => self.next_due(),
            false => self.next_due().map(|due_at| due_at + WAKEUP_SLACK),
        }
    }

    /// Makes the work due immediately.
    pub(in crate::runtime) fn make_due(&mut self) {
        (self.is_dirty, self.due_at) = (true, Time::ZERO);
    }

    pub(in crate::runtime) fn is_due(
        &self,
        now: Time,
        appended_bytes: u64,
        leader: Option<NodeId>,
    ) -> bool {
        let check_interval_bytes = self.space.check_interval_bytes.unwrap_or(RECLAIM_CHECK_BYTES);
        appended_bytes >= self.appended_bytes + check_interval_bytes.min(RECLAIM_CHECK_BYTES)
            || leader != self.leader
            || self.next_due().is_some_and(|due_at| due_at <= now)
    }
}

impl<A: Algorithm, T: Transport<A::Message>> Pump<A, T> {
    /// Publishes a status and asks the disk whether its log is too long.
    pub(in crate::runtime) fn run_housekeeping(&mut self, now: Time) {
        self.log_leader_change(now);
        self.check_service_hang(now);
        self.log_warning();
        let housekeeping = &mut self.housekeeping;
        housekeeping.due_at = now + self.options.status_every;
        housekeeping.appended_bytes = self.record_writer.submitted_bytes;
        housekeeping.leader = self.protocol.leader();
        housekeeping.last_leader = housekeeping.leader.or(housekeeping.last_leader);
        let schedules_rewrites = self.schedules_rewrites();
        let reclaim_request = self.record_writer.disk.reclaim(self.record_writer.reports.group());
        match reclaim_request {
            Some(before_lsn) if !schedules_rewrites => self.shorten_log(now, before_lsn),
            // In a shared log, other groups may make the next snapshot due a moment later, so the
            // rate limit stays.
            None if !self.record_writer.disk.is_shared() => {
                self.housekeeping.reset_snapshot_rate_limit()
            }
            _ => {}
        }
        if let Some(snapshot_store) = &self.snapshot_store {
            let (produced_position, completed_position) = self.output_positions();
            while let Some(id) = self.snapshot_dependency.update(
                self.protocol.snapshot(),
                produced_position,
                completed_position,
            ) {
                snapshot_store.rests_on(id);
            }
        }
        self.reserve_compaction_space(now, schedules_rewrites);
        self.publish_status(now);
    }

    /// Returns the records and events that the protocol has produced, and those that are durable or
    /// handled by the service.
    fn output_positions(&self) -> (Position, Position) {
        let unhandled_event_count = match &self.service_placement {
            // This service handles events synchronously.
            ServicePlacement::Inline(_) => 0,
            ServicePlacement::OwnTask(channel, _) => {
                channel.pending_event_count.load(SeqCst) as u64
            }
        };
        let pending_event_count = self.outbound.events.len() + self.effects.events.len();
        let produced_position = Position {
            record_lsn: self.effects.last(),
            event_count: self.events_delivered + pending_event_count as u64,
        };
        let completed_position = Position {
            record_lsn: self.gate.durable(),
            event_count: self.events_delivered - unhandled_event_count,
        };
        (produced_position, completed_position)
    }

    /// Asks the protocol to release the records before `before_lsn`.
    pub(in crate::runtime) fn shorten_log(&mut self, now: Time, before_lsn: Lsn) {
        let covers_all_records = before_lsn > self.effects.last();
        self.protocol.handle(now, Input::Reclaim(before_lsn), &mut self.effects);
        let Some(reports) = &self.snapshot_reports else {
            return;
        };
        if self.effects.release_before >= Some(before_lsn) {
            return;
        }
        // Shards decide for themselves when a quiet one is worth rewriting.
        let has_checkpoints = matches!(reports.compaction(), Some(Compaction::Checkpoint { .. }));
        if has_checkpoints || self.housekeeping.space.times_compactions {
            return;
        }
        // Only a snapshot releases entries of a replicated log, and a quiet group takes its next
        // one too late. The log grows meanwhile through other groups, or through the group's own
        // records, which take a sector each. But if a group has the log to itself and its state is
        // larger than the log, a snapshot would write more than it frees.
        let disk = &self.record_writer.disk;
        let is_snapshot_worthwhile = disk.is_shared()
            || disk.length().is_none_or(|log_bytes| log_bytes > reports.snapshot_bytes());
        let is_snapshot_due = is_snapshot_worthwhile
            && (covers_all_records
                || self.housekeeping.is_quiet(now, self.record_writer.submitted_bytes));
        // A service that does not report the size of its next snapshot has no room kept for it. Take
        // that snapshot early: at worst it is as large as the last one plus the whole log.
        let needed_bytes = reports.snapshot_bytes() + disk.length().unwrap_or(0);
        let lacks_space = || {
            !self.housekeeping.space.is_active
                && disk
                    .free()
                    .is_some_and(|free_bytes| free_bytes < needed_bytes + needed_bytes / 4)
        };
        if (is_snapshot_due || lacks_space()) && self.housekeeping.try_request_snapshot(now) {
            reports.request_compaction();
        }
    }
}
