//! The participant's state: its part in each transaction, and the set of in-doubt transactions.

use crate::{Presumption, extensions::garbage::OldestRecord, record::is_read_only};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use bytes::Bytes;
use consensus_core::{
    Boot, IgnoredInEq, NodeId, Time,
    contract::atomic_commit::{Outcome, Transaction, Unresolved},
    sorted::{SequenceMap, SequenceSet},
};
use core::ops::Deref;

/// The state of the participant role.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Participant {
    /// Every transaction in which this node participates, until its coordinator has forgotten it.
    pub(crate) parts: SequenceMap<Transaction, ParticipantTransaction>,
    /// The in-doubt subset of `parts`. Routine work scans only this set, so its cost does not
    /// depend on the number of retained outcomes.
    pub(crate) in_doubt: SequenceSet<Transaction>,
    /// A superset of the coordinators with a transaction that has been inquired about more than
    /// once. It only avoids a search and is not protocol state.
    pub(crate) retried_coordinators: IgnoredInEq<BTreeSet<NodeId>>,
    /// The coordinators for which a backlog has postponed an inquiry since their last `Greet`.
    pub(crate) backlogged_coordinators: IgnoredInEq<BTreeSet<NodeId>>,
    /// Commits that no checkpoint covers, keyed by commit order.
    pub(crate) redo: RedoLog,
    /// The key in `redo` of each heuristic commit. The transaction's `ParticipantTransaction` also has it, but may be
    /// overwritten with the actual outcome and discarded before the resource is done.
    pub(crate) heuristic_commits: BTreeMap<Transaction, u64>,
    /// The number of commits so far.
    pub(crate) commit_count: u64,
    pub(crate) checkpoint: Option<(Bytes, OldestRecord)>,
    /// A checkpoint that is not logged yet, and the sorted keys in `redo` of the commits that it
    /// covers. It has no effect until it is logged.
    pub(crate) pending_checkpoint: Option<(Bytes, Vec<u64>)>,
    /// Each coordinator's oldest live transaction. The coordinator has forgotten all older ones.
    pub(crate) oldest_live: BTreeMap<NodeId, Transaction>,
    /// Aborts that other nodes may have relied on while the coordinator was still collecting votes.
    /// Their records must be kept until the coordinator has forgotten the transaction.
    pub(crate) unilateral_aborts: BTreeMap<Transaction, OldestRecord>,
    /// Aborts logged by an earlier incarnation. The log does not show whether the resource applied
    /// them or holds a heuristic commit instead. After startup, only those whose acknowledgement a
    /// coordinator may still await remain.
    pub(crate) unconfirmed_aborts: BTreeSet<Transaction>,
    /// Wrong heuristic decisions that no operator has acknowledged: the heuristic decision, the
    /// actual outcome and the position of the record.
    pub(crate) damage: BTreeMap<Transaction, (Outcome, Outcome, OldestRecord)>,
    /// Wrong heuristic aborts that an operator has acknowledged. The resource may not have applied
    /// them yet.
    pub(crate) acknowledged_heuristic_aborts: BTreeSet<Transaction>,
}

/// This participant's state for one transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct ParticipantTransaction {
    pub(crate) presumption: Presumption,
    /// All participants, and the incarnation of each that was asked to prepare.
    pub(crate) participants: Vec<(NodeId, Boot)>,
    pub(crate) state: State,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum State {
    /// The resource has been asked to prepare and has not voted yet.
    Working { one_phase: bool },
    /// Voted no.
    VotedNo { reason: Bytes },
    /// Voted read-only.
    ReadOnly,
    /// Voted yes, and is in doubt.
    Prepared(InDoubtState),
    /// An operator made a heuristic decision. The actual outcome is still unknown.
    Heuristic {
        outcome: Outcome,
        /// The commit order, if the decision is a commit.
        order: u64,
        in_doubt_state: InDoubtState,
    },
    /// Committed, at position `order` among this node's commits. `is_applied` is true once the resource
    /// has applied it. `decision_record` locates the record of a one-phase decision, which is kept while the
    /// coordinator may ask for it.
    Committed { order: u64, one_phase: bool, is_applied: bool, decision_record: OldestRecord },
    /// Aborted, or barred from ever being prepared.
    Aborted { is_applied: bool },
}

/// The state of a participant in doubt.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct InDoubtState {
    pub(crate) redo: Bytes,
    pub(crate) record: OldestRecord,
    /// When the transaction became in doubt, on this node's clock.
    pub(crate) since: IgnoredInEq<Time>,
    /// Number of inquiry rounds.
    pub(crate) inquiry_rounds: u32,
    /// When the inquiry timer last expired.
    pub(crate) last_timeout_at: IgnoredInEq<Time>,
    /// Whether the coordinator has responded since the last inquiry that it is still collecting
    /// votes.
    pub(crate) is_coordinator_collecting: bool,
    /// The participants that do not know the outcome either.
    pub(crate) undecided_peers: Vec<NodeId>,
}

