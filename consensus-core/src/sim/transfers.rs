//! The atomic commit workload: transfers between accounts on several nodes. Checks that every
//! transfer is applied on all of its nodes or on none.
//!
//! There are few shared accounts, so that locks conflict. Each transfer also updates its own
//! witness account on every node that it writes to. A node's final balances thus show which
//! transfers it applied, and how often.

use super::{chance::Chance, workload::Workload};
use crate::{
    NodeId, Time, Violation,
    bank::{Operation, Outcome, Update, refusal},
    check::atomicity::conserved,
    kv::encode,
    service::Answer,
    sorted::SortedMap,
    wire::Wire,
};
use alloc::{collections::BTreeMap, format, string::ToString, vec, vec::Vec};
use bytes::Bytes;

/// The first witness account.
const FIRST_WITNESS_ACCOUNT: u64 = 1 << 32;

/// A transfer's outcome as reported to its client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReportedOutcome {
    /// No response yet, or an unknown outcome.
    Unknown,
    Committed,
    /// Aborted or rejected, so it must not be applied anywhere.
    NotApplied,
}

#[derive(Clone, Debug)]
struct Transfer {
    age: u64,
    updates: Vec<Update>,
    outcome: ReportedOutcome,
}

/// The last audit of a node.
#[derive(Clone, Debug, Default)]
struct Audit {
    balance_changes: BTreeMap<u64, i64>,
    prepared_count: usize,
    lock_count: u64,
}

/// Transfers over all or some of the nodes. A client retries a transfer that aborted on a lock
/// conflict or timeout, keeping the age of the first attempt.
#[derive(Clone, Debug)]
pub struct Transfers {
    nodes: Vec<NodeId>,
    account_count: u64,
    /// Percentage of transfers that span all nodes. The rest span a random subset.
    all_nodes_percent: u64,
    /// Percentage of participants that only read.
    read_only_percent: u64,
    transfers: Vec<Transfer>,
    /// Each client's transfer in flight, or `None` for an audit.
    pending_transfers: SortedMap<u32, Option<usize>>,
    /// The transfer that each client retries next.
    transfers_to_retry: SortedMap<u32, usize>,
    audits: SortedMap<NodeId, Audit>,
}

impl Transfers {
    /// Creates a bank on `nodes`, with a random number of accounts and a random operation mix.
    #[must_use]
    pub fn draw(nodes: &[NodeId], rng: &mut Chance) -> Self {
        Self {
            nodes: nodes.to_vec(),
            account_count: rng.within(1..=6),
            all_nodes_percent: rng.within(0..=100),
            read_only_percent: rng.within(0..=30),
            transfers: Vec::new(),
            pending_transfers: SortedMap::new(),
            transfers_to_retry: SortedMap::new(),
            audits: SortedMap::new(),
        }
    }

    fn new_transfer(&mut self, rng: &mut Chance) -> usize {
        let mut nodes = self.nodes.clone();
        if rng.below(100) >= self.all_nodes_percent {
            let participant_count = rng.within(1..=nodes.len() as u64) as usize;
            while nodes.len() > participant_count {
                nodes.swap_remove(rng.below(nodes.len() as u64) as usize);
            }
        }
        let transfer_index = self.transfers.len() as u64;
        let mut updates = Vec::new();
        let mut writers: Vec<NodeId> = Vec::new();
        for node in nodes {
            let account = rng.below(self.account_count);
            let (mut delta, is_writer) = (0, rng.below(100) >= self.read_only_percent);
            if is_writer {
                delta = rng.within(0..=4) as i64 - 2;
                writers.push(node);
            }
            updates.push(Update { node, account, delta });
        }
        // The first writer offsets all others, so that shared and witness accounts each sum to
        // zero.
        if let Some((first_writer, other_writers)) = writers.split_first() {
            let delta_sum: i64 = updates.iter().map(|update| update.delta).sum();
            if let Some(update) = updates.iter_mut().find(|update| update.node == *first_writer) {
                update.delta -= delta_sum;
            }
            let account = FIRST_WITNESS_ACCOUNT + transfer_index;
            let witness_update = |node: &NodeId, delta| Update { node: *node, account, delta };
            // A sole writer moves money between two witness accounts.
            let sole_writer_credit = if other_writers.is_empty() { 1 } else { 0 };
            updates.push(witness_update(
                first_writer,
                sole_writer_credit - other_writers.len() as i64,
            ));
            updates.extend(other_writers.iter().map(|node| witness_update(node, 1)));
            if other_writers.is_empty() {
                updates.push(Update {
                    node: *first_writer,
                    account: 2 * FIRST_WITNESS_ACCOUNT + transfer_index,
                    delta: -1,
                });
            }
        }
        self.transfers.push(Transfer {
            age: transfer_index + 1,
            updates,
            outcome: ReportedOutcome::NotApplied,
        });
        transfer_index as usize
    }

