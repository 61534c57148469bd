//! A bounded, coalescing send queue for one stream. Callers write directly to the stream unless it
//! is blocked.

use crate::transport::frame::PREFIX_BYTES;
use bytes::{Buf, Bytes};
use consensus_core::wire::Splices;
use quinn::{SendStream, VarInt};
use std::{
    collections::VecDeque,
    pin::pin,
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};
use tokio::sync::Notify;

/// Maximum bytes that a queue preallocates for future frames.
const PREALLOCATED_BYTES_MAX: usize = 256 << 10;

/// Frames queued for a stream, which may be replaced at any time.
///
/// `flush` writes directly to the stream. A background task takes over only when the stream blocks
/// (flow control, a slow peer), so a message usually costs no task switch.
#[derive(Debug)]
pub(crate) struct SendQueue {
    state: Mutex<State>,
    drain_wakeup: Notify,
}

#[derive(Debug)]
struct State {
    stream: Option<SendStream>,
    /// Incremented for each new stream, so that the previous stream's writer exits.
    epoch: u64,
    pending_frames: PendingFrames,
    /// The unwritten remainder of the current batch. Never dropped, because that could truncate a
    /// frame. The stream holds on to these buffers until the peer acknowledges them, which avoids a
    /// copy.
    current_batch: Vec<Bytes>,
    /// While set, only the drain task polls the stream.
    is_blocked: bool,
    bytes_max: usize,
}

/// Frames that have not been offered to the stream yet.
#[derive(Debug, Default)]
struct PendingFrames {
    /// The frames without their large payloads. Bytes before `start_offset` have been dropped.
    buffer: Vec<u8>,
    start_offset: usize,
    /// The size of each frame in `buffer`.
    frame_sizes: VecDeque<usize>,
    /// The large payloads, each with its offset in `buffer`. All peers and the log share them.
    payloads: VecDeque<(usize, Bytes)>,
    payload_bytes: usize,
    /// The size of the last batch's buffer, used to preallocate the next one.
    last_batch_bytes: usize,
}

impl PendingFrames {
    const fn bytes(&self) -> usize {
        self.buffer.len() - self.start_offset + self.payload_bytes
    }

    /// Adds a frame and returns its size with the prefix, or its length if that exceeds `max_bytes`.
    fn push(
        &mut self,
        max_bytes: usize,
        encode: impl FnOnce(&mut Vec<u8>, &mut Splices),
    ) -> Result<usize, usize> {
        if self.buffer.capacity() == 0 {
            self.buffer.reserve_exact(self.last_batch_bytes);
        }
        let (frame_start, mut splices) = (self.buffer.len(), Splices::default());
        // The length is known only after encoding, so reserve the prefix and fill it in below.
        self.buffer.extend_from_slice(&[0; PREFIX_BYTES]);
        encode(&mut self.buffer, &mut splices);
        let buffered_bytes = self.buffer.len() - frame_start;
        let length = buffered_bytes - PREFIX_BYTES + splices.bytes();
        let Some(prefix) = u32::try_from(length).ok().filter(|_| length <= max_bytes) else {
            self.buffer.truncate(frame_start);
            return Err(length);
        };
        self.buffer[frame_start..frame_start + PREFIX_BYTES].copy_from_slice(&prefix.to_le_bytes());
        self.frame_sizes.push_back(buffered_bytes);
        if splices.bytes() > 0 {
            self.payload_bytes += splices.bytes();
            self.payloads.extend(splices.into_payloads());
        }
        Ok(PREFIX_BYTES + length)
    }

