//! The phases of a simulated run: safety, liveness, closing reads.

mod clients;
mod operate;

pub(super) use operate::{MachineRequest, choose_core};

use super::{
    chance::Chance,
    faults::{Callback, Faults},
    operator::Operator,
    run::Settings,
    workload::{Workload, permanent_rejection},
    world::{AnyWorld, Step, purpose},
};
use crate::{
    Contract, Index, Violation,
    service::{Answer, CallId, Refusal},
};
use alloc::{boxed::Box, format, string::String, vec::Vec};
use bytes::Bytes;
use core::time::Duration;

const MILLI: u64 = 1_000_000;

/// Operations that the healed core must complete for every client.
const REQUIRED_OPERATIONS: u64 = 3;

/// Replaces the client number in the IDs of an operator's requests.
const OPERATOR: u64 = 0xffff;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Phase {
    Safety,
    /// All operations have been requested. Faults that need a minimum duration continue.
    Lingering,
    Liveness,
    Closing,
    /// The clients are served, and lagging members catch up. Only in runs with an operator.
    CatchingUp,
    Over,
}

/// The number of clients and their behaviour; times in nanoseconds.
pub(crate) struct Clients {
    pub(crate) count: usize,
    /// Mean pause between a response and the next operation.
    pub(crate) think_time: u64,
    /// Timeout of an operation.
    pub(crate) timeout: u64,
}

#[derive(Default)]
struct Client {
    /// The pending call and its node.
    call: Option<(CallId, usize)>,
    /// The sequence of its newest call; zero while its session is being opened.
    sequence: u64,
    /// The body of that call.
    body: Bytes,
    /// The client is retrying that call, because an earlier attempt may have been executed, or
    /// still may be.
    repeats: bool,
    /// It has a session, or the contract needs none.
    opened: bool,
    /// The node that it calls next.
    node_index: usize,
    /// Operations completed in the liveness phase.
    done: u64,
    /// Consecutive rejections. Each doubles the retry delay.
    refused: u32,
}

/// A call that a node of the healed core has received.
struct ReceivedCall {
    id: CallId,
    node_index: usize,
    only_reads: bool,
    response: Option<Answer>,
    /// A later call of the same kind that the node had completed when this call's client gave up.
    overtaken_by: Option<CallId>,
}

pub(crate) struct Phases<'a> {
    pub(crate) world: Box<dyn AnyWorld + 'a>,
    pub(crate) faults: Faults,
    /// Active in the safety phase.
    pub(super) operator: Option<Operator>,
    workload: Box<dyn Workload>,
    clients: Vec<Client>,
    behaviour: Clients,
    rng: Chance,
    /// Decides which calls are retried, in seeds whose clients retry.
    repeating: Option<Chance>,
    /// Operations that may still begin in the safety phase.
    operations_left: u64,
    pub(super) phase: Phase,
    /// The minimum size of the core.
    needed: usize,
    /// The healed nodes that clients call in the liveness phase.
    core: Vec<usize>,
    /// All healed nodes, in a run with an operator.
    healed: Vec<usize>,
    /// False once the nodes with intact disks are not a quorum.
    owes_progress: bool,
    /// The committed index that every running member of each log has to reach.
    targets: Vec<(u16, Index)>,
    /// A request for the runner of all groups on these machines.
    pub(super) machine_request: Option<MachineRequest>,
    /// The closing operations that the first client has yet to request, each with its node.
    closing: Vec<(usize, Bytes)>,
    /// Clients may retry calls, and nodes must respond to every call. True for a replicated log if
    /// the workload allows it.
    has_sessions: bool,
    /// The calls to which nodes of the core must respond, in order.
    received: Vec<ReceivedCall>,
    pub(crate) answered: u64,
    pub(crate) unknown: u64,
    /// Why the service permanently rejected an operation.
    refused: Option<Refusal>,
    calls: u32,
}

impl<'a> Phases<'a> {
    pub(crate) fn new(
        world: Box<dyn AnyWorld + 'a>,
        faults: Faults,
        workload: Box<dyn Workload>,
        behaviour: Clients,
        needed: usize,
    ) -> Self {
        let needs_session = world.contract == Contract::ReplicatedLog;
        Self {
            world,
            faults,
            operator: None,
            workload,
            clients: (0..behaviour.count)
                .map(|_| Client {
                    opened: !needs_session,
                    ..Client::default()
                })
                .collect(),
            behaviour,
            rng: Chance::new(0, purpose::WORKLOAD),
            repeating: None,
            operations_left: 0,
            phase: Phase::Safety,
            needed,
            core: Vec::new(),
            healed: Vec::new(),
            owes_progress: true,
            targets: Vec::new(),
            machine_request: None,
            closing: Vec::new(),
            has_sessions: false,
            received: Vec::new(),
            answered: 0,
            unknown: 0,
            refused: None,
            calls: 0,
        }
    }

