//! Responses to a client. Small ones are sent whole; large ones are split into parts and
//! interleaved with the rest.

use crate::transport::call::ClientResponse;
use crate::transport::frame::PREFIX_BYTES;
use bytes::Bytes;
use consensus_core::Wire;
use quinn::SendStream;
use std::collections::VecDeque;

/// The server stops reading from a connection while this many response bytes are unwritten.
const PENDING_BYTES_MAX: usize = 1 << 20;
/// The same limit for responses that are sent in parts. It is higher because they do not block
/// other responses.
const PENDING_LARGE_BYTES_MAX: usize = 64 << 20;
/// Larger responses are sent in parts of this size.
const PART_BYTES: usize = 256 << 10;
/// Upper bound on a part's encoding overhead.
const PART_OVERHEAD_BYTES: usize = 32;
/// Maximum response size. A client buffers the whole response in memory.
pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The responses of one connection.
pub(crate) struct ResponseWriter {
    stream: SendStream,
    queue: ResponseQueue,
}

impl ResponseWriter {
    pub(crate) fn new(stream: SendStream, frame_bytes_max: u32, supports_parts: bool) -> Self {
        Self { stream, queue: ResponseQueue::new(frame_bytes_max as usize, supports_parts) }
    }

    pub(crate) fn add(&mut self, response: &ClientResponse) {
        self.queue.add(response);
    }

    pub(crate) const fn has_room(&self) -> bool {
        self.queue.buffer.len() - self.queue.written_bytes < PENDING_BYTES_MAX
            && self.queue.large_response_bytes < PENDING_LARGE_BYTES_MAX
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Writes some of the queued bytes. Cancel safe.
    pub(crate) async fn write(&mut self) -> Result<(), quinn::WriteError> {
        let queue = &mut self.queue;
        queue.refill();
        queue.written_bytes += self.stream.write(&queue.buffer[queue.written_bytes..]).await?;
        Ok(())
    }

    pub(crate) const fn stream(&mut self) -> &mut SendStream {
        &mut self.stream
    }
}

/// Encoded frames waiting to be written.
struct ResponseQueue {
    buffer: Vec<u8>,
    written_bytes: usize,
    /// The client's frame size limit.
    frame_bytes_max: usize,
    /// Whether the client's wire version supports parts.
    supports_parts: bool,
    /// Large responses, served round-robin: the call ID and the remaining bytes.
    large_responses: VecDeque<(u64, Bytes)>,
    large_response_bytes: usize,
    /// [`RESPONSE_BYTES_MAX`], except in tests.
    response_bytes_max: usize,
}

impl ResponseQueue {
    const fn new(frame_bytes_max: usize, supports_parts: bool) -> Self {
        Self {
            buffer: Vec::new(),
            written_bytes: 0,
            frame_bytes_max,
            supports_parts,
            large_responses: VecDeque::new(),
            large_response_bytes: 0,
            response_bytes_max: RESPONSE_BYTES_MAX,
        }
    }

    fn is_empty(&self) -> bool {
        self.written_bytes == self.buffer.len() && self.large_responses.is_empty()
    }

