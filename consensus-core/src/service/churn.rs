//! Churn: in a simulation, a replicated log constantly changes its leader and its membership, so
//! that these rare requests interleave with every other event.

use crate::{
    DiskId, NodeId, Token,
    contract::replicated_log::{Member, MemberChange, Membership, Request},
};
use alloc::{vec, vec::Vec};
use bytes::Bytes;

/// The leadership transfers and membership changes that a service requests on its own, for
/// simulations. None by default.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Churn {
    /// One request is made after every `every` entries. Zero disables churn.
    pub every: u64,
    /// Whether voters are demoted and promoted, singly and several at a time. Otherwise the voters
    /// stay the same and only a learner is added and removed, on which no node's progress depends.
    pub voters: bool,
}

/// A node that does not exist, used as a learner that never responds.
const ABSENT_NODE: NodeId = NodeId(999);

impl Churn {
    /// The request that is due after entry `applied_index`, if any.
    pub(crate) fn due_request(
        self,
        applied_index: u64,
        membership: &Membership,
        next_token: impl FnOnce() -> Token,
    ) -> Option<Request> {
        if self.every == 0 || !applied_index.is_multiple_of(self.every) {
            return None;
        }
        let request_number = applied_index / self.every;
        if request_number.is_multiple_of(3) {
            // Alternate between the most up-to-date follower and each voter in turn.
            let voter_index = (request_number / 6) as usize % membership.voters.len().max(1);
            let target_voter = membership.voters.get(voter_index).map(|member| member.node);
            let to = target_voter.filter(|_| request_number.is_multiple_of(2));
            return Some(Request::TransferLeadership { token: next_token(), to });
        }
        let changes = if self.voters {
            Self::voter_changes(request_number, membership)?
        } else {
            Self::learner_changes(request_number, membership)
        };
        Some(Request::ChangeMembers { token: next_token(), changes })
    }

    fn learner_changes(request_number: u64, membership: &Membership) -> Vec<MemberChange> {
        let has_absent_learner = membership.learners.iter().any(|m| m.node == ABSENT_NODE);
        vec![match (request_number % 2, has_absent_learner) {
            (0, false) => MemberChange::AddLearner(Member {
                node: ABSENT_NODE,
                disk: DiskId::default(),
                context: Bytes::new(),
            }),
            (0, true) => MemberChange::Remove(ABSENT_NODE),
            _ => {
                let node = membership.voters.first().map_or(ABSENT_NODE, |member| member.node);
                MemberChange::SetContext(
                    node,
                    Bytes::copy_from_slice(&request_number.to_le_bytes()),
                )
            }
        }]
    }

    /// Every second turn may change several voters in one request: it demotes two voters or
    /// promotes all learners.
    fn voter_changes(request_number: u64, membership: &Membership) -> Option<Vec<MemberChange>> {
        let voters = &membership.voters;
        let voter_at = |offset: u64| {
            voters.get(((request_number + offset) % voters.len().max(1) as u64) as usize)
        };
        let promotions = membership.learners.iter().map(|m| MemberChange::Promote(m.node));
        match request_number % 4 {
            0 if voters.len() > 1 => Some(vec![MemberChange::Demote(voter_at(0)?.node)]),
            1 if voters.len() > 2 => Some(vec![
                MemberChange::Demote(voter_at(0)?.node),
                MemberChange::Demote(voter_at(1)?.node),
            ]),
            2 => promotions.take(1).map(|change| vec![change]).next(),
            _ => Some(promotions.collect()).filter(|changes: &Vec<_>| !changes.is_empty()),
        }
    }
}
