//! The checks at the end of a run: convergence, equal replicas and restore.

use super::{
    LIVENESS_TIMEOUT, POLL_INTERVAL,
    backups::{BackupFile, TakenBackup},
    clients::{self, History},
    cluster::{Cluster, setup_failed},
    starter::Application,
    violation,
};
use bytes::Bytes;
use consensus_core::{Contract, GroupId, NodeId, Time, Violation, Wire as _, kv};
use net_quic::{
    Client, ClusterDir,
    backup::{Backup, GroupsBackup},
    explain,
    recovery::{RecoveryOptions, Source},
};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until every member of every group has applied the same prefix of the log and knows the
/// operator's membership, and compares their states.
pub(super) async fn check_convergence(cluster: &Cluster) -> Result<(), Violation> {
    let (operator, members) = (cluster.operator()?, cluster.members());
    let deadline = cluster.world.elapsed() + LIVENESS_TIMEOUT;
    for group in cluster.groups() {
        loop {
            let mut node_views = Vec::new();
            for node in &members {
                node_views.push(applied_and_voters(&operator.group(group), *node).await);
            }
            let equals_first = |view| view == &node_views[0];
            if node_views[0].as_ref().is_ok_and(|(_, voters)| *voters == members)
                && node_views.iter().all(equals_first)
            {
                break;
            }
            if cluster.world.elapsed() >= deadline {
                let detail = format!(
                    "group {group} of {members:?} reports (applied, voters) {node_views:?}"
                );
                return Err(violation("convergence", detail));
            }
            sleep(POLL_INTERVAL).await;
        }
        cluster.count_check("convergence", 1);
        cluster.replicas.compare(cluster, group, &members)?;
        check_checksums(cluster, &operator.group(group)).await?;
        if cluster.launcher.application() != Application::BuiltInService {
            check_leader_task(cluster, &operator, group).await?;
        }
    }
    Ok(())
}

/// Repeats `check` until it passes. It must do so within the liveness bound.
async fn eventually(
    cluster: &Cluster,
    property: &'static str,
    check: impl AsyncFn() -> Result<(), String>,
) -> Result<(), Violation> {
    let deadline = cluster.world.elapsed() + LIVENESS_TIMEOUT;
    while let Err(detail) = check().await {
        if cluster.world.elapsed() >= deadline {
            return Err(violation(property, detail));
        }
        sleep(POLL_INTERVAL).await;
    }
    cluster.count_check(property, 1);
    Ok(())
}

/// The operator's own check must never raise a false alarm, and must reach a verdict.
async fn check_checksums(cluster: &Cluster, group_client: &Client) -> Result<(), Violation> {
    const PROPERTY: &str = "equal_checksums";
    let check = async || {
        let report = group_client
            .compare_checksums(LIVENESS_TIMEOUT)
            .await
            .map_err(|error| explain(&error))?;
        if !report.diverged().is_empty() {
            cluster.report_violation(PROPERTY, format!("{report:?}"));
        }
        report.unknown().is_empty().then_some(()).ok_or_else(|| format!("{report:?}"))
    };
    eventually(cluster, PROPERTY, check).await
}

/// The task of `while_leading` must have started on the leader, and been cancelled everywhere else.
async fn check_leader_task(
    cluster: &Cluster,
    operator: &Client,
    group: GroupId,
) -> Result<(), Violation> {
    let check = async || {
        let status = operator.group(group).status(cluster.members()[0], STATUS_TIMEOUT).await;
        let leader = status.map_err(|error| error.to_string())?.leader();
        match &cluster.replicas.leader_task_nodes(group)[..] {
            [node] if Some(*node) == leader => Ok(()),
            nodes => {
                Err(format!("group {group}: {leader:?} leads, and the task runs on {nodes:?}"))
            }
        }
    };
    eventually(cluster, "leader_task_follows_leader", check).await
}

/// The applied index and the voters that a node reports.
async fn applied_and_voters(
    group_client: &Client,
    node: NodeId,
) -> Result<(u64, Vec<NodeId>), String> {
    let status =
        group_client.status(node, STATUS_TIMEOUT).await.map_err(|error| error.to_string())?;
    let voters = status.members().ok_or("no members")?.voters.iter();
    let mut voters: Vec<_> = voters.map(|voter| NodeId(voter.node)).collect();
    voters.sort_unstable();
    Ok((status.log().ok_or("no log")?.applied, voters))
}

