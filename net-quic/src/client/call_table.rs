//! The open calls of one connection. A call owns a slot, which holds its request until the stream
//! has room for it, and then its result until the caller takes it. A call that ends takes its
//! unsent request with it.

use super::route::ResendPolicy;
use crate::error::CallError;
use crate::transport::call::{ClientRequest, ClientResponse};
use consensus_core::{
    Epoch, GroupId, NodeId,
    prefetch::{BATCH_LEN, load, load_bytes, starts_batch},
    service::{Answer, Refusal},
};
use std::{
    collections::VecDeque,
    mem,
    task::{Poll, Waker},
    time::Duration,
};
use tokio::time::Instant;

pub(super) type CallResult = Result<ClientResponse, CallError>;

/// The low bits of an ID hold a serial number, so that a late response does not reach the next call
/// in the same slot. The high bits hold the slot's index.
const SERIAL_BITS: u32 = u32::BITS;

const fn slot_index(id: u64) -> usize {
    (id >> SERIAL_BITS) as usize
}

/// Describes a call that the client may move to another node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Routing {
    pub(super) group: GroupId,
    pub(super) policy: ResendPolicy,
    /// The nearest node is called on purpose, even if it does not lead.
    pub(super) is_to_nearest: bool,
    pub(super) started_at: Instant,
    /// The epoch of the newest leader that was known at `started_at`.
    pub(super) known_epoch: Epoch,
}

#[derive(Debug)]
enum Stage {
    Unsent { request: ClientRequest, queued_at: Instant, deadline: Instant },
    Sent,
    Ended(CallResult),
}

#[derive(Debug)]
struct Call {
    id: u64,
    stage: Stage,
    /// `None` if the caller has chosen the node.
    routing: Option<Routing>,
    waker: Option<Waker>,
}

impl Call {
    const fn is_waiting(&self) -> bool {
        !matches!(self.stage, Stage::Ended(_))
    }

