//! Applies a membership change to every group on a cluster's nodes.

use super::membership::{Membership, Survey, why_leaderless};

use anyhow::Context as _;
use consensus_core::{
    GroupId, Index, NodeId,
    contract::replicated_log::{Member, MemberChange},
    runtime::{ManageError, Management as _, until_known},
};
use net_quic::{Client, HostAddress};
use std::{fmt, time::Duration};
use tokio::time::{Instant, sleep};

/// Pause before retrying a change that was rejected temporarily.
const PAUSE: Duration = Duration::from_millis(20);

/// A membership change for one node.
#[derive(Clone)]
pub enum Change {
    /// Adds the node as a learner.
    Add(Member),
    /// Like `Add`, for a member that has lost its disk.
    Readmit(Member),
    /// Makes the node a voter.
    Promote(NodeId),
    /// Removes the node.
    Remove(NodeId),
    /// Changes the node's address.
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

    /// Makes the change in one group, retrying if the response is lost.
    async fn make_with_retries(
        &self,
        client: &Client,
        id: GroupId,
        within: Duration,
    ) -> Result<Index, ManageError> {
        let (group, mut attempts) = (client.group(id), 0);
        // A node that was never a member looks the same as one that was just removed, so an unknown
        // ID may be a typo.
        let mut may_be_a_typo = matches!(self, Self::Remove(_));
        let attempt = |left| {
            attempts += 1;
            may_be_a_typo &= !client
                .nodes()
                .any(|known| matches!(self, Self::Remove(node) if *node == known));
            self.make(&group, left)
        };
        let answer = until_known(within, attempt).await;
        if attempts == 1 || answer != Err(ManageError::Impossible) {
            return answer;
        }
        match Survey::default().members(client, id).await {
            _ if may_be_a_typo => Err(ManageError::Unknown),
            Some(seen) if self.is_made(&seen) && !self.is_void(&seen) => Ok(seen.index),
            Some(seen) if self.obstacle(&seen).is_some() => answer,
            // The nodes that responded may be stale.
            _ => Err(ManageError::Unknown),
        }
    }

    /// Whether the leader has called this removal impossible although the membership still lists
    /// the node. An earlier attempt has then removed the node, but the group still needs its disk,
    /// or the nodes that responded are stale.
    fn is_unfinished_removal(&self, group: &Membership) -> bool {
        matches!(self, Self::Remove(_)) && !self.is_made(group) && self.obstacle(group).is_none()
    }

    /// Polls `members` until they no longer show an unfinished removal. Returns the index of that
    /// membership.
    async fn await_removal<F: Future<Output = Option<Membership>>>(
        &self,
        within: Duration,
        members: impl Fn() -> F,
    ) -> Result<Index, ManageError> {
        let began = Instant::now();
        while began.elapsed() < within {
            sleep(PAUSE).await;
            if let Some(seen) = members().await.filter(|seen| self.is_made(seen)) {
                return Ok(seen.index);
            }
        }
        Err(ManageError::Unknown)
    }

    /// Whether the membership already reflects this change.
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

    /// Whether this promotes a node that has lost its disk and has not been readmitted yet.
    fn is_void(&self, group: &Membership) -> bool {
        matches!(self, Self::Promote(node) if group.left_out.contains(node))
    }

    /// Why this change is impossible for this membership. `None` if the membership shows no reason.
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
            Some(_) if is_new => Some(format!("another member already has the ID {node}")),
            None if !is_new => Some(not_a_member(node)),
            Some(known) if known.votes && voters == 1 => Some(format!("only node {node} votes")),
            _ => None,
        }
    }
}

fn not_a_member(node: NodeId) -> String {
    format!("node {node} is not a member")
}

/// Why a group was not changed, worded for an operator. The messages of [`ManageError`] are meant
/// for programs that call one node.
#[derive(Debug)]
struct ChangeFailed {
    answer: ManageError,
    why: String,
}

impl fmt::Display for ChangeFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl std::error::Error for ChangeFailed {}

/// Builds the error for a group's response. `diagnosis` is the reason derived from its membership, if
/// any.
async fn change_failed(
    group: &Client,
    answer: ManageError,
    diagnosis: Option<String>,
) -> anyhow::Error {
    let why = match (diagnosis, answer) {
        (Some(diagnosis), _) => diagnosis,
        (None, ManageError::NotLeader(_)) => why_leaderless(group).await,
        (None, ManageError::NotCaughtUp(node)) => {
            format!("node {node} is not running, or has not caught up yet")
        }
        (None, other) => other.to_string(),
    };
    anyhow::Error::new(ChangeFailed { answer, why })
}

