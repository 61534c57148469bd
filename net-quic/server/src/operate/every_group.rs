//! Describes the results of [`net_quic::membership`] for an operator.

use super::membership::diagnose_missing_leader;
use consensus_core::{
    GroupId, Index, NodeId,
    contract::replicated_log::Member,
    runtime::{ManageError, Management as _},
};
use net_quic::{
    Client,
    membership::{ChangeError, ChangeOptions, Membership, Obstacle},
};
use std::{fmt, time::Duration};

pub use net_quic::membership::Change;

/// Why a group was not changed, worded for an operator. The messages of [`ManageError`] are meant
/// for programs that call one node.
#[derive(Debug)]
struct ChangeFailed {
    error: ManageError,
    reason: String,
}

impl fmt::Display for ChangeFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for ChangeFailed {}

/// Builds the error for a group's response. `diagnosis` is the reason derived from its membership, if
/// any.
async fn change_failed(
    group_client: &Client,
    error: ManageError,
    diagnosis: Option<String>,
) -> anyhow::Error {
    let reason = match (diagnosis, error) {
        (Some(diagnosis), _) => diagnosis,
        (None, ManageError::NotLeader(_)) => diagnose_missing_leader(group_client).await,
        (None, ManageError::NotCaughtUp(node)) => {
            format!("node {node} is not running, or has not caught up yet")
        }
        (None, other) => other.to_string(),
    };
    anyhow::Error::new(ChangeFailed { error, reason })
}

/// Transfers one group's leadership to `target`, or to the most up-to-date node. Returns the new
/// leader.
///
/// # Errors
/// If the transfer fails, worded for an operator.
pub(super) async fn transfer_leadership(
    client: &Client,
    group: GroupId,
    target: Option<NodeId>,
    timeout: Duration,
) -> anyhow::Result<NodeId> {
    let group_client = client.group(group);
    let error = match group_client.transfer_leadership(target, timeout).await {
        Ok(leader) => return Ok(leader),
        Err(error) => error,
    };
    let diagnosis = match (error, target) {
        (ManageError::Impossible, Some(target)) => {
            let memberships = client.memberships(&[group]).await.ok();
            memberships.and_then(|memberships| leadership_obstacle(memberships.first()?, target))
        }
        _ => None,
    };
    Err(change_failed(&group_client, error, diagnosis).await)
}

fn leadership_obstacle(membership: &Membership, node: NodeId) -> Option<String> {
    match membership.members.get(&node) {
        None => Some(Obstacle::NotAMember(node).to_string()),
        Some(member_info) if !member_info.is_voter => {
            Some(format!("node {node} does not vote yet: first `members --promote {node}`"))
        }
        Some(_) => None,
    }
}

/// Describes `error` for an operator, with its group if there are several.
pub(crate) async fn describe_change_error(
    client: &Client,
    groups: &[GroupId],
    error: ChangeError,
) -> anyhow::Error {
    let diagnosis = error.obstacle.map(|obstacle| match obstacle {
        Obstacle::NotReadmitted(_) => format!("{obstacle}: stop it, and repeat `node --rejoin`"),
        _ => obstacle.to_string(),
    });
    let operator_error = change_failed(&client.group(error.group), error.response, diagnosis).await;
    match groups {
        [_] => operator_error,
        _ => operator_error.context(format!("group {}", error.group.0)),
    }
}

/// Receives the number of groups that have been changed.
pub type Progress<'a> = &'a (dyn Fn(usize) + Sync);

/// [`Client::ensure`], except that a removal fails if it changes no group. Returns the last group's
/// log index.
///
/// # Errors
/// The response of the first group that was not changed, worded for an operator. See [`answer`].
pub(super) async fn ensure(
    client: &Client,
    change: &Change,
    options: &ChangeOptions<'_>,
) -> anyhow::Result<Index> {
    match (client.ensure(change, options).await, change) {
        // The ID may be a typo, in which case the intended node is still in every group.
        (Ok(outcome), Change::Remove(node)) if !outcome.is_new => {
            Err(anyhow::Error::new(ChangeFailed {
                error: ManageError::Impossible,
                reason: match options.groups[..] {
                    [_] => Obstacle::NotAMember(*node).to_string(),
                    _ => format!("node {node} belongs to no group"),
                },
            }))
        }
        (Ok(outcome), _) => Ok(outcome.index),
        (Err(error), _) => Err(describe_change_error(client, &options.groups, error).await),
    }
}

/// Makes a change in each group as `members` does, without printing the progress.
///
/// # Errors
/// The response of the first group that was not changed, worded for an operator.
pub async fn in_each(
    client: &Client,
    groups: &[GroupId],
    change: &Change,
    timeout: Duration,
) -> anyhow::Result<Index> {
    let options = ChangeOptions::default().with_groups(groups.iter().copied());
    ensure(client, change, &options.with_timeout(timeout)).await
}

/// Removes a new member from the groups that have added it. A node with the same ID but a different
/// disk is left alone.
///
/// # Errors
/// The first [`ManageError`], or if a group does not report its members.
pub(super) async fn undo_add(
    client: &Client,
    groups: &[GroupId],
    member: Member,
    timeout: Duration,
) -> anyhow::Result<()> {
    let memberships = super::newcomer::fetch_memberships(client, groups).await?;
    for (group, membership) in groups.iter().zip(memberships) {
        let member_info = membership.members.get(&member.node);
        if member_info.is_some_and(|member_info| member_info.disk == Some(member.disk)) {
            in_each(client, &[*group], &Change::Remove(member.node), timeout).await?;
        }
    }
    Ok(())
}

/// The group's response behind `error`, if any.
#[must_use]
pub fn answer(error: &anyhow::Error) -> Option<ManageError> {
    error.downcast_ref::<ChangeFailed>().map(|error| error.error)
}

#[cfg(test)]
mod tests {
    use super::{super::membership::tests::membership, *};
    use serde_json::json;

    #[test]
    fn the_reason_for_an_impossible_transfer_is_named() {
        let membership = membership(
            json!({ "index": 9, "voters": [{ "node": 1 }], "learners": [{ "node": 2 }] }),
        );
        let obstacle_for =
            |node| leadership_obstacle(&membership, NodeId(node)).unwrap_or_default();
        assert_eq!(obstacle_for(5), "node 5 is not a member");
        assert!(obstacle_for(2).contains("node 2 does not vote yet"));
        assert_eq!(obstacle_for(1), "");
    }
}
