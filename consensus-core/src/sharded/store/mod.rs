//! A key-value store with transactions over all shards.
//!
//! Clients send an [`Operation`] to any machine. That machine forwards it to the shards involved,
//! and retries after an election or a conflict.

mod ask;
mod cut;
mod gateway;
mod host;
mod members;
mod resource;
mod service;

pub use resource::Store;
#[cfg(all(feature = "faults", feature = "sim"))]
pub use resource::deletions::with_forgotten_deletions;
pub(super) use service::REPLY_OVERHEAD_BYTES;
pub use service::{Limits, StoreService};

use crate::{
    Boot, DecodeError, Decoder, Field, NodeId, codec, contract::atomic_commit::Transaction,
};
use alloc::vec::Vec;
use bytes::Bytes;

/// A client's request: the body of a [`Call`](crate::service::Call) to any machine.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Operation {
    /// Reads these keys atomically.
    Read {
        /// Keys of any shards.
        keys: Vec<Bytes>,
    },
    /// Executes these steps atomically.
    Transact {
        /// Each shard executes its steps in this order. The first step's shard coordinates.
        steps: Vec<Step>,
    },
    /// Takes a *consistent cut*: a point-in-time view of all shards, which [`Scan`](Self::Scan)
    /// reads while writes continue. New transactions wait until those in flight have finished, plus
    /// about the duration of one transaction.
    ///
    /// Unlike other transactions, a cut is not retried. It is [rejected](refusal::NO_CUT) if a
    /// shard does not vote in time or another cut is in progress. Wait for the response, because a
    /// second call would conflict with the first.
    Cut {},
    /// Reads the next page of a cut from one shard, in key order.
    ///
    /// The shard's leader keeps the cut in memory, and discards the keys up to `after`. The cut
    /// [is lost](refusal::NO_CUT) after a leader change, after ten minutes without a scan, or when
    /// four newer cuts exist.
    Scan {
        /// From [`Outcome::Cut`].
        cut: Transaction,
        /// From 1 to the number of shards.
        shard: NodeId,
        /// The last key of the previous page; `None` for the first page.
        after: Option<Bytes>,
        /// The approximate page size in bytes. A page has at least one key if any remain.
        bytes: u32,
    },
}

codec! {
    Operation version 1 {
        1 since 1 Log => Read { keys },
        2 since 1 Log => Transact { steps },
        3 since 1 Log => Cut {},
        4 since 1 Log => Scan { cut, shard, after, bytes },
    }
}

/// One step of a transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    /// Rejects the transaction unless the key has this version. This makes a client's
    /// read-modify-write atomic.
    Expect {
        /// The key.
        key: Bytes,
        /// The [version](Item::version) that was read.
        version: Option<Transaction>,
    },
    /// Locks the key until this transaction ends, without changing it.
    Lock {
        /// The key.
        key: Bytes,
    },
    /// Write a value.
    Put {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// Remove a key. It keeps a [version](Item::version) only for a short time.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Add to a decimal number. Rejected if the result would be negative.
    Add {
        /// The key; a missing value counts as zero.
        key: Bytes,
        /// The amount to add.
        amount: i64,
    },
    /// Append to a value.
    Append {
        /// The key; a missing value counts as empty.
        key: Bytes,
        /// The bytes to append.
        value: Bytes,
    },
}

impl Step {
    /// The key that it reads or writes.
    #[must_use]
    pub const fn key(&self) -> &Bytes {
        match self {
            Self::Expect { key, .. }
            | Self::Lock { key }
            | Self::Put { key, .. }
            | Self::Delete { key }
            | Self::Add { key, .. }
            | Self::Append { key, .. } => key,
        }
    }
}

impl Field for Step {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Expect { key, version } => {
                1u32.put(out);
                key.put(out);
                version.put(out);
            }
            Self::Put { key, value } => {
                2u32.put(out);
                key.put(out);
                value.put(out);
            }
            Self::Delete { key } => {
                3u32.put(out);
                key.put(out);
            }
            Self::Add { key, amount } => {
                4u32.put(out);
                key.put(out);
                amount.cast_unsigned().put(out);
            }
            Self::Append { key, value } => {
                5u32.put(out);
                key.put(out);
                value.put(out);
            }
            Self::Lock { key } => {
                6u32.put(out);
                key.put(out);
            }
        }
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let kind = u32::take(input)?;
        let key = Field::take(input)?;
        match kind {
            1 => Ok(Self::Expect { key, version: Field::take(input)? }),
            2 => Ok(Self::Put { key, value: Field::take(input)? }),
            3 => Ok(Self::Delete { key }),
            4 => Ok(Self::Add { key, amount: u64::take(input)?.cast_signed() }),
            5 => Ok(Self::Append { key, value: Field::take(input)? }),
            6 => Ok(Self::Lock { key }),
            kind => Err(DecodeError::UnknownKind { kind: kind as u8, what: "Step" }),
        }
    }
}

