//! Responses to a client. Small ones are sent whole; large ones are split into parts and
//! interleaved with the rest.
//!
//! If the link is too slow for them, responses wait here and not in the stream, so that those whose
//! callers have left can be dropped. They would otherwise make all later ones late too.

use crate::transport::call::ClientResponse;
use crate::transport::frame::PREFIX_BYTES;
use bytes::Bytes;
use consensus_core::Wire;
use quinn::{Connection, SendStream};
use std::{collections::VecDeque, future::poll_fn, pin::Pin};
use tokio::time::Instant;

/// The server stops reading from a connection while this many response bytes are unwritten.
const PENDING_BYTES_MAX: usize = 1 << 20;
/// The same limit for waiting responses. It is higher because they do not block other responses.
const PENDING_LARGE_BYTES_MAX: usize = 64 << 20;
/// While this many bytes are unwritten, large responses wait.
const BATCH_BYTES: usize = 64 << 10;
/// Smaller responses never wait, because dropping them would save little.
const SMALL_BYTES: usize = 1 << 10;
/// Larger responses are sent in parts of this size.
const PART_BYTES: usize = 256 << 10;
/// Upper bound on a part's encoding overhead.
const PART_OVERHEAD_BYTES: usize = 32;
/// Maximum response size. A client buffers the whole response in memory.
pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The responses of one connection.
pub(crate) struct ResponseWriter {
    stream: SendStream,
    connection: Connection,
    send_window_max: u64,
    queue: ResponseQueue,
}

impl ResponseWriter {
    pub(crate) fn new(
        (connection, stream): (Connection, SendStream),
        send_window_max: u64,
        frame_bytes_max: u32,
        supports_parts: bool,
    ) -> Self {
        let queue = ResponseQueue::new(frame_bytes_max as usize, supports_parts);
        let writer = Self { stream, connection, send_window_max, queue };
        writer.fit_send_window();
        writer
    }

    /// Lets QUIC buffer only about two round trips, which leaves its congestion window room to double.
    fn fit_send_window(&self) {
        let bytes = 2 * self.connection.stats().path.cwnd + BATCH_BYTES as u64;
        self.connection.set_send_window(bytes.min(self.send_window_max));
    }

    pub(crate) fn add(&mut self, response: &ClientResponse) {
        self.queue.add(response, None);
    }

    /// Adds a response that is of no use after `deadline`.
    pub(crate) fn add_until(&mut self, response: &ClientResponse, deadline: Option<Instant>) {
        self.queue.add(response, deadline);
    }

    pub(crate) const fn has_room(&self) -> bool {
        self.queue.unwritten_bytes() < PENDING_BYTES_MAX
            && self.queue.large_response_bytes < PENDING_LARGE_BYTES_MAX
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Writes some of the queued bytes. Cancel safe.
    pub(crate) async fn write(&mut self) -> Result<(), quinn::WriteError> {
        self.queue.refill();
        let write = poll_fn(|context| {
            let unwritten = &self.queue.buffer[self.queue.written_bytes..];
            let progress = Pin::new(&mut self.stream).poll_write(context, unwritten);
            if progress.is_pending() {
                // Quinn wakes this task if the window grows.
                self.fit_send_window();
            }
            progress
        });
        self.queue.written_bytes += write.await?;
        Ok(())
    }

    pub(crate) const fn stream(&mut self) -> &mut SendStream {
        &mut self.stream
    }
}

/// A response that is not in the buffer yet, or only in part.
struct LargeResponse {
    id: u64,
    /// The encoded bytes that remain.
    rest: Bytes,
    deadline: Option<Instant>,
    has_begun: bool,
}

/// Encoded frames waiting to be written.
struct ResponseQueue {
    buffer: Vec<u8>,
    written_bytes: usize,
    /// The client's frame size limit.
    frame_bytes_max: usize,
    /// Whether the client's wire version supports parts.
    supports_parts: bool,
    /// Their parts take turns.
    large_responses: VecDeque<LargeResponse>,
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

    const fn unwritten_bytes(&self) -> usize {
        self.buffer.len() - self.written_bytes
    }

