//! Takes backups of every kind, as `consensus-node backup` does.

use super::{LIVENESS_TIMEOUT, clients::History, cluster::Cluster, violation};
use consensus_core::{
    Contract, GroupId, Time, Violation,
    fault::{Fault, Target},
};
use futures_util::future::join;
use net_quic::{
    Client,
    backup::{Backup, BackupError, BackupOptions, BackupProgress, GroupsBackup, ShardBackup},
    explain,
};
use std::{path::PathBuf, pin::pin, time::Duration};
use tokio::{sync::mpsc, time::timeout};

pub(super) enum BackupFile {
    Log(GroupId, Backup),
    Groups(GroupsBackup),
    Shards(ShardBackup),
}

/// A backup, which holds each group's state at some moment while it was taken.
pub(super) struct TakenBackup {
    pub(super) file: BackupFile,
    pub(super) interval: (Time, Time),
}

/// The arguments of a backup command.
pub(super) struct BackupCommand {
    path: PathBuf,
    options: BackupOptions,
    /// `None` for all groups of the hosts.
    group: Option<GroupId>,
    has_shards: bool,
}

impl BackupCommand {
    /// `down_node_count` members need not list their groups.
    pub(super) fn draw(cluster: &Cluster, down_node_count: usize) -> Self {
        let file_name = format!("backup-{}", cluster.world.elapsed().as_millis());
        let (members, mut options) = (cluster.members(), BackupOptions::default());
        options.bytes_per_second = cluster.pick(&[64 << 10, options.bytes_per_second]);
        // The cluster's directory lists the initial members forever.
        let initial_members = cluster.initial_members.iter();
        options.nodes_down_max =
            down_node_count + initial_members.filter(|node| !members.contains(node)).count();
        let is_one_group = cluster.hosted_groups.is_none() || cluster.one_in(4);
        Self {
            path: cluster.world.root().join(file_name),
            options,
            group: is_one_group.then(|| cluster.pick(&cluster.groups())),
            has_shards: cluster.shards.is_some(),
        }
    }

    pub(super) async fn run(
        &self,
        operator: &Client,
        on_progress: impl Fn(BackupProgress<'_>) + Send + Sync + 'static,
    ) -> Result<BackupFile, BackupError> {
        let on_progress = move |step: BackupProgress<'_>| {
            if let BackupProgress::SourceFailed(..) | BackupProgress::CutLost = step {
                tracing::warn!("backup: {step}");
            }
            on_progress(step);
        };
        let (path, options) = (&self.path, &self.options.clone().with_progress(on_progress));
        match self.group {
            _ if self.has_shards => {
                let result = operator.backup_shards(path, options);
                result.await.map(BackupFile::Shards)
            }
            Some(group) => {
                let client = operator.group(group);
                let result = client.backup(path, options).await;
                result.map(|backup| BackupFile::Log(group, backup))
            }
            None => {
                let result = operator.backup_groups(path, options);
                result.await.map(BackupFile::Groups)
            }
        }
    }
}

/// Sometimes takes a backup of a healthy cluster, and kills the node that it copies from. That node
/// stays down, and the command is not repeated, so it has to continue from another node.
pub(super) async fn take_with_source_crash(
    cluster: &Cluster,
    history: &History,
) -> Result<Option<TakenBackup>, Violation> {
    const PROPERTY: &str = "backup_survives_source";
    let is_log = cluster.launcher.contract() == Contract::ReplicatedLog;
    if !is_log || !cluster.can_lose_one_node() || !cluster.one_in(3) {
        return Ok(None);
    }
    let (command, operator) = (BackupCommand::draw(cluster, 0), cluster.operator()?);
    let (source_tx, mut source_rx) = mpsc::unbounded_channel();
    let (size_tx, mut size_rx) = mpsc::unbounded_channel();
    let dies_early = cluster.one_in(2);
    let on_progress = move |step: BackupProgress<'_>| match step {
        BackupProgress::Preparing(node) if dies_early => drop(source_tx.send(node)),
        BackupProgress::Copying { node, bytes: 0, total, .. } => {
            let _ = source_tx.send(node);
            let _ = size_tx.send(total);
        }
        _ => {}
    };
    let kill_source = async {
        let source = source_rx.recv().await?;
        let machine = cluster.config(source).machine;
        cluster.world.record_fault(&Fault::Kill(Target::Node(machine)));
        cluster.world.crash(machine).await;
        Some(machine)
    };
    let take_backup = async {
        let mut backup = pin!(command.run(&operator, on_progress));
        let mut result = timeout(LIVENESS_TIMEOUT, &mut backup).await;
        // The rate limit that this check has chosen does not count against the deadline.
        while result.is_err()
            && let Ok(bytes) = size_rx.try_recv()
        {
            let seconds = bytes / command.options.bytes_per_second.max(1);
            tracing::info!("backup: the rate limit adds {seconds} s for {bytes} bytes");
            result = timeout(Duration::from_secs(seconds), &mut backup).await;
        }
        result
    };
    let started_at = history.now(cluster);
    let (result, killed_machine) = join(take_backup, kill_source).await;
    let timeout_violation =
        |_| violation(PROPERTY, format!("no backup in {LIVENESS_TIMEOUT:?} without its source"));
    let file = result.map_err(timeout_violation)?;
    let file = file.map_err(|error| violation(PROPERTY, explain(&error)))?;
    let machine =
        killed_machine.ok_or_else(|| violation(PROPERTY, "the backup reports no source"))?;
    cluster.world.start(machine);
    cluster.count_check(PROPERTY, 1);
    let interval = (started_at, history.now(cluster));
    Ok(Some(TakenBackup { file, interval }))
}
