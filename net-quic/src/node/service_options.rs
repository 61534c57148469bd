//! Some of a protocol's options configure its built-in service. A node with another service applies
//! them to that service, or warns that it cannot.

use super::{RunningNode, Settings, StartError, assembly::UnboundService, start_dedicated};
use consensus_core::{
    Boot, Members, NodeId,
    contract::atomic_commit::{Event, Request},
    runtime::Runnable,
    service::{
        Service as _, ServiceLimits, atomic_commit,
        external::{ExternalService, Resource},
        replicated_log::Limits,
    },
};

/// The snapshot interval of a [`ClusterDir`](crate::ClusterDir), in bytes of commands.
pub(crate) const SNAPSHOT_BYTES: usize = 64 << 20;
/// The most transactions for which clients may wait at one participant.
const TRANSACTIONS_MAX: usize = 1024;
/// The most applied outcomes that a participant retains in its log.
const OUTCOMES_MAX: usize = 1024;

/// The limits that `options` give the built-in service, unless they are its defaults.
pub(super) fn requested_limits<A: Runnable>(
    options: &A::Options,
    members: &Members,
    node: NodeId,
) -> Option<ServiceLimits> {
    let limits_of =
        |options: &A::Options| A::service(options, members, node, Boot(1)).configured_limits();
    limits_of(options)
        .filter(|requested_limits| Some(*requested_limits) != limits_of(&A::Options::default()))
}

pub(super) fn warn_if_unused(
    requested_limits: Option<ServiceLimits>,
    used_limits: Option<ServiceLimits>,
) {
    if let Some(requested_limits) = requested_limits.filter(|_| requested_limits != used_limits) {
        tracing::warn!(
            "some of the protocol's options configure only its built-in service, which this node \
             does not run; configure the node's own service instead: {requested_limits:?}"
        );
    }
}

/// Completes the `limits` of a state machine with `requested_limits`.
pub(super) fn log_limits(requested_limits: Option<ServiceLimits>, mut limits: Limits) -> Limits {
    let Some(ServiceLimits::Log(requested_limits)) = requested_limits else {
        return limits;
    };
    limits.reads_anywhere |= requested_limits.reads_anywhere;
    if limits.unrest.every == 0 {
        limits.unrest = requested_limits.unrest;
    }
    match (requested_limits.snapshot_bytes, limits.snapshot_bytes) {
        (0, _) => {}
        (option_bytes, 0 | SNAPSHOT_BYTES) => limits.snapshot_bytes = option_bytes,
        (option_bytes, limit_bytes) if option_bytes != limit_bytes => tracing::warn!(
            "`snapshot_bytes` is {option_bytes} in the protocol's options and {limit_bytes} in the service's \
             limits, which take precedence: set only one of them"
        ),
        _ => {}
    }
    limits
}

/// Starts a node whose participant is `resource`.
pub(crate) async fn start_participant<A: Runnable<Request = Request, Event = Event>>(
    settings: Settings<A>,
    resource: impl Resource + 'static,
) -> Result<RunningNode<A>, StartError> {
    let make_service = |options: &A::Options, members: &Members, node, _: Boot| {
        let (option_limits, mut used_limits) =
            (requested_limits::<A>(options, members, node), atomic_commit::Limits::default());
        let mut calls_max = TRANSACTIONS_MAX;
        if let Some(ServiceLimits::Commit(limits)) = option_limits
            && limits.calls_max != used_limits.calls_max
        {
            (calls_max, used_limits.calls_max) = (limits.calls_max, limits.calls_max);
        }
        // The other limits apply only to the built-in bank service.
        warn_if_unused(option_limits, Some(ServiceLimits::Commit(used_limits)));
        // The protocol knows which node coordinates.
        let service = ExternalService::new(None, resource, calls_max, OUTCOMES_MAX);
        UnboundService::new(Box::new(service))
    };
    start_dedicated(settings, make_service).await
}
