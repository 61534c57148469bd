//! Disk replacements that are safe, or have a known result, only while there is no other fault.

use super::{
    cluster::{Cluster, setup_failed},
    operator::Operator,
    violation,
};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence, Violation,
    fault::{Fault, Target},
    service::Answer,
    storage::wal,
};
use futures_util::future::try_join;
use std::{fs, time::Duration};
use tokio::time::{sleep, timeout};

/// Within this time, peers give up the connection to a crashed node and dial it again.
const REDIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than any election timeout that a seed draws.
const ELECTION_WAIT: Duration = Duration::from_secs(1);

/// Replaces the disk of the node that has bootstrapped a grown cluster alone. Both a blank log and
/// an old snapshot tell that node that it is the only voter.
pub(super) async fn replace_sole_initial_member_disk(
    cluster: &Cluster,
    operator: &Operator<'_>,
) -> Result<(), Violation> {
    let (world, node) = (&cluster.world, cluster.initial_members[0]);
    let machine = cluster.config(node).machine;
    world.record_fault(&Fault::Wipe(Target::Node(node)));
    operator.wipe(node).await?;
    if cluster.one_in(2) {
        cluster.format_disk(node)?;
        cluster.bad_disk_node.set(Some(node));
        cluster.blank_disk_node.set(Some(node));
        world.start(machine);
        sleep(REDIAL_TIMEOUT).await;
        check_not_serving(cluster, node, "bootstraps_once").await?;
        operator.wipe(node).await?;
        cluster.bad_disk_node.set(None);
        cluster.blank_disk_node.set(None);
    }
    let has_snapshot = || {
        let files = fs::read_dir(cluster.dir.data(node).join("snapshots"));
        let mut files = files.into_iter().flatten().flatten();
        files.any(|file| file.path().extension().is_some_and(|extension| extension == "snapshot"))
    };
    let isolate_after_snapshot = async {
        let snapshot_arrival = async {
            while !has_snapshot() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        // The leader may still have the whole log, and send no snapshot.
        if timeout(5 * ELECTION_WAIT, snapshot_arrival).await.is_ok() {
            world.inject(&Fault::Isolate(Target::Node(machine)));
            sleep(ELECTION_WAIT).await;
            check_not_serving(cluster, node, "learner_never_leads").await?;
            world.heal();
        }
        Ok(())
    };
    try_join(operator.repair(node), isolate_after_snapshot).await.map(drop)
}

async fn check_not_serving(
    cluster: &Cluster,
    node: NodeId,
    property: &'static str,
) -> Result<(), Violation> {
    let client = cluster.client()?;
    for group in cluster.groups() {
        let client = client.group(group);
        let open_session =
            client.call_at(node, ClientId(7), Sequence(0), Bytes::new(), ELECTION_WAIT);
        match open_session.await {
            Ok(Answer::Done(_)) => {
                return Err(violation(
                    property,
                    format!("node {node} serves group {group} on its own"),
                ));
            }
            Ok(_) => cluster.count_check(property, 1),
            Err(_) => {}
        }
    }
    Ok(())
}

/// Runs the procedure for a lost disk on a healthy member, as a forgotten `--rejoin` does.
pub(super) async fn check_admitted_disk_is_kept(
    cluster: &Cluster,
    operator: &Operator<'_>,
) -> Result<(), Violation> {
    const PROPERTY: &str = "admitted_disk_kept";
    let node = cluster.pick(&cluster.members());
    cluster.world.stop(cluster.config(node).machine).await;
    let read_disk_identity = || wal::whose(&cluster.dir.data(node)).map_err(setup_failed);
    let (_, original_disk) = read_disk_identity()?;
    operator.repair(node).await?;
    if read_disk_identity()?.1 != original_disk {
        return Err(violation(PROPERTY, format!("the intact disk of node {node} was replaced")));
    }
    cluster.count_check(PROPERTY, 1);
    Ok(())
}
