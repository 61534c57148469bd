//! Asks nodes for their status, as the JSON that commands pass on to the operator.

use consensus_core::NodeId;
use net_quic::{CallError, Client, membership::Membership, status::NodeStatus};
use serde::Deserialize as _;
use serde_json::Value;
use std::{collections::BTreeMap, time::Duration};
use tokio::task::JoinSet;

const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// A node's status, or the error from requesting it.
pub(super) type StatusResult = Result<Value, CallError>;

/// Requests a node's status, or that of its replica if `client` addresses one of several groups.
pub(super) async fn ask(client: &Client, node: NodeId) -> StatusResult {
    let text = client.inspect(node, STATUS_TIMEOUT).await?;
    let status = serde_json::from_str(&text);
    status.map_err(|error| CallError::Denied(format!("cannot parse the status: {error}")))
}

/// Like `ask`, for several nodes.
pub(super) async fn ask_all(
    client: &Client,
    nodes: impl IntoIterator<Item = NodeId>,
) -> BTreeMap<NodeId, StatusResult> {
    let ask = |node| {
        let client = client.clone();
        async move { ask(&client, node).await }
    };
    ask_concurrently(nodes, ask).await
}

/// Asks all nodes concurrently. Sequentially, each node that is down would add a full timeout.
async fn ask_concurrently<F: Future<Output = StatusResult> + Send + 'static>(
    nodes: impl IntoIterator<Item = NodeId>,
    ask: impl Fn(NodeId) -> F,
) -> BTreeMap<NodeId, StatusResult> {
    let mut asked = JoinSet::new();
    for node in nodes {
        let response = ask(node);
        asked.spawn(async move { (node, response.await) });
    }
    asked.join_all().await.into_iter().collect()
}

/// Explains why no leader responded to an operator. The rejection itself describes only one node,
/// and also occurs if none was reachable.
pub(super) async fn why_leaderless(group: &Client) -> String {
    let responses = ask_all(group, group.nodes()).await;
    let responses: Vec<_> = responses.into_values().collect();
    leaderless(&responses)
}

fn leaderless(responses: &[StatusResult]) -> String {
    let runs = |response: &StatusResult| matches!(response, Ok(_) | Err(CallError::Denied(_)));
    let mut seen = responses.iter().flatten().filter_map(typed);
    let why = match () {
        () if !responses.iter().any(runs) => "no node answers",
        () if seen.any(|status| status.leader().is_some()) => "the leader does not respond",
        () => "no node leads: `inspect` shows which are down",
    };
    // Include the error: all nodes may be rejecting the operator's certificate.
    let mut refusals = responses
        .iter()
        .filter_map(|response| response.as_ref().err());
    match refusals.find(|error| !matches!(error, CallError::Timeout)) {
        Some(error) if responses.iter().all(Result::is_err) => format!("{why} ({error})"),
        _ => why.to_owned(),
    }
}

/// The typed form of a status.
pub(super) fn typed(status: &Value) -> Option<NodeStatus> {
    NodeStatus::deserialize(status).ok()
}

/// The newest membership in these statuses, if they have any.
pub(super) fn newest<'a>(statuses: impl IntoIterator<Item = &'a Value>) -> Option<Membership> {
    Membership::newest(&Vec::from_iter(statuses.into_iter().filter_map(typed)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use tokio::time::{Instant, sleep};

    /// `inspect` is needed most when several nodes are down.
    #[tokio::test(start_paused = true)]
    async fn nodes_that_are_down_are_waited_for_together() {
        let began = Instant::now();
        let silent = |_| async {
            sleep(STATUS_TIMEOUT).await;
            Err(CallError::Timeout)
        };
        let responses = ask_concurrently((1..=4).map(NodeId), silent).await;
        assert_eq!(responses.len(), 4);
        assert!(began.elapsed() < 2 * STATUS_TIMEOUT);
    }

    /// The last node tried may have known no leader, or none may have been reachable.
    #[test]
    fn an_operator_is_told_whether_any_node_responds_and_whether_one_leads() {
        let down = || Err(CallError::Timeout);
        let knows =
            |leader: Option<u16>| Ok(json!({ "node": 1, "algorithm": "raft", "leader": leader }));
        assert_eq!(leaderless(&[down(), down()]), "no node answers");
        assert!(leaderless(&[down(), knows(None)]).starts_with("no node leads"));
        assert!(leaderless(&[Err(CallError::Denied(String::new()))]).starts_with("no node leads"));
        let rejected = Err(CallError::Unreachable {
            node: NodeId(1),
            reason: "certificate revoked".to_owned(),
        });
        let said = leaderless(&[down(), rejected]);
        assert!(
            said.starts_with("no node answers (") && said.contains("revoked"),
            "{said}"
        );
        assert_eq!(
            leaderless(&[knows(None), knows(Some(3))]),
            "the leader does not respond"
        );
    }
}
