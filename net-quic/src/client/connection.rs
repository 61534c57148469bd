//! A client's connection to one node, shared by all callers.

use crate::client::directory::Directory;
use crate::client::liveness::Monitor;
use crate::error::CallError;
use crate::transport::call::{ClientRequest, ClientResponse};
use crate::transport::close;
use crate::transport::config::Limits;
use crate::transport::deadline;
use crate::transport::frame::FrameReader;
use crate::transport::handshake::{CloseReason, EstablishedConnection};
use crate::transport::responses::ResponseAssembler;
use crate::transport::send_queue::{PushResult, SendQueue};
use crate::transport::stats::Counter;
use consensus_core::{
    GroupId, NodeId, Wire,
    service::{Answer, Refusal},
    sorted::SortedMap,
};
use quinn::Connection;
use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, sleep, sleep_until},
};

/// With this many calls in flight, the connection's task batches the writes instead of each caller
/// writing its own.
const BATCH_WRITES_MIN_CALLS: usize = 8;
/// A connection that was opened only for group updates is closed if no call uses it within this
/// time.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a replaced connection checks whether its last calls have finished.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Calls are rejected as busy while more than this many bytes are unsent. Otherwise a node that
/// stops reading would fill the client's memory with abandoned calls. Far above the backlog to a
/// healthy node.
const UNSENT_BYTES_MAX: usize = 256 << 20;
/// Minimum interval between leader queries to one node about the same group.
const LEADER_QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// A connection and its pending calls.
#[derive(Debug)]
pub(crate) struct ClientConnection {
    node: NodeId,
    connection: Connection,
    queue: SendQueue,
    frame_bytes_max: usize,
    /// The negotiated wire version.
    version: u8,
    next_request_id: AtomicU64,
    /// After this time the connection takes no new calls.
    retire_at: Instant,
    /// Signaled if another connection replaces this one before `retire_at`.
    replaced: Notify,
    /// Whether any call has used the connection.
    is_used: AtomicBool,
    started_at: Instant,
    /// When the node last served a call as leader, in microseconds since `started_at`.
    last_response_us: AtomicU64,
    pub(super) liveness: Monitor,
    /// When the node was last asked to report each group's leader.
    last_leader_queries: Mutex<SortedMap<GroupId, Instant>>,
    /// Pending calls by request ID. `None` once the connection is lost.
    pending_calls: Mutex<Option<BTreeMap<u64, oneshot::Sender<ClientResponse>>>>,
}

/// Guard that closes the connection when its task exits, including on runtime shutdown.
struct CloseGuard(Arc<ClientConnection>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.connection.close(close::CLOSED, b"line ended");
        // Dropping the senders fails every pending call with a disconnect error.
        self.0.pending_calls().take();
    }
}

/// The future response to a call. Dropping it unregisters the call.
pub(crate) struct PendingResponse<'a> {
    connection: &'a ClientConnection,
    id: u64,
    receiver: oneshot::Receiver<ClientResponse>,
}

impl Future for PendingResponse<'_> {
    type Output = Result<ClientResponse, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let receive_result = ready!(Pin::new(&mut self.receiver).poll(context));
        Poll::Ready(receive_result.map_err(|_| CallError::Disconnected(self.connection.node)))
    }
}

impl Drop for PendingResponse<'_> {
    fn drop(&mut self) {
        // Whoever ended the call has taken its sender out of the table.
        if !self.receiver.is_terminated()
            && let Some(pending_calls) = &mut *self.connection.pending_calls()
        {
            pending_calls.remove(&self.id);
        }
    }
}

