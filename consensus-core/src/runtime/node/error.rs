//! Why a node did not start or has stopped.

use crate::{DecodeError, Lsn, NodeId, RecoverError, service::Applying, storage::DiskFailure};
use alloc::string::String;
use core::time::Duration;

/// Why a node did not start or has stopped.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The options are invalid for these members.
    #[error("the configuration of node {node} is not valid: {reason}")]
    Config {
        /// The node.
        node: NodeId,
        /// A message for the operator.
        reason: String,
    },
    /// A record has a valid checksum but cannot be decoded: the log belongs to another protocol or
    /// a newer version. Nothing was changed.
    #[error("record {lsn} of the log cannot be decoded: {source}")]
    Record {
        /// The record.
        lsn: Lsn,
        /// The decoding error.
        source: DecodeError,
    },
    /// No valid state can be recovered from the log. Nothing was changed.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// The disk failed, so the state in this process can no longer be trusted.
    #[error(transparent)]
    Disk(#[from] DiskFailure),
    /// The snapshot that the log depends on cannot be restored. The reason names the file and the
    /// remedy. Nothing was changed.
    #[error("the state cannot be restored: {reason}")]
    Restore {
        /// A message for the operator.
        reason: String,
    },
    /// The service has found that its state cannot be trusted. The reason names the state and the
    /// remedy.
    #[error("{reason}")]
    #[non_exhaustive]
    State {
        /// A message for the operator.
        reason: String,
    },
    /// The application panicked while applying a command. The disk is intact. If the application
    /// stores its own state and that storage is full or failing, fix it and restart the node.
    /// Otherwise every node fails at this committed command on every start: deploy a program that
    /// applies it without panicking.
    #[error(
        "the application panicked at entry {} of the log (epoch {}, call {} of client {}, {} bytes): {reason}; if that is \
         a full or failing disk, fix it and restart the node; otherwise every node and every start fails \
         at this entry: look at it with `consensus-node wal DIR --entry {}`, and deploy a program that can apply it",
        entry.index, entry.epoch, entry.sequence, entry.client, entry.bytes, entry.index
    )]
    Apply {
        /// The command.
        entry: Applying,
        /// The panic message.
        reason: String,
    },
    /// The application did not return when the node was stopped. Its open calls completed as
    /// *unknown*, and the disk is intact. Its thread runs until the process exits, and may still
    /// modify state that the application stores itself. Call [`std::process::exit`], because
    /// dropping the tokio runtime would wait for the thread.
    #[error(
        "the application has not returned for {waited:?}, and the node has stopped without it: exit this process before you \
         start the node again"
    )]
    Hangs {
        /// How long the node has waited for it.
        waited: Duration,
    },
    /// A bug: an invariant of the protocol or the service was violated, and the node has stopped.
    /// Its disk is intact, and the panic message is on standard error.
    #[error("the {task} task panicked")]
    Panicked {
        /// The task whose code panicked.
        task: &'static str,
    },
}
