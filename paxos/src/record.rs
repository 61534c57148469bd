//! Log records of an acceptor. A proposer writes nothing: its ballots contain the durable
//! [`Boot`] number, so it cannot reuse a ballot after a restart.

use bytes::Bytes;
use consensus_core::{Ballot, Boot, NodeId, codec, contract::register::Instance};

/// A state change of an acceptor. Both kinds are forced to disk. Replay takes the maximum, so every
/// prefix of a log, and every log that repeats older records, yields a valid state.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Record {
    /// The acceptor rejects all ballots below `ballot`. If this record were lost, the acceptor
    /// could accept an older proposal after telling a newer proposer that it had accepted none, and
    /// two values could be chosen.
    Promised {
        /// The instance.
        instance: Instance,
        /// The promised ballot.
        ballot: Ballot,
    },
    /// The acceptor has accepted `value` under `ballot` and rejects all lower ballots. If this
    /// record were lost, a chosen value could be forgotten and another one chosen. One record
    /// covers both facts, because an acceptance without its promise would admit an older ballot.
    Accepted {
        /// The instance.
        instance: Instance,
        /// The accepted ballot.
        ballot: Ballot,
        /// The value.
        value: Bytes,
    },
}

impl Record {
    /// The incarnation of `node` that this record proves to have run on this disk.
    pub(crate) fn boot_of(&self, node: NodeId) -> Option<Boot> {
        let (Self::Promised { ballot, .. } | Self::Accepted { ballot, .. }) = self;
        (ballot.node == node).then_some(ballot.boot)
    }
}

codec! {
    Record version 1 {
        1 since 1 Log => Promised { instance, ballot },
        2 since 1 Log => Accepted { instance, ballot, value },
    }
}
