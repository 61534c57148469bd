//! Switching a participant between `start` and `start_as`.

use crate::{
    databases::{bank::Database as _, wait_until},
    participant::{Participant, SqlWork, YES, abort, commit, rejection_reason, transaction_id},
    released_steps::{Stepping, Steps},
    servers::Server,
};
use consensus_core::{
    ClusterId, NodeId, Time,
    contract::atomic_commit::Event,
    service::{
        Outbox, Service,
        external::{ExternalService, Resource},
    },
};
use std::task::Waker;
use twophase::{
    TwoPhase,
    postgres::{Postgres, Settings},
};

const INSERT: &str = "INSERT INTO t VALUES (1)";

fn service<R: Resource>(resource: R) -> ExternalService<R> {
    ExternalService::new(None, resource, 64, 64)
}

/// Starts the service as a node does.
fn start_service(mut service: impl Service<TwoPhase>) {
    service.woken_by(Waker::noop().clone());
    service.event(Time::ZERO, abort(1), &mut Outbox::default());
}

/// A wrapper written for release 0.1.0 compiles, but lacks the trait's newer methods, so
/// transactions that the database loses would not be listed. A service of that release forwards
/// everything that the database needs.
pub(crate) async fn a_resource_of_the_first_release_around_it_is_reported() {
    let server = Server::with_table().await;
    let start_resource = async |cluster_id| {
        let settings = Settings::new(server.config(), ClusterId(cluster_id));
        Postgres::start(settings, SqlWork).await.unwrap()
    };
    let databases = [start_resource(7).await, start_resource(8).await, start_resource(9).await];
    let watches = databases.each_ref().map(Postgres::watch);
    let [unwrapped_database, database_in_service, database_in_resource] = databases;
    start_service(service(unwrapped_database));
    start_service(Stepping::new(service(database_in_service), Steps::default()));
    start_service(service(Stepping::new(database_in_resource, Steps::default())));
    // The wrapper is not reported as a failure, because a program may wait until there is none.
    assert!(watches.iter().all(|watch| watch.failure().is_none()));
    let [unwrapped_advice, service_advice, resource_advice] = watches.map(|watch| watch.advice());
    assert_eq!((unwrapped_advice, service_advice), (None, None));
    let advice = resource_advice.unwrap_or_default();
    assert!(advice.contains("`restore`"), "{advice}");
}

