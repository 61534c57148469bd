//! A bounded, coalescing send queue for one stream. Callers write directly to the stream unless it
//! is blocked.

use crate::transport::frame::PREFIX;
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
const RESERVED: usize = 256 << 10;

/// Frames queued for a stream, which may be replaced at any time.
///
/// `flush` writes directly to the stream. A background task takes over only when the stream blocks
/// (flow control, a slow peer), so a message usually costs no task switch.
#[derive(Debug)]
pub(crate) struct SendQueue {
    state: Mutex<State>,
    blocked: Notify,
}

#[derive(Debug)]
struct State {
    stream: Option<SendStream>,
    /// Incremented for each new stream, so that the previous stream's writer exits.
    epoch: u64,
    waiting: PendingFrames,
    /// The unwritten remainder of the current batch. Never dropped, because that could truncate a
    /// frame. The stream holds on to these buffers until the peer acknowledges them, which avoids a
    /// copy.
    writing: Vec<Bytes>,
    /// While set, only the drain task polls the stream.
    is_blocked: bool,
    limit: usize,
}

/// Frames that have not been offered to the stream yet.
#[derive(Debug, Default)]
struct PendingFrames {
    /// The frames without their large payloads. Bytes before `start` have been dropped.
    buffer: Vec<u8>,
    start: usize,
    /// The size of each frame in `buffer`.
    sizes: VecDeque<usize>,
    /// The large payloads, each with its offset in `buffer`. All peers and the log share them.
    payloads: VecDeque<(usize, Bytes)>,
    payload_bytes: usize,
    /// The size of the last batch's buffer, used to preallocate the next one.
    last_batch_bytes: usize,
}

impl PendingFrames {
    const fn bytes(&self) -> usize {
        self.buffer.len() - self.start + self.payload_bytes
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
        let (begin, mut splices) = (self.buffer.len(), Splices::default());
        // The length is known only after encoding, so reserve the prefix and fill it in below.
        self.buffer.extend_from_slice(&[0; PREFIX]);
        encode(&mut self.buffer, &mut splices);
        let size = self.buffer.len() - begin;
        let length = size - PREFIX + splices.bytes();
        let Some(prefix) = u32::try_from(length).ok().filter(|_| length <= max_bytes) else {
            self.buffer.truncate(begin);
            return Err(length);
        };
        self.buffer[begin..begin + PREFIX].copy_from_slice(&prefix.to_le_bytes());
        self.sizes.push_back(size);
        if splices.bytes() > 0 {
            self.payload_bytes += splices.bytes();
            self.payloads.extend(splices.into_payloads());
        }
        Ok(PREFIX + length)
    }

    /// Drops the oldest frames until the rest fit into `limit`, but never the newest. Returns how
    /// many were dropped.
    fn trim(&mut self, limit: usize) -> usize {
        let mut dropped = 0;
        while self.bytes() > limit && self.sizes.len() > 1 {
            self.start += self.sizes.pop_front().unwrap_or(0);
            // A payload follows its frame's prefix, so one at `start` ends the dropped frame.
            let start = self.start;
            while let Some((_, payload)) =
                self.payloads.pop_front_if(|(offset, _)| *offset <= start)
            {
                self.payload_bytes -= payload.len();
            }
            dropped += 1;
        }
        // Compact only after `limit` bytes were dropped, so that the cost of the move is amortized.
        if self.start > limit {
            let start = std::mem::take(&mut self.start);
            self.buffer.drain(..start);
            self.payloads
                .iter_mut()
                .for_each(|(offset, _)| *offset -= start);
        }
        dropped
    }

    /// Moves all frames to `chunks`.
    fn take(&mut self, chunks: &mut Vec<Bytes>) {
        let mut buffer = Bytes::from(std::mem::take(&mut self.buffer));
        buffer.advance(self.start);
        self.last_batch_bytes = buffer.len().min(RESERVED);
        // Interleave slices of the buffer with the shared payloads, in stream order, without
        // copying.
        for (offset, payload) in self.payloads.drain(..) {
            let before = buffer.split_to(offset - std::mem::replace(&mut self.start, offset));
            chunks.extend([before, payload]);
        }
        chunks.push(buffer);
        self.clear();
    }

