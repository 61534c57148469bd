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
const ENCODED_BYTES: usize = 256;

/// The condition under which an LSN of the hosted node counts as durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wait {
    /// The record must be committed in the group's log.
    Committed,
    /// Nothing was written, so the group must respond to this linearizable read.
    Answered(Token),
    /// The read has returned this index. The log must be applied up to it without a newer
    /// incarnation beginning.
    Applied(Index),
}

/// A request from the hosted node to the group.
#[derive(Clone, Debug)]
pub(super) enum GroupRequest {
    Write(Commands),
    /// A linearizable read, to prove that this replica still leads.
    Prove(Token),
}

#[derive(Clone)]
pub(super) struct Hosted<P: Protocol> {
    pub(super) run: Boot,
    /// The epoch in which this incarnation began. All its proposals must be appended in it.
    pub(super) epoch: Epoch,
    /// Bytes per command for a record that must be split.
    part: usize,
    pub(super) protocol: P,
    effects: Effects<P>,
    gate: Gate,
    /// Lazy records waiting to be proposed with the next forced one.
    unproposed: Vec<(Lsn, P::Record)>,
    /// The long records that are queued but not committed. They share the hosted node's payloads,
    /// so the local replica keeps these encodings instead of a second copy.
    originals: VecDeque<(Lsn, Rope)>,
    /// The last record queued for proposal, or recovered from the log.
    previous: Lsn,
    pub(super) proposals: Proposals,
    /// The hosted node's next LSN when the newest background checkpoint began. The checkpoint covers
    /// no record from there on.
    checkpoint_began: Lsn,
    /// The record of the newest background checkpoint, once the hosted node has logged it.
    checkpoint_lsn: Option<Lsn>,
    /// The part of that record's encoding that follows the state, until the record is queued.
    checkpoint_tail: Bytes,
    waiting: VecDeque<(Lsn, Wait)>,
    /// The number of messages held at the end of the last batch.
    held_count: usize,
    forced: Lsn,
    /// The LSN at which the next reclaim is due.
    pub(super) reclaim: Lsn,
    /// How many batches produced held output, and how many of those have been released. For the
    /// invariants.
    pub(super) held_batches: (u64, u64),
}

/// The hosted node's outlet. Its output is sent without waiting for the local disk, because the
/// gate releases it only once the group has committed the records or proved leadership.
struct HostedOutlet<'a, G: LogAlgorithm, P: Algorithm> {
    run: Boot,
    effects: &'a mut Effects<Host<G, P>>,
    released: Option<Lsn>,
}

impl<G: LogAlgorithm, P: Algorithm> Outlet<P::Message, P::Event> for HostedOutlet<'_, G, P> {
    fn message(&mut self, to: NodeId, message: P::Message) {
        let run = self.run;
        let message = Message::FromHosted { run, message };
        self.effects.send_early(to, message, Early::QuorumHolds);
    }

    fn early_message(&mut self, to: NodeId, message: P::Message, justification: Early) {
        // Keep the original reason. It is checked where the message was created, against the hosted
        // node's LSNs.
        let run = self.run;
        let message = Message::FromHosted { run, message };
        self.effects.early.push((to, message, justification));
    }

    fn event(&mut self, event: P::Event) {
        let event = (self.run, event);
        self.effects.emit_early(event, Early::QuorumHolds);
    }

    fn release(&mut self, before: Lsn) {
        self.released = self.released.max(Some(before));
    }
}

impl<P: Algorithm> Hosted<P> {
    /// `last` is the last record that `protocol` was recovered from. `part` is the number of bytes
    /// per command for a record that must be split.
    pub(super) fn new(protocol: P, run: Boot, epoch: Epoch, last: Lsn, part: usize) -> Self {
        Self {
            run,
            epoch,
            part,
            protocol,
            effects: Effects::new(last),
            gate: Gate::new(last),
            unproposed: Vec::new(),
            originals: VecDeque::new(),
            previous: last,
            proposals: Proposals::default(),
            checkpoint_began: Lsn::ZERO,
            checkpoint_lsn: None,
            checkpoint_tail: Bytes::new(),
            waiting: VecDeque::new(),
            held_count: 0,
            forced: last,
            reclaim: Lsn::ZERO,
            held_batches: (0, 0),
        }
    }

