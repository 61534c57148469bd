//! Finds group leaders, places them on the same nodes in every run, and counts elections.

use super::nodes::Nodes;
use crate::node::config::{group_ids, preferred_leader};
use consensus_core::{GroupId, NodeId, runtime::Management as _, service::Manage};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::task::JoinSet;

/// Time limit for one transfer of leadership, without the slack of the links.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl Nodes {
    /// The leader or coordinator, from the first node that knows it. With several groups: the node that leads most.
    pub(crate) async fn leader(&self) -> Option<NodeId> {
        let leaders = self.leaders().await;
        let mut group_count_by_leader = BTreeMap::<_, usize>::new();
        for leader in leaders.into_values() {
            *group_count_by_leader.entry(leader).or_default() += 1;
        }
        let busiest_leader =
            group_count_by_leader.into_iter().rev().max_by_key(|(_, count)| *count);
        busiest_leader.map(|(leader, _)| leader)
    }

    /// The leader of each group, from the first node that knows it.
    pub(crate) async fn leaders(&self) -> BTreeMap<u32, NodeId> {
        let mut leaders = BTreeMap::new();
        // Skip paused nodes: they do not respond, which would delay the next fault.
        let (mut responsive_nodes, paused_nodes) = (self.running_nodes(), self.paused_nodes());
        responsive_nodes.retain(|node| !paused_nodes.contains(node));
        for node in responsive_nodes {
            let Some(inspection) = self.inspect(node).await else {
                continue;
            };
            let groups = inspection.groups();
            for group in &groups {
                if let Some(leader) = group.leader {
                    leaders.entry(group.group).or_insert(NodeId(leader));
                }
            }
            if leaders.len() == groups.len() {
                break;
            }
        }
        leaders
    }

    /// The highest election round that any node knows, per group. Omits groups that do not report
    /// one: those without elections, and shards.
    pub(crate) async fn election_rounds(&self, group_count: u32) -> ElectionRounds {
        if group_count > COUNTED_GROUPS_MAX {
            return ElectionRounds::new();
        }
        let mut requests = JoinSet::new();
        for node in self.running_nodes() {
            let operator = Arc::clone(self.operator());
            requests.spawn(async move {
                let mut rounds = Vec::new();
                for group in group_ids(group_count) {
                    // A slow leader may not respond, but the other nodes know the rounds.
                    let Ok(status) = operator.group(group).status(node, TRANSFER_TIMEOUT).await
                    else {
                        break;
                    };
                    let round = status.log().and_then(|log| parse_election_round(&log.epoch));
                    rounds.extend(round.map(|round| (group, round)));
                }
                rounds
            });
        }
        let mut highest_rounds = ElectionRounds::new();
        for (group, round) in requests.join_all().await.into_iter().flatten() {
            let highest_round = highest_rounds.entry(group).or_default();
            *highest_round = round.max(*highest_round);
        }
        highest_rounds
    }

    /// Moves each group's leadership to the same node in every run. A single group is led by node
    /// 1, because with uneven links the leader's location determines the latency. Several groups
    /// would move to their preferred nodes by themselves, but only after ten seconds, which is
    /// longer than most runs; their final placement is printed.
    pub(crate) async fn spread_leaders(&self, group_count: u32, node_count: u16) {
        let nodes: Vec<_> = (1..=node_count).map(NodeId).collect();
        let mut transfers = JoinSet::new();
        for group in group_ids(group_count) {
            let group_client = self.operator().group(group);
            let (target, timeout) =
                (preferred_leader(group, &nodes), TRANSFER_TIMEOUT + self.slack());
            // A failed transfer is harmless: the group still has a leader.
            transfers.spawn(async move {
                group_client.transfer_leadership(target, timeout).await.is_ok()
            });
        }
        transfers.join_all().await;
        if group_count == 1 {
            // A Multi-Paxos node that has granted a lease rejects a transfer to itself as busy. Only
            // the leader can end that lease early.
            if let Some(leader) = self.leader().await.filter(|leader| *leader != nodes[0]) {
                let (transfer, timeout) =
                    (Manage::Transfer(Some(nodes[0])), TRANSFER_TIMEOUT + self.slack());
                let _ = self.operator().manage_at(leader, transfer, timeout).await;
            }
            return;
        }
        let leaders = self.leaders().await;
        let describe_node = |node: &NodeId| {
            let count = leaders.values().filter(|leader| *leader == node).count();
            format!("node {node} leads {count}")
        };
        let descriptions: Vec<_> = nodes.iter().map(describe_node).collect();
        crate::output::eshowln!("{group_count} groups: {}", descriptions.join(", "));
    }
}

/// With more groups, elections are not counted: the queries would cost more than the operations.
const COUNTED_GROUPS_MAX: u32 = 100;

/// The round of the last election in each group.
pub(crate) type ElectionRounds = BTreeMap<GroupId, u64>;

/// The number of elections in all groups between two samples. `None` if either lacks a group's
/// round.
pub(crate) fn count_elections(
    group_count: u32,
    before: &ElectionRounds,
    after: &ElectionRounds,
) -> Option<u64> {
    let elections_in = |group| Some(after.get(&group)?.saturating_sub(*before.get(&group)?));
    group_ids(group_count).map(elections_in).sum()
}

/// A warning if a single group's leader is not node 1, as in other runs.
pub(crate) fn misplaced_leader_warning(leader: Option<NodeId>) -> Option<String> {
    let leader_text = match leader {
        Some(NodeId(1)) => return None,
        Some(leader) => format!("node {leader} led"),
        None => "the leader was unknown".to_owned(),
    };
    Some(format!(
        "leader: {leader_text} when measuring began, and in other runs node 1; on uneven links that changes the latency"
    ))
}

/// The round in the epoch of a node's log: a term of Raft, or the first number of a ballot.
fn parse_election_round(epoch: &str) -> Option<u64> {
    let digits = epoch.split(|character: char| !character.is_ascii_digit()).next();
    digits?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_round_is_parsed_from_a_term_or_ballot() {
        for (epoch, expected) in [("12", Some(12)), ("7.2", Some(7)), ("7.2.3", Some(7))] {
            assert_eq!(parse_election_round(epoch), expected, "{epoch}");
        }
        assert_eq!(parse_election_round(""), None);
    }

    #[test]
    fn the_elections_of_all_groups_are_counted_or_none() {
        let rounds = |rounds: [u64; 3]| group_ids(3).zip(rounds).collect::<ElectionRounds>();
        let (before, mut after) = (rounds([1, 4, 2]), rounds([1, 5, 4]));
        assert_eq!(count_elections(3, &before, &after), Some(3));
        after.remove(&GroupId(2));
        assert_eq!(count_elections(3, &before, &after), None);
        let empty_rounds = ElectionRounds::new();
        assert_eq!(count_elections(1, &empty_rounds, &empty_rounds), None);
    }

    #[test]
    fn misplaced_leader_is_named_in_the_warning() {
        assert_eq!(misplaced_leader_warning(Some(NodeId(1))), None);
        let message_for = |leader| misplaced_leader_warning(leader).expect("it is elsewhere");
        assert!(message_for(Some(NodeId(3))).starts_with("leader: node 3 led when"));
        assert!(message_for(None).starts_with("leader: the leader was unknown"));
    }
}
