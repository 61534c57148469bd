//! The clients of a simulated run: their requests, choice of node, and handling of responses.

use super::{
    Client, NANOS_PER_MS, OPERATOR_CLIENT, Phase, PhaseRunner, REQUIRED_OPERATIONS, ReceivedCall,
};
use crate::{
    ClientId, Contract, NodeId, Sequence, Time, Violation,
    service::{Answer, Call, CallId, Manage, Refusal},
    sim::{faults::Callback, trace, workload::is_permanent},
};
use alloc::format;
use bytes::Bytes;

impl PhaseRunner<'_> {
    pub(super) fn schedule_client(&mut self, client: usize, mean_delay_nanos: u64) {
        let due_at = self.world.now + 1 + self.rng.exponential(mean_delay_nanos);
        self.world.call_at(Time::from_nanos(due_at), Callback::Client(client as u32).encode());
    }

    pub(super) fn pick_node(&mut self) -> usize {
        if self.core_nodes.is_empty() && self.operator.is_some() {
            // Clients do not know spare nodes or permanently lost ones.
            let mut candidates = self.intact_nodes();
            candidates.retain(|node_index| !self.world.nodes[*node_index].is_held_down);
            self.rng.pick(&candidates).unwrap_or_default()
        } else if self.core_nodes.is_empty() {
            self.rng.below(self.world.nodes.len() as u64) as usize
        } else {
            self.core_nodes[self.rng.below(self.core_nodes.len() as u64) as usize]
        }
    }

    pub(super) fn send_call(&mut self, client: usize) -> Result<(), Violation> {
        if self.clients[client].pending_call.is_some() {
            return Ok(());
        }
        let now = self.world.now();
        if !self.clients[client].is_session_open && self.phase < Phase::Closing {
            return self.send(client, 0, Bytes::new());
        }
        if self.clients[client].is_retrying && matches!(self.phase, Phase::Safety | Phase::Liveness)
        {
            let client_state = &self.clients[client];
            let (sequence, body) = (client_state.sequence, client_state.body.clone());
            self.world.trace_event(None, || {
                trace::What::Note(format!("client {client} repeats its call {sequence}"))
            });
            return self.send(client, sequence, body);
        }
        let body = match self.phase {
            Phase::Safety if self.operations_left == 0 => {
                if self.clients.iter().all(|client| client.pending_call.is_none()) {
                    self.phase = Phase::Lingering;
                }
                return Ok(());
            }
            Phase::Lingering => return Ok(()),
            Phase::Safety => {
                self.operations_left -= 1;
                self.workload.next(client as u32, now, &mut self.rng)
            }
            Phase::Liveness => {
                if self.clients[client].completed_operations >= REQUIRED_OPERATIONS {
                    self.try_begin_closing();
                    return Ok(());
                }
                self.workload.next(client as u32, now, &mut self.rng)
            }
            Phase::Closing => {
                let Some((node_index, body)) = self.closing_calls.last().cloned() else {
                    return Ok(());
                };
                if self.world.contract == Contract::AtomicCommit
                    || self.clients[client].sequence.is_multiple_of(4)
                {
                    // Only the node itself can report what it holds. In other contracts, the client
                    // returns to the intended node periodically, in case a hint has sent it
                    // elsewhere.
                    self.clients[client].node_index = node_index;
                }
                self.workload.ask(client as u32, now, body.clone());
                body
            }
            Phase::CatchingUp | Phase::Finished => return Ok(()),
        };
        let sequence = self.clients[client].sequence + 1;
        self.send(client, sequence, body)
    }

    fn send(&mut self, client: usize, sequence: u64, body: Bytes) -> Result<(), Violation> {
        if self.phase == Phase::Safety && self.rng.one_in(1, 6) {
            self.clients[client].node_index = self.pick_node();
        }
        self.call_count += 1;
        let id = CallId(u64::from(self.call_count) << 16 | client as u64);
        let client_state = &mut self.clients[client];
        (client_state.sequence, client_state.body) = (sequence, body.clone());
        client_state.pending_call = Some((id, client_state.node_index));
        let node_index = client_state.node_index;
        let call =
            Call { id, client: ClientId(client as u128 + 1), sequence: Sequence(sequence), body };
        // After the safety phase, no client times out before a protocol has had time to retry.
        let timeout_nanos = match self.phase {
            Phase::Safety => self.client_config.timeout_nanos,
            _ => self.client_config.timeout_nanos.max(5_000 * NANOS_PER_MS),
        };
        let due_at = Time::from_nanos(self.world.now + timeout_nanos);
        self.world.call_at(due_at, Callback::Timeout(client as u32, self.call_count).encode());
        let must_respond = self.has_sessions && self.core_nodes.contains(&node_index);
        let is_read_only = must_respond && self.world.only_reads(node_index, &call);
        if !self.world.call(node_index, call)? {
            self.on_response(client, &Answer::Refused(Refusal::ShuttingDown));
        } else if must_respond {
            self.received_calls.push(ReceivedCall {
                id,
                node_index,
                is_read_only,
                response: None,
                overtaken_by: None,
            });
        }
        // A real node transfers leadership when its disk stays full. An idle leader writes nothing
        // that would depose it, and would reject every call forever.
        let disk_stays_full =
            self.phase >= Phase::Liveness && self.world.contract == Contract::ReplicatedLog;
        if (disk_stays_full || self.world.may_quiesce())
            && self.world.nodes[node_index].disk.is_full
        {
            let id = CallId(u64::from(self.call_count) << 16 | OPERATOR_CLIENT);
            self.world.manage(node_index, id, Manage::Transfer(None))?;
        }
        Ok(())
    }

    pub(super) fn on_timeout(&mut self, client: usize, call_number: u32) -> Result<(), Violation> {
        let Some((id, node_index)) = self.clients[client].pending_call else {
            return Ok(());
        };
        if id.0 >> 16 != u64::from(call_number) {
            return Ok(());
        }
        self.on_call_abandoned(id);
        self.world.abandon(node_index, id)?;
        self.on_response(client, &Answer::Unknown);
        Ok(())
    }

    pub(super) fn handle_responses(&mut self) -> Result<(), Violation> {
        while let Some((_, id, response)) = self.world.responses.pop() {
            if id.0 & 0xffff == OPERATOR_CLIENT {
                self.on_operator_response(id, &response)?;
                continue;
            }
            // Record the response even if it is too late for the client.
            let mut received_calls = self.received_calls.iter_mut().rev();
            if let Some(call) = received_calls.find(|call| call.id == id) {
                call.response = Some(response.clone());
            }
            let client = (id.0 & 0xffff) as usize;
            // Ignore it if the client has abandoned the call.
            if self.clients[client].pending_call.is_some_and(|(pending_id, _)| pending_id == id) {
                self.on_response(client, &response);
            }
        }
        Ok(())
    }

    /// Whether a client retries its call after this response. The service must execute the call
    /// only once.
    fn should_retry(&mut self, client: usize, response: &Answer) -> bool {
        match response {
            Answer::Done(_) => false,
            Answer::Unknown => {
                let rng = self.retry_rng.as_mut();
                self.phase < Phase::Closing && rng.is_some_and(|rng| rng.one_in(3, 4))
            }
            // This attempt was not executed, but an earlier one may have been.
            Answer::Refused(refusal) => {
                self.clients[client].is_retrying && *refusal != Refusal::SessionExpired
            }
        }
    }

    fn on_response(&mut self, client: usize, response: &Answer) {
        let now = self.world.now();
        self.clients[client].pending_call = None;
        let is_opening_session = !self.clients[client].is_session_open;
        let should_retry = !is_opening_session && self.should_retry(client, response);
        self.clients[client].is_retrying = should_retry;
        if !is_opening_session && !should_retry {
            self.workload.answered(client as u32, now, response);
        }
        let mut delay_nanos = self.client_config.think_time_nanos;
        match response {
            Answer::Done(_) if is_opening_session => {
                self.clients[client].consecutive_rejections = 0;
                self.clients[client].is_session_open = true;
            }
            // In the safety phase, any result counts.
            Answer::Done(_) if self.phase > Phase::Safety && !self.workload.is_done(response) => {
                self.finished_operation_count += 1;
                let client_state = &mut self.clients[client];
                client_state.consecutive_rejections =
                    (client_state.consecutive_rejections + 1).min(6);
                delay_nanos =
                    delay_nanos.max((5 * NANOS_PER_MS) << client_state.consecutive_rejections);
            }
            Answer::Done(_) => {
                self.clients[client].consecutive_rejections = 0;
                self.finished_operation_count += 1;
                match self.phase {
                    Phase::Liveness => self.clients[client].completed_operations += 1,
                    Phase::Closing => self.on_closing_response(client),
                    Phase::Safety | Phase::Lingering | Phase::CatchingUp | Phase::Finished => {}
                }
            }
            Answer::Unknown => {
                if !is_opening_session && !should_retry {
                    self.finished_operation_count += 1;
                    self.unknown_outcome_count += 1;
                }
                if self.rng.one_in(1, 2) {
                    self.clients[client].node_index = self.pick_node();
                }
            }
            Answer::Refused(refusal) => {
                if is_permanent(*refusal) {
                    self.permanent_refusal = Some(*refusal);
                }
                // Certainly not executed, so the operation does not count. The deadline bounds the
                // retries.
                if self.phase == Phase::Safety && !is_opening_session && !should_retry {
                    self.operations_left += 1;
                }
                let client_state = &mut self.clients[client];
                client_state.consecutive_rejections =
                    (client_state.consecutive_rejections + 1).min(6);
                delay_nanos =
                    delay_nanos.max((5 * NANOS_PER_MS) << client_state.consecutive_rejections);
                let leader_hint = match refusal {
                    Refusal::NotLeader(leader_hint) => *leader_hint,
                    _ => None,
                };
                self.clients[client].node_index = self.follow_hint(leader_hint);
            }
        }
        self.schedule_client(client, delay_nanos);
    }

    fn follow_hint(&mut self, leader_hint: Option<NodeId>) -> usize {
        // The hinted leader may be outside the core and broken, so occasionally try another node.
        match leader_hint.and_then(|node| self.world.members.position(node)) {
            Some(node_index) if self.rng.one_in(3, 4) => node_index,
            _ => self.pick_node(),
        }
    }

    /// When every client is served, requests the closing reads at every node of the core.
    fn try_begin_closing(&mut self) {
        let is_served = |client: &Client| {
            client.completed_operations >= REQUIRED_OPERATIONS && client.pending_call.is_none()
        };
        if self.phase != Phase::Liveness || !self.clients.iter().all(is_served) {
            return;
        }
        self.phase = Phase::Closing;
        let bodies = self.workload.closing();
        for body in bodies.iter().rev() {
            let node_indexes = self.core_nodes.iter().rev();
            self.closing_calls.extend(node_indexes.map(|node_index| (*node_index, body.clone())));
        }
        self.next_closing_call();
    }

    fn on_closing_response(&mut self, client: usize) {
        if client == 0 {
            self.closing_calls.pop();
            self.next_closing_call();
        }
    }

    fn next_closing_call(&mut self) {
        match self.closing_calls.last() {
            Some((node_index, _)) => {
                self.clients[0].node_index = *node_index;
                self.schedule_client(0, NANOS_PER_MS);
            }
            None if self.operator.is_some() => self.begin_catching_up(),
            None => self.phase = Phase::Finished,
        }
    }
}
