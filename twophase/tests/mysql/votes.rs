//! Votes on work, however it ends, and the state that the work leaves behind.

use crate::{
    databases::{bank::Database as _, proxy::Fault},
    participant::{
        Participant, YES, abort, commit, insert_sql, rejection_reason, settings, start_server,
        transaction_id, via_proxy,
    },
    servers::is_mysql,
};
use consensus_core::{
    contract::atomic_commit::{Event, Request, Vote},
    service::external::Resource as _,
};
use mysql_async::{OptsBuilder, prelude::Queryable as _};
use std::time::Duration;
use twophase::mysql::Isolation;

/// Every way in which work can end, and the resulting vote.
pub(crate) async fn work_is_voted_as_it_ends() {
    let server = start_server().await;
    let mut participant = Participant::start(server.opts()).await;
    assert_eq!(participant.found_prepared().await, []);

    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    let prepared_transactions = participant.resource.watch().prepared().await.unwrap();
    let prepared_transactions: Vec<_> =
        prepared_transactions.iter().map(|entry| entry.transaction).collect();
    assert_eq!(prepared_transactions, [transaction_id(1)]);
    participant.apply_outcome(commit(1)).await;
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 1);

    assert_eq!(participant.prepare(2, &insert_sql(2)).await, YES);
    participant.apply_outcome(abort(2)).await;
    // The transaction is prepared, so that it keeps its row locks.
    assert_eq!(participant.prepare(3, "SELECT * FROM t").await, YES);
    participant.apply_outcome(commit(3)).await;
    let duplicate_reason = rejection_reason(participant.prepare(4, &insert_sql(1)).await);
    assert!(duplicate_reason.starts_with("1062 (23000): Duplicate entry"), "{duplicate_reason}");
    for implicit_commit_sql in ["COMMIT", "CREATE TABLE s (id int)", "TRUNCATE t", "BEGIN"] {
        let work = format!("{}; {implicit_commit_sql}", insert_sql(5));
        let reason = rejection_reason(participant.prepare(5, &work).await);
        assert!(reason.starts_with("1399 (XAE07): "), "{implicit_commit_sql}: {reason}");
    }
    assert_eq!(rejection_reason(participant.prepare(6, "panic").await), "the work panicked");
    // Never prepared: there is nothing to wait for.
    participant.apply_outcome(abort(7)).await;
    assert_eq!(participant.prepare(8, &insert_sql(8)).await, YES);
    participant.apply_outcome(commit(8)).await;
    assert_eq!(server.query("SELECT id FROM t ORDER BY id").await, ["1", "8"]);
    assert_eq!(server.prepared_count().await, 0);
}

/// The next transaction gets a clean connection, whatever the previous one has set, locked or
/// created.
pub(crate) async fn work_leaves_nothing_behind() {
    let server = start_server().await;
    server.execute_as_root("CREATE DATABASE other").await;
    let mut settings = settings(server.opts());
    settings.connections = 1;
    settings.isolation = Isolation::RepeatableRead;
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    let dirty_session_sql = "SET SESSION sql_mode = '', SESSION innodb_lock_wait_timeout = 50; \
                  SELECT GET_LOCK('l', 0); SET @left = 1; USE other";
    // MySQL rejects temporary tables in such a transaction.
    let dirty_session_sql = match is_mysql() {
        true => dirty_session_sql.into(),
        false => format!("{dirty_session_sql}; CREATE TEMPORARY TABLE bank.t (id int, value int)"),
    };
    // Test both read-only work and work that changes a row.
    assert_eq!(participant.prepare(1, &dirty_session_sql).await, Vote::ReadOnly);
    let check_clean_session_sql = "INSERT INTO t (id, value) \
                  SELECT 1, @left IS NULL AND @@sql_mode <> '' AND @@innodb_lock_wait_timeout = 1 \
                  AND IS_FREE_LOCK('l')";
    assert_eq!(participant.prepare(2, check_clean_session_sql).await, YES);
    participant.apply_outcome(commit(2)).await;
    let dirty_session_sql = format!("{}; {dirty_session_sql}", insert_sql(3));
    assert_eq!(participant.prepare(3, &dirty_session_sql).await, YES);
    participant.apply_outcome(commit(3)).await;
    let check_clean_session_sql = check_clean_session_sql.replace("SELECT 1", "SELECT 4");
    assert_eq!(participant.prepare(4, &check_clean_session_sql).await, YES);
    participant.apply_outcome(commit(4)).await;
    let rows = server.query("SELECT concat(id, ':', value) FROM t ORDER BY id");
    assert_eq!(rows.await, ["1:1", "3:0", "4:1"]);
}

