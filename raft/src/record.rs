//! The WAL records: the state that must survive a crash.

use alloc::boxed::Box;
use consensus_core::{Index, NodeId, codec, contract::replicated_log::Manifest, log::Run};

/// A WAL record. Every prefix of a node's records is a valid state.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Record {
    /// Forced. Losing it would allow a second vote in the same term [Ongaro14 §3.8]. Term and vote
    /// share one record, because a crash between two records would allow the same.
    HardState {
        /// The highest term seen.
        term: u64,
        /// The candidate that this node voted for in that term.
        vote: Option<NodeId>,
    },
    /// Forced. Truncates the log at the run's first index, then appends the run. Losing it would
    /// lose an acknowledged entry.
    Append {
        /// The entries.
        run: Run,
    },
    /// Lazy. Losing it only costs time, because a leader announces the commit index again.
    Commit {
        /// The commit index.
        index: Index,
    },
    /// Forced. The log starts after this snapshot, whose file is already complete, synced and
    /// verified.
    Snapshot {
        /// The snapshot's manifest.
        manifest: Box<Manifest>,
    },
}

codec! {
    Record version 1 {
        1 since 1 Control => HardState { term, vote },
        2 since 1 Log => Append { run },
        3 since 1 Control => Commit { index },
        4 since 1 Control => Snapshot { manifest },
    }
}
