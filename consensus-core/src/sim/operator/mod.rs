//! The simulated operator: changes the membership, destroys and replaces disks, keeps nodes down,
//! transfers leadership, backs up and restores, all concurrently with clients and faults.
//!
//! The operator only decides: it reads a [`GroupView`] and returns an [`Action`], which the run
//! executes. It never destroys a disk that the group needs, so a run must make progress once the
//! faults stop.

mod readmission;
mod view;

pub(super) use view::{GroupView, NodeView};

use super::{chance::Chance, world::purpose};
use crate::{
    DiskId, NodeId,
    admission::OwnDisk,
    contract::replicated_log::{Member, MemberChange},
    service::{Answer, CallId, Manage},
};
use alloc::{vec, vec::Vec};
use bytes::Bytes;
use readmission::{Readmission, ReadmissionAction, ReadmissionMode};

const NANOS_PER_MS: u64 = 1_000_000;

/// How many turns the operator waits for a response, or for a complete backup.
const TIMEOUT_TURNS: u32 = 20;

/// Counts of an operator's actions in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Operated {
    /// Nodes that were added as learners.
    pub added: u64,
    /// Nodes that were removed.
    pub removed: u64,
    /// Transfers of leadership to a named node.
    pub transferred: u64,
    /// Nodes that lost their disks, and vote again with new ones.
    pub readmitted: u64,
    /// Learners that were promoted, apart from readmitted ones.
    pub promoted: u64,
    /// Disks that were lost while their nodes were members.
    pub disks_lost: u64,
    /// Backups that were requested.
    pub backups: u64,
    /// Groups that were restored from a backup.
    pub restored: u64,
    /// Runs at whose end no initial member is left with its first disk.
    pub all_replaced: u64,
    /// Runs in which an abandoned request took effect late, and made a lost disk necessary for the
    /// quorum. They are checked for safety, but not for progress.
    pub quorum_lost: u64,
}

impl Operated {
    /// All counts, with their names.
    #[must_use]
    pub const fn counts(&self) -> [(&'static str, u64); 10] {
        [
            ("added", self.added),
            ("promoted", self.promoted),
            ("removed", self.removed),
            ("transferred", self.transferred),
            ("disks_lost", self.disks_lost),
            ("readmitted", self.readmitted),
            ("backups", self.backups),
            ("restored", self.restored),
            ("all_replaced", self.all_replaced),
            ("quorum_lost", self.quorum_lost),
        ]
    }

    /// Adds the counts of another run.
    pub const fn add(&mut self, other: &Self) {
        self.added += other.added;
        self.promoted += other.promoted;
        self.removed += other.removed;
        self.transferred += other.transferred;
        self.disks_lost += other.disks_lost;
        self.readmitted += other.readmitted;
        self.backups += other.backups;
        self.restored += other.restored;
        self.all_replaced += other.all_replaced;
        self.quorum_lost += other.quorum_lost;
    }
}

/// What an operator may do in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct AllowedActions {
    /// Add, promote, demote and remove nodes, and transfer leadership.
    pub(super) changes_members: bool,
    pub(super) loses_disks: bool,
    /// Keep nodes down, back up, restore, and readmit nodes in ways other than the manual's.
    pub(super) mixes_procedures: bool,
    pub(super) holds_nodes: bool,
}

/// The kind of node that an operator looks after.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NodeKind {
    /// It has one replicated log.
    Single,
    /// It has several groups, each with an operator of its own.
    Host,
    /// It has shards, which change their members together. No machine is ever new.
    Shards,
}

/// An action that the run executes for the operator. Nodes are identified by their index in the
/// world.
#[derive(Clone, Debug)]
pub(super) enum Action {
    Manage(usize, Manage),
    Abandon(usize, CallId),
    /// The machine loses its disk, if every group on it can tolerate that.
    LoseDisk(usize),
    Destroy(usize),
    Replace(usize, OwnDisk),
    HoldDown(usize),
    Release(usize),
    BackUp(usize),
    /// Restore the group if a complete backup exists.
    Restore,
}

