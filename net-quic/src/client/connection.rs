//! A client's connection to one node, shared by all callers.

use crate::client::call_table::{CallResult, CallTable, Routing, not_sent};
use crate::client::connector::Connector;
use crate::client::directory::Directory;
use crate::client::liveness::{Monitor, Prober, silence_period};
use crate::client::watcher::Watcher;
use crate::error::CallError;
use crate::transport::acknowledged;
use crate::transport::call::{ClientRequest, ClientResponse, GROUPS_SINCE, NO_CALL, TIMING_SINCE};
use crate::transport::close;
use crate::transport::config::Limits;
use crate::transport::deadline;
use crate::transport::frame::FrameReader;
use crate::transport::handshake::{CloseReason, EstablishedConnection};
use crate::transport::responses::ResponseAssembler;
use crate::transport::send_queue::{PushResult, SendQueue};
use crate::transport::stats::Counter;
use crate::transport::timing::Timing;
use consensus_core::{GroupId, NodeId, Wire, prefetch, sorted::SortedMap};
use quinn::Connection;
use std::{
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::{
    sync::Notify,
    task::yield_now,
    time::{Instant, sleep, sleep_until, timeout_at},
};

/// With this many calls in flight, the connection's task batches the writes instead of each caller
/// writing its own.
const BATCH_WRITES_MIN_CALLS: usize = 8;
/// A connection that was opened only for group updates is closed if no call uses it within this
/// time.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a replaced connection checks whether its last calls have finished.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Requests go to the stream in batches of up to about this size, after which they cannot be taken back.
const BATCH_BYTES_MAX: u64 = 64 << 10;
/// A node counts as overloaded for this long after a rejection.
const OVERLOAD_MEMORY: Duration = Duration::from_secs(2);
/// Minimum interval between leader queries to one node about the same group.
const LEADER_QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// A connection and its pending calls.
#[derive(Debug)]
pub(crate) struct ClientConnection {
    pub(super) node: NodeId,
    connection: Connection,
    calls: Mutex<CallTable>,
    /// Set under the lock of `calls`, so that no call is added after the last ones were ended.
    is_lost: AtomicBool,
    /// The batch that is being written. Later requests wait in `calls`.
    queue: SendQueue,
    /// The size at which a batch is complete.
    batch_bytes: AtomicU64,
    /// While set, only the connection's task writes. Changed under the lock of `calls`.
    is_task_writing: AtomicBool,
    write_wakeup: Notify,
    frame_bytes_max: usize,
    /// The negotiated wire version.
    version: u8,
    /// After this time the connection takes no new calls.
    retire_at: Instant,
    /// Signaled if another connection replaces this one before `retire_at`.
    replaced: Notify,
    /// Whether any call has used the connection.
    is_used: AtomicBool,
    started_at: Instant,
    /// When the node last served a call as leader, in microseconds since `started_at`.
    last_response_us: AtomicU64,
    /// When a call was last rejected as busy while the node served others, in the same unit.
    last_overload_us: AtomicU64,
    pub(super) liveness: Monitor,
    /// When the node was last asked to report each group's leader.
    last_leader_queries: Mutex<SortedMap<GroupId, Instant>>,
}

/// Guard that closes the connection when its task exits, including on runtime shutdown.
struct CloseGuard(Arc<ClientConnection>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.connection.close(close::CLOSED, b"line ended");
        let node = self.0.node;
        let mut calls = self.0.calls();
        self.0.is_lost.store(true, Relaxed);
        calls.abandon(node, |_| Some(CallError::Disconnected(node)));
    }
}

/// The future result of a call. Dropping it frees the call's slot.
pub(super) struct OpenCall<'a> {
    connection: &'a ClientConnection,
    /// [`NO_CALL`] once the slot is free.
    id: u64,
}

impl OpenCall<'_> {
    /// Ends a call that has reached its deadline.
    pub(super) fn expire(&mut self) -> CallResult {
        self.connection.calls().remove(std::mem::replace(&mut self.id, NO_CALL))
    }
}

