//! The transport of one of a host's groups, which share the send queues to each peer.
//!
//! A queue is sized for the in-flight data of one group, so groups that catch up together would
//! overflow it. A follower cannot use anything after a dropped message, and on a slow link they
//! would resend the same entries indefinitely. Each group therefore holds back its large messages
//! while the queue is more than half full. Held messages are not encoded yet, and share their bytes
//! with the log.

use crate::transport::{
    group_peers::Peers,
    peer::{Peer, index_of_class},
    stats::Counter,
};
use consensus_core::{NodeId, Wire, runtime::Transport};
use std::{
    collections::VecDeque,
    num::NonZeroU64,
    sync::{Arc, PoisonError},
    time::Duration,
};
use tokio::time::Instant;

/// Large messages are held back while a queue is more than this many eighths full.
const CONGESTED_EIGHTHS: usize = 4;
/// Up to this fill level, a group that has sent nothing for [`OVERDUE_AFTER`] may add one message.
const OVERDUE_EIGHTHS: usize = 6;
const OVERDUE_AFTER: Duration = Duration::from_millis(200);
/// Messages up to this size, such as acknowledgements, are queued at any fill level.
const SMALL_MESSAGE_BYTES: usize = 1 << 10;
/// The most messages that a group holds per queue before the oldest is dropped. It exceeds a
/// leader's in-flight limit.
const HELD_MESSAGES_MAX: usize = 1024;

/// The groups share a sample for this long, because taking one locks every connection.
const ROUND_TRIP_SAMPLE_TTL: Duration = Duration::from_millis(5);

/// The round trips to the connected peers, and when they were read.
pub(crate) type RoundTripSample = (Instant, Vec<(NodeId, Duration)>);

/// Sends a group's messages, batched with those of other groups.
pub(crate) struct HostPeers<M> {
    peers: Peers<M>,
    /// Usually empty. Each entry has at least one message, and there is at most one entry per
    /// queue.
    backlogs: Vec<Backlog<M>>,
}

/// Messages that wait for space in one queue, in order.
struct Backlog<M> {
    peer: Arc<Peer>,
    class_index: usize,
    /// The epoch of the queue's stream. Held messages are dropped with that stream, like queued
    /// ones.
    epoch: u64,
    messages: VecDeque<M>,
    /// When a message was last released, or the first one was held.
    waiting_since: Instant,
}

impl<M> Backlog<M> {
    fn is_stream_lost(&self) -> bool {
        self.peer.queues[self.class_index].epoch() != self.epoch
    }
}

impl<M: Wire + Send + 'static> HostPeers<M> {
    pub(crate) fn new(peers: Peers<M>) -> Self {
        peers.shared().start_flusher();
        let backlogs = Vec::new();
        Self { peers, backlogs }
    }

    /// Moves held messages into their queues while these have space.
    fn drain_backlogs(&mut self) {
        let peers = &mut self.peers;
        self.backlogs.retain_mut(|backlog| {
            let queue = &backlog.peer.queues[backlog.class_index];
            if backlog.is_stream_lost() {
                let dropped_count = backlog.messages.len() as u64;
                peers.shared().stats.add(Counter::DroppedUnreachable, dropped_count);
                return false;
            }
            // Space frees up in bursts, so without this, groups that flush more often would always
            // take it first.
            let mut fill_limit_eighths = match backlog.waiting_since.elapsed() >= OVERDUE_AFTER {
                true => OVERDUE_EIGHTHS,
                false => CONGESTED_EIGHTHS,
            };
            while let Some(message) =
                backlog.messages.pop_front_if(|_| !queue.is_fuller_than(fill_limit_eighths))
            {
                peers.send(backlog.peer.node, message);
                (backlog.waiting_since, fill_limit_eighths) = (Instant::now(), CONGESTED_EIGHTHS);
            }
            !backlog.messages.is_empty()
        });
    }
}

