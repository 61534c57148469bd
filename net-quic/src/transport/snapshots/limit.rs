//! Lets a replica without records learn its group's session limit from its peers.
//!
//! Session expiry must be a function of the log alone. A node that replayed the log under another
//! limit would expire different sessions, and so apply different commands. It therefore accepts no
//! messages of its group until it knows the limit.

use super::SnapshotTransfers;
use crate::Inbound;
use crate::transport::{
    bulk::{self, BulkError, TransferMessage},
    tenancy::Tenancy,
};
use consensus_core::{Lsn, NodeId, sorted::SortedSet};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{
            AtomicBool, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};
use tokio::{sync::Notify, time::sleep};

/// The pause between rounds of queries.
const QUERY_INTERVAL: Duration = Duration::from_millis(20);
/// The base timeout for one query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The round trips added to that timeout. A lost query or reply is retransmitted after up to three.
const TIMEOUT_ROUND_TRIPS: u32 = 4;
/// The most times that the timeout doubles when a node does not reply.
const TIMEOUT_DOUBLINGS_MAX: u32 = 2;

/// The timeout for a node at a distance of `round_trip`, after `timed_out_rounds` rounds with a missing reply.
/// It grows so that even a slow link succeeds eventually: without a reply, the replica never takes
/// part.
pub(super) fn response_timeout(round_trip: Duration, timed_out_rounds: u32) -> Duration {
    (RESPONSE_TIMEOUT + TIMEOUT_ROUND_TRIPS * round_trip)
        * (1 << timed_out_rounds.min(TIMEOUT_DOUBLINGS_MAX))
}

/// Which peers a replica without records asks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LimitQuery {
    /// The replica is joining, so some peer knows the limit. It proceeds without a reply only if a
    /// node that runs the group rejects the query, as an older release does.
    Everyone,
    /// The replica is an initial member, and the others may have started without it. It uses its
    /// own limit once so many peers know none that the rest are not a majority.
    Senders,
}

/// The result of one round of queries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RoundResult {
    Limit(usize),
    UnknownToPeers,
    Retry,
}

/// The state across rounds, including the nodes that are not asked again.
#[derive(Default)]
pub(super) struct QueryState {
    pub(super) declined_nodes: SortedSet<NodeId>,
    /// The number of nodes that had sent messages when `declined_nodes` was last reset.
    sender_count: usize,
    /// One of the nodes runs a release without the query.
    has_older_release: bool,
    /// The number of rounds in which a node did not reply.
    timed_out_rounds: u32,
}

/// The session limit of one replica.
#[derive(Debug)]
pub(crate) struct SessionLimit {
    /// Shared with the service.
    sessions_max: Arc<AtomicUsize>,
    /// The limit is known to be the group's, so it may be reported to peers.
    is_known: AtomicBool,
    /// The replica accepts messages.
    is_open: AtomicBool,
    opened: Notify,
    /// The nodes that sent messages before the replica accepted any.
    senders: Mutex<SortedSet<NodeId>>,
    first_message: Notify,
}

/// For services without sessions.
impl Default for SessionLimit {
    fn default() -> Self {
        Self::new(Arc::default(), true)
    }
}

impl SessionLimit {
    pub(crate) const fn new(sessions_max: Arc<AtomicUsize>, is_known: bool) -> Self {
        Self {
            sessions_max,
            is_known: AtomicBool::new(is_known),
            is_open: AtomicBool::new(is_known),
            opened: Notify::const_new(),
            senders: Mutex::new(SortedSet::new()),
            first_message: Notify::const_new(),
        }
    }

    /// The replica's current limit.
    pub(crate) fn max(&self) -> usize {
        self.sessions_max.load(SeqCst)
    }

    /// The group's limit, if this node knows it.
    fn known_limit(&self) -> Option<u64> {
        self.is_known().then(|| self.max() as u64)
    }

