//! Record of a participant's newest commits, in case its database loses them.
//!
//! A lagging standby may take over, or a backup may be restored. A committed transaction is then
//! prepared again, or gone. By that time no other node knows it, because the protocol forgets a
//! transaction once all participants have acknowledged it. This module therefore remembers the
//! newest commits, and saves them across restarts in the checkpoints of the participant's log.
//! Their marker rows stay in the database until a checkpoint without them is durable.

use super::{Discrepancy, TransactionNames};
use bytes::Bytes;
use consensus_core::{
    DecodeError, NodeId, codec,
    contract::atomic_commit::{Outcome, Transaction},
    wire::Wire as _,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    string::String,
    vec::Vec,
};
use tokio::time::{Duration, Instant};

/// Minimum number of commits that are remembered.
const REMEMBERED_MIN: usize = 4_096;
/// Number of commits that are forgotten at a time.
const FORGET_BATCH_SIZE: usize = 1_024;
/// Maximum time that commits wait for a checkpoint, however few they are. A restart asks the
/// database for the outcome of every commit that no checkpoint covers, and a server without marker
/// rows does not keep that information forever.
const CHECKPOINT_DELAY_MAX: Duration = Duration::from_secs(10 * 60);

/// The newest commits that the database has confirmed.
#[derive(Clone, Debug, Default)]
pub(super) struct Commits {
    order: VecDeque<Transaction>,
    remembered_set: BTreeSet<Transaction>,
    /// Number of oldest commits that a durable checkpoint covers. The protocol never replays them.
    checkpointed_count: usize,
    pending_checkpoint: Option<PendingCheckpoint>,
    /// Forgotten commits that are still in the newest checkpoint known to be durable. A restart
    /// brings them back, and then only their marker rows prove them.
    forgotten_but_saved: BTreeSet<Transaction>,
    /// Transactions that are voted for or decided but not yet confirmed by the database. A marker
    /// row may be their only proof, however old they are.
    unconfirmed: BTreeSet<Transaction>,
    /// The newest forgotten commit of each coordinator.
    newest_forgotten: BTreeMap<NodeId, Transaction>,
    /// The history of the server that has all these commits. Empty before the first audit.
    history: String,
    /// Whether an earlier run had a marker table.
    had_marker_table: bool,
    /// Commits that the server lacks. An entry stays until the server has the commit again or an
    /// operator settles it, even after it has left `order`. The flag is true if older, forgotten
    /// commits may be missing too.
    pub(super) lost: BTreeMap<Transaction, bool>,
    /// Commits confirmed by a server whose history differs from `history`, with that history. These
    /// have no marker row, or no survey has compared them with the new server yet.
    pub(super) on_other_servers: BTreeMap<Transaction, String>,
    /// Transactions that must abort but are committed in the database, until an operator settles
    /// them. The flag is true if the log did not know the transaction, so the abort is only
    /// presumed.
    reversed: BTreeMap<Transaction, bool>,
    /// Whether a checkpoint is due: the state reported to operators has changed since the last one,
    /// or commits have waited too long.
    pub(super) needs_checkpoint: bool,
    /// Whether commits have been reported to the protocol since the last checkpoint.
    has_unsaved_commits: bool,
    /// When `has_unsaved_commits` was first observed.
    unsaved_since: Option<Instant>,
    /// The node ID in the transactions' names, for products whose participant may also run without
    /// one.
    node: Option<NodeId>,
}

/// A checkpoint that may not be durable yet.
#[derive(Clone, Debug)]
struct PendingCheckpoint {
    /// Number of oldest commits that it covers.
    covered_count: usize,
    /// The yes votes cast since it was requested.
    later_votes: BTreeSet<Transaction>,
    /// Commits forgotten before it was requested, which the previous checkpoint still contains.
    forgotten_commits: BTreeSet<Transaction>,
}

/// The checkpoint format in the participant's log.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Saved {
    /// Used whenever there is nothing else to save, because earlier versions can read it.
    Commits { history: String, order: Vec<Transaction>, newest_forgotten: Vec<Transaction> },
    All {
        history: String,
        order: Vec<Transaction>,
        forgotten: Vec<Transaction>,
        lost: Vec<(Transaction, bool)>,
        elsewhere: Vec<(Transaction, String)>,
        reversed: Vec<(Transaction, bool)>,
    },
    /// One of the other variants, encoded, with the node ID.
    OfNode { node: NodeId, saved: Bytes },
}

