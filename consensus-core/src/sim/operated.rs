//! Runs of one seed in which an [operator](super::operator) works on the cluster.

use super::{
    chance::Chance,
    groups::run_hosts,
    operator::{Duties, NodeKind, Operated, Operator},
    phases::Clients,
    run::{Outcome, Settings, run_subject},
    subject::{Subject, Typed, WorldPlan},
    workload::Workload,
    world::{AnyWorld, BootstrapDisks, DriverBug, Identities, purpose},
};
use crate::{Algorithm, Contract, fault::FaultKind};
use alloc::{boxed::Box, string::String, vec::Vec};
use core::{fmt, time::Duration};

const MILLI: u64 = 1_000_000;
/// The longest mean interval between operations, over all clients.
const SLOWEST_PACE: u64 = 60 * MILLI;

type Adjust<'a, O> = &'a dyn Fn(&mut O);

/// A test's customizations of a run with an operator. The default changes nothing.
#[non_exhaustive]
pub struct OperatorRun<'a, A: Algorithm> {
    /// Changes the options that the seed has drawn, for the cluster and for each node.
    pub adjust: Option<Adjust<'a, A::Options>>,
    /// Is called with each protocol before its start, for example to plant a bug.
    pub prepare: Option<fn(&mut A)>,
    /// Replaces the workload of the algorithm's contract.
    pub workload: Option<Box<dyn Workload>>,
    /// A planted bug of the driver.
    pub planted: Option<DriverBug>,
}

impl<A: Algorithm> Default for OperatorRun<'_, A> {
    fn default() -> Self {
        Self {
            adjust: None,
            prepare: None,
            workload: None,
            planted: None,
        }
    }
}

impl<A: Algorithm> fmt::Debug for OperatorRun<'_, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("OperatorRun");
        shown
            .field("planted", &self.planted)
            .finish_non_exhaustive()
    }
}

/// Runs one seed of a replicated log, or of shards, while an operator works on the cluster.
///
/// The cluster starts with 1 to 7 members whose options differ. The operator adds, promotes,
/// demotes and removes nodes, transfers leadership, keeps nodes down, and takes and restores
/// backups. With the fault `wipe` it also destroys disks, several at a time, and readmits their
/// nodes.
///
/// When the faults stop, a quorum of the members runs. It has to serve the clients, and every
/// running member has to catch up. [`Outcome::nodes`] counts all nodes, members or not.
#[must_use]
pub fn run_with_operator<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    run: OperatorRun<'_, A>,
) -> (Outcome, Operated) {
    let mut subject = Typed::<A>::new(run.adjust.unwrap_or(&|_| {}));
    subject.plant = run.prepare;
    let operation = Operation::mixed(settings, run.planted);
    run_subject(
        seed,
        &shortened(settings),
        &mut subject,
        run.workload,
        Some(&operation),
    )
}

/// As [`run_with_operator`] for the hosts of [`run_groups`](super::run_groups). Each group has its
/// own members and its own operator; a machine loses its disk in all groups. The groups always have
/// the workload of their contract.
#[must_use]
pub fn run_groups_with_operator<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    groups: u16,
    run: OperatorRun<'_, A>,
) -> (Outcome, Operated) {
    let mut subject = Typed::<A>::new(run.adjust.unwrap_or(&|_| {}));
    subject.plant = run.prepare;
    let operation = Operation::mixed(settings, run.planted);
    run_hosts(
        seed,
        &shortened(settings),
        groups,
        &mut subject,
        Some(&operation),
    )
}

/// The operator keeps nodes down, so a seed with many faults may serve few clients. Its safety phase
/// ends when the operations would have been served at the slowest pace.
fn shortened(settings: &Settings) -> Settings {
    let paced = Duration::from_nanos(settings.operations.saturating_mul(SLOWEST_PACE));
    Settings {
        safety: settings.safety.min(paced.max(Duration::from_secs(1))),
        ..settings.clone()
    }
}

/// Like [`run_with`](super::run_with), with an operator who only replaces nodes: adds blank nodes,
/// removes others, and transfers leadership to named nodes. [`Outcome::nodes`] counts all nodes.
/// With `prepare`, nodes may quiesce as in [`run_hosted`](super::run_hosted).
#[must_use]
pub fn run_operated<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    prepare: Option<fn(&mut A)>,
) -> (Outcome, Operated) {
    let mut subject = Typed::<A>::new(adjust);
    subject.prepare = prepare;
    run_subject(
        seed,
        settings,
        &mut subject,
        None,
        Some(&Operation::only(true, false)),
    )
}

