//! The main part of a run: phases with faults, and in long runs calm phases between them.
//!
//! Under faults few operations and procedures complete. Calm phases give the next faults a long log
//! and a membership with a history.

use super::{
    Settings,
    backups::TakenBackup,
    clients::{self, History},
    cluster::Cluster,
    databases, lost_disks, monitoring,
    operator::Operator,
    situations::{DEEP_HISTORY_OPERATIONS, DEEP_HISTORY_PROCEDURES},
    starter::Application,
};
use consensus_core::{Contract, Violation, fault::FaultKind};
use futures_util::future::{join, try_join};
use net_quic::simulation::World;
use std::{rc::Rc, time::Duration};

/// With fewer `--operations` than this, the default, no run is long.
const LONG_RUN_OPERATIONS_MIN: u64 = 200;
/// A long run ends after this many calm phases even if its history is still short.
const CALM_PHASES_MAX: usize = 8;
const CALM_PHASE_DURATION: Duration = Duration::from_millis(1500);
/// The delay of a full queue on a link of limited bandwidth.
const SATURATED_ROUND_TRIP: Duration = Duration::from_millis(50);
/// The faults whose remedy is a membership procedure.
const MAINTENANCE_FAULTS: [FaultKind; 4] =
    [FaultKind::Add, FaultKind::Remove, FaultKind::Readmit, FaultKind::Wipe];

/// Returns the last backup. Afterwards all faults have ended, and all nodes are ready.
pub(super) async fn run(
    cluster: &Rc<Cluster>,
    history: &Rc<History>,
    operator: &mut Operator<'_>,
    settings: &Settings,
    faults: &[FaultKind],
) -> Result<Option<TakenBackup>, Violation> {
    let world = &cluster.world;
    let (injected_faults, operator_faults): (Vec<_>, Vec<_>) =
        faults.iter().partition(|kind| World::FAULTS.contains(kind));
    let has_databases = cluster.launcher.application() == Application::Database;
    let is_log = cluster.launcher.contract() == Contract::ReplicatedLog;
    let run_fault_phase = async |operator: &mut Operator<'_>, operation_count: u64| {
        // The clients spread their operations over this time.
        let duration = Duration::from_millis(operation_count * world.random(20..=60));
        cluster.faults_end_at.set(world.elapsed() + duration);
        let client_load = async {
            match has_databases {
                true => databases::run_clients(cluster, operation_count, duration).await,
                false => clients::run(cluster, history, operation_count, duration).await,
            }
        };
        let load_with_faults = async {
            let injection = async {
                world.inject_random_faults(&injected_faults, duration).await;
                // With shorter timeouts, nodes only warn, so the slow link is a fault that must end.
                if !cluster.launcher.tolerates_round_trip(SATURATED_ROUND_TRIP) {
                    world.set_bandwidth(None);
                }
            };
            join(client_load, injection).await.0
        };
        let operate = async {
            await_bootstrap(cluster).await?;
            operator.run(&operator_faults, &injected_faults).await
        };
        let ((), backup) = try_join(load_with_faults, operate).await?;
        world.heal();
        monitoring::wait_until_ready(cluster).await?;
        Ok::<_, Violation>(backup)
    };
    if is_log
        && cluster.can_change_membership()
        && cluster.members().len() < 3
        && settings.allows(FaultKind::Add)
        && !cluster.one_in(4)
    {
        await_bootstrap(cluster).await?;
        operator.grow_to_three_members().await?;
        if cluster.initial_members.len() == 1 && settings.allows(FaultKind::Wipe) {
            lost_disks::replace_sole_initial_member_disk(cluster, operator).await?;
        }
    }
    let mut backup = run_fault_phase(operator, settings.operations).await?;
    if !has_databases && cluster.run_stats.borrow().operations == 0 {
        // The faults have left no quorum, and the final checks would have no data.
        clients::run(cluster, history, 20, CALM_PHASE_DURATION / 3).await?;
    }
    if has_databases || settings.operations < LONG_RUN_OPERATIONS_MIN || !cluster.one_in(3) {
        return Ok(backup);
    }
    let maintenance_faults = MAINTENANCE_FAULTS.into_iter().filter(|kind| settings.allows(*kind));
    let maintenance_faults: Vec<_> = maintenance_faults.collect();
    let may_replace = settings.allows(FaultKind::Add) && settings.allows(FaultKind::Remove);
    if is_log && may_replace && cluster.can_change_membership() && cluster.one_in(4) {
        operator.replace_initial_members().await?;
    }
    for _ in 0..CALM_PHASES_MAX {
        cluster.record_situation("calm phase");
        let client_load =
            clients::run(cluster, history, DEEP_HISTORY_OPERATIONS, CALM_PHASE_DURATION);
        try_join(client_load, operator.run_maintenance(&maintenance_faults)).await?;
        backup = run_fault_phase(operator, settings.operations / 4).await?.or(backup);
        let run_stats = cluster.run_stats.borrow();
        let lacks_procedures = is_log
            && !maintenance_faults.is_empty()
            && run_stats.membership_procedure_count() < DEEP_HISTORY_PROCEDURES;
        if run_stats.operations >= DEEP_HISTORY_OPERATIONS && !lacks_procedures {
            break;
        }
    }
    Ok(backup)
}

/// Without configured disk IDs, bootstrap needs all initial members, so the operator waits for it.
async fn await_bootstrap(cluster: &Cluster) -> Result<(), Violation> {
    if cluster.is_bootstrapping.get() {
        monitoring::wait_until_ready(cluster).await?;
        cluster.is_bootstrapping.set(false);
    }
    Ok(())
}
