//! `consensus-node inspect`: shows every node of a running cluster.

use super::{
    membership::{StatusResult, newest_membership, parse_status, request_status, request_statuses},
    reach,
};
use crate::{
    exit_status::{DONE, FAILED, refusal},
    flags::InspectFlags,
};
use comfy_table::{Table, presets};
use consensus_core::{GroupId, NodeId};
use net_quic::{Client, HostAddress, membership::Membership};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use tokio::task::JoinSet;

/// The age of a pending write at which a node stops being ready.
const DISK_HANGS_AFTER_SECONDS: u64 = 5;

/// Runs `inspect`.
///
/// # Errors
/// A refusal if no node responds.
pub(crate) fn inspect(flags: &InspectFlags) -> anyhow::Result<u8> {
    let (statuses, members) = reach::run(async {
        let client = reach::client_to(&flags.nodes)?;
        let mut statuses = request_statuses(&client, client.nodes()).await;
        // The file lists only the initial members. Learn of later ones from the nodes that
        // responded.
        let mut added_nodes = Vec::new();
        for (node, address) in fetch_members(&client, &statuses).await.addresses {
            if let Some(address) = address
                && !statuses.contains_key(&node)
            {
                client.set_host(node, address);
                added_nodes.push(node);
            }
        }
        statuses.extend(request_statuses(&client, added_nodes).await);
        let members = fetch_members(&client, &statuses).await;
        Ok((statuses, members))
    })?;
    let leaderless_message = leaderless_problem(statuses.values().flatten());
    let (mut json_statuses, mut response_count, mut is_healthy) =
        (Map::new(), 0, leaderless_message.is_none());
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header([
        "node",
        "role",
        "epoch",
        "last",
        "committed",
        "applied",
        "connected",
        "certificate",
        "",
    ]);
    for (node, response) in statuses {
        let status = match response {
            Ok(status) => {
                response_count += 1;
                table.add_row(table_row(&status, members.problem(node)));
                with_votes_field(status, members.is_voter(node))
            }
            // An initial member that was removed and stopped.
            Err(_) if members.excludes(node) => continue,
            Err(error) => {
                crate::output::eshowln!("problem: node {node}: {error}");
                is_healthy = false;
                Value::Null
            }
        };
        json_statuses.insert(node.to_string(), status);
    }
    if response_count == 0 {
        return Err(refusal("no node answers"));
    }
    if let Some(leaderless_message) = leaderless_message {
        crate::output::eshowln!("problem: {leaderless_message}");
    }
    if flags.json {
        crate::output::showln!("{}", Value::Object(json_statuses));
    } else {
        crate::output::showln!("{table}");
    }
    Ok(if is_healthy { DONE } else { FAILED })
}

/// The members of the group, or of all groups together.
struct Members {
    addresses: BTreeMap<NodeId, Option<HostAddress>>,
    /// For each node, the number of groups in which it is a learner.
    learner_group_counts: BTreeMap<NodeId, usize>,
    /// For each node, the number of groups that list it as a voter although it does not
    /// participate, because a `--rejoin` was interrupted before it reached them.
    inactive_voter_group_counts: BTreeMap<NodeId, usize>,
    group_count: usize,
    /// Whether every group has reported its members. Only then is an unlisted node known not to be
    /// a member.
    is_complete: bool,
}

impl Members {
    fn of(memberships: Vec<Membership>, is_complete: bool) -> Self {
        let (group_count, mut learner_group_counts) = (memberships.len(), BTreeMap::new());
        let mut inactive_voter_group_counts = BTreeMap::new();
        for membership in &memberships {
            let is_voter = |node: &&NodeId| {
                membership
                    .members
                    .get(*node)
                    .is_some_and(|member_info| member_info.votes)
            };
            for node in membership.left_out.iter().filter(is_voter) {
                *inactive_voter_group_counts.entry(*node).or_default() += 1;
            }
        }
        let members = memberships
            .into_iter()
            .flat_map(|membership| membership.members);
        let addresses = members.map(|(node, member_info)| {
            if !member_info.votes {
                *learner_group_counts.entry(node).or_default() += 1;
            }
            (node, member_info.address)
        });
        Self {
            addresses: addresses.collect(),
            learner_group_counts,
            inactive_voter_group_counts,
            group_count,
            is_complete,
        }
    }

