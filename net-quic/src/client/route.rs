//! Routes calls to the leader: follows redirects, and moves on from nodes that cannot serve. While
//! a call waits for its response, the connection's [watcher](super::watcher) acts for it.
//!
//! Rarely taken paths are boxed futures. An `async fn` would enlarge every call's future, and be
//! compiled again in every crate that makes a call.

use super::call_table::Routing;
use super::liveness;
use super::nearest::Preference;
use super::{Client, into_answer};
use crate::client::connection::ClientConnection;
use crate::client::directory::{Directory, KnownNode};
use crate::error::CallError;
use crate::transport::call::ClientRequest;
use crate::transport::deadline;
use crate::transport::race;
use bytes::Bytes;
use consensus_core::{
    ClientId, Epoch, NodeId, Sequence,
    service::{Answer, Manage, Refusal},
};
use futures_util::future::BoxFuture;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until, timeout_at};

/// A node that is busy but making progress has served a call within half of this time.
const BUSY_PROGRESS_WINDOW: Duration = Duration::from_secs(2);
/// Pause before another round over the nodes, to give an election time to finish.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Maximum backoff for an unreachable leader.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// A request that only the leader can serve.
#[derive(Clone)]
pub(super) enum LeaderRequest {
    Call(ClientId, Sequence, Bytes),
    Manage(Manage),
}

impl LeaderRequest {
    pub(super) const fn body_bytes(&self) -> usize {
        match self {
            Self::Call(_, _, body) => body.len(),
            Self::Manage(_) => 0,
        }
    }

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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ResendPolicy {
    Never,
    /// The service keeps a session, so the call is executed at most once. It fails as soon as
    /// another node is known to lead, so that the session can retry there.
    Once,
    /// The call has no effects.
    Query,
}

/// How long an attempt lasts.
#[derive(Clone, Copy)]
pub(super) struct RouteTimeouts {
    /// Both timeouts count from here.
    pub(super) started_at: Instant,
    /// For a node that serves no call.
    pub(super) silent: Duration,
    /// For a node that serves other calls, where another attempt would only add to its load. The node
    /// receives this timeout with the call.
    pub(super) serving: Duration,
}

impl From<Duration> for RouteTimeouts {
    fn from(timeout: Duration) -> Self {
        Self { started_at: Instant::now(), silent: timeout, serving: timeout }
    }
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
    connection: &'a ClientConnection,
    routing: Routing,
    has_ended: bool,
}

impl<'a> PendingCall<'a> {
    fn new(
        client: &'a Client,
        connection: &'a ClientConnection,
        policy: ResendPolicy,
        started_at: Instant,
        known_epoch: Epoch,
    ) -> Self {
        let is_to_nearest = client.preference(connection.node, policy).is_some();
        let routing =
            Routing { group: client.group, policy, is_to_nearest, started_at, known_epoch };
        Self { client, connection, routing, has_ended: false }
    }

    async fn send(
        &mut self,
        operation: &LeaderRequest,
        mut check_at: Instant,
        deadline: Instant,
    ) -> Result<Answer, CallError> {
        let build_request = |id| operation.clone().into_request(id);
        let mut call = self.connection.start_call(
            self.routing.group,
            build_request,
            deadline,
            Some(self.routing),
        )?;
        let started_at = self.routing.started_at;
        let response = loop {
            match timeout_at(check_at, &mut call).await {
                Ok(response) => break response,
                Err(_)
                    if check_at < deadline
                        && self.connection.has_responded_recently(started_at) =>
                {
                    check_at = deadline.min(deadline::from_now(started_at.elapsed()));
                }
                Err(_) => break call.expire(),
            }
        };
        self.has_ended = true;
        let result = response.and_then(into_answer);
        self.client.on_result(self.connection, operation, &self.routing, &result);
        result
    }
}

impl Drop for PendingCall<'_> {
    /// If the caller cancels a call to an unresponsive node before it times out, moves the client
    /// on to another node. Otherwise later callers would wait for the same node.
    fn drop(&mut self) {
        let is_silent = || !self.connection.has_responded_recently(self.routing.started_at);
        let silence_period = || liveness::silence_period(self.connection.round_trip());
        if !self.has_ended && self.routing.started_at.elapsed() >= silence_period() && is_silent() {
            self.client.skip_node(self.connection.node);
        }
    }
}

/// Whether a node has certainly not executed a call, which another node may serve.
const fn is_declined(result: &Result<Answer, CallError>) -> bool {
    matches!(
        result,
        Ok(Answer::Refused(Refusal::NotLeader(_) | Refusal::ShuttingDown))
            | Err(CallError::Unreachable { .. })
    )
}

