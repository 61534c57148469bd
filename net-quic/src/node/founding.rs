//! Checks a start against the `founding` file of its data directory, which records the protocol,
//! the initial members and the disk IDs with which they bootstrapped the group.
//!
//! A node that restarts with other initial members could form a quorum without the nodes to which
//! it has made promises. A blank disk under an old node ID could vote as if it had promised
//! nothing.

use super::{
    GROUP_ZERO, StartError, bootstrap,
    directory::{DataDirectory, is_tombstone},
};
use crate::Endpoint;

use consensus_core::{
    Boot, DiskId, GroupId, Lsn, Members, NodeId,
    platform::NodeBug,
    runtime::Runnable,
    storage::{
        GroupRecords,
        founding::{Founders, Founding},
        wal::{FileSystem, OpenError, RealFileSystem},
    },
};

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The protocol and initial members that the caller passed to this start.
#[derive(Clone, Debug)]
pub(super) struct ExpectedBootstrap {
    pub(super) protocol: &'static str,
    pub(super) initial_members: Members,
}

/// The `founding` file of one directory, as it is on disk.
pub(super) struct BootstrapFile {
    files: Arc<dyn FileSystem>,
    dir: PathBuf,
    record: Founding,
    /// A mismatch between the file and this start. It is fatal only if the node has written
    /// records.
    mismatch: Option<StartError>,
}

/// The state of a replica's disk after its log has been opened.
pub(super) struct DiskState<'a> {
    pub(super) node: NodeId,
    pub(super) disk: DiskId,
    pub(super) boot: Boot,
    /// The LSN of the last record that the replica has ever written.
    pub(super) durable_lsn: Lsn,
    pub(super) records: &'a GroupRecords,
    /// The node was added after bootstrap.
    pub(super) has_joined: bool,
    /// Disks of the other initial members, which a hosted group records at its first start.
    pub(super) peer_disks: BTreeMap<NodeId, DiskId>,
}

/// [`determine_initial_members`], instantiated for the protocol that is being started.
pub(super) type DetermineMembersFn<'a> =
    &'a dyn Fn(&ExpectedBootstrap, &DiskState<'_>) -> Option<Founders>;

impl BootstrapFile {
    /// Reads the file and compares it with this start. Writes nothing. `has_records` is true if the
    /// log has records of the group.
    ///
    /// # Errors
    /// If the file cannot be read, or contradicts the start of a node that has already met a peer.
    pub(super) fn check(
        directory: &DataDirectory,
        (group, has_records): (GroupId, bool),
        expected_bootstrap: &ExpectedBootstrap,
    ) -> Result<Self, StartError> {
        let bootstrap_record = directory.read_bootstrap_record(group, has_records)?;
        let mismatch = find_mismatch(
            &directory.dir,
            &bootstrap_record,
            expected_bootstrap.protocol,
            &expected_bootstrap.initial_members,
        );
        // A node that has met no peer and written no record has promised nothing, so a mistake in
        // its member list may still be corrected. `validate_start` decides that once the log is
        // open. Only in group 0 does a second disk prove contact: other groups record their peers'
        // disks at the first start.
        let known_disks = bootstrap_record.disks.values().filter(|disk| !is_unknown(disk));
        let has_met_peers = group == GROUP_ZERO && known_disks.count() > 1;
        match mismatch {
            Some(error) if has_met_peers => Err(error),
            mismatch => Ok(Self {
                files: Arc::clone(&directory.files),
                dir: directory.dir.clone(),
                record: bootstrap_record,
                mismatch,
            }),
        }
    }

