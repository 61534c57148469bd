//! Emulated network latency between nodes in one process. With tokio's clock paused, a test can
//! simulate a day in moments.

use super::{Inbox, NodeError, NodeParts, Options, Runnable, Running, Transport, parts, start};
use crate::{NodeId, Wire, sorted::SortedMap};
use alloc::vec::Vec;
use core::time::Duration;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

/// Maximum number of messages in flight from one node to another. Further messages are dropped.
const IN_FLIGHT_MAX: usize = 65_536;

/// The latencies between the nodes of [`distant_cluster`]. They may change while the nodes run.
/// Clones share the same table.
#[derive(Clone, Debug)]
pub struct Distances(Arc<Mutex<Latencies>>);

#[derive(Debug)]
struct Latencies {
    default_latency: Duration,
    per_link: SortedMap<(NodeId, NodeId), Option<Duration>>,
}

impl Distances {
    /// A message takes `one_way_latency` between any two nodes.
    #[must_use]
    pub fn new(one_way_latency: Duration) -> Self {
        let per_link = SortedMap::new();
        Self(Arc::new(Mutex::new(Latencies {
            default_latency: one_way_latency,
            per_link,
        })))
    }

    /// Sets the latency between `a` and `b` in both directions. `None` cuts the link.
    pub fn set(&self, a: NodeId, b: NodeId, one_way_latency: Option<Duration>) {
        let mut latencies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        latencies
            .per_link
            .insert((a.min(b), a.max(b)), one_way_latency);
    }

    fn latency_between(&self, a: NodeId, b: NodeId) -> Option<Duration> {
        let latencies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let link_latency = latencies.per_link.get(&(a.min(b), a.max(b))).copied();
        link_latency.unwrap_or(Some(latencies.default_latency))
    }
}

/// One node's transport to the others.
struct LatencyTransport<M> {
    node: NodeId,
    distances: Distances,
    peers: Vec<(NodeId, mpsc::Sender<(Instant, M)>)>,
}

impl<M: Wire + Send + 'static> LatencyTransport<M> {
    fn new(node: NodeId, distances: &Distances, inboxes: &[(NodeId, Inbox<M>)]) -> Self {
        let others = inboxes.iter().filter(|(peer, _)| *peer != node);
        let peers = others.map(|(peer, inbox)| {
            let (sender, mut in_flight) = mpsc::channel(IN_FLIGHT_MAX);
            let inbox = inbox.clone();
            tokio::spawn(async move {
                while let Some((deliver_at, message)) = in_flight.recv().await {
                    sleep_until(deliver_at).await;
                    if inbox.receive(node, message, 0).await.is_err() {
                        return;
                    }
                }
            });
            (*peer, sender)
        });
        Self {
            node,
            distances: distances.clone(),
            peers: peers.collect(),
        }
    }
}

impl<M: Wire + Send + 'static> Transport<M> for LatencyTransport<M> {
    fn send(&mut self, to: NodeId, message: M) {
        let link = self.peers.iter().find(|(peer, _)| *peer == to);
        if let (Some((_, link_sender)), Some(latency)) =
            (link, self.distances.latency_between(self.node, to))
        {
            // Drop the message if too many are in flight, as a real link would.
            let _ = link_sender.try_send((Instant::now() + latency, message));
        }
    }

    fn flush(&mut self) {}

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let open_links = self.peers.iter().filter(|(_, link)| !link.is_closed());
        let round_trips = open_links.filter_map(|(peer, _)| {
            let latency = self.distances.latency_between(self.node, *peer)?;
            Some((*peer, latency * 2))
        });
        round_trips.collect()
    }
}

/// Like [`cluster`](super::cluster), with latency between the nodes.
///
/// # Errors
/// If the protocol's options are invalid for that many nodes.
///
/// # Panics
/// Outside a tokio runtime, or if `node_count` is not a valid number of members.
pub fn distant_cluster<A: Runnable>(
    node_count: u16,
    protocol_options: &A::Options,
    options: &Options,
    distances: &Distances,
) -> Result<Vec<Running<A>>, NodeError> {
    let options = Options {
        idle_poll: Duration::ZERO,
        ..options.clone()
    };
    let parts = parts::<A>(node_count, protocol_options, &options);
    let inboxes: Vec<_> = parts
        .iter()
        .map(|parts| (parts.node, parts.inbox.clone()))
        .collect();
    let running_nodes = parts.into_iter().map(|node_parts| {
        start::<A, _>(NodeParts {
            transport: LatencyTransport::new(node_parts.node, distances, &inboxes),
            node: node_parts.node,
            boot: node_parts.boot,
            members: node_parts.members,
            protocol: node_parts.protocol,
            options: node_parts.options,
            recovered: node_parts.recovered,
            durable: node_parts.durable,
            disk: node_parts.disk,
            reports: node_parts.reports,
            inbox: node_parts.inbox,
        })
    });
    running_nodes.collect()
}