/// Transfers one group's leadership to `to`, or to the most up-to-date node. Returns the new
/// leader.
///
/// # Errors
/// If the transfer fails, worded for an operator.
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
    let diagnosis = match (answer, to) {
        (ManageError::Impossible, Some(to)) => {
            let seen = Survey::default().members(client, id).await;
            seen.and_then(|seen| cannot_lead(&seen, to))
        }
        _ => None,
    };
    Err(change_failed(&group, answer, diagnosis).await)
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

/// Writes a member's address to the group's log. Retries while another change is in progress.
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

/// Applies a change to each group in turn, and returns the last group's log index for it. Groups
/// that already reflect the change are skipped, so an interrupted command can be repeated. The
/// exception is a removal that changes no group at all, which fails.
///
/// # Errors
/// The response of the first group that was not changed, worded for an operator, with the group ID
/// if there are several. See [`answer`].
pub async fn ensure_in_each(
    client: &Client,
    groups: &[GroupId],
    change: &Change,
    within: Duration,
) -> anyhow::Result<Index> {
    ensure_with_progress(client, groups, change, within, &|_| {}).await
}

/// Receives the number of groups that have been changed.
pub type Progress<'a> = &'a (dyn Fn(usize) + Sync);

/// Like [`ensure_in_each`], and reports to `progress` before each group.
///
/// # Errors
/// As [`ensure_in_each`].
pub async fn ensure_with_progress(
    client: &Client,
    groups: &[GroupId],
    change: &Change,
    within: Duration,
    progress: Progress<'_>,
) -> anyhow::Result<Index> {
    let (mut last, mut survey) = (Index::ZERO, Survey::default());
    let mut is_changed = false;
    for (done, id) in groups.iter().enumerate() {
        progress(done);
        let group = client.group(*id);
        let mut answer = match change.make_with_retries(client, *id, within).await {
            Ok(index) => {
                (last, is_changed) = (index, true);
                continue;
            }
            Err(answer) => answer,
        };
        // `Impossible` means either already done or really impossible. Only the membership tells
        // which.
        let seen = match answer {
            ManageError::Impossible => survey.members(client, *id).await,
            _ => None,
        };
        let diagnosis = match seen {
            Some(seen) if change.is_made(&seen) && !change.is_void(&seen) => {
                last = seen.index;
                continue;
            }
            Some(seen) if change.is_unfinished_removal(&seen) => {
                let members = || async { Survey::default().members(client, *id).await };
                match change.await_removal(within, members).await {
                    Ok(index) => {
                        (last, is_changed) = (index, true);
                        continue;
                    }
                    Err(error) => answer = error,
                }
                None
            }
            // Without a membership, `Impossible` could be mistaken for a removal that is complete.
            None if answer == ManageError::Impossible && matches!(change, Change::Remove(_)) => {
                answer = ManageError::Unknown;
                None
            }
            seen => seen.and_then(|seen| change.obstacle(&seen)),
        };
        let error = change_failed(&group, answer, diagnosis).await;
        return Err(match groups {
            [_] => error,
            _ => error.context(format!("group {}", id.0)),
        });
    }
    match change {
        // The ID may be a typo, in which case the intended node is still in every group.
        Change::Remove(node) if !is_changed => Err(anyhow::Error::new(ChangeFailed {
            answer: ManageError::Impossible,
            why: match groups {
                [_] => not_a_member(*node),
                _ => format!("node {node} belongs to no group"),
            },
        })),
        _ => Ok(last),
    }
}

/// Like `ensure_in_each`, for a change that must be new: with a single group, one that was already
/// made fails as impossible.
///
/// # Errors
/// The first [`ManageError`], with its group if there are several.
pub async fn in_each(
    client: &Client,
    groups: &[GroupId],
    change: &Change,
    within: Duration,
) -> anyhow::Result<Index> {
    match groups {
        [only] => Ok(change.make_with_retries(client, *only, within).await?),
        _ => ensure_in_each(client, groups, change, within).await,
    }
}

