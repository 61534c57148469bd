//! `consensus-node restore` for a shard backup, which is written into a new, running cluster.

use super::reach;
use crate::{
    exit_status::{DONE, INTERRUPTED, refused},
    flags::Nodes,
    progress::Progress,
};
use net_quic::backup::ShardBackup;

/// # Errors
/// A refusal if the backup was not restored completely.
pub(super) fn restore(backup: &ShardBackup, nodes: &Nodes) -> anyhow::Result<u8> {
    let exit_status = reach::run_stoppable(async {
        let client = reach::client_to(nodes)?;
        // Show progress only after the first keys, so that a rejected restore prints a single line.
        let mut progress = None;
        let start_progress = || Progress::new("restore", backup.keys(), "keys");
        let on_progress = |key_count| progress.get_or_insert_with(start_progress).at(key_count, "");
        let restore_result = client.restore_shards(backup, on_progress).await;
        if let Some(progress) = progress {
            progress.end(if restore_result.is_ok() { "done" } else { "failed" });
        }
        restore_result.map_err(refused)?;
        let (key_count, file) = (backup.keys(), backup.file().display());
        crate::output::showln!(
            "the store holds the {key_count} keys of {file}: clients may use it now"
        );
        Ok(DONE)
    })?;
    if exit_status == INTERRUPTED {
        crate::output::eshowln!(
            "problem: the store may hold a part of the backup, and must not be used: restore \
             again, into another cluster if that is rejected"
        );
    }
    Ok(exit_status)
}
