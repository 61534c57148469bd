//! `consensus-node inspect`: shows every node of a running cluster.

use super::{
    membership::{StatusResult, ask, ask_all, newest, typed},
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
    let (found, members) = reach::run(async {
        let client = reach::client_to(&flags.nodes)?;
        let mut found = ask_all(&client, client.nodes()).await;
        // The file lists only the initial members. Learn of later ones from the nodes that
        // responded.
        let mut joined = Vec::new();
        for (node, address) in members(&client, &found).await.addresses {
            if let Some(address) = address
                && !found.contains_key(&node)
            {
                client.set_host(node, address);
                joined.push(node);
            }
        }
        found.extend(ask_all(&client, joined).await);
        let members = members(&client, &found).await;
        Ok((found, members))
    })?;
    let leaderless = leaderless(found.values().flatten());
    let (mut all, mut responded, mut is_whole) = (Map::new(), 0, leaderless.is_none());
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
    for (node, response) in found {
        let seen = match response {
            Ok(seen) => {
                responded += 1;
                table.add_row(row(&seen, members.problem(node)));
                with_vote(seen, members.votes(node))
            }
            // An initial member that was removed and stopped.
            Err(_) if members.excludes(node) => continue,
            Err(error) => {
                crate::output::eshowln!("problem: node {node}: {error}");
                is_whole = false;
                Value::Null
            }
        };
        all.insert(node.to_string(), seen);
    }
    if responded == 0 {
        return Err(refusal("no node answers"));
    }
    if let Some(leaderless) = leaderless {
        crate::output::eshowln!("problem: {leaderless}");
    }
    if flags.json {
        crate::output::showln!("{}", Value::Object(all));
    } else {
        crate::output::showln!("{table}");
    }
    Ok(if is_whole { DONE } else { FAILED })
}

/// The members of the group, or of all groups together.
struct Members {
    addresses: BTreeMap<NodeId, Option<HostAddress>>,
    /// For each node, the number of groups in which it is a learner.
    learner_in: BTreeMap<NodeId, usize>,
    /// For each node, the number of groups that list it as a voter although it does not
    /// participate, because a `--rejoin` was interrupted before it reached them.
    left_out: BTreeMap<NodeId, usize>,
    groups: usize,
    /// Whether every group has reported its members. Only then is an unlisted node known not to be
    /// a member.
    is_whole: bool,
}

impl Members {
    fn of(memberships: Vec<Membership>, is_whole: bool) -> Self {
        let (groups, mut learner_in) = (memberships.len(), BTreeMap::new());
        let mut left_out = BTreeMap::new();
        for group in &memberships {
            let votes = |node: &&NodeId| group.members.get(*node).is_some_and(|known| known.votes);
            for node in group.left_out.iter().filter(votes) {
                *left_out.entry(*node).or_default() += 1;
            }
        }
        let members = memberships.into_iter().flat_map(|one| one.members);
        let addresses = members.map(|(node, known)| {
            if !known.votes {
                *learner_in.entry(node).or_default() += 1;
            }
            (node, known.address)
        });
        Self {
            addresses: addresses.collect(),
            learner_in,
            left_out,
            groups,
            is_whole,
        }
    }

    fn excludes(&self, node: NodeId) -> bool {
        self.is_whole && !self.addresses.contains_key(&node)
    }

    /// Whether a node votes in all of its groups. `None` if unknown.
    fn votes(&self, node: NodeId) -> Option<bool> {
        match self.addresses.contains_key(&node) {
            true => {
                Some(!self.learner_in.contains_key(&node) && !self.left_out.contains_key(&node))
            }
            false => self.is_whole.then_some(false),
        }
    }

    /// The action that a running node still needs, if any. A non-voter looks like any other
    /// follower, but leaves the group with less fault tolerance than expected.
    fn problem(&self, node: NodeId) -> Option<String> {
        if self.excludes(node) {
            return Some("no member: stop it".to_owned());
        }
        let [learner_in, left_out] = [&self.learner_in, &self.left_out]
            .map(|all| all.get(&node).copied().unwrap_or_default());
        let place = match self.groups {
            1 => String::new(),
            groups => format!(" in {} of {groups} groups", learner_in + left_out),
        };
        match (learner_in, left_out) {
            (0, 0) => None,
            (_, 0) => Some(format!("does not vote{place}: members --promote {node}")),
            _ => Some(format!(
                "does not vote{place}: stop it, and repeat node --rejoin"
            )),
        }
    }
}

