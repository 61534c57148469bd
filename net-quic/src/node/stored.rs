//! Offline checks of a data directory, which predict whether a node would start on it.

use super::{
    GROUP_ZERO, SNAPSHOTS_DIR, StartError,
    directory::DataDirectory,
    founding::{BootstrapFile, ExpectedBootstrap},
};
use consensus_core::{
    Boot, GroupId, Lsn, Members, NodeId, Wire as _,
    contract::replicated_log::History,
    log::Run,
    runtime::{NodeError, Runnable},
    storage::{
        Recovered,
        founding::Founding,
        snapshots::{Backup, SnapshotError},
        wal::{self, Inspection, RealFileSystem},
    },
};
use std::{collections::BTreeMap, sync::Arc};

/// The groups that have unreleased records in the log.
fn logged_groups(log: &Inspection) -> impl Iterator<Item = GroupId> {
    let mut last_lsns = BTreeMap::<GroupId, Lsn>::new();
    let mut released_lsns = BTreeMap::<GroupId, Lsn>::new();
    for segment in &log.segments {
        let records = segment.records.iter();
        last_lsns.extend(records.map(|(group, range)| (*group, range.last)));
        released_lsns.extend(&segment.released);
    }
    let is_retained = move |(group, last_lsn): &(GroupId, Lsn)| {
        let released_before = released_lsns.get(group);
        released_before.is_none_or(|released_before| last_lsn >= released_before)
    };
    last_lsns.into_iter().filter(is_retained).map(|(group, _)| group)
}

fn data_directory(log: &Inspection) -> DataDirectory {
    DataDirectory { files: Arc::new(RealFileSystem), dir: log.dir.clone() }
}

/// The groups other than group 0 that have data in a node's directory. Log records alone are
/// enough, as in a copy that omits the subdirectories.
pub(crate) fn other_groups(log: &Inspection) -> Result<Vec<GroupId>, StartError> {
    data_directory(log).other_groups(logged_groups(log))
}

/// The groups that have data in a node's directory. The node need not be running. A node without a
/// [`Host`](super::Host) has only group 0.
///
/// # Errors
/// If the directory cannot be read.
#[doc(hidden)]
pub fn stored_groups(log: &Inspection) -> Result<Vec<GroupId>, StartError> {
    let bootstrap_record = Founding::read(&RealFileSystem, &log.dir)?;
    let was_started =
        bootstrap_record.is_some_and(|bootstrap_record| bootstrap_record.protocol.is_some());
    let has_group_zero = was_started || logged_groups(log).any(|group| group == GROUP_ZERO);
    let group_zero = has_group_zero.then_some(GROUP_ZERO).into_iter();
    Ok(group_zero.chain(other_groups(log)?).collect())
}

/// Checks whether replicas of `groups` could start from this directory. Changes nothing. For group
/// 0 it also rereads the log and the snapshot that the log is based on.
///
/// # Errors
/// The error that a start would return.
#[doc(hidden)]
pub fn check_stored<A: Runnable>(
    log: &Inspection,
    groups: impl IntoIterator<Item = GroupId>,
    initial_members: &Members,
    options: &A::Options,
) -> Result<(), StartError> {
    super::check_not_old_copy(&log.dir)?;
    let expected_bootstrap =
        ExpectedBootstrap { protocol: A::NAME, initial_members: initial_members.clone() };
    let groups_with_records: Vec<_> = logged_groups(log).collect();
    let settings = super::cluster_settings::<A>(options);
    for group in groups {
        let has_records = groups_with_records.contains(&group);
        let bootstrap_file = BootstrapFile::check(
            &data_directory(log).group_directory(group),
            (group, has_records),
            &expected_bootstrap,
        )?;
        let mismatch = bootstrap_file.into_mismatch().filter(|_| has_records);
        mismatch.map_or(Ok(()), Err)?;
        super::permanent::check(
            &data_directory(log).group_directory(group),
            &settings,
            has_records,
        )?;
        // Only a single-group node can have shards, and only its records show their number.
        if group == GROUP_ZERO {
            check_recoverable::<A>(log, initial_members, options)?;
        }
    }
    Ok(())
}

/// Checks that the groups in this directory belong to the application `name`. Changes nothing.
///
/// # Errors
/// The error that a start would return.
#[doc(hidden)]
pub fn check_application(log: &Inspection, name: &str) -> Result<(), StartError> {
    let settings = super::application_settings(name);
    for group in logged_groups(log) {
        super::permanent::check(&data_directory(log).group_directory(group), &settings, true)?;
    }
    Ok(())
}

/// The voters and learners of `group` according to the newest membership in a node's log, or
/// `initial_members` if the log has none. `None` if the log cannot be read or `A` keeps no
/// replicated log.
#[must_use]
#[doc(hidden)]
pub fn stored_members<A: Runnable>(
    log: &Inspection,
    group: GroupId,
    initial_members: &Members,
    options: &A::Options,
) -> Option<Vec<NodeId>> {
    let history = recover_history::<A>(log, group, initial_members, options).ok()??;
    let last_appended_membership = history.runs.iter().flat_map(Run::memberships).last();
    let snapshot_membership = || Some(history.snapshot.as_ref()?.newest().1.clone());
    let Some(newest_membership) =
        last_appended_membership.map(|(_, members)| members).or_else(snapshot_membership)
    else {
        return Some(initial_members.iter().collect());
    };
    let members =
        [newest_membership.voters, newest_membership.outgoing, newest_membership.learners].concat();
    Some(members.iter().map(|member| member.node).collect())
}

/// Recovers the protocol from the records of `group`, and returns its replicated log.
fn recover_history<A: Runnable>(
    log: &Inspection,
    group: GroupId,
    initial_members: &Members,
    options: &A::Options,
) -> Result<Option<History>, StartError> {
    // A damaged log is reported by its own check.
    let Ok(records) = wal::read_group(&RealFileSystem, &log.dir, group, Lsn::ZERO) else {
        return Ok(None);
    };
    replay::<A>(log, records, initial_members, options)
}

/// Like [`recover_history`], for records that have been read.
pub(super) fn replay<A: Runnable>(
    log: &Inspection,
    records: Vec<Recovered>,
    initial_members: &Members,
    options: &A::Options,
) -> Result<Option<History>, StartError> {
    // Invalid options are reported by their own check.
    let Ok(config) = A::config(options, initial_members, log.node) else {
        return Ok(None);
    };
    let records = records.into_iter().map(|record| {
        let lsn = record.lsn;
        let decoded_record = A::Record::decode(record.bytes);
        let decoded_record = decoded_record.map_err(|source| NodeError::Record { lsn, source });
        decoded_record.map(|decoded_record| (lsn, decoded_record))
    });
    let records: Vec<_> = records.collect::<Result<_, _>>()?;
    let protocol = A::recover(config, Boot::OFFLINE, records).map_err(NodeError::from)?;
    Ok(protocol.history())
}

fn check_recoverable<A: Runnable>(
    log: &Inspection,
    initial_members: &Members,
    options: &A::Options,
) -> Result<(), StartError> {
    let history = recover_history::<A>(log, GROUP_ZERO, initial_members, options)?;
    // The log has only the entries after the snapshot.
    if let Some(manifest) = history.and_then(|history| history.snapshot) {
        let dir = log.dir.join(SNAPSHOTS_DIR);
        let id = manifest.id;
        Backup::in_folder(&dir, &manifest).map_err(|error| match error {
            SnapshotError::Io { file, .. } if !file.exists() => SnapshotError::Missing { dir, id },
            error => error,
        })?;
    }
    Ok(())
}
