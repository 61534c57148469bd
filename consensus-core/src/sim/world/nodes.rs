//! Starting, crashing and running nodes, exactly as a real driver would.

use super::{Due, World};
use crate::{
    Algorithm, Boot, Input, Invariants, Time, Violation,
    fault::FaultKind,
    service::{Answer, Call, CallId, Manage, Refusal},
    sim::{
        disk::Keep,
        may_crash::survives,
        process::{Clock, Process, Serving},
        trace::{TraceEvent, What},
    },
};
use alloc::format;
use core::hash::Hasher;

impl<A: Algorithm> World<A> {
    /// Starts a node from the records on its disk. Returns false if it is already running, its disk
    /// is damaged, or an operator keeps it down.
    ///
    /// # Errors
    /// A property that these records violate, or a failure to recover from a valid disk.
    pub fn start(&mut self, place: usize) -> Result<bool, Violation> {
        let node = &mut self.nodes[place];
        if node.process.is_some() || node.disk.damage.is_some() || node.is_held {
            return Ok(false);
        }
        node.boot = Boot(node.boot.0 + 1);
        node.life += 1;
        // Drop the old process's snapshot readers. They may hold a resource that the new process
        // needs, such as a file lock.
        for transfer in self.transfers.iter_mut().flatten() {
            transfer.crashed(place);
        }
        node.armed = u64::MAX;
        node.due = false;
        node.lazy = false;
        if !self.by_hand {
            node.clock = Clock::started(self.now);
        }
        let records = node.disk.iter().map(|(lsn, record)| (lsn, record.clone()));
        let config = self.config[place].clone();
        let recovered = A::recover_within(config, node.boot, records, self.log_memory);
        let mut protocol = recovered.map_err(|e| {
            let detail = format!("node {} does not start from a legal disk: {e}", node.id);
            Violation {
                property: "recovery",
                detail,
            }
        })?;
        if let Some(prepare) = &self.prepare {
            prepare(&mut protocol);
        }
        if let Some(after) = self.quiesce_after {
            protocol.may_rest(after);
        }
        if let Some(plant) = &self.plant {
            plant(&mut protocol);
        }
        let joined_with = self.identify(place, &mut protocol);
        let (id, boot) = (self.nodes[place].id, self.nodes[place].boot);
        let service = match &self.serves {
            Some(serves) => Serving::Other(serves(id)),
            None => Serving::Usual(A::service(self.options_of(place), &self.members, id, boot)),
        };
        let node = &mut self.nodes[place];
        let mut process = Process::new(protocol, service, node.disk.last());
        if let Some(disk) = joined_with {
            process.service().0.joined_with(disk);
        }
        process.inbox.push(Input::Start);
        node.process = Some(process);
        let (boot, records) = (node.boot, node.disk.retained());
        self.hash.write_u64(u64::from(boot.0) << 16 | place as u64);
        self.note(Some(place), || What::Restarted { boot, records });
        self.follow_rosters(place);
        self.report_durable(place)?;
        if let Some(process) = &self.nodes[place].process {
            self.invariants
                .stepped(self.nodes[place].id, &process.protocol)?;
        }
        self.run(place)?;
        Ok(true)
    }

    /// Kills a process. Returns whether it was running.
    pub fn crash(&mut self, place: usize, keep: Option<Keep>) -> bool {
        let node = &mut self.nodes[place];
        if node.process.take().is_none() {
            return false;
        }
        node.life += 1;
        let (loses, tears) = self.loses;
        let keep = keep.unwrap_or_else(|| node.disk.draw_loss(&mut self.disk_rng, loses, tears));
        let loss = node.disk.crash(keep);
        if loss.lost > 0 {
            if loss.kept > 0 {
                self.losses.1 += 1;
            } else {
                self.losses.0 += 1;
            }
        }
        self.hash
            .write_u64(loss.lost << 32 | loss.kept << 16 | place as u64);
        self.note(Some(place), || What::Crashed {
            kept: loss.kept,
            lost: loss.lost,
        });
        self.watched(place);
        true
    }

    /// A full disk has space again: pending records are written.
    pub(crate) fn make_room(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        node.disk.full = false;
        let busy = node.disk.outstanding >= self.settings.sync_depth;
        if node.process.is_some() && node.disk.is_dirty() && !busy && !self.by_hand {
            self.start_sync(place);
        }
    }

