//! Starting, crashing and running nodes, exactly as a real driver would.

use super::{Environment, Processes, Step, Watch, World, environment::ScheduledEvent, snapshots};
use crate::{
    Algorithm, Boot, Input, Invariants, Lsn, NodeId, RecoverError, Time, Violation,
    fault::FaultKind,
    rest,
    service::{Answer, Call, CallId, Manage, Outbox, Refusal, Service, SnapshotReport},
    sim::{
        disk::Keep,
        may_crash::run_with_crashes,
        process::{Clock, Process, ServiceFactory},
        trace::What,
    },
};
use alloc::{boxed::Box, format, string::String, vec::Vec};
use core::{fmt::Debug, hash::Hasher, mem};

/// A test's additions to a world. They need not be `Send`, and are kept outside so that [`World`]
/// is.
pub(crate) struct Hooks<A: Algorithm> {
    pub(crate) watch: Option<Watch<A>>,
    /// Makes services in place of the algorithm's own.
    pub(crate) service_factory: Option<ServiceFactory<A>>,
    /// The services from `service_factory` for the running processes, by node index.
    services: Vec<Option<Box<dyn Service<A>>>>,
}

impl<A: Algorithm> Default for Hooks<A> {
    fn default() -> Self {
        Self { watch: None, service_factory: None, services: Vec::new() }
    }
}

impl<A: Algorithm> Hooks<A> {
    /// The next time, on a node's clock, at which a timer expires or the service is due.
    pub(super) fn next_wake(&self, world: &World<A>, node_index: usize) -> Option<Time> {
        let process = world.processes[node_index].as_ref()?;
        let service_wake_at = match &process.service {
            Some(service) => service.next_wake(),
            None => self.services[node_index].as_ref()?.next_wake(),
        };
        match (process.timers.next(), service_wake_at) {
            (Some(timer_at), Some(service_at)) => Some(timer_at.min(service_at)),
            (timer_at, service_at) => timer_at.or(service_at),
        }
    }
}

/// Runs the nodes of a world, with a test's hooks.
pub(crate) struct Driver<'a, A: Algorithm> {
    pub(super) world: &'a mut World<A>,
    hooks: &'a mut Hooks<A>,
}

/// A running node's service, and the context needed to call it.
pub(super) struct ServiceContext<'a, A: Algorithm> {
    pub(super) service: &'a mut (dyn Service<A> + 'a),
    pub(super) outbox: &'a mut Outbox<A>,
    /// The time on the node's clock.
    pub(super) now: Time,
    env: &'a mut Environment,
}

impl<'a, A: Algorithm> Driver<'a, A> {
    pub(super) const fn new(world: &'a mut World<A>, hooks: &'a mut Hooks<A>) -> Self {
        Self { world, hooks }
    }