    fn check_transfer(&self, transfer_index: usize, transfer: &Transfer) -> Result<(), Violation> {
        let account = FIRST_WITNESS_ACCOUNT + transfer_index as u64;
        let mut nodes_by_effect = (Vec::new(), Vec::new());
        for update in transfer.updates.iter().filter(|update| update.account == account) {
            let audit = self.audits.get(&update.node);
            match audit.and_then(|audit| audit.balance_changes.get(&account)) {
                Some(change) if *change == update.delta => nodes_by_effect.0.push(update.node),
                None => nodes_by_effect.1.push(update.node),
                Some(change) => {
                    let detail = format!(
                        "transfer {transfer_index} was to change {} at node {} and changed {change}",
                        update.delta, update.node
                    );
                    return Err(violation("exactly_once", detail));
                }
            }
        }
        let (applied_nodes, unapplied_nodes) = nodes_by_effect;
        if !applied_nodes.is_empty() && !unapplied_nodes.is_empty() {
            let detail = format!(
                "transfer {transfer_index} is at nodes {applied_nodes:?} and not at {unapplied_nodes:?}"
            );
            return Err(violation("atomicity", detail));
        }
        let matches_outcome = match transfer.outcome {
            ReportedOutcome::Committed => unapplied_nodes.is_empty(),
            ReportedOutcome::NotApplied => applied_nodes.is_empty(),
            ReportedOutcome::Unknown => true,
        };
        if matches_outcome {
            return Ok(());
        }
        let detail = format!(
            "transfer {transfer_index}: its client was told {:?}, and it is at nodes {applied_nodes:?}, not at {unapplied_nodes:?}",
            transfer.outcome
        );
        Err(violation("told_is_done", detail))
    }

    /// Checks that the shared accounts hold the sum of the committed transfers.
    fn check_sums(&self) -> Result<(), Violation> {
        let mut expected_changes: BTreeMap<(NodeId, u64), i64> = BTreeMap::new();
        for (transfer_index, transfer) in self.transfers.iter().enumerate() {
            let account = FIRST_WITNESS_ACCOUNT + transfer_index as u64;
            let witness = transfer.updates.iter().find(|update| update.account == account);
            let is_applied = witness.is_some_and(|witness| {
                let audit = self.audits.get(&witness.node);
                audit.is_some_and(|audit| audit.balance_changes.contains_key(&account))
            });
            for update in transfer.updates.iter().filter(|_| is_applied) {
                *expected_changes.entry((update.node, update.account)).or_default() += update.delta;
            }
        }
        expected_changes.retain(|_, change| *change != 0);
        let actual_changes: BTreeMap<(NodeId, u64), i64> = self
            .audits
            .iter()
            .flat_map(|(node, audit)| {
                audit.balance_changes.iter().map(|(account, change)| ((*node, *account), *change))
            })
            .collect();
        if expected_changes == actual_changes {
            return Ok(());
        }
        let differs = |(account, change): &(&(NodeId, u64), &i64)| {
            expected_changes.get(account) != Some(change)
        };
        let unexpected_change = actual_changes.iter().find(differs);
        let missing_change = expected_changes
            .iter()
            .find(|(account, change)| actual_changes.get(account) != Some(change));
        let detail =
            format!("accounts hold {unexpected_change:?}, and should hold {missing_change:?}");
        Err(violation("accounts", detail))
    }
}

