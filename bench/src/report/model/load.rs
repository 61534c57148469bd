//! How the load of a run was generated.

use super::Setting;
use crate::report::{conditions::phrase, number::percent};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The load generator and its settings. Runs in which these differ are neither repetitions of each
/// other, nor ranked or compared.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Load {
    /// Increases when the same flags produce a different load. It is 1 up to release 0.1.2. The load
    /// on shards has been 3 since 0.1.5.
    pub version: u32,
    /// The number of nodes, or of keys on shards, that a transaction touches. Absent if it equals
    /// the number of nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub participants: Option<u16>,
    /// The share of operations that use a key of their client's site. Absent if keys have no site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site_keys: Option<f64>,
    /// The share of operations that use the one shared key, from 0 to 1. The others use keys of their
    /// own client. Absent if all clients use all keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflicts: Option<f64>,
}

/// The load of a report that does not describe its own.
impl Default for Load {
    fn default() -> Self {
        Self { version: 1, participants: None, site_keys: None, conflicts: None }
    }
}

impl Load {
    /// The load of this release.
    #[must_use]
    pub fn current() -> Self {
        Self { version: 2, ..Self::default() }
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The settings that differ from their defaults: `2 participants`.
    pub(crate) fn phrases(&self) -> Vec<String> {
        self.phrases_without(&[])
    }

    /// The same, without the `omitted` settings.
    pub(crate) fn phrases_without(&self, omitted: &[Setting]) -> Vec<String> {
        let Self { version: _, participants, site_keys, conflicts } = self;
        let describe = |setting, value: Option<f64>| {
            value.filter(|_| !omitted.contains(&setting)).map(|value| phrase(setting, value))
        };
        let phrases = [
            describe(Setting::Participants, participants.map(f64::from)),
            site_keys.map(|share| format!("{} site keys", percent(share))),
            describe(Setting::Conflicts, conflicts.map(to_percent)),
        ];
        phrases.into_iter().flatten().collect()
    }

    /// The differences from another load, with both values: `load version 1 and 2`.
    #[must_use]
    #[inline]
    pub fn differences(&self, other: &Self) -> Vec<String> {
        let json_loads =
            [self, other].map(|load| serde_json::to_value(load).expect("names are strings"));
        let objects = json_loads.iter().filter_map(serde_json::Value::as_object);
        let field_names: BTreeSet<_> = objects.flat_map(serde_json::Map::keys).collect();
        let describe_difference = |name: &String| {
            let [ours, theirs] = json_loads.each_ref().map(|load| {
                load.get(name).map_or_else(|| "default".to_owned(), ToString::to_string)
            });
            (ours != theirs).then(|| format!("load {name} {ours} and {theirs}"))
        };
        field_names.into_iter().filter_map(describe_difference).collect()
    }
}

/// Rounds to three decimals, because 0.29 × 100 is 28.999999999999996.
pub(super) fn to_percent(share: f64) -> f64 {
    (share * 1e5).round() / 1e3
}
