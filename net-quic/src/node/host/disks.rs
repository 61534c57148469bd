//! The disks of the other nodes, as a host and its groups know them.
//!
//! The log of a group names no disk for a founder. A node whose disk is lost may connect with an empty one, which would pass for
//! the founder's in each group that has not readmitted it, and has forgotten that one's promises. So each group knows with which
//! disks it was founded:
//!
//! | in the data folder | says of each other node |
//! |---|---|
//! | `groups/met/founding` | the disk with which this host met it first |
//! | `groups/7/founding` | the one with which it founded group 7, where that may be another |
//! | `groups/met/7/founding` | the same, of a founder that was away then and has come back |
//!
//! A founder may have lost its disk before the group was founded. If it is away then, any disk may be the founder's: it is the one
//! with which the node is connected next. That is kept in a file of its own, as a removal of the replica may write the group's at any
//! time. What a folder says that was written without `met` does not count either.
//!
//! The first group's folder is that of the node, and the disks that it names were the founders'.

use crate::{
    Endpoint,
    node::{StartError, folder::Folder, founding::write},
};
use consensus_core::{DiskId, GroupId, NodeId, sorted::SortedMap, storage::founding::Founding};
use std::collections::BTreeSet;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock},
};

type Disks = BTreeMap<NodeId, DiskId>;

/// Says with which disk a node is connected.
pub(in crate::node) type DiskOf = Box<dyn Fn(NodeId) -> Option<DiskId> + Send + Sync>;

/// Stands for the disk of a founder that was away.
const UNKNOWN: DiskId = DiskId(0);

/// The disks that a host has met.
#[derive(Default)]
pub(in crate::node) struct DisksMet {
    /// Where they are kept; none when nothing is.
    folder: Option<Folder>,
    state: RwLock<State>,
    /// Those that an operator has named. They count for nodes that this one has not met yet.
    named: Disks,
    /// Held by who writes to the folder.
    writing: Mutex<()>,
    /// The arguments of [`keep`](Self::keep) whose last write failed.
    unsaved: Mutex<BTreeSet<Option<GroupId>>>,
}

#[derive(Default)]
struct State {
    first: Disks,
    /// Those with which each group was founded, where they may not be the first.
    founding: SortedMap<GroupId, Disks>,
}

/// Takes a founder that was away for the one that is connected now. Whether there is one.
fn settle(founding: &mut Disks, connected: impl Fn(NodeId) -> Option<DiskId>) -> bool {
    let mut is_news = false;
    for (node, disk) in founding {
        if *disk == UNKNOWN
            && let Some(now) = connected(*node)
        {
            *disk = now;
            is_news = true;
        }
    }
    is_news
}

impl DisksMet {
    /// Reads them from the folder of `groups`.
    ///
    /// # Errors
    /// When they cannot be read.
    pub(super) fn read(groups: &Folder) -> Result<Self, StartError> {
        let folder = groups.met();
        let founding = Founding::read(&*folder.files, &folder.dir)?;
        let first = founding.unwrap_or_default().disks;
        let founding = folder.by_group()?.into_iter();
        let founding = founding.map(|(group, said)| (group, said.disks)).collect();
        Ok(Self {
            folder: Some(folder),
            state: RwLock::new(State { first, founding }),
            ..Self::default()
        })
    }

    /// Takes in the disks that an operator has named.
    pub(super) fn name(&mut self, disks: &Disks) {
        self.named.clone_from(disks);
    }

    /// Takes in the newest disks, each time that a node is connected. Waits for the disk when one is new.
    pub(in crate::node) fn learn(&self, met: &Disks, connected: impl Fn(NodeId) -> Option<DiskId>) {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let mut settled = Vec::new();
        for (group, founding) in &mut state.founding {
            if settle(founding, &connected) {
                settled.push(*group);
            }
        }
        let before = state.first.len();
        for (node, disk) in met {
            let first = *self.named.get(node).unwrap_or(disk);
            state.first.entry(*node).or_insert(first);
        }
        let is_news = state.first.len() > before;
        drop(state);
        let mut to_save = self.unsaved().clone();
        to_save.extend(is_news.then_some(None));
        to_save.extend(settled.into_iter().map(Some));
        to_save.into_iter().for_each(|group| self.keep(group));
    }

