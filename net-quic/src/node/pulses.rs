//! Signs of life between nodes, on which groups at rest rely in place of heartbeats.
//!
//! An idle group [rests](consensus_core::Protocol::may_rest): its members send nothing and set no timers. So a node has
//! to report when another one is lost, or has stopped its replica of a group. One message a pair of nodes stands for the
//! heartbeats of all their idle groups.

use crate::{Endpoint, Inbound, Peers};
use consensus_core::{GroupId, NodeId, codec, runtime::Transport, sorted::SortedMap};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::Instant;
use tokio::{
    sync::mpsc,
    time::{MissedTickBehavior, interval},
};

/// Not a group's number: signs of life have it.
pub(super) const RESERVED: GroupId = GroupId(u32::MAX);
/// Between two signs of life.
const EVERY: Duration = Duration::from_millis(250);
/// A node that is silent for so long, and two round trips to it, is lost. Longer than an election timeout, because a report
/// wakes every group that the two nodes share, and one in use has heartbeats of its own: a node without a processor for some
/// hundred milliseconds is to wake no thousands. A request wakes its group at once. A follower that is told waits for its
/// own election timeout then.
const SILENCE: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq, Eq, Debug)]
enum Pulse {
    Alive,
    /// The sender's replica of a group has ended, or started again.
    Ended {
        group: GroupId,
    },
}

codec! {
    Pulse version 1 {
        1 since 1 Control => Alive {},
        2 since 1 Control => Ended { group },
    }
}

/// A node that is lost, or its replica of one group.
type Lost = (NodeId, Option<GroupId>);

/// What groups are told.
enum News {
    Lost(Lost),
    /// The node is heard again. It may have restarted, and a learner finds no leader by itself.
    Back(NodeId),
}

/// When each node was last heard. One that was reported has no entry until it is heard again.
#[derive(Clone, Default)]
struct Heard(Arc<Mutex<SortedMap<NodeId, Instant>>>);

impl Heard {
    fn lock(&self) -> MutexGuard<'_, SortedMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The nodes that have become silent since the last call.
    fn silent(&self, now: Instant, round_trips: &BTreeMap<NodeId, Duration>) -> Vec<NodeId> {
        let mut silent = Vec::new();
        self.lock().retain(|node, at| {
            // A sign of life that is lost holds up those behind it until it has been sent again.
            let repeat = 2 * round_trips.get(node).copied().unwrap_or_default();
            let is_silent = now.duration_since(*at) > SILENCE + repeat;
            silent.extend(is_silent.then_some(*node));
            !is_silent
        });
        silent
    }

    /// This process did not run for a while: whatever it missed says nothing about others.
    fn excuse(&self, now: Instant) {
        self.lock().values_mut().for_each(|at| *at = now);
    }
}

#[derive(Clone)]
struct Arrivals {
    heard: Heard,
    news: mpsc::UnboundedSender<News>,
}

impl Inbound<Pulse> for Arrivals {
    async fn receive(&self, from: NodeId, pulse: Pulse, _: usize) {
        match pulse {
            Pulse::Alive => {
                if self.heard.lock().insert(from, Instant::now()).is_none() {
                    let _ = self.news.send(News::Back(from));
                }
            }
            Pulse::Ended { group } => {
                // The other end goes with the endpoint.
                let _ = self.news.send(News::Lost((from, Some(group))));
            }
        }
    }

    /// The transport reports it to every group, but only once.
    fn unreachable(&self, node: NodeId) {
        self.heard.lock().remove(&node);
        let _ = self.news.send(News::Lost((node, None)));
    }
}

/// The signs of life of one node.
pub(super) struct Pulses {
    ended: mpsc::UnboundedSender<GroupId>,
}

