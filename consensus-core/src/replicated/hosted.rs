//! The hosted node while it runs on this machine: its effects, and the conditions for releasing
//! them.

use super::{
    Message,
    checkpoint::PendingCheckpoint,
    command::Command,
    host::{Host, LogAlgorithm},
    part::{RecordSplitter, unsplit_bytes_max},
    proposals::Proposals,
    rope::{Rope, SHARED_BYTES_MIN},
};
use crate::{
    Algorithm, Boot, Early, Effects, Epoch, Gate, Index, Input, Lsn, NodeId, Outlet, Protocol,
    Time, Token, Wire, log::Commands,
};
use alloc::{collections::VecDeque, vec::Vec};
use bytes::Bytes;

/// The buffer space that is reserved for a record before its size is known.
const RECORD_BYTES_ESTIMATE: usize = 256;

/// The condition under which an LSN of the hosted node counts as durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DurabilityCondition {
    /// The record must be committed in the group's log.
    Committed,
    /// Nothing was written, so the group must respond to this linearizable read.
    ReadConfirmed(Token),
    /// The read has returned this index. The log must be applied up to it without a newer
    /// incarnation beginning.
    Applied(Index),
}

/// A request from the hosted node to the group.
#[derive(Clone, Debug)]
pub(super) enum GroupRequest {
    Write(Commands),
    /// A linearizable read, to prove that this replica still leads.
    ProveLeadership(Token),
}

/// How an event of the hosted node is ordered against the others. A held event waits for a round
/// trip, not for a disk, so the strict order of the [`Gate`] would add one to every transaction
/// under load.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EventOrder {
    /// It follows all earlier events, apart from confirmations.
    Strict,
    /// It only confirms leadership, so later events may overtake it.
    Confirmation,
    /// It begins new work and depends on no record, so it overtakes all events but those of recovery.
    NewWork,
}

#[derive(Clone)]
pub(super) struct HostedNode<P: Protocol> {
    pub(super) incarnation: Boot,
    /// The epoch in which this incarnation began. All its proposals must be appended in it.
    pub(super) epoch: Epoch,
    /// Bytes per command for a record that must be split.
    part_bytes: usize,
    pub(super) protocol: P,
    effects: Effects<P>,
    gate: Gate,
    /// Lazy records waiting to be proposed with the next forced one.
    unproposed_records: Vec<(Lsn, P::Record)>,
    /// The long records that are queued but not committed. They share the hosted node's payloads,
    /// so the local replica keeps these encodings instead of a second copy.
    shared_encodings: VecDeque<(Lsn, Rope)>,
    /// The last record queued for proposal, or recovered from the log.
    last_queued_lsn: Lsn,
    pub(super) proposals: Proposals,
    /// The hosted node's next LSN when the newest background checkpoint began. The checkpoint covers
    /// no record from there on.
    checkpoint_start_lsn: Lsn,
    /// The record of the newest background checkpoint, once the hosted node has logged it.
    checkpoint_lsn: Option<Lsn>,
    /// The part of that record's encoding that follows the state, until the record is queued.
    checkpoint_tail: Bytes,
    pending_lsns: VecDeque<(Lsn, DurabilityCondition)>,
    event_order: fn(&P::Event) -> EventOrder,
    /// The LSN that releases the events of the first batch, which rebuild the resource. `None` until
    /// that batch has ended.
    recovery_lsn: Option<Lsn>,
    /// The confirmations, which wait outside the gate, each with the LSN that must be durable first.
    confirmations: VecDeque<(Lsn, P::Event)>,
    /// The number of messages held at the end of the last batch.
    held_message_count: usize,
    forced_lsn: Lsn,
    /// The LSN at which the next reclaim is due.
    pub(super) next_reclaim_lsn: Lsn,
    /// How many batches produced held output, and how many of those have been released. For the
    /// invariants.
    pub(super) held_batch_counts: (u64, u64),
}

/// The hosted node's outlet. Its output is sent without waiting for the local disk, because the
/// gate releases it only once the group has committed the records or proved leadership.
struct HostedOutlet<'a, G: LogAlgorithm, P: Algorithm> {
    incarnation: Boot,
    effects: &'a mut Effects<Host<G, P>>,
    release_before: Option<Lsn>,
}

impl<G: LogAlgorithm, P: Algorithm> Outlet<P::Message, P::Event> for HostedOutlet<'_, G, P> {
    fn message(&mut self, to: NodeId, message: P::Message) {
        let incarnation = self.incarnation;
        let message = Message::FromHosted { run: incarnation, message };
        self.effects.send_early(to, message, Early::QuorumHolds);
    }

    fn early_message(&mut self, to: NodeId, message: P::Message, early_reason: Early) {
        // Keep the original reason. It is checked where the message was created, against the hosted
        // node's LSNs.
        let incarnation = self.incarnation;
        let message = Message::FromHosted { run: incarnation, message };
        self.effects.early_messages.push((to, message, early_reason));
    }

    fn event(&mut self, event: P::Event) {
        let event = (self.incarnation, event);
        self.effects.emit_early(event, Early::QuorumHolds);
    }

    fn release(&mut self, before_lsn: Lsn) {
        self.release_before = self.release_before.max(Some(before_lsn));
    }
}