async fn members(client: &Client, found: &BTreeMap<NodeId, StatusResult>) -> Members {
    let mut groups = BTreeMap::<GroupId, Hosts>::new();
    for (node, seen) in found {
        let host = seen.as_ref().ok().and_then(|status| typed(status)?.host);
        for group in host.into_iter().flat_map(|host| host.groups) {
            let (hosts, leader) = (
                groups.entry(GroupId(group.group)).or_default(),
                group.leader,
            );
            hosts.leader = hosts.leader.or(leader.map(NodeId));
            if group.state == "running" {
                hosts.others.push(*node);
                if leader.is_none() {
                    hosts.leaderless.push(*node);
                }
            }
        }
    }
    let mut memberships = vec![];
    let is_whole = if groups.is_empty() {
        memberships.extend(newest(found.values().flatten()));
        !memberships.is_empty()
    } else {
        // There may be thousands of groups, so query them concurrently.
        let mut asked = JoinSet::new();
        for (group, mut hosts) in groups {
            let is_down = |node: &NodeId| matches!(found.get(node), Some(Err(_)));
            hosts.leader = hosts.leader.filter(|leader| !is_down(leader));
            let group = client.group(group);
            asked.spawn(async move { hosts.members(&group).await });
        }
        let seen = asked.join_all().await;
        let is_whole = seen.iter().all(|(_, is_newest)| *is_newest);
        memberships.extend(seen.into_iter().filter_map(|(members, _)| members));
        is_whole
    };
    Members::of(memberships, is_whole)
}

/// The nodes that can report a group's members.
#[derive(Default)]
struct Hosts {
    leader: Option<NodeId>,
    /// The nodes that run a replica of the group.
    others: Vec<NodeId>,
    /// Those among them that know no leader.
    leaderless: Vec<NodeId>,
}

impl Hosts {
    /// The membership, and whether it is known to be current, which only the leader's is.
    async fn members(&self, group: &Client) -> (Option<Membership>, bool) {
        if let Some(leader) = self.leader
            && let Some(mut seen) = newest(&ask(group, leader).await)
        {
            for node in &self.leaderless {
                let status = ask(group, *node).await;
                let is_left_out = status
                    .iter()
                    .filter_map(typed)
                    .any(|status| status.is_left_out());
                seen.left_out.extend(is_left_out.then_some(*node));
            }
            return (Some(seen), true);
        }
        let mut seen = Vec::new();
        for node in &self.others {
            seen.extend(ask(group, *node).await);
        }
        (newest(&seen), false)
    }
}

/// Reports groups for which no responding node knows a leader. Protocols without a log need no
/// leader.
fn leaderless<'a>(seen: impl Iterator<Item = &'a Value>) -> Option<String> {
    let mut led = BTreeMap::<_, bool>::new();
    for status in seen {
        let several = status["groups"].as_array().into_iter().flatten();
        let several = several.filter(|group| group["state"] != "stopped");
        let one = Some(status).filter(|status| !status["log"].is_null());
        for group in several.chain(one) {
            *led.entry(group["group"].as_u64()).or_default() |= group["leader"].is_u64();
        }
    }
    let leaderless = led.values().filter(|is_led| !**is_led).count();
    match (leaderless, led.len()) {
        (0, _) => None,
        (_, 1) => Some("no node leads".to_owned()),
        (leaderless, groups) => Some(format!("no node leads {leaderless} of {groups} groups")),
    }
}

/// A node's status for `--json`, with a field that says whether it votes.
fn with_vote(mut seen: Value, votes: Option<bool>) -> Value {
    // Until the node has read its log, it is unknown whether the group has readmitted its disk.
    let is_unread = seen["members"].is_null() && !seen["log"].is_null();
    let votes = votes.filter(|votes| !(*votes && is_unread));
    if let (Some(fields), Some(votes)) = (seen.as_object_mut(), votes) {
        fields.insert("votes".to_owned(), votes.into());
    }
    seen
}