    fn clear(&mut self) {
        self.buffer.clear();
        self.sizes.clear();
        self.payloads.clear();
        (self.start, self.payload_bytes) = (0, 0);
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
pub(crate) struct LastFrames {
    stream: SendStream,
    rest: Vec<Bytes>,
}

impl LastFrames {
    /// Writes the remainder, unless the connection closes first.
    pub(crate) async fn write(self) {
        let Self {
            mut stream,
            mut rest,
        } = self;
        let _ = stream.write_all_chunks(&mut rest).await;
    }
}

enum Pump {
    Done,
    Blocked,
    Broken,
}

impl SendQueue {
    /// Creates a queue that holds at most `limit` bytes of waiting frames, plus as many in the
    /// batch being written.
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            state: Mutex::new(State {
                stream: None,
                epoch: 0,
                waiting: PendingFrames::default(),
                writing: Vec::new(),
                is_blocked: false,
                limit,
            }),
            blocked: Notify::new(),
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
    pub(crate) fn replace(&self, stream: SendStream) -> (u64, Option<LastFrames>) {
        let mut state = self.lock();
        let rest = std::mem::take(&mut state.writing);
        let before = state.stream.replace(stream);
        let last = before.map(|stream| LastFrames { stream, rest });
        state.clear();
        state.epoch += 1;
        let epoch = state.epoch;
        drop(state);
        // Wake the previous stream's drain task, so that it sees the new epoch and exits.
        self.blocked.notify_waiters();
        (epoch, last.filter(|last| !last.rest.is_empty()))
    }

    /// Detaches the stream of `epoch`, if it is still current.
    pub(crate) fn detach(&self, epoch: u64) {
        let mut state = self.lock();
        if state.epoch == epoch {
            state.end();
        }
    }

    /// Releases the stream on endpoint shutdown. It would keep its connection, and thus the socket,
    /// alive.
    pub(crate) fn end(&self) {
        self.lock().end();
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
        let limit = state.limit;
        match state.waiting.push(max_bytes, encode) {
            Ok(bytes) => {
                let dropped = state.waiting.trim(limit);
                PushResult::Queued { bytes, dropped }
            }
            Err(length) => PushResult::Oversize(length),
        }
    }

    /// Bytes that the stream has not accepted yet.
    pub(crate) fn unsent(&self) -> usize {
        let state = self.lock();
        state.waiting.bytes() + state.writing.iter().map(Bytes::len).sum::<usize>()
    }

    /// Whether the waiting frames exceed `eighths`/8 of the limit.
    pub(crate) fn is_above(&self, eighths: usize) -> bool {
        let state = self.lock();
        state.waiting.bytes() > state.limit / 8 * eighths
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
            state.pump(&mut Context::from_waker(Waker::noop())),
            Pump::Blocked
        ) {
            state.is_blocked = true;
            drop(state);
            self.blocked.notify_one();
        }
    }

    /// Leaves the write to the task that runs [`drain`](Self::drain). This batches better than
    /// [`flush`](Self::flush) when there are many concurrent writers.
    pub(crate) fn flush_together(&self) {
        let mut state = self.lock();
        if state.is_blocked {
            return;
        }
        state.is_blocked = true;
        drop(state);
        self.blocked.notify_one();
    }

    /// Writes the frames that [`flush`](Self::flush) could not, until the stream of `epoch` is
    /// gone.
    pub(crate) async fn drain(&self, epoch: u64) {
        loop {
            // Subscribe before checking the epoch, or a replacement in between would be missed.
            let notified = self.blocked.notified();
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
                match state.pump(context) {
                    Pump::Blocked => Poll::Pending,
                    Pump::Done => {
                        state.is_blocked = false;
                        Poll::Ready(true)
                    }
                    Pump::Broken => Poll::Ready(false),
                }
            });
            if !is_alive.await {
                // Pass the wakeup on: it may have been meant for the replacement stream's task.
                self.blocked.notify_one();
                return;
            }
        }
    }
}