    /// Runs all phases and checks the result.
    pub(crate) fn run_all(
        &mut self,
        seed: u64,
        settings: &Settings,
    ) -> Result<Vec<(&'static str, u64)>, Violation> {
        self.begin(seed, settings)?;
        self.until(Phase::Lingering)?;
        if !self.faults.min_linger.is_zero() && self.phase < Phase::Liveness {
            self.deadline(self.faults.min_linger, 1);
            self.until(Phase::Liveness)?;
        }
        let core = match self.operator {
            Some(_) => choose_core(seed, self.intact(), &|core| self.has_quorums(core)),
            None => self.draw_core(seed),
        };
        self.begin_liveness(core, settings)?;
        self.until(Phase::Over)?;
        self.check_run(settings)
    }

    /// Starts nodes, faults and clients.
    pub(super) fn begin(&mut self, seed: u64, settings: &Settings) -> Result<(), Violation> {
        self.rng = Chance::new(seed, purpose::WORKLOAD);
        self.has_sessions =
            self.world.contract == Contract::ReplicatedLog && self.workload.may_repeat();
        let mut repeating = Chance::new(seed, purpose::REPEAT);
        if self.has_sessions && repeating.one_in(1, 2) {
            self.repeating = Some(repeating);
        }
        self.operations_left = settings.operations;
        for node_index in 0..self.world.nodes.len() {
            self.world.start(node_index)?;
        }
        self.faults.begin(&mut *self.world);
        self.operate_later();
        for client in 0..self.clients.len() {
            self.clients[client].node_index =
                self.rng.below(self.world.nodes.len() as u64) as usize;
            self.schedule_client(client, MILLI);
        }
        self.deadline(settings.safety, 1);
        Ok(())
    }

    /// Heals the nodes of `core`.
    pub(super) fn begin_liveness(
        &mut self,
        core: Vec<usize>,
        settings: &Settings,
    ) -> Result<(), Violation> {
        self.phase = Phase::Liveness;
        match self.operator {
            Some(_) => self.heal_only(core)?,
            None => self.heal(core)?,
        }
        self.deadline(settings.liveness, 2);
        Ok(())
    }

    /// Checks a run that is over. Returns how often each property was checked.
    pub(super) fn check_run(
        &mut self,
        settings: &Settings,
    ) -> Result<Vec<(&'static str, u64)>, Violation> {
        let is_served = self.closing.is_empty()
            && self
                .clients
                .iter()
                .all(|client| client.done >= REQUIRED_OPERATIONS);
        if !is_served && self.owes_progress {
            let stuck = || self.stuck(settings.liveness);
            return Err(self.refused.map_or_else(stuck, permanent_rejection));
        }
        let mut checks = self.workload.judge()?;
        checks.extend(self.check_members()?);
        if self.has_sessions {
            checks.push(("answers", self.check_responses()?));
        }
        if let Some(guarantees) = &self.world.guarantees {
            checks.extend(guarantees.verdict()?);
        }
        checks.push((
            "liveness",
            self.clients.iter().map(|client| client.done).sum(),
        ));
        Ok(checks)
    }

    fn deadline(&mut self, after: Duration, deadline_id: u32) {
        let due_at = self.world.now() + after;
        self.world
            .call_at(due_at, Callback::Deadline(deadline_id).word());
    }

    fn until(&mut self, phase: Phase) -> Result<(), Violation> {
        while self.phase < phase {
            match self.world.step()? {
                Step::Idle => break,
                step => self.follow(step)?,
            }
        }
        Ok(())
    }

    /// Handles the result of a step of the world.
    pub(super) fn follow(&mut self, step: Step) -> Result<(), Violation> {
        if let Step::Called(word) = step {
            self.called(Callback::read(word))?;
        }
        self.react()
    }

    /// Lets faults and clients react to what the nodes have done.
    pub(super) fn react(&mut self) -> Result<(), Violation> {
        while let Some((node_index, kind)) = self.world.stopped.pop() {
            self.faults.stopped(&mut *self.world, node_index, kind);
        }
        while let Some(node_index) = self.world.trapped.pop() {
            self.faults.trapped(&mut *self.world, node_index)?;
        }
        while let Some(node_index) = self.world.shortened.pop() {
            self.faults.shortened(&mut *self.world, node_index)?;
        }
        while let Some(node_index) = self
            .world
            .identities
            .as_mut()
            .and_then(|identities| identities.replaying.pop())
        {
            self.faults.replays(&mut *self.world, node_index);
        }
        self.handle_responses()
    }

