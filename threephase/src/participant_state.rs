//! The participant's state: its part in each transaction, and the set of in-doubt transactions.

use crate::{
    Epoch, config::initial_epoch, election::Election, extensions::garbage::OldestRecord,
    record::is_read_only,
};
use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use bytes::Bytes;
use consensus_core::{
    Boot, IgnoredInEq, NodeId, Time, Token,
    contract::atomic_commit::{Outcome, Transaction, Unresolved},
    sorted::{SequenceMap, SequenceSet},
};

/// The state of a participant.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Participant {
    /// Every transaction in which this node participates and that may be unfinished at some
    /// participant.
    pub(crate) transactions: SequenceMap<Transaction, ParticipantTransaction>,
    /// The in-doubt subset of `transactions`. Routine work scans only this set, so its cost does not
    /// depend on the number of retained outcomes.
    pub(crate) in_doubt: SequenceSet<Transaction>,
    /// For each node, the in-doubt transactions whose election has failed since that node was last
    /// heard from. This only shortens timers.
    pub(crate) blocked_by: IgnoredInEq<BTreeMap<NodeId, BTreeSet<Transaction>>>,
    /// Commits that no checkpoint covers, keyed by commit order.
    pub(crate) redo_log: SequenceMap<u64, RedoEntry>,
    /// The number of commits so far.
    pub(crate) commit_count: u64,
    pub(crate) checkpoint: Option<(Bytes, OldestRecord)>,
    /// Each coordinator's oldest live transaction. All older ones of the same incarnation are
    /// finished at every participant.
    pub(crate) oldest_live: BTreeMap<NodeId, Transaction>,
    /// For each coordinator, the newest transaction whose abort arrived while `transactions` was full.
    pub(crate) newest_dropped_abort: BTreeMap<NodeId, Transaction>,
}

/// This participant's state for one transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct ParticipantTransaction {
    /// All participants, each with the incarnation that was asked to vote.
    pub(crate) participants: Vec<(NodeId, Boot)>,
    pub(crate) state: State,
    pub(crate) redo: Bytes,
    /// The newest round that this participant has joined.
    pub(crate) joined_epoch: Epoch,
    /// The highest round number seen in a `Refuse`. The next campaign exceeds it.
    pub(crate) highest_refused_round: u64,
    /// The round of the newest pre-commit or pre-abort.
    pub(crate) attempt_epoch: Epoch,
    /// Whether this node has crashed since it voted. If so, the termination protocol does not count
    /// it as operational.
    pub(crate) recovered: bool,
    pub(crate) election: Option<Box<Election>>,
    /// Number of timer expirations, for backoff.
    pub(crate) timeout_count: u32,
    /// Once this participant wants to forget the transaction: the participants that have not yet
    /// confirmed that they applied the outcome.
    pub(crate) unconfirmed_peers: Option<BTreeSet<NodeId>>,
    /// Clients that wait for the outcome, if this node coordinated the transaction and has
    /// restarted since.
    pub(crate) inquiries: Vec<Token>,
    pub(crate) record: OldestRecord,
    /// When this node voted, on its own clock.
    pub(crate) voted_at: IgnoredInEq<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum State {
    /// The resource has been asked to prepare and has not voted yet.
    Preparing,
    /// Voted yes.
    Wait,
    PreCommitted,
    PreAborted,
    /// `is_applied` is true once the resource has applied the outcome.
    Committed {
        order: u64,
        is_applied: bool,
    },
    Aborted {
        is_applied: bool,
    },
}

/// A commit that must be reapplied if the resource is rebuilt.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct RedoEntry {
    pub(crate) transaction: Transaction,
    pub(crate) redo: Bytes,
    pub(crate) is_applied: bool,
    pub(crate) record: OldestRecord,
}

impl ParticipantTransaction {
    pub(crate) fn new(
        transaction: Transaction,
        participants: Vec<(NodeId, Boot)>,
        state: State,
    ) -> Self {
        Self {
            participants,
            state,
            redo: Bytes::new(),
            joined_epoch: initial_epoch(transaction),
            highest_refused_round: 1,
            attempt_epoch: Epoch::default(),
            recovered: false,
            election: None,
            timeout_count: 0,
            unconfirmed_peers: None,
            inquiries: Vec::new(),
            record: OldestRecord::NONE,
            voted_at: IgnoredInEq::default(),
        }
    }

    pub(crate) const fn outcome(&self) -> Option<Outcome> {
        match self.state {
            State::Committed { .. } => Some(Outcome::Commit),
            State::Aborted { .. } => Some(Outcome::Abort),
            State::Preparing | State::Wait | State::PreCommitted | State::PreAborted => None,
        }
    }

    pub(crate) const fn is_in_doubt(&self) -> bool {
        matches!(self.state, State::Wait | State::PreCommitted | State::PreAborted)
    }

    pub(crate) const fn is_outcome_applied(&self) -> bool {
        matches!(
            self.state,
            State::Committed { is_applied: true, .. } | State::Aborted { is_applied: true }
        )
    }

    pub(crate) fn other_participants(&self, own_id: NodeId) -> Vec<NodeId> {
        let nodes = self.participants.iter().map(|(node, _)| *node);
        nodes.filter(|node| *node != own_id).collect()
    }
}

impl Participant {
    /// Marks the recovered in-doubt transactions as in doubt since `now`, the startup time.
    pub(crate) fn reset_vote_times(&mut self, now: Time) {
        for participation in self.transactions.values_mut() {
            *participation.voted_at = now;
        }
    }

    /// Scans all parts for in-doubt transactions.
    fn scan_in_doubt(&self) -> impl Iterator<Item = &Transaction> {
        let in_doubt =
            self.transactions.iter().filter(|(_, participation)| participation.is_in_doubt());
        in_doubt.map(|(transaction, _)| transaction)
    }

    /// Rebuilds `in_doubt` after replay.
    pub(crate) fn rebuild_in_doubt(&mut self) {
        self.in_doubt = self.scan_in_doubt().copied().collect();
    }

    pub(crate) fn in_doubt_is_consistent(&self) -> bool {
        self.scan_in_doubt().eq(self.in_doubt.iter())
    }

    /// The parts in doubt.
    pub(crate) fn in_doubt(
        &self,
    ) -> impl Iterator<Item = (&Transaction, &ParticipantTransaction)> + Clone {
        let in_doubt = self.in_doubt.iter();
        in_doubt.filter_map(|transaction| Some((transaction, self.transactions.get(transaction)?)))
    }

    pub(crate) fn oldest_in_doubt_since(&self) -> Option<Time> {
        self.in_doubt().map(|(_, participation)| *participation.voted_at).min()
    }

    /// Summarizes the in-doubt transactions. Excludes read-only ones, which hold no locks.
    pub(crate) fn unresolved(&self) -> Unresolved {
        let prepared_participations =
            self.in_doubt().filter(|(_, participation)| !is_read_only(&participation.redo));
        let vote_times = prepared_participations.map(|(_, participation)| *participation.voted_at);
        Unresolved::new(vote_times.clone().count(), vote_times.min())
    }
}
