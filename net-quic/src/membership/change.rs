//! Makes one membership change in several groups, resumably.

use super::survey::{Membership, Survey, find_rejecting_shard, is_listed_member};
use crate::{Client, HostAddress};
use consensus_core::{
    GroupId, Index, NodeId,
    contract::replicated_log::{Member, MemberChange},
    runtime::{ManageError, Management as _, until_known},
};
use std::{fmt, time::Duration};
use tokio::time::{Instant, sleep};

/// Pause before retrying a change that was rejected temporarily.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The state that one node should have in its groups.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Change {
    /// The node is a member. A new one becomes a learner, and need not be running yet.
    Add(Member),
    /// The running node is a voter: `Add`, followed by `Promote`.
    AddVoter(Member),
    /// Like `Add`, but first removes a member that has the same node ID and another disk.
    Readmit(Member),
    /// The member is a voter. Waits until it has caught up.
    Promote(NodeId),
    /// The node is not a member.
    Remove(NodeId),
    /// The member has this address.
    Move(NodeId, HostAddress),
}

/// Where and how a procedure runs.
#[derive(Clone)]
#[non_exhaustive]
pub struct ChangeOptions<'a> {
    /// The groups to change, in this order. Default: none, which stands for the
    /// [client's group](Client::group). That includes all shards.
    pub groups: Vec<GroupId>,
    /// The timeout of one step in one group. Default: 30 seconds.
    pub timeout: Duration,
    /// Called before each group with the number of groups that are done.
    pub progress: &'a (dyn Fn(usize) + Sync),
}

impl Default for ChangeOptions<'_> {
    fn default() -> Self {
        Self { groups: Vec::new(), timeout: Duration::from_secs(30), progress: &|_| {} }
    }
}

impl ChangeOptions<'_> {
    /// Sets [`groups`](Self::groups).
    #[must_use]
    pub fn with_groups(mut self, groups: impl IntoIterator<Item = GroupId>) -> Self {
        self.groups = groups.into_iter().collect();
        self
    }

    /// Sets [`timeout`](Self::timeout).
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    pub(crate) fn target_groups(&self, client: &Client) -> Vec<GroupId> {
        match self.groups.is_empty() {
            true => vec![client.group_id()],
            false => self.groups.clone(),
        }
    }
}

impl fmt::Debug for ChangeOptions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeOptions")
            .field("groups", &self.groups)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// A change that all groups reflect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ChangeOutcome {
    /// The index of a membership of the last group that reflects the change.
    pub index: Index,
    /// False if no group had to be changed. For a removal, the node ID may then be mistyped.
    pub is_new: bool,
}

/// Why a membership rules out a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Obstacle {
    /// The node has to be added first.
    #[error("node {0} is not a member")]
    NotAMember(NodeId),
    /// A member with another disk has the node ID.
    #[error("another member already has the ID {0}")]
    IdInUse(NodeId),
    /// A group needs a voter.
    #[error("only node {0} votes")]
    OnlyVoter(NodeId),
    /// The node runs on a new disk, while the group still lists the lost one.
    #[error("node {0} has lost its disk, and does not vote before the group has readmitted it")]
    NotReadmitted(NodeId),
    /// A shard's leader rejects the change until a node has caught up. Each shard decides by itself,
    /// so the outcome as a whole is unknown.
    #[error(
        "shard {shard} rejects the change, because node {node} is not running, or has not caught \
         up yet. Other shards may have made it: repeat it when that node is ready"
    )]
    ShardAwaits {
        /// The shard.
        shard: u16,
        /// The lagging node.
        node: NodeId,
    },
}

/// A group has not made a change. Earlier groups have, and repeating the call resumes here.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("group {}: {}", group.0, obstacle.map_or(response.to_string(), |obstacle| obstacle.to_string()))]
#[non_exhaustive]
pub struct ChangeError {
    /// The group.
    pub group: GroupId,
    /// Its response. A change that the membership already reflects is not an error.
    pub response: ManageError,
    /// The reason for [`ManageError::Impossible`], if the membership shows one, or a shard's reason
    /// for [`ManageError::Unknown`].
    pub obstacle: Option<Obstacle>,
}

