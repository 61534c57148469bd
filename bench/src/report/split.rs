//! How the data of a run was split: into replicated logs on the same nodes, or into shards.
//!
//! The file stores the split in fields next to `placement`. [`Run`] cannot gain fields, because
//! programs list all of them in struct literals, so in memory it is a suffix of [`Run::placement`].

use super::json::Run;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

/// How the data of a run was split.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Split {
    /// Not split.
    #[default]
    Whole,
    /// Over this many replicated logs, each with a replica on every node.
    Groups(u32),
    /// Over this many shards, each a replicated group, with transactions across them.
    Shards(u32),
}

impl fmt::Display for Split {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Whole => f.write_str("not split"),
            Self::Groups(count) => write!(f, "{count} groups"),
            Self::Shards(count) => write!(f, "{count} shards"),
        }
    }
}

impl Split {
    /// The text for [`Run::placement`] of a run whose nodes and clients ran at `place`.
    #[must_use]
    pub fn at(self, place: &str) -> String {
        match self {
            Self::Whole => place.to_owned(),
            split => format!("{place}, {split}"),
        }
    }

    /// The inverse of [`at`](Self::at).
    pub(super) fn of(placement: &str) -> (&str, Self) {
        let split = || {
            let (place, last) = placement.rsplit_once(", ")?;
            let (count, what) = last.split_once(' ')?;
            let count = count.parse().ok()?;
            match what {
                "groups" => Some((place, Self::Groups(count))),
                "shards" => Some((place, Self::Shards(count))),
                _ => None,
            }
        };
        split().unwrap_or((placement, Self::Whole))
    }
}

impl Run {
    /// How its data was split.
    #[must_use]
    pub fn split(&self) -> Split {
        Split::of(&self.placement).1
    }
}

/// The fields of the file.
#[derive(Serialize, Deserialize)]
struct Written {
    placement: String,
    /// The number of replicated logs on each node. Absent means one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    groups: Option<u32>,
    /// The number of replicated shards. Absent means that the data is not sharded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shards: Option<u32>,
}

/// For `#[serde(flatten, with)]` of [`Run::placement`].
pub(super) fn serialize<S: Serializer>(placement: &str, to: S) -> Result<S::Ok, S::Error> {
    let (place, split) = Split::of(placement);
    let (groups, shards) = match split {
        Split::Whole => (None, None),
        Split::Groups(count) => (Some(count), None),
        Split::Shards(count) => (None, Some(count)),
    };
    let written = Written {
        placement: place.to_owned(),
        groups,
        shards,
    };
    written.serialize(to)
}

/// The inverse of `serialize`.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    let written = Written::deserialize(from)?;
    let split = match (written.groups, written.shards) {
        (_, Some(count)) => Split::Shards(count),
        (None | Some(1), None) => Split::Whole,
        (Some(count), None) => Split::Groups(count),
    };
    Ok(split.at(&written.placement))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placement_is_read_as_it_was_written() {
        for split in [Split::Whole, Split::Groups(48), Split::Shards(1)] {
            for place in ["same host", "nodes on 10.0.0.1, 10.0.0.2"] {
                assert_eq!(Split::of(&split.at(place)), (place, split));
            }
        }
    }
}
