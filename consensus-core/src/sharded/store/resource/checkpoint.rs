//! Decides when a shard writes a checkpoint, and encodes it in steps while transactions commit.
//!
//! The items are encoded in key order. A commit to a key that is already encoded appends the item
//! again, without a value if it is a deletion. Every release restores the last occurrence of a key,
//! so the result is the state at the final step.

use super::{CALL_BYTES, CHECKPOINT_BYTES, Item, Store};
use crate::{Field as _, log::growth};
use alloc::{collections::BTreeMap, vec::Vec};
use bytes::Bytes;
use core::ops::{Bound, Range};

/// Room for the number of items, which precedes them but is known only at the end.
const COUNT_BYTES: usize = 10;
/// The bytes to encode per byte of commits. Repeated items add at most the inverse share.
const BYTES_PER_COMMITTED_BYTE: usize = 32;
/// A new leader logs this fraction of the usual interval before its first checkpoint.
const FIRST_INTERVAL_DIVISOR: usize = 16;
/// Every replica keeps its log in memory. So an interval above this length is only as long as the state,
/// instead of the default multiple, although checkpoints then take more bandwidth.
const LONG_INTERVAL_BYTES: usize = 64 << 20;
/// Values of this size share the checkpoint's memory. Each costs a lookup in the final step, so smaller
/// ones would pause a large shard.
const SHARED_VALUE_BYTES_MIN: usize = 2 << 10;

/// A checkpoint that is partly encoded.
#[derive(Clone, Debug)]
pub(super) struct Encoder {
    buffer: Vec<u8>,
    item_count: u64,
    /// The key of each large value, and the value's position in `buffer`.
    large_values: Vec<(Bytes, Range<usize>)>,
    /// The greatest key that is encoded.
    last_encoded_key: Option<Bytes>,
    /// The store's `bytes_since_checkpoint` at the last step.
    log_bytes_at_last_step: usize,
}

impl Encoder {
    fn push(&mut self, key: &Bytes, item: &Item) {
        key.put(&mut self.buffer);
        item.put(&mut self.buffer);
        self.item_count += 1;
        let value_bytes = item.value.as_ref().map_or(0, Bytes::len);
        if value_bytes >= SHARED_VALUE_BYTES_MIN {
            let end = self.buffer.len();
            self.large_values.push((key.clone(), end - value_bytes..end));
        }
    }

    /// Accounts for a committed write.
    pub(super) fn on_write(&mut self, key: &Bytes, item: &Item) {
        if Some(key) <= self.last_encoded_key.as_ref() {
            self.push(key, item);
        }
    }

    /// Returns the checkpoint. It stays in memory until the next one, so the large values of `items`
    /// become slices of it, which frees their own buffers.
    fn finish(mut self, items: &mut BTreeMap<Bytes, Item>) -> Bytes {
        let mut encoded_count = Vec::new();
        self.item_count.put(&mut encoded_count);
        let start = COUNT_BYTES - encoded_count.len();
        self.buffer[start..COUNT_BYTES].copy_from_slice(&encoded_count);
        self.buffer.shrink_to_fit();
        let buffer = Bytes::from(self.buffer);
        // A key's last occurrence is its current value. If that is small, no occurrence has its length.
        for (key, value_range) in self.large_values {
            if let Some(Item { value: Some(value), .. }) = items.get_mut(&key)
                && value.len() == value_range.len()
            {
                *value = buffer.slice(value_range);
            }
        }
        buffer.slice(start..)
    }
}

impl Store {
    /// Whether a checkpoint would differ from the last one.
    pub(super) const fn has_changed(&self) -> bool {
        self.bytes_since_checkpoint > 0
    }

    /// The size of a checkpoint that is taken now, and the bytes by which it shortens the log.
    pub(in super::super) fn checkpoint_effect(&self) -> (usize, usize) {
        let checkpoint_bytes = self.item_bytes + CALL_BYTES * self.last_calls.len();
        let log_bytes = self.last_checkpoint_bytes + self.bytes_since_checkpoint;
        // The size is an estimate, so the difference need not be zero for an unchanged store.
        let obsolete_bytes =
            if self.has_changed() { log_bytes.saturating_sub(checkpoint_bytes) } else { 0 };
        (checkpoint_bytes, obsolete_bytes)
    }