struct PendingRequest {
    id: CallId,
    /// The node that was asked.
    node_index: usize,
    request: Manage,
    /// The node whose readmission this request is part of.
    readmitted_node: Option<usize>,
    turns_waited: u32,
}

pub(super) struct Operator {
    pub(super) rng: Chance,
    pub(super) kind: NodeKind,
    allowed_actions: AllowedActions,
    /// Mean time between two turns.
    mean_turn_interval_nanos: u64,
    /// The operator removes initial members first, until none is left.
    replaces_initial_members: bool,
    /// One in this many turns destroys a disk.
    disk_loss_one_in: u64,
    /// Turns until the restore, if this run has one.
    turns_until_restore: Option<u64>,
    /// Remaining turns for which clients are rejected, so that a backup can include everything that
    /// they have seen.
    maintenance_turns_left: u32,
    readmissions: Vec<Readmission>,
    pending_request: Option<PendingRequest>,
    /// A change with an unknown outcome may still take effect.
    has_uncertain_change: bool,
    pub(super) counts: Operated,
}

impl Operator {
    pub(super) fn draw(seed: u64, kind: NodeKind, allowed_actions: AllowedActions) -> Self {
        let mut rng = Chance::new(seed, purpose::OPERATOR);
        let has_restore =
            allowed_actions.mixes_procedures && kind != NodeKind::Shards && rng.one_in(1, 6);
        Self {
            kind,
            allowed_actions,
            mean_turn_interval_nanos: rng.within(5 * NANOS_PER_MS..=60 * NANOS_PER_MS),
            replaces_initial_members: rng.one_in(1, 3),
            disk_loss_one_in: 2 << rng.below(4),
            turns_until_restore: has_restore.then(|| rng.within(10..=150)),
            rng,
            maintenance_turns_left: 0,
            readmissions: Vec::new(),
            pending_request: None,
            has_uncertain_change: false,
            counts: Operated::default(),
        }
    }

    /// The time until the operator's next turn.
    pub(super) fn next_turn_delay(&mut self) -> u64 {
        1 + self.rng.exponential(self.mean_turn_interval_nanos)
    }

    pub(super) const fn rejects_clients(&self) -> bool {
        self.maintenance_turns_left > 0
    }

    /// The operator stops working: the faults are over.
    pub(super) const fn stop(&mut self) {
        self.maintenance_turns_left = 0;
    }

    /// Takes a turn. A request is made as `id`; `new_disk_id` is an ID for a new disk.
    pub(super) fn take_turn(
        &mut self,
        view: &GroupView<'_>,
        id: CallId,
        new_disk_id: DiskId,
    ) -> Option<Action> {
        if let Some(pending_request) = &mut self.pending_request {
            pending_request.turns_waited += 1;
            let (node_index, call_id) = (pending_request.node_index, pending_request.id);
            return (pending_request.turns_waited >= TIMEOUT_TURNS).then(|| {
                self.on_response(view, call_id, &Answer::Unknown);
                Action::Abandon(node_index, call_id)
            });
        }
        if let Some(action) = self.next_restore_action(view) {
            return Some(action);
        }
        let (mut readmitted_node, readmission_count) = (None, self.readmissions.len());
        let action = if readmission_count > 0 && self.rng.one_in(3, 4) {
            let readmission =
                &mut self.readmissions[self.rng.below(readmission_count as u64) as usize];
            readmitted_node = Some(readmission.node_index);
            match readmission.next_action(view, new_disk_id) {
                ReadmissionAction::Act(action) => action,
                ReadmissionAction::Change(change) => self.request_change(view, vec![change])?,
            }
        } else {
            self.choose_action(view)?
        };
        if let Action::Manage(node_index, request) = &action {
            self.pending_request = Some(PendingRequest {
                id,
                node_index: *node_index,
                request: request.clone(),
                readmitted_node,
                turns_waited: 0,
            });
        }
        Some(action)
    }

