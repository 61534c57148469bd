//! The client, which multiplexes concurrent calls over one connection per node.

mod call_table;
pub(crate) mod connection;
pub(crate) mod connector;
pub(crate) mod directory;
mod liveness;
mod nearest;
mod route;
pub(crate) mod session;
pub(crate) mod session_pool;
mod setup;
pub(crate) mod transactions;
#[cfg(feature = "typed")]
pub(crate) mod typed;
mod watcher;

use crate::client::connection::ClientConnection;
use crate::client::connector::Connector;
use crate::client::directory::{Directory, LeaderTracker};
use crate::error::CallError;
use crate::transport::call::{BACKUPS_SINCE, ClientRequest, ClientResponse};
use crate::transport::deadline;
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, NodeId, Sequence,
    runtime::Management,
    service::{Answer, Manage, Refusal},
};
use nearest::NearestNode;
use route::{LeaderRequest, ResendPolicy};
use std::{sync::Arc, time::Duration};

/// A client of a cluster. Cheap to clone; all clones share one connection per node.
///
/// A client needs the address of only one running node. From it, the client learns the members, the
/// leader and all later changes.
///
/// | to | call |
/// |---|---|
/// | execute commands on a replicated service | [`session`](Self::session); for concurrent calls [`session_pool`](Self::session_pool) |
/// | query it | [`read`](Self::read) |
/// | commit one transaction in several databases | [`transactions`](Self::transactions) |
///
/// ```no_run
/// # async fn run(client: net_quic::Client) -> Result<(), net_quic::SessionError> {
/// let mut session = client.session(std::time::Duration::from_secs(10)).await?;
/// let result = session.call("one more").await?;
/// # Ok(())
/// # }
/// ```
///
/// # Queued calls
///
/// Calls wait in the client until the connection can send them within about two round trips. A call
/// that expires or is dropped before then is never sent; an expired one is rejected as `Busy`.
/// Dropping a call's future later does not cancel the command.
///
/// # Silent nodes
///
/// A node is *silent* after two periods without any packet while a call waits. A period is 100 ms
/// or four round trips, whichever is longer.
///
/// | the silent node is | the client |
/// |---|---|
/// | the leader of a log | resends its calls as soon as another node reports a new leader |
/// | a follower, or a node with shards | resends its calls to a node that responds |
/// | a Paxos node, or one of several coordinators | moves to a node that responds, resends reads, ends sent writes as unknown, and closes the connection to withdraw them |
/// | the leader of a replicated coordinator | ends transactions as unknown once a new leader is reported |
/// | the only coordinator, or that of `client.transactions(node)` | waits for it |
///
/// Calls that were not yet sent move without an error. Closing a connection ends all other calls on
/// it too. If no other node responds either, the client keeps waiting. A leader attaches a repeated
/// call to its proposal once that has been in flight for 500 ms, so retries add no entries to a
/// slow log.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    /// The group that calls are addressed to.
    group: GroupId,
    leader: Arc<LeaderTracker>,
    nearest: Option<Arc<NearestNode>>,
}

#[derive(Debug)]
struct Inner {
    connector: Arc<Connector>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.connector.close();
    }
}

impl Client {
    /// The cluster of the client's certificate.
    pub(crate) fn cluster(&self) -> consensus_core::ClusterId {
        self.inner.connector.cluster()
    }

