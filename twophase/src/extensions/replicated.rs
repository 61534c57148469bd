//! Two-phase commit with a fault-tolerant coordinator, whose records are kept in a replicated log.

use crate::{Options, TwoPhase};
use consensus_core::{
    Boot, Members, NodeId,
    contract::atomic_commit::{COORDINATOR_MOVED, Event, Reason, Request},
    replicated::{HOSTED, Hosting, LogAlgorithm, Replicated},
    service::atomic_commit::CommitService,
};
use core::{fmt, marker::PhantomData};

/// Two-phase commit with a coordinator that fails over to another machine and then resolves the
/// transactions in flight.
///
/// The coordinator's records are kept in a log replicated by the protocol `G`, such as
/// `raft::Raft`, and the coordinator runs on that group's leader. Participants are the same as with
/// [`TwoPhase`].
///
/// ```no_run
/// # async fn run(cluster: net_quic::ClusterDir) -> Result<(), Box<dyn std::error::Error>> {
/// use consensus_core::{NodeId, service::external::NoResource};
/// use raft::Raft;
/// use twophase::ReplicatedTwoPhase;
///
/// // On each node, with its own ID and its own resource, such as a database:
/// let resource = NoResource::default();
/// let mut node = cluster
///     .start_participant::<ReplicatedTwoPhase<Raft>, _>(NodeId(1), resource)
///     .await?;
/// // Anywhere:
/// let transactions = cluster.client()?.transactions_at_leader();
/// # Ok(())
/// # }
/// ```
///
/// Every machine has a replica of the log unless
/// [`replicas`](consensus_core::replicated::Options::replicas) says otherwise, and a majority of
/// the replicas must be running. A commit takes two more message delays than with an unreplicated
/// coordinator. In transaction IDs, and in participants' reports of the nodes that they wait for,
/// the coordinator appears as node [`HOSTED`].
pub type ReplicatedTwoPhase<G> = Replicated<ReplicatedCoordinator<G>>;

/// Connects the coordinator of [`ReplicatedTwoPhase`] with the group `G`.
pub struct ReplicatedCoordinator<G>(PhantomData<fn() -> G>);

impl<G> Clone for ReplicatedCoordinator<G> {
    fn clone(&self) -> Self {
        Self(PhantomData)
    }
}

impl<G> fmt::Debug for ReplicatedCoordinator<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReplicatedCoordinator")
    }
}

impl<G: LogAlgorithm + 'static> Hosting for ReplicatedCoordinator<G> {
    /// Differs from the name of [`TwoPhase`], whose data directories hold different records.
    const NAME: &'static str = "twophase-replicated";

    type Group = G;
    type Outer = TwoPhase;
    type Service = CommitService;

    fn outer(options: &Options) -> Options {
        Options { coordinator: Some(HOSTED), ..options.clone() }
    }

    fn service(options: &Options, _: &Members, node: NodeId, _: Boot) -> CommitService {
        // Only the protocol knows where the coordinator runs, and that changes.
        options.service.service(node, None)
    }

    fn is_for_hosted(request: &Request) -> bool {
        request.is_for_coordinator()
    }

    fn refusal(request: &Request, coordinator_hint: Option<NodeId>) -> Option<Event> {
        request.refusal(coordinator_hint)
    }

    fn mistake(request: &Request) -> Option<Event> {
        match *request {
            // `HOSTED` is a protocol member but has no resource, so the transaction would never
            // finish.
            Request::Begin { token, ref work } if work.iter().any(|(node, _)| *node == HOSTED) => {
                let reason = Reason::BadParticipants;
                Some(Event::Rejected { token, reason })
            }
            // The transaction belongs to another cluster. No machine of this one coordinates under
            // its own ID, so each would redirect the client to another.
            Request::Inquire { token, transaction } if transaction.coordinator != HOSTED => {
                Some(Event::Forgotten { token, transaction })
            }
            _ => None,
        }
    }

    fn moved(coordinator_hint: Option<NodeId>) -> Option<Event> {
        Some(Event::Rejected {
            token: COORDINATOR_MOVED,
            reason: Reason::NotCoordinator { hint: coordinator_hint },
        })
    }
}