codec! {
    Saved version 3 {
        1 since 1 Log => Commits { history, order, newest_forgotten },
        2 since 2 Log => All { history, order, forgotten, lost, elsewhere, reversed },
        3 since 3 Log => OfNode { node, saved },
    }
}

impl Commits {
    pub(super) fn for_node(node: Option<NodeId>) -> Self {
        Self { node, ..Self::default() }
    }

    pub(super) const fn node(&self) -> Option<NodeId> {
        self.node
    }

    pub(super) fn contains(&self, transaction: Transaction) -> bool {
        self.remembered_set.contains(&transaction) || self.lost.contains_key(&transaction)
    }

    /// Whether `transaction` is among the remembered newest commits.
    pub(super) fn is_recent(&self, transaction: Transaction) -> bool {
        self.remembered_set.contains(&transaction)
    }

    /// Whether any commits have been forgotten.
    pub(super) fn has_forgotten_commits(&self) -> bool {
        !self.newest_forgotten.is_empty()
    }

    /// Whether `transaction` may have been committed and then forgotten.
    pub(super) fn may_have_forgotten(&self, transaction: Transaction) -> bool {
        let newest_forgotten = self.newest_forgotten.get(&transaction.coordinator);
        newest_forgotten.is_some_and(|newest_forgotten| transaction <= *newest_forgotten)
            && !self.contains(transaction)
    }

    /// Records the history of a server that confirmed a commit without a marker row. Call it before
    /// [`add`](Self::add).
    pub(super) fn record_confirming_server(
        &mut self,
        transaction: Transaction,
        server_history: String,
    ) {
        self.on_other_servers.insert(transaction, server_history);
    }

    pub(super) fn add(&mut self, transaction: Transaction) {
        if self.on_other_servers.get(&transaction) == Some(&self.history) {
            self.on_other_servers.remove(&transaction);
        }
        if self.remembered_set.insert(transaction) {
            self.order.push_back(transaction);
        }
    }

    /// Records that a commit was reported to the protocol. A checkpoint requested earlier does not
    /// cover it.
    pub(super) const fn mark_unsaved(&mut self) {
        self.has_unsaved_commits = true;
    }

    /// Requests a checkpoint if commits have waited too long for one. Called periodically.
    pub(super) fn request_checkpoint_if_overdue(&mut self, now: Instant) {
        if self.has_unsaved_commits {
            let unsaved_since = *self.unsaved_since.get_or_insert(now);
            self.needs_checkpoint |= now.duration_since(unsaved_since) >= CHECKPOINT_DELAY_MAX;
        }
    }

    /// Forgets a commit whose work has been undone everywhere, so no server needs to have it.
    pub(super) fn remove_undone(&mut self, transaction: Transaction) {
        self.remembered_set.remove(&transaction);
        self.on_other_servers.remove(&transaction);
        let Some(position) = self.order.iter().position(|other| *other == transaction) else {
            return;
        };
        self.order.remove(position);
        // Both counters refer to a prefix of `order`.
        let pending_covered_count = self
            .pending_checkpoint
            .as_mut()
            .map(|pending_checkpoint| &mut pending_checkpoint.covered_count);
        for covered_count in pending_covered_count.into_iter().chain([&mut self.checkpointed_count])
        {
            *covered_count -= usize::from(position < *covered_count);
        }
    }

    /// Whether a restart may bring back a forgotten commit.
    fn may_be_restored(&self, transaction: Transaction) -> bool {
        let pending_checkpoint = self.pending_checkpoint.as_ref();
        self.forgotten_but_saved.contains(&transaction)
            || pending_checkpoint.is_some_and(|pending_checkpoint| {
                pending_checkpoint.forgotten_commits.contains(&transaction)
            })
    }

    /// Whether the marker row `marker_name` may be deleted: it belongs to this participant, and its proof
    /// is not needed now or after a restart.
    pub(super) fn may_delete_marker(&self, names: &TransactionNames, marker_name: &str) -> bool {
        let transaction =
            names.parse_transaction(marker_name).filter(|_| names.is_own(marker_name));
        transaction.is_some_and(|transaction| {
            self.may_have_forgotten(transaction)
                && !self.may_be_restored(transaction)
                && !self.unconfirmed.contains(&transaction)
        })
    }

