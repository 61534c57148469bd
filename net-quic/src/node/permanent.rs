//! Settings that never change in the life of a group, stored in its directory.
//!
//! Nodes compare their settings with each other, which misses a change on all of them. New quorum
//! sizes need not intersect the quorums that chose the stored values, and another α assigns stored
//! slots to other voters.

use super::{
    StartError, application,
    checked_file::{CheckedFile, is_disk_full},
    directory::{DataDirectory, map_io_error},
};
use crate::transport::cluster_settings::SettingValues;
use consensus_core::{
    codec, options::PERMANENT_SETTINGS, platform::NodeBug, storage::wal::FileSystem,
};
use std::path::Path;

const SETTINGS_FILE: CheckedFile = CheckedFile {
    name: "settings",
    remedy: "Delete it, and start the node with the settings of the other nodes",
};

fn is_permanent(name: &str) -> bool {
    PERMANENT_SETTINGS.contains(&name)
        || [application::KIND_SETTING, application::NAME_SETTING].contains(&name)
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum StoredRecord {
    Settings { values: Vec<(String, String)> },
}

codec! {
    StoredRecord version 1 {
        1 since 1 Control => Settings { values },
    }
}

/// The permanent settings in a group's directory. `None` if no release after
/// 0.1.2 has run on it.
pub(crate) fn read(
    files: &dyn FileSystem,
    dir: &Path,
) -> Result<Option<SettingValues>, StartError> {
    let stored_record = SETTINGS_FILE.read(files, dir)?;
    Ok(stored_record.map(|StoredRecord::Settings { values }| values.into_iter().collect()))
}

/// Compares the cluster settings of a start with the stored ones, and returns those. Until the
/// replica `has_records`, a mistake may still be corrected. Blocks on the disk.
pub(super) fn check(
    directory: &DataDirectory,
    settings: &SettingValues,
    has_records: bool,
) -> Result<SettingValues, StartError> {
    let stored_settings = read(&*directory.files, &directory.dir)?.unwrap_or_default();
    let stored_application = application::name_from_settings(&stored_settings);
    let mismatch = stored_settings.iter().find_map(|(name, stored_value)| {
        let configured_value =
            settings.get(name).filter(|configured_value| *configured_value != stored_value)?;
        if [application::KIND_SETTING, application::NAME_SETTING].contains(&name.as_str()) {
            return Some(StartError::OtherApplication {
                dir: directory.dir.clone(),
                stored: stored_application.clone()?,
                started: application::name_from_settings(settings)?,
            });
        }
        Some(StartError::OtherSetting {
            dir: directory.dir.clone(),
            name: name.clone(),
            stored: stored_value.clone(),
            started: configured_value.clone(),
        })
    });
    match mismatch {
        Some(error) if has_records && !NodeBug::ChangedSetting.is_planted() => Err(error),
        _ => Ok(stored_settings),
    }
}

/// Like [`check`], and then stores the permanent ones among `settings`. Unless the replica
/// `has_records`, the caller must sync the directory before the first record.
pub(super) fn store(
    directory: &DataDirectory,
    settings: &SettingValues,
    has_records: bool,
) -> Result<(), StartError> {
    let mut permanent_settings = settings.clone();
    permanent_settings.retain(|name, _| is_permanent(name));
    let stored_settings = check(directory, settings, has_records)?;
    // A rollback to a program without a name must not erase the recorded one.
    if let Some(application_name) =
        stored_settings.get(application::NAME_SETTING).filter(|_| has_records)
    {
        permanent_settings.insert(application::NAME_SETTING.to_owned(), application_name.clone());
    }
    if stored_settings == permanent_settings {
        return Ok(());
    }
    let record = StoredRecord::Settings { values: permanent_settings.into_iter().collect() };
    let write_result = match has_records {
        true => SETTINGS_FILE.write(directory, &record),
        false => SETTINGS_FILE.stage(directory, &record),
    };
    match write_result {
        // An upgraded node must start in order to free space. Its next start tries again.
        Err(error) if is_disk_full(&error) && has_records => Ok(()),
        result => result.map_err(map_io_error("write", &directory.dir.join(SETTINGS_FILE.name))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::storage::wal::RealFileSystem;

    #[test]
    fn a_file_of_version_1_is_read() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/node/testdata/version-1");
        let stored_settings = read(&RealFileSystem, &dir).unwrap().unwrap();
        assert_eq!([&stored_settings["alpha"], &stored_settings["phase1"]], ["16", "majority"]);
    }
}
