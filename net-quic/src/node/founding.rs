//! Checks that a data folder is started as what it belongs to: its protocol, its founders, and the disks that
//! they had.

use super::{
    GROUP, StartError, bootstrap,
    folder::{Folder, is_given_up},
    host::{DiskOf, DisksMet},
};
use crate::Endpoint;
use consensus_core::platform;
use consensus_core::{
    Boot, DiskId, GroupId, Lsn, Members, NodeId,
    runtime::Runnable,
    storage::{
        GroupRecords,
        founding::{Founders, Founding},
        wal::{FileSystem, OpenError, RealFileSystem},
    },
};
use std::time::Duration;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::time::timeout;

/// How often a failed write of the peers' disk IDs is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What a start says about the group.
#[derive(Clone, Debug)]
pub(super) struct Said {
    pub(super) protocol: &'static str,
    pub(super) founders: Members,
}

/// What a folder says, and where.
pub(super) struct Kept {
    files: Arc<dyn FileSystem>,
    dir: PathBuf,
    founding: Founding,
    /// Holds only if the node has written anything.
    contradiction: Option<StartError>,
    /// Of a host, which has groups with several founders: it keeps the disks of all nodes that it meets.
    is_host: bool,
    /// The last attempt to save newly learned disk IDs failed.
    has_failed_write: bool,
    /// Takes in the disks that are met, too, and which nodes are connected.
    met: Option<(Arc<DisksMet>, DiskOf)>,
}

/// What is known of a node once its log is open.
pub(super) struct Found<'a> {
    pub(super) node: NodeId,
    pub(super) disk: DiskId,
    pub(super) boot: Boot,
    /// The newest record that it has ever written.
    pub(super) durable: Lsn,
    pub(super) records: &'a GroupRecords,
    /// The group has added the node later.
    pub(super) joined: bool,
    /// The disks of other founders that a group's folder names from its first start on.
    pub(super) others: BTreeMap<NodeId, DiskId>,
}

