//! The operations of the bank, the example application for atomic commit: accounts on several
//! nodes, and transfers between them.

pub mod accounts;

use crate::{
    DecodeError, Decoder, Field, NodeId, codec, contract::atomic_commit::Transaction,
    util::arena::Arena, wire,
};
use alloc::vec::Vec;
use bytes::Bytes;

/// A change to one account on one node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Update {
    /// The node that stores the account.
    pub node: NodeId,
    /// The account number on that node.
    pub account: u64,
    /// The amount to add. A negative amount is a withdrawal.
    pub delta: i64,
}

impl Field for Update {
    fn put(&self, out: &mut Vec<u8>) {
        self.node.put(out);
        self.account.put(out);
        // Zigzag encoding keeps small amounts of either sign short.
        wire::put_varint(((self.delta << 1) ^ (self.delta >> 63)) as u64, out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let node = NodeId::take(input)?;
        let account = u64::take(input)?;
        let zigzag = u64::take(input)?;
        Ok(Self { node, account, delta: (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64) })
    }
}

/// A client's request to the bank, sent to the coordinator as the body of a
/// [`Call`](crate::service::Call).
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Operation {
    /// Applies all of these updates or none. An update of zero only reads, and a node whose updates
    /// are all zero votes read-only.
    Transfer {
        /// The timestamp for wait-die and wound-wait; lower is older. A retry keeps its original
        /// timestamp, or it could starve.
        age: u64,
        /// The updates, whose amounts should sum to zero.
        updates: Vec<Update>,
        /// An opaque payload that sets the size of the transfer.
        note: Bytes,
    },
    /// Reads this node's state, for checks on an idle cluster. Not transactional.
    Audit {},
}

codec! {
    Operation version 1 {
        1 since 1 Log => Transfer { age, updates, note },
        2 since 1 Control => Audit {},
    }
}

/// The result of an [`Operation`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Outcome {
    /// The transfer was committed on all nodes.
    Committed {
        /// The transaction's identifier.
        transaction: Transaction,
    },
    /// The transfer was aborted on all nodes.
    Aborted {
        /// The transaction's identifier.
        transaction: Transaction,
        /// The reason. See [`refusal`].
        reason: Bytes,
    },
    /// This node's state: the accounts that differ from the initial balance, and the transactions
    /// that are prepared but not decided.
    Holdings {
        /// The responding node.
        node: NodeId,
        /// Each changed account, with its difference from the initial balance.
        changed: Vec<Update>,
        /// The updates of the transactions that are prepared and in doubt on this node.
        prepared: Vec<(Transaction, Vec<Update>)>,
        /// The number of locks held on this node. Zero if nothing is prepared.
        locks: u64,
    },
}

codec! {
    Outcome version 1 {
        1 since 1 Log => Committed { transaction },
        2 since 1 Log => Aborted { transaction, reason },
        3 since 1 Control => Holdings { node, changed, prepared, locks },
    }
}

/// The reasons that a participant of the bank gives in a [`Vote::No`].
///
/// [`Vote::No`]: crate::contract::atomic_commit::Vote::No
pub mod refusal {
    /// Another transaction holds a lock, and the policy does not let this one wait.
    pub const LOCKED: &[u8] = b"locked";
    /// An older transaction preempted this one's locks.
    pub const WOUNDED: &[u8] = b"wounded";
    /// The balance would become negative.
    pub const FUNDS: &[u8] = b"insufficient funds";
    /// The balance would overflow.
    pub const OVERFLOW: &[u8] = b"the balance would overflow";
    /// The work is not a list of updates.
    pub const MALFORMED: &[u8] = b"malformed";
}

/// One participant's part of a transfer, as it is sent with the prepare and logged as redo.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Work {
    /// The transfer's timestamp for wait-die and wound-wait.
    pub age: u64,
    /// This node's updates.
    pub updates: Vec<Update>,
    /// The transfer's opaque payload.
    pub note: Bytes,
}

impl Work {
    /// Encodes the work.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(Self::max_encoded_len(&self.updates, &self.note));
        Self::put(self.age, &self.updates, &self.note, &mut out);
        out.into()
    }

    /// Encodes the work of each node of a transfer, in the order of the nodes.
    pub(crate) fn encode_per_node(
        age: u64,
        mut updates: Vec<Update>,
        note: &Bytes,
        arena: &mut Arena,
    ) -> Vec<(NodeId, Bytes)> {
        updates.sort_by_key(|update| update.node);
        let updates_by_node = updates.chunk_by(|previous, next| previous.node == next.node);
        let encode = |updates: &[Update]| {
            let work = arena.encode(|out| {
                out.reserve(Self::max_encoded_len(updates, note));
                Self::put(age, updates, note, out);
            });
            (updates[0].node, work)
        };
        updates_by_node.map(encode).collect()
    }

    /// An upper bound on the encoded size, so that the buffer never grows.
    const fn max_encoded_len(updates: &[Update], note: &[u8]) -> usize {
        24 * (1 + updates.len()) + note.len()
    }

    fn put(age: u64, updates: &[Update], note: &Bytes, out: &mut Vec<u8>) {
        age.put(out);
        (updates.len() as u64).put(out);
        updates.iter().for_each(|update| update.put(out));
        note.put(out);
    }

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// If `bytes` is not exactly one `Work`.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = Decoder::new(bytes);
        let work = Self {
            age: Field::take(&mut input)?,
            updates: Field::take(&mut input)?,
            note: Field::take(&mut input)?,
        };
        input.finish("work")?;
        Ok(work)
    }
}
