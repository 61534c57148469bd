//! A participant's checks at startup: the server's settings, its privileges, and prepared
//! transactions.

use crate::{
    databases::{bank::Database as _, wait_until},
    participant::{
        Participant, SqlWork, YES, abort, commit, insert_sql, rejection_reason, settings,
        start_server, transaction_id,
    },
    servers::is_mysql,
};
use consensus_core::{NodeId, service::external::Resource as _};
use mysql_async::{Opts, prelude::Queryable as _};
use std::time::Duration;
use twophase::mysql::{Mysql, MysqlError};

/// A server that could lose prepared transactions is rejected, with the setting and its value.
pub(crate) async fn an_unsafe_server_is_rejected_by_its_setting() {
    let mut server = start_server().await;
    for (options, setting) in [
        (&["--innodb-flush-log-at-trx-commit=2"][..], "innodb_flush_log_at_trx_commit = 2"),
        (&["--log-bin=log", "--sync-binlog=0"], "sync_binlog = 0"),
    ] {
        server.restart_with(options).await;
        let rejection = Mysql::start(settings(server.opts()), SqlWork).await;
        let message = rejection.map(drop).unwrap_err().to_string();
        assert!(message.contains(setting), "{message}");
    }
    server.restart_with(&["--log-bin=log", "--sync-binlog=1"]).await;
    server.execute_as_root("CREATE TABLE bank.log (id int) ENGINE = MyISAM").await;
    let rejection = Mysql::start(settings(server.opts()), SqlWork).await;
    let rejection = rejection.map(drop).unwrap_err();
    let is_table_reported =
        matches!(&rejection, MysqlError::NotTransactional(tables) if tables == "log");
    assert!(is_table_reported, "{rejection}");
    server.execute_as_root("ALTER TABLE bank.log ENGINE = InnoDB").await;
    assert_eq!(Participant::start(server.opts()).await.found_prepared().await, []);
}

/// The table is created while the participant is running.
pub(crate) async fn a_table_without_transactions_stops_new_work() {
    let server = start_server().await;
    let mut settings = settings(server.opts());
    settings.sweep = Duration::from_millis(50);
    let mut participant = Participant::start_with(settings.clone()).await;
    assert_eq!(participant.found_prepared().await, []);
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    let versioning_clause = match is_mysql() {
        true => "",
        false => "WITH SYSTEM VERSIONING",
    };
    let create_table_sql =
        format!("CREATE TABLE bank.log (id int) ENGINE = MyISAM {versioning_clause}");
    server.execute_as_root(&create_table_sql).await;
    let mut sequence = 1;
    let rejection = wait_until("new work is rejected", async || {
        sequence += 1;
        let vote = participant.prepare(sequence, &insert_sql(sequence)).await;
        match vote == YES {
            true => {
                participant.apply_outcome(abort(sequence)).await;
                None
            }
            false => Some(rejection_reason(vote)),
        }
    });
    let rejection = rejection.await;
    assert!(rejection.contains("engine is not transactional: log"), "{rejection}");
    // A prepared transaction is not kept waiting, not even by a restart.
    drop(participant);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, [transaction_id(1)]);
    sequence += 1;
    let rejection = rejection_reason(participant.prepare(sequence, &insert_sql(sequence)).await);
    assert!(rejection.contains("engine is not transactional: log"), "{rejection}");
    participant.apply_outcome(commit(1)).await;
    server.execute_as_root("DROP TABLE bank.log").await;
    wait_until("there is new work", async || {
        sequence += 1;
        let vote = participant.prepare(sequence, &insert_sql(sequence)).await;
        (vote == YES).then_some(())
    })
    .await;
}

/// The new table is locked for as long as the statement runs, and surveys inspect all tables.
pub(crate) async fn a_table_that_is_being_created_delays_no_work() {
    let server = start_server().await;
    let mut settings = settings(server.opts());
    settings.sweep = Duration::from_millis(50);
    settings.lock_timeout = Duration::from_secs(600);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    let mut other_connection = server.connection().await;
    let create_table_sql = "CREATE TABLE bank.log AS SELECT SLEEP(600) AS slept";
    tokio::spawn(async move { other_connection.query_drop(create_table_sql).await });
    let sleeping_count_sql =
        "SELECT count(*) FROM information_schema.processlist WHERE state = 'User sleep'";
    wait_until("the table is being made", async || {
        (server.query_number(sleeping_count_sql).await > 0).then_some(())
    })
    .await;
    // Surveys run during this wait.
    assert!(participant.is_silent().await);
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(participant.resource.watch().failure(), None);
}

