//! Commands that a host proposes to its group.

use crate::{Boot, Lsn, NodeId, codec};
use bytes::Bytes;

/// A command in the group's log. Every replica applies the same commands in the same order, and so
/// has the same copy of the hosted node's disk.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Command {
    /// A leader becomes the host. This starts the hosted node's next incarnation (`run`) and ends
    /// all earlier ones. An incarnation's number is the count of these commands in the log.
    Begin {
        /// The machine of the new host.
        node: NodeId,
        /// That machine's own incarnation.
        boot: Boot,
        /// The attempt number within the machine's incarnation.
        attempt: u64,
    },
    /// A record of the hosted node. Takes effect only if `run` is the latest incarnation and
    /// `previous` is the last record that took effect.
    Write {
        /// The incarnation that wrote the record.
        run: Boot,
        /// The preceding record. A log with a gap would not be a valid state.
        previous: Lsn,
        /// The record's LSN.
        lsn: Lsn,
        /// The record.
        record: Bytes,
    },
    /// Releases the hosted node's records before `before`. Takes effect only if `run` is the latest
    /// incarnation.
    Release {
        /// The incarnation that releases the records.
        run: Boot,
        /// The oldest record to keep.
        before: Lsn,
    },
}

codec! {
    Command version 1 {
        1 since 1 Log => Begin { node, boot, attempt },
        2 since 1 Log => Write { run, previous, lsn, record },
        3 since 1 Log => Release { run, before },
    }
}
