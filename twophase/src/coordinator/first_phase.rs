//! The first phase: begins a transaction, sends `Prepare` and counts the votes.

use super::{Coordinator, LiveTransaction, Phase, Wait};
use crate::{
    Ballot, Config, Message, Presumption, Record, TwoPhase,
    extensions::garbage::OldestRecord,
    message::{BUSY_REASON, RESTARTED_REASON},
};
use alloc::{vec, vec::Vec};
use bytes::Bytes;
use consensus_core::{
    Boot, Early, Effects, IgnoredInEq, Lsn, NodeId, Token,
    contract::atomic_commit::{AbortReason, Event, Outcome, Reason, Transaction},
    sorted::NodeSet,
};

/// Whether a participant that runs the first release forgets this vote, and may vote yes on another
/// `Prepare` in flight. If a resource happens to give the same reason, the only cost is an extra
/// acknowledgement.
fn may_be_forgotten(vote: &Ballot) -> bool {
    matches!(vote, Ballot::No(reason) if reason == RESTARTED_REASON || reason == BUSY_REASON)
}

/// Why a new transaction must be rejected, or `None` if it may begin.
fn rejection_reason(
    config: &Config,
    coordinator: &Coordinator,
    work: &[(NodeId, Bytes)],
) -> Option<Reason> {
    let options = config.options();
    let distinct_nodes: NodeSet = work.iter().map(|(node, _)| *node).collect();
    let is_member = |node| config.members().contains(node);
    let oldest_live = coordinator.oldest_live();
    let transaction_window = match oldest_live.boot == coordinator.newest_transaction.boot {
        true => coordinator.newest_transaction.sequence + 1 - oldest_live.sequence,
        false => coordinator.newest_transaction.sequence,
    };
    if !config.coordinates() {
        Some(Reason::NotCoordinator { hint: options.coordinator })
    } else if work.is_empty()
        || distinct_nodes.len() < work.len()
        || !distinct_nodes.iter().all(is_member)
    {
        Some(Reason::BadParticipants)
    } else if coordinator.live.len() >= options.running_max
        || transaction_window >= options.span_max
    {
        Some(Reason::Busy)
    } else {
        None
    }
}

impl LiveTransaction {
    /// Sends a `Prepare` to another node. Reminders take the same path, so they never overtake work.
    pub(crate) fn send_prepare(
        &self,
        to: NodeId,
        message: Message,
        effects: &mut Effects<TwoPhase>,
    ) {
        if self.presumption == Presumption::Commit {
            // Wait until the `Collecting` record, which lists every participant, is durable.
            effects.send(to, message);
        } else {
            // The boot number in the transaction ID is already durable, and a request does not bind
            // its sender.
            effects.send_early(to, message, Early::Authority(Lsn::ZERO));
        }
    }
}

impl TwoPhase {
    pub(crate) fn on_begin(
        &mut self,
        token: Token,
        work: Vec<(NodeId, Bytes)>,
        effects: &mut Effects<Self>,
    ) {
        if let Some(reason) = rejection_reason(&self.config, &self.coordinator, &work) {
            return effects
                .emit_early(Event::Rejected { token, reason }, Early::Authority(Lsn::ZERO));
        }
        let transaction = self.coordinator.next_transaction();
        self.coordinator.newest_transaction = transaction;
        // The transaction ID is unique without a record: it contains the boot number, which was
        // durable before startup.
        let early_send_reason = Early::Authority(Lsn::ZERO);
        effects.emit_early(Event::Started { token, transaction }, early_send_reason);
        let live_transaction = LiveTransaction {
            presumption: self.config.options().presumption,
            phase: Phase::Greeting { work: work.into_iter().collect() },
            token: Some(token),
            inquiries: Vec::new(),
            retransmission_rounds: 0,
            wait: IgnoredInEq(Wait::new(*self.now, transaction)),
            oldest_record: OldestRecord::NONE,
            decided_or_begun_at: self.now,
        };
        self.coordinator.live.insert(transaction, live_transaction);
        self.set_vote_timer(transaction, 0, effects);
        self.start_prepare(transaction, effects);
    }