    fn excludes(&self, node: NodeId) -> bool {
        self.is_complete && !self.addresses.contains_key(&node)
    }

    /// Whether a node votes in all of its groups. `None` if unknown.
    fn is_voter(&self, node: NodeId) -> Option<bool> {
        match self.addresses.contains_key(&node) {
            true => Some(
                !self.learner_group_counts.contains_key(&node)
                    && !self.inactive_voter_group_counts.contains_key(&node),
            ),
            false => self.is_complete.then_some(false),
        }
    }

    /// The action that a running node still needs, if any. A non-voter looks like any other
    /// follower, but leaves the group with less fault tolerance than expected.
    fn problem(&self, node: NodeId) -> Option<String> {
        if self.excludes(node) {
            return Some("no member: stop it".to_owned());
        }
        let [learner_group_count, inactive_voter_group_count] = [
            &self.learner_group_counts,
            &self.inactive_voter_group_counts,
        ]
        .map(|group_counts| group_counts.get(&node).copied().unwrap_or_default());
        let scope = match self.group_count {
            1 => String::new(),
            group_count => format!(
                " in {} of {group_count} groups",
                learner_group_count + inactive_voter_group_count
            ),
        };
        match (learner_group_count, inactive_voter_group_count) {
            (0, 0) => None,
            (_, 0) => Some(format!("does not vote{scope}: members --promote {node}")),
            _ => Some(format!(
                "does not vote{scope}: stop it, and repeat node --rejoin"
            )),
        }
    }
}

async fn fetch_members(client: &Client, statuses: &BTreeMap<NodeId, StatusResult>) -> Members {
    let mut groups = BTreeMap::<GroupId, GroupHosts>::new();
    for (node, node_status) in statuses {
        let host = node_status
            .as_ref()
            .ok()
            .and_then(|status| parse_status(status)?.host);
        for group_status in host.into_iter().flat_map(|host| host.groups) {
            let (hosts, reported_leader) = (
                groups.entry(GroupId(group_status.group)).or_default(),
                group_status.leader,
            );
            hosts.leader = hosts.leader.or(reported_leader.map(NodeId));
            if group_status.state == "running" {
                hosts.replica_nodes.push(*node);
                if reported_leader.is_none() {
                    hosts.leaderless_nodes.push(*node);
                }
            }
        }
    }
    let mut memberships = vec![];
    let is_complete = if groups.is_empty() {
        memberships.extend(newest_membership(statuses.values().flatten()));
        !memberships.is_empty()
    } else {
        // There may be thousands of groups, so query them concurrently.
        let mut requests = JoinSet::new();
        for (group, mut hosts) in groups {
            let is_down = |node: &NodeId| matches!(statuses.get(node), Some(Err(_)));
            hosts.leader = hosts
                .leader
                .filter(|reported_leader| !is_down(reported_leader));
            let group_client = client.group(group);
            requests.spawn(async move { hosts.fetch_membership(&group_client).await });
        }
        let results = requests.join_all().await;
        let is_complete = results.iter().all(|(_, is_newest)| *is_newest);
        memberships.extend(results.into_iter().filter_map(|(membership, _)| membership));
        is_complete
    };
    Members::of(memberships, is_complete)
}

/// The nodes that can report a group's members.
#[derive(Default)]
struct GroupHosts {
    leader: Option<NodeId>,
    /// The nodes that run a replica of the group.
    replica_nodes: Vec<NodeId>,
    /// Those among them that know no leader.
    leaderless_nodes: Vec<NodeId>,
}