impl<M: Wire + Send + 'static> Transport<M> for HostPeers<M> {
    fn send(&mut self, to: NodeId, message: M) {
        if self.backlogs.iter().any(Backlog::is_stream_lost) {
            // Discard messages of the lost connection first, so that this one is not dropped with
            // them.
            self.drain_backlogs();
        }
        let class_index = index_of_class(message.class());
        let is_same_queue = |backlog: &&mut Backlog<M>| {
            backlog.peer.node == to && backlog.class_index == class_index
        };
        if let Some(backlog) = self.backlogs.iter_mut().find(is_same_queue) {
            if backlog.messages.len() == HELD_MESSAGES_MAX {
                backlog.messages.pop_front();
                self.peers.shared().stats.add(Counter::DroppedFull, 1);
            }
            return backlog.messages.push_back(message);
        }
        let Some(peer) = self.peers.peer(to) else {
            return self.peers.send(to, message);
        };
        let size_limit = peer.queues[class_index]
            .is_fuller_than(CONGESTED_EIGHTHS)
            .then_some(SMALL_MESSAGE_BYTES);
        if !self.peers.try_enqueue(to, &message, size_limit) {
            self.backlogs.push(Backlog {
                epoch: peer.queues[class_index].epoch(),
                peer,
                class_index,
                messages: [message].into(),
                waiting_since: Instant::now(),
            });
        }
    }

    /// A leader with messages in flight calls this at least once per heartbeat. The flusher waits
    /// for all groups, so yielding to it gains nothing, and [`is_carried`](Transport::is_carried)
    /// is false.
    fn flush(&mut self) {
        self.drain_backlogs();
        self.peers.flush_deferred();
    }

    fn congestion_delay(&self, peer: NodeId) -> Duration {
        self.peers.congestion_delay(peer)
    }

    fn steady_state_rate(&self, peer: NodeId) -> Option<NonZeroU64> {
        self.peers.steady_state_rate(peer)
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let now = Instant::now();
        let sample = &self.peers.shared().round_trip_sample;
        let mut sample = sample.lock().unwrap_or_else(PoisonError::into_inner);
        sample.take_if(|(sampled_at, _)| now >= *sampled_at + ROUND_TRIP_SAMPLE_TTL);
        sample.get_or_insert_with(|| (now, self.peers.round_trips())).1.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ClusterCa, Endpoint, Inbound, Limits,
        transport::snapshots::tests::{CLUSTER, endpoint, until},
    };
    use bytes::Bytes;
    use consensus_core::{GroupId, codec};
    use std::sync::Mutex;
    use tokio::sync::watch;

    const NODE_2: NodeId = NodeId(2);
    const LARGE_MESSAGE_BYTES: usize = 64 << 10;

    #[derive(Debug, PartialEq)]
    enum Message {
        Entries { number: u64, bytes: Bytes },
    }

    codec! {
        Message version 1 {
            1 since 1 Log => Entries { number, bytes },
        }
    }

    fn message(number: u64, bytes: usize) -> Message {
        let bytes = vec![7; bytes].into();
        Message::Entries { number, bytes }
    }

    /// Records the numbers that arrive, once it is allowed to read.
    #[derive(Clone)]
    struct Reader(watch::Receiver<bool>, Arc<Mutex<Vec<u64>>>);

    impl Inbound<Message> for Reader {
        async fn receive(&self, _: NodeId, Message::Entries { number, .. }: Message, _: usize) {
            let _ = self.0.clone().wait_for(|is_reading| *is_reading).await;
            self.1.lock().unwrap().push(number);
        }

        fn unreachable(&self, _: NodeId) {}
    }

    /// Node 1 with eight groups and a queue for 16 large messages to node 2, which does not read
    /// yet.
    struct Link {
        nodes: [Endpoint; 2],
        groups: Vec<(HostPeers<Message>, Reader)>,
        is_reading: watch::Sender<bool>,
    }

    impl Link {
        async fn new() -> Self {
            let authority = ClusterCa::generate(CLUSTER).unwrap();
            let limits = Limits {
                queue_bytes: 16 * LARGE_MESSAGE_BYTES,
                stream_receive_window: LARGE_MESSAGE_BYTES as u32,
                ..Limits::default()
            };
            let nodes = [1, 2].map(|node| endpoint(&authority, node, limits.clone()));
            let is_reading = watch::Sender::new(false);
            let groups = (1..=8).map(GroupId).map(|group| {
                let reader = Reader(is_reading.subscribe(), Arc::default());
                let _ = nodes[1].peers(group, reader.clone());
                let peers = nodes[0].peers(group, reader.clone());
                (HostPeers::new(peers), reader)
            });
            let groups = groups.collect();
            nodes[0].set_members([(NODE_2, nodes[1].local_address().unwrap())].into());
            until("they are connected", || nodes[0].connected() == [NODE_2]).await;
            Self { nodes, groups, is_reading }
        }

        fn count(&self, counter: Counter) -> u64 {
            self.nodes[0].stats().count(counter)
        }
    }

    /// Otherwise only the last queueful would arrive, after a gap that makes it useless.
    #[tokio::test]
    async fn groups_that_send_more_together_than_the_queue_takes_lose_nothing() {
        let mut link = Link::new().await;
        for (peers, _) in &mut link.groups {
            // The small messages in between must not overtake.
            (0..16).for_each(|number| {
                peers.send(NODE_2, message(number, LARGE_MESSAGE_BYTES >> (number % 2 * 8)))
            });
            peers.flush();
        }
        link.is_reading.send_replace(true);
        until("all have arrived", || {
            link.groups.iter_mut().for_each(|(peers, _)| peers.flush());
            let mut readers = link.groups.iter().map(|(_, reader)| reader);
            readers.all(|reader| reader.1.lock().unwrap().iter().copied().eq(0..16))
        })
        .await;
        assert_eq!(link.count(Counter::DroppedFull), 0);
    }

    #[tokio::test]
    async fn queue_is_bounded_and_does_not_delay_short_messages_of_another_group() {
        let mut link = Link::new().await;
        let sent_count = 2 * HELD_MESSAGES_MAX as u64;
        (0..sent_count).for_each(|number| {
            link.groups[0].0.send(NODE_2, message(number, 2 * SMALL_MESSAGE_BYTES))
        });
        let queued_count = link.count(Counter::SentLog);
        let dropped_count = link.count(Counter::DroppedFull);
        assert_eq!(sent_count - queued_count - dropped_count, HELD_MESSAGES_MAX as u64);
        link.groups[1].0.send(NODE_2, message(0, SMALL_MESSAGE_BYTES / 2));
        assert_eq!(link.count(Counter::SentLog), queued_count + 1);
    }

    #[tokio::test]
    async fn an_overdue_group_may_send_into_a_congested_queue() {
        let mut link = Link::new().await;
        tokio::time::pause();
        (0..20)
            .for_each(|number| link.groups[0].0.send(NODE_2, message(number, LARGE_MESSAGE_BYTES)));
        (0..2)
            .for_each(|number| link.groups[1].0.send(NODE_2, message(number, LARGE_MESSAGE_BYTES)));
        let queued_count = link.count(Counter::SentLog);
        link.groups[1].0.drain_backlogs();
        assert_eq!(link.count(Counter::SentLog), queued_count);
        tokio::time::advance(OVERDUE_AFTER).await;
        link.groups[1].0.drain_backlogs();
        assert_eq!(link.count(Counter::SentLog), queued_count + 1);
    }

    /// The next connection may lead to another incarnation or disk of the node.
    #[tokio::test]
    async fn queued_messages_are_lost_with_the_connection() {
        let mut link = Link::new().await;
        (0..20)
            .for_each(|number| link.groups[0].0.send(NODE_2, message(number, LARGE_MESSAGE_BYTES)));
        let queued_count = link.count(Counter::SentLog);
        let peer = link.groups[0].0.peers.peer(NODE_2).unwrap();
        peer.connection().unwrap().close(0_u32.into(), b"");
        until("they have reconnected", || link.count(Counter::PeersConnected) > 1).await;
        link.groups[0].0.send(NODE_2, message(20, LARGE_MESSAGE_BYTES));
        link.groups[0].0.flush();
        assert_eq!(link.count(Counter::SentLog), queued_count + 1);
        assert_eq!(link.count(Counter::DroppedUnreachable), 20 - queued_count);
        assert!(queued_count < 20 && link.groups[0].0.backlogs.is_empty());
    }
}