    /// Whether to begin a checkpoint, if this is number `shard` of `shard_count`.
    pub(in super::super) fn is_checkpoint_due(&self, shard: u16, shard_count: u16) -> bool {
        // A checkpoint frees only the log that later commits have made obsolete. While commits add
        // keys, it would be about as large as the log that it replaces.
        let (checkpoint_bytes, obsolete_bytes) = self.checkpoint_effect();
        let has_enough_commits = self.applied_transactions.len() >= self.commits_per_checkpoint
            || self.bytes_since_checkpoint.max(obsolete_bytes) >= CHECKPOINT_BYTES;
        let mut interval_bytes = growth::default_log_bytes_before_rewrite(checkpoint_bytes)
            .min(checkpoint_bytes.max(LONG_INTERVAL_BYTES));
        // A shard takes the most memory during a checkpoint, and evenly loaded shards would all
        // reach that point together. Staggering their first large checkpoints keeps them apart.
        if growth::default_log_bytes_before_rewrite(self.last_checkpoint_bytes) == 0 {
            interval_bytes = interval_bytes / usize::from(shard_count) * usize::from(shard);
        }
        has_enough_commits
            && obsolete_bytes >= interval_bytes
            && self.bytes_since_checkpoint >= self.postponed_until_bytes
    }

    /// Postpones a large checkpoint until this leader has served for a while. An interrupted one
    /// stays on every disk, so a series of short-lived leaders must not each begin another.
    pub(in super::super) fn postpone_checkpoint(&mut self) {
        let (checkpoint_bytes, _) = self.checkpoint_effect();
        self.postponed_until_bytes = self.bytes_since_checkpoint
            + growth::default_log_bytes_before_rewrite(checkpoint_bytes) / FIRST_INTERVAL_DIVISOR;
    }

    /// Begins a checkpoint unless one is being encoded. Then encodes about `step_bytes` of it, plus the
    /// share of the commits since the last step. Returns the checkpoint once it is complete.
    pub(in super::super) fn encode_checkpoint(&mut self, step_bytes: usize) -> Option<Bytes> {
        let mut encoder = self.encoder.take().unwrap_or_else(|| {
            let (checkpoint_bytes, _) = self.checkpoint_effect();
            let mut buffer =
                Vec::with_capacity(COUNT_BYTES + checkpoint_bytes + checkpoint_bytes / 8);
            buffer.resize(COUNT_BYTES, 0);
            Encoder {
                buffer,
                item_count: 0,
                large_values: Vec::new(),
                last_encoded_key: None,
                log_bytes_at_last_step: self.bytes_since_checkpoint,
            }
        });
        let committed_bytes = self.bytes_since_checkpoint
            - core::mem::replace(&mut encoder.log_bytes_at_last_step, self.bytes_since_checkpoint);
        let budget_bytes =
            step_bytes.saturating_add(committed_bytes.saturating_mul(BYTES_PER_COMMITTED_BYTE));
        let step_end_offset = encoder.buffer.len().saturating_add(budget_bytes);
        let lower_bound = encoder.last_encoded_key.take().map_or(Bound::Unbounded, Bound::Excluded);
        for (key, item) in self.items.range((lower_bound, Bound::Unbounded)) {
            encoder.push(key, item);
            if encoder.buffer.len() >= step_end_offset {
                encoder.last_encoded_key = Some(key.clone());
                self.encoder = Some(encoder);
                return None;
            }
        }
        let calls = self.eviction_order.values();
        let calls = calls.filter_map(|client| Some((*client, self.last_call(*client)?.clone())));
        calls.collect::<Vec<_>>().put(&mut encoder.buffer);
        if !self.applied_transactions.is_empty() {
            self.previous_applied_transactions = core::mem::take(&mut self.applied_transactions);
        }
        let checkpoint = encoder.finish(&mut self.items);
        (self.bytes_since_checkpoint, self.postponed_until_bytes, self.last_checkpoint_bytes) =
            (0, 0, checkpoint.len());
        Some(checkpoint)
    }
}