/// A member's address according to its groups. The member itself is not asked, because it may be
/// down. `None` if no other node reports an address for it.
pub async fn known_address(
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

/// The other voters of a member's groups whose addresses are in the log. Empty if no other node
/// reports any.
pub async fn other_voters(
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

/// Removes a new member from the groups that have added it. A node with the same ID but a different
/// disk is left alone.
///
/// # Errors
/// The first [`ManageError`], or if a group does not report its members.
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
        let seen = seen.with_context(|| format!("group {} does not report its members", id.0))?;
        if added.is_made(&seen) {
            client.group(*id).remove(node, within).await?;
        }
    }
    Ok(())
}

/// The group's response behind `error`, if any.
#[must_use]
pub fn answer(error: &anyhow::Error) -> Option<ManageError> {
    error
        .downcast_ref::<ChangeFailed>()
        .map(|error| error.answer)
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::DiskId;
    use serde_json::json;
    use std::net::SocketAddr;

    #[test]
    fn an_impossible_change_counts_as_made_only_if_the_membership_shows_it() {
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
        // Another operator has used the same ID for a different node.
        assert!(!is_made(Change::Add(member(2, 7))));
        let at = |port: u16| HostAddress::try_from(SocketAddr::from(([127, 0, 0, 1], port)));
        let move_to = |port| Change::Move(NodeId(1), at(port).expect("it can be reached"));
        assert!(is_made(move_to(4701)) && !is_made(move_to(4702)));
        // The group still lists the lost disk.
        assert!(!is_made(Change::Readmit(member(1, 7))));
        assert!(
            Membership::newest([&json!({})]).is_none(),
            "not known is not empty"
        );
    }

    /// Regression: a repeated removal failed as impossible, and left the node in the later groups.
    #[tokio::test(start_paused = true)]
    async fn a_repeated_removal_waits_until_the_leader_no_longer_needs_the_node() {
        let status = |node: u16, outgoing: &[u16]| {
            let outgoing: Vec<_> = outgoing
                .iter()
                .map(|node| json!({ "node": node }))
                .collect();
            json!({ "node": node, "leader": 2, "members": {
                "index": 9, "voters": [{ "node": 2 }, { "node": 3 }], "outgoing": outgoing,
            } })
        };
        let seen = |outgoing| Membership::newest([&status(2, outgoing), &status(3, &[])]);
        let (removal, second) = (Change::Remove(NodeId(1)), Duration::from_secs(1));
        assert!(removal.is_unfinished_removal(&seen(&[1]).expect("it has members")));
        let settles_at = Instant::now() + 3 * second / 2;
        let members = || async {
            seen(if Instant::now() < settles_at {
                &[1]
            } else {
                &[]
            })
        };
        let unknown = Err(ManageError::Unknown);
        assert_eq!(removal.await_removal(second, members).await, unknown);
        assert_eq!(removal.await_removal(second, members).await, Ok(Index(9)));
    }

    /// All of these fail as `Impossible`.
    #[test]
    fn the_reason_for_an_impossible_change_is_named() {
        let status = json!({ "members": {
            "index": 9, "voters": [{ "node": 1 }], "outgoing": [], "learners": [{ "node": 2 }],
        } });
        let seen = Membership::newest([&status]).expect("it has members");
        let diagnosis = |change: Change| change.obstacle(&seen).unwrap_or_default();
        assert_eq!(
            diagnosis(Change::Promote(NodeId(5))),
            "node 5 is not a member"
        );
        assert_eq!(diagnosis(Change::Remove(NodeId(1))), "only node 1 votes");
        // A `--rejoin` that was interrupted before it reached this group.
        let others =
            json!({ "index": 0, "voters": [{ "node": 2 }], "outgoing": [], "learners": [] });
        let blank = json!({ "node": 1, "leader": null, "members": others });
        let lost = Membership::newest([&status, &blank]).expect("it has members");
        let said = Change::Promote(NodeId(1))
            .obstacle(&lost)
            .unwrap_or_default();
        assert!(said.contains("repeat `node --rejoin`"), "{said}");
        let cannot_lead = |node| cannot_lead(&seen, NodeId(node)).unwrap_or_default();
        assert_eq!(cannot_lead(5), "node 5 is not a member");
        assert!(cannot_lead(2).contains("node 2 does not vote yet"));
        assert_eq!(cannot_lead(1), "");
    }
}
