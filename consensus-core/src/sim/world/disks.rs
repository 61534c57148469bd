//! Writing and syncing. A node keeps running batches during a sync, and the next sync covers
//! everything written meanwhile.

use super::{Driver, Environment, Processes as _, World, environment::Due};
use crate::{
    Algorithm, Input, Invariants, Lsn, NodeId, Violation, fault::FaultKind, log::Run,
    sim::trace::What,
};
use alloc::{format, string::ToString};
use core::fmt::Debug;

impl<A: Algorithm> World<A> {
    pub(super) fn write(&mut self, place: usize) {
        let (env, Some(process)) = (&mut self.env, &mut self.processes[place]) else {
            return;
        };
        let forced = process.stepper.effects.forced;
        let (_, _, records) = process.stepper.take_records();
        for record in records {
            env.append(place, &record, A::entries(&record), forced);
            self.records[place].push(record);
        }
        env.nodes[place].disk.force(forced);
        if env.trace.is_some() {
            for (to, message) in &process.stepper.effects.held {
                env.trace_held(place, *to, message, process.stepper.effects.forced);
            }
        }
        env.schedule_sync(place);
    }

    pub(super) fn report_durable(&mut self, place: usize) -> Result<(), Violation> {
        let node = &mut self.env.nodes[place];
        while let Some(lsn) = node.disk.unreported() {
            self.invariants
                .durable(node.id, &self.records[place][lsn])?;
        }
        Ok(())
    }
}

impl<A: Algorithm> Driver<'_, A> {
    /// A sync has ended, successfully or not.
    pub(crate) fn sync_ended(&mut self, place: usize, upto: Lsn) -> Result<(), Violation> {
        let env = &mut self.world.env;
        if env.nodes[place].disk.fails {
            // After a failed sync, the state of this process is not trusted any more.
            env.note(Some(place), || {
                What::Fault("a sync fails: the node stops".to_string())
            });
            self.crash(place, None);
            self.world.env.stopped.push((place, FaultKind::Eio));
            return Ok(());
        }
        env.counts.syncs += 1;
        env.by_node[place].syncs += 1;
        env.nodes[place].syncs += 1;
        if env.nodes[place].disk.end_sync(upto) {
            self.synced(place, upto)?;
        }
        let env = &mut self.world.env;
        if env.nodes[place].disk.needs_sync() && env.may_start_sync(place) {
            env.start_sync(place);
        }
        Ok(())
    }

    /// Records up to `upto` have become durable.
    pub(super) fn synced(&mut self, place: usize, upto: Lsn) -> Result<(), Violation> {
        if let Some(process) = &mut self.world.processes[place] {
            process.durable = Some(upto);
        }
        self.world.env.note(Some(place), || What::Synced { upto });
        self.watched(place);
        self.world.report_durable(place)?;
        if let Some(before) = self.world.env.reclaimable(place)
            && let Some(process) = &mut self.world.processes[place]
        {
            process.inbox.push(Input::Reclaim(before));
        }
        self.ready(place)
    }
}

impl Environment {
    /// Counts and traces the next record of a node. Outputs wait for the records up to `forced`.
    fn append(&mut self, place: usize, record: &dyn Debug, entries: Option<&Run>, forced: Lsn) {
        let lsn = self.nodes[place].disk.append();
        let forced = lsn <= forced;
        for counts in [&mut self.counts, &mut self.by_node[place]] {
            counts.records += 1;
            counts.forced += u64::from(forced);
        }
        self.note(Some(place), || {
            let text = format!("{record:?}");
            What::Wrote { lsn, text, forced }
        });
        // A membership that is only accepted may be chosen later.
        if let (Some(identities), Some(run)) = (&mut self.identities, entries) {
            for (index, members) in run.memberships() {
                identities.see(0, index, &members);
            }
        }
    }

    fn may_start_sync(&self, place: usize) -> bool {
        let node = &self.nodes[place];
        !self.by_hand && node.is_up && node.disk.outstanding < self.settings.sync_depth
    }

    /// Syncs a node's new records: now if outputs wait for them, and otherwise after a while.
    fn schedule_sync(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        if node.disk.needs_sync() {
            if self.may_start_sync(place) {
                self.start_sync(place);
            }
        } else if !self.by_hand && node.disk.is_dirty() && !node.lazy {
            node.lazy = true;
            let (node, life) = (place as u16, node.life);
            let at = self.now + self.disk_rng.within(10_000_000..=100_000_000);
            self.push(at, Due::Lazy { node, life });
        }
    }

    pub(super) fn start_sync(&mut self, place: usize) {
        let settings = &self.settings;
        let jitter = match settings.sync_jitter {
            0 => 0,
            mean => self.disk_rng.exponential(mean),
        };
        let node = &mut self.nodes[place];
        let at = self.now + settings.sync_least + jitter + node.disk.slower;
        let upto = node.disk.start_sync().0;
        let life = node.life;
        self.push(
            at,
            Due::Synced {
                node: place as u16,
                life,
                upto,
            },
        );
    }

    /// A full disk has space again: pending records are written.
    pub(crate) fn make_room(&mut self, place: usize) {
        self.nodes[place].disk.full = false;
        if self.nodes[place].disk.is_dirty() && self.may_start_sync(place) {
            self.start_sync(place);
        }
    }

    /// Deletes the whole segments that precede `before`.
    pub(super) fn release_records(&mut self, place: usize, before: Lsn) {
        let disk = &mut self.nodes[place].disk;
        let first = disk.first();
        disk.release(before, self.settings.segment);
        if disk.first() > first && !self.shortened.contains(&place) {
            self.shortened.push(place);
        }
    }

    /// The record before which a node is asked to reclaim its log, if that is due.
    fn reclaimable(&self, place: usize) -> Option<Lsn> {
        let (limit, node) = (self.settings.reclaim, &self.nodes[place]);
        let is_due = limit > 0 && node.disk.retained() > limit && node.syncs.is_multiple_of(8);
        is_due.then(|| Lsn(node.disk.first().0 + node.disk.retained() as u64 / 2))
    }

    /// Traces a message that waits for the record `after`, unless the trace has shown it recently.
    fn trace_held(&mut self, place: usize, to: NodeId, message: &dyn Debug, after: Lsn) {
        let (node, text) = (self.nodes[place].id, format!("{message:?}"));
        let what = What::Held { to, text, after };
        let mut recent = self.trace.iter().flatten().rev().take(64);
        if !recent.any(|event| event.node == node && event.what == what) {
            self.note(Some(place), || what);
        }
    }
}
