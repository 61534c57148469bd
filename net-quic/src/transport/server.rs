//! Serves clients: concurrent calls on one stream, with responses in any order.

use crate::pki::identity::Role;
use crate::transport::call::{ClientRequest, ClientResponse, NO_CALL, WHOLE_HOST};
use crate::transport::call_set::CallSet;
use crate::transport::frame::FrameReader;
use crate::transport::group_view::GroupView;
use crate::transport::handshake::{CloseReason, EstablishedConnection};
use crate::transport::open_calls::OpenCalls;
use crate::transport::responses::ResponseWriter;
use crate::transport::shared::Shared;
use crate::transport::stats::Counter;
use crate::transport::timing::ClientClock;
use bytes::Bytes;
use consensus_core::platform;
use consensus_core::{
    ClientId, Epoch, Field, GroupId, Index, NodeId, Sequence,
    contract::replicated_log::{Manifest, SnapshotId},
    runtime::{CallOptions, Watch},
    service::{Answer, Manage, Refusal, checksum},
};
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use std::{
    any::Any, collections::BTreeSet, marker::PhantomData, mem, pin::Pin, sync::Arc, time::Duration,
};
use tokio::{
    sync::watch,
    task::yield_now,
    time::{Instant, sleep, timeout},
};

/// The first wire version whose clients receive group views, and large responses in parts.
const VIEWS_SINCE: u8 = 2;
/// Maximum length of a link command. Bounded because an error response echoes the command.
const LINK_COMMAND_BYTES_MAX: usize = 1 << 10;

/// How long a graceful close waits for the last responses to be delivered.
const GRACEFUL_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Handles client requests.
pub trait Gateway: Send + Sync + 'static {
    /// Handles one call. The future is dropped if the client's connection is lost.
    fn call(
        &self,
        client: ClientId,
        sequence: Sequence,
        body: Bytes,
    ) -> impl Future<Output = Answer> + Send;

    /// Like [`call`](Self::call), with the call's deadline and connection. The endpoint calls this
    /// method. Pass the options to [`Handle::call_with`](consensus_core::runtime::Handle::call_with),
    /// so that the node survives overload. By default, ignores them.
    fn call_with(
        &self,
        client: ClientId,
        sequence: Sequence,
        body: Bytes,
        options: CallOptions,
    ) -> impl Future<Output = Answer> + Send {
        let _ = options;
        self.call(client, sequence, body)
    }

    /// Handles an operator's request to change the membership or leader. Dropped like a call. By
    /// default, rejects the request as unmanaged.
    fn manage(&self, operation: Manage) -> impl Future<Output = Answer> + Send {
        let _ = operation;
        std::future::ready(Answer::Refused(Refusal::Unmanaged))
    }

    /// Called when a client asks for the leader, which it does when the leader is unresponsive.
    fn leader_missed(&self) {}

    /// Writes a snapshot for a backup once the state covers index `from`, and returns its manifest.
    /// Dropped like a call.
    fn keep_backup(&self, from: Index) -> impl Future<Output = Result<Manifest, String>> + Send {
        let _ = from;
        std::future::ready(Err(NO_BACKUPS.into()))
    }

    /// Reads up to `bytes` bytes of that snapshot, starting at `offset`.
    fn read_backup(
        &self,
        snapshot: SnapshotId,
        offset: u64,
        bytes: u32,
    ) -> impl Future<Output = Result<Bytes, String>> + Send {
        let _ = (snapshot, offset, bytes);
        std::future::ready(Err(NO_BACKUPS.into()))
    }
}

const NO_BACKUPS: &str = "this node keeps nothing that could be backed up";

type BoxedFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A request, and the group that it names.
type AddressedRequest = (Option<GroupId>, ClientRequest);

/// A type-erased gateway.
pub(crate) trait Serve: Any + Send + Sync {
    /// Serves one client until it disconnects. Returns the reason if this node rejected the client.
    fn run(
        self: Arc<Self>,
        shared: Arc<Shared>,
        connection: quinn::Connection,
        established: EstablishedConnection,
    ) -> BoxedFuture<'static, Option<CloseReason>>;

