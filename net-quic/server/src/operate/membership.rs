//! Asks nodes for their status.

use consensus_core::NodeId;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use net_quic::{CallError, Client, status::NodeStatus};
use serde::Deserialize as _;
use serde_json::Value;
use std::{collections::BTreeMap, time::Duration};
use tokio::task::JoinSet;

const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// A node's status, or the error from requesting it.
pub(super) type StatusResult = Result<NodeStatus, CallError>;

/// A status with the JSON that the node sent, to which a later release may have added fields.
pub(super) struct FullStatus {
    pub(super) typed: NodeStatus,
    pub(super) json: Value,
}

/// Requests a node's status, or that of its replica if `client` addresses one of several groups.
pub(super) async fn request_status(client: &Client, node: NodeId) -> StatusResult {
    client.status(node, STATUS_TIMEOUT).await
}

/// Like [`request_status`], for several nodes.
pub(super) async fn request_statuses(
    client: &Client,
    nodes: impl IntoIterator<Item = NodeId>,
) -> BTreeMap<NodeId, StatusResult> {
    let fetch_status = |node| {
        let client = client.clone();
        async move { request_status(&client, node).await }
    };
    request_concurrently(nodes, fetch_status).await
}

/// Like [`request_status`], for a command that passes the JSON on to the operator.
pub(super) async fn request_full_status(
    client: &Client,
    node: NodeId,
) -> Result<FullStatus, CallError> {
    let parse = |text: String| {
        let json: Value = serde_json::from_str(&text)?;
        NodeStatus::deserialize(&json).map(|typed| FullStatus { typed, json })
    };
    parse(client.inspect(node, STATUS_TIMEOUT).await?)
        .map_err(|error| CallError::Denied(format!("cannot parse the status: {error}")))
}

/// The status of the node that responds first, if any does.
pub(super) async fn request_first_status(client: &Client) -> Option<NodeStatus> {
    let mut requests: FuturesUnordered<_> =
        client.nodes().map(|node| request_status(client, node)).collect();
    loop {
        if let Ok(status) = requests.next().await? {
            return Some(status);
        }
    }
}

/// Why no node can be reached. `None` if one can.
pub(crate) async fn diagnose_unreachable(client: &Client) -> Option<String> {
    let responses: Vec<_> = request_statuses(client, client.nodes()).await.into_values().collect();
    (!responses.iter().any(is_running)).then(|| missing_leader_reason(&responses))
}

const fn is_running(response: &StatusResult) -> bool {
    matches!(response, Ok(_) | Err(CallError::Denied(_)))
}

/// Asks all nodes concurrently. Sequentially, each node that is down would add a full timeout.
async fn request_concurrently<F: Future<Output: Send> + Send + 'static>(
    nodes: impl IntoIterator<Item = NodeId>,
    fetch_status: impl Fn(NodeId) -> F,
) -> BTreeMap<NodeId, F::Output> {
    let mut requests = JoinSet::new();
    for node in nodes {
        let response = fetch_status(node);
        requests.spawn(async move { (node, response.await) });
    }
    requests.join_all().await.into_iter().collect()
}

/// Explains why no leader responded to an operator. The rejection itself describes only one node,
/// and also occurs if none was reachable.
pub(super) async fn diagnose_missing_leader(group_client: &Client) -> String {
    let responses = request_statuses(group_client, group_client.nodes()).await;
    let responses: Vec<_> = responses.into_values().collect();
    missing_leader_reason(&responses)
}

fn missing_leader_reason(responses: &[StatusResult]) -> String {
    let mut statuses = responses.iter().flatten();
    let reason = match () {
        () if !responses.iter().any(is_running) => "no node answers",
        () if statuses.any(|status| status.leader().is_some()) => "the leader does not respond",
        () => "no node leads: `inspect` shows which are down",
    };
    // Include the error: all nodes may be rejecting the operator's certificate.
    let mut errors = responses.iter().filter_map(|response| response.as_ref().err());
    match errors.find(|error| !matches!(error, CallError::Timeout)) {
        Some(error) if responses.iter().all(Result::is_err) => format!("{reason} ({error})"),
        _ => reason.to_owned(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use net_quic::membership::Membership;
    use serde_json::json;
    use tokio::time::{Instant, sleep};

    /// The status of node 1, a Raft replica, with these fields.
    pub(crate) fn replica_status(mut fields: Value) -> NodeStatus {
        (fields["node"], fields["algorithm"]) = (1.into(), "raft".into());
        serde_json::from_value(fields).expect("the fields are valid")
    }

    /// The field `log` of a replica with 90 entries.
    pub(crate) fn log_field(role: &str, peers: &[Value]) -> Value {
        json!({
            "role": role, "epoch": "1", "last": 90, "commit": 90, "applied": 90,
            "base": 0, "bytes": 0, "peers": peers,
        })
    }

    /// The membership of a replica whose status has this field `members`.
    pub(crate) fn membership(members: Value) -> Membership {
        let status = replica_status(json!({ "members": members }));
        Membership::newest([&status]).expect("it has members")
    }

    /// `inspect` is needed most when several nodes are down.
    #[tokio::test(start_paused = true)]
    async fn nodes_that_are_down_are_waited_for_together() {
        let started_at = Instant::now();
        let time_out = |_| async {
            sleep(STATUS_TIMEOUT).await;
            StatusResult::Err(CallError::Timeout)
        };
        let responses = request_concurrently((1..=4).map(NodeId), time_out).await;
        assert_eq!(responses.len(), 4);
        assert!(started_at.elapsed() < 2 * STATUS_TIMEOUT);
    }

    /// The last node tried may have known no leader, or none may have been reachable.
    #[test]
    fn errors_distinguish_unreachable_nodes_from_a_missing_leader() {
        let timed_out = || Err(CallError::Timeout);
        let status_with_leader =
            |leader: Option<u16>| Ok(replica_status(json!({ "leader": leader })));
        assert_eq!(missing_leader_reason(&[timed_out(), timed_out()]), "no node answers");
        assert!(
            missing_leader_reason(&[timed_out(), status_with_leader(None)])
                .starts_with("no node leads")
        );
        assert!(
            missing_leader_reason(&[Err(CallError::Denied(String::new()))])
                .starts_with("no node leads")
        );
        let rejected_response = Err(CallError::Unreachable {
            node: NodeId(1),
            reason: "certificate revoked".to_owned(),
        });
        let message = missing_leader_reason(&[timed_out(), rejected_response]);
        assert!(
            message.starts_with("no node answers (") && message.contains("revoked"),
            "{message}"
        );
        assert_eq!(
            missing_leader_reason(&[status_with_leader(None), status_with_leader(Some(3))]),
            "the leader does not respond"
        );
    }
}
