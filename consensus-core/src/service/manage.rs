//! An operator's membership changes and leadership transfers, executed at the leader. Also tracks
//! the membership for a service.

use super::{Answer, CallId, Outbox, Refusal};
use crate::{
    Decoder, Field, Index, NodeId, Protocol, Token,
    contract::replicated_log::{Member, MemberChange, Membership, Reason, Request},
    wire::DecodeError,
};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;

/// An operator's request to a group, sent to the node that leads it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Manage {
    /// Change the membership atomically. Completes when the change is committed, no older
    /// membership takes part in decisions, and enough of the new members have all earlier entries.
    /// The result is the index of the membership entry.
    Change(Vec<MemberChange>),
    /// Transfer leadership to this voter, or else to the most up-to-date follower. Completes when
    /// the new leader is known, or immediately if the target already leads. The result is the
    /// leader.
    Transfer(Option<NodeId>),
}

impl Manage {
    /// Encodes the result of a transfer.
    pub(crate) fn encode_leader(leader: NodeId) -> Bytes {
        encode_result(leader)
    }

    /// Encodes the result of a membership change.
    pub(crate) fn encode_change_index(entry_index: Index) -> Bytes {
        encode_result(entry_index)
    }
}

/// The membership of a group, as one node knows it.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Group {
    /// The log entry with this membership; zero for the initial one.
    pub index: Index,
    /// All members.
    pub members: Membership,
    /// The entry is committed, and no older membership takes part in decisions. Until then, the
    /// previous membership's nodes may still be needed.
    pub is_settled: bool,
}

impl Group {
    /// Finds a voter or a learner. Ignores the outgoing voters of a joint membership.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        let all_members = self.members.voters.iter().chain(&self.members.learners);
        all_members.into_iter().find(|member| member.node == node)
    }

    /// Whether a node votes.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        let mut voters = self.members.voters.iter();
        voters.any(|member| member.node == node)
    }

    /// Whether the membership reflects `changes`, applied in order.
    fn reflects_all(&self, changes: &[MemberChange]) -> bool {
        changes.iter().enumerate().all(|(position, change)| {
            let mut later_changes = changes[position + 1..].iter();
            self.reflects(change)
                || later_changes.any(|later_change| supersedes(later_change, change))
        })
    }

    /// Whether the membership reflects `change`.
    pub(crate) fn reflects(&self, change: &MemberChange) -> bool {
        match change {
            MemberChange::AddLearner(member) => self.member(member.node) == Some(member),
            MemberChange::Promote(node) => self.is_voter(*node),
            MemberChange::Demote(node) => self.member(*node).is_some() && !self.is_voter(*node),
            MemberChange::Remove(node) => self.member(*node).is_none(),
            MemberChange::SetContext(node, context) => {
                let member = self.member(*node);
                member.is_some_and(|member| member.context == *context)
            }
        }
    }
}

/// Whether `later_change` overwrites an effect of `earlier_change`, when both are in one batch.
fn supersedes(later_change: &MemberChange, earlier_change: &MemberChange) -> bool {
    use MemberChange::{AddLearner, Demote, Promote, Remove, SetContext};
    match (earlier_change, later_change) {
        (AddLearner(member), Remove(node) | SetContext(node, _))
        | (Remove(node), AddLearner(member)) => member.node == *node,
        (
            Promote(node) | Demote(node),
            Promote(other_node) | Demote(other_node) | Remove(other_node),
        )
        | (SetContext(node, _), SetContext(other_node, _) | Remove(other_node)) => {
            node == other_node
        }
        _ => false,
    }
}

/// An operator's pending request.
#[derive(Debug)]
struct PendingRequest {
    id: CallId,
    token: Token,
    request: Manage,
    /// The newest membership at the time of the request.
    base_index: Index,
}

/// Executes an operator's requests one at a time, and tracks the membership.
#[derive(Debug, Default)]
pub(super) struct MembershipManager {
    group: Group,
    pending_request: Option<PendingRequest>,
}

impl MembershipManager {
    /// Whether the membership is settled, so that applying an entry need not check it.
    #[inline]
    pub(super) const fn is_settled(&self) -> bool {
        self.group.is_settled
    }

    pub(super) fn submit<P: Protocol<Request = Request>>(
        &mut self,
        id: CallId,
        token: Token,
        request: Manage,
        out: &mut Outbox<P>,
    ) {
        if self.pending_request.is_some() {
            return out.answer(id, Answer::Refused(Refusal::ChangePending));
        }
        out.requests.push(match &request {
            Manage::Change(changes) => Request::ChangeMembers { token, changes: changes.clone() },
            Manage::Transfer(to) => Request::TransferLeadership { token, to: *to },
        });
        self.pending_request =
            Some(PendingRequest { id, token, request, base_index: self.group.index });
    }

    /// The protocol reports a new membership.
    pub(super) fn on_members_changed<P: Protocol>(
        &mut self,
        index: Index,
        members: Membership,
        applied_index: Index,
        out: &mut Outbox<P>,
    ) {
        self.group = Group { index, members, is_settled: false };
        out.group = Some(Box::new(self.group.clone()));
        self.on_applied(applied_index, out);
    }

    /// The state machine has applied everything up to `applied_index`.
    pub(super) fn on_applied<P: Protocol>(&mut self, applied_index: Index, out: &mut Outbox<P>) {
        let group = &mut self.group;
        if group.is_settled || applied_index < group.index || !group.members.outgoing.is_empty() {
            return;
        }
        group.is_settled = true;
        out.group = Some(Box::new(group.clone()));
        let completed_request =
            self.pending_request.take_if(|pending_request| match &pending_request.request {
                Manage::Change(changes) => {
                    group.index > pending_request.base_index && group.reflects_all(changes)
                }
                Manage::Transfer(_) => false,
            });
        if let Some(pending_request) = completed_request {
            out.answer(pending_request.id, Answer::Done(Manage::encode_change_index(group.index)));
        }
    }

