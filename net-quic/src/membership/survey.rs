//! A group's membership, as its nodes report it to an operator.

use super::Obstacle;
use crate::{
    CallError, Client, HostAddress,
    status::{MemberStatus, NodeStatus},
};
use consensus_core::{DiskId, GroupId, Index, NodeId};
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep};

pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

type StatusResult = Result<NodeStatus, CallError>;

/// A member as listed in the group's log.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct MemberInfo {
    /// False for a learner.
    pub is_voter: bool,
    /// Its disk ID. The log has none for an initial member.
    pub disk: Option<DiskId>,
    /// Its address. The log has none for an initial member that has not moved.
    pub address: Option<HostAddress>,
    /// The disks that the reporting nodes have recorded for a member without a `disk`.
    recorded_disks: BTreeSet<DiskId>,
}

impl MemberInfo {
    /// Whether the member is known to run on `disk`.
    pub(super) fn has_disk(&self, disk: DiskId) -> bool {
        match self.disk {
            Some(listed_disk) => listed_disk == disk,
            None => self.recorded_disks.iter().eq([&disk]),
        }
    }
}

/// The members of a group, according to the nodes that were asked. Those nodes may lag.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Membership {
    /// The index of the log entry that lists the members.
    pub index: Index,
    /// All members.
    pub members: BTreeMap<NodeId, MemberInfo>,
    /// Nodes that run but are [left out](NodeStatus::is_left_out).
    pub left_out: BTreeSet<NodeId>,
    pub(super) is_settled: bool,
    /// The leaders that the nodes know.
    pub(super) leaders: BTreeSet<NodeId>,
}

impl Membership {
    /// The newest membership in the statuses of one group's replicas. `None` if no status has one,
    /// as for protocols with a fixed membership.
    #[must_use]
    pub fn newest<'a>(statuses: impl IntoIterator<Item = &'a NodeStatus>) -> Option<Self> {
        let statuses = Vec::from_iter(statuses);
        // A left-out replica starts with the initial members minus itself, so prefer other replicas
        // at the same index. Among those, only the leader knows which voters are still outgoing.
        let ranked_memberships = statuses.iter().filter_map(|status| {
            let (members, is_leader) =
                (status.members()?, status.leader() == Some(NodeId(status.node)));
            Some(((members.index, !status.is_left_out(), is_leader), members))
        });
        let (_, newest_members) = ranked_memberships.max_by_key(|(rank, _)| *rank)?;
        let member_entry = |member: &MemberStatus, is_voter| {
            let member_reports = statuses.iter().filter_map(|status| status.members());
            let member_reports = member_reports
                .filter_map(|members| members.all().find(|other| other.node == member.node));
            let info = MemberInfo {
                is_voter,
                disk: member.disk.as_deref().and_then(parse_disk),
                address: member.address.as_ref().and_then(|text| text.parse().ok()),
                recorded_disks: member_reports
                    .filter_map(|report| parse_disk(report.bootstrap_disk.as_ref()?))
                    .collect(),
            };
            (NodeId(member.node), info)
        };
        let learners = newest_members.learners.iter().map(|member| member_entry(member, false));
        let voters = newest_members.outgoing.iter().chain(&newest_members.voters);
        Some(Self {
            index: Index(newest_members.index),
            members: learners.chain(voters.map(|member| member_entry(member, true))).collect(),
            left_out: statuses.iter().copied().filter_map(node_if_left_out).collect(),
            is_settled: newest_members.settled,
            leaders: statuses.iter().copied().filter_map(NodeStatus::leader).collect(),
        })
    }
}

fn parse_disk(text: &str) -> Option<DiskId> {
    u128::from_str_radix(text, 16).ok().map(DiskId)
}

fn node_if_left_out(status: &NodeStatus) -> Option<NodeId> {
    status.is_left_out().then_some(NodeId(status.node))
}