    /// Asks all participants to prepare, once the current incarnation of each is known.
    pub(crate) fn start_prepare(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            return;
        };
        let Phase::Greeting { work } = &mut live_transaction.phase else {
            return;
        };
        let boot_of = |node: &NodeId| self.known_boots.get(node).copied();
        if work.keys().any(|node| boot_of(node).is_none()) {
            for node in work.keys().filter(|node| boot_of(node).is_none()) {
                let progress = self.coordinator.progress.entry(*node).or_default();
                if progress.take_due_greeting(*self.now, self.config.options().resend) {
                    effects.send_early(*node, Message::Greet {}, Early::Authority(Lsn::ZERO));
                }
            }
            return;
        }
        let participants: Vec<_> =
            work.keys().map(|node| (*node, boot_of(node).unwrap_or_default())).collect();
        let work = core::mem::take(work);
        if self.config.options().one_phase
            && let [(to, boot)] = participants[..]
            && let Some(work) = work.get(&to).cloned()
        {
            live_transaction.phase = Phase::Delegated { to, boot, work };
            return self.delegate(transaction, effects);
        }
        live_transaction.phase = Phase::Collecting {
            participants,
            missing: work,
            yes_voters: NodeSet::default(),
            working: NodeSet::default(),
        };
        // Without this record, a coordinator that crashed before deciding would tell the prepared
        // participants its presumption, commit, although others may have voted no [Mohan86].
        if live_transaction.presumption == Presumption::Commit {
            let participant_ids = match &live_transaction.phase {
                Phase::Collecting { missing, .. } => missing.keys().copied().collect(),
                _ => vec![],
            };
            live_transaction.oldest_record = OldestRecord::new(
                effects.persist(Record::Collecting { transaction, participants: participant_ids }),
            );
        }
        self.send_prepares(transaction, None, effects);
    }

    /// Sends `Prepare` to the participants that have not voted, or only to `sole_recipient`.
    pub(crate) fn send_prepares(
        &mut self,
        transaction: Transaction,
        sole_recipient: Option<NodeId>,
        effects: &mut Effects<Self>,
    ) {
        let oldest_live = self.coordinator.oldest_live();
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            return;
        };
        live_transaction.wait.behind = self.coordinator.newest_transaction;
        let (own_id, presumption) = (self.config.node(), live_transaction.presumption);
        let Phase::Collecting { participants, missing, .. } = &live_transaction.phase else {
            return;
        };
        let is_recipient =
            |node: &NodeId| sole_recipient.is_none_or(|sole_recipient| sole_recipient == *node);
        for (node, work) in missing.iter().filter(|(node, _)| is_recipient(node)) {
            let message = Message::Prepare {
                transaction,
                work: work.clone(),
                participants: participants.clone(),
                presumption,
                oldest_live,
            };
            self.coordinator.reminders.remove(&(*node, transaction));
            if *node == own_id {
                self.local_messages.push_back(message);
            } else {
                let progress = self.coordinator.progress.entry(*node).or_default();
                progress.large_work.on_sent(*self.now, transaction, work);
                live_transaction.send_prepare(*node, message, effects);
            }
        }
    }

    pub(crate) fn on_vote(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        vote: Ballot,
        boot: Boot,
        effects: &mut Effects<Self>,
    ) {
        self.count_vote(from, transaction, vote, boot, effects);
        // Count the vote first, so that `on_hello` does not resend the work that this vote answers.
        self.on_hello(from, boot, effects);
    }

    /// The commit rule: aborts at the first no, and commits once every participant has voted yes or
    /// read-only \[Gray78\]. A `Ballot` is a vote here, unlike in Paxos.
    pub(super) fn count_vote(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        vote: Ballot,
        boot: Boot,
        effects: &mut Effects<Self>,
    ) {
        let was_reminded = self.on_work_answered(from, transaction);
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            // The transaction is forgotten. A prepared participant will inquire, quoting the
            // presumption from its `Prepare`.
            return;
        };
        match &mut live_transaction.phase {
            Phase::Collecting { participants, missing, yes_voters, working } => {
                // Ignore the vote of an older incarnation once a newer one has been asked. If that
                // vote is durable, the newer incarnation repeats it.
                let is_from_older_incarnation = |(node, addressed_boot): &(NodeId, Boot)| {
                    *node == from && boot < *addressed_boot
                };
                if participants.iter().any(is_from_older_incarnation)
                    || !missing.contains_key(&from)
                {
                    return;
                }
                // A participant that forgets its no vote may later vote yes and be told the
                // presumption, commit. Keep it in `missing`, so that it must acknowledge the abort.
                if live_transaction.presumption != Presumption::Commit || !may_be_forgotten(&vote) {
                    missing.remove(&from);
                }
                working.remove(&from);
                match vote {
                    Ballot::Yes => {
                        yes_voters.insert(from);
                    }
                    Ballot::ReadOnly => {}
                    Ballot::No(reason) => {
                        let reason = AbortReason::VotedNo { node: from, reason };
                        return self.decide(transaction, Outcome::Abort, reason, effects);
                    }
                }
                if missing.is_empty() {
                    self.decide(transaction, Outcome::Commit, AbortReason::None, effects);
                }
            }
            // The only participant has decided, and its `Ended` has not arrived.
            Phase::Delegated { .. } if was_reminded => self.delegate(transaction, effects),
            // A late vote does not change the decision, which is sent to the participant anyway.
            Phase::Decided { .. } | Phase::Greeting { .. } | Phase::Delegated { .. } => {}
        }
    }

    /// Notes that a participant responded to a repeated `Prepare` with `Undecided`: it is still
    /// working.
    pub(crate) fn on_working(&mut self, from: NodeId, transaction: Transaction) {
        self.on_work_answered(from, transaction);
        let live_transaction = self.coordinator.live.get_mut(&transaction);
        if let Some(Phase::Collecting { missing, working, .. }) =
            live_transaction.map(|live_transaction| &mut live_transaction.phase)
            && missing.contains_key(&from)
        {
            working.insert(from);
        }
    }

    /// Records a peer's incarnation. If it is new, resumes the transactions that depend on it.
    pub(crate) fn on_hello(&mut self, from: NodeId, boot: Boot, effects: &mut Effects<Self>) {
        let known_boot = self.known_boots.entry(from).or_insert(Boot(0));
        if boot <= *known_boot {
            return;
        }
        *known_boot = boot;
        let awaits_hello = |live_transaction: &LiveTransaction| matches!(&live_transaction.phase, Phase::Greeting { work } if work.contains_key(&from));
        let waiting_transactions: Vec<_> = self
            .coordinator
            .live
            .iter()
            .filter(|(_, live_transaction)| awaits_hello(live_transaction))
            .map(|(transaction, _)| *transaction)
            .collect();
        for transaction in waiting_transactions {
            self.start_prepare(transaction, effects);
        }
        self.resend_prepares(from, boot, effects);
        self.inquire_about_all(from, effects);
        self.abort_abandoned(from, boot, effects);
    }

    /// Resends `Prepare` to a participant that restarted before its vote arrived, because the new
    /// incarnation knows the request only if it is in its log.
    fn resend_prepares(&mut self, node: NodeId, boot: Boot, effects: &mut Effects<Self>) {
        let mut pending_prepares = Vec::new();
        for (transaction, live_transaction) in self.coordinator.live.iter_mut() {
            // One-phase commits are excluded: the older incarnation's response may still be in
            // flight, and would be mistaken for that of the new one.
            if let Phase::Collecting { participants, missing, .. } = &mut live_transaction.phase
                && missing.contains_key(&node)
                && let Some((_, addressed_boot)) =
                    participants.iter_mut().find(|(participant, _)| *participant == node)
                && *addressed_boot < boot
            {
                *addressed_boot = boot;
                pending_prepares.push(*transaction);
            }
        }
        for transaction in pending_prepares {
            self.send_prepares(transaction, Some(node), effects);
        }
    }

    pub(crate) fn on_abort_request(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        match self
            .coordinator
            .live
            .get(&transaction)
            .map(|live_transaction| &live_transaction.phase)
        {
            Some(Phase::Greeting { .. }) => {
                self.abort_before_prepare(transaction, AbortReason::Asked, effects);
            }
            Some(Phase::Collecting { .. }) => {
                self.decide(transaction, Outcome::Abort, AbortReason::Asked, effects);
            }
            // Too late: already decided, or the decision is delegated to the only participant.
            Some(Phase::Decided { .. } | Phase::Delegated { .. }) | None => {}
        }
    }
}