    fn add(&mut self, response: &ClientResponse, deadline: Option<Instant>) {
        let must_wait = deadline.is_some()
            && (self.unwritten_bytes() >= BATCH_BYTES || !self.large_responses.is_empty());
        let frame_start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; PREFIX_BYTES]);
        response.encode(&mut self.buffer);
        let length = self.buffer.len() - frame_start - PREFIX_BYTES;
        let fits_one_frame = length <= self.frame_bytes_max;
        let length_max = if must_wait { SMALL_BYTES } else { PART_BYTES };
        if fits_one_frame && (length <= length_max || !self.supports_parts) {
            let prefix = (length as u32).to_le_bytes();
            self.buffer[frame_start..frame_start + PREFIX_BYTES].copy_from_slice(&prefix);
            return;
        }
        let encoded = self.buffer.split_off(frame_start + PREFIX_BYTES);
        self.buffer.truncate(frame_start);
        let id = response.id();
        if self.supports_parts && length <= self.response_bytes_max {
            self.large_response_bytes += length;
            let rest = encoded.into();
            self.large_responses.push_back(LargeResponse { id, rest, deadline, has_begun: false });
        } else if self.supports_parts {
            let (size, limit) = (length as u64, self.response_bytes_max as u64);
            self.add(&ClientResponse::TooLong { id, size, limit }, None);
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
            self.add(&ClientResponse::Unknown { id }, None);
        }
    }

    /// Appends the next parts once the buffer is nearly drained, so that later small responses do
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
        if self.unwritten_bytes() >= BATCH_BYTES || self.large_responses.is_empty() {
            return;
        }
        let (now, mut has_dropped) = (Instant::now(), false);
        let is_late = |response: &mut LargeResponse| response.deadline.is_some_and(|at| at < now);
        while self.unwritten_bytes() < BATCH_BYTES {
            while let Some(response) = self.large_responses.pop_front_if(is_late) {
                self.drop_late(&response);
                has_dropped = true;
            }
            // After a late response, the next is nearly late too. The newest has time to spare.
            let next = match has_dropped {
                true => self.large_responses.pop_back(),
                false => self.large_responses.pop_front(),
            };
            let Some(response) = next else {
                return;
            };
            self.add_next_part(response);
        }
    }

    fn drop_late(&mut self, &LargeResponse { id, ref rest, has_begun, .. }: &LargeResponse) {
        self.large_response_bytes -= rest.len();
        if has_begun {
            // A client of 0.1.5 frees the earlier parts only when another one arrives.
            let left = rest.len() as u64;
            self.add(&ClientResponse::Part { id, left, bytes: Bytes::new() }, None);
        }
        self.add(&ClientResponse::Unknown { id }, None);
    }

    fn add_next_part(&mut self, mut response: LargeResponse) {
        let max_bytes = self.frame_bytes_max.saturating_sub(PART_OVERHEAD_BYTES);
        let part = response.rest.split_to(response.rest.len().min(max_bytes.clamp(1, PART_BYTES)));
        self.large_response_bytes -= part.len();
        let (id, left) = (response.id, response.rest.len() as u64);
        let frame_start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; PREFIX_BYTES]);
        if response.has_begun || left > 0 {
            ClientResponse::Part { id, left, bytes: part }.encode(&mut self.buffer);
        } else {
            self.buffer.extend_from_slice(&part);
        }
        let length = (self.buffer.len() - frame_start - PREFIX_BYTES) as u32;
        self.buffer[frame_start..frame_start + PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
        if left > 0 {
            self.large_responses.push_back(LargeResponse { has_begun: true, ..response });
        }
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
    use std::time::Duration;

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
            queue.add(&response, None);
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

    #[tokio::test(start_paused = true)]
    async fn responses_that_are_late_after_their_wait_are_dropped_and_the_newest_goes_first() {
        let mut queue = ResponseQueue::new(FRAME_BYTES, true);
        let in_seconds = |seconds| Some(Instant::now() + Duration::from_secs(seconds));
        queue.add(&done_response(1, 2 * PART_BYTES), in_seconds(1));
        queue.add(&done_response(2, BATCH_BYTES), in_seconds(1));
        queue.refill();
        queue.add(&done_response(3, BATCH_BYTES), None);
        queue.add(&done_response(4, 10), in_seconds(1));
        queue.add(&done_response(5, BATCH_BYTES), in_seconds(3));
        queue.add(&done_response(6, BATCH_BYTES), in_seconds(4));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(
            drain_responses(&mut queue, FRAME_BYTES),
            [
                done_response(3, BATCH_BYTES),
                done_response(4, 10),
                ClientResponse::Unknown { id: 2 },
                ClientResponse::Unknown { id: 1 },
                done_response(6, BATCH_BYTES),
                done_response(5, BATCH_BYTES),
            ]
        );
        assert_eq!(queue.large_response_bytes, 0);
    }

    #[test]
    fn an_old_client_is_never_sent_an_oversized_frame() {
        let mut queue = ResponseQueue::new(FRAME_BYTES, false);
        queue.add(&done_response(1, FRAME_BYTES), None);
        queue.add(&done_response(2, FRAME_BYTES - PART_OVERHEAD_BYTES), None);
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
            queue.add(&done_response(1, 10), None);
            assert!(queue.is_empty());
        }
    }

    #[test]
    fn oversized_response_is_rejected_with_its_length() {
        let mut queue = ResponseQueue::new(FRAME_BYTES, true);
        queue.response_bytes_max = 2 * FRAME_BYTES;
        queue.add(&done_response(1, 2 * FRAME_BYTES), None);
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
            queue.add(&done_response(id, 10_000), None);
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
        queue.add(&done_response(1, 1000), None);
        assert_eq!(drain_responses(&mut queue, 100), [done_response(1, 1000)]);
    }
}