/// A commit that must be reapplied if the resource is rebuilt.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct RedoEntry {
    pub(crate) transaction: Transaction,
    pub(crate) redo: Bytes,
    pub(crate) is_applied: bool,
    /// Whether this is a heuristic commit whose actual outcome is abort. The resource has applied
    /// it, but no node may be told that the transaction committed.
    pub(crate) is_contradicted: bool,
    /// The oldest record that this commit depends on.
    pub(crate) record: OldestRecord,
}

/// Roughly the log space that a commit's records take in addition to its redo data.
const COMMIT_OVERHEAD_BYTES: usize = 128;

/// Commits keyed by commit order, with a running total of their size.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct RedoLog {
    entries: SequenceMap<u64, RedoEntry>,
    redo_bytes: usize,
}

impl Deref for RedoLog {
    type Target = SequenceMap<u64, RedoEntry>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

impl RedoLog {
    /// The approximate log space of the commits.
    pub(crate) fn log_bytes(&self) -> usize {
        self.redo_bytes + COMMIT_OVERHEAD_BYTES * self.entries.len()
    }

    pub(crate) fn insert(&mut self, commit_order: u64, entry: RedoEntry) {
        self.redo_bytes += entry.redo.len();
        if let Some(replaced_entry) = self.entries.insert(commit_order, entry) {
            self.redo_bytes -= replaced_entry.redo.len();
        }
    }

    pub(crate) fn remove(&mut self, commit_order: u64) -> Option<RedoEntry> {
        let entry = self.entries.remove(&commit_order)?;
        self.redo_bytes -= entry.redo.len();
        Some(entry)
    }

    pub(crate) fn retain(&mut self, mut should_keep: impl FnMut(u64, &RedoEntry) -> bool) {
        self.entries.retain(|commit_order, entry| should_keep(*commit_order, entry));
        self.redo_bytes = self.entries.values().map(|entry| entry.redo.len()).sum();
    }

    /// The caller must not change the redo data.
    pub(crate) fn get_mut(&mut self, commit_order: u64) -> Option<&mut RedoEntry> {
        self.entries.get_mut(&commit_order)
    }

    /// The caller must not change the redo data.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&u64, &mut RedoEntry)> {
        self.entries.iter_mut()
    }
}

impl ParticipantTransaction {
    pub(crate) fn boot_of(&self, node: NodeId) -> Boot {
        let entry = self.participants.iter().find(|(participant, _)| *participant == node);
        entry.map_or(Boot(0), |(_, boot)| *boot)
    }

    pub(crate) const fn is_in_doubt(&self) -> bool {
        matches!(self.state, State::Prepared(_) | State::Heuristic { .. })
    }
}

impl Participant {
    /// Scans all parts for in-doubt transactions.
    fn scan_in_doubt(&self) -> impl Iterator<Item = &Transaction> {
        let in_doubt = self.parts.iter().filter(|(_, participation)| participation.is_in_doubt());
        in_doubt.map(|(transaction, _)| transaction)
    }

    /// Rebuilds `in_doubt` after replay.
    pub(crate) fn rebuild_in_doubt(&mut self) {
        self.in_doubt = self.scan_in_doubt().copied().collect();
    }

    pub(crate) fn in_doubt_is_consistent(&self) -> bool {
        self.scan_in_doubt().eq(self.in_doubt.iter())
    }

    /// Marks the recovered in-doubt transactions as in doubt since `now`, the startup time.
    pub(crate) fn reset_in_doubt_times(&mut self, now: Time) {
        for participation in self.parts.values_mut() {
            if let State::Prepared(in_doubt_state) | State::Heuristic { in_doubt_state, .. } =
                &mut participation.state
            {
                *in_doubt_state.since = now;
            }
        }
    }

    /// The parts in doubt.
    pub(crate) fn in_doubt_parts(&self) -> impl Iterator<Item = &ParticipantTransaction> + Clone {
        let in_doubt = self.in_doubt.iter();
        in_doubt.filter_map(|transaction| self.parts.get(transaction))
    }

    pub(crate) fn in_doubt_since(&self) -> Option<Time> {
        let prepare_times =
            self.in_doubt_parts().filter_map(|participation| match &participation.state {
                State::Prepared(in_doubt_state) | State::Heuristic { in_doubt_state, .. } => {
                    Some(*in_doubt_state.since)
                }
                _ => None,
            });
        prepare_times.min()
    }

    /// Summarizes the in-doubt transactions that hold locks. Excludes read-only transactions and
    /// those with a heuristic decision.
    pub(crate) fn unresolved(&self) -> Unresolved {
        let prepare_times =
            self.in_doubt_parts().filter_map(|participation| match &participation.state {
                State::Prepared(in_doubt_state) if !is_read_only(&in_doubt_state.redo) => {
                    Some(*in_doubt_state.since)
                }
                _ => None,
            });
        let (in_doubt_count, oldest_prepared_at) =
            (prepare_times.clone().count(), prepare_times.min());
        Unresolved::new(in_doubt_count, oldest_prepared_at).with_damage(self.damage.len())
    }
}
