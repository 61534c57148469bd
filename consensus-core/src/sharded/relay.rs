//! Relays messages through a third machine between two machines that cannot reach each other.
//!
//! In a partial partition every group may have a leader while two of the leaders cannot
//! communicate. No group elects a new leader in that case, so without a relay, transactions across
//! their shards would hold their locks until the link recovers.

use crate::{NodeId, Time};
use core::time::Duration;

/// The direct link to a machine is considered down after this long without a reply, or without a
/// direct message while relayed ones arrive.
pub(super) const LINK_SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a peer's request for relaying stays valid. The peer can renew it only when it has
/// something to send.
const RELAY_REQUEST_TTL: Duration = Duration::from_secs(10);

/// The state of the link between this machine and one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Reachability {
    /// When the last direct message from the peer arrived.
    last_direct_at: Option<Time>,
    /// Since when the peer's messages have arrived only through a relay, and through which.
    /// Complete silence proves nothing, because quiesced groups send no messages.
    relay_only_since: Option<(Time, NodeId)>,
    /// When the peer last reported that it receives no direct messages, and through which relay.
    relay_request: Option<(Time, NodeId)>,
}

impl Reachability {
    /// Whether the peer's messages no longer arrive directly. Allows for a relayed message
    /// overtaking its direct copy.
    pub(super) fn is_silent(&self, now: Time) -> bool {
        self.relay_only_since.is_some_and(|(since, _)| now.since(since) > LINK_SILENCE_TIMEOUT)
    }

    /// Records a direct message from the peer.
    pub(super) fn on_direct_message(&mut self, now: Time) {
        (self.last_direct_at, self.relay_only_since) = (Some(now), None);
    }

    /// Records a message that arrived through `relay`. `peer_needs_relay`: the peer reports that it receives
    /// no direct messages.
    ///
    /// A relay that neither side needs is not renewed. Otherwise each side would keep the other
    /// relaying forever.
    pub(super) fn on_relayed_message(&mut self, now: Time, relay: NodeId, peer_needs_relay: bool) {
        if self
            .last_direct_at
            .is_none_or(|last_direct_at| now.since(last_direct_at) > LINK_SILENCE_TIMEOUT)
        {
            let relay_only_since = match self.relay_only_since {
                // The peer has already tried for `LINK_SILENCE_TIMEOUT`, and nothing arrived directly. Mark the
                // link as down now, so that the reply says so and the peer's next message gets
                // through.
                _ if peer_needs_relay => self.last_direct_at.unwrap_or(Time::ZERO),
                Some((relay_only_since, _)) => relay_only_since,
                None => now,
            };
            self.relay_only_since = Some((relay_only_since, relay));
        }
        if peer_needs_relay {
            self.relay_request = Some((now, relay));
        }
    }

    /// The relay through which a copy of each message is sent while either direction is down.
    pub(super) fn relay(&self, now: Time) -> Option<NodeId> {
        let relay_request = self.relay_request;
        let relay_request =
            relay_request.filter(|(requested_at, _)| now.since(*requested_at) <= RELAY_REQUEST_TTL);
        self.relay_only_since.or(relay_request).map(|(_, relay)| relay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELAY: NodeId = NodeId(3);

    fn time_at_ms(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn a_relay_is_used_while_either_direction_is_down() {
        let mut reachability = Reachability::default();
        reachability.on_direct_message(time_at_ms(0));
        assert_eq!(reachability.relay(time_at_ms(0)), None);
        // The peer reports that it receives nothing, but its own messages arrive.
        reachability.on_relayed_message(time_at_ms(10), RELAY, true);
        reachability.on_direct_message(time_at_ms(20));
        assert_eq!(reachability.relay(time_at_ms(20)), Some(RELAY));
        // The link has recovered: the peer no longer asks for the relay.
        reachability.on_relayed_message(time_at_ms(400), RELAY, false);
        reachability.on_direct_message(time_at_ms(10_011));
        assert_eq!(reachability.relay(time_at_ms(10_011)), None);
        // Nothing arrives directly.
        reachability.on_relayed_message(time_at_ms(12_000), RELAY, false);
        assert_eq!(reachability.relay(time_at_ms(99_000)), Some(RELAY));
        reachability.on_direct_message(time_at_ms(99_001));
        assert_eq!(reachability.relay(time_at_ms(99_001)), None);
    }

    /// By the time the first relayed message arrives, the peer has tried the direct link for
    /// `LINK_SILENCE_TIMEOUT`.
    #[test]
    fn a_relay_request_marks_a_silent_link_as_down_immediately() {
        for last_direct_at in [None, Some(time_at_ms(2_000))] {
            let mut reachability = Reachability { last_direct_at, ..Reachability::default() };
            reachability.on_relayed_message(time_at_ms(3_000), RELAY, false);
            assert!(!reachability.is_silent(time_at_ms(3_000)), "it may have come first");
            reachability.on_relayed_message(time_at_ms(3_001), RELAY, true);
            assert!(reachability.is_silent(time_at_ms(3_001)));
            reachability.on_direct_message(time_at_ms(3_002));
            assert!(!reachability.is_silent(time_at_ms(3_002)));
        }
    }

    /// Nothing is sent between transactions, so no heartbeat shows that the link is up.
    #[test]
    fn relaying_stops_between_machines_with_sporadic_traffic() {
        let mut links = [Reachability::default(); 2];
        for link in &mut links {
            link.on_direct_message(time_at_ms(0));
            link.on_relayed_message(time_at_ms(1), RELAY, true);
        }
        for round in 1..=5 {
            let now = time_at_ms(round * 3_000);
            for (from, to) in [(0, 1), (1, 0)] {
                let peer_needs_relay = links[from].is_silent(now);
                if let Some(relay) = links[from].relay(now) {
                    links[to].on_relayed_message(now, relay, peer_needs_relay);
                }
                // On a high-latency link, the direct copy arrives second.
                links[to].on_direct_message(now);
            }
        }
        assert!(links.iter().all(|link| link.relay(time_at_ms(15_000)).is_none()));
    }
}
