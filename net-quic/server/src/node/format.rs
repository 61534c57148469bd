//! `node --format`: formats a node's disk, only once.
//!
//! The disk's number is written into the node's configuration, which outlives the disk. So when the folder is
//! lost, the same command refuses to format it again. Otherwise the node would vote as if it had never
//! promised anything.

use super::{
    config::{self, Config, Disk},
    data_folder::{advice, lost_disk},
};
use crate::{
    exit_status::{DONE, one_line, refusal, refused},
    flags::Durability,
    program,
};
use consensus_core::{
    ClusterId, DiskId, NodeId,
    storage::wal::{self, OpenError},
};
use net_quic::node;
use std::path::Path;

/// The command. `can_rejoin`: the group can readmit a node whose disk is lost.
///
/// # Errors
/// A refusal when the folder belongs to another node, or this node's folder is lost.
pub(super) fn run(
    file: &Path,
    config: &Config,
    cluster: ClusterId,
    can_rejoin: bool,
) -> anyhow::Result<u8> {
    let (data, node) = (config.data.display(), config.node);
    if !keeps_data(config) {
        crate::output::eshowln!("{data} is ready for node {node}: it keeps nothing there");
        return Ok(DONE);
    }
    let who = wal::Identity {
        cluster,
        node: NodeId(node),
    };
    let disk = match wal::whose(&config.data) {
        Ok((found, disk)) if found == who => {
            crate::output::eshowln!(
                "{data} has been formatted for node {node} already, as disk {disk}"
            );
            disk
        }
        Ok((found, _)) => {
            return Err(refusal(format!(
                "{data} belongs to node {} of cluster {}, not to node {node} of cluster {cluster}: name another \
                 data folder, or the certificate that belongs to this one",
                found.node, found.cluster
            )));
        }
        Err(OpenError::NotFormatted { .. }) => {
            if let Some(Disk(lost)) = config.disk {
                return Err(refusal(lost_disk(file, config, lost, can_rejoin)));
            }
            let disk = format(config, cluster)?;
            crate::output::eshowln!("{data} is ready for node {node}, as disk {disk}");
            disk
        }
        Err(error) => return Err(refusal(advice(one_line(&error.into()), can_rejoin))),
    };
    if config.disk.is_none()
        && let Err(error) = config::set(file, &[("disk", format!("\"{disk}\""))])
    {
        crate::output::eshowln!(
            "warning: {} cannot be written ({error}): add the line `disk = \"{disk}\"` at its top yourself, so that \
             a lost disk is never taken for a new one",
            file.display()
        );
    }
    Ok(DONE)
}

/// Whether the node keeps data. A baseline formats its own disk, because it never restarts.
pub(super) fn keeps_data(config: &Config) -> bool {
    config.durability == Durability::Fsync && !program::is_baseline(&config.algorithm)
}

/// Formats the data folder of a node, and returns the number of the disk; zero without doing anything for a
/// node that keeps no data.
///
/// # Errors
/// A refusal when the folder is not empty.
pub fn format(config: &Config, cluster: ClusterId) -> anyhow::Result<DiskId> {
    if !keeps_data(config) {
        return Ok(DiskId::default());
    }
    node::init(&config.data, cluster, NodeId(config.node)).map_err(refused)
}
