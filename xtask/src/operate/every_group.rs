//! A change of members, made in every group that a cluster's nodes have.

use super::membership::{Membership, Survey, why_unled};
use anyhow::Context as _;
use consensus_core::{
    GroupId, Index, NodeId,
    contract::replicated_log::{Member, MemberChange},
    runtime::{ManageError, Management as _, until_known},
};
use net_quic::{Client, HostAddress};
use std::{fmt, time::Duration};
use tokio::time::{Instant, sleep};

/// Before a change is asked for again that was refused for now.
const PAUSE: Duration = Duration::from_millis(20);

/// A membership change of one node.
#[derive(Clone)]
pub(crate) enum Change {
    /// It follows, and does not vote yet.
    Add(Member),
    /// The same, for a member whose disk was lost.
    Readmit(Member),
    /// It votes.
    Promote(NodeId),
    /// It is no member.
    Remove(NodeId),
    /// Others reach it at another address.
    Move(NodeId, HostAddress),
}

impl Change {
    async fn make(&self, group: &Client, within: Duration) -> Result<Index, ManageError> {
        match self {
            Self::Add(member) => group.add_learner(member.clone(), within).await,
            Self::Readmit(member) => group.readmit(member.clone(), within).await,
            Self::Promote(node) => group.promote(*node, within).await,
            Self::Remove(node) => group.remove(*node, within).await,
            Self::Move(node, to) => readdress(group, *node, to, within).await,
        }
    }

    /// Makes it again when the answer is lost.
    async fn insist(
        &self,
        client: &Client,
        id: GroupId,
        within: Duration,
    ) -> Result<Index, ManageError> {
        let (group, mut attempts) = (client.group(id), 0);
        // A node that never was a member is as absent as one that was removed.
        let mut may_be_a_slip = matches!(self, Self::Remove(_));
        let attempt = |left| {
            attempts += 1;
            may_be_a_slip &= !client
                .nodes()
                .any(|known| matches!(self, Self::Remove(node) if *node == known));
            self.make(&group, left)
        };
        let answer = until_known(within, attempt).await;
        if attempts == 1 || answer != Err(ManageError::Impossible) {
            return answer;
        }
        match Survey::default().members(client, id).await {
            _ if may_be_a_slip => Err(ManageError::Unknown),
            Some(seen) if self.is_made(&seen) && !self.is_void(&seen) => Ok(seen.index),
            Some(seen) if self.obstacle(&seen).is_some() => answer,
            // The nodes that have answered may lag.
            _ => Err(ManageError::Unknown),
        }
    }

    /// Whether a group is as this would make it.
    fn is_made(&self, group: &Membership) -> bool {
        match self {
            Self::Add(member) | Self::Readmit(member) => {
                let known = group.members.get(&member.node);
                known.is_some_and(|known| known.disk == Some(member.disk.to_string()))
            }
            Self::Promote(node) => group.members.get(node).is_some_and(|known| known.votes),
            Self::Remove(node) => !group.members.contains_key(node),
            Self::Move(node, to) => {
                let known = group.members.get(node);
                known.is_some_and(|known| known.address.as_ref() == Some(to))
            }
        }
    }

    /// Whether it lets a node vote that has lost its disk, and that the group has not readmitted yet.
    fn is_void(&self, group: &Membership) -> bool {
        matches!(self, Self::Promote(node) if group.left_out.contains(node))
    }

    /// Why a group with these members cannot be changed so. None when they do not tell.
    fn obstacle(&self, group: &Membership) -> Option<String> {
        let (node, is_new) = match self {
            Self::Add(member) => (member.node, true),
            Self::Readmit(member) => (member.node, false),
            Self::Promote(node) | Self::Remove(node) | Self::Move(node, _) => (*node, false),
        };
        let voters = group.members.values().filter(|known| known.votes).count();
        match group.members.get(&node) {
            Some(_) if self.is_void(group) => Some(format!(
                "node {node} has lost its disk, and does not vote before the group has readmitted it: stop it, and repeat \
                 `node --rejoin`"
            )),
            Some(_) if is_new => Some(format!("another member is node {node}")),
            None if !is_new => Some(not_a_member(node)),
            Some(known) if known.votes && voters == 1 => Some(format!("only node {node} votes")),
            _ => None,
        }
    }
}

fn not_a_member(node: NodeId) -> String {
    format!("node {node} is no member")
}

/// Why a group was not changed, in an operator's words: those of [`ManageError`] are for programs that ask one node.
#[derive(Debug)]
struct NotDone {
    answer: ManageError,
    why: String,
}

impl fmt::Display for NotDone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl std::error::Error for NotDone {}