    /// `None` while the node is down.
    pub(super) fn service_context(&mut self, node_index: usize) -> Option<ServiceContext<'_, A>> {
        let World { env, processes, .. } = &mut *self.world;
        let process = processes[node_index].as_mut()?;
        Some(ServiceContext {
            service: match &mut process.service {
                Some(service) => service,
                None => &mut **self.hooks.services[node_index].as_mut()?,
            },
            outbox: &mut process.outbox,
            now: env.nodes[node_index].clock.read(env.now),
            env,
        })
    }

    /// Calls the function that watches the world, if there is one.
    pub(super) fn notify_watch(&mut self, node_index: usize) {
        if let Some(watch) = &mut self.hooks.watch {
            watch(self.world, self.world.env.nodes[node_index].id);
        }
    }

    pub(super) fn step(&mut self) -> Result<Step, Violation> {
        let env = &mut self.world.env;
        let Some(event) = env.pop_event() else {
            return Ok(Step::Idle);
        };
        match event {
            ScheduledEvent::Arrive(slot) => {
                if let Some(packet) = self.world.take_packet(slot) {
                    self.deliver_packet(packet)?;
                }
            }
            ScheduledEvent::RunBatch { node: node_index, incarnation } => {
                let node_index = usize::from(node_index);
                if env.nodes[node_index].incarnation == incarnation {
                    env.nodes[node_index].is_batch_scheduled = false;
                    self.run_until_idle(node_index)?;
                }
            }
            ScheduledEvent::Timers { node: node_index, incarnation } => {
                let node_index = usize::from(node_index);
                if env.nodes[node_index].incarnation == incarnation
                    && env.nodes[node_index].next_wake_at == env.now
                {
                    env.nodes[node_index].next_wake_at = u64::MAX;
                    self.run_or_schedule(node_index)?;
                }
            }
            ScheduledEvent::Synced { node: node_index, incarnation, upto: synced_lsn } => {
                let node_index = usize::from(node_index);
                if env.nodes[node_index].incarnation == incarnation {
                    self.on_sync_finished(node_index, Lsn(synced_lsn))?;
                }
            }
            ScheduledEvent::LazySync { node: node_index, incarnation } => {
                let node_index = usize::from(node_index);
                if env.nodes[node_index].incarnation == incarnation {
                    env.nodes[node_index].is_lazy_sync_scheduled = false;
                    if env.nodes[node_index].disk.is_dirty() {
                        env.start_sync(node_index);
                    }
                }
            }
            ScheduledEvent::Snapshot(slot) => snapshots::advance(self, slot)?,
            ScheduledEvent::Probes => {
                for (observer_index, unreachable_node) in env.exchange_probes() {
                    self.input(observer_index, Input::Unreachable(unreachable_node))?;
                }
            }
            ScheduledEvent::Call(callback_id) => {
                env.hash.write_u64(callback_id);
                return Ok(Step::Called(callback_id));
            }
        }
        Ok(Step::Event)
    }

    pub(super) fn start(&mut self, node_index: usize) -> Result<bool, Violation> {
        let (world, hooks) = (&mut *self.world, &mut *self.hooks);
        let Some((id, boot)) = world.env.begin_incarnation(node_index) else {
            return Ok(false);
        };
        let records = world.records[node_index].iter();
        let records = records.map(|(lsn, record)| (lsn, record.clone()));
        let config = world.node_configs[node_index].clone();
        let recovery_result = A::recover_within(config, boot, records, world.env.log_memory_max);
        let mut protocol = recovery_result.map_err(|error| recovery_violation(id, &error))?;
        if let Some(enable_quiescence) = &world.enable_quiescence {
            enable_quiescence(&mut protocol);
        }
        if let Some(quiesce_after) = world.env.quiesce_after {
            protocol.may_rest(quiesce_after);
        }
        if let Some(before_start) = &world.before_start {
            before_start(&mut protocol);
        }
        let joined_disk = world.init_identity(node_index, &mut protocol);
        let service = match &hooks.service_factory {
            Some(make_service) => {
                hooks.services.resize_with(world.processes.len(), || None);
                hooks.services[node_index] = Some(make_service(id));
                None
            }
            None => Some(A::service(world.options_of(node_index), &world.env.members, id, boot)),
        };
        let last_lsn = world.env.nodes[node_index].disk.last_lsn();
        let process = world.processes[node_index].insert(Process::new(protocol, service, last_lsn));
        process.inbox.push(Input::Start);
        world.env.record_start(node_index);
        if let Some(disk) = joined_disk
            && let Some(context) = self.service_context(node_index)
        {
            context.service.joined_with(disk);
        }
        let world = &mut *self.world;
        world.refresh_rosters(node_index);
        world.report_durable(node_index)?;
        if let Some(process) = &world.processes[node_index] {
            world.invariants.stepped(id, &process.protocol)?;
        }
        self.run_until_idle(node_index)?;
        Ok(true)
    }

    pub(super) fn crash(&mut self, node_index: usize, surviving_records: Option<Keep>) -> bool {
        let world = &mut *self.world;
        if !world.env.nodes[node_index].is_up {
            return false;
        }
        world.processes[node_index] = None;
        if let Some(service) = self.hooks.services.get_mut(node_index) {
            *service = None;
        }
        world.env.record_crash(node_index, surviving_records);
        world.records[node_index].trim(&world.env.nodes[node_index].disk);
        self.notify_watch(node_index);
        true
    }

    pub(super) fn call(&mut self, node_index: usize, call: Call) -> Result<bool, Violation> {
        let Some(context) = self.service_context(node_index) else {
            return Ok(false);
        };
        if context.env.admit_call(node_index, call.id) {
            // The requests stay in the outbox until the node runs, so that later calls join the batch.
            context.service.call(context.now, call, context.outbox);
            self.run_or_schedule(node_index)?;
        }
        Ok(true)
    }

    /// Delivers an operator's request to a node. A node that is down never responds.
    pub(super) fn manage(
        &mut self,
        node_index: usize,
        id: CallId,
        request: Manage,
    ) -> Result<(), Violation> {
        let Some(context) = self.service_context(node_index) else {
            return Ok(());
        };
        context.env.hash.write_u64(id.0);
        context.service.manage(context.now, id, request, context.outbox);
        self.run_or_schedule(node_index)
    }

    pub(super) fn abandon(&mut self, node_index: usize, id: CallId) -> Result<(), Violation> {
        let Some(context) = self.service_context(node_index) else {
            return Ok(());
        };
        context.service.abandon(context.now, id, context.outbox);
        self.drain_outbox(node_index);
        self.run_or_schedule(node_index)
    }

    pub(crate) fn input(&mut self, node_index: usize, input: Input<A>) -> Result<bool, Violation> {
        let Some(process) = &mut self.world.processes[node_index] else {
            return Ok(false);
        };
        process.inbox.push(input);
        self.run_or_schedule(node_index)?;
        Ok(true)
    }

    /// Passes the service's requests to the protocol, and its responses to the clients.
    pub(super) fn drain_outbox(&mut self, node_index: usize) {
        let Some(Process { inbox, outbox, .. }) = &mut self.world.processes[node_index] else {
            return;
        };
        let env = &mut self.world.env;
        if let Some(guarantees) = &mut env.guarantees {
            for request in &outbox.requests {
                guarantees.on_request::<A>(env.nodes[node_index].id, request);
            }
        }
        inbox.extend(outbox.requests.drain(..).map(Input::Request));
        self.world.env.respond(node_index, &mut outbox.answers);
        if !outbox.snapshots.is_empty() {
            let orders = mem::take(&mut outbox.snapshots);
            snapshots::execute(self, node_index, orders);
        }
    }

    /// Runs batches until nothing is left to do at this time. Never inlined, so that an unoptimised
    /// program links the instance of an optimised dependency.
    #[inline(never)]
    fn run_until_idle(&mut self, node_index: usize) -> Result<(), Violation> {
        loop {
            let World { env, processes, .. } = &mut *self.world;
            let node = &env.nodes[node_index];
            let Some(process) = processes[node_index].as_mut().filter(|_| node.is_running()) else {
                return Ok(());
            };
            // The clock is read after the last input has been taken out of its queue.
            let now = node.clock.read(env.now);
            if !env.is_manual {
                while let Some(timer) = process.timers.pop(now) {
                    env.expired_timer_count += 1;
                    process.inbox.push(Input::Timer(timer));
                }
            }
            if let Some(context) = self.service_context(node_index)
                && context.service.next_wake().is_some_and(|wake| wake <= now)
            {
                context.service.wake(now, context.outbox);
            }
            self.drain_outbox(node_index);
            let process = self.world.processes[node_index].as_ref();
            if !process.is_some_and(Process::has_work) && !self.world.read_back(node_index)? {
                self.schedule_wake(node_index);
                return Ok(());
            }
            self.run_batch(node_index, now)?;
        }
    }

    fn run_batch(&mut self, node_index: usize, now: Time) -> Result<(), Violation> {
        let world = &mut *self.world;
        let mut output = mem::take(&mut world.out);
        let (env, Some(process)) = (&mut world.env, &mut world.processes[node_index]) else {
            return Ok(());
        };
        if env.trace.is_some() {
            for input in &process.inbox {
                if !matches!(input, Input::Receive { .. } | Input::Start) {
                    env.trace_debug(node_index, What::Input, input);
                }
            }
        }
        process.run_batch(now, &mut output);
        let factor = env.adapt_timeouts(node_index, &mut process.protocol);
        for (timer, timeout_range) in process.stepper.take_timers() {
            // Under pressure, a cluster has to make progress without the rare check of a quiesced
            // follower, which would also disturb its rest.
            let is_under_pressure = env.adaptive_timeouts.is_some();
            match timeout_range.filter(|range| !is_under_pressure || *range != rest::CHECK) {
                Some(timeout_range) => {
                    let is_stretched = factor > 1.0 && A::is_stretched(timer);
                    let delay = env.timer_rng.span(timeout_range);
                    let delay = if is_stretched { delay.mul_f64(factor) } else { delay };
                    process.timers.set(timer, now + delay)
                }
                None => process.timers.cancel(timer),
            }
        }
        let id = env.nodes[node_index].id;
        world.invariants.stepped(id, &process.protocol)?;
        if process.stepper.effects.has_records() {
            world.write_records(node_index);
        }
        world.refresh_rosters(node_index);
        if let Some(before_lsn) = output.release_before.take() {
            world.env.release_records(node_index, before_lsn);
            world.records[node_index].trim(&world.env.nodes[node_index].disk);
        }
        for (to, message, early_send_reason) in output.messages.drain(..) {
            world.send(node_index, to, message, early_send_reason)?;
        }
        for event in output.events.drain(..) {
            self.deliver_event(node_index, now, event)?;
            if !self.world.env.nodes[node_index].is_up {
                // Its state machine has crashed.
                break;
            }
        }
        self.world.out = output;
        self.drain_outbox(node_index);
        self.notify_watch(node_index);
        self.world.env.count_down_to_crash(node_index);
        Ok(())
    }

    fn deliver_event(
        &mut self,
        node_index: usize,
        now: Time,
        event: A::Event,
    ) -> Result<(), Violation> {
        let world = &mut *self.world;
        let id = world.env.nodes[node_index].id;
        world.invariants.told(id, &event)?;
        if let Some(guarantees) = &mut world.env.guarantees {
            guarantees.on_event::<A>(id, &event);
        }
        world.env.trace_debug(node_index, What::Told, &event);
        if let Some(events) = &mut world.recorded_events {
            events.push((id, event.clone()));
        }
        let Some(context) =
            self.service_context(node_index).filter(|context| context.env.delivers_events)
        else {
            return Ok(());
        };
        if !run_with_crashes(&mut context.env.crash_rng, || {
            context.service.event(now, event, context.outbox)
        }) {
            self.on_state_machine_crash(node_index);
            return Ok(());
        }
        if let Some(reason) = crate::service::failure_of(&*context.service) {
            return Err(state_mismatch(id, reason));
        }
        context.env.highest_applied_index =
            context.env.highest_applied_index.max(context.service.applied().unwrap_or_default());
        if !context.outbox.snapshots.is_empty() {
            let orders = mem::take(&mut context.outbox.snapshots);
            snapshots::execute(self, node_index, orders);
        }
        Ok(())
    }

    /// Handles a crash at a point that the node's state machine marked.
    fn on_state_machine_crash(&mut self, node_index: usize) {
        self.world
            .env
            .trace_event(Some(node_index), || What::Fault("kill inside the state machine".into()));
        self.crash(node_index, None);
        self.world.env.stopped_nodes.push((node_index, FaultKind::Kill));
    }

    /// Schedules the next check of a node's timers.
    pub(super) fn schedule_wake(&mut self, node_index: usize) {
        if let Some(next_wake) = self.hooks.next_wake(self.world, node_index) {
            self.world.env.schedule_wake(node_index, next_wake);
        }
    }
}

