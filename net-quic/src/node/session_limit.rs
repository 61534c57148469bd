//! Persists a group's original session limit in the file `sessions` of the data directory.
//!
//! Session expiry must be a function of the log alone. A node that replayed its log under a lower
//! limit would expire sessions that had survived, and reject commands that were applied and
//! acknowledged. Snapshots contain the limit; before the first snapshot, only this file does.
//!
//! A node that joins, or first starts after the others, has no file yet and asks its peers: see
//! [`SessionLimit`]. Once a replica's limit is final, it is compared with its peers' like any other
//! cluster setting.

use super::{
    StartError,
    directory::{DataDirectory, replace_file},
    durability::run_blocking,
};
use crate::{
    Endpoint,
    transport::snapshots::{LimitQuery, SessionLimit, SnapshotTransfers, blocking},
};
use consensus_core::{
    GroupId, Index, NodeId, StateMachine,
    platform::NodeBug,
    runtime::{Replica, ReplicaWatch},
    service::replicated_log::Limits,
    storage::wal::{FileSystem, OpenError},
};
use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;

const FILE: &str = "sessions";
const TEMP_FILE: &str = "sessions.new";
/// The file holds only two numbers.
const FILE_BYTES_MAX: u64 = 64;

/// The delay before retrying a failed write.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The number is written twice to detect corruption.
fn format_limit(sessions_max: usize) -> String {
    format!("{sessions_max} {sessions_max}\n")
}

fn parse(bytes: &[u8]) -> Option<usize> {
    let (first_copy, second_copy) = str::from_utf8(bytes).ok()?.trim_end().split_once(' ')?;
    (first_copy == second_copy).then(|| first_copy.parse().ok())?
}

/// The path of the file in the data directory `dir`.
pub(crate) fn file_path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

/// Reads the limit from a data directory. Returns `None` if it was never written.
///
/// # Errors
/// If the file is corrupt, or on an I/O error.
pub(crate) fn read(files: &dyn FileSystem, dir: &Path) -> io::Result<Option<usize>> {
    let bytes = match files.read(&file_path(dir), FILE_BYTES_MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == ErrorKind::FileTooLarge => Vec::new(),
        read_result => read_result?,
    };
    let damage_message = "it is damaged. It holds the group's session limit twice, such as `100000 100000`, and is the \
     same on every node: copy it from another one";
    let stored_limit =
        parse(&bytes).ok_or_else(|| io::Error::new(ErrorKind::InvalidData, damage_message))?;
    Ok(Some(stored_limit))
}

/// Durably writes the limit.
///
/// # Errors
/// On an I/O error.
pub(crate) fn write(files: &dyn FileSystem, dir: &Path, sessions_max: usize) -> io::Result<()> {
    replace_file(files, dir, (FILE, TEMP_FILE), format_limit(sessions_max).as_bytes())
}

/// A starting replica's session limit, which may still have to be learned and persisted.
pub(super) struct PendingLimit {
    limits: Limits,
    /// Shared with the service.
    limit: Arc<SessionLimit>,
    query: Option<LimitQuery>,
    /// The directory to write the limit to, if it has no file yet.
    save_directory: Option<DataDirectory>,
}

/// Creates a replica's service with the limit stored in `directory`, if any. A replica without records
/// asks the peers given by `limit_query` for the limit; with `None` it uses its own.
///
/// # Errors
/// If the stored limit cannot be read.
pub(super) async fn create_service<S: StateMachine + 'static>(
    directory: Option<DataDirectory>,
    limit_query: Option<LimitQuery>,
    node: NodeId,
    machine: S,
    mut limits: Limits,
) -> Result<(Replica<S>, ReplicaWatch, PendingLimit), StartError> {
    let mut save_directory = None;
    if let Some(directory) = directory {
        let read_task = run_blocking(move || match read(&*directory.files, &directory.dir) {
            Ok(stored_limit) => Ok((stored_limit, directory)),
            Err(source) => Err(StartError::Log(OpenError::Io {
                operation: "read",
                file: file_path(&directory.dir),
                source,
            })),
        });
        let (stored_limit, directory) = read_task.await?;
        if let Some(sessions_max) =
            stored_limit.filter(|_| !NodeBug::ForgottenSessionLimit.is_planted())
        {
            limits.sessions_max = original_limit(sessions_max, limits.sessions_max);
        } else {
            save_directory = Some(directory);
        }
    }
    let (replica, watch) = Replica::new(node, machine, limits);
    // An initial member reports its limit to peers only after the group has applied an entry under
    // it.
    let limit = SessionLimit::new(replica.sessions_max(), save_directory.is_none());
    if limit_query.is_none() {
        limit.accept_messages();
    }
    let pending_limit =
        PendingLimit { limits, limit: Arc::new(limit), query: limit_query, save_directory };
    Ok((replica, watch, pending_limit))
}

/// Returns the group's original limit, and warns if `configured_max` differs.
fn original_limit(sessions_max: usize, configured_max: usize) -> usize {
    if sessions_max != configured_max {
        tracing::warn!(
            "`sessions_max` stays {sessions_max}, the group's original limit: changing it to \
             {configured_max} could lose acknowledged commands"
        );
    }
    sessions_max
}

