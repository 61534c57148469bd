//! Routes calls to the leader: follows redirects, and looks for a new leader while a node is
//! unresponsive.
//!
//! Rarely taken paths are boxed futures. An `async fn` would enlarge every call's future, and be
//! compiled again in every crate that makes a call.

use super::liveness::{self, Liveness, SILENCE_PERIOD_MIN};
use super::nearest::Preference;
use super::{Client, into_answer};
use crate::client::connection::{ClientConnection, PendingResponse};
use crate::client::directory::Directory;
use crate::error::CallError;
use crate::transport::call::ClientRequest;
use crate::transport::deadline;
use crate::transport::race;
use bytes::Bytes;
use consensus_core::{
    ClientId, Epoch, GroupId, NodeId, Sequence,
    service::{Answer, Manage, Refusal},
};
use futures_util::{FutureExt as _, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use std::{
    convert::Infallible,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// A node that is busy but making progress has served a call within half of this time.
const BUSY_PROGRESS_WINDOW: Duration = Duration::from_secs(2);
/// How many other nodes are asked at a time. Enough to find one that is up and knows the leader,
/// unless the group runs on a few of many nodes.
const WITNESS_BATCH_SIZE: usize = 4;
/// Pause before another round over the nodes, to give an election time to finish.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Maximum backoff for a node that closes every connection immediately, and for an unreachable
/// leader.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// A connection that stays open this long shows that the node is up and serving.
const STABLE_CONNECTION_AGE: Duration = Duration::from_millis(50);

/// A request that only the leader can serve.
#[derive(Clone)]
pub(super) enum LeaderRequest {
    Call(ClientId, Sequence, Bytes),
    Manage(Manage),
}

impl LeaderRequest {
    pub(super) fn into_request(self, id: u64) -> ClientRequest {
        match self {
            Self::Call(client, sequence, body) => {
                ClientRequest::Call { id, client, sequence, body }
            }
            Self::Manage(operation) => ClientRequest::Manage { id, what: operation },
        }
    }
}

/// Whether a call may be resent to another node while the first node may still execute it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ResendPolicy {
    Never,
    /// The service keeps a session, so the call is executed at most once.
    Once,
    /// The call has no effects.
    Query,
}

/// The redirects that one call has followed, to detect cycles. Nodes in a minority partition
/// redirect to each other, or to a failed leader, for as long as the partition lasts.
#[derive(Default)]
struct RedirectHistory {
    /// The `(from, to)` redirects since the last detour.
    followed_redirects: Vec<(NodeId, NodeId)>,
    last_detour: Option<NodeId>,
}

impl RedirectHistory {
    /// Returns the node to try after `target` redirected to `hint`. Each time the redirects form a
    /// cycle, takes a detour to a different node.
    fn next_target(&mut self, target: NodeId, hint: NodeId, directory: &Directory) -> NodeId {
        if !self.followed_redirects.contains(&(target, hint)) {
            self.followed_redirects.push((target, hint));
            return hint;
        }
        self.followed_redirects.clear();
        *self.last_detour.insert(directory.next_node(self.last_detour.unwrap_or(target)))
    }
}

/// Guard for a call that is waiting for a node's response.
struct PendingCall<'a> {
    client: &'a Client,
    node: NodeId,
    connection: &'a ClientConnection,
    sent_at: Instant,
    /// The epoch of the newest leader that was known at `sent_at`.
    known_epoch: Epoch,
    has_ended: bool,
}

impl Drop for PendingCall<'_> {
    /// If the caller cancels a call to an unresponsive node before it times out, moves the client
    /// on to another node. Otherwise later callers would wait for the same node.
    fn drop(&mut self) {
        let is_silent = || !self.connection.has_responded_recently(self.sent_at);
        let silence_period = || liveness::silence_period(self.connection.round_trip());
        if !self.has_ended && self.sent_at.elapsed() >= silence_period() && is_silent() {
            self.client.skip_node(self.node);
        }
    }
}

