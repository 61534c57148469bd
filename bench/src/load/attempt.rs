//! One operation of one client, sent to one node after another until there is a response or it
//! times out.

use super::{Load, client::LoadClient, groups::Replica, records::Begun, router::Router};
use crate::{
    app::{bank, kv as app},
    recorder::Outcome,
};
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, NodeId, Sequence,
    service::{Answer, Refusal},
};
use net_quic::{CallError, Client};
use std::{collections::BTreeSet, future::Future, net::SocketAddr, time::Duration};
use tokio::{task::JoinSet, time::sleep};

/// Pause before retrying after a temporary rejection: much shorter than an election, much longer
/// than a round trip.
const PAUSE: Duration = Duration::from_millis(5);

/// With sessions, one attempt may take the timeout, or the slack of the links if that is longer,
/// divided by this. The client then retries at another node with the same sequence number, so that
/// the operation is executed only once.
pub(super) const TRIES: u32 = 4;

/// The number of connections opened concurrently.
const CONNECTING: usize = 16;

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
}

/// Result of one attempt.
enum Attempt {
    Ended(Outcome, Option<Answer>),
    /// Certainly not executed.
    Refused,
    /// Possibly executed, and safe to retry.
    Repeat(Outcome),
}

impl<C: Caller> Load<C> {
    /// Time since the start of the run.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Opens the client's session in every group, if the service has sessions and they are not open yet. If this
    /// fails, the client's first operation reports it.
    pub async fn open(&self, client: &mut LoadClient) {
        if client.is_open || !client.keeps_session() {
            return;
        }
        client.is_open = true;
        for group in 0..self.groups.count() {
            self.ask(client, self.now(), group, Sequence(0), Bytes::new())
                .await;
        }
    }

    /// Executes one operation and records its result.
    pub async fn perform(&self, client: &mut LoadClient, intended: Duration) {
        let question = client.question();
        let group = self.groups.of(client.number, question.operation.as_ref());
        let started = self.now();
        let (outcome, answer) = self
            .ask(
                client,
                intended,
                group,
                client.sequence(),
                question.body.clone(),
            )
            .await;
        let ended = self.now();
        client.age += u64::from(outcome != Outcome::Aborted);
        if !self.outages.is_empty() {
            let is_transfer = question.account.is_some();
            let interrupted = is_transfer && answer.as_ref().is_some_and(bank::is_interrupted);
            for part in self.groups.proven(group, &question) {
                match outcome {
                    Outcome::Done => self.outages.done(part, started, ended),
                    // A lock conflict is not an outage: the group is serving another transfer.
                    Outcome::Aborted if !interrupted => {}
                    _ => self.outages.undone(part, started, ended),
                }
            }
        }
        self.records.transacted(
            client.number,
            &question,
            (started, ended),
            outcome,
            answer.as_ref(),
        );
        if let Some(account) = question.account {
            self.records.transferred(client.number, account, outcome);
        }
        let begun = Begun {
            client: client.number,
            intended,
            started,
            kind: question.kind,
            operation: question.operation,
        };
        let answer = answer.filter(|_| question.transaction.is_none());
        let result = answer.as_ref().and_then(app::result);
        self.records.end(begun, ended, outcome, result);
    }

    /// Retries until there is a response or the operation times out. Retries only operations that
    /// were certainly not executed, or that a session deduplicates.
    pub(super) async fn ask(
        &self,
        client: &LoadClient,
        intended: Duration,
        group: usize,
        sequence: Sequence,
        body: Bytes,
    ) -> (Outcome, Option<Answer>) {
        let timeout = client.timeout.unwrap_or(self.window.timeout);
        let deadline = intended + timeout;
        // The result if the timeout has expired before the operation is first sent.
        let mut so_far = Outcome::Timeout;
        let mut doubtful = false;
        loop {
            let left = deadline.saturating_sub(self.now());
            if left.is_zero() {
                return (so_far, None);
            }
            let attempt_timeout = match client.keeps_session() {
                true => left.min(timeout.max(self.slack) / TRIES),
                false => left,
            };
            match self
                .attempt(client, group, sequence, body.clone(), attempt_timeout)
                .await
            {
                Attempt::Ended(outcome, answer) => return (outcome, answer),
                Attempt::Repeat(outcome) => {
                    doubtful = true;
                    so_far = outcome;
                }
                // A rejection says nothing about earlier attempts.
                Attempt::Refused if doubtful => {}
                Attempt::Refused => so_far = Outcome::Failed,
            }
            sleep(PAUSE.min(deadline.saturating_sub(self.now()))).await;
        }
    }

