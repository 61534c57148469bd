//! Global settings that the server imposes on the participant's sessions.

use crate::{
    databases::wait_until,
    participant::{
        Participant, YES, commit, insert_sql, settings, start_server_with, transaction_id,
    },
};
use mysql_async::{OptsBuilder, prelude::Queryable as _};
use std::time::Duration;

/// Runs several times, because resetting a connection restores the defaults.
pub(crate) async fn work_that_waits_for_a_row_commits_whatever_the_defaults() {
    // A server without a `loose` option ignores it.
    let server = start_server_with(&[
        "--loose-innodb-snapshot-isolation=ON",
        "--loose-idle-write-transaction-timeout=3600",
        "--completion-type=RELEASE",
    ])
    .await;
    server.execute_as_root("INSERT INTO bank.t (id) VALUES (1)").await;
    let mut settings = settings(server.opts());
    settings.connections = 1;
    settings.lock_timeout = Duration::from_secs(60);
    settings.statement_timeout = Duration::from_secs(60);
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    let work = "UPDATE t SET value = value + 1 WHERE id = 1 AND @@completion_type = 'NO_CHAIN' \
                /*M! AND @@idle_write_transaction_timeout = 0 */";
    let lock_waits_sql = "SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'";
    let mut lock_holder_connection = server.connection().await;
    for sequence in 1..=3 {
        let lock_row_sql = "BEGIN; UPDATE t SET value = value + 10 WHERE id = 1";
        lock_holder_connection.query_drop(lock_row_sql).await.unwrap();
        let release_lock = async {
            wait_until("the work waits for the row", async || {
                let row: Option<(String, u64)> =
                    lock_holder_connection.query_first(lock_waits_sql).await.unwrap();
                row.filter(|(_, count)| *count > 0)
            })
            .await;
            lock_holder_connection.query_drop("COMMIT NO RELEASE").await.unwrap();
        };
        let (vote, ()) = tokio::join!(participant.prepare(sequence, work), release_lock);
        assert_eq!(vote, YES);
        participant.apply_outcome(commit(sequence)).await;
    }
    assert_eq!(server.query_number("SELECT value FROM t").await, 33);
}

/// An administrator has created the outcome table without the default for `decided`.
pub(crate) async fn a_null_in_the_outcome_table_blocks_no_recovery() {
    let server = start_server_with(&[]).await;
    let create_table_sql = "CREATE TABLE bank.atomic_commit_outcome \
                 (name varchar(128) PRIMARY KEY, decided datetime)";
    server.execute_as_root(create_table_sql).await;
    let uncached_opts = || OptsBuilder::from_opts(server.opts()).stmt_cache_size(0).into();
    let mut participant = Participant::start(uncached_opts()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    drop(participant);
    let mut participant = Participant::start(uncached_opts()).await;
    assert_eq!(participant.found_prepared().await, [transaction_id(1)]);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query_number("SELECT id FROM t").await, 1);
}