    /// Drops the oldest frames until the rest fit into `bytes_max`, but never the newest. Returns how
    /// many were dropped.
    fn trim(&mut self, bytes_max: usize) -> usize {
        let mut dropped_count = 0;
        while self.bytes() > bytes_max && self.frame_sizes.len() > 1 {
            self.start_offset += self.frame_sizes.pop_front().unwrap_or(0);
            // A payload follows its frame's prefix, so one at `start_offset` ends the dropped frame.
            let start_offset = self.start_offset;
            while let Some((_, payload)) =
                self.payloads.pop_front_if(|(offset, _)| *offset <= start_offset)
            {
                self.payload_bytes -= payload.len();
            }
            dropped_count += 1;
        }
        // Compact only after `bytes_max` bytes were dropped, so that the cost of the move is amortized.
        if self.start_offset > bytes_max {
            let start_offset = std::mem::take(&mut self.start_offset);
            self.buffer.drain(..start_offset);
            self.payloads.iter_mut().for_each(|(offset, _)| *offset -= start_offset);
        }
        dropped_count
    }

    /// Moves all frames to `chunks`.
    fn take(&mut self, chunks: &mut Vec<Bytes>) {
        let mut buffer = Bytes::from(std::mem::take(&mut self.buffer));
        buffer.advance(self.start_offset);
        self.last_batch_bytes = buffer.len().min(PREALLOCATED_BYTES_MAX);
        // Interleave slices of the buffer with the shared payloads, in stream order, without
        // copying.
        for (offset, payload) in self.payloads.drain(..) {
            let preceding_bytes =
                buffer.split_to(offset - std::mem::replace(&mut self.start_offset, offset));
            chunks.extend([preceding_bytes, payload]);
        }
        chunks.push(buffer);
        self.clear();
    }

    fn clear(&mut self) {
        self.buffer.clear();
        self.frame_sizes.clear();
        self.payloads.clear();
        (self.start_offset, self.payload_bytes) = (0, 0);
    }
}

/// The result of adding a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PushResult {
    /// The frame was queued. `bytes` includes its prefix, and `dropped` older frames were evicted
    /// to make room.
    Queued { bytes: usize, dropped: usize },
    /// The peer is not connected.
    Closed,
    /// The frame exceeds the peer's size limit.
    Oversize(usize),
}

/// The remainder of a batch that was partly written to a replaced stream. If the stream ended
/// without it, the peer would treat the truncated frame as malformed.
#[derive(Debug)]
pub(crate) struct UnfinishedBatch {
    stream: SendStream,
    unwritten_chunks: Vec<Bytes>,
}

impl UnfinishedBatch {
    /// Writes the remainder, unless the connection closes first.
    pub(crate) async fn write(self) {
        let Self { mut stream, mut unwritten_chunks } = self;
        let _ = stream.write_all_chunks(&mut unwritten_chunks).await;
    }
}

enum WriteProgress {
    Done,
    Blocked,
    Broken,
}