    async fn attempt(
        &self,
        client: &LoadClient,
        group: usize,
        sequence: Sequence,
        body: Bytes,
        timeout: Duration,
    ) -> Attempt {
        let (replica, router) = self.groups.route(client.number, group, client.kind);
        let sent = self.now();
        match self
            .caller
            .call(replica, client.id, sequence, body, timeout)
            .await
        {
            Ok(Answer::Refused(refusal)) if app::may_retry(refusal) => {
                self.refused(router, replica.node, refusal);
                Attempt::Refused
            }
            Ok(answer) => {
                router.answered(replica.node, self.now());
                let outcome = client.outcome(&answer);
                if let (Outcome::Failed, Answer::Refused(why)) = (outcome, &answer) {
                    self.refusals.note_for_good(why);
                }
                Attempt::Ended(outcome, Some(answer))
            }
            Err(error) if error.is_unknown() => {
                let outcome = match error {
                    CallError::Timeout => {
                        router.timed_out(replica.node, sent, self.now());
                        Outcome::Timeout
                    }
                    _ => {
                        router.away_from(replica.node);
                        Outcome::Unknown
                    }
                };
                match client.keeps_session() {
                    true => Attempt::Repeat(outcome),
                    false => Attempt::Ended(outcome, None),
                }
            }
            Err(error @ (CallError::Unreachable { .. } | CallError::UnknownNode(_))) => {
                self.refusals.note(&error);
                router.away_from(replica.node);
                Attempt::Refused
            }
            // Every node would always reject this call.
            Err(error) => {
                self.refusals.note_for_good(&error);
                Attempt::Ended(Outcome::Failed, None)
            }
        }
    }

    fn refused(&self, router: &Router, node: NodeId, refusal: Refusal) {
        self.refusals.note(&refusal);
        match refusal {
            Refusal::NotLeader(leader) => router.redirected(node, leader),
            Refusal::ShuttingDown | Refusal::DiskFull => router.away_from(node),
            // The node is busy; retry there.
            _ => {}
        }
    }
}

/// The connections of a load. Clients at one site share a few of them.
pub struct Connections {
    /// Those of clients without a location.
    unlocated: Vec<Connection>,
    sites: Vec<Vec<Connection>>,
}

/// One socket with a connection to each node: a handle for each group.
type Connection = Vec<Client>;

fn for_groups(lines: &[Client], groups: &[GroupId]) -> Vec<Connection> {
    let of_groups = |line: &Client| groups.iter().map(|group| line.group(*group)).collect();
    lines.iter().map(of_groups).collect()
}

impl Connections {
    /// Each of `lines` for all of these groups.
    pub fn new(lines: &[Client], groups: &[GroupId]) -> Self {
        Self {
            unlocated: for_groups(lines, groups),
            sites: Vec::new(),
        }
    }

    /// Adds the lines of the next site.
    pub fn add_site(&mut self, lines: &[Client], groups: &[GroupId]) {
        self.sites.push(for_groups(lines, groups));
    }

    fn lines(&self, site: Option<usize>) -> &[Connection] {
        site.map_or(&self.unlocated, |site| &self.sites[site])
    }

    /// Connects all lines of each site to the given node, as many at a time as a node accepts from
    /// one machine. The first operation retries a connection that fails here.
    pub async fn open(&self, routes: &BTreeSet<(Option<usize>, NodeId)>, within: Duration) {
        let mut wanted = Vec::new();
        for (site, node) in routes {
            let lines = self.lines(*site).iter().filter_map(|groups| groups.first());
            wanted.extend(lines.map(|line| (line, *node)));
        }
        for batch in wanted.chunks(CONNECTING) {
            let mut opened = JoinSet::new();
            for (line, node) in batch {
                let (line, node) = ((*line).clone(), *node);
                opened.spawn(async move { line.inspect(node, within).await.is_ok() });
            }
            opened.join_all().await;
        }
    }

    /// Sets the address of a node.
    pub fn set_address(&self, node: NodeId, address: SocketAddr) {
        let lines = self.unlocated.iter().chain(self.sites.iter().flatten());
        // The clients of all groups share their table of addresses.
        for line in lines.filter_map(|groups| groups.first()) {
            line.set_address(node, address);
        }
    }
}

impl Caller for Connections {
    async fn call(
        &self,
        Replica { group, node, from }: Replica,
        client: ClientId,
        sequence: Sequence,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        let lines = self.lines(from);
        lines[(client.0 % lines.len() as u128) as usize][group]
            .call_at(node, client, sequence, body, timeout)
            .await
    }
}
