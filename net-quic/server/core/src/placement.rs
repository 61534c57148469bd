//! Maps the choices in a node's configuration to an algorithm and its options.

use crate::{
    registry::{Registry, Visitor},
    replicated::{OverRaft, OverShards},
};
use consensus_core::{Algorithm, NodeId, replicated, runtime::Runnable, sharded};
use std::time::Duration;

/// Where the coordinator of an atomic commitment runs. A run's figures include its costs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Coordinator {
    /// At node 1, which is a participant too.
    #[default]
    Together,
    /// On a dedicated node, numbered after the participants.
    Apart,
    /// On a Raft group of separate nodes, numbered after the participants.
    Replicated,
}

impl Coordinator {
    /// The number of nodes in addition to the participants.
    #[must_use]
    pub const fn nodes(self) -> u16 {
        match self {
            Self::Together => 0,
            Self::Apart => 1,
            Self::Replicated => 3,
        }
    }

    /// Its name on command lines and in reports.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Together => "together",
            Self::Apart => "apart",
            Self::Replicated => "replicated",
        }
    }
}

/// An action for an algorithm together with the options that place its coordinator.
pub trait PlacedVisitor {
    /// Acts on `A`.
    fn visit<A: Runnable>(&mut self, options: A::Options);
}

/// Options of a replicated log that the operator chooses; the rest have their defaults.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct LogChoices {
    /// Bytes of commands between two snapshots; zero: never.
    pub snapshot_bytes: usize,
    /// The minimum election timeout. By default it adapts to the round-trip time.
    pub election_timeout: Option<Duration>,
    /// For two-phase commit: the number of shards, each a Raft group on all nodes. If `None`, the
    /// nodes themselves are the participants.
    pub shards: Option<u16>,
}

/// Whether [`LogChoices::election_timeout`] applies to the algorithm of this name.
#[must_use]
pub fn has_election_timeout(name: &str) -> bool {
    [raft::Raft::NAME, multipaxos::MultiPaxos::NAME].contains(&name)
}

/// Visits the algorithm named `name` in `R`, with `participant_count` nodes numbered from 1 and the
/// given coordinator placement. Returns false if there is no such algorithm, or it does not support
/// the placement.
pub fn placed_with<R: Registry>(
    name: &str,
    coordinator: Coordinator,
    participant_count: u16,
    choices: LogChoices,
    visitor: &mut impl PlacedVisitor,
) -> bool {
    struct DefaultOptionsVisitor<'a, V>(&'a mut V);
    impl<V: PlacedVisitor> Visitor for DefaultOptionsVisitor<'_, V> {
        fn visit<A: Runnable>(&mut self) {
            self.0.visit::<A>(A::Options::default());
        }
    }
    let LogChoices { snapshot_bytes, election_timeout, shards } = choices;
    let dedicated_node = Some(NodeId(participant_count + 1));
    match (name, coordinator) {
        (<raft::Raft as Algorithm>::NAME, Coordinator::Together) => {
            let options = raft::Options { snapshot_bytes, ..Default::default() };
            visitor.visit::<raft::Raft>(match election_timeout {
                Some(min_timeout) => options.with_election_timeout(min_timeout),
                None => options,
            })
        }
        (<multipaxos::MultiPaxos as Algorithm>::NAME, Coordinator::Together) => {
            let options = multipaxos::Options { snapshot_bytes, ..Default::default() };
            visitor.visit::<multipaxos::MultiPaxos>(match election_timeout {
                Some(min_timeout) => options.with_election_timeout(min_timeout),
                None => options,
            })
        }
        ("twophase", Coordinator::Together) if shards.is_some() => {
            let raft_options = raft::Options::default();
            visitor.visit::<OverShards>(sharded::Options {
                shards: shards.unwrap_or_default(),
                group: match election_timeout {
                    Some(min_timeout) => raft_options.with_election_timeout(min_timeout),
                    None => raft_options,
                },
                ..Default::default()
            })
        }
        (_, Coordinator::Together) => return R::named(name, &mut DefaultOptionsVisitor(visitor)),
        // Each transaction is coordinated by a shard.
        _ if shards.is_some() => return false,
        ("twophase", Coordinator::Apart) => {
            visitor.visit::<twophase::TwoPhase>(twophase::Options {
                coordinator: dedicated_node,
                ..Default::default()
            })
        }
        ("twophase", Coordinator::Replicated) => visitor.visit::<OverRaft>(replicated::Options {
            replicas: Some(usize::from(coordinator.nodes())),
            ..Default::default()
        }),
        _ => return false,
    }
    true
}