    /// Whether the pending change is committed and has removed the vote of `local_node`. Such a leader
    /// steps down before the other nodes have all the entries that its response promises.
    fn has_lost_vote(&self, local_node: NodeId, applied_index: Index) -> bool {
        let group = &self.group;
        let is_committed = |base_index| group.index > base_index && applied_index >= group.index;
        let mut pending_request = self.pending_request.iter();
        pending_request.any(|pending_request| is_committed(pending_request.base_index))
            && !group.is_voter(local_node)
    }

    /// Handles a leader change at node `local_node`, which has applied the entries up to `applied_index`.
    pub(super) fn on_leader_change<P: Protocol>(
        &mut self,
        leader: Option<NodeId>,
        (local_node, applied_index): (NodeId, Index),
        out: &mut Outbox<P>,
    ) {
        let Some(pending_request) = &self.pending_request else {
            return;
        };
        let response = match (&pending_request.request, leader) {
            (Manage::Change(_), _) if leader == Some(local_node) => return,
            (Manage::Change(_), _) if self.has_lost_vote(local_node, applied_index) => return,
            // The change's entry may or may not survive.
            (Manage::Change(_), _) => Answer::Unknown,
            (Manage::Transfer(_), None) => return,
            (Manage::Transfer(to), Some(leader)) => {
                if *to == Some(leader) || (to.is_none() && leader != local_node) {
                    Answer::Done(Manage::encode_leader(leader))
                } else {
                    Answer::Refused(Refusal::TransferFailed)
                }
            }
        };
        out.answer(pending_request.id, response);
        self.pending_request = None;
    }

    /// Handles a rejection by the protocol. Returns false if `token` belongs to another kind of
    /// request.
    pub(super) fn on_rejected<P: Protocol>(
        &mut self,
        token: Token,
        reason: &Reason,
        out: &mut Outbox<P>,
    ) -> bool {
        let Some(pending_request) =
            self.pending_request.take_if(|pending_request| pending_request.token == token)
        else {
            return false;
        };
        let rejection = match reason {
            Reason::NotLeader { hint } => Refusal::NotLeader(*hint),
            Reason::Busy => Refusal::Busy,
            Reason::ChangePending { .. } => Refusal::ChangePending,
            Reason::TooFarBehind { node } => Refusal::TooFarBehind(*node),
            Reason::Impossible => Refusal::Impossible,
            Reason::TransferFailed => Refusal::TransferFailed,
        };
        out.answer(pending_request.id, Answer::Refused(rejection));
        true
    }

    /// Forgets a request for which the operator no longer waits. It may still be executed.
    pub(super) fn abandon(&mut self, id: CallId) {
        self.pending_request.take_if(|pending_request| pending_request.id == id);
    }
}

fn encode_result(result: impl Field) -> Bytes {
    let mut bytes = Vec::new();
    result.put(&mut bytes);
    bytes.into()
}

impl Field for MemberChange {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::AddLearner(member) => {
                out.push(1);
                member.put(out);
            }
            Self::Promote(node) => {
                out.push(2);
                node.put(out);
            }
            Self::Demote(node) => {
                out.push(3);
                node.put(out);
            }
            Self::Remove(node) => {
                out.push(4);
                node.put(out);
            }
            Self::SetContext(node, context) => {
                out.push(5);
                node.put(out);
                context.put(out);
            }
        }
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(match input.byte("member change")? {
            1 => Self::AddLearner(Field::take(input)?),
            2 => Self::Promote(Field::take(input)?),
            3 => Self::Demote(Field::take(input)?),
            4 => Self::Remove(Field::take(input)?),
            5 => Self::SetContext(Field::take(input)?, Field::take(input)?),
            _ => {
                return Err(DecodeError::OutOfRange { what: "member change" });
            }
        })
    }
}

impl Field for Manage {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Change(changes) => {
                out.push(1);
                changes.put(out);
            }
            Self::Transfer(to) => {
                out.push(2);
                to.put(out);
            }
        }
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(match input.byte("request of an operator")? {
            1 => Self::Change(Field::take(input)?),
            2 => Self::Transfer(Field::take(input)?),
            _ => {
                return Err(DecodeError::OutOfRange { what: "request of an operator" });
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DiskId;

    #[test]
    fn a_batch_may_change_one_node_twice() {
        use MemberChange::{AddLearner, Demote, Promote, Remove, SetContext};
        let member = |node| Member { node: NodeId(node), disk: DiskId(0), context: Bytes::new() };
        let group_with = |members| Group { members, ..Group::default() };
        let group_before = group_with(Membership {
            voters: alloc::vec![member(1), member(2)],
            ..Membership::default()
        });
        let set_context = |node, text: &'static str| SetContext(NodeId(node), Bytes::from(text));
        for changes in [
            [Demote(NodeId(2)), Remove(NodeId(2))],
            [AddLearner(member(3)), Promote(NodeId(3))],
            [AddLearner(member(3)), set_context(3, "new")],
            [set_context(2, "old"), set_context(2, "new")],
            [Demote(NodeId(2)), set_context(2, "")],
        ] {
            let new_members = group_before.members.changed(&changes, |_| true);
            let group_after = group_with(new_members.expect("the batch is valid"));
            assert!(group_after.reflects_all(&changes), "{changes:?}");
            assert!(!group_before.reflects_all(&changes), "{changes:?}");
        }
    }
}