    /// Records that the database has yet to confirm the transaction's outcome.
    pub(super) fn mark_unconfirmed(&mut self, transaction: Transaction) {
        self.unconfirmed.insert(transaction);
    }

    /// Records that the database or an operator has confirmed the transaction's outcome.
    pub(super) fn mark_confirmed(&mut self, transaction: Transaction) {
        self.unconfirmed.remove(&transaction);
        let was_lost = self.lost.remove(&transaction).is_some();
        self.needs_checkpoint |= self.reversed.remove(&transaction).is_some() || was_lost;
    }

    /// Records that the database has committed a transaction that must abort.
    pub(super) fn record_reversed(&mut self, transaction: Transaction, is_unknown_to_log: bool) {
        self.mark_unconfirmed(transaction);
        self.needs_checkpoint |= self.reversed.insert(transaction, is_unknown_to_log).is_none();
    }

    /// Records a commit that the server turns out to lack.
    pub(super) fn record_missing(&mut self, transaction: Transaction) {
        self.needs_checkpoint |= self.lost.insert(transaction, false).is_none();
    }

    /// The commits that the server lacks.
    pub(super) fn lost_commits(&self) -> Vec<(Transaction, Discrepancy)> {
        let lost = self.lost.iter().map(|(transaction, older_may_be_lost)| {
            let discrepancy = match older_may_be_lost {
                true => Discrepancy::LostAndOlder,
                false => Discrepancy::Lost,
            };
            (*transaction, discrepancy)
        });
        lost.collect()
    }

    /// Records a yes vote. Its log record follows any checkpoint requested earlier.
    pub(super) fn record_yes_vote(&mut self, transaction: Transaction) {
        self.mark_unconfirmed(transaction);
        if let Some(pending_checkpoint) = &mut self.pending_checkpoint {
            pending_checkpoint.later_votes.insert(transaction);
        }
    }

    /// Records the outcome of a transaction. A commit whose yes vote followed a checkpoint request
    /// proves that the checkpoint is durable: the vote was sent only once its own record was
    /// durable, and that record comes later in the same log.
    pub(super) fn record_outcome(&mut self, transaction: Transaction, outcome: Outcome) {
        if outcome == Outcome::Commit
            && let Some(pending_checkpoint) = &self.pending_checkpoint
            && pending_checkpoint.later_votes.contains(&transaction)
        {
            self.checkpointed_count = self.checkpointed_count.max(pending_checkpoint.covered_count);
            self.pending_checkpoint = None;
        }
    }

    /// Forgets the oldest batch if there are enough commits. Returns whether it did, in which case
    /// the marker rows of earlier batches may be deleted.
    pub(super) fn forget_oldest_batch(&mut self) -> bool {
        if self.order.len() < REMEMBERED_MIN + FORGET_BATCH_SIZE
            || self.checkpointed_count < FORGET_BATCH_SIZE
        {
            return false;
        }
        for transaction in self.order.drain(..FORGET_BATCH_SIZE) {
            self.remembered_set.remove(&transaction);
            self.on_other_servers.remove(&transaction);
            self.forgotten_but_saved.insert(transaction);
            let newest_forgotten = self.newest_forgotten.entry(transaction.coordinator);
            let newest_forgotten = newest_forgotten.or_insert(transaction);
            *newest_forgotten = transaction.max(*newest_forgotten);
        }
        self.checkpointed_count -= FORGET_BATCH_SIZE;
        if let Some(pending_checkpoint) = &mut self.pending_checkpoint {
            pending_checkpoint.covered_count =
                pending_checkpoint.covered_count.saturating_sub(FORGET_BATCH_SIZE);
        }
        true
    }