    /// Adopts `sessions_max` as the group's limit, and starts accepting messages.
    pub(crate) fn adopt(&self, sessions_max: usize) {
        self.sessions_max.store(sessions_max, SeqCst);
        self.confirm();
        self.accept_messages();
    }

    /// Marks the current limit as the group's, because entries have been applied under it.
    pub(crate) fn confirm(&self) {
        self.is_known.store(true, SeqCst);
    }

    /// Starts accepting messages with the current limit.
    pub(crate) fn accept_messages(&self) {
        self.is_open.store(true, SeqCst);
        self.opened.notify_waiters();
    }

    pub(crate) fn is_known(&self) -> bool {
        self.is_known.load(SeqCst)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(SeqCst)
    }

    /// Keeps the current limit if the replica has records, because it has applied entries under it.
    pub(crate) fn keep_if_used(&self, durable_lsn: Lsn) {
        if durable_lsn > Lsn::ZERO {
            self.adopt(self.max());
        }
    }

    /// Keeps messages from `inbound` until the replica accepts them. On a dedicated host they wait.
    /// On streams that groups share they are dropped, and the protocol resends them.
    pub(crate) fn gate<I>(self: &Arc<Self>, inbound: I, tenancy: Tenancy) -> GatedInbound<I> {
        GatedInbound { inbound, limit: Arc::clone(self), blocks_until_open: !tenancy.is_shared() }
    }

    fn senders(&self) -> MutexGuard<'_, SortedSet<NodeId>> {
        self.senders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the first message.
    async fn wait_for_first_message(&self) {
        loop {
            let notified = self.first_message.notified();
            if !self.senders().is_empty() {
                return;
            }
            notified.await;
        }
    }

    pub(crate) async fn wait_until_open(&self) {
        loop {
            let opened = self.opened.notified();
            if self.is_open() {
                return;
            }
            opened.await;
        }
    }
}

/// Forwards messages to a replica once it knows its session limit.
#[derive(Clone)]
pub(crate) struct GatedInbound<I> {
    inbound: I,
    limit: Arc<SessionLimit>,
    blocks_until_open: bool,
}

impl<M: Send + 'static, I: Inbound<M>> Inbound<M> for GatedInbound<I> {
    async fn receive(&self, from: NodeId, message: M, bytes: usize) {
        if !self.limit.is_open() {
            self.limit.senders().insert(from);
            self.limit.first_message.notify_waiters();
            if !self.blocks_until_open {
                return;
            }
            // Boxed: most messages never wait here.
            Box::pin(self.limit.wait_until_open()).await;
        }
        self.inbound.receive(from, message, bytes).await;
    }

    fn unreachable(&self, node: NodeId) {
        self.inbound.unreachable(node);
    }
}

impl SnapshotTransfers {
    /// Registers the limit to report to peers.
    pub(crate) fn register_limit(&self, limit: Arc<SessionLimit>) {
        // There is only one replica, so this is set once.
        let _ = self.session_limit.set(limit);
    }

    /// The limit to report to peers. `None` while it is unknown.
    pub(crate) fn session_limit(&self) -> Option<u64> {
        self.session_limit.get()?.known_limit()
    }

    /// Asks the peers until one knows the group's limit. Returns `None` if the replica has stopped
    /// or no peer can know it: see [`LimitQuery`].
    pub(crate) async fn query_limit(
        &self,
        limit: &SessionLimit,
        limit_query: LimitQuery,
    ) -> Option<usize> {
        let mut query_state = QueryState::default();
        loop {
            if limit_query == LimitQuery::Senders {
                limit.wait_for_first_message().await;
            }
            match self.query_limit_once(limit, limit_query, &mut query_state).await? {
                RoundResult::Limit(sessions_max) => return Some(sessions_max),
                RoundResult::UnknownToPeers => return None,
                RoundResult::Retry => sleep(QUERY_INTERVAL).await,
            }
        }
    }