impl Client {
    /// Tries one node after another until one responds as the leader.
    pub(super) async fn route(
        &self,
        timeout: Duration,
        operation: LeaderRequest,
        resend_policy: ResendPolicy,
    ) -> Result<Answer, CallError> {
        let mut now = Instant::now();
        let deadline = deadline::after(now, timeout);
        let directory = self.directory();
        let mut last_error = CallError::Timeout;
        // The last target that this client could not connect to, for the error message.
        let mut unreachable_target = None;
        // The last target that was unreachable, so that another node was tried instead.
        let mut bypassed_node = None;
        let mut redirects = RedirectHistory::default();
        let leader_tracker = &*self.leader;
        let mut node = self.first_target(resend_policy);
        while let Some(preferred_node) = node.filter(|_| now < deadline) {
            let mut known_epoch = leader_tracker.epoch();
            let connect_result = match self.usable_connection(preferred_node, resend_policy) {
                Some(connection) => Ok((preferred_node, connection)),
                None => {
                    let connect_result = tokio::select! {
                        biased;
                        result = self.connect_with_fallback(preferred_node, deadline, resend_policy) => result,
                        // Nothing has been sent yet, so the new leader can be tried immediately.
                        next_node = leader_tracker.wait_for_other_leader(preferred_node, known_epoch).boxed() => {
                            self.suspend_nearest(preferred_node);
                            (node, unreachable_target, now) = (Some(next_node), None, Instant::now());
                            continue;
                        }
                    };
                    (now, known_epoch) = (Instant::now(), leader_tracker.epoch());
                    connect_result
                }
            };
            let (target, connection) = match connect_result {
                Ok(target_and_connection) => target_and_connection,
                Err(error) => {
                    last_error = error;
                    sleep_until(deadline.min(Instant::now() + RETRY_DELAY)).await;
                    (node, now) = (directory.preferred(leader_tracker), Instant::now());
                    continue;
                }
            };
            if target != preferred_node {
                // Otherwise the unresponsive node would be tried first whenever its substitute is
                // not the leader.
                leader_tracker.switch_preferred(preferred_node, target);
                self.suspend_nearest(preferred_node);
                bypassed_node = Some(preferred_node);
            } else if bypassed_node == Some(target) {
                bypassed_node = None;
            }
            if now >= deadline {
                // A request sent now would time out, and its outcome would be unknown.
                if target != preferred_node {
                    unreachable_target = directory
                        .node(preferred_node)
                        .map(|known_node| (preferred_node, known_node));
                }
                break;
            }
            let build_request = |id| operation.clone().into_request(id);
            let sent_at = now;
            let mut pending_call = PendingCall {
                client: self,
                node: target,
                connection: &connection,
                sent_at,
                known_epoch,
                has_ended: false,
            };
            let result = self
                .call_presumed_leader(&pending_call, build_request, deadline, resend_policy)
                .await;
            pending_call.has_ended = true;
            unreachable_target = None;
            let next_node = match result {
                Ok(Answer::Refused(refusal)) => match refusal {
                    Refusal::NotLeader(Some(hint)) if directory.node(hint).is_some() => {
                        leader_tracker.on_redirect(target, hint, known_epoch);
                        leader_tracker.prefer(hint);
                        if let Some(preference) = self.preference(target, resend_policy) {
                            preference.on_redirect();
                        }
                        if bypassed_node == Some(hint)
                            && let Some(known_node) = directory.node(hint)
                        {
                            if hint == preferred_node {
                                known_node.back_off(RETRY_DELAY..=RETRY_DELAY_MAX);
                            }
                            unreachable_target = Some((hint, known_node));
                        }
                        redirects.next_target(target, hint, directory)
                    }
                    // Connecting to the leader merely took longer than connecting to a node without
                    // a replica.
                    Refusal::NotLeader(None)
                        if target != preferred_node
                            && self.usable_connection(preferred_node, resend_policy).is_some() =>
                    {
                        leader_tracker.prefer(preferred_node);
                        preferred_node
                    }
                    Refusal::NotLeader(_) | Refusal::ShuttingDown => self.skip_node(target),
                    // A node that has lost its quorum also reports busy, because all its calls are
                    // stuck. Move on if it has served none recently.
                    Refusal::Busy
                        if !connection.has_responded_recently(
                            sent_at.checked_sub(BUSY_PROGRESS_WINDOW).unwrap_or(sent_at),
                        ) =>
                    {
                        self.skip_node(target);
                        return Ok(Answer::Refused(refusal));
                    }
                    Refusal::DiskFull => {
                        // A node reports a full disk before it checks for leadership, and another
                        // node may have space.
                        self.skip_node(target);
                        return Ok(Answer::Refused(refusal));
                    }
                    other => return Ok(Answer::Refused(other)),
                },
                Ok(response) => {
                    connection.note_response();
                    match (self.preference(target, resend_policy), &operation) {
                        // Some nodes open a session and then redirect its commands.
                        (Some(_), LeaderRequest::Call(_, Sequence(0), _)) => {}
                        // The nearest node need not be the leader, which other callers look for.
                        (Some(preference), _) => preference.on_response(),
                        (None, _) => leader_tracker.prefer(target),
                    }
                    return Ok(response);
                }
                Err(error @ CallError::Unreachable { .. }) => {
                    last_error = error;
                    self.skip_node(target)
                }
                Err(error) => {
                    // Stay with a leader that is only slow: being redirected back by the other
                    // nodes would slow it further.
                    let is_unreachable = match error {
                        CallError::Timeout => !connection.has_responded_recently(sent_at),
                        CallError::Disconnected(_) => true,
                        _ => false,
                    };
                    if is_unreachable {
                        self.skip_node(target);
                    }
                    return Err(error);
                }
            };
            if next_node <= target {
                // All nodes were tried, or a redirect led back to an earlier node. Give the
                // election time to finish.
                sleep_until(deadline.min(Instant::now() + RETRY_DELAY)).await;
            }
            (node, now) = (Some(next_node), Instant::now());
        }
        // The call was not executed: any attempt with an unknown outcome has returned above.
        if let Some((node, known_node)) = unreachable_target {
            let reason = known_node.unreachable_reason();
            return Err(CallError::Unreachable { node, reason });
        }
        match last_error {
            CallError::Timeout => Ok(Answer::Refused(Refusal::NotLeader(None))),
            other => Err(other),
        }
    }

