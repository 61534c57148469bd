//! A participant's resource as its node uses it, for tests of one database without a protocol.

use super::TIMEOUT;
use bytes::Bytes;
use consensus_core::{
    Boot, NodeId,
    contract::atomic_commit::{Event, Kept, Request, Transaction, Vote},
    service::external::Resource,
};
use core::task::Waker;
use std::{sync::Arc, task::Wake, time::Duration};
use tokio::sync::Notify;

struct NotifyWaker(Notify);

impl Wake for NotifyWaker {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

pub(crate) struct Participant<R> {
    pub(crate) resource: R,
    /// The redo data of the last yes vote.
    pub(crate) redo: Bytes,
    waker: Arc<NotifyWaker>,
    requests: Vec<Request>,
}

impl<R: Resource> Participant<R> {
    pub(crate) fn new(mut resource: R) -> Self {
        let waker = Arc::new(NotifyWaker(Notify::new()));
        resource.woken_by(Waker::from(Arc::clone(&waker)));
        // Make the same calls as a starting node.
        let _ = (resource.forbids_downgrade(), resource.unsettled());
        Self { resource, redo: Bytes::new(), waker, requests: Vec::new() }
    }

    /// The resource's next request, skipping checkpoint requests.
    pub(crate) async fn next_request(&mut self) -> Request {
        let mut request = loop {
            match self.next_raw_request().await {
                Request::Checkpoint { .. } => {}
                request => break request,
            }
        };
        // Only the resource reads `redo`: a vote is compared without it.
        if let Request::Vote { vote: Vote::Yes { redo }, .. } = &mut request {
            self.redo = core::mem::take(redo);
        }
        request
    }

    async fn next_raw_request(&mut self) -> Request {
        while self.requests.is_empty() {
            self.resource.take(&mut self.requests);
            if self.requests.is_empty() {
                let wakeup = tokio::time::timeout(TIMEOUT, self.waker.0.notified());
                wakeup.await.expect("it sends a request in time");
            }
        }
        self.requests.remove(0)
    }

    /// Waits for the resource's next checkpoint request, and returns its state.
    pub(crate) async fn checkpoint_state(&mut self) -> Bytes {
        let state_future = tokio::time::timeout(TIMEOUT, async {
            loop {
                if let Request::Checkpoint { state } = self.next_raw_request().await {
                    return state;
                }
            }
        });
        state_future.await.expect("it has news")
    }

    /// Whether the resource sends no request for a while.
    pub(crate) async fn is_silent(&mut self) -> bool {
        let request_future =
            tokio::time::timeout(Duration::from_millis(1_500), self.next_request());
        request_future.await.is_err()
    }

    /// Waits until the participant has applied an outcome that it was sent. Returns where that is
    /// recorded.
    pub(crate) async fn wait_until_applied(&mut self, transaction: Transaction) -> Kept {
        loop {
            match self.next_request().await {
                // The resource has listed the prepared transactions.
                Request::FoundPrepared { .. } => {}
                Request::Done { transaction: applied_transaction, kept }
                    if applied_transaction == transaction =>
                {
                    return kept;
                }
                other => panic!("{other:?}"),
            }
        }
    }

    /// The prepared transactions that the resource reports at startup.
    pub(crate) async fn found_prepared(&mut self) -> Vec<Transaction> {
        match self.next_request().await {
            Request::FoundPrepared { transactions } => transactions,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn prepare(&mut self, sequence: u64, work: &str) -> Vote {
        let (transaction, work) =
            (transaction_id(sequence), Bytes::copy_from_slice(work.as_bytes()));
        self.resource.tell(Event::Prepare { transaction, work });
        loop {
            match self.next_request().await {
                // The resource has listed the prepared transactions.
                Request::FoundPrepared { .. } => {}
                Request::Vote { vote, .. } => return vote,
                other => panic!("{other:?}"),
            }
        }
    }

    /// Sends the participant an outcome, and waits until it is applied.
    pub(crate) async fn apply_outcome(&mut self, event: Event) {
        let (Event::Commit { transaction, .. } | Event::Abort { transaction }) = &event else {
            panic!("{event:?} is not an outcome");
        };
        let transaction = *transaction;
        self.resource.tell(event);
        self.wait_until_applied(transaction).await;
    }
}

pub(crate) fn transaction_id(sequence: u64) -> Transaction {
    Transaction { coordinator: NodeId(1), boot: Boot(1), sequence }
}

pub(crate) const YES: Vote = Vote::Yes { redo: Bytes::new() };

pub(crate) fn commit(sequence: u64) -> Event {
    let (transaction, redo) = (transaction_id(sequence), Bytes::new());
    Event::Commit { transaction, redo }
}

pub(crate) fn abort(sequence: u64) -> Event {
    let transaction = transaction_id(sequence);
    Event::Abort { transaction }
}

/// The reason for a no vote.
pub(crate) fn rejection_reason(vote: Vote) -> String {
    match vote {
        Vote::No { reason } => String::from_utf8(reason.to_vec()).unwrap(),
        other => panic!("{other:?}"),
    }
}
