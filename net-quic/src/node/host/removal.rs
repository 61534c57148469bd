//! Permanently removes a group's replica from a host.

use super::{
    Host,
    groups::{Entry, GroupState, TransitionGuard},
    open_disk::OpenDisk,
};
use crate::node::{
    GROUP, StartError, directory::DataDirectory, durability::run_blocking, liveness::RESERVED,
};
use consensus_core::GroupId;

impl Host {
    /// Stops this node's replica of a group and removes it permanently: its log records are
    /// released and its snapshots deleted. [Remove](consensus_core::runtime::Management::remove)
    /// the node from the group's membership first.
    ///
    /// The node can return later with a [joining](super::ReplicaSettings::joining) replica. That
    /// replica has forgotten the promises of the removed one, so the group has to add it under its
    /// new [identity](crate::node::RunningNode::disk). Once all nodes have removed a group, its ID
    /// cannot be reused.
    ///
    /// After the replica has stopped, the removal completes even if this future is dropped. The
    /// group cannot be started until then.
    ///
    /// # Errors
    /// [`StartError::Permanent`] for group 0, [`StartError::Running`] while the group is being
    /// started or removed, [`StartError::ShuttingDown`] after shutdown, and disk errors.
    pub async fn remove(&self, group: GroupId) -> Result<(), StartError> {
        if group == GROUP || group == RESERVED {
            return Err(StartError::Permanent { group });
        }
        let inner = &self.inner;
        // Claim the group in the same step that finds it stopped. Repeat after each wait, because a
        // start or a copy of its records may have claimed it meanwhile.
        loop {
            let running = inner.groups.change(group, |entry| match entry.state {
                GroupState::Changing => Err(StartError::Running { group }),
                GroupState::Stopped | GroupState::Failed(_) if !entry.is_being_copied => {
                    entry.state = GroupState::Changing;
                    Ok(None)
                }
                _ => Ok(Some(entry.control.clone())),
            })?;
            let Some(running) = running else { break };
            if let Some(running) = running {
                (running.stop)();
            }
            inner.groups.wait_for_end(group).await;
        }
        let guard = TransitionGuard::new(&inner.groups, group);
        let is_written = inner.disk.with(|disk| disk.is_written(group));
        if !is_written.ok_or(StartError::ShuttingDown { group })? {
            return Err(StartError::Unwritten { group });
        }
        let directory = inner
            .directory
            .as_ref()
            .map(|directory| directory.group(group));
        let disk = inner.disk.clone();
        run_blocking(move || delete_replica(guard, disk, directory)).await
    }
}

/// Deletes a group's data. Blocks on the disk.
///
/// `guard` is the first parameter so that it is dropped last: shutdown waits for the guard and
/// then closes the disk.
fn delete_replica(
    guard: TransitionGuard,
    disk: OpenDisk,
    directory: Option<DataDirectory>,
) -> Result<(), StartError> {
    let (last, transfers) = guard.change(|entry| (entry.last, entry.transfers.clone()));
    if let Some(directory) = &directory {
        // A snapshot write that is still in flight would recreate files after the deletion.
        if let Some(transfers) = transfers {
            transfers.wait_until_written();
        }
        directory.remove(last)?;
    }
    // The `founding` file already marks the records as void, so it is safe if a crash undoes this
    // release or the host has shut down.
    disk.with(|disk| disk.release(guard.group(), last.next()));
    guard.change(|entry| {
        *entry = Entry {
            state: GroupState::Changing,
            last,
            removed: last,
            ..Entry::default()
        };
    });
    Ok(())
}
