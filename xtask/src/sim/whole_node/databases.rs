//! Participants with a database each, and clients that commit transactions across them.

use super::{LIVENESS_TIMEOUT, POLL_INTERVAL, cluster::Cluster, lock, violation};
use bytes::Bytes;
use consensus_core::{
    NodeId, Violation,
    contract::atomic_commit::{Event, Kept, Outcome, Request, Transaction, Vote},
    service::{Refusal, external::Resource},
};
use futures_util::future::try_join_all;
use net_quic::{Client, TransactionError};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::{Arc, Mutex},
    task::Waker,
    time::Duration,
};
use tokio::time::sleep;

const CLIENT_COUNT: u64 = 3;
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The work on which a database votes no.
const INVALID_WORK: &[u8] = b"invalid";

/// A database server. It outlives the node's processes and loses nothing.
#[derive(Default)]
struct Database {
    prepared: BTreeMap<Transaction, Bytes>,
    /// How often each work was committed.
    commit_counts: BTreeMap<Bytes, u32>,
}

/// One process's connection to its database.
pub(super) struct Connection {
    database: Arc<Mutex<Database>>,
    requests: Vec<Request>,
}

impl Resource for Connection {
    fn woken_by(&mut self, _: Waker) {}

    fn tell(&mut self, event: Event) {
        let (mut database, kept_by_resource) = (lock(&self.database), Kept::Resource);
        self.requests.push(match event {
            Event::Prepare { transaction, work } if work == INVALID_WORK => {
                let vote = Vote::No { reason: work };
                Request::Vote { transaction, vote }
            }
            Event::Prepare { transaction, work } => {
                database.prepared.insert(transaction, work.clone());
                let vote = Vote::Yes { redo: work };
                Request::Vote { transaction, vote }
            }
            Event::Commit { transaction, .. } => {
                if let Some(work) = database.prepared.remove(&transaction) {
                    *database.commit_counts.entry(work).or_default() += 1;
                }
                Request::Done { transaction, kept: kept_by_resource }
            }
            Event::Abort { transaction } => {
                database.prepared.remove(&transaction);
                Request::Done { transaction, kept: kept_by_resource }
            }
            _ => return,
        });
    }

    fn is_waiting(&self) -> bool {
        !self.requests.is_empty()
    }

    fn take(&mut self, requests: &mut Vec<Request>) {
        requests.append(&mut self.requests);
    }
}

/// A transaction as its client saw it.
struct TransactionAttempt {
    participants: Vec<NodeId>,
    /// `None` if it is unknown.
    reported_outcome: Option<Outcome>,
}

/// The databases of a cluster, and the transactions that were sent to them.
#[derive(Default)]
pub(super) struct Databases {
    servers: RefCell<BTreeMap<NodeId, Arc<Mutex<Database>>>>,
    /// A transaction's work is its index in this list.
    attempts: RefCell<Vec<TransactionAttempt>>,
}

fn work_for_attempt(attempt_index: usize) -> Bytes {
    attempt_index.to_string().into()
}

impl Databases {
    fn server(&self, node: NodeId) -> Arc<Mutex<Database>> {
        Arc::clone(self.servers.borrow_mut().entry(node).or_default())
    }

    pub(super) fn connect(&self, node: NodeId) -> Connection {
        let database = self.server(node);
        let transactions = lock(&database).prepared.keys().copied().collect();
        let requests = vec![Request::FoundPrepared { transactions }];
        Connection { database, requests }
    }
}

/// Sends about `transaction_count` transactions in `duration`.
pub(super) async fn run_clients(
    cluster: &Cluster,
    transaction_count: u64,
    duration: Duration,
) -> Result<(), Violation> {
    let (end_time, client) = (cluster.world.elapsed() + duration, cluster.client()?);
    let pause_max_ms = 2 * duration.as_millis() as u64 * CLIENT_COUNT / transaction_count.max(1);
    let run_client = async || {
        let mut coordinator = cluster.pick(&cluster.members());
        while cluster.world.elapsed() < end_time {
            sleep(Duration::from_millis(cluster.random(1..=pause_max_ms.max(1)))).await;
            transact(cluster, &client, &mut coordinator).await?;
        }
        Ok(())
    };
    try_join_all((0..CLIENT_COUNT).map(|_| run_client())).await.map(drop)
}