/// [`founders`] of the protocol that is started.
pub(super) type FoundersOf<'a> = &'a dyn Fn(&Said, &Found<'_>) -> Option<Founders>;

impl Kept {
    /// Compares what a start says with what the folder says, before anything is changed. `is_written`: the log has records of
    /// the group.
    ///
    /// # Errors
    /// When they contradict each other, or what the folder says cannot be read.
    pub(super) fn check(
        folder: &Folder,
        (group, is_written): (GroupId, bool),
        said: &Said,
    ) -> Result<Self, StartError> {
        let founding = folder.founding(group, is_written)?;
        let contradiction = contradiction(&folder.dir, &founding, said.protocol, &said.founders);
        // A node that has met no other may have been started with a mistake in its list, and promised nothing:
        // that is known once its log is open.
        // Any other group's folder names disks of nodes from its first start on.
        let known = founding.disks.values().filter(|disk| !is_unknown(disk));
        let has_met_others = group == GROUP && known.count() > 1;
        match contradiction {
            Some(error) if has_met_others => Err(error),
            contradiction => Ok(Self {
                files: Arc::clone(&folder.files),
                dir: folder.dir.clone(),
                founding,
                contradiction,
                is_host: false,
                has_failed_write: false,
                met: None,
            }),
        }
    }

    /// What the folder of a host says about other nodes' disks.
    ///
    /// # Errors
    /// When it cannot be read.
    pub(super) fn of_host(files: Arc<dyn FileSystem>, dir: &Path) -> Result<Self, StartError> {
        let founding = Founding::read(&*files, dir)?.unwrap_or_default();
        Ok(Self {
            files,
            dir: dir.to_owned(),
            founding,
            contradiction: None,
            is_host: true,
            has_failed_write: false,
            met: None,
        })
    }

    /// What a host's folder says about group 0, if that was ever started.
    pub(super) fn of_first(&self) -> Option<Founding> {
        Some(self.founding.clone()).filter(|founding| founding.protocol.is_some())
    }

    /// The disks that the folder names.
    pub(super) const fn disks(&self) -> &BTreeMap<NodeId, DiskId> {
        &self.founding.disks
    }

    /// Tells `endpoint` the disks of other nodes.
    pub(super) fn name_to(&self, endpoint: &Endpoint) {
        let known = self.known();
        endpoint.founded_with(&known);
        endpoint.bootstrap().record(&known);
    }

    pub(super) fn known(&self) -> BTreeMap<NodeId, DiskId> {
        let mut known = self.founding.disks.clone();
        known.retain(|_, disk| !is_unknown(disk));
        known
    }

    /// What contradicts the start if the node has written anything.
    pub(super) fn contradiction(self) -> Option<StartError> {
        self.contradiction
    }

    /// Records up to this one are of replicas that were removed from this node.
    pub(super) const fn removed(&self) -> Lsn {
        self.founding.removed
    }

    /// Whether the last replica was removed from this node, and none was started since.
    pub(super) fn is_given_up(&self) -> bool {
        is_given_up(&self.founding)
    }

    /// Writes down what the folder did not say yet.
    ///
    /// # Errors
    /// When the node founded the group with another disk, or the system refuses.
    pub(super) fn complete(
        &mut self,
        said: &Said,
        founders: FoundersOf<'_>,
        found: &Found<'_>,
    ) -> Result<(), StartError> {
        let judged = self.judge(said, founders, found)?;
        judged.map_or(Ok(()), |founding| self.write(founding))
    }

    /// What is to be written, if anything.
    ///
    /// # Errors
    /// When the node founded the group with another disk.
    pub(super) fn judge(
        &mut self,
        said: &Said,
        founders: FoundersOf<'_>,
        found: &Found<'_>,
    ) -> Result<Option<Founding>, StartError> {
        let mut founding = self.founding.clone();
        let is_founded = founding.protocol.is_some() && self.contradiction.is_none();
        if let Some(error) = self.contradiction.take() {
            if found.durable > Lsn::ZERO {
                return Err(error);
            }
            founding.founders = Founders::Unknown;
        }
        if !is_founded {
            founding.disks.extend(&found.others);
        }
        let named = founding.disks.insert(found.node, found.disk);
        if let Some(named) = named.filter(|named| *named != found.disk && !found.joined) {
            return Err(StartError::OtherDisk {
                dir: self.dir.clone(),
                node: found.node,
                founding: named,
                disk: found.disk,
            });
        }
        if founding.founders == Founders::Unknown {
            // Whatever is wrong with the records, the start reports it right after this.
            let Some(founders) = founders(said, found) else {
                return Ok(None);
            };
            if !found.records.is_empty() {
                let founders = match &founders {
                    Founders::InLog => "as its log says who belongs".to_owned(),
                    _ => format!("as founded by nodes {}", list(said.founders.iter())),
                };
                tracing::warn!(
                    "{} was written by an earlier release, which did not keep who founded the group: it is kept \
                     {founders}, from now on",
                    self.dir.display()
                );
            }
            founding.founders = founders;
        }
        founding.protocol = Some(said.protocol.to_owned());
        Ok(Some(founding))
    }

    /// Waits for the disk.
    pub(super) fn write(&mut self, founding: Founding) -> Result<(), StartError> {
        if founding != self.founding {
            let written = founding.write(&*self.files, &self.dir);
            written.map_err(|source| unwritten(&self.dir, source))?;
            self.founding = founding;
        }
        Ok(())
    }

    /// Makes `endpoint` accept for each founder only the disk that it had, and saves the disks that it
    /// learns. These count at once, as they do after a restart.
    pub(super) fn guard(mut self, endpoint: &Endpoint) {
        self.name_to(endpoint);
        let (mut met, name) = (endpoint.disks_met(), endpoint.founded_later());
        let (keeping, bootstrap) = (endpoint.keeping_disks(), Arc::clone(endpoint.bootstrap()));
        endpoint.spawn(async move {
            loop {
                match timeout(RETRY_INTERVAL, met.changed()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return,
                    Err(_) if self.has_unsaved_disks() => {}
                    Err(_) => continue,
                }
                let keeping = Arc::clone(&keeping);
                let disks = met.borrow_and_update().clone();
                // Waits for the disk.
                let kept = platform::spawn_blocking(move || {
                    // Not after the end, which may have come while all threads were busy.
                    if let Ok(_permit) = keeping.try_acquire() {
                        self.learn(disks);
                    }
                    self
                });
                let Ok(kept) = kept.await else { return };
                self = kept;
                bootstrap.record(&self.known());
                // A host's endpoint notes them by itself.
                if !self.is_host {
                    name(&self.known());
                }
            }
        });
    }

    /// The same for a host, whose groups ask `met`.
    pub(super) fn guard_host(mut self, endpoint: &Endpoint, met: Arc<DisksMet>) {
        self.met = Some((met, endpoint.connected_later()));
        self.guard(endpoint);
    }

    fn has_unsaved_disks(&self) -> bool {
        self.has_failed_write || self.met.as_ref().is_some_and(|(met, _)| met.has_unsaved())
    }

    fn learn(&mut self, disks: BTreeMap<NodeId, DiskId>) {
        if let Some((met, connected)) = &self.met {
            met.learn(&disks, connected);
        }
        let mut founding = self.founding.clone();
        for (node, disk) in disks {
            let is_founder = match &founding.founders {
                Founders::Nodes(founders) => founders.contains(&node),
                // A node that was added later says so in its hello, unless it was readmitted and is blank yet: the log names that.
                Founders::InLog => true,
                Founders::Unknown => self.is_host,
            };
            if is_founder {
                let known = founding.disks.entry(node).or_insert(disk);
                if is_unknown(known) {
                    *known = disk;
                }
            }
        }
        let written = self.write(founding);
        if let (Err(error), false) = (&written, self.has_failed_write) {
            tracing::warn!(
                "cannot save the peers' disk IDs, and will retry; until then a blank disk could be accepted after a restart: {error}"
            );
        }
        self.has_failed_write = written.is_err();
    }
}

/// Whether it stands for that of a founder that was away: see `host::disks`.
fn is_unknown(disk: &DiskId) -> bool {
    *disk == DiskId::default()
}

fn contradiction(
    dir: &Path,
    founding: &Founding,
    started: &str,
    named: &Members,
) -> Option<StartError> {
    let protocol = founding.protocol.as_ref();
    if let Some(found) = protocol.filter(|found| *found != started) {
        return Some(StartError::OtherProtocol {
            dir: dir.to_owned(),
            found: found.clone(),
            started: started.to_owned(),
        });
    }
    let Founders::Nodes(founders) = &founding.founders else {
        return None;
    };
    let are_same = founders.iter().copied().eq(named.iter());
    (!are_same).then(|| StartError::OtherFounders {
        dir: dir.to_owned(),
        founders: list(founders.iter().copied()),
        started: list(named.iter()),
    })
}

/// The founders of the group of a folder that does not name them. None when its records are not this
/// protocol's.
pub(super) fn founders<A: Runnable>(
    said: &Said,
    options: &A::Options,
    found: &Found<'_>,
) -> Option<Founders> {
    let nodes = Founders::Nodes(said.founders.iter().collect());
    if found.records.is_empty() {
        return Some(nodes);
    }
    let config = A::config(options, &said.founders, found.node).ok()?;
    let log_memory = consensus_core::log::Eviction::BYTES_DEFAULT;
    let recovered =
        consensus_core::runtime::recover::<A>(config, found.boot, found.records, log_memory);
    let (protocol, _) = recovered.ok()?;
    Some(protocol.membership().map_or(nodes, |_| Founders::InLog))
}

/// Whether a data folder is that of a node of `protocol` in a group that `founders` have founded, as far as it
/// says so. Changes nothing.
///
/// # Errors
/// What contradicts it, as a start would say.
pub fn check(dir: &Path, protocol: &str, founders: &Members) -> Result<(), StartError> {
    let founding = Founding::read(&RealFileSystem, dir)?.unwrap_or_default();
    contradiction(dir, &founding, protocol, founders).map_or(Ok(()), Err)
}

/// Writes into a formatted data folder the disks with which nodes founded the group, as
/// [`init`](super::init) gave them. From its next start on, the node accepts no other disk for them unless the
/// group's log names it. What was named before for one of them is replaced.
///
/// A node learns the others' disks when they are connected for the first time, and keeps them. One that has
/// not met another yet cannot know: that is what naming them is for. [`ClusterDir`](crate::ClusterDir) does it.
///
/// # Errors
/// When the folder cannot be read or written.
pub fn name_disks(dir: &Path, disks: &BTreeMap<NodeId, DiskId>) -> Result<(), StartError> {
    let mut founding = Founding::read(&RealFileSystem, dir)?.unwrap_or_default();
    let before = founding.clone();
    founding.disks.extend(disks);
    let folder = Folder {
        files: Arc::new(RealFileSystem),
        dir: dir.to_owned(),
    };
    if founding != before {
        write(&founding, &folder)?;
    }
    let named = disks.iter().filter(|(_, disk)| !is_unknown(disk));
    bootstrap::note_named(&folder, named.map(|(node, _)| *node))
}

/// As [`name_disks`], of all founders of a group.
pub(crate) fn found(dir: &Path, disks: &BTreeMap<NodeId, DiskId>) -> std::io::Result<()> {
    let mut founding = Founding::default();
    founding.founders = Founders::Nodes(disks.keys().copied().collect());
    founding.disks.clone_from(disks);
    founding.write(&RealFileSystem, dir)
}

/// Writes what belongs to `folder`.
pub(super) fn write(founding: &Founding, folder: &Folder) -> Result<(), StartError> {
    let written = founding.write(&*folder.files, &folder.dir);
    written.map_err(|source| unwritten(&folder.dir, source))
}

fn unwritten(dir: &Path, source: std::io::Error) -> StartError {
    StartError::Log(OpenError::Io {
        operation: "writing what belongs to the group",
        file: dir.to_owned(),
        source,
    })
}

fn list(nodes: impl Iterator<Item = NodeId>) -> String {
    let nodes: Vec<_> = nodes.map(|node| node.to_string()).collect();
    nodes.join(", ")
}