    fn end(&mut self, result: CallResult) {
        self.stage = Stage::Ended(result);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// The ID and group of a call that the node may still execute, and that no session protects.
    fn as_open_write(&self) -> Option<(u64, GroupId)> {
        let routing = self.routing.filter(|routing| routing.policy == ResendPolicy::Never)?;
        matches!(self.stage, Stage::Sent).then_some((self.id, routing.group))
    }
}

/// The response to a call that has expired behind other requests, and so was not executed.
fn busy(id: u64) -> ClientResponse {
    ClientResponse::from_answer(id, Answer::Refused(Refusal::Busy))
}

/// The error of a call that was still unsent when the client lost or left `node`.
pub(super) fn not_sent(node: NodeId) -> CallError {
    CallError::Unreachable { node, reason: "the connection was lost".into() }
}

#[derive(Debug, Default)]
pub(super) struct CallTable {
    slots: Vec<Option<Call>>,
    free_slots: Vec<usize>,
    last_serial: u32,
    /// The IDs of the unsent calls, oldest first, mixed with those of calls that have ended since.
    send_order: VecDeque<u64>,
    /// The places in `send_order` that rejected calls have left, and that newer ones may take.
    vacated_count: usize,
    /// The last [open write](Call::as_open_write) that ended without a response, until one arrives.
    abandoned_write: Option<(u64, GroupId)>,
    /// The one call whose latency is being measured, and when it was sent.
    timed_call: Option<(u64, Instant)>,
    /// The last time from sending a call to its result.
    latency: Duration,
}

impl CallTable {
    pub(super) const fn call_count(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    pub(super) const fn latency(&self) -> Duration {
        self.latency
    }

    /// An abandoned write counts, because it must be withdrawn if the node turns out to be silent.
    pub(super) const fn expects_response(&self) -> bool {
        self.call_count() > 0 || self.abandoned_write.is_some()
    }

    /// Adds an unsent call and returns its ID.
    pub(super) fn insert(
        &mut self,
        build_request: impl FnOnce(u64) -> ClientRequest,
        deadline: Instant,
        routing: Option<Routing>,
    ) -> u64 {
        if self.send_order.len() > 2 * self.slots.len() {
            // Otherwise the IDs of ended calls would pile up while the node does not read.
            let mut send_order = mem::take(&mut self.send_order);
            send_order.retain(|id| self.is_waiting(*id));
            self.send_order = send_order;
        }
        let index = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.last_serial = self.last_serial.checked_add(1).unwrap_or(1);
        let id = ((index as u64) << SERIAL_BITS) | u64::from(self.last_serial);
        let queued_at = routing.map_or_else(Instant::now, |routing| routing.started_at);
        let stage = Stage::Unsent { request: build_request(id), queued_at, deadline };
        self.slots[index] = Some(Call { id, stage, routing, waker: None });
        self.send_order.push_back(id);
        id
    }

    fn call_in_slot(&self, id: u64) -> Option<&Call> {
        self.slots.get(slot_index(id))?.as_ref()
    }

    fn waiting_call(&mut self, id: u64) -> Option<&mut Call> {
        let call = self.slots.get_mut(slot_index(id))?.as_mut();
        call.filter(|call| call.id == id && call.is_waiting())
    }

    pub(super) fn is_waiting(&mut self, id: u64) -> bool {
        self.waiting_call(id).is_some()
    }

    /// Takes the next unsent request that can still finish in time, and returns it with its ID and
    /// the time that it has left. Its call counts as sent from now on.
    pub(super) fn next_request(&mut self, now: Instant) -> Option<(u64, ClientRequest, Duration)> {
        if starts_batch(self.send_order.len()) {
            for call in self.send_order.range(..BATCH_LEN).filter_map(|id| self.call_in_slot(*id)) {
                if let Stage::Unsent { request: ClientRequest::Call { body, .. }, .. } = &call.stage
                {
                    load_bytes(body);
                }
            }
        }
        let timed_call_age = self.timed_call.map(|(_, sent_at)| now - sent_at);
        let time_needed = self.latency.max(timed_call_age.unwrap_or_default()) * 3 / 2;
        loop {
            self.vacated_count = self.vacated_count.min(self.send_order.len());
            let id = *self.send_order.front()?;
            let Some((queued_at, deadline)) = self.unsent_times(id) else {
                self.send_order.pop_front();
                continue;
            };
            // On an overloaded link the oldest call is always about to expire, so sending it would
            // make every response late. The estimate may be wrong, so it rejects no call that has
            // waited for less than a fifth of its timeout.
            let time_left = deadline - now;
            if now > deadline || time_left < time_needed && time_left < 4 * (now - queued_at) {
                self.send_order.pop_front();
                self.waiting_call(id)?.end(Ok(busy(id)));
                self.vacated_count += 1;
                continue;
            }
            // The next oldest has little time to spare too. The newest delays nobody if it takes the
            // place of a rejected call.
            let has_more_time =
                |id: &u64| self.unsent_times(*id).is_none_or(|(_, other)| other > deadline);
            let id = if self.vacated_count > 0 && self.send_order.back().is_some_and(has_more_time)
            {
                self.vacated_count -= 1;
                self.send_order.pop_back()?
            } else {
                self.send_order.pop_front()?
            };
            if let Some(call) = self.waiting_call(id)
                && let Stage::Unsent { request, deadline, .. } =
                    mem::replace(&mut call.stage, Stage::Sent)
            {
                self.timed_call.get_or_insert((id, now));
                return Some((id, request, deadline - now));
            }
        }
    }

    /// When a call was queued, and its deadline. `None` once it has been sent or has ended.
    fn unsent_times(&self, id: u64) -> Option<(Instant, Instant)> {
        match self.call_in_slot(id).filter(|call| call.id == id)?.stage {
            Stage::Unsent { queued_at, deadline, .. } => Some((queued_at, deadline)),
            Stage::Sent | Stage::Ended(_) => None,
        }
    }

    /// Stores a call's result and wakes its caller, unless the call has ended.
    pub(super) fn complete(&mut self, id: u64, result: CallResult) {
        if let Some((_, sent_at)) = self.timed_call.take_if(|(timed_id, _)| *timed_id == id)
            && matches!(result, Ok(ClientResponse::Done { .. }))
        {
            self.latency = sent_at.elapsed();
        }
        match self.waiting_call(id) {
            Some(call) => call.end(result),
            None => self.on_late_response(id),
        }
    }

    /// Completes the calls of all `responses`, and empties the vector.
    pub(super) fn complete_all(&mut self, responses: &mut Vec<ClientResponse>) {
        for call in responses.iter().filter_map(|response| self.call_in_slot(response.id())) {
            load((call.id, call.is_waiting(), call.waker.is_some()));
        }
        for response in responses.drain(..) {
            self.complete(response.id(), Ok(response));
        }
    }

    /// Records that the node has responded to a call that has ended.
    pub(super) fn on_late_response(&mut self, id: u64) {
        self.abandoned_write.take_if(|(write_id, _)| *write_id == id);
        self.timed_call.take_if(|(timed_id, _)| *timed_id == id);
    }

    /// Removes the call if it has a result.
    pub(super) fn poll(&mut self, id: u64, waker: &Waker) -> Poll<CallResult> {
        let Some(call) = self.waiting_call(id) else {
            return Poll::Ready(self.remove(id));
        };
        call.waker = Some(waker.clone());
        Poll::Pending
    }

    /// Frees a call's slot. Returns its result, or that of a timeout if it has none.
    pub(super) fn remove(&mut self, id: u64) -> CallResult {
        let index = slot_index(id);
        let call = self.slots[index].take().expect("a call is removed only once");
        self.free_slots.push(index);
        self.abandoned_write = call.as_open_write().or(self.abandoned_write);
        match call.stage {
            Stage::Unsent { .. } => Ok(busy(id)),
            Stage::Sent => Err(CallError::Timeout),
            Stage::Ended(result) => result,
        }
    }

    /// The waiting calls that the client may move to another node.
    pub(super) fn routed_calls(&self) -> impl Iterator<Item = &Routing> {
        let calls = self.slots.iter().flatten().filter(|call| call.is_waiting());
        calls.filter_map(|call| call.routing.as_ref())
    }

    /// Ends each waiting call for which `error_for` returns an error. An unsent call fails with
    /// [`not_sent`] instead, because it can safely go to another node.
    pub(super) fn abandon(
        &mut self,
        node: NodeId,
        mut error_for: impl FnMut(Option<&Routing>) -> Option<CallError>,
    ) {
        for call in self.slots.iter_mut().flatten().filter(|call| call.is_waiting()) {
            if let Some(error) = error_for(call.routing.as_ref()) {
                self.abandoned_write = call.as_open_write().or(self.abandoned_write);
                let was_sent = matches!(call.stage, Stage::Sent);
                call.end(Err(if was_sent { error } else { not_sent(node) }));
            }
        }
    }

    /// The group of a write that has ended as unknown, and that the node may yet start.
    pub(super) fn abandoned_write(&self) -> Option<GroupId> {
        self.abandoned_write.map(|(_, group)| group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::call::NO_CALL;

    fn insert(table: &mut CallTable, deadline: Instant) -> u64 {
        table.insert(|id| ClientRequest::Inspect { id }, deadline, None)
    }

    #[test]
    fn a_late_or_invented_response_does_not_reach_the_next_call_in_the_slot() {
        let mut table = CallTable::default();
        let now = Instant::now();
        let first = insert(&mut table, now);
        assert!(table.next_request(now).is_some());
        assert_eq!(table.remove(first), Err(CallError::Timeout));
        let second = insert(&mut table, now);
        assert_eq!(slot_index(first), slot_index(second));
        for id in [first, NO_CALL, u64::MAX] {
            table.complete(id, Ok(ClientResponse::Unknown { id }));
        }
        assert!(table.is_waiting(second));
    }

    #[test]
    fn an_expired_call_is_not_sent_even_if_its_caller_has_not_noticed() {
        let mut table = CallTable::default();
        let deadline = Instant::now();
        let id = insert(&mut table, deadline);
        assert_eq!(table.next_request(deadline + Duration::from_millis(1)), None);
        assert_eq!(table.poll(id, Waker::noop()), Poll::Ready(Ok(busy(id))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_has_waited_is_sent_only_if_it_can_finish() {
        let mut table = CallTable::default();
        let start = Instant::now();
        let [first, late, patient] = [9_000, 1_100, 1_900]
            .map(|millis| insert(&mut table, start + Duration::from_millis(millis)));
        assert!(table.next_request(start).is_some());
        tokio::time::advance(Duration::from_millis(300)).await;
        table.complete(first, Ok(ClientResponse::Done { id: first, result: Default::default() }));
        let request = table.next_request(start + Duration::from_secs(1));
        assert_eq!(request.map(|(id, ..)| id), Some(patient));
        assert_eq!(table.remove(late), Ok(busy(late)));
    }

    #[test]
    fn the_call_with_more_time_takes_the_place_of_a_rejected_one() {
        let start = Instant::now();
        for (seconds, expected_order) in [([0, 5, 6, 7], [3, 1, 2]), ([0, 9, 6, 7], [1, 3, 2])] {
            let mut table = CallTable::default();
            let ids =
                seconds.map(|seconds| insert(&mut table, start + Duration::from_secs(seconds)));
            let now = Instant::now() + Duration::from_millis(1);
            let sent_ids = [(); 3].map(|()| table.next_request(now).map(|(id, ..)| id));
            assert_eq!(sent_ids, expected_order.map(|index| Some(ids[index])));
        }
    }

    #[test]
    fn cancelled_calls_do_not_accumulate_while_nothing_is_sent() {
        let mut table = CallTable::default();
        let now = Instant::now();
        let waiting = insert(&mut table, now);
        for _ in 0..1_000 {
            let id = insert(&mut table, now);
            assert_eq!(table.remove(id), Ok(busy(id)));
        }
        assert!(table.slots.len() == 2 && table.send_order.len() <= 5);
        assert_eq!(table.next_request(now).map(|(id, ..)| id), Some(waiting));
        assert_eq!(table.next_request(now), None);
    }
}