impl SendQueue {
    /// Creates a queue that holds at most `bytes_max` bytes of waiting frames, plus as many in the
    /// batch being written.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            state: Mutex::new(State {
                stream: None,
                epoch: 0,
                pending_frames: PendingFrames::default(),
                current_batch: Vec::new(),
                is_blocked: false,
                bytes_max,
            }),
            drain_wakeup: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Attaches the first stream and returns its epoch.
    pub(crate) fn attach(&self, stream: SendStream) -> u64 {
        self.replace(stream).0
    }

    /// Switches to `stream` and returns its epoch. Frames queued for the previous stream are
    /// dropped, except for a partly written batch, which the caller must finish.
    pub(crate) fn replace(&self, stream: SendStream) -> (u64, Option<UnfinishedBatch>) {
        let mut state = self.lock();
        let unwritten_chunks = std::mem::take(&mut state.current_batch);
        let previous_stream = state.stream.replace(stream);
        let unfinished_batch =
            previous_stream.map(|stream| UnfinishedBatch { stream, unwritten_chunks });
        state.clear();
        state.epoch += 1;
        let epoch = state.epoch;
        drop(state);
        // Wake the previous stream's drain task, so that it sees the new epoch and exits.
        self.drain_wakeup.notify_waiters();
        (
            epoch,
            unfinished_batch
                .filter(|unfinished_batch| !unfinished_batch.unwritten_chunks.is_empty()),
        )
    }

    /// Detaches the stream of `epoch`, if it is still current.
    pub(crate) fn detach(&self, epoch: u64) {
        let mut state = self.lock();
        if state.epoch == epoch {
            state.release_stream();
        }
    }

    /// Releases the stream on endpoint shutdown. It would keep its connection, and thus the socket,
    /// alive.
    pub(crate) fn release_stream(&self) {
        self.lock().release_stream();
    }

    /// Appends a frame that `encode` writes. `max_bytes` is the longest payload allowed.
    pub(crate) fn push(
        &self,
        max_bytes: usize,
        encode: impl FnOnce(&mut Vec<u8>, &mut Splices),
    ) -> PushResult {
        let mut state = self.lock();
        if state.stream.is_none() {
            return PushResult::Closed;
        }
        let queue_bytes_max = state.bytes_max;
        match state.pending_frames.push(max_bytes, encode) {
            Ok(bytes) => {
                let dropped_count = state.pending_frames.trim(queue_bytes_max);
                PushResult::Queued { bytes, dropped: dropped_count }
            }
            Err(length) => PushResult::Oversize(length),
        }
    }

    /// Whether the waiting frames exceed `eighths_of_limit`/8 of the limit.
    pub(crate) fn is_fuller_than(&self, eighths_of_limit: usize) -> bool {
        let state = self.lock();
        state.pending_frames.bytes() > state.bytes_max / 8 * eighths_of_limit
    }

    /// The epoch of the current or most recent stream.
    pub(crate) fn epoch(&self) -> u64 {
        self.lock().epoch
    }

    /// Writes queued frames without blocking. The task that runs [`drain`](Self::drain) writes
    /// whatever the stream does not accept.
    pub(crate) fn flush(&self) {
        let mut state = self.lock();
        if state.is_blocked {
            return;
        }
        if matches!(
            state.write_pending(&mut Context::from_waker(Waker::noop())),
            WriteProgress::Blocked
        ) {
            state.is_blocked = true;
            drop(state);
            self.drain_wakeup.notify_one();
        }
    }

    /// Writes queued frames, for an owner that does not run [`drain`](Self::drain). Resolves to
    /// `true` once the stream has accepted them all, and to `false` if it is gone.
    pub(crate) fn poll_flush(&self, context: &mut Context<'_>) -> Poll<bool> {
        match self.lock().write_pending(context) {
            WriteProgress::Done => Poll::Ready(true),
            WriteProgress::Blocked => Poll::Pending,
            WriteProgress::Broken => Poll::Ready(false),
        }
    }

    /// Writes the frames that [`flush`](Self::flush) could not, until the stream of `epoch` is
    /// gone.
    pub(crate) async fn drain(&self, epoch: u64) {
        loop {
            // Subscribe before checking the epoch, or a replacement in between would be missed.
            let notified = self.drain_wakeup.notified();
            if self.lock().epoch != epoch {
                return;
            }
            notified.await;
            // Tokio runs the most recently woken task first. Yield, so that other ready callers can
            // add their frames to this batch.
            tokio::task::yield_now().await;
            let is_alive = std::future::poll_fn(|context| {
                let mut state = self.lock();
                if state.epoch != epoch {
                    return Poll::Ready(false);
                }
                match state.write_pending(context) {
                    WriteProgress::Blocked => Poll::Pending,
                    WriteProgress::Done => {
                        state.is_blocked = false;
                        Poll::Ready(true)
                    }
                    WriteProgress::Broken => Poll::Ready(false),
                }
            });
            if !is_alive.await {
                // Pass the wakeup on: it may have been meant for the replacement stream's task.
                self.drain_wakeup.notify_one();
                return;
            }
        }
    }
}

