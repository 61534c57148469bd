//! The WAL records: the state that must survive a crash.

use alloc::boxed::Box;
use consensus_core::{Ballot, Index, codec, contract::replicated_log::Manifest, log::Run};

/// A WAL record. Every prefix of a node's records is a valid state.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Record {
    /// Forced. Losing it would let this node accept a value under an older ballot after telling a
    /// newer leader that it had accepted none [Lamport01 §2.2].
    Promised {
        /// No lower ballot is promised or accepted from now on.
        ballot: Ballot,
    },
    /// Forced. Losing it would lose one vote of a quorum that may have chosen a value. Also implies
    /// a promise of its ballot.
    Accepted {
        /// The ballot under which the entries were accepted.
        ballot: Ballot,
        /// The entries. Their epoch is the ballot that first proposed them.
        run: Run,
    },
    /// Lazy. Chosen entries that extend this node's chosen prefix. Losing them only costs time,
    /// because other nodes resend them.
    Learned {
        /// The entries.
        run: Run,
    },
    /// Lazy. All slots up to `through` are chosen, and this node holds the chosen values. Losing it
    /// only costs time. Forced when a new configuration takes effect, because a removed disk may be
    /// replaced once enough nodes have reported that they know of the change.
    Chosen {
        /// The last slot of the chosen prefix.
        through: Index,
    },
    /// Lazy. A rewritten copy of an earlier [`Accepted`](Self::Accepted), whose ballot may be lower
    /// than the promise at that point in the WAL. Still read, but no longer written.
    Kept {
        /// The ballot under which the entries were accepted.
        ballot: Ballot,
        /// The entries.
        run: Run,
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
        1 since 1 Control => Promised { ballot },
        2 since 1 Log => Accepted { ballot, run },
        3 since 1 Log => Learned { run },
        4 since 1 Control => Chosen { through },
        5 since 1 Control => Snapshot { manifest },
        6 since 1 Log => Kept { ballot, run },
    }
}
