//! Options of a cluster that hosts a protocol on a group, and the configuration of each machine.

use super::{EventOrder, HOSTED, Hosting, host::HostConfig};
use crate::{Algorithm, Members, NodeId, Protocol};
use alloc::{
    format,
    string::{String, ToString as _},
    vec::Vec,
};
use core::fmt;

/// Cluster-wide options.
pub struct Options<H: Hosting> {
    /// The group's options. Those of its service, such as `snapshot_bytes`, and its
    /// limit on uncommitted bytes have no effect; a node logs a warning if they are set.
    /// [`compact_every`](Self::compact_every) sets the snapshot interval.
    pub group: <H::Group as Algorithm>::Options,
    /// The outer protocol's options. They do not select the coordinator, which is always
    /// [`HOSTED`].
    pub outer: <H::Outer as Algorithm>::Options,
    /// How many machines hold replicas of the group, counting from the last; at least 1. The
    /// default, `None`, means all. A machine without a replica runs only its own node of the outer
    /// protocol.
    pub replicas: Option<usize>,
    /// How many records of the hosted node a replica keeps before the host is asked to reclaim; at
    /// least 1. Default: 16,384.
    pub reclaim_every: usize,
    /// How many entries of the group's log a replica applies before it takes a snapshot and drops
    /// them.
    /// At least 1. Default: 16,384. From that value on, a snapshot of 1 MiB or more also waits
    /// until those entries amount to 1.5 times its size.
    pub compact_every: usize,
    /// Maximum snapshot bytes per message; at least 1, and at most an eighth of the transport's
    /// message size limit. Smaller parts are used on a link where one would take more than a second
    /// or two. Default: 1 MiB.
    pub snapshot_part: usize,
    /// A planted bug: a batch that wrote nothing releases its messages and events immediately,
    /// without proof of leadership. A deposed leader then responds from stale state.
    ///
    /// Feature `faults`.
    #[cfg(feature = "faults")]
    pub unproven: bool,
}

impl<H: Hosting> Default for Options<H> {
    fn default() -> Self {
        Self {
            group: Default::default(),
            outer: Default::default(),
            replicas: None,
            reclaim_every: 16_384,
            compact_every: super::COMPACT_EVERY_DEFAULT,
            snapshot_part: 1 << 20,
            #[cfg(feature = "faults")]
            unproven: false,
        }
    }
}

impl<H: Hosting> Clone for Options<H> {
    fn clone(&self) -> Self {
        Self {
            group: self.group.clone(),
            outer: self.outer.clone(),
            replicas: self.replicas,
            reclaim_every: self.reclaim_every,
            compact_every: self.compact_every,
            snapshot_part: self.snapshot_part,
            #[cfg(feature = "faults")]
            unproven: self.unproven,
        }
    }
}

impl<H: Hosting> fmt::Debug for Options<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("group", &self.group)
            .field("outer", &self.outer)
            .field("replicas", &self.replicas)
            .field("reclaim_every", &self.reclaim_every)
            .field("compact_every", &self.compact_every)
            .field("snapshot_part", &self.snapshot_part)
            .finish()
    }
}

/// Caps `snapshot_part_bytes` for a transport whose message size limit is `message_bytes`. Zero is
/// preserved, so that validation rejects it.
pub(crate) fn cap_snapshot_part(snapshot_part_bytes: usize, message_bytes: usize) -> usize {
    snapshot_part_bytes.min((message_bytes / 8).max(1))
}

/// One machine's configuration.
pub struct Config<H: Hosting> {
    pub(super) node: NodeId,
    pub(super) machines: Vec<NodeId>,
    /// The machines with replicas of the group.
    pub(super) replicas: Vec<NodeId>,
    /// The group configuration of this machine's replica, or of the first replica if this machine
    /// has none.
    pub(super) group_config: <H::Group as Protocol>::Config,
    pub(super) local_config: <H::Outer as Protocol>::Config,
    pub(super) hosted_config: <H::Outer as Protocol>::Config,
    pub(super) reclaim_every: usize,
    pub(super) compact_every: usize,
    pub(super) snapshot_part_bytes: usize,
    pub(super) skips_leadership_proof: bool,
}

