//! One key of the store, with its version and value.

use crate::{contract::register::Version, prefetch::load};
use alloc::{sync::Arc, vec::Vec};
use core::iter;

/// A value of at least this size is shared with a snapshot instead of being copied with its
/// partition. Random writes touch every partition within moments of a snapshot, so copying the
/// values would double the store's memory. Shorter values are cheaper to copy than to count.
const SHARED_BYTES_MIN: usize = 128;

/// A key followed by its value. They share one allocation: a busy node writes a different key each
/// time, and each cache miss costs as much as the rest of the write.
#[derive(Clone)]
enum Buffer {
    Owned(Vec<u8>),
    /// May be longer than its content.
    Shared(Arc<[u8]>),
}

/// A key with its version and newest value.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) version: Version,
    key_len: usize,
    /// The length of the key and the value.
    content_len: usize,
    buffer: Buffer,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        (self.version, self.key(), self.value()) == (other.version, other.key(), other.value())
    }
}

impl Eq for Entry {}

impl Entry {
    pub(super) fn new(key: &[u8]) -> Self {
        Self {
            version: Version::ZERO,
            key_len: key.len(),
            content_len: key.len(),
            buffer: Buffer::Owned(key.to_vec()),
        }
    }

    #[inline]
    pub(super) fn bytes(&self) -> &[u8] {
        match &self.buffer {
            Buffer::Owned(bytes) => bytes,
            Buffer::Shared(bytes) => bytes,
        }
    }

    /// Loads the start of the allocation into the CPU cache.
    #[inline]
    pub(super) fn prefetch(&self) {
        match &self.buffer {
            Buffer::Owned(bytes) => load(bytes.first().copied()),
            Buffer::Shared(bytes) => load(Arc::strong_count(bytes)),
        }
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        &self.bytes()[..self.key_len]
    }

    #[inline]
    pub(super) fn value(&self) -> &[u8] {
        &self.bytes()[self.key_len..self.content_len]
    }

    /// Sets the value and increments the version. Reuses the previous allocation unless a snapshot
    /// shares it or it is much too large, so a put on an existing key usually does not allocate.
    #[inline]
    pub(super) fn set(&mut self, value: &[u8]) {
        let (value_start, content_len) = (self.key_len, self.key_len + value.len());
        (self.version, self.content_len) = (self.version.next(), content_len);
        let is_short = value.len() < SHARED_BYTES_MIN;
        match &mut self.buffer {
            Buffer::Owned(bytes) if is_short => {
                bytes.truncate(value_start);
                return bytes.extend_from_slice(value);
            }
            Buffer::Shared(bytes) if (bytes.len() / 2..=bytes.len()).contains(&content_len) => {
                if let Some(bytes) = Arc::get_mut(bytes) {
                    return bytes[value_start..content_len].copy_from_slice(value);
                }
            }
            Buffer::Owned(_) | Buffer::Shared(_) => {}
        }
        self.buffer = if is_short {
            Buffer::Owned([self.key(), value].concat())
        } else {
            // Collecting allocates once. Converting a vector would allocate and copy twice.
            let mut shared: Arc<[u8]> = iter::repeat_n(0, content_len).collect();
            let bytes = Arc::make_mut(&mut shared);
            bytes[..value_start].copy_from_slice(self.key());
            bytes[value_start..].copy_from_slice(value);
            Buffer::Shared(shared)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    /// Otherwise a million keys that each once held 1 MiB would take a terabyte.
    #[test]
    fn a_shorter_value_gives_memory_back() {
        let mut entry = Entry::new(b"key");
        let mut capacity_after_set = |value_bytes| {
            let value = vec![value_bytes as u8; value_bytes];
            entry.set(&value);
            assert_eq!((entry.key(), entry.value()), (&b"key"[..], &value[..]));
            entry.bytes().len() - 3
        };
        assert_eq!(capacity_after_set(1 << 20), 1 << 20);
        assert_eq!(capacity_after_set(600 << 10), 1 << 20, "the buffer is reused");
        assert_eq!([5_000, 7, 100, 200].map(capacity_after_set), [5_000, 7, 100, 200]);
    }

    #[test]
    fn the_copy_for_a_snapshot_shares_the_value_until_it_is_overwritten() {
        let mut entry = Entry::new(b"key");
        entry.set(&[1; 1024]);
        let copy = entry.clone();
        assert_eq!(copy.value().as_ptr(), entry.value().as_ptr());
        entry.set(&[2; 1024]);
        assert_eq!((copy.value(), entry.value()), (&[1; 1024][..], &[2; 1024][..]));
    }
}
