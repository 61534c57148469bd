//! Loads the stored state of a replica, and checks that the replica may start from it.

use super::{Inner, ReplicaPlan, recorder};
use crate::node::{
    GROUP_ZERO, StartError,
    founding::{BootstrapFile, DetermineMembersFn, DiskState},
    joins::JoinRecord,
    permanent,
};
use consensus_core::{
    DiskId, Lsn, NodeId,
    storage::{GroupRecords, Recovered, founding::Founding, snapshots::SnapshotStore, wal},
};
use std::{collections::BTreeMap, sync::Arc};

/// The state from which a replica starts.
#[derive(Default)]
pub(super) struct ReplicaStorage {
    pub(super) records: GroupRecords,
    /// The last record of the group on this disk.
    pub(super) last_lsn: Lsn,
    /// Records up to this LSN belong to replicas that were removed from this node.
    pub(super) removed_through: Lsn,
    /// `None` on an in-memory host, like `bootstrap_file`.
    pub(super) snapshots: Option<SnapshotStore>,
    bootstrap_file: Option<BootstrapFile>,
    /// The ticket for the sync that makes the directory of a new group durable.
    directory_ticket: Option<u64>,
    /// The content that `bootstrap_file` should have, once the start has been validated.
    updated_record: Option<Founding>,
    /// The disks with which the other initial members bootstrapped the group, as far as known.
    initial_disks: BTreeMap<NodeId, DiskId>,
}

impl ReplicaStorage {
    /// Reads the state. `records` are those that were recovered when the log was opened, or `None`
    /// if they have to be read from disk. Blocks on the disk.
    pub(super) fn read(
        host: &Inner,
        plan: &ReplicaPlan,
        records: Option<Vec<Recovered>>,
        last_lsn: Lsn,
    ) -> Result<Self, StartError> {
        let group = plan.group;
        let check_not_removed =
            |removed_through| match removed_through > Lsn::ZERO && !plan.has_joined() {
                true => Err(StartError::Removed { group }),
                false => Ok(removed_through),
            };
        let Some(data_dir) = &host.directory else {
            return Ok(Self {
                last_lsn,
                // An in-memory replica that has stopped has lost its promises, like a removed one.
                removed_through: check_not_removed(last_lsn)?,
                ..Self::default()
            });
        };
        let mut records = match records {
            Some(records) => records.into(),
            None if host.disk.with(|disk| disk.is_written(group)) == Some(false) => {
                wal::read_unwritten_group(&*data_dir.files, &data_dir.dir, group, last_lsn)?.into()
            }
            None => match host.disk.with(|disk| disk.reader()).flatten() {
                Some(reader) => GroupRecords::on_disk(reader, group, last_lsn),
                None => wal::read_group(&*data_dir.files, &data_dir.dir, group, last_lsn)?.into(),
            },
        };
        let directory = data_dir.group_directory(group);
        let bootstrap_file = BootstrapFile::check(
            &directory,
            (group, last_lsn > Lsn::ZERO),
            &plan.expected_bootstrap,
        )?;
        directory.create_unsynced()?;
        // Also if it existed, because an earlier start may have ended before the sync.
        let directory_ticket = (group != GROUP_ZERO && last_lsn == Lsn::ZERO)
            .then(|| host.groups_dir_sync.note_change());
        let removed_through = check_not_removed(bootstrap_file.removed_through())?;
        if bootstrap_file.is_tombstone() {
            // An interrupted removal may have left snapshots behind.
            directory.remove_snapshots()?;
        }
        // The shared log may still hold records of a removed replica. The new replica has another
        // identity, and must not recover those votes and entries as its own.
        records.skip_through(removed_through);
        Ok(Self {
            records,
            last_lsn,
            removed_through,
            snapshots: Some(directory.open_snapshot_store(host.cluster, group)?),
            bootstrap_file: Some(bootstrap_file),
            directory_ticket,
            ..Self::default()
        })
    }

    /// The last record that this replica has written, not counting those of removed replicas.
    pub(super) fn own_last_lsn(&self) -> Lsn {
        match self.last_lsn > self.removed_through {
            true => self.last_lsn,
            false => Lsn::ZERO,
        }
    }