impl State {
    /// Releases the stream of a closing connection.
    fn end(&mut self) {
        if let Some(mut stream) = self.stream.take()
            && !self.writing.is_empty()
        {
            // Dropping the stream would finish it mid-frame, and the peer might see that before the
            // connection closes.
            let _ = stream.reset(VarInt::from_u32(0));
        }
        self.clear();
    }

    fn clear(&mut self) {
        self.waiting.clear();
        self.writing.clear();
        self.is_blocked = false;
    }

    fn pump(&mut self, context: &mut Context<'_>) -> Pump {
        let Some(stream) = &mut self.stream else {
            return Pump::Broken;
        };
        loop {
            if self.writing.is_empty() {
                if self.waiting.sizes.is_empty() {
                    return Pump::Done;
                }
                self.waiting.take(&mut self.writing);
            }
            // `write_chunks` is cancel safe: if it is pending, nothing was written.
            let write_result = pin!(stream.write_chunks(&mut self.writing)).poll(context);
            match write_result {
                Poll::Ready(Ok(_)) => self.writing.retain(|chunk| !chunk.is_empty()),
                Poll::Ready(Err(_)) => {
                    // The connection is lost. Its own task detects and reports that.
                    self.clear();
                    self.stream = None;
                    return Pump::Broken;
                }
                Poll::Pending => return Pump::Blocked,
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
        let sizes = [
            20_000, 9, 30_000, 30_000, 15_000, 15_000, 15_000, 15_000, 20_000,
        ];
        let values = (0..)
            .zip(sizes)
            .map(|(fill, size)| Bytes::from(vec![fill; size]));
        let values: Vec<_> = values.collect();
        for count in 1..=values.len() {
            let (mut waiting, mut dropped) = (PendingFrames::default(), 0);
            for value in &values[..count] {
                let encode = |out: &mut _, splices: &mut _| value.put_spliced(out, splices);
                assert!(
                    waiting.push(value.len(), encode).is_err(),
                    "it has a length"
                );
                waiting.push(usize::MAX, encode).unwrap();
                dropped += waiting.trim(40_000);
            }
            let (bytes, mut chunks) = (waiting.bytes(), Vec::new());
            waiting.take(&mut chunks);
            assert!(bytes <= 40_000 && bytes == chunks.concat().len());
            let mut frames = FrameSplitter::new(u32::MAX);
            frames.add(chunks.concat().into());
            for value in &values[dropped..count] {
                let mut frame = Decoder::new(frames.next().unwrap().unwrap());
                assert_eq!(<Bytes as Field>::take(&mut frame).as_ref(), Ok(value));
            }
            assert!(frames.next().unwrap().is_none() && !frames.is_inside());
        }
    }

    /// Otherwise nothing would be written to the node until it reconnected.
    #[tokio::test]
    async fn the_task_of_a_replaced_stream_passes_on_a_wake_up_that_is_not_for_it() {
        let queue = SendQueue::new(1);
        let woken = async |epoch| {
            tokio::select! {
                biased;
                () = queue.drain(epoch) => true,
                () = async { for _ in 0..9 { yield_now().await } } => false,
            }
        };
        let replaced = async {
            // Simulates another thread filling the new stream between the two steps of `replace`.
            yield_now().await;
            queue.lock().epoch = 1;
            queue.blocked.notify_one();
        };
        let (has_ended, ()) = tokio::join!(woken(0), replaced);
        assert!(has_ended);
        // Without a stream, the task exits as soon as it is woken.
        assert!(woken(1).await);
    }
}