impl<P: Algorithm> HostedNode<P> {
    /// `last_lsn` is the last record that `protocol` was recovered from. `part_bytes` is the number of bytes
    /// per command for a record that must be split.
    pub(super) fn new(
        protocol: P,
        incarnation: Boot,
        epoch: Epoch,
        last_lsn: Lsn,
        part_bytes: usize,
        event_order: fn(&P::Event) -> EventOrder,
    ) -> Self {
        Self {
            incarnation,
            epoch,
            part_bytes,
            protocol,
            effects: Effects::new(last_lsn),
            gate: Gate::new(last_lsn),
            unproposed_records: Vec::new(),
            shared_encodings: VecDeque::new(),
            last_queued_lsn: last_lsn,
            proposals: Proposals::default(),
            checkpoint_start_lsn: Lsn::ZERO,
            checkpoint_lsn: None,
            checkpoint_tail: Bytes::new(),
            pending_lsns: VecDeque::new(),
            event_order,
            recovery_lsn: None,
            confirmations: VecDeque::new(),
            held_message_count: 0,
            forced_lsn: last_lsn,
            next_reclaim_lsn: Lsn::ZERO,
            held_batch_counts: (0, 0),
        }
    }

    pub(super) fn handle(&mut self, now: Time, input: Input<P>) {
        let checkpoint_bytes_min = unsplit_bytes_max(self.part_bytes).min(super::NEGLIGIBLE_BYTES);
        if let Input::Request(request) = &input
            && self.proposals.can_begin_checkpoint()
            && let Some(encoding_slices) =
                self.protocol.begin_checkpoint(request, checkpoint_bytes_min)
        {
            self.proposals.checkpoint =
                Some(PendingCheckpoint::new(self.incarnation, encoding_slices, self.part_bytes));
            (self.checkpoint_start_lsn, self.checkpoint_lsn) = (self.last_lsn().next(), None);
            return;
        }
        self.protocol.handle(now, input, &mut self.effects);
    }

    /// As [`Algorithm::checkpoint`], but a background checkpoint has the LSN at which it began.
    /// Reclaiming beyond that would rewrite the commits that overtook it.
    pub(super) fn checkpoint(&self) -> Option<(Lsn, usize)> {
        let (lsn, live_bytes) = self.protocol.checkpoint()?;
        match self.checkpoint_lsn == Some(lsn) {
            true => Some((self.checkpoint_start_lsn, live_bytes)),
            false => Some((lsn, live_bytes)),
        }
    }

    /// Has the hosted node log the pending checkpoint, once its state is proposed.
    fn end_checkpoint(&mut self) {
        if let Some(pending_checkpoint) = &self.proposals.checkpoint
            && pending_checkpoint.is_finished()
            && self.checkpoint_lsn.is_none()
        {
            self.checkpoint_tail = self.protocol.end_checkpoint(&mut self.effects);
            self.checkpoint_lsn = Some(self.last_lsn());
            let (encoding_tail, record) = (&self.checkpoint_tail, self.effects.records.last());
            debug_assert!(
                record.is_some_and(|record| pending_checkpoint.encodes(encoding_tail, record))
            );
        }
    }

    /// The last record that the hosted node has written, committed or not.
    pub(super) const fn last_lsn(&self) -> Lsn {
        self.effects.last_lsn
    }

    /// The encoded size of the records written in the current batch.
    pub(super) fn batch_bytes(&self) -> usize {
        let records = self.effects.records.iter();
        records.map(|record| Rope::encode(record).len()).sum()
    }

    /// Takes the encoding of the record that has just been committed, if it is long.
    pub(super) fn take_shared_encoding(&mut self, lsn: Lsn) -> Option<Rope> {
        self.shared_encodings.front().filter(|(oldest_lsn, _)| *oldest_lsn == lsn)?;
        self.shared_encodings.pop_front().map(|(_, encoding)| encoding)
    }

    /// Timers set since they were last taken.
    pub(super) fn take_timers(
        &mut self,
    ) -> alloc::vec::Drain<'_, (P::Timer, Option<core::ops::RangeInclusive<core::time::Duration>>)>
    {
        self.effects.timers.drain(..)
    }

    /// Whether lazy records are waiting to be proposed.
    pub(super) const fn has_unproposed_records(&self) -> bool {
        !self.unproposed_records.is_empty()
    }

