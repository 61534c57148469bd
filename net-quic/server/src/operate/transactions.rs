//! `consensus-node transactions`: lists the in-doubt transactions of a cluster's participants, and
//! makes heuristic decisions.

use super::{membership::request_status, reach, supported};
use crate::{
    exit_status::{DONE, FAILED, refusal, refused},
    flags::{Settlement, TransactionsFlags},
};
use comfy_table::{Table, presets};
use consensus_core::{
    NodeId,
    contract::atomic_commit::{Outcome, Transaction},
    replicated::HOSTED,
};
use consensus_node_core::registry::Registry;
use net_quic::{CallError, Client, Transactions};
use serde_json::{Map, Value, json};
use std::{collections::BTreeMap, time::Duration};
use tokio::task::JoinSet;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A participant's in-doubt transactions, each with the nodes that know or can decide its outcome.
type InDoubtListing = Result<Vec<(Transaction, Vec<NodeId>)>, CallError>;

/// Runs `transactions`.
///
/// # Errors
/// A refusal if no node responds, or a transaction cannot be settled.
pub(crate) fn transactions<R: Registry>(flags: &TransactionsFlags) -> anyhow::Result<u8> {
    reach::run(async {
        let client = reach::service_client(&flags.cluster, &flags.at)?;
        match (&flags.settle, flags.node) {
            (Some(settlement), Some(node)) => {
                check_algorithm::<R>(&client, NodeId(node)).await.map_err(refused)?;
                settle(&client, NodeId(node), settlement, flags.coordinator_lost).await
            }
            _ => show_listings(&list_in_doubt::<R>(&client).await, flags.json),
        }
    })
}

/// Fails if the node runs an algorithm whose transactions an operator cannot manage.
async fn check_algorithm<R: Registry>(client: &Client, node: NodeId) -> Result<(), CallError> {
    supported::check_transactions::<R>(&request_status(client, node).await?)
        .map_err(CallError::Denied)
}

/// Queries all nodes concurrently. A node that only coordinates lists nothing.
async fn list_in_doubt<R: Registry>(client: &Client) -> BTreeMap<NodeId, InDoubtListing> {
    let mut requests = JoinSet::new();
    for node in client.nodes() {
        let transaction_client = client.transactions(node).with_timeout(REQUEST_TIMEOUT);
        let client = client.clone();
        requests.spawn(async move {
            match check_algorithm::<R>(&client, node).await {
                Ok(()) => (node, transaction_client.in_doubt(node).await),
                Err(error) => (node, Err(error)),
            }
        });
    }
    requests.join_all().await.into_iter().collect()
}

fn show_listings(listings: &BTreeMap<NodeId, InDoubtListing>, is_json: bool) -> anyhow::Result<u8> {
    let mut json_listings = Map::new();
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(["node", "transaction", "ended by"]);
    let mut is_healthy = true;
    for (node, listing) in listings {
        let listing = match listing {
            Ok(listing) => listing,
            Err(error) => {
                crate::output::eshowln!("problem: node {node}: {error}");
                is_healthy = false;
                json_listings.insert(node.to_string(), Value::Null);
                continue;
            }
        };
        for (transaction, deciders) in listing {
            is_healthy &= !deciders.is_empty();
            table.add_row([node.to_string(), transaction.to_string(), describe_deciders(deciders)]);
        }
        let listing = listing.iter().map(|(transaction, deciders)| {
            let deciders: Vec<_> = deciders.iter().map(|node| node.0).collect();
            json!({ "transaction": transaction.to_string(), "ended_by": deciders })
        });
        json_listings.insert(node.to_string(), listing.collect());
    }
    // The nodes may be running and reject the query.
    if listings.values().all(Result::is_err) {
        return Err(refusal("no node lists its transactions"));
    }
    if is_json {
        crate::output::showln!("{}", Value::Object(json_listings));
    } else if table.is_empty() {
        crate::output::showln!("no transaction is in doubt at the nodes that respond");
    } else {
        crate::output::showln!("{table}");
    }
    Ok(if is_healthy { DONE } else { FAILED })
}

