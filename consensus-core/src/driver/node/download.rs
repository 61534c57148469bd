//! The receiver's side of a snapshot transfer: which chunks to request, and when.
//!
//! The receiver keeps as many chunks in flight as arrived during the last two round trips plus
//! [`JITTER`]. That number grows until the link is full, and then leaves a queue of about one round
//! trip, which heartbeats on the same connection can tolerate.
//!
//! A chunk is requested again only once a later request has been answered. The timer sends just an
//! empty request, so a slow link carries no copies.

use super::journal::SaveId;
use crate::{DiskId, NodeId, Time, contract::replicated_log::Manifest};
use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet, VecDeque},
    vec::Vec,
};
use bytes::Bytes;
use core::{mem, ops::Range, time::Duration};

/// Part of the wire format. At 10 Mbit/s, a chunk delays a heartbeat by 13 ms.
const CHUNK_BYTES: u64 = 16 << 10;
/// One chunk travels while the next is being requested.
const WINDOW_CHUNKS_MIN: usize = 2;
/// The allowance for reordered messages, and for nodes that do not step at once.
const JITTER: Duration = Duration::from_millis(20);
/// The time without a request after which an empty one probes for losses.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// How far a download may run ahead of the store. The sender sees progress only in requests, and would
/// give up on a receiver that is silent while it writes the whole state.
pub(super) const UNWRITTEN_BYTES_MAX: usize = 8 << 20;

/// The bytes that chunk `number` covers in a state of `state_bytes`, if there is such a chunk.
pub(super) fn chunk_range(number: u64, state_bytes: u64) -> Option<Range<usize>> {
    let start = number.checked_mul(CHUNK_BYTES).filter(|start| *start < state_bytes)?;
    let end = start.saturating_add(CHUNK_BYTES).min(state_bytes);
    Some(usize::try_from(start).ok()?..usize::try_from(end).ok()?)
}

pub(super) struct Download {
    pub(super) sender: NodeId,
    /// The sender's next disk could serialize the same snapshot differently.
    pub(super) sender_disk: Option<DiskId>,
    pub(super) manifest: Box<Manifest>,
    pub(super) last_heard: Time,
    /// The state, once it is complete.
    pub(super) state: Option<Bytes>,
    pub(super) save_id: SaveId,
    /// The protocol has been offered the complete state.
    pub(super) was_offered: bool,
    /// The state up to the first missing chunk.
    prefix: Vec<u8>,
    chunks_after_gap: BTreeMap<u64, Bytes>,
    /// The time at which each outstanding chunk was requested.
    in_flight: BTreeMap<u64, Time>,
    lost: BTreeSet<u64>,
    first_unrequested: u64,
    recent_arrivals: VecDeque<Time>,
    round_trip_min: Duration,
    /// The time of the newest request that the sender has responded to.
    last_answered: Time,
    pub(super) probe_at: Time,
}

impl Download {
    pub(super) fn new(
        sender: NodeId,
        sender_disk: Option<DiskId>,
        manifest: Box<Manifest>,
        save_id: SaveId,
        now: Time,
    ) -> Self {
        Self {
            sender,
            sender_disk,
            state: (manifest.size == 0).then(Bytes::new),
            manifest,
            save_id,
            was_offered: false,
            last_heard: now,
            prefix: Vec::new(),
            chunks_after_gap: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            lost: BTreeSet::new(),
            first_unrequested: 0,
            recent_arrivals: VecDeque::new(),
            round_trip_min: Duration::MAX,
            last_answered: Time::ZERO,
            probe_at: now,
        }
    }

    pub(super) const fn received_bytes(&self) -> u64 {
        self.prefix.len() as u64
    }

    /// The state, as far as it has arrived without a gap.
    pub(super) fn bytes(&self) -> &[u8] {
        self.state.as_deref().unwrap_or(&self.prefix)
    }

    pub(super) fn on_response(&mut self, requested_at: Time, now: Time) {
        self.last_heard = now;
        // A request from before a restart may carry a time of another clock.
        if requested_at <= now {
            self.round_trip_min = self.round_trip_min.min(now.since(requested_at));
            self.last_answered = self.last_answered.max(requested_at);
        }
    }

    pub(super) fn on_chunk(&mut self, number: u64, bytes: Bytes, now: Time) {
        if self.in_flight.remove(&number).is_none() && !self.lost.remove(&number) {
            return;
        }
        self.recent_arrivals.push_back(now);
        self.chunks_after_gap.insert(number, bytes);
        while let Some(bytes) = self.chunks_after_gap.remove(&(self.received_bytes() / CHUNK_BYTES))
        {
            self.prefix.extend_from_slice(&bytes);
        }
        if self.received_bytes() == self.manifest.size {
            self.prefix.shrink_to_fit();
            self.state = Some(mem::take(&mut self.prefix).into());
        }
    }

    /// The chunks to request now. An empty list is a probe.
    pub(super) fn next_request(&mut self, now: Time, is_paused: bool) -> Option<Vec<u64>> {
        if self.state.is_some() {
            return None;
        }
        let is_overtaken =
            |_: &u64, requested_at: &mut Time| *requested_at + JITTER < self.last_answered;
        self.lost.extend(self.in_flight.extract_if(.., is_overtaken).map(|(number, _)| number));
        let period = self.round_trip_min.saturating_mul(2).saturating_add(JITTER);
        while self.recent_arrivals.pop_front_if(|time| now.since(*time) > period).is_some() {}

        let mut chunks = Vec::new();
        while !is_paused && self.in_flight.len() < self.recent_arrivals.len() + WINDOW_CHUNKS_MIN {
            let number = self.lost.pop_first().unwrap_or(self.first_unrequested);
            if chunk_range(number, self.manifest.size).is_none() {
                break;
            }
            self.first_unrequested = self.first_unrequested.max(number + 1);
            self.in_flight.insert(number, now);
            chunks.push(number);
        }
        if chunks.is_empty() && now < self.probe_at {
            return None;
        }
        self.probe_at = now + PROBE_INTERVAL;
        Some(chunks)
    }
}
