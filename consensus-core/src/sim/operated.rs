//! Runs of one seed in which an [operator](super::operator) works on the cluster.

use super::{
    chance::Chance,
    groups::run_hosts,
    operator::{Duties, NodeKind, Operated, Operator},
    phases::Clients,
    run::{Application, Outcome, Settings, run_application},
    workload::Workload,
    world::{BootstrapDisks, DriverBug, Identities, World, purpose},
};
use crate::{Algorithm, Contract, Members, fault::FaultKind};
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
    let application = Application {
        workload: run.workload,
        serves: None,
        prepare: None,
        operation: Some(Operation::mixed(settings, run.prepare, run.planted)),
    };
    let (adjust, settings) = (run.adjust.unwrap_or(&|_| {}), &shortened(settings));
    run_application::<A>(seed, settings, adjust, application, None)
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
    let operation = Operation::mixed(settings, run.prepare, run.planted);
    let (adjust, settings) = (run.adjust.unwrap_or(&|_| {}), &shortened(settings));
    run_hosts::<A>((seed, settings), groups, adjust, None, Some(operation))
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
    let application = Application {
        workload: None,
        serves: None,
        prepare,
        operation: Some(Operation::only(true, false)),
    };
    run_application::<A>(seed, settings, adjust, application, None)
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
    let application = Application {
        workload,
        serves: None,
        prepare,
        operation: Some(Operation::only(false, true)),
    };
    run_application::<A>(seed, settings, adjust, application, None)
}

/// The operator's part of a run's configuration.
pub(super) struct Operation<A> {
    duties: Duties,
    prepare: Option<fn(&mut A)>,
    planted: Option<DriverBug>,
}

impl<A: Algorithm> Operation<A> {
    fn mixed(settings: &Settings, prepare: Option<fn(&mut A)>, planted: Option<DriverBug>) -> Self {
        Self {
            duties: Duties {
                changes_members: true,
                loses_disks: settings.faults.contains(&FaultKind::Wipe),
                holds_nodes: settings.faults.contains(&FaultKind::Kill),
                mixes: true,
            },
            prepare,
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
            prepare: None,
            planted: None,
        }
    }

    /// The numbers of initial members and of all nodes. `usual` is that of a run without an operator.
    pub(super) fn draw_nodes(
        &self,
        seed: u64,
        settings: &Settings,
        usual: usize,
    ) -> (usize, usize) {
        let mut chance = Chance::new(seed, purpose::OPERATED_NODES);
        let drawn = [1, 1, 2, 3, 3, 3, 4, 5, 5, 6, 7][chance.below(11) as usize];
        let initial = match settings.nodes {
            None if self.duties.mixes => drawn,
            _ => usual,
        };
        let may_grow = self.duties.changes_members && A::CONTRACT == Contract::ReplicatedLog;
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

    /// Gives the nodes of `world` their disks and options. Returns their operator.
    ///
    /// # Errors
    /// If a node's options are invalid for the initial members.
    pub(super) fn set_up(
        &self,
        seed: u64,
        world: &mut World<A>,
        adjust: &dyn Fn(&mut A::Options),
    ) -> Result<Operator, String> {
        let mut chance = Chance::new(seed, purpose::OPERATED_WORLD);
        let founders: Members = world.founders.clone();
        if self.duties.mixes {
            let draw = |_| A::draw_for_node(&world.options, &mut |range| chance.within(range));
            let mut options: Vec<_> = (0..world.nodes.len()).map(draw).collect();
            options.iter_mut().for_each(adjust);
            world.set_node_options(options)?;
        }
        let bootstrap = match chance.below(3) {
            // Without rosters, a node cannot tell its peers that its disk is blank.
            _ if !A::HAS_ROSTERS => BootstrapDisks::Recorded,
            0 => BootstrapDisks::Recorded,
            1 => BootstrapDisks::Learned,
            _ => BootstrapDisks::Unknown,
        };
        let mut identities = Identities::new(bootstrap, self.planted);
        let is_initial: Vec<_> = world
            .members
            .iter()
            .map(|it| founders.contains(it))
            .collect();
        identities.bootstrap(&is_initial);
        world.identities = Some(identities);
        world.plant = self.prepare;
        let kind = match A::CONTRACT {
            _ if world.shares_machines => NodeKind::Host,
            Contract::ReplicatedLog => NodeKind::Single,
            _ => NodeKind::Shards,
        };
        for (node, is_initial) in world.nodes.iter_mut().zip(is_initial) {
            node.is_held = !is_initial && kind == NodeKind::Single;
        }
        Ok(Operator::draw(seed, kind, self.duties))
    }

    /// Slows the clients down, so that their operations last for a long history of changes.
    pub(super) fn pace(&self, seed: u64, clients: &mut Clients) {
        let mut chance = Chance::new(seed, purpose::OPERATED_PACE);
        if self.duties.mixes {
            clients.think = clients.count as u64 * chance.within(10 * MILLI..=SLOWEST_PACE);
        }
    }
}
