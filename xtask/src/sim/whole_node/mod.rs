//! `cargo xtask sim --whole-node`: one seed of the production node under faults.
//!
//! A run bootstraps a cluster in [`net_quic::simulation`]. Real sessions then send operations while
//! faults are injected and an operator changes the cluster. After the faults have ended, the
//! cluster must serve again, its replicas must converge, and its backups must restore.

mod availability;
mod backups;
mod changed_settings;
mod checks;
mod clients;
mod cluster;
mod config_file;
mod copies;
mod damage;
mod databases;
mod embedded;
mod groups;
mod large_values;
mod lost_disks;
mod mistakes;
mod monitoring;
mod operator;
mod phases;
mod program;
mod recovery;
mod replica;
mod situations;
mod space;
mod starter;
mod true_readiness;

pub(super) use program::{Launcher, launcher};

use crate::compat;
use clients::History;
use cluster::Cluster;
use consensus_core::{
    Contract, Violation,
    fault::FaultKind,
    platform::NodeBug,
    sim::{self, Chance},
};
use net_quic::simulation::{Failure, Simulation, World};
use operator::Operator;
use starter::Application;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// The virtual time within which the cluster must do anything once the faults have ended.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(90);

/// The polling interval for a condition that must become true.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Real files back the simulated disks. A seed usually has about ten open.
pub(super) const OPEN_FILES_PER_SEED: u64 = 128;

/// Stands for the property in a failure of the build or of the real machine.
const MACHINE_FAILURE: &str = "machine";

/// The faults that the operator causes. [`World::FAULTS`] lists the others.
const OPERATOR_FAULTS: &[FaultKind] = {
    use FaultKind::*;
    &[Wipe, Rot, Readmit, Add, Remove, Transfer, Badcert]
};