    pub(super) fn handle(&mut self, now: Time, input: Input<P>) {
        let bytes_min = unsplit_bytes_max(self.part);
        if let Input::Request(request) = &input
            && self.proposals.can_begin_checkpoint()
            && let Some(slices) = self.protocol.begin_checkpoint(request, bytes_min)
        {
            self.proposals.checkpoint = Some(PendingCheckpoint::new(self.run, slices, self.part));
            (self.checkpoint_began, self.checkpoint_lsn) = (self.last().next(), None);
            return;
        }
        self.protocol.handle(now, input, &mut self.effects);
    }

    /// As [`Algorithm::checkpoint`], but a background checkpoint has the LSN at which it began.
    /// Reclaiming beyond that would rewrite the commits that overtook it.
    pub(super) fn checkpoint(&self) -> Option<(Lsn, usize)> {
        let (lsn, live) = self.protocol.checkpoint()?;
        match self.checkpoint_lsn == Some(lsn) {
            true => Some((self.checkpoint_began, live)),
            false => Some((lsn, live)),
        }
    }

    /// Has the hosted node log the pending checkpoint, once its state is proposed.
    fn end_checkpoint(&mut self) {
        if let Some(pending) = &self.proposals.checkpoint
            && pending.is_finished()
            && self.checkpoint_lsn.is_none()
        {
            self.checkpoint_tail = self.protocol.end_checkpoint(&mut self.effects);
            self.checkpoint_lsn = Some(self.last());
            let (tail, record) = (&self.checkpoint_tail, self.effects.records.last());
            debug_assert!(record.is_some_and(|record| pending.encodes(tail, record)));
        }
    }

    /// The last record that the hosted node has written, committed or not.
    pub(super) const fn last(&self) -> Lsn {
        self.effects.last
    }

    /// The encoded size of the records written in the current batch.
    pub(super) fn written(&self) -> usize {
        let records = self.effects.records.iter();
        records.map(|record| Rope::encode(record).len()).sum()
    }

    /// Takes the encoding of the record that has just been committed, if it is long.
    pub(super) fn take_original(&mut self, lsn: Lsn) -> Option<Rope> {
        self.originals
            .front()
            .filter(|(oldest, _)| *oldest == lsn)?;
        self.originals.pop_front().map(|(_, original)| original)
    }

    /// Timers set since they were last taken.
    pub(super) fn take_timers(
        &mut self,
    ) -> alloc::vec::Drain<
        '_,
        (
            P::Timer,
            Option<core::ops::RangeInclusive<core::time::Duration>>,
        ),
    > {
        self.effects.timers.drain(..)
    }

    /// Whether lazy records are waiting to be proposed.
    pub(super) const fn is_lazy(&self) -> bool {
        !self.unproposed.is_empty()
    }

    /// Whether this batch produced output that must be held.
    fn has_held_output(&self) -> bool {
        let effects = &self.effects;
        effects.held.len() > self.held_count
            || effects.events.len() > effects.waiting + effects.events_early
            || effects.release.is_some()
    }

    /// Ends a batch. A batch with held output either proposes records or requests a proof of
    /// leadership. Both consume an LSN, and the output waits until that LSN counts as durable.
    pub(super) fn end_batch<G: LogAlgorithm>(
        &mut self,
        now: Time,
        unproven: bool,
        token: &mut u64,
        effects: &mut Effects<Host<G, P>>,
    ) -> Vec<GroupRequest> {
        let mut requests = Vec::new();
        self.protocol.flush(now, &mut self.effects);
        self.end_checkpoint();
        let first = self.effects.last.0 + 1 - self.effects.records.len() as u64;
        let records = self.effects.records.drain(..).zip(first..);
        self.unproposed
            .extend(records.map(|(record, lsn)| (Lsn(lsn), record)));
        let has_held_output = self.has_held_output();
        let forces = self.effects.forced > self.forced;
        if (has_held_output || forces) && self.is_lazy() {
            self.write();
        } else if has_held_output && !unproven {
            *token += 1;
            self.effects.last = self.effects.last.next();
            let wait = Wait::Answered(Token(*token));
            self.waiting.push_back((self.effects.last, wait));
            requests.push(GroupRequest::Prove(Token(*token)));
        }
        requests.extend(self.propose());
        if has_held_output {
            self.held_batches.0 += 1;
            if unproven && self.waiting.is_empty() {
                self.held_batches.1 += 1;
            } else {
                self.effects.forced = self.effects.last;
            }
        }
        self.forced = self.effects.forced;
        let mut outlet = HostedOutlet::<G, P> {
            run: self.run,
            effects,
            released: None,
        };
        self.gate.admit(&mut self.effects, &mut outlet);
        requests.extend(outlet.released.map(|before| self.release(before)));
        self.held_count = self.effects.held.len();
        requests
    }