/// The error for an answer of a group, and for what its members tell about it.
async fn not_done(group: &Client, answer: ManageError, told: Option<String>) -> anyhow::Error {
    let why = match (told, answer) {
        (Some(told), _) => told,
        (None, ManageError::NotLeader(_)) => why_unled(group).await,
        (None, ManageError::NotCaughtUp(node)) => {
            format!("node {node} does not run, or has not caught up yet")
        }
        (None, other) => other.to_string(),
    };
    anyhow::Error::new(NotDone { answer, why })
}

/// Transfers the leadership of one group: to a node, or to the most advanced one. Returns the node that leads.
///
/// # Errors
/// When it does not lead, in an operator's words.
pub(super) async fn lead(
    client: &Client,
    id: GroupId,
    to: Option<NodeId>,
    within: Duration,
) -> anyhow::Result<NodeId> {
    let group = client.group(id);
    let answer = match group.transfer_leadership(to, within).await {
        Ok(leader) => return Ok(leader),
        Err(answer) => answer,
    };
    let told = match (answer, to) {
        (ManageError::Impossible, Some(to)) => {
            let seen = Survey::default().members(client, id).await;
            seen.and_then(|seen| cannot_lead(&seen, to))
        }
        _ => None,
    };
    Err(not_done(&group, answer, told).await)
}

fn cannot_lead(group: &Membership, node: NodeId) -> Option<String> {
    match group.members.get(&node) {
        None => Some(not_a_member(node)),
        Some(known) if !known.votes => Some(format!(
            "node {node} does not vote yet: first `members --promote {node}`"
        )),
        Some(_) => None,
    }
}

/// Writes a member's address into the group's log. Asks again while another change is under way.
async fn readdress(
    group: &Client,
    node: NodeId,
    to: &HostAddress,
    within: Duration,
) -> Result<Index, ManageError> {
    let until = Instant::now() + within;
    loop {
        let changes = vec![MemberChange::SetContext(node, to.to_string().into())];
        let left = until.saturating_duration_since(Instant::now());
        match group.change_members(changes, left).await {
            Err(error) if error.is_passing() && Instant::now() + PAUSE < until => {
                sleep(PAUSE).await;
            }
            ended => return ended,
        }
    }
}

/// Makes a change in one group after another; returns the last log entry that holds it. Groups where it was made before are
/// left as they are, so a command that was cut off can be repeated. Only a removal of which nothing is left to do fails.
///
/// # Errors
/// What the first group answered that was not changed, in an operator's words, and with its number if there are several. See
/// [`answer`].
pub(crate) async fn ensure_in_each(
    client: &Client,
    groups: &[GroupId],
    change: &Change,
    within: Duration,
) -> anyhow::Result<Index> {
    let (mut last, mut survey) = (Index::ZERO, Survey::default());
    let mut is_changed = false;
    for id in groups {
        let group = client.group(*id);
        let answer = match change.insist(client, *id, within).await {
            Ok(index) => {
                (last, is_changed) = (index, true);
                continue;
            }
            Err(answer) => answer,
        };
        // Impossible because it was made, or because it cannot be: only the members tell.
        let seen = match answer {
            ManageError::Impossible => survey.members(client, *id).await,
            _ => None,
        };
        let told = match seen {
            Some(seen) if change.is_made(&seen) && !change.is_void(&seen) => {
                last = seen.index;
                continue;
            }
            seen => seen.and_then(|seen| change.obstacle(&seen)),
        };
        let error = not_done(&group, answer, told).await;
        return Err(match groups {
            [_] => error,
            _ => error.context(format!("group {}", id.0)),
        });
    }
    match change {
        // The number may be a slip, and the node that was meant still belongs to all.
        Change::Remove(node) if !is_changed => Err(anyhow::Error::new(NotDone {
            answer: ManageError::Impossible,
            why: match groups {
                [_] => not_a_member(*node),
                _ => format!("node {node} belongs to no group"),
            },
        })),
        _ => Ok(last),
    }
}

/// The same for a change that was never made before: with a single group, one that was made fails as impossible.
///
/// # Errors
/// The first [`ManageError`], with its group if there are several.
pub(crate) async fn in_each(
    client: &Client,
    groups: &[GroupId],
    change: &Change,
    within: Duration,
) -> anyhow::Result<Index> {
    match groups {
        [only] => Ok(change.insist(client, *only, within).await?),
        _ => ensure_in_each(client, groups, change, within).await,
    }
}

/// Where a member's groups say that others reach it. It is not asked itself, for it may be down. None when no other node
/// shows an address of it.
pub(crate) async fn known_address(
    client: &Client,
    groups: &[GroupId],
    node: NodeId,
) -> Option<HostAddress> {
    let mut survey = Survey::without(node);
    for group in groups {
        let mut seen = survey.members(client, *group).await?;
        let known = seen.members.remove(&node);
        if let Some(address) = known.and_then(|known| known.address) {
            return Some(address);
        }
    }
    None
}

