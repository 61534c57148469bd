//! Settings that a role, a database or the server imposes on the participant's sessions.

use crate::{
    databases::{TIMEOUT, bank::Database as _, proxy::Fault, wait_until},
    participant::{
        Participant, SqlWork, YES, abort, commit, rejection_reason, transaction_id, via_proxy,
    },
    servers::Server,
};
use consensus_core::{ClusterId, contract::atomic_commit::Event, service::external::Resource as _};
use twophase::postgres::{Postgres, PostgresError, Settings};

const INSERT: &str = "INSERT INTO t VALUES (1)";

pub(crate) async fn fsync_off_stops_a_start_and_new_work() {
    let server = Server::with_table().await;
    let mut participant = Participant::start(server.config()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    server.execute_and_reload("ALTER SYSTEM SET fsync = off").await;
    let mut sequence = 1;
    let reason = wait_until("new work is rejected", async || {
        sequence += 1;
        let vote = participant.prepare(sequence, INSERT).await;
        if vote != YES {
            return Some(rejection_reason(vote));
        }
        participant.apply_outcome(abort(sequence)).await;
        None
    });
    let reason = reason.await;
    assert!(reason.contains("fsync = off"), "{reason}");
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query("SELECT id FROM t").await, ["1"]);
    let settings = Settings::new(server.config(), ClusterId(8));
    let error = Postgres::start(settings, SqlWork).await.unwrap_err();
    assert!(matches!(error, PostgresError::FsyncOff), "{error}");
}

/// After a crash, the server assumes that a prepared serializable transaction conflicts with every
/// serializable reader of its rows. The participant must still read its outcome table.
pub(crate) async fn stricter_defaults_apply_to_the_work_and_block_no_recovery() {
    let mut server = Server::with_table().await;
    server
        .query(
            "ALTER ROLE bank SET default_transaction_isolation = serializable; \
             ALTER ROLE bank SET synchronous_commit = remote_apply",
        )
        .await;
    let mut participant = Participant::start(server.config()).await;
    participant.found_prepared().await;
    let work = "INSERT INTO t SELECT 1 WHERE current_setting('synchronous_commit') = 'remote_apply' \
                AND current_setting('transaction_isolation') = 'serializable'";
    assert_eq!(participant.prepare(1, work).await, YES);
    drop(participant);
    server.process_mut().stop_with_signal("-QUIT");
    server.restart().await;
    let mut participant = Participant::start(server.config()).await;
    assert_eq!(participant.found_prepared().await, [transaction_id(1)]);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query("SELECT id FROM t").await, ["1"]);
}

/// Rotated credentials: each login acts as one owner, which may not see the login's backends.
pub(crate) async fn logins_with_a_default_role_survive_lost_connections_and_a_rotation() {
    let mut server = Server::with_table().await;
    // The outcome table gets a name that is hard to quote.
    let create_roles_sql = r#"CREATE ROLE owner; GRANT ALL ON t TO owner;
        CREATE ROLE monday LOGIN IN ROLE owner; ALTER ROLE monday SET role = owner;
        CREATE ROLE tuesday LOGIN IN ROLE owner; ALTER ROLE tuesday SET role = owner;
        CREATE SCHEMA "a\'b" AUTHORIZATION owner;
        ALTER DATABASE postgres SET search_path = "a\'b", public;
        ALTER DATABASE postgres SET standard_conforming_strings = off"#;
    server.query(create_roles_sql).await;
    let work = "INSERT INTO t SELECT 1 WHERE current_user = 'owner'";
    let mut config = via_proxy(Fault::DropResponse, &server);
    config.user("monday");
    let mut participant = Participant::start(config).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, work).await, YES);
    drop(participant);

    let mut config = server.config();
    config.user("tuesday");
    let mut settings = Settings::new(config, ClusterId(7));
    settings.statement_timeout = TIMEOUT * 10;
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, [transaction_id(1)]);
    server.process_mut().stop_with_signal("-INT");
    server.restart().await;
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query("SELECT id FROM t").await, ["1"]);

    // Aborting running work terminates its backend.
    let (transaction, work) = (transaction_id(2), "SELECT pg_sleep(1000)".into());
    participant.resource.tell(Event::Prepare { transaction, work });
    let sleeping_count_sql = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    let has_sleeping_count =
        async |count| (server.query_number(sleeping_count_sql).await == count).then_some(());
    wait_until("the work runs", async || has_sleeping_count(1).await).await;
    participant.resource.tell(abort(2));
    wait_until("the work is stopped", async || has_sleeping_count(0).await).await;
}
