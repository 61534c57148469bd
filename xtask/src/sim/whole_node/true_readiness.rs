//! Checks that a replica does not report ready while it lacks entries or its disk hangs.

use super::{cluster::Cluster, monitoring::wait_until_ready};
use consensus_core::{
    Contract, NodeId, Violation,
    fault::{Fault, Target},
    kv,
    runtime::{Counts, Status},
};
use std::{cell::Cell, time::Duration};
use tokio::time::{sleep, timeout};

/// The limit in the manual, plus the age of a status and of a lazy record.
const HUNG_DISK_TIMEOUT: Duration = Duration::from_secs(7);

/// What the reports of the first group's replicas are compared with.
#[derive(Default)]
pub(super) struct ReadinessExpectation {
    /// The highest index that any replica has applied.
    highest_applied: Cell<u64>,
    /// A restarted node, and the index that was applied elsewhere before it started.
    catch_up_target: Cell<Option<(NodeId, u64)>>,
    /// A node with a slow disk, its count of syncs, and since when it has waited for the next one.
    slow_disk: Cell<Option<(NodeId, Option<u64>, Duration)>>,
}

/// Checks one report of `node`.
pub(super) fn observe(
    cluster: &Cluster,
    node: NodeId,
    is_ready: bool,
    status: &Status,
    counts: &Counts,
) {
    let applied_index = counts.applied;
    let (expectation, now) = (&cluster.expected_readiness, cluster.world.elapsed());
    expectation.highest_applied.set(expectation.highest_applied.get().max(applied_index));
    let expect_unready = |property, detail| match is_ready {
        true => cluster.report_violation(property, format!("node {node} is ready, but {detail}")),
        false => cluster.count_check(property, 1),
    };
    if let Some((lagging_node, target_index)) = expectation.catch_up_target.get()
        && lagging_node == node
        && applied_index < target_index
    {
        expect_unready(
            "unready_while_behind",
            format!("has applied {applied_index} of {target_index} entries"),
        );
    }
    if let Some((slow_node, sync_count, pending_since)) = expectation.slow_disk.get()
        && slow_node == node
    {
        // A slow sync may end early, which the status shows only up to a second later.
        if sync_count != Some(counts.syncs) || status.durable == status.last {
            expectation.slow_disk.set(Some((node, Some(counts.syncs), now)));
        } else if now - pending_since > HUNG_DISK_TIMEOUT {
            expect_unready(
                "unready_with_hung_disk",
                format!("its disk has hung for {:?}", now - pending_since),
            );
        }
    }
}

/// Sometimes lets a follower of a healthy cluster fall behind, or its disk hang.
pub(super) async fn maybe_impair_follower(cluster: &Cluster) -> Result<(), Violation> {
    if cluster.launcher.contract() != Contract::ReplicatedLog || !cluster.can_lose_one_node() {
        return Ok(());
    }
    let (world, expectation) = (&cluster.world, &cluster.expected_readiness);
    let mut followers = cluster.members();
    followers.retain(|node| world.leader() != Some(cluster.config(*node).machine));
    let node = cluster.pick(&followers);
    let machine = cluster.config(node).machine;
    match cluster.random(0..=5) {
        0 | 1 => {
            world.stop(machine).await;
            write_unused_key(cluster).await?;
            expectation.catch_up_target.set(Some((node, expectation.highest_applied.get())));
            // Every node that could become the leader learns that these entries are committed.
            sleep(Duration::from_secs(1)).await;
            let (mean, jitter) = (Duration::from_millis(20), Duration::ZERO);
            world.inject(&Fault::Delay { mean, jitter });
            world.start(machine);
            sleep(Duration::from_secs(2)).await;
        }
        2 => {
            world.inject(&Fault::Slowdisk(Target::Node(machine), 3 * HUNG_DISK_TIMEOUT));
            // Only after a write does anything wait for the disk.
            if write_unused_key(cluster).await? {
                expectation.slow_disk.set(Some((node, None, world.elapsed())));
                sleep(HUNG_DISK_TIMEOUT + Duration::from_secs(1)).await;
                expectation.slow_disk.set(None);
            }
            // The sync in flight would outlast the fault.
            world.crash(machine).await;
            world.start(machine);
        }
        _ => return Ok(()),
    }
    world.heal();
    wait_until_ready(cluster).await?;
    expectation.catch_up_target.set(None);
    Ok(())
}

/// Writes to a key that no workload uses. Returns false if the leader's limits reject that.
async fn write_unused_key(cluster: &Cluster) -> Result<bool, Violation> {
    let time_limit = Duration::from_secs(2);
    let pool = cluster.client()?.group(cluster.groups()[0]).session_pool(time_limit);
    let writes = async {
        for value in 0..20 {
            pool.call(kv::put(b"readiness", &[value; 100])).await.ok()?;
        }
        Some(())
    };
    let is_written = matches!(timeout(time_limit, writes).await, Ok(Some(())));
    // The replicas report their applied indexes meanwhile.
    sleep(2 * super::POLL_INTERVAL).await;
    Ok(is_written)
}
