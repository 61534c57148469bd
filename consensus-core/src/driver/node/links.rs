//! Tells a slow link from a dead peer, for a replicated log whose heartbeats share one ordered
//! connection with its payloads.
//!
//! Such a link is silent in both directions while a large message crosses it: heartbeats wait
//! behind the message, and so get no responses. The sender therefore *announces* the message. Until
//! it arrives, the receiver counts the sender as alive, and tells the sender that it is alive too.
//! The sender may fail in the middle of the message, so the receiver waits only as long as the
//! link's earlier messages justify.
//!
//! Pings measure the round trips, to which default timeouts adapt as in the runtime.

use super::{Node, NodeProtocol, Store};
use crate::{
    Algorithm, Contract, DecodeError, Members, NodeId, Time, Timeouts, Wire as _,
    protocol::round_trip::{ROUND_TRIP_MAX, RoundTripChoice},
};
use alloc::{collections::VecDeque, vec::Vec};
use bytes::Bytes;
use core::{ops::RangeInclusive, time::Duration};

/// Longer messages are announced. On an uplink of 1 Mbit/s with four peers, a message of this size
/// takes about one default heartbeat interval.
pub(super) const UNANNOUNCED_BYTES_MAX: usize = 1_500;
/// A link counts as this slow, 500 kbit/s, until it has shown otherwise.
const ASSUMED_TIME_PER_BYTE: Duration = Duration::from_micros(16);
/// That assumption weighs as much as a measurement of this many bytes.
const ASSUMED_BYTES: u32 = 16 << 10;
/// Older measurements lose weight after this many bytes.
const MEASURED_BYTES_MAX: u64 = 64 << 20;
/// A message may take this many times as long as expected.
const TRANSFER_TIME_MARGIN: u32 = 3;
/// The longest wait for a message, unless earlier messages have taken nearly as long.
pub(crate) const INITIAL_WAIT_MAX: Duration = Duration::from_secs(10);

const PING_INTERVAL: Duration = Duration::from_millis(500);
/// A link's round trip is the shortest of this many, so that a burst stretches no timeout.
const ROUND_TRIP_SAMPLES: usize = 8;
/// The round trip to a peer that has been silent for this long no longer counts.
const ROUND_TRIP_TTL: Duration = Duration::from_secs(10);

/// `sent_at` is a time in nanoseconds on the clock of the ping's sender.
enum LinkMessage {
    /// The sender's next message has this many bytes.
    Announcement {
        bytes: u32,
    },
    /// The sender is still waiting for an announced message.
    Waiting {},
    Ping {
        sent_at: u64,
    },
    Pong {
        sent_at: u64,
    },
}

pub(super) const LINK_KINDS: RangeInclusive<u8> = 16..=19;

crate::codec! {
    LinkMessage version 1 {
        16 since 1 Control => Announcement { bytes },
        17 since 1 Control => Waiting {},
        18 since 1 Control => Ping { sent_at },
        19 since 1 Control => Pong { sent_at },
    }
}

/// The announcement of `message`, under the same header.
pub(super) fn announcement_of(message: &[u8], header_len: usize) -> Vec<u8> {
    let mut announcement = message[..header_len].to_vec();
    let bytes = u32::try_from(message.len()).unwrap_or(u32::MAX);
    LinkMessage::Announcement { bytes }.encode(&mut announcement);
    announcement
}

/// An announced message that has not arrived yet.
struct Arrival {
    bytes: u32,
    announced_at: Time,
    /// From then on, the sender's silence counts.
    overdue_at: Time,
    /// When the sender next counts as alive. `None` once the message is overdue.
    report_at: Option<Time>,
}

struct Link {
    peer: NodeId,
    last_heard: Time,
    arrival: Option<Arrival>,
    /// The total size and transfer time of recent announced messages from the peer.
    measured_bytes: u64,
    measured_time: Duration,
    /// When an announced message last occupied either direction.
    last_busy: Option<Time>,
    /// From the first to the latest report of the peer's current wait for this node's messages.
    peer_wait: Option<RangeInclusive<Time>>,
    ping_at: Time,
    round_trips: VecDeque<Duration>,
}

impl Link {
    fn new(peer: NodeId) -> Self {
        Self {
            peer,
            last_heard: Time::ZERO,
            arrival: None,
            measured_bytes: ASSUMED_BYTES.into(),
            measured_time: ASSUMED_TIME_PER_BYTE * ASSUMED_BYTES,
            last_busy: None,
            peer_wait: None,
            ping_at: Time::ZERO,
            round_trips: VecDeque::new(),
        }
    }

