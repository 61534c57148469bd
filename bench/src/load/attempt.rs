//! One operation of one client: sends it, repeats it after lock conflicts, and records its result.

use super::{
    Load, LoadOptions,
    client::{LoadClient, Question},
    groups::Replica,
    outage::Traffic,
    records::Begun,
};
use crate::{
    app::{bank, kv as app},
    recorder::Outcome,
};
use bytes::Bytes;
use consensus_core::{ClientId, Sequence, service::Answer};
use net_quic::CallError;
use std::{future::Future, time::Duration};
use tokio::time::sleep;

/// A request to a group, whichever of its nodes serves it.
#[non_exhaustive]
pub struct Request {
    /// Index of the group, from 0.
    pub group: usize,
    /// The client's count of its operations. Zero only opens its session.
    pub sequence: Sequence,
    /// The encoded operation.
    pub body: Bytes,
    /// The time limit, including all retries.
    pub timeout: Duration,
    /// The end of that limit, as time since the start of the run.
    pub(super) deadline: Duration,
}

/// The outcome of a request, and the response if one arrived.
pub(super) type Response = (Outcome, Option<Answer>);

/// Sends calls to nodes.
pub trait Caller: Send + Sync + 'static {
    /// Calls a group's replica, and waits for at most `timeout`.
    fn call(
        &self,
        replica: Replica,
        client: ClientId,
        sequence: Sequence,
        body: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Answer, CallError>> + Send;

    /// Finds a node that serves the request, with retries where they are safe. The default exists
    /// for callers that were written for release 0.1.2.
    fn execute(
        load: &Load<Self>,
        client: &mut LoadClient,
        request: Request,
    ) -> impl Future<Output = Response> + Send
    where
        Self: Sized,
    {
        super::compat::execute(load, client, request)
    }

    /// The behaviour of the measured clients.
    fn options(&self) -> LoadOptions {
        LoadOptions::default()
    }
}

impl<C: Caller> Load<C> {
    /// Time since the start of the run.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Opens the client's session in every group, unless they are open. If this fails,
    /// the client's first operation reports it.
    pub async fn open(&self, client: &mut LoadClient) {
        if client.is_open {
            return;
        }
        client.is_open = true;
        for group in 0..self.groups.count() {
            self.request_once(client, self.now(), group, Sequence(0), Bytes::new()).await;
        }
    }

    /// Executes one operation and records its result.
    pub async fn perform(&self, client: &mut LoadClient, intended_start: Duration) {
        let request = client.question();
        let group = self.groups.of(client.number, request.operation.as_ref());
        let started_at = self.now();
        let (outcome, response) =
            self.request_with_backoff(client, intended_start, group, &request).await;
        let ended_at = self.now();
        let has_conflicted = match request.account {
            Some(_) => outcome != Outcome::Done && is_conflict(response.as_ref()),
            None => outcome == Outcome::Aborted,
        };
        client.age += u64::from(outcome != Outcome::Aborted && !has_conflicted);
        if outcome == Outcome::Aborted && !has_conflicted {
            self.records.record_interruption(client.number, intended_start, ended_at);
        }
        // A lock conflict is not an outage: the group is serving another transfer.
        if !self.outages.is_empty() && !has_conflicted {
            let traffic = Traffic { site: self.groups.site_of(client.number), kind: request.kind };
            for partition in self.groups.proven(group, &request) {
                self.outages.record(
                    traffic,
                    partition,
                    (started_at, ended_at),
                    outcome == Outcome::Done,
                );
            }
        }
        self.records.transacted(
            client.number,
            &request,
            (started_at, ended_at),
            outcome,
            response.as_ref(),
        );
        if let Some(account) = request.account {
            self.records.transferred(client.number, account, outcome);
        }
        let begun_operation = Begun {
            client: client.number,
            intended: intended_start,
            started: started_at,
            kind: request.kind,
            operation: request.operation,
        };
        let response = response.filter(|_| request.transaction.is_none());
        let result = response.as_ref().and_then(app::result);
        self.records.end(begun_operation, ended_at, outcome, result);
    }

    /// Sends a request, and again after every lock conflict, until it times out.
    async fn request_with_backoff(
        &self,
        client: &mut LoadClient,
        intended_start: Duration,
        group: usize,
        request: &Question,
    ) -> Response {
        let deadline = self.deadline(client, intended_start);
        let backs_off = request.account.is_some() && self.caller.options().backoff;
        let mut abort_count = 0;
        loop {
            let sent_at = backs_off.then(|| self.now());
            let body = request.body.clone();
            // Not through `request_once`: thousands of these futures compete for the CPU cache.
            let Some(attempt) = self.request(group, client.sequence(), body, deadline) else {
                return (Outcome::Timeout, None);
            };
            let (outcome, response) = C::execute(self, client, attempt).await;
            let Some(sent_at) = sent_at else {
                return (outcome, response);
            };
            if outcome == Outcome::Done {
                client.backoff.on_commit(self.now() - sent_at);
                return (outcome, response);
            }
            if !is_conflict(response.as_ref()) {
                return (outcome, response);
            }
            abort_count += 1;
            self.records.record_retry(client.number, self.now());
            let round_trip = self.caller.options().round_trip;
            let pause =
                client.backoff.retry_delay(abort_count, round_trip, deadline - intended_start);
            sleep(pause.min(deadline.saturating_sub(self.now()))).await;
            if self.now() >= deadline {
                // An abort would not count in the latency, which would hide that this client starved.
                self.refusals.note(&"the accounts stayed locked until the timeout");
                return (Outcome::Failed, response);
            }
        }
    }

    /// Sends one request, unless it has timed out while it waited for its client.
    pub(super) async fn request_once(
        &self,
        client: &mut LoadClient,
        intended_start: Duration,
        group: usize,
        sequence: Sequence,
        body: Bytes,
    ) -> Response {
        match self.request(group, sequence, body, self.deadline(client, intended_start)) {
            Some(request) => C::execute(self, client, request).await,
            None => (Outcome::Timeout, None),
        }
    }

    /// Returns `None` if `deadline` has passed.
    fn request(
        &self,
        group: usize,
        sequence: Sequence,
        body: Bytes,
        deadline: Duration,
    ) -> Option<Request> {
        let timeout = deadline.saturating_sub(self.now());
        (!timeout.is_zero()).then_some(Request { group, sequence, body, timeout, deadline })
    }

    fn deadline(&self, client: &LoadClient, intended_start: Duration) -> Duration {
        intended_start + client.timeout.unwrap_or(self.window.timeout)
    }
}

/// Whether a transfer was aborted because another held its locks.
fn is_conflict(response: Option<&Answer>) -> bool {
    response.is_some_and(|response| {
        bank::outcome(response) == Outcome::Aborted && !bank::is_interrupted(response)
    })
}