/// A key's value as it was read.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Item {
    /// The transaction that wrote it last; `None` if it was never written, or if its deletion is
    /// forgotten. A shard remembers a deletion for at least [`Limits::timeout`], unless its leader
    /// changes.
    pub version: Option<Transaction>,
    /// Its value, if it has one.
    pub value: Option<Bytes>,
}

impl Item {
    /// An upper bound on its encoded size, including `key`. The version and the lengths take less
    /// than 32 bytes.
    fn encoded_len_max(&self, key: &[u8]) -> usize {
        32 + key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl Field for Item {
    fn put(&self, out: &mut Vec<u8>) {
        self.version.put(out);
        self.value.put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self { version: Field::take(input)?, value: Field::take(input)? })
    }
}

/// The result of an [`Operation`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Outcome {
    /// The values at one instant between call and response, in the order of the keys.
    Values {
        /// One for each key.
        items: Vec<Item>,
    },
    /// All steps were executed.
    Committed {
        /// The new version of every written key.
        transaction: Transaction,
    },
    /// No step was executed, and none ever will be.
    Refused {
        /// Why: see [`refusal`].
        reason: Bytes,
    },
    /// A cut was taken at one instant between call and response.
    Cut {
        /// The transaction that made it.
        cut: Transaction,
        /// The number of shards.
        shards: u32,
    },
    /// The next keys of a scan. Empty at the end of the shard. A leader of release 0.1.4 includes
    /// deleted keys, without a value.
    Page {
        /// Each key with its value.
        items: Vec<(Bytes, Item)>,
    },
}

codec! {
    Outcome version 1 {
        1 since 1 Log => Values { items },
        2 since 1 Log => Committed { transaction },
        3 since 1 Log => Refused { reason },
        4 since 1 Log => Cut { cut, shards },
        5 since 1 Log => Page { items },
    }
}

/// The reasons of [`Outcome::Refused`].
pub mod refusal {
    /// A key's version differs from that in [`Step::Expect`](super::Step::Expect).
    pub const CHANGED: &[u8] = b"changed";
    /// A number would fall below zero.
    pub const BELOW_ZERO: &[u8] = b"below zero";
    /// A value is not a decimal number, or the sum overflows.
    pub const NO_NUMBER: &[u8] = b"no number";
    /// The client has sent a later call already.
    pub const OUTDATED: &[u8] = b"outdated";
    /// The transaction has no steps, or cannot be decoded.
    pub const MALFORMED: &[u8] = b"malformed";

    /// A value, or a key with its value, would exceed the message size limit and be unreadable. Or
    /// the transaction appends to so many large values that it would write more than 8 MiB in one
    /// shard.
    pub const TOO_LARGE: &[u8] = b"too large";
    /// The requested values together exceed the message size limit.
    pub const TOO_LONG: &[u8] = b"too long: ask for less at a time";

    /// The cut could not be taken, or was lost. Start again with a new cut.
    pub const NO_CUT: &[u8] = b"no cut: make another";

    /// A shard was asked for a key that belongs to another shard: the machines are configured with
    /// different numbers of shards.
    pub const WRONG_SHARD: &[u8] = b"wrong shard: `shards` differs between the nodes";

    /// The permanent reasons. After any other reason, the gateway retries.
    pub(super) const PERMANENT_REASONS: &[&[u8]] =
        &[CHANGED, BELOW_ZERO, NO_NUMBER, TOO_LARGE, MALFORMED, WRONG_SHARD];
}

/// The shard that owns `key`. This mapping must never change, because it determines where data is
/// stored.
#[must_use]
pub fn shard_of(key: &[u8], shard_count: u16) -> NodeId {
    let shard_index = hash(key) % u64::from(shard_count.max(1));
    NodeId(shard_index as u16 + 1)
}

/// FNV-1a with a final mixing step, because its low bits are weak.
fn hash(bytes: &[u8]) -> u64 {
    let hash = bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    hash ^ (hash >> 32)
}

/// The first call number of an incarnation, above all numbers of earlier ones and with room for a
/// year of calls. A diskless node uses the clock, in seconds, as its boot number, and makes fewer
/// than 2^32 calls per second.
const fn first_call_number(boot: Boot) -> u64 {
    let shift = if boot.0 < 1 << 24 { 40 } else { 32 };
    (boot.0 as u64) << shift
}
