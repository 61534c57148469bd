//! Maps keys to the groups of a cluster. Stored data depends on this mapping: never change it.

use consensus_core::{GroupId, sharded::store::shard_of};

/// The IDs of the groups: 0 for a single group, otherwise 1 to `groups`.
pub fn group_ids(groups: u32) -> impl Iterator<Item = GroupId> {
    let first = u32::from(groups > 1);
    (first..first.saturating_add(groups)).map(GroupId)
}

/// The position in [`group_ids`] of the group that stores `key`.
pub fn place_of(key: &[u8], groups: usize) -> usize {
    let groups = u16::try_from(groups).unwrap_or(u16::MAX);
    usize::from(shard_of(key, groups).0) - 1
}
