//! Responses to a client. Small ones are sent whole; large ones are split into parts and
//! interleaved with the rest.

use crate::transport::call::ClientResponse;
use crate::transport::frame::PREFIX;
use bytes::Bytes;
use consensus_core::Wire;
use quinn::SendStream;
use std::collections::VecDeque;

/// The server stops reading from a connection while this many response bytes are unwritten.
const WAITING_MAX: usize = 1 << 20;
/// The same limit for responses that are sent in parts. It is higher because they do not block
/// other responses.
const WAITING_LONG_MAX: usize = 64 << 20;
/// Larger responses are sent in parts of this size.
const PART_BYTES: usize = 256 << 10;
/// Upper bound on a part's encoding overhead.
const PART_OVERHEAD: usize = 32;
/// Maximum response size. A client buffers the whole response in memory.
pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The responses of one connection.
pub(crate) struct ResponseWriter {
    stream: SendStream,
    queue: ResponseQueue,
}

impl ResponseWriter {
    pub(crate) fn new(stream: SendStream, frame_bytes_max: u32, takes_parts: bool) -> Self {
        Self {
            stream,
            queue: ResponseQueue::new(frame_bytes_max as usize, takes_parts),
        }
    }

    pub(crate) fn add(&mut self, response: &ClientResponse) {
        self.queue.add(response);
    }

    pub(crate) const fn has_room(&self) -> bool {
        self.queue.bytes.len() - self.queue.written < WAITING_MAX
            && self.queue.long_bytes < WAITING_LONG_MAX
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Writes some of the queued bytes. Cancel safe.
    pub(crate) async fn write(&mut self) -> Result<(), quinn::WriteError> {
        let queue = &mut self.queue;
        queue.refill();
        queue.written += self.stream.write(&queue.bytes[queue.written..]).await?;
        Ok(())
    }

    pub(crate) const fn stream(&mut self) -> &mut SendStream {
        &mut self.stream
    }
}

/// Encoded frames waiting to be written.
struct ResponseQueue {
    bytes: Vec<u8>,
    written: usize,
    /// The client's frame size limit.
    frame_bytes_max: usize,
    /// Whether the client's wire version supports parts.
    takes_parts: bool,
    /// Large responses, served round-robin: the call ID and the remaining bytes.
    long: VecDeque<(u64, Bytes)>,
    long_bytes: usize,
    /// [`RESPONSE_BYTES_MAX`], except in tests.
    response_bytes_max: usize,
}

impl ResponseQueue {
    const fn new(frame_bytes_max: usize, takes_parts: bool) -> Self {
        Self {
            bytes: Vec::new(),
            written: 0,
            frame_bytes_max,
            takes_parts,
            long: VecDeque::new(),
            long_bytes: 0,
            response_bytes_max: RESPONSE_BYTES_MAX,
        }
    }

    fn is_empty(&self) -> bool {
        self.written == self.bytes.len() && self.long.is_empty()
    }