    /// Returns a client for another group on the same nodes, for nodes that
    /// [host](crate::node::Host) several. All its requests address that group: calls, sessions,
    /// membership, backups and node status. Clients derived from one another share connections, and
    /// each tracks its own group's leader.
    ///
    /// ```no_run
    /// # async fn run(client: net_quic::Client) -> Result<(), net_quic::SessionError> {
    /// use consensus_core::GroupId;
    ///
    /// let mut orders = client.group(GroupId(7)).session(std::time::Duration::from_secs(10)).await?;
    /// orders.call("one more").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Nodes of earlier releases have only one group. Calls to them for another group fail with
    /// [`CallError::Denied`].
    #[must_use]
    pub fn group(&self, group: GroupId) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            group,
            leader: self.directory().leader(group),
            nearest: self.nearest.as_ref().map(|nearest| Arc::new(NearestNode::new(nearest.node))),
        }
    }

    /// The group that this client addresses.
    pub(crate) const fn group_id(&self) -> GroupId {
        self.group
    }

    /// Returns a client that calls `node` first, and shares its connections with this one. This
    /// saves the trip to a distant node wherever several nodes can serve: with Paxos, follower reads
    /// and shards.
    ///
    /// The client leaves `node` when it fails or redirects, and returns when it serves again.
    /// [Queries](Self::read) stay at a follower that redirects only commands.
    ///
    /// After a failure, the client tries `node` with one call every 1 to 4 s, once it has a
    /// connection again. After two redirects in a row, it tries once per minute.
    #[must_use]
    pub fn near(&self, node: NodeId) -> Self {
        Self { nearest: Some(Arc::new(NearestNode::new(node))), ..self.clone() }
    }

    /// The node to which this client currently sends commands. `None` if it knows no node.
    #[must_use]
    pub fn current_node(&self) -> Option<NodeId> {
        match &self.nearest {
            Some(nearest) if nearest.commands.is_active() => Some(nearest.node),
            _ => self.preferred_node(),
        }
    }

    /// The node to try first, unless the nearest node serves.
    pub(crate) fn preferred_node(&self) -> Option<NodeId> {
        self.directory().preferred(&self.leader)
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.inner.connector.directory
    }

    /// Forgets `node`, and does not learn it from other nodes again, so that no request waits for a
    /// member that was removed. Affects the clients of all groups. [`set_host`](Self::set_host) adds
    /// the node back.
    pub fn ignore_node(&self, node: NodeId) {
        self.directory().ignore_node(node);
    }

    /// The known nodes: those configured by the application, and the group's members once a node
    /// has reported them.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        let nodes: Vec<_> = self.directory().nodes().keys().copied().collect();
        nodes.into_iter()
    }

    /// Sends a call to one node, without retrying. As with [`call`](Self::call), a replicated
    /// service needs a session first.
    ///
    /// # Errors
    /// If no response arrives. [`CallError::is_unknown`] tells whether the call may have been
    /// executed.
    pub async fn call_at(
        &self,
        node: NodeId,
        client: ClientId,
        sequence: Sequence,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        let request = LeaderRequest::Call(client, sequence, body);
        into_answer(self.send(node, timeout, |id| request.into_request(id)).await?)
    }

    /// Sends a query to one node, without retrying. A query is a body for which the service's
    /// `is_read` is true. It needs no session and sees all previously acknowledged writes. A
    /// follower serves it if its
    /// [limits](consensus_core::service::replicated_log::Limits::reads_anywhere) allow that.
    ///
    /// # Errors
    /// If no response arrives.
    pub async fn read_at(
        &self,
        node: NodeId,
        query: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        // Any client ID works, and any sequence number except 0, which opens a session.
        let (client, sequence) = (ClientId(0), Sequence(1));
        self.call_at(node, client, sequence, query.into(), timeout).await
    }

    /// Sends a call to the leader. Follows redirects, and tries the next node as long as the call
    /// was definitely not executed. Never retries a call that may have been executed:
    /// [`CallError::is_unknown`] is then true, and the caller may retry with the same sequence
    /// number only if the service keeps sessions. A call that waits behind others, here or at an
    /// overloaded node, is rejected as [`Busy`](Refusal::Busy) when it can no longer finish in time.
    ///
    /// This is meant for custom services. Call a replicated state machine through a
    /// [`session`](Self::session), which chooses the client ID and sequence number. The state
    /// machine rejects a `client` with [`SessionExpired`](Refusal::SessionExpired) unless it has
    /// opened a session with `Sequence(0)`.
    ///
    /// # Errors
    /// If no node responds in time.
    pub async fn call(
        &self,
        client: ClientId,
        sequence: Sequence,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        let request = LeaderRequest::Call(client, sequence, body);
        self.route(timeout.into(), &request, ResendPolicy::Never).await
    }

    fn connection(&self, node: NodeId) -> Option<Arc<ClientConnection>> {
        self.directory().connection(node)
    }

    /// Whether a node has reported a leader, which means that it will also report the next one.
    pub(crate) fn receives_leader_updates(&self) -> bool {
        self.leader.has_epoch()
    }

    /// The recent latency of calls to the current node, or zero if there is no connection. `None` if the
    /// node has lately rejected some calls as busy, and served others.
    pub(crate) fn latency_without_overload(&self) -> Option<Duration> {
        match self.current_node().and_then(|node| self.connection(node)) {
            Some(connection) => (!connection.is_overloaded()).then(|| connection.latency()),
            None => Some(Duration::ZERO),
        }
    }

    /// The round-trip time to the current node, or zero if there is no connection.
    pub(crate) fn round_trip(&self) -> Duration {
        let connection = self.current_node().and_then(|node| self.connection(node));
        connection.map_or(Duration::ZERO, |connection| connection.round_trip())
    }

    /// The node's status, for operators.
    ///
    /// # Errors
    /// If no response arrives.
    pub async fn inspect(&self, node: NodeId, timeout: Duration) -> Result<String, CallError> {
        into_text(self.send(node, timeout, |id| ClientRequest::Inspect { id }).await?)
    }

    /// Changes the node's emulated links; see
    /// [`LinkControl::command`](crate::LinkControl::command). Requires an operator certificate.
    ///
    /// # Errors
    /// If the node rejects the command, or no response arrives.
    pub async fn link(
        &self,
        node: NodeId,
        command: &str,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let command = command.to_owned();
        into_text(self.send(node, timeout, |id| ClientRequest::Link { id, command }).await?)
            .map(|_| ())
    }

    /// Asks one node to change the membership or the leader, without retrying. Requires an operator
    /// certificate.
    ///
    /// # Errors
    /// If the node denies the request, or no response arrives.
    pub async fn manage_at(
        &self,
        node: NodeId,
        request: Manage,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        let request = LeaderRequest::Manage(request);
        into_answer(self.send(node, timeout, |id| request.into_request(id)).await?)
    }

    /// The node after `node` in ID order, wrapping around.
    #[must_use]
    pub fn after(&self, node: NodeId) -> NodeId {
        self.directory().next_node(node)
    }

    /// Sends a backup request to a node.
    pub(crate) async fn request_backup(
        &self,
        node: NodeId,
        timeout: Duration,
        build_request: impl FnOnce(u64) -> ClientRequest,
    ) -> Result<Bytes, CallError> {
        let deadline = deadline::from_now(timeout);
        let connection = self.inner.connector.connect(node, deadline).await?;
        if connection.version() < BACKUPS_SINCE {
            let reason = format!(
                "node {node} runs a release without backups: upgrade it, or name an upgraded node"
            );
            return Err(CallError::Denied(reason));
        }
        match into_answer(connection.call(self.group, build_request, deadline).await?)? {
            Answer::Done(result) => Ok(result),
            Answer::Refused(refusal) => Err(CallError::Denied(refusal.to_string())),
            Answer::Unknown => Err(CallError::Timeout),
        }
    }

    async fn send(
        &self,
        node: NodeId,
        timeout: Duration,
        build_request: impl FnOnce(u64) -> ClientRequest,
    ) -> Result<ClientResponse, CallError> {
        let deadline = deadline::from_now(timeout);
        let connection = self.inner.connector.connect(node, deadline).await?;
        connection.call(self.group, build_request, deadline).await
    }
}

