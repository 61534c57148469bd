//! `node --format`: formats a node's disk, only once.
//!
//! The disk ID is written to the node's configuration file, which outlives the disk. If the data
//! directory is lost, the same command therefore does not format it again: the node would vote
//! without remembering its promises.

use super::{
    config::{self, Config, Disk},
    data_directory::{filter_rejoin_advice, lost_disk_message},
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

/// Runs `node --format`. `can_rejoin` is whether the group can readmit a node that has lost its
/// disk.
///
/// # Errors
/// A refusal if the directory belongs to another node, or this node's directory is lost.
pub(super) fn run(
    config_path: &Path,
    config: &Config,
    cluster: ClusterId,
    can_rejoin: bool,
) -> anyhow::Result<u8> {
    let (data_dir, node) = (config.data.display(), config.node);
    if !is_persistent(config) {
        crate::output::eshowln!("{data_dir} is ready for node {node}: it keeps nothing there");
        return Ok(DONE);
    }
    let log_identity = wal::Identity { cluster, node: NodeId(node) };
    let disk = match wal::whose(&config.data) {
        Ok((stored_identity, disk)) if stored_identity == log_identity => {
            crate::output::eshowln!(
                "{data_dir} is already formatted for node {node}, as disk {disk}"
            );
            disk
        }
        Ok((stored_identity, _)) => {
            return Err(refusal(format!(
                "{data_dir} belongs to node {} of cluster {}, not to node {node} of cluster {cluster}: \
                 configure another data directory, or the certificate that matches this one",
                stored_identity.node, stored_identity.cluster
            )));
        }
        Err(OpenError::NotFormatted { .. }) => {
            if let Some(Disk(lost_disk_id)) = config.disk {
                return Err(refusal(lost_disk_message(
                    config_path,
                    config,
                    lost_disk_id,
                    can_rejoin,
                )));
            }
            let disk = format(config, cluster)?;
            crate::output::eshowln!("{data_dir} is ready for node {node}, as disk {disk}");
            disk
        }
        Err(error) => {
            return Err(refusal(filter_rejoin_advice(one_line(&error.into()), can_rejoin)));
        }
    };
    if config.disk.is_none()
        && let Err(error) = config::set_values(config_path, &[("disk", format!("\"{disk}\""))])
    {
        crate::output::eshowln!(
            "warning: {} cannot be written ({error}): add the line `disk = \"{disk}\"` at the top \
             yourself, so that a lost disk is never mistaken for a new one",
            config_path.display()
        );
    }
    Ok(DONE)
}

/// Whether the node keeps data. A baseline formats its own disk, because it never restarts.
pub(super) fn is_persistent(config: &Config) -> bool {
    config.durability == Durability::Fsync && !program::is_baseline(&config.algorithm)
}

/// Formats a node's data directory, and returns the disk ID. Does nothing and returns zero for a
/// node that keeps no data.
///
/// # Errors
/// A refusal when the directory is not empty.
pub fn format(config: &Config, cluster: ClusterId) -> anyhow::Result<DiskId> {
    if !is_persistent(config) {
        return Ok(DiskId::default());
    }
    node::init(&config.data, cluster, NodeId(config.node)).map_err(refused)
}