    /// Compares the start with the group's `founding` file. Writes nothing.
    pub(super) fn validate(
        &mut self,
        host: &Inner,
        plan: &ReplicaPlan,
        determine_members: DetermineMembersFn<'_>,
    ) -> Result<(), StartError> {
        let (context, durable_lsn) = (&host.node_context, self.own_last_lsn());
        let other_members = plan.expected_bootstrap.initial_members.others(context.node);
        let connected_disk = context.endpoint.weak_connected_disks();
        let other_disks = host.peer_disks.disks_for_bootstrap(other_members, connected_disk);
        let Some(bootstrap_file) = &mut self.bootstrap_file else {
            self.initial_disks = other_disks;
            return Ok(());
        };
        let disk_state = DiskState {
            node: context.node,
            disk: host.disk_id,
            boot: context.boot,
            durable_lsn,
            records: &self.records,
            has_joined: plan.has_joined(),
            peer_disks: other_disks,
        };
        self.updated_record = bootstrap_file.validate_start(
            &plan.expected_bootstrap,
            determine_members,
            &disk_state,
        )?;
        let updated_disks =
            self.updated_record.as_ref().map(|updated_record| &updated_record.disks);
        self.initial_disks = updated_disks.unwrap_or(bootstrap_file.disks()).clone();
        Ok(())
    }

    fn record_arrival(&self, host: &Inner, plan: &ReplicaPlan) -> Result<(), StartError> {
        let Some((data_dir, record)) = host.directory.as_ref().zip(plan.join_record.as_ref())
        else {
            return Ok(());
        };
        let directory = data_dir.group_directory(plan.group);
        if JoinRecord::read(&directory)?.as_ref() == Some(record) {
            return Ok(());
        }
        match record.write(&directory) {
            // The replica has run before, and must restart even on a full disk.
            Err(error) if self.own_last_lsn() > Lsn::ZERO => {
                tracing::warn!("the next start must again say how this node joined: {error}");
                Ok(())
            }
            result => result,
        }
    }

    /// Makes the validated start durable, and enforces the initial members' disks from now on.
    /// Blocks on the disk.
    pub(super) fn commit(&mut self, host: &Inner, plan: &ReplicaPlan) -> Result<(), StartError> {
        // Invalid options are reported when the protocol starts, and must not be stored.
        if let Some(data_dir) = host.directory.as_ref().filter(|_| plan.has_valid_options) {
            let has_records = self.own_last_lsn() > Lsn::ZERO;
            let mut settings = plan.cluster_settings.clone();
            settings.extend(plan.application_settings.clone());
            permanent::store(&data_dir.group_directory(plan.group), &settings, has_records)?;
        }
        // Before the `founding` file, which without this record looks like that of release 0.1.2.
        self.record_arrival(host, plan)?;
        let mut is_directory_synced = self.own_last_lsn() > Lsn::ZERO;
        if let Some((bootstrap_file, updated_record)) =
            self.bootstrap_file.as_mut().zip(self.updated_record.take())
        {
            is_directory_synced |= bootstrap_file.differs_from(&updated_record);
            bootstrap_file.write(updated_record)?;
        }
        // The first record must not outlive the group's files.
        if let Some(data_dir) = &host.directory {
            if !is_directory_synced {
                data_dir.group_directory(plan.group).sync()?;
            }
            if let Some(ticket) = self.directory_ticket {
                host.groups_dir_sync.sync(&data_dir.groups_directory(), ticket)?;
            }
        }
        let (context, peer_disks) = (&host.node_context, &host.peer_disks);
        let disks = std::mem::take(&mut self.initial_disks);
        if peer_disks.register_group(plan.group, disks, context.endpoint.weak_connected_disks()) {
            peer_disks.persist(Some(plan.group));
        }
        // A dedicated host has no `groups` directory. It adds its peers' disks to the file of its
        // only group, which nothing else writes from here on.
        if !context.tenancy.is_shared() {
            recorder::start(&context.endpoint, Arc::clone(peer_disks), self.bootstrap_file.take());
        }
        Ok(())
    }
}