    /// The nearest node if it serves such requests or is due for a trial, else the preferred node.
    fn first_target(&self, policy: ResendPolicy) -> Option<NodeId> {
        let nearest_node = self.nearest.as_ref().map(|nearest| nearest.node);
        let nearest_node = nearest_node.filter(|node| {
            let is_connected = || {
                // A connection attempt continues in the background, and delays no call.
                let attempt = self.inner.connector.connect(*node, Instant::now());
                matches!(attempt.now_or_never(), Some(Ok(connection)) if !connection.liveness.is_silent())
            };
            self.preference(*node, policy).is_some_and(|preference| preference.admit_request(is_connected))
        });
        nearest_node.or_else(|| self.preferred_node())
    }

    /// The preference for `node`, if it is the nearest.
    fn preference(&self, node: NodeId, policy: ResendPolicy) -> Option<&Preference> {
        let nearest = self.nearest.as_ref().filter(|nearest| nearest.node == node)?;
        Some(match policy {
            ResendPolicy::Query => &nearest.queries,
            ResendPolicy::Never | ResendPolicy::Once => &nearest.commands,
        })
    }

    fn suspend_nearest(&self, failed_node: NodeId) {
        if let Some(nearest) = self.nearest.as_ref().filter(|nearest| nearest.node == failed_node) {
            nearest.on_failure();
        }
    }

    /// Moves on from a node that cannot serve. Returns the node to try next.
    fn skip_node(&self, node: NodeId) -> NodeId {
        self.suspend_nearest(node);
        self.directory().skip_node(&self.leader, node)
    }

    fn usable_connection(
        &self,
        node: NodeId,
        policy: ResendPolicy,
    ) -> Option<Arc<ClientConnection>> {
        self.connection(node).filter(|connection| !self.should_avoid(node, connection, policy))
    }