    fn next_restore_action(&mut self, view: &GroupView<'_>) -> Option<Action> {
        if self.turns_until_restore.take_if(|turns| *turns == 0).is_some() {
            self.maintenance_turns_left = TIMEOUT_TURNS;
        }
        self.turns_until_restore = self.turns_until_restore.map(|turns| turns - 1);
        self.maintenance_turns_left = self.maintenance_turns_left.checked_sub(1)?;
        if self.maintenance_turns_left == 0 {
            // No backup was complete in time. The operator tries again later.
            self.turns_until_restore = Some(self.rng.within(30..=150));
        }
        Some(match view.leader {
            Some(leader) if self.maintenance_turns_left % 4 == 3 => Action::BackUp(leader),
            _ => Action::Restore,
        })
    }

    /// The group was restored: it has new members and new disks.
    pub(super) fn on_restored(&mut self) {
        (self.maintenance_turns_left, self.turns_until_restore, self.has_uncertain_change) =
            (0, None, false);
        self.readmissions.clear();
        self.counts.restored += 1;
    }

    /// Chooses a new action.
    fn choose_action(&mut self, view: &GroupView<'_>) -> Option<Action> {
        let node_index = self.rng.below(view.nodes.len() as u64) as usize;
        let node = &view.nodes[node_index];
        let is_member =
            view.newest_rosters().iter().any(|roster| view.is_member(node_index, roster));
        if self.allowed_actions.loses_disks && self.rng.below(self.disk_loss_one_in) == 0 {
            // A node that has left comes back by the same steps.
            let has_no_readmission =
                self.readmissions.iter().all(|readmission| readmission.node_index != node_index);
            let is_or_was_member = is_member || node.is_destroyed;
            let may_begin_readmission =
                self.allowed_actions.mixes_procedures || self.readmissions.is_empty();
            let should_lose_disk = has_no_readmission
                && is_or_was_member
                && may_begin_readmission
                && self.can_lose_disk(view, node_index);
            return should_lose_disk.then_some(Action::LoseDisk(node_index));
        }
        match self.rng.below(16) {
            0 if self.allowed_actions.holds_nodes && is_member => {
                let is_available = |other_index: usize| {
                    other_index != node_index && !view.nodes[other_index].is_held_down
                };
                view.has_quorums(&is_available).then_some(Action::HoldDown(node_index))
            }
            // A node that the group needs returns soon. Any other may miss several memberships.
            1..=4 if node.is_held_down && is_member => {
                let is_needed =
                    !view.has_quorums(&|other_index| !view.nodes[other_index].is_held_down);
                (is_needed || self.rng.one_in(1, 4)).then_some(Action::Release(node_index))
            }
            5 if self.allowed_actions.mixes_procedures && self.kind != NodeKind::Shards => {
                self.counts.backups += 1;
                Some(Action::BackUp(node_index))
            }
            _ if self.allowed_actions.changes_members => self.choose_change(view),
            _ => None,
        }
    }

