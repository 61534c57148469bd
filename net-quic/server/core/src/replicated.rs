//! Two-phase commit with a replicated coordinator: the type of group that hosts it, and its name in
//! reports and data directories.

use consensus_core::{
    Algorithm, Boot, Members, NodeId,
    contract::atomic_commit::{Event, Request},
    replicated::{Hosting, LogAlgorithm, Replicated},
    service::atomic_commit::CommitService,
    sharded::Sharded,
};
use multipaxos::MultiPaxos;
use raft::Raft;
use std::{fmt, marker::PhantomData};
use twophase::{ReplicatedCoordinator, TwoPhase};

/// Two-phase commit over the group `G`: [`ReplicatedCoordinator`] under the name of [`TwoPhase`], with which reports compare
/// it.
pub struct Over<G>(PhantomData<fn() -> G>);

impl<G> Clone for Over<G> {
    fn clone(&self) -> Self {
        Self(PhantomData)
    }
}

impl<G> fmt::Debug for Over<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Over")
    }
}

impl<G: LogAlgorithm + 'static> Hosting for Over<G> {
    const NAME: &'static str = TwoPhase::NAME;

    type Group = G;
    type Outer = TwoPhase;
    type Service = CommitService;

    fn outer(options: &twophase::Options) -> twophase::Options {
        ReplicatedCoordinator::<G>::outer(options)
    }

    fn service(
        options: &twophase::Options,
        members: &Members,
        node: NodeId,
        boot: Boot,
    ) -> CommitService {
        ReplicatedCoordinator::<G>::service(options, members, node, boot)
    }

    fn is_for_hosted(request: &Request) -> bool {
        ReplicatedCoordinator::<G>::is_for_hosted(request)
    }

    fn refusal(request: &Request, hint: Option<NodeId>) -> Option<Event> {
        ReplicatedCoordinator::<G>::refusal(request, hint)
    }

    fn mistake(request: &Request) -> Option<Event> {
        ReplicatedCoordinator::<G>::mistake(request)
    }

    fn moved(hint: Option<NodeId>) -> Option<Event> {
        ReplicatedCoordinator::<G>::moved(hint)
    }
}

/// Two-phase commit with a coordinator on a Raft group.
pub type OverRaft = Replicated<Over<Raft>>;
/// Two-phase commit between shards, each of them a Raft group.
pub type OverShards = Sharded<Raft, TwoPhase>;
/// Two-phase commit with a coordinator on a Multi-Paxos group.
pub type OverMultiPaxos = Replicated<Over<MultiPaxos>>;