    /// Returns a connection to `preferred_node`, or to a later node if `preferred_node` is unresponsive. Any node
    /// can redirect to the leader.
    fn connect_with_fallback(
        &self,
        preferred_node: NodeId,
        deadline: Instant,
        policy: ResendPolicy,
    ) -> BoxFuture<'_, Result<(NodeId, Arc<ClientConnection>), CallError>> {
        Box::pin(async move {
            let connector = &self.inner.connector;
            let mut nodes: Vec<_> = self.nodes().collect();
            nodes.sort_by_cached_key(|node| {
                let connection = self.connection(*node);
                let is_avoided = connection
                    .is_some_and(|connection| self.should_avoid(*node, &connection, policy));
                (is_avoided, *node < preferred_node, *node)
            });
            let first_connection = race::first_success(nodes, async |node| {
                let connection = connector.connect(node, deadline).await?;
                Ok((node, connection))
            });
            first_connection.await.map_err(|mut failures| match failures.len() {
                0 => CallError::UnknownNode(preferred_node),
                _ => failures.swap_remove(0),
            })
        })
    }

    /// Sends a request to the presumed leader.
    async fn call_presumed_leader(
        &self,
        call: &PendingCall<'_>,
        build_request: impl FnOnce(u64) -> ClientRequest,
        deadline: Instant,
        resend_policy: ResendPolicy,
    ) -> Result<Answer, CallError> {
        let (node, connection, sent_at) = (call.node, call.connection, call.sent_at);
        let request = self.address_to_group(connection, node, build_request)?;
        let mut response = connection.send(request)?;
        let mut search_start = sent_at;
        // If earlier calls have found the node unresponsive, the next leader may be reported at any moment.
        if !connection.liveness.is_suspect() {
            if let Ok(response) =
                timeout_at(deadline.min(sent_at + SILENCE_PERIOD_MIN), &mut response).await
            {
                return into_answer(response?);
            }
            search_start += liveness::silence_period(connection.round_trip());
        }
        Box::pin(self.await_late_response(call, response, search_start..deadline, resend_policy))
            .await
    }

    /// Waits for a response that is overdue. During `search_window`, connects to other nodes so that they
    /// can report a leader after the call's `known_epoch`.
    async fn await_late_response(
        &self,
        call: &PendingCall<'_>,
        mut response: PendingResponse<'_>,
        search_window: Range<Instant>,
        resend_policy: ResendPolicy,
    ) -> Result<Answer, CallError> {
        let (node, connection, sent_at) = (call.node, call.connection, call.sent_at);
        let (search_start, deadline) = (search_window.start, search_window.end);
        let watch_witnesses = async {
            sleep_until(search_start).await;
            // If the node has restarted, this packet makes the new process reset the connection.
            // Nothing else would be sent for a while.
            self.query_leader(connection, node);
            self.watch_other_nodes(node, connection, deadline).await
        };
        let leader_change = async {
            let known_leader_elsewhere = async {
                if self.preference(node, resend_policy).is_some() {
                    // The nearest node is called on purpose, even if it does not lead.
                    std::future::pending::<()>().await;
                }
                sleep_until(search_start).await;
                while connection.has_responded_recently(sent_at) {
                    sleep(SILENCE_PERIOD_MIN).await;
                }
                self.other_known_leader(node, deadline).await
            };
            let next_leader = tokio::select! {
                biased;
                next_leader = self.leader.wait_for_other_leader(node, call.known_epoch) => next_leader,
                next_leader = known_leader_elsewhere => next_leader,
            };
            self.leader.switch_preferred(node, next_leader);
            self.suspend_nearest(node);
            match resend_policy {
                ResendPolicy::Never => std::future::pending().await,
                ResendPolicy::Once | ResendPolicy::Query => next_leader,
            }
        };
        tokio::select! {
            biased;
            response = timeout_at(deadline, &mut response) => match response {
                Ok(response) => into_answer(response?),
                Err(_) => Err(CallError::Timeout),
            },
            to = leader_change => Err(CallError::LeaderChanged { from: node, to }),
            substitute = self.wait_for_substitute(node, connection, resend_policy) => {
                self.leader.switch_preferred(node, substitute);
                Err(CallError::Disconnected(node))
            }
            never = watch_witnesses => match never {},
        }
    }

    /// Resolves to the known leader if it is reachable and is not `node`. The client is then
    /// waiting on a node that neither leads nor redirects.
    fn other_known_leader(&self, node: NodeId, deadline: Instant) -> BoxFuture<'_, NodeId> {
        Box::pin(async move {
            loop {
                let leader = self.leader.wait_for_other_leader(node, Epoch::ZERO).await;
                match self.inner.connector.connect(leader, deadline).await {
                    Ok(_) => return leader,
                    // The leader may still be starting.
                    Err(_) => sleep(SILENCE_PERIOD_MIN).await,
                }
            }
        })
    }

    /// Prompts a node to report the leader; for groups other than group 0 it does so only after a
    /// request names the group. This also detects a dead connection, because a restarted process
    /// resets connections that it does not know.
    fn query_leader(&self, connection: &ClientConnection, node: NodeId) {
        if connection.may_query_leader(self.group)
            && let Ok(build_inspect_request) =
                self.address_to_group(connection, node, |id| ClientRequest::Inspect { id })
        {
            // The response is not needed: the node pushes the leader report separately.
            let _ = connection.send_in_background(build_inspect_request);
        }
    }

    /// Keeps connections to nodes other than `node`, so that they report the leader. Starts with a
    /// few, and adds more while none is reachable or `node` is silent.
    fn watch_other_nodes<'a>(
        &'a self,
        node: NodeId,
        call_connection: &'a ClientConnection,
        deadline: Instant,
    ) -> BoxFuture<'a, Infallible> {
        Box::pin(self.maintain_witness_connections(node, call_connection, deadline))
    }

    async fn maintain_witness_connections(
        &self,
        node: NodeId,
        call_connection: &ClientConnection,
        deadline: Instant,
    ) -> Infallible {
        let mut other_nodes: Vec<_> =
            self.nodes().filter(|other_node| *other_node != node).collect();
        other_nodes.sort_by_key(|other_node| (*other_node < node, *other_node));
        let has_stable_witness = AtomicBool::new(false);
        let maintain_witness = async |other_node| {
            let mut backoff = RETRY_DELAY;
            loop {
                let connect_result = self.inner.connector.connect(other_node, deadline).await;
                let Ok(connection) = connect_result else {
                    sleep(SILENCE_PERIOD_MIN).await;
                    continue;
                };
                self.query_leader(&connection, other_node);
                // Hold the connection until it is lost: a replaced connection closes when no call
                // holds it.
                if timeout(STABLE_CONNECTION_AGE, connection.wait_closed()).await.is_err() {
                    has_stable_witness.store(true, Relaxed);
                    connection.wait_closed().await;
                    backoff = RETRY_DELAY;
                }
                // Reconnect, because a restarted node may be the next leader, but back off in case
                // it rejects clients.
                sleep(backoff).await;
                backoff = (backoff * 2).min(RETRY_DELAY_MAX);
            }
        };
        let mut witnesses = FuturesUnordered::new();
        for batch in other_nodes.chunks(WITNESS_BATCH_SIZE) {
            witnesses.extend(batch.iter().copied().map(&maintain_witness));
            let batch_started_at = Instant::now();
            if let Ok(Some(never)) =
                timeout_at(batch_started_at + SILENCE_PERIOD_MIN, witnesses.next()).await
            {
                return never;
            }
            // Any member of group 0 knows its leader. For other groups, these nodes may have no
            // replica.
            if self.group == GroupId::default() && has_stable_witness.load(Relaxed) {
                // After a failure any node may lead next, and its handshake would prolong the outage.
                tokio::select! {
                    biased;
                    Some(never) = witnesses.next() => return never,
                    () = call_connection.liveness.wait_for(|state| state == Liveness::Silent) => {}
                }
            }
        }
        match witnesses.next().await {
            Some(never) => never,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests;