impl Client {
    /// Makes `change` in each group that does not reflect it yet, and retries if a response is lost.
    /// Requires an operator certificate.
    ///
    /// # Errors
    /// For the first group that is not known to reflect the change.
    pub async fn ensure(
        &self,
        change: &Change,
        options: &ChangeOptions<'_>,
    ) -> Result<ChangeOutcome, ChangeError> {
        let outcome = change.ensure_in_all_groups(self, options).await?;
        let Change::AddVoter(member) = change else {
            return Ok(outcome);
        };
        // Only now, so that all groups catch up concurrently.
        let mut promotion_outcome =
            Change::Promote(member.node).ensure_in_all_groups(self, options).await?;
        promotion_outcome.is_new |= outcome.is_new;
        Ok(promotion_outcome)
    }
}

impl Change {
    async fn ensure_in_all_groups(
        &self,
        client: &Client,
        options: &ChangeOptions<'_>,
    ) -> Result<ChangeOutcome, ChangeError> {
        let mut survey = match self {
            Self::Readmit(member) => Survey::without(member.node),
            _ => Survey::default(),
        };
        let (mut index, mut is_new) = (Index::ZERO, false);
        for (groups_done, group) in options.target_groups(client).into_iter().enumerate() {
            (options.progress)(groups_done);
            let group_outcome =
                self.ensure_in_group(client, group, options.timeout, &mut survey).await?;
            (index, is_new) = (group_outcome.index, is_new || group_outcome.is_new);
        }
        Ok(ChangeOutcome { index, is_new })
    }

    async fn ensure_in_group(
        &self,
        client: &Client,
        group: GroupId,
        timeout: Duration,
        survey: &mut Survey,
    ) -> Result<ChangeOutcome, ChangeError> {
        let success = |index, is_new| Ok(ChangeOutcome { index, is_new });
        let failure = |response, obstacle| Err(ChangeError { group, response, obstacle });
        // The leader would repeat a readmission, and so demote a voter.
        if matches!(self, Self::Readmit(_))
            && let Some(membership) = survey.fetch_membership(client, group).await
            && membership.is_settled
            && self.is_reflected_in(&membership)
        {
            return success(membership.index, false);
        }
        let (group_client, mut attempt_count) = (client.group(group), 0);
        // Afterwards, a node that was never a member looks the same as one that was just removed.
        let mut is_known_node = match self {
            Self::Remove(node) if client.nodes().all(|known_node| known_node != *node) => {
                is_listed_member(&group_client, *node).await
            }
            _ => true,
        };
        let attempt = |time_remaining| {
            attempt_count += 1;
            is_known_node |= client.nodes().any(|node| *self == Self::Remove(node));
            self.submit(&group_client, time_remaining)
        };
        match until_known(timeout, attempt).await {
            Ok(index) => return success(index, true),
            Err(ManageError::Impossible) => {}
            Err(ManageError::Unknown) => {
                return failure(ManageError::Unknown, find_rejecting_shard(&group_client).await);
            }
            Err(response) => return failure(response, None),
        }
        // The change is either already made or really impossible. Only the membership tells which.
        let Some(membership) = survey.fetch_membership(client, group).await else {
            return failure(ManageError::Unknown, None);
        };
        if self.is_reflected_in(&membership) && !self.promotes_lost_disk(&membership) {
            return success(membership.index, attempt_count > 1 && is_known_node);
        }
        if self.is_unfinished_removal(&membership) {
            let fetch_membership =
                || async { Survey::default().fetch_membership(client, group).await };
            return match self.await_removal(timeout, fetch_membership).await {
                Ok(index) => success(index, true),
                Err(response) => failure(response, None),
            };
        }
        match self.obstacle(&membership) {
            // An earlier attempt may have succeeded, and the nodes that responded may lag.
            None if attempt_count > 1 => failure(ManageError::Unknown, None),
            obstacle => failure(ManageError::Impossible, obstacle),
        }
    }

    async fn submit(&self, group_client: &Client, timeout: Duration) -> Result<Index, ManageError> {
        match self {
            Self::Add(member) | Self::AddVoter(member) => {
                group_client.add_learner(member.clone(), timeout).await
            }
            Self::Readmit(member) => group_client.readmit(member.clone(), timeout).await,
            Self::Promote(node) => group_client.promote(*node, timeout).await,
            Self::Remove(node) => group_client.remove(*node, timeout).await,
            Self::Move(node, address) => {
                set_member_address(group_client, *node, address, timeout).await
            }
        }
    }

