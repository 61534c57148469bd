//! The operator's part of a run: its turns, its actions, and the liveness check after any history
//! of membership changes.

use super::{MILLI, OPERATOR, Phase, Phases};
use crate::{
    Decoder, Field as _, Index, Members, NodeId, Time, Violation,
    fault::FaultKind,
    service::{Answer, CallId},
    sim::{
        chance::Chance,
        faults::{Callback, leader},
        operator::{Action, NodeKind, NodeView, Operator, View},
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
fn view<T>(world: &dyn AnyWorld, callback: &mut dyn FnMut(&View<'_>) -> T) -> T {
    let identities = world.identities.as_ref();
    let identities = identities.expect("a run with an operator has identities");
    let nodes = world.nodes.iter().zip(&identities.nodes).enumerate();
    let nodes = nodes.map(|(node_index, (node, identity))| NodeView {
        id: node.id,
        disk: identity.disk,
        is_running: node.is_running(),
        is_held: node.is_held,
        is_destroyed: node.disk.damage.is_some(),
        rosters: world.rosters(node_index),
    });
    callback(&View {
        nodes: nodes.collect(),
        leader: leader(world),
        memberships: &identities.memberships,
        quorum: &|voters| world.quorum(voters),
    })
}

/// The nodes that run once the faults have stopped. In half of the seeds that is all with intact
/// disks; in the others, no node can be left out without losing a quorum.
pub(in crate::sim) fn choose_core(
    seed: u64,
    mut core: Vec<usize>,
    has_quorums: &dyn Fn(&[usize]) -> bool,
) -> Vec<usize> {
    let mut rng = Chance::new(seed, purpose::CORE);
    let mut untried = core.clone();
    if rng.one_in(1, 2) {
        return core;
    }
    while !untried.is_empty() {
        let node_index = untried.swap_remove(rng.below(untried.len() as u64) as usize);
        let smaller: Vec<_> = core
            .iter()
            .copied()
            .filter(|other| *other != node_index)
            .collect();
        if has_quorums(&smaller) {
            core = smaller;
        }
    }
    core
}

impl Phases<'_> {
    pub(super) fn operate_later(&mut self) {
        if let Some(operator) = &mut self.operator {
            let pause = match self.phase < Phase::Liveness {
                true => operator.pause(),
                false => 50 * MILLI,
            };
            let due_at = Time::from_nanos(self.world.now + pause);
            self.world.call_at(due_at, Callback::Operator.word());
        }
    }

    /// The operator's turn.
    pub(super) fn operate(&mut self) -> Result<(), Violation> {
        self.operate_later();
        if self.phase >= Phase::Liveness {
            return self.supervise();
        }
        self.calls += 1;
        let id = CallId(u64::from(self.calls) << 16 | OPERATOR);
        let unused = self.world.unused_disk();
        let Some(operator) = &mut self.operator else {
            return Ok(());
        };
        let action = view(&*self.world, &mut |view| operator.act(view, id, unused));
        self.world.refuses_calls = operator.rejects_clients();
        action.map_or(Ok(()), |action| self.execute(action, id))
    }

    pub(super) fn on_operator_response(
        &mut self,
        id: CallId,
        reply: &Answer,
    ) -> Result<(), Violation> {
        let Some(operator) = self
            .operator
            .as_mut()
            .filter(|_| self.phase < Phase::Liveness)
        else {
            return Ok(());
        };
        let kind = operator.kind;
        let response = view(&*self.world, &mut |view| {
            operator.responded(view, id, reply)
        });
        if response.is_settled
            && let Answer::Done(entry) = reply
        {
            let entry = Index::take(&mut Decoder::new(entry.clone())).unwrap_or_default();
            // The response for shards is the sum of their indexes.
            self.world
                .settle_memberships((kind != NodeKind::Shards).then_some(entry));
        }
        response
            .action
            .map_or(Ok(()), |action| self.execute(action, id))
    }

    /// `id` is that of the request, if the action is one.
    fn execute(&mut self, action: Action, id: CallId) -> Result<(), Violation> {
        let world = &mut *self.world;
        match action {
            Action::Manage(node_index, request) => {
                world.note(Some(node_index), || {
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
                let seen = world
                    .identities
                    .iter()
                    .flat_map(|identities| identities.memberships.last());
                let contacts: Vec<NodeId> = seen.flat_map(|seen| seen.members.nodes()).collect();
                let all = world.nodes.iter().map(|node| node.id);
                let contacts = if contacts.len() > 1 {
                    contacts
                } else {
                    all.collect()
                };
                if !world.shares_machines {
                    world.nodes[node_index].is_held = false;
                }
                world.replace_disk(node_index, disk, &contacts)?;
            }
            Action::Hold(node_index) => world.hold(node_index),
            Action::Release(node_index) if world.nodes[node_index].is_held => {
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
        let backup = self.world.complete_backup().cloned();
        let (Some(operator), Some(backup)) = (&mut self.operator, backup) else {
            return Ok(());
        };
        let mut nodes: Vec<NodeId> = self.world.members.iter().collect();
        while nodes.len() > self.world.initial_members.count() {
            nodes.remove(operator.rng.below(nodes.len() as u64) as usize);
        }
        let initial_members = Members::new(nodes).expect("as many as the initial members");
        operator.restored();
        self.world.refuses_calls = false;
        self.world.restore(backup, initial_members)
    }

    pub(in crate::sim) fn can_spare(&self, node_index: usize) -> bool {
        let can_spare = |operator: &Operator| {
            view(&*self.world, &mut |view| {
                operator.can_spare(view, node_index)
            })
        };
        self.operator.as_ref().is_some_and(can_spare)
    }

    pub(in crate::sim) fn lose_disk(&mut self, node_index: usize) -> Result<(), Violation> {
        let unused = self.world.unused_disk();
        let Some(operator) = &mut self.operator else {
            return Ok(());
        };
        let action = view(&*self.world, &mut |view| {
            operator.lose_disk(view, node_index, unused)
        });
        *self.faults.fired.entry(FaultKind::Wipe).or_default() += 1;
        self.execute(action, CallId::default())
    }

    /// Whether the nodes at `node_indexes` are a quorum of every membership that may decide.
    pub(in crate::sim) fn has_quorums(&self, node_indexes: &[usize]) -> bool {
        let is_available = |node_index| node_indexes.contains(&node_index);
        view(&*self.world, &mut |view| view.has_quorums(&is_available))
    }

    /// Heals `core` and keeps all other nodes down: a member that a leader outside the core could
    /// not reach would never catch up.
    pub(in crate::sim) fn heal_only(&mut self, core: Vec<usize>) -> Result<(), Violation> {
        if let Some(operator) = &mut self.operator {
            operator.stop();
        }
        self.world.refuses_calls = false;
        for node_index in 0..self.world.nodes.len() {
            match core.contains(&node_index) {
                true => self.world.nodes[node_index].is_held = false,
                false => self.world.hold(node_index),
            }
        }
        self.healed = core.clone();
        self.heal(core)?;
        // Clients call only members. A machine with shards serves calls itself, which requires that
        // its peers accept its disk in all shards.
        let has_shards = self
            .operator
            .as_ref()
            .is_some_and(|operator| operator.kind == NodeKind::Shards);
        let mut serving = self.core.clone();
        view(&*self.world, &mut |view| {
            serving.retain(|node_index| match has_shards {
                true => view.is_member_everywhere(*node_index),
                false => view.may_be_member(*node_index),
            });
        });
        if !serving.is_empty() {
            self.core = serving;
        }
        Ok(())
    }

    /// Supervises the fault-free phases. An abandoned request may still change the membership, in
    /// which case more nodes are healed.
    fn supervise(&mut self) -> Result<(), Violation> {
        if self.healed.is_empty() || self.phase == Phase::Over {
            return Ok(());
        }
        if !self.has_quorums(&self.healed) {
            let intact = self.intact();
            if !self.has_quorums(&intact) {
                (self.phase, self.owes_progress) = (Phase::Over, false);
            } else if self.world.shares_machines {
                self.machine_request = Some(MachineRequest::HealAll);
            } else {
                self.heal_only(intact)?;
            }
        } else if self.phase == Phase::CatchingUp && self.lagging().is_none() {
            self.phase = Phase::Over;
        }
        Ok(())
    }

    /// Called once the clients are served. Every running member must now reach the commit index.
    pub(super) fn await_members(&mut self) {
        self.phase = Phase::CatchingUp;
        self.targets = view(&*self.world, &mut |view| {
            let newest = view.newest();
            newest
                .iter()
                .map(|roster| (roster.log, roster.committed))
                .collect()
        });
    }

    /// Describes a running member that has not reached its target, if there is one.
    fn lagging(&self) -> Option<String> {
        view(&*self.world, &mut |view| {
            for newest in view.newest() {
                let target = self.targets.iter().find(|(log, _)| *log == newest.log);
                let target = target.map_or(Index::ZERO, |(_, index)| *index);
                for (node_index, node) in view.nodes.iter().enumerate() {
                    let own_roster = node
                        .rosters
                        .iter()
                        .find(|own_roster| own_roster.log == newest.log);
                    if let Some(own_roster) =
                        own_roster.filter(|own_roster| own_roster.committed < target)
                        && view.is_member(node_index, newest)
                    {
                        let (node, log, reached) = (node.id, own_roster.log, own_roster.committed);
                        return Some(format!(
                            "node {node} is a running member of log {log}, and stays at {reached} \
                             although {target} is committed"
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
        operator.done.quorum_lost = u64::from(!self.owes_progress);
        operator.done.all_replaced = u64::from(view(&*self.world, &mut |view| {
            let initial = (0..view.nodes.len())
                .filter(|node_index| view.nodes[*node_index].disk.is_initial());
            let newest = view.newest();
            let mut still_members =
                initial.filter(|node_index| newest.iter().any(|r| view.is_member(*node_index, r)));
            still_members.next().is_none()
        }));
        match self.lagging().filter(|_| self.owes_progress) {
            Some(detail) => Err(Violation {
                property: PROPERTY,
                detail,
            }),
            None => Ok(Some((PROPERTY, self.targets.len() as u64))),
        }
    }
}