fn row(seen: &Value, problem: Option<String>) -> [String; 9] {
    let log = |name: &str| match &seen["log"][name] {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        value => value.to_string(),
    };
    // A node with several groups has a role in each.
    let groups = seen["groups"].as_array();
    let led = groups.map(|groups| {
        let led = groups
            .iter()
            .filter(|group| group["leader"] == seen["node"]);
        format!("leads {} of {}", led.count(), groups.len())
    });
    let connected = seen["connected"].as_array().map_or(0, Vec::len);
    let days = seen["certificate_expires_seconds"]
        .as_u64()
        .unwrap_or_default()
        / (24 * 3600);
    let disk = (seen["disk_full"] == true).then(|| "disk full".to_owned());
    let waited = seen["counts"]["disk_waiting_ns"]
        .as_u64()
        .map(std::time::Duration::from_nanos);
    let hung = waited.filter(|waited| waited.as_secs() >= DISK_HANGS_AFTER_SECONDS);
    let disk = disk.or(hung.map(|waited| format!("disk hangs for {} s", waited.as_secs())));
    let list = |field: &str| seen[field].as_array().into_iter().flatten();
    let differences = list("settings_differ").filter_map(|text| Some(text.as_str()?.to_owned()));
    let awaited = list("bootstrap_awaits").map(|node| format!("blank disk, waits for node {node}"));
    let problems = disk.into_iter().chain(differences).chain(awaited);
    let problems: Vec<_> = problems.chain(problem).collect();
    [
        seen["node"].to_string(),
        led.unwrap_or_else(|| log("role")),
        log("epoch"),
        log("last"),
        log("commit"),
        log("applied"),
        connected.to_string(),
        format!("{days} days"),
        problems.join("; "),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn members(learners: &Value) -> Membership {
        let status = json!({ "node": 1, "algorithm": "raft", "members": {
            "index": 9, "voters": [{ "node": 1 }, { "node": 2 }], "learners": learners,
        } });
        newest([&status]).expect("it has members")
    }

    /// This happens after `members --add` without `--promote`, and after an interrupted `--rejoin`:
    /// two of three nodes are running, yet writes fail.
    #[test]
    fn a_member_that_does_not_vote_is_no_healthy_follower() {
        let (with, without) = (json!([{ "node": 4 }]), json!([]));
        let one = Members::of(vec![members(&with)], true);
        let problem = one.problem(NodeId(4)).unwrap_or_default();
        assert_eq!(problem, "does not vote: members --promote 4");
        let hangs = json!({ "counts": { "disk_waiting_ns": 56_000_000_000_u64 } });
        assert_eq!(row(&hangs, None)[8], "disk hangs for 56 s");
        let follows = json!({ "node": 4, "log": { "role": "follower" }, "disk_full": true });
        let row = row(&follows, Some(problem));
        assert!(row[8].starts_with("disk full; does not vote"), "{row:?}");
        assert_eq!(with_vote(follows, one.votes(NodeId(4)))["votes"], false);
        assert_eq!(
            (one.problem(NodeId(1)), one.votes(NodeId(1))),
            (None, Some(true))
        );
        let vote = |seen: Value| with_vote(seen, one.votes(NodeId(1)))["votes"].take();
        let starts = json!({ "node": 1, "log": { "role": "follower" }, "members": null });
        assert_eq!(vote(starts), Value::Null, "its disk may be another one");
        let hosts = json!({ "node": 1, "log": null, "groups": [] });
        assert_eq!(vote(hosts), true);

        let two = Members::of(vec![members(&with), members(&without)], true);
        let problem = two.problem(NodeId(4)).unwrap_or_default();
        assert!(
            problem.starts_with("does not vote in 1 of 2 groups"),
            "{problem}"
        );
        assert_eq!(Members::of(vec![], false).votes(NodeId(4)), None);

        // `--rejoin` was interrupted before the second group, which still lists the lost disk.
        let first = json!({ "node": 1, "algorithm": "raft", "members": {
            "index": 12, "voters": [{ "node": 1 }], "learners": [{ "node": 2 }],
        } });
        let first = newest([&first]).expect("it has members");
        let mut second = members(&without);
        second.left_out.extend([NodeId(2)]);
        let rejoins = Members::of(vec![first, second], true);
        let problem = rejoins.problem(NodeId(2)).unwrap_or_default();
        assert!(
            problem.contains("in 2 of 2 groups") && problem.contains("--rejoin"),
            "{problem}"
        );
        assert_eq!(rejoins.votes(NodeId(2)), Some(false));
    }

    #[test]
    fn a_cluster_without_a_leader_is_no_healthy_one() {
        let knows = |leader: Option<u16>| json!({ "log": {}, "leader": leader });
        let leaderless = |seen: &[Value]| leaderless(seen.iter()).unwrap_or_default();
        assert_eq!(leaderless(&[knows(None), knows(None)]), "no node leads");
        assert_eq!(leaderless(&[knows(None), knows(Some(2))]), "");
        assert_eq!(
            leaderless(&[json!({ "log": null, "leader": null })]),
            "",
            "Paxos"
        );
        let group = |group: u32, leader: Option<u16>| json!({ "group": group, "leader": leader });
        let host = json!({ "groups": [group(1, Some(1)), group(2, None)] });
        assert_eq!(leaderless(&[host]), "no node leads 1 of 2 groups");
    }
}
