//! One step of a node: inputs, timers, compaction, writes and output.

use super::{
    EventOf, Node, NodeError, NodeProtocol, QueuedInput, Store,
    adapter::Adapter as _,
    log::LogState,
    peers::{KIND_PROTOCOL, KIND_SNAPSHOT, Peers},
};
use crate::{
    Contract, DecodeError, Decoder, Field, Input, Lsn, NodeId, Outlet, Time, Wire,
    admission::Standing,
    contract::replicated_log::{Manifest, Request, SnapshotId},
    hot_vec,
};
use alloc::{boxed::Box, collections::VecDeque};
use bytes::{Buf as _, Bytes};
use core::{mem, ops::RangeInclusive, time::Duration};

/// How long lazy records wait for a forced one. Leaves time for the sync within the 100 ms that
/// protocols are promised.
const LAZY_WRITE_DELAY: Duration = Duration::from_millis(50);

struct NodeOutlet<'a, P: NodeProtocol, F> {
    peers: &'a mut Peers,
    log: &'a mut LogState,
    events: &'a mut VecDeque<EventOf<P>>,
    release_before: &'a mut Option<Lsn>,
    send: &'a mut F,
}

impl<P: NodeProtocol, F: FnMut(NodeId, &[u8])> Outlet<P::Message, P::Event>
    for NodeOutlet<'_, P, F>
{
    #[inline]
    fn message(&mut self, to: NodeId, message: P::Message) {
        let buffer = self.peers.begin_message(to, KIND_PROTOCOL);
        message.encode(buffer);
        (self.send)(to, buffer);
    }

    #[inline]
    fn event(&mut self, event: P::Event) {
        event.deliver(self.log, self.events);
    }

    fn release(&mut self, before_lsn: Lsn) {
        *self.release_before = Some(before_lsn).max(*self.release_before);
    }
}

