//! The application to which a group belongs, as two [permanent](super::permanent) settings.
//!
//! A setting that only one side has is not compared. A service can therefore be given a name node
//! by node, while it differs from the built-in store all along.

use super::{StartError, directory::DataDirectory, permanent};
use crate::transport::cluster_settings::SettingValues;
use consensus_core::{
    GroupId,
    service::{BUILT_IN_APPLICATION, CUSTOM_APPLICATION},
};
use std::{collections::BTreeMap, path::Path};

/// Whether the application is built-in or custom.
pub(super) const KIND_SETTING: &str = "application";
/// The name of a custom application that has one.
pub(super) const NAME_SETTING: &str = "application_name";

/// The settings that stand for the application with this name.
#[doc(hidden)]
#[must_use]
pub fn application_settings(name: &str) -> BTreeMap<String, String> {
    let settings: &[_] = match name {
        BUILT_IN_APPLICATION | CUSTOM_APPLICATION => &[(KIND_SETTING, name)],
        _ => &[(KIND_SETTING, CUSTOM_APPLICATION), (NAME_SETTING, name)],
    };
    let to_owned_pair = |&(setting, value): &(&str, &str)| (setting.to_owned(), value.to_owned());
    settings.iter().map(to_owned_pair).collect()
}

pub(super) fn name_from_settings(settings: &SettingValues) -> Option<String> {
    settings.get(NAME_SETTING).or(settings.get(KIND_SETTING)).cloned()
}

/// The [application](consensus_core::StateMachine::application_name) that the data directory `data_dir`
/// records for `group`. `None` until a release after 0.1.2 has run on it.
///
/// # Errors
/// If the record is damaged or cannot be read.
#[doc(hidden)]
pub fn stored_application(data_dir: &Path, group: GroupId) -> Result<Option<String>, StartError> {
    let directory = DataDirectory::on_real_file_system(data_dir).group_directory(group);
    let stored_settings = permanent::read(&*directory.files, &directory.dir)?;
    Ok(stored_settings.as_ref().and_then(name_from_settings))
}

/// Records the application in the directory of a restored group.
pub(crate) fn record(group_dir: &Path, name: &str) -> Result<(), StartError> {
    let directory = DataDirectory::on_real_file_system(group_dir);
    permanent::store(&directory, &application_settings(name), false)?;
    directory.sync()
}