impl<A: Algorithm> Processes for Driver<'_, A> {
    fn env(&mut self) -> &mut Environment {
        &mut self.world.env
    }

    fn run_or_schedule(&mut self, node_index: usize) -> Result<(), Violation> {
        match self.world.env.try_defer_batch(node_index) {
            true => Ok(()),
            false => self.run_until_idle(node_index),
        }
    }

    fn report_snapshot(&mut self, node_index: usize, report: SnapshotReport) {
        let Some(context) = self.service_context(node_index) else {
            return;
        };
        if run_with_crashes(&mut context.env.crash_rng, || {
            context.service.snapshot(context.now, report, context.outbox)
        }) {
            self.drain_outbox(node_index);
        } else {
            self.on_state_machine_crash(node_index);
        }
    }
}

fn recovery_violation(node: NodeId, error: &RecoverError) -> Violation {
    Violation {
        property: "recovery",
        detail: format!("node {node} does not start from a legal disk: {error}"),
    }
}

fn state_mismatch(node: NodeId, reason: &str) -> Violation {
    Violation {
        property: "the state belongs to its log",
        detail: format!("node {node} stops: {reason}"),
    }
}

impl Environment {
    /// Begins a node's next incarnation. `None` if the node is up, or cannot or must not start.
    fn begin_incarnation(&mut self, node_index: usize) -> Option<(NodeId, Boot)> {
        let node = &mut self.nodes[node_index];
        if node.is_up || node.disk.damage.is_some() || node.is_held_down {
            return None;
        }
        node.boot = Boot(node.boot.0 + 1);
        node.incarnation += 1;
        // Drop the old process's snapshot readers. They may hold a resource that the new process
        // needs, such as a file lock.
        for transfer in self.transfers.iter_mut().flatten() {
            transfer.on_crash(node_index);
        }
        node.next_wake_at = u64::MAX;
        node.is_batch_scheduled = false;
        node.is_lazy_sync_scheduled = false;
        if !self.is_manual {
            node.clock = Clock::starting_at(self.now);
        }
        Some((node.id, node.boot))
    }

