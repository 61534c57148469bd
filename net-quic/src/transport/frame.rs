//! Stream framing: a four-byte little-endian length, followed by that many bytes.

use crate::transport::deadline;
use bytes::{Buf, Bytes};
use quinn::{ReadError, RecvStream};
use std::time::Duration;
use tokio::time::Instant;

/// Size of the length prefix in bytes.
pub(crate) const PREFIX_BYTES: usize = 4;

/// Maximum bytes per read.
const READ_BYTES_MAX: usize = 64 << 10;
/// A partial frame reserves up to this multiple of the bytes received, so that most frames are
/// assembled without reallocation.
const RESERVE_FACTOR: usize = 16;

/// Minimum average rate, in bytes per second, at which a frame must arrive once its base deadline
/// has passed. A lossy intercontinental link achieves ten times this. With a fixed deadline, a
/// large frame would be resent forever on such a link.
const BYTES_PER_SECOND_MIN: usize = 4 << 10;

/// Why reading frames failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("a frame of {0} bytes exceeds the limit")]
    Oversize(u32),
    #[error("an empty frame")]
    Empty,
    #[error("a frame was not completed in time")]
    Slow,
    #[error("the stream ended inside a frame")]
    Torn,
    #[error(transparent)]
    Lost(#[from] ReadError),
}

/// Splits incoming bytes into frames. A frame that is contained in one read is returned without
/// copying.
///
/// Holds at most one partial frame and one read. A length is used only after it has been checked
/// against the limit, and even then at most [`RESERVE_FACTOR`] times the received bytes are allocated.
#[derive(Debug)]
pub(crate) struct FrameSplitter {
    input: Bytes,
    partial_frame: Vec<u8>,
    max_frame_bytes: u32,
}

impl FrameSplitter {
    pub(crate) fn new(max_bytes: u32) -> Self {
        Self { input: Bytes::new(), partial_frame: Vec::new(), max_frame_bytes: max_bytes }
    }

    /// Adds received bytes. Call only after [`next`](Self::next) has returned `None`.
    pub(crate) fn add(&mut self, bytes: Bytes) {
        debug_assert!(self.input.is_empty(), "frames are taken before more is read");
        self.input = bytes;
    }

    /// The deadline extension that the partial frame has earned with the bytes received so far.
    fn deadline_extension(&self) -> Duration {
        Duration::from_secs_f64(self.partial_frame.len() as f64 / BYTES_PER_SECOND_MIN as f64)
    }

    /// Whether a frame is partially received.
    pub(crate) fn has_partial_frame(&self) -> bool {
        !self.partial_frame.is_empty()
    }

    fn parse_length(&self, prefix: &[u8]) -> Result<usize, FrameError> {
        let mut bytes = [0; PREFIX_BYTES];
        bytes.copy_from_slice(&prefix[..PREFIX_BYTES]);
        match u32::from_le_bytes(bytes) {
            0 => Err(FrameError::Empty),
            length if length > self.max_frame_bytes => Err(FrameError::Oversize(length)),
            length => Ok(length as usize),
        }
    }

    /// Returns the next complete frame, if any.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, FrameError> {
        if self.partial_frame.is_empty() {
            if self.input.len() >= PREFIX_BYTES {
                let length = self.parse_length(&self.input)?;
                if self.input.len() >= PREFIX_BYTES + length {
                    self.input.advance(PREFIX_BYTES);
                    return Ok(Some(self.input.split_to(length)));
                }
                self.reserve(PREFIX_BYTES + length);
            }
            self.buffer_partial(usize::MAX);
            return Ok(None);
        }
        if self.partial_frame.len() < PREFIX_BYTES {
            self.buffer_partial(PREFIX_BYTES - self.partial_frame.len());
            if self.partial_frame.len() < PREFIX_BYTES {
                return Ok(None);
            }
        }
        let frame_length = PREFIX_BYTES + self.parse_length(&self.partial_frame)?;
        self.reserve(frame_length);
        self.buffer_partial(frame_length - self.partial_frame.len());
        if self.partial_frame.len() < frame_length {
            return Ok(None);
        }
        let mut frame = std::mem::take(&mut self.partial_frame);
        if frame.capacity() / 4 * 3 > frame_length {
            // The frame may be retained for a long time, so release the excess capacity.
            frame.shrink_to_fit();
        }
        let mut frame = Bytes::from(frame);
        frame.advance(PREFIX_BYTES);
        Ok(Some(frame))
    }

    fn reserve(&mut self, frame_length: usize) {
        let buffered_bytes = self.partial_frame.len() + self.input.len();
        let (capacity, target_capacity) =
            (self.partial_frame.capacity(), frame_length.min(RESERVE_FACTOR * buffered_bytes));
        // Reserve the full size as soon as that is allowed: a later reallocation would copy more.
        if capacity < buffered_bytes.min(frame_length)
            || (capacity < frame_length && target_capacity == frame_length)
        {
            self.partial_frame.reserve_exact(target_capacity - self.partial_frame.len());
        }
    }

    fn buffer_partial(&mut self, max_bytes: usize) {
        let byte_count = max_bytes.min(self.input.len());
        self.partial_frame.extend_from_slice(&self.input[..byte_count]);
        self.input.advance(byte_count);
    }
}