impl Future for OpenCall<'_> {
    type Output = CallResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CallResult> {
        let result = self.connection.calls().poll(self.id, context.waker());
        if result.is_ready() {
            self.id = NO_CALL;
        }
        result
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        if self.id != NO_CALL {
            let _ = self.expire();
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
        connector: Arc<Connector>,
    ) -> Arc<Self> {
        let EstablishedConnection { send, frames, hello, version, .. } = established;
        let client_connection = Arc::new(Self {
            node,
            connection,
            calls: Mutex::default(),
            is_lost: AtomicBool::new(false),
            // Without a limit, the queue never drops a request.
            queue: SendQueue::new(usize::MAX),
            batch_bytes: AtomicU64::new(BATCH_BYTES_MAX),
            is_task_writing: AtomicBool::new(false),
            write_wakeup: Notify::new(),
            frame_bytes_max: hello.frame_bytes_max as usize,
            version,
            retire_at: deadline::from_now(limits.connection_age),
            replaced: Notify::new(),
            is_used: AtomicBool::new(false),
            started_at: Instant::now(),
            last_response_us: AtomicU64::new(0),
            last_overload_us: AtomicU64::new(0),
            liveness: Monitor::new(),
            last_leader_queries: Mutex::default(),
        });
        client_connection.queue.attach(send);
        let Limits { receive_window, send_window, .. } = *limits;
        client_connection.fit_send_window(send_window);
        let close_guard = CloseGuard(Arc::clone(&client_connection));
        tokio::spawn(async move {
            let CloseGuard(this) = &close_guard;
            let prober = Prober::new(&this.liveness, &this.connection, receive_window);
            tokio::select! {
                // Deliver the responses that have arrived before anything ends their calls.
                biased;
                close_reason = this.dispatch_responses(frames, &connector.directory) => {
                    tracing::debug!(%node, why = %close_reason.reason, "connection lost");
                }
                _ = this.connection.closed() => {}
                () = this.write_requests(send_window) => {}
                () = Watcher::new(this, &connector).run(prober) => {
                    tracing::debug!(%node, "closing the connection to withdraw an abandoned write");
                }
                () = this.wait_unused() => {}
                () = this.wait_retired() => {}
            }
            drop(close_guard);
            connector.directory.changed.notify_waiters();
        });
        client_connection
    }

    pub(super) fn calls(&self) -> MutexGuard<'_, CallTable> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.is_lost.load(Relaxed) && Instant::now() < self.retire_at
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

    /// The time from sending a recent call to its result.
    pub(super) fn latency(&self) -> Duration {
        self.calls().latency()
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

    /// Records that the node is serving, but has no time for all calls.
    pub(super) fn note_overload(&self) {
        self.last_overload_us.store(self.started_at.elapsed().as_micros() as u64, Relaxed);
    }

    pub(super) fn is_overloaded(&self) -> bool {
        let last_overload = Duration::from_micros(self.last_overload_us.load(Relaxed));
        !last_overload.is_zero() && self.started_at.elapsed() < last_overload + OVERLOAD_MEMORY
    }

    fn can_address(&self, group: GroupId) -> bool {
        group == GroupId::default() || self.version >= GROUPS_SINCE
    }

    /// Prompts the node to push the leaders of `groups`; except for group 0, it does so only after a
    /// request names the group. This also detects a dead connection, because a restarted process
    /// resets connections that it does not know. The queries are rate-limited, because a node of
    /// release 0.1.4 responds with its full status.
    pub(super) fn query_leaders(&self, groups: &[GroupId], now: Instant) {
        let mut last_queries =
            self.last_leader_queries.lock().unwrap_or_else(PoisonError::into_inner);
        let interval = LEADER_QUERY_INTERVAL.max(silence_period(self.round_trip()));
        for &group in groups {
            let is_due = last_queries.get(&group).is_none_or(|last| now >= *last + interval);
            if is_due && self.can_address(group) {
                last_queries.insert(group, now);
                self.push(&ClientRequest::Inspect { id: NO_CALL }.for_group(group));
                self.write_wakeup.notify_one();
            }
        }
    }

    /// Sends a request to this node, and waits for the response.
    pub(super) async fn call(
        &self,
        group: GroupId,
        build_request: impl FnOnce(u64) -> ClientRequest,
        deadline: Instant,
    ) -> CallResult {
        let mut call = self.start_call(group, build_request, deadline, None)?;
        timeout_at(deadline, &mut call).await.unwrap_or_else(|_| call.expire())
    }

    /// Sends a request once the stream has room. With `routing`, the connection's [`Watcher`] ends
    /// the call early if another node should serve it.
    pub(super) fn start_call(
        &self,
        group: GroupId,
        build_request: impl FnOnce(u64) -> ClientRequest,
        deadline: Instant,
        routing: Option<Routing>,
    ) -> Result<OpenCall<'_>, CallError> {
        if !self.can_address(group) {
            let reason = format!("node {} runs a release that supports only one group", self.node);
            return Err(CallError::Denied(reason));
        }
        let id = self.enqueue(|id| build_request(id).for_group(group), deadline, routing)?;
        Ok(OpenCall { connection: self, id })
    }

    fn enqueue(
        &self,
        build_request: impl FnOnce(u64) -> ClientRequest,
        deadline: Instant,
        routing: Option<Routing>,
    ) -> Result<u64, CallError> {
        let mut calls = self.calls();
        if self.is_lost.load(Relaxed) {
            return Err(not_sent(self.node));
        }
        let id = calls.insert(build_request, deadline, routing);
        if calls.call_count() == 1 {
            self.is_used.store(true, Relaxed);
            self.liveness.resume();
        }
        if self.is_task_writing.load(Relaxed) {
            return Ok(id);
        }
        if calls.call_count() < BATCH_WRITES_MIN_CALLS {
            self.fill_batch(&mut calls);
            if self.queue.poll_flush(&mut Context::from_waker(Waker::noop())) == Poll::Ready(true) {
                return Ok(id);
            }
        }
        self.is_task_writing.store(true, Relaxed);
        self.write_wakeup.notify_one();
        Ok(id)
    }

    fn push(&self, request: &ClientRequest) -> PushResult {
        self.queue.push(self.frame_bytes_max, |out, splices| request.encode_spliced(out, splices))
    }

    /// Moves the oldest unsent requests to the queue. Returns whether there were any.
    fn fill_batch(&self, calls: &mut CallTable) -> bool {
        let now = Instant::now();
        let sent_ms = (now - self.started_at).as_millis() as u64;
        let mut round_trip = None;
        let mut batch_bytes = 0;
        let full_bytes = self.batch_bytes.load(Relaxed) as usize;
        while batch_bytes < full_bytes
            && let Some((id, mut request, time_left)) = calls.next_request(now)
        {
            if self.version >= TIMING_SINCE {
                let round_trip = *round_trip.get_or_insert_with(|| self.round_trip());
                let timeout_ms = time_left.saturating_sub(round_trip).as_millis();
                let timeout_ms = u32::try_from(timeout_ms).unwrap_or(u32::MAX);
                request.set_timing(Timing { sent_ms, timeout_ms });
            }
            match self.push(&request) {
                PushResult::Queued { bytes, .. } => batch_bytes += bytes,
                PushResult::Closed => calls.complete(id, Err(not_sent(self.node))),
                PushResult::Oversize(size) => {
                    calls.complete(
                        id,
                        Err(CallError::TooLarge { size, limit: self.frame_bytes_max }),
                    );
                }
            }
        }
        batch_bytes > 0
    }

    /// Lets QUIC buffer only what it can send in about two round trips and one batch, which leaves its
    /// congestion window room to double. On a slow link, fixed sizes would hold seconds of expired calls.
    /// A link with a queue is already full, so its window needs less room. Half remains, because the
    /// delay may be that of a longer route.
    fn fit_send_window(&self, bytes_max: u64) {
        let window = acknowledged::validated_window(&self.connection);
        let spare_share = acknowledged::unqueued_share(&self.connection).max(0.5);
        let spare_bytes = (window as f64 * spare_share) as u64;
        let batch_bytes = spare_bytes.min(BATCH_BYTES_MAX);
        self.batch_bytes.store(batch_bytes, Relaxed);
        self.connection.set_send_window(bytes_max.min(window + spare_bytes + batch_bytes));
    }

    /// Writes the requests that callers have left to this task, until the stream is gone.
    async fn write_requests(&self, send_window_max: u64) {
        let mut flush = |context: &mut Context<'_>| {
            let progress = self.queue.poll_flush(context);
            if progress.is_pending() {
                // Quinn wakes this task if the window grows.
                self.fit_send_window(send_window_max);
            }
            progress
        };
        loop {
            self.write_wakeup.notified().await;
            // Tokio runs the most recently woken task first. Yield, so that other ready callers can
            // add their requests to this batch.
            yield_now().await;
            {
                // Leader queries wake this task too. A caller's write would replace its waker.
                let _calls = self.calls();
                self.is_task_writing.store(true, Relaxed);
            }
            loop {
                if !poll_fn(&mut flush).await {
                    return;
                }
                let mut calls = self.calls();
                if !self.fill_batch(&mut calls) {
                    self.is_task_writing.store(false, Relaxed);
                    break;
                }
            }
        }
    }

    /// Dispatches responses to their callers until the connection is lost.
    async fn dispatch_responses(
        &self,
        mut frames: FrameReader,
        directory: &Directory,
    ) -> CloseReason {
        let mut assembler = ResponseAssembler::default();
        let mut responses = Vec::new();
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
                            directory.changed.notify_waiters();
                            continue;
                        }
                        ClientResponse::Leads { group, epoch, leader } => {
                            directory.leader(group).record_leader(epoch, leader);
                            directory.changed.notify_waiters();
                            continue;
                        }
                        ClientResponse::Part { id, left: remaining_bytes, bytes } => {
                            if !self.calls().is_waiting(id) {
                                self.calls().on_late_response(id);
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
                        ClientResponse::Unknown { id } => {
                            // A node gives up a late response, even after some of its parts.
                            assembler.forget(id);
                            ClientResponse::Unknown { id }
                        }
                        complete_response => complete_response,
                    };
                    responses.push(response);
                    if responses.len() == prefetch::BATCH_LEN {
                        self.calls().complete_all(&mut responses);
                    }
                }
                self.calls().complete_all(&mut responses);
                if !frames.fill().await? {
                    return Err(CloseReason::new(Counter::PeersLost, "the node ended the stream"));
                }
            }
        };
        let (Ok(close_reason) | Err(close_reason)) = read_loop.await;
        self.calls().complete_all(&mut responses);
        close_reason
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

    /// Responds more slowly than a client waits before it queries other nodes, and counts the queries.
    struct SlowGateway(Arc<AtomicUsize>);

    impl Gateway for SlowGateway {
        async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
            tokio::time::sleep(LEADER_QUERY_INTERVAL / 2).await;
            Answer::Done(Bytes::new())
        }

        fn leader_missed(&self) {
            self.0.fetch_add(1, SeqCst);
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
    async fn slow_calls_cause_few_leader_queries_and_no_status() {
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        let leader = runtime::cluster::<Raft>(1, &Default::default(), &Default::default());
        let leader = leader.unwrap().remove(0);
        let (mut endpoints, mut addresses) = (Vec::new(), BTreeMap::new());
        let [query_count, status_count] = [0, 0].map(|count| Arc::new(AtomicUsize::new(count)));
        for id in 1..=2 {
            let endpoint = bind(id, ca.issue(Role::Node(NodeId(id))).unwrap());
            let counter = Arc::clone(&status_count);
            let status_fn = move || {
                counter.fetch_add(1, SeqCst);
                String::new()
            };
            endpoint.serve_groups::<SlowGateway>(Box::new(String::new));
            let gateway = SlowGateway(Arc::clone(&query_count));
            endpoint.serve_group(GROUP, gateway, status_fn, leader.watch());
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
        assert_eq!(status_count.load(SeqCst), 0);
    }
}