    fn unsaved(&self) -> MutexGuard<'_, BTreeSet<Option<GroupId>>> {
        self.unsaved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a write has failed. The next [`learn`](Self::learn) retries it.
    pub(in crate::node) fn has_unsaved(&self) -> bool {
        !self.unsaved().is_empty()
    }

    /// Follows the connections of a host that keeps nothing.
    pub(super) fn learn_from(self: Arc<Self>, endpoint: &Endpoint) {
        let (mut met, connected) = (endpoint.disks_met(), endpoint.connected_later());
        endpoint.spawn(async move {
            while met.changed().await.is_ok() {
                let disks = met.borrow_and_update().clone();
                self.learn(&disks, &connected);
            }
        });
    }

    /// Writes down with which disks a group was founded; without one, those that were met first. Waits for the disk.
    pub(super) fn keep(&self, group: Option<GroupId>) {
        let Some(met) = &self.folder else { return };
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        // Read now: what is written last must be the newest.
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let disks = match group {
            Some(group) => state.founding.get(&group).cloned().unwrap_or_default(),
            None => state.first.clone(),
        };
        drop(state);
        let mut founding = Founding::default();
        founding.disks = disks;
        let attempt = || {
            met.make()?;
            let Some(group) = group else {
                return write(&founding, met);
            };
            let folder = met.numbered(group);
            folder.make()?;
            write(&founding, &folder)
        };
        match attempt() {
            Ok(()) => drop(self.unsaved().remove(&group)),
            Err(error) if self.unsaved().insert(group) => tracing::warn!(
                "cannot save the peers' disk IDs, and will retry; until then a blank disk could be accepted after a restart: {error}"
            ),
            Err(_) => {}
        }
    }

    /// The disks with which `founders` found a group now, where those may not be the first.
    pub(super) fn founding(
        &self,
        founders: impl Iterator<Item = NodeId>,
        connected: impl Fn(NodeId) -> Option<DiskId>,
    ) -> Disks {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let named = founders.filter_map(|node| {
            let first = state.first.get(&node).copied();
            // Kept with the group: once the first group has been started, the host does not read it from its folder any more.
            // A blank disk may be connected already.
            let now = self.named.get(&node).copied();
            let now = now.or_else(|| connected(node)).or(first.and(Some(UNKNOWN)));
            Some((node, now.filter(|_| now != first)?))
        });
        named.collect()
    }

    /// Takes in what [`founding`](Self::founding) said when the group was founded. True when more is known now, which
    /// [`keep`](Self::keep) has to write down.
    pub(super) fn follow(
        &self,
        group: GroupId,
        mut founding: Disks,
        connected: impl Fn(NodeId) -> Option<DiskId>,
    ) -> bool {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        // What an earlier replica has learned goes on.
        let before = state.founding.remove(&group).unwrap_or_default();
        settle(&mut founding, |node| before.get(&node).copied());
        // Under the lock: a node that connects later is learned later.
        let is_news = settle(&mut founding, connected);
        state.founding.insert(group, founding);
        is_news
    }

    /// The disk with which `node` founded a group; none while any may be.
    pub(super) fn founder(&self, group: GroupId, node: NodeId) -> Option<DiskId> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let named = state.founding.get(&group);
        let named = named.and_then(|disks| disks.get(&node));
        let disk = named.or_else(|| state.first.get(&node));
        let disk = disk.or_else(|| self.named.get(&node)).copied();
        disk.filter(|disk| *disk != UNKNOWN)
    }
}

/// What one group knows of the disks of its other members.
pub(super) struct MemberDisks {
    pub(super) group: GroupId,
    /// The disk with which a node was connected last.
    pub(super) connected: DiskOf,
    pub(super) met: Arc<DisksMet>,
}