/// Whether `status` is that of a leader whose group has none of `nodes`. A client's configuration
/// keeps listing the initial members after their removal.
fn leads_without(status: &NodeStatus, nodes: &[NodeId]) -> bool {
    status.leader() == Some(NodeId(status.node))
        && status.members().is_some_and(|members| {
            members.settled && members.all().all(|member| !nodes.contains(&NodeId(member.node)))
        })
}

impl Client {
    /// The newest membership that any node reports for each of `groups`.
    ///
    /// # Errors
    /// The first group for which no node reports one.
    pub async fn memberships(&self, groups: &[GroupId]) -> Result<Vec<Membership>, GroupId> {
        let (mut survey, mut memberships) = (Survey::default(), Vec::new());
        for group in groups {
            let membership = match groups.len() {
                1 => survey.fetch_membership(self, *group).await,
                _ => survey.fetch_membership_once_started(self, *group).await,
            };
            memberships.push(membership.ok_or(*group)?);
        }
        Ok(memberships)
    }
}

/// Asks the nodes whether a shard that they lead rejects a membership change. The node that drives
/// the change cannot tell: it repeats its requests to all shards until the operator stops waiting.
pub(super) async fn find_rejecting_shard(client: &Client) -> Option<Obstacle> {
    let mut statuses: FuturesUnordered<_> =
        client.nodes().map(|node| client.status(node, STATUS_TIMEOUT)).collect();
    while let Some(status) = statuses.next().await {
        let Some(replica) = status.ok().and_then(|status| status.replica) else { continue };
        // The leader of a single log responds with its reason, so there is nothing to wait for.
        if replica.log.is_some() {
            return None;
        }
        if let Some(change) = replica.rejected_changes.first() {
            return Some(Obstacle::ShardAwaits {
                shard: change.shard,
                node: NodeId(change.awaits),
            });
        }
    }
    None
}

/// Whether `node` is a member of the client's group, according to the first node that reports the
/// members. Unlike a [`Survey`], this does not wait for nodes that are down.
pub(super) async fn is_listed_member(client: &Client, node: NodeId) -> bool {
    let mut statuses: FuturesUnordered<_> =
        client.nodes().map(|node| client.status(node, STATUS_TIMEOUT)).collect();
    while let Some(status) = statuses.next().await {
        if let Some(members) = status.as_ref().ok().and_then(NodeStatus::members) {
            return members.all().any(|member| member.node == node.0);
        }
    }
    false
}

/// A running node starts its next group within this time.
const GROUP_START_TIMEOUT: Duration = Duration::from_secs(5);

/// Queries nodes about one group after another, waiting only once for each node that is down.
#[derive(Default)]
pub(super) struct Survey {
    unresponsive_nodes: BTreeSet<NodeId>,
}

impl Survey {
    /// A survey that never queries `node`.
    pub(super) fn without(node: NodeId) -> Self {
        Self { unresponsive_nodes: [node].into() }
    }

    /// The newest membership of `group` that any node reports, if any.
    pub(super) async fn fetch_membership(
        &mut self,
        client: &Client,
        group: GroupId,
    ) -> Option<Membership> {
        let group_client = client.group(group);
        let fetch_status = |node| group_client.status(node, STATUS_TIMEOUT);
        self.query_each(client.nodes().collect(), fetch_status).await
    }

    /// Like `fetch_membership`, but waits for the group. A node responds before it has started all
    /// its groups.
    async fn fetch_membership_once_started(
        &mut self,
        client: &Client,
        group: GroupId,
    ) -> Option<Membership> {
        let group_client = client.group(group);
        let fetch_status = |node| group_client.status(node, STATUS_TIMEOUT);
        self.poll_until_reported(&client.nodes().collect::<Vec<_>>(), fetch_status).await
    }

