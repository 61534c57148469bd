//! The rules for [`Algorithm::cluster_settings`](crate::Algorithm::cluster_settings), shared by all
//! drivers.

use crate::quantity;
use alloc::{collections::BTreeMap, format, string::String};

/// A duration whose name has this suffix is a limit on the peer's setting without the suffix.
const LIMIT_SUFFIX: &str = "_at_most";

/// Returns the name and the value of a setting in `remote_settings` that rules out the setting `name`.
#[must_use]
pub fn conflicting_setting<'a>(
    name: &'a str,
    local_value: &str,
    remote_settings: &'a BTreeMap<String, String>,
) -> Option<(&'a str, &'a str)> {
    let exceeds_limit = |value: &str, limit: &str| match [value, limit].map(quantity::duration) {
        [Ok(value), Ok(limit)] => value > limit,
        _ => value != limit,
    };
    if let Some(limited_name) = name.strip_suffix(LIMIT_SUFFIX) {
        let remote_value = remote_settings
            .get(limited_name)
            .filter(|remote_value| exceeds_limit(remote_value, local_value))?;
        return Some((limited_name, remote_value));
    }
    let remote_value = match remote_settings.get(name) {
        Some(remote_value) => {
            Some(remote_value).filter(|remote_value| *remote_value != local_value)
        }
        None => remote_settings
            .get(&format!("{name}{LIMIT_SUFFIX}"))
            .filter(|limit| exceeds_limit(local_value, limit)),
    };
    Some((name, remote_value?))
}

/// The settings that cannot change once a node has written records. Drivers store the algorithm
/// themselves, and the number of shards is in every record.
pub const PERMANENT_SETTINGS: [&str; 6] =
    ["phase1", "phase2", "alpha", "replicas", "log_algorithm", "commit_algorithm"];
