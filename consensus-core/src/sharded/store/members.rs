//! Presents the memberships of all shards as one, which an operator changes as a whole.
//!
//! The machine that receives the change drives it. It first reads the membership of every affected
//! shard, so that an invalid change is rejected before any shard applies it. It then sends each
//! shard the change, conditional on the membership that it read, so a delayed request has no
//! effect. Shards that already reflect the change are skipped, so the operator can retry.

use super::{
    ask::{Reply, ShardRequest},
    gateway::{Gateway, GatewayOutput, RESEND_TIMEOUT},
};
use crate::{
    DiskId, Index, NodeId, Time, Wire as _,
    contract::replicated_log::{Member, MemberChange},
    kv::encode,
    service::{Answer, CallId, Group, Manage, Refusal},
    sharded::{Request, placement::Placement},
    sorted::SortedMap,
};
use alloc::vec::Vec;
use bytes::Bytes;

/// A placeholder for a machine's disk ID while shards list two different ones. One of those disks
/// is lost, and this machine cannot tell which until it has caught up.
const AMBIGUOUS_DISK: DiskId = DiskId(u128::MAX);

/// One shard's progress in a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ChangeStage {
    Unread,
    /// The membership at this index lacks the change.
    Pending(Index),
    /// The membership at this index reflects the change.
    Applied(Index),
}

#[derive(Debug)]
struct PendingChange {
    call_id: CallId,
    change: MemberChange,
    stage_by_shard: SortedMap<NodeId, ChangeStage>,
    /// Replies to requests up to this ID predate the change, and may be stale.
    last_stale_request_id: u64,
    /// When the requests are resent.
    resend_at: Time,
}

#[derive(Debug)]
pub(super) struct MembershipManager {
    placement: Placement,
    /// This machine.
    node: NodeId,
    /// The memberships of the shards with a local replica.
    local_memberships: SortedMap<NodeId, Group>,
    pending_change: Option<PendingChange>,
}

impl MembershipManager {
    pub(super) const fn new(placement: Placement, node: NodeId) -> Self {
        Self { placement, node, local_memberships: SortedMap::new(), pending_change: None }
    }

    pub(super) fn membership_of(&self, shard: NodeId) -> Option<&Group> {
        self.local_memberships.get(&shard)
    }

    /// Records a local shard's membership. Once all are known, returns the combined membership,
    /// whose index is the sum of the shards' indexes. It is settled when the shards agree, and a
    /// machine is a voter if it votes in all of them.
    pub(super) fn update_membership(&mut self, shard: NodeId, membership: Group) -> Option<Group> {
        self.local_memberships.insert(shard, membership);
        if self.local_memberships.len() < self.placement.shards_of(self.node).count() {
            return None;
        }
        let mut combined_membership = Group {
            index: Index(
                self.local_memberships.values().map(|membership| membership.index.0).sum(),
            ),
            is_settled: self.local_memberships.values().all(|membership| membership.is_settled),
            ..Group::default()
        };
        for node in self.placement.machines.iter() {
            let shards = self.placement.shards_of(node);
            let memberships = shards.filter_map(|shard| self.membership_of(shard));
            let listings_and_roles: Vec<_> = memberships
                .map(|membership| (membership.member(node), membership.is_voter(node)))
                .collect();
            combined_membership.is_settled &= listings_and_roles
                .iter()
                .all(|listing_and_role| *listing_and_role == listings_and_roles[0]);
            let role_members = match listings_and_roles.iter().all(|(_, is_voter)| *is_voter) {
                true => &mut combined_membership.members.voters,
                false => &mut combined_membership.members.learners,
            };
            let listings: Vec<_> = listings_and_roles.iter().map(|(member, _)| *member).collect();
            role_members.extend(merge_member(node, &listings));
        }
        Some(combined_membership)
    }

    /// Starts a change that concerns one machine. It is retried until it completes or is
    /// [abandoned](Self::abandon).
    pub(super) fn start_change(
        &mut self,
        now: Time,
        (call_id, changes): (CallId, Vec<MemberChange>),
        gateway: &mut Gateway,
        out: &mut GatewayOutput<'_>,
    ) {
        let change = <[_; 1]>::try_from(changes).ok().map(|[change]| change);
        let change =
            change.filter(|change| self.placement.machines.contains(affected_node(change)));
        let Some(change) = change else {
            return out.responses.push((call_id, Answer::Refused(Refusal::Impossible)));
        };
        if self.pending_change.is_some() {
            return out.responses.push((call_id, Answer::Refused(Refusal::ChangePending)));
        }
        let shards = self.placement.shards_of(affected_node(&change));
        self.pending_change = Some(PendingChange {
            call_id,
            stage_by_shard: shards.map(|shard| (shard, ChangeStage::Unread)).collect(),
            change,
            last_stale_request_id: gateway.next_id(),
            resend_at: now,
        });
        self.wake(now, gateway, out);
    }

    pub(super) fn next_wake(&self) -> Option<Time> {
        self.pending_change.as_ref().map(|pending_change| pending_change.resend_at)
    }

