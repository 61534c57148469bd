//! Snapshot commands and reports between a service and its driver. The service orders a snapshot to
//! be stored, sent or opened. The driver, which does all file and network I/O, executes the order
//! and reports the result.
//!
//! | order | the driver | and reports |
//! |---|---|---|
//! | [`SnapshotOrder::Keep`] | reads the snapshot while the service continues, writes it, and syncs the file and its directory | [`SnapshotReport::Kept`] or [`SnapshotReport::NotKept`] |
//! | [`SnapshotOrder::Send`] | transfers a copy to another node, separately from the protocol's messages | [`SnapshotReport::Progress`] on both nodes, then [`SnapshotReport::Received`] on the receiver or [`SnapshotReport::Failed`] on the sender |
//! | [`SnapshotOrder::Open`] | reads the bytes | [`SnapshotReport::Opened`], before any other input to this service |
//!
//! Snapshot data never passes through a protocol. A stored snapshot is retained until a newer one
//! is stored and recorded in the log. A snapshot that is received twice is stored once.

use crate::{
    Epoch, NodeId,
    contract::replicated_log::{Manifest, SnapshotId},
};
use alloc::boxed::Box;
use bytes::Bytes;
use core::fmt;

/// The bytes of a snapshot as a stream of chunks, so that writing or restoring it never needs the
/// whole snapshot in memory.
pub struct Chunks(Box<dyn Iterator<Item = Bytes> + Send>);

impl Chunks {
    /// Wraps an iterator of chunks.
    pub fn new<I>(chunks: I) -> Self
    where
        I: IntoIterator<Item = Bytes>,
        I::IntoIter: Send + 'static,
    {
        Self(Box::new(chunks.into_iter()))
    }
}

impl Iterator for Chunks {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        self.0.next()
    }
}

impl fmt::Debug for Chunks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Chunks")
    }
}

/// The cost in disk space of [shortening the log](super::Service::shorten_log) now.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Compaction {
    /// The service writes a snapshot file.
    #[non_exhaustive]
    Snapshot {
        /// The size of the last snapshot.
        state_bytes: u64,
        /// By how much the state may have grown since: the size of the commands applied.
        growth_bytes: u64,
        /// Whether a snapshot is being written.
        is_running: bool,
    },
    /// The service writes a checkpoint into the log.
    #[non_exhaustive]
    Checkpoint {
        /// The size of the checkpoint.
        state_bytes: u64,
        /// By how much the checkpoint would shorten the log.
        obsolete_bytes: u64,
    },
}

/// A snapshot command from a service to its driver.
#[derive(Debug)]
pub enum SnapshotOrder {
    /// Write this snapshot to disk. It must be durable before it is reported as stored.
    Keep {
        /// The snapshot's metadata. The size is not known yet and is filled in by the report.
        manifest: Manifest,
        /// The snapshot's bytes, in order.
        chunks: Chunks,
    },
    /// Send a copy of a stored snapshot to another node.
    Send {
        /// The receiver.
        to: NodeId,
        /// The epoch of the sending leader. A snapshot from a later leader takes priority.
        epoch: Epoch,
        /// The snapshot to send.
        manifest: Manifest,
    },
    /// Read a stored snapshot.
    Open {
        /// The snapshot to read.
        manifest: Manifest,
    },
}

/// A driver's report to its service.
#[derive(Debug)]
pub enum SnapshotReport {
    /// The snapshot is complete and durable on this node.
    Kept(Manifest),
    /// The snapshot could not be written, perhaps because the disk is full. Earlier snapshots are
    /// unaffected.
    NotKept(SnapshotId),
    /// A snapshot from another node is complete, verified and durable on this node.
    Received {
        /// The sender.
        from: NodeId,
        /// The received snapshot.
        manifest: Manifest,
    },
    /// A snapshot transfer has made progress.
    Progress {
        /// The node at the other end.
        peer: NodeId,
        /// The snapshot.
        id: SnapshotId,
        /// The number of bytes transferred so far.
        bytes: u64,
    },
    /// The transfer failed. Also reported a few seconds after a successful transfer, so that the
    /// protocol checks whether the receiver has acted on the snapshot.
    Failed {
        /// The receiver.
        peer: NodeId,
        /// The snapshot.
        id: SnapshotId,
    },
    /// A stored snapshot was opened.
    Opened {
        /// The opened snapshot.
        manifest: Manifest,
        /// The snapshot's bytes, in order.
        chunks: Chunks,
    },
}