    fn add(&mut self, response: &ClientResponse) {
        let frame_start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; PREFIX_BYTES]);
        response.encode(&mut self.buffer);
        let length = self.buffer.len() - frame_start - PREFIX_BYTES;
        let fits_one_frame = length <= self.frame_bytes_max;
        if fits_one_frame && (length <= PART_BYTES || !self.supports_parts) {
            let prefix = (length as u32).to_le_bytes();
            self.buffer[frame_start..frame_start + PREFIX_BYTES].copy_from_slice(&prefix);
            return;
        }
        let encoded = self.buffer.split_off(frame_start + PREFIX_BYTES);
        self.buffer.truncate(frame_start);
        let id = response.id();
        if self.supports_parts && length <= self.response_bytes_max {
            self.large_response_bytes += length;
            self.large_responses.push_back((id, encoded.into()));
        } else if self.supports_parts {
            let (size, limit) = (length as u64, self.response_bytes_max as u64);
            self.add(&ClientResponse::TooLong { id, size, limit });
        } else if matches!(response, ClientResponse::Unknown { .. }) {
            // No response is shorter, so the call has to time out.
            tracing::debug!("no response fits an old client's frame limit: dropping it");
        } else {
            // The call was executed, so a rejection would be wrong, and an oversized frame would
            // close the connection.
            tracing::warn!(
                "a response of {length} bytes exceeds an old client's frame limit ({}): \
                 responding `unknown` instead",
                self.frame_bytes_max
            );
            self.add(&ClientResponse::Unknown { id });
        }
    }

    /// Appends the next part once the buffer is nearly drained, so that later small responses do
    /// not queue behind many parts.
    fn refill(&mut self) {
        if self.written_bytes == self.buffer.len() {
            self.buffer.clear();
            self.buffer.shrink_to(PENDING_BYTES_MAX);
            self.written_bytes = 0;
        } else if self.written_bytes >= PENDING_BYTES_MAX.max(self.buffer.len() / 2) {
            // The buffer of a busy client that reads slowly may never drain completely.
            self.buffer.drain(..self.written_bytes);
            self.written_bytes = 0;
        }
        if self.buffer.len() - self.written_bytes >= PART_BYTES {
            return;
        }
        let Some((id, mut rest)) = self.large_responses.pop_front() else {
            return;
        };
        let max_bytes = self.frame_bytes_max.saturating_sub(PART_OVERHEAD_BYTES);
        let part = rest.split_to(rest.len().min(PART_BYTES.min(max_bytes).max(1)));
        self.large_response_bytes -= part.len();
        let remaining_bytes = rest.len() as u64;
        if remaining_bytes > 0 {
            self.large_responses.push_back((id, rest));
        }
        let frame_start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; PREFIX_BYTES]);
        ClientResponse::Part { id, left: remaining_bytes, bytes: part }.encode(&mut self.buffer);
        let length = (self.buffer.len() - frame_start - PREFIX_BYTES) as u32;
        self.buffer[frame_start..frame_start + PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
    }
}

/// Reassembles large responses from their parts.
#[derive(Debug, Default)]
pub(crate) struct ResponseAssembler(std::collections::BTreeMap<u64, Vec<u8>>);

impl ResponseAssembler {
    /// Adds a part of the response to call `id`. Returns the response after its last part.
    pub(crate) fn add(
        &mut self,
        id: u64,
        remaining_bytes: u64,
        bytes: &[u8],
    ) -> Result<Option<ClientResponse>, consensus_core::DecodeError> {
        let assembled_bytes = self.0.entry(id).or_default();
        let received_bytes = (assembled_bytes.len() + bytes.len()) as u64;
        if received_bytes.saturating_add(remaining_bytes) > RESPONSE_BYTES_MAX as u64 {
            let description = "a response in parts";
            return Err(consensus_core::DecodeError::OutOfRange { what: description });
        }
        assembled_bytes.extend_from_slice(bytes);
        if remaining_bytes > 0 {
            return Ok(None);
        }
        let assembled_bytes = self.0.remove(&id).unwrap_or_default();
        ClientResponse::decode(assembled_bytes.into()).map(Some)
    }