impl GroupHosts {
    /// The membership, and whether it is known to be current, which only the leader's is.
    async fn fetch_membership(&self, group_client: &Client) -> (Option<Membership>, bool) {
        if let Some(leader) = self.leader
            && let Some(mut membership) =
                newest_membership(&request_status(group_client, leader).await)
        {
            for node in &self.leaderless_nodes {
                let status = request_status(group_client, *node).await;
                let is_left_out = status
                    .iter()
                    .filter_map(parse_status)
                    .any(|status| status.is_left_out());
                membership.left_out.extend(is_left_out.then_some(*node));
            }
            return (Some(membership), true);
        }
        let mut statuses = Vec::new();
        for node in &self.replica_nodes {
            statuses.extend(request_status(group_client, *node).await);
        }
        (newest_membership(&statuses), false)
    }
}

/// Reports groups for which no responding node knows a leader. Protocols without a log need no
/// leader.
fn leaderless_problem<'a>(statuses: impl Iterator<Item = &'a Value>) -> Option<String> {
    let mut has_leader = BTreeMap::<_, bool>::new();
    for status in statuses {
        let hosted_groups = status["groups"].as_array().into_iter().flatten();
        let hosted_groups = hosted_groups.filter(|group_status| group_status["state"] != "stopped");
        let single_group = Some(status).filter(|status| !status["log"].is_null());
        for group_status in hosted_groups.chain(single_group) {
            *has_leader
                .entry(group_status["group"].as_u64())
                .or_default() |= group_status["leader"].is_u64();
        }
    }
    let leaderless_count = has_leader.values().filter(|is_known| !**is_known).count();
    match (leaderless_count, has_leader.len()) {
        (0, _) => None,
        (_, 1) => Some("no node leads".to_owned()),
        (leaderless_count, group_count) => Some(format!(
            "no node leads {leaderless_count} of {group_count} groups"
        )),
    }
}

/// A node's status for `--json`, with a field that says whether it votes.
fn with_votes_field(mut status: Value, is_voter: Option<bool>) -> Value {
    // Until the node has read its log, it is unknown whether the group has readmitted its disk.
    let is_log_unread = status["members"].is_null() && !status["log"].is_null();
    let is_voter = is_voter.filter(|is_voter| !(*is_voter && is_log_unread));
    if let (Some(fields), Some(is_voter)) = (status.as_object_mut(), is_voter) {
        fields.insert("votes".to_owned(), is_voter.into());
    }
    status
}