    fn add(&mut self, response: &ClientResponse) {
        let begin = self.bytes.len();
        self.bytes.extend_from_slice(&[0; PREFIX]);
        response.encode(&mut self.bytes);
        let length = self.bytes.len() - begin - PREFIX;
        let fits_one_frame = length <= self.frame_bytes_max;
        if fits_one_frame && (length <= PART_BYTES || !self.takes_parts) {
            let prefix = (length as u32).to_le_bytes();
            self.bytes[begin..begin + PREFIX].copy_from_slice(&prefix);
            return;
        }
        let encoded = self.bytes.split_off(begin + PREFIX);
        self.bytes.truncate(begin);
        let id = response.id();
        if self.takes_parts && length <= self.response_bytes_max {
            self.long_bytes += length;
            self.long.push_back((id, encoded.into()));
        } else if self.takes_parts {
            let (size, limit) = (length as u64, self.response_bytes_max as u64);
            self.add(&ClientResponse::TooLong { id, size, limit });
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
        if self.written == self.bytes.len() {
            self.bytes.clear();
            self.bytes.shrink_to(WAITING_MAX);
            self.written = 0;
        } else if self.written >= WAITING_MAX.max(self.bytes.len() / 2) {
            // The buffer of a busy client that reads slowly may never drain completely.
            self.bytes.drain(..self.written);
            self.written = 0;
        }
        if self.bytes.len() - self.written >= PART_BYTES {
            return;
        }
        let Some((id, mut rest)) = self.long.pop_front() else {
            return;
        };
        let max_bytes = self.frame_bytes_max.saturating_sub(PART_OVERHEAD);
        let bytes = rest.split_to(rest.len().min(PART_BYTES.min(max_bytes).max(1)));
        self.long_bytes -= bytes.len();
        let remaining = rest.len() as u64;
        if remaining > 0 {
            self.long.push_back((id, rest));
        }
        let begin = self.bytes.len();
        self.bytes.extend_from_slice(&[0; PREFIX]);
        ClientResponse::Part {
            id,
            left: remaining,
            bytes,
        }
        .encode(&mut self.bytes);
        let length = (self.bytes.len() - begin - PREFIX) as u32;
        self.bytes[begin..begin + PREFIX].copy_from_slice(&length.to_le_bytes());
    }
}

/// Reassembles large responses from their parts.
#[derive(Debug, Default)]
pub(crate) struct Parts(std::collections::BTreeMap<u64, Vec<u8>>);

impl Parts {
    /// Adds a part of the response to call `id`. Returns the response after its last part.
    pub(crate) fn add(
        &mut self,
        id: u64,
        remaining: u64,
        bytes: &[u8],
    ) -> Result<Option<ClientResponse>, consensus_core::DecodeError> {
        let assembled = self.0.entry(id).or_default();
        let received = (assembled.len() + bytes.len()) as u64;
        if received.saturating_add(remaining) > RESPONSE_BYTES_MAX as u64 {
            let description = "a response in parts";
            return Err(consensus_core::DecodeError::OutOfRange { what: description });
        }
        assembled.extend_from_slice(bytes);
        if remaining > 0 {
            return Ok(None);
        }
        let assembled = self.0.remove(&id).unwrap_or_default();
        ClientResponse::decode(assembled.into()).map(Some)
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

    const FRAME: usize = 8 << 20;

    fn done(id: u64, bytes: usize) -> ClientResponse {
        ClientResponse::Done {
            id,
            result: vec![id as u8; bytes].into(),
        }
    }

    /// Drains the queue and returns the responses that a client would receive, in order.
    fn drain_responses(queue: &mut ResponseQueue, frame_bytes_max: usize) -> Vec<ClientResponse> {
        let (mut received, mut parts) = (Vec::new(), Parts::default());
        while !queue.is_empty() {
            queue.refill();
            let mut splitter = FrameSplitter::new(frame_bytes_max as u32);
            splitter.add(Bytes::copy_from_slice(&queue.bytes[queue.written..]));
            queue.written = queue.bytes.len();
            while let Some(frame) = splitter.next().unwrap() {
                match ClientResponse::decode(frame).unwrap() {
                    ClientResponse::Part { id, left, bytes } => {
                        received.extend(parts.add(id, left, &bytes).unwrap());
                    }
                    complete => received.push(complete),
                }
            }
        }
        received
    }

    #[test]
    fn a_long_response_arrives_intact_and_short_responses_overtake_it() {
        let mut queue = ResponseQueue::new(FRAME, true);
        for response in [done(1, 3 * FRAME), done(2, 10), done(3, FRAME), done(4, 20)] {
            queue.add(&response);
        }
        let received = drain_responses(&mut queue, FRAME);
        assert_eq!(
            received,
            [done(2, 10), done(4, 20), done(3, FRAME), done(1, 3 * FRAME)]
        );
        assert_eq!(queue.long_bytes, 0);
    }

    #[test]
    fn an_old_client_is_never_sent_a_frame_that_it_does_not_take() {
        let mut queue = ResponseQueue::new(FRAME, false);
        queue.add(&done(1, FRAME));
        queue.add(&done(2, FRAME - PART_OVERHEAD));
        let received = drain_responses(&mut queue, FRAME);
        assert_eq!(
            received,
            [
                ClientResponse::Unknown { id: 1 },
                done(2, FRAME - PART_OVERHEAD)
            ]
        );
    }

    #[test]
    fn oversized_response_is_rejected_with_its_length() {
        let mut queue = ResponseQueue::new(FRAME, true);
        queue.response_bytes_max = 2 * FRAME;
        queue.add(&done(1, 2 * FRAME));
        let [ClientResponse::TooLong { id: 1, size, limit }] =
            drain_responses(&mut queue, FRAME)[..]
        else {
            panic!("it was sent");
        };
        assert!(size > limit && limit == 2 * FRAME as u64);
    }

    #[test]
    fn a_queue_that_never_drains_frees_its_written_bytes() {
        let mut queue = ResponseQueue::new(FRAME, true);
        for id in 0..1000 {
            queue.written = queue.bytes.len();
            queue.add(&done(id, 10_000));
            queue.refill();
            assert!(queue.bytes.len() < 2 * WAITING_MAX);
        }
        assert_eq!(drain_responses(&mut queue, FRAME), [done(999, 10_000)]);
    }

    #[test]
    fn a_part_whose_total_length_overflows_is_rejected() {
        assert!(Parts::default().add(1, u64::MAX, b"part").is_err());
    }

    #[test]
    fn parts_fit_a_client_that_takes_little() {
        let mut queue = ResponseQueue::new(100, true);
        queue.add(&done(1, 1000));
        assert_eq!(drain_responses(&mut queue, 100), [done(1, 1000)]);
    }
}