fn violation(property: &'static str, detail: alloc::string::String) -> Violation {
    Violation { property, detail }
}

/// Whether a retry may succeed.
fn is_transient(reason: &[u8]) -> bool {
    reason != refusal::FUNDS
}

impl Workload for Transfers {
    fn next(&mut self, client: u32, _now: Time, rng: &mut Chance) -> Bytes {
        let transfer_index = match self.transfers_to_retry.remove(&client) {
            Some(transfer_index) => transfer_index,
            None => self.new_transfer(rng),
        };
        self.pending_transfers.insert(client, Some(transfer_index));
        let transfer = &mut self.transfers[transfer_index];
        transfer.outcome = ReportedOutcome::Unknown;
        encode(&Operation::Transfer {
            age: transfer.age,
            updates: transfer.updates.clone(),
            note: Bytes::new(),
        })
    }

    fn answered(&mut self, client: u32, _now: Time, response: &Answer) {
        let Some(Some(transfer_index)) = self.pending_transfers.remove(&client) else {
            if let Some(Outcome::Holdings { node, changed, prepared, locks }) =
                decode_outcome(response)
            {
                let balance_changes =
                    changed.iter().map(|update| (update.account, update.delta)).collect();
                let prepared_count = prepared.len();
                let audit = Audit { balance_changes, prepared_count, lock_count: locks };
                self.audits.insert(node, audit);
            }
            return;
        };
        let transfer = &mut self.transfers[transfer_index];
        match (response, decode_outcome(response)) {
            (_, Some(Outcome::Committed { .. })) => transfer.outcome = ReportedOutcome::Committed,
            (_, Some(Outcome::Aborted { reason, .. })) => {
                transfer.outcome = ReportedOutcome::NotApplied;
                if is_transient(&reason) {
                    self.transfers_to_retry.insert(client, transfer_index);
                }
            }
            (Answer::Refused(_), _) => {
                transfer.outcome = ReportedOutcome::NotApplied;
                self.transfers_to_retry.insert(client, transfer_index);
            }
            _ => {}
        }
    }

    /// Audits every node twice. The second audit runs when all other nodes are idle, so it is
    /// final.
    fn closing(&self) -> Vec<Bytes> {
        vec![encode(&Operation::Audit {}); 2]
    }

    fn ask(&mut self, client: u32, _now: Time, _body: Bytes) {
        self.pending_transfers.insert(client, None);
    }

    /// An avoidable abort does not count as progress, and a node with in-doubt transactions is not
    /// idle yet.
    fn is_done(&self, response: &Answer) -> bool {
        match decode_outcome(response) {
            Some(Outcome::Aborted { reason, .. }) => !is_transient(&reason),
            Some(Outcome::Holdings { prepared, locks, .. }) => prepared.is_empty() && locks == 0,
            _ => true,
        }
    }