    /// Records that a node has recovered from its disk.
    fn record_start(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        node.is_up = true;
        let (boot, record_count) = (node.boot, node.disk.retained_count());
        self.hash.write_u64(u64::from(boot.0) << 16 | node_index as u64);
        self.trace_event(Some(node_index), || What::Restarted { boot, records: record_count });
    }

    /// Records a crash, and decides which unsynced records survive it unless `surviving_records` does.
    fn record_crash(&mut self, node_index: usize, surviving_records: Option<Keep>) {
        let node = &mut self.nodes[node_index];
        node.is_up = false;
        node.incarnation += 1;
        let (may_lose, may_tear) = self.crash_may_lose_and_tear;
        let surviving_records = surviving_records
            .unwrap_or_else(|| node.disk.draw_loss(&mut self.disk_rng, may_lose, may_tear));
        let loss = node.disk.crash(surviving_records);
        if loss.lost_records > 0 {
            if loss.kept_records > 0 {
                self.loss_counts.1 += 1;
            } else {
                self.loss_counts.0 += 1;
            }
        }
        self.hash.write_u64(loss.lost_records << 32 | loss.kept_records << 16 | node_index as u64);
        self.trace_event(Some(node_index), || What::Crashed {
            kept: loss.kept_records,
            lost: loss.lost_records,
        });
    }

