//! Errors from storing and reading snapshots. Each names the file and, where there is one, the
//! remedy.

use crate::contract::replicated_log::SnapshotId;
use std::{format, io, path::PathBuf, string::String, string::ToString};

/// An error concerning a snapshot file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The file does not exist: it was deleted or never stored here.
    #[error(
        "{} holds no snapshot {:032x}, on which the log depends; put the file back, or let the node rejoin as a new one",
        dir.display(),
        id.0
    )]
    Missing {
        /// The snapshot directory.
        dir: PathBuf,
        /// The missing snapshot.
        id: SnapshotId,
    },
    /// The file is corrupt. It is never restored or sent, and is deleted only once the log depends
    /// on a newer snapshot.
    #[error(
        "{} is damaged at byte {offset}: {what}; restore the file, or let the node rejoin as a new one",
        file.display()
    )]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The byte offset of the corruption.
        offset: u64,
        /// A description of the corruption.
        what: &'static str,
    },
    /// The file belongs to another cluster.
    #[error(
        "{} belongs to cluster {found}, not {expected}; put the right file back",
        file.display()
    )]
    Foreign {
        /// The file.
        file: PathBuf,
        /// This node's cluster.
        expected: String,
        /// The cluster named in the file.
        found: String,
    },
    /// The write was cancelled. No partial file is left.
    #[error("{} was not finished: its node has stopped", file.display())]
    Stopped {
        /// The file.
        file: PathBuf,
    },
    /// The file was written by a newer release.
    #[error(
        "{} has format version {found}, this build reads up to {known}; use a newer build",
        file.display()
    )]
    Version {
        /// The file.
        file: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest format version that this build can read.
        known: u32,
    },
    /// An I/O operation failed.
    #[error("{operation} of {} failed: {reason}", file.display())]
    Io {
        /// The operation, such as `write` or `sync`.
        operation: &'static str,
        /// The file.
        file: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
    /// The file is [not self-contained](SnapshotId::is_self_contained), so it is no backup.
    #[error(
        "{} is valid only with its node's log and state on disk; use a backup",
        file.display()
    )]
    NotSelfContained {
        /// The file.
        file: PathBuf,
    },
}

impl SnapshotError {
    /// Describes the problem without the remedy, which applies only when it keeps a node from
    /// starting.
    #[must_use]
    pub fn problem(&self) -> String {
        match self {
            Self::Missing { dir, id } => {
                format!("{} holds no snapshot {:032x}", dir.display(), id.0)
            }
            Self::Damaged { file, offset, what } => {
                format!("{} is damaged at byte {offset}: {what}", file.display())
            }
            other => other.to_string(),
        }
    }
}

/// For `map_err`: wraps the error of a failed `operation` on `file`.
pub(super) fn io_error(
    operation: &'static str,
    file: impl Into<PathBuf>,
) -> impl FnOnce(io::Error) -> SnapshotError {
    let file = file.into();
    move |error| SnapshotError::Io { operation, file, reason: error.to_string() }
}
