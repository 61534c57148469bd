//! Loads the state of several operations into the CPU cache before the first of them runs.
//!
//! A busy node spends most of a lookup waiting for memory: first for the table, then for the entry,
//! then for its value. Taking each step for a whole batch lets the processor overlap these waits.
//! The loads are ordinary reads, because a prefetch instruction would need `unsafe`.

use core::hint::black_box;

/// About as many cache misses as a core can have outstanding.
pub const BATCH_LEN: usize = 16;
const CACHE_LINE_BYTES: usize = 64;
/// The processor prefetches the rest of a longer buffer by itself.
const LOADED_LINES_MAX: usize = 8;

/// Whether a batch starts when `remaining_count` operations are left. Batches are aligned to the
/// end, so a node that has only a few operations prefetches nothing.
#[inline]
pub const fn starts_batch(remaining_count: usize) -> bool {
    remaining_count > 0 && remaining_count.is_multiple_of(BATCH_LEN)
}

/// The batch that starts at the front of `remaining`, if one does.
#[cfg(feature = "runtime")]
#[inline]
pub(crate) fn next_batch<T>(remaining: &[T]) -> Option<&[T]> {
    starts_batch(remaining.len()).then(|| &remaining[..BATCH_LEN])
}

/// Evaluates one step for a whole batch before it yields the first result.
#[inline]
pub fn stage<T: Copy>(steps: impl Iterator<Item = T>) -> impl Iterator<Item = T> + Clone {
    let mut results = [None; BATCH_LEN];
    for (result, step) in results.iter_mut().zip(steps) {
        *result = Some(step);
    }
    (0..BATCH_LEN).map_while(move |index| results[index])
}

/// Keeps the compiler from removing the reads that produce `value`.
#[inline]
pub fn load(value: impl Copy) {
    black_box(value);
}

/// Loads the start of a buffer.
#[inline]
pub fn load_bytes(bytes: &[u8]) {
    for line in bytes.chunks(CACHE_LINE_BYTES).take(LOADED_LINES_MAX) {
        load(line[0]);
    }
    load(bytes.last().copied());
}

/// Loads the memory that cloning or freeing `bytes` accesses.
#[inline]
pub fn load_shared(bytes: &bytes::Bytes) {
    load((bytes.first().copied(), bytes.is_unique()));
}