impl ClientConnection {
    /// Starts the task that serves a connection whose handshake is complete. The task exits when
    /// the connection closes.
    pub(crate) fn start(
        node: NodeId,
        connection: Connection,
        established: EstablishedConnection,
        limits: &Limits,
        directory: Arc<Directory>,
    ) -> Arc<Self> {
        let EstablishedConnection { send, frames, hello, version, .. } = established;
        let client_connection = Arc::new(Self {
            node,
            connection,
            // Unbounded, so that an accepted call is never dropped. Calls above `UNSENT_BYTES_MAX` are
            // rejected instead.
            queue: SendQueue::new(usize::MAX),
            frame_bytes_max: hello.frame_bytes_max as usize,
            version,
            next_request_id: AtomicU64::new(1),
            retire_at: deadline::from_now(limits.connection_age),
            replaced: Notify::new(),
            is_used: AtomicBool::new(false),
            started_at: Instant::now(),
            last_response_us: AtomicU64::new(0),
            liveness: Monitor::new(),
            last_leader_queries: Mutex::default(),
            pending_calls: Mutex::new(Some(BTreeMap::new())),
        });
        let epoch = client_connection.queue.attach(send);
        let close_guard = CloseGuard(Arc::clone(&client_connection));
        let receive_window = limits.receive_window;
        tokio::spawn(async move {
            let CloseGuard(this) = &close_guard;
            let has_calls = || this.pending_calls().as_ref().is_some_and(|calls| !calls.is_empty());
            tokio::select! {
                () = this.queue.drain(epoch) => {}
                close_reason = this.dispatch_responses(frames, &directory) => {
                    tracing::debug!(node = %this.node, why = %close_reason.reason, "connection lost");
                }
                _ = this.connection.closed() => {}
                () = this.wait_unused() => {}
                () = this.wait_retired() => {}
                never = this.liveness.run(&this.connection, receive_window, has_calls) => match never {},
            }
        });
        client_connection
    }

    fn pending_calls(
        &self,
    ) -> std::sync::MutexGuard<'_, Option<BTreeMap<u64, oneshot::Sender<ClientResponse>>>> {
        self.pending_calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_pending(&self, id: u64) -> bool {
        let pending_calls = &*self.pending_calls();
        pending_calls.as_ref().is_some_and(|calls| calls.contains_key(&id))
    }

    pub(crate) fn is_open(&self) -> bool {
        self.pending_calls().is_some() && Instant::now() < self.retire_at
    }

    /// Completes when the connection closes.
    pub(crate) async fn wait_closed(&self) {
        self.connection.closed().await;
    }

    /// Closes this connection after its last call. The directory no longer hands it out.
    pub(crate) fn retire(&self) {
        self.replaced.notify_one();
    }

