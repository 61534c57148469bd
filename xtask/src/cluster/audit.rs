//! Atomicity check: verifies that every transfer was applied at all of its nodes or at none, by
//! comparing the nodes' accounts after the clients have finished.
//!
//! Every transfer changes one account on its participants: the first pays one unit to each of the
//! others. An account's balance therefore shows how many transfers a node has applied to it. A node
//! may lack only the transfers about which it is in doubt.
//!
//! While a node is down or partitioned, others may have to stay in doubt. Once all are healthy,
//! every transaction must be resolved.

use super::{fault::Schedule, load::Transfers, nodes::Nodes, plan::Plan};
use crate::algorithms::Catalogue;
use bench::{
    app::bank::body,
    load::Participants,
    report::model::{CheckReport, Failure},
};
use consensus_core::{
    ClientId, NodeId, Sequence, Wire,
    bank::{Operation, Outcome, Update},
    fault::{Fault, FaultFamily},
    majority,
    service::Answer,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How long to wait for in-doubt transactions if a fault may keep them from being resolved.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait if no fault does. Participants query each other several times per second, so
/// this is enough even on a busy machine.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The account used by availability probes. It is not audited.
const PROBE_ACCOUNT: u64 = u64::MAX;

/// One node's account balances, in transfers.
#[derive(Clone, Debug, Default)]
pub(super) struct Holdings {
    node: u16,
    /// For each account, the number of applied and of in-doubt transfers.
    transfers: BTreeMap<u64, (i64, i64)>,
    prepared_count: usize,
}

/// The participants' final responses.
#[derive(Clone, Debug, Default)]
pub(super) struct Audit {
    holdings: Vec<Holdings>,
    /// Running participants that did not respond.
    unresponsive_nodes: Vec<NodeId>,
    /// The time that transactions were given to finish. `None` if a fault may have blocked them.
    grace_period: Option<Duration>,
    /// The number of nodes that a transfer touches; `None` for all.
    participant_count: Option<u16>,
}

impl Audit {
    fn is_settled(&self) -> bool {
        let mut holdings = self.holdings.iter();
        self.unresponsive_nodes.is_empty() && holdings.all(|holdings| holdings.prepared_count == 0)
    }

    /// A warning if only one of `node_count` participants was left to query.
    pub(super) fn single_node_warning(&self, node_count: u16) -> Option<String> {
        match &self.holdings[..] {
            [only_node] if node_count > 1 && self.unresponsive_nodes.is_empty() => Some(format!(
                "unread: at the end only node {} was running of those with accounts, so these were \
                 compared with the clients' results, and with no other node",
                only_node.node
            )),
            _ => None,
        }
    }
}

/// Queries every running participant. Repeats until all respond and none is in doubt, or until the
/// timeout.
pub(super) async fn audit(nodes: &Nodes, plan: &Plan) -> Audit {
    let all_running = nodes.running_nodes().len() >= usize::from(plan.process_count());
    let grace_period = (all_running && !has_permanent_network_fault(&plan.faults))
        .then(|| RESOLVE_TIMEOUT + nodes.slack());
    let deadline = Instant::now() + grace_period.unwrap_or(BLOCKED_TIMEOUT + nodes.slack());
    loop {
        let mut audit =
            Audit { grace_period, participant_count: plan.participant_count, ..Audit::default() };
        for node in nodes.running_nodes().into_iter().filter(|n| n.0 <= plan.node_count) {
            match fetch_holdings(nodes, node).await {
                Some(holdings) => audit.holdings.push(holdings),
                None => audit.unresponsive_nodes.push(node),
            }
        }
        if audit.is_settled() || Instant::now() >= deadline {
            return audit;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Whether a fault that impairs communication between nodes is still active after the run.
pub(super) fn has_permanent_network_fault(faults: &Schedule) -> bool {
    let mut permanent_faults = faults.faults.iter().filter(|spec| spec.lasting.is_none());
    permanent_faults.any(|spec| {
        matches!(spec.fault.family(), FaultFamily::Link | FaultFamily::Partition)
            || matches!(spec.fault, Fault::Slow(..))
    })
}

/// Whether a cluster with `initial_member_count` initial members must be available after the faults: `running_count`
/// reaches the number that the algorithm needs, and no fault separates the nodes. Earlier
/// unavailability is no excuse.
pub(super) fn can_serve(
    faults: &Schedule,
    initial_member_count: u16,
    running_count: usize,
    nodes_needed: impl FnOnce(u16) -> usize,
) -> bool {
    let count_faults = |predicate: fn(&Fault) -> bool| {
        let specs = faults.faults.iter();
        specs.filter(|spec| predicate(&spec.fault)).count()
    };
    let joined_count = count_faults(|fault| matches!(fault, Fault::Add(_)));
    let removed_count = count_faults(|fault| matches!(fault, Fault::Remove(_)));
    let member_count =
        (usize::from(initial_member_count) + joined_count).saturating_sub(removed_count);
    let nodes_needed = nodes_needed(u16::try_from(member_count).unwrap_or(u16::MAX));
    running_count >= nodes_needed && !has_permanent_network_fault(faults)
}

/// How many of `member_count` nodes must be running for all written data to be readable.
pub(super) fn nodes_needed(plan: &Plan, catalogue: Catalogue, member_count: u16) -> usize {
    match plan.shard_count {
        // Each shard is a replicated log, so unlike transactions between nodes, a majority is
        // enough.
        Some(_) => majority(member_count.into()),
        None => catalogue.nodes_needed(&plan.name, &plan.node_options(), member_count),
    }
}

async fn fetch_holdings(nodes: &Nodes, node: NodeId) -> Option<Holdings> {
    let client = nodes.client().ok()?;
    let id = ClientId(rand::random());
    let body = body(&Operation::Audit {});
    let call = client.call_at(node, id, Sequence(1), body, RESPONSE_TIMEOUT);
    let Ok(Answer::Done(result)) = call.await else {
        return None;
    };
    match Outcome::decode(result) {
        Ok(Outcome::Holdings { node, changed, prepared, .. }) => {
            Some(Holdings::new(node, &changed, &prepared))
        }
        _ => None,
    }
}

impl Holdings {
    fn new<T>(node: NodeId, changed: &[Update], prepared: &[(T, Vec<Update>)]) -> Self {
        let mut holdings = Self { node: node.0, prepared_count: prepared.len(), ..Self::default() };
        for update in changed.iter().filter(|update| update.account != PROBE_ACCOUNT) {
            holdings.transfers.entry(update.account).or_default().0 += update.delta;
        }
        let in_doubt_updates = prepared.iter().flat_map(|(_, updates)| updates);
        for update in in_doubt_updates.filter(|update| update.account != PROBE_ACCOUNT) {
            holdings.transfers.entry(update.account).or_default().1 += update.delta;
        }
        holdings
    }

    /// Converts money to transfers: the first participant pays as much as the others receive together.
    fn into_transfer_counts(mut self, participants: Participants) -> Result<Self, String> {
        for (account, (applied, in_doubt)) in &mut self.transfers {
            let Some(delta) = participants.delta(NodeId(self.node), *account) else {
                return Err(format!(
                    "node {} has changed account {account}, which belongs to other nodes",
                    self.node
                ));
            };
            if *applied % delta != 0 {
                return Err(format!(
                    "account {account} of node {} holds {applied}, which is not a multiple of {delta}",
                    self.node
                ));
            }
            (*applied, *in_doubt) = (*applied / delta, *in_doubt / delta);
        }
        Ok(self)
    }

    fn transfers_on(&self, account: u64) -> (i64, i64) {
        self.transfers.get(&account).copied().unwrap_or_default()
    }
}

/// Compares the clients' outcomes with the nodes' accounts.
pub(super) fn check_atomicity(node_count: u16, reported: &Transfers, audit: Audit) -> CheckReport {
    let unfinished_failure = describe_unfinished(&audit);
    let failure = match check_balances(
        Participants::new(node_count, audit.participant_count),
        reported,
        audit.holdings,
    ) {
        Ok(()) => unfinished_failure,
        Err(detail) => Some((Failure::Violated, detail)),
    };
    CheckReport::new("atomic", reported.done + reported.open, failure)
}

/// Reports transactions that stay in doubt, or nodes that did not respond.
fn describe_unfinished(audit: &Audit) -> Option<(Failure, String)> {
    let Audit { holdings, unresponsive_nodes, grace_period: configured_grace_period, .. } = audit;
    if !unresponsive_nodes.is_empty() {
        let unresponsive_nodes: Vec<_> =
            unresponsive_nodes.iter().map(ToString::to_string).collect();
        let detail = format!(
            "unchecked: node {} runs, and does not report its accounts",
            unresponsive_nodes.join(" and node ")
        );
        return Some((Failure::Inconclusive, detail));
    }
    if holdings.is_empty() {
        let detail = "unchecked: no node reports its accounts".to_owned();
        return Some((Failure::Inconclusive, detail));
    }
    let stuck_holdings = holdings.iter().find(|holdings| holdings.prepared_count > 0)?;
    configured_grace_period.map(|grace_period| {
        let detail = format!(
            "{} transactions are still prepared at node {}, {} s after the load, although every node is healthy",
            stuck_holdings.prepared_count,
            stuck_holdings.node,
            grace_period.as_secs()
        );
        (Failure::Violated, detail)
    })
}

fn check_balances(
    participants: Participants,
    reported: &Transfers,
    holdings: Vec<Holdings>,
) -> Result<(), String> {
    let all_holdings = holdings
        .into_iter()
        .map(|holdings| holdings.into_transfer_counts(participants))
        .collect::<Result<Vec<_>, _>>()?;
    let stores_account = |node, account| participants.delta(NodeId(node), account).is_some();
    for holdings in &all_holdings {
        let node = holdings.node;
        let accounts = reported.accounts.keys().chain(holdings.transfers.keys());
        // Check each account separately. Otherwise a transfer with an unknown outcome on another
        // account could hide a lost transfer, or one that committed although its client was told of
        // an abort.
        for account in
            accounts.filter(|account| stores_account(node, **account)).collect::<BTreeSet<_>>()
        {
            let (committed_count, unknown_count) =
                reported.accounts.get(account).copied().unwrap_or_default();
            let (applied_count, in_doubt_count) = holdings.transfers_on(*account);
            if applied_count + in_doubt_count < saturating_i64(committed_count) {
                return Err(format!(
                    "account {account}: clients were told of {committed_count} commits, node {node} holds {applied_count} and {in_doubt_count} in doubt"
                ));
            }
            if applied_count > saturating_i64(committed_count + unknown_count) {
                return Err(format!(
                    "account {account}: clients were told of {committed_count} commits and not told the outcome of {unknown_count} \
                     transfers, node {node} holds {applied_count}"
                ));
            }
        }
    }
    for ahead in &all_holdings {
        for account in ahead.transfers.keys() {
            let applied_count = ahead.transfers_on(*account).0;
            let behind = all_holdings.iter().find(|behind| {
                let (behind_applied_count, in_doubt_count) = behind.transfers_on(*account);
                stores_account(behind.node, *account)
                    && behind_applied_count + in_doubt_count < applied_count
            });
            if let Some(behind) = behind {
                return Err(format!(
                    "account {account}: {applied_count} transfers at node {}, {:?} done and in doubt at node {}",
                    ahead.node,
                    behind.transfers_on(*account),
                    behind.node
                ));
            }
        }
    }
    Ok(())
}

fn saturating_i64(transfers: u64) -> i64 {
    i64::try_from(transfers).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::plan::build_plans, flags::ClusterFlags};
    use bench::algorithms::Shipped;

    /// One of two nodes, with `applied_count` applied and `in_doubt_count` in-doubt transfers on account 7.
    fn node_holdings(node: u16, applied_count: i64, in_doubt_count: usize) -> Holdings {
        let sign = if node == 1 { -1 } else { 1 };
        let update = |delta| Update { node: NodeId(node), account: 7, delta };
        let prepared = vec![((), vec![update(sign)]); in_doubt_count];
        Holdings::new(NodeId(node), &[update(sign * applied_count)], &prepared)
    }

    fn is_atomic(committed_count: u64, unknown_count: u64, holdings: &[Holdings]) -> bool {
        let audit = Audit { holdings: holdings.to_vec(), ..Audit::default() };
        check_atomicity(2, &reported_transfers(committed_count, unknown_count), audit).ok
    }

    /// On account 7, clients saw `done` transfers commit, and do not know the outcome of `open`
    /// others.
    fn reported_transfers(done: u64, open: u64) -> Transfers {
        reported_on_accounts(&[(7, (done, open))])
    }

    /// Like [`reported_transfers`], for several accounts.
    fn reported_on_accounts(accounts: &[(u64, (u64, u64))]) -> Transfers {
        let outcomes = accounts.iter().map(|(_, outcomes)| outcomes);
        Transfers {
            done: outcomes.clone().map(|(done, _)| done).sum(),
            open: outcomes.map(|(_, open)| open).sum(),
            accounts: accounts.iter().copied().collect(),
        }
    }

    #[test]
    fn transfer_applied_everywhere_or_in_doubt_is_atomic() {
        assert!(is_atomic(3, 0, &[node_holdings(1, 3, 0), node_holdings(2, 3, 0)]));
        assert!(is_atomic(3, 1, &[node_holdings(1, 4, 0), node_holdings(2, 3, 1)]));
        assert!(is_atomic(3, 1, &[node_holdings(2, 3, 1)]), "node 1 is gone");
    }

    #[test]
    fn partial_lost_and_extra_transfers_are_not_atomic() {
        assert!(!is_atomic(3, 1, &[node_holdings(1, 4, 0), node_holdings(2, 3, 0)]), "half");
        assert!(!is_atomic(4, 0, &[node_holdings(1, 3, 0), node_holdings(2, 3, 0)]), "lost");
        assert!(!is_atomic(2, 0, &[node_holdings(1, 3, 0), node_holdings(2, 3, 0)]), "more");
        assert!(!is_atomic(0, 0, &[]), "no node was asked");
    }

    /// A client timed out on a transfer on account 8. Both nodes hold `transfers_on_7` and `transfers_on_8` transfers.
    fn is_atomic_with_unknown_transfer(transfers_on_7: i64, transfers_on_8: i64) -> bool {
        let holdings_of = |node| {
            let mut holdings = node_holdings(node, transfers_on_7, 0);
            let delta = holdings.transfers[&7].0 / transfers_on_7;
            holdings.transfers.insert(8, (delta * transfers_on_8, 0));
            holdings
        };
        let audit = Audit { holdings: vec![holdings_of(1), holdings_of(2)], ..Audit::default() };
        check_atomicity(2, &reported_on_accounts(&[(7, (4, 0)), (8, (0, 1))]), audit).ok
    }

    #[test]
    fn an_unknown_transfer_does_not_make_up_for_a_lost_one() {
        assert!(is_atomic_with_unknown_transfer(4, 1));
        assert!(!is_atomic_with_unknown_transfer(3, 1));
    }

    /// The extra transfer was reported as aborted, or applied twice.
    #[test]
    fn an_unknown_transfer_does_not_excuse_one_too_many_on_another_account() {
        assert!(is_atomic_with_unknown_transfer(4, 0));
        assert!(!is_atomic_with_unknown_transfer(5, 0));
        let audit = Audit {
            holdings: vec![node_holdings(1, 1, 0), node_holdings(2, 1, 0)],
            ..Audit::default()
        };
        let check = check_atomicity(2, &reported_on_accounts(&[(8, (0, 1))]), audit);
        assert!(!check.ok, "no client has used account 7");
    }

    /// The accounts are consistent, but one stays locked forever.
    #[test]
    fn unresolved_transactions_fail_the_check_only_in_a_healthy_cluster() {
        let mut audit = Audit {
            holdings: vec![node_holdings(1, 4, 0), node_holdings(2, 3, 1)],
            unresponsive_nodes: Vec::new(),
            ..Audit::default()
        };
        let reported = reported_transfers(3, 1);
        assert!(check_atomicity(2, &reported, audit.clone()).ok);
        audit.grace_period = Some(RESOLVE_TIMEOUT);
        let check = check_atomicity(2, &reported, audit);
        assert!(!check.ok && check.is_broken(), "{check:?}");
        assert!(check.detail.contains("prepared at node 2"), "{}", check.detail);
    }

    #[test]
    fn a_node_that_runs_and_is_silent_is_named() {
        let audit = Audit {
            holdings: vec![node_holdings(1, 3, 0)],
            unresponsive_nodes: vec![NodeId(2)],
            grace_period: Some(RESOLVE_TIMEOUT),
            ..Audit::default()
        };
        let check = check_atomicity(2, &reported_transfers(3, 0), audit);
        assert!(!check.ok && !check.is_broken(), "{check:?}");
        assert_eq!(check.detail, "unchecked: node 2 runs, and does not report its accounts");
    }

    #[test]
    fn a_node_that_is_compared_with_no_other_is_named() {
        let warning_for = |holdings: &[Holdings], unresponsive_nodes: &[NodeId], node_count| {
            let audit = Audit {
                holdings: holdings.to_vec(),
                unresponsive_nodes: unresponsive_nodes.to_vec(),
                ..Audit::default()
            };
            audit.single_node_warning(node_count)
        };
        let (node_1, node_2) = (node_holdings(1, 3, 0), node_holdings(2, 3, 0));
        let warning = warning_for(std::slice::from_ref(&node_2), &[], 2).expect("node 1 is gone");
        assert!(warning.starts_with("unread: at the end only node 2 "), "{warning}");
        assert_eq!(warning_for(std::slice::from_ref(&node_1), &[], 1), None, "there is no other");
        assert_eq!(warning_for(&[node_1.clone(), node_2], &[], 2), None);
        assert_eq!(warning_for(&[node_1], &[NodeId(2)], 2), None, "it is unchecked");
    }

    fn schedule(fault: &str) -> Schedule {
        let faults = [fault.to_owned()];
        Schedule::new(&faults, 3, Duration::from_secs(9)).expect("it can be injected")
    }

    /// Regression test: a cluster that never recovered from a restart passed, and one that lost its
    /// majority to the last fault failed.
    #[test]
    fn a_cluster_has_to_serve_while_a_majority_runs_together() {
        for (fault, running_count, expected) in [
            ("kill:leader@3s+1s", 3, true),
            ("kill:1@2s", 2, true),
            ("kill:1@2s", 1, false),
            ("isolate:2@1s", 3, false),
            ("add:4@1s", 3, true),
            ("add:4@1s", 2, false),
            ("remove:2@1s", 2, true),
            ("remove:2@1s", 1, false),
        ] {
            let majority = |member_count| usize::from(member_count) / 2 + 1;
            let is_available = can_serve(&schedule(fault), 3, running_count, majority);
            assert_eq!(is_available, expected, "{fault}, {running_count} nodes run");
        }
        // A user's own algorithm may need all nodes.
        assert!(!can_serve(&schedule("kill:1@2s"), 3, 2, usize::from));
    }

    #[test]
    fn shards_need_a_majority_and_transfers_between_nodes_every_node() {
        for (line, expected) in [("", 3), ("--shards 4", 2)] {
            let flags = ClusterFlags::parse_line(line).expect("these are flags");
            let plans = build_plans(&flags, &["twophase"], &[], &[], 7).expect("it can be run");
            let catalogue = Catalogue::of::<Shipped>();
            assert_eq!(nodes_needed(&plans[0], catalogue, 3), expected, "{line}");
        }
    }

    #[test]
    fn a_cluster_is_healthy_again_when_its_faults_end_with_the_run() {
        for fault in ["isolate:2@1s", "drop:50%@1s", "slow:2x50@1s"] {
            assert!(has_permanent_network_fault(&schedule(fault)), "{fault}");
            assert!(!has_permanent_network_fault(&schedule(&format!("{fault}+2s"))), "{fault}");
        }
        assert!(!has_permanent_network_fault(&schedule("pause:2@1s")), "it goes on after the run");
    }

    #[test]
    fn only_the_participants_of_an_account_hold_its_transfers() {
        // Of three nodes, node 2 pays for account 7, and node 3 receives.
        let is_atomic = |balances: [i64; 3]| {
            let holdings = (1..).zip(balances).map(|(node, balance)| Holdings {
                node,
                transfers: (balance != 0).then_some((7, (balance, 0))).into_iter().collect(),
                prepared_count: 0,
            });
            let audit = Audit {
                holdings: holdings.collect(),
                participant_count: Some(2),
                ..Audit::default()
            };
            check_atomicity(3, &reported_transfers(4, 1), audit).ok
        };
        assert!(is_atomic([0, -4, 4]) && is_atomic([0, -5, 5]));
        assert!(!is_atomic([0, -5, 4]) && !is_atomic([0, -3, 3]) && !is_atomic([4, -4, 4]));
    }
}