    fn choose_change(&mut self, view: &GroupView<'_>) -> Option<Action> {
        let newest_rosters = view.newest_rosters();
        let roster = self.rng.pick(&newest_rosters)?;
        let nodes_where = |predicate: &dyn Fn(usize, NodeId) -> bool| -> Vec<usize> {
            let has_no_readmission = |node_index: &usize| {
                self.readmissions.iter().all(|readmission| readmission.node_index != *node_index)
            };
            let node_indexes = (0..view.nodes.len()).filter(has_no_readmission);
            node_indexes
                .filter(|node_index| predicate(*node_index, view.nodes[*node_index].id))
                .collect()
        };
        let contains = |members: &[Member], node| members.iter().any(|member| member.node == node);
        let voters = nodes_where(&|_, node| contains(&roster.members.voters, node));
        let learners = nodes_where(&|_, node| contains(&roster.members.learners, node));
        let absent_nodes = nodes_where(&|node_index, node| {
            let disk = view.nodes[node_index].disk;
            let stays_out =
                self.replaces_initial_members && disk.is_initial() && self.kind != NodeKind::Shards;
            roster.members.find(node).is_none()
                && !view.nodes[node_index].is_destroyed
                && !stays_out
        });
        // A node that is held down usually stays a member, so that it returns to a changed group.
        let removable_voters = nodes_where(&|node_index, node| {
            let (node_view, replaces_initial_members) =
                (&view.nodes[node_index], self.replaces_initial_members);
            contains(&roster.members.voters, node)
                && !node_view.is_held_down
                && (node_view.disk.is_initial() || !replaces_initial_members)
        });
        let mut pick = |candidates: &[usize]| self.rng.pick(candidates);
        let (voter, learner, absent_node) = (pick(&voters), pick(&learners), pick(&absent_nodes));
        let leaving_voter = pick(&removable_voters).or(voter.filter(|_| self.rng.one_in(1, 4)));
        let id_of =
            |node_index: Option<usize>| node_index.map(|node_index| view.nodes[node_index].id);
        let may_shrink = roster.members.voters.len() > 2 || self.rng.one_in(1, 4);
        let supports_joint = self.kind != NodeKind::Shards;
        let changes = match self.rng.below(12) {
            0 => {
                return Some(Action::Manage(self.pick_target(view)?, Manage::Transfer(None)));
            }
            // The voter already leads: nothing would be transferred.
            1 if voter == view.leader || !supports_joint => return None,
            1 => {
                // A node may request a transfer to itself.
                let target = [view.leader?, voter?][self.rng.below(2) as usize];
                return Some(Action::Manage(target, Manage::Transfer(id_of(voter))));
            }
            2 if may_shrink => vec![MemberChange::Demote(id_of(voter)?)],
            3 if may_shrink && (supports_joint || self.rng.one_in(1, 3)) => {
                vec![MemberChange::Remove(id_of(leaving_voter)?)]
            }
            4 | 5 if supports_joint => vec![
                MemberChange::Promote(id_of(learner)?),
                MemberChange::Remove(id_of(leaving_voter)?),
            ],
            6 if self.rng.one_in(1, 3) => vec![MemberChange::Remove(id_of(learner)?)],
            2..=8 => vec![MemberChange::Promote(id_of(learner)?)],
            _ => {
                let node = &view.nodes[absent_node?];
                let is_new = node.disk == OwnDisk::new_node(node.disk.id());
                if node.is_held_down && self.rng.one_in(1, 2) {
                    return Some(Action::Release(absent_node?));
                }
                vec![MemberChange::AddLearner(Member {
                    node: node.id,
                    disk: match is_new && self.rng.one_in(1, 3) {
                        true => DiskId::default(),
                        false => node.disk.id(),
                    },
                    context: Bytes::new(),
                })]
            }
        };
        self.request_change(view, changes)
    }

    fn request_change(
        &mut self,
        view: &GroupView<'_>,
        changes: Vec<MemberChange>,
    ) -> Option<Action> {
        let node_index = self.pick_target(view).filter(|_| view.keeps_quorum_after(&changes))?;
        Some(Action::Manage(node_index, Manage::Change(changes)))
    }

    /// The node that gets a request.
    fn pick_target(&mut self, view: &GroupView<'_>) -> Option<usize> {
        if self.kind != NodeKind::Shards {
            return view.leader;
        }
        // Any machine can forward the request to the leaders of all shards.
        let node_indexes = 0..view.nodes.len();
        let eligible_nodes = node_indexes.filter(|node_index| {
            view.nodes[*node_index].is_running && view.is_member_everywhere(*node_index)
        });
        self.rng.pick(&eligible_nodes.collect::<Vec<_>>())
    }

