use super::super::service::Service;
use super::*;
use consensus_core::{NodeId, service::replicated_log::Limits};
use multipaxos::MultiPaxos;
use net_quic::testing::TestDir;

const HOUR: Duration = Duration::from_secs(3600);

/// Runs `test` with a client of a node that retains two sessions.
async fn with_client(test: impl AsyncFnOnce(Client)) {
    let dir = TestDir::new(1);
    let settings = dir.settings::<MultiPaxos>(NodeId(1)).unwrap();
    let limits = Limits { sessions_max: 2, ..dir.log_limits() };
    let node = dir.start_with(settings, limits, Service::default()).await;
    let node = node.unwrap();
    test(dir.client().unwrap()).await;
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn queries_evict_no_session() {
    with_client(async |client| {
        let mut caller = Caller::connect(&client).await.unwrap();
        for _ in 0..2 {
            let name = "door".into();
            let outcome = query(&client, &Operation::Holder { name }).await.unwrap();
            assert_eq!(outcome, Outcome::Free {});
        }
        let open_outcome = caller.execute(&Operation::Open { lease: 1 }).await.unwrap();
        assert!(matches!(open_outcome, Outcome::Session { .. }), "{open_outcome:?}");
    })
    .await;
}

/// The purpose of a long lease is to outlive an outage.
#[tokio::test]
async fn holder_retries_until_its_lease_expires() {
    with_client(async |client| {
        let caller = Caller::connect(&client).await.unwrap();
        let holder = Holder::open(caller, HOUR).await.unwrap();
        assert!(holder.caller.0.patience >= HOUR);
    })
    .await;
}