/// The frames of one stream.
#[derive(Debug)]
pub(crate) struct FrameReader {
    stream: RecvStream,
    splitter: FrameSplitter,
    frame_timeout: Duration,
    frame_started_at: Option<Instant>,
}

impl FrameReader {
    pub(crate) fn new(stream: RecvStream, max_bytes: u32, frame_timeout: Duration) -> Self {
        Self {
            stream,
            splitter: FrameSplitter::new(max_bytes),
            frame_timeout,
            frame_started_at: None,
        }
    }

    /// Returns the stream and the bytes already read past the last frame.
    pub(crate) fn into_parts(self) -> (RecvStream, Bytes) {
        let rest = if self.splitter.partial_frame.is_empty() {
            self.splitter.input
        } else {
            self.splitter.partial_frame.into()
        };
        (self.stream, rest)
    }

    /// Sets the maximum frame size and the base deadline per frame, which is extended as bytes
    /// arrive.
    pub(crate) const fn set_limits(&mut self, max_bytes: u32, frame_timeout: Duration) {
        self.splitter.max_frame_bytes = max_bytes;
        self.frame_timeout = frame_timeout;
    }

    /// Call when reading is suspended: the partial frame's deadline restarts with the next read.
    pub(crate) const fn pause(&mut self) {
        self.frame_started_at = None;
    }

    /// Whether a frame is partially received.
    pub(crate) fn has_partial_frame(&self) -> bool {
        self.splitter.has_partial_frame()
    }

