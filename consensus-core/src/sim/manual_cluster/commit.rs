//! Resources and clients for a [`Cluster`] that runs an atomic commit protocol.

use super::Cluster;
use crate::{
    Algorithm, Boot, NodeId, Token,
    contract::atomic_commit::{AbortReason, Event, Kept, Outcome, Request, Transaction, Vote},
};
use bytes::Bytes;

/// Protocols that [`Cluster::new`] can run.
pub trait CommitProtocol: Algorithm<Request = Request, Event = Event> {}

impl<A: Algorithm<Request = Request, Event = Event>> CommitProtocol for A {}

impl<A: CommitProtocol> Cluster<A> {
    /// Starts nodes 1 to `node_count` and delivers all their initial messages. By default, resources
    /// vote yes and store outcomes in the participant's log. No [history](Self::keeps_history)
    /// is kept.
    ///
    /// # Panics
    /// If the options are invalid.
    #[must_use]
    pub fn new(node_count: u16, options: &A::Options) -> Self {
        let mut cluster =
            Self { application: Self::resource_response, keeps_history: false, ..Self::default() };
        cluster.bootstrap(node_count, options);
        cluster.settle();
        cluster
    }

    fn resource_response(&self, node_id: u16, event: &Event) -> Option<Request> {
        match event.clone() {
            Event::Prepare { transaction, work } if !self.silent.contains(&node_id) => {
                let vote = match self.refusing.contains(&node_id) {
                    true => Vote::No { reason: "no".into() },
                    false => Vote::Yes { redo: work },
                };
                Some(Request::Vote { transaction, vote })
            }
            Event::Commit { transaction, .. } | Event::Abort { transaction }
                if !self.slow.contains(&node_id) =>
            {
                let kept = Kept::Log;
                Some(Request::Done { transaction, kept })
            }
            _ => None,
        }
    }

    /// Begins a transaction at node 1.
    pub fn begin(&mut self, token: u64, participants: &[u16]) {
        let work = participants.iter().map(|node| (NodeId(*node), Bytes::from_static(b"work")));
        let (token, work) = (Token(token), work.collect());
        self.ask(1, Request::Begin { token, work });
    }

    /// Node 1's response to the client that began a transaction with `token`.
    pub fn answer(&mut self, token: u64) -> Option<(Outcome, AbortReason)> {
        self.node(1).events.iter().find_map(|event| match event {
            Event::Ended { token: ended_token, outcome, reason, .. } if ended_token.0 == token => {
                Some((*outcome, reason.clone()))
            }
            _ => None,
        })
    }

    /// The outcome delivered to the resource of `node_id` in this incarnation.
    pub fn outcome(&mut self, node_id: u16, transaction: Transaction) -> Option<Outcome> {
        self.node(node_id).events.iter().find_map(|event| match event {
            Event::Commit { transaction: event_transaction, .. }
                if *event_transaction == transaction =>
            {
                Some(Outcome::Commit)
            }
            Event::Abort { transaction: event_transaction }
                if *event_transaction == transaction =>
            {
                Some(Outcome::Abort)
            }
            _ => None,
        })
    }
}

/// The first transaction of an incarnation of node 1.
#[must_use]
pub const fn first(boot: u32) -> Transaction {
    Transaction { coordinator: NodeId(1), boot: Boot(boot), sequence: 1 }
}