/// A node's name in messages.
fn display_name(node: NodeId) -> String {
    match node {
        HOSTED => "the replicated coordinator".to_owned(),
        node => format!("node {node}"),
    }
}

/// Describes who can resolve an in-doubt transaction.
fn describe_deciders(deciders: &[NodeId]) -> String {
    if deciders.is_empty() {
        return "an operator: see docs/operating/in-doubt.md".to_owned();
    }
    let nodes: Vec<_> = deciders.iter().map(|node| display_name(*node)).collect();
    nodes.join(" or ")
}

/// The nodes that can resolve a transaction. `None` if the participant does not list it.
async fn fetch_deciders(
    transaction_client: &Transactions,
    node: NodeId,
    transaction: Transaction,
) -> Result<Option<Vec<NodeId>>, CallError> {
    let in_doubt = transaction_client.in_doubt(node).await?;
    let entry = in_doubt.into_iter().find(|(id, _)| *id == transaction);
    Ok(entry.map(|(_, deciders)| deciders))
}

async fn settle(
    client: &Client,
    node: NodeId,
    settlement: &Settlement,
    is_coordinator_lost: bool,
) -> anyhow::Result<u8> {
    let Settlement { transaction, outcome } = *settlement;
    let transaction_client = client.transactions(transaction.coordinator);
    let transaction_client = transaction_client.with_timeout(REQUEST_TIMEOUT);
    let known_deciders = fetch_deciders(&transaction_client, node, transaction).await;
    // Check first, because the node would accept the decision and silently ignore it.
    let Some(awaited_nodes) = known_deciders.map_err(refused)? else {
        return Err(refusal(format!(
            "node {node} is not in doubt about {transaction}: without --settle this command lists \
             its in-doubt transactions"
        )));
    };
    // Ask the coordinator: it may be reachable from here although the participant is cut off from
    // it.
    let response = transaction_client.outcome(transaction).await;
    if let Some(reason) =
        reason_not_to_settle(settlement, &response, &awaited_nodes, is_coordinator_lost)
    {
        return Err(refusal(reason));
    }
    let result = transaction_client.settle(node, transaction, outcome).await;
    result.map_err(refused)?;
    // Three-phase commit accepts the decision but ignores it.
    if let Ok(Some(deciders)) = fetch_deciders(&transaction_client, node, transaction).await
        && !deciders.is_empty()
    {
        return Err(refusal(format!(
            "node {node} is still in doubt about {transaction}: three-phase commit does not accept \
             an operator's decision, and continues when the nodes that it is waiting for return"
        )));
    }
    crate::output::showln!(
        "node {node} {} {transaction}; it stays listed if its database cannot do so",
        match outcome {
            Outcome::Commit => "commits",
            Outcome::Abort => "aborts",
        }
    );
    Ok(DONE)
}

/// The reason not to settle, if any, given the coordinator's `response`. `deciders` are the
/// nodes that the participant is waiting for.
fn reason_not_to_settle(
    settlement: &Settlement,
    response: &Result<Option<Outcome>, CallError>,
    deciders: &[NodeId],
    is_coordinator_lost: bool,
) -> Option<String> {
    let transaction = settlement.transaction;
    match response {
        Ok(Some(known_outcome)) => (*known_outcome != settlement.outcome)
            .then(|| conflicting_outcome_message(transaction, *known_outcome)),
        _ if is_coordinator_lost => None,
        Ok(None) => (!deciders.is_empty()).then(|| no_record_message(transaction)),
        Err(error) => Some(unknown_outcome_message(transaction, error)),
    }
}

fn conflicting_outcome_message(transaction: Transaction, decision: Outcome) -> String {
    let (decision, settle_argument) = match decision {
        Outcome::Commit => ("committed", "commit"),
        Outcome::Abort => ("aborted", "abort"),
    };
    format!(
        "{} has {decision} {transaction}, which binds every participant: to settle it, write \
         --settle {transaction}={settle_argument}",
        display_name(transaction.coordinator)
    )
}