impl PendingLimit {
    pub(super) fn limit(&self) -> Arc<SessionLimit> {
        Arc::clone(&self.limit)
    }

    pub(super) fn announcer(&self) -> Announcer {
        Announcer(self.limit())
    }

    /// Learns the limit if necessary, and persists it. A node's own limit is persisted only once an
    /// entry has been applied; until then an initial member may restart with another.
    pub(super) fn resolve_and_persist(
        self,
        transfers: Option<&Arc<SnapshotTransfers>>,
        watch: &ReplicaWatch,
    ) {
        let Some(transfers) = transfers.map(Arc::clone) else {
            return;
        };
        transfers.register_limit(self.limit());
        let Some(directory) = self.save_directory else {
            return;
        };
        let (limit, configured_max, watch) = (self.limit, self.limits.sessions_max, watch.clone());
        let limit_query = self.query.filter(|_| !limit.is_open());
        let spawner = Arc::clone(&transfers);
        spawner.spawn(async move {
            let write_job = |sessions_max| {
                let (transfers, directory) = (Arc::clone(&transfers), directory.clone());
                move || transfers.write(|_| write(&*directory.files, &directory.dir, sessions_max))
            };
            if let Some(limit_query) = limit_query {
                let peer_limit = tokio::select! {
                    reported_limit = transfers.query_limit(&limit, limit_query) => reported_limit,
                    // The only member of a group makes progress without any peer.
                    _ = watch.wait_until_applied(Index(1)) => None,
                };
                if let Some(sessions_max) = peer_limit {
                    // Persist before the first entry arrives. After a crash, a node with records
                    // would no longer know that it has to ask.
                    if retry_write(write_job(original_limit(sessions_max, configured_max))).await {
                        limit.adopt(sessions_max);
                    }
                    return;
                }
                limit.accept_messages();
            }
            // Read the limit only afterwards: a restored snapshot replaces it with the group's.
            if watch.wait_until_applied(Index(1)).await.is_none() {
                return;
            }
            limit.confirm();
            retry_write(write_job(limit.max())).await;
        });
    }
}

/// Adds the limit to the settings that are compared with other nodes.
pub(super) struct Announcer(Arc<SessionLimit>);

impl Announcer {
    /// Announces the limit as soon as the replica can no longer adopt another one.
    pub(super) fn start(self, endpoint: &Endpoint, group: GroupId, watch: &ReplicaWatch) {
        let (Self(limit), watch) = (self, watch.clone());
        let settings = Arc::clone(endpoint.cluster_settings());
        endpoint.spawn(async move {
            let announce = || settings.add(group, "sessions_max", limit.max().to_string());
            let first_apply = watch.wait_until_applied(Index(1));
            tokio::pin!(first_apply);
            if !limit.is_known() {
                // A blank replica announces the limit that it proceeds with. If that differs from
                // the group's, the replica stays blank and can be restarted with another.
                tokio::select! {
                    () = limit.wait_until_open() => announce(),
                    progress = &mut first_apply => return progress.map_or((), |_| announce()),
                }
            }
            // A snapshot that is restored first replaces the limit with the group's.
            if first_apply.await.is_some() {
                announce();
            }
        });
    }
}

/// Retries `write` until it succeeds. Returns false if the replica stops first, which `write`
/// signals with `None`.
async fn retry_write(write: impl Fn() -> Option<io::Result<()>> + Clone + Send + 'static) -> bool {
    let mut has_warned = false;
    loop {
        match blocking(write.clone()).await {
            None => return false,
            Some(Ok(())) => return true,
            Some(Err(error)) if !has_warned => {
                has_warned = true;
                tracing::warn!(
                    "cannot store the session limit, retrying; do not change `sessions_max` until \
                     this succeeds: {error}"
                );
            }
            Some(Err(_)) => {}
        }
        sleep(WRITE_RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    /// A joining node accepts no messages until then, because it could restart with another limit.
    #[tokio::test(start_paused = true)]
    async fn limit_is_written_again_after_a_disk_error() {
        let attempt_count = Arc::new(AtomicU32::new(0));
        let attempt_counter = Arc::clone(&attempt_count);
        let write = move || match attempt_counter.fetch_add(1, Relaxed) {
            0 | 1 => Some(Err(ErrorKind::StorageFull.into())),
            2 => Some(Ok(())),
            _ => None,
        };
        assert!(retry_write(write.clone()).await);
        assert_eq!(attempt_count.load(Relaxed), 3);
        assert!(!retry_write(write).await, "its replica has ended");
    }

    #[test]
    fn a_damaged_limit_is_rejected() {
        assert_eq!(parse(format_limit(100_000).as_bytes()), Some(100_000));
        for damaged_text in ["", "2", "100000 100001\n", "100000 10", "x x\n"] {
            assert_eq!(parse(damaged_text.as_bytes()), None, "{damaged_text}");
        }
    }
}
