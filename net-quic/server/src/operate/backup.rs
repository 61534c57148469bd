//! `consensus-node backup` and `consensus-node restore`.

use super::{layout, membership::diagnose_unreachable, reach, restore_shards};
use crate::{
    exit_status::{DONE, FAILED, INTERRUPTED, refusal, refused},
    flags::{BackupFlags, Nodes, RestoreFlags},
    interrupt, names,
    node::{check_routing, config::Config},
    progress::Activity,
};
use consensus_core::{Contract, GroupId, NodeId, runtime::Runnable};
use consensus_node_core::registry::{Registry, Visitor};
use net_quic::{
    ClusterDir,
    backup::{
        Backup, BackupError, BackupOptions, BackupProgress, GroupsBackup, ShardBackup,
        SnapshotError,
    },
    recovery::{self, RecoveryError, RecoveryOptions, Source},
};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::Path,
    sync::{Mutex, PoisonError, atomic::AtomicBool},
};

/// Runs `backup`.
///
/// # Errors
/// A refusal if no backup was taken.
pub(crate) fn backup(flags: &BackupFlags) -> anyhow::Result<u8> {
    if flags.verify {
        return verify(&flags.file);
    }
    let nodes = Nodes {
        config: flags.config.clone(),
        operator: flags.operator.clone(),
        service: flags.service.clone(),
    };
    let mut options = BackupOptions::default();
    options.node = flags.node.map(NodeId);
    options.bytes_per_second = flags.bytes_per_second;
    options.nodes_down_max = flags.nodes_down;
    // On a signal, delete the partial file, which contains user data.
    reach::run_stoppable(async {
        let client = reach::client_to(&nodes)?;
        let config = nodes.config.as_deref().map(Config::read).transpose()?;
        let activity = Activity::begin("backup", BackupProgress::AwaitingLeader);
        let group_prefix = Mutex::new(String::new());
        let report_progress = move |progress: BackupProgress<'_>| {
            let mut prefix = group_prefix.lock().unwrap_or_else(PoisonError::into_inner);
            match progress {
                BackupProgress::Group { .. } => *prefix = format!("{progress}: "),
                BackupProgress::SourceFailed(..) => {
                    crate::output::eshowln!("warning: {prefix}{progress}");
                }
                _ => activity.step(format_args!("{prefix}{progress}")),
            }
        };
        let mut options = options.with_progress(report_progress);
        let group = match (nodes.config.as_deref().zip(config.as_ref()), flags.group) {
            (Some((config_path, config)), None) if config.groups > 1 => {
                check_routing(config_path, config, &client).await?;
                // The file names all groups, so it does not matter which nodes list them.
                options.required_groups = config.group_ids().collect();
                options.nodes_down_max = usize::MAX;
                None
            }
            (Some((_, config)), requested_group) => {
                Some(reach::select_group(config, requested_group)?)
            }
            (None, Some(requested_group)) => Some(GroupId(requested_group)),
            (None, None) => {
                let has_several_groups = client.has_several_groups().await.map_err(refused)?;
                (!has_several_groups).then(GroupId::default)
            }
        };
        if flags.node.is_none() {
            // Empty for all groups of a service, which any node may have.
            let groups: Vec<_> = group.iter().chain(&options.required_groups).copied().collect();
            reach::ignore_removed(&client, &groups).await;
        }
        let Some(group) = group else {
            let result = client.backup_groups(&flags.file, &options);
            show_groups(&result.await.map_err(|error| match error {
                BackupError::Unlisted { .. } => refusal(format!("{error} with --nodes-down")),
                _ => refused(error),
            })?);
            return Ok(DONE);
        };
        let client = client.group(group);
        // Without a configuration file, the nodes report whether they have shards.
        let log_backup_result = match config.and_then(|config| config.shards) {
            Some(_) => Err(BackupError::HasShards),
            None => client.backup(&flags.file, &options).await,
        };
        match log_backup_result {
            Err(BackupError::HasShards) if flags.node.is_some() => {
                return Err(refusal(
                    "--node is for a replicated log: shards are read at their leaders",
                ));
            }
            Err(BackupError::HasShards) => {
                let result = client.backup_shards(&flags.file, &options).await;
                show_shards(&result.map_err(refused)?);
            }
            Err(error @ BackupError::NoLeader) => {
                return Err(diagnose_unreachable(&client)
                    .await
                    .map_or_else(|| refused(error), refusal));
            }
            result => show_backup(&result.map_err(refused)?),
        }
        Ok(DONE)
    })
}

fn verify(file: &Path) -> anyhow::Result<u8> {
    let _activity = Activity::begin("backup", BackupProgress::Verifying);
    let verify_result = if ShardBackup::is_in(file) {
        ShardBackup::verify(file).map(|backup| show_shards(&backup))
    } else if GroupsBackup::is_in(file) {
        GroupsBackup::verify(file).map(|backup| show_groups(&backup))
    } else {
        Backup::verify(file).map(|backup| show_backup(&backup))
    };
    match verify_result {
        Ok(()) => Ok(DONE),
        Err(error @ SnapshotError::Damaged { .. }) => {
            crate::output::eshowln!("problem: {}", describe_damage(&error));
            Ok(FAILED)
        }
        Err(error) => Err(refused(error)),
    }
}

/// Describes a backup's defect. The error's own advice is omitted, because it applies to a node's
/// snapshots.
fn describe_damage(error: &SnapshotError) -> String {
    let advice = match error {
        SnapshotError::Damaged { .. } => ": take an older backup",
        _ => "",
    };
    error.problem() + advice
}

