//! Options of a sharded cluster, and the configuration of each machine.

use super::{
    CommitAlgorithm,
    placement::Placement,
    store::{Limits, REPLY_OVERHEAD_BYTES},
};
use crate::{
    Members, NodeId, Protocol, Timeouts,
    contract::atomic_commit::Event,
    replicated::{EventOrder, LogAlgorithm, host::HostConfig},
    sorted::SortedMap,
};
use alloc::{format, string::String, vec::Vec};
use core::fmt;

/// Cluster-wide options.
pub struct Options<G: LogAlgorithm, C: CommitAlgorithm> {
    /// The number of shards, from 1 to 64. Fixed at bootstrap, because it determines each key's
    /// shard. Default: 3.
    pub shards: u16,
    /// The number of replicas per shard; at least 1. Shard 1 is on the first machines, shard 2
    /// starts at the second machine, and so on. Default: `None`, which means all machines.
    pub replicas: Option<usize>,
    /// The options of every group. Those of its service, such as `snapshot_bytes`, and its
    /// limit on uncommitted bytes have no effect; a node logs a warning if they are set.
    /// [`compact_every`](Self::compact_every) sets the snapshot interval.
    pub group: G::Options,
    /// The options of the commit protocol. Regardless of them, every shard can coordinate.
    /// [`store`](Self::store) takes the place of the limits of the protocol's service.
    pub commit: C::Options,
    /// Limits of the store.
    pub store: Limits,
    /// Number of records of a shard's commit-protocol node that a replica keeps before it asks the
    /// node to reclaim; at least 1. Default: 16,384.
    pub reclaim_every: usize,
    /// Entries of a group's log that a replica applies before it takes a snapshot and drops them; at least 1.
    /// Default: 16,384. From that value on, a snapshot of 1 MiB or more also waits until those
    /// entries amount to 1.5 times its size. Entries before a checkpoint are dropped regardless.
    pub compact_every: usize,
    /// Maximum snapshot bytes per message; at least 1. Reduced on a link where a message would take
    /// more than a second or two. Default: 1 MiB.
    pub snapshot_part: usize,
    /// The planted bug, if any.
    ///
    /// Feature `faults`.
    #[cfg(feature = "faults")]
    pub fault: Option<super::PlantedBug>,
}

impl<G: LogAlgorithm, C: CommitAlgorithm> Default for Options<G, C> {
    fn default() -> Self {
        Self {
            shards: 3,
            replicas: None,
            group: Default::default(),
            commit: Default::default(),
            store: Limits::default(),
            reclaim_every: 16_384,
            compact_every: crate::replicated::COMPACT_EVERY_DEFAULT,
            snapshot_part: 1 << 20,
            #[cfg(feature = "faults")]
            fault: None,
        }
    }
}

impl<G: LogAlgorithm, C: CommitAlgorithm> Clone for Options<G, C> {
    fn clone(&self) -> Self {
        Self { group: self.group.clone(), commit: self.commit.clone(), ..*self }
    }
}

impl<G: LogAlgorithm, C: CommitAlgorithm> fmt::Debug for Options<G, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("shards", &self.shards)
            .field("replicas", &self.replicas)
            .field("group", &self.group)
            .field("commit", &self.commit)
            .field("store", &self.store)
            .field("reclaim_every", &self.reclaim_every)
            .field("compact_every", &self.compact_every)
            .field("snapshot_part", &self.snapshot_part)
            .finish_non_exhaustive()
    }
}

/// One machine's configuration.
pub struct Config<G: LogAlgorithm, C: CommitAlgorithm> {
    pub(super) node: NodeId,
    pub(super) placement: Placement,
    /// The shards with a replica on this machine.
    pub(super) local_replica_configs: SortedMap<NodeId, HostConfig<G, C>>,
    /// The configuration of every group at one of its replicas, for invariants.
    pub(super) group_configs: SortedMap<NodeId, G::Config>,
    /// The commit protocol's configuration at one shard, for invariants.
    pub(super) commit: C::Config,
    /// The timeouts of every group.
    pub(super) timeouts: Option<Timeouts>,
}

