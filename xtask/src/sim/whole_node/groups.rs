//! Procedures that only a host of many groups has. They run after the faults have ended.

use super::{
    LIVENESS_TIMEOUT,
    cluster::{Cluster, Signal},
    operator::Operator,
    violation,
};
use consensus_core::{GroupId, Violation, kv};
use net_quic::{member, membership::Change};
use std::time::Duration;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

/// Longer than a host waits before it copies the records of a stopped group.
const GROUP_DOWNTIME: Duration = Duration::from_secs(9);

/// Stops a group on all hosts while another group fills the log, so that the hosts have to copy its
/// records. Afterwards these copies are the group's only data.
pub(super) async fn stop_group_while_log_fills(cluster: &Cluster) -> Result<(), Violation> {
    let (groups, end_time) = (cluster.groups(), cluster.world.elapsed() + GROUP_DOWNTIME);
    let stopped_group = cluster.pick(&groups);
    let busy_group = groups[(stopped_group.0 as usize + 1) % groups.len()];
    for node in cluster.members() {
        cluster.signal(node, Signal::RestartGroup(stopped_group, GROUP_DOWNTIME));
    }
    let pool = cluster.client()?.group(busy_group).session_pool(Duration::from_secs(1));
    while cluster.world.elapsed() + Duration::from_secs(1) < end_time {
        let _ = pool.call(kv::put(b"filler", &[b'x'; 16 << 10])).await;
        sleep(Duration::from_millis(150)).await;
    }
    // A new process reads the copies at startup; the old one reads them when the group restarts.
    for node in cluster.members().into_iter().filter(|_| cluster.one_in(2)) {
        cluster.world.crash(cluster.config(node).machine).await;
        cluster.world.start(cluster.config(node).machine);
    }
    cluster.count_procedure("stop a group");
    Ok(())
}

/// Removes one replica from its group, deletes it from its host, and adds a new one there.
pub(super) async fn replace_replica(
    cluster: &Cluster,
    operator: &Operator<'_>,
) -> Result<(), Violation> {
    // Group 0 cannot be deleted.
    let group: GroupId = cluster.pick(&cluster.groups()[1..]);
    let node = cluster.pick(&cluster.members());
    operator.change_membership_in(&[group], "remove", Change::Remove(node)).await?;
    let (disk_tx, disk_rx) = oneshot::channel();
    cluster.signal(node, Signal::ReplaceReplica(group, disk_tx));
    let Ok(Ok(disk)) = timeout(LIVENESS_TIMEOUT, disk_rx).await else {
        let detail = format!("node {node} does not replace its replica of group {group}");
        return Err(violation("operator_completes", detail));
    };
    let new_member = member(node, disk, cluster.config(node).address);
    operator.change_membership_in(&[group], "add", Change::AddVoter(new_member)).await?;
    cluster.count_procedure("replace a replica");
    Ok(())
}
