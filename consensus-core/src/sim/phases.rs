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

const NANOS_PER_MS: u64 = 1_000_000;

/// Operations that the healed core must complete for every client.
const REQUIRED_OPERATIONS: u64 = 3;

/// Replaces the client number in the IDs of an operator's requests.
const OPERATOR_CLIENT: u64 = 0xffff;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Phase {
    Safety,
    /// All operations have been requested. Faults that need a minimum duration continue.
    Lingering,
    Liveness,
    Closing,
    /// The clients are served, and lagging members catch up. Only in runs with an operator.
    CatchingUp,
    Finished,
}

/// The number of clients and their behaviour; times in nanoseconds.
pub(crate) struct ClientConfig {
    pub(crate) count: usize,
    /// Mean pause between a response and the next operation.
    pub(crate) think_time_nanos: u64,
    /// Timeout of an operation.
    pub(crate) timeout_nanos: u64,
}

#[derive(Default)]
struct Client {
    /// The pending call and its node.
    pending_call: Option<(CallId, usize)>,
    /// The sequence of its newest call; zero while its session is being opened.
    sequence: u64,
    /// The body of that call.
    body: Bytes,
    /// The client is retrying that call, because an earlier attempt may have been executed, or
    /// still may be.
    is_retrying: bool,
    /// It has a session, or the contract needs none.
    is_session_open: bool,
    /// The node that it calls next.
    node_index: usize,
    /// Operations completed in the liveness phase.
    completed_operations: u64,
    /// Consecutive rejections. Each doubles the retry delay.
    consecutive_rejections: u32,
}

/// A call that a node of the healed core has received.
struct ReceivedCall {
    id: CallId,
    node_index: usize,
    is_read_only: bool,
    response: Option<Answer>,
    /// A later call of the same kind that the node had completed when this call's client gave up.
    overtaken_by: Option<CallId>,
}

pub(crate) struct PhaseRunner<'a> {
    pub(crate) world: Box<dyn AnyWorld + 'a>,
    pub(crate) faults: Faults,
    /// Active in the safety phase.
    pub(super) operator: Option<Operator>,
    workload: Box<dyn Workload>,
    clients: Vec<Client>,
    client_config: ClientConfig,
    rng: Chance,
    /// Decides which calls are retried, in seeds whose clients retry.
    retry_rng: Option<Chance>,
    /// Operations that may still begin in the safety phase.
    operations_left: u64,
    pub(super) phase: Phase,
    /// The minimum size of the core.
    core_size_min: usize,
    /// The healed nodes that clients call in the liveness phase.
    core_nodes: Vec<usize>,
    /// All healed nodes, in a run with an operator.
    healed_nodes: Vec<usize>,
    /// False once the nodes with intact disks are not a quorum.
    must_make_progress: bool,
    /// The committed index that every running member of each log has to reach.
    catch_up_targets: Vec<(u16, Index)>,
    /// A request for the runner of all groups on these machines.
    pub(super) machine_request: Option<MachineRequest>,
    /// The closing operations that the first client has yet to request, each with its node.
    closing_calls: Vec<(usize, Bytes)>,
    /// Clients may retry calls, and nodes must respond to every call. True for a replicated log if
    /// the workload allows it.
    has_sessions: bool,
    /// The calls to which nodes of the core must respond, in order.
    received_calls: Vec<ReceivedCall>,
    pub(crate) finished_operation_count: u64,
    pub(crate) unknown_outcome_count: u64,
    /// Why the service permanently rejected an operation.
    permanent_refusal: Option<Refusal>,
    call_count: u32,
}

impl<'a> PhaseRunner<'a> {
    pub(crate) fn new(
        world: Box<dyn AnyWorld + 'a>,
        faults: Faults,
        workload: Box<dyn Workload>,
        client_config: ClientConfig,
        core_size_min: usize,
    ) -> Self {
        let needs_session = world.contract == Contract::ReplicatedLog;
        Self {
            world,
            faults,
            operator: None,
            workload,
            clients: (0..client_config.count)
                .map(|_| Client { is_session_open: !needs_session, ..Client::default() })
                .collect(),
            client_config,
            rng: Chance::new(0, purpose::WORKLOAD),
            retry_rng: None,
            operations_left: 0,
            phase: Phase::Safety,
            core_size_min,
            core_nodes: Vec::new(),
            healed_nodes: Vec::new(),
            must_make_progress: true,
            catch_up_targets: Vec::new(),
            machine_request: None,
            closing_calls: Vec::new(),
            has_sessions: false,
            received_calls: Vec::new(),
            finished_operation_count: 0,
            unknown_outcome_count: 0,
            permanent_refusal: None,
            call_count: 0,
        }
    }

