//! Records the disk with which each peer bootstrapped each of a host's groups.
//!
//! A group's log lists its initial members without disk IDs. A node that has lost its disk may
//! connect with a blank one, which has forgotten all promises. Every group that has not readmitted
//! the node would mistake that disk for the initial member's. The host therefore records:
//!
//! | file in the data directory | disk ID of each peer |
//! |---|---|
//! | `groups/met/founding` | the first with which the peer connected to this host |
//! | `groups/7/founding` | the one with which it bootstrapped group 7, if that may differ |
//! | `groups/met/7/founding` | the same, for a peer that was offline then and has returned |
//!
//! A peer may have replaced its disk before a group is bootstrapped. If it is offline at bootstrap,
//! its disk for that group is unknown until it next connects. That disk is recorded in a separate
//! file, because removing the replica may overwrite the group's file at any time. First disks are
//! read only from `met`, never from `groups/founding`.
//!
//! Group 0 uses the `founding` file of the data directory itself. A dedicated host writes no other.

use crate::node::{StartError, directory::DataDirectory, founding::write};
use crate::transport::growth::GrowthTracker;
use consensus_core::{DiskId, GroupId, NodeId, sorted::SortedMap, storage::founding::Founding};
use std::collections::BTreeSet;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock},
};

type Disks = BTreeMap<NodeId, DiskId>;

/// Looks up the disk ID with which a node is connected.
pub(super) type DiskLookup = Box<dyn Fn(NodeId) -> Option<DiskId> + Send + Sync>;

/// Placeholder for the disk of an initial member that was offline at bootstrap.
const UNKNOWN_DISK: DiskId = DiskId(0);

/// The disk IDs that a host has seen for its peers.
#[derive(Default)]
pub(super) struct PeerDisks {
    /// The directory `groups/met`. `None` on an in-memory or dedicated host.
    directory: Option<DataDirectory>,
    state: RwLock<State>,
    /// Disk IDs that the operator has named. They take precedence for peers not seen yet.
    configured_disks: Disks,
    /// Serializes writes to the directory.
    write_lock: Mutex<()>,
    /// The arguments of [`persist`](Self::persist) whose last write failed.
    unsaved_groups: Mutex<BTreeSet<Option<GroupId>>>,
}

#[derive(Default)]
struct State {
    first_disks: Disks,
    /// For each group, the bootstrap disks that may differ from those in `first_disks`.
    bootstrap_disks: SortedMap<GroupId, Disks>,
}

/// Replaces each [`UNKNOWN_DISK`] with the disk of that node's current connection. Returns whether any
/// was replaced.
fn resolve_unknown_disks(
    initial_disks: &mut Disks,
    connected_disk: impl Fn(NodeId) -> Option<DiskId>,
) -> bool {
    let mut has_changed = false;
    for (node, disk) in initial_disks {
        if *disk == UNKNOWN_DISK
            && let Some(current_disk) = connected_disk(*node)
        {
            *disk = current_disk;
            has_changed = true;
        }
    }
    has_changed
}

pub(super) fn warn_save_failed(error: &StartError) {
    tracing::warn!(
        "cannot save the peers' disk IDs, and will retry; until then a blank disk could be \
         accepted after a restart: {error}"
    );
}

