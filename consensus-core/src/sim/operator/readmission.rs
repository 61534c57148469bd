//! The steps by which the operator brings back a node whose disk is lost, under its old node ID.
//!
//! The group removes the node, adds it as a learner with a new disk, and promotes it. The manual
//! starts the node after the second step. The operator also starts it earlier, which must be safe.

use super::{Action, view::GroupView};
use crate::{
    Decoder, DiskId, Field as _, Index,
    admission::OwnDisk,
    contract::replicated_log::{Member, MemberChange},
    service::{Answer, Refusal},
};
use bytes::Bytes;

/// How the new disk is introduced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadmissionMode {
    /// The node starts once the group has added it with its disk ID.
    StartAfterAdding,
    /// The node starts on the new disk before the group has removed it.
    StartFirst,
    /// The group adds the node without a disk ID, and the node is told the index of that entry.
    WithoutDiskId,
    /// The node is removed, and does not come back.
    Retire,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReadmissionStep {
    Format,
    Remove,
    Add,
    /// The entry at this index has added the node.
    Start(Index),
    Promote,
}

/// The next action of a readmission.
pub(super) enum ReadmissionAction {
    Act(Action),
    Change(MemberChange),
}

/// The readmission of one node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Readmission {
    pub(super) node_index: usize,
    pub(super) mode: ReadmissionMode,
    step: ReadmissionStep,
    new_disk_id: DiskId,
}

impl Readmission {
    pub(super) fn new(node_index: usize, mode: ReadmissionMode) -> Self {
        Self { node_index, mode, step: ReadmissionStep::Format, new_disk_id: DiskId::default() }
    }

    /// `new_disk_id` is an ID for the next disk.
    pub(super) fn next_action(
        &mut self,
        view: &GroupView<'_>,
        new_disk_id: DiskId,
    ) -> ReadmissionAction {
        let (node_index, node) = (self.node_index, view.nodes[self.node_index].id);
        match self.step {
            ReadmissionStep::Format => {
                (self.new_disk_id, self.step) = (new_disk_id, ReadmissionStep::Remove);
                ReadmissionAction::Act(match self.mode {
                    ReadmissionMode::StartFirst => {
                        Action::Replace(node_index, OwnDisk::replacement(new_disk_id))
                    }
                    _ => Action::Destroy(node_index),
                })
            }
            ReadmissionStep::Remove => ReadmissionAction::Change(MemberChange::Remove(node)),
            ReadmissionStep::Add => ReadmissionAction::Change(MemberChange::AddLearner(Member {
                node,
                disk: match self.mode {
                    ReadmissionMode::WithoutDiskId => DiskId::default(),
                    _ => self.new_disk_id,
                },
                context: Bytes::new(),
            })),
            ReadmissionStep::Start(added_at_index) => {
                self.step = ReadmissionStep::Promote;
                let disk = OwnDisk::replacement(self.new_disk_id).or_unnamed_from(added_at_index);
                ReadmissionAction::Act(Action::Replace(node_index, disk))
            }
            ReadmissionStep::Promote => ReadmissionAction::Change(MemberChange::Promote(node)),
        }
    }

    /// Takes the response to the last change. Returns whether the procedure is over.
    pub(super) fn on_response(&mut self, view: &GroupView<'_>, response: &Answer) -> bool {
        let node = view.nodes[self.node_index].id;
        let is_impossible = *response == Answer::Refused(Refusal::Impossible);
        let is_done = matches!(response, Answer::Done(_));
        self.step = match (self.step, response) {
            (ReadmissionStep::Remove, _) if is_done || is_impossible => match self.mode {
                ReadmissionMode::Retire => return true,
                _ => ReadmissionStep::Add,
            },
            (ReadmissionStep::Add, Answer::Done(_)) if self.mode == ReadmissionMode::StartFirst => {
                ReadmissionStep::Promote
            }
            (ReadmissionStep::Add, Answer::Done(body)) => {
                let added_at_index = Index::take(&mut Decoder::new(body.clone()));
                ReadmissionStep::Start(
                    added_at_index.expect("the response to a change is its index"),
                )
            }
            // An operator repeats the whole command, which formats another disk.
            (ReadmissionStep::Add, _) if is_impossible || *response == Answer::Unknown => {
                ReadmissionStep::Format
            }
            (ReadmissionStep::Promote, _) if is_done => return true,
            // Either an earlier attempt succeeded, or the node that was asked is behind.
            (ReadmissionStep::Promote, _) if is_impossible => {
                let newest_rosters = view.newest_rosters();
                let mut rosters_with_node =
                    newest_rosters.iter().filter(|roster| roster.members.find(node).is_some());
                let is_this_node = |member: &Member| member.node == node;
                return rosters_with_node
                    .all(|roster| !roster.members.learners.iter().any(is_this_node));
            }
            (step, _) => step,
        };
        false
    }
}