impl MemberDisks {
    /// The disk with which a node bootstrapped the group, if that is known.
    pub(super) fn bootstrap(&self, node: NodeId) -> Option<DiskId> {
        self.met.founder(self.group, node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::storage::wal::RealFileSystem;
    use std::fs;

    const THREE: NodeId = NodeId(3);
    const OLD: Option<DiskId> = Some(DiskId(7));
    const NEW: Option<DiskId> = Some(DiskId(8));

    /// A folder of groups that is not there yet.
    fn folder(name: &str) -> Folder {
        let dir = format!("disks-met-{name}-{}", std::process::id());
        let dir = std::env::temp_dir().join(dir);
        let _ = fs::remove_dir_all(&dir);
        let files = Arc::new(RealFileSystem);
        Folder { files, dir }
    }

    fn read(groups: &Folder) -> Arc<DisksMet> {
        Arc::new(DisksMet::read(groups).unwrap())
    }

    /// Node 3 is connected.
    fn meet(met: &DisksMet, disk: Option<DiskId>) {
        met.learn(
            &disk.map(|disk| (THREE, disk)).into_iter().collect(),
            |_| disk,
        );
    }

    fn found(met: &DisksMet, group: u32, connected: Option<DiskId>) {
        let founding = met.founding([THREE].into_iter(), |_| connected);
        met.follow(GroupId(group), founding, |_| connected);
    }

    /// Whether a group takes node 3 with its old disk for the founder, and with its new one.
    fn takes(met: &Arc<DisksMet>, group: u32) -> [bool; 2] {
        [OLD, NEW].map(|now| {
            let disks = MemberDisks {
                group: GroupId(group),
                connected: Box::new(move |_| now),
                met: Arc::clone(met),
            };
            disks.bootstrap(THREE).is_none_or(|disk| now == Some(disk))
        })
    }

    #[test]
    fn a_group_knows_the_disks_with_which_it_was_founded() {
        let met = Arc::new(DisksMet::default());
        found(&met, 1, None);
        assert_eq!(takes(&met, 1), [true, true], "they have not met");
        meet(&met, OLD);
        found(&met, 2, OLD);
        meet(&met, NEW);
        found(&met, 3, NEW);
        let taken = [1, 2, 3].map(|group| takes(&met, group));
        assert_eq!(taken, [[true, false], [true, false], [false, true]]);
    }

    #[test]
    fn a_founder_that_was_never_met_has_the_disk_that_an_operator_has_named() {
        let mut met = DisksMet::default();
        met.name(&OLD.map(|disk| (THREE, disk)).into_iter().collect());
        let met = Arc::new(met);
        found(&met, 1, None);
        assert_eq!(takes(&met, 1), [true, false]);
        meet(&met, NEW);
        found(&met, 2, NEW);
        let taken = [1, 2].map(|group| takes(&met, group));
        assert_eq!(taken, [[true, false]; 2]);
    }

    /// Hosts read what an operator has named only until they have started the first group.
    #[test]
    fn a_group_keeps_the_disk_that_an_operator_has_named() {
        let mut met = DisksMet::default();
        met.name(&OLD.map(|disk| (THREE, disk)).into_iter().collect());
        let kept = met.founding([THREE].into_iter(), |_| None);
        let restarted = Arc::new(DisksMet::default());
        restarted.follow(GroupId(1), kept, |_| None);
        meet(&restarted, NEW);
        assert_eq!(takes(&restarted, 1), [true, false]);
    }

    /// Its disk may have been replaced meanwhile.
    #[test]
    fn a_founder_that_was_away_has_the_disk_with_which_it_comes_back() {
        for back in [OLD, NEW] {
            let groups = folder("back");
            let met = read(&groups);
            meet(&met, OLD);
            found(&met, 1, None);
            assert_eq!(takes(&met, 1), [true, true]);
            // Another node is connected.
            met.learn(&[(THREE, DiskId(7))].into(), |_| None);
            assert_eq!(takes(&met, 1), [true, true]);
            meet(&met, back);
            // After a restart of the replica, and of the host.
            for met in [Arc::clone(&met), read(&groups)] {
                meet(&met, NEW);
                // As the group's folder says.
                met.follow(GroupId(1), [(THREE, UNKNOWN)].into(), |_| NEW);
                assert_eq!(takes(&met, 1), [back == OLD, back == NEW]);
            }
            fs::remove_dir_all(&groups.dir).unwrap();
        }
    }

    #[test]
    fn a_founder_that_is_back_before_its_group_starts_is_kept_too() {
        let groups = folder("start");
        let starts = |met: &DisksMet, connected: Option<DiskId>| {
            met.follow(GroupId(1), [(THREE, UNKNOWN)].into(), |_| connected)
        };
        let met = read(&groups);
        assert!(starts(&met, OLD));
        met.keep(Some(GroupId(1)));
        let met = read(&groups);
        assert!(!starts(&met, NEW), "it is known");
        assert_eq!(takes(&met, 1), [true, false]);
        fs::remove_dir_all(&groups.dir).unwrap();
    }
}