    /// Asks each connected peer that has not declined yet. Returns `None` if the replica has
    /// stopped.
    pub(super) async fn query_limit_once(
        &self,
        limit: &SessionLimit,
        limit_query: LimitQuery,
        query_state: &mut QueryState,
    ) -> Option<RoundResult> {
        let request = TransferMessage::AskLimit { group: self.group };
        let shared = self.shared.upgrade();
        let shared = shared.filter(|_| !self.has_stopped.load(Relaxed))?;
        let senders = limit.senders().clone();
        if senders.len() > query_state.sender_count {
            // A host rejects the query until it has started the group. A new sender has started it
            // by now, so ask again.
            *query_state = QueryState {
                sender_count: senders.len(),
                timed_out_rounds: query_state.timed_out_rounds,
                ..QueryState::default()
            };
        }
        let peers = shared.peer_table.all();
        let peer_count = peers.len();
        let connections = peers.into_iter();
        let connections = connections.filter_map(|peer| Some((peer.node, peer.connection()?)));
        let connections: Vec<_> = connections.collect();
        // Do not hold this across the wait: the endpoint closes its socket only when the last
        // reference is gone.
        drop(shared);
        let connections_to_query = connections.iter();
        let connections_to_query =
            connections_to_query.filter(|(node, _)| !query_state.declined_nodes.contains(node));
        let mut responses: FuturesUnordered<_> = connections_to_query
            .map(|(node, connection)| {
                let timeout = response_timeout(connection.rtt(), query_state.timed_out_rounds);
                let response = bulk::query(connection, &request, timeout);
                async move { (*node, response.await) }
            })
            .collect();
        let mut have_all_responded = true;
        while let Some((node, response)) = responses.next().await {
            match response {
                Ok(TransferMessage::Limit { sessions: Some(sessions_max) }) => {
                    return usize::try_from(sessions_max).ok().map(RoundResult::Limit);
                }
                // The peer is joining too, or is an initial member that has applied nothing yet.
                Ok(_) if limit_query == LimitQuery::Everyone => {}
                Ok(_) => {
                    query_state.declined_nodes.insert(node);
                }
                Err(BulkError::Refused(_)) => {
                    query_state.declined_nodes.insert(node);
                    query_state.has_older_release |= senders.contains(&node);
                }
                // The peer is slow or unreachable, and may know the limit.
                Err(_) => have_all_responded = false,
            }
        }
        query_state.timed_out_rounds += u32::from(!have_all_responded);
        // Together with this node they are a majority, so the group cannot have started without
        // them.
        let has_enough_replies = limit_query == LimitQuery::Everyone
            || 2 * query_state.declined_nodes.len() >= peer_count;
        let has_sender_declined =
            query_state.declined_nodes.iter().any(|node| senders.contains(node));
        if !have_all_responded || !has_enough_replies || !has_sender_declined {
            return Some(RoundResult::Retry);
        }
        if query_state.has_older_release {
            tracing::warn!(
                "the nodes that run this group have an older release and cannot report its \
                 session limit: using this node's `sessions_max`, {}, which must equal theirs",
                limit.max()
            );
        }
        Some(RoundResult::UnknownToPeers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise such a node would ask forever, and its group would never have a leader.
    #[test]
    fn response_timeout_grows_with_distance_and_after_each_late_response() {
        for round_trip in [0, 300, 1_200, 2_000].map(Duration::from_millis) {
            let [first_timeout, second_timeout] =
                [0, 1].map(|timed_out_rounds| response_timeout(round_trip, timed_out_rounds));
            assert!(
                first_timeout >= RESPONSE_TIMEOUT + 2 * round_trip,
                "{round_trip:?}: {first_timeout:?}"
            );
            assert_eq!(second_timeout, 2 * first_timeout);
        }
        let round_trip = Duration::from_secs(2);
        let longest_timeout = response_timeout(round_trip, TIMEOUT_DOUBLINGS_MAX);
        assert_eq!(response_timeout(round_trip, u32::MAX), longest_timeout);
    }
}