    /// Whether a call may reach the node's service. Otherwise it is rejected here.
    fn admit_call(&mut self, node_index: usize, id: CallId) -> bool {
        let node = &self.nodes[node_index];
        self.hash.write_u64(id.0);
        let refusal = match (node.disk.is_full, self.refuses_calls) {
            (true, _) => Refusal::DiskFull,
            (false, true) => Refusal::Busy,
            (false, false) => return true,
        };
        self.responses.push((node.id, id, Answer::Refused(refusal)));
        false
    }

    /// Passes a service's responses to the clients.
    fn respond(&mut self, node_index: usize, responses: &mut Vec<(CallId, Answer)>) {
        for (id, response) in responses.drain(..) {
            self.trace_debug(node_index, What::Answered, &response);
            self.responses.push((self.nodes[node_index].id, id, response));
        }
    }

    /// Whether a node's next batch runs a little later, because the node gathers inputs or is slow.
    /// If so, schedules it.
    fn try_defer_batch(&mut self, node_index: usize) -> bool {
        let node = &mut self.nodes[node_index];
        let delay = self.settings.gather + node.processing_delay_nanos;
        if delay > 0 && !mem::replace(&mut node.is_batch_scheduled, true) {
            let (node, incarnation) = (node_index as u16, node.incarnation);
            self.schedule(self.now + delay, ScheduledEvent::RunBatch { node, incarnation });
        }
        delay > 0
    }

    /// Counts a batch toward a fault that waits for unsynced records.
    fn count_down_to_crash(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        if node.batches_until_crash > 0 && node.disk.unsynced_count() > 0 {
            node.batches_until_crash -= 1;
            if node.batches_until_crash == 0 {
                self.nodes_to_crash.push(node_index);
            }
        }
    }

    /// Schedules a check of a node's timers for when its clock shows `next_wake`.
    fn schedule_wake(&mut self, node_index: usize, next_wake: Time) {
        let node = &mut self.nodes[node_index];
        let wake_at = node.clock.world_time(next_wake).max(self.now);
        if self.is_manual || wake_at >= node.next_wake_at || node.pause_depth > 0 {
            return;
        }
        node.next_wake_at = wake_at;
        let (node, incarnation) = (node_index as u16, node.incarnation);
        self.schedule(wake_at, ScheduledEvent::Timers { node, incarnation });
    }

    fn trace_debug(&mut self, node_index: usize, to_event: fn(String) -> What, value: &dyn Debug) {
        self.trace_event(Some(node_index), || to_event(format!("{value:?}")));
    }
}
