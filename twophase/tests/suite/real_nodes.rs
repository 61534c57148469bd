//! Real nodes with resources that the test can block: the outcomes that clients and operators see.

use bytes::Bytes;
use consensus_core::{
    NodeId,
    contract::atomic_commit::{Event, Kept, Outcome, Request, Transaction, Vote},
    runtime::Counts,
    service::{
        Refusal,
        external::{ExternalService, NoResource, Resource},
    },
};
pub(super) use net_quic::testing::until;
use net_quic::{
    CallError, Client, TransactionError,
    node::{self, RunningNode},
    testing::TestDir,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, Mutex, MutexGuard},
    task::Waker,
    time::Duration,
};
use tokio::time::timeout;
use twophase::TwoPhase;

/// Longer than any wait on the busiest machine: a test that reaches it has failed.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

const COORDINATOR: NodeId = NodeId(1);
const FIRST_PARTICIPANT: NodeId = NodeId(2);
const GATED_PARTICIPANT: NodeId = NodeId(3);

pub(super) const ALREADY_COMMITTED: &[u8] = b"made before";
const IN_FLIGHT: &[u8] = b"in flight";

/// Stores the names that it has committed, and votes no if one is used again.
#[derive(Clone, Default)]
pub(super) struct UniqueNameResource(Arc<Mutex<ResourceState>>);

#[derive(Default)]
pub(super) struct ResourceState {
    pub(super) prepared: BTreeMap<Transaction, Bytes>,
    pub(super) committed: BTreeSet<Bytes>,
    unsettled: Vec<Transaction>,
    requests: Vec<Request>,
    waker: Option<Waker>,
    /// Selects the events to hold back.
    should_hold: Option<fn(&Event) -> bool>,
    pub(super) held_events: Vec<Event>,
}

impl ResourceState {
    fn handle(&mut self, event: Event) {
        let request = match event {
            Event::Prepare { transaction, work } => {
                let vote = self.vote(transaction, work);
                Request::Vote { transaction, vote }
            }
            Event::Commit { transaction, redo } => {
                self.prepared.remove(&transaction);
                self.committed.insert(redo);
                let kept = Kept::Resource;
                Request::Done { transaction, kept }
            }
            Event::Abort { transaction } => {
                self.prepared.remove(&transaction);
                let kept = Kept::Resource;
                Request::Done { transaction, kept }
            }
            _ => return,
        };
        self.submit(request);
    }

    fn vote(&mut self, transaction: Transaction, work: Bytes) -> Vote {
        let rejection_reason = match &work {
            work if self.committed.contains(work) => Some(ALREADY_COMMITTED),
            work if self.prepared.values().any(|name| name == work) => Some(IN_FLIGHT),
            _ => None,
        };
        if let Some(reason) = rejection_reason {
            let reason = Bytes::from_static(reason);
            return Vote::No { reason };
        }
        self.prepared.insert(transaction, work.clone());
        Vote::Yes { redo: work }
    }

    fn submit(&mut self, request: Request) {
        self.requests.push(request);
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }
}

impl UniqueNameResource {
    pub(super) fn state(&self) -> MutexGuard<'_, ResourceState> {
        self.0.lock().expect("no test panics with it")
    }

    /// Holds back matching events from now on.
    pub(super) fn hold(&self, predicate: fn(&Event) -> bool) {
        self.state().should_hold = Some(predicate);
    }

    pub(super) fn release(&self) {
        let mut state = self.state();
        state.should_hold = None;
        for event in mem::take(&mut state.held_events) {
            state.handle(event);
        }
    }

    /// Lists a transaction for operators.
    fn mark_unsettled(&self, transaction: Transaction) {
        let mut state = self.state();
        state.unsettled.push(transaction);
        let transactions = Vec::new();
        state.submit(Request::FoundPrepared { transactions });
    }
}

impl Resource for UniqueNameResource {
    fn woken_by(&mut self, waker: Waker) {
        self.state().waker = Some(waker);
    }

    fn tell(&mut self, event: Event) {
        let mut state = self.state();
        if state.should_hold.is_some_and(|should_hold| should_hold(&event)) {
            state.held_events.push(event);
        } else {
            state.handle(event);
        }
    }

    fn is_waiting(&self) -> bool {
        !self.state().requests.is_empty()
    }

    fn take(&mut self, requests: &mut Vec<Request>) {
        requests.append(&mut self.state().requests);
    }

    fn unsettled(&self) -> Vec<Transaction> {
        self.state().unsettled.clone()
    }

    fn settle(&mut self, transaction: Transaction, _: Outcome) -> bool {
        let unsettled = &mut self.state().unsettled;
        let previous_len = unsettled.len();
        unsettled.retain(|other| *other != transaction);
        unsettled.len() < previous_len
    }
}