impl State {
    /// Releases the stream of a closing connection.
    fn release_stream(&mut self) {
        if let Some(mut stream) = self.stream.take()
            && !self.current_batch.is_empty()
        {
            // Dropping the stream would finish it mid-frame, and the peer might see that before the
            // connection closes.
            let _ = stream.reset(VarInt::from_u32(0));
        }
        self.clear();
    }

    fn clear(&mut self) {
        self.pending_frames.clear();
        self.current_batch.clear();
        self.is_blocked = false;
    }

    fn write_pending(&mut self, context: &mut Context<'_>) -> WriteProgress {
        let Some(stream) = &mut self.stream else {
            return WriteProgress::Broken;
        };
        loop {
            if self.current_batch.is_empty() {
                if self.pending_frames.frame_sizes.is_empty() {
                    return WriteProgress::Done;
                }
                self.pending_frames.take(&mut self.current_batch);
            }
            // `write_chunks` is cancel safe: if it is pending, nothing was written.
            let write_result = pin!(stream.write_chunks(&mut self.current_batch)).poll(context);
            match write_result {
                Poll::Ready(Ok(_)) => self.current_batch.retain(|chunk| !chunk.is_empty()),
                Poll::Ready(Err(_)) => {
                    // The connection is lost. Its own task detects and reports that.
                    self.clear();
                    self.stream = None;
                    return WriteProgress::Broken;
                }
                Poll::Pending => return WriteProgress::Blocked,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::frame::FrameSplitter;
    use consensus_core::{Decoder, Field};
    use tokio::task::yield_now;

    #[test]
    fn a_full_queue_drops_whole_frames_together_with_their_shared_payloads() {
        let frame_sizes = [20_000, 9, 30_000, 30_000, 15_000, 15_000, 15_000, 15_000, 20_000];
        let values = (0..).zip(frame_sizes).map(|(fill, size)| Bytes::from(vec![fill; size]));
        let values: Vec<_> = values.collect();
        for frame_count in 1..=values.len() {
            let (mut pending_frames, mut dropped_count) = (PendingFrames::default(), 0);
            for value in &values[..frame_count] {
                let encode = |out: &mut _, splices: &mut _| value.put_spliced(out, splices);
                assert!(pending_frames.push(value.len(), encode).is_err(), "it has a length");
                pending_frames.push(usize::MAX, encode).unwrap();
                dropped_count += pending_frames.trim(40_000);
            }
            let (bytes, mut chunks) = (pending_frames.bytes(), Vec::new());
            pending_frames.take(&mut chunks);
            assert!(bytes <= 40_000 && bytes == chunks.concat().len());
            let mut frames = FrameSplitter::new(u32::MAX);
            frames.add(chunks.concat().into());
            for value in &values[dropped_count..frame_count] {
                let mut frame = Decoder::new(frames.next().unwrap().unwrap());
                assert_eq!(<Bytes as Field>::take(&mut frame).as_ref(), Ok(value));
            }
            assert!(frames.next().unwrap().is_none() && !frames.has_partial_frame());
        }
    }

    /// Otherwise nothing would be written to the node until it reconnected.
    #[tokio::test]
    async fn the_task_of_a_replaced_stream_forwards_its_successors_wakeup() {
        let queue = SendQueue::new(1);
        let drain_exits = async |epoch| {
            tokio::select! {
                biased;
                () = queue.drain(epoch) => true,
                () = async { for _ in 0..9 { yield_now().await } } => false,
            }
        };
        let replace_stream = async {
            // Simulates another thread filling the new stream between the two steps of `replace`.
            yield_now().await;
            queue.lock().epoch = 1;
            queue.drain_wakeup.notify_one();
        };
        let (has_ended, ()) = tokio::join!(drain_exits(0), replace_stream);
        assert!(has_ended);
        // Without a stream, the task exits as soon as it is woken.
        assert!(drain_exits(1).await);
    }
}
