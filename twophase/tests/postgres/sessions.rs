//! Every transaction begins as on a new connection, and whatever the work has set can be committed.

use crate::{
    databases::{bank::Database as _, proxy::Fault, wait_until},
    participant::{Participant, YES, commit, rejection_reason, transaction_id, via_proxy},
    servers::Server,
};
use consensus_core::{
    contract::atomic_commit::{Event, Vote},
    service::external::Resource as _,
};
use twophase::postgres::Settings;

/// Starts a participant with one connection, so that each transaction reuses the session of the
/// previous one.
async fn start_with_one_connection(server: &Server) -> Participant {
    let mut settings = Settings::new(server.config(), consensus_core::ClusterId(7));
    settings.connections = 1;
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    participant
}

/// A setting that stayed would send the next row to another table, or make it fail.
pub(crate) async fn work_leaves_no_setting_behind() {
    let server = Server::start(8).await;
    server.query("CREATE TABLE t (id int); CREATE SCHEMA s; CREATE TABLE s.t (id int)").await;
    let mut participant = start_with_one_connection(&server).await;
    for (position, set_sql) in [
        "SET search_path = s",
        "SET default_transaction_read_only = on",
        "SET synchronous_commit = off",
        "SET statement_timeout = 0; SET lock_timeout = 0",
    ]
    .into_iter()
    .enumerate()
    {
        let (first_sequence, second_sequence) = (2 * position as u64 + 1, 2 * position as u64 + 2);
        let work = format!("{set_sql}; INSERT INTO t VALUES ({first_sequence})");
        assert_eq!(participant.prepare(first_sequence, &work).await, YES, "{set_sql}");
        participant.apply_outcome(commit(first_sequence)).await;
        let work = format!(
            "INSERT INTO t SELECT {second_sequence} WHERE current_setting('synchronous_commit') = 'on' \
             AND current_setting('statement_timeout') = '10s' AND current_setting('lock_timeout') = '1s'"
        );
        assert_eq!(participant.prepare(second_sequence, &work).await, YES, "{set_sql}");
        participant.apply_outcome(commit(second_sequence)).await;
    }
    assert_eq!(server.query("SELECT id FROM s.t").await, ["1"]);
    let rows = server.query("SELECT id FROM t ORDER BY id").await;
    assert_eq!(rows, ["2", "3", "4", "5", "6", "7", "8"]);
}

/// Locks of the session, prepared statements, temporary tables, cursors and channels.
pub(crate) async fn work_leaves_nothing_else_behind() {
    let server = Server::with_table().await;
    let mut participant = start_with_one_connection(&server).await;
    let vote = participant.prepare(1, "SELECT pg_advisory_lock(8)").await;
    assert_eq!(vote, Vote::ReadOnly);
    let advisory_locks_sql = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'";
    assert_eq!(server.query_number(advisory_locks_sql).await, 0);
    for sequence in [2, 3] {
        let work = format!("PREPARE q AS SELECT 1; INSERT INTO t VALUES ({sequence})");
        assert_eq!(participant.prepare(sequence, &work).await, YES);
        participant.apply_outcome(commit(sequence)).await;
    }
    // Rejected, and rolled back together with all its effects.
    let temporary_table_sql = "CREATE TEMPORARY TABLE t (id int); INSERT INTO t VALUES (4)";
    let reason = rejection_reason(participant.prepare(4, temporary_table_sql).await);
    assert!(reason.starts_with("0A000: "), "{reason}");
    assert_eq!(participant.prepare(5, "INSERT INTO t VALUES (5)").await, YES);
    participant.apply_outcome(commit(5)).await;
    assert_eq!(server.query("SELECT id FROM t ORDER BY id").await, ["2", "3", "5"]);
}