impl PeerDisks {
    /// Loads the recorded disks from the directory `groups_dir`.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub(super) fn read(groups_dir: &DataDirectory) -> Result<Self, StartError> {
        let directory = groups_dir.peer_disks_directory();
        let first_disks_record = Founding::read(&*directory.files, &directory.dir)?;
        let first_disks = first_disks_record.unwrap_or_default().disks;
        let group_records = directory.read_subdirectory_records()?.into_iter();
        let bootstrap_disks = group_records.map(|(group, record)| (group, record.disks)).collect();
        Ok(Self {
            directory: Some(directory),
            state: RwLock::new(State { first_disks, bootstrap_disks }),
            ..Self::default()
        })
    }

    /// Keeps all further disks in memory only.
    pub(super) fn stop_writing(&mut self) {
        self.directory = None;
    }

    /// Sets the disk IDs that the operator has named.
    pub(super) fn set_configured_disks(&mut self, disks: &Disks) {
        self.configured_disks.clone_from(disks);
    }

    /// Records the peers' current disks. Called on every new connection, and blocks on the disk if
    /// anything is new.
    pub(super) fn record_disks(
        &self,
        peer_disks: &Disks,
        connected_disk: impl Fn(NodeId) -> Option<DiskId>,
    ) {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let mut resolved_groups = Vec::new();
        for (group, initial_disks) in &mut state.bootstrap_disks {
            if resolve_unknown_disks(initial_disks, &connected_disk) {
                resolved_groups.push(*group);
            }
        }
        let previous_peer_count = state.first_disks.len();
        for (node, disk) in peer_disks {
            let first_disk = *self.configured_disks.get(node).unwrap_or(disk);
            state.first_disks.entry(*node).or_insert(first_disk);
        }
        let has_new_peer = state.first_disks.len() > previous_peer_count;
        drop(state);
        let mut groups_to_save = self.unsaved_groups().clone();
        groups_to_save.extend(has_new_peer.then_some(None));
        groups_to_save.extend(resolved_groups.into_iter().map(Some));
        groups_to_save.into_iter().for_each(|group| self.persist(group));
    }

    fn unsaved_groups(&self) -> MutexGuard<'_, BTreeSet<Option<GroupId>>> {
        self.unsaved_groups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a write has failed. The next [`record_disks`](Self::record_disks) retries it.
    pub(super) fn has_unsaved(&self) -> bool {
        !self.unsaved_groups().is_empty()
    }

    /// Persists the bootstrap disks of `group`, or with `None` each peer's first disk. Blocks on
    /// the disk.
    pub(super) fn persist(&self, group: Option<GroupId>) {
        let Some(disks_directory) = &self.directory else {
            return;
        };
        let _write_guard = self.write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        // Read the state under the write mutex, so that the last write has the newest state.
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let disks = match group {
            Some(group) => state.bootstrap_disks.get(&group).cloned().unwrap_or_default(),
            None => state.first_disks.clone(),
        };
        drop(state);
        let mut bootstrap_record = Founding::default();
        bootstrap_record.disks = disks;
        let try_write = || {
            disks_directory.create_if_missing()?;
            let Some(group) = group else {
                return write(&bootstrap_record, disks_directory);
            };
            let directory = disks_directory.numbered_subdirectory(group);
            directory.create_if_missing()?;
            write(&bootstrap_record, &directory)
        };
        match try_write() {
            Ok(()) => drop(self.unsaved_groups().remove(&group)),
            Err(error) if self.unsaved_groups().insert(group) => warn_save_failed(&error),
            Err(_) => {}
        }
    }

    /// The disks to record for a group that `initial_members` bootstrap now. Omits peers whose disk is
    /// their first.
    pub(super) fn disks_for_bootstrap(
        &self,
        initial_members: impl Iterator<Item = NodeId>,
        connected_disk: impl Fn(NodeId) -> Option<DiskId>,
    ) -> Disks {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let disks_to_record = initial_members.filter_map(|node| {
            let first_disk = state.first_disks.get(&node).copied();
            // A named disk takes precedence, because a blank one may already be connected. It is
            // stored with the group, because the host stops reading named disks once group 0 has
            // been started.
            let current_disk = self.configured_disks.get(&node).copied();
            let current_disk = current_disk
                .or_else(|| connected_disk(node))
                .or(first_disk.and(Some(UNKNOWN_DISK)));
            Some((node, current_disk.filter(|_| current_disk != first_disk)?))
        });
        disks_to_record.collect()
    }

    /// Registers the disks that [`disks_for_bootstrap`](Self::disks_for_bootstrap) returned at the group's bootstrap.
    /// Returns true if an unknown disk has just been resolved, which the caller must persist with
    /// [`persist`](Self::persist).
    pub(super) fn register_group(
        &self,
        group: GroupId,
        mut initial_disks: Disks,
        connected_disk: impl Fn(NodeId) -> Option<DiskId>,
    ) -> bool {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        // Disks that were resolved earlier stay resolved.
        let previous_disks = state.bootstrap_disks.remove(&group).unwrap_or_default();
        resolve_unknown_disks(&mut initial_disks, |node| previous_disks.get(&node).copied());
        // Under the lock, so that `record_disks` handles any node that connects later.
        let has_changed = resolve_unknown_disks(&mut initial_disks, connected_disk);
        state.bootstrap_disks.insert(group, initial_disks);
        has_changed
    }

    /// The disk with which `node` bootstrapped `group`. `None` while it is unknown.
    pub(super) fn initial_disk(&self, group: GroupId, node: NodeId) -> Option<DiskId> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let group_disks = state.bootstrap_disks.get(&group);
        let bootstrap_disk = group_disks.and_then(|disks| disks.get(&node));
        let disk = bootstrap_disk.or_else(|| state.first_disks.get(&node));
        let disk = disk.or_else(|| self.configured_disks.get(&node)).copied();
        disk.filter(|disk| *disk != UNKNOWN_DISK)
    }
}