    /// Reads the file without comparing it with a start.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub(super) fn read(directory: &DataDirectory) -> Result<Self, StartError> {
        Ok(Self {
            files: Arc::clone(&directory.files),
            dir: directory.dir.clone(),
            record: Founding::read(&*directory.files, &directory.dir)?.unwrap_or_default(),
            mismatch: None,
        })
    }

    /// The file's content, if group 0 has ever been started in this directory.
    pub(super) fn group_zero_record(&self) -> Option<Founding> {
        Some(self.record.clone()).filter(|bootstrap_record| bootstrap_record.protocol.is_some())
    }

    /// The recorded disk IDs, including placeholders for unknown ones.
    pub(super) const fn disks(&self) -> &BTreeMap<NodeId, DiskId> {
        &self.record.disks
    }

    /// Passes the recorded disk IDs to `endpoint`, for ranking competing disks and for confirming
    /// bootstrap.
    pub(super) fn announce_disks_to(&self, endpoint: &Endpoint) {
        let known_disks = self.known_disks();
        endpoint.set_first_disks(&known_disks);
        endpoint.bootstrap().record_first_disks(&known_disks);
    }

    pub(super) fn known_disks(&self) -> BTreeMap<NodeId, DiskId> {
        let mut known_disks = self.record.disks.clone();
        known_disks.retain(|_, disk| !is_unknown(disk));
        known_disks
    }

    /// The mismatch with this start, which is fatal if the node has written records.
    pub(super) fn into_mismatch(self) -> Option<StartError> {
        self.mismatch
    }

    /// Records up to this LSN belong to replicas that were removed from this node.
    pub(super) const fn removed_through(&self) -> Lsn {
        self.record.removed
    }

    /// Whether the last replica was removed from this node, and none has been started since.
    pub(super) fn is_tombstone(&self) -> bool {
        is_tombstone(&self.record)
    }

    /// Validates the start against the open log, and returns the content that the file should have.
    /// Returns `None` if the protocol cannot recover the records.
    ///
    /// # Errors
    /// If the start contradicts the file of a node that has written records, or if the node
    /// bootstrapped the group with another disk and is not rejoining.
    pub(super) fn validate_start(
        &mut self,
        expected_bootstrap: &ExpectedBootstrap,
        determine_members: DetermineMembersFn<'_>,
        disk_state: &DiskState<'_>,
    ) -> Result<Option<Founding>, StartError> {
        let mut bootstrap_record = self.record.clone();
        let is_bootstrapped = bootstrap_record.protocol.is_some() && self.mismatch.is_none();
        if let Some(error) = self.mismatch.take() {
            // Any record may be a vote or promise that was given under the stored members. Without
            // records, the stored members are discarded and determined again below.
            if disk_state.durable_lsn > Lsn::ZERO {
                return Err(error);
            }
            bootstrap_record.founders = Founders::Unknown;
        }
        // Only the first start records the peers' current disks. On a later start, a peer may be
        // connected with a replacement disk, which must not pass for the initial member.
        if !is_bootstrapped {
            bootstrap_record.disks.extend(&disk_state.peer_disks);
        }
        let recorded_disk = bootstrap_record.disks.insert(disk_state.node, disk_state.disk);
        if let Some(recorded_disk) = recorded_disk
            .filter(|recorded_disk| *recorded_disk != disk_state.disk && !disk_state.has_joined)
        {
            return Err(StartError::OtherDisk {
                dir: self.dir.clone(),
                node: disk_state.node,
                founding: recorded_disk,
                disk: disk_state.disk,
            });
        }
        if bootstrap_record.founders == Founders::Unknown {
            // Recovery will report the problem with the records immediately after this.
            let Some(initial_members) = determine_members(expected_bootstrap, disk_state) else {
                return Ok(None);
            };
            if !disk_state.records.is_empty() {
                let members_text = match &initial_members {
                    Founders::InLog => "with the membership in its log".to_owned(),
                    _ => format!(
                        "with initial members {}",
                        format_nodes(expected_bootstrap.initial_members.iter())
                    ),
                };
                tracing::warn!(
                    "{} was written by an earlier release, which did not record the initial \
                     members: continuing {members_text}",
                    self.dir.display()
                );
            }
            bootstrap_record.founders = initial_members;
        }
        bootstrap_record.protocol = Some(expected_bootstrap.protocol.to_owned());
        Ok(Some(bootstrap_record))
    }

    /// Writes the file if its content has changed. Blocks on the disk.
    pub(super) fn write(&mut self, bootstrap_record: Founding) -> Result<(), StartError> {
        if self.differs_from(&bootstrap_record) {
            let result = bootstrap_record.write(&*self.files, &self.dir);
            result.map_err(|source| write_error(&self.dir, source))?;
            self.record = bootstrap_record;
        }
        Ok(())
    }

    pub(super) fn differs_from(&self, bootstrap_record: &Founding) -> bool {
        *bootstrap_record != self.record
    }

    /// Records those of `disks` that belong to initial members whose disk is not known yet. Blocks
    /// on the disk.
    pub(super) fn add_disks(&mut self, disks: &BTreeMap<NodeId, DiskId>) -> Result<(), StartError> {
        let mut bootstrap_record = self.record.clone();
        for (node, disk) in disks {
            let is_initial_member = match &bootstrap_record.founders {
                Founders::Nodes(initial_members) => initial_members.contains(node),
                // Nodes that were added later say so in their hello and are not reported here. A
                // readmitted node that is still blank may be, but the log lists its disk.
                Founders::InLog => true,
                // The file of a shared host, whose groups have different initial members.
                Founders::Unknown => true,
            };
            if is_initial_member {
                // Never overwrite a recorded disk: it is the evidence against a later blank disk.
                let recorded_disk = bootstrap_record.disks.entry(*node).or_insert(*disk);
                if is_unknown(recorded_disk) {
                    *recorded_disk = *disk;
                }
            }
        }
        self.write(bootstrap_record)
    }
}

/// Whether `disk` is the placeholder for an initial member that was offline: see `host::disks`.
fn is_unknown(disk: &DiskId) -> bool {
    *disk == DiskId::default()
}

