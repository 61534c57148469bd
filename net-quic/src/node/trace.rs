//! Traces of single requests, for subscribers that ask for the target `consensus_request` at level `trace`.
//!
//! While none does, a call costs one comparison more.

use consensus_core::{
    ClientId, GroupId, Sequence,
    runtime::Watch,
    service::{Answer, Refusal},
};
use tokio::time::Instant;
use tracing::{Span, field::Empty};

/// A client's call, from its arrival at this node to its answer.
pub(super) struct Traced {
    span: Span,
    began: Instant,
}

impl Traced {
    /// None while no subscriber wants it.
    #[inline]
    pub(super) fn begin(
        group: GroupId,
        client: ClientId,
        sequence: Sequence,
        bytes: usize,
    ) -> Option<Self> {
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
        (!span.is_disabled()).then(|| Self {
            span,
            began: Instant::now(),
        })
    }

    /// Adds what is known only now: the leader, and the last entry that the node has applied, which is the
    /// request's own or a later one.
    pub(super) fn end(self, watch: &Watch, answer: &Answer) {
        let leader = match answer {
            Answer::Refused(Refusal::NotLeader(elsewhere)) => *elsewhere,
            _ => watch.status().leader,
        };
        if let Some(leader) = leader {
            self.span.record("leader", leader.0);
        }
        self.span.record("index", watch.counts().applied);
        let us = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.span.in_scope(|| match answer {
            Answer::Done(_) => tracing::trace!(target: "consensus_request", us, "done"),
            Answer::Unknown => tracing::trace!(target: "consensus_request", us, "unknown"),
            Answer::Refused(why) => {
                tracing::trace!(target: "consensus_request", us, "refused: {why}");
            }
        });
    }
}
