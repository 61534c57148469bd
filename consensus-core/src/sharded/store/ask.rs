//! The requests and replies that a client's gateway exchanges with the host of a shard.

use super::{Item, Step};
use crate::{
    Boot, ClientId, Index, NodeId, Sequence, Wire as _, codec,
    contract::{
        atomic_commit::Transaction,
        replicated_log::{MemberChange, Membership},
    },
};
use alloc::vec::Vec;
use bytes::Bytes;

/// A host's incarnation, and how often it has forgotten deletions.
pub(super) type Generation = (Boot, u64);

/// A request to a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ShardRequest {
    /// Reads the current values of these keys. Without keys this is [`Asked::LossProbe`].
    Read { keys: Vec<Bytes> },
    /// Fetches the values that `transaction`, which has committed, read under its locks.
    Seen { transaction: Transaction, keys: Vec<Bytes> },
    /// Asks the shard to coordinate this transaction. One without steps takes a cut of all shards.
    Transact {
        /// Distinguishes the sender's current disk from its earlier disks, which may have used
        /// higher call numbers.
        origin: u64,
        /// The sender's number for the client's call. Of several requests for one call, only the
        /// newest counts.
        call: u64,
        /// Zero if the client has no session. The sending machine then acts as one client per
        /// concurrent call, and `sequence` is the number of that slot, starting at 1. If `sequence`
        /// is zero too, the transaction only locks keys and may be executed again when retried.
        client: ClientId,
        sequence: Sequence,
        /// The wait-die timestamp. A transaction keeps its seniority across retries.
        age: u64,
        steps: Vec<Step>,
    },
    /// Reads the shard's membership. Gets no reply while a membership change is in progress.
    Members {},
    /// Like `Members`, but first applies `change` if the membership is still that of entry `since`.
    Change { since: Index, change: MemberChange },
    /// Reads the next page of a cut.
    Scan { cut: Transaction, after: Option<Bytes>, bytes: u32 },
    /// Like `Read`, but asks for [`Reply::FoundInGeneration`]. A host of release 0.1.4 ignores it.
    ReadWithGeneration { keys: Vec<Bytes> },
    /// Like `ReadWithGeneration`, but the reply omits the value of a key that has the version given for it.
    /// A host of release 0.1.5 ignores it.
    ReadChanged { keys: Vec<Bytes>, versions: Vec<Option<Transaction>> },
}

codec! {
    ShardRequest version 1 {
        1 since 1 Log => Read { keys },
        2 since 1 Log => Transact { origin, call, client, sequence, age, steps },
        3 since 1 Log => Seen { transaction, keys },
        4 since 1 Log => Members {},
        5 since 1 Log => Change { since, change },
        6 since 1 Log => Scan { cut, after, bytes },
        7 since 1 Log => ReadWithGeneration { keys },
        8 since 1 Log => ReadChanged { keys, versions },
    }
}

/// What the body of an `Ask` means.
pub(super) enum Asked {
    Request(ShardRequest),
    /// Asks for [`Reply::Working`], which shows whether earlier requests were lost.
    LossProbe,
}

impl Asked {
    #[inline]
    pub(super) fn decode(body: Bytes) -> Option<Self> {
        Some(match ShardRequest::decode(body).ok()? {
            ShardRequest::Read { keys } if keys.is_empty() => Self::LossProbe,
            request => Self::Request(request),
        })
    }
}

/// A shard's reply to a [`ShardRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Reply {
    /// The values that were read. `locked`: a transaction in flight has locked one of the keys.
    Found {
        items: Vec<Item>,
        locked: bool,
    },
    /// The transaction is past its commit point: the decision is committed in the coordinating
    /// shard's log. Other participants may not have applied it yet.
    Committed {
        transaction: Transaction,
    },
    /// Not executed, and a retry would be rejected as well.
    Refused {
        reason: Bytes,
    },
    /// Not executed by this request. A retry may succeed.
    Conflict {},
    /// The shard's membership, which is committed in entry `index`.
    Members {
        shard: NodeId,
        index: Index,
        members: Membership,
    },
    Page {
        items: Vec<(Bytes, Item)>,
    },
    /// The sender's requests that have arrived and have no reply yet. Each ID is given as the
    /// difference from the previous one, which usually takes one byte.
    Working {
        id_gaps: Vec<u64>,
    },
    /// Like `Found`. The host has forgotten no deletion between two replies of the same generation.
    FoundInGeneration {
        items: Vec<Item>,
        locked: bool,
        generation: Generation,
    },
}

impl Reply {
    pub(super) fn working(mut ids: Vec<u64>) -> Self {
        ids.sort_unstable();
        let mut previous = 0;
        let id_gaps = ids.into_iter().map(|id| id - core::mem::replace(&mut previous, id));
        Self::Working { id_gaps: id_gaps.collect() }
    }

    /// The request IDs that this reply lists, in ascending order.
    pub(super) fn into_working_ids(self) -> Vec<u64> {
        let Self::Working { id_gaps } = self else {
            return Vec::new();
        };
        let ids = id_gaps.into_iter().scan(0u64, |id, gap| {
            *id = id.checked_add(gap)?;
            Some(*id)
        });
        ids.collect()
    }
}

codec! {
    Reply version 1 {
        1 since 1 Log => Found { items, locked },
        2 since 1 Log => Committed { transaction },
        3 since 1 Log => Refused { reason },
        4 since 1 Log => Conflict {},
        5 since 1 Log => Members { shard, index, members },
        6 since 1 Log => Page { items },
        7 since 1 Log => Working { id_gaps },
        8 since 1 Log => FoundInGeneration { items, locked, generation },
    }
}
