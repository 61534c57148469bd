//! Requests whose responses wait until evicted entries have been read back from the disk.

use crate::node::{MultiPaxos, Role};
use alloc::vec::Vec;
use consensus_core::{Ballot, Effects, Index, NodeId, log::Run};

/// A peer's request whose response is still pending.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Deferred {
    /// `runs` are the chosen entries after `after` that have been collected so far.
    Fetch {
        after: Index,
        through: Index,
        runs: Vec<Run>,
    },
    Promise {
        ballot: Ballot,
        after: Index,
    },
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

    /// Ends a peer's deferred fetch. Returns its entries if they follow `after`, so that a repeated
    /// fetch does not read them again.
    pub(crate) fn take_partial_page(&mut self, from: NodeId, after: Index) -> Vec<Run> {
        let is_fetch_of_peer = |(peer, request): &mut (NodeId, Deferred)| {
            *peer == from && matches!(request, Deferred::Fetch { .. })
        };
        match self.deferred_requests.extract_if(.., is_fetch_of_peer).next() {
            Some((_, Deferred::Fetch { after: page_after, runs, .. })) if page_after == after => {
                runs
            }
            _ => Vec::new(),
        }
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
                Deferred::Fetch { after, through, runs } => {
                    self.complete_page(from, after, through, runs, effects);
                }
                // After a higher promise, the candidate's next prepare is rejected instead.
                Deferred::Promise { ballot, after } if ballot == self.promised => {
                    self.send_promise(ballot, after, effects);
                }
                Deferred::Promise { .. } => {}
            }
        }
    }
}