    /// Encodes the state for a checkpoint that is being requested now.
    pub(super) fn save(&mut self) -> Vec<u8> {
        if self.pending_checkpoint.is_none() {
            self.pending_checkpoint = Some(PendingCheckpoint {
                covered_count: self.order.len(),
                later_votes: BTreeSet::new(),
                forgotten_commits: core::mem::take(&mut self.forgotten_but_saved),
            });
        }
        self.needs_checkpoint = false;
        (self.has_unsaved_commits, self.unsaved_since) = (false, None);
        let history = self.history.clone();
        let order = self.order.iter().copied().collect();
        let newest_forgotten = self.newest_forgotten.values().copied().collect();
        let fits_version_1 =
            self.lost.is_empty() && self.on_other_servers.is_empty() && self.reversed.is_empty();
        let saved = match fits_version_1 {
            true => Saved::Commits { history, order, newest_forgotten },
            false => Saved::All {
                history,
                order,
                forgotten: newest_forgotten,
                lost: self
                    .lost
                    .iter()
                    .map(|(t, older_may_be_lost)| (*t, *older_may_be_lost))
                    .collect(),
                elsewhere: self.on_other_servers.clone().into_iter().collect(),
                reversed: self
                    .reversed
                    .iter()
                    .map(|(t, is_unknown_to_log)| (*t, *is_unknown_to_log))
                    .collect(),
            },
        };
        let mut bytes = Vec::new();
        saved.encode(&mut bytes);
        let Some(node) = self.node else {
            return bytes;
        };
        let saved = bytes.into();
        let mut bytes = Vec::new();
        Saved::OfNode { node, saved }.encode(&mut bytes);
        bytes
    }

    /// Restores the state that an earlier run saved; the first release saved nothing. Returns the
    /// transactions that must abort but are committed in the database, each with whether it was
    /// unknown to the log.
    pub(super) fn restore(
        &mut self,
        state: Bytes,
    ) -> Result<Vec<(Transaction, bool)>, DecodeError> {
        if state.is_empty() {
            return Ok(Vec::new());
        }
        let (node, saved) = match Saved::decode(state)? {
            Saved::OfNode { node, saved } => (Some(node), Saved::decode(saved)?),
            saved => (self.node, saved),
        };
        let (history, order, newest_forgotten, reversed) = match saved {
            Saved::Commits { history, order, newest_forgotten } => {
                (history, order, newest_forgotten, Vec::new())
            }
            Saved::All { history, order, forgotten, lost, elsewhere, reversed } => {
                self.lost.extend(lost);
                self.on_other_servers.extend(elsewhere);
                self.reversed.extend(reversed.iter().copied());
                (history, order, forgotten, reversed)
            }
            Saved::OfNode { .. } => {
                let what = "the number of node IDs";
                return Err(DecodeError::OutOfRange { what });
            }
        };
        self.node = node;
        let newer_commits = core::mem::take(&mut self.order);
        self.checkpointed_count = order.len();
        self.remembered_set.extend(&order);
        self.order = order.into();
        for transaction in newer_commits {
            if !self.order.contains(&transaction) {
                self.order.push_back(transaction);
            }
        }
        let keyed_by_coordinator =
            |transaction: Transaction| (transaction.coordinator, transaction);
        self.newest_forgotten.extend(newest_forgotten.into_iter().map(keyed_by_coordinator));
        self.had_marker_table = !history.is_empty() && !history.ends_with(' ');
        self.history = history;
        Ok(reversed)
    }

    /// Whether an earlier run had a marker table. If so, a commit without a row is missing, and
    /// cannot be a commit of the first release.
    pub(super) const fn had_marker_table(&self) -> bool {
        self.had_marker_table
    }

    /// The history of the server that has all these commits. Empty before the first audit.
    pub(super) fn history(&self) -> &str {
        &self.history
    }

