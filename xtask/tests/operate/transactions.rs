//! Transactions over resources of a service: an operator lists the in-doubt ones, and settles them.

use super::cluster::{TIMEOUT, TestDir, free_addresses, join_addresses};
use consensus_core::{
    ClientId, NodeId, Sequence,
    bank::{Operation, Update},
    contract::atomic_commit::{Event, Kept, Outcome, Request, Transaction, Vote},
    kv,
    service::external::{ExternalService, NoResource, Resource},
    storage::wal,
};
use net_quic::{
    ClusterDir,
    node::{self, Durability, RunningNode},
};
use serde_json::{Value, json};
use std::{
    mem,
    process::Output,
    sync::{Arc, Mutex, MutexGuard},
    task::Waker,
    time::{Duration, Instant},
};
use tokio::task::block_in_place;
use twophase::TwoPhase;

const COORDINATOR: NodeId = NodeId(1);
const FAST_PARTICIPANT: NodeId = NodeId(2);
const SLOW_PARTICIPANT: NodeId = NodeId(3);

/// Votes yes on all work. A test may delay its votes.
#[derive(Clone, Default)]
struct YesVoter(Arc<Mutex<VoterState>>);

#[derive(Default)]
struct VoterState {
    delays_votes: bool,
    delayed_votes: Vec<Request>,
    unsettled: Vec<Transaction>,
    outbox: Vec<Request>,
    waker: Option<Waker>,
}

impl VoterState {
    fn send(&mut self, requests: Vec<Request>) {
        self.outbox.extend(requests);
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }
}

impl YesVoter {
    fn state(&self) -> MutexGuard<'_, VoterState> {
        self.0.lock().unwrap()
    }

    fn release_votes(&self) {
        let mut state = self.state();
        state.delays_votes = false;
        let votes = mem::take(&mut state.delayed_votes);
        state.send(votes);
    }
}

impl Resource for YesVoter {
    fn woken_by(&mut self, waker: Waker) {
        self.state().waker = Some(waker);
    }

    fn tell(&mut self, event: Event) {
        let mut state = self.state();
        match event {
            Event::Prepare { transaction, work } => {
                let vote = Vote::Yes { redo: work };
                let vote = Request::Vote { transaction, vote };
                match state.delays_votes {
                    true => state.delayed_votes.push(vote),
                    false => state.send(vec![vote]),
                }
            }
            Event::Commit { transaction, .. } | Event::Abort { transaction } => {
                let kept_by_resource = Kept::Resource;
                state.send(vec![Request::Done { transaction, kept: kept_by_resource }]);
            }
            _ => {}
        }
    }

    fn is_waiting(&self) -> bool {
        !self.state().outbox.is_empty()
    }

    fn take(&mut self, requests: &mut Vec<Request>) {
        requests.append(&mut self.state().outbox);
    }

    fn unsettled(&self) -> Vec<Transaction> {
        self.state().unsettled.clone()
    }

    fn settle(&mut self, transaction: Transaction, _: Outcome) -> bool {
        let unsettled = &mut self.state().unsettled;
        let count_before = unsettled.len();
        unsettled.retain(|entry| *entry != transaction);
        unsettled.len() < count_before
    }
}

async fn start(
    dir: &ClusterDir,
    node: NodeId,
    resource: impl Resource + 'static,
) -> RunningNode<TwoPhase> {
    let service = ExternalService::new(Some(COORDINATOR), resource, 64, 64);
    let start_result = node::start_with(settings(dir, node), |_, _, _, _| Box::new(service)).await;
    start_result.unwrap()
}

