//! The acceptor: phase 2 [Lamport01 §2.2], in any order of slots.

use crate::{message::Message, node::MultiPaxos, record::Record};
use consensus_core::{Ballot, Effects, Index, NodeId, Since, Time, log::Run};

impl MultiPaxos {
    /// Whether to accept a message from the leader of `ballot`. Promises a higher ballot first, and
    /// rejects a lower one.
    #[inline]
    pub(crate) fn accepts_leader(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        effects: &mut Effects<Self>,
    ) -> bool {
        if ballot != self.promised || self.leader_ballot != ballot {
            return self.try_follow_leader(from, ballot, effects);
        }
        self.heartbeats.heard_from_leader = true;
        from == ballot.node
    }

    #[cold]
    fn try_follow_leader(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        effects: &mut Effects<Self>,
    ) -> bool {
        // Only a broken or hostile peer proposes under another node's ballot.
        if !ballot.is_sound() || ballot.node != from || from == self.config.node {
            return false;
        }
        if ballot < self.promised {
            let promised_ballot = self.promised;
            effects.send(from, Message::Reject { ballot, promised: promised_ballot });
            return false;
        }
        // This node missed the leader's phase 1. It promises now, so that a delayed accept of a
        // lower ballot cannot replace the values that it is about to accept.
        if ballot > self.promised {
            self.promise(ballot, effects);
        }
        self.leader_ballot = ballot;
        self.heartbeats.heard_from_leader = true;
        true
    }

    #[inline]
    pub(crate) fn on_accept(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        run: Run,
        chosen_index: Index,
        effects: &mut Effects<Self>,
    ) {
        if !self.accepts_leader(from, ballot, effects) {
            return;
        }
        let (first, last) = (run.first(), run.last());
        if self.is_known_to_leader(chosen_index) {
            self.acknowledge(from, first, last, effects);
        }
        self.leader_chosen = self.leader_chosen.max(chosen_index);
        self.catch_up.entries_arrived = true;
        if first > self.slots.last() {
            let lsn = effects.persist(Record::Accepted { ballot, run: run.clone() });
            self.wal_marks.record_write(lsn, last, run.payload_bytes());
            self.note_write(lsn, run.payload_bytes(), effects);
            self.slots.put_written(ballot, run, lsn);
        } else {
            self.accept_late(ballot, &run, effects);
        }
    }

    /// Fills a gap, or replaces entries accepted under a lower ballot. Skips chosen slots, and does
    /// not write a duplicate again.
    #[cold]
    fn accept_late(&mut self, ballot: Ballot, run: &Run, effects: &mut Effects<Self>) {
        let Some(unchosen_run) = run.cut(self.chosen_index.next()..run.last().next()) else {
            return;
        };
        let (first, last) = (unchosen_run.first(), unchosen_run.last());
        // A leader proposes one value per slot, so the same ballot implies the same value.
        if self.slots.accepted_through(first, last, ballot) == last {
            return;
        }
        let lsn = effects.persist(Record::Accepted { ballot, run: unchosen_run.clone() });
        self.wal_marks.record_write(lsn, last, unchosen_run.payload_bytes());
        self.note_write(lsn, unchosen_run.payload_bytes(), effects);
        if self.slots.conflicts_with(&unchosen_run) {
            self.overwrite_record = Since::new(lsn, effects.durable());
        }
        self.slots.put_written(ballot, unchosen_run, lsn);
    }

    /// Merges the acknowledgements of consecutive slots in one batch into one message.
    #[inline]
    fn acknowledge(
        &mut self,
        leader: NodeId,
        first: Index,
        last: Index,
        effects: &mut Effects<Self>,
    ) {
        match &mut self.pending_ack {
            Some((_, pending_last)) if first == pending_last.next() => *pending_last = last,
            pending_range => {
                if let Some((first, last)) = pending_range.replace((first, last)) {
                    let ballot = self.promised;
                    let message = Message::Accepted { ballot, first, last };
                    effects.send(leader, message);
                }
            }
        }
    }

    pub(crate) fn on_decide(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        chosen_index: Index,
        effects: &mut Effects<Self>,
    ) {
        if self.accepts_leader(from, ballot, effects) {
            self.leader_chosen = self.leader_chosen.max(chosen_index);
        }
    }

    pub(crate) fn on_confirm(
        &mut self,
        now: Time,
        from: NodeId,
        (ballot, round, lease_nanos): (Ballot, u64, u64),
        effects: &mut Effects<Self>,
    ) {
        if self.accepts_leader(from, ballot, effects) && self.may_confirm(from, effects) {
            let is_lease_granted = self.grant_if_acceptable(now, ballot, lease_nanos);
            let message = Message::Confirmed { ballot, round, granted: is_lease_granted };
            effects.send(from, message);
        }
    }

    #[inline]
    pub(crate) fn flush_acceptor(&mut self, effects: &mut Effects<Self>) {
        if let Some((first, last)) = self.pending_ack.take() {
            let ballot = self.promised;
            let message = Message::Accepted { ballot, first, last };
            // The persistence gate holds this message until the acceptances are durable.
            effects.send(ballot.node, message);
        }
        self.verify_chosen(self.leader_chosen);
    }

    /// Advances `chosen_index` toward the index that the leader has announced. A local entry is known to
    /// be the chosen value only if it was accepted under the leader's ballot.
    #[inline]
    pub(crate) fn verify_chosen(&mut self, leader_chosen: Index) {
        if leader_chosen <= self.chosen_index {
            return;
        }
        let first = self.chosen_index.next();
        let chosen_index = if planted!(self.config.options, ChosenUnverified) {
            self.slots.filled_through(first, leader_chosen)
        } else {
            self.slots.accepted_through(first, leader_chosen, self.promised)
        };
        self.mark_chosen_through(chosen_index);
    }
}