    /// Runs all phases and checks the result.
    pub(crate) fn run_all(
        &mut self,
        seed: u64,
        settings: &Settings,
    ) -> Result<Vec<(&'static str, u64)>, Violation> {
        self.begin(seed, settings)?;
        self.run_until(Phase::Lingering)?;
        if !self.faults.min_linger.is_zero() && self.phase < Phase::Liveness {
            self.set_deadline(self.faults.min_linger, 1);
            self.run_until(Phase::Liveness)?;
        }
        let core_nodes = match self.operator {
            Some(_) => {
                choose_core(seed, self.intact_nodes(), &|core_nodes| self.has_quorums(core_nodes))
            }
            None => self.draw_core(seed),
        };
        self.begin_liveness(core_nodes, settings)?;
        self.run_until(Phase::Finished)?;
        self.check_run(settings)
    }

    /// Starts nodes, faults and clients.
    pub(super) fn begin(&mut self, seed: u64, settings: &Settings) -> Result<(), Violation> {
        self.rng = Chance::new(seed, purpose::WORKLOAD);
        self.has_sessions =
            self.world.contract == Contract::ReplicatedLog && self.workload.may_repeat();
        let mut retry_rng = Chance::new(seed, purpose::RETRY);
        if self.has_sessions && retry_rng.one_in(1, 2) {
            self.retry_rng = Some(retry_rng);
        }
        self.operations_left = settings.operations;
        for node_index in 0..self.world.nodes.len() {
            self.world.start(node_index)?;
        }
        self.faults.schedule_first_faults(&mut *self.world);
        self.schedule_operator();
        for client in 0..self.clients.len() {
            self.clients[client].node_index =
                self.rng.below(self.world.nodes.len() as u64) as usize;
            self.schedule_client(client, NANOS_PER_MS);
        }
        self.set_deadline(settings.safety, 1);
        Ok(())
    }

    /// Heals the nodes of `core_nodes`.
    pub(super) fn begin_liveness(
        &mut self,
        core_nodes: Vec<usize>,
        settings: &Settings,
    ) -> Result<(), Violation> {
        self.phase = Phase::Liveness;
        // The clients' own pauses must not use up the deadline.
        let think_time_nanos = &mut self.client_config.think_time_nanos;
        *think_time_nanos = (*think_time_nanos).min(500 * NANOS_PER_MS);
        match self.operator {
            Some(_) => self.heal_only(core_nodes)?,
            None => self.heal(core_nodes)?,
        }
        self.set_deadline(settings.liveness, 2);
        Ok(())
    }

    /// Checks a run that is over. Returns how often each property was checked.
    pub(super) fn check_run(
        &mut self,
        settings: &Settings,
    ) -> Result<Vec<(&'static str, u64)>, Violation> {
        let are_clients_served = self.closing_calls.is_empty()
            && self.clients.iter().all(|client| client.completed_operations >= REQUIRED_OPERATIONS);
        if !are_clients_served && self.must_make_progress {
            let liveness_violation = || self.liveness_violation(settings.liveness);
            return Err(self
                .permanent_refusal
                .map_or_else(liveness_violation, permanent_rejection));
        }
        let mut check_counts = self.workload.judge()?;
        check_counts.extend(self.check_members()?);
        if self.has_sessions {
            check_counts.push(("answers", self.check_responses()?));
        }
        if let Some(guarantees) = &self.world.guarantees {
            check_counts.extend(guarantees.verdict()?);
        }
        check_counts.push((
            "liveness",
            self.clients.iter().map(|client| client.completed_operations).sum(),
        ));
        Ok(check_counts)
    }

    fn set_deadline(&mut self, delay: Duration, deadline_id: u32) {
        let due_at = self.world.now() + delay;
        self.world.call_at(due_at, Callback::Deadline(deadline_id).encode());
    }

    fn run_until(&mut self, phase: Phase) -> Result<(), Violation> {
        while self.phase < phase {
            match self.world.step()? {
                Step::Idle => break,
                step => self.handle_step(step)?,
            }
        }
        Ok(())
    }

    /// Handles the result of a step of the world.
    pub(super) fn handle_step(&mut self, step: Step) -> Result<(), Violation> {
        if let Step::Called(encoded_callback) = step {
            self.on_callback(Callback::decode(encoded_callback))?;
        }
        self.react()
    }

    /// Lets faults and clients react to what the nodes have done.
    pub(super) fn react(&mut self) -> Result<(), Violation> {
        while let Some((node_index, kind)) = self.world.stopped_nodes.pop() {
            self.faults.on_node_stopped(&mut *self.world, node_index, kind);
        }
        while let Some(node_index) = self.world.nodes_to_crash.pop() {
            self.faults.fire_armed_crash(&mut *self.world, node_index)?;
        }
        while let Some(node_index) = self.world.truncated_nodes.pop() {
            self.faults.on_log_truncated(&mut *self.world, node_index)?;
        }
        while let Some(node_index) =
            self.world.identities.as_mut().and_then(|identities| identities.replaying_nodes.pop())
        {
            self.faults.on_old_membership_replayed(&mut *self.world, node_index);
        }
        self.handle_responses()
    }