    fn called(&mut self, callback: Callback) -> Result<(), Violation> {
        match callback {
            Callback::Inject(source) => self.faults.inject(&mut *self.world, source),
            Callback::End(repair_index) => self.faults.on_healed(&mut *self.world, repair_index),
            Callback::Client(client) => self.send_call(client as usize),
            Callback::Timeout(client, call) => self.timeout(client as usize, call),
            Callback::Operator => self.operate(),
            Callback::Deadline(1) => {
                self.phase = self.phase.max(Phase::Liveness);
                Ok(())
            }
            Callback::Deadline(_) => {
                self.phase = Phase::Over;
                Ok(())
            }
        }
    }

    /// The nodes whose disks are not damaged.
    pub(super) fn intact(&self) -> Vec<usize> {
        let node_indexes = 0..self.world.nodes.len();
        node_indexes
            .filter(|node_index| self.world.nodes[*node_index].disk.damage.is_none())
            .collect()
    }

    /// Picks a core that could make progress, in a run without an operator.
    pub(super) fn draw_core(&self, seed: u64) -> Vec<usize> {
        let mut rng = Chance::new(seed, purpose::CORE);
        let (needed, mut intact) = (self.needed, self.intact());
        let size = if rng.one_in(1, 2) {
            needed
        } else {
            intact.len()
        };
        while intact.len() > size.max(needed) {
            intact.swap_remove(rng.below(intact.len() as u64) as usize);
        }
        intact.sort_unstable();
        intact
    }

    /// Heals `core`, and leaves all other faults in place forever.
    fn heal(&mut self, core: Vec<usize>) -> Result<(), Violation> {
        let names: Vec<_> = core
            .iter()
            .map(|p| super::trace::name(self.world.nodes[*p].id))
            .collect();
        self.world.note(None, || {
            super::trace::What::Note(format!("liveness: {} are healed", names.join(" ")))
        });
        self.core = core;
        self.faults.freeze(&mut *self.world, &self.core)?;
        for client in 0..self.clients.len() {
            self.clients[client].node_index = self.pick_node();
            if self.clients[client].call.is_none() {
                self.schedule_client(client, MILLI);
            }
        }
        Ok(())
    }

    /// Checks that no node left a call without a response while it completed a later one. Returns
    /// the number of calls.
    fn check_responses(&self) -> Result<u64, Violation> {
        let mut unanswered = self.received.iter().filter(|call| call.response.is_none());
        let overtaken = unanswered.find_map(|call| Some((call, call.overtaken_by?)));
        if let Some((call, later_call)) = overtaken {
            let detail = format!(
                "node {} never responded to call {} of client {}, but executed the later call {} of client {}",
                call.node_index + 1,
                call.id.0 >> 16,
                call.id.0 & 0xffff,
                later_call.0 >> 16,
                later_call.0 & 0xffff
            );
            return Err(Violation {
                property: "answers",
                detail,
            });
        }
        Ok(self.received.len() as u64)
    }

    /// Records whether a call was overtaken when its client gives up. A long wait alone is legal: a
    /// deposed leader learns a command's outcome only when another command takes its index. Reads
    /// take no index, so a call is compared only with calls of its own kind. Later events prove
    /// nothing, because a service may forget an abandoned call.
    fn gives_up(&mut self, id: CallId) {
        let Some(number) = self.received.iter().rposition(|call| call.id == id) else {
            return;
        };
        let call = &self.received[number];
        let shows_it = |later_call: &&ReceivedCall| {
            (later_call.node_index, later_call.only_reads) == (call.node_index, call.only_reads)
                && matches!(later_call.response, Some(Answer::Done(_)))
        };
        let later_call = self.received[number + 1..].iter().find(shows_it);
        self.received[number].overtaken_by = later_call.map(|later_call| later_call.id);
    }

    fn stuck(&self, limit: Duration) -> Violation {
        let waiting = self
            .clients
            .iter()
            .enumerate()
            .filter(|(_, client)| client.done < REQUIRED_OPERATIONS);
        let waiting: Vec<_> = waiting
            .map(|(i, client)| {
                format!(
                    "client {i} at node {} has completed {}",
                    client.node_index + 1,
                    client.done
                )
            })
            .collect();
        let core: Vec<_> = self
            .core
            .iter()
            .map(|node_index| format!("{}", node_index + 1))
            .collect();
        let detail = format!(
            "the healed core of nodes {} did not complete its operations within {limit:?}: {} (each client needs {REQUIRED_OPERATIONS}), {} closing operations are left",
            core.join(", "),
            if waiting.is_empty() {
                String::from("all clients are served")
            } else {
                waiting.join(", ")
            },
            self.closing.len()
        );
        Violation {
            property: "liveness",
            detail,
        }
    }
}