/// A coordinator, and two participants.
struct TestCluster {
    running_nodes: BTreeMap<NodeId, RunningNode<TwoPhase>>,
    gated_resource: UniqueNameResource,
    dir: TestDir,
}

impl TestCluster {
    /// The test controls when the resource of [`GATED_PARTICIPANT`] responds.
    async fn start() -> Self {
        let mut cluster = Self {
            running_nodes: BTreeMap::new(),
            gated_resource: UniqueNameResource::default(),
            dir: TestDir::new(3),
        };
        let gated_resource = cluster.gated_resource.clone();
        cluster.start_node(COORDINATOR, NoResource::default()).await;
        cluster.start_node(FIRST_PARTICIPANT, UniqueNameResource::default()).await;
        cluster.start_node(GATED_PARTICIPANT, gated_resource).await;
        cluster
    }

    async fn start_node(&mut self, node: NodeId, resource: impl Resource + 'static) {
        let mut settings = self.dir.small_settings::<TwoPhase>(node);
        // On a busy machine the nodes take long to connect.
        settings.protocol.vote_rounds = u32::MAX;
        // A participant in doubt would ask the one that is held up, which would abort the transaction.
        settings.protocol.inquire = TIMEOUT / 6;
        let service = ExternalService::new(Some(COORDINATOR), resource, 64, 64);
        let start_result = node::start_with(settings, |_, _, _, _| Box::new(service)).await;
        self.running_nodes.insert(node, start_result.expect("it starts"));
    }

    fn client(&self) -> Client {
        self.dir.client().expect("its certificate is there")
    }

    /// Waits until a node's counters satisfy the condition.
    async fn wait_for_counts(
        &self,
        node: NodeId,
        description: &str,
        condition: impl Fn(&Counts) -> bool,
    ) {
        let running_node = &self.running_nodes[&node];
        until(description, || condition(&running_node.counts())).await;
    }
}

