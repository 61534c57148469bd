//! Rolling upgrades of the commit protocols without shards. Their transactions abort while a
//! participant is down, so these tests check each outcome instead of requiring success.

use super::{prepare_old_cluster, released_binary};
use crate::cluster::{Cluster, TIMEOUT, TestDir};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence, Wire as _,
    bank::{Operation, Outcome, Update},
    kv,
    service::Answer,
};
use net_quic::{
    Client,
    testing::{retry, until},
};
use std::{
    collections::BTreeSet,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::task::JoinSet;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a transaction, as its client saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Observed {
    Committed,
    Aborted,
    Unknown,
}

/// Transaction `n` adds one to account `n` at each participant, so its outcome stays visible there.
type History = Arc<Mutex<Vec<Observed>>>;

async fn run_client(client: Client, id: ClientId, participant_count: u16, history: History) {
    for sequence in 1..u64::MAX {
        let account = {
            let mut history = history.lock().unwrap();
            history.push(Observed::Unknown);
            history.len() as u64 - 1
        };
        let deposit = |node| Update { node: NodeId(node), account, delta: 1 };
        let updates = (1..=participant_count).map(deposit).collect();
        let body = kv::encode(&Operation::Transfer { age: account, updates, note: Bytes::new() });
        let observed = match client.call(id, Sequence(sequence), body, CALL_TIMEOUT).await {
            Ok(Answer::Done(result)) => match Outcome::decode(result).unwrap() {
                Outcome::Committed { .. } => Observed::Committed,
                Outcome::Aborted { .. } => Observed::Aborted,
                holdings @ Outcome::Holdings { .. } => panic!("{holdings:?}"),
            },
            Ok(Answer::Refused(_)) => Observed::Aborted,
            Ok(Answer::Unknown) | Err(_) => Observed::Unknown,
        };
        history.lock().unwrap()[account as usize] = observed;
        if observed != Observed::Committed {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

fn commit_count(history: &History) -> usize {
    history.lock().unwrap().iter().filter(|observed| **observed == Observed::Committed).count()
}

/// The transactions that `node` has committed. Fails while any is in doubt there.
async fn committed_at(client: &Client, node: u16) -> Result<BTreeSet<u64>, String> {
    let audit = kv::encode(&Operation::Audit {});
    let response = client.call_at(NodeId(node), ClientId(9), Sequence(1), audit, TIMEOUT).await;
    let Ok(Answer::Done(result)) = response else {
        return Err(format!("node {node}: {response:?}"));
    };
    match Outcome::decode(result).unwrap() {
        Outcome::Holdings { changed, prepared, locks: 0, .. } if prepared.is_empty() => {
            assert!(changed.iter().all(|update| update.delta == 1), "applied twice: {changed:?}");
            Ok(changed.iter().map(|update| update.account).collect())
        }
        unsettled => Err(format!("{unsettled:?}")),
    }
}

async fn upgrade_under_load(
    algorithm: &str,
    config_line: &str,
    participant_count: u16,
    order: &[u16],
) {
    restart_under_load(
        released_binary(),
        Cluster::stop_node,
        algorithm,
        config_line,
        participant_count,
        order,
    )
    .await;
}

/// Starts a cluster with `old_binary`. Then ends each node with `stop`, and starts the current program
/// in its place. `order` lists all nodes. The participants have the lowest IDs.
pub(crate) async fn restart_under_load(
    old_binary: &Path,
    stop: fn(&mut Cluster, u16),
    algorithm: &str,
    config_line: &str,
    participant_count: u16,
    order: &[u16],
) {
    let directory = TestDir::new(&format!("upgrade-{algorithm}"));
    let (dir, addresses) =
        prepare_old_cluster(&directory, old_binary, algorithm, config_line, order.len());
    let mut cluster = Cluster::stopped(dir, addresses);
    for node in order {
        cluster.start_node(*node, old_binary);
    }
    let client = cluster.client("client");
    let history = History::default();
    let mut clients = JoinSet::new();
    for id in (1..=4).map(ClientId) {
        clients.spawn(run_client(client.clone(), id, participant_count, Arc::clone(&history)));
    }
    let wait_for_commits = async || {
        let target_count = commit_count(&history) + 50;
        until("more transactions commit", || commit_count(&history) >= target_count).await;
    };
    wait_for_commits().await;
    for node in order {
        stop(&mut cluster, *node);
        cluster.start_node(*node, crate::program().as_ref());
        super::wait_for_all_nodes(&cluster, "responds", |_| true).await;
        wait_for_commits().await;
    }
    assert!(clients.try_join_next().is_none(), "a client has failed");
    clients.shutdown().await;

    let committed = retry(TIMEOUT, async || {
        let committed = committed_at(&client, 1).await?;
        for node in 2..=participant_count {
            let difference = &committed ^ &committed_at(&client, node).await?;
            if !difference.is_empty() {
                return Err(format!("nodes 1 and {node} disagree on {difference:?}"));
            }
        }
        Ok(committed)
    })
    .await;
    let history = history.lock().unwrap();
    for (account, observed) in (0..).zip(history.iter()) {
        let actual =
            if committed.contains(&account) { Observed::Committed } else { Observed::Aborted };
        assert!([actual, Observed::Unknown].contains(observed), "{account} is {actual:?}");
    }
    println!("{algorithm}: {} of {} transactions committed", committed.len(), history.len());
}

/// With node 1 second, each release coordinates a participant of the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn two_phase_commit_stays_atomic_during_an_upgrade() {
    upgrade_under_load("twophase", "", 3, &[2, 1, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn three_phase_commit_stays_atomic_during_an_upgrade() {
    upgrade_under_load("threephase", "", 3, &[2, 1, 3]).await;
}

/// Nodes 3 to 5 hold the coordinator.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: run `.ci/release upgrade`"]
async fn a_replicated_coordinator_stays_atomic_during_an_upgrade() {
    upgrade_under_load("twophase", "coordinator = \"replicated\"", 2, &[2, 4, 3, 5, 1]).await;
}