    /// Returns the next buffered frame, without waiting.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, FrameError> {
        let frame = self.splitter.next()?;
        if frame.is_some() {
            self.frame_started_at = None;
        }
        Ok(frame)
    }

    /// Waits for more bytes. Returns false at the end of the stream. Cancel safe.
    pub(crate) async fn fill(&mut self) -> Result<bool, FrameError> {
        let chunk = if self.splitter.has_partial_frame() {
            // The deadline runs from the frame's first byte, so a trickle of bytes cannot hold the
            // stream open.
            let started_at = *self.frame_started_at.get_or_insert_with(Instant::now);
            let expires_at = deadline::after(started_at, self.frame_timeout)
                + self.splitter.deadline_extension();
            let read_future = self.stream.read_chunk(READ_BYTES_MAX, true);
            let read_future = tokio::time::timeout_at(expires_at, read_future);
            let chunk = read_future.await.map_err(|_| FrameError::Slow)??;
            if chunk.is_none() {
                return Err(FrameError::Torn);
            }
            chunk
        } else {
            self.stream.read_chunk(READ_BYTES_MAX, true).await?
        };
        let Some(chunk) = chunk else { return Ok(false) };
        self.splitter.add(chunk.bytes);
        Ok(true)
    }

    /// Waits for one frame; `None` at the stream's end.
    pub(crate) async fn read_one(&mut self) -> Result<Option<Bytes>, FrameError> {
        loop {
            if let Some(frame) = self.next()? {
                return Ok(Some(frame));
            }
            if !self.fill().await? {
                return Ok(None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream_of(frames: &[&[u8]]) -> Vec<u8> {
        let mut out = Vec::new();
        for frame in frames {
            out.extend_from_slice(&(frame.len() as u32).to_le_bytes());
            out.extend_from_slice(frame);
        }
        out
    }

    #[test]
    fn frames_are_the_same_however_the_bytes_arrive() {
        let sent_frames: [&[u8]; 4] = [b"a", b"two words", b"x", &[7; 300]];
        let bytes = stream_of(&sent_frames);
        for chunk_bytes in 1..=bytes.len() {
            let mut splitter = FrameSplitter::new(300);
            let mut received_frames = Vec::new();
            for chunk in bytes.chunks(chunk_bytes) {
                splitter.add(Bytes::copy_from_slice(chunk));
                while let Some(frame) = splitter.next().expect("well formed") {
                    received_frames.push(frame.to_vec());
                }
            }
            assert_eq!(received_frames, sent_frames, "in steps of {chunk_bytes}");
            assert!(!splitter.has_partial_frame());
        }
    }

    /// Fuzz test in which the first byte sets the chunk size. Any chunking yields the same frames,
    /// none over the limit, and no more bytes than the input.
    #[test]
    fn any_bytes_are_cut_into_the_same_frames() {
        let split_frames = |bytes: &[u8], chunk_bytes: usize| {
            let mut splitter = FrameSplitter::new(40);
            let (mut frames, mut error) = (Vec::new(), None);
            for chunk in bytes.chunks(chunk_bytes) {
                splitter.add(Bytes::copy_from_slice(chunk));
                loop {
                    match splitter.next() {
                        Ok(Some(frame)) => frames.push(frame),
                        Ok(None) => break,
                        Err(cause) => {
                            error = Some(cause.to_string());
                            return (frames, error);
                        }
                    }
                }
            }
            (frames, error)
        };
        let check = |bytes: &[u8]| {
            let Some((chunk_bytes, bytes)) = bytes.split_first() else {
                return;
            };
            let single_chunk_result = split_frames(bytes, bytes.len().max(1));
            assert_eq!(split_frames(bytes, usize::from(*chunk_bytes).max(1)), single_chunk_result);
            assert!(single_chunk_result.0.iter().all(|frame| (1..=40).contains(&frame.len())));
            let consumed_bytes: usize =
                single_chunk_result.0.iter().map(|frame| PREFIX_BYTES + frame.len()).sum();
            assert!(consumed_bytes <= bytes.len());
        };
        let corpus_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/src/transport/__fuzz__/frames");
        consensus_core::fuzz::replay(corpus_dir, check);
        bolero::check!(name = "frames").for_each(check);
    }

    #[test]
    fn a_length_over_the_limit_is_refused_before_its_bytes_are_kept() {
        let mut splitter = FrameSplitter::new(100);
        splitter.add(Bytes::from_static(&[0xff, 0xff, 0xff, 0xff]));
        assert!(matches!(splitter.next(), Err(FrameError::Oversize(u32::MAX))));
        assert_eq!(splitter.partial_frame.capacity(), 0);
    }

    #[test]
    fn empty_frame_is_rejected() {
        let mut splitter = FrameSplitter::new(100);
        splitter.add(Bytes::from_static(&[0, 0, 0, 0]));
        assert!(matches!(splitter.next(), Err(FrameError::Empty)));
    }

    #[test]
    fn a_large_frame_reserves_its_full_size_early() {
        let mut splitter = FrameSplitter::new(1 << 30);
        splitter.add((64_u32 << 10).to_le_bytes().to_vec().into());
        for _ in 0..2 {
            assert!(matches!(splitter.next(), Ok(None)));
            splitter.add(vec![7; 4000].into());
        }
        assert!(matches!(splitter.next(), Ok(None)));
        assert_eq!(splitter.partial_frame.capacity(), PREFIX_BYTES + (64 << 10));
    }

    #[test]
    fn a_large_length_alone_allocates_nothing_ahead() {
        let mut splitter = FrameSplitter::new(1 << 30);
        let mut frame_start = (1u32 << 30).to_le_bytes().to_vec();
        frame_start.push(1);
        splitter.add(frame_start.into());
        assert!(matches!(splitter.next(), Ok(None)));
        assert!(splitter.partial_frame.capacity() < 1 << 10);
    }
}