    fn expected_transfer_time(&self, bytes: u32) -> Duration {
        self.measured_time.mul_f64(f64::from(bytes) / self.measured_bytes as f64)
    }

    /// Returns the transfer time that it has recorded.
    fn measure_transfer(&mut self, arrival: &Arrival, now: Time) -> Duration {
        // Anything longer is more likely a pause of either process.
        let time = now.since(arrival.announced_at).min(2 * ASSUMED_TIME_PER_BYTE * arrival.bytes);
        if time > self.expected_transfer_time(arrival.bytes) * TRANSFER_TIME_MARGIN
            && arrival.report_at.is_none()
        {
            // The link has become slower.
            self.measured_bytes = 0;
            self.measured_time = Duration::ZERO;
        } else if self.measured_bytes > MEASURED_BYTES_MAX {
            self.measured_bytes /= 2;
            self.measured_time /= 2;
        }
        self.measured_bytes += u64::from(arrival.bytes);
        self.measured_time += time;
        self.last_busy = Some(now);
        time
    }

    fn measure_round_trip(&mut self, sent_at: Time, now: Time) {
        // A ping from before a restart may carry a time of another clock.
        if sent_at <= now && self.last_busy < Some(sent_at) {
            self.round_trips.truncate(ROUND_TRIP_SAMPLES - 1);
            self.round_trips.push_front(now.since(sent_at));
        }
    }
}

#[derive(Default)]
pub(super) struct Links {
    /// `None` unless the protocol is a replicated log with timeouts.
    timeouts: Option<Timeouts>,
    links: Vec<Link>,
    outbox: Vec<(NodeId, LinkMessage)>,
    /// No report of an [`Arrival`] is due earlier.
    report_at: Option<Time>,
    longest_transfer: Duration,
    round_trip_choice: RoundTripChoice,
    /// `None` while the timeouts suit the links.
    timeout_factor: Option<f64>,
}

impl Links {
    pub(super) fn new<P: Algorithm>(options: &P::Options, members: &Members) -> Self {
        Self {
            timeouts: P::timeouts(options).filter(|_| P::CONTRACT == Contract::ReplicatedLog),
            round_trip_choice: RoundTripChoice::new::<P>(options, members),
            ..Self::default()
        }
    }

    #[inline]
    pub(super) const fn deadline(&self) -> Option<Time> {
        self.report_at
    }

    #[inline]
    pub(super) fn has_work(&self, now: Time) -> bool {
        !self.outbox.is_empty() || self.report_at.is_some_and(|report_at| report_at <= now)
    }

    #[inline]
    pub(super) fn scale_timeout(&self, delay: Duration) -> Duration {
        self.timeout_factor.map_or(delay, |factor| delay.mul_f64(factor))
    }

    #[inline]
    fn position(&mut self, peer: NodeId) -> usize {
        self.links.iter().position(|link| link.peer == peer).unwrap_or_else(|| {
            self.links.push(Link::new(peer));
            self.links.len() - 1
        })
    }

    /// Notes a message of the protocol. It is the announced one, or shows that this one is lost.
    #[inline]
    pub(super) fn on_protocol_message(&mut self, peer: NodeId, bytes: usize, now: Time) {
        let position = self.position(peer);
        let link = &mut self.links[position];
        link.last_heard = now;
        if let Some(arrival) = link.arrival.take()
            && arrival.bytes as usize == bytes
        {
            self.longest_transfer = self.longest_transfer.max(link.measure_transfer(&arrival, now));
        }
        if link.ping_at <= now && self.timeouts.is_some() {
            link.ping_at = now + PING_INTERVAL;
            self.outbox.push((peer, LinkMessage::Ping { sent_at: now.as_nanos() }));
        }
    }

    pub(super) fn on_unreachable(&mut self, peer: NodeId) {
        for link in self.links.iter_mut().filter(|link| link.peer == peer) {
            link.arrival = None;
        }
    }