    async fn poll_until_reported<F: Future<Output = StatusResult>>(
        &mut self,
        nodes: &[NodeId],
        fetch_status: impl Fn(NodeId) -> F,
    ) -> Option<Membership> {
        let deadline = Instant::now() + GROUP_START_TIMEOUT;
        loop {
            let membership = self.query_each(nodes.to_vec(), &fetch_status).await;
            let all_nodes_down = nodes.iter().all(|node| self.unresponsive_nodes.contains(node));
            if membership.is_some() || all_nodes_down || Instant::now() >= deadline {
                return membership;
            }
            sleep(GROUP_START_TIMEOUT / 100).await;
        }
    }

    async fn query_each<F: Future<Output = StatusResult>>(
        &mut self,
        mut pending_nodes: Vec<NodeId>,
        fetch_status: impl Fn(NodeId) -> F,
    ) -> Option<Membership> {
        pending_nodes.retain(|node| !self.unresponsive_nodes.contains(node));
        let mut newest_membership = None;
        // Try twice: the first request to a distant node may time out while connecting, and the
        // second reuses the connection.
        for _ in 0..2 {
            let (mut statuses, mut unresponsive_nodes) = (Vec::new(), Vec::new());
            // Concurrently, because each node that is down takes a full timeout.
            let request = |node| fetch_status(node).map(move |response| (node, response));
            let mut requests: FuturesUnordered<_> =
                pending_nodes.iter().copied().map(request).collect();
            while !statuses.iter().any(|status| leads_without(status, &pending_nodes))
                && let Some((node, response)) = requests.next().await
            {
                pending_nodes.retain(|pending_node| *pending_node != node);
                match response {
                    Ok(status) => statuses.push(status),
                    // The node is running but has no replica of this group.
                    Err(CallError::Denied(_)) => {}
                    Err(_) => unresponsive_nodes.push(node),
                }
            }
            pending_nodes = unresponsive_nodes;
            // The result must not depend on the order of the responses.
            statuses.sort_by_key(|status| status.node);
            newest_membership = Membership::newest(&statuses);
            if newest_membership.is_some() {
                break;
            }
        }
        self.unresponsive_nodes.extend(pending_nodes);
        newest_membership
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::replica_status;
    use serde_json::json;
    use std::cell::RefCell;

    #[test]
    fn an_initial_member_has_a_disk_only_if_all_records_agree() {
        let has_disk = |recorded_disks: [Option<&str>; 2]| {
            let statuses = recorded_disks.map(|disk| {
                let voter = json!({ "node": 1, "bootstrap_disk": disk });
                replica_status(&json!({ "members": { "index": 0, "voters": [voter] } }))
            });
            Membership::newest(&statuses).unwrap().members[&NodeId(1)].has_disk(DiskId(7))
        };
        assert!(has_disk([Some("07"), None]));
        assert!(!has_disk([Some("07"), Some("08")]) && !has_disk([None, None]));
    }

    #[test]
    fn an_unlisted_replica_without_a_leader_is_left_out() {
        let status = |leader: Option<u16>, voters: &[u16]| {
            let voters: Vec<_> = voters.iter().map(|node| json!({ "node": node })).collect();
            replica_status(
                &json!({ "node": 3, "leader": leader, "members": { "index": 0, "voters": voters } }),
            )
        };
        assert_eq!(node_if_left_out(&status(None, &[1, 2])), Some(NodeId(3)));
        assert_eq!(node_if_left_out(&status(None, &[1, 2, 3])), None, "an election");
        assert_eq!(node_if_left_out(&status(Some(1), &[1, 2])), None, "it catches up");
        let starting_status =
            replica_status(&json!({ "node": 3, "leader": null, "members": null }));
        assert_eq!(node_if_left_out(&starting_status), None, "its disk may be sound");
        // The group's membership has not changed since it was created.
        let statuses = [status(Some(1), &[1, 2, 3]), status(None, &[1, 2])];
        let membership = Membership::newest(&statuses).expect("both have members");
        assert!(
            membership.members.contains_key(&NodeId(3)) && membership.left_out.contains(&NodeId(3))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_survey_waits_for_members_but_not_for_removed_nodes() {
        let started_at = Instant::now();
        let fetch_status = |node: NodeId| async move {
            sleep(Duration::from_secs(node.0.into())).await;
            let members =
                json!({ "index": 7, "settled": true, "voters": [{ "node": 1 }, { "node": 2 }] });
            Ok(replica_status(&json!({ "node": node.0, "leader": 1, "members": members })))
        };
        let nodes = (1..=3).map(NodeId).collect();
        assert!(Survey::default().query_each(nodes, fetch_status).await.is_some());
        assert_eq!(started_at.elapsed().as_secs(), 2);
    }

    /// Otherwise no node could be added to a cluster with a one-second round trip.
    #[tokio::test]
    async fn far_nodes_are_asked_again_once_they_are_connected() {
        let (mut survey, queried_nodes) = (Survey::default(), RefCell::new(BTreeSet::new()));
        let fetch_status = |node: NodeId| {
            let is_first_query = queried_nodes.borrow_mut().insert(node);
            std::future::ready(match is_first_query || node == NodeId(2) {
                true => Err(CallError::Timeout),
                false => Ok(replica_status(
                    &json!({ "members": { "index": 7, "voters": [{ "node": 3 }] } }),
                )),
            })
        };
        let membership = survey.query_each((1..=3).map(NodeId).collect(), fetch_status).await;
        assert_eq!(membership.map(|membership| membership.index), Some(Index(7)));
        assert_eq!(survey.unresponsive_nodes, [NodeId(2)].into(), "it is down");
    }

    /// Regression test: right after the nodes started, `members --add` failed as if the cluster
    /// were down.
    #[tokio::test(start_paused = true)]
    async fn the_survey_waits_for_a_starting_group() {
        let (started_at, nodes) = (Instant::now(), [1, 2].map(NodeId));
        let starts_after = |delay: Duration| {
            move |_| {
                std::future::ready(match started_at.elapsed() < delay {
                    true => Err(CallError::Denied("no replica of this group".into())),
                    false => Ok(replica_status(
                        &json!({ "members": { "index": 7, "voters": [{ "node": 1 }] } }),
                    )),
                })
            }
        };
        let mut survey = Survey::default();
        let quick_start = survey.poll_until_reported(&nodes, starts_after(Duration::from_secs(1)));
        assert!(quick_start.await.is_some());
        let no_start = survey.poll_until_reported(&nodes, starts_after(Duration::MAX));
        assert!(no_start.await.is_none());
        let polled_at = Instant::now();
        let always_times_out = |_| std::future::ready(Err(CallError::Timeout));
        assert!(survey.poll_until_reported(&nodes, always_times_out).await.is_none());
        assert_eq!(polled_at.elapsed(), Duration::ZERO);
    }

    /// Otherwise the node would cost seconds for each of thousands of groups.
    #[tokio::test]
    async fn a_node_that_is_down_is_asked_about_one_group_only() {
        let (mut survey, queries) = (Survey::default(), RefCell::new(Vec::new()));
        for group in 1..=3_u64 {
            let fetch_status = |node: NodeId| {
                queries.borrow_mut().push((group, node.0));
                std::future::ready(match node.0 {
                    1 => Err(CallError::Denied("no replica of this group".into())),
                    2 => Err(CallError::Timeout),
                    _ => Ok(replica_status(
                        &json!({ "members": { "index": group, "voters": [{ "node": 3 }] } }),
                    )),
                })
            };
            let membership = survey.query_each((1..=3).map(NodeId).collect(), fetch_status).await;
            assert_eq!(membership.map(|membership| membership.index), Some(Index(group)));
        }
        let queries = queries.into_inner();
        assert_eq!(queries, [(1, 1), (1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 3)]);
    }
}
