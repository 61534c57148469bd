//! A group's membership, as its nodes report it to an operator.

use consensus_core::{
    GroupId, Index, NodeId,
    sorted::{SortedMap, SortedSet},
};
use net_quic::{CallError, Client, HostAddress};
use serde_json::Value;
use std::{collections::BTreeMap, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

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
    let mut seen = responses.iter().flatten();
    let why = match () {
        () if !responses.iter().any(runs) => "no node answers",
        () if seen.any(|status| status["leader"].is_u64()) => "the leader does not respond",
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

/// A member as listed in the group's log.
pub(super) struct MemberInfo {
    pub(super) votes: bool,
    pub(super) disk: Option<String>,
    pub(super) address: Option<HostAddress>,
}

/// All members, and the index of the log entry that lists them.
pub(super) struct Membership {
    pub(super) index: Index,
    pub(super) members: SortedMap<NodeId, MemberInfo>,
    /// Nodes that are running but not participating: see [`left_out`].
    pub(super) left_out: SortedSet<NodeId>,
}

impl Membership {
    /// The newest membership in these node statuses. `None` if no status has one, as for protocols
    /// without membership.
    pub(super) fn newest<'a>(seen: impl IntoIterator<Item = &'a Value>) -> Option<Self> {
        let seen: Vec<_> = seen.into_iter().collect();
        // A left-out replica starts with the initial members minus itself, so prefer other replicas
        // at the same index. Among those, only the leader knows which voters are still outgoing.
        let all = seen.iter().filter_map(|seen| {
            let members = &seen["members"];
            let leads = seen["leader"].is_u64() && seen["leader"] == seen["node"];
            let rank = (members["index"].as_u64()?, left_out(seen).is_none(), leads);
            Some((rank, members))
        });
        let ((index, ..), newest) = all.max_by_key(|(rank, _)| *rank)?;
        let kinds = [("learners", false), ("outgoing", true), ("voters", true)];
        let listed = |(kind, votes)| {
            let members = newest[kind].as_array().into_iter().flatten();
            members.filter_map(move |member| known(member, votes))
        };
        Some(Self {
            index: Index(index),
            members: kinds.into_iter().flat_map(listed).collect(),
            left_out: seen.into_iter().filter_map(left_out).collect(),
        })
    }
}

/// The node's ID, if its replica knows no leader and is not in its own membership. If the group
/// counts that node as a voter, its disk was lost: the new replica accepts no messages until the
/// group has readmitted it.
pub(super) fn left_out(status: &Value) -> Option<NodeId> {
    let (node, members) = (&status["node"], &status["members"]);
    // The node has just started and has not read its log yet.
    if members.is_null() {
        return None;
    }
    let lists = ["voters", "outgoing", "learners"].map(|kind| members[kind].as_array());
    let mut named = lists.into_iter().flatten().flatten();
    let is_left_out = status["leader"].is_null() && !named.any(|member| member["node"] == *node);
    let node = node.as_u64().filter(|_| is_left_out)?;
    node.try_into().ok().map(NodeId)
}

/// A running node starts its next group within this time.
const GROUP_STARTS_WITHIN: Duration = Duration::from_secs(5);

/// Queries nodes about one group after another, waiting only once for each node that is down.
#[derive(Default)]
pub(super) struct Survey {
    silent: SortedSet<NodeId>,
}

impl Survey {
    /// A survey that never queries `node`.
    pub(super) fn without(node: NodeId) -> Self {
        Self {
            silent: [node].into(),
        }
    }

    /// The newest membership of `group` that any node reports, if any.
    pub(super) async fn members(&mut self, client: &Client, group: GroupId) -> Option<Membership> {
        let group = client.group(group);
        let ask = |node| ask(&group, node);
        self.ask_each(client.nodes(), ask).await
    }

    /// Like `members`, but waits for the group to start. A node responds before it has started all
    /// its groups.
    pub(super) async fn once_started(
        &mut self,
        client: &Client,
        group: GroupId,
    ) -> Option<Membership> {
        let group = client.group(group);
        let ask = |node| ask(&group, node);
        self.ask_until_shown(&client.nodes().collect::<Vec<_>>(), ask)
            .await
    }

    async fn ask_until_shown<F: Future<Output = StatusResult>>(
        &mut self,
        nodes: &[NodeId],
        ask: impl Fn(NodeId) -> F,
    ) -> Option<Membership> {
        let until = Instant::now() + GROUP_STARTS_WITHIN;
        loop {
            let seen = self.ask_each(nodes.iter().copied(), &ask).await;
            let is_down = nodes.iter().all(|node| self.silent.contains(node));
            if seen.is_some() || is_down || Instant::now() >= until {
                return seen;
            }
            sleep(GROUP_STARTS_WITHIN / 100).await;
        }
    }

    async fn ask_each<F: Future<Output = StatusResult>>(
        &mut self,
        nodes: impl Iterator<Item = NodeId>,
        ask: impl Fn(NodeId) -> F,
    ) -> Option<Membership> {
        let mut left: Vec<_> = nodes.filter(|node| !self.silent.contains(node)).collect();
        let mut newest = None;
        // Try twice: the first request to a distant node may time out while connecting, and the
        // second reuses the connection.
        for _ in 0..2 {
            let (mut seen, mut silent) = (Vec::new(), Vec::new());
            for node in left {
                match ask(node).await {
                    Ok(status) => seen.push(status),
                    // The node is running but has no replica of this group.
                    Err(CallError::Denied(_)) => {}
                    Err(_) => silent.push(node),
                }
            }
            left = silent;
            newest = Membership::newest(&seen);
            if newest.is_some() {
                break;
            }
        }
        self.silent.extend(left);
        newest
    }
}

fn known(member: &Value, votes: bool) -> Option<(NodeId, MemberInfo)> {
    let text = |name: &str| member[name].as_str();
    let known = MemberInfo {
        votes,
        disk: text("disk").map(str::to_owned),
        address: text("address").and_then(|address| address.parse().ok()),
    };
    Some((NodeId(member["node"].as_u64()?.try_into().ok()?), known))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::cell::RefCell;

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
        let knows = |leader: Option<u16>| Ok(json!({ "leader": leader }));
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

    #[test]
    fn a_replica_is_left_out_when_its_log_does_not_name_it_and_no_leader_does() {
        let status = |leader: Option<u16>, voters: &[u16]| {
            let voters: Vec<_> = voters.iter().map(|node| json!({ "node": node })).collect();
            json!({ "node": 3, "leader": leader, "members": { "index": 0, "voters": voters } })
        };
        assert_eq!(left_out(&status(None, &[1, 2])), Some(NodeId(3)));
        assert_eq!(left_out(&status(None, &[1, 2, 3])), None, "an election");
        assert_eq!(left_out(&status(Some(1), &[1, 2])), None, "it catches up");
        let starts = json!({ "node": 3, "leader": null, "members": null });
        assert_eq!(left_out(&starts), None, "its disk may be sound");
        // The group's membership has not changed since it was created.
        let seen = [status(Some(1), &[1, 2, 3]), status(None, &[1, 2])];
        let seen = Membership::newest(&seen).expect("both have members");
        assert!(seen.members.contains_key(&NodeId(3)) && seen.left_out.contains(&NodeId(3)));
    }

    /// Otherwise no node could be added to a cluster with a one-second round trip.
    #[tokio::test]
    async fn far_nodes_are_asked_again_once_they_are_connected() {
        let (mut survey, asked) = (Survey::default(), RefCell::new(SortedSet::new()));
        let ask = |node: NodeId| {
            let is_first = asked.borrow_mut().insert(node);
            std::future::ready(match is_first || node == NodeId(2) {
                true => Err(CallError::Timeout),
                false => Ok(json!({ "members": { "index": 7, "voters": [{ "node": 3 }] } })),
            })
        };
        let seen = survey.ask_each((1..=3).map(NodeId), ask).await;
        assert_eq!(seen.map(|seen| seen.index), Some(Index(7)));
        assert_eq!(survey.silent, [NodeId(2)].into(), "it is down");
    }

    /// Regression test: right after the nodes started, `members --add` failed as if the cluster
    /// were down.
    #[tokio::test(start_paused = true)]
    async fn a_group_that_its_nodes_are_about_to_start_is_waited_for() {
        let (began, nodes) = (Instant::now(), [1, 2].map(NodeId));
        let starts = |after: Duration| {
            move |_| {
                std::future::ready(match began.elapsed() < after {
                    true => Err(CallError::Denied("no replica of this group".into())),
                    false => Ok(json!({ "members": { "index": 7, "voters": [{ "node": 1 }] } })),
                })
            }
        };
        let mut survey = Survey::default();
        let soon = survey.ask_until_shown(&nodes, starts(Duration::from_secs(1)));
        assert!(soon.await.is_some());
        let never = survey.ask_until_shown(&nodes, starts(Duration::MAX));
        assert!(never.await.is_none());
        let before = Instant::now();
        let down = |_| std::future::ready(Err(CallError::Timeout));
        assert!(survey.ask_until_shown(&nodes, down).await.is_none());
        assert_eq!(before.elapsed(), Duration::ZERO);
    }

    /// Otherwise the node would cost seconds for each of thousands of groups.
    #[tokio::test]
    async fn a_node_that_is_down_is_asked_about_one_group_only() {
        let (mut survey, asked) = (Survey::default(), RefCell::new(Vec::new()));
        for group in 1..=3_u64 {
            let ask = |node: NodeId| {
                asked.borrow_mut().push((group, node.0));
                std::future::ready(match node.0 {
                    1 => Err(CallError::Denied("no replica of this group".into())),
                    2 => Err(CallError::Timeout),
                    _ => Ok(json!({ "members": { "index": group, "voters": [{ "node": 3 }] } })),
                })
            };
            let seen = survey.ask_each((1..=3).map(NodeId), ask).await;
            assert_eq!(seen.map(|seen| seen.index), Some(Index(group)));
        }
        let asked = asked.into_inner();
        assert_eq!(
            asked,
            [(1, 1), (1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 3)]
        );
    }
}
