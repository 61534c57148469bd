//! Regions: named locations, and the round-trip times between them. Node *i* is in region *i*.

mod file;
mod number;
mod table;
#[cfg(test)]
mod tests;

pub(super) use table::Table;

use bench::planet;
use std::time::Duration;

/// The name of the built-in regions.
pub(super) const AWS5: &str = "aws5";

/// The regions of a run: those of the nodes, then those that have only clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Regions {
    names: Vec<String>,
    /// A row for each region, with a column for each node.
    round_trips: Vec<Vec<Duration>>,
}

impl Regions {
    /// Five AWS regions.
    pub(super) fn aws5() -> Self {
        let site_indices = || 0..planet::SITES.len();
        let row = |a| site_indices().map(|b| planet::round_trip(a, b)).collect();
        Self {
            names: planet::SITES.map(str::to_owned).into(),
            round_trips: site_indices().map(row).collect(),
        }
    }

    /// The names, in the order of the nodes.
    pub(super) fn names(&self) -> &[String] {
        &self.names
    }

    /// The index of the region with this name.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        find(&self.names, name)
    }

    /// The round-trip time between two regions, or within one. One of them must have a node.
    pub(super) fn round_trip(&self, a: usize, b: usize) -> Duration {
        self.round_trips[a.max(b)][a.min(b)]
    }
}

/// Finds a name from the command line, where `eastus2` may stand for `East US 2`.
fn find(names: &[String], name: &str) -> Option<usize> {
    let normalize = |name: &str| name.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "");
    position_ignoring_case(names, name).or_else(|| {
        let mut matches =
            (0..names.len()).filter(|index| normalize(&names[*index]) == normalize(name));
        matches.next().filter(|_| matches.next().is_none())
    })
}

fn position_ignoring_case(names: &[String], name: &str) -> Option<usize> {
    let name = name.to_lowercase();
    names.iter().position(|candidate| candidate.to_lowercase() == name)
}
