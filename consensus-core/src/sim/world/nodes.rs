//! Starting, crashing and running nodes, exactly as a real driver would.

use super::{Environment, Processes, Step, Watch, World, environment::Due, snapshots};
use crate::{
    Algorithm, Boot, Input, Invariants, Lsn, NodeId, RecoverError, Time, Violation,
    fault::FaultKind,
    service::{Answer, Call, CallId, Manage, Outbox, Refusal, Service, SnapshotReport},
    sim::{
        disk::Keep,
        may_crash::survives,
        process::{Clock, Process, Serves},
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
    pub(crate) serves: Option<Serves<A>>,
    /// The services that it has made for the running processes, by place.
    services: Vec<Option<Box<dyn Service<A>>>>,
}

impl<A: Algorithm> Default for Hooks<A> {
    fn default() -> Self {
        Self {
            watch: None,
            serves: None,
            services: Vec::new(),
        }
    }
}

impl<A: Algorithm> Hooks<A> {
    /// The next time, on a node's clock, at which a timer expires or the service is due.
    pub(super) fn next_wake(&self, world: &World<A>, place: usize) -> Option<Time> {
        let process = world.processes[place].as_ref()?;
        let service = match &process.service {
            Some(service) => service.next_wake(),
            None => self.services[place].as_ref()?.next_wake(),
        };
        match (process.timers.next(), service) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }
}

/// Runs the nodes of a world, with a test's hooks.
pub(crate) struct Driver<'a, A: Algorithm> {
    pub(super) world: &'a mut World<A>,
    hooks: &'a mut Hooks<A>,
}