impl<H: Hosting> Config<H> {
    /// Validates the options.
    ///
    /// # Errors
    /// A message for the operator, if the options are invalid for these members or a member's ID is
    /// [`HOSTED`].
    pub fn new(options: &Options<H>, members: &Members, node: NodeId) -> Result<Self, String> {
        let outer_options = H::outer(&options.outer);
        let all_members =
            Members::new(members.iter().chain([HOSTED])).map_err(|e| e.to_string())?;
        let nonzero_options = [
            ("reclaim_every", options.reclaim_every),
            ("compact_every", options.compact_every),
            ("snapshot_part", options.snapshot_part),
        ];
        if let Some((name, _)) = nonzero_options.iter().find(|(_, value)| *value == 0) {
            return Err(format!("{name} must be more than zero"));
        }
        let replica_count = options.replicas.unwrap_or(members.count());
        let first_replica_index =
            members.count().checked_sub(replica_count).filter(|_| replica_count > 0);
        let Some(first_replica_index) = first_replica_index else {
            let machine_count = members.count();
            return Err(format!("replicas = {replica_count}: there are {machine_count} machines"));
        };
        let replicas: Vec<NodeId> = members.iter().skip(first_replica_index).collect();
        let group_members = Members::new(replicas.iter().copied()).map_err(|e| e.to_string())?;
        let replica_id = if replicas.contains(&node) { node } else { replicas[0] };
        Ok(Self {
            node,
            machines: members.iter().collect(),
            replicas,
            group_config: H::Group::never_busy(H::Group::config(
                &options.group,
                &group_members,
                replica_id,
            )?),
            local_config: H::Outer::config(&outer_options, &all_members, node)?,
            hosted_config: H::Outer::config(&outer_options, &all_members, HOSTED)?,
            reclaim_every: options.reclaim_every,
            compact_every: options.compact_every,
            snapshot_part_bytes: options.snapshot_part,
            #[cfg(feature = "faults")]
            skips_leadership_proof: options.unproven,
            #[cfg(not(feature = "faults"))]
            skips_leadership_proof: false,
        })
    }
}

impl<H: Hosting> Config<H> {
    pub(super) fn is_replica(&self) -> bool {
        self.replicas.contains(&self.node)
    }

    /// The configuration of this machine's replica.
    pub(super) fn host_config(&self) -> HostConfig<H::Group, H::Outer> {
        HostConfig {
            node: self.node,
            group_config: self.group_config.clone(),
            hosted_config: self.hosted_config.clone(),
            reclaim_every: self.reclaim_every,
            compact_every: self.compact_every,
            snapshot_part_bytes: self.snapshot_part_bytes,
            skips_leadership_proof: self.skips_leadership_proof,
            event_order: |_| EventOrder::Strict,
        }
    }
}

impl<H: Hosting> Clone for Config<H> {
    fn clone(&self) -> Self {
        Self {
            node: self.node,
            machines: self.machines.clone(),
            replicas: self.replicas.clone(),
            group_config: self.group_config.clone(),
            local_config: self.local_config.clone(),
            hosted_config: self.hosted_config.clone(),
            reclaim_every: self.reclaim_every,
            compact_every: self.compact_every,
            snapshot_part_bytes: self.snapshot_part_bytes,
            skips_leadership_proof: self.skips_leadership_proof,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zero_part_size_is_preserved_for_validation_to_reject() {
        let capped_sizes = [0, 1, 1 << 20].map(|part_bytes| cap_snapshot_part(part_bytes, 1 << 20));
        assert_eq!(capped_sizes, [0, 1, 1 << 17]);
    }
}