/// Below SERIALIZABLE, the server releases the locks of rows that were only read at `XA PREPARE`.
pub(crate) async fn rows_that_were_read_stay_locked_until_the_outcome() {
    let server = start_server().await;
    server.execute_as_root("INSERT INTO bank.t (id) VALUES (1), (2)").await;
    let mut participant = Participant::start(server.opts()).await;
    assert_eq!(participant.found_prepared().await, []);
    let mut other_connection = server.connection().await;
    other_connection.query_drop("SET innodb_lock_wait_timeout = 1").await.unwrap();
    // This also applies to read-only work, such as a total over several databases.
    for (sequence, work) in (1..).zip([
        "SELECT value FROM t WHERE id = 1; UPDATE t SET value = 1 WHERE id = 2",
        "SELECT value FROM t WHERE id = 1",
    ]) {
        assert_eq!(participant.prepare(sequence, work).await, YES);
        let update_sql = format!("UPDATE t SET value = 10 + {sequence} WHERE id = 1");
        assert!(other_connection.query_drop(&update_sql).await.is_err());
        participant.apply_outcome(commit(sequence)).await;
        other_connection.query_drop(&update_sql).await.unwrap();
    }
}

/// Work that has written is not mistaken for read-only work.
pub(crate) async fn written_rows_are_counted_in_every_sql_mode() {
    let mut server = start_server().await;
    server.restart_with(&["--sql-mode=NO_BACKSLASH_ESCAPES"]).await;
    let mut settings = settings(server.opts());
    settings.isolation = Isolation::RepeatableRead;
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query("SELECT id FROM t").await, ["1"]);
    let read_vote = participant.prepare(2, "SELECT * FROM t").await;
    assert_eq!(read_vote, Vote::ReadOnly);
}

/// A reset gives a connection the character set of the server.
pub(crate) async fn text_arrives_unchanged_on_a_used_connection() {
    let mut server = start_server().await;
    server.restart_with(&["--character-set-server=latin1"]).await;
    let create_table_sql =
        "CREATE TABLE bank.name (id int PRIMARY KEY, name text CHARACTER SET utf8mb4)";
    server.execute_as_root(create_table_sql).await;
    let mut settings = settings(server.opts());
    settings.connections = 1;
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    for sequence in 1..=3 {
        let work = format!("INSERT INTO name VALUES ({sequence}, 'é')");
        assert_eq!(participant.prepare(sequence, &work).await, YES);
        participant.apply_outcome(commit(sequence)).await;
    }
    let hex_names = server.query("SELECT hex(name) FROM name").await;
    assert_eq!(hex_names, ["C3A9"; 3]);
}

/// The client library runs `init` on new connections alone, and resets a connection after each transaction.
pub(crate) async fn settings_of_the_address_hold_for_every_transaction() {
    let server = start_server().await;
    server.execute_as_root("CREATE TABLE bank.zone (zone text)").await;
    let set_zone_sql = vec!["SET time_zone = '+05:00'"];
    let opts = || OptsBuilder::from_opts(server.opts());
    let after_connect_opts = opts().after_connect(|connection| {
        Box::pin(async move { connection.query_drop("SET time_zone = '+05:00'").await })
    });
    for (first_sequence, opts) in (1..).step_by(3).zip([
        opts().init(set_zone_sql.clone()),
        opts().setup(set_zone_sql),
        after_connect_opts,
    ]) {
        let mut settings = settings(opts.into());
        settings.connections = 1;
        let mut participant = Participant::start_with(settings).await;
        assert_eq!(participant.found_prepared().await, []);
        for sequence in first_sequence..first_sequence + 3 {
            let work = "INSERT INTO zone VALUES (@@time_zone)";
            assert_eq!(participant.prepare(sequence, work).await, YES);
            participant.apply_outcome(commit(sequence)).await;
        }
    }
    assert_eq!(server.query("SELECT zone FROM zone").await, ["+05:00"; 9]);
}

