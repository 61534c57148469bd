//! Writing and syncing. A node keeps running batches during a sync, and the next sync covers
//! everything written meanwhile.

use super::{Due, World};
use crate::{
    Algorithm, Input, Invariants, Lsn, Time, Violation,
    fault::FaultKind,
    sim::trace::{TraceEvent, What},
};
use alloc::{format, string::ToString};

impl<A: Algorithm> World<A> {
    pub(super) fn write(&mut self, place: usize) {
        let Self {
            nodes,
            counts,
            by_node,
            trace,
            now,
            identities,
            ..
        } = self;
        let node = &mut nodes[place];
        let Some(process) = &mut node.process else {
            return;
        };
        let forced = process.stepper.effects.forced;
        let (_, _, records) = process.stepper.take_records();
        for record in records {
            let lsn = node.disk.last().next();
            for counts in [&mut *counts, &mut by_node[place]] {
                counts.records += 1;
                counts.forced += u64::from(lsn <= forced);
            }
            if let Some(trace) = trace {
                let text = format!("{record:?}");
                let what = What::Wrote {
                    lsn,
                    text,
                    forced: lsn <= forced,
                };
                trace.push(TraceEvent {
                    at: Time::from_nanos(*now),
                    node: node.id,
                    what,
                });
            }
            // A membership that is only accepted may be chosen later.
            if let (Some(identities), Some(run)) = (&mut *identities, A::entries(&record)) {
                for (index, members) in run.memberships() {
                    identities.see(0, index, &members);
                }
            }
            node.disk.append(record);
        }
        node.disk.force(forced);
        self.trace_held(place);
        if self.by_hand {
            return;
        }
        let node = &mut self.nodes[place];
        if node.disk.needs_sync() {
            if node.disk.outstanding < self.settings.sync_depth {
                self.start_sync(place);
            }
        } else if node.disk.is_dirty() && !node.lazy {
            node.lazy = true;
            let life = node.life;
            let at = self.now + self.disk_rng.within(10_000_000..=100_000_000);
            self.push(
                at,
                Due::Lazy {
                    node: place as u16,
                    life,
                },
            );
        }
    }

    pub(crate) fn start_sync(&mut self, place: usize) {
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

    /// A sync has ended, successfully or not.
    pub(crate) fn sync_ended(&mut self, place: usize, upto: Lsn) -> Result<(), Violation> {
        let node = &mut self.nodes[place];
        if node.disk.fails {
            // After a failed sync, the state of this process is not trusted any more.
            self.note(Some(place), || {
                What::Fault("a sync fails: the node stops".to_string())
            });
            self.crash(place, None);
            self.stopped.push((place, FaultKind::Eio));
            return Ok(());
        }
        self.counts.syncs += 1;
        self.by_node[place].syncs += 1;
        node.syncs += 1;
        if node.disk.end_sync(upto) {
            self.synced(place, upto)?;
        }
        let node = &mut self.nodes[place];
        if !self.by_hand
            && node.disk.needs_sync()
            && node.disk.outstanding < self.settings.sync_depth
            && node.process.is_some()
        {
            self.start_sync(place);
        }
        Ok(())
    }

    /// Records up to `upto` have become durable.
    pub(crate) fn synced(&mut self, place: usize, upto: Lsn) -> Result<(), Violation> {
        if let Some(process) = &mut self.nodes[place].process {
            process.durable = Some(upto);
        }
        self.note(Some(place), || What::Synced { upto });
        self.watched(place);
        self.report_durable(place)?;
        self.reclaim(place);
        self.ready(place)
    }

    pub(super) fn report_durable(&mut self, place: usize) -> Result<(), Violation> {
        let Self {
            nodes, invariants, ..
        } = self;
        let node = &mut nodes[place];
        while let Some(record) = node.disk.unreported() {
            invariants.durable(node.id, record)?;
        }
        Ok(())
    }

    pub(super) fn reclaim(&mut self, place: usize) {
        let limit = self.settings.reclaim;
        let node = &mut self.nodes[place];
        if limit == 0 || node.disk.retained() <= limit || !node.syncs.is_multiple_of(8) {
            return;
        }
        let before = Lsn(node.disk.first().0 + node.disk.retained() as u64 / 2);
        if let Some(process) = &mut node.process {
            process.inbox.push(Input::Reclaim(before));
        }
    }

    pub(super) fn trace_held(&mut self, place: usize) {
        let Some(trace) = &mut self.trace else { return };
        let node = &self.nodes[place];
        let Some(process) = &node.process else { return };
        for (to, message) in &process.stepper.effects.held {
            let after = process.stepper.effects.forced;
            let what = What::Held {
                to: *to,
                text: format!("{message:?}"),
                after,
            };
            let at = Time::from_nanos(self.now);
            let held = TraceEvent {
                at,
                node: node.id,
                what,
            };
            if !trace
                .iter()
                .rev()
                .take(64)
                .any(|h| h.node == held.node && h.what == held.what)
            {
                trace.push(held);
            }
        }
    }
}
