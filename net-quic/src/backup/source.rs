//! Copies a log backup from a source node, and moves to another node when the source fails.

use super::{
    Backup, BackupError, BackupOptions, BackupProgress, RESPONSE_TIMEOUT, RETRY_DELAY,
    SnapshotError, progress::Observer, source_status, target::AsyncTarget, throttle,
};
use crate::transport::call::ClientRequest;
use crate::{CallError, Client, status::NodeStatus};
use bytes::Bytes;
use consensus_core::{
    Decoder, Field, Index, NodeId, contract::replicated_log::Manifest, platform::NodeBug,
};
use std::{
    collections::BTreeSet,
    pin::{Pin, pin},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Bytes per read request.
const CHUNK_BYTES: u32 = 1 << 20;
/// How often the status of the source is checked.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A source that is unreachable or stuck for this long is replaced, if another node is available.
/// A shorter outage, such as a reconnect, is cheaper to wait out than a new snapshot.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The nodes whose last status request got no response. A backup of many groups would otherwise
/// wait for such a node once per group.
#[derive(Default)]
pub(super) struct UnresponsiveNodes(Mutex<BTreeSet<NodeId>>);

impl UnresponsiveNodes {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.lock().contains(&node)
    }

    /// Records the result of a request to `node`. A rejection is a response.
    pub(super) fn record_result<T>(&self, node: NodeId, result: &Result<T, CallError>) {
        match result {
            Ok(_) | Err(CallError::Denied(_)) => self.lock().remove(&node),
            Err(_) => self.lock().insert(node),
        };
    }
}

/// The backup of one group, across all its source nodes.
pub(super) struct Download<'a> {
    pub(super) client: &'a Client,
    pub(super) options: &'a BackupOptions,
    pub(super) observer: Observer<'a>,
    pub(super) unresponsive_nodes: &'a UnresponsiveNodes,
    /// The backup has to cover this index.
    pub(super) min_index: Index,
    /// Nodes that have been the source, including the current one.
    pub(super) tried_nodes: BTreeSet<NodeId>,
}

impl Download<'_> {
    /// Appends the group's snapshot to `target`, whose length is `start_offset`, and verifies it. Returns
    /// it and the new length. Tries each node at most once, and returns the error of the last one
    /// if all fail.
    pub(super) async fn run(
        mut self,
        target: &AsyncTarget,
        start_offset: u64,
    ) -> Result<(Backup, u64), BackupError> {
        let mut node = match self.options.node {
            Some(node) => node,
            None => self.best_source().await.ok_or(BackupError::NoLeader)?,
        };
        loop {
            self.tried_nodes.insert(node);
            let error = match self.download_from(node, target, start_offset).await {
                Err(error) if is_fault_of_source(&error) => error,
                result => return result,
            };
            if NodeBug::SingleBackupSource.is_planted() {
                return Err(error);
            }
            let Some(next_node) = self.next_source().await else {
                return Err(error);
            };
            (self.observer)(BackupProgress::SourceFailed(node, &error));
            // Snapshots of two nodes differ, so the copy cannot resume.
            target.run_blocking(move |target| target.truncate(start_offset)).await?;
            node = next_node;
        }
    }

    async fn download_from(
        &self,
        node: NodeId,
        target: &AsyncTarget,
        start_offset: u64,
    ) -> Result<(Backup, u64), BackupError> {
        let (client, min_index) = (self.client, self.min_index);
        let mut abandon_signal = pin!(self.until_abandoned(node));
        (self.observer)(BackupProgress::Preparing(node));
        let snapshot_request = |id| ClientRequest::KeepBackup { id, from: min_index };
        let manifest = tokio::select! {
            biased;
            manifest = client.request_backup(node, self.options.patience, snapshot_request) => manifest?,
            error = &mut abandon_signal => return Err(error),
        };
        let manifest = Manifest::take(&mut Decoder::new(manifest));
        let manifest = manifest.map_err(|_| BackupError::Nonsense(node))?;
        let read_chunk = |offset, timeout| {
            let read_request = move |id| ClientRequest::ReadBackup {
                id,
                snapshot: manifest.id,
                offset,
                bytes: CHUNK_BYTES,
            };
            client.request_backup(node, timeout, read_request)
        };
        let (source, options) = ((node, manifest.size), self.options);
        let end_offset = start_offset
            + copy_chunks(target, source, options, self.observer, abandon_signal, read_chunk)
                .await?;
        (self.observer)(BackupProgress::Verifying);
        let backup =
            target.run_blocking(move |target| target.read_snapshot(start_offset..end_offset));
        Ok((backup.await?, end_offset))
    }

    /// Completes when `node` has been unreachable or stuck for too long and has a replacement.
    async fn until_abandoned(&self, node: NodeId) -> BackupError {
        let mut health = SourceHealth::new(node, self.min_index);
        loop {
            sleep(HEALTH_CHECK_INTERVAL).await;
            let status = self.client.status(node, RESPONSE_TIMEOUT).await;
            self.unresponsive_nodes.record_result(node, &status);
            let Some((error, stalled_since)) = health.check(status) else {
                continue;
            };
            (self.observer)(BackupProgress::Stalled(node, &error));
            if stalled_since.elapsed() >= STALL_TIMEOUT && self.next_source().await.is_some() {
                return error;
            }
        }
    }

    /// The next source. `None` if the caller has named the source, or no other node responds.
    async fn next_source(&self) -> Option<NodeId> {
        match self.options.node {
            Some(_) => None,
            None => self.best_source().await,
        }
    }

    /// Picks the most up-to-date follower with disk space among the untried nodes, or else the
    /// leader.
    pub(super) async fn best_source(&self) -> Option<NodeId> {
        let untried_nodes = self.client.nodes().filter(|node| !self.tried_nodes.contains(node));
        let (last_resort_nodes, responsive_nodes): (Vec<_>, _) =
            untried_nodes.partition(|node| self.unresponsive_nodes.contains(*node));
        match self.best_of(responsive_nodes).await {
            None => self.best_of(last_resort_nodes).await,
            best_node => best_node,
        }
    }

    async fn best_of(&self, nodes: Vec<NodeId>) -> Option<NodeId> {
        let statuses =
            nodes.into_iter().map(|node| self.client.fetch_status(node, self.unresponsive_nodes));
        let statuses = futures_util::future::join_all(statuses).await;
        // A node of release 0.1.0 can only reject the request. Its advice to upgrade is useful as
        // the first error, but must not replace the error of another node.
        let statuses = statuses.into_iter().flatten().flatten();
        let usable_statuses =
            statuses.filter(|status| status.reports_version || self.tried_nodes.is_empty());
        let best_status = usable_statuses.max_by_key(|status| {
            (status.reports_version, !status.disk_full, !status.is_leader, status.applied)
        });
        best_status.map(|status| status.node)
    }
}