    /// Starts one request that is addressed to this service's group.
    fn start_request(
        self: Arc<Self>,
        shared: &Shared,
        role: Role,
        request: ClientRequest,
        options: CallOptions,
    ) -> Dispatch;

    /// A watch on the group's leader, for clients that have addressed the group.
    fn watch(&self) -> Option<Watch>;
}

/// Returns the node's status for an operator.
pub(crate) type StatusFn = Box<dyn Fn() -> String + Send + Sync>;

/// `R` is the gateway type of a host's groups. Their calls need no allocation, unlike those of other
/// types.
pub(crate) struct Service<G, R = NoReplicaGateway> {
    gateway: G,
    group_gateway: PhantomData<R>,
    status_fn: StatusFn,
    /// Whether this is a multi-group node. Requests without a group then go to group 0, if it runs
    /// here.
    is_host: bool,
    watch: Option<Watch>,
}

impl<G> Service<G> {
    pub(crate) const fn new(gateway: G, status_fn: StatusFn) -> Self {
        Self { gateway, group_gateway: PhantomData, status_fn, is_host: false, watch: None }
    }

    /// The service of one group on a multi-group node. `watch` observes its replica.
    pub(crate) const fn of_group(gateway: G, status_fn: StatusFn, watch: Watch) -> Self {
        Self { gateway, group_gateway: PhantomData, status_fn, is_host: false, watch: Some(watch) }
    }
}

impl<R> Service<NoReplicaGateway, R> {
    pub(crate) const fn for_host(status_fn: StatusFn) -> Self {
        Self {
            gateway: NoReplicaGateway,
            group_gateway: PhantomData,
            status_fn,
            is_host: true,
            watch: None,
        }
    }
}

impl<G: Gateway, R> Service<G, R> {
    /// Like [`handle_request`], but keeps the service alive.
    async fn into_response(self: Arc<Self>, id: u64, pending_request: Pending) -> ClientResponse {
        handle_request(&self.gateway, id, pending_request).await
    }
}

/// The gateway for a group without a local replica. Sends clients on to other nodes.
pub(crate) struct NoReplicaGateway;

impl Gateway for NoReplicaGateway {
    async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
        Answer::Refused(Refusal::NotLeader(None))
    }

    async fn manage(&self, _: Manage) -> Answer {
        Answer::Refused(Refusal::NotLeader(None))
    }
}

impl<G: Gateway, R: Gateway> Serve for Service<G, R> {
    fn run(
        self: Arc<Self>,
        shared: Arc<Shared>,
        connection: quinn::Connection,
        established: EstablishedConnection,
    ) -> BoxedFuture<'static, Option<CloseReason>> {
        Box::pin(async move {
            let remaining_validity =
                established.name.not_after.duration_since(platform::wall_clock());
            let remaining_validity = remaining_validity.unwrap_or_default();
            let max_age = shared.limits.connection_age.saturating_mul(2);
            tokio::select! {
                biased;
                // Check for revocation before serving any request.
                close_reason = shared.wait_until_revoked(&connection) => Some(close_reason),
                // A client withdraws its requests by closing the connection, but they stay readable.
                _ = connection.closed() => None,
                close_reason = serve(&*self, &shared, established, &connection) => close_reason,
                // Hard age limit, for a connection that is never idle or has a call that never
                // finishes.
                () = sleep(max_age) => None,
                () = sleep(remaining_validity) => {
                    let why = "the certificate has expired";
                    Some(CloseReason::new(Counter::CertificateExpired, why))
                }
            }
        })
    }

    fn start_request(
        self: Arc<Self>,
        shared: &Shared,
        role: Role,
        request: ClientRequest,
        options: CallOptions,
    ) -> Dispatch {
        match dispatch_request(&*self, shared, role, (None, request), options) {
            Dispatch::Pending(id, pending_request) => {
                let pending_response = self.into_response(id, pending_request);
                Dispatch::Pending(id, Pending::Routed(Box::pin(pending_response)))
            }
            completed @ Dispatch::Completed(_) => completed,
        }
    }

    fn watch(&self) -> Option<Watch> {
        self.watch.clone()
    }
}

