//! Periodic work, which is not done in every batch: publishing the status, and keeping the log short.

use super::{
    pump::{Application, Pump},
    snapshots::Reached,
    transport::Transport,
};
use crate::{Algorithm, Input, Lsn, NodeId, Time};
use alloc::string::String;
use core::time::Duration;
use std::sync::atomic::Ordering::SeqCst;

/// Bytes of records after which the disk is asked whether its log is too long.
const RECLAIM_BYTES: u64 = 1 << 20;
/// For so long a node that sleeps waits for something else to wake it, such as the next heartbeat: to wake a thread
/// takes longer than this work.
const SLACK: Duration = Duration::from_millis(60);

/// A snapshot that was asked for may take so long until it is asked for again.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(60);

/// A group that has written less than [`RECLAIM_BYTES`] for so long is quiet.
const QUIET: Duration = Duration::from_secs(5);

/// Periodic work, and when it was last done.
#[derive(Default)]
pub(super) struct Housekeeping {
    /// Whether anything has happened since the last time.
    pub(super) dirty: bool,
    pub(super) due: Time,
    /// Bytes handed to the disk by the last time.
    pub(super) appended: u64,
    /// The leader then: a change is published at once, because outages are measured by it.
    pub(super) leader: Option<NodeId>,
    /// The last one that was known.
    pub(super) led: Option<NodeId>,
    /// The log says that the service hangs.
    pub(super) service_hangs: bool,
    /// What the log has last warned of.
    pub(super) warned: Option<String>,
    /// When a snapshot was last asked for.
    asked: Option<Time>,
    /// When it was last looked how much the group writes, and how much it had written by then.
    looked: Option<(Time, u64)>,
}

impl Housekeeping {
    /// When it is due: not at all while nothing happens.
    pub(super) fn next(&self) -> Option<Time> {
        self.dirty.then_some(self.due)
    }

    /// Whether the group, which has written `appended` bytes in all, writes next to nothing. Called now and then.
    pub(super) fn is_quiet(&mut self, now: Time, appended: u64) -> bool {
        let (since, before) = *self.looked.get_or_insert((now, appended));
        if now.since(since) < QUIET {
            return false;
        }
        self.looked = Some((now, appended));
        appended - before < RECLAIM_BYTES
    }

    /// The log is short, so the last snapshot has helped, and the next one need not wait.
    pub(super) fn log_is_short(&mut self) {
        (self.asked, self.looked) = (None, None);
    }

    /// Whether to ask for a snapshot now, which is noted.
    pub(super) fn may_ask_for_snapshot(&mut self, now: Time) -> bool {
        let may = self.asked.is_none_or(|at| now.since(at) >= SNAPSHOT_WITHIN);
        if may {
            self.asked = Some(now);
        }
        may
    }

    /// When a node wakes for it alone.
    pub(super) fn wake(&self) -> Option<Time> {
        self.next().map(|due| due + SLACK)
    }

    /// Makes it due at once.
    pub(super) fn hurry(&mut self) {
        (self.dirty, self.due) = (true, Time::ZERO);
    }

    pub(super) fn is_due(&self, now: Time, appended: u64, leader: Option<NodeId>) -> bool {
        appended >= self.appended + RECLAIM_BYTES
            || leader != self.leader
            || self.next().is_some_and(|due| due <= now)
    }
}

impl<A: Algorithm, T: Transport<A::Message>> Pump<A, T> {
    /// Publishes a status and asks the disk whether its log is too long.
    pub(super) fn keep_house(&mut self, now: Time) {
        self.log_leader(now);
        self.log_service(now);
        self.log_warning();
        let housekeeping = &mut self.housekeeping;
        housekeeping.due = now + self.options.status_every;
        housekeeping.appended = self.records.bytes;
        housekeeping.leader = self.protocol.leader();
        housekeeping.led = housekeeping.leader.or(housekeeping.led);
        match self.records.disk.reclaim(self.records.reports.group()) {
            Some(before) => self.shorten_log(now, before),
            // In a log of many groups the next snapshot may be due a moment later, because of the others.
            None if !self.records.disk.is_shared() => self.housekeeping.log_is_short(),
            None => {}
        }
        if let Some(keeper) = &self.keeper {
            let (last, done) = self.reached();
            while let Some(id) = self.resting.look(self.protocol.snapshot(), last, done) {
                keeper.rests_on(id);
            }
        }
        self.publish(now);
    }

    /// How far the protocol has come, and how much of that is on disk and handled by the service.
    fn reached(&self) -> (Reached, Reached) {
        let waiting = match &self.application {
            // It handles events as soon as it gets them.
            Application::Together(_) => 0,
            Application::Apart(channel, _) => channel.waiting.load(SeqCst) as u64,
        };
        let held = self.outbound.events.len() + self.effects.events.len();
        let last = Reached {
            record: self.effects.last(),
            events: self.told + held as u64,
        };
        let done = Reached {
            record: self.gate.durable(),
            events: self.told - waiting,
        };
        (last, done)
    }

    /// The disk would like to have back what is before `before`.
    fn shorten_log(&mut self, now: Time, before: Lsn) {
        let is_old = before > self.effects.last();
        self.protocol
            .handle(now, Input::Reclaim(before), &mut self.effects);
        let Some(reports) = &self.reports else { return };
        if self.effects.release >= Some(before) {
            return;
        }
        // Entries leave a replicated log with a snapshot alone, and a quiet group comes to its next one too late: other
        // groups make the log of the node long, or its own records, which take a sector each however short they are.
        // Alone on its disk, a group whose state is larger than its log would write more than it gives back.
        let disk = &self.records.disk;
        let pays = disk.is_shared() || disk.length().is_none_or(|length| length > reports.size());
        let is_due = pays && (is_old || self.housekeeping.is_quiet(now, self.records.bytes));
        // Between two snapshots the log grows in proportion to the state. Take the next snapshot
        // early, while there is still space for it: the last one plus the whole log, at worst.
        let needed = reports.size() + disk.length().unwrap_or(0);
        let lacks_space = || disk.free().is_some_and(|free| free < needed + needed / 4);
        if (is_due || lacks_space()) && self.housekeeping.may_ask_for_snapshot(now) {
            reports.shorten_log();
        }
    }
}