/// All kinds of faults that a whole-node run can inject.
pub(super) fn fault_kinds() -> Vec<FaultKind> {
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

impl Settings {
    /// Whether the command line permits this kind of fault, although the seed may not have drawn it.
    fn allows(&self, kind: FaultKind) -> bool {
        self.faults.as_ref().is_none_or(|kinds| kinds.contains(&kind))
    }
}

/// The result of a seed.
pub(super) struct SeedResult {
    pub(super) outcome: sim::Outcome,
    /// How often the operator completed each procedure.
    pub(super) procedures: BTreeMap<&'static str, u64>,
    /// Whether the run has reached each situation that applies to it.
    pub(super) situations: BTreeMap<&'static str, bool>,
    pub(super) elapsed: Duration,
    pub(super) trace: Vec<String>,
}

impl SeedResult {
    /// Why the real machine has ended the run. That says nothing about the simulated nodes.
    pub(super) fn machine_error(&self) -> Option<&str> {
        let violation = self.outcome.violation.as_ref()?;
        (violation.property == MACHINE_FAILURE || compat::reports_exhaustion(&violation.detail))
            .then_some(&violation.detail[..])
    }
}

/// How many seeds fit into the limit on open files.
pub(super) fn concurrent_seeds_max() -> usize {
    let open_files_max = crate::proc::open_files_limit();
    open_files_max
        .map_or(usize::MAX, |open_files_max| (open_files_max / OPEN_FILES_PER_SEED) as usize)
}

/// What a run has done so far. It outlives a run that fails.
#[derive(Default)]
struct RunStats {
    operations: u64,
    unknown_operations: u64,
    checks: BTreeMap<&'static str, u64>,
    procedures: BTreeMap<&'static str, u64>,
    reachable_situations: Vec<&'static str>,
    reached_situations: BTreeSet<&'static str>,
    /// The first violation that a node's program has seen.
    violation: Option<Violation>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs one seed. `launcher` creates the algorithm's side for a cluster of the given size.
pub(super) fn run(
    seed: u64,
    settings: &Settings,
    launcher: &dyn Fn(u16, &mut Chance) -> Rc<dyn Launcher>,
) -> SeedResult {
    let mut rng = Chance::new(seed, 0);
    let drawn_node_count = rng.pick(&[1, 2, 3, 3, 3, 3, 4, 5]).unwrap_or(3);
    let node_count = settings.nodes.unwrap_or(drawn_node_count);
    let launcher = launcher(node_count, &mut rng);
    let faults = settings.faults.clone().unwrap_or_else(|| {
        // Swarm testing: a seed with few kinds of faults gets deeper into each.
        let fault_odds_in_four = rng.within(1..=4);
        let is_tolerated = |kind: &FaultKind| launcher.tolerates(*kind);
        let tolerated_kinds = fault_kinds().into_iter().filter(is_tolerated);
        tolerated_kinds.filter(|_| rng.one_in(fault_odds_in_four, 4)).collect()
    });
    let is_outside_model = !faults.iter().all(|kind| launcher.tolerates(*kind));
    let configuration = format!("{} faults {faults:?}", launcher.describe());
    let run_stats = Rc::<RefCell<RunStats>>::default();
    let scenario = {
        let (settings, run_stats) = (settings.clone(), Rc::clone(&run_stats));
        async move |world: World| {
            let cluster = Cluster::bootstrap(&world, launcher, node_count, &settings, run_stats)?;
            let result = run_scenario(&cluster, &settings, &faults).await;
            // What a node has reported is the cause rather than the consequence.
            cluster.run_stats.borrow_mut().violation.take().map_or(result, Err)
        }
    };
    let simulation = Simulation::new(seed).with_planted_bug(settings.planted_bug);
    let run_report = simulation.traced(settings.trace).run(scenario);
    let violation = run_report
        .result
        .unwrap_or_else(|failure| Err(violation_of(&failure, run_report.events > 0)))
        .err();
    let (expected_violation, violation) = match violation {
        Some(violation) if is_outside_model && is_atomicity_violation(&violation) => {
            (Some(violation), None)
        }
        violation => (None, violation),
    };
    let run_stats = run_stats.take();
    let situations = run_stats.situations();
    let outcome = sim::Outcome {
        seed,
        nodes: node_count.into(),
        drawn: configuration,
        events: run_report.events,
        trace_hash: run_report.digest,
        operations: run_stats.operations,
        unknown: run_stats.unknown_operations,
        faults: run_report.faults,
        checks: run_stats.checks,
        violation,
        expected: expected_violation,
        ..sim::Outcome::default()
    };
    SeedResult {
        outcome,
        procedures: run_stats.procedures,
        situations,
        elapsed: run_report.elapsed,
        trace: run_report.trace,
    }
}

/// The properties that clients see broken when participants decide differently.
fn is_atomicity_violation(violation: &Violation) -> bool {
    ["atomicity", "told_is_done"].contains(&violation.property)
}

/// Whether the real machine has run out of space, memory or threads.
fn is_exhaustion(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{OutOfMemory, QuotaExceeded, StorageFull, WouldBlock};
    matches!(error.kind(), StorageFull | QuotaExceeded | OutOfMemory | WouldBlock)
}

fn violation_of(failure: &Failure, has_started: bool) -> Violation {
    let property = match failure {
        Failure::Panic { .. } => "panic",
        Failure::Exited { .. } => "no_unexplained_exit",
        Failure::Livelock(_) | Failure::TimeLimit(_) => "liveness",
        Failure::Io(error) if is_exhaustion(error) => MACHINE_FAILURE,
        Failure::Io(_) if !has_started => MACHINE_FAILURE,
        _ => "simulation",
    };
    violation(property, failure)
}

fn violation(property: &'static str, detail: impl ToString) -> Violation {
    Violation { property, detail: detail.to_string() }
}

async fn run_scenario(
    cluster: &Rc<Cluster>,
    settings: &Settings,
    faults: &[FaultKind],
) -> Result<(), Violation> {
    let history = Rc::new(History::new(cluster));
    let mut operator = Operator::new(cluster, &history);
    let backup = phases::run(cluster, &history, &mut operator, settings, faults).await?;
    if cluster.launcher.application() == Application::Database {
        return databases::check(cluster).await;
    }
    // A short-lived certificate may still expire, and the procedures below expect no faults.
    let is_fault_free = !faults.contains(&FaultKind::Badcert);
    if is_fault_free {
        copies::maybe_start_copy(cluster).await?;
        true_readiness::maybe_impair_follower(cluster).await?;
    }
    if is_fault_free && cluster.groups().len() > 1 {
        if cluster.can_lose_one_node() && cluster.one_in(3) {
            groups::replace_replica(cluster, &operator).await?;
        }
        if cluster.one_in(4) {
            groups::stop_group_while_log_fills(cluster).await?;
        }
    }
    if is_fault_free && cluster.one_in(3) {
        availability::check_majority_serves(cluster, &history, settings).await?;
    }
    if is_fault_free && cluster.can_lose_one_node() && cluster.one_in(4) {
        lost_disks::check_admitted_disk_is_kept(cluster, &operator).await?;
    }
    large_values::read_back(cluster).await?;
    clients::read_final_state(cluster, &history).await?;
    if cluster.launcher.contract() == Contract::ReplicatedLog {
        checks::check_convergence(cluster).await?;
    }
    history.check(cluster)?;
    let last_backup = match is_fault_free {
        true => backups::take_with_source_crash(cluster, &history).await?,
        false => None,
    };
    for backup in backup.into_iter().chain(last_backup) {
        checks::check_restore(cluster, &history, backup).await?;
    }
    recovery::check_recovery(cluster, &history).await?;
    space::check_small_volumes(cluster, faults).await
}