    /// Takes the proposals that flow control allows now.
    pub(super) fn propose(&mut self) -> Vec<GroupRequest> {
        let next = core::iter::from_fn(|| self.proposals.next(self.previous));
        next.map(GroupRequest::Write).collect()
    }

    /// Queues all unproposed records for proposal.
    pub(super) fn write(&mut self) {
        let is_checkpoint = |(lsn, _): &(Lsn, P::Record)| Some(*lsn) == self.checkpoint_lsn;
        if let Some(position) = self.unproposed.iter().position(is_checkpoint) {
            // The records before the checkpoint may still interrupt it.
            self.queue_unproposed(position);
            let tail = core::mem::take(&mut self.checkpoint_tail);
            let pending = self.proposals.checkpoint.take();
            if let Some(pending) = pending.filter(|pending| !pending.is_interrupted) {
                let (lsn, record) = self.unproposed.remove(0);
                self.originals.push_back((lsn, Rope::encode(&record)));
                self.queue(lsn, pending.proposed, tail);
            }
        }
        self.queue_unproposed(self.unproposed.len());
        self.waiting.push_back((self.previous, Wait::Committed));
    }

    /// Encodes and queues the first `count` unproposed records.
    fn queue_unproposed(&mut self, count: usize) {
        // One buffer for all records, which is dropped once they are proposed.
        let mut encoded = Vec::with_capacity(ENCODED_BYTES * count);
        let encode = |(lsn, record): (Lsn, P::Record)| {
            let start = encoded.len();
            record.encode(&mut encoded);
            if encoded.len() - start >= SHARED_BYTES_MIN {
                self.originals.push_back((lsn, Rope::encode(&record)));
            }
            (lsn, start..encoded.len())
        };
        let records: Vec<_> = self.unproposed.drain(..count).map(encode).collect();
        let encoded = Bytes::from(encoded);
        for (lsn, range) in records {
            self.queue(lsn, 0, encoded.slice(range));
        }
    }

    /// Queues a record's encoding, less the first `skipped` bytes.
    fn queue(&mut self, lsn: Lsn, skipped: usize, record: Bytes) {
        self.proposals.push(RecordSplitter {
            run: self.run,
            previous: core::mem::replace(&mut self.previous, lsn),
            lsn,
            record,
            skipped,
            part: self.part,
            offset: 0,
        });
    }

    fn release(&self, before: Lsn) -> GroupRequest {
        let run = self.run;
        let mut bytes = Vec::new();
        Command::Release { run, before }.encode(&mut bytes);
        GroupRequest::Write(Commands::one(&bytes))
    }

    /// Handles the group's response to a read. Leadership is proved once `index` is applied.
    pub(super) fn on_read_ready(&mut self, token: Token, index: Index) {
        let awaits_token = |wait: &&mut (Lsn, Wait)| wait.1 == Wait::Answered(token);
        if let Some((_, wait)) = self.waiting.iter_mut().find(awaits_token) {
            *wait = Wait::Applied(index);
        }
    }

    /// Advances the durable LSN, given that the group's log is applied up to `applied` and contains
    /// the records up to `committed`. Releases the output that was waiting, and notifies the
    /// protocol. Returns further requests to the group, or `None` if nothing changed.
    pub(super) fn advance<G: LogAlgorithm>(
        &mut self,
        now: Time,
        applied: Index,
        committed: Lsn,
        effects: &mut Effects<Host<G, P>>,
    ) -> Option<Vec<GroupRequest>> {
        let mut durable = None;
        while let Some((lsn, wait)) = self.waiting.front()
            && match wait {
                Wait::Committed => *lsn <= committed,
                Wait::Answered(_) => false,
                Wait::Applied(index) => *index <= applied,
            }
        {
            durable = Some(*lsn);
            self.waiting.pop_front();
        }
        let durable = durable?;
        let before = self.effects.held.len() + self.effects.waiting;
        let mut outlet = HostedOutlet::<G, P> {
            run: self.run,
            effects,
            released: None,
        };
        self.gate.open(durable, &mut self.effects, &mut outlet);
        let requests = outlet.released.map(|before| self.release(before));
        self.held_count = self.effects.held.len();
        if self.held_count + self.effects.waiting < before {
            self.held_batches.1 = self.held_batches.0 - self.waiting.len() as u64;
        }
        self.protocol
            .handle(now, Input::Durable(durable), &mut self.effects);
        Some(requests.into_iter().collect())
    }
}
