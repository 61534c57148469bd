//! Measures the cost of a transaction on each participating node.

use super::Laboratory;
use crate::{
    Algorithm, Input, NodeId, Token,
    contract::atomic_commit::{Event, Kept, Outcome, Request, Vote},
    sim::world::{Counts, Step, World},
};
use alloc::{string::String, string::ToString, vec::Vec};
use bytes::Bytes;
use core::time::Duration;

/// The cost of one transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Bill {
    /// The outcome reported to the client.
    pub outcome: Option<Outcome>,
    /// Time until the coordinator decided and responded to the client.
    pub answered: Duration,
    /// Time until the last participant that voted yes learned the outcome.
    pub known: Duration,
    /// Messages sent before that moment.
    pub messages_known: u64,
    /// Syncs completed when the client got its response.
    pub writes_answered: u64,
    /// Each node's totals once the cluster is idle.
    pub counts: Vec<Counts>,
}

impl Bill {
    /// Total messages, including acknowledgements.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.counts.iter().map(|counts| counts.messages).sum()
    }
}

/// How long to wait for a transaction to finish, in multiples of one-way delay plus sync time.
const DRAIN_TIMEOUT_IN_DELAYS: u32 = 20;

impl<O: Clone> Laboratory<O> {
    /// Runs one transaction from node 1 over the nodes in `votes`, each of which casts its vote
    /// immediately.
    ///
    /// # Errors
    /// If the options are invalid, or an invariant is violated.
    pub fn transact<A>(&self, votes: &[(NodeId, Vote)]) -> Result<Bill, String>
    where
        A: Algorithm<Options = O, Request = Request, Event = Event>,
    {
        let mut world = self.world::<A>()?;
        let started_at = world.now();
        let counts_per_node = |world: &World<A>| -> Vec<Counts> {
            let nodes = 1..=self.nodes as u16;
            nodes.map(|node| world.counts_of(NodeId(node))).collect()
        };
        let (counts_before, total_counts_before) = (counts_per_node(&world), world.counts());
        let mut cost = Bill::default();
        world.take_told();
        let work = votes.iter().map(|(node, _)| (*node, Bytes::new()));
        let begin_request = Request::Begin { token: Token(1), work: work.collect() };
        let submit = |world: &mut World<A>, node: NodeId, request| {
            let node_index = usize::from(node.0) - 1;
            let result = world.input(node_index, Input::Request(request));
            result.map(drop).map_err(|e| e.to_string())
        };
        submit(&mut world, NodeId(1), begin_request)?;
        let mut messages_before_now = 0;
        let deadline = started_at + DRAIN_TIMEOUT_IN_DELAYS * (self.delay + self.sync);
        loop {
            for (node, event) in world.take_told() {
                let vote = votes.iter().find(|(voter, _)| *voter == node);
                let elapsed = world.now().since(started_at);
                let request = match (event, vote) {
                    (Event::Prepare { transaction, .. }, Some((_, vote))) => {
                        Request::Vote { transaction, vote: vote.clone() }
                    }
                    (Event::Commit { transaction, .. } | Event::Abort { transaction }, _) => {
                        cost.known = elapsed;
                        cost.messages_known = messages_before_now;
                        let kept = Kept::Resource;
                        Request::Done { transaction, kept }
                    }
                    (Event::Ended { outcome, .. }, _) => {
                        cost.outcome = Some(outcome);
                        cost.answered = elapsed;
                        cost.writes_answered = world.counts().syncs - total_counts_before.syncs;
                        continue;
                    }
                    _ => continue,
                };
                submit(&mut world, node, request)?;
            }
            let next_event_at = world.next();
            if next_event_at.is_some_and(|next_event_at| next_event_at > world.now()) {
                messages_before_now = world.counts().messages - total_counts_before.messages;
            }
            if next_event_at.is_none_or(|next_event_at| next_event_at > deadline)
                || world.step().map_err(|e| e.to_string())? == Step::Idle
            {
                break;
            }
        }
        let counts_after = counts_per_node(&world);
        let after_and_before = counts_after.iter().zip(counts_before);
        cost.counts = after_and_before.map(|(after, before)| after.since(before)).collect();
        Ok(cost)
    }
}
