//! Reloads identity files for the server and for [`ClusterDir`](crate::ClusterDir), which decide
//! when to look at the files and which of their contents to apply.

use crate::{NetError, transport::snapshots::blocking};
use std::{fs, path::PathBuf, sync::Arc, time::Duration};
use tokio::time::Instant;

const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);

/// The delay before a failed reload is retried doubles up to this. A retry can succeed without any
/// change of the files: a peer may have learned the new CA, or the certificate may have become
/// valid.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

type ListPaths = dyn Fn() -> Vec<PathBuf> + Send + Sync;

/// Reads consistent versions of identity files, and schedules the retry of a failed reload.
pub struct IdentityWatcher {
    list_paths: Arc<ListPaths>,
    /// The files that the paths resolved to when they were last read.
    targets: Vec<Option<PathBuf>>,
    /// `None` if the last reload succeeded.
    failure: Option<Failure>,
}

struct Failure {
    message: String,
    retry_at: Instant,
    delay: Duration,
}

impl IdentityWatcher {
    /// Watches the files that `list_paths` lists.
    pub fn new(list_paths: impl Fn() -> Vec<PathBuf> + Send + Sync + 'static) -> Self {
        Self { targets: Vec::new(), list_paths: Arc::new(list_paths), failure: None }
    }

    /// Marks the current links as read, for a caller that is about to read the files itself. Blocks.
    pub fn mark_read(&mut self) {
        self.targets = resolve_symlinks(&*self.list_paths);
    }

    /// Whether a symbolic link was swapped since the files were last read.
    pub async fn is_relinked(&self) -> bool {
        let list_paths = Arc::clone(&self.list_paths);
        blocking(move || resolve_symlinks(&*list_paths)).await != self.targets
    }

    /// Runs `read` on a blocking thread, and again if a link was swapped meanwhile.
    pub async fn read<T: Send + 'static>(
        &mut self,
        read_files: impl Fn() -> T + Send + 'static,
    ) -> T {
        let list_paths = Arc::clone(&self.list_paths);
        let read_one_version = move || loop {
            let (targets_before, contents) = (resolve_symlinks(&*list_paths), read_files());
            if resolve_symlinks(&*list_paths) == targets_before {
                return (targets_before, contents);
            }
        };
        let (targets, contents) = blocking(read_one_version).await;
        self.targets = targets;
        contents
    }

    /// Records the result of a reload. Returns the error to log, unless it repeats the last one.
    pub fn record(&mut self, result: Result<(), NetError>) -> Option<NetError> {
        let (previous_failure, error) = (self.failure.take(), result.err()?);
        let message = error.to_string();
        let is_new_error =
            previous_failure.as_ref().is_none_or(|failure| failure.message != message);
        let delay = previous_failure
            .map_or(RETRY_DELAY_MIN, |failure| RETRY_DELAY_MAX.min(2 * failure.delay));
        self.failure = Some(Failure { message, retry_at: Instant::now() + delay, delay });
        is_new_error.then_some(error)
    }

    /// The time until the next retry, if the last reload failed.
    pub fn retry_in(&self) -> Option<Duration> {
        Some(self.failure.as_ref()?.retry_at - Instant::now())
    }
}

fn resolve_symlinks(list_paths: &ListPaths) -> Vec<Option<PathBuf>> {
    let resolve_target = |path| fs::canonicalize(path).ok();
    list_paths().into_iter().map(resolve_target).collect()
}
