//! Writing and syncing. A node keeps running batches during a sync, and the next sync covers
//! everything written meanwhile.

use super::{Driver, Environment, Processes as _, World, environment::ScheduledEvent};
use crate::{
    Algorithm, Input, Invariants, Lsn, NodeId, Violation, fault::FaultKind, log::Run,
    sim::trace::What,
};
use alloc::{format, string::ToString};
use core::fmt::Debug;

impl<A: Algorithm> World<A> {
    pub(super) fn write_records(&mut self, node_index: usize) {
        let (env, Some(process)) = (&mut self.env, &mut self.processes[node_index]) else {
            return;
        };
        let forced_lsn = process.stepper.effects.forced_lsn;
        let (_, _, records) = process.stepper.take_records();
        for record in records {
            env.append(node_index, &record, A::entries(&record), forced_lsn);
            self.records[node_index].push(record);
        }
        env.nodes[node_index].disk.force(forced_lsn);
        if env.trace.is_some() {
            for (to, message) in &process.stepper.effects.held_messages {
                env.trace_held(node_index, *to, message, process.stepper.effects.forced_lsn);
            }
        }
        env.schedule_sync(node_index);
    }

    pub(super) fn report_durable(&mut self, node_index: usize) -> Result<(), Violation> {
        let node = &mut self.env.nodes[node_index];
        while let Some(lsn) = node.disk.next_unreported() {
            self.invariants.durable(node.id, &self.records[node_index][lsn])?;
        }
        Ok(())
    }
}

impl<A: Algorithm> Driver<'_, A> {
    /// A sync has ended, successfully or not.
    pub(crate) fn on_sync_finished(
        &mut self,
        node_index: usize,
        target_lsn: Lsn,
    ) -> Result<(), Violation> {
        let env = &mut self.world.env;
        if env.nodes[node_index].disk.fails_next_sync {
            // After a failed sync, the state of this process is not trusted any more.
            env.trace_event(Some(node_index), || {
                What::Fault("a sync fails: the node stops".to_string())
            });
            self.crash(node_index, None);
            self.world.env.stopped_nodes.push((node_index, FaultKind::Eio));
            return Ok(());
        }
        env.counts.syncs += 1;
        env.counts_by_node[node_index].syncs += 1;
        env.nodes[node_index].sync_count += 1;
        if env.nodes[node_index].disk.end_sync(target_lsn) {
            self.on_synced(node_index, target_lsn)?;
        }
        let env = &mut self.world.env;
        if env.nodes[node_index].disk.needs_sync() && env.may_start_sync(node_index) {
            env.start_sync(node_index);
        }
        Ok(())
    }

    /// Records up to `synced_lsn` have become durable.
    pub(super) fn on_synced(
        &mut self,
        node_index: usize,
        synced_lsn: Lsn,
    ) -> Result<(), Violation> {
        if let Some(process) = &mut self.world.processes[node_index] {
            process.pending_durable_lsn = Some(synced_lsn);
        }
        self.world.env.trace_event(Some(node_index), || What::Synced { upto: synced_lsn });
        self.notify_watch(node_index);
        self.world.report_durable(node_index)?;
        if let Some(reclaim_before) = self.world.env.reclaim_lsn(node_index)
            && let Some(process) = &mut self.world.processes[node_index]
        {
            process.inbox.push(Input::Reclaim(reclaim_before));
        }
        self.run_or_schedule(node_index)
    }
}

impl Environment {
    /// Counts and traces the next record of a node. Outputs wait for the records up to `forced_lsn`.
    fn append(
        &mut self,
        node_index: usize,
        record: &dyn Debug,
        entries: Option<&Run>,
        forced_lsn: Lsn,
    ) {
        let lsn = self.nodes[node_index].disk.append();
        let is_forced = lsn <= forced_lsn;
        for counts in [&mut self.counts, &mut self.counts_by_node[node_index]] {
            counts.records += 1;
            counts.forced += u64::from(is_forced);
        }
        self.trace_event(Some(node_index), || {
            let text = format!("{record:?}");
            What::Wrote { lsn, text, forced: is_forced }
        });
        // A membership that is only accepted may be chosen later.
        if let (Some(identities), Some(entries)) = (&mut self.identities, entries) {
            for (index, members) in entries.memberships() {
                identities.record_membership(0, index, &members);
            }
        }
    }

