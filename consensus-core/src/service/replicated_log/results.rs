//! Shared buffers for client results. Results are small and numerous, and all results of a batch
//! are live at the same time. One allocation per result would take a fifth of the time of a leader
//! with thousands of clients.

use bytes::{Bytes, BytesMut};

/// The size of a shared buffer, in bytes.
const BUFFER_BYTES: usize = 4096;
/// A longer result gets its own allocation, so that a retained result keeps little other memory
/// alive.
const SHARED_RESULT_BYTES_MAX: usize = 256;

/// The buffer for the next results.
#[derive(Debug, Default)]
pub(super) struct ResultBuffer(BytesMut);

impl ResultBuffer {
    /// A copy of `result`.
    #[inline]
    pub(super) fn copy(&mut self, result: &[u8]) -> Bytes {
        if result.len() > SHARED_RESULT_BYTES_MAX {
            return Bytes::copy_from_slice(result);
        }
        if self.0.capacity() < result.len() {
            self.0.reserve(BUFFER_BYTES);
        }
        self.0.extend_from_slice(result);
        self.0.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn results_are_unchanged_when_their_memory_is_reused() {
        let mut result_buffer = ResultBuffer::default();
        let mut retained_results = Vec::new();
        for result_index in 0..10_000usize {
            let expected_result =
                alloc::vec![result_index as u8; result_index % (SHARED_RESULT_BYTES_MAX + 9)];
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