/// Like [`run_with`](super::run_with), with an operator who only [readmits](Algorithm::READMITS)
/// nodes: one at a time loses its disk, and returns under its node ID with an empty one. With
/// `prepare`, nodes may quiesce as in [`run_hosted`](super::run_hosted).
#[must_use]
pub fn run_readmitted<A: Algorithm>(
    seed: u64,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
    prepare: Option<fn(&mut A)>,
    workload: Option<Box<dyn Workload>>,
) -> (Outcome, Operated) {
    let mut subject = Typed::<A>::new(adjust);
    subject.prepare = prepare;
    run_subject(
        seed,
        settings,
        &mut subject,
        workload,
        Some(&Operation::only(false, true)),
    )
}

/// The operator's part of a run's configuration.
pub(super) struct Operation {
    duties: Duties,
    planted: Option<DriverBug>,
}

impl Operation {
    fn mixed(settings: &Settings, planted: Option<DriverBug>) -> Self {
        Self {
            duties: Duties {
                changes_members: true,
                loses_disks: settings.faults.contains(&FaultKind::Wipe),
                holds_nodes: settings.faults.contains(&FaultKind::Kill),
                mixes: true,
            },
            planted,
        }
    }

    const fn only(changes_members: bool, loses_disks: bool) -> Self {
        Self {
            duties: Duties {
                changes_members,
                loses_disks,
                holds_nodes: false,
                mixes: false,
            },
            planted: None,
        }
    }

    /// The numbers of initial members and of all nodes. `usual` is that of a run without an operator.
    pub(super) fn draw_nodes(
        &self,
        seed: u64,
        settings: &Settings,
        contract: Contract,
        usual: usize,
    ) -> (usize, usize) {
        let mut chance = Chance::new(seed, purpose::OPERATED_NODES);
        let drawn = [1, 1, 2, 3, 3, 3, 4, 5, 5, 6, 7][chance.below(11) as usize];
        let initial = match settings.nodes {
            None if self.duties.mixes => drawn,
            _ => usual,
        };
        let may_grow = self.duties.changes_members && contract == Contract::ReplicatedLog;
        let spare = match may_grow {
            true => chance.within(2..=5) as usize,
            false => 0,
        };
        (initial, initial + spare)
    }

    /// Randomly enables quiescence for this seed, even if the test has not asked for it.
    pub(super) fn draw_quiescence(&self, seed: u64) -> Option<u8> {
        let mut chance = Chance::new(seed, purpose::OPERATED_REST);
        (self.duties.mixes && chance.one_in(1, 3)).then(|| chance.below(4) as u8)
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
        let mut chance = Chance::new(seed, purpose::OPERATED_WORLD);
        let mut world = subject.world(plan, self.duties.mixes.then_some(&mut chance))?;
        let bootstrap = match chance.below(3) {
            // Without rosters, a node cannot tell its peers that its disk is blank.
            _ if !world.has_rosters => BootstrapDisks::Recorded,
            0 => BootstrapDisks::Recorded,
            1 => BootstrapDisks::Learned,
            _ => BootstrapDisks::Unknown,
        };
        let mut identities = Identities::new(bootstrap, self.planted);
        let is_initial: Vec<_> = world
            .members
            .iter()
            .map(|it| initial_members.contains(it))
            .collect();
        identities.bootstrap(&is_initial);
        world.identities = Some(identities);

        let kind = match world.contract {
            _ if world.shares_machines => NodeKind::Host,
            Contract::ReplicatedLog => NodeKind::Single,
            _ => NodeKind::Shards,
        };
        for (node, is_initial) in world.nodes.iter_mut().zip(is_initial) {
            node.is_held = !is_initial && kind == NodeKind::Single;
        }
        Ok((world, Operator::draw(seed, kind, self.duties)))
    }

    /// Slows the clients down, so that their operations last for a long history of changes.
    pub(super) fn pace(&self, seed: u64, clients: &mut Clients) {
        let mut chance = Chance::new(seed, purpose::OPERATED_PACE);
        if self.duties.mixes {
            clients.think = clients.count as u64 * chance.within(10 * MILLI..=SLOWEST_PACE);
        }
    }
}