    fn may_start_sync(&self, node_index: usize) -> bool {
        let node = &self.nodes[node_index];
        !self.is_manual && node.is_up && node.disk.syncs_in_flight < self.settings.sync_depth
    }

    /// Syncs a node's new records: now if outputs wait for them, and otherwise after a while.
    fn schedule_sync(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        if node.disk.needs_sync() {
            if self.may_start_sync(node_index) {
                self.start_sync(node_index);
            }
        } else if !self.is_manual && node.disk.is_dirty() && !node.is_lazy_sync_scheduled {
            node.is_lazy_sync_scheduled = true;
            let (node, incarnation) = (node_index as u16, node.incarnation);
            let due_at = self.now + self.disk_rng.within(10_000_000..=100_000_000);
            self.schedule(due_at, ScheduledEvent::LazySync { node, incarnation });
        }
    }

    pub(super) fn start_sync(&mut self, node_index: usize) {
        let settings = &self.settings;
        let jitter_nanos = match settings.sync_jitter {
            0 => 0,
            mean => self.disk_rng.exponential(mean),
        };
        let node = &mut self.nodes[node_index];
        let due_at = self.now + settings.sync_least + jitter_nanos + node.disk.extra_latency_nanos;
        let target_lsn = node.disk.start_sync().0;
        let incarnation = node.incarnation;
        self.schedule(
            due_at,
            ScheduledEvent::Synced { node: node_index as u16, incarnation, upto: target_lsn },
        );
    }

    /// A full disk has space again: pending records are written.
    pub(crate) fn clear_disk_full(&mut self, node_index: usize) {
        self.nodes[node_index].disk.is_full = false;
        self.resume_syncs(node_index);
    }

    pub(crate) fn resume_syncs(&mut self, node_index: usize) {
        if self.nodes[node_index].disk.is_dirty() && self.may_start_sync(node_index) {
            self.start_sync(node_index);
        }
    }

    /// Deletes the whole segments that precede `before_lsn`.
    pub(super) fn release_records(&mut self, node_index: usize, before_lsn: Lsn) {
        let disk = &mut self.nodes[node_index].disk;
        let first_lsn = disk.first_lsn();
        disk.release(before_lsn, self.settings.segment);
        if disk.first_lsn() > first_lsn && !self.truncated_nodes.contains(&node_index) {
            self.truncated_nodes.push(node_index);
        }
    }

    /// The record before which a node is asked to reclaim its log, if that is due.
    fn reclaim_lsn(&self, node_index: usize) -> Option<Lsn> {
        let (retained_records_max, node) = (self.settings.reclaim, &self.nodes[node_index]);
        let is_due = retained_records_max > 0
            && node.disk.retained_count() > retained_records_max
            && node.sync_count.is_multiple_of(8);
        is_due.then(|| Lsn(node.disk.first_lsn().0 + node.disk.retained_count() as u64 / 2))
    }

    /// Traces a message that waits for the record `after_lsn`, unless the trace has shown it recently.
    fn trace_held(&mut self, node_index: usize, to: NodeId, message: &dyn Debug, after_lsn: Lsn) {
        let (node, text) = (self.nodes[node_index].id, format!("{message:?}"));
        let held_event = What::Held { to, text, after: after_lsn };
        let mut recent_events = self.trace.iter().flatten().rev().take(64);
        if !recent_events.any(|event| event.node == node && event.what == held_event) {
            self.trace_event(Some(node_index), || held_event);
        }
    }
}