    fn adapt_timeouts(&mut self, timeouts: &Timeouts, protocol: &impl Algorithm, now: Time) {
        let Some(roster) = protocol.rosters().pop() else {
            return;
        };
        let voters = &roster.members.voters;
        let voter_links = self.links.iter().filter(|link| {
            now.since(link.last_heard) < ROUND_TRIP_TTL
                && voters.iter().any(|voter| voter.node == link.peer)
        });
        let leader_round_trip = protocol.leader().map(|leader| {
            let leader_link = voter_links.clone().find(|link| link.peer == leader);
            leader_link.and_then(|link| link.round_trips.iter().copied().min()).unwrap_or_default()
        });
        let mut round_trips: Vec<_> =
            voter_links.filter_map(|link| link.round_trips.iter().copied().min()).collect();
        // Raft's followers do not hear each other. Voters without a measurement count as near, and
        // the choice falls back on the slow ones if no leader is elected.
        let peer_count = voters.len().saturating_sub(1);
        round_trips.resize(peer_count.max(round_trips.len()), Duration::ZERO);
        let round_trip =
            self.round_trip_choice.choose(now, &mut round_trips, voters.len(), leader_round_trip);
        let factor = timeouts.stretch(round_trip.min(ROUND_TRIP_MAX));
        self.timeout_factor = (factor > 1.0).then_some(factor);
    }
}

/// Reports come often enough for every timeout that tolerates this round trip.
fn report_interval(timeouts: &Timeouts) -> Duration {
    timeouts.round_trip_max().max(Duration::from_millis(1))
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    pub(super) fn on_link_message(&mut self, peer: NodeId, body: Bytes) -> Result<(), DecodeError> {
        let message = LinkMessage::decode(body)?;
        let now = self.now;
        let links = &mut self.peers.links;
        let Some(timeouts) = links.timeouts else {
            return Ok(());
        };
        let position = links.position(peer);
        let link = &mut links.links[position];
        match message {
            LinkMessage::Announcement { bytes } => {
                if bytes as usize <= UNANNOUNCED_BYTES_MAX {
                    return Err(DecodeError::OutOfRange { what: "announced size" });
                }
                let wait_max = INITIAL_WAIT_MAX.max(links.longest_transfer * TRANSFER_TIME_MARGIN);
                let wait = link.expected_transfer_time(bytes) * TRANSFER_TIME_MARGIN;
                let overdue_at = now + wait.min(wait_max);
                let report_at = Some(now + report_interval(&timeouts));
                link.arrival = Some(Arrival { bytes, announced_at: now, overdue_at, report_at });
                link.last_busy = Some(now);
                links.report_at = links.report_at.or(report_at);
            }
            LinkMessage::Waiting {} => {
                let wait =
                    link.peer_wait.take().filter(|wait| now.since(*wait.end()) < PING_INTERVAL);
                let waits_since = wait.map_or(now, |wait| *wait.start());
                link.peer_wait = Some(waits_since..=now);
                // Messages to this node may take as long as its own.
                links.longest_transfer = links.longest_transfer.max(now.since(waits_since));
                link.last_busy = Some(now);
                self.protocol.on_peer_alive(now, peer);
            }
            LinkMessage::Ping { sent_at } => {
                links.outbox.push((peer, LinkMessage::Pong { sent_at }));
            }
            LinkMessage::Pong { sent_at } => {
                link.measure_round_trip(Time::from_nanos(sent_at), now);
                links.adapt_timeouts(&timeouts, &self.protocol, now);
            }
        }
        Ok(())
    }

    /// Reports the senders of messages that are still arriving as alive, and sends link messages.
    #[cold]
    pub(super) fn advance_links(&mut self, send: &mut impl FnMut(NodeId, &[u8])) {
        let now = self.now;
        let Links { timeouts: Some(timeouts), links, outbox, report_at, .. } =
            &mut self.peers.links
        else {
            return;
        };
        for Link { peer, arrival, .. } in links.iter_mut() {
            if let Some(arrival) = arrival
                && arrival.report_at.take_if(|report_at| *report_at <= now).is_some()
                && now < arrival.overdue_at
            {
                arrival.report_at = Some(now + report_interval(timeouts));
                self.protocol.on_peer_alive(now, *peer);
                outbox.push((*peer, LinkMessage::Waiting {}));
            }
        }
        *report_at = links.iter().filter_map(|link| link.arrival.as_ref()?.report_at).min();
        for (peer, message) in core::mem::take(outbox) {
            if self.peers.reads_link_messages(peer) {
                let buffer = self.peers.begin_message(peer);
                message.encode(buffer);
                send(peer, buffer);
            }
        }
    }
}
