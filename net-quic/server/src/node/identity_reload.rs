//! Reloads the certificate, key, trusted CAs and revocation lists of a running node.
//!
//! A reload follows SIGHUP, or a change of the file that one of the paths resolves to. Kubernetes
//! updates a mounted Secret in the second way: it swaps one symbolic link, and so publishes all
//! files atomically. Files that are overwritten wait for the signal, because only their writer
//! knows when the set is complete.

use super::{blocking, config::IdentityFiles, revocation};
use consensus_core::{platform, runtime::Runnable};
use net_quic::{Identity, NetError, node::RunningNode};
use std::{fs, path::PathBuf, time::Duration};
use tokio::time::Instant;

/// How often the paths are resolved.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The delay before a failed reload is retried doubles up to this. A retry can succeed without any
/// change of the files: a peer may have learned the new CA, or the certificate may have become
/// valid.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// The file that each path resolves to, if any.
type Targets = Vec<Option<PathBuf>>;

/// Tracks the identity files of a node.
pub(super) struct IdentityReloader {
    files: IdentityFiles,
    /// The resolved paths at the last attempt to load the files.
    targets: Targets,
    /// `None` if the last reload succeeded.
    failure: Option<Failure>,
}

struct Failure {
    message: String,
    retry_at: Instant,
    delay: Duration,
}

impl IdentityReloader {
    /// Call this before the files are first read, so that a change during the start is noticed.
    pub(super) fn new(files: IdentityFiles) -> Self {
        Self {
            targets: targets(&files),
            files,
            failure: None,
        }
    }

    /// Reloads if a link has been swapped or a retry is due.
    pub(super) async fn poll<A: Runnable>(&mut self, node: &RunningNode<A>) {
        let retry_at = self.failure.as_ref().map(|failure| failure.retry_at);
        let files = self.files.clone();
        if blocking(move || targets(&files)).await != self.targets {
            self.reload(node, None).await;
        } else if retry_at.is_some_and(|at| at <= Instant::now()) {
            self.attempt(node).await;
        }
    }

    /// Reloads from `files`, or from the same paths as before. Logs the result.
    pub(super) async fn reload<A: Runnable>(
        &mut self,
        node: &RunningNode<A>,
        files: Option<&IdentityFiles>,
    ) {
        if let Some(files) = files {
            self.files.clone_from(files);
        }
        self.failure = None;
        self.attempt(node).await;
    }

    async fn attempt<A: Runnable>(&mut self, node: &RunningNode<A>) {
        let files = self.files.clone();
        let loaded;
        (self.targets, loaded) = blocking(move || load(&files)).await;
        let result = match loaded {
            Ok(identity) => {
                let reloaded = node.reload_if_accepted(&identity).await;
                reloaded.map(|()| log_success(&identity))
            }
            Err(error) => Err(error),
        };
        // A wrong file must not stop a running node.
        let previous = self.failure.take();
        self.failure = result.err().map(|error| failed(&error, previous));
    }
}

/// Reads one version of the files, even if a link is swapped meanwhile.
fn load(files: &IdentityFiles) -> (Targets, Result<Identity, NetError>) {
    loop {
        let before = targets(files);
        let loaded = files.load();
        if targets(files) == before {
            return (before, loaded);
        }
    }
}

fn targets(files: &IdentityFiles) -> Targets {
    let paths = [&files.certificate, &files.key, &files.authority];
    let linked = revocation::linked_file(&files.authority);
    let paths = paths.into_iter().chain(&files.revoked).chain(&linked);
    paths.map(|path| fs::canonicalize(path).ok()).collect()
}

/// Logs the error, unless the previous attempt had the same one, and schedules a retry.
fn failed(error: &NetError, previous: Option<Failure>) -> Failure {
    let message = error.to_string();
    if previous.as_ref().is_none_or(|old| old.message != message) {
        tracing::error!("the old identity stays in use: {message}");
    }
    let delay = previous.map_or(POLL_INTERVAL, |old| RETRY_DELAY_MAX.min(2 * old.delay));
    Failure {
        message,
        retry_at: Instant::now() + delay,
        delay,
    }
}

fn log_success(identity: &Identity) {
    let left = identity
        .name()
        .not_after
        .duration_since(platform::wall_clock());
    let days = left.unwrap_or_default().as_secs() / (24 * 3600);
    let revoked = match identity.revoked().is_empty() {
        true => ", and there is no revocation list",
        false => ", and revoked certificates are rejected",
    };
    // The operator may have renewed another copy, or have put the list in another directory.
    tracing::warn!(
        "the files of the identity were read again: the certificate is valid for {days} days{revoked}"
    );
    // A new list applies even if it revokes the certificate that is in use.
    if let Err(error) = identity.verify() {
        tracing::error!("peers reject this node: {error}");
    }
}
