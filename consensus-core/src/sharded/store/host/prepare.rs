//! The work of a transaction on its way to the store's lock table.
//!
//! A `Prepare` overtakes the outcomes that still wait for the shard's log, so a lock that it finds
//! taken may already be as good as free. The lock policy would then abort the transaction for
//! nothing, typically the next one of the same client. Such work therefore waits for its locks, but
//! at most for a *marker*: an event that follows all those outcomes. The marker depends on no lock,
//! so this wait cannot deadlock.

use super::{HostedShard, Work, decode, refusal};
use crate::{
    Token,
    contract::atomic_commit::{self, Transaction, Vote},
    sharded::Request,
};
use alloc::{
    collections::{BTreeMap, VecDeque},
    vec::Vec,
};
use bytes::Bytes;

/// The work that has found a lock taken.
#[derive(Debug, Default)]
pub(super) struct ContendedWork {
    work: BTreeMap<Transaction, Work>,
    /// In order of arrival, each with the marker that it waits for.
    queue: VecDeque<(Token, Transaction)>,
}

impl ContendedWork {
    pub(super) fn abort(&mut self, transaction: Transaction) {
        self.work.remove(&transaction);
    }
}

impl HostedShard {
    pub(super) fn prepare(
        &mut self,
        transaction: Transaction,
        work: Bytes,
        requests: &mut Vec<Request>,
    ) {
        let reason = match decode::<Work>(work) {
            Ok(work) if work.steps.iter().all(|step| self.owns(step.key())) => {
                return match self.store.is_contended(&work) {
                    true => self.postpone(transaction, work, requests),
                    false => self.store.prepare_work(transaction, work, &mut self.votes),
                };
            }
            Ok(_) => refusal::WRONG_SHARD,
            Err(_) => refusal::MALFORMED,
        };
        self.votes.push((transaction, Vote::No { reason: Bytes::from_static(reason) }));
    }

    fn postpone(&mut self, transaction: Transaction, work: Work, requests: &mut Vec<Request>) {
        // The marker is the rejection of an empty transaction. Unlike a confirmation of leadership, it
        // costs no messages, and arrives at once if no outcome is pending.
        let token = self.next_token();
        self.request(atomic_commit::Request::Begin { token, work: Vec::new() }, requests);
        self.contended.queue.push_back((token, transaction));
        self.contended.work.insert(transaction, work);
    }

    /// Prepares the waiting work in order of arrival, as long as its locks are free or it has waited
    /// for `marker`.
    pub(super) fn prepare_contended(&mut self, marker: Option<Token>) {
        let ContendedWork { work, queue, .. } = &mut self.contended;
        while let Some((_, transaction)) = queue.pop_front_if(|(token, transaction)| {
            Some(*token) == marker
                || work.get(transaction).is_none_or(|work| !self.store.is_contended(work))
        }) {
            if let Some(work) = work.remove(&transaction) {
                self.store.prepare_work(transaction, work, &mut self.votes);
            }
        }
    }
}