fn work(name: &'static str) -> [(NodeId, &'static str); 2] {
    [(FIRST_PARTICIPANT, name), (GATED_PARTICIPANT, name)]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_learns_the_outcome_of_its_transaction() {
    let cluster = TestCluster::start().await;
    let client = cluster.client();
    let transaction_client = client.transactions(COORDINATOR).with_timeout(TIMEOUT);
    let commit_result = transaction_client.commit(work("rent")).await;
    let committed_transaction = commit_result.expect("it is the first of this name");
    let outcome = transaction_client.outcome(committed_transaction).await;
    assert_eq!(outcome, Ok(Some(Outcome::Commit)));

    let repeat_result = transaction_client.commit(work("rent")).await;
    let Err(TransactionError::Aborted { transaction, reason }) = repeat_result else {
        panic!("{repeat_result:?}");
    };
    // The participants may not have learned yet that the first transaction is committed.
    assert!(reason == ALREADY_COMMITTED || reason == IN_FLIGHT, "{reason:?}");
    let outcome = transaction_client.outcome(transaction).await;
    assert_eq!(outcome, Ok(Some(Outcome::Abort)));

    let non_member = NodeId(9);
    let invalid_participant_result = transaction_client.commit([(non_member, "food")]).await;
    assert_eq!(invalid_participant_result, Err(TransactionError::Participants));
    let result_at_participant = client.transactions(FIRST_PARTICIPANT).commit(work("food")).await;
    let refusal = Refusal::NotLeader(Some(COORDINATOR));
    assert_eq!(result_at_participant, Err(TransactionError::Refused(refusal)));
    let result_at_non_member = client.transactions(non_member).commit(work("food")).await;
    let call_error = CallError::UnknownNode(non_member);
    assert_eq!(result_at_non_member, Err(TransactionError::Unreachable(call_error)));
}

/// The client gives up, but the transaction continues. Its name keeps it from being executed twice.
#[tokio::test(flavor = "multi_thread")]
async fn work_whose_outcome_is_unknown_is_done_once() {
    let cluster = TestCluster::start().await;
    let transaction_client = cluster.client().transactions(COORDINATOR);
    let transaction_client = transaction_client.with_timeout(TIMEOUT);
    // From here on the nodes are connected, so messages arrive.
    let first_result = transaction_client.commit(work("rent")).await;
    first_result.expect("all participants can");

    let gated_resource = &cluster.gated_resource;
    gated_resource.hold(|event| matches!(event, Event::Prepare { .. }));
    let short_timeout_client = transaction_client.clone().with_timeout(Duration::from_millis(500));
    let result = short_timeout_client.commit(work("food")).await;
    assert_eq!(result, Err(TransactionError::Unknown(CallError::Timeout)));
    // Otherwise the next attempt could overtake it.
    let has_arrived = || !gated_resource.state().held_events.is_empty();
    until("the first attempt is at its participant", has_arrived).await;
    gated_resource.release();
    let retry_future = async {
        loop {
            match transaction_client.commit(work("food")).await {
                Err(TransactionError::Aborted { reason, .. }) if reason == IN_FLIGHT => {}
                other => return other,
            }
        }
    };
    match timeout(TIMEOUT, retry_future).await {
        Ok(Err(TransactionError::Aborted { reason, .. })) => assert_eq!(reason, ALREADY_COMMITTED),
        other => panic!("{other:?}"),
    }
}

/// The transaction is decided, so nothing is in doubt. Without these counters, operators would
/// notice only when all new transactions are rejected.
#[tokio::test(flavor = "multi_thread")]
async fn an_outcome_that_is_not_applied_is_counted() {
    let cluster = TestCluster::start().await;
    let transaction_client = cluster.client().transactions(COORDINATOR);
    let gated_resource = &cluster.gated_resource;
    gated_resource.hold(|event| matches!(event, Event::Commit { .. }));
    let transaction = transaction_client.commit(work("rent")).await;
    let transaction = transaction.expect("all participants can");
    let has_unconfirmed = |counts: &Counts| counts.unconfirmed_ns > 0;
    cluster.wait_for_counts(COORDINATOR, "an outcome waits", has_unconfirmed).await;

    gated_resource.mark_unsettled(transaction);
    let is_listed = |counts: &Counts| counts.unsettled == 1;
    cluster.wait_for_counts(GATED_PARTICIPANT, "it is listed", is_listed).await;
    let in_doubt = transaction_client.in_doubt(GATED_PARTICIPANT).await;
    assert_eq!(in_doubt, Ok(vec![(transaction, Vec::new())]));
    let settle_future = transaction_client.settle(GATED_PARTICIPANT, transaction, Outcome::Commit);
    assert_eq!(settle_future.await, Ok(()));
    let is_settled = |counts: &Counts| counts.unsettled == 0;
    cluster.wait_for_counts(GATED_PARTICIPANT, "it is settled", is_settled).await;

    gated_resource.release();
    let is_confirmed = |counts: &Counts| counts.unconfirmed_ns == 0;
    cluster.wait_for_counts(COORDINATOR, "nothing waits", is_confirmed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_decision_of_an_operator_is_listed_until_it_is_acknowledged() {
    check_wrong_heuristic_decision(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_decision_of_an_operator_is_listed_until_it_is_settled_once_more() {
    check_wrong_heuristic_decision(true).await;
}

/// Node 2 commits by a heuristic decision, and the other participant votes no.
async fn check_wrong_heuristic_decision(settles_again: bool) {
    let cluster = TestCluster::start().await;
    let transaction_client = cluster.client().transactions(COORDINATOR);
    let transaction_client = transaction_client.with_timeout(TIMEOUT);
    let gated_resource = &cluster.gated_resource;
    gated_resource.state().committed.insert("rent".into());
    gated_resource.hold(|event| matches!(event, Event::Prepare { .. }));
    let commit_client = transaction_client.clone();
    let commit_task = tokio::spawn(async move { commit_client.commit(work("rent")).await });
    let wait_for_in_doubt = async {
        loop {
            let in_doubt = transaction_client.in_doubt(FIRST_PARTICIPANT).await;
            if let [(transaction, _)] = in_doubt.expect("it responds")[..] {
                return transaction;
            }
        }
    };
    let transaction = timeout(TIMEOUT, wait_for_in_doubt).await;
    let transaction = transaction.expect("it can do the work");
    let settle_future = transaction_client.settle(FIRST_PARTICIPANT, transaction, Outcome::Commit);
    assert_eq!(settle_future.await, Ok(()));
    gated_resource.release();
    let commit_result = commit_task.await.expect("it does not panic");
    assert!(matches!(commit_result, Err(TransactionError::Aborted { .. })));

    let has_damage = |counts: &Counts| counts.damage == 1 && counts.unsettled == 1;
    cluster.wait_for_counts(FIRST_PARTICIPANT, "the damage counts", has_damage).await;
    // Retry, as a client would after a lost response.
    let repeated_settle =
        transaction_client.settle(FIRST_PARTICIPANT, transaction, Outcome::Commit);
    assert_eq!(repeated_settle.await, Ok(()));
    let in_doubt = transaction_client.in_doubt(FIRST_PARTICIPANT).await;
    assert_eq!(in_doubt, Ok(vec![(transaction, Vec::new())]));
    let acknowledge_result = match settles_again {
        true => transaction_client.settle(FIRST_PARTICIPANT, transaction, Outcome::Abort).await,
        false => transaction_client.acknowledge_damage(FIRST_PARTICIPANT, transaction).await,
    };
    assert_eq!(acknowledge_result, Ok(()));
    let is_damage_cleared = |counts: &Counts| counts.damage == 0 && counts.unsettled == 0;
    cluster.wait_for_counts(FIRST_PARTICIPANT, "it is acknowledged", is_damage_cleared).await;
}
