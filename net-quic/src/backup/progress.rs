//! Progress reports of a backup.

use super::BackupError;
use consensus_core::{GroupId, NodeId};
use std::{fmt, panic::AssertUnwindSafe, sync::Arc};

/// The current step of a backup. `Display` describes it for an operator.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum BackupProgress<'a> {
    /// Asking a leader which writes have been acknowledged.
    AwaitingLeader,
    /// The source node is catching up and writing its snapshot.
    Preparing(NodeId),
    /// Copying a snapshot. The count starts at zero again with each source node.
    #[non_exhaustive]
    Copying {
        /// The source node.
        node: NodeId,
        /// The bytes copied so far.
        bytes: u64,
        /// The size of the snapshot.
        total: u64,
    },
    /// Copying the keys of shards, whose total size is unknown.
    #[non_exhaustive]
    CopyingShards {
        /// The bytes copied so far.
        bytes: u64,
    },
    /// The source node is unreachable or behind, and the backup is waiting for it.
    Stalled(NodeId, &'a BackupError),
    /// The source node has failed. The backup starts again from another node.
    SourceFailed(NodeId, &'a BackupError),
    /// The cut across shards was rejected, or lost in an election. The backup starts again.
    CutLost,
    /// Reading the finished file back.
    Verifying,
    /// Asking the nodes for their groups.
    ListingGroups,
    /// The following steps belong to this group.
    #[non_exhaustive]
    Group {
        /// The group.
        group: GroupId,
        /// The number of groups that have been copied.
        done: usize,
        /// The number of groups in the backup.
        total: usize,
    },
    /// The shards are finishing their open transactions, so that all can be read at one moment.
    AwaitingCut,
}

/// Receives progress reports.
pub(super) type Observer<'a> = &'a (dyn Fn(BackupProgress<'_>) + Sync);

type Callback = dyn Fn(BackupProgress<'_>) + Send + Sync;

/// The observer in the options of a backup, with the traits that those options were released with.
#[derive(Clone, Default)]
pub(super) struct Reporter(Option<Arc<AssertUnwindSafe<Box<Callback>>>>);

impl Reporter {
    pub(super) fn new(callback: impl Fn(BackupProgress<'_>) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(AssertUnwindSafe(Box::new(callback)))))
    }

    pub(super) fn report(&self, step: BackupProgress<'_>) {
        if let Some(callback) = &self.0 {
            (callback.0)(step);
        } else if let BackupProgress::SourceFailed(..) | BackupProgress::CutLost = step {
            tracing::warn!("backup: {step}");
        }
    }
}

impl PartialEq for Reporter {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }
}

impl Eq for Reporter {}

impl fmt::Debug for Reporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reporter")
    }
}

impl fmt::Display for BackupProgress<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        match *self {
            Self::AwaitingLeader => write!(f, "waiting for a leader"),
            Self::Preparing(node) => write!(f, "node {node} is writing a snapshot"),
            Self::Copying { node, bytes, total } => {
                let (copied_mib, total_mib) = (mib(bytes), mib(total));
                write!(f, "copied {copied_mib:.1} of {total_mib:.1} MiB from node {node}")
            }
            Self::CopyingShards { bytes } => write!(f, "copied {:.1} MiB", mib(bytes)),
            Self::Stalled(node, error) => write!(f, "waiting for node {node}: {error}"),
            Self::SourceFailed(node, error) => {
                write!(f, "node {node} failed, trying another node: {error}")
            }
            Self::AwaitingCut => write!(f, "waiting for the shards' leaders and open transactions"),
            Self::CutLost => write!(f, "the shards could not be read at one moment, retrying"),
            Self::Verifying => write!(f, "verifying the file"),
            Self::ListingGroups => write!(f, "asking the nodes for their groups"),
            Self::Group { group, done, total } => {
                write!(f, "group {group} ({} of {total})", done + 1)
            }
        }
    }
}