/// Another role gets the server's own hint about which role may end the prepared transaction.
pub(crate) async fn another_role_is_told_who_may_commit() {
    let server = Server::start(8).await;
    server
        .query("CREATE ROLE app LOGIN; CREATE ROLE clerk LOGIN; CREATE TABLE t (id int); GRANT ALL ON t TO app")
        .await;
    let mut config = server.config();
    config.user("app");
    let mut participant = Participant::start(config.clone()).await;
    participant.found_prepared().await;
    let work = "INSERT INTO t VALUES (1)";
    assert_eq!(participant.prepare(1, work).await, YES);
    let (transaction, redo) = (transaction_id(1), participant.redo.clone());
    drop(participant);

    let mut clerk_config = config.clone();
    clerk_config.user("clerk");
    let mut participant = Participant::start(clerk_config).await;
    assert_eq!(participant.found_prepared().await, [transaction]);
    let event = Event::Commit { transaction, redo };
    participant.resource.tell(event.clone());
    let watch = participant.resource.watch();
    let failure = wait_until("it is rejected", async || watch.failure()).await;
    assert!(failure.contains("the user that prepared the transaction"), "{failure}");
    drop(participant);
    let mut participant = Participant::start(config).await;
    assert_eq!(participant.found_prepared().await, [transaction]);
    participant.apply_outcome(event).await;
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 1);
}

/// Only the role that has prepared a transaction may commit it.
pub(crate) async fn work_that_changes_its_role_can_be_committed() {
    let server = Server::start(8).await;
    server
        .query(
            "CREATE ROLE app LOGIN; CREATE ROLE clerk; GRANT clerk TO app; \
             CREATE TABLE t (id int, who text DEFAULT current_user); GRANT ALL ON t TO app, clerk",
        )
        .await;
    let mut config = server.config();
    config.user("app");
    let mut participant = Participant::start(config).await;
    participant.found_prepared().await;
    for (sequence, set_role_sql) in
        [(1, "SET LOCAL ROLE clerk"), (2, "SET ROLE clerk"), (3, "SELECT 1")]
    {
        let work = format!("{set_role_sql}; INSERT INTO t VALUES ({sequence})");
        let vote = participant.prepare(sequence, &work).await;
        assert_eq!(vote, YES);
        // This role may not make a table: the proof goes with the vote.
        assert!(!participant.redo.starts_with(b"row"));
        participant.apply_outcome(commit(sequence)).await;
    }
    let users = server.query("SELECT who FROM t ORDER BY id").await;
    assert_eq!(users, ["clerk", "clerk", "app"]);
}

/// Text is stored correctly even if the server assumes another client encoding.
pub(crate) async fn text_arrives_unchanged_behind_a_pooler() {
    let server = Server::start(8).await;
    server.query("CREATE TABLE name (name text)").await;
    let mut settings =
        Settings::new(via_proxy(Fault::ChangeEncoding, &server), consensus_core::ClusterId(7));
    settings.connections = 1;
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    for sequence in [1, 2] {
        let work = "INSERT INTO name VALUES ('é')";
        assert_eq!(participant.prepare(sequence, work).await, YES);
        participant.apply_outcome(commit(sequence)).await;
    }
    let names_sql = "SELECT encode(convert_to(name, 'UTF8'), 'hex') FROM name";
    assert_eq!(server.query(names_sql).await, ["c3a9", "c3a9"]);
}

/// The trigger runs at the end of the work. The server sends the same kind of warning when a
/// standby lacks the prepared transaction.
pub(crate) async fn a_warning_of_a_deferred_trigger_rejects_nothing() {
    let server = Server::with_table().await;
    server
        .query(
            "CREATE FUNCTION warn() RETURNS trigger LANGUAGE plpgsql AS \
             $$ BEGIN RAISE WARNING 'the balance is low'; RETURN NULL; END $$; \
             CREATE CONSTRAINT TRIGGER warns AFTER INSERT ON t \
             DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION warn()",
        )
        .await;
    let mut participant = start_with_one_connection(&server).await;
    assert_eq!(participant.prepare(1, "INSERT INTO t VALUES (1)").await, YES);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query("SELECT id FROM t").await, ["1"]);
}