/// Serves one connection. A single task reads requests, runs the calls and writes responses, so
/// there is no task switch between the stream and the gateway in either direction.
async fn serve<G: Gateway, R: Gateway>(
    service: &Service<G, R>,
    shared: &Shared,
    established: EstablishedConnection,
    connection: &quinn::Connection,
) -> Option<CloseReason> {
    let source = connection.stable_id() as u64;
    let EstablishedConnection {
        name: certificate_info,
        hello,
        version,
        mut frames,
        send: send_stream,
        ..
    } = established;
    let supports_views = version >= VIEWS_SINCE;
    let mut response_writer = ResponseWriter::new(
        (connection.clone(), send_stream),
        shared.limits.send_window,
        hello.frame_bytes_max,
        supports_views,
    );
    let mut view_rx = shared.view.subscribe();
    // Send the current view to the new client first.
    view_rx.mark_changed();
    let view_update = next_view(view_rx, supports_views);
    tokio::pin!(view_update);
    // The groups that this client has addressed, and a leader watch for each.
    let (mut watched_groups, mut leader_changes) = (BTreeSet::new(), FuturesUnordered::new());
    let mut calls_in_flight = CallSet::new();
    let mut open_calls = OpenCalls::default();
    let mut closing = shared.closing.subscribe();
    let mut is_reading = true;
    // Clients reconnect at `connection_age`, unless they are configured with a longer one. Close
    // such a connection only while no call is in flight, because the client could not tell whether
    // an interrupted call was executed.
    let connection_age = shared.limits.connection_age;
    let age_timer = sleep(connection_age.saturating_add(connection_age / 4));
    tokio::pin!(age_timer);
    // Requests read but not yet started: one read may yield more than the call limit allows.
    let mut requests = Vec::<AddressedRequest>::new().into_iter();
    let mut read_at = Instant::now();
    let mut last_read_count = 0;
    let mut client_clock = ClientClock::default();
    let mut has_responded = false;
    loop {
        if mem::take(&mut has_responded) {
            if service.is_host && !calls_in_flight.is_empty() {
                // Other groups may be about to respond too. Yield, so that their responses share a
                // packet.
                yield_now().await;
            }
            while let Some((group, deadline, response)) = calls_in_flight.try_next() {
                open_calls.end(group);
                response_writer.add_until(&response, deadline);
            }
        }
        while calls_in_flight.len() < shared.limits.calls && response_writer.has_room() {
            let Some((group, mut request)) = requests.next() else {
                break;
            };
            let mut options = CallOptions::default().with_source(source);
            options.deadline =
                request.take_timing().map(|timing| client_clock.deadline(read_at, timing));
            if let Some(group) = group
                && !watched_groups.contains(&group)
                && let Some(watch) = shared.service_of(group).and_then(|service| service.watch())
            {
                watched_groups.insert(group);
                leader_changes.push(next_leader(group, watch.led(), None));
            }
            let request = (group, request);
            // Per-group accounting is needed only on a multi-group node.
            let group = service.is_host.then(|| group.unwrap_or_default());
            let free_slots = shared.limits.calls - calls_in_flight.len();
            let group_service = group.and_then(|group| {
                let service: Arc<dyn Any + Send + Sync> = shared.service_of(group)?;
                service.downcast::<Service<R>>().ok()
            });
            let role = certificate_info.role;
            let dispatch = match &group_service {
                Some(service) => dispatch_request(service, shared, role, request, options),
                None => dispatch_request(service, shared, role, request, options),
            };
            match dispatch {
                Dispatch::Pending(id, _)
                    if calls_in_flight.len() >= free_slots
                        && !open_calls.may_begin(group, free_slots)
                        && shared.has_multiple_groups() =>
                {
                    response_writer
                        .add(&ClientResponse::from_answer(id, Answer::Refused(Refusal::Busy)));
                }
                Dispatch::Pending(id, pending_request) => {
                    let pending_response = match group_service {
                        None => handle_request(&service.gateway, id, pending_request).left_future(),
                        Some(service) => service.into_response(id, pending_request).right_future(),
                    };
                    let deadline = options.deadline;
                    match calls_in_flight
                        .start(pending_response.map(move |response| (group, deadline, response)))
                    {
                        Some((.., response)) => response_writer.add_until(&response, deadline),
                        None => open_calls.begin(group),
                    }
                }
                Dispatch::Completed(response) => response_writer.add(&response),
            }
        }
        let is_idle =
            requests.len() == 0 && calls_in_flight.is_empty() && response_writer.is_empty();
        if !is_reading && is_idle {
            let _ = response_writer.stream().finish();
            let _ = timeout(GRACEFUL_CLOSE_TIMEOUT, response_writer.stream().stopped()).await;
            return None;
        }
        let has_room = calls_in_flight.len() < shared.limits.calls && response_writer.has_room();
        if !has_room {
            // This node stops reading, so do not count the time against the client's frame
            // deadline.
            frames.pause();
        }
        let is_between_calls = is_idle && !frames.has_partial_frame();
        tokio::select! {
            biased;
            (group, deadline, response) = calls_in_flight.next(), if !calls_in_flight.is_empty() => {
                open_calls.end(group);
                response_writer.add_until(&response, deadline);
                has_responded = true;
            }
            write_result = response_writer.write(), if !response_writer.is_empty() => {
                if write_result.is_err() {
                    return None;
                }
            }
            read_result = read_requests(&mut frames, last_read_count), if is_reading && has_room => match read_result {
                Ok(Some(new_requests)) => {
                    last_read_count = new_requests.len();
                    requests = new_requests.into_iter();
                    read_at = Instant::now();
                    if is_between_calls {
                        client_clock.reset();
                    }
                }
                Ok(None) => is_reading = false,
                Err(close_reason) => return Some(close_reason).filter(|reason| reason.counter != Counter::PeersLost),
            },
            (view, next_view_rx) = &mut view_update, if is_reading && has_room => {
                response_writer.add(&ClientResponse::Group { view });
                view_update.set(next_view(next_view_rx, supports_views));
            }
            Some((group, new_leader, leader_rx)) = leader_changes.next(), if is_reading && has_room => match new_leader {
                Some((epoch, leader)) => {
                    response_writer.add(&ClientResponse::Leads { group, epoch, leader });
                    leader_changes.push(next_leader(group, leader_rx, new_leader));
                }
                // The replica has stopped. If another starts, the client's next request renews the
                // watch.
                None => {
                    watched_groups.remove(&group);
                }
            },
            _ = closing.wait_for(|closing| *closing), if is_reading => is_reading = false,
            // Must be the last branch: bytes that have arrived are read first, and may start a
            // request.
            () = &mut age_timer, if is_reading && is_between_calls => is_reading = frames.has_partial_frame(),
        }
    }
}

