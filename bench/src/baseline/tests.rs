use super::*;
use consensus_core::kv::{Operation, Outcome, encode};

async fn execute(server: &Floor, sequence: u64, operation: &Operation) -> Option<Outcome> {
    let response = server.call(ClientId(1), Sequence(sequence), encode(operation)).await;
    crate::app::kv::result(&response)
}

fn put(value: &'static [u8]) -> Operation {
    Operation::Put { key: Bytes::from_static(b"k"), value: Bytes::from_static(value) }
}

#[tokio::test]
async fn every_store_returns_the_written_value() {
    for baseline in [Baseline::Unreplicated, Baseline::UnreplicatedSync] {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join(baseline.name());
        let server = gateway(baseline, &directory).unwrap();
        let write_outcome = execute(&server, 1, &put(b"v")).await.unwrap();
        assert!(matches!(write_outcome, Outcome::Written { position: 1, .. }), "{write_outcome:?}");
        let read_outcome =
            execute(&server, 2, &Operation::Get { key: Bytes::from_static(b"k") }).await;
        let Some(Outcome::Value { value, .. }) = read_outcome else { panic!("{read_outcome:?}") };
        assert_eq!(value, "v");
        drop(server);
        assert_eq!(directory.exists(), baseline.is_durable());
    }
}

#[tokio::test]
async fn durable_store_logs_every_acknowledged_write() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("disk");
    let server = gateway(Baseline::UnreplicatedSync, &directory).unwrap();
    let server = Arc::new(server);
    let mut calls = tokio::task::JoinSet::new();
    for sequence in 1..=100 {
        let server = Arc::clone(&server);
        calls.spawn(async move { execute(&server, sequence, &put(b"v")).await });
    }
    assert!(calls.join_all().await.iter().all(Option::is_some));
    drop(server);
    let identity =
        wal::Identity { cluster: consensus_core::ClusterId(0), node: consensus_core::NodeId(1) };
    let opened_wal =
        wal::Wal::open(&directory, identity, wal::Options::default(), NoopObserver).unwrap();
    assert_eq!(opened_wal.records.len(), 100);
    drop(opened_wal);
}

struct NoopObserver;

impl consensus_core::storage::Completion for NoopObserver {
    fn durable(&self, _: consensus_core::GroupId, _: consensus_core::Lsn) {}
    fn failed(&self, _: consensus_core::storage::DiskFailure) {}
    fn full(&self, _: bool) {}
}

#[tokio::test]
async fn echo_returns_the_request_body() {
    let temp_dir = tempfile::tempdir().unwrap();
    let server = gateway(Baseline::Echo, &temp_dir.path().join("echo")).unwrap();
    let body = Bytes::from_static(b"anything");
    assert_eq!(server.call(ClientId(1), Sequence(1), body.clone()).await, Answer::Done(body));
}

#[test]
fn names_and_baselines_agree() {
    for baseline in Baseline::ALL {
        assert_eq!(Baseline::named(baseline.name()), Some(baseline));
    }
    assert_eq!(Baseline::named("raft"), None);
}