    /// Resumes a paused process; its overdue timers expire now.
    ///
    /// # Errors
    /// The property that its next steps violate.
    pub(crate) fn resume(&mut self, place: usize) -> Result<(), Violation> {
        let node = &mut self.nodes[place];
        node.paused = node.paused.saturating_sub(1);
        self.ready(place)
    }

    /// Changes the rate of a node's clock, in millionths.
    pub(crate) fn skew(&mut self, place: usize, rate: u64) {
        let now = self.now;
        self.nodes[place].clock.skew(now, rate);
        self.nodes[place].armed = u64::MAX;
        self.arm(place);
    }

    /// A client's call reaches a node now. False when the node is down.
    ///
    /// # Errors
    /// The property that the node's next step violates.
    pub fn call(&mut self, place: usize, call: Call) -> Result<bool, Violation> {
        let node = &mut self.nodes[place];
        let Some(process) = &mut node.process else {
            return Ok(false);
        };
        self.hash.write_u64(call.id.0);
        if node.disk.full || self.refuses_calls {
            let refusal = Answer::Refused(match node.disk.full {
                true => Refusal::DiskFull,
                false => Refusal::Busy,
            });
            self.answers.push((node.id, call.id, refusal));
            return Ok(true);
        }
        let now = node.clock.read(self.now);
        let (service, outbox) = process.service();
        // The requests stay in the outbox until the node runs, so that later calls join the batch.
        service.call(now, call, outbox);
        self.ready(place)?;
        Ok(true)
    }

    /// Whether the node's service says that this call only reads.
    pub(crate) fn only_reads(&mut self, place: usize, call: &Call) -> bool {
        let process = self.nodes[place].process.as_mut();
        process.is_some_and(|process| process.service().0.only_reads(call))
    }

    /// Delivers an operator's request to a node. A node that is down never responds.
    pub(crate) fn manage(
        &mut self,
        place: usize,
        id: CallId,
        what: Manage,
    ) -> Result<(), Violation> {
        let node = &mut self.nodes[place];
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        self.hash.write_u64(id.0);
        let now = node.clock.read(self.now);
        let (service, outbox) = process.service();
        service.manage(now, id, what, outbox);
        self.ready(place)
    }

    /// A client no longer waits.
    ///
    /// # Errors
    /// The property that the node's next step violates.
    pub fn abandon(&mut self, place: usize, id: CallId) -> Result<(), Violation> {
        let node = &mut self.nodes[place];
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        let now = node.clock.read(self.now);
        let (service, outbox) = process.service();
        service.abandon(now, id, outbox);
        self.serviced(place);
        self.ready(place)
    }

    /// Passes an input to a node now. False when it is down.
    ///
    /// # Errors
    /// The property that the node's next step violates.
    pub fn input(&mut self, place: usize, input: Input<A>) -> Result<bool, Violation> {
        let Some(process) = &mut self.nodes[place].process else {
            return Ok(false);
        };
        process.inbox.push(input);
        self.ready(place)?;
        Ok(true)
    }

    /// Passes the service's requests to the protocol, and its responses to the clients.
    pub(super) fn serviced(&mut self, place: usize) {
        let Self {
            nodes,
            answers,
            trace,
            now,
            ..
        } = self;
        let node = &mut nodes[place];
        let Some(process) = &mut node.process else {
            return;
        };
        process
            .inbox
            .extend(process.outbox.requests.drain(..).map(Input::Request));
        for (id, answer) in process.outbox.answers.drain(..) {
            if let Some(trace) = trace {
                let (at, what) = (
                    Time::from_nanos(*now),
                    What::Answered(format!("{answer:?}")),
                );
                trace.push(TraceEvent {
                    at,
                    node: node.id,
                    what,
                });
            }
            answers.push((node.id, id, answer));
        }
        if !process.outbox.snapshots.is_empty() {
            self.snapshot_orders(place);
        }
    }

    /// The node has work. It runs now, or a little later when it gathers inputs or is slow.
    pub(super) fn ready(&mut self, place: usize) -> Result<(), Violation> {
        let node = &mut self.nodes[place];
        let wait = self.settings.gather + node.slow;
        if wait == 0 {
            return self.run(place);
        }
        if !node.due {
            node.due = true;
            let (at, life) = (self.now + wait, node.life);
            self.push(
                at,
                Due::Run {
                    node: place as u16,
                    life,
                },
            );
        }
        Ok(())
    }