/// Sends one transaction, and updates `coordinator` if that node names another.
async fn transact(
    cluster: &Cluster,
    client: &Client,
    coordinator: &mut NodeId,
) -> Result<(), Violation> {
    let (mut participants, attempts) = (cluster.members(), &cluster.databases.attempts);
    let required_participant = cluster.pick(&participants);
    participants.retain(|node| *node == required_participant || !cluster.one_in(3));
    let attempt_index = attempts.borrow().len();
    let work_of = |node: &NodeId| match cluster.one_in(30) {
        true => (*node, INVALID_WORK.into()),
        false => (*node, work_for_attempt(attempt_index)),
    };
    let work_by_participant: Vec<_> = participants.iter().map(work_of).collect();
    let reported_outcome = None;
    attempts.borrow_mut().push(TransactionAttempt { participants, reported_outcome });

    let transaction_client = client.transactions(*coordinator).with_timeout(TRANSACTION_TIMEOUT);
    let (transaction, reported_outcome) = match transaction_client.commit(work_by_participant).await
    {
        Ok(transaction) => (Some(transaction), Outcome::Commit),
        Err(TransactionError::Aborted { transaction, .. }) => (Some(transaction), Outcome::Abort),
        Err(error) if error.is_unknown() => {
            cluster.run_stats.borrow_mut().unknown_operations += 1;
            return Ok(());
        }
        Err(error) => {
            if let TransactionError::Refused(Refusal::NotLeader(Some(node))) = error {
                *coordinator = node;
            }
            (None, Outcome::Abort)
        }
    };
    attempts.borrow_mut()[attempt_index].reported_outcome = Some(reported_outcome);
    let Some(transaction) = transaction else {
        return Ok(());
    };
    cluster.run_stats.borrow_mut().operations += 1;
    if cluster.one_in(4)
        && let Ok(Some(queried_outcome)) = transaction_client.outcome(transaction).await
        && queried_outcome != reported_outcome
    {
        let detail = format!(
            "{transaction} ended with {reported_outcome:?}, but an inquiry yields {queried_outcome:?}"
        );
        return Err(violation("told_is_done", detail));
    }
    Ok(())
}

/// Waits until no transaction is open, and checks each against the databases.
pub(super) async fn check(cluster: &Cluster) -> Result<(), Violation> {
    let (databases, deadline) = (&cluster.databases, cluster.world.elapsed() + LIVENESS_TIMEOUT);
    let operator = cluster.operator()?;
    while let Some(open_description) = describe_open_transactions(cluster, &operator).await {
        if cluster.world.elapsed() >= deadline {
            return Err(violation("liveness", open_description));
        }
        sleep(POLL_INTERVAL).await;
    }
    cluster.count_check("liveness", 1);
    for (attempt_index, TransactionAttempt { participants, reported_outcome }) in
        databases.attempts.borrow().iter().enumerate()
    {
        let commits_at = |node: &NodeId| {
            let database = databases.server(*node);
            lock(&database).commit_counts.get(&work_for_attempt(attempt_index)).copied()
        };
        let commit_counts: Vec<_> = participants.iter().map(commits_at).collect();
        let is_committed = |reported| reported == Outcome::Commit;
        for (property, is_satisfied) in [
            ("exactly_once", commit_counts.iter().all(|count| *count <= Some(1))),
            ("atomicity", commit_counts.iter().all(|count| *count == commit_counts[0])),
            (
                "told_is_done",
                reported_outcome
                    .is_none_or(|reported| is_committed(reported) == commit_counts[0].is_some()),
            ),
        ] {
            if !is_satisfied {
                let detail = format!(
                    "work {attempt_index} was reported as {reported_outcome:?}, and committed {commit_counts:?} times at {participants:?}"
                );
                return Err(violation(property, detail));
            }
            cluster.count_check(property, 1);
        }
    }
    Ok(())
}

/// Describes a participant that still has open transactions, if there is one.
async fn describe_open_transactions(cluster: &Cluster, operator: &Client) -> Option<String> {
    for node in cluster.members() {
        let transaction_client = operator.transactions(node).with_timeout(TRANSACTION_TIMEOUT);
        let in_doubt = transaction_client.in_doubt(node).await;
        if !in_doubt.as_ref().is_ok_and(Vec::is_empty) {
            return Some(format!("node {node} lists as in doubt: {in_doubt:?}"));
        }
    }
    // At one instant, because a late prepare may reach a node that was already asked.
    cluster.members().into_iter().find_map(|node| {
        let database = cluster.databases.server(node);
        let transaction = lock(&database).prepared.keys().next().copied()?;
        Some(format!("the database of node {node} keeps {transaction} prepared"))
    })
}
