//! Linearizability of three nodes in one process under concurrent clients.

#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence, Time, Wire,
    check::{History, linearizable},
    kv::{self, Operation},
    runtime::{self, Handle, Options, Placement, Runnable},
    service::{Answer, Refusal},
};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const CLIENT_COUNT: u32 = 20;
const OPERATIONS_PER_CLIENT: u64 = 50;
const KEY_COUNT: u64 = 3;

/// The history and its clock, which ticks at every call and response: the finest real-time order
/// that clients can observe.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<(History, u64)>>);

impl Recorder {
    fn tick<T>(&self, record: impl FnOnce(&mut History, Time) -> T) -> T {
        let mut state = self.0.lock().unwrap();
        state.1 += 1;
        let now = Time::from_nanos(state.1);
        record(&mut state.0, now)
    }
}

fn operation(client: u32, sequence: u64) -> Operation {
    let key = Bytes::copy_from_slice(&((u64::from(client) + sequence) % KEY_COUNT).to_be_bytes());
    let value = Bytes::from(format!("{client}/{sequence}"));
    match (u64::from(client) * 7 + sequence) % 3 {
        0 => Operation::Get { key },
        1 => Operation::Put { key, value },
        _ => Operation::CompareAndSet { key, expected: Default::default(), value },
    }
}

/// Tries the nodes in turn, or the leader that one of them names, until a node accepts the call.
async fn call_until_final(
    nodes: &[Handle],
    node_index: &mut usize,
    client: u32,
    sequence: u64,
    body: Bytes,
) -> Answer {
    loop {
        let id = ClientId(u128::from(client) + 1);
        let response = nodes[*node_index].call(id, Sequence(sequence), body.clone()).await;
        match response {
            Answer::Refused(Refusal::NotLeader(Some(NodeId(leader)))) => {
                *node_index = usize::from(leader) - 1;
            }
            Answer::Refused(Refusal::NotLeader(None) | Refusal::Busy) => {
                *node_index = (*node_index + 1) % nodes.len();
            }
            response => return response,
        }
        // Back off like a real client. In a paused runtime this takes only virtual time.
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn run_client(nodes: Vec<Handle>, client: u32, recorder: Recorder) {
    let mut node_index = client as usize % nodes.len();
    while call_until_final(&nodes, &mut node_index, client, 0, Bytes::new()).await
        == Answer::Unknown
    {}
    for sequence in 1..=OPERATIONS_PER_CLIENT {
        let operation = operation(client, sequence);
        let body = kv::encode(&operation);
        let pending_operation =
            recorder.tick(|history, now| history.invoke(client, now, operation));
        let response = call_until_final(&nodes, &mut node_index, client, sequence, body).await;
        recorder.tick(|history, now| match response {
            Answer::Done(outcome) => {
                history.answer(pending_operation, now, Wire::decode(outcome).unwrap());
            }
            Answer::Refused(refusal) => panic!("nothing failed, and yet: {refusal}"),
            Answer::Unknown => {}
        });
    }
}

async fn assert_linearizable<A: Runnable>(placement: Placement) {
    let options = Options { placement, ..Options::default() };
    let nodes = runtime::cluster::<A>(3, &A::Options::default(), &options).unwrap();
    let handles: Vec<_> = nodes.iter().map(|node| node.handle().clone()).collect();
    let recorder = Recorder::default();
    let client_tasks: Vec<_> = (0..CLIENT_COUNT)
        .map(|client| tokio::spawn(run_client(handles.clone(), client, recorder.clone())))
        .collect();
    for task in client_tasks {
        task.await.unwrap();
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    let entries = std::mem::take(&mut recorder.0.lock().unwrap().0).finish();
    let report = linearizable::check(&entries).unwrap();
    let total_operations = u64::from(CLIENT_COUNT) * OPERATIONS_PER_CLIENT;
    assert_eq!(report.operations as u64, total_operations, "{report}");
    assert!(report.unknown as u64 <= total_operations / 10, "{report}");
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn paxos_is_linearizable() {
    assert_linearizable::<paxos::Paxos>(Placement::Together).await;
    assert_linearizable::<paxos::Paxos>(Placement::Apart).await;
}

#[tokio::test(start_paused = true)]
async fn raft_is_linearizable() {
    assert_linearizable::<raft::Raft>(Placement::Together).await;
    assert_linearizable::<raft::Raft>(Placement::Apart).await;
}

#[tokio::test(start_paused = true)]
async fn multipaxos_is_linearizable() {
    assert_linearizable::<multipaxos::MultiPaxos>(Placement::Together).await;
    assert_linearizable::<multipaxos::MultiPaxos>(Placement::Apart).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn paxos_and_raft_are_linearizable_on_several_threads() {
    assert_linearizable::<paxos::Paxos>(Placement::Together).await;
    assert_linearizable::<raft::Raft>(Placement::Apart).await;
}