/// Routes requests to the leader. Requires an operator certificate.
impl Management for Client {
    async fn manage(&self, request: Manage, timeout: Duration) -> Answer {
        match self.route(timeout.into(), &LeaderRequest::Manage(request), ResendPolicy::Never).await
        {
            Ok(response) => response,
            Err(error) if error.is_unknown() => Answer::Unknown,
            Err(CallError::Denied(_)) => Answer::Refused(Refusal::Unmanaged),
            Err(_) => Answer::Refused(Refusal::NotLeader(None)),
        }
    }
}

fn into_answer(response: ClientResponse) -> Result<Answer, CallError> {
    match response {
        ClientResponse::Done { result, .. } => Ok(Answer::Done(result)),
        ClientResponse::Refused { reason, .. } => Ok(Answer::Refused(reason.0)),
        ClientResponse::Unknown { .. } => Ok(Answer::Unknown),
        ClientResponse::TooLong { size, limit, .. } => {
            Err(CallError::AnswerTooLong { size, limit })
        }
        ClientResponse::Denied { why, .. } => Err(CallError::Denied(why)),
        _ => Err(CallError::Denied("the node sent an unexpected response".into())),
    }
}

fn into_text(response: ClientResponse) -> Result<String, CallError> {
    match response {
        ClientResponse::Text { text, .. } => Ok(text),
        ClientResponse::Refused { reason, .. } => Err(CallError::Denied(reason.0.to_string())),
        ClientResponse::TooLong { size, limit, .. } => {
            Err(CallError::AnswerTooLong { size, limit })
        }
        ClientResponse::Denied { why, .. } => Err(CallError::Denied(why)),
        _ => Err(CallError::Denied("the node sent an unexpected response".into())),
    }
}
