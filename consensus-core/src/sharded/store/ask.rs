//! What machines say to each other for their clients: questions to the shard that is hosted elsewhere.

use super::{Item, Step};
use crate::{
    ClientId, Index, NodeId, Sequence, codec,
    contract::{
        atomic_commit::Transaction,
        replicated_log::{MemberChange, Membership},
    },
};
use alloc::vec::Vec;
use bytes::Bytes;

/// A question to a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Ask {
    /// These keys, as they are now.
    Read { keys: Vec<Bytes> },
    /// These keys, as `transaction` has read them under its locks. It has committed.
    Seen {
        transaction: Transaction,
        keys: Vec<Bytes>,
    },
    /// Coordinate this transaction. One without steps makes a cut of all shards.
    Transact {
        /// Tells the asking machine from what it was with an earlier disk, which may have had higher numbers.
        origin: u64,
        /// The client's call, as the asking machine numbers it. Of several questions about one call only the
        /// newest counts.
        call: u64,
        /// Zero: the client has no session. Then the machine stands in for it, as one client for each such call at a
        /// time, which `sequence` counts from 1. With a `sequence` of zero, the transaction only locks keys, and may be
        /// carried out again when it is repeated.
        client: ClientId,
        sequence: Sequence,
        /// For wait-die: it keeps its age when it is repeated.
        age: u64,
        steps: Vec<Step>,
    },
    /// The shard's members. Not answered while they are being changed.
    Members {},
    /// The same, and they are changed if they are those of the entry `since`.
    Change { since: Index, change: MemberChange },
    /// The next keys of a cut.
    Scan {
        cut: Transaction,
        after: Option<Bytes>,
        bytes: u32,
    },
}

codec! {
    Ask version 1 {
        1 since 1 Log => Read { keys },
        2 since 1 Log => Transact { origin, call, client, sequence, age, steps },
        3 since 1 Log => Seen { transaction, keys },
        4 since 1 Log => Members {},
        5 since 1 Log => Change { since, change },
        6 since 1 Log => Scan { cut, after, bytes },
    }
}

/// The answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Reply {
    /// `locked`: a transaction is under way on one of the keys.
    Found {
        items: Vec<Item>,
        locked: bool,
    },
    Committed {
        transaction: Transaction,
    },
    /// Not carried out, and a repeat would not be either.
    Refused {
        reason: Bytes,
    },
    /// Not carried out. A repeat may succeed.
    Conflict {},
    /// They are committed, in the entry `index`.
    Members {
        shard: NodeId,
        index: Index,
        members: Membership,
    },
    Page {
        items: Vec<(Bytes, Item)>,
    },
}

codec! {
    Reply version 1 {
        1 since 1 Log => Found { items, locked },
        2 since 1 Log => Committed { transaction },
        3 since 1 Log => Refused { reason },
        4 since 1 Log => Conflict {},
        5 since 1 Log => Members { shard, index, members },
        6 since 1 Log => Page { items },
    }
}
