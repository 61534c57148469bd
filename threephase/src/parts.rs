//! The participant's state: its part in each transaction, and the set of in-doubt transactions.

use crate::{
    Epoch, config::first, election::Election, garbage::OldestRecord, record::is_read_only,
};
use alloc::{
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
    pub(crate) parts: SequenceMap<Transaction, Part>,
    /// The in-doubt subset of `parts`. Routine work scans only this set, so its cost does not
    /// depend on the number of retained outcomes.
    pub(crate) in_doubt: SequenceSet<Transaction>,
    /// Commits that no checkpoint covers, keyed by commit order.
    pub(crate) redo: SequenceMap<u64, Effect>,
    /// The number of commits so far.
    pub(crate) commits: u64,
    pub(crate) checkpoint: Option<(Bytes, OldestRecord)>,
    /// Each coordinator's oldest live transaction. All older ones of the same incarnation are
    /// finished at every participant.
    pub(crate) oldest_live: BTreeMap<NodeId, Transaction>,
    /// For each coordinator, the newest transaction whose abort arrived while `parts` was full.
    pub(crate) unremembered: BTreeMap<NodeId, Transaction>,
}

/// This participant's state for one transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Part {
    /// All participants, each with the incarnation that was asked to vote.
    pub(crate) participants: Vec<(NodeId, Boot)>,
    pub(crate) state: State,
    pub(crate) redo: Bytes,
    /// The newest round that this participant has joined.
    pub(crate) elected: Epoch,
    /// The highest round number seen in a `Refuse`. The next campaign exceeds it.
    pub(crate) highest_refused_round: u64,
    /// The round of the newest pre-commit or pre-abort.
    pub(crate) attempt: Epoch,
    /// Whether this node has crashed since it voted. If so, the termination protocol does not count
    /// it as operational.
    pub(crate) recovered: bool,
    pub(crate) election: Option<Election>,
    /// Number of timer expirations, for backoff.
    pub(crate) rounds: u32,
    /// Once this participant wants to forget the transaction: the participants that have not yet
    /// confirmed that they applied the outcome.
    pub(crate) settling: Option<BTreeSet<NodeId>>,
    /// Clients that wait for the outcome, if this node coordinated the transaction and has
    /// restarted since.
    pub(crate) inquiries: Vec<Token>,
    pub(crate) record: OldestRecord,
    /// When this node voted, on its own clock.
    pub(crate) since: IgnoredInEq<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum State {
    /// The resource has been asked to prepare and has not voted yet.
    Working,
    /// Voted yes.
    Wait,
    PreCommitted,
    PreAborted,
    /// `done` is true once the resource has applied the outcome.
    Committed {
        order: u64,
        done: bool,
    },
    Aborted {
        done: bool,
    },
}

/// A commit that must be reapplied if the resource is rebuilt.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Effect {
    pub(crate) transaction: Transaction,
    pub(crate) redo: Bytes,
    pub(crate) done: bool,
    pub(crate) record: OldestRecord,
}

impl Part {
    pub(crate) fn new(
        transaction: Transaction,
        participants: Vec<(NodeId, Boot)>,
        state: State,
    ) -> Self {
        Self {
            participants,
            state,
            redo: Bytes::new(),
            elected: first(transaction),
            highest_refused_round: 1,
            attempt: Epoch::default(),
            recovered: false,
            election: None,
            rounds: 0,
            settling: None,
            inquiries: Vec::new(),
            record: OldestRecord::NONE,
            since: IgnoredInEq::default(),
        }
    }

    pub(crate) const fn outcome(&self) -> Option<Outcome> {
        match self.state {
            State::Committed { .. } => Some(Outcome::Commit),
            State::Aborted { .. } => Some(Outcome::Abort),
            State::Working | State::Wait | State::PreCommitted | State::PreAborted => None,
        }
    }

    pub(crate) const fn is_in_doubt(&self) -> bool {
        matches!(
            self.state,
            State::Wait | State::PreCommitted | State::PreAborted
        )
    }

    pub(crate) const fn is_over(&self) -> bool {
        matches!(
            self.state,
            State::Committed { done: true, .. } | State::Aborted { done: true }
        )
    }

    pub(crate) fn others(&self, me: NodeId) -> Vec<NodeId> {
        let nodes = self.participants.iter().map(|(node, _)| *node);
        nodes.filter(|node| *node != me).collect()
    }
}

impl Participant {
    /// Marks the recovered in-doubt transactions as in doubt since `now`, the startup time.
    pub(crate) fn mark_in_doubt(&mut self, now: Time) {
        for part in self.parts.values_mut() {
            *part.since = now;
        }
    }

    /// Scans all parts for in-doubt transactions.
    fn scan_in_doubt(&self) -> impl Iterator<Item = &Transaction> {
        let in_doubt = self.parts.iter().filter(|(_, part)| part.is_in_doubt());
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
    pub(crate) fn in_doubt(&self) -> impl Iterator<Item = (&Transaction, &Part)> + Clone {
        let in_doubt = self.in_doubt.iter();
        in_doubt.filter_map(|transaction| Some((transaction, self.parts.get(transaction)?)))
    }

    pub(crate) fn oldest_in_doubt(&self) -> Option<Time> {
        self.in_doubt().map(|(_, part)| *part.since).min()
    }

    /// Summarizes the in-doubt transactions. Excludes read-only ones, which hold no locks.
    pub(crate) fn unresolved(&self) -> Unresolved {
        let prepared = self
            .in_doubt()
            .filter(|(_, part)| !is_read_only(&part.redo));
        let since = prepared.map(|(_, part)| *part.since);
        Unresolved::new(since.clone().count(), since.min())
    }
}