fn find_mismatch(
    dir: &Path,
    bootstrap_record: &Founding,
    started_protocol: &str,
    configured_members: &Members,
) -> Option<StartError> {
    let protocol = bootstrap_record.protocol.as_ref();
    if let Some(stored_protocol) =
        protocol.filter(|stored_protocol| *stored_protocol != started_protocol)
    {
        return Some(StartError::OtherProtocol {
            dir: dir.to_owned(),
            found: stored_protocol.clone(),
            started: started_protocol.to_owned(),
        });
    }
    let Founders::Nodes(initial_members) = &bootstrap_record.founders else {
        return None;
    };
    let members_match = initial_members.iter().copied().eq(configured_members.iter())
        || NodeBug::OtherMembers.is_planted();
    (!members_match).then(|| StartError::OtherFounders {
        dir: dir.to_owned(),
        founders: format_nodes(initial_members.iter().copied()),
        started: format_nodes(configured_members.iter()),
    })
}

/// Determines the initial members for a directory that does not record them yet. Returns `None` if
/// protocol `A` cannot recover the records.
pub(super) fn determine_initial_members<A: Runnable>(
    expected_bootstrap: &ExpectedBootstrap,
    options: &A::Options,
    disk_state: &DiskState<'_>,
) -> Option<Founders> {
    let configured_members = Founders::Nodes(expected_bootstrap.initial_members.iter().collect());
    if disk_state.records.is_empty() {
        return Some(configured_members);
    }
    let config = A::config(options, &expected_bootstrap.initial_members, disk_state.node).ok()?;
    let log_memory_bytes = consensus_core::log::Eviction::BYTES_DEFAULT;
    let recover_result = consensus_core::runtime::recover::<A>(
        config,
        disk_state.boot,
        disk_state.records,
        log_memory_bytes,
    );
    let (protocol, _) = recover_result.ok()?;
    Some(protocol.membership().map_or(configured_members, |_| Founders::InLog))
}

/// Checks that a data directory belongs to a node of `protocol` in a group whose initial members
/// are `initial_members`, as far as the directory records that. Changes nothing.
///
/// # Errors
/// The error that a start would return for the mismatch.
#[doc(hidden)]
pub fn check(dir: &Path, protocol: &str, initial_members: &Members) -> Result<(), StartError> {
    let bootstrap_record = Founding::read(&RealFileSystem, dir)?.unwrap_or_default();
    find_mismatch(dir, &bootstrap_record, protocol, initial_members).map_or(Ok(()), Err)
}

/// Records the disk IDs of the initial members, as returned by [`init`](super::init), in a
/// formatted data directory. From its next start on, the node accepts another disk for these
/// members only if the group's log lists it. Replaces any disk ID that was recorded for them
/// before.
///
/// Without this call a node records each peer's disk at their first connection, so it cannot
/// recognize a replaced disk of a peer that it has never met. [`ClusterDir`](crate::ClusterDir)
/// calls it for you.
///
/// # Errors
/// If the directory cannot be read or written.
pub fn name_disks(dir: &Path, disks: &BTreeMap<NodeId, DiskId>) -> Result<(), StartError> {
    let mut bootstrap_record = Founding::read(&RealFileSystem, dir)?.unwrap_or_default();
    let previous_record = bootstrap_record.clone();
    bootstrap_record.disks.extend(disks);
    let directory = DataDirectory { files: Arc::new(RealFileSystem), dir: dir.to_owned() };
    if bootstrap_record != previous_record {
        write(&bootstrap_record, &directory)?;
    }
    let named_disks = disks.iter().filter(|(_, disk)| !is_unknown(disk));
    bootstrap::record_named_disks(&directory, named_disks.map(|(node, _)| *node))
}

/// Writes a new file that lists the nodes in `disks` as the initial members, with their disks.
pub(crate) fn write_initial_members(
    dir: &Path,
    disks: &BTreeMap<NodeId, DiskId>,
) -> std::io::Result<()> {
    let mut bootstrap_record = Founding::default();
    bootstrap_record.founders = Founders::Nodes(disks.keys().copied().collect());
    bootstrap_record.disks.clone_from(disks);
    bootstrap_record.write(&RealFileSystem, dir)
}

/// Durably writes the `founding` file of `directory`.
pub(super) fn write(
    bootstrap_record: &Founding,
    directory: &DataDirectory,
) -> Result<(), StartError> {
    let result = bootstrap_record.write(&*directory.files, &directory.dir);
    result.map_err(|source| write_error(&directory.dir, source))
}

fn write_error(dir: &Path, source: std::io::Error) -> StartError {
    StartError::Log(OpenError::Io {
        operation: "update of the founding file",
        file: dir.to_owned(),
        source,
    })
}

fn format_nodes(nodes: impl Iterator<Item = NodeId>) -> String {
    let nodes: Vec<_> = nodes.map(|node| node.to_string()).collect();
    nodes.join(", ")
}
