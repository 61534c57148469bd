//! Counts of connections by origin, for the limits that `accept` enforces.

use std::{collections::BTreeMap, sync::Mutex};

/// A count per key. A key whose count is zero takes no memory.
#[derive(Debug)]
pub(crate) struct ConnectionCounts<K>(pub(super) Mutex<BTreeMap<K, usize>>);

impl<K> Default for ConnectionCounts<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}
