//! The sending side of one group's transport.

use crate::transport::flusher::{self, UnflushedPeer};
use crate::transport::lineage::exchange::announce_position;
use crate::transport::peer::{CLASSES, Peer, index_of_class};
use crate::transport::send_queue::PushResult;
use crate::transport::shared::Shared;
use crate::transport::stats::Counter;
use consensus_core::{Field, GroupId, NodeId, Wire, runtime::Transport};
use std::{
    fmt,
    marker::PhantomData,
    num::NonZeroU64,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

/// Sends a group's messages to its peers. Implements [`Transport`].
///
/// A message is encoded once, into the peer's bounded queue for its class.
/// [`flush`](Transport::flush) writes each queue directly to its stream. Messages to a disconnected
/// peer are dropped and counted.
pub struct Peers<M> {
    shared: Arc<Shared>,
    group: GroupId,
    /// The peers and queues that were written to since the last flush.
    unflushed_peers: Vec<UnflushedPeer>,
    message: PhantomData<fn(M)>,
}

impl<M> fmt::Debug for Peers<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").field("group", &self.group).finish_non_exhaustive()
    }
}

impl<M> Peers<M> {
    pub(crate) const fn new(shared: Arc<Shared>, group: GroupId) -> Self {
        Self { shared, group, unflushed_peers: Vec::new(), message: PhantomData }
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Returns `None` for an unknown node.
    pub(crate) fn peer(&mut self, node: NodeId) -> Option<Arc<Peer>> {
        unflushed_entry(&mut self.unflushed_peers, &self.shared, node)
            .map(|(peer, _)| Arc::clone(peer))
    }

    /// Like [`flush`](Transport::flush), but deferred so that other groups can add their messages.
    pub(crate) fn flush_deferred(&mut self) {
        self.shared.flusher.add(&mut self.unflushed_peers);
    }
}

fn unflushed_entry<'a>(
    entries: &'a mut Vec<UnflushedPeer>,
    shared: &Shared,
    to: NodeId,
) -> Option<&'a mut UnflushedPeer> {
    // A linear search is fastest for a handful of peers.
    if let Some(index) = entries.iter().position(|(peer, _)| peer.node == to) {
        return entries.get_mut(index);
    }
    entries.push((shared.peer_table.find(to)?, [false; 3]));
    entries.last_mut()
}

impl<M: Wire> Peers<M> {
    /// Queues a message, or drops and counts it. Returns false, and does neither, if it is larger
    /// than `size_limit`.
    pub(crate) fn try_enqueue(
        &mut self,
        to: NodeId,
        message: &M,
        size_limit: Option<usize>,
    ) -> bool {
        let group = self.group;
        let stats = &self.shared.stats;
        let Some((peer, flush_flags)) =
            unflushed_entry(&mut self.unflushed_peers, &self.shared, to)
        else {
            stats.add(Counter::DroppedUnreachable, 1);
            return true;
        };
        if message.since() > peer.version.load(Relaxed) && peer.is_connected() {
            stats.add(Counter::DroppedTooNew, 1);
            return true;
        }
        let class = message.class();
        announce_position(&self.shared, peer, index_of_class(class));
        let max_bytes = peer.frame_bytes_max.load(Relaxed) as usize;
        let push_result = peer.queues[index_of_class(class)].push(
            size_limit.unwrap_or(max_bytes).min(max_bytes),
            |out, splices| {
                group.put(out);
                message.encode_spliced(out, splices);
            },
        );
        match push_result {
            PushResult::Queued { bytes, dropped: dropped_count } => {
                flush_flags[index_of_class(class)] = true;
                stats.record_sent(class, bytes);
                stats.add(Counter::DroppedFull, dropped_count as u64);
            }
            PushResult::Closed => stats.add(Counter::DroppedUnreachable, 1),
            PushResult::Oversize(length) if length <= max_bytes => return false,
            PushResult::Oversize(length) => {
                let reason = format!(
                    "a message of {length} bytes exceeds the {max_bytes} that the node accepts: \
                     send less at a time, or raise its `frame_bytes_max`"
                );
                stats.count_and_warn(Counter::DroppedOversize, to, reason);
            }
        }
        true
    }
}

impl<M: Wire + Send + 'static> Transport<M> for Peers<M> {
    fn send(&mut self, to: NodeId, message: M) {
        self.try_enqueue(to, &message, None);
    }

    fn congestion_delay(&self, peer: NodeId) -> Duration {
        self.shared
            .peer_table
            .find(peer)
            .map_or(Duration::ZERO, |peer| super::congestion::delay_of(&peer))
    }

    fn steady_state_rate(&self, peer: NodeId) -> Option<NonZeroU64> {
        let peer = self.shared.peer_table.find(peer)?;
        // Each group of a host asks, so a link without a recent loss must not cost its connection's lock.
        peer.congestion_delay.recent()?;
        super::acknowledged::steady_state_rate(&peer.connection()?)
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let peers = self.shared.peer_table.all();
        let round_trips = peers.iter().filter_map(|peer| {
            Some((peer.node, super::acknowledged::current_round_trip(&peer.connection()?)))
        });
        round_trips.collect()
    }

    fn flush(&mut self) {
        self.unflushed_peers.iter_mut().for_each(flusher::flush);
        // Entries stay for the next batch; peers are few and never leave the peer table.
        debug_assert!(
            self.unflushed_peers
                .iter()
                .all(|(_, flush_flags)| *flush_flags == [false; CLASSES.len()])
        );
    }

    /// Each connection has its own task that turns stream data into packets.
    fn is_carried(&self) -> bool {
        true
    }
}
