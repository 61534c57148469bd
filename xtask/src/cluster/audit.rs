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
use bench::{app::bank::body, load::Participants, report::model::CheckReport};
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
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait if no fault does. Participants query each other several times per second, so
/// this is enough even on a busy machine.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The account used by availability probes. It is not audited.
const PROBES: u64 = u64::MAX;

/// One node's account balances, in transfers.
#[derive(Clone, Debug, Default)]
pub(super) struct Holdings {
    node: u16,
    /// For each account, the number of applied and of in-doubt transfers.
    transfers: BTreeMap<u64, (i64, i64)>,
    prepared: usize,
}

/// The participants' final responses.
#[derive(Clone, Debug, Default)]
pub(super) struct Audit {
    holdings: Vec<Holdings>,
    /// Running participants that did not respond.
    silent: Vec<NodeId>,
    /// The time that transactions were given to finish. `None` if a fault may have blocked them.
    grace_period: Option<Duration>,
    /// The number of nodes that a transfer touches; `None` for all.
    participants: Option<u16>,
}

impl Audit {
    fn is_settled(&self) -> bool {
        let mut holdings = self.holdings.iter();
        self.silent.is_empty() && holdings.all(|holdings| holdings.prepared == 0)
    }

    /// A warning if only one of `nodes` participants was left to query.
    pub(super) fn uncompared(&self, nodes: u16) -> Option<String> {
        match &self.holdings[..] {
            [only_node] if nodes > 1 && self.silent.is_empty() => Some(format!(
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
    let has_all = nodes.alive().len() >= usize::from(plan.processes());
    let waited = (has_all && !outlasts(&plan.faults)).then(|| RESOLVE_TIMEOUT + nodes.slack());
    let until = Instant::now() + waited.unwrap_or(TIMEOUT + nodes.slack());
    loop {
        let mut audit = Audit {
            grace_period: waited,
            participants: plan.participants,
            ..Audit::default()
        };
        for node in nodes.alive().into_iter().filter(|n| n.0 <= plan.nodes) {
            match fetch_holdings(nodes, node).await {
                Some(holdings) => audit.holdings.push(holdings),
                None => audit.silent.push(node),
            }
        }
        if audit.is_settled() || Instant::now() >= until {
            return audit;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Whether a fault that impairs communication between nodes is still active after the run.
pub(super) fn outlasts(faults: &Schedule) -> bool {
    let mut permanent = faults.faults.iter().filter(|spec| spec.lasting.is_none());
    permanent.any(|spec| {
        matches!(
            spec.fault.family(),
            FaultFamily::Link | FaultFamily::Partition
        ) || matches!(spec.fault, Fault::Slow(..))
    })
}

/// Whether a cluster with `nodes` initial members must be available after the faults: `running`
/// reaches the number that the algorithm needs, and no fault separates the nodes. Earlier
/// unavailability is no excuse.
pub(super) fn can_serve(
    faults: &Schedule,
    nodes: u16,
    running: usize,
    needed: impl FnOnce(u16) -> usize,
) -> bool {
    let count = |is_such: fn(&Fault) -> bool| {
        let specs = faults.faults.iter();
        specs.filter(|spec| is_such(&spec.fault)).count()
    };
    let joined = count(|fault| matches!(fault, Fault::Add(_)));
    let removed = count(|fault| matches!(fault, Fault::Remove(_)));
    let members = (usize::from(nodes) + joined).saturating_sub(removed);
    let needed = needed(u16::try_from(members).unwrap_or(u16::MAX));
    running >= needed && !outlasts(faults)
}

/// How many of `members` nodes must be running for all written data to be readable.
pub(super) fn needed(plan: &Plan, catalogue: Catalogue, members: u16) -> usize {
    match plan.shards {
        // Each shard is a replicated log, so unlike transactions between nodes, a majority is
        // enough.
        Some(_) => majority(members.into()),
        None => catalogue.needed(&plan.name, &plan.node_options(), members),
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
        Ok(Outcome::Holdings {
            node,
            changed,
            prepared,
            ..
        }) => Some(Holdings::new(node, &changed, &prepared)),
        _ => None,
    }
}

impl Holdings {
    fn new<T>(node: NodeId, changed: &[Update], prepared: &[(T, Vec<Update>)]) -> Self {
        let mut holdings = Self {
            node: node.0,
            prepared: prepared.len(),
            ..Self::default()
        };
        for update in changed.iter().filter(|update| update.account != PROBES) {
            holdings.transfers.entry(update.account).or_default().0 += update.delta;
        }
        let open = prepared.iter().flat_map(|(_, updates)| updates);
        for update in open.filter(|update| update.account != PROBES) {
            holdings.transfers.entry(update.account).or_default().1 += update.delta;
        }
        holdings
    }

    /// Converts money to transfers: the first participant pays as much as the others receive together.
    fn into_transfer_counts(mut self, participants: Participants) -> Result<Self, String> {
        for (account, (done, open)) in &mut self.transfers {
            let Some(delta) = participants.delta(NodeId(self.node), *account) else {
                return Err(format!(
                    "node {} has changed account {account}, which belongs to other nodes",
                    self.node
                ));
            };
            if *done % delta != 0 {
                return Err(format!(
                    "account {account} of node {} holds {done}, which is not a multiple of {delta}",
                    self.node
                ));
            }
            (*done, *open) = (*done / delta, *open / delta);
        }
        Ok(self)
    }

    fn of(&self, account: u64) -> (i64, i64) {
        self.transfers.get(&account).copied().unwrap_or_default()
    }
}

/// Compares the clients' outcomes with the nodes' accounts.
pub(super) fn judge(nodes: u16, reported: &Transfers, audit: Audit) -> CheckReport {
    let unfinished = unfinished(&audit);
    let detail = match contradiction(
        Participants::new(nodes, audit.participants),
        reported,
        audit.holdings,
    ) {
        Ok(()) => unfinished.unwrap_or_default(),
        Err(detail) => detail,
    };
    CheckReport {
        kind: "atomic".to_owned(),
        operations: reported.done + reported.open,
        ok: detail.is_empty(),
        detail,
    }
}

/// Reports transactions that stay in doubt, or nodes that did not respond.
fn unfinished(audit: &Audit) -> Option<String> {
    let Audit {
        holdings,
        silent,
        grace_period: had,
        ..
    } = audit;
    if !silent.is_empty() {
        let silent: Vec<_> = silent.iter().map(ToString::to_string).collect();
        return Some(format!(
            "unchecked: node {} runs, and does not report its accounts",
            silent.join(" and node ")
        ));
    }
    if holdings.is_empty() {
        return Some("unchecked: no node reports its accounts".to_owned());
    }
    let stuck = holdings.iter().find(|holdings| holdings.prepared > 0)?;
    had.map(|waited| {
        format!(
            "{} transactions are still prepared at node {}, {} s after the load, although every node is healthy",
            stuck.prepared,
            stuck.node,
            waited.as_secs()
        )
    })
}

fn contradiction(
    participants: Participants,
    reported: &Transfers,
    holdings: Vec<Holdings>,
) -> Result<(), String> {
    let all = holdings
        .into_iter()
        .map(|holdings| holdings.into_transfer_counts(participants))
        .collect::<Result<Vec<_>, _>>()?;
    let stores = |node, account| participants.delta(NodeId(node), account).is_some();
    for holdings in &all {
        let node = holdings.node;
        let accounts = reported.accounts.keys().chain(holdings.transfers.keys());
        // Check each account separately. Otherwise a transfer with an unknown outcome on another
        // account could hide a lost transfer, or one that committed although its client was told of
        // an abort.
        for account in accounts
            .filter(|account| stores(node, **account))
            .collect::<BTreeSet<_>>()
        {
            let (committed, unknown) = reported.accounts.get(account).copied().unwrap_or_default();
            let (done, open) = holdings.of(*account);
            if done + open < count(committed) {
                return Err(format!(
                    "account {account}: clients were told of {committed} commits, node {node} holds {done} and {open} in doubt"
                ));
            }
            if done > count(committed + unknown) {
                return Err(format!(
                    "account {account}: clients were told of {committed} commits and not told the outcome of {unknown} \
                     transfers, node {node} holds {done}"
                ));
            }
        }
    }
    for ahead in &all {
        for account in ahead.transfers.keys() {
            let done = ahead.of(*account).0;
            let behind = all.iter().find(|behind| {
                let (applied, open) = behind.of(*account);
                stores(behind.node, *account) && applied + open < done
            });
            if let Some(behind) = behind {
                return Err(format!(
                    "account {account}: {done} transfers at node {}, {:?} done and in doubt at node {}",
                    ahead.node,
                    behind.of(*account),
                    behind.node
                ));
            }
        }
    }
    Ok(())
}

fn count(transfers: u64) -> i64 {
    i64::try_from(transfers).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::plan::plans, flags::ClusterFlags};
    use bench::algorithms::Shipped;

    /// One of two nodes, with `done` applied and `open` in-doubt transfers on account 7.
    fn node_holdings(node: u16, done: i64, open: usize) -> Holdings {
        let sign = if node == 1 { -1 } else { 1 };
        let update = |delta| Update {
            node: NodeId(node),
            account: 7,
            delta,
        };
        let prepared = vec![((), vec![update(sign)]); open];
        Holdings::new(NodeId(node), &[update(sign * done)], &prepared)
    }

    fn is_atomic(done: u64, open: u64, holdings: &[Holdings]) -> bool {
        let audit = Audit {
            holdings: holdings.to_vec(),
            ..Audit::default()
        };
        judge(2, &reported_transfers(done, open), audit).ok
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
        assert!(is_atomic(
            3,
            0,
            &[node_holdings(1, 3, 0), node_holdings(2, 3, 0)]
        ));
        assert!(is_atomic(
            3,
            1,
            &[node_holdings(1, 4, 0), node_holdings(2, 3, 1)]
        ));
        assert!(is_atomic(3, 1, &[node_holdings(2, 3, 1)]), "node 1 is gone");
    }

    #[test]
    fn half_a_transfer_a_lost_one_and_one_too_many_are_not() {
        assert!(
            !is_atomic(3, 1, &[node_holdings(1, 4, 0), node_holdings(2, 3, 0)]),
            "half"
        );
        assert!(
            !is_atomic(4, 0, &[node_holdings(1, 3, 0), node_holdings(2, 3, 0)]),
            "lost"
        );
        assert!(
            !is_atomic(2, 0, &[node_holdings(1, 3, 0), node_holdings(2, 3, 0)]),
            "more"
        );
        assert!(!is_atomic(0, 0, &[]), "no node was asked");
    }

    /// A client timed out on a transfer on account 8. Both nodes hold `on_7` and `on_8` transfers.
    fn is_atomic_beside_an_unknown_one(on_7: i64, on_8: i64) -> bool {
        let holdings_of = |node| {
            let mut holdings = node_holdings(node, on_7, 0);
            let delta = holdings.transfers[&7].0 / on_7;
            holdings.transfers.insert(8, (delta * on_8, 0));
            holdings
        };
        let audit = Audit {
            holdings: vec![holdings_of(1), holdings_of(2)],
            ..Audit::default()
        };
        judge(2, &reported_on_accounts(&[(7, (4, 0)), (8, (0, 1))]), audit).ok
    }

    #[test]
    fn an_unknown_transfer_does_not_make_up_for_a_lost_one() {
        assert!(is_atomic_beside_an_unknown_one(4, 1));
        assert!(!is_atomic_beside_an_unknown_one(3, 1));
    }

    /// The extra transfer was reported as aborted, or applied twice.
    #[test]
    fn an_unknown_transfer_does_not_excuse_one_too_many_on_another_account() {
        assert!(is_atomic_beside_an_unknown_one(4, 0));
        assert!(!is_atomic_beside_an_unknown_one(5, 0));
        let audit = Audit {
            holdings: vec![node_holdings(1, 1, 0), node_holdings(2, 1, 0)],
            ..Audit::default()
        };
        let check = judge(2, &reported_on_accounts(&[(8, (0, 1))]), audit);
        assert!(!check.ok, "no client has used account 7");
    }

    /// The accounts are consistent, but one stays locked forever.
    #[test]
    fn transactions_that_never_end_are_broken_only_where_they_can_end() {
        let mut audit = Audit {
            holdings: vec![node_holdings(1, 4, 0), node_holdings(2, 3, 1)],
            silent: Vec::new(),
            ..Audit::default()
        };
        let reported = reported_transfers(3, 1);
        assert!(judge(2, &reported, audit.clone()).ok);
        audit.grace_period = Some(RESOLVE_TIMEOUT);
        let check = judge(2, &reported, audit);
        assert!(!check.ok && check.is_broken(), "{check:?}");
        assert!(
            check.detail.contains("prepared at node 2"),
            "{}",
            check.detail
        );
    }

    #[test]
    fn a_node_that_runs_and_is_silent_is_named() {
        let audit = Audit {
            holdings: vec![node_holdings(1, 3, 0)],
            silent: vec![NodeId(2)],
            grace_period: Some(RESOLVE_TIMEOUT),
            ..Audit::default()
        };
        let check = judge(2, &reported_transfers(3, 0), audit);
        assert!(!check.ok && !check.is_broken(), "{check:?}");
        assert_eq!(
            check.detail,
            "unchecked: node 2 runs, and does not report its accounts"
        );
    }

    #[test]
    fn a_node_that_is_compared_with_no_other_is_named() {
        let uncompared = |holdings: &[Holdings], silent: &[NodeId], nodes| {
            let audit = Audit {
                holdings: holdings.to_vec(),
                silent: silent.to_vec(),
                ..Audit::default()
            };
            audit.uncompared(nodes)
        };
        let (node_1, node_2) = (node_holdings(1, 3, 0), node_holdings(2, 3, 0));
        let warning = uncompared(std::slice::from_ref(&node_2), &[], 2).expect("node 1 is gone");
        assert!(
            warning.starts_with("unread: at the end only node 2 "),
            "{warning}"
        );
        assert_eq!(
            uncompared(std::slice::from_ref(&node_1), &[], 1),
            None,
            "there is no other"
        );
        assert_eq!(uncompared(&[node_1.clone(), node_2], &[], 2), None);
        assert_eq!(
            uncompared(&[node_1], &[NodeId(2)], 2),
            None,
            "it is unchecked"
        );
    }

    fn schedule(fault: &str) -> Schedule {
        let faults = [fault.to_owned()];
        Schedule::new(&faults, 3, Duration::from_secs(9)).expect("it can be injected")
    }

    /// Regression test: a cluster that never recovered from a restart passed, and one that lost its
    /// majority to the last fault failed.
    #[test]
    fn a_cluster_has_to_serve_while_a_majority_runs_together() {
        for (fault, running, expected) in [
            ("kill:leader@3s+1s", 3, true),
            ("kill:1@2s", 2, true),
            ("kill:1@2s", 1, false),
            ("isolate:2@1s", 3, false),
            ("add:4@1s", 3, true),
            ("add:4@1s", 2, false),
            ("remove:2@1s", 2, true),
            ("remove:2@1s", 1, false),
        ] {
            let majority = |members| usize::from(members) / 2 + 1;
            let is_available = can_serve(&schedule(fault), 3, running, majority);
            assert_eq!(is_available, expected, "{fault}, {running} nodes run");
        }
        // A user's own algorithm may need all nodes.
        assert!(!can_serve(&schedule("kill:1@2s"), 3, 2, usize::from));
    }

    #[test]
    fn shards_need_a_majority_and_transfers_between_nodes_every_node() {
        for (line, expected) in [("", 3), ("--shards 4", 2)] {
            let flags = ClusterFlags::of(line).expect("these are flags");
            let plans = plans(&flags, &["twophase"], &[], &[], 7).expect("it can be run");
            let catalogue = Catalogue::of::<Shipped>();
            assert_eq!(needed(&plans[0], catalogue, 3), expected, "{line}");
        }
    }

    #[test]
    fn a_cluster_is_healthy_again_when_its_faults_end_with_the_run() {
        for fault in ["isolate:2@1s", "drop:50%@1s", "slow:2x50@1s"] {
            assert!(outlasts(&schedule(fault)), "{fault}");
            assert!(!outlasts(&schedule(&format!("{fault}+2s"))), "{fault}");
        }
        assert!(
            !outlasts(&schedule("pause:2@1s")),
            "it goes on after the run"
        );
    }

    #[test]
    fn only_the_participants_of_an_account_hold_its_transfers() {
        // Of three nodes, node 2 pays for account 7, and node 3 receives.
        let is_atomic = |balances: [i64; 3]| {
            let holdings = (1..).zip(balances).map(|(node, balance)| Holdings {
                node,
                transfers: (balance != 0)
                    .then_some((7, (balance, 0)))
                    .into_iter()
                    .collect(),
                prepared: 0,
            });
            let audit = Audit {
                holdings: holdings.collect(),
                participants: Some(2),
                ..Audit::default()
            };
            judge(3, &reported_transfers(4, 1), audit).ok
        };
        assert!(is_atomic([0, -4, 4]) && is_atomic([0, -5, 5]));
        assert!(!is_atomic([0, -5, 4]) && !is_atomic([0, -3, 3]) && !is_atomic([4, -4, 4]));
    }
}
