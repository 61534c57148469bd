//! `cargo xtask restore` for a backup of shards, which is written into a new cluster that runs.

use super::reach;
use crate::{
    exit_status::{DONE, INTERRUPTED, refused},
    flags::Nodes,
    progress::Progress,
};
use net_quic::backup::ShardBackup;

/// # Errors
/// A refusal when the backup is not restored, or only a part of it.
pub(super) fn restore(backup: &ShardBackup, nodes: &Nodes) -> anyhow::Result<u8> {
    let status = reach::run_stoppable(async {
        let client = reach::client_to(nodes)?;
        // Not before the first keys: what is refused gets one line.
        let mut progress = None;
        let begin = || Progress::new("restore", backup.keys(), "keys");
        let written = |keys| progress.get_or_insert_with(begin).at(keys, "");
        let restored = client.restore_shards(backup, written).await;
        if let Some(progress) = progress {
            progress.end(if restored.is_ok() { "done" } else { "failed" });
        }
        restored.map_err(refused)?;
        let (keys, file) = (backup.keys(), backup.file().display());
        crate::output::showln!("the store holds the {keys} keys of {file}: clients may use it now");
        Ok(DONE)
    })?;
    if status == INTERRUPTED {
        crate::output::eshowln!(
            "problem: the store may hold a part of the backup, and must not be used: restore again, into another cluster if that is refused"
        );
    }
    Ok(status)
}