impl Pulses {
    /// Exchanges them with all connected nodes until the endpoint ends.
    pub(super) fn start(endpoint: &Endpoint) -> Self {
        let (told, news) = mpsc::unbounded_channel();
        let (ended, ends) = mpsc::unbounded_channel();
        let heard = Heard::default();
        let arrivals = Arrivals {
            heard: heard.clone(),
            news: told,
        };
        let peers = endpoint.peers(RESERVED, arrivals);
        let (connected, round_trips) = (endpoint.look_later(), endpoint.round_trips_later());
        let report = endpoint.lose_later(RESERVED);
        endpoint.spawn(async move {
            let connected = || connected().0;
            let look = (connected, round_trips);
            run(peers, &heard, (news, ends), look, report).await;
        });
        Self { ended }
    }

    /// This node's replica of `group` has ended, or started.
    pub(super) fn interrupted(&self, group: GroupId) {
        let _ = self.ended.send(group);
    }
}

async fn run(
    mut peers: Peers<Pulse>,
    heard: &Heard,
    (mut news, mut ends): (
        mpsc::UnboundedReceiver<News>,
        mpsc::UnboundedReceiver<GroupId>,
    ),
    (connected, round_trips): (
        impl Fn() -> Vec<NodeId>,
        impl Fn() -> BTreeMap<NodeId, Duration>,
    ),
    report: impl Fn(NodeId, Option<GroupId>),
) {
    let mut ticks = interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = Instant::now();
    // A message that a lost node has sent before may let a group rest again: each report is repeated once.
    let mut again: VecDeque<(Instant, Lost)> = VecDeque::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                for node in connected() {
                    peers.send(node, Pulse::Alive);
                }
                peers.flush();
                let now = Instant::now();
                if now.duration_since(last) > SILENCE / 2 {
                    heard.excuse(now);
                }
                last = now;
                for node in heard.silent(now, &round_trips()) {
                    report(node, None);
                    again.push_back((now + SILENCE, (node, None)));
                }
                while let Some((_, (node, group))) = again.pop_front_if(|(due, _)| *due <= now) {
                    report(node, group);
                }
            }
            Some(group) = ends.recv() => {
                // Thousands of replicas may start together, and share packets.
                let more = std::iter::from_fn(|| ends.try_recv().ok());
                let nodes = connected();
                for group in std::iter::once(group).chain(more) {
                    for node in &nodes {
                        peers.send(*node, Pulse::Ended { group });
                    }
                }
                peers.flush();
            }
            Some(news) = news.recv() => match news {
                News::Lost((node, group)) => {
                    report(node, group);
                    again.push_back((Instant::now() + SILENCE, (node, group)));
                }
                News::Back(node) => report(node, None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_node_is_reported_once_until_it_is_heard_again() {
        let (heard, now) = (Heard::default(), Instant::now());
        let silent = |at| heard.silent(at, &BTreeMap::new());
        heard
            .lock()
            .extend([(NodeId(2), now), (NodeId(3), now + SILENCE)]);
        assert_eq!(silent(now + SILENCE), []);
        assert_eq!(silent(now + SILENCE + EVERY), [NodeId(2)]);
        assert_eq!(silent(now + SILENCE + EVERY), []);
        heard.excuse(now + 9 * SILENCE);
        assert_eq!(silent(now + 9 * SILENCE), []);
    }

    /// All idle groups that the two nodes share would be woken, again and again.
    #[test]
    fn a_packet_that_is_lost_on_a_long_link_is_no_silence() {
        let (heard, now) = (Heard::default(), Instant::now());
        heard.lock().extend([(NodeId(2), now), (NodeId(3), now)]);
        let far = Duration::from_millis(600);
        let round_trips = [(NodeId(2), far), (NodeId(3), EVERY / 10)].into();
        // The next sign of life, lost and sent again.
        let late = now + EVERY + 2 * far;
        assert_eq!(heard.silent(late, &round_trips), [NodeId(3)]);
        let lost = now + SILENCE + 2 * far + EVERY;
        assert_eq!(heard.silent(lost, &round_trips), [NodeId(2)]);
    }
}
