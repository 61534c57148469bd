//! The rules for [`Algorithm::cluster_settings`](crate::Algorithm::cluster_settings), shared by all
//! drivers.

use crate::quantity;
use alloc::{collections::BTreeMap, format, string::String};

/// A duration whose name has this suffix is a limit on the peer's setting without the suffix.
const LIMIT_SUFFIX: &str = "_at_most";

/// Returns the name and the value of a setting in `remote` that rules out the setting `name`.
#[must_use]
pub fn conflicting_setting<'a>(
    name: &'a str,
    here: &str,
    remote: &'a BTreeMap<String, String>,
) -> Option<(&'a str, &'a str)> {
    let exceeds = |value: &str, limit: &str| match [value, limit].map(quantity::duration) {
        [Ok(value), Ok(limit)] => value > limit,
        _ => value != limit,
    };
    if let Some(limited) = name.strip_suffix(LIMIT_SUFFIX) {
        let there = remote.get(limited).filter(|there| exceeds(there, here))?;
        return Some((limited, there));
    }
    let there = match remote.get(name) {
        Some(there) => Some(there).filter(|there| *there != here),
        None => remote
            .get(&format!("{name}{LIMIT_SUFFIX}"))
            .filter(|limit| exceeds(here, limit)),
    };
    Some((name, there?))
}

/// The settings that cannot change once a node has written records. Drivers store the algorithm
/// themselves, and the number of shards is in every record.
pub const PERMANENT_SETTINGS: [&str; 6] = [
    "phase1",
    "phase2",
    "alpha",
    "replicas",
    "log_algorithm",
    "commit_algorithm",
];
