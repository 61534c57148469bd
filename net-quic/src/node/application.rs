//! The application to which a group belongs, as two [permanent](super::permanent) settings.
//!
//! A setting that only one side has is not compared. A service can therefore be given a name node
//! by node, while it differs from the built-in store all along.

use super::{StartError, directory::DataDirectory, permanent};
use crate::transport::cluster_settings::Values;
use consensus_core::{
    GroupId,
    service::{BUILT_IN_APPLICATION, CUSTOM_APPLICATION},
};
use std::{collections::BTreeMap, path::Path};

/// Whether the application is built-in or custom.
pub(super) const KIND: &str = "application";
/// The name of a custom application that has one.
pub(super) const NAME: &str = "application_name";

/// The settings that stand for the application with this name.
#[doc(hidden)]
#[must_use]
pub fn application_settings(name: &str) -> BTreeMap<String, String> {
    let settings: &[_] = match name {
        BUILT_IN_APPLICATION | CUSTOM_APPLICATION => &[(KIND, name)],
        _ => &[(KIND, CUSTOM_APPLICATION), (NAME, name)],
    };
    let owned = |&(setting, value): &(&str, &str)| (setting.to_owned(), value.to_owned());
    settings.iter().map(owned).collect()
}

pub(super) fn name_in(settings: &Values) -> Option<String> {
    settings.get(NAME).or(settings.get(KIND)).cloned()
}

/// The [application](consensus_core::StateMachine::application_name) that the data directory `data`
/// records for `group`. `None` until a release after 0.1.2 has run on it.
///
/// # Errors
/// If the record is damaged or cannot be read.
pub fn stored_application(data: &Path, group: GroupId) -> Result<Option<String>, StartError> {
    let directory = DataDirectory::real(data).group(group);
    let stored = permanent::read(&*directory.files, &directory.dir)?;
    Ok(stored.as_ref().and_then(name_in))
}

/// Records the application in the directory of a restored group.
pub(crate) fn record(group_dir: &Path, name: &str) -> Result<(), StartError> {
    permanent::store(
        &DataDirectory::real(group_dir),
        &application_settings(name),
        false,
    )
}