    /// Whether this batch produced output that must be held.
    fn has_held_output(&self) -> bool {
        let effects = &self.effects;
        effects.held_messages.len() > self.held_message_count
            || effects.events.len() > effects.held_event_count + effects.early_event_count
            || effects.release_before.is_some()
    }

    /// Ends a batch. A batch with held output either proposes records or requests a proof of
    /// leadership. Both consume an LSN, and the output waits until that LSN counts as durable.
    pub(super) fn end_batch<G: LogAlgorithm>(
        &mut self,
        now: Time,
        skips_leadership_proof: bool,
        last_token: &mut u64,
        effects: &mut Effects<Host<G, P>>,
    ) -> Vec<GroupRequest> {
        let mut requests = Vec::new();
        self.protocol.flush(now, &mut self.effects);
        self.end_checkpoint();
        self.release_new_work(effects);
        let first_lsn = self.effects.last_lsn.0 + 1 - self.effects.records.len() as u64;
        let records = self.effects.records.drain(..).zip(first_lsn..);
        self.unproposed_records.extend(records.map(|(record, lsn)| (Lsn(lsn), record)));
        let has_held_output = self.has_held_output();
        let has_forced_record = self.effects.forced_lsn > self.forced_lsn;
        if (has_held_output || has_forced_record) && self.has_unproposed_records() {
            self.queue_all_records();
        } else if has_held_output && !skips_leadership_proof {
            *last_token += 1;
            self.effects.last_lsn = self.effects.last_lsn.next();
            let condition = DurabilityCondition::ReadConfirmed(Token(*last_token));
            self.pending_lsns.push_back((self.effects.last_lsn, condition));
            requests.push(GroupRequest::ProveLeadership(Token(*last_token)));
        }
        requests.extend(self.take_proposals());
        if has_held_output {
            self.held_batch_counts.0 += 1;
            if skips_leadership_proof && self.pending_lsns.is_empty() {
                self.held_batch_counts.1 += 1;
            } else {
                self.effects.forced_lsn = self.effects.last_lsn;
                self.set_confirmations_aside();
            }
        }
        self.forced_lsn = self.effects.forced_lsn;
        self.recovery_lsn.get_or_insert(self.forced_lsn);
        let mut outlet =
            HostedOutlet::<G, P> { incarnation: self.incarnation, effects, release_before: None };
        self.gate.admit(&mut self.effects, &mut outlet);
        requests.extend(outlet.release_before.map(|before_lsn| self.release_request(before_lsn)));
        self.held_message_count = self.effects.held_messages.len();
        requests
    }

    /// Delivers this batch's [`EventOrder::NewWork`] events ahead of the held ones. To the resource,
    /// that looks as if the outcomes of earlier transactions had arrived later.
    fn release_new_work<G: LogAlgorithm>(&mut self, effects: &mut Effects<Host<G, P>>) {
        if self.recovery_lsn.is_none_or(|recovery_lsn| self.gate.durable() < recovery_lsn) {
            return;
        }
        let Effects { events, held_event_count, early_event_count, .. } = &mut self.effects;
        let is_new_work = |event: &P::Event| (self.event_order)(event) == EventOrder::NewWork;
        let early_events = events.iter().skip(*held_event_count).take(*early_event_count);
        *early_event_count = early_events.filter(|event| !is_new_work(event)).count();
        for event in events.extract_if(*held_event_count.., |event| is_new_work(event)) {
            effects.emit_early((self.incarnation, event), Early::QuorumHolds);
        }
    }

    fn set_confirmations_aside(&mut self) {
        let Effects { events, held_event_count, early_event_count, forced_lsn, .. } =
            &mut self.effects;
        let new_events = *held_event_count + *early_event_count..;
        let confirmations = events
            .extract_if(new_events, |event| (self.event_order)(event) == EventOrder::Confirmation);
        self.confirmations.extend(confirmations.map(|event| (*forced_lsn, event)));
    }

    fn held_count(&self) -> usize {
        self.effects.held_messages.len() + self.effects.held_event_count + self.confirmations.len()
    }

    /// Takes the proposals that flow control allows now.
    pub(super) fn take_proposals(&mut self) -> Vec<GroupRequest> {
        let proposals = core::iter::from_fn(|| self.proposals.next_proposal(self.last_queued_lsn));
        proposals.map(GroupRequest::Write).collect()
    }

