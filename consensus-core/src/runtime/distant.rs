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
    all: Duration,
    per_link: SortedMap<(NodeId, NodeId), Option<Duration>>,
}

impl Distances {
    /// A message takes `one_way` between any two nodes.
    #[must_use]
    pub fn new(one_way: Duration) -> Self {
        let per_link = SortedMap::new();
        Self(Arc::new(Mutex::new(Latencies {
            all: one_way,
            per_link,
        })))
    }

    /// Sets the latency between `a` and `b` in both directions. `None` cuts the link.
    pub fn set(&self, a: NodeId, b: NodeId, one_way: Option<Duration>) {
        let mut latencies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        latencies.per_link.insert((a.min(b), a.max(b)), one_way);
    }

    fn between(&self, a: NodeId, b: NodeId) -> Option<Duration> {
        let latencies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let set = latencies.per_link.get(&(a.min(b), a.max(b))).copied();
        set.unwrap_or(Some(latencies.all))
    }
}

/// One node's transport to the others.
struct DistantPeers<M> {
    node: NodeId,
    distances: Distances,
    peers: Vec<(NodeId, mpsc::Sender<(Instant, M)>)>,
}

impl<M: Wire + Send + 'static> DistantPeers<M> {
    fn new(node: NodeId, distances: &Distances, inboxes: &[(NodeId, Inbox<M>)]) -> Self {
        let others = inboxes.iter().filter(|(peer, _)| *peer != node);
        let peers = others.map(|(peer, inbox)| {
            let (sender, mut in_flight) = mpsc::channel(IN_FLIGHT_MAX);
            let inbox = inbox.clone();
            tokio::spawn(async move {
                while let Some((due, message)) = in_flight.recv().await {
                    sleep_until(due).await;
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

impl<M: Wire + Send + 'static> Transport<M> for DistantPeers<M> {
    fn send(&mut self, to: NodeId, message: M) {
        let peer = self.peers.iter().find(|(peer, _)| *peer == to);
        if let (Some((_, peer)), Some(latency)) = (peer, self.distances.between(self.node, to)) {
            // Drop the message if too many are in flight, as a real link would.
            let _ = peer.try_send((Instant::now() + latency, message));
        }
    }

    fn flush(&mut self) {}

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let up = self.peers.iter().filter(|(_, link)| !link.is_closed());
        let peers = up.filter_map(|(peer, _)| {
            let latency = self.distances.between(self.node, *peer)?;
            Some((*peer, latency * 2))
        });
        peers.collect()
    }
}

/// Like [`cluster`](super::cluster), with latency between the nodes.
///
/// # Errors
/// If the protocol's options are invalid for that many nodes.
///
/// # Panics
/// Outside a tokio runtime, or if `nodes` is not a valid number of members.
pub fn distant_cluster<A: Runnable>(
    nodes: u16,
    protocol: &A::Options,
    options: &Options,
    distances: &Distances,
) -> Result<Vec<Running<A>>, NodeError> {
    let options = Options {
        idle_poll: Duration::ZERO,
        ..options.clone()
    };
    let parts = parts::<A>(nodes, protocol, &options);
    let inboxes: Vec<_> = parts
        .iter()
        .map(|parts| (parts.node, parts.inbox.clone()))
        .collect();
    let distant = parts.into_iter().map(|direct| {
        start::<A, _>(NodeParts {
            transport: DistantPeers::new(direct.node, distances, &inboxes),
            node: direct.node,
            boot: direct.boot,
            members: direct.members,
            protocol: direct.protocol,
            options: direct.options,
            recovered: direct.recovered,
            durable: direct.durable,
            disk: direct.disk,
            reports: direct.reports,
            inbox: direct.inbox,
        })
    });
    distant.collect()
}