    /// Discards the parts of a call that is no longer awaited.
    pub(crate) fn forget(&mut self, id: u64) {
        self.0.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::frame::FrameSplitter;

    const FRAME_BYTES: usize = 8 << 20;

    fn done_response(id: u64, byte_count: usize) -> ClientResponse {
        ClientResponse::Done { id, result: vec![id as u8; byte_count].into() }
    }

    /// Drains the queue and returns the responses that a client would receive, in order.
    fn drain_responses(queue: &mut ResponseQueue, frame_bytes_max: usize) -> Vec<ClientResponse> {
        let (mut received_responses, mut assembler) = (Vec::new(), ResponseAssembler::default());
        while !queue.is_empty() {
            queue.refill();
            let mut splitter = FrameSplitter::new(frame_bytes_max as u32);
            splitter.add(Bytes::copy_from_slice(&queue.buffer[queue.written_bytes..]));
            queue.written_bytes = queue.buffer.len();
            while let Some(frame) = splitter.next().unwrap() {
                match ClientResponse::decode(frame).unwrap() {
                    ClientResponse::Part { id, left, bytes } => {
                        received_responses.extend(assembler.add(id, left, &bytes).unwrap());
                    }
                    response => received_responses.push(response),
                }
            }
        }
        received_responses
    }

    #[test]
    fn a_long_response_arrives_intact_and_short_responses_overtake_it() {
        let mut queue = ResponseQueue::new(FRAME_BYTES, true);
        for response in [
            done_response(1, 3 * FRAME_BYTES),
            done_response(2, 10),
            done_response(3, FRAME_BYTES),
            done_response(4, 20),
        ] {
            queue.add(&response);
        }
        let received_responses = drain_responses(&mut queue, FRAME_BYTES);
        assert_eq!(
            received_responses,
            [
                done_response(2, 10),
                done_response(4, 20),
                done_response(3, FRAME_BYTES),
                done_response(1, 3 * FRAME_BYTES)
            ]
        );
        assert_eq!(queue.large_response_bytes, 0);
    }

    #[test]
    fn an_old_client_is_never_sent_an_oversized_frame() {
        let mut queue = ResponseQueue::new(FRAME_BYTES, false);
        queue.add(&done_response(1, FRAME_BYTES));
        queue.add(&done_response(2, FRAME_BYTES - PART_OVERHEAD_BYTES));
        let received_responses = drain_responses(&mut queue, FRAME_BYTES);
        assert_eq!(
            received_responses,
            [
                ClientResponse::Unknown { id: 1 },
                done_response(2, FRAME_BYTES - PART_OVERHEAD_BYTES)
            ]
        );
    }

    #[test]
    fn a_response_is_dropped_if_not_even_unknown_fits_the_frame_limit() {
        for frame_bytes_max in [0, 1] {
            let mut queue = ResponseQueue::new(frame_bytes_max, false);
            queue.add(&done_response(1, 10));
            assert!(queue.is_empty());
        }
    }

    #[test]
    fn oversized_response_is_rejected_with_its_length() {
        let mut queue = ResponseQueue::new(FRAME_BYTES, true);
        queue.response_bytes_max = 2 * FRAME_BYTES;
        queue.add(&done_response(1, 2 * FRAME_BYTES));
        let [ClientResponse::TooLong { id: 1, size, limit }] =
            drain_responses(&mut queue, FRAME_BYTES)[..]
        else {
            panic!("it was sent");
        };
        assert!(size > limit && limit == 2 * FRAME_BYTES as u64);
    }

    #[test]
    fn a_queue_that_never_drains_frees_its_written_bytes() {
        let mut queue = ResponseQueue::new(FRAME_BYTES, true);
        for id in 0..1000 {
            queue.written_bytes = queue.buffer.len();
            queue.add(&done_response(id, 10_000));
            queue.refill();
            assert!(queue.buffer.len() < 2 * PENDING_BYTES_MAX);
        }
        assert_eq!(drain_responses(&mut queue, FRAME_BYTES), [done_response(999, 10_000)]);
    }

    #[test]
    fn a_part_whose_total_length_overflows_is_rejected() {
        assert!(ResponseAssembler::default().add(1, u64::MAX, b"part").is_err());
    }

    #[test]
    fn parts_fit_a_small_frame_limit() {
        let mut queue = ResponseQueue::new(100, true);
        queue.add(&done_response(1, 1000));
        assert_eq!(drain_responses(&mut queue, 100), [done_response(1, 1000)]);
    }
}
