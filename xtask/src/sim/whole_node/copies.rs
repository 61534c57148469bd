//! Old copies and clones of a data directory, which peers must stop without harm to the original.
//!
//! A false alarm needs no check of its own: it is an exit that no fault explains.

use super::{
    POLL_INTERVAL,
    cluster::{Cluster, setup_failed},
    monitoring::wait_until_ready,
    violation,
};
use consensus_core::{
    GroupId, Lsn, NodeId, Violation,
    storage::wal::{self, Inspection},
};
use net_quic::node::{self, Durability, Host};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    rc::Rc,
    time::Duration,
};
use tokio::time::sleep;

/// The machine on which copies run.
const COPY_MACHINE: NodeId = NodeId(99);
/// Long enough for a node to connect to every peer, also to those that it has to dial itself.
const CONNECT_TIME: Duration = Duration::from_secs(3);

fn old_copy_path(cluster: &Cluster, node: NodeId) -> PathBuf {
    cluster.path.join(format!("old-copy-{node}"))
}

/// Sometimes takes a volume snapshot of a running node while the faults last.
pub(super) fn maybe_take_copy(cluster: &Cluster, node: NodeId) {
    if cluster.world.elapsed() >= cluster.faults_end_at.get() || !cluster.one_in(100) {
        return;
    }
    let copy_dir = old_copy_path(cluster, node);
    // A fault may have removed the directory.
    if !copy_dir.exists() && copy_directory(&cluster.dir.data(node), &copy_dir).is_err() {
        let _ = fs::remove_dir_all(copy_dir);
    }
}

/// Sometimes starts an old copy or a clone of a member of a healthy cluster.
pub(super) async fn maybe_start_copy(cluster: &Rc<Cluster>) -> Result<(), Violation> {
    let mut peers = cluster.members();
    let node = cluster.pick(&peers);
    peers.retain(|peer| *peer != node);
    match cluster.random(0..=3) {
        _ if peers.is_empty() => Ok(()),
        0 => start_old_copy(cluster, node, cluster.pick(&peers)).await,
        1 => start_clone(cluster, node).await,
        _ => Ok(()),
    }
}

async fn start_old_copy(
    cluster: &Rc<Cluster>,
    node: NodeId,
    witness: NodeId,
) -> Result<(), Violation> {
    let (world, copy_dir) = (&cluster.world, old_copy_path(cluster, node));
    match (wal::inspect(&copy_dir), wal::inspect(&cluster.dir.data(node))) {
        (Ok(old_log), Ok(current_log)) if is_older(&old_log, &current_log) => {}
        _ => return Ok(()),
    }
    let restart = async |node| {
        let machine = cluster.config(node).machine;
        world.stop(machine).await;
        world.start(machine);
    };
    if !cluster.has_logs() {
        // These nodes send no liveness probes, so only a handshake is sure to announce all records.
        restart(witness).await;
    }
    sleep(CONNECT_TIME).await;
    let machine = cluster.config(node).machine;
    world.crash(machine).await;
    if cluster.one_in(2) {
        for peer in cluster.members().into_iter().filter(|peer| *peer != node) {
            restart(peer).await;
        }
    }
    expect_stop(cluster, node, &copy_dir, "old_copy_stops").await?;
    world.start(machine);
    wait_until_ready(cluster).await
}

async fn start_clone(cluster: &Rc<Cluster>, node: NodeId) -> Result<(), Violation> {
    // An idle original has no record that the clone lacks.
    sleep(CONNECT_TIME).await;
    let clone_dir = cluster.path.join("clone");
    copy_directory(&cluster.dir.data(node), &clone_dir).map_err(setup_failed)?;
    expect_stop(cluster, node, &clone_dir, "clone_stops").await?;
    wait_until_ready(cluster).await
}

/// Runs `node` on `copy_dir` until it is marked as a copy. It starts no replica, which would share the
/// original's database or state on disk.
async fn expect_stop(
    cluster: &Rc<Cluster>,
    node: NodeId,
    copy_dir: &Path,
    property: &'static str,
) -> Result<(), Violation> {
    let world = &cluster.world;
    world.note(format_args!("operator: starts node {node} on {}", copy_dir.display()));
    let (shared_cluster, durability) = (Rc::clone(cluster), Durability::fsync(copy_dir));
    world.install(COPY_MACHINE, async move |_| {
        let mut settings = shared_cluster.dir.host_settings(node)?;
        settings.nodes = shared_cluster.addresses();
        settings.listen = Some(shared_cluster.world.address(COPY_MACHINE));
        settings.durability = durability.clone();
        let _host = Host::start(settings).await?;
        std::future::pending().await
    });
    let deadline = world.elapsed() + 5 * CONNECT_TIME;
    while node::check_not_old_copy(copy_dir).is_ok() {
        if world.elapsed() >= deadline {
            return Err(violation(
                property,
                format!("node {node} keeps running on a copy of its disk"),
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    world.crash(COPY_MACHINE).await;
    cluster.count_check(property, 1);
    fs::remove_dir_all(copy_dir).map_err(setup_failed)
}

/// Whether `old_log` is an intact copy of the same disk that lacks a start or a record.
fn is_older(old_log: &Inspection, current_log: &Inspection) -> bool {
    let last_lsns = |log: &Inspection| -> BTreeMap<GroupId, Lsn> {
        let ranges = log.segments.iter().flat_map(|segment| &segment.records);
        ranges.map(|(group, range)| (*group, range.last)).collect()
    };
    let current_lsns = last_lsns(current_log);
    let lacks_record =
        last_lsns(old_log).iter().any(|(group, last_lsn)| current_lsns.get(group) > Some(last_lsn));
    old_log.disk == current_log.disk
        && old_log.problem.is_none()
        && (old_log.boot < current_log.boot || lacks_record)
}

/// No virtual time passes meanwhile, so the copy is that of one instant.
fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        match entry.file_type()?.is_dir() {
            true => copy_directory(&entry.path(), &to)?,
            false => drop(fs::copy(entry.path(), to)?),
        }
    }
    Ok(())
}
