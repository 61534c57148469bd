//! `cargo xtask sim --whole-node`: one seed of the production node under faults.
//!
//! A run bootstraps a cluster in [`net_quic::simulation`]. Real sessions then send operations while
//! faults are injected and an operator changes the cluster. After the faults have ended, the
//! cluster must serve again, its replicas must converge, and its backups must restore.

mod backups;
mod checks;
mod clients;
mod cluster;
mod config_file;
mod mistakes;
mod operator;
mod program;
mod replica;

pub(super) use program::{Launcher, launcher};

use clients::History;
use cluster::Cluster;
use consensus_core::{
    Contract, Violation,
    fault::FaultKind,
    platform::NodeBug,
    sim::{self, Chance},
};
use futures_util::future::{join, try_join};
use net_quic::simulation::{Failure, Simulation, World};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

/// The virtual time within which the cluster must do anything once the faults have ended.
const LIVENESS: Duration = Duration::from_secs(90);

/// The faults that the operator causes. [`World::FAULTS`] lists the others.
const OPERATOR_FAULTS: &[FaultKind] = {
    use FaultKind::*;
    &[Wipe, Rot, Readmit, Add, Remove, Transfer, Badcert]
};

/// All kinds of faults that a whole-node run can inject.
pub(super) fn kinds() -> Vec<FaultKind> {
    [World::FAULTS, OPERATOR_FAULTS].concat()
}

/// The command line's choices. The seed draws everything else.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) nodes: Option<u16>,
    pub(super) groups: Option<u16>,
    pub(super) shards: Option<u16>,
    pub(super) operations: u64,
    /// None lets the seed choose among those that the algorithm tolerates.
    pub(super) faults: Option<Vec<FaultKind>>,
    pub(super) trace: bool,
    pub(super) planted_bug: Option<NodeBug>,
}

/// The result of a seed.
pub(super) struct SeedResult {
    pub(super) outcome: sim::Outcome,
    /// How often the operator completed each procedure.
    pub(super) procedures: BTreeMap<&'static str, u64>,
    pub(super) elapsed: Duration,
    pub(super) trace: Vec<String>,
}

/// What a run has done so far. It outlives a run that fails.
#[derive(Default)]
struct Tally {
    operations: u64,
    unknown: u64,
    checks: BTreeMap<&'static str, u64>,
    procedures: BTreeMap<&'static str, u64>,
}

/// Runs one seed. `launcher` creates the algorithm's side for a cluster of the given size.
pub(super) fn run(
    seed: u64,
    settings: &Settings,
    launcher: &dyn Fn(u16, &mut Chance) -> Rc<dyn Launcher>,
) -> SeedResult {
    let mut rng = Chance::new(seed, 0);
    let drawn_nodes = rng.pick(&[3, 3, 3, 3, 4, 5]).unwrap_or(3);
    let nodes = settings.nodes.unwrap_or(drawn_nodes);
    let launcher = launcher(nodes, &mut rng);
    let faults = settings.faults.clone().unwrap_or_else(|| {
        // Swarm testing: a seed with few kinds of faults gets deeper into each.
        let share = rng.within(1..=4);
        let tolerated = |kind: &FaultKind| launcher.tolerates(*kind);
        let all = kinds().into_iter().filter(tolerated);
        all.filter(|_| rng.one_in(share, 4)).collect()
    });
    let is_outside = !faults.iter().all(|kind| launcher.tolerates(*kind));
    let drawn = format!("{} faults {faults:?}", launcher.describe());
    let tally = Rc::<RefCell<Tally>>::default();
    let scenario = {
        let (settings, tally) = (settings.clone(), Rc::clone(&tally));
        async move |world: World| {
            let cluster = Cluster::bootstrap(&world, launcher, nodes, &settings, tally)?;
            scenario(&cluster, &settings, &faults).await
        }
    };
    let simulation = Simulation::new(seed).with_planted_bug(settings.planted_bug);
    let run = simulation.traced(settings.trace).run(scenario);
    let violation = run
        .result
        .unwrap_or_else(|failure| Err(violation_of(&failure)))
        .err();
    let (expected, violation) = match violation {
        Some(violation) if is_outside && is_about_atomicity(&violation) => (Some(violation), None),
        violation => (None, violation),
    };
    let tally = tally.take();
    let outcome = sim::Outcome {
        seed,
        nodes: nodes.into(),
        drawn,
        events: run.events,
        trace_hash: run.digest,
        operations: tally.operations,
        unknown: tally.unknown,
        faults: run.faults,
        checks: tally.checks,
        violation,
        expected,
        ..sim::Outcome::default()
    };
    SeedResult {
        outcome,
        procedures: tally.procedures,
        elapsed: run.elapsed,
        trace: run.trace,
    }
}

/// The properties that clients see broken when participants decide differently.
fn is_about_atomicity(violation: &Violation) -> bool {
    ["atomicity", "told_is_done"].contains(&violation.property)
}

fn violation_of(failure: &Failure) -> Violation {
    let property = match failure {
        Failure::Panic { .. } => "panic",
        Failure::Exited { .. } => "no_unexplained_exit",
        Failure::Livelock(_) | Failure::TimeLimit(_) => "liveness",
        _ => "simulation",
    };
    violation(property, failure)
}

fn violation(property: &'static str, detail: impl ToString) -> Violation {
    Violation {
        property,
        detail: detail.to_string(),
    }
}

async fn scenario(
    cluster: &Rc<Cluster>,
    settings: &Settings,
    faults: &[FaultKind],
) -> Result<(), Violation> {
    let world = &cluster.world;
    let history = Rc::new(History::new(cluster));
    // The clients spread their operations over this time.
    let duration = Duration::from_millis(settings.operations * world.random(20..=60));
    let (injected, caused): (Vec<_>, Vec<_>) =
        faults.iter().partition(|kind| World::FAULTS.contains(kind));
    let load = join(
        clients::run(cluster, &history, settings.operations, duration),
        world.inject_random_faults(&injected, duration),
    );
    let load = async { load.await.0 };
    let ((), backup) = try_join(load, operator::run(cluster, &history, &caused, duration)).await?;
    world.heal();
    clients::read_final_state(cluster, &history).await?;
    if cluster.launcher.contract() == Contract::ReplicatedLog {
        checks::replicas_converge(cluster).await?;
    }
    history.judge(cluster)?;
    // A short-lived certificate may still expire, and the source must be the only node that fails.
    let last_backup = match faults.contains(&FaultKind::Badcert) {
        true => None,
        false => backups::take_while_the_source_dies(cluster, &history).await?,
    };
    for backup in backup.into_iter().chain(last_backup) {
        checks::backup_restores(cluster, &history, backup).await?;
    }
    checks::cluster_recovers(cluster, &history).await
}
