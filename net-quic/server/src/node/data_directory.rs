//! Checks a node's data directory against its configuration, and describes how to fix a mismatch.

use super::{
    config::{Config, Disk, Joins},
    format::is_persistent,
    rejoin::joins_to_toml,
};
use crate::exit_status::{one_line, refusal, refused};
use consensus_core::{
    DiskId, GroupId, Index, NodeId,
    storage::{
        founding::{Founders, Founding},
        wal::{self, RealFileSystem},
    },
};
use net_quic::node::{self, OfflineDirectory};
use std::path::{Path, PathBuf};

/// The phrases with which WAL and startup errors recommend `--rejoin`.
const REJOIN_ADVICE: [&str; 3] = [
    ", or have the group readmit the node",
    ", or let the node rejoin as a new one",
    ", or have the group add the node again",
];

/// Takes `joins` and `disk` from the data directory if the file predates the node's last
/// `--rejoin`, for example because a deployment tool has written it again.
pub(super) fn load_stored_joins(config: &mut Config) {
    let group = config.group_ids().next().unwrap_or_default();
    // The start reports a directory that cannot be read.
    if config.joins == Joins::Founds
        && config.lists_others()
        && let Ok(Some(node::Joins::Again(index))) = node::Joins::stored(&config.data, group)
        && let Ok((_, disk)) = wal::whose(&config.data)
    {
        (config.joins, config.disk) = (config.readmitted(index), Some(Disk(disk)));
    }
}

/// Records the configured disk IDs in the data directory, so that the node accepts no other disks
/// for the initial members.
///
/// A directory that is in use or belongs to another node is left unchanged. The start that follows
/// reports it.
///
/// # Errors
/// A refusal if the disk is missing, cannot be written, or is not the node's disk at bootstrap.
pub(super) fn record_disk_ids(
    config_path: &Path,
    config: &Config,
    log_identity: wal::Identity,
    can_rejoin: bool,
) -> anyhow::Result<()> {
    let disks = config.disks();
    if disks.is_empty() || !is_persistent(config) {
        return Ok(());
    }
    let disk = match (wal::whose(&config.data), config.disk) {
        (Ok((stored_identity, disk)), _) if stored_identity == log_identity => disk,
        // The start itself would advise formatting, which is right only for a new node.
        (Err(wal::OpenError::NotFormatted { .. }), Some(lost_disk_id)) => {
            return Err(refusal(lost_disk_message(
                config_path,
                config,
                lost_disk_id.0,
                can_rejoin,
            )));
        }
        _ => return Ok(()),
    };
    if let Some(problem) = disk_mismatch_problem(config, disk, can_rejoin) {
        return Err(refusal(problem));
    }
    let directory = OfflineDirectory::resolve(&config.data).map_err(refused)?;
    if let Some(_lock) = directory.lock().map_err(refused)? {
        let result = node::name_disks(&config.data, &disks);
        result
            .map_err(|error| refusal(filter_rejoin_advice(one_line(&error.into()), can_rejoin)))?;
    }
    Ok(())
}

/// Reports an initial member whose disk ID differs from the one in its configuration.
pub(super) fn disk_mismatch_problem(
    config: &Config,
    stored_disk: DiskId,
    can_rejoin: bool,
) -> Option<String> {
    let initial_disk = *config.disks().get(&NodeId(config.node))?;
    (config.joins == Joins::Founds && initial_disk != stored_disk).then(|| {
        let describe_mismatch = || {
            format!(
                "node {} founded its group with disk {initial_disk}, and {} is disk {stored_disk}: {}",
                config.node,
                config.data.display(),
                lost_disk_remedy(config, initial_disk, can_rejoin)
            )
        };
        stale_config_problem(config).unwrap_or_else(describe_mismatch)
    })
}

