//! Decides when a shard writes a checkpoint, and encodes it in steps while transactions commit.
//!
//! The items are encoded in key order. A commit to a key that is already encoded appends the item
//! again. Every release restores the last occurrence of a key, so the result is the state at the
//! final step.

use super::{CALL_BYTES, CHECKPOINT_BYTES, Item, Store};
use crate::{Field as _, log::growth};
use alloc::vec::Vec;
use bytes::Bytes;
use core::ops::Bound;

/// Room for the number of items, which precedes them but is known only at the end.
const COUNT_BYTES: usize = 10;
/// The bytes to encode per byte of commits. Repeated items add at most the inverse share.
const BYTES_PER_COMMITTED_BYTE: usize = 32;
/// A new leader logs this fraction of the usual interval before its first checkpoint.
const PROBATION_DIVISOR: usize = 16;

/// A checkpoint that is partly encoded.
#[derive(Clone, Debug)]
pub(super) struct Encoder {
    buffer: Vec<u8>,
    count: u64,
    /// The greatest key that is encoded.
    cursor: Option<Bytes>,
    /// The store's `fresh` at the last step.
    fresh: usize,
}

impl Encoder {
    fn push(&mut self, key: &Bytes, item: &Item) {
        key.put(&mut self.buffer);
        item.put(&mut self.buffer);
        self.count += 1;
    }

    /// Accounts for a committed write.
    pub(super) fn on_write(&mut self, key: &Bytes, item: &Item) {
        if Some(key) <= self.cursor.as_ref() {
            self.push(key, item);
        }
    }

    fn into_bytes(mut self) -> Bytes {
        let mut count = Vec::new();
        self.count.put(&mut count);
        let start = COUNT_BYTES - count.len();
        self.buffer[start..COUNT_BYTES].copy_from_slice(&count);
        self.buffer.shrink_to_fit();
        Bytes::from(self.buffer).slice(start..)
    }
}

impl Store {
    /// The size of a checkpoint that is taken now, and the bytes by which it shortens the log.
    pub(in super::super) fn checkpoint_effect(&self) -> (usize, usize) {
        let size = self.item_bytes + CALL_BYTES * self.calls.len();
        (size, (self.covers + self.fresh).saturating_sub(size))
    }

    /// Whether to begin a checkpoint, if this is number `shard` of `shards`.
    pub(in super::super) fn is_checkpoint_due(&self, shard: u16, shards: u16) -> bool {
        let has_commits =
            self.applied.len() >= self.checkpoint_every || self.fresh >= CHECKPOINT_BYTES;
        // A checkpoint frees only the log that later commits have made obsolete. While commits add
        // keys, it would be about as large as the log that it replaces.
        let (size, obsolete) = self.checkpoint_effect();
        let mut interval = growth::by_default(size);
        // A shard takes the most memory during a checkpoint, and evenly loaded shards would all
        // reach that point together. Staggering their first large checkpoints keeps them apart.
        if growth::by_default(self.covers) == 0 {
            interval = interval / usize::from(shards) * usize::from(shard);
        }
        has_commits && obsolete >= interval && self.fresh >= self.fresh_min
    }

    /// Postpones a large checkpoint until this leader has served for a while. An interrupted one
    /// stays on every disk, so a series of short-lived leaders must not each begin another.
    pub(in super::super) fn postpone_checkpoint(&mut self) {
        let (size, _) = self.checkpoint_effect();
        self.fresh_min = self.fresh + growth::by_default(size) / PROBATION_DIVISOR;
    }

    /// Begins a checkpoint unless one is being encoded. Then encodes about `bytes` of it, plus the
    /// share of the commits since the last step. Returns the checkpoint once it is complete.
    pub(in super::super) fn encode_checkpoint(&mut self, bytes: usize) -> Option<Bytes> {
        let mut encoder = self.encoder.take().unwrap_or_else(|| {
            let (size, _) = self.checkpoint_effect();
            let mut buffer = Vec::with_capacity(COUNT_BYTES + size + size / 8);
            buffer.resize(COUNT_BYTES, 0);
            Encoder {
                buffer,
                count: 0,
                cursor: None,
                fresh: self.fresh,
            }
        });
        let committed = self.fresh - core::mem::replace(&mut encoder.fresh, self.fresh);
        let budget = bytes.saturating_add(committed.saturating_mul(BYTES_PER_COMMITTED_BYTE));
        let end = encoder.buffer.len().saturating_add(budget);
        let after = encoder
            .cursor
            .take()
            .map_or(Bound::Unbounded, Bound::Excluded);
        for (key, item) in self.items.range((after, Bound::Unbounded)) {
            encoder.push(key, item);
            if encoder.buffer.len() >= end {
                encoder.cursor = Some(key.clone());
                self.encoder = Some(encoder);
                return None;
            }
        }
        let calls = self.recorded.values();
        let calls = calls.filter_map(|client| Some((*client, self.last_call(*client)?.clone())));
        calls.collect::<Vec<_>>().put(&mut encoder.buffer);
        if !self.applied.is_empty() {
            self.covered = core::mem::take(&mut self.applied);
        }
        let state = encoder.into_bytes();
        (self.fresh, self.fresh_min, self.covers) = (0, 0, state.len());
        Some(state)
    }
}