    /// Completes when this connection is too old or replaced, and its last call has finished. If
    /// left open, it would count against the node's connection limit per certificate.
    async fn wait_retired(self: &Arc<Self>) {
        tokio::select! {
            () = sleep_until(self.retire_at) => {}
            () = self.replaced.notified() => {}
        }
        // Apart from this task, only callers hold strong references.
        while Arc::strong_count(self) > 1 {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Completes if no call uses this connection within `UNUSED_TIMEOUT` of its start.
    async fn wait_unused(&self) {
        sleep(UNUSED_TIMEOUT).await;
        if self.is_used.load(Relaxed) {
            std::future::pending().await
        }
    }

    pub(crate) const fn version(&self) -> u8 {
        self.version
    }

    /// The current round-trip time estimate.
    pub(crate) fn round_trip(&self) -> Duration {
        self.connection.rtt()
    }

    /// Records that the node has served a call as leader.
    pub(crate) fn note_response(&self) {
        let elapsed_us = self.started_at.elapsed().as_micros() as u64;
        self.last_response_us.store(elapsed_us, Relaxed);
    }

    /// Whether the node has served any call during the second half of the time since `sent_at`. If so,
    /// it is slow rather than down.
    pub(crate) fn has_responded_recently(&self, sent_at: Instant) -> bool {
        let threshold = self.started_at.elapsed().saturating_sub(sent_at.elapsed() / 2);
        let last_response_us = self.last_response_us.load(Relaxed);
        last_response_us > 0 && Duration::from_micros(last_response_us) >= threshold
    }

    /// Rate-limits leader queries from callers that are waiting on another node. Each response is
    /// the node's full status, and one query is enough: the node then pushes leader changes until
    /// its replica stops.
    pub(crate) fn may_query_leader(&self, group: GroupId) -> bool {
        let mut last_queries =
            self.last_leader_queries.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let last_query_at = last_queries.get(&group);
        let is_due = last_query_at.is_none_or(|last_query_at| {
            now.duration_since(*last_query_at) >= LEADER_QUERY_INTERVAL
        });
        if is_due {
            last_queries.insert(group, now);
        }
        is_due
    }

    /// Sends a request, or completes it locally as busy if the backlog is too large.
    ///
    /// # Errors
    /// If the request was definitely not sent.
    pub(crate) fn send(
        &self,
        build_request: impl FnOnce(u64) -> ClientRequest,
    ) -> Result<PendingResponse<'_>, CallError> {
        self.is_used.store(true, Relaxed);
        self.send_in_background(build_request)
    }

    /// Like `send`, but does not mark the connection as used.
    ///
    /// # Errors
    /// If the request was definitely not sent.
    pub(crate) fn send_in_background(
        &self,
        build_request: impl FnOnce(u64) -> ClientRequest,
    ) -> Result<PendingResponse<'_>, CallError> {
        let id = self.next_request_id.fetch_add(1, Relaxed);
        let (sender, receiver) = oneshot::channel();
        let pending_response = PendingResponse { connection: self, id, receiver };
        if self.queue.unsent_bytes() > UNSENT_BYTES_MAX {
            let busy = Answer::Refused(Refusal::Busy);
            let _ = sender.send(ClientResponse::from_answer(id, busy));
            return Ok(pending_response);
        }
        let connection_lost =
            || CallError::Unreachable { node: self.node, reason: "the connection was lost".into() };
        let calls_in_flight = match &mut *self.pending_calls() {
            Some(pending_calls) => {
                pending_calls.insert(id, sender);
                pending_calls.len()
            }
            None => return Err(connection_lost()),
        };
        if calls_in_flight == 1 {
            self.liveness.resume();
        }
        let request = build_request(id);
        let max_frame_bytes = self.frame_bytes_max;
        match self.queue.push(max_frame_bytes, |out, splices| request.encode_spliced(out, splices))
        {
            PushResult::Queued { .. } => {}
            PushResult::Closed => return Err(connection_lost()),
            PushResult::Oversize(size) => {
                return Err(CallError::TooLarge { size, limit: max_frame_bytes });
            }
        }
        if calls_in_flight < BATCH_WRITES_MIN_CALLS {
            self.queue.flush();
        } else {
            self.queue.flush_deferred();
        }
        Ok(pending_response)
    }

    /// Dispatches responses to their callers until the connection is lost.
    async fn dispatch_responses(
        &self,
        mut frames: FrameReader,
        directory: &Directory,
    ) -> CloseReason {
        let mut assembler = ResponseAssembler::default();
        let read_loop = async {
            loop {
                while let Some(frame) = frames.next()? {
                    let response = ClientResponse::decode(frame);
                    let decode_failure = |error: consensus_core::DecodeError| {
                        CloseReason::new(Counter::Undecodable, error.to_string())
                    };
                    let response = match response.map_err(decode_failure)? {
                        ClientResponse::Group { view } => {
                            directory.apply_view(view);
                            continue;
                        }
                        ClientResponse::Leads { group, epoch, leader } => {
                            directory.leader(group).record_leader(epoch, leader);
                            continue;
                        }
                        ClientResponse::Part { id, left: remaining_bytes, bytes } => {
                            if !self.is_pending(id) {
                                assembler.forget(id);
                                continue;
                            }
                            match assembler
                                .add(id, remaining_bytes, &bytes)
                                .map_err(decode_failure)?
                            {
                                Some(complete_response) => complete_response,
                                None => continue,
                            }
                        }
                        complete_response => complete_response,
                    };
                    let pending_calls = &mut *self.pending_calls();
                    let caller =
                        pending_calls.as_mut().and_then(|calls| calls.remove(&response.id()));
                    if let Some(caller) = caller {
                        // The caller may have stopped waiting.
                        let _ = caller.send(response);
                    }
                }
                if !frames.fill().await? {
                    return Err(CloseReason::new(Counter::PeersLost, "the node ended the stream"));
                }
            }
        };
        match read_loop.await {
            Ok(never) => never,
            Err(close_reason) => close_reason,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use crate::{
        Client, ClusterCa, Endpoint, EndpointConfig, Gateway, Identity, Limits, Role,
        client::connection::LEADER_QUERY_INTERVAL,
    };
    use bytes::Bytes;
    use consensus_core::{
        Boot, ClientId, ClusterId, DiskId, GroupId, NodeId, Sequence, runtime, service::Answer,
    };
    use raft::Raft;
    use std::{
        collections::BTreeMap,
        net::SocketAddr,
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering::SeqCst},
        },
    };
    use tokio::{net::UdpSocket, sync::watch};

