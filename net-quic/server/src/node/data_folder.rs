//! The data folder that a node finds: whose it is, on which disk, and what an operator can do about a wrong one.

use super::{
    config::{Config, Joins},
    format::keeps_data,
    rejoin::joins,
    renewal::{behind_links, lock, names_aside},
};
use crate::exit_status::{one_line, refusal, refused};
use consensus_core::{
    DiskId, GroupId, Index, NodeId,
    storage::{
        founding::{Founders, Founding},
        wal::{self, RealFileSystem},
    },
};
use net_quic::node;
use std::path::{Path, PathBuf};

/// How errors of the log and of the start name `--rejoin`.
const REJOINING: [&str; 2] = [
    ", or let the node rejoin as a new one",
    ", or have the group take the node in again",
];

/// Writes the disks that the configuration names into the node's data folder, so that the node accepts no others for
/// its founders.
///
/// A folder that belongs to another node, or is in use, stays as it is: the start that follows names the reason.
///
/// # Errors
/// A refusal when it is not the disk with which the node founded its group, is gone, or cannot be written.
pub(super) fn name_disks(
    file: &Path,
    config: &Config,
    who: wal::Identity,
    can_rejoin: bool,
) -> anyhow::Result<()> {
    let disks = config.disks();
    if disks.is_empty() || !keeps_data(config) {
        return Ok(());
    }
    let disk = match (wal::whose(&config.data), config.disk) {
        (Ok((found, disk)), _) if found == who => disk,
        // The start itself would say how to format a new node's disk.
        (Err(wal::OpenError::NotFormatted { .. }), Some(lost)) => {
            return Err(refusal(lost_disk(file, config, lost.0, can_rejoin)));
        }
        _ => return Ok(()),
    };
    if let Some(problem) = other_disk(config, disk, can_rejoin) {
        return Err(refusal(problem));
    }
    if let Some(_lock) = lock(&config.data).map_err(refused)? {
        let named = node::name_disks(&config.data, &disks);
        named.map_err(|error| refusal(advice(one_line(&error.into()), can_rejoin)))?;
    }
    Ok(())
}

/// The problem of a founder that finds another disk than the one that its file names.
pub(super) fn other_disk(config: &Config, found: DiskId, can_rejoin: bool) -> Option<String> {
    let founding = *config.disks().get(&NodeId(config.node))?;
    (config.joins == Joins::Founds && founding != found).then(|| {
        let founds = || {
            format!(
                "node {} founded its group with disk {founding}, and {} is disk {found}: {}",
                config.node,
                config.data.display(),
                way_back(config, founding, can_rejoin)
            )
        };
        older_file(config).unwrap_or_else(founds)
    })
}

/// Instructions for an operator whose file is older than the last `--rejoin` of its node: it calls the node a founder. None
/// unless the data folder itself shows that the node was readmitted with this disk: any other disk has forgotten promises, and
/// must not start as one that was.
pub(super) fn older_file(config: &Config) -> Option<String> {
    let own = NodeId(config.node);
    let founders = |group: GroupId| {
        let folder = match group {
            GroupId(0) => config.data.clone(),
            GroupId(number) => config.data.join("groups").join(number.to_string()),
        };
        match Founding::read(&RealFileSystem, &folder).ok()??.founders {
            // A node that came later is none of the founders that it keeps.
            Founders::Nodes(founders) if !founders.contains(&own) => Some(founders),
            _ => None,
        }
    };
    if config.joins != Joins::Founds {
        return None;
    }
    let founders = config.group_ids().find_map(founders)?;
    let (_, disk) = wal::whose(&config.data).ok()?;
    // The node finds in its log which entry has readmitted it.
    let joins = joins(config.readmitted(Index(1)));
    // `--rejoin` has added them for a node that had founded its group alone.
    let listed = config.founders();
    let unlisted = founders.iter().filter(|node| !listed.contains(node));
    let unlisted: Vec<_> = unlisted.map(|node| format!("node {node}")).collect();
    let peers = match unlisted.is_empty() {
        true => String::new(),
        false => format!(
            ", and at its end a [[peer]] with the address of each of these: {}",
            unlisted.join(", ")
        ),
    };
    Some(format!(
        "the configuration of node {} is older than its last `--rejoin`, since which {} is disk {disk}: write \
         `joins = {joins}` and `disk = \"{disk}\"` at its top, in place of older such lines{peers}",
        config.node,
        config.data.display()
    ))
}

/// Instructions for an operator whose data folder is gone.
pub(super) fn lost_disk(file: &Path, config: &Config, lost: DiskId, can_rejoin: bool) -> String {
    format!(
        "node {} had disk {lost}, and {} is empty: a blank disk has forgotten what the node had promised, so it must \
         not vote. To go on, {}. If the whole group begins anew, remove the line `disk` from {}",
        config.node,
        config.data.display(),
        way_back(config, lost, can_rejoin),
        file.display()
    )
}

/// What is left to do when the disk `lost` is not in its place.
fn way_back(config: &Config, lost: DiskId, can_rejoin: bool) -> String {
    let data = behind_links(&config.data).unwrap_or_else(|_| config.data.clone());
    let is_lost = |folder: &PathBuf| wal::whose(folder).is_ok_and(|(_, disk)| disk == lost);
    let folder = moved_aside(&data).find(is_lost);
    let folder = folder.map_or_else(
        || "the old folder".to_owned(),
        |folder| folder.display().to_string(),
    );
    match can_rejoin {
        true => {
            format!("put {folder} back, or have the group take the node in again with `--rejoin`")
        }
        false => format!("put {folder} back, or {}", newest_copy(&config.algorithm)),
    }
}

/// The other way for a node whose group has fixed members.
pub(super) fn newest_copy(algorithm: &str) -> String {
    format!(
        "a copy of its files as they were when the node last ran: a group of {algorithm} has fixed members and takes no \
         node in again"
    )
}

/// Folders that `--rejoin` has moved out of the way of `data`, the first one first.
pub(super) fn moved_aside(data: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    names_aside(data).take_while(|folder| folder.exists())
}

/// An error without the advice to let the node rejoin, where its group cannot do that.
pub(crate) fn advice(error: String, can_rejoin: bool) -> String {
    if can_rejoin {
        return error;
    }
    let without = |error: String, advice: &&str| error.replace(advice, "");
    REJOINING.iter().fold(error, without)
}
