//! Shared buffers for short payloads that are created and dropped in about the same order, such as
//! results. With thousands of them live at a time, one allocation each would take a fifth of a
//! node's time.

use alloc::vec::Vec;
use bytes::{Bytes, BytesMut};
use core::mem;

/// The size of a shared buffer, in bytes.
const BUFFER_BYTES: usize = 4096;
/// A longer payload gets its own allocation, so that little of a buffer stays unused.
const SHARED_BYTES_MAX: usize = BUFFER_BYTES / 8;

/// The buffer for the next payloads.
#[derive(Clone, Debug, Default)]
pub(crate) struct Arena {
    /// `None` until it is needed, because an empty `BytesMut` is not a constant.
    buffer: Option<BytesMut>,
    /// Empty between calls.
    scratch: Vec<u8>,
}

impl Arena {
    pub(crate) const fn new() -> Self {
        Self { buffer: None, scratch: Vec::new() }
    }

    /// A copy of `payload`.
    #[inline]
    pub(crate) fn copy(&mut self, payload: &[u8]) -> Bytes {
        if payload.is_empty() {
            return Bytes::new();
        }
        if payload.len() > SHARED_BYTES_MAX {
            return Bytes::copy_from_slice(payload);
        }
        let buffer = self.buffer.get_or_insert_default();
        if buffer.capacity() < payload.len() {
            buffer.reserve(BUFFER_BYTES);
        }
        buffer.extend_from_slice(payload);
        buffer.split().freeze()
    }

    /// The bytes that `write` appends to an empty vector.
    #[inline]
    pub(crate) fn encode(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        let mut encoded = mem::take(&mut self.scratch);
        write(&mut encoded);
        if encoded.len() > SHARED_BYTES_MAX {
            return encoded.into();
        }
        let payload = self.copy(&encoded);
        encoded.clear();
        self.scratch = encoded;
        payload
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn results_are_unchanged_when_their_memory_is_reused() {
        let mut result_buffer = Arena::default();
        let mut retained_results = Vec::new();
        for result_index in 0..10_000usize {
            let expected_result =
                alloc::vec![result_index as u8; result_index % (SHARED_BYTES_MAX + 9)];
            let result = result_buffer.copy(&expected_result);
            assert_eq!(result, expected_result);
            if result_index % 97 == 0 {
                retained_results.push((result, expected_result));
            }
        }
        for (result, expected_result) in retained_results {
            assert_eq!(result, expected_result);
        }
    }
}
