//! Runs of one seed in which an [operator](super::operator) works on the cluster.

use super::{
    chance::Chance,
    operator::{AllowedActions, NodeKind, Operator},
    options::OperatorTasks,
    phases::ClientConfig,
    run::Settings,
    subject::{Subject, WorldPlan},
    world::{AnyWorld, BootstrapDisks, DriverBug, Identities, purpose},
};
use crate::{Contract, fault::FaultKind};
use alloc::{boxed::Box, string::String, vec::Vec};
use core::time::Duration;

const NANOS_PER_MS: u64 = 1_000_000;
/// The longest mean interval between operations, over all clients.
const OPERATION_INTERVAL_NANOS_MAX: u64 = 60 * NANOS_PER_MS;

/// The operator keeps nodes down, so a seed with many faults may serve few clients. Its safety phase
/// ends when the operations would have been served at the slowest pace.
pub(super) fn shorten_safety_phase(settings: &Settings) -> Settings {
    let workload_duration =
        Duration::from_nanos(settings.operations.saturating_mul(OPERATION_INTERVAL_NANOS_MAX));
    Settings {
        safety: settings.safety.min(workload_duration.max(Duration::from_secs(1))),
        ..settings.clone()
    }
}

/// The operator's part of a run's configuration.
pub(super) struct OperatorConfig {
    allowed_actions: AllowedActions,
    driver_bug: Option<DriverBug>,
}

impl OperatorConfig {
    pub(super) fn new(
        tasks: OperatorTasks,
        settings: &Settings,
        driver_bug: Option<DriverBug>,
    ) -> Self {
        let mixes_procedures = tasks == OperatorTasks::All;
        let injects_fault = |kind| mixes_procedures && settings.faults.contains(&kind);
        let allowed_actions = AllowedActions {
            changes_members: tasks != OperatorTasks::ReplaceDisks,
            loses_disks: tasks == OperatorTasks::ReplaceDisks || injects_fault(FaultKind::Wipe),
            holds_nodes: injects_fault(FaultKind::Kill),
            mixes_procedures,
        };
        Self { allowed_actions, driver_bug }
    }

    /// The numbers of initial members and of all nodes. `default_node_count` is that of a run without an
    /// operator.
    pub(super) fn draw_nodes(
        &self,
        seed: u64,
        settings: &Settings,
        contract: Contract,
        default_node_count: usize,
    ) -> (usize, usize) {
        let mut rng = Chance::new(seed, purpose::OPERATED_NODES);
        let drawn_count = [1, 1, 2, 3, 3, 3, 4, 5, 5, 6, 7][rng.below(11) as usize];
        let initial_count = match settings.nodes {
            None if self.allowed_actions.mixes_procedures => drawn_count,
            _ => default_node_count,
        };
        let may_grow = self.allowed_actions.changes_members && contract == Contract::ReplicatedLog;
        let spare_count = match may_grow {
            true => rng.within(2..=5) as usize,
            false => 0,
        };
        (initial_count, initial_count + spare_count)
    }

    /// Randomly enables quiescence for this seed, even if the test has not asked for it.
    pub(super) fn draw_quiescence(&self, seed: u64) -> Option<u8> {
        let mut rng = Chance::new(seed, purpose::OPERATED_QUIESCENCE);
        (self.allowed_actions.mixes_procedures && rng.one_in(1, 3)).then(|| rng.below(4) as u8)
    }

    /// Creates a world whose nodes have disk IDs, and possibly different options, and its operator.
    ///
    /// # Errors
    /// If a node's options are invalid for the initial members.
    pub(super) fn set_up<'a>(
        &self,
        subject: &mut dyn Subject<'a>,
        plan: WorldPlan<'_>,
    ) -> Result<(Box<dyn AnyWorld + 'a>, Operator), String> {
        let (seed, initial_members) = (plan.seed, plan.initial_members);
        let mut rng = Chance::new(seed, purpose::OPERATED_WORLD);
        let mut world = subject
            .create_world(plan, self.allowed_actions.mixes_procedures.then_some(&mut rng))?;
        let bootstrap_disks = match rng.below(3) {
            // Without rosters, a node cannot tell its peers that its disk is blank.
            _ if !world.has_rosters => BootstrapDisks::Recorded,
            0 => BootstrapDisks::Recorded,
            1 => BootstrapDisks::Learned,
            _ => BootstrapDisks::Unknown,
        };
        let mut identities = Identities::new(bootstrap_disks, self.driver_bug);
        let is_initial: Vec<_> =
            world.members.iter().map(|node| initial_members.contains(node)).collect();
        identities.bootstrap(&is_initial);
        world.identities = Some(identities);

        let kind = match world.contract {
            _ if world.shares_machines => NodeKind::Host,
            Contract::ReplicatedLog => NodeKind::Single,
            _ => NodeKind::Shards,
        };
        for (node, is_initial) in world.nodes.iter_mut().zip(is_initial) {
            node.is_held_down = !is_initial && kind == NodeKind::Single;
        }
        Ok((world, Operator::draw(seed, kind, self.allowed_actions)))
    }

    /// Slows the clients down, so that their operations last for a long history of changes.
    pub(super) fn slow_down_clients(&self, seed: u64, clients: &mut ClientConfig) {
        let mut rng = Chance::new(seed, purpose::OPERATED_PACE);
        if self.allowed_actions.mixes_procedures {
            clients.think_time_nanos =
                clients.count as u64 * rng.within(10 * NANOS_PER_MS..=OPERATION_INTERVAL_NANOS_MAX);
        }
    }
}