/// A watch on a group's epoch and leader.
type LeaderWatch = watch::Receiver<(Epoch, Option<NodeId>)>;

/// Waits until the group's epoch or leader differs from `previous_leader`. Yields `None` if its replica has
/// stopped.
async fn next_leader(
    group: GroupId,
    mut leader_rx: LeaderWatch,
    previous_leader: Option<(Epoch, NodeId)>,
) -> (GroupId, Option<(Epoch, NodeId)>, LeaderWatch) {
    let known_leader =
        |(epoch, leader): (Epoch, Option<NodeId>)| leader.map(|leader| (epoch, leader));
    let is_new_leader = |leadership: &_| {
        known_leader(*leadership).is_some_and(|leadership| Some(leadership) != previous_leader)
    };
    let new_leadership = leader_rx.wait_for(is_new_leader).await.map(|leadership| *leadership);
    (group, new_leadership.ok().and_then(known_leader), leader_rx)
}

/// Waits for this node's view of its group to change. Never returns if the client's wire version
/// has no group views.
async fn next_view(
    mut view_rx: watch::Receiver<Option<GroupView>>,
    supports_views: bool,
) -> (GroupView, watch::Receiver<Option<GroupView>>) {
    loop {
        if !supports_views || view_rx.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        let current_view = view_rx.borrow_and_update().clone();
        if let Some(current_view) = current_view {
            return (current_view, view_rx);
        }
    }
}