    /// Resends requests to unfinished shards when due. Responds to the operator once all are done.
    pub(super) fn wake(&mut self, now: Time, gateway: &mut Gateway, out: &mut GatewayOutput<'_>) {
        let Some(pending_change) =
            self.pending_change.as_mut().filter(|change| change.resend_at <= now)
        else {
            return;
        };
        if let Some(index) = pending_change.completed_index() {
            return self.finish_change(Answer::Done(Manage::encode_change_index(index)), out);
        }
        pending_change.resend_at = now + RESEND_TIMEOUT;
        let has_read_all_shards = pending_change.has_read_all_shards();
        for (shard, stage) in pending_change.stage_by_shard.iter() {
            let request = match *stage {
                ChangeStage::Unread => ShardRequest::Members {},
                ChangeStage::Pending(expected_index) if has_read_all_shards => {
                    ShardRequest::Change {
                        since: expected_index,
                        change: pending_change.change.clone(),
                    }
                }
                ChangeStage::Pending(_) | ChangeStage::Applied(_) => continue,
            };
            out.requests.push(Request::Ask {
                shard: *shard,
                id: gateway.next_id(),
                body: encode(&request),
            });
        }
    }

    /// Handles a reply to any request of this machine, and ignores unrelated ones.
    pub(super) fn on_reply(
        &mut self,
        now: Time,
        request_id: u64,
        body: &Bytes,
        out: &mut GatewayOutput<'_>,
    ) {
        let Some(pending_change) =
            self.pending_change.as_mut().filter(|change| request_id > change.last_stale_request_id)
        else {
            return;
        };
        let Ok(Reply::Members { shard, index, members }) = Reply::decode(body.clone()) else {
            return;
        };
        let Some(stage) = pending_change.stage_by_shard.get_mut(&shard) else {
            return;
        };
        let membership = Group { index, members, is_settled: true };
        *stage = match *stage {
            ChangeStage::Applied(_) => return,
            ChangeStage::Pending(pending_index) if index <= pending_index => return,
            _ if membership.reflects(&pending_change.change) => ChangeStage::Applied(index),
            // Another change has intervened, and the operator may no longer want this one.
            ChangeStage::Pending(_) => return self.finish_change(Answer::Unknown, out),
            ChangeStage::Unread => {
                let change = core::slice::from_ref(&pending_change.change);
                if membership.members.changed(change, |_| true).is_err() {
                    return self.finish_change(Answer::Refused(Refusal::Impossible), out);
                }
                // A machine that is listed without a disk ID recognizes its readmission only once
                // all of its shards have caught up. Until then peers reject it as a voter, so an
                // earlier promotion in one shard would cut off the others. Only the machine
                // itself knows when it is ready.
                if let [MemberChange::Promote(node)] = *change
                    && membership
                        .member(node)
                        .is_some_and(|member| member.disk == DiskId::default())
                {
                    if node != self.node {
                        return self
                            .finish_change(Answer::Refused(Refusal::NotLeader(Some(node))), out);
                    }
                    if self
                        .local_memberships
                        .get(&shard)
                        .is_none_or(|local_membership| local_membership.index < index)
                    {
                        return;
                    }
                }
                ChangeStage::Pending(index)
            }
        };
        if pending_change.has_read_all_shards() {
            pending_change.resend_at = now;
        }
    }

    fn finish_change(&mut self, response: Answer, out: &mut GatewayOutput<'_>) {
        let change = self.pending_change.take();
        out.responses.extend(change.map(|change| (change.call_id, response)));
    }

    /// Cancels the change because the operator no longer waits. Some shards may have applied it.
    pub(super) fn abandon(&mut self, call_id: CallId) {
        self.pending_change.take_if(|pending_change| pending_change.call_id == call_id);
    }
}

impl PendingChange {
    fn has_read_all_shards(&self) -> bool {
        self.stage_by_shard.values().all(|stage| *stage != ChangeStage::Unread)
    }

    /// The sum of the shards' membership indexes, once all reflect the change.
    fn completed_index(&self) -> Option<Index> {
        let indexes = self.stage_by_shard.values().map(|stage| match stage {
            ChangeStage::Applied(index) => Some(index.0),
            ChangeStage::Unread | ChangeStage::Pending(_) => None,
        });
        indexes.sum::<Option<u64>>().map(Index)
    }
}

/// Merges the local shards' entries for one machine. `None` if all have removed it.
///
/// It has a disk ID only when all shards give the same one.
fn merge_member(node: NodeId, listings: &[Option<&Member>]) -> Option<Member> {
    let members = || listings.iter().flatten();
    if !listings.is_empty() && members().next().is_none() {
        return None;
    }
    // The log records neither disk ID nor address for initial members.
    let known_disks =
        || members().map(|member| member.disk).filter(|disk| *disk != DiskId::default());
    let disk = match known_disks().next() {
        Some(disk) if known_disks().any(|other| other != disk) => AMBIGUOUS_DISK,
        Some(disk) if known_disks().count() == listings.len() => disk,
        _ => DiskId::default(),
    };
    let context = members().map(|member| &member.context).find(|context| !context.is_empty());
    Some(Member { node, disk, context: context.cloned().unwrap_or_default() })
}

const fn affected_node(change: &MemberChange) -> NodeId {
    match change {
        MemberChange::AddLearner(Member { node, .. })
        | MemberChange::Promote(node)
        | MemberChange::Demote(node)
        | MemberChange::Remove(node)
        | MemberChange::SetContext(node, _) => *node,
    }
}

#[cfg(test)]
mod tests;