    pub(crate) const CLUSTER: ClusterId = ClusterId(7);
    pub(crate) const GROUP: GroupId = GroupId(7);

    /// Responds more slowly than a client waits before it queries other nodes.
    struct SlowGateway;

    impl Gateway for SlowGateway {
        async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
            tokio::time::sleep(LEADER_QUERY_INTERVAL / 2).await;
            Answer::Done(Bytes::new())
        }
    }

    pub(crate) fn bind(node: u16, identity: Identity) -> Endpoint {
        let config = EndpointConfig {
            node: NodeId(node),
            boot: Boot(1),
            disk: DiskId(node.into()),
            cluster: CLUSTER,
            address: ([127, 0, 0, 1], 0).into(),
            identity,
            members: BTreeMap::new(),
            limits: Limits::default(),
            link: None,
        };
        Endpoint::bind(config).unwrap()
    }

    /// A UDP proxy to a node whose process can be swapped, as after a kill.
    pub(crate) async fn start_udp_proxy(
        mut node_address_rx: watch::Receiver<SocketAddr>,
    ) -> SocketAddr {
        let bind_address = SocketAddr::from(([127, 0, 0, 1], 0));
        let client_side_socket = UdpSocket::bind(bind_address).await.unwrap();
        let node_side_socket = UdpSocket::bind(bind_address).await.unwrap();
        let address = client_side_socket.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut outbound_buffer, mut inbound_buffer) = (vec![0; 1 << 16], vec![0; 1 << 16]);
            let mut client_address = address;
            while node_address_rx.has_changed().is_ok() {
                let node_address = *node_address_rx.borrow_and_update();
                tokio::select! {
                    Ok((length, from)) = client_side_socket.recv_from(&mut outbound_buffer) => {
                        client_address = from;
                        node_side_socket.send_to(&outbound_buffer[..length], node_address).await.unwrap();
                    }
                    Ok((length, from)) = node_side_socket.recv_from(&mut inbound_buffer) => {
                        if from == node_address {
                            client_side_socket.send_to(&inbound_buffer[..length], client_address).await.unwrap();
                        }
                    }
                    _ = node_address_rx.changed() => {}
                }
            }
        });
        address
    }

    /// Regression test: every slow call requested the full status of other nodes.
    #[tokio::test]
    async fn leader_queries_from_slow_calls_are_rate_limited() {
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        let leader = runtime::cluster::<Raft>(1, &Default::default(), &Default::default());
        let leader = leader.unwrap().remove(0);
        let (mut endpoints, mut addresses) = (Vec::new(), BTreeMap::new());
        let query_count = Arc::new(AtomicUsize::new(0));
        for id in 1..=2 {
            let endpoint = bind(id, ca.issue(Role::Node(NodeId(id))).unwrap());
            let counter = Arc::clone(&query_count);
            let status_fn = move || {
                counter.fetch_add(1, SeqCst);
                String::new()
            };
            endpoint.serve_groups(Box::new(String::new));
            endpoint.serve_group(GROUP, SlowGateway, status_fn, leader.watch());
            addresses.insert(NodeId(id), endpoint.local_address().unwrap());
            endpoints.push(endpoint);
        }
        let identity = ca.issue(Role::Client).unwrap();
        let client = Client::connect(addresses, &identity, Limits::default(), None).unwrap();
        let client = client.group(GROUP);
        let calls = (0..100).map(|caller| {
            client.call(ClientId(caller), Sequence(1), Bytes::new(), 20 * LEADER_QUERY_INTERVAL)
        });
        for response in futures_util::future::join_all(calls).await {
            assert_eq!(response, Ok(Answer::Done(Bytes::new())));
        }
        let query_count = query_count.load(SeqCst);
        assert!((1..10).contains(&query_count), "{query_count} times");
    }
}