/// A request that has been read: either completed immediately, or still to be awaited.
pub(crate) enum Dispatch {
    Completed(ClientResponse),
    Pending(u64, Pending),
}

fn dispatch_request<G: Gateway, R>(
    service: &Service<G, R>,
    shared: &Shared,
    role: Role,
    (group, request): AddressedRequest,
    options: CallOptions,
) -> Dispatch {
    let group = group.unwrap_or_default();
    // Dispatch to the addressed group's service. Such a service has a `watch`, and never dispatches
    // further.
    let needs_routing = service.is_host || group != GroupId::default();
    if needs_routing && service.watch.is_none() {
        if let Some(group_service) = shared.service_of(group) {
            return group_service.start_request(shared, role, request, options);
        }
        let is_host_inspection =
            group == WHOLE_HOST && matches!(request, ClientRequest::Inspect { .. });
        if group != GroupId::default() && !(is_host_inspection && service.is_host) {
            return reject_without_replica(group, request);
        }
    }
    match request {
        // Unreachable in practice: the envelope and the timing were removed, and envelopes do not nest.
        ClientRequest::Of { .. } | ClientRequest::TimedCall { .. } => {
            reject_without_replica(group, request)
        }
        ClientRequest::Call { id, client, .. }
            if client == checksum::CLIENT && role != Role::Operator =>
        {
            Dispatch::Completed(ClientResponse::Denied {
                id,
                why: "only a certificate of an operator may request checksums".into(),
            })
        }
        ClientRequest::Call { id, client, sequence, body } => {
            shared.stats.add(Counter::Calls, 1);
            // Checksums are an operator's requests, which never wait for other calls.
            let options = if client == checksum::CLIENT { CallOptions::default() } else { options };
            Dispatch::Pending(id, Pending::Call(client, sequence, body, options))
        }
        ClientRequest::Inspect { id } => {
            // An operator's status request does not mean that the leader is unresponsive.
            if role == Role::Client {
                service.gateway.leader_missed();
            }
            // Late calls cause leader queries, and a status for each would fill a thin link.
            let text = if id == NO_CALL { String::new() } else { (service.status_fn)() };
            Dispatch::Completed(ClientResponse::Text { id, text })
        }
        ClientRequest::Manage { id, what: operation } if role == Role::Operator => {
            Dispatch::Pending(id, Pending::Operator(OperatorRequest::Manage(operation)))
        }
        ClientRequest::Manage { id, .. } => Dispatch::Completed(ClientResponse::Denied {
            id,
            why: "only an operator certificate may change members".into(),
        }),
        ClientRequest::KeepBackup { id, .. } | ClientRequest::ReadBackup { id, .. }
            if role != Role::Operator =>
        {
            Dispatch::Completed(ClientResponse::Denied {
                id,
                why: "only an operator certificate may take a backup".into(),
            })
        }
        ClientRequest::KeepBackup { id, from } => {
            Dispatch::Pending(id, Pending::Operator(OperatorRequest::KeepBackup(from)))
        }
        ClientRequest::ReadBackup { id, snapshot, offset, bytes } => Dispatch::Pending(
            id,
            Pending::Operator(OperatorRequest::ReadBackup(snapshot, offset, bytes)),
        ),
        ClientRequest::Link { id, command } => {
            Dispatch::Completed(handle_link_command(shared, role, id, &command))
        }
    }
}

