//! Detects that a node cannot reach the quorum that a call needs. The node then rejects such calls
//! and ends those that are open, so that clients go elsewhere instead of waiting for their timeout.
//!
//! Only services that accept calls at every node need this. The leader of a log ends its calls when
//! it steps down, and a coordinator aborts a transaction whose participants do not vote.

use super::liveness::{PROBE_INTERVAL, silence_limit};
use crate::{Endpoint, transport::acknowledged};
use bytes::Bytes;
use consensus_core::{
    Algorithm, Contract, Dependency, Members, NodeId, Sequence,
    kv::{self, Operation},
    runtime::{Reply, Watch},
    service::{Answer, BUILT_IN_APPLICATION, Refusal},
};
use futures_util::future::{BoxFuture, Either, select};
use quinn::Connection;
use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

/// For this long after its start, a node without connections is still dialing rather than isolated.
const STARTUP_GRACE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a call stays open while only its kind has a quorum. It may turn out to need the other: a
/// read has to complete an unfinished write, and a write that is not a repeated one runs phase 1.
const ONE_QUORUM_WAIT_MAX: Duration = Duration::from_secs(5);

/// Selects the quorum that a call needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CallKind {
    Read,
    Write,
    /// Opens a session, which is useful with either quorum.
    Session,
}

/// The peers that each kind of call needs. Both lists are empty if the protocol ends calls itself.
pub(super) struct Quorums {
    reads: Vec<Dependency>,
    writes: Vec<Dependency>,
    /// Whether calls are key-value operations. Any other call counts as a write.
    is_key_value: bool,
    peers: Vec<NodeId>,
}

impl Quorums {
    pub(super) fn new<A: Algorithm>(
        options: &A::Options,
        members: &Members,
        node: NodeId,
        application_name: &str,
    ) -> Self {
        let has_shards = A::cluster_settings(options).iter().any(|(name, _)| *name == "shards");
        let writes = match A::CONTRACT {
            Contract::Register => A::dependencies(options, members, node),
            // A call needs only some of the shards, so any peer may be enough.
            Contract::AtomicCommit if has_shards => {
                vec![Dependency::of_commit(None, members, node)]
            }
            Contract::AtomicCommit | Contract::ReplicatedLog => Vec::new(),
        };
        let is_key_value =
            A::CONTRACT == Contract::Register && application_name == BUILT_IN_APPLICATION;
        let reads = if is_key_value {
            A::read_dependencies(options, members, node)
        } else {
            writes.clone()
        };
        Self { reads, writes, is_key_value, peers: members.others(node).collect() }
    }
}

/// Whether a peer acknowledges the data that is sent to it. A slow peer or a full link still
/// delivers acknowledgements, and a link that fails in either direction does not.
struct Acknowledgements {
    connection_id: usize,
    received_count: u64,
    /// The data frames that had been sent when `received_count` last changed.
    sent_frame_count: u64,
    /// Checks are counted instead of time, so that a stall of this process is not blamed on the peer.
    overdue_check_count: u32,
}

impl Acknowledgements {
    fn of(connection: &Connection) -> Self {
        Self {
            connection_id: connection.stable_id(),
            received_count: acknowledged::packet_count(connection),
            sent_frame_count: connection.stats().frame_tx.stream,
            overdue_check_count: 0,
        }
    }

    const fn has_advanced_to(&self, newer: &Self) -> bool {
        self.connection_id != newer.connection_id || self.received_count != newer.received_count
    }

    fn check(&mut self, connection: &Connection) {
        let current = Self::of(connection);
        if self.has_advanced_to(&current) {
            *self = current;
        } else if current.sent_frame_count > self.sent_frame_count {
            self.overdue_check_count = self.overdue_check_count.saturating_add(1);
        }
    }

    fn is_silent(&self, connection: &Connection) -> bool {
        PROBE_INTERVAL * self.overdue_check_count > silence_limit(connection.rtt())
            && !self.has_advanced_to(&Self::of(connection))
    }
}

pub(super) struct IsolationDetector {
    node: NodeId,
    quorums: Quorums,
    watch: Watch,
    is_connected: Box<dyn Fn(NodeId) -> bool + Send + Sync>,
    connection_to: Box<dyn Fn(NodeId) -> Option<Connection> + Send + Sync>,
    acknowledgements: Mutex<BTreeMap<NodeId, Acknowledgements>>,
    /// Wakes the open calls after each check that finds a quorum missing.
    quorum_missing: Notify,
    open_call_count: AtomicUsize,
    call_opened: Notify,
    started_at: Instant,
}

/// Guard that keeps the detector checking while a call is open.
struct OpenCall<'a>(&'a IsolationDetector);