/// One group's view of its peers' disks.
pub(super) struct MemberDisks {
    pub(super) group: GroupId,
    /// The disk with which a node was last connected.
    pub(super) connected_disk: DiskLookup,
    pub(super) peer_disks: Arc<PeerDisks>,
    pub(super) growth: Arc<GrowthTracker>,
}

impl MemberDisks {
    /// The disk with which a node bootstrapped the group, if that is known.
    pub(super) fn bootstrap_disk(&self, node: NodeId) -> Option<DiskId> {
        self.peer_disks.initial_disk(self.group, node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::storage::wal::RealFileSystem;
    use tempfile::TempDir;

    const NODE_3: NodeId = NodeId(3);
    const OLD_DISK: Option<DiskId> = Some(DiskId(7));
    const NEW_DISK: Option<DiskId> = Some(DiskId(8));

    /// A `groups` directory that does not exist yet.
    fn directory(parent: &TempDir) -> DataDirectory {
        let dir = parent.path().join("groups");
        let files = Arc::new(RealFileSystem);
        DataDirectory { files, dir }
    }

    fn read(groups_dir: &DataDirectory) -> Arc<PeerDisks> {
        Arc::new(PeerDisks::read(groups_dir).unwrap())
    }

    /// Connects node 3 with `disk`.
    fn connect(peer_disks: &PeerDisks, disk: Option<DiskId>) {
        peer_disks.record_disks(&disk.map(|disk| (NODE_3, disk)).into_iter().collect(), |_| disk);
    }

    fn bootstrap(peer_disks: &PeerDisks, group: u32, connected_disk: Option<DiskId>) {
        let initial_disks =
            peer_disks.disks_for_bootstrap([NODE_3].into_iter(), |_| connected_disk);
        peer_disks.register_group(GroupId(group), initial_disks, |_| connected_disk);
    }

    /// Whether the group accepts node 3 as the initial member with its old disk, and with its new
    /// one.
    fn accepted_disks(peer_disks: &Arc<PeerDisks>, group: u32) -> [bool; 2] {
        [OLD_DISK, NEW_DISK].map(|current_disk| {
            let disks = MemberDisks {
                group: GroupId(group),
                connected_disk: Box::new(move |_| current_disk),
                peer_disks: Arc::clone(peer_disks),
                growth: Arc::default(),
            };
            disks.bootstrap_disk(NODE_3).is_none_or(|disk| current_disk == Some(disk))
        })
    }

    #[test]
    fn a_group_knows_its_bootstrap_disks() {
        let peer_disks = Arc::new(PeerDisks::default());
        bootstrap(&peer_disks, 1, None);
        assert_eq!(accepted_disks(&peer_disks, 1), [true, true], "they have not met");
        connect(&peer_disks, OLD_DISK);
        bootstrap(&peer_disks, 2, OLD_DISK);
        connect(&peer_disks, NEW_DISK);
        bootstrap(&peer_disks, 3, NEW_DISK);
        let accepted = [1, 2, 3].map(|group| accepted_disks(&peer_disks, group));
        assert_eq!(accepted, [[true, false], [true, false], [false, true]]);
    }

    #[test]
    fn a_member_never_seen_has_the_disk_that_the_operator_named() {
        let mut peer_disks = PeerDisks::default();
        peer_disks.set_configured_disks(&OLD_DISK.map(|disk| (NODE_3, disk)).into_iter().collect());
        let peer_disks = Arc::new(peer_disks);
        bootstrap(&peer_disks, 1, None);
        assert_eq!(accepted_disks(&peer_disks, 1), [true, false]);
        connect(&peer_disks, NEW_DISK);
        bootstrap(&peer_disks, 2, NEW_DISK);
        let accepted = [1, 2].map(|group| accepted_disks(&peer_disks, group));
        assert_eq!(accepted, [[true, false]; 2]);
    }

    /// A host reads the named disks only until it has started group 0.
    #[test]
    fn a_group_keeps_the_disk_that_an_operator_has_named() {
        let mut peer_disks = PeerDisks::default();
        peer_disks.set_configured_disks(&OLD_DISK.map(|disk| (NODE_3, disk)).into_iter().collect());
        let initial_disks = peer_disks.disks_for_bootstrap([NODE_3].into_iter(), |_| None);
        let restarted_peer_disks = Arc::new(PeerDisks::default());
        restarted_peer_disks.register_group(GroupId(1), initial_disks, |_| None);
        connect(&restarted_peer_disks, NEW_DISK);
        assert_eq!(accepted_disks(&restarted_peer_disks, 1), [true, false]);
    }

    /// The disk may have been replaced while the node was offline.
    #[test]
    fn a_member_offline_at_bootstrap_has_the_disk_with_which_it_returns() {
        for returning_disk in [OLD_DISK, NEW_DISK] {
            let temp_dir = TempDir::new().unwrap();
            let groups_dir = directory(&temp_dir);
            let peer_disks = read(&groups_dir);
            connect(&peer_disks, OLD_DISK);
            bootstrap(&peer_disks, 1, None);
            assert_eq!(accepted_disks(&peer_disks, 1), [true, true]);
            // A different node connects.
            peer_disks.record_disks(&[(NODE_3, DiskId(7))].into(), |_| None);
            assert_eq!(accepted_disks(&peer_disks, 1), [true, true]);
            connect(&peer_disks, returning_disk);
            // After a restart of the replica, and of the host.
            for peer_disks in [Arc::clone(&peer_disks), read(&groups_dir)] {
                connect(&peer_disks, NEW_DISK);
                // The group's own file still has the placeholder.
                peer_disks
                    .register_group(GroupId(1), [(NODE_3, UNKNOWN_DISK)].into(), |_| NEW_DISK);
                assert_eq!(
                    accepted_disks(&peer_disks, 1),
                    [returning_disk == OLD_DISK, returning_disk == NEW_DISK]
                );
            }
        }
    }

    #[test]
    fn the_disk_of_a_member_that_returns_before_the_group_starts_is_recorded() {
        let temp_dir = TempDir::new().unwrap();
        let groups_dir = directory(&temp_dir);
        let start_group = |peer_disks: &PeerDisks, connected_disk: Option<DiskId>| {
            peer_disks
                .register_group(GroupId(1), [(NODE_3, UNKNOWN_DISK)].into(), |_| connected_disk)
        };
        let peer_disks = read(&groups_dir);
        assert!(start_group(&peer_disks, OLD_DISK));
        peer_disks.persist(Some(GroupId(1)));
        let peer_disks = read(&groups_dir);
        assert!(!start_group(&peer_disks, NEW_DISK), "it is known");
        assert_eq!(accepted_disks(&peer_disks, 1), [true, false]);
    }
}
