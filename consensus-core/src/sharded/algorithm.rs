//! [`Algorithm`] for a sharded cluster, as simulations use it.

use super::{
    CommitAlgorithm, Config, Message, Options, Sharded, ShardedInvariants, Timer,
    store::{Limits, StoreService},
};
use crate::{
    Algorithm, Boot, Contract, Dependency, Lsn, Members, NodeId, Timeouts,
    admission::{OwnDisk, Roster},
    contract::atomic_commit::Unresolved,
    fault::FaultKind,
    log::{Eviction, Run},
    majority,
    protocol::algorithm::Description,
    replicated,
    replicated::{LogAlgorithm, config::cap_snapshot_part, host::Host},
};
use alloc::{format, string::String, vec::Vec};
use core::{ops::RangeInclusive, time::Duration};

impl<G: LogAlgorithm, C: CommitAlgorithm> Algorithm for Sharded<G, C> {
    const NAME: &'static str = super::NAME;
    const CONTRACT: Contract = Contract::AtomicCommit;
    const EXPECTED: &'static [&'static str] = C::EXPECTED;
    const READMITS: bool = G::READMITS;
    const HAS_ROSTERS: bool = G::HAS_ROSTERS;

    type Options = Options<G, C>;
    type Service = StoreService;
    type Invariants = ShardedInvariants<G, C>;

    fn config(
        options: &Options<G, C>,
        members: &Members,
        node: NodeId,
    ) -> Result<Config<G, C>, String> {
        Config::new(options, members, node)
    }

    fn ignored_options(options: &Options<G, C>, _: bool) -> Vec<String> {
        let group_option_names = G::ignored_options(&options.group, true);
        let commit_option_names = C::ignored_options(&options.commit, true);
        let group_option_names = group_option_names.iter().map(|name| format!("group.{name}"));
        let commit_option_names = commit_option_names.iter().map(|name| format!("commit.{name}"));
        group_option_names.chain(commit_option_names).collect()
    }

    fn supersedes(newer_message: &Self::Message, delayed_message: &Self::Message) -> bool {
        match (newer_message, delayed_message) {
            (
                Message::Replica { shard, message },
                Message::Replica { shard: delayed_shard, message: delayed_message },
            ) => shard == delayed_shard && message.supersedes(delayed_message, G::supersedes),
            _ => false,
        }
    }

    fn service(
        options: &Options<G, C>,
        members: &Members,
        node: NodeId,
        boot: Boot,
    ) -> StoreService {
        // Invalid options are reported by `config`.
        let placement = options.placement(members, node).ok();
        let service =
            StoreService::new(options.shards, options.store, boot).with_placement(placement, node);
        #[cfg(feature = "faults")]
        let service = service.with_fault(options.fault);
        service
    }

    fn draw(members: &Members, rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64) -> Options<G, C> {
        let machine_count = members.count();
        let replica_count = match rng(0..=2) {
            0 => machine_count.min(3),
            _ => machine_count,
        };
        let group_members = Members::new(members.iter().take(replica_count));
        Options {
            shards: rng(3..=5) as u16,
            replicas: Some(replica_count),
            group: group_members
                .map_or_else(|_| Default::default(), |group_members| G::draw(&group_members, rng)),
            commit: C::draw(members, rng),
            store: Limits { checkpoint_every: rng(1..=30) as usize, ..Limits::default() },
            reclaim_every: rng(4..=64) as usize,
            compact_every: rng(1..=60) as usize,
            // With the small parts, checkpoints are written in the background.
            snapshot_part: match rng(4_096..=65_536) as usize {
                bytes if bytes % 4 == 0 => 32 + bytes / 512,
                bytes => bytes,
            },
            #[cfg(feature = "faults")]
            fault: None,
        }
    }

    fn draw_for_node(
        cluster_options: &Options<G, C>,
        rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64,
    ) -> Options<G, C> {
        Options {
            group: G::draw_for_node(&cluster_options.group, rng),
            compact_every: rng(1..=60) as usize,
            ..cluster_options.clone()
        }
    }

    /// No single record holds the state. The size covers every local replica, wherever its shard
    /// is hosted.
    fn checkpoint(&self) -> Option<(Lsn, usize)> {
        let snapshot_sizes = self.shards.values().map(|host| host.protocol.snapshot_bytes());
        Some((Lsn::ZERO, snapshot_sizes.sum()))
    }

    fn evictions(&mut self) -> impl Iterator<Item = (usize, &mut Eviction)> {
        let shards = self.shards.iter_mut();
        shards.filter_map(|(shard, host)| Some((shard.0.into(), host.protocol.eviction()?)))
    }

    /// Indexes and epochs repeat across shards, so only the shard identifies an entry's log.
    fn entries_of(log_number: usize, record: &Self::Record) -> Option<&Run> {
        Host::<G, C>::entries(&record.record).filter(|_| usize::from(record.shard.0) == log_number)
    }

    fn set_own_disk(&mut self, disk: OwnDisk) {
        self.set_disk_of_replicas(disk);
    }

    fn rosters(&self) -> Vec<Roster> {
        self.shard_rosters()
    }

    fn rosters_version(&self) -> u64 {
        let replicas = self.shards.values().map(|shard| shard.protocol.replica());
        replicas.fold(0, |version_sum, replica| version_sum.wrapping_add(replica.rosters_version()))
    }

    /// With fewer replicas than machines, a machine may hold no replica.
    fn elects_leader(config: &Config<G, C>) -> bool {
        !config.local_replica_configs.is_empty()
    }

    /// A machine knows the leaders only of the shards that it replicates.
    fn dependencies(options: &Options<G, C>, members: &Members, node: NodeId) -> Vec<Dependency> {
        let Ok(placement) = options.placement(members, node) else {
            return Vec::new();
        };
        let remote_shards =
            placement.groups().filter(|(_, shard_members)| !shard_members.contains(node));
        let dependency = |(shard, shard_members): (NodeId, &Members)| {
            Dependency::majority(&format!("a majority of shard {shard}"), shard_members.iter())
        };
        remote_shards.map(dependency).collect()
    }

    fn cluster_settings(options: &Options<G, C>) -> Vec<(&'static str, String)> {
        let replica_count = options.replicas.map_or("all".into(), |count| format!("{count}"));
        let mut settings = G::cluster_settings(&options.group);
        settings.extend(C::cluster_settings(&options.commit));
        settings.extend([
            ("shards", format!("{}", options.shards)),
            ("replicas", replica_count),
            ("log_algorithm", G::NAME.into()),
            ("commit_algorithm", C::NAME.into()),
        ]);
        settings
    }

    fn within(options: Options<G, C>, message_bytes: usize) -> Options<G, C> {
        let read_bytes_max = options.store.read_bytes_max.min(message_bytes / 8 * 7);
        Options {
            group: G::within(options.group, message_bytes),
            store: Limits { read_bytes_max, ..options.store },
            snapshot_part: cap_snapshot_part(options.snapshot_part, message_bytes),
            ..options
        }
    }

    fn draw_for_progress(
        members: &Members,
        rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64,
    ) -> Option<Options<G, C>> {
        Some(Options {
            group: G::draw_for_progress(members, rng)?,
            commit: C::draw_for_progress(members, rng)?,
            shards: rng(1..=12) as u16,
            ..Options::default()
        })
    }

    /// Every shard needs a majority of its replicas, and the shards are on different machines.
    fn needed(options: &Options<G, C>, members: &Members) -> usize {
        // A starting node asks before `config` has rejected more replicas than members.
        let replica_count = options.replicas.unwrap_or(usize::MAX).min(members.count());
        members.count() + majority(replica_count) - replica_count
    }

    fn outside(options: &Options<G, C>) -> &'static [FaultKind] {
        G::outside(&options.group)
    }

    fn timeouts(options: &Options<G, C>) -> Option<Timeouts> {
        let group_timeouts = G::timeouts(&options.group)?;
        Some(group_timeouts.and(C::timeouts(&options.commit)?))
    }

    fn set_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
    }

    fn is_stretched(timer: Self::Timer) -> bool {
        let Timer { timer, .. } = timer;
        match timer {
            replicated::Timer::Group(timer) => G::is_stretched(timer),
            replicated::Timer::Own(timer) | replicated::Timer::Hosted(_, timer) => {
                C::is_stretched(timer)
            }
            replicated::Timer::Again | replicated::Timer::Snapshot(_) => true,
            replicated::Timer::Lazy(_) => false,
        }
    }

    fn describe(&self) -> String {
        format!("{:?}", self.build_status(Description::new, Description::new))
    }

    /// The unresolved transactions of the shards that are hosted here.
    fn unresolved(&self) -> Option<Unresolved> {
        let hosts = self.shards.values();
        let unresolved_per_shard =
            hosts.filter_map(|host| host.protocol.hosted_node()?.unresolved());
        Some(unresolved_per_shard.fold(Unresolved::default(), Unresolved::and))
    }

    fn warning(&self) -> Option<String> {
        let mut replicas = self.shards.values().map(|shard| shard.protocol.replica());
        replicas.find_map(Algorithm::warning)
    }

    /// The host of the first shard, since there is no overall leader. `None` if any local shard has
    /// no known leader.
    fn leader(&self) -> Option<NodeId> {
        let mut leaders = self.shards.values().map(|shard| shard.protocol.leader);
        let first_leader = leaders.next()?;
        leaders.all(|leader| leader.is_some()).then_some(first_leader)?
    }
}
