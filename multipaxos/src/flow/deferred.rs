//! Requests whose responses wait until evicted entries have been read back from the disk.

use crate::node::{MultiPaxos, Role};
use consensus_core::{Ballot, Effects, Index, NodeId};

/// A peer's request whose response is still pending.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Deferred {
    Fetch { after: Index, through: Index },
    Promise { ballot: Ballot, after: Index },
}

impl MultiPaxos {
    /// Keeps a request for the next flush. It replaces the peer's previous request of that kind.
    pub(crate) fn defer(&mut self, from: NodeId, request: Deferred) {
        let kind = core::mem::discriminant(&request);
        self.deferred_requests.retain(|(peer, old_request)| {
            *peer != from || core::mem::discriminant(old_request) != kind
        });
        self.deferred_requests.push((from, request));
    }

    /// Retries the work that needed evicted entries. If they are still missing, it is deferred
    /// again.
    #[inline]
    pub(crate) fn resume_deferred(&mut self, effects: &mut Effects<Self>) {
        if !self.deferred_requests.is_empty() {
            self.respond_to_deferred(effects);
        }
        if matches!(&self.role, Role::Candidate(promises) if promises.own_merged_through.is_some())
        {
            self.become_leader_if_elected(effects);
        }
    }

    #[cold]
    fn respond_to_deferred(&mut self, effects: &mut Effects<Self>) {
        for (from, request) in core::mem::take(&mut self.deferred_requests) {
            match request {
                Deferred::Fetch { after, through } => self.on_fetch(from, after, through, effects),
                // After a higher promise, the candidate's next prepare is rejected instead.
                Deferred::Promise { ballot, after } if ballot == self.promised => {
                    self.send_promise(ballot, after, effects);
                }
                Deferred::Promise { .. } => {}
            }
        }
    }
}