    /// Queues all unproposed records for proposal.
    pub(super) fn queue_all_records(&mut self) {
        let is_checkpoint = |(lsn, _): &(Lsn, P::Record)| Some(*lsn) == self.checkpoint_lsn;
        if let Some(position) = self.unproposed_records.iter().position(is_checkpoint) {
            // The records before the checkpoint may still interrupt it.
            self.queue_unproposed(position);
            let encoding_tail = core::mem::take(&mut self.checkpoint_tail);
            let pending_checkpoint = self.proposals.checkpoint.take();
            if let Some(pending_checkpoint) =
                pending_checkpoint.filter(|pending_checkpoint| !pending_checkpoint.is_interrupted)
            {
                let (lsn, record) = self.unproposed_records.remove(0);
                self.shared_encodings.push_back((lsn, Rope::encode(&record)));
                self.queue_record(lsn, pending_checkpoint.proposed_bytes, encoding_tail);
            }
        }
        self.queue_unproposed(self.unproposed_records.len());
        self.pending_lsns.push_back((self.last_queued_lsn, DurabilityCondition::Committed));
    }

    /// Encodes and queues the first `record_count` unproposed records.
    fn queue_unproposed(&mut self, record_count: usize) {
        // One buffer for all records, which is dropped once they are proposed.
        let mut buffer = Vec::with_capacity(RECORD_BYTES_ESTIMATE * record_count);
        let encode_record = |(lsn, record): (Lsn, P::Record)| {
            let start_offset = buffer.len();
            record.encode(&mut buffer);
            if buffer.len() - start_offset >= SHARED_BYTES_MIN {
                self.shared_encodings.push_back((lsn, Rope::encode(&record)));
            }
            (lsn, start_offset..buffer.len())
        };
        let record_ranges: Vec<_> =
            self.unproposed_records.drain(..record_count).map(encode_record).collect();
        let buffer = Bytes::from(buffer);
        for (lsn, range) in record_ranges {
            self.queue_record(lsn, 0, buffer.slice(range));
        }
    }

    /// Queues a record's encoding, less the first `skipped_bytes` bytes.
    fn queue_record(&mut self, lsn: Lsn, skipped_bytes: usize, record: Bytes) {
        self.proposals.push(RecordSplitter {
            incarnation: self.incarnation,
            previous_lsn: core::mem::replace(&mut self.last_queued_lsn, lsn),
            lsn,
            record,
            skipped_bytes,
            part_bytes: self.part_bytes,
            offset: 0,
        });
    }

    pub(super) fn release_request(&self, before_lsn: Lsn) -> GroupRequest {
        let incarnation = self.incarnation;
        let mut encoded_command = Vec::new();
        Command::Release { run: incarnation, before: before_lsn }.encode(&mut encoded_command);
        GroupRequest::Write(Commands::one(&encoded_command))
    }

    /// Handles the group's response to a read. Leadership is proved once `index` is applied.
    pub(super) fn on_read_ready(&mut self, token: Token, index: Index) {
        let awaits_token = |pending_lsn: &&mut (Lsn, DurabilityCondition)| {
            pending_lsn.1 == DurabilityCondition::ReadConfirmed(token)
        };
        if let Some((_, condition)) = self.pending_lsns.iter_mut().find(awaits_token) {
            *condition = DurabilityCondition::Applied(index);
        }
    }

    /// Advances the durable LSN, given that the group's log is applied up to `applied_index` and contains
    /// the records up to `committed_lsn`. Releases the output that was waiting, and notifies the
    /// protocol. Returns further requests to the group, or `None` if nothing changed.
    pub(super) fn advance_durable_lsn<G: LogAlgorithm>(
        &mut self,
        now: Time,
        applied_index: Index,
        committed_lsn: Lsn,
        effects: &mut Effects<Host<G, P>>,
    ) -> Option<Vec<GroupRequest>> {
        let mut durable_lsn = None;
        while let Some((lsn, condition)) = self.pending_lsns.front()
            && match condition {
                DurabilityCondition::Committed => *lsn <= committed_lsn,
                DurabilityCondition::ReadConfirmed(_) => false,
                DurabilityCondition::Applied(index) => *index <= applied_index,
            }
        {
            durable_lsn = Some(*lsn);
            self.pending_lsns.pop_front();
        }
        let durable_lsn = durable_lsn?;
        let previous_held_count = self.held_count();
        let mut outlet =
            HostedOutlet::<G, P> { incarnation: self.incarnation, effects, release_before: None };
        self.gate.open(durable_lsn, &mut self.effects, &mut outlet);
        while let Some((_, event)) = self.confirmations.pop_front_if(|(lsn, _)| *lsn <= durable_lsn)
        {
            outlet.event(event);
        }
        let release_request =
            outlet.release_before.map(|before_lsn| self.release_request(before_lsn));
        self.held_message_count = self.effects.held_messages.len();
        if self.held_count() < previous_held_count {
            // A lower bound, because writes without held output are pending too.
            let pending_count = self.pending_lsns.len() as u64;
            self.held_batch_counts.1 = self.held_batch_counts.0.saturating_sub(pending_count);
        }
        self.protocol.handle(now, Input::Durable(durable_lsn), &mut self.effects);
        Some(release_request.into_iter().collect())
    }
}
