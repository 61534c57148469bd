//! The clients of a simulated run: their requests, choice of node, and handling of responses.

use super::{Client, MILLI, OPERATOR, OWED, Phase, Phases, Received};
use crate::{
    ClientId, Contract, NodeId, Sequence, Time, Violation,
    service::{Answer, Call, CallId, Manage, Refusal},
    sim::{faults::Callback, trace, workload::is_permanent},
};
use alloc::format;
use bytes::Bytes;

impl Phases<'_> {
    pub(super) fn later(&mut self, client: usize, mean: u64) {
        let at = self.world.now + 1 + self.chance.exponential(mean);
        self.world
            .call_at(Time::from_nanos(at), Callback::Client(client as u32).word());
    }

    pub(super) fn somewhere(&mut self) -> usize {
        if self.core.is_empty() && self.operator.is_some() {
            // Clients do not know spare nodes or permanently lost ones.
            let mut known = self.intact();
            known.retain(|place| !self.world.nodes[*place].is_held);
            self.chance.pick(&known).unwrap_or_default()
        } else if self.core.is_empty() {
            self.chance.below(self.world.nodes.len() as u64) as usize
        } else {
            self.core[self.chance.below(self.core.len() as u64) as usize]
        }
    }

    pub(super) fn ask(&mut self, client: usize) -> Result<(), Violation> {
        if self.clients[client].call.is_some() {
            return Ok(());
        }
        let now = self.world.now();
        if !self.clients[client].opened && self.phase < Phase::Closing {
            return self.send(client, 0, Bytes::new());
        }
        if self.clients[client].repeats && matches!(self.phase, Phase::Safety | Phase::Liveness) {
            let me = &self.clients[client];
            let (sequence, body) = (me.sequence, me.body.clone());
            self.world.note(None, || {
                trace::What::Note(format!("client {client} repeats its call {sequence}"))
            });
            return self.send(client, sequence, body);
        }
        let body = match self.phase {
            Phase::Safety if self.left == 0 => {
                if self.clients.iter().all(|client| client.call.is_none()) {
                    self.phase = Phase::Lingering;
                }
                return Ok(());
            }
            Phase::Lingering => return Ok(()),
            Phase::Safety => {
                self.left -= 1;
                self.workload.next(client as u32, now, &mut self.chance)
            }
            Phase::Liveness => {
                if self.clients[client].done >= OWED {
                    self.close();
                    return Ok(());
                }
                self.workload.next(client as u32, now, &mut self.chance)
            }
            Phase::Closing => {
                let Some((place, body)) = self.closing.last().cloned() else {
                    return Ok(());
                };
                if self.world.contract == Contract::AtomicCommit
                    || self.clients[client].sequence.is_multiple_of(4)
                {
                    // Only the node itself can report what it holds. In other contracts, the client
                    // returns to the intended node periodically, in case a hint has sent it
                    // elsewhere.
                    self.clients[client].place = place;
                }
                self.workload.ask(client as u32, now, body.clone());
                body
            }
            Phase::CatchingUp | Phase::Over => return Ok(()),
        };
        let sequence = self.clients[client].sequence + 1;
        self.send(client, sequence, body)
    }

    fn send(&mut self, client: usize, sequence: u64, body: Bytes) -> Result<(), Violation> {
        if self.phase == Phase::Safety && self.chance.one_in(1, 6) {
            self.clients[client].place = self.somewhere();
        }
        self.calls += 1;
        let id = CallId(u64::from(self.calls) << 16 | client as u64);
        let me = &mut self.clients[client];
        (me.sequence, me.body) = (sequence, body.clone());
        me.call = Some((id, me.place));
        let place = me.place;
        let call = Call {
            id,
            client: ClientId(client as u128 + 1),
            sequence: Sequence(sequence),
            body,
        };
        // After the safety phase, no client times out before a protocol has had time to retry.
        let timeout = match self.phase {
            Phase::Safety => self.behaviour.timeout,
            _ => self.behaviour.timeout.max(5_000 * MILLI),
        };
        let at = Time::from_nanos(self.world.now + timeout);
        self.world
            .call_at(at, Callback::Timeout(client as u32, self.calls).word());
        let is_owed = self.has_sessions && self.core.contains(&place);
        let only_reads = is_owed && self.world.only_reads(place, &call);
        if !self.world.call(place, call)? {
            self.answered(client, &Answer::Refused(Refusal::ShuttingDown));
        } else if is_owed {
            self.received.push(Received {
                id,
                place,
                only_reads,
                answer: None,
                overtaken_by: None,
            });
        }
        // A real node transfers leadership when its disk stays full. An idle leader writes nothing
        // that would depose it, and would reject every call forever.
        let stays_full =
            self.phase >= Phase::Liveness && self.world.contract == Contract::ReplicatedLog;
        if (stays_full || self.world.may_rest()) && self.world.nodes[place].disk.full {
            let id = CallId(u64::from(self.calls) << 16 | OPERATOR);
            self.world.manage(place, id, Manage::Transfer(None))?;
        }
        Ok(())
    }

    pub(super) fn timeout(&mut self, client: usize, call: u32) -> Result<(), Violation> {
        let Some((id, place)) = self.clients[client].call else {
            return Ok(());
        };
        if id.0 >> 16 != u64::from(call) {
            return Ok(());
        }
        self.gives_up(id);
        self.world.abandon(place, id)?;
        self.answered(client, &Answer::Unknown);
        Ok(())
    }

    pub(super) fn answers(&mut self) -> Result<(), Violation> {
        while let Some((_, id, answer)) = self.world.answers.pop() {
            if id.0 & 0xffff == OPERATOR {
                self.on_operator_response(id, &answer)?;
                continue;
            }
            // Record the response even if it is too late for the client.
            let mut received = self.received.iter_mut().rev();
            if let Some(call) = received.find(|call| call.id == id) {
                call.answer = Some(answer.clone());
            }
            let client = (id.0 & 0xffff) as usize;
            // Ignore it if the client has abandoned the call.
            if self.clients[client]
                .call
                .is_some_and(|(waiting, _)| waiting == id)
            {
                self.answered(client, &answer);
            }
        }
        Ok(())
    }

    /// Whether a client retries its call after this response. The service must execute the call
    /// only once.
    fn repeats(&mut self, client: usize, answer: &Answer) -> bool {
        match answer {
            Answer::Done(_) => false,
            Answer::Unknown => {
                let chance = self.repeating.as_mut();
                self.phase < Phase::Closing && chance.is_some_and(|chance| chance.one_in(3, 4))
            }
            // This attempt was not executed, but an earlier one may have been.
            Answer::Refused(refusal) => {
                self.clients[client].repeats && *refusal != Refusal::SessionExpired
            }
        }
    }

    fn answered(&mut self, client: usize, answer: &Answer) {
        let now = self.world.now();
        self.clients[client].call = None;
        let opening = !self.clients[client].opened;
        let repeats = !opening && self.repeats(client, answer);
        self.clients[client].repeats = repeats;
        if !opening && !repeats {
            self.workload.answered(client as u32, now, answer);
        }
        let mut pause = self.behaviour.think;
        match answer {
            Answer::Done(_) if opening => {
                self.clients[client].refused = 0;
                self.clients[client].opened = true;
            }
            // In the safety phase, any result counts.
            Answer::Done(_) if self.phase > Phase::Safety && !self.workload.is_done(answer) => {
                self.answered += 1;
                let me = &mut self.clients[client];
                me.refused = (me.refused + 1).min(6);
                pause = pause.max((5 * MILLI) << me.refused);
            }
            Answer::Done(_) => {
                self.clients[client].refused = 0;
                self.answered += 1;
                match self.phase {
                    Phase::Liveness => self.clients[client].done += 1,
                    Phase::Closing => self.closed(client),
                    Phase::Safety | Phase::Lingering | Phase::CatchingUp | Phase::Over => {}
                }
            }
            Answer::Unknown => {
                if !opening && !repeats {
                    self.answered += 1;
                    self.unknown += 1;
                }
                if self.chance.one_in(1, 2) {
                    self.clients[client].place = self.somewhere();
                }
            }
            Answer::Refused(refusal) => {
                if is_permanent(*refusal) {
                    self.refused = Some(*refusal);
                }
                // Certainly not executed, so the operation does not count. The deadline bounds the
                // retries.
                if self.phase == Phase::Safety && !opening && !repeats {
                    self.left += 1;
                }
                let me = &mut self.clients[client];
                me.refused = (me.refused + 1).min(6);
                pause = pause.max((5 * MILLI) << me.refused);
                let hint = match refusal {
                    Refusal::NotLeader(hint) => *hint,
                    _ => None,
                };
                self.clients[client].place = self.hinted(hint);
            }
        }
        self.later(client, pause);
    }

    fn hinted(&mut self, hint: Option<NodeId>) -> usize {
        // The hinted leader may be outside the core and broken, so occasionally try another node.
        match hint.and_then(|node| self.world.members.position(node)) {
            Some(place) if self.chance.one_in(3, 4) => place,
            _ => self.somewhere(),
        }
    }

    /// When every client is served, requests the closing reads at every node of the core.
    fn close(&mut self) {
        let served = |client: &Client| client.done >= OWED && client.call.is_none();
        if self.phase != Phase::Liveness || !self.clients.iter().all(served) {
            return;
        }
        self.phase = Phase::Closing;
        let bodies = self.workload.closing();
        for body in bodies.iter().rev() {
            let places = self.core.iter().rev();
            self.closing
                .extend(places.map(|place| (*place, body.clone())));
        }
        self.turn();
    }

    fn closed(&mut self, client: usize) {
        if client == 0 {
            self.closing.pop();
            self.turn();
        }
    }

    fn turn(&mut self) {
        match self.closing.last() {
            Some((place, _)) => {
                self.clients[0].place = *place;
                self.later(0, MILLI);
            }
            None if self.operator.is_some() => self.await_members(),
            None => self.phase = Phase::Over,
        }
    }
}