    fn judge(&self) -> Result<Vec<(&'static str, u64)>, Violation> {
        if let Some((node, audit)) =
            self.audits.iter().find(|(_, audit)| audit.prepared_count > 0 || audit.lock_count > 0)
        {
            let detail = format!(
                "node {node} holds {} locks and {} prepared transactions in the end",
                audit.lock_count, audit.prepared_count
            );
            return Err(violation("no_lock_without_transaction", detail));
        }
        if self.audits.len() < self.nodes.len() {
            let detail = format!("only {} nodes report their accounts", self.audits.len());
            return Err(violation("accounts", detail));
        }
        for (transfer_index, transfer) in self.transfers.iter().enumerate() {
            self.check_transfer(transfer_index, transfer)?;
        }
        self.check_sums()?;
        let changes = self.audits.values().flat_map(|audit| audit.balance_changes.values());
        conserved(0, changes.map(|change| i128::from(*change)), [])
            .map_err(|error| violation("conserved_totals", error.to_string()))?;
        let transfer_count = self.transfers.len() as u64;
        Ok(vec![
            ("atomicity", transfer_count),
            ("told_is_done", transfer_count),
            ("exactly_once", transfer_count),
            ("conserved_totals", self.audits.len() as u64),
            ("no_lock_without_transaction", self.audits.len() as u64),
        ])
    }
}

fn decode_outcome(response: &Answer) -> Option<Outcome> {
    match response {
        Answer::Done(body) => Outcome::decode(body.clone()).ok(),
        Answer::Refused(_) | Answer::Unknown => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Boot, contract::atomic_commit::Transaction};

    /// Checks one client's transfers over two nodes, given the reported outcomes and the transfers
    /// that each node applied.
    fn verdict(
        commit_flags: &[bool],
        applied_by_node: &[(u16, &[usize])],
    ) -> Result<(), &'static str> {
        let nodes = [NodeId(1), NodeId(2)];
        let mut rng = Chance::new(1, 1);
        let mut transfers = Transfers::draw(&nodes, &mut rng);
        (transfers.all_nodes_percent, transfers.read_only_percent) = (100, 0);
        let transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };
        for is_committed in commit_flags {
            transfers.next(0, Time::ZERO, &mut rng);
            let reason = Bytes::from_static(refusal::FUNDS);
            let outcome = match is_committed {
                true => Outcome::Committed { transaction },
                false => Outcome::Aborted { transaction, reason },
            };
            transfers.answered(0, Time::ZERO, &Answer::Done(encode(&outcome)));
        }
        for (node, transfer_indexes) in applied_by_node {
            let node = NodeId(*node);
            let mut change_by_account: BTreeMap<u64, i64> = BTreeMap::new();
            let applied_transfers =
                transfer_indexes.iter().map(|index| &transfers.transfers[*index]);
            for update in applied_transfers
                .flat_map(|transfer| &transfer.updates)
                .filter(|update| update.node == node)
            {
                *change_by_account.entry(update.account).or_default() += update.delta;
            }
            let changes = change_by_account.into_iter().filter(|(_, delta)| *delta != 0);
            let updates = changes.map(|(account, delta)| Update { node, account, delta });
            let holdings = Outcome::Holdings {
                node,
                changed: updates.collect(),
                prepared: Vec::new(),
                locks: 0,
            };
            transfers.ask(0, Time::ZERO, Bytes::new());
            transfers.answered(0, Time::ZERO, &Answer::Done(encode(&holdings)));
        }
        transfers.judge().map(|_| ()).map_err(|violation| violation.property)
    }

    #[test]
    fn all_or_nothing_is_accepted() {
        assert_eq!(verdict(&[true, false], &[(1, &[0]), (2, &[0])]), Ok(()));
    }

    #[test]
    fn half_a_transfer_is_found() {
        assert_eq!(verdict(&[true, false], &[(1, &[0]), (2, &[])]), Err("atomicity"));
    }

    #[test]
    fn a_transfer_done_twice_is_found() {
        assert_eq!(verdict(&[true], &[(1, &[0, 0]), (2, &[0])]), Err("exactly_once"));
    }

    #[test]
    fn a_misreported_outcome_is_found() {
        assert_eq!(verdict(&[false], &[(1, &[0]), (2, &[0])]), Err("told_is_done"));
        assert_eq!(verdict(&[true], &[(1, &[]), (2, &[])]), Err("told_is_done"));
    }
}