/// Rejects a request for a group without a local replica. Calls get `NotLeader`, so that the client
/// tries another node.
fn reject_without_replica(group: GroupId, request: ClientRequest) -> Dispatch {
    let reason = || format!("this node has no replica of group {}", group.0);
    Dispatch::Completed(match request {
        ClientRequest::Call { id, .. }
        | ClientRequest::TimedCall { id, .. }
        | ClientRequest::Manage { id, .. } => {
            ClientResponse::from_answer(id, Answer::Refused(Refusal::NotLeader(None)))
        }
        ClientRequest::Inspect { id }
        | ClientRequest::Link { id, .. }
        | ClientRequest::KeepBackup { id, .. }
        | ClientRequest::ReadBackup { id, .. } => ClientResponse::Denied { id, why: reason() },
        ClientRequest::Of { .. } => ClientResponse::Denied { id: 0, why: reason() },
    })
}

/// A request that completes asynchronously.
pub(crate) enum Pending {
    /// Handled by another group's service.
    Routed(BoxedFuture<'static, ClientResponse>),
    Call(ClientId, Sequence, Bytes, CallOptions),
    Operator(OperatorRequest),
}

pub(crate) enum OperatorRequest {
    Manage(Manage),
    KeepBackup(Index),
    ReadBackup(SnapshotId, u64, u32),
}

/// Runs a request. Only calls are frequent, so the others are boxed to keep the future small.
#[inline]
fn handle_request(
    gateway: &impl Gateway,
    id: u64,
    pending_request: Pending,
) -> impl Future<Output = ClientResponse> + Send {
    match pending_request {
        Pending::Call(client, sequence, body, options) => gateway
            .call_with(client, sequence, body, options)
            .map(move |answer| ClientResponse::from_answer(id, answer))
            .left_future(),
        Pending::Routed(pending_response) => {
            (pending_response as BoxedFuture<'_, _>).right_future()
        }
        Pending::Operator(request) => {
            handle_operator_request(gateway, id, request).boxed().right_future()
        }
    }
}

async fn handle_operator_request(
    gateway: &impl Gateway,
    id: u64,
    request: OperatorRequest,
) -> ClientResponse {
    let backup_result = match request {
        OperatorRequest::Manage(operation) => {
            return ClientResponse::from_answer(id, gateway.manage(operation).await);
        }
        OperatorRequest::KeepBackup(from) => gateway.keep_backup(from).await.map(|manifest| {
            let mut bytes = Vec::new();
            manifest.put(&mut bytes);
            bytes.into()
        }),
        OperatorRequest::ReadBackup(snapshot, offset, bytes) => {
            gateway.read_backup(snapshot, offset, bytes).await
        }
    };
    match backup_result {
        Ok(result) => ClientResponse::Done { id, result },
        Err(error) => ClientResponse::Denied { id, why: error },
    }
}

/// Returns all requests that have arrived, waiting for at least one. Cancel safe.
async fn read_requests(
    frames: &mut FrameReader,
    expected_count: usize,
) -> Result<Option<Vec<AddressedRequest>>, CloseReason> {
    loop {
        let mut requests = Vec::new();
        while let Some(frame) = frames.next()? {
            let request = ClientRequest::decode_addressed(frame);
            let undecodable = |error: consensus_core::DecodeError| {
                CloseReason::new(Counter::Undecodable, error.to_string())
            };
            if requests.is_empty() {
                // Growing in steps would copy each request of a large batch once more.
                requests.reserve(expected_count);
            }
            requests.push(request.map_err(undecodable)?);
        }
        if !requests.is_empty() {
            return Ok(Some(requests));
        }
        if !frames.fill().await? {
            return Ok(None);
        }
    }
}

fn handle_link_command(shared: &Shared, role: Role, id: u64, command: &str) -> ClientResponse {
    let denied = |reason: String| ClientResponse::Denied { id, why: reason };
    if role != Role::Operator {
        return denied("only an operator certificate may change links".into());
    }
    if command.len() > LINK_COMMAND_BYTES_MAX {
        let reason = format!("a link command of {} bytes is too long", command.len());
        return denied(reason);
    }
    let Some(link) = &shared.link else {
        return denied("this node was started without emulated links".into());
    };
    match link.command(command) {
        Ok(()) => ClientResponse::Text { id, text: String::new() },
        Err(error) => denied(error.to_string()),
    }
}
