//! The steps by which the operator brings back a node whose disk is lost, under its old node ID.
//!
//! The group removes the node, adds it as a learner with a new disk, and promotes it. The manual
//! starts the node after the second step. The operator also starts it earlier, which must be safe.

use super::{Action, view::View};
use crate::{
    Decoder, DiskId, Field as _, Index,
    admission::OwnDisk,
    contract::replicated_log::{Member, MemberChange},
    service::{Answer, Refusal},
};
use bytes::Bytes;

/// How the new disk is introduced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Style {
    /// The node starts once the group has added it with its disk ID.
    StartAfterAdding,
    /// The node starts on the new disk before the group has removed it.
    StartFirst,
    /// The group adds the node without a disk ID, and the node is told the index of that entry.
    Unnamed,
    /// The node is removed, and does not come back.
    Retire,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Format,
    Remove,
    Add,
    /// The entry at this index has added the node.
    Start(Index),
    Promote,
}

/// The next move of a readmission.
pub(super) enum Move {
    Act(Action),
    Change(MemberChange),
}

/// The readmission of one node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Readmission {
    pub(super) node_index: usize,
    pub(super) style: Style,
    step: Step,
    disk: DiskId,
}

impl Readmission {
    pub(super) fn new(node_index: usize, style: Style) -> Self {
        Self {
            node_index,
            style,
            step: Step::Format,
            disk: DiskId::default(),
        }
    }

    /// `unused` is an ID for the next disk.
    pub(super) fn next(&mut self, view: &View<'_>, unused: DiskId) -> Move {
        let (node_index, node) = (self.node_index, view.nodes[self.node_index].id);
        match self.step {
            Step::Format => {
                (self.disk, self.step) = (unused, Step::Remove);
                Move::Act(match self.style {
                    Style::StartFirst => Action::Replace(node_index, OwnDisk::replacement(unused)),
                    _ => Action::Destroy(node_index),
                })
            }
            Step::Remove => Move::Change(MemberChange::Remove(node)),
            Step::Add => Move::Change(MemberChange::AddLearner(Member {
                node,
                disk: match self.style {
                    Style::Unnamed => DiskId::default(),
                    _ => self.disk,
                },
                context: Bytes::new(),
            })),
            Step::Start(entry) => {
                self.step = Step::Promote;
                let disk = OwnDisk::replacement(self.disk).or_unnamed_from(entry);
                Move::Act(Action::Replace(node_index, disk))
            }
            Step::Promote => Move::Change(MemberChange::Promote(node)),
        }
    }

    /// Takes the response to the last change. Returns whether the procedure is over.
    pub(super) fn responded(&mut self, view: &View<'_>, response: &Answer) -> bool {
        let node = view.nodes[self.node_index].id;
        let is_impossible = *response == Answer::Refused(Refusal::Impossible);
        let is_done = matches!(response, Answer::Done(_));
        self.step = match (self.step, response) {
            (Step::Remove, _) if is_done || is_impossible => match self.style {
                Style::Retire => return true,
                _ => Step::Add,
            },
            (Step::Add, Answer::Done(_)) if self.style == Style::StartFirst => Step::Promote,
            (Step::Add, Answer::Done(entry)) => {
                let entry = Index::take(&mut Decoder::new(entry.clone()));
                Step::Start(entry.expect("the response to a change is its index"))
            }
            // An operator repeats the whole command, which formats another disk.
            (Step::Add, _) if is_impossible || *response == Answer::Unknown => Step::Format,
            (Step::Promote, _) if is_done => return true,
            // Either an earlier attempt succeeded, or the node that was asked is behind.
            (Step::Promote, _) if is_impossible => {
                let newest = view.newest();
                let mut rosters_with_node = newest
                    .iter()
                    .filter(|roster| roster.members.find(node).is_some());
                let is_learner = |member: &Member| member.node == node;
                return rosters_with_node
                    .all(|roster| !roster.members.learners.iter().any(is_learner));
            }
            (step, _) => step,
        };
        false
    }
}