/// The state of a call whose first node was not connected, or has declined it.
struct Search<'a> {
    client: &'a Client,
    policy: ResendPolicy,
    deadline: Instant,
    /// The deadline once a node that serves other calls has this one.
    serving_deadline: Instant,
    /// The node to try next.
    node: Option<NodeId>,
    /// Whether to give an election time to finish before that.
    should_pause: bool,
    last_error: CallError,
    /// The last target that this client could not connect to, for the error message.
    unreachable_target: Option<(NodeId, Arc<KnownNode>)>,
    /// The last target that was unreachable, so that another node was tried instead.
    bypassed_node: Option<NodeId>,
    redirects: RedirectHistory,
}

impl<'a> Search<'a> {
    fn new(
        client: &'a Client,
        node: Option<NodeId>,
        policy: ResendPolicy,
        [deadline, serving_deadline]: [Instant; 2],
    ) -> Self {
        Self {
            client,
            policy,
            deadline,
            serving_deadline,
            node,
            should_pause: false,
            last_error: CallError::Timeout,
            unreachable_target: None,
            bypassed_node: None,
            redirects: RedirectHistory::default(),
        }
    }

    /// Tries one node after another until one responds as the leader.
    fn run(mut self, operation: &'a LeaderRequest) -> BoxFuture<'a, Result<Answer, CallError>> {
        Box::pin(async move {
            let client = self.client;
            while let Some(connection) = self.next_connection().await {
                let known_epoch = client.leader.epoch();
                let mut call =
                    PendingCall::new(client, &connection, self.policy, Instant::now(), known_epoch);
                let result = call.send(operation, self.deadline, self.serving_deadline).await;
                if !is_declined(&result) {
                    return result;
                }
                self.on_declined(connection.node, known_epoch, result);
            }
            // The call was not executed: any attempt with an unknown outcome has returned above.
            if let Some((node, known_node)) = self.unreachable_target {
                let reason = known_node.unreachable_reason();
                return Err(CallError::Unreachable { node, reason });
            }
            match self.last_error {
                CallError::Timeout => Ok(Answer::Refused(Refusal::NotLeader(None))),
                other => Err(other),
            }
        })
    }

    async fn pause(&self) {
        sleep_until(self.deadline.min(Instant::now() + RETRY_DELAY)).await;
    }

    /// Connects to the next node or to a substitute. Returns `None` at the deadline, because a
    /// request sent then would time out, and its outcome would be unknown.
    async fn next_connection(&mut self) -> Option<Arc<ClientConnection>> {
        let client = self.client;
        if self.should_pause {
            self.pause().await;
        }
        loop {
            let node = self.node.filter(|_| Instant::now() < self.deadline)?;
            let known_epoch = client.leader.epoch();
            let connect_result = match client.usable_connection(node, self.policy) {
                Some(connection) => Ok((node, connection)),
                None => tokio::select! {
                    biased;
                    result = client.connect_with_fallback(node, self.deadline, self.policy) => result,
                    // Nothing has been sent yet, so the new leader can be tried immediately.
                    leader = client.leader.wait_for_other_leader(node, known_epoch) => {
                        client.suspend_nearest(node);
                        self.node = Some(leader);
                        self.unreachable_target = None;
                        continue;
                    }
                },
            };
            let (target, connection) = match connect_result {
                Ok(target_and_connection) => target_and_connection,
                Err(error) => {
                    self.last_error = error;
                    self.pause().await;
                    self.node = client.preferred_node();
                    continue;
                }
            };
            if target != node {
                // Otherwise the unresponsive node would be tried first whenever its substitute is
                // not the leader.
                client.leader.switch_preferred(node, target);
                client.suspend_nearest(node);
                self.bypassed_node = Some(node);
                self.unreachable_target =
                    client.directory().node(node).map(|known_node| (node, known_node));
            } else if self.bypassed_node == Some(target) {
                self.bypassed_node = None;
            }
            return (Instant::now() < self.deadline).then_some(connection);
        }
    }

    /// Chooses the next node after `target` has [declined](is_declined) the call.
    fn on_declined(
        &mut self,
        target: NodeId,
        known_epoch: Epoch,
        result: Result<Answer, CallError>,
    ) {
        let client = self.client;
        let directory = client.directory();
        let preferred_node = self.node.unwrap_or(target);
        self.unreachable_target = None;
        let next_node = match result {
            Ok(Answer::Refused(Refusal::NotLeader(Some(hint))))
                if directory.node(hint).is_some() =>
            {
                client.on_redirect(target, hint, known_epoch, self.policy);
                if self.bypassed_node == Some(hint)
                    && let Some(known_node) = directory.node(hint)
                {
                    if hint == preferred_node {
                        known_node.back_off(RETRY_DELAY..=RETRY_DELAY_MAX);
                    }
                    self.unreachable_target = Some((hint, known_node));
                }
                self.redirects.next_target(target, hint, directory)
            }
            // Connecting to the leader merely took longer than connecting to a node without a
            // replica.
            Ok(Answer::Refused(Refusal::NotLeader(None)))
                if target != preferred_node
                    && client.usable_connection(preferred_node, self.policy).is_some() =>
            {
                client.leader.prefer(preferred_node);
                preferred_node
            }
            Ok(_) => client.skip_node(target),
            Err(error) => {
                self.last_error = error;
                client.skip_node(target)
            }
        };
        // All nodes were tried, or a redirect led back to an earlier node.
        self.should_pause = next_node <= target;
        self.node = Some(next_node);
    }
}

impl Client {
    /// Sends a request to the leader. Nearly always that is the first node, and it is connected.
    pub(super) async fn route(
        &self,
        timeouts: RouteTimeouts,
        operation: &LeaderRequest,
        policy: ResendPolicy,
    ) -> Result<Answer, CallError> {
        let now = timeouts.started_at;
        let deadlines = [timeouts.silent, timeouts.serving].map(|time| deadline::after(now, time));
        let node = self.first_target(policy).filter(|_| !timeouts.silent.is_zero());
        let known_epoch = self.leader.epoch();
        let search = match node.and_then(|node| self.usable_connection(node, policy)) {
            Some(connection) => {
                let mut call = PendingCall::new(self, &connection, policy, now, known_epoch);
                let result = call.send(operation, deadlines[0], deadlines[1]).await;
                if !is_declined(&result) {
                    return result;
                }
                let mut search = Search::new(self, node, policy, deadlines);
                search.on_declined(connection.node, known_epoch, result);
                search
            }
            None => Search::new(self, node, policy, deadlines),
        };
        search.run(operation).await
    }

