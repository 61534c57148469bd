//! Relays the outer protocol's messages around a broken link.
//!
//! The group keeps its leader while a majority reaches it, even if the leader cannot reach a
//! machine that every transaction needs. A machine whose messages get no response therefore probes
//! the peer, directly and through each other machine. While only a relayed probe succeeds, a copy
//! of each message takes that path. A peer that is down costs only the probes. Probes overtake
//! queued messages, so a full link is not taken for a broken one.
//!
//! Relaying can only duplicate and reorder messages, which every protocol tolerates.

use super::Message;
use crate::{
    Early, Effects, Lsn, NodeId, Protocol, Time, Wire, codec, kv::encode, sorted::SortedMap,
    wire::Splices,
};
use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;

/// Messages that are closer together than this count as one attempt to reach a peer.
const ATTEMPT_GAP: Duration = Duration::from_millis(90);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// A longer message, which takes more than one packet, may itself be what delays the direct probe.
/// It is not repeated through the relay; its sender's next reminder is.
const REPEATED_BYTES_MAX: usize = 1 << 10;
/// A message may fill the link for this long per byte: 1 Mbit/s, with a margin.
const TIME_PER_BYTE_MAX: Duration = Duration::from_micros(10);
/// How many times longer it may fill a link that has proved to be slow.
const SLOW_LINK_FACTOR: u32 = 10;
/// A full link's buffer may delay a direct probe this long.
const BUFFER_DELAY_MAX: Duration = Duration::from_millis(1_500);

/// A message between the machines `from` and `to`, which a third machine may forward.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Envelope {
    Probe {
        from: NodeId,
        to: NodeId,
    },
    /// Returns along the path of the probe.
    ProbeResponse {
        from: NodeId,
        to: NodeId,
    },
    /// An encoded [`Message`] of the outer protocol.
    Payload {
        from: NodeId,
        to: NodeId,
        message: Bytes,
    },
}

codec! {
    Envelope version 1 {
        1 since 1 Control => Probe { from, to },
        2 since 1 Control => ProbeResponse { from, to },
        3 since 1 Log => Payload { from, to, message },
    }
}

impl Envelope {
    fn to_message<G, O>(&self) -> Message<G, O> {
        Message::from_envelope(encode(self))
    }
}

/// The state of the link to one peer.
#[derive(Clone, Debug, Default)]
struct Link {
    /// When the first message since the peer's last one was sent.
    unanswered_since: Option<Time>,
    next_probe_at: Time,
    /// Whether the peer has used a relay since the latest probe.
    is_peer_relaying: bool,
    relay: Option<NodeId>,
    /// The message that accompanied the unanswered probe. It is repeated as soon as a relay is found,
    /// because its sender may have backed off for many seconds.
    stranded_message: Option<Bytes>,
    /// Until then, a large message may still be crossing the link.
    busy_until: Time,
    /// The same, if the link is slow.
    slow_busy_until: Time,
    /// Whether a relay has been chosen although the direct probe was only late. Assuming this of
    /// every link would delay the relay around a failed one until transactions abort.
    is_slow: bool,
    /// When the first probe since the last direct response was sent.
    probed_at: Option<Time>,
}

impl Link {
    /// Whether a relayed probe may have won only because a large message delays the direct one. A
    /// relayed reminder would overtake that message, which would be taken for lost and sent again.
    fn may_be_only_busy(&self, now: Time) -> bool {
        let busy_until = if self.is_slow { self.slow_busy_until } else { self.busy_until };
        self.relay.is_none() && now < busy_until && self.may_buffer_probe(now)
    }

    fn may_buffer_probe(&self, now: Time) -> bool {
        self.probed_at.is_some_and(|at| now.since(at) < BUFFER_DELAY_MAX)
    }

    fn on_direct_probe_response(&mut self, now: Time) {
        self.is_slow |=
            self.relay.is_some() && now < self.slow_busy_until && self.may_buffer_probe(now);
        self.probed_at = None;
    }

    /// Counts an outgoing message, and returns whether to send probes with it.
    fn count_attempt(&mut self, now: Time, expects_response: bool) -> bool {
        let is_retry =
            expects_response && now.since(*self.unanswered_since.get_or_insert(now)) >= ATTEMPT_GAP;
        // While a relay is in use, probes detect both its failure and the link's recovery.
        let is_link_suspect = is_retry || self.relay.is_some() || self.is_peer_relaying;
        let is_probe_due = is_link_suspect && now >= self.next_probe_at;
        if is_probe_due {
            self.next_probe_at = now + PROBE_INTERVAL;
            self.is_peer_relaying = false;
            self.probed_at.get_or_insert(now);
        }
        is_probe_due
    }
}