/// A role without the privilege to create tables is given the statement for an administrator.
pub(crate) async fn a_role_is_told_its_missing_privileges() {
    let server = start_server().await;
    server.execute_as_root("CREATE USER clerk@localhost").await;
    let grant_sql = "GRANT SELECT, INSERT, UPDATE, DELETE ON bank.* TO clerk@localhost";
    server.execute_as_root(grant_sql).await;
    let clerk_options = Opts::from_url(&server.url_as("clerk", "bank")).unwrap();
    if is_mysql() {
        let rejection = Mysql::start(settings(clerk_options.clone()), SqlWork).await;
        let rejection = rejection.map(drop).unwrap_err().to_string();
        assert!(rejection.contains("GRANT XA_RECOVER_ADMIN"), "{rejection}");
    }
    server.grant_xa_recover("clerk").await;
    let rejection = Mysql::start(settings(clerk_options.clone()), SqlWork).await;
    let Err(MysqlError::NoMarkers { why: server_message, make: create_table_sql }) = rejection
    else {
        panic!("{rejection:?}");
    };
    assert!(server_message.starts_with("1142 (42000): "), "{server_message}");
    let mut admin_connection = server.connection().await;
    admin_connection.query_drop(create_table_sql).await.unwrap();

    let mut participant = Participant::start(clerk_options).await;
    assert_eq!(participant.found_prepared().await, []);
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 1);
    let opts_without_database = Opts::from_url(&server.url_as("root", "")).unwrap();
    let rejection = Mysql::start(settings(opts_without_database), SqlWork).await;
    assert!(matches!(rejection, Err(MysqlError::NoDatabase)), "{rejection:?}");
}

/// A restarted participant first reports its prepared transactions, leaves those of others alone,
/// and applies the decided outcomes.
pub(crate) async fn a_start_reports_its_prepared_transactions_and_leaves_others_alone() {
    let mut server = start_server().await;
    let mut other_connection = server.connection().await;
    for sql in ["XA START 'x'", &insert_sql(9), "XA END 'x'", "XA PREPARE 'x'"] {
        other_connection.query_drop(sql).await.unwrap();
    }
    let mut participant = Participant::start(server.opts()).await;
    assert_eq!(participant.found_prepared().await, []);
    for sequence in [1, 2, 3] {
        assert_eq!(participant.prepare(sequence, &insert_sql(sequence)).await, YES);
    }
    drop(participant);
    server.kill();
    server.restart().await;

    let mut participant = Participant::start(server.opts()).await;
    let mut prepared_transactions = participant.found_prepared().await;
    prepared_transactions.sort_unstable();
    assert_eq!(prepared_transactions, [transaction_id(1), transaction_id(2), transaction_id(3)]);
    participant.apply_outcome(commit(1)).await;
    participant.apply_outcome(abort(2)).await;
    let prepared_transactions = participant.resource.watch().prepared().await.unwrap();
    let prepared_transactions: Vec<_> =
        prepared_transactions.iter().map(|entry| entry.transaction).collect();
    assert_eq!(prepared_transactions, [transaction_id(3)]);
    assert_eq!(server.query("SELECT id FROM t").await, ["1"]);
    assert_eq!(server.prepared_count().await, 2);
    // An outcome that arrives while the server is down is applied after its restart.
    server.kill();
    participant.resource.tell(commit(3));
    server.restart().await;
    participant.wait_until_applied(transaction_id(3)).await;
    assert_eq!(server.query("SELECT id FROM t ORDER BY 1").await, ["1", "3"]);
}

/// A replica that was never used before its promotion gets its table at that point.
pub(crate) async fn a_first_start_waits_for_a_read_only_server() {
    let server = start_server().await;
    server.execute_as_root("SET GLOBAL read_only = 1").await;
    let mut participant = Participant::start(server.opts()).await;
    assert_eq!(participant.found_prepared().await, []);
    server.execute_as_root("SET GLOBAL read_only = 0").await;
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 1);
}

/// Two nodes may have one database, and the same transaction in it.
pub(crate) async fn two_participants_share_a_database() {
    let server = start_server().await;
    let mut second_settings = settings(server.opts());
    second_settings.participant = NodeId(3);
    let mut participants =
        [Participant::start(server.opts()).await, Participant::start_with(second_settings).await];
    for (participant, row_id) in participants.iter_mut().zip([1, 2]) {
        assert_eq!(participant.found_prepared().await, []);
        assert_eq!(participant.prepare(1, &insert_sql(row_id)).await, YES);
    }
    for participant in &mut participants {
        participant.apply_outcome(commit(1)).await;
    }
    assert_eq!(server.query("SELECT id FROM t ORDER BY id").await, ["1", "2"]);
}

/// Two processes of one node: the second does not end the first one's prepared transactions while
/// the first is running.
pub(crate) async fn a_participant_touches_nothing_while_another_has_its_name() {
    let server = start_server().await;
    let mut first_participant = Participant::start(server.opts()).await;
    let mut settings = settings(server.opts());
    settings.sweep = Duration::from_millis(50);
    let mut second_participant = Participant::start_with(settings).await;
    assert_eq!(
        (first_participant.found_prepared().await, second_participant.found_prepared().await),
        (vec![], vec![])
    );
    assert_eq!(first_participant.prepare(1, &insert_sql(1)).await, YES);
    let rejection = rejection_reason(second_participant.prepare(2, &insert_sql(2)).await);
    assert!(rejection.contains("node 2 of this cluster"), "{rejection}");
    assert!(second_participant.is_silent().await);
    // The second participant takes over the name, as it would after a restart.
    drop(first_participant);
    assert_eq!(second_participant.found_prepared().await, [transaction_id(1)]);
    second_participant.apply_outcome(commit(1)).await;
    assert_eq!(server.query("SELECT id FROM t").await, ["1"]);
}