/// A running node's service, and the context needed to call it.
pub(super) struct Serving<'a, A: Algorithm> {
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
    pub(super) fn serving(&mut self, place: usize) -> Option<Serving<'_, A>> {
        let World { env, processes, .. } = &mut *self.world;
        let process = processes[place].as_mut()?;
        Some(Serving {
            service: match &mut process.service {
                Some(service) => service,
                None => &mut **self.hooks.services[place].as_mut()?,
            },
            outbox: &mut process.outbox,
            now: env.nodes[place].clock.read(env.now),
            env,
        })
    }

    /// Calls the function that watches the world, if there is one.
    pub(super) fn watched(&mut self, place: usize) {
        if let Some(watch) = &mut self.hooks.watch {
            watch(self.world, self.world.env.nodes[place].id);
        }
    }

    pub(super) fn step(&mut self) -> Result<Step, Violation> {
        let env = &mut self.world.env;
        let Some(due) = env.pop() else {
            return Ok(Step::Idle);
        };
        match due {
            Due::Arrive(flight) => {
                if let Some(flight) = self.world.take_flight(flight) {
                    self.arrive(flight)?;
                }
            }
            Due::Run { node, life } => {
                let node = usize::from(node);
                if env.nodes[node].life == life {
                    env.nodes[node].due = false;
                    self.run(node)?;
                }
            }
            Due::Timers { node, life } => {
                let node = usize::from(node);
                if env.nodes[node].life == life && env.nodes[node].armed == env.now {
                    env.nodes[node].armed = u64::MAX;
                    self.ready(node)?;
                }
            }
            Due::Synced { node, life, upto } => {
                let node = usize::from(node);
                if env.nodes[node].life == life {
                    self.sync_ended(node, Lsn(upto))?;
                }
            }
            Due::Lazy { node, life } => {
                let node = usize::from(node);
                if env.nodes[node].life == life {
                    env.nodes[node].lazy = false;
                    if env.nodes[node].disk.is_dirty() {
                        env.start_sync(node);
                    }
                }
            }
            Due::Snapshot(slot) => snapshots::advance(self, slot)?,
            Due::Probes => {
                for (to, node) in env.exchange_probes() {
                    self.input(to, Input::Unreachable(node))?;
                }
            }
            Due::Call(what) => {
                env.hash.write_u64(what);
                return Ok(Step::Called(what));
            }
        }
        Ok(Step::Event)
    }

    pub(super) fn start(&mut self, place: usize) -> Result<bool, Violation> {
        let (world, hooks) = (&mut *self.world, &mut *self.hooks);
        let Some((id, boot)) = world.env.boot(place) else {
            return Ok(false);
        };
        let records = world.records[place].iter();
        let records = records.map(|(lsn, record)| (lsn, record.clone()));
        let config = world.config[place].clone();
        let recovered = A::recover_within(config, boot, records, world.env.log_memory);
        let mut protocol = recovered.map_err(|error| unrecoverable(id, &error))?;
        if let Some(prepare) = &world.prepare {
            prepare(&mut protocol);
        }
        if let Some(after) = world.env.quiesce_after {
            protocol.may_rest(after);
        }
        if let Some(plant) = &world.plant {
            plant(&mut protocol);
        }
        let joined_with = world.identify(place, &mut protocol);
        let service = match &hooks.serves {
            Some(serves) => {
                hooks.services.resize_with(world.processes.len(), || None);
                hooks.services[place] = Some(serves(id));
                None
            }
            None => Some(A::service(
                world.options_of(place),
                &world.env.members,
                id,
                boot,
            )),
        };
        let last = world.env.nodes[place].disk.last();
        let process = world.processes[place].insert(Process::new(protocol, service, last));
        process.inbox.push(Input::Start);
        world.env.started(place);
        if let Some(disk) = joined_with
            && let Some(serving) = self.serving(place)
        {
            serving.service.joined_with(disk);
        }
        let world = &mut *self.world;
        world.follow_rosters(place);
        world.report_durable(place)?;
        if let Some(process) = &world.processes[place] {
            world.invariants.stepped(id, &process.protocol)?;
        }
        self.run(place)?;
        Ok(true)
    }

    pub(super) fn crash(&mut self, place: usize, keep: Option<Keep>) -> bool {
        let world = &mut *self.world;
        if !world.env.nodes[place].is_up {
            return false;
        }
        world.processes[place] = None;
        if let Some(service) = self.hooks.services.get_mut(place) {
            *service = None;
        }
        world.env.crashed(place, keep);
        world.records[place].trim(&world.env.nodes[place].disk);
        self.watched(place);
        true
    }

    pub(super) fn call(&mut self, place: usize, call: Call) -> Result<bool, Violation> {
        let Some(it) = self.serving(place) else {
            return Ok(false);
        };
        if it.env.accepts(place, call.id) {
            // The requests stay in the outbox until the node runs, so that later calls join the batch.
            it.service.call(it.now, call, it.outbox);
            self.ready(place)?;
        }
        Ok(true)
    }

    /// Delivers an operator's request to a node. A node that is down never responds.
    pub(super) fn manage(
        &mut self,
        place: usize,
        id: CallId,
        what: Manage,
    ) -> Result<(), Violation> {
        let Some(it) = self.serving(place) else {
            return Ok(());
        };
        it.env.hash.write_u64(id.0);
        it.service.manage(it.now, id, what, it.outbox);
        self.ready(place)
    }

    pub(super) fn abandon(&mut self, place: usize, id: CallId) -> Result<(), Violation> {
        let Some(it) = self.serving(place) else {
            return Ok(());
        };
        it.service.abandon(it.now, id, it.outbox);
        self.serviced(place);
        self.ready(place)
    }

    pub(crate) fn input(&mut self, place: usize, input: Input<A>) -> Result<bool, Violation> {
        let Some(process) = &mut self.world.processes[place] else {
            return Ok(false);
        };
        process.inbox.push(input);
        self.ready(place)?;
        Ok(true)
    }

    /// Passes the service's requests to the protocol, and its responses to the clients.
    pub(super) fn serviced(&mut self, place: usize) {
        let Some(Process { inbox, outbox, .. }) = &mut self.world.processes[place] else {
            return;
        };
        let env = &mut self.world.env;
        if let Some(guarantees) = &mut env.guarantees {
            for request in &outbox.requests {
                guarantees.on_request::<A>(env.nodes[place].id, request);
            }
        }
        inbox.extend(outbox.requests.drain(..).map(Input::Request));
        self.world.env.respond(place, &mut outbox.answers);
        if !outbox.snapshots.is_empty() {
            let orders = mem::take(&mut outbox.snapshots);
            snapshots::execute(self, place, orders);
        }
    }

    /// Runs batches until nothing is left to do at this time. Never inlined, so that an unoptimised
    /// program links the instance of an optimised dependency.
    #[inline(never)]
    fn run(&mut self, place: usize) -> Result<(), Violation> {
        loop {
            let World { env, processes, .. } = &mut *self.world;
            let node = &env.nodes[place];
            let Some(process) = processes[place].as_mut().filter(|_| node.is_running()) else {
                return Ok(());
            };
            // The clock is read after the last input has been taken out of its queue.
            let now = node.clock.read(env.now);
            if !env.by_hand {
                while let Some(timer) = process.timers.pop(now) {
                    env.expired += 1;
                    process.inbox.push(Input::Timer(timer));
                }
            }
            if let Some(it) = self.serving(place)
                && it.service.next_wake().is_some_and(|wake| wake <= now)
            {
                it.service.wake(now, it.outbox);
            }
            self.serviced(place);
            let process = self.world.processes[place].as_ref();
            if !process.is_some_and(Process::has_work) && !self.world.read_back(place)? {
                self.arm(place);
                return Ok(());
            }
            self.batch(place, now)?;
        }
    }

    fn batch(&mut self, place: usize, now: Time) -> Result<(), Violation> {
        let world = &mut *self.world;
        let mut out = mem::take(&mut world.out);
        let (env, Some(process)) = (&mut world.env, &mut world.processes[place]) else {
            return Ok(());
        };
        if env.trace.is_some() {
            for input in &process.inbox {
                if !matches!(input, Input::Receive { .. } | Input::Start) {
                    env.note_debug(place, What::Input, input);
                }
            }
        }
        process.batch(now, &mut out);
        for (timer, range) in process.stepper.take_timers() {
            match range {
                Some(range) => process.timers.set(timer, now + env.timer_rng.span(range)),
                None => process.timers.cancel(timer),
            }
        }
        let id = env.nodes[place].id;
        world.invariants.stepped(id, &process.protocol)?;
        if process.stepper.effects.has_records() {
            world.write(place);
        }
        world.follow_rosters(place);
        if let Some(before) = out.release.take() {
            world.env.release_records(place, before);
            world.records[place].trim(&world.env.nodes[place].disk);
        }
        for (to, message, early) in out.messages.drain(..) {
            world.send(place, to, message, early)?;
        }
        for event in out.events.drain(..) {
            self.tell(place, now, event)?;
            if !self.world.env.nodes[place].is_up {
                // Its state machine has crashed.
                break;
            }
        }
        self.world.out = out;
        self.serviced(place);
        self.watched(place);
        self.world.env.spring_trap(place);
        Ok(())
    }

    fn tell(&mut self, place: usize, now: Time, event: A::Event) -> Result<(), Violation> {
        let world = &mut *self.world;
        let id = world.env.nodes[place].id;
        world.invariants.told(id, &event)?;
        if let Some(guarantees) = &mut world.env.guarantees {
            guarantees.on_event::<A>(id, &event);
        }
        world.env.note_debug(place, What::Told, &event);
        if let Some(told) = &mut world.told {
            told.push((id, event.clone()));
        }
        let Some(it) = self.serving(place).filter(|it| it.env.serve) else {
            return Ok(());
        };
        if !survives(&mut it.env.crashes, || {
            it.service.event(now, event, it.outbox)
        }) {
            self.crashed_inside(place);
            return Ok(());
        }
        if let Some(reason) = it.service.failure() {
            return Err(state_mismatch(id, reason));
        }
        it.env.applied = it.env.applied.max(it.service.applied().unwrap_or_default());
        if !it.outbox.snapshots.is_empty() {
            let orders = mem::take(&mut it.outbox.snapshots);
            snapshots::execute(self, place, orders);
        }
        Ok(())
    }

    /// Handles a crash at a point that the node's state machine marked.
    fn crashed_inside(&mut self, place: usize) {
        self.world.env.note(Some(place), || {
            What::Fault("kill inside the state machine".into())
        });
        self.crash(place, None);
        self.world.env.stopped.push((place, FaultKind::Kill));
    }

    /// Schedules the next check of a node's timers.
    pub(super) fn arm(&mut self, place: usize) {
        if let Some(next) = self.hooks.next_wake(self.world, place) {
            self.world.env.arm(place, next);
        }
    }
}

