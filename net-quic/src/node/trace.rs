//! Traces individual requests for subscribers that enable the target `consensus_request` at level
//! `trace`.
//!
//! When disabled, it costs one comparison per request.

use consensus_core::{
    ClientId, GroupId, Sequence,
    runtime::Watch,
    service::{Answer, Refusal},
};
use tokio::time::Instant;
use tracing::{Span, field::Empty};

/// The span of a client request, from its arrival at this node to its response.
pub(super) struct RequestTrace {
    span: Span,
    started_at: Instant,
}

impl RequestTrace {
    /// Returns `None` if the span is disabled. Boxed, because every open call holds the result.
    #[inline]
    pub(super) fn begin(
        group: GroupId,
        client: ClientId,
        sequence: Sequence,
        bytes: usize,
    ) -> Option<Box<Self>> {
        let span = tracing::trace_span!(
            target: "consensus_request",
            "request",
            group = group.0,
            %client,
            sequence = sequence.0,
            bytes,
            index = Empty,
            leader = Empty,
        );
        (!span.is_disabled()).then(|| Box::new(Self { span, started_at: Instant::now() }))
    }

    /// Records the leader and the applied index, which is that of the request or a later one.
    pub(super) fn end(self, watch: &Watch, response: &Answer) {
        let leader = match response {
            Answer::Refused(Refusal::NotLeader(leader_hint)) => *leader_hint,
            _ => watch.status().leader,
        };
        if let Some(leader) = leader {
            self.span.record("leader", leader.0);
        }
        self.span.record("index", watch.counts().applied);
        let elapsed_us = u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.span.in_scope(|| match response {
            Answer::Done(_) => {
                tracing::trace!(target: "consensus_request", us = elapsed_us, "done")
            }
            Answer::Unknown => {
                tracing::trace!(target: "consensus_request", us = elapsed_us, "unknown")
            }
            Answer::Refused(reason) => {
                tracing::trace!(target: "consensus_request", us = elapsed_us, "refused: {reason}");
            }
        });
    }
}