fn table_row(status: &Value, problem: Option<String>) -> [String; 9] {
    let log_field = |name: &str| match &status["log"][name] {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        value => value.to_string(),
    };
    // A node with several groups has a role in each.
    let groups = status["groups"].as_array();
    let leadership_summary = groups.map(|groups| {
        let led_groups = groups
            .iter()
            .filter(|group| group["leader"] == status["node"]);
        format!("leads {} of {}", led_groups.count(), groups.len())
    });
    let connection_count = status["connected"].as_array().map_or(0, Vec::len);
    let certificate_days_left = status["certificate_expires_seconds"]
        .as_u64()
        .unwrap_or_default()
        / (24 * 3600);
    let disk_problem = (status["disk_full"] == true).then(|| "disk full".to_owned());
    let disk_wait = status["counts"]["disk_waiting_ns"]
        .as_u64()
        .map(std::time::Duration::from_nanos);
    let hang_duration =
        disk_wait.filter(|disk_wait| disk_wait.as_secs() >= DISK_HANGS_AFTER_SECONDS);
    let disk_problem = disk_problem
        .or(hang_duration.map(|disk_wait| format!("disk hangs for {} s", disk_wait.as_secs())));
    let array_items = |field: &str| status[field].as_array().into_iter().flatten();
    let differences =
        array_items("settings_differ").filter_map(|text| Some(text.as_str()?.to_owned()));
    let bootstrap_notes =
        array_items("bootstrap_awaits").map(|node| format!("blank disk, waits for node {node}"));
    let problems = disk_problem
        .into_iter()
        .chain(differences)
        .chain(bootstrap_notes);
    let problems: Vec<_> = problems.chain(problem).collect();
    [
        status["node"].to_string(),
        leadership_summary.unwrap_or_else(|| log_field("role")),
        log_field("epoch"),
        log_field("last"),
        log_field("commit"),
        log_field("applied"),
        connection_count.to_string(),
        format!("{certificate_days_left} days"),
        problems.join("; "),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn membership_with(learners: &Value) -> Membership {
        let status = json!({ "node": 1, "algorithm": "raft", "members": {
            "index": 9, "voters": [{ "node": 1 }, { "node": 2 }], "learners": learners,
        } });
        newest_membership([&status]).expect("it has members")
    }

    /// This happens after `members --add` without `--promote`, and after an interrupted `--rejoin`:
    /// two of three nodes are running, yet writes fail.
    #[test]
    fn a_non_voting_member_is_reported_as_a_problem() {
        let (with_node_4, without_node_4) = (json!([{ "node": 4 }]), json!([]));
        let single_group = Members::of(vec![membership_with(&with_node_4)], true);
        let problem = single_group.problem(NodeId(4)).unwrap_or_default();
        assert_eq!(problem, "does not vote: members --promote 4");
        let hung_disk = json!({ "counts": { "disk_waiting_ns": 56_000_000_000_u64 } });
        assert_eq!(table_row(&hung_disk, None)[8], "disk hangs for 56 s");
        let follower = json!({ "node": 4, "log": { "role": "follower" }, "disk_full": true });
        let row = table_row(&follower, Some(problem));
        assert!(row[8].starts_with("disk full; does not vote"), "{row:?}");
        assert_eq!(
            with_votes_field(follower, single_group.is_voter(NodeId(4)))["votes"],
            false
        );
        assert_eq!(
            (
                single_group.problem(NodeId(1)),
                single_group.is_voter(NodeId(1))
            ),
            (None, Some(true))
        );
        let votes_field = |status: Value| {
            with_votes_field(status, single_group.is_voter(NodeId(1)))["votes"].take()
        };
        let starting_node = json!({ "node": 1, "log": { "role": "follower" }, "members": null });
        assert_eq!(
            votes_field(starting_node),
            Value::Null,
            "its disk may be another one"
        );
        let host_status = json!({ "node": 1, "log": null, "groups": [] });
        assert_eq!(votes_field(host_status), true);

        let two_groups = Members::of(
            vec![
                membership_with(&with_node_4),
                membership_with(&without_node_4),
            ],
            true,
        );
        let problem = two_groups.problem(NodeId(4)).unwrap_or_default();
        assert!(
            problem.starts_with("does not vote in 1 of 2 groups"),
            "{problem}"
        );
        assert_eq!(Members::of(vec![], false).is_voter(NodeId(4)), None);

        // `--rejoin` was interrupted before the second group, which still lists the lost disk.
        let first_group = json!({ "node": 1, "algorithm": "raft", "members": {
            "index": 12, "voters": [{ "node": 1 }], "learners": [{ "node": 2 }],
        } });
        let first_group = newest_membership([&first_group]).expect("it has members");
        let mut second_group = membership_with(&without_node_4);
        second_group.left_out.extend([NodeId(2)]);
        let with_rejoining_node = Members::of(vec![first_group, second_group], true);
        let problem = with_rejoining_node.problem(NodeId(2)).unwrap_or_default();
        assert!(
            problem.contains("in 2 of 2 groups") && problem.contains("--rejoin"),
            "{problem}"
        );
        assert_eq!(with_rejoining_node.is_voter(NodeId(2)), Some(false));
    }

    #[test]
    fn a_cluster_without_a_leader_is_unhealthy() {
        let status_with_leader = |leader: Option<u16>| json!({ "log": {}, "leader": leader });
        let problem_for =
            |statuses: &[Value]| leaderless_problem(statuses.iter()).unwrap_or_default();
        assert_eq!(
            problem_for(&[status_with_leader(None), status_with_leader(None)]),
            "no node leads"
        );
        assert_eq!(
            problem_for(&[status_with_leader(None), status_with_leader(Some(2))]),
            ""
        );
        assert_eq!(
            problem_for(&[json!({ "log": null, "leader": null })]),
            "",
            "Paxos"
        );
        let group = |group: u32, leader: Option<u16>| json!({ "group": group, "leader": leader });
        let host_status = json!({ "groups": [group(1, Some(1)), group(2, None)] });
        assert_eq!(problem_for(&[host_status]), "no node leads 1 of 2 groups");
    }
}