/// A connection lost during `XA PREPARE` is not a vote: the database's state decides.
pub(crate) async fn a_lost_response_to_prepare_is_looked_up() {
    let server = start_server().await;
    for reaches_server in [true, false] {
        let fault = if reaches_server { Fault::DropResponse } else { Fault::DropRequest };
        let mut participant = Participant::start(via_proxy(fault, &server)).await;
        participant.found_prepared().await;
        let sequence = u64::from(reaches_server) + 1;
        let vote = participant.prepare(sequence, &insert_sql(sequence)).await;
        assert_eq!(vote == YES, reaches_server, "{vote:?}");
        assert_eq!(server.prepared_count().await, usize::from(reaches_server));
        if reaches_server {
            participant.apply_outcome(commit(sequence)).await;
        }
    }
    assert_eq!(server.query("SELECT id FROM t").await, ["2"]);
}

/// Work that is no longer needed is stopped in the server, and its locks are released.
pub(crate) async fn work_that_is_given_up_is_stopped() {
    let server = start_server().await;
    server.execute_as_root("INSERT INTO bank.t (id) VALUES (1)").await;
    let mut participant = Participant::start(server.opts()).await;
    assert_eq!(participant.found_prepared().await, []);
    let update_sql = "UPDATE t SET value = 1 WHERE id = 1";
    let (transaction, work) = (transaction_id(1), format!("{update_sql}; SELECT SLEEP(9)").into());
    participant.resource.tell(Event::Prepare { transaction, work });
    let sleeping_count_sql =
        "SELECT count(*) FROM information_schema.processlist WHERE state = 'User sleep'";
    while server.query_number(sleeping_count_sql).await == 0 {
        tokio::task::yield_now().await;
    }
    participant.resource.tell(abort(1));
    let Request::Vote { vote, .. } = participant.next_request().await else {
        panic!("it has not voted");
    };
    assert_eq!(rejection_reason(vote), "given up");
    participant.wait_until_applied(transaction_id(1)).await;
    assert_eq!(participant.prepare(2, update_sql).await, YES);
    participant.apply_outcome(commit(2)).await;
}

/// The server rolls back the whole transaction. Work that continues afterwards changes nothing.
pub(crate) async fn a_deadlock_is_a_no_even_if_the_work_hides_it() {
    let server = start_server().await;
    server.execute_as_root("INSERT INTO bank.t (id) VALUES (1), (2)").await;
    let mut settings = settings(server.opts());
    // Only the deadlock ends its wait.
    settings.lock_timeout = Duration::from_secs(60);
    settings.statement_timeout = Duration::from_secs(60);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    // The heavier transaction wins: the participant is the victim.
    let mut other_connection = server.connection().await;
    other_connection.query_drop("BEGIN").await.unwrap();
    let value_tuples: Vec<_> = (100..200).map(|id| format!("({id})")).collect();
    let bulk_insert_sql = format!("INSERT INTO t (id) VALUES {}", value_tuples.join(", "));
    other_connection.query_drop(bulk_insert_sql).await.unwrap();
    let update_sql = |id| format!("UPDATE t SET value = 1 WHERE id = {id}");
    other_connection.query_drop(update_sql(2)).await.unwrap();
    let work = format!("hides its errors: {}; {}; {}", update_sql(1), update_sql(2), insert_sql(3));
    // Avoid innodb_trx: the server refreshes that table only when no client has read it for 0.1 s.
    let lock_waits_sql = "SELECT variable_value FROM /*M! information_schema.global_status */ \
                 /*!80000 performance_schema.global_status */ \
                 WHERE variable_name = 'innodb_row_lock_current_waits'";
    let cause_deadlock = async {
        while server.query_number(lock_waits_sql).await == 0 {
            tokio::task::yield_now().await;
        }
        other_connection.query_drop(update_sql(1)).await.unwrap();
        other_connection.query_drop("ROLLBACK").await.unwrap();
    };
    let (vote, ()) = tokio::join!(participant.prepare(1, &work), cause_deadlock);
    let reason = rejection_reason(vote);
    let code_matches = ["1399 (XAE07): ", "1614 (XA102): "].map(|code| reason.contains(code));
    assert!(code_matches.contains(&true), "{reason}");
    assert_eq!(server.query("SELECT id FROM t").await, ["1", "2"]);
    let marker_count_sql = "SELECT count(*) FROM atomic_commit_outcome WHERE name LIKE '%:1:1:1'";
    assert_eq!(server.query_number(marker_count_sql).await, 0);
}