/// Draws a delay with SplitMix64. Timeouts only have to differ between nodes, which does not
/// justify a dependency in every protocol crate.
#[inline]
fn draw_delay(rng_state: &mut u64, range: RangeInclusive<Duration>) -> Duration {
    let (min_delay, max_delay) = range.into_inner();
    if max_delay <= min_delay {
        return min_delay;
    }
    *rng_state = rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let random_bits = (*rng_state ^ (*rng_state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let random_bits = (random_bits ^ (random_bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    let span_nanos = (max_delay - min_delay).as_nanos().min(u64::MAX.into());
    min_delay + Duration::from_nanos(((span_nanos * u128::from(random_bits)) >> 64) as u64)
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    /// Handles the queued inputs and the expired timers as one batch, and waits for the store. The
    /// more inputs a step has, the fewer writes and messages each of them costs.
    ///
    /// `now` is the time since any fixed instant on a monotonic clock, read after the inputs were
    /// queued. `send` gets each outgoing message with its receiver, as soon as it is safe to send:
    /// a leader's entries travel while its own store is writing them.
    ///
    /// # Errors
    /// If the time went backwards, or if the store fails. After a failure of the store, the node
    /// sends nothing more until it is [opened](Self::open) again.
    pub fn step(
        &mut self,
        now: Duration,
        mut send: impl FnMut(NodeId, &[u8]),
    ) -> Result<(), NodeError> {
        let now = Time::ZERO + now;
        if self.is_stopped {
            return Err(NodeError::Stopped);
        }
        if now < self.now {
            return Err(NodeError::TimeWentBack);
        }
        // Stays set after an error or a panic.
        (self.now, self.is_stopped) = (now, true);
        let mut queued_inputs = mem::take(&mut self.queued_inputs);
        let mut has_new_peer = false;
        hot_vec::drain_each(&mut queued_inputs, |input| {
            self.handle_queued(input, &mut has_new_peer)
        });
        self.queued_inputs = queued_inputs;
        if self.timers.next().is_some_and(|deadline| deadline <= now) {
            // The inputs may have reset or cancelled the expired timers.
            self.update_timers();
            while let Some(timer) = self.timers.pop(now) {
                self.handle(Input::Timer(timer));
            }
        }
        if self.reclaim_target.is_some() || self.journal.is_compaction_due() {
            self.reclaim();
        }
        if has_new_peer {
            // Remember the peer's disk before any output relies on its vote. The records go along,
            // because a buffered snapshot must not be written without its record.
            self.buffer_records();
            self.journal.write_metadata()?;
        }
        self.finish_batch(&mut send)?;
        self.update_timers();
        if self.log.has_snapshot_work() {
            self.send_snapshots(&mut send);
        }
        self.peers.sync_with_rosters(&self.protocol, &self.journal.metadata);
        if self.peers.is_standing_stale {
            self.journal.write_block()?;
            self.peers.update_standing(&self.protocol);
        }
        self.is_stopped = false;
        Ok(())
    }

    #[inline(always)]
    fn handle(&mut self, input: Input<P>) {
        self.protocol.handle(self.now, input, &mut self.stepper.effects);
    }

    #[inline(always)]
    fn handle_queued(&mut self, input: QueuedInput<P>, has_new_peer: &mut bool) {
        match input {
            QueuedInput::Message(from, message) => self.handle_message(from, message, has_new_peer),
            QueuedInput::Request(request) => self.handle(Input::Request(request)),
            QueuedInput::Snapshot(manifest, state) => {
                self.offer_snapshot(manifest.id, state, Request::SnapshotTaken(manifest));
            }
            QueuedInput::Unreachable(peer) => self.handle(Input::Unreachable(peer)),
            QueuedInput::Start => self.handle(Input::Start),
        }
    }

    #[inline]
    fn handle_message(&mut self, from: NodeId, mut message: Bytes, has_new_peer: &mut bool) {
        // An earlier input of this batch may have replaced the sender's disk.
        self.peers.sync_with_rosters(&self.protocol, &self.journal.metadata);
        let known_header_len = self.peers.known_header_len(from, &message);
        let Some(header_len) =
            known_header_len.or_else(|| self.admit(from, &message, has_new_peer))
        else {
            return;
        };
        if message.get(header_len) == Some(&KIND_PROTOCOL) {
            message.advance(header_len + 1);
            match Wire::decode(message) {
                Ok(message) => self.handle(Input::Receive { from, message }),
                Err(error) => self.peers.count_drop(from, error.into()),
            }
        } else if let Err(error) = self.receive_snapshot(from, message.slice(header_len..)) {
            self.peers.count_drop(from, error.into());
        }
    }

    /// Returns the length of the message's header, unless the message is dropped.
    #[cold]
    fn admit(&mut self, from: NodeId, message: &Bytes, has_new_peer: &mut bool) -> Option<usize> {
        let metadata = &mut self.journal.metadata;
        let check_result = self.peers.check_header(from, message, &self.protocol, metadata);
        let (header_len, claim) =
            check_result.map_err(|reason| self.peers.count_drop(from, reason)).ok()?;
        if claim.standing == Standing::Initial && metadata.bootstrap_disk(from).is_none() {
            metadata.bootstrap_disks.push((from, claim.disk));
            *has_new_peer = true;
        }
        Some(header_len)
    }

    #[cold]
    fn receive_snapshot(&mut self, from: NodeId, body: Bytes) -> Result<(), DecodeError> {
        let (mut input, error_context) = (Decoder::new(body), "message");
        let kind = input.byte(error_context)?;
        if kind != KIND_SNAPSHOT || P::CONTRACT != Contract::ReplicatedLog {
            return Err(DecodeError::UnknownKind { kind, what: error_context });
        }
        let (manifest, state): (Box<Manifest>, Bytes) = Field::take(&mut input)?;
        input.finish(error_context)?;
        // A node's snapshot IDs end in the index, so a newer snapshot never has the current ID.
        if manifest.id.0 as u64 != manifest.index.0 {
            return Err(DecodeError::OutOfRange { what: "snapshot ID" });
        }
        self.offer_snapshot(manifest.id, state, Request::SnapshotReceived { from, manifest });
        Ok(())
    }

    /// Reports a snapshot to the protocol, and stores it if the protocol adopts it. The protocol
    /// may assume that it is already durable, because it shares a block with the protocol's record.
    #[cold]
    fn offer_snapshot(&mut self, id: SnapshotId, state: Bytes, snapshot_report: Request) {
        let Some(request) = P::Event::log_request(snapshot_report) else {
            return;
        };
        let previous_snapshot_id = self.protocol.snapshot();
        self.handle(Input::Request(request));
        if self.protocol.snapshot() != previous_snapshot_id {
            self.journal.push_snapshot(id, &state);
            self.log.add_snapshot(id, state);
            self.reclaim_target = self.journal.begin_compaction();
        }
    }

    #[cold]
    fn send_snapshots(&mut self, send: &mut impl FnMut(NodeId, &[u8])) {
        // The manifest is the protocol's, which has filled in the committed membership.
        for (peer, manifest) in mem::take(&mut self.log.snapshots_to_send) {
            if !self.log.begin_transfer(peer, &manifest, self.now) {
                continue;
            }
            let id = manifest.id;
            let Some(state) = self.log.snapshot(id) else {
                // The protocol then asks to send its newest snapshot instead.
                let failure_request = P::Event::log_request(Request::SnapshotFailed { peer, id });
                self.queued_inputs.extend(failure_request.map(QueuedInput::Request));
                continue;
            };
            let buffer = self.peers.begin_message(peer, KIND_SNAPSHOT);
            (manifest, state).put(buffer);
            send(peer, buffer);
            self.peers.shrink_buffer();
        }
        self.log.drop_old_snapshots();
    }

    #[cold]
    fn reclaim(&mut self) {
        let target = self.reclaim_target.take();
        let Some(before_lsn) = target.or_else(|| self.journal.begin_compaction()) else {
            return;
        };
        self.handle(Input::Reclaim(before_lsn));
        // A replicated log releases in one call. Other protocols rewrite a few records per call.
        if P::CONTRACT != Contract::ReplicatedLog && self.stepper.effects.release_before.is_none() {
            self.reclaim_target = Some(before_lsn);
        }
    }

    /// Ends the batch, and writes until no output waits for the store.
    #[inline]
    fn finish_batch(&mut self, send: &mut impl FnMut(NodeId, &[u8])) -> Result<(), NodeError> {
        let (mut durable_lsn, mut release_before) = (None, None);
        loop {
            let mut outlet = NodeOutlet::<P, _> {
                peers: &mut self.peers,
                log: &mut self.log,
                events: &mut self.events,
                release_before: &mut release_before,
                send,
            };
            let durable_input = durable_lsn.into_iter().map(Input::Durable);
            self.stepper.step(&mut self.protocol, self.now, durable_input, &mut outlet);
            let effects = &self.stepper.effects;
            if effects.last_lsn == effects.durable_lsn {
                break;
            }
            let is_forced = effects.forced_lsn > effects.durable_lsn;
            self.buffer_records();
            if !is_forced
                && self.now < *self.write_deadline.get_or_insert(self.now + LAZY_WRITE_DELAY)
            {
                break;
            }
            self.journal.write_block()?;
            (durable_lsn, self.write_deadline) = (Some(self.journal.last_lsn()), None);
        }
        release_before.map_or(Ok(()), |before_lsn| self.journal.release(before_lsn))
    }

    #[inline]
    fn buffer_records(&mut self) {
        hot_vec::drain_each(&mut self.stepper.effects.records, |record| {
            self.journal.push_record(&record)
        });
        debug_assert_eq!(self.journal.last_lsn(), self.stepper.effects.last_lsn);
    }

    #[inline]
    fn update_timers(&mut self) {
        hot_vec::drain_each(&mut self.stepper.effects.timers, |(timer, delay)| match delay {
            Some(delay_range) => {
                self.timers.set(timer, self.now + draw_delay(&mut self.rng_state, delay_range))
            }
            None => self.timers.cancel(timer),
        });
    }
}