fn settings(dir: &ClusterDir, node: NodeId) -> node::Settings<TwoPhase> {
    let mut settings = dir.settings::<TwoPhase>(node).unwrap();
    settings.durability = Durability::Fsync {
        dir: dir.data(node),
        options: wal::Options { segment_bytes: 1 << 20, ..wal::Options::default() },
    };
    // Only the test resolves the transaction, however slow the machine is: the coordinator never
    // gives up, and an in-doubt participant does not query the one that has not voted, which would
    // abort it.
    settings.protocol.vote_rounds = u32::MAX;
    settings.protocol.inquire = Duration::from_secs(3600);
    settings
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn an_operator_lists_and_settles_transactions_in_doubt() {
    let directory = TestDir::new("transactions");
    let addresses = free_addresses(3);
    let dir = ClusterDir::open_or_create(&directory.0.join("bank"), &addresses).unwrap();
    let (address_list, slow_voter) = (join_addresses(&addresses), YesVoter::default());
    slow_voter.state().delays_votes = true;
    let _nodes = [
        start(&dir, COORDINATOR, NoResource::default()).await,
        start(&dir, FAST_PARTICIPANT, YesVoter::default()).await,
        start(&dir, SLOW_PARTICIPANT, slow_voter.clone()).await,
    ];
    let run = |args: &[&str]| {
        let command = ["transactions", "--cluster", "bank", "--at", &address_list[..]];
        block_in_place(|| directory.run(&[&command, args].concat()))
    };
    let wait_until_listed = |text: &str| {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let output = run(&[]);
            let table = String::from_utf8(output.stdout.clone()).unwrap();
            if let Some(row) = table.lines().find(|row| row.contains(text)) {
                return (row.to_owned(), output.status.code());
            }
            assert!(Instant::now() < deadline, "{text}: {output:?}");
        }
    };
    let expect_exit = |status, output: Output| {
        let message = [output.stdout, output.stderr].concat();
        let message = String::from_utf8(message).unwrap();
        assert_eq!(output.status.code(), Some(status), "{message}");
        message
    };

    let transaction_client = dir.client().unwrap().transactions(COORDINATOR);
    let transaction_client = transaction_client.with_timeout(TIMEOUT);
    let work_by_participant = [(FAST_PARTICIPANT, "rent"), (SLOW_PARTICIPANT, "rent")];
    let commit_task =
        tokio::spawn(async move { transaction_client.commit(work_by_participant).await });
    let (row, status) = wait_until_listed("node 1 or node 3");
    let mut row = row.split_whitespace();
    let (node, transaction) = (row.next().unwrap(), row.next().unwrap());
    assert_eq!((node, status), ("2", Some(0)), "it waits for nodes");

    let json = run(&["--json"]).stdout;
    let json: Value = serde_json::from_slice(&json).unwrap();
    let in_doubt = json!([{ "transaction": transaction, "ended_by": [1, 3] }]);
    assert_eq!(json, json!({ "1": [], "2": in_doubt, "3": [] }));

    let [commit_arg, abort_arg] =
        ["commit", "abort"].map(|outcome| format!("{transaction}={outcome}"));
    let settle = |outcome: &str, node| run(&["--settle", outcome, "--node", node]);
    let message = expect_exit(2, settle(&commit_arg, "3"));
    assert!(message.contains("node 3 is not in doubt"), "{message}");
    let message = expect_exit(2, settle(&commit_arg, "2"));
    assert!(message.contains("node 1 has not decided it yet"), "{message}");
    let coordinator_lost_args = ["--settle", &commit_arg, "--node", "2", "--coordinator-lost"];
    let message = expect_exit(0, run(&coordinator_lost_args));
    assert!(message.starts_with("node 2 commits "), "{message}");
    wait_until_listed("no transaction is in doubt");
    slow_voter.release_votes();
    let committed_transaction = commit_task.await.unwrap().unwrap();
    assert_eq!(committed_transaction.to_string(), transaction);

    // Simulate a failover to a database server that lacks the commit.
    wait_until_listed("no transaction is in doubt");
    slow_voter.state().unsettled.push(committed_transaction);
    let (row, status) = wait_until_listed("an operator");
    assert!(row.trim_start().starts_with('3'), "{row}");
    assert_eq!(status, Some(1));
    let message = expect_exit(2, settle(&abort_arg, "3"));
    assert!(message.contains("node 1 has committed"), "{message}");
    expect_exit(0, settle(&commit_arg, "3"));
    let (_, status) = wait_until_listed("no transaction is in doubt");
    assert_eq!(status, Some(0));
}

/// `node::start` runs the same service as the server.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn an_operator_lists_and_settles_the_transfers_of_the_server() {
    let (directory, addresses) = (TestDir::new("transfers"), free_addresses(3));
    let dir = ClusterDir::open_or_create(&directory.0.join("bank"), &addresses).unwrap();
    let start_server = async |node| node::start(settings(&dir, node)).await.unwrap();
    let (address_list, slow_voter) = (join_addresses(&addresses), YesVoter::default());
    slow_voter.state().delays_votes = true;
    let _nodes = [
        start_server(COORDINATOR).await,
        start_server(FAST_PARTICIPANT).await,
        start(&dir, SLOW_PARTICIPANT, slow_voter.clone()).await,
    ];
    let run = |args: &[&str]| {
        let command = ["transactions", "--cluster", "bank", "--at", &address_list[..]];
        let output = block_in_place(|| directory.run(&[&command, args].concat()));
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let wait_until_listed = |text: &str| {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let table = run(&[]);
            if let Some(row) = table.lines().find(|row| row.contains(text)) {
                return row.to_owned();
            }
            assert!(Instant::now() < deadline, "{text}: {table}");
        }
    };

    let update = |(node, delta)| Update { node, account: 1, delta };
    let transfer = kv::encode(&Operation::Transfer {
        age: 1,
        updates: [(FAST_PARTICIPANT, -5), (SLOW_PARTICIPANT, 5)].map(update).into(),
        note: Default::default(),
    });
    let client = dir.client().unwrap();
    let commit_task = tokio::spawn(async move {
        client.call_at(COORDINATOR, ClientId(1), Sequence(1), transfer, TIMEOUT).await
    });
    let row = wait_until_listed("node 1 or node 3");
    let transaction = row.split_whitespace().nth(1).unwrap();
    let settle = |outcome: &str, expected_output: &str| {
        let settlement = format!("{transaction}={outcome}");
        let output = run(&["--settle", &settlement, "--node", "2", "--coordinator-lost"]);
        assert!(output.contains(expected_output), "{output}");
    };
    settle("abort", "node 2 aborts");
    wait_until_listed("no transaction is in doubt");

    // The missing vote arrives, so the operator's decision was wrong.
    slow_voter.release_votes();
    commit_task.await.unwrap().unwrap();
    wait_until_listed("an operator");
    settle("abort", "node 1 has committed");
    settle("commit", "node 2 commits");
    wait_until_listed("no transaction is in doubt");
}