    /// Whether the leader has called this removal impossible although the membership still lists
    /// the node. An earlier attempt has then removed the node, but the group still needs its disk,
    /// or the nodes that responded are stale.
    fn is_unfinished_removal(&self, membership: &Membership) -> bool {
        matches!(self, Self::Remove(_))
            && !self.is_reflected_in(membership)
            && self.obstacle(membership).is_none()
    }

    /// Polls `fetch_membership` until it no longer shows an unfinished removal. Returns the index of that
    /// membership.
    async fn await_removal<F: Future<Output = Option<Membership>>>(
        &self,
        timeout: Duration,
        fetch_membership: impl Fn() -> F,
    ) -> Result<Index, ManageError> {
        let started_at = Instant::now();
        while started_at.elapsed() < timeout {
            sleep(RETRY_DELAY).await;
            if let Some(membership) =
                fetch_membership().await.filter(|membership| self.is_reflected_in(membership))
            {
                return Ok(membership.index);
            }
        }
        Err(ManageError::Unknown)
    }

    /// Whether the membership already reflects this change.
    fn is_reflected_in(&self, membership: &Membership) -> bool {
        match self {
            Self::Add(member) | Self::AddVoter(member) | Self::Readmit(member) => {
                let member_info = membership.members.get(&member.node);
                member_info.is_some_and(|member_info| member_info.disk == Some(member.disk))
            }
            Self::Promote(node) => {
                membership.members.get(node).is_some_and(|member_info| member_info.is_voter)
            }
            Self::Remove(node) => !membership.members.contains_key(node),
            Self::Move(node, address) => {
                let member_info = membership.members.get(node);
                member_info.is_some_and(|member_info| member_info.address.as_ref() == Some(address))
            }
        }
    }

    /// Whether this promotes a node that has lost its disk and has not been readmitted yet.
    fn promotes_lost_disk(&self, membership: &Membership) -> bool {
        matches!(self, Self::Promote(node) if membership.left_out.contains(node))
    }

    /// Why this change is impossible for this membership. `None` if the membership shows no reason.
    fn obstacle(&self, membership: &Membership) -> Option<Obstacle> {
        let (node, is_addition) = match self {
            Self::Add(member) | Self::AddVoter(member) => (member.node, true),
            Self::Readmit(member) => (member.node, false),
            Self::Promote(node) | Self::Remove(node) | Self::Move(node, _) => (*node, false),
        };
        let voter_count =
            membership.members.values().filter(|member_info| member_info.is_voter).count();
        match membership.members.get(&node) {
            Some(_) if self.promotes_lost_disk(membership) => Some(Obstacle::NotReadmitted(node)),
            Some(_) if is_addition => Some(Obstacle::IdInUse(node)),
            None if !is_addition => Some(Obstacle::NotAMember(node)),
            Some(member_info) if member_info.is_voter && voter_count == 1 => {
                Some(Obstacle::OnlyVoter(node))
            }
            _ => None,
        }
    }
}

