//! Applies the [lineage rule](crate::transport::lineage) to the directories of stopped nodes.

use super::RecoveryError;
use crate::{
    node::{StartError, check_not_old_copy, stored_lineages, stored_partnerships},
    transport::lineage::{
        Lineage, Relation, Start,
        partners::{Partner, find_fork},
        witness::PeerDisk,
    },
};
use consensus_core::{
    Boot,
    runtime::NodeError,
    storage::{DiskFailure, wal},
};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// Finds the data directories among `dirs` that a peer has stopped as old copies, or that one of
/// `dirs` proves to be old. Returns the evidence for each. Reads all logs, and blocks meanwhile.
///
/// A directory that is not listed may still be old, or damaged.
#[must_use]
pub fn find_old_copies(dirs: &[PathBuf]) -> BTreeMap<PathBuf, String> {
    let directories: Vec<_> = dirs.iter().filter_map(|dir| Directory::read(dir)).collect();
    directories
        .iter()
        .filter_map(|directory| {
            Some((directory.path.to_owned(), directory.evidence(&directories)?))
        })
        .collect()
}

/// Checks that no two of `dirs` accuse each other, or have written with different copies of a disk.
/// Terms and ballots of two histories cannot be compared, so the abandoned one could win.
pub(super) fn check_one_history(dirs: &[&Path]) -> Result<(), RecoveryError> {
    if dirs.len() < 2 {
        return Ok(());
    }
    let directories: Vec<_> = dirs.iter().copied().filter_map(Directory::read).collect();
    directories.iter().try_for_each(|directory| directory.check_no_conflict(&directories))
}

struct Directory<'a> {
    path: &'a Path,
    disk: PeerDisk,
    lineages: BTreeMap<PeerDisk, Lineage>,
    /// The lineage that a node would claim if it started here. `None` if the log is damaged.
    next_lineage: Option<Lineage>,
    partners: Vec<Partner>,
}

/// The disks with which the stopped node on `own_disk` has written records, including that disk.
fn read_partners(
    path: &Path,
    own_disk: PeerDisk,
    lineages: &BTreeMap<PeerDisk, Lineage>,
    boot: Boot,
    position: Option<u64>,
) -> Vec<Partner> {
    let Some(mut own_lineage) = lineages.get(&own_disk).cloned() else {
        return Vec::new();
    };
    // The file lags behind the log, and lacks the starts that found the disk full.
    if let Some(position) = position.filter(|_| own_lineage.current_start.boot == boot) {
        own_lineage.position = position;
    }
    let mut partners = Vec::new();
    let mut last_joint_position = 0;
    for (disk, partnership) in stored_partnerships(path) {
        let Some(lineage) = lineages.get(&disk).cloned() else { continue };
        let partnership = partnership.after_stop(own_lineage.position, lineage.current_start.boot);
        if partnership.joint_position > 0 {
            last_joint_position = last_joint_position.max(partnership.joint_position);
            // Unlike a running node, recovery loses nothing by asking the operator to choose.
            partners.push(Partner {
                disk,
                lineage,
                joint_boot: partnership.joint_boot,
                is_news: true,
            });
        }
    }
    if last_joint_position > 0 {
        let joint_boot = own_lineage.boot_of_record(last_joint_position);
        partners.push(Partner { disk: own_disk, lineage: own_lineage, joint_boot, is_news: true });
    }
    partners
}

impl<'a> Directory<'a> {
    fn read(path: &'a Path) -> Option<Self> {
        let log = wal::inspect(path).ok()?;
        let disk = (log.node, log.disk);
        let lineages = stored_lineages(path, log.node);
        let last_lsns = wal::last_lsns(path).ok();
        let position = last_lsns.map(|last_lsns| last_lsns.values().map(|lsn| lsn.0).sum());
        let partners = read_partners(path, disk, &lineages, log.boot, position);
        let next_lineage = position.map(|position| {
            let start = Start { boot: Boot(log.boot.0.saturating_add(1)), nonce: 0, position };
            lineages.get(&disk).map_or(Lineage::new(start), |own| own.followed_by(start))
        });
        Some(Self { path, disk, lineages, next_lineage, partners })
    }

    fn is_rejected_by(&self, witness: &Self) -> bool {
        self.next_lineage.as_ref().zip(witness.lineages.get(&self.disk)).is_some_and(
            |(claimed, witnessed)| {
                matches!(claimed.relation_to(witnessed), Relation::Copy(_) | Relation::Superseded)
            },
        )
    }

    fn check_no_conflict(&self, directories: &[Self]) -> Result<(), RecoveryError> {
        let is_mutual = |other: &&Self| {
            other.path != self.path && self.is_rejected_by(other) && other.is_rejected_by(self)
        };
        let paths = |other: &Self| [self.path, other.path].map(Path::to_owned);
        if let Some(other) = directories.iter().find(is_mutual) {
            return Err(RecoveryError::ConflictingHistories(paths(other)));
        }
        directories.iter().try_for_each(|other| match find_fork(&self.partners, &other.partners) {
            Some(node) => Err(RecoveryError::ForkedHistories { dirs: paths(other), node }),
            None => Ok(()),
        })
    }

    fn evidence(&self, directories: &[Self]) -> Option<String> {
        if let Err(conflict) = self.check_no_conflict(directories) {
            return Some(conflict.to_string());
        }
        if let Some(witness) = directories.iter().find(|witness| self.is_rejected_by(witness)) {
            return Some(format!(
                "it is an old copy: {} has seen a later state of node {}",
                witness.path.display(),
                self.disk.0
            ));
        }
        match check_not_old_copy(self.path) {
            Err(StartError::Node(NodeError::Disk(DiskFailure::OldCopy { evidence, .. }))) => {
                Some(format!("it is an old copy: {evidence}"))
            }
            _ => None,
        }
    }
}