/// The longest time that a message of the outer protocol is expected to fill a link.
fn transfer_time_max<G, O: Wire>(message: &Message<G, O>) -> Duration {
    let (Message::Own(message) | Message::ToHosted(message) | Message::FromHosted { message, .. }) =
        message
    else {
        return Duration::ZERO;
    };
    // Large payloads are counted without a copy.
    let (mut buffer, mut splices) = (Vec::with_capacity(128), Splices::default());
    message.encode_spliced(&mut buffer, &mut splices);
    TIME_PER_BYTE_MAX * u32::try_from(buffer.len() + splices.bytes()).unwrap_or(u32::MAX)
}

/// Chooses the paths from one machine to its peers.
#[derive(Clone, Debug)]
pub(super) struct Router {
    node: NodeId,
    links: SortedMap<NodeId, Link>,
}

impl Router {
    pub(super) fn new(node: NodeId, machines: &[NodeId]) -> Self {
        let peers = machines.iter().filter(|machine| **machine != node);
        let links = peers.map(|peer| (*peer, Link::default())).collect();
        Self { node, links }
    }

    /// Sends `message` directly, along with any probes and relayed copy that the link needs.
    pub(super) fn send<G: Wire, O: Wire>(
        &mut self,
        now: Time,
        to: NodeId,
        message: Message<G, O>,
        send_message: &mut dyn FnMut(NodeId, Message<G, O>),
    ) {
        let from = self.node;
        if message.is_outer()
            && let Some(link) = self.links.get_mut(&to)
        {
            let relay = link.relay;
            let transfer_time = transfer_time_max(&message);
            link.busy_until = link.busy_until.max(now + transfer_time);
            link.slow_busy_until = link.slow_busy_until.max(now + transfer_time * SLOW_LINK_FACTOR);
            // A deferrable message, such as an acknowledgement, expects no response.
            if link.count_attempt(now, !message.can_wait()) {
                link.stranded_message = Some(encode(&message));
                for peer in self.links.keys() {
                    send_message(*peer, Envelope::Probe { from, to }.to_message());
                }
            }
            if let Some(relay) = relay {
                let message = encode(&message);
                send_message(relay, Envelope::Payload { from, to, message }.to_message());
            }
        }
        send_message(to, message);
    }

    /// Handles a message from the machine `sender`. Returns the message to deliver here, if any,
    /// with its origin.
    pub(super) fn receive<G: Wire, O: Wire>(
        &mut self,
        now: Time,
        sender: NodeId,
        message: Message<G, O>,
        effects: &mut Effects<impl Protocol<Message = Message<G, O>>>,
    ) -> Option<(NodeId, Message<G, O>)> {
        // Forwarded messages and responses to probes depend on no local record.
        let no_record = Early::Authority(Lsn::ZERO);
        let Some(envelope) = message.envelope() else {
            // The group's messages may still arrive over a link that is cut in one direction.
            if message.is_outer()
                && let Some(link) = self.links.get_mut(&sender)
            {
                link.unanswered_since = None;
            }
            return Some((sender, message));
        };
        let envelope = Envelope::decode(envelope.clone()).ok()?;
        let (Envelope::Probe { from, to }
        | Envelope::ProbeResponse { from, to }
        | Envelope::Payload { from, to, .. }) = envelope;
        let relay = (sender != from).then_some(sender);
        if to != self.node {
            // Forward only once, so that no envelope can circulate.
            if relay.is_none() && self.links.contains_key(&to) {
                effects.send_early(to, message, no_record);
            }
            return None;
        }
        let link = self.links.get_mut(&from)?;
        match envelope {
            Envelope::Probe { .. } => {
                let response = Envelope::ProbeResponse { from: to, to: from };
                effects.send_early(sender, response.to_message(), no_record);
                None
            }
            Envelope::ProbeResponse { .. } if relay.is_some() && link.may_be_only_busy(now) => None,
            Envelope::ProbeResponse { .. } => {
                if relay.is_none() {
                    link.on_direct_probe_response(now);
                }
                // The fastest relay wins, but the direct link overrides it however slow it is.
                let stranded_message = link.stranded_message.take();
                if stranded_message.is_none() && relay.is_some() {
                    return None;
                }
                if let Some(message) = stranded_message
                    && relay.is_some()
                    && relay != link.relay
                    && message.len() <= REPEATED_BYTES_MAX
                {
                    let payload = Envelope::Payload { from: to, to: from, message };
                    // Unlike other envelopes, this one may depend on a record that is not durable yet.
                    effects.send(sender, payload.to_message());
                }
                link.relay = relay;
                link.unanswered_since = None;
                None
            }
            Envelope::Payload { message, .. } => {
                // This side may still hear the peer, and so never suspect the link by itself. It
                // does not adopt the relay unprobed, or each side would keep the other relaying.
                link.is_peer_relaying = true;
                let message = Message::decode(message).ok().filter(Message::is_outer)?;
                Some((from, message))
            }
        }
    }
}