    /// Runs batches until nothing is left to do at this time.
    pub(super) fn run(&mut self, place: usize) -> Result<(), Violation> {
        loop {
            let node = &mut self.nodes[place];
            if !node.is_running() {
                return Ok(());
            }
            let Some(process) = &mut node.process else {
                return Ok(());
            };
            // The clock is read after the last input has been taken out of its queue.
            let now = node.clock.read(self.now);
            if !self.by_hand {
                while let Some(timer) = process.timers.pop(now) {
                    self.expired += 1;
                    process.inbox.push(Input::Timer(timer));
                }
            }
            process.wake(now);
            self.serviced(place);
            if !self.nodes[place]
                .process
                .as_ref()
                .is_some_and(Process::has_work)
                && !self.read_back(place)?
            {
                self.arm(place);
                return Ok(());
            }
            self.batch(place, now)?;
        }
    }

    pub(super) fn batch(&mut self, place: usize, now: Time) -> Result<(), Violation> {
        self.trace_inputs(place);
        let mut out = core::mem::take(&mut self.out);
        let Self {
            nodes,
            timer_rng,
            disk_rng: _,
            invariants,
            ..
        } = self;
        let node = &mut nodes[place];
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        process.batch(now, &mut out);
        for (timer, range) in process.stepper.take_timers() {
            match range {
                Some(range) => process.timers.set(timer, now + timer_rng.span(range)),
                None => process.timers.cancel(timer),
            }
        }
        invariants.stepped(node.id, &process.protocol)?;
        if process.stepper.effects.has_records() {
            self.write(place);
        }
        self.follow_rosters(place);
        if let Some(before) = out.release.take() {
            let disk = &mut self.nodes[place].disk;
            let first = disk.first();
            disk.release(before, self.settings.segment);
            if disk.first() > first && !self.shortened.contains(&place) {
                self.shortened.push(place);
            }
        }
        for (to, message, early) in out.messages.drain(..) {
            self.send(place, to, message, early)?;
        }
        for event in out.events.drain(..) {
            self.tell(place, now, event)?;
            if self.nodes[place].process.is_none() {
                // Its state machine has crashed.
                break;
            }
        }
        self.out = out;
        self.serviced(place);
        self.watched(place);
        let node = &mut self.nodes[place];
        if node.trap > 0 && node.disk.pending() > 0 {
            node.trap -= 1;
            if node.trap == 0 {
                self.trapped.push(place);
            }
        }
        Ok(())
    }

    pub(super) fn tell(
        &mut self,
        place: usize,
        now: Time,
        event: A::Event,
    ) -> Result<(), Violation> {
        let id = self.nodes[place].id;
        self.invariants.told(id, &event)?;
        self.note(Some(place), || What::Told(format!("{event:?}")));
        if let Some(told) = &mut self.told {
            told.push((id, event.clone()));
        }
        if self.serve
            && let Some(process) = &mut self.nodes[place].process
        {
            let (service, outbox) = process.service();
            if !survives(&mut self.crashes, || service.event(now, event, outbox)) {
                self.crashed_inside(place);
                return Ok(());
            }
            if let Some(reason) = service.failure() {
                return Err(Violation {
                    property: "the state belongs to its log",
                    detail: format!("node {id} stops: {reason}"),
                });
            }
            self.applied = self.applied.max(service.applied().unwrap_or_default());
            if !process.outbox.snapshots.is_empty() {
                self.snapshot_orders(place);
            }
        }
        Ok(())
    }

    /// Handles a crash at a point that the node's state machine marked.
    pub(super) fn crashed_inside(&mut self, place: usize) {
        self.note(Some(place), || {
            What::Fault("kill in the midst of its state machine's work".into())
        });
        self.crash(place, None);
        self.stopped.push((place, FaultKind::Kill));
    }

    /// Schedules the next check of a node's timers.
    pub(super) fn arm(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        let Some(next) = node.process.as_ref().and_then(Process::next) else {
            return;
        };
        let at = node.clock.when(next).max(self.now);
        if self.by_hand || at >= node.armed || node.paused > 0 {
            return;
        }
        node.armed = at;
        let life = node.life;
        self.push(
            at,
            Due::Timers {
                node: place as u16,
                life,
            },
        );
    }

    pub(super) fn trace_inputs(&mut self, place: usize) {
        let Some(trace) = &mut self.trace else { return };
        let node = &self.nodes[place];
        let Some(process) = &node.process else { return };
        for input in &process.inbox {
            if !matches!(input, Input::Receive { .. } | Input::Start) {
                let (at, what) = (
                    Time::from_nanos(self.now),
                    What::Input(format!("{input:?}")),
                );
                trace.push(TraceEvent {
                    at,
                    node: node.id,
                    what,
                });
            }
        }
    }
}