/// Explains why a transaction unknown to its coordinator is not settled: the coordinator will send
/// its presumed outcome, which may differ.
fn no_record_message(transaction: Transaction) -> String {
    format!(
        "{} has no record of {transaction}, and resolves it as soon as the participant reaches it: check the network between \
         them, and wait. If that fails, compare the databases, and add --coordinator-lost",
        display_name(transaction.coordinator)
    )
}

/// Explains why a transaction is not settled while its coordinator has not reported the outcome.
fn unknown_outcome_message(transaction: Transaction, error: &CallError) -> String {
    let coordinator = transaction.coordinator;
    let reason = match error {
        // The coordinator has the query, and responds once there is an outcome.
        CallError::Timeout => format!("{} has not decided it yet", display_name(coordinator)),
        error => error.to_string(),
    };
    let (nodes_to_start, address_phrase) = match coordinator {
        HOSTED => ("nodes until a majority runs".to_owned(), "their addresses"),
        node => (display_name(node), "its address"),
    };
    format!(
        "{transaction} may end differently ({reason}): start {nodes_to_start}, or correct {address_phrase} in --at, and wait. Only if the \
         coordinator is permanently lost, compare the databases, and add --coordinator-lost"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::Boot;

    #[test]
    fn a_transaction_is_a_problem_only_if_it_needs_an_operator() {
        let transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 7 };
        let exit_status = |node_2_listing: InDoubtListing, node_3_listing: InDoubtListing| {
            let listings = [(NodeId(2), node_2_listing), (NodeId(3), node_3_listing)];
            show_listings(&BTreeMap::from(listings), false).ok()
        };
        let empty_listing = || Ok(Vec::new());
        let waits_for = |deciders: &[NodeId]| Ok(vec![(transaction, deciders.to_vec())]);
        assert_eq!(exit_status(empty_listing(), waits_for(&[NodeId(1)])), Some(DONE));
        assert_eq!(exit_status(empty_listing(), waits_for(&[])), Some(FAILED));
        let timed_out = || Err(CallError::Timeout);
        assert_eq!(exit_status(empty_listing(), timed_out()), Some(FAILED));
        assert_eq!(exit_status(timed_out(), timed_out()), None);
    }

    #[test]
    fn a_decision_against_the_known_outcome_is_rejected_with_that_outcome() {
        let settlement = "3:1:7=abort".parse::<Settlement>().expect("it is one");
        let message = conflicting_outcome_message(settlement.transaction, Outcome::Commit);
        assert!(message.starts_with("node 3 has committed 3:1:7"), "{message}");
        assert!(message.ends_with("--settle 3:1:7=commit"), "{message}");
    }

    /// A restarted coordinator aborts its undecided transactions, while an operator could commit
    /// one in a single database.
    #[test]
    fn a_transaction_unknown_to_its_coordinator_is_not_settled() {
        let settlement = "1:1:7=commit".parse::<Settlement>().expect("it is one");
        let deciders = [NodeId(1), NodeId(3)];
        let message = reason_not_to_settle(&settlement, &Ok(None), &deciders, false);
        let message = message.expect("it ends by itself");
        assert!(message.starts_with("node 1 has no record of 1:1:7"), "{message}");
        assert_eq!(reason_not_to_settle(&settlement, &Ok(None), &deciders, true), None);
        assert_eq!(reason_not_to_settle(&settlement, &Ok(None), &[], false), None);
    }

    /// The pseudo ID of a replicated coordinator is not a node that an operator could start.
    #[test]
    fn messages_name_a_replicated_coordinator_without_its_pseudo_id() {
        let transaction = Transaction { coordinator: HOSTED, boot: Boot(1), sequence: 7 };
        let description = describe_deciders(&[HOSTED, NodeId(3)]);
        assert_eq!(description, "the replicated coordinator or node 3");
        let message = unknown_outcome_message(transaction, &CallError::Timeout);
        assert!(message.contains("start nodes until a majority runs"), "{message}");
    }
}