/// Restores `backup` into a new cluster. Its contents must be explainable as reads of the old
/// cluster during the backup.
pub(super) async fn check_restore(
    cluster: &Cluster,
    history: &History,
    backup: TakenBackup,
) -> Result<(), Violation> {
    let to_violation =
        |error: &(dyn std::error::Error + 'static)| violation("backup_restores", explain(error));
    let launcher = &cluster.launcher;
    let (restored_cluster, origins) = match &backup.file {
        BackupFile::Log(group, file) => {
            let file = &Backup::verify(file.file()).map_err(|error| to_violation(&error))?;
            let restored_cluster = cluster.start_successor(None, |dir, addresses| {
                launcher
                    .create_cluster(
                        Source::Backup(file),
                        dir,
                        addresses,
                        RecoveryOptions::default(),
                    )
                    .map_err(|error| to_violation(&error))
            })?;
            (restored_cluster, vec![(*group, Some(file.manifest().index.0))])
        }
        BackupFile::Groups(file) => {
            // As `consensus-node restore` does, take the groups from the file itself.
            let file = GroupsBackup::verify(file.file()).map_err(|error| to_violation(&error))?;
            if !file.groups().keys().eq(&cluster.groups()) {
                let detail = format!("the backup has groups {:?}", file.groups().keys());
                return Err(violation("backup_restores", detail));
            }
            let restored_cluster =
                cluster.start_successor(cluster.hosted_groups, |dir, addresses| {
                    launcher
                        .create_cluster(
                            Source::GroupsBackup(&file),
                            dir,
                            addresses,
                            RecoveryOptions::default(),
                        )
                        .map_err(|error| to_violation(&error))
                })?;
            let origins = file.groups().iter();
            let origins = origins.map(|(group, file)| (*group, Some(file.manifest().index.0)));
            (restored_cluster, origins.collect())
        }
        BackupFile::Shards(file) => {
            let empty_cluster = cluster.start_successor(None, |dir, addresses| {
                ClusterDir::open_or_create(dir, addresses).map_err(setup_failed)
            })?;
            let operator = empty_cluster.operator()?;
            let restore_result =
                timeout(LIVENESS_TIMEOUT, operator.restore_shards(file, |_| {})).await;
            restore_result
                .map_err(|error| to_violation(&error))?
                .map_err(|error| to_violation(&error))?;
            (empty_cluster, vec![(GroupId(0), None)])
        }
    };
    check_successor(&restored_cluster, history, &origins, &|| backup.interval, "backup_restores")
        .await
}

/// Adds the contents of `successor` to the history as reads during `interval`, checks the history
/// again, and stops `successor`. For each of its groups, `origins` has the group of the history and
/// the log index, if any, that replaces the index of the reads.
pub(super) async fn check_successor(
    successor: &Cluster,
    history: &History,
    origins: &[(GroupId, Option<u64>)],
    interval: &dyn Fn() -> (Time, Time),
    property: &'static str,
) -> Result<(), Violation> {
    let relabel_violation =
        |cause: Violation| violation(property, format!("{}: {}", cause.property, cause.detail));
    let client = successor.client()?;
    for (new_group, &(group, position)) in successor.groups().into_iter().zip(origins) {
        let reads = history.workload(group).closing();
        for read in reads {
            let is_final = |response: &_| history.workload(group).is_done(response);
            let result =
                clients::read_with_retries(&client.group(new_group), None, &read, &is_final)
                    .await
                    .map_err(relabel_violation)?;
            history.add_read(group, interval(), read, with_position(result, position));
        }
        history.workload(group).judge().map_err(relabel_violation)?;
    }
    if successor.launcher.contract() == Contract::ReplicatedLog {
        if successor.has_faults && successor.one_in(3) {
            super::availability::check_new_writes_survive(successor).await?;
        }
        check_convergence(successor).await.map_err(relabel_violation)?;
    }
    successor.count_check(property, 1);
    successor.stop().await;
    Ok(())
}

fn with_position(result: Bytes, position: Option<u64>) -> Bytes {
    match (position, kv::Outcome::decode(result.clone())) {
        (Some(position), Ok(kv::Outcome::Value { version, value, .. })) => {
            kv::encode(&kv::Outcome::Value { position, version, value })
        }
        _ => result,
    }
}