/// Whether another node may succeed where this error occurred. Local errors would recur.
const fn is_fault_of_source(error: &BackupError) -> bool {
    matches!(
        error,
        BackupError::Call(_)
            | BackupError::Nonsense(_)
            | BackupError::Behind(_)
            | BackupError::Snapshot(SnapshotError::Damaged { .. })
    )
}

/// Detects a stalled source by comparing its consecutive statuses.
struct SourceHealth {
    node: NodeId,
    min_index: Index,
    /// The applied index and the received snapshot bytes in the last status.
    last_position: Option<(u64, u64)>,
    stalled_since: Option<Instant>,
}

impl SourceHealth {
    const fn new(node: NodeId, min_index: Index) -> Self {
        Self { node, min_index, last_position: None, stalled_since: None }
    }

    /// Returns why and since when the source is stalled, if it is.
    fn check(&mut self, status: Result<NodeStatus, CallError>) -> Option<(BackupError, Instant)> {
        let error = match status {
            // The connection is alive. On a slow link the status waits behind a chunk.
            Err(CallError::Timeout) => None,
            Err(error) => Some(error.into()),
            Ok(status) => source_status(self.node, &status).ok().flatten().and_then(|status| {
                let position = Some((status.applied, status.received_bytes));
                let has_progressed =
                    std::mem::replace(&mut self.last_position, position) != position;
                // A follower that is cut off from the leader would never reach the index.
                let is_stuck = status.applied < self.min_index.0 && !has_progressed;
                is_stuck.then_some(BackupError::Behind(self.node))
            }),
        };
        let stall_start = self.stalled_since.unwrap_or_else(Instant::now);
        self.stalled_since = error.is_some().then_some(stall_start);
        error.zip(self.stalled_since)
    }
}