    fn on_callback(&mut self, callback: Callback) -> Result<(), Violation> {
        match callback {
            Callback::Inject(source_index) => self.faults.inject(&mut *self.world, source_index),
            Callback::Heal(repair_index) => self.faults.heal(&mut *self.world, repair_index),
            Callback::Client(client) => self.send_call(client as usize),
            Callback::Timeout(client, call_number) => self.on_timeout(client as usize, call_number),
            Callback::Operator => self.run_operator_turn(),
            Callback::Deadline(1) => {
                self.phase = self.phase.max(Phase::Liveness);
                Ok(())
            }
            Callback::Deadline(_) => {
                self.phase = Phase::Finished;
                Ok(())
            }
        }
    }

    /// The nodes whose disks are not damaged.
    pub(super) fn intact_nodes(&self) -> Vec<usize> {
        let node_indexes = 0..self.world.nodes.len();
        node_indexes
            .filter(|node_index| self.world.nodes[*node_index].disk.damage.is_none())
            .collect()
    }

    /// Picks a core that could make progress, in a run without an operator.
    pub(super) fn draw_core(&self, seed: u64) -> Vec<usize> {
        let mut rng = Chance::new(seed, purpose::CORE);
        let (core_size_min, mut intact_nodes) = (self.core_size_min, self.intact_nodes());
        let core_size = if rng.one_in(1, 2) { core_size_min } else { intact_nodes.len() };
        while intact_nodes.len() > core_size.max(core_size_min) {
            intact_nodes.swap_remove(rng.below(intact_nodes.len() as u64) as usize);
        }
        intact_nodes.sort_unstable();
        intact_nodes
    }

    /// Heals `core_nodes`, and leaves all other faults in place forever.
    fn heal(&mut self, core_nodes: Vec<usize>) -> Result<(), Violation> {
        let node_names: Vec<_> = core_nodes
            .iter()
            .map(|node_index| super::trace::name(self.world.nodes[*node_index].id))
            .collect();
        self.world.trace_event(None, || {
            super::trace::What::Note(format!("liveness: {} are healed", node_names.join(" ")))
        });
        self.core_nodes = core_nodes;
        self.faults.freeze(&mut *self.world, &self.core_nodes)?;
        for client in 0..self.clients.len() {
            self.clients[client].node_index = self.pick_node();
            if self.clients[client].pending_call.is_none() {
                self.schedule_client(client, NANOS_PER_MS);
            }
        }
        Ok(())
    }

    /// Checks that no node left a call without a response while it completed a later one. Returns
    /// the number of calls.
    fn check_responses(&self) -> Result<u64, Violation> {
        let mut unanswered_calls =
            self.received_calls.iter().filter(|call| call.response.is_none());
        let overtaken_call = unanswered_calls.find_map(|call| Some((call, call.overtaken_by?)));
        if let Some((call, later_call)) = overtaken_call {
            let detail = format!(
                "node {} never responded to call {} of client {}, but executed the later call {} of client {}",
                call.node_index + 1,
                call.id.0 >> 16,
                call.id.0 & 0xffff,
                later_call.0 >> 16,
                later_call.0 & 0xffff
            );
            return Err(Violation { property: "answers", detail });
        }
        Ok(self.received_calls.len() as u64)
    }

    /// Records whether a call was overtaken when its client gives up. A long wait alone is legal,
    /// because these runs draw extreme timeouts and lossy links. Reads take no index, so a call
    /// is compared only with calls of its own kind. Later events prove nothing, because a service
    /// may forget an abandoned call.
    fn on_call_abandoned(&mut self, id: CallId) {
        let Some(position) = self.received_calls.iter().rposition(|call| call.id == id) else {
            return;
        };
        let call = &self.received_calls[position];
        let overtakes = |later_call: &&ReceivedCall| {
            (later_call.node_index, later_call.is_read_only) == (call.node_index, call.is_read_only)
                && matches!(later_call.response, Some(Answer::Done(_)))
        };
        let later_call = self.received_calls[position + 1..].iter().find(overtakes);
        self.received_calls[position].overtaken_by = later_call.map(|later_call| later_call.id);
    }

    fn liveness_violation(&self, time_limit: Duration) -> Violation {
        let waiting_clients = self
            .clients
            .iter()
            .enumerate()
            .filter(|(_, client)| client.completed_operations < REQUIRED_OPERATIONS);
        let waiting_clients: Vec<_> = waiting_clients
            .map(|(i, client)| {
                format!(
                    "client {i} at node {} has completed {}",
                    client.node_index + 1,
                    client.completed_operations
                )
            })
            .collect();
        let core_names: Vec<_> =
            self.core_nodes.iter().map(|node_index| format!("{}", node_index + 1)).collect();
        let detail = format!(
            "the healed core of nodes {} did not complete its operations within {time_limit:?}: {} (each client needs {REQUIRED_OPERATIONS}), {} closing operations are left",
            core_names.join(", "),
            if waiting_clients.is_empty() {
                String::from("all clients are served")
            } else {
                waiting_clients.join(", ")
            },
            self.closing_calls.len()
        );
        Violation { property: "liveness", detail }
    }
}
