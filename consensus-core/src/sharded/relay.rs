//! Relays messages through a third machine between two machines that cannot reach each other.
//!
//! In a partial partition every group may have a leader while two of the leaders cannot
//! communicate. No group elects a new leader in that case, so without a relay, transactions across
//! their shards would hold their locks until the link recovers.

use crate::{NodeId, Time};
use core::time::Duration;

/// The direct link to a machine is considered down after this long without a reply, or without a
/// direct message while relayed ones arrive.
pub(super) const SILENCE: Duration = Duration::from_millis(500);
/// How long a peer's request for relaying stays valid. The peer can renew it only when it has
/// something to send.
const RELAY_REQUEST_TTL: Duration = Duration::from_secs(10);

/// The state of the link between this machine and one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Reachability {
    /// When the last direct message from the peer arrived.
    last_heard: Option<Time>,
    /// Since when the peer's messages have arrived only through a relay, and through which.
    /// Complete silence proves nothing, because quiesced groups send no messages.
    indirect: Option<(Time, NodeId)>,
    /// When the peer last reported that it receives no direct messages, and through which relay.
    relay_request: Option<(Time, NodeId)>,
}

impl Reachability {
    /// Whether the peer's messages no longer arrive directly. Allows for a relayed message
    /// overtaking its direct copy.
    pub(super) fn is_silent(&self, now: Time) -> bool {
        self.indirect
            .is_some_and(|(since, _)| now.since(since) > SILENCE)
    }

    /// Records a direct message from the peer.
    pub(super) fn on_direct_message(&mut self, now: Time) {
        (self.last_heard, self.indirect) = (Some(now), None);
    }

    /// Records a message that arrived through `relay`. `is_deaf`: the peer reports that it receives
    /// no direct messages.
    ///
    /// A relay that neither side needs is not renewed. Otherwise each side would keep the other
    /// relaying forever.
    pub(super) fn relayed(&mut self, now: Time, relay: NodeId, is_deaf: bool) {
        if self
            .last_heard
            .is_none_or(|last_heard| now.since(last_heard) > SILENCE)
        {
            let since = match self.indirect {
                // The peer has already tried for `SILENCE`, and nothing arrived directly. Mark the
                // link as down now, so that the reply says so and the peer's next message gets
                // through.
                _ if is_deaf => self.last_heard.unwrap_or(Time::ZERO),
                Some((since, _)) => since,
                None => now,
            };
            self.indirect = Some((since, relay));
        }
        if is_deaf {
            self.relay_request = Some((now, relay));
        }
    }

    /// The relay through which a copy of each message is sent while either direction is down.
    pub(super) fn relay(&self, now: Time) -> Option<NodeId> {
        let requests = self.relay_request;
        let requests = requests.filter(|(since, _)| now.since(*since) <= RELAY_REQUEST_TTL);
        self.indirect.or(requests).map(|(_, relay)| relay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELAY: NodeId = NodeId(3);

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn a_relay_is_used_for_as_long_as_one_side_hears_nothing() {
        let mut reached = Reachability::default();
        reached.on_direct_message(at(0));
        assert_eq!(reached.relay(at(0)), None);
        // The peer reports that it receives nothing, but its own messages arrive.
        reached.relayed(at(10), RELAY, true);
        reached.on_direct_message(at(20));
        assert_eq!(reached.relay(at(20)), Some(RELAY));
        // The link has recovered: the peer no longer asks for the relay.
        reached.relayed(at(400), RELAY, false);
        reached.on_direct_message(at(10_011));
        assert_eq!(reached.relay(at(10_011)), None);
        // Nothing arrives directly.
        reached.relayed(at(12_000), RELAY, false);
        assert_eq!(reached.relay(at(99_000)), Some(RELAY));
        reached.on_direct_message(at(99_001));
        assert_eq!(reached.relay(at(99_001)), None);
    }

    /// By the time the first relayed message arrives, the peer has tried the direct link for
    /// `SILENCE`.
    #[test]
    fn a_machine_whose_requests_go_unheard_learns_immediately_that_its_link_is_cut() {
        for last_heard in [None, Some(at(2_000))] {
            let mut reached = Reachability {
                last_heard,
                ..Reachability::default()
            };
            reached.relayed(at(3_000), RELAY, false);
            assert!(!reached.is_silent(at(3_000)), "it may have come first");
            reached.relayed(at(3_001), RELAY, true);
            assert!(reached.is_silent(at(3_001)));
            reached.on_direct_message(at(3_002));
            assert!(!reached.is_silent(at(3_002)));
        }
    }

    /// Nothing is sent between transactions, so no heartbeat shows that the link is up.
    #[test]
    fn machines_that_talk_now_and_then_soon_need_no_relay() {
        let mut machines = [Reachability::default(); 2];
        for machine in &mut machines {
            machine.on_direct_message(at(0));
            machine.relayed(at(1), RELAY, true);
        }
        for round in 1..=5 {
            let now = at(round * 3_000);
            for (from, to) in [(0, 1), (1, 0)] {
                let is_deaf = machines[from].is_silent(now);
                if let Some(relay) = machines[from].relay(now) {
                    machines[to].relayed(now, relay, is_deaf);
                }
                // On a high-latency link, the direct copy arrives second.
                machines[to].on_direct_message(now);
            }
        }
        assert!(
            machines
                .iter()
                .all(|machine| machine.relay(at(15_000)).is_none())
        );
    }
}