    /// Whether the group can afford to lose the disk at `node_index`, whatever the outcome of
    /// earlier requests.
    pub(super) fn can_lose_disk(&self, view: &GroupView<'_>, node_index: usize) -> bool {
        let is_changing =
            |pending_request: &PendingRequest| matches!(pending_request.request, Manage::Change(_));
        let is_membership_known =
            !self.has_uncertain_change && !self.pending_request.as_ref().is_some_and(is_changing);
        is_membership_known && view.has_quorums(&|other_index| other_index != node_index)
    }

    /// Starts the readmission of the node at `node_index`, whose disk is lost. Returns its first
    /// action.
    pub(super) fn lose_disk(
        &mut self,
        view: &GroupView<'_>,
        node_index: usize,
        new_disk_id: DiskId,
    ) -> Action {
        let mode = match (self.kind, self.rng.below(8)) {
            _ if !self.allowed_actions.mixes_procedures => ReadmissionMode::StartAfterAdding,
            // The machine's other groups keep running.
            (NodeKind::Host, _) | (_, 0 | 1) => ReadmissionMode::StartFirst,
            (_, 2) => ReadmissionMode::WithoutDiskId,
            (NodeKind::Single, 3) => ReadmissionMode::Retire,
            _ => ReadmissionMode::StartAfterAdding,
        };
        self.counts.disks_lost += u64::from(
            view.newest_rosters().iter().any(|roster| view.is_member(node_index, roster)),
        );
        self.readmissions.retain(|readmission| readmission.node_index != node_index);
        let mut readmission = Readmission::new(node_index, mode);
        let ReadmissionAction::Act(action) = readmission.next_action(view, new_disk_id) else {
            unreachable!("a readmission begins with the loss of a disk");
        };
        self.readmissions.push(readmission);
        action
    }

    /// Handles the response to the request `id`.
    pub(super) fn on_response(
        &mut self,
        view: &GroupView<'_>,
        id: CallId,
        response: &Answer,
    ) -> ResponseEffect {
        let Some(pending_request) =
            self.pending_request.take_if(|pending_request| pending_request.id == id)
        else {
            return ResponseEffect::default();
        };
        let is_done = matches!(response, Answer::Done(_));
        let changes = match pending_request.request {
            Manage::Transfer(to) => {
                self.counts.transferred += u64::from(is_done && to.is_some());
                return ResponseEffect::default();
            }
            Manage::Change(changes) => changes,
        };
        self.has_uncertain_change =
            !is_done && (self.has_uncertain_change || *response == Answer::Unknown);
        let mut effect = ResponseEffect { is_settled: is_done, action: None };
        let mut readmissions = self.readmissions.iter();
        if let Some(position) = readmissions
            .position(|readmission| Some(readmission.node_index) == pending_request.readmitted_node)
        {
            if self.readmissions[position].on_response(view, response) {
                let mode = self.readmissions.swap_remove(position).mode;
                self.counts.readmitted += u64::from(mode != ReadmissionMode::Retire);
            }
            return effect;
        }
        for change in changes.iter().filter(|_| is_done) {
            let index_of = |node| view.nodes.iter().position(|node_view| node_view.id == node);
            match change {
                MemberChange::AddLearner(member) => {
                    self.counts.added += 1;
                    effect.action = index_of(member.node).map(Action::Release);
                }
                MemberChange::Promote(_) => self.counts.promoted += 1,
                // The response promises that the group no longer needs the node, so it may be
                // destroyed immediately. Otherwise it keeps running.
                MemberChange::Remove(node) => {
                    self.counts.removed += 1;
                    if self.kind == NodeKind::Single && self.rng.one_in(1, 2) {
                        effect.action = index_of(*node).map(Action::Destroy);
                    }
                }
                MemberChange::Demote(_) | MemberChange::SetContext(..) => {}
            }
        }
        effect
    }
}

/// The consequences of a response.
#[derive(Default)]
pub(super) struct ResponseEffect {
    /// A change is complete: no earlier membership is needed any more.
    pub(super) is_settled: bool,
    pub(super) action: Option<Action>,
}
