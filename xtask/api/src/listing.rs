//! The checked-in listing of one crate: a line per item, marked if no release has the item yet.

use anyhow::{Result, ensure};
use std::{collections::BTreeSet, fmt};

const HEADER: &str = "# The public API, written by `.ci/api`.\n";
const UNRELEASED_PREFIX: &str = "unreleased: ";

#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) released: BTreeSet<String>,
    pub(crate) unreleased_lines: BTreeSet<String>,
}

impl Listing {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut lines = text.lines();
        ensure!(
            lines.next() == Some(HEADER.trim_end()),
            "the header is missing: restore the file from git"
        );
        let mut listing = Self::default();
        for line in lines {
            match line.strip_prefix(UNRELEASED_PREFIX) {
                Some(item) => listing.unreleased_lines.insert(item.to_owned()),
                None => listing.released.insert(line.to_owned()),
            };
        }
        Ok(listing)
    }
}

impl fmt::Display for Listing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HEADER)?;
        for line in &self.unreleased_lines {
            writeln!(f, "{UNRELEASED_PREFIX}{line}")?;
        }
        self.released.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}
