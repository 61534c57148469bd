//! The settings of a run.

use super::{Run, load::to_percent};
use crate::algorithms::Coordinator;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

/// Whether the load is an open or a closed loop.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Loop {
    /// Each client sends its next operation when the previous one completes.
    Closed,
    /// At scheduled times, independently of the responses.
    Open,
}

/// Which failures an acknowledged operation survives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// Loss of power.
    Fsync,
    /// Nothing.
    Memory,
}

/// A setting that one command can sweep over several values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Setting {
    /// `--clients`.
    Clients,
    /// `--nodes`.
    Nodes,
    /// `--proposers`: the number of sites that have clients.
    Proposers,
    /// `--keys`.
    Keys,
    /// `--zipf`.
    Zipf,
    /// `--payload`.
    Payload,
    /// `--read-ratio`.
    ReadRatio,
    /// `--conflicts`, in percent.
    Conflicts,
    /// `--rate`: the offered load. A closed loop has the value 0.
    Rate,
    /// `--participants`.
    Participants,
}

impl Setting {
    /// The setting's name in titles and on chart axes.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Nodes => "nodes",
            Self::Proposers => "proposers",
            Self::Keys => "keys",
            Self::Zipf => "zipf",
            Self::Payload => "payload",
            Self::ReadRatio => "read ratio",
            Self::Conflicts => "conflicts",
            Self::Rate => "offered load",
            Self::Participants => "participants",
        }
    }
}

impl Run {
    /// The value of a setting in this run.
    #[must_use]
    pub fn setting(&self, setting: Setting) -> f64 {
        match setting {
            Setting::Clients => self.clients.into(),
            Setting::Nodes => self.nodes.into(),
            // Clients without a location all call one node.
            Setting::Proposers => self.sites.len().max(1) as f64,
            Setting::Keys => self.keys as f64,
            Setting::Zipf => self.zipf,
            Setting::Payload => self.payload.into(),
            Setting::ReadRatio => self.read_ratio,
            Setting::Conflicts => self.load.conflicts.map_or(0.0, to_percent),
            Setting::Rate => self.rate.unwrap_or(0.0),
            Setting::Participants => {
                self.load.participants.map_or_else(|| self.data_node_count().into(), f64::from)
            }
        }
    }

    /// The nodes without those that only coordinate.
    fn data_node_count(&self) -> u32 {
        let mut placements = [Coordinator::Apart, Coordinator::Replicated].into_iter();
        let placement =
            placements.find(|placement| self.coordinator.as_deref() == Some(placement.word()));
        self.nodes.saturating_sub(placement.map_or(0, |placement| placement.nodes().into()))
    }

    /// Whether its sites exist only to make several nodes contend, and are otherwise alike.
    pub(crate) fn has_alike_sites(&self) -> bool {
        self.regions.is_empty()
            && (self.swept.contains(&Setting::Proposers) || self.load.conflicts.is_some())
    }
}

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

/// A [`Split`] in the file.
#[derive(Serialize, Deserialize)]
struct SplitFields {
    /// The number of replicated logs on each node. Absent means one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    groups: Option<u32>,
    /// The number of replicated shards. Absent means that the data is not sharded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shards: Option<u32>,
}

pub(super) fn serialize_split<S: Serializer>(
    split: &Split,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let (groups, shards) = match *split {
        Split::Whole => (None, None),
        Split::Groups(count) => (Some(count), None),
        Split::Shards(count) => (None, Some(count)),
    };
    SplitFields { groups, shards }.serialize(serializer)
}

pub(super) fn deserialize_split<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Split, D::Error> {
    let fields = SplitFields::deserialize(deserializer)?;
    Ok(match (fields.groups, fields.shards) {
        (_, Some(count)) => Split::Shards(count),
        (None | Some(1), None) => Split::Whole,
        (Some(count), None) => Split::Groups(count),
    })
}