impl<'a> OpenCall<'a> {
    fn new(detector: &'a IsolationDetector) -> Self {
        if detector.open_call_count.fetch_add(1, SeqCst) == 0 {
            detector.call_opened.notify_one();
        }
        Self(detector)
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.open_call_count.fetch_sub(1, SeqCst);
    }
}

impl IsolationDetector {
    /// Monitors the peers until `replica_ended` resolves.
    pub(super) fn start(
        quorums: Quorums,
        node: NodeId,
        endpoint: &Endpoint,
        watch: Watch,
        replica_ended: BoxFuture<'static, Result<(), String>>,
    ) -> Arc<Self> {
        let detector = Arc::new(Self {
            node,
            quorums,
            watch,
            is_connected: Box::new(endpoint.weak_is_connected()),
            connection_to: Box::new(endpoint.weak_connection()),
            acknowledgements: Mutex::default(),
            quorum_missing: Notify::new(),
            open_call_count: AtomicUsize::new(0),
            call_opened: Notify::new(),
            started_at: Instant::now(),
        });
        if detector.is_enabled() {
            let detector = Arc::clone(&detector);
            endpoint.spawn(async move {
                tokio::select! {
                    biased;
                    _ = replica_ended => {}
                    () = detector.monitor_peers() => {}
                }
            });
        }
        detector
    }

    pub(super) const fn is_enabled(&self) -> bool {
        !self.quorums.writes.is_empty()
    }

    pub(super) fn kind_of(&self, sequence: Sequence, body: &Bytes) -> CallKind {
        let is_query = || {
            kv::as_put(body).is_none()
                && matches!(
                    kv::decode(body.clone()),
                    Ok(Operation::Get { .. } | Operation::WhoLeads {})
                )
        };
        if self.quorums.is_key_value && sequence == Sequence(0) {
            // Registers keep no sessions, so opening one writes nothing.
            CallKind::Session
        } else if self.quorums.is_key_value && is_query() {
            CallKind::Read
        } else {
            CallKind::Write
        }
    }

    pub(super) fn lacks_quorum(&self, kind: CallKind) -> bool {
        let dependencies = match kind {
            CallKind::Read => &self.quorums.reads,
            CallKind::Write => &self.quorums.writes,
            CallKind::Session => {
                return self.lacks_quorum(CallKind::Read) && self.lacks_quorum(CallKind::Write);
            }
        };
        let is_reachable = |peer| peer == self.node || self.is_reachable(peer);
        // Shards that have leaders can serve: they may have one replica each, or other members by now.
        !dependencies.iter().all(|dependency| dependency.check(is_reachable).is_ok())
            && self.watch.status().leader.is_none()
    }

    fn is_reachable(&self, peer: NodeId) -> bool {
        match self.acknowledgements().get(&peer) {
            Some(acknowledgements) if acknowledgements.overdue_check_count > 0 => {
                (self.connection_to)(peer)
                    .is_some_and(|connection| !acknowledgements.is_silent(&connection))
            }
            // The usual case does not lock the connection.
            _ => (self.is_connected)(peer),
        }
    }

    fn acknowledgements(&self) -> MutexGuard<'_, BTreeMap<NodeId, Acknowledgements>> {
        self.acknowledgements.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the first connections of a node that has just started.
    pub(super) async fn wait_for_startup(&self, kind: CallKind) {
        while self.started_at.elapsed() < STARTUP_GRACE && self.lacks_quorum(kind) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for the response to a call, and abandons the call if its quorum is lost first.
    pub(super) async fn finish_call(&self, kind: CallKind, mut reply: Reply) -> Answer {
        let _open_call = OpenCall::new(self);
        let mut check_count = 0;
        loop {
            let quorum_missing = pin!(self.quorum_missing.notified());
            if let Either::Left((response, _)) = select(&mut reply, quorum_missing).await {
                return response;
            }
            check_count += 1;
            if self.lacks_quorum(kind) || PROBE_INTERVAL * check_count >= ONE_QUORUM_WAIT_MAX {
                return match kind {
                    CallKind::Read | CallKind::Session => Answer::Refused(Refusal::NotLeader(None)),
                    CallKind::Write => Answer::Unknown,
                };
            }
        }
    }

    /// Checks the peers on behalf of all open calls. An idle node sets no timer.
    async fn monitor_peers(&self) {
        loop {
            if self.open_call_count.load(SeqCst) == 0 {
                self.call_opened.notified().await;
            }
            sleep(PROBE_INTERVAL).await;
            for peer in &self.quorums.peers {
                if let Some(connection) = (self.connection_to)(*peer) {
                    self.acknowledgements()
                        .entry(*peer)
                        .and_modify(|acknowledgements| acknowledgements.check(&connection))
                        .or_insert_with(|| Acknowledgements::of(&connection));
                }
            }
            if self.lacks_quorum(CallKind::Write) || self.lacks_quorum(CallKind::Read) {
                self.quorum_missing.notify_waiters();
            }
        }
    }
}
