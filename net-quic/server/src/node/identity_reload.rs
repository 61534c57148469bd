//! Reloads the certificate, key, trusted CAs and revocation lists of a running node.
//!
//! A reload follows SIGHUP, or a change of the file that one of the paths resolves to. Kubernetes
//! updates a mounted Secret in the second way: it swaps one symbolic link, and so publishes all
//! files atomically. Files that are overwritten wait for the signal, because only their writer
//! knows when the set is complete.

use super::{config::IdentityFiles, revocation};
use consensus_core::{platform, runtime::Runnable};
use net_quic::{Identity, IdentityWatcher, node::RunningNode};
use std::time::Duration;

/// How often the paths are resolved.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks the identity files of a node.
pub(super) struct IdentityReloader {
    files: IdentityFiles,
    watcher: IdentityWatcher,
}

impl IdentityReloader {
    /// Call this before the files are first read, so that a change during the start is noticed.
    pub(super) fn new(files: IdentityFiles) -> Self {
        let mut watcher = new_watcher(files.clone());
        watcher.mark_read();
        Self { files, watcher }
    }

    /// Reloads if a link has been swapped or a retry is due.
    pub(super) async fn poll<A: Runnable>(&mut self, node: &RunningNode<A>) {
        if self.watcher.is_relinked().await {
            self.reload(node, None).await;
        } else if self.watcher.retry_in() == Some(Duration::ZERO) {
            self.try_reload(node).await;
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
        self.watcher = new_watcher(self.files.clone());
        self.try_reload(node).await;
    }

    async fn try_reload<A: Runnable>(&mut self, node: &RunningNode<A>) {
        let files = self.files.clone();
        let result = match self.watcher.read(move || files.load()).await {
            Ok(identity) => {
                let reload_result = node.reload_if_accepted(&identity).await;
                reload_result.map(|()| log_success(&identity))
            }
            Err(error) => Err(error),
        };
        // A wrong file must not stop a running node.
        if let Some(error) = self.watcher.record(result) {
            tracing::error!("the old identity stays in use: {error}");
        }
    }
}

fn new_watcher(files: IdentityFiles) -> IdentityWatcher {
    IdentityWatcher::new(move || {
        let paths = [&files.certificate, &files.key, &files.authority];
        let linked_crl_path = revocation::symlinked_crl_file(&files.authority);
        let paths = paths.into_iter().chain(&files.revoked).cloned();
        paths.chain(linked_crl_path).collect()
    })
}

fn log_success(identity: &Identity) {
    let remaining_validity = identity.name().not_after.duration_since(platform::wall_clock());
    let remaining_days = remaining_validity.unwrap_or_default().as_secs() / (24 * 3600);
    let revocation_note = match identity.revoked().is_empty() {
        true => ", and there is no revocation list",
        false => ", and revoked certificates are rejected",
    };
    // The operator may have renewed another copy, or have put the list in another directory.
    tracing::warn!(
        "the files of the identity were read again: the certificate is valid for {remaining_days} days{revocation_note}"
    );
    // A new list applies even if it revokes the certificate that is in use.
    if let Err(error) = identity.verify() {
        tracing::error!("peers reject this node: {error}");
    }
}