/// `start` and `start_as` give transactions different names. A participant that changes from one to
/// the other first has to end its prepared transactions, and still recognizes its commits.
pub(crate) async fn a_participant_that_gets_its_nodes_name_forgets_nothing() {
    let mut server = Server::with_table().await;
    let mut participant = Participant::start(server.config()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    participant.apply_outcome(commit(1)).await;
    let (transaction, redo) = (transaction_id(1), participant.redo.clone());
    assert_eq!(participant.prepare(2, INSERT).await, YES);
    drop(participant);
    let settings = Settings::new(server.config(), ClusterId(7));
    let rejection = Postgres::start_as(NodeId(2), settings, SqlWork).await;
    let rejection = rejection.map(drop).unwrap_err().to_string();
    assert!(rejection.contains("`start` once more"), "{rejection}");

    let mut participant = Participant::start(server.config()).await;
    assert_eq!(participant.found_prepared().await, [transaction_id(2)]);
    participant.apply_outcome(commit(2)).await;
    participant.apply_outcome(commit(1)).await;
    let checkpoint = participant.resource.checkpoint();
    drop(participant);
    // Restart the server, so that the participant checks all commits.
    server.kill();
    server.restart().await;
    let mut participant = Participant::start_as(2, server.config()).await;
    assert_eq!(participant.found_prepared().await, []);
    participant.resource.restore(checkpoint);
    participant.resource.tell(Event::Commit { transaction, redo });
    let start_time_sql = "SELECT extract(epoch FROM pg_postmaster_start_time())";
    let server_start_time = server.query(start_time_sql).await;
    wait_until("they are looked for", async || {
        let is_listed = !participant.resource.unsettled().is_empty();
        let checkpoint = participant.resource.checkpoint();
        let has_new_history = String::from_utf8_lossy(&checkpoint).contains(&server_start_time[0]);
        (is_listed || has_new_history).then_some(())
    })
    .await;
    assert_eq!(participant.resource.unsettled(), []);
    participant.wait_until_applied(transaction).await;
}

/// With `start`, the participant would find none of the transactions that it prepared under its
/// node's name, and all its commits would appear to be missing.
pub(crate) async fn a_participant_that_loses_its_nodes_name_concludes_nothing() {
    let mut server = Server::with_table().await;
    let mut participant = Participant::start_as(2, server.config()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(participant.prepare(2, INSERT).await, YES);
    let (transaction, redo) = (transaction_id(2), participant.redo.clone());
    let replayed_commit = Event::Commit { transaction, redo };
    let mut checkpoint = participant.resource.checkpoint();
    drop(participant);
    // Restart the server, so that the participant checks all commits.
    server.kill();
    server.restart().await;

    // The second time it has only the state that the first one saved.
    for _ in 0..2 {
        let mut participant = Participant::start(server.config()).await;
        assert_eq!(participant.found_prepared().await, []);
        participant.resource.restore(checkpoint);
        participant.resource.tell(replayed_commit.clone());
        let watch = participant.resource.watch();
        wait_until("it is reported or listed", async || {
            let failure = watch.failure().unwrap_or_default();
            let is_listed = !watch.unsettled().is_empty();
            (is_listed || failure.contains("as node 2")).then_some(())
        })
        .await;
        let rejection = rejection_reason(participant.prepare(3, INSERT).await);
        assert!(rejection.contains("as node 2"), "{rejection}");
        assert_eq!(watch.unsettled(), []);
        checkpoint = participant.resource.checkpoint();
    }

    let mut participant = Participant::start_as(2, server.config()).await;
    assert_eq!(participant.found_prepared().await, [transaction]);
    participant.resource.restore(checkpoint);
    participant.apply_outcome(replayed_commit).await;
    assert_eq!(participant.resource.unsettled(), []);
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 2);
}

/// A standby lists no prepared transactions, so `start_as` cannot reject the start.
pub(crate) async fn a_promoted_standby_holds_the_transactions_prepared_under_start() {
    let mut server = Server::with_table().await;
    let mut participant = Participant::start(server.config()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    let (transaction, redo) = (transaction_id(1), participant.redo.clone());
    drop(participant);
    server.kill();
    std::fs::write(server.socket_dir().join("data/standby.signal"), "").unwrap();
    server.restart().await;

    let participant = Participant::start_as(2, server.config()).await;
    server.query("SELECT pg_promote()").await;
    let mut resource = participant.resource;
    resource.tell(Event::Commit { transaction, redo });
    let watch = resource.watch();
    wait_until("it is reported or listed", async || {
        let failure = watch.failure().unwrap_or_default();
        let is_listed = !watch.unsettled().is_empty();
        (is_listed || failure.contains("`start` once more")).then_some(())
    })
    .await;
    assert_eq!(watch.unsettled(), []);
    drop(resource);
    let mut participant = Participant::start(server.config()).await;
    assert_eq!(participant.found_prepared().await, [transaction]);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 1);
}

/// The connection of a lost participant looks alive for a while, so `start_as` cannot reject the
/// start. Transactions that another participant prepares later belong to that one.
pub(crate) async fn a_node_waits_for_the_transactions_prepared_under_start() {
    let server = Server::with_table().await;
    let mut first_participant = Participant::start(server.config()).await;
    first_participant.found_prepared().await;
    assert_eq!(first_participant.prepare(1, INSERT).await, YES);
    let mut second_participant = Participant::start_as(2, server.config()).await;
    let rejection = rejection_reason(second_participant.prepare(2, INSERT).await);
    assert!(rejection.contains("`start` once more"), "{rejection}");
    first_participant.apply_outcome(commit(1)).await;
    assert_eq!(second_participant.prepare(2, INSERT).await, YES);
    assert_eq!(first_participant.prepare(3, INSERT).await, YES);
    assert_eq!(second_participant.prepare(4, INSERT).await, YES);
    second_participant.apply_outcome(commit(2)).await;
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 2);
}