impl<A: Algorithm> Processes for Driver<'_, A> {
    fn env(&mut self) -> &mut Environment {
        &mut self.world.env
    }

    fn ready(&mut self, place: usize) -> Result<(), Violation> {
        match self.world.env.defers_batch(place) {
            true => Ok(()),
            false => self.run(place),
        }
    }

    fn report_snapshot(&mut self, place: usize, report: SnapshotReport) {
        let Some(it) = self.serving(place) else {
            return;
        };
        if survives(&mut it.env.crashes, || {
            it.service.snapshot(it.now, report, it.outbox)
        }) {
            self.serviced(place);
        } else {
            self.crashed_inside(place);
        }
    }
}

fn unrecoverable(node: NodeId, error: &RecoverError) -> Violation {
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
    fn boot(&mut self, place: usize) -> Option<(NodeId, Boot)> {
        let node = &mut self.nodes[place];
        if node.is_up || node.disk.damage.is_some() || node.is_held {
            return None;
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
        Some((node.id, node.boot))
    }

    /// Records that a node has recovered from its disk.
    fn started(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        node.is_up = true;
        let (boot, records) = (node.boot, node.disk.retained());
        self.hash.write_u64(u64::from(boot.0) << 16 | place as u64);
        self.note(Some(place), || What::Restarted { boot, records });
    }

    /// Records a crash, and decides which unsynced records survive it unless `keep` does.
    fn crashed(&mut self, place: usize, keep: Option<Keep>) {
        let node = &mut self.nodes[place];
        node.is_up = false;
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
    }

    /// Whether a call may reach the node's service. Otherwise it is rejected here.
    fn accepts(&mut self, place: usize, id: CallId) -> bool {
        let node = &self.nodes[place];
        self.hash.write_u64(id.0);
        let refusal = match (node.disk.full, self.refuses_calls) {
            (true, _) => Refusal::DiskFull,
            (false, true) => Refusal::Busy,
            (false, false) => return true,
        };
        self.answers.push((node.id, id, Answer::Refused(refusal)));
        false
    }

    /// Passes a service's responses to the clients.
    fn respond(&mut self, place: usize, responses: &mut Vec<(CallId, Answer)>) {
        for (id, answer) in responses.drain(..) {
            self.note_debug(place, What::Answered, &answer);
            self.answers.push((self.nodes[place].id, id, answer));
        }
    }

    /// Whether a node's next batch runs a little later, because the node gathers inputs or is slow.
    /// If so, schedules it.
    fn defers_batch(&mut self, place: usize) -> bool {
        let node = &mut self.nodes[place];
        let wait = self.settings.gather + node.slow;
        if wait > 0 && !mem::replace(&mut node.due, true) {
            let (node, life) = (place as u16, node.life);
            self.push(self.now + wait, Due::Run { node, life });
        }
        wait > 0
    }

    /// Counts a batch toward a fault that waits for unsynced records.
    fn spring_trap(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        if node.trap > 0 && node.disk.pending() > 0 {
            node.trap -= 1;
            if node.trap == 0 {
                self.trapped.push(place);
            }
        }
    }

    /// Schedules a check of a node's timers for when its clock shows `next`.
    fn arm(&mut self, place: usize, next: Time) {
        let node = &mut self.nodes[place];
        let at = node.clock.when(next).max(self.now);
        if self.by_hand || at >= node.armed || node.paused > 0 {
            return;
        }
        node.armed = at;
        let (node, life) = (place as u16, node.life);
        self.push(at, Due::Timers { node, life });
    }

    fn note_debug(&mut self, place: usize, what: fn(String) -> What, value: &dyn Debug) {
        self.note(Some(place), || what(format!("{value:?}")));
    }
}
