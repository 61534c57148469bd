//! Maps keys to the groups of a cluster. Stored data depends on this mapping: never change it.

use consensus_core::{GroupId, sharded::store::shard_of};

/// The IDs of the groups: 0 for a single group, otherwise 1 to `group_count`.
pub fn group_ids(group_count: u32) -> impl Iterator<Item = GroupId> {
    let first_id = u32::from(group_count > 1);
    (first_id..first_id.saturating_add(group_count)).map(GroupId)
}

/// The position in [`group_ids`] of the group that stores `key`.
pub fn place_of(key: &[u8], group_count: usize) -> usize {
    let group_count = u16::try_from(group_count).unwrap_or(u16::MAX);
    usize::from(shard_of(key, group_count).0) - 1
}
