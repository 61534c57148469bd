//! Asks a group's other nodes whether their disks have free space. A leader with a full disk
//! transfers leadership to one that does.

use super::{SnapshotTransfers, limit::response_timeout};
use crate::transport::bulk::{self, BulkError, TransferMessage};
use crate::transport::free_space_cache::{CachedSpaceReport, SpaceResponse};
use crate::transport::peer::Peer;
use consensus_core::{GroupId, NodeId, sorted::SortedMap};
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::Instant;

/// How long a response is cached. A node's groups share its disk, so one response serves all of
/// them. Hundreds of groups may ask, and only a few streams may be open.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// Cache lifetime of a rejection. An older release logs a warning for every query.
const REJECTION_CACHE_TTL: Duration = Duration::from_secs(60);

impl SnapshotTransfers {
    /// Registers the function that reports whether the local disk has free space.
    pub(crate) fn register_space_check(&self, has_room: impl Fn() -> bool + Send + Sync + 'static) {
        // There is only one replica, so this is set once.
        let _ = self.space_check.set(Box::new(has_room));
    }

    /// Whether the local disk has free space, as reported to peers.
    pub(crate) fn has_free_space(&self) -> bool {
        self.space_check.get().is_none_or(|has_room| has_room())
    }

    /// Asks `nodes` whether their disks have free space, using cached responses where possible. The
    /// result is `None` for a node that runs an older release, does not run the group, or whose
    /// streams are all taken by snapshots. Unresponsive nodes are omitted.
    pub(crate) async fn query_free_space(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
    ) -> SortedMap<NodeId, Option<bool>> {
        let Some(shared) = self.shared.upgrade() else {
            return SortedMap::new();
        };
        let peers = nodes.into_iter();
        let peers: Vec<_> = peers.filter_map(|node| shared.peer_table.find(node)).collect();
        // Do not hold this across the wait: the endpoint closes its socket only when the last
        // reference is gone.
        drop(shared);
        let group = self.group;
        let requests = peers.into_iter().map(|peer| async move {
            match query_peer(&peer, group).await {
                SpaceResponse::HasSpace(has_space) => Some((peer.node, Some(has_space))),
                SpaceResponse::Unknown => Some((peer.node, None)),
                SpaceResponse::NoResponse => None,
            }
        });
        join_all(requests).await.into_iter().flatten().collect()
    }
}

async fn query_peer(peer: &Peer, group: GroupId) -> SpaceResponse {
    // Concurrent queries from other groups wait here, and then use the cached response.
    let mut cached_report = peer.last_space_report.lock().await;
    let Some(connection) = peer.connection() else {
        return SpaceResponse::NoResponse;
    };
    if let Some(cached_report) = *cached_report
        && Instant::now() < cached_report.expires_at
    {
        return cached_report.response;
    }
    let request = TransferMessage::AskRoom { group };
    let timeout = response_timeout(connection.rtt(), 0);
    let (response, ttl) = match bulk::query(&connection, &request, timeout).await {
        Ok(TransferMessage::Room { is_free }) => (SpaceResponse::HasSpace(is_free), CACHE_TTL),
        // Cache only briefly: the node may run another group that asks.
        Err(BulkError::Refused(reason)) if reason == bulk::NO_REPLICA => {
            (SpaceResponse::Unknown, CACHE_TTL)
        }
        Err(BulkError::Refused(_)) => (SpaceResponse::Unknown, REJECTION_CACHE_TTL),
        Err(BulkError::Queued(_)) => (SpaceResponse::Unknown, CACHE_TTL),
        _ => (SpaceResponse::NoResponse, CACHE_TTL),
    };
    let expires_at = Instant::now() + ttl;
    *cached_report = Some(CachedSpaceReport { response, expires_at });
    response
}
