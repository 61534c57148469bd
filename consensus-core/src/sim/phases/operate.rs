//! The operator's part of a run: its turns, its actions, and the liveness check after any history
//! of membership changes.

use super::{NANOS_PER_MS, OPERATOR_CLIENT, Phase, PhaseRunner};
use crate::{
    Decoder, Field as _, Index, Members, NodeId, Time, Violation,
    fault::FaultKind,
    service::{Answer, CallId},
    sim::{
        chance::Chance,
        faults::{Callback, presumed_leader},
        operator::{Action, GroupView, NodeKind, NodeView, Operator},
        trace::What,
        world::{AnyWorld, purpose},
    },
};
use alloc::{format, string::String, vec::Vec};

/// A request of one group that concerns all groups on the same machines.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim) enum MachineRequest {
    LoseDisk(usize),
    HealAll,
}

/// Calls `callback` with the operator's view of `world`.
fn with_view<T>(world: &dyn AnyWorld, callback: &mut dyn FnMut(&GroupView<'_>) -> T) -> T {
    let identities = world.identities.as_ref();
    let identities = identities.expect("a run with an operator has identities");
    let nodes = world.nodes.iter().zip(&identities.nodes).enumerate();
    let nodes = nodes.map(|(node_index, (node, identity))| NodeView {
        id: node.id,
        disk: identity.disk,
        is_running: node.is_running(),
        is_held_down: node.is_held_down,
        is_destroyed: node.disk.damage.is_some(),
        rosters: world.rosters(node_index),
    });
    callback(&GroupView {
        nodes: nodes.collect(),
        leader: presumed_leader(world),
        memberships: &identities.memberships,
        quorum_size: &|voters| world.quorum_size(voters),
    })
}

/// The nodes that run once the faults have stopped. In half of the seeds that is all with intact
/// disks; in the others, no node can be left out without losing a quorum.
pub(in crate::sim) fn choose_core(
    seed: u64,
    mut core_nodes: Vec<usize>,
    has_quorums: &dyn Fn(&[usize]) -> bool,
) -> Vec<usize> {
    let mut rng = Chance::new(seed, purpose::CORE);
    let mut untried_nodes = core_nodes.clone();
    if rng.one_in(1, 2) {
        return core_nodes;
    }
    while !untried_nodes.is_empty() {
        let node_index = untried_nodes.swap_remove(rng.below(untried_nodes.len() as u64) as usize);
        let smaller_core: Vec<_> =
            core_nodes.iter().copied().filter(|other_index| *other_index != node_index).collect();
        if has_quorums(&smaller_core) {
            core_nodes = smaller_core;
        }
    }
    core_nodes
}

impl PhaseRunner<'_> {
    pub(super) fn schedule_operator(&mut self) {
        if let Some(operator) = &mut self.operator {
            let delay_nanos = match self.phase < Phase::Liveness {
                true => operator.next_turn_delay(),
                false => 50 * NANOS_PER_MS,
            };
            let due_at = Time::from_nanos(self.world.now + delay_nanos);
            self.world.call_at(due_at, Callback::Operator.encode());
        }
    }

    /// The operator's turn.
    pub(super) fn run_operator_turn(&mut self) -> Result<(), Violation> {
        self.schedule_operator();
        if self.phase >= Phase::Liveness {
            return self.supervise();
        }
        self.call_count += 1;
        let id = CallId(u64::from(self.call_count) << 16 | OPERATOR_CLIENT);
        let new_disk_id = self.world.new_disk_id();
        let Some(operator) = &mut self.operator else {
            return Ok(());
        };
        let action = with_view(&*self.world, &mut |view| operator.take_turn(view, id, new_disk_id));
        self.world.refuses_calls = operator.rejects_clients();
        action.map_or(Ok(()), |action| self.execute(action, id))
    }

    pub(super) fn on_operator_response(
        &mut self,
        id: CallId,
        response: &Answer,
    ) -> Result<(), Violation> {
        let Some(operator) = self.operator.as_mut().filter(|_| self.phase < Phase::Liveness) else {
            return Ok(());
        };
        let kind = operator.kind;
        let effect = with_view(&*self.world, &mut |view| operator.on_response(view, id, response));
        if effect.is_settled
            && let Answer::Done(body) = response
        {
            let change_index = Index::take(&mut Decoder::new(body.clone())).unwrap_or_default();
            // The response for shards is the sum of their indexes.
            self.world.settle_memberships((kind != NodeKind::Shards).then_some(change_index));
        }
        effect.action.map_or(Ok(()), |action| self.execute(action, id))
    }

    /// Executes `action`. If it sends a request, `id` is the call ID.
    fn execute(&mut self, action: Action, id: CallId) -> Result<(), Violation> {
        let world = &mut *self.world;
        match action {
            Action::Manage(node_index, request) => {
                world.trace_event(Some(node_index), || {
                    What::Note(format!("the operator asks {request:?}"))
                });
                world.manage(node_index, id, request)?;
            }
            Action::Abandon(node_index, id) => world.abandon(node_index, id)?,
            Action::LoseDisk(node_index) if world.shares_machines => {
                self.machine_request = Some(MachineRequest::LoseDisk(node_index));
            }
            Action::LoseDisk(node_index) => self.lose_disk(node_index)?,
            Action::Destroy(node_index) => world.destroy(node_index),
            Action::Replace(node_index, disk) => {
                let last_membership =
                    world.identities.iter().flat_map(|identities| identities.memberships.last());
                let contacts: Vec<NodeId> = last_membership
                    .flat_map(|last_membership| last_membership.members.nodes())
                    .collect();
                let all_nodes = world.nodes.iter().map(|node| node.id);
                let contacts = if contacts.len() > 1 { contacts } else { all_nodes.collect() };
                if !world.shares_machines {
                    world.nodes[node_index].is_held_down = false;
                }
                world.replace_disk(node_index, disk, &contacts)?;
            }
            Action::HoldDown(node_index) => world.hold_down(node_index),
            Action::Release(node_index) if world.nodes[node_index].is_held_down => {
                world.release(node_index)?
            }
            Action::Release(_) => {}
            Action::BackUp(node_index) => world.back_up(node_index)?,
            Action::Restore => self.restore()?,
        }
        Ok(())
    }

    /// Restores the group on as many nodes as it began with, if a complete backup exists.
    fn restore(&mut self) -> Result<(), Violation> {
        let backup = self.world.find_complete_backup().cloned();
        let (Some(operator), Some(backup)) = (&mut self.operator, backup) else {
            return Ok(());
        };
        let mut nodes: Vec<NodeId> = self.world.members.iter().collect();
        while nodes.len() > self.world.initial_members.count() {
            nodes.remove(operator.rng.below(nodes.len() as u64) as usize);
        }
        let initial_members = Members::new(nodes).expect("as many as the initial members");
        operator.on_restored();
        self.world.refuses_calls = false;
        self.world.restore(backup, initial_members)
    }

    pub(in crate::sim) fn can_lose_disk(&self, node_index: usize) -> bool {
        let can_lose_disk = |operator: &Operator| {
            with_view(&*self.world, &mut |view| operator.can_lose_disk(view, node_index))
        };
        self.operator.as_ref().is_some_and(can_lose_disk)
    }

    pub(in crate::sim) fn lose_disk(&mut self, node_index: usize) -> Result<(), Violation> {
        let new_disk_id = self.world.new_disk_id();
        let Some(operator) = &mut self.operator else {
            return Ok(());
        };
        let action =
            with_view(&*self.world, &mut |view| operator.lose_disk(view, node_index, new_disk_id));
        *self.faults.injected_counts.entry(FaultKind::Wipe).or_default() += 1;
        self.execute(action, CallId::default())
    }

    /// Whether the nodes at `node_indexes` are a quorum of every membership that may decide.
    pub(in crate::sim) fn has_quorums(&self, node_indexes: &[usize]) -> bool {
        let is_available = |node_index| node_indexes.contains(&node_index);
        with_view(&*self.world, &mut |view| view.has_quorums(&is_available))
    }

    /// Heals `core_nodes` and keeps all other nodes down: a member that a leader outside the core could
    /// not reach would never catch up.
    pub(in crate::sim) fn heal_only(&mut self, core_nodes: Vec<usize>) -> Result<(), Violation> {
        if let Some(operator) = &mut self.operator {
            operator.stop();
        }
        self.world.refuses_calls = false;
        for node_index in 0..self.world.nodes.len() {
            match core_nodes.contains(&node_index) {
                true => self.world.nodes[node_index].is_held_down = false,
                false => self.world.hold_down(node_index),
            }
        }
        self.healed_nodes = core_nodes.clone();
        self.heal(core_nodes)?;
        // Clients call only members. A machine with shards serves calls itself, which requires that
        // its peers accept its disk in all shards.
        let has_shards =
            self.operator.as_ref().is_some_and(|operator| operator.kind == NodeKind::Shards);
        let mut serving_nodes = self.core_nodes.clone();
        with_view(&*self.world, &mut |view| {
            serving_nodes.retain(|node_index| match has_shards {
                true => view.is_member_everywhere(*node_index),
                false => view.may_be_member(*node_index),
            });
        });
        if !serving_nodes.is_empty() {
            self.core_nodes = serving_nodes;
        }
        Ok(())
    }

    /// Supervises the fault-free phases. An abandoned request may still change the membership, in
    /// which case more nodes are healed.
    fn supervise(&mut self) -> Result<(), Violation> {
        if self.healed_nodes.is_empty() || self.phase == Phase::Finished {
            return Ok(());
        }
        if !self.has_quorums(&self.healed_nodes) {
            let intact_nodes = self.intact_nodes();
            if !self.has_quorums(&intact_nodes) {
                (self.phase, self.must_make_progress) = (Phase::Finished, false);
            } else if self.world.shares_machines {
                self.machine_request = Some(MachineRequest::HealAll);
            } else {
                self.heal_only(intact_nodes)?;
            }
        } else if self.phase == Phase::CatchingUp && self.describe_lagging_member().is_none() {
            self.phase = Phase::Finished;
        }
        Ok(())
    }

    /// Called once the clients are served. Every running member must now reach the commit index.
    pub(super) fn begin_catching_up(&mut self) {
        self.phase = Phase::CatchingUp;
        self.catch_up_targets = with_view(&*self.world, &mut |view| {
            let newest_rosters = view.newest_rosters();
            newest_rosters.iter().map(|roster| (roster.log, roster.committed)).collect()
        });
    }

    /// Describes a running member that has not reached its target, if there is one.
    fn describe_lagging_member(&self) -> Option<String> {
        with_view(&*self.world, &mut |view| {
            for newest_roster in view.newest_rosters() {
                let target_index =
                    self.catch_up_targets.iter().find(|(log, _)| *log == newest_roster.log);
                let target_index = target_index.map_or(Index::ZERO, |(_, index)| *index);
                for (node_index, node) in view.nodes.iter().enumerate() {
                    let own_roster =
                        node.rosters.iter().find(|own_roster| own_roster.log == newest_roster.log);
                    if let Some(own_roster) =
                        own_roster.filter(|own_roster| own_roster.committed < target_index)
                        && view.is_member(node_index, newest_roster)
                    {
                        let (node, log, commit_index) =
                            (node.id, own_roster.log, own_roster.committed);
                        return Some(format!(
                            "node {node} is a running member of log {log}, and stays at {commit_index} \
                             although {target_index} is committed"
                        ));
                    }
                }
            }
            None
        })
    }

    /// Checks that every running member has caught up, and completes the operator's counts.
    pub(super) fn check_members(&mut self) -> Result<Option<(&'static str, u64)>, Violation> {
        const PROPERTY: &str = "members catch up";
        let Some(operator) = &mut self.operator else {
            return Ok(None);
        };
        operator.counts.quorum_lost = u64::from(!self.must_make_progress);
        operator.counts.all_replaced = u64::from(with_view(&*self.world, &mut |view| {
            let initial_nodes = (0..view.nodes.len())
                .filter(|node_index| view.nodes[*node_index].disk.is_initial());
            let newest_rosters = view.newest_rosters();
            let mut remaining_initial_members = initial_nodes.filter(|node_index| {
                newest_rosters.iter().any(|roster| view.is_member(*node_index, roster))
            });
            remaining_initial_members.next().is_none()
        }));
        match self.describe_lagging_member().filter(|_| self.must_make_progress) {
            Some(detail) => Err(Violation { property: PROPERTY, detail }),
            None => Ok(Some((PROPERTY, self.catch_up_targets.len() as u64))),
        }
    }
}