/// The other voters of a member's groups, and where they are, as far as a log names their addresses. Empty when no other node
/// shows any.
pub(crate) async fn other_voters(
    client: &Client,
    groups: &[GroupId],
    node: NodeId,
) -> Vec<(NodeId, HostAddress)> {
    let mut survey = Survey::without(node);
    for group in groups {
        let Some(seen) = survey.members(client, *group).await else {
            continue;
        };
        let others = seen.members.into_iter();
        let others = others.filter(|(other, known)| *other != node && known.votes);
        let others = others.filter_map(|(other, known)| Some((other, known.address?)));
        let others: Vec<_> = others.collect();
        if !others.is_empty() {
            return others;
        }
    }
    Vec::new()
}

/// Removes a new member from the groups that have added it. Another node of that number, which has another disk, stays.
///
/// # Errors
/// The first [`ManageError`], or when a group does not show its members.
pub(super) async fn withdraw(
    client: &Client,
    groups: &[GroupId],
    member: Member,
    within: Duration,
) -> anyhow::Result<()> {
    let (node, mut survey) = (member.node, Survey::default());
    let added = Change::Add(member);
    for id in groups {
        let seen = survey.members(client, *id).await;
        let seen = seen.with_context(|| format!("group {} does not show its members", id.0))?;
        if added.is_made(&seen) {
            client.group(*id).remove(node, within).await?;
        }
    }
    Ok(())
}

/// What a group has answered.
pub(super) fn answer(error: &anyhow::Error) -> Option<ManageError> {
    error.downcast_ref::<NotDone>().map(|error| error.answer)
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::DiskId;
    use serde_json::json;
    use std::net::SocketAddr;

    #[test]
    fn what_is_impossible_counts_as_made_only_where_the_members_say_so() {
        let member = |node, disk| Member {
            node: NodeId(node),
            disk: DiskId(disk),
            context: bytes::Bytes::new(),
        };
        let named = |node: u16, disk| {
            let address = format!("127.0.0.1:{}", 4700 + node);
            json!({ "node": node, "disk": DiskId(disk).to_string(), "address": address })
        };
        let older = json!({ "members": { "index": 3, "voters": [named(4, 4)] } });
        let newer = json!({ "members": {
            "index": 9, "voters": [named(1, 1)], "outgoing": [], "learners": [named(2, 2)],
        } });
        let seen = Membership::newest([&older, &newer, &json!({})]).expect("two have members");
        assert_eq!(seen.index, Index(9));
        let is_made = |change: Change| change.is_made(&seen);
        assert!(is_made(Change::Promote(NodeId(1))) && !is_made(Change::Promote(NodeId(2))));
        assert!(is_made(Change::Remove(NodeId(4))) && !is_made(Change::Remove(NodeId(1))));
        assert!(is_made(Change::Add(member(2, 2))));
        // Another operator has used the number for another node.
        assert!(!is_made(Change::Add(member(2, 7))));
        let at = |port: u16| HostAddress::try_from(SocketAddr::from(([127, 0, 0, 1], port)));
        let move_to = |port| Change::Move(NodeId(1), at(port).expect("it can be reached"));
        assert!(is_made(move_to(4701)) && !is_made(move_to(4702)));
        // The group still counts on the disk that was lost.
        assert!(!is_made(Change::Readmit(member(1, 7))));
        assert!(
            Membership::newest([&json!({})]).is_none(),
            "not known is not empty"
        );
    }

    /// They all end as impossible.
    #[test]
    fn a_slip_is_named() {
        let status = json!({ "members": {
            "index": 9, "voters": [{ "node": 1 }], "outgoing": [], "learners": [{ "node": 2 }],
        } });
        let seen = Membership::newest([&status]).expect("it has members");
        let told = |change: Change| change.obstacle(&seen).unwrap_or_default();
        assert_eq!(told(Change::Promote(NodeId(5))), "node 5 is no member");
        assert_eq!(told(Change::Remove(NodeId(1))), "only node 1 votes");
        // A `--rejoin` that was cut off before this group.
        let others =
            json!({ "index": 0, "voters": [{ "node": 2 }], "outgoing": [], "learners": [] });
        let blank = json!({ "node": 1, "leader": null, "members": others });
        let lost = Membership::newest([&status, &blank]).expect("it has members");
        let said = Change::Promote(NodeId(1))
            .obstacle(&lost)
            .unwrap_or_default();
        assert!(said.contains("repeat `node --rejoin`"), "{said}");
        let cannot_lead = |node| cannot_lead(&seen, NodeId(node)).unwrap_or_default();
        assert_eq!(cannot_lead(5), "node 5 is no member");
        assert!(cannot_lead(2).contains("node 2 does not vote yet"));
        assert_eq!(cannot_lead(1), "");
    }
}