fn show_backup(backup: &Backup) {
    let manifest = backup.manifest();
    let voters = manifest.newest().1.voters.iter();
    let voters: Vec<_> = voters.map(|member| member.node.to_string()).collect();
    crate::output::showln!(
        "{} is valid: {} bytes, everything up to entry {} (epoch {}) of cluster {}, nodes {}",
        backup.file().display(),
        manifest.size,
        manifest.index,
        manifest.epoch,
        backup.cluster(),
        voters.join(", ")
    );
}

fn show_groups(backup: &GroupsBackup) {
    let manifests = || backup.groups().iter().map(|(id, group)| (id, group.manifest()));
    crate::output::showln!(
        "{} is valid: {} bytes, {} groups of cluster {}",
        backup.file().display(),
        manifests().map(|(_, manifest)| manifest.size).sum::<u64>(),
        backup.groups().len(),
        backup.cluster()
    );
    for (group, manifest) in manifests() {
        let (size, index) = (manifest.size, manifest.index);
        crate::output::showln!("  group {group}: {size} bytes, everything up to entry {index}");
    }
}

fn show_shards(backup: &ShardBackup) {
    crate::output::showln!(
        "{} is valid: {} bytes, {} keys of the {} shards of cluster {}",
        backup.file().display(),
        backup.bytes(),
        backup.keys(),
        backup.shards(),
        backup.cluster()
    );
}

/// Runs `restore`.
///
/// # Errors
/// A refusal if the backup was not restored.
pub(crate) fn restore<R: Registry>(flags: &RestoreFlags) -> anyhow::Result<u8> {
    let (file, damage_error) = (flags.file.display(), |error| refusal(describe_damage(&error)));
    let activity = Activity::begin("restore", BackupProgress::Verifying);
    if ShardBackup::is_in(&flags.file) {
        let backup = ShardBackup::verify(&flags.file).map_err(damage_error)?;
        if flags.directory.is_some() {
            return Err(refusal(format!(
                "{file} is a backup of shards: create the new cluster with `init DIR --shards {} \
                 --at …`, start its nodes, and pass --config",
                backup.shards()
            )));
        }
        drop(activity);
        return restore_shards::restore(&backup, &flags.nodes());
    }
    let backup = match GroupsBackup::is_in(&flags.file) {
        true => GroupsBackup::verify(&flags.file).map(LogBackup::Groups),
        false => Backup::verify(&flags.file).map(LogBackup::Single),
    };
    let backup = backup.map_err(damage_error)?;
    let groups = backup.groups();
    let Some(dir) = &flags.directory else {
        return Err(refusal(format!(
            "{file} is a backup of a replicated log, which is restored into a new cluster: give \
             its directory, and its nodes with --at"
        )));
    };
    let addresses = layout::socket_addresses(&flags.at)?;
    // Only Multi-Paxos epochs, which are ballots, contain a node ID.
    let has_ballot_epochs = groups.values().all(|group| group.manifest().epoch.to_words()[1] > 0);
    let default_algorithm = if has_ballot_epochs { "multipaxos" } else { "raft" };
    let algorithm = flags.algorithm.as_deref().unwrap_or(default_algorithm);
    let algorithm = names::known(algorithm, &R::names()).unwrap_or(algorithm);
    activity.step(format_args!("writing the data directories in {}", dir.display()));
    let create_result = interrupt::stoppable(|stop_requested| {
        let mut visitor = RestoreVisitor {
            stop_requested,
            backup: &backup,
            dir,
            addresses: &addresses,
            result: None,
        };
        R::named(algorithm, &mut visitor);
        visitor.result
    })?;
    drop(activity);
    let create_result = create_result.ok_or_else(|| {
        refusal(format!(
            "`{algorithm}` keeps no replicated log: a backup is restored into raft or multipaxos"
        ))
    })?;
    let cluster = match create_result {
        Err(RecoveryError::Stopped) => return Ok(INTERRUPTED),
        create_result => create_result.map_err(refused)?,
    };
    let group_ids: Vec<_> = groups.into_keys().collect();
    layout::finish_with_groups(&cluster, dir, (algorithm, &group_ids), &flags.at)?;
    Ok(DONE)
}

enum LogBackup {
    Single(Backup),
    Groups(GroupsBackup),
}

impl LogBackup {
    /// The groups of the restored cluster.
    fn groups(&self) -> BTreeMap<GroupId, Backup> {
        match self {
            Self::Single(backup) => [(GroupId::default(), backup.clone())].into(),
            Self::Groups(backup) => backup.groups().clone(),
        }
    }
}

struct RestoreVisitor<'a> {
    stop_requested: &'a AtomicBool,
    backup: &'a LogBackup,
    dir: &'a Path,
    addresses: &'a [SocketAddr],
    result: Option<Result<ClusterDir, RecoveryError>>,
}

impl Visitor for RestoreVisitor<'_> {
    fn visit<A: Runnable>(&mut self) {
        if A::CONTRACT == Contract::ReplicatedLog {
            let source = match self.backup {
                LogBackup::Single(backup) => Source::Backup(backup),
                LogBackup::Groups(backup) => Source::GroupsBackup(backup),
            };
            let options = RecoveryOptions::default().with_cancellation(self.stop_requested);
            self.result =
                Some(recovery::create_cluster::<A>(source, self.dir, self.addresses, options));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rejoining a node cannot repair a backup.
    #[test]
    fn a_damaged_backup_comes_with_no_advice_for_nodes() {
        let message = describe_damage(&SnapshotError::Damaged {
            file: "cut.backup".into(),
            offset: 7,
            what: "it ends early",
        });
        assert_eq!(message, "cut.backup is damaged at byte 7: it ends early: take an older backup");
    }
}
