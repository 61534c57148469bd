//! Overdue responses: a timer sends a small probe, and a request is resent only on evidence of loss.
//!
//! Any request or response may carry a large value, and a copy of a slow message only lengthens the
//! queue. The *probe* is a numbered `Query` for a key that holds no value. It follows the requests on
//! the same stream, and its `Report` waits for the disk like their responses. A request that is
//! unanswered when a later probe is answered has therefore been lost, or its response has. All
//! operations share the probes: a peer gets at most one per timeout.

use crate::{Message, Paxos, ReadId, Timer, message::Purpose, proposer::OWN_BALLOT_AUTHORITY};
use alloc::collections::BTreeMap;
use consensus_core::{Effects, NodeId, Tally, contract::register::Key, sorted::SortedMap};

/// Not the empty key, which an application may well use. A value would only enlarge the `Report`.
const PROBE_KEY: &[u8] = b"\0probe";

/// The probes of one node. A *position* is the number of probes that were sent before some event.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct LossDetector {
    position: u64,
    peers: SortedMap<NodeId, PeerProbes>,
    /// The proposals and reads whose current request has timed out, by number.
    overdue: BTreeMap<u64, OverdueRequest>,
}

/// The numbers of the newest probes that a peer was sent and has answered.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct PeerProbes {
    sent: u64,
    answered: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct OverdueRequest {
    /// The position at which the timer was set.
    timer_position: u64,
    /// The position of the newest copy for each peer.
    copy_positions: SortedMap<NodeId, u64>,
}

impl LossDetector {
    /// Notes that an operation sends a new request, and returns the request's position.
    pub(crate) fn begin_request(&mut self, operation_number: u64) -> u64 {
        self.end_request(operation_number);
        self.position
    }

    pub(crate) fn end_request(&mut self, operation_number: u64) {
        self.overdue.remove(&operation_number);
    }
}

impl Paxos {
    pub(crate) fn set_resend_timer(&self, timer: Timer, effects: &mut Effects<Self>) {
        let timeout = self.config.options().resend;
        effects.set_timer(timer, timeout..=timeout.saturating_mul(2));
    }

    /// Handles the timeout of the request that an operation has sent at `position`.
    pub(crate) fn on_request_overdue(
        &mut self,
        operation_number: u64,
        position: u64,
        contacted_peers: Tally,
        responders: Tally,
        effects: &mut Effects<Self>,
    ) {
        self.mark_silent_peers(contacted_peers, responders);
        let mut request =
            self.loss_detector.overdue.remove(&operation_number).unwrap_or(OverdueRequest {
                timer_position: position,
                copy_positions: SortedMap::new(),
            });
        let members = self.config.quorums().members().clone();
        for node in members.others(self.config.node()) {
            if responders.has(&members, node) {
                continue;
            }
            let detector = &mut self.loss_detector;
            let probes = detector.peers.entry(node).or_default();
            let copy_position = request.copy_positions.entry(node).or_insert(position);
            if !contacted_peers.has(&members, node) || probes.answered > *copy_position {
                *copy_position = detector.position;
                self.resend_request(operation_number, node, effects);
            } else if probes.sent <= request.timer_position.max(*copy_position) {
                detector.position += 1;
                probes.sent = detector.position;
                let key = Key::from_static(PROBE_KEY);
                let read = ReadId::new(self.boot, Purpose::LossProbe { probe_number: probes.sent });
                effects.send_early(node, Message::Query { key, read }, OWN_BALLOT_AUTHORITY);
            }
        }
        request.timer_position = self.loss_detector.position;
        self.loss_detector.overdue.insert(operation_number, request);
    }

    /// Resends the overdue requests that a probe has overtaken. Requests that are not overdue yet wait
    /// for their timers, because a transport may reorder messages.
    pub(crate) fn on_loss_probe_answered(
        &mut self,
        from: NodeId,
        probe_number: u64,
        effects: &mut Effects<Self>,
    ) {
        let probes = self.loss_detector.peers.entry(from).or_default();
        if !(probes.answered + 1..=probes.sent).contains(&probe_number) {
            return;
        }
        probes.answered = probe_number;
        let mut overdue = core::mem::take(&mut self.loss_detector.overdue);
        for (operation_number, request) in &mut overdue {
            if let Some(copy_position) = request.copy_positions.get_mut(&from)
                && *copy_position < probe_number
            {
                *copy_position = self.loss_detector.position;
                self.resend_request(*operation_number, from, effects);
            }
        }
        self.loss_detector.overdue = overdue;
    }

    /// Sends an operation's current request to `node`, unless that node has responded.
    fn resend_request(&mut self, operation_number: u64, node: NodeId, effects: &mut Effects<Self>) {
        match self.proposal_slots.get(&operation_number) {
            Some(&slot) => self.resend_to(slot, |peer| peer == node, effects),
            None => self.resend_query(operation_number, node, effects),
        }
    }
}
