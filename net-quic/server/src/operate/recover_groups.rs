//! The part of `consensus-node recover` for nodes with several groups.

use super::recover::{OldCopies, is_corruption, report_restart};
use crate::{
    exit_status::{one_line, refused},
    node::{config::group_ids, filter_rejoin_advice, read_group_count},
    output::showln,
};
use consensus_core::{GroupId, runtime::Runnable};
use net_quic::recovery::{HostSurvivor, RecoveryError, Survivor};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Whether a data directory has, or once had, a group other than group 0.
pub(super) fn has_groups(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir.join("groups")).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok())
}

/// The contents of the data directories.
#[derive(Default)]
pub(super) struct HostScan {
    pub(super) hosts: Vec<HostSurvivor>,
    /// One line for each defect.
    damage_lines: Vec<String>,
    /// The setting `groups` of `consensus-node node`. A service's directories have none.
    configured_group_count: Option<u32>,
}

/// Reads the directories as protocol `A`.
pub(super) fn scan_hosts<A: Runnable>(dirs: &[PathBuf]) -> Result<HostScan, RecoveryError> {
    let mut scan = HostScan::default();
    for dir in dirs {
        let display_path = dir.display();
        match read_group_count(dir) {
            Ok(group_count) => {
                scan.configured_group_count = scan.configured_group_count.max(group_count)
            }
            Err(error) => scan.damage_lines.push(one_line(&error)),
        }
        match HostSurvivor::read_damaged::<A>(dir) {
            Ok(host) => {
                let describe_damage = |reason: &String| {
                    format!("{display_path} counts only where it is intact: {reason}")
                };
                scan.damage_lines.extend(host.damage().iter().map(describe_damage));
                scan.hosts.push(host);
            }
            Err(RecoveryError::Log(error)) if is_corruption(&error) => {
                let reason = one_line(&error.into());
                let line =
                    format!("left out: {display_path}, because its log is damaged: {reason}");
                scan.damage_lines.push(line);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(scan)
}

impl HostScan {
    /// Prints the damage, the best survivor of each group and the entries that may be lost. Returns
    /// the groups.
    ///
    /// # Errors
    /// A refusal if some group has no survivor.
    pub(super) fn report(&self, old_copies: &OldCopies) -> anyhow::Result<Vec<GroupId>> {
        for line in &self.damage_lines {
            // Rejoining is impossible without a quorum.
            showln!("{}", filter_rejoin_advice(line.clone(), false));
        }
        let best_survivors = HostSurvivor::best(&self.hosts).map_err(refused)?;
        let groups: Vec<_> = best_survivors.iter().map(Survivor::group).collect();
        // With fewer groups, keys would be looked for in the wrong ones.
        let mut configured_groups = self.configured_group_count.into_iter().flat_map(group_ids);
        if let Some(missing_group) =
            configured_groups.find(|group| groups.binary_search(group).is_err())
        {
            return Err(refused(RecoveryError::GroupLost(missing_group)));
        }
        for survivor in &best_survivors {
            showln!("group {}: best: {survivor}", survivor.group());
        }
        showln!(
            "kept: {} groups, each up to its last entry held, with the clients' sessions",
            groups.len()
        );
        let unknown_groups_clause = match self.configured_group_count {
            Some(_) => "",
            None => ", and every group that is not listed above",
        };
        showln!(
            "LOST: every later entry{unknown_groups_clause}. The nodes that are missing may have \
             acknowledged some without these, and nothing here can tell how many"
        );
        let directories =
            self.hosts.iter().map(|host| (host.dir(), host.node(), !host.damage().is_empty()));
        report_restart(directories, old_copies);
        Ok(groups)
    }
}