/// Instructions for a configuration that predates the node's last `--rejoin`, and so still
/// describes it as an initial member. `None` unless the data directory itself shows that this disk
/// went through `--rejoin`: any other disk has lost the node's promises, and must not start as if
/// it had been readmitted.
pub(super) fn stale_config_problem(config: &Config) -> Option<String> {
    let local_node = NodeId(config.node);
    let initial_members_if_joined = |group: GroupId| {
        let directory = match group {
            GroupId(0) => config.data.clone(),
            GroupId(group_number) => config.data.join("groups").join(group_number.to_string()),
        };
        match Founding::read(&RealFileSystem, &directory).ok()??.founders {
            // A node that joined later is not among the initial members that it stores.
            Founders::Nodes(initial_members) if !initial_members.contains(&local_node) => {
                Some(initial_members)
            }
            _ => None,
        }
    };
    if config.joins != Joins::Founds {
        return None;
    }
    let initial_members = config.group_ids().find_map(initial_members_if_joined)?;
    let (_, disk) = wal::whose(&config.data).ok()?;
    // Any index will do: the node finds the entry that readmitted it in its log.
    let joins = joins_to_toml(config.readmitted(Index(1)));
    // `--rejoin` adds these peers for a node that was its group's only initial member.
    let configured_members = config.founders();
    let unlisted_members = initial_members.iter().filter(|node| !configured_members.contains(node));
    let unlisted_members: Vec<_> = unlisted_members.map(|node| format!("node {node}")).collect();
    let peers_advice = match unlisted_members.is_empty() {
        true => String::new(),
        false => format!(
            ", and at its end a [[peer]] with the address of each of these: {}",
            unlisted_members.join(", ")
        ),
    };
    Some(format!(
        "the configuration of node {} is older than its last `--rejoin`, which formatted {} as \
         disk {disk}: write `joins = {joins}` and `disk = \"{disk}\"` at the top of the file, \
         replacing any existing values{peers_advice}",
        config.node,
        config.data.display()
    ))
}

/// Instructions for an operator whose data directory is gone.
pub(super) fn lost_disk_message(
    config_path: &Path,
    config: &Config,
    lost_disk_id: DiskId,
    can_rejoin: bool,
) -> String {
    format!(
        "node {} had disk {lost_disk_id}, and {} is empty: a blank disk has forgotten the node's promises, \
         so it must not vote. To recover, {}. If you are recreating the whole group, remove the \
         line `disk` from {}",
        config.node,
        config.data.display(),
        lost_disk_remedy(config, lost_disk_id, can_rejoin),
        config_path.display()
    )
}

/// The remedies for the missing disk `lost_disk_id`.
fn lost_disk_remedy(config: &Config, lost_disk_id: DiskId, can_rejoin: bool) -> String {
    let holds_lost_disk =
        |directory: &PathBuf| wal::whose(directory).is_ok_and(|(_, disk)| disk == lost_disk_id);
    let directory = archived_directories(&config.data).find(holds_lost_disk);
    let directory = directory.map_or_else(
        || "the old data directory".to_owned(),
        |directory| directory.display().to_string(),
    );
    match can_rejoin {
        true => {
            format!("restore {directory}, or have the group readmit the node with `--rejoin`")
        }
        false => format!("restore {directory}, or {}", fixed_membership_remedy(&config.algorithm)),
    }
}

/// The alternative remedy if the membership is fixed.
pub(super) fn fixed_membership_remedy(algorithm: &str) -> String {
    format!(
        "a copy of its files as they were when the node last ran: a group of {algorithm} has fixed \
         members and cannot readmit a node"
    )
}

/// The directories to which `--rejoin` has renamed `data_dir`, oldest first.
pub(super) fn archived_directories(data_dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let directory = OfflineDirectory::resolve(data_dir).into_iter();
    directory.flat_map(|directory| directory.archives())
}

/// Removes the advice to rejoin from an error if the group cannot readmit nodes.
pub(crate) fn filter_rejoin_advice(error: String, can_rejoin: bool) -> String {
    if can_rejoin {
        return error;
    }
    let strip_advice = |error: String, advice: &&str| error.replace(advice, "");
    REJOIN_ADVICE.iter().fold(error, strip_advice)
}