impl<G: LogAlgorithm, C: CommitAlgorithm> Config<G, C> {
    /// Validates the options. A `node` that is not in `members` is an initial member that was
    /// readmitted with an empty disk.
    ///
    /// # Errors
    /// A message for the operator if the options are invalid for these members.
    pub fn new(options: &Options<G, C>, members: &Members, node: NodeId) -> Result<Self, String> {
        let nonzero_options = [
            ("shards", usize::from(options.shards)),
            ("reclaim_every", options.reclaim_every),
            ("compact_every", options.compact_every),
            ("snapshot_part", options.snapshot_part),
            ("checkpoint_every", options.store.checkpoint_every),
        ];
        if let Some((name, _)) = nonzero_options.iter().find(|(_, value)| *value == 0) {
            return Err(format!("{name} must be more than zero"));
        }
        if options.store.read_bytes_max <= REPLY_OVERHEAD_BYTES {
            return Err(format!("read_bytes_max must be more than {REPLY_OVERHEAD_BYTES}"));
        }
        let placement = options.placement(members, node)?;
        let shards = &placement.shards;
        let commit_options = C::coordinated_by_all(options.commit.clone());
        let (mut local_replica_configs, mut group_configs) = (SortedMap::new(), SortedMap::new());
        for (shard, shard_members) in placement.groups() {
            let first_replica = shard_members.iter().next().unwrap_or(node);
            group_configs.insert(shard, G::config(&options.group, shard_members, first_replica)?);
            if shard_members.contains(node) {
                // Omit a readmitted machine from its own initial members, or its blank replica
                // would campaign.
                let initial_members =
                    Members::new(shard_members.iter().filter(|node| members.contains(*node)));
                let initial_members = initial_members.map_err(|_| {
                    format!("machine {node} had the only replica of shard {shard}: restore its data directory")
                })?;
                let host_config = HostConfig {
                    node,
                    // The host would treat a busy rejection as a loss of leadership.
                    group_config: G::never_busy(G::config(&options.group, &initial_members, node)?),
                    hosted_config: C::config(&commit_options, shards, shard)?,
                    reclaim_every: options.reclaim_every,
                    compact_every: options.compact_every,
                    snapshot_part_bytes: options.snapshot_part,
                    skips_leadership_proof: options.skips_leadership_proof(),
                    event_order: |event| match event {
                        Event::InDoubt { .. } => EventOrder::Confirmation,
                        Event::Started { .. } | Event::Prepare { .. } => EventOrder::NewWork,
                        _ => EventOrder::Strict,
                    },
                };
                local_replica_configs.insert(shard, host_config);
            }
        }
        Ok(Self {
            node,
            local_replica_configs,
            group_configs,
            commit: C::config(&commit_options, shards, NodeId(1))?,
            timeouts: G::timeouts(&options.group),
            placement,
        })
    }

    /// The number of shards.
    pub(super) fn shard_count(&self) -> u32 {
        self.placement.shards.count() as u32
    }

    /// The machine to which this one transfers `shard`. It varies by shard, because idle groups
    /// would otherwise all choose the same machine.
    pub(super) fn transfer_target(&self, shard: NodeId) -> Option<NodeId> {
        let machines = self.placement.machines_of(shard);
        let other_machines: Vec<_> = machines.filter(|machine| *machine != self.node).collect();
        let position = usize::from(shard.0).checked_rem(other_machines.len())?;
        Some(other_machines[position])
    }
}

impl<G: LogAlgorithm, C: CommitAlgorithm> Options<G, C> {
    pub(super) fn placement(&self, members: &Members, node: NodeId) -> Result<Placement, String> {
        Placement::new((self.shards, self.replicas), members, node)
    }

    #[cfg(feature = "faults")]
    fn skips_leadership_proof(&self) -> bool {
        self.fault == Some(super::PlantedBug::UnprovenLeader)
    }

    #[cfg(not(feature = "faults"))]
    const fn skips_leadership_proof(&self) -> bool {
        false
    }
}

impl<G: LogAlgorithm, C: CommitAlgorithm> Clone for Config<G, C>
where
    <G as Protocol>::Config: Clone,
{
    fn clone(&self) -> Self {
        Self {
            node: self.node,
            placement: self.placement.clone(),
            local_replica_configs: self.local_replica_configs.clone(),
            group_configs: self.group_configs.clone(),
            timeouts: self.timeouts,
            commit: self.commit.clone(),
        }
    }
}