/// Writes a member's address to the group's log. Retries while another change is in progress.
async fn set_member_address(
    group_client: &Client,
    node: NodeId,
    address: &HostAddress,
    timeout: Duration,
) -> Result<Index, ManageError> {
    let deadline = crate::transport::deadline::from_now(timeout);
    loop {
        let changes = vec![MemberChange::SetContext(node, address.to_string().into())];
        let time_remaining = deadline.saturating_duration_since(Instant::now());
        match group_client.change_members(changes, time_remaining).await {
            Err(error) if error.is_transient() && Instant::now() + RETRY_DELAY < deadline => {
                sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::replica_status;
    use consensus_core::DiskId;
    use serde_json::json;
    use std::net::SocketAddr;

    fn newest_membership<const N: usize>(statuses: [&serde_json::Value; N]) -> Option<Membership> {
        Membership::newest(&statuses.map(replica_status))
    }

    #[test]
    fn an_impossible_change_counts_as_made_only_if_the_membership_shows_it() {
        let member = |node, disk| Member {
            node: NodeId(node),
            disk: DiskId(disk),
            context: bytes::Bytes::new(),
        };
        let member_json = |node: u16, disk| {
            let address = format!("127.0.0.1:{}", 4700 + node);
            json!({ "node": node, "disk": DiskId(disk).to_string(), "address": address })
        };
        let older_status = json!({ "members": { "index": 3, "voters": [member_json(4, 4)] } });
        let newer_status = json!({ "members": {
            "index": 9, "voters": [member_json(1, 1)], "outgoing": [], "learners": [member_json(2, 2)],
        } });
        let membership = newest_membership([&older_status, &newer_status, &json!({})])
            .expect("two have members");
        assert_eq!(membership.index, Index(9));
        let is_made = |change: Change| change.is_reflected_in(&membership);
        assert!(is_made(Change::Promote(NodeId(1))) && !is_made(Change::Promote(NodeId(2))));
        assert!(is_made(Change::Remove(NodeId(4))) && !is_made(Change::Remove(NodeId(1))));
        assert!(is_made(Change::Add(member(2, 2))));
        // Another operator has used the same ID for a different node.
        assert!(!is_made(Change::Add(member(2, 7))));
        let address_at =
            |port: u16| HostAddress::try_from(SocketAddr::from(([127, 0, 0, 1], port)));
        let move_to = |port| Change::Move(NodeId(1), address_at(port).expect("it can be reached"));
        assert!(is_made(move_to(4701)) && !is_made(move_to(4702)));
        // The group still lists the lost disk.
        assert!(!is_made(Change::Readmit(member(1, 7))));
        assert!(newest_membership([&json!({})]).is_none(), "not known is not empty");
    }

    /// Regression: a repeated removal failed as impossible, and left the node in the later groups.
    #[tokio::test(start_paused = true)]
    async fn a_repeated_removal_waits_until_the_leader_no_longer_needs_the_node() {
        let status = |node: u16, outgoing: &[u16]| {
            let outgoing: Vec<_> = outgoing.iter().map(|node| json!({ "node": node })).collect();
            json!({ "node": node, "leader": 2, "members": {
                "index": 9, "voters": [{ "node": 2 }, { "node": 3 }], "outgoing": outgoing,
            } })
        };
        let membership_with = |outgoing| newest_membership([&status(2, outgoing), &status(3, &[])]);
        let (removal, one_second) = (Change::Remove(NodeId(1)), Duration::from_secs(1));
        assert!(removal.is_unfinished_removal(&membership_with(&[1]).expect("it has members")));
        let settles_at = Instant::now() + 3 * one_second / 2;
        let fetch_membership =
            || async { membership_with(if Instant::now() < settles_at { &[1] } else { &[] }) };
        let unknown_outcome = Err(ManageError::Unknown);
        assert_eq!(removal.await_removal(one_second, fetch_membership).await, unknown_outcome);
        assert_eq!(removal.await_removal(one_second, fetch_membership).await, Ok(Index(9)));
    }

    /// All of these fail as `Impossible`.
    #[test]
    fn the_reason_for_an_impossible_change_is_named() {
        let status = json!({ "members": {
            "index": 9, "voters": [{ "node": 1 }], "outgoing": [], "learners": [{ "node": 2 }],
        } });
        let membership = newest_membership([&status]).expect("it has members");
        let diagnosis = |change: Change| change.obstacle(&membership).unwrap().to_string();
        assert_eq!(diagnosis(Change::Promote(NodeId(5))), "node 5 is not a member");
        assert_eq!(diagnosis(Change::Remove(NodeId(1))), "only node 1 votes");
        // A `--rejoin` that was interrupted before it reached this group.
        let other_members =
            json!({ "index": 0, "voters": [{ "node": 2 }], "outgoing": [], "learners": [] });
        let blank_node_status = json!({ "node": 1, "leader": null, "members": other_members });
        let membership_after_loss =
            newest_membership([&status, &blank_node_status]).expect("it has members");
        assert_eq!(
            Change::Promote(NodeId(1)).obstacle(&membership_after_loss),
            Some(Obstacle::NotReadmitted(NodeId(1)))
        );
    }
}