/// Copies `total_bytes` bytes from `node`, unless `abandon_signal` completes first. `read_chunk(offset, timeout)`
/// fetches the next chunk. Returns the number of bytes copied.
async fn copy_chunks<R: Future<Output = Result<Bytes, CallError>>>(
    target: &AsyncTarget,
    (node, total_bytes): (NodeId, u64),
    options: &BackupOptions,
    observer: Observer<'_>,
    mut abandon_signal: Pin<&mut impl Future<Output = BackupError>>,
    read_chunk: impl Fn(u64, Duration) -> R,
) -> Result<u64, BackupError> {
    let report_progress =
        |bytes| observer(BackupProgress::Copying { node, bytes, total: total_bytes });
    let started_at = Instant::now();
    let (mut last_progress_at, mut copied_bytes) = (started_at, 0);
    report_progress(0);
    while copied_bytes < total_bytes {
        // A chunk may take minutes on a slow link. A lost connection fails the read immediately.
        let time_remaining = options.patience.saturating_sub(last_progress_at.elapsed());
        // Only the read is ever cancelled. A cancelled write could reach the file during the
        // next attempt.
        let chunk = tokio::select! {
            biased;
            error = &mut abandon_signal => return Err(error),
            chunk = read_chunk(copied_bytes, time_remaining.max(RETRY_DELAY)) => chunk,
        };
        match chunk {
            Ok(bytes) if bytes.is_empty() => return Err(BackupError::Nonsense(node)),
            Ok(bytes) => {
                copied_bytes += bytes.len() as u64;
                target.write(bytes).await?;
                last_progress_at = Instant::now();
                report_progress(copied_bytes);
            }
            Err(error @ CallError::Denied(_)) => return Err(error.into()),
            Err(error) if last_progress_at.elapsed() >= options.patience => {
                return Err(error.into());
            }
            // Retry: the file survives a reconnect or a restart of the node.
            Err(_) => sleep(RETRY_DELAY).await,
        }
        throttle(started_at, copied_bytes, options).await;
    }
    Ok(copied_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ClusterCa, Gateway, Limits, Role,
        client::connection::tests::{CLUSTER, bind},
        status::tests::replica_status,
    };
    use consensus_core::{ClientId, Sequence, service::Answer};

    #[tokio::test(start_paused = true)]
    async fn a_chunk_may_take_minutes_on_a_slow_link() {
        let directory = tempfile::tempdir().unwrap();
        let target =
            AsyncTarget::create(&directory.path().join("a.backup")).expect("nothing is there");
        let read_chunk = |_, timeout| async move {
            let arrival = sleep(Duration::from_secs(120));
            let arrival_result = tokio::time::timeout(timeout, arrival).await;
            arrival_result.map_err(|_| CallError::Timeout)?;
            Ok::<_, CallError>(Bytes::from_static(&[7; 10]))
        };
        let (options, never_cancelled) = (BackupOptions::default(), pin!(std::future::pending()));
        let copied_bytes =
            copy_chunks(&target, (NodeId(1), 30), &options, &|_| {}, never_cancelled, read_chunk)
                .await;
        assert_eq!(copied_bytes.expect("it has made progress all the time"), 30);
    }

    #[tokio::test(start_paused = true)]
    async fn a_source_is_stalled_while_it_is_unreachable_or_stuck_behind() {
        let mut health = SourceHealth::new(NodeId(2), Index(9));
        let status = |applied: u64, received_bytes: u64| {
            let snapshots = serde_json::json!({ "receiving": { "peer": 1, "bytes": received_bytes, "size": 200 } });
            let status =
                serde_json::json!({ "log": { "applied": applied }, "snapshots": snapshots });
            Ok(replica_status(&status))
        };
        let disconnected = || Err(CallError::Disconnected(NodeId(2)));
        // The seconds for which it has been stalled, with one check per second.
        for (status, expected_stall_seconds) in [
            (status(3, 0), None),
            (status(3, 0), Some(0)),
            (disconnected(), Some(1)),
            (status(3, 100), None),
            (status(4, 100), None),
            (Err(CallError::Timeout), None),
            (status(9, 100), None),
            (status(9, 100), None),
            (disconnected(), Some(0)),
            (disconnected(), Some(1)),
        ] {
            let stall = health.check(status.clone());
            let stalled_seconds = stall.map(|(_, since)| since.elapsed().as_secs());
            assert_eq!(stalled_seconds, expected_stall_seconds, "{status:?}");
            sleep(HEALTH_CHECK_INTERVAL).await;
        }
    }

    #[tokio::test]
    async fn each_node_is_tried_once_unless_a_source_is_specified() {
        /// Rejects backups, as a gateway does by default.
        struct NoBackups;
        impl Gateway for NoBackups {
            async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
                Answer::Done(Bytes::new())
            }
        }
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        let nodes = [1, 2, 3].map(|id| bind(id, ca.issue(Role::Node(NodeId(id))).unwrap()));
        let states = [("leader", false), ("follower", true), ("follower", false)];
        for (node, (role, disk_full)) in nodes.iter().zip(states) {
            let log = serde_json::json!({ "role": role, "applied": 7 });
            let status =
                serde_json::json!({ "version": "0.1.2", "disk_full": disk_full, "log": log });
            node.serve(NoBackups, move || replica_status(&status).to_json());
        }
        let addresses = nodes.iter().map(|node| node.local_address().unwrap());
        let addresses = (1..).map(NodeId).zip(addresses).collect();
        let identity = ca.issue(Role::Operator).unwrap();
        let operator = Client::connect(addresses, &identity, Limits::default(), None).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a.backup");
        for (node, expected_sources) in [(None, &[3, 1, 2][..]), (Some(NodeId(2)), &[2])] {
            let options = BackupOptions { node, ..BackupOptions::default() };
            let (sender, sources) = std::sync::mpsc::channel();
            let observe = move |progress: BackupProgress<'_>| {
                if let BackupProgress::Preparing(node) = progress {
                    sender.send(node.0).unwrap();
                }
            };
            let result = operator.backup(&file, &options.with_progress(observe)).await;
            let is_denied = matches!(result, Err(BackupError::Call(CallError::Denied(_))));
            assert!(is_denied, "{result:?}");
            assert_eq!(Vec::from_iter(sources.try_iter()), expected_sources);
            assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
        }
    }
}