    fn on_redirect(&self, node: NodeId, hint: NodeId, known_epoch: Epoch, policy: ResendPolicy) {
        self.leader.on_redirect(node, hint, known_epoch);
        self.leader.prefer(hint);
        if let Some(preference) = self.preference(node, policy) {
            preference.on_redirect();
        }
    }

    /// Decides from a call's result whether later calls go to the same node.
    fn on_result(
        &self,
        connection: &ClientConnection,
        operation: &LeaderRequest,
        routing: &Routing,
        result: &Result<Answer, CallError>,
    ) {
        let node = connection.node;
        let started_at = routing.started_at;
        let is_serving = || {
            let since = started_at.checked_sub(BUSY_PROGRESS_WINDOW).unwrap_or(started_at);
            connection.has_responded_recently(since)
        };
        let should_leave = match result {
            // A node that has lost its quorum also reports busy, because all its calls are stuck.
            Ok(Answer::Refused(Refusal::Busy)) => {
                let is_serving = is_serving();
                if is_serving {
                    connection.note_overload();
                }
                !is_serving
            }
            // A node reports a full disk before it checks for leadership, and another may have space.
            Ok(Answer::Refused(Refusal::DiskFull)) => true,
            // Stay with a leader that is only slow: being redirected back by the other nodes would
            // slow it further.
            // The watcher learns of a new leader, so a late call is no reason to leave the reported one.
            Err(CallError::Timeout)
                if self.leader.is_only_server(node, ResendPolicy::Query)
                    && !connection.liveness.is_silent() =>
            {
                false
            }
            Err(CallError::Timeout) if connection.is_overloaded() => !is_serving(),
            Err(CallError::Timeout) => !connection.has_responded_recently(started_at),
            Err(CallError::Disconnected(_)) => true,
            Err(CallError::LeaderChanged { .. }) => {
                // The watcher has already made the new leader the preferred node.
                self.suspend_nearest(node);
                false
            }
            Ok(Answer::Refused(_)) | Err(_) => false,
            Ok(_) => {
                connection.note_response();
                match (self.preference(node, routing.policy), operation) {
                    // Some nodes open a session and then redirect its commands.
                    (Some(_), LeaderRequest::Call(_, Sequence(0), _)) => {}
                    // The nearest node need not be the leader, which other callers look for.
                    (Some(preference), _) => preference.on_response(),
                    (None, _) => self.leader.prefer(node),
                }
                false
            }
        };
        if should_leave {
            self.skip_node(node);
        }
    }

    /// The nearest node if it serves such requests or is due for a trial, else the preferred node.
    fn first_target(&self, policy: ResendPolicy) -> Option<NodeId> {
        let nearest_node = self.nearest.as_ref().map(|nearest| nearest.node);
        let nearest_node = nearest_node.filter(|node| {
            let is_connected = || {
                let connection = self.inner.connector.connect_in_background(*node);
                connection.is_some_and(|connection| !connection.liveness.is_silent())
            };
            self.preference(*node, policy)
                .is_some_and(|preference| preference.admit_request(is_connected))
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

    /// Whether calls should go to another node than that of `connection`.
    fn should_avoid(&self, connection: &ClientConnection, policy: ResendPolicy) -> bool {
        connection.liveness.is_silent() && !self.leader.is_only_server(connection.node, policy)
    }

    fn usable_connection(
        &self,
        node: NodeId,
        policy: ResendPolicy,
    ) -> Option<Arc<ClientConnection>> {
        self.connection(node).filter(|connection| !self.should_avoid(connection, policy))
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
                let is_avoided =
                    connection.is_some_and(|connection| self.should_avoid(&connection, policy));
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
}

#[cfg(test)]
mod tests;