    pub(super) fn set_history(&mut self, history: String) {
        self.history = history;
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Transaction> {
        self.order.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::{Boot, ClusterId};

    fn transaction(sequence: u64) -> Transaction {
        Transaction { coordinator: NodeId(1), boot: Boot(1), sequence }
    }

    fn commits_up_to(commit_count: u64) -> Commits {
        let mut commits = Commits::default();
        (1..=commit_count).for_each(|sequence| commits.add(transaction(sequence)));
        commits
    }

    /// Requests a checkpoint that is durable once the vote for `next_sequence` is.
    fn save(commits: &mut Commits, next_sequence: u64) {
        commits.save();
        commits.record_yes_vote(transaction(next_sequence));
        commits.record_outcome(transaction(next_sequence), Outcome::Commit);
    }

    #[test]
    fn a_commit_is_not_forgotten_before_its_checkpoint_is_durable() {
        let commit_count = (REMEMBERED_MIN + FORGET_BATCH_SIZE) as u64;
        let mut commits = commits_up_to(commit_count);
        assert!(!commits.forget_oldest_batch());
        commits.save();
        assert!(!commits.forget_oldest_batch());
        // This vote preceded the checkpoint, so it proves nothing about it.
        commits.record_outcome(transaction(1), Outcome::Commit);
        assert!(!commits.forget_oldest_batch());
        commits.record_yes_vote(transaction(commit_count + 1));
        commits.record_outcome(transaction(commit_count + 1), Outcome::Commit);
        assert!(commits.forget_oldest_batch());
        assert!(commits.may_have_forgotten(transaction(FORGET_BATCH_SIZE as u64)));
        assert!(!commits.may_have_forgotten(transaction(FORGET_BATCH_SIZE as u64 + 1)));
        assert!(commits.contains(transaction(commit_count)) && !commits.contains(transaction(1)));
    }

    /// At 20 commits per day, a checkpoint every 1,000 commits takes seven weeks. By then a server
    /// may have forgotten the outcomes of the first ones, and a restart would list them as
    /// unsettled.
    #[test]
    fn a_few_commits_do_not_wait_long_for_a_checkpoint() {
        let (mut commits, start) = (commits_up_to(1), Instant::now());
        commits.mark_unsaved();
        commits.request_checkpoint_if_overdue(start);
        assert!(!commits.needs_checkpoint);
        commits.request_checkpoint_if_overdue(start + CHECKPOINT_DELAY_MAX);
        assert!(commits.needs_checkpoint);
        commits.save();
        commits.request_checkpoint_if_overdue(start + 2 * CHECKPOINT_DELAY_MAX);
        commits.request_checkpoint_if_overdue(start + 4 * CHECKPOINT_DELAY_MAX);
        assert!(!commits.needs_checkpoint, "there were none since");
    }

    #[test]
    fn an_undone_commit_is_not_audited() {
        let mut commits = commits_up_to(3);
        commits.set_history("old".into());
        save(&mut commits, 4);
        commits.save();
        commits.remove_undone(transaction(2));
        commits.remove_undone(transaction(9));
        assert_eq!(commits.checkpointed_count, 2);
        assert_eq!(commits.pending_checkpoint.as_ref().map(|r| r.covered_count), Some(2));
        assert_eq!(commits.snapshot().compare("new").to_verify, [transaction(1), transaction(3)]);
        assert!(!commits.contains(transaction(2)));
    }

    #[test]
    fn an_undecodable_checkpoint_is_an_error_and_changes_nothing() {
        let with_node = |saved: Bytes| {
            let (node, mut bytes) = (NodeId(2), Vec::new());
            Saved::OfNode { node, saved }.encode(&mut bytes);
            Bytes::from(bytes)
        };
        let valid_state = Bytes::from(commits_up_to(2).save());
        let truncated_state = valid_state.slice(..valid_state.len() - 1);
        for state in
            [truncated_state.clone(), with_node(truncated_state), with_node(with_node(valid_state))]
        {
            let mut commits = Commits::default();
            assert!(commits.restore(state).is_err());
            assert!(commits.node().is_none() && !commits.contains(transaction(1)));
        }
    }

    /// A participant that is started without its node ID uses different names.
    #[test]
    fn the_node_of_the_commits_is_not_forgotten() {
        let mut original_commits = Commits::for_node(Some(NodeId(2)));
        original_commits.add(transaction(1));
        let mut state = original_commits.save();
        for _ in 0..2 {
            let mut restored_commits = Commits::default();
            restored_commits.restore(state.into()).expect("it is valid");
            assert_eq!(restored_commits.node(), Some(NodeId(2)));
            assert!(restored_commits.contains(transaction(1)));
            state = restored_commits.save();
        }
        let mut commits_without_node = commits_up_to(1);
        let mut restored_commits = Commits::for_node(Some(NodeId(2)));
        restored_commits.restore(commits_without_node.save().into()).expect("it is valid");
        assert_eq!(restored_commits.node(), Some(NodeId(2)));
    }

    /// The transaction stays listed for an operator while thousands commit, and across a restart.
    #[test]
    fn a_lost_commit_is_not_forgotten() {
        let mut commits = commits_up_to(2);
        commits.set_history("old".into());
        let snapshot = commits.snapshot();
        assert_eq!(snapshot.compare("new").to_verify, [transaction(1), transaction(2)]);
        commits.record_audit(&snapshot, "new".into(), &[transaction(1)], &BTreeSet::new());
        let commit_count = (REMEMBERED_MIN + FORGET_BATCH_SIZE) as u64;
        (3..=commit_count).for_each(|sequence| commits.add(transaction(sequence)));
        save(&mut commits, commit_count + 1);
        assert!(commits.forget_oldest_batch());
        assert!(!commits.is_recent(transaction(1)) && commits.contains(transaction(1)));
        let mut restored_commits = Commits::default();
        restored_commits.restore(commits.save().into()).expect("it is valid");
        for mut commits in [commits, restored_commits] {
            assert_eq!(commits.lost_commits(), [(transaction(1), Discrepancy::Lost)]);
            assert_eq!(commits.snapshot().compare("new").to_verify, []);
            commits.mark_confirmed(transaction(1));
            assert_eq!(commits.lost_commits(), []);
        }
    }

    /// Otherwise a restart of the node and its database would find them missing.
    #[test]
    fn a_row_stays_as_long_as_a_checkpoint_on_disk_has_its_commit() {
        let commit_count = (REMEMBERED_MIN + FORGET_BATCH_SIZE) as u64;
        let mut commits = commits_up_to(commit_count);
        let names = TransactionNames::new(ClusterId(7), "node2".into());
        let may_delete_marker =
            |commits: &Commits| commits.may_delete_marker(&names, &names.name(transaction(1)));
        save(&mut commits, commit_count + 1);
        assert!(commits.forget_oldest_batch());
        assert!(!may_delete_marker(&commits), "it is in the only checkpoint");
        commits.save();
        assert!(!may_delete_marker(&commits), "the next may not be on disk");
        save(&mut commits, commit_count + 2);
        assert!(may_delete_marker(&commits));
    }

    /// The transaction waited for a slow participant while thousands committed.
    #[test]
    fn a_row_stays_as_long_as_its_commit_is_not_confirmed() {
        let commit_count = (REMEMBERED_MIN + FORGET_BATCH_SIZE) as u64;
        let mut commits = Commits::default();
        commits.record_yes_vote(transaction(1));
        (2..=commit_count + 1).for_each(|sequence| commits.add(transaction(sequence)));
        save(&mut commits, commit_count + 2);
        assert!(commits.forget_oldest_batch());
        save(&mut commits, commit_count + 3);
        let names_of = |participant: &str| TransactionNames::new(ClusterId(7), participant.into());
        let (own_names, other_names) = (names_of("node2"), names_of("node3"));
        let may_delete_marker = |commits: &Commits, sequence| {
            commits.may_delete_marker(&own_names, &own_names.name(transaction(sequence)))
        };
        assert!(may_delete_marker(&commits, 2) && !may_delete_marker(&commits, 1));
        assert!(!commits.may_delete_marker(&own_names, &other_names.name(transaction(2))));
        assert!(!commits.may_delete_marker(&own_names, &own_names.prefix()));
        commits.mark_confirmed(transaction(1));
        assert!(may_delete_marker(&commits, 1));
    }

    #[test]
    fn saved_commits_are_restored_before_newer_ones() {
        let mut saved_commits = commits_up_to(3);
        saved_commits.set_history("here".into());
        let state = saved_commits.save();
        let mut restarted_commits = Commits::default();
        restarted_commits.add(transaction(3));
        restarted_commits.add(transaction(4));
        let snapshot = restarted_commits.snapshot();
        restarted_commits.restore(state.into()).expect("it is valid");
        assert_eq!(
            restarted_commits.iter().collect::<Vec<_>>(),
            [transaction(1), transaction(2), transaction(3), transaction(4)]
        );
        // A survey that was running in the meantime did not check the restored commits.
        restarted_commits.record_audit(&snapshot, "there".into(), &[], &BTreeSet::new());
        assert_eq!(restarted_commits.history(), "here");
        // The first release saved nothing.
        restarted_commits.restore(Bytes::new()).expect("it is valid");
        assert!(restarted_commits.contains(transaction(1)));
    }
}
