//! The disk of a machine with shards, and the memberships of its replicas.

use super::{CommitAlgorithm, Sharded};
use crate::{
    DiskId, Index,
    admission::{OwnDisk, Roster},
    replicated::LogAlgorithm,
};
use alloc::vec::Vec;

impl<G: LogAlgorithm, C: CommitAlgorithm> Sharded<G, C> {
    /// A planted bug: a snapshot carries the membership that was appended last, instead of the
    /// membership at its last index.
    #[cfg(feature = "faults")]
    #[doc(hidden)]
    pub fn send_appended_membership(&mut self) {
        for host in self.shards.values_mut() {
            host.protocol.sends_appended_membership = true;
        }
    }

    pub(super) fn set_disk_of_replicas(&mut self, mut disk: OwnDisk) {
        // A change of all shards returns the sum of their indexes, which cannot be compared with
        // any single log.
        if !disk.is_initial() && disk.unnamed_from().is_some() {
            self.unresolved_disk = Some(disk);
            disk = OwnDisk::replacement(disk.id());
        }
        for host in self.shards.values_mut() {
            host.protocol.set_own_disk(disk);
        }
        self.resolve_own_disk();
    }

    /// Determines whether this machine was readmitted without a disk ID. It was if all shards list
    /// it without one, and their membership indexes sum to at least the readmission's. The
    /// memberships from before its removal have a smaller sum.
    #[inline]
    pub(super) fn resolve_own_disk(&mut self) {
        let Some(disk) = self.unresolved_disk else {
            return;
        };
        let (mut index_sum, mut all_lack_disk_id) = (0, true);
        for host in self.shards.values() {
            let Some((members, membership_index, _)) = host.protocol.members() else {
                return;
            };
            let listed_disk = members.find(self.config.node).map(|member| member.disk);
            if listed_disk == Some(disk.id()) {
                self.unresolved_disk = None;
                return;
            }
            all_lack_disk_id &= listed_disk == Some(DiskId::default());
            index_sum += membership_index.0;
        }
        if !all_lack_disk_id || Some(Index(index_sum)) < disk.unnamed_from() {
            return;
        }
        self.unresolved_disk = None;
        for host in self.shards.values_mut() {
            let membership_index =
                host.protocol.members().map(|(_, membership_index, _)| membership_index);
            let membership_index = membership_index.unwrap_or_default().max(Index(1));
            host.protocol.set_own_disk(disk.or_unnamed_from(membership_index));
        }
    }

    pub(super) fn shard_rosters(&self) -> Vec<Roster> {
        let mut rosters = Vec::new();
        for (shard, host) in &self.shards {
            for mut roster in host.protocol.rosters() {
                roster.log = shard.0;
                rosters.push(roster);
            }
        }
        rosters
    }
}
