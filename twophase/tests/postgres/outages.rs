//! A participant's behaviour during and after an outage of its database.

use crate::{
    databases::{
        TIMEOUT,
        bank::Database as _,
        proxy::{self, Fault},
        wait_until,
    },
    participant::{
        Participant, YES, abort, commit, rejection_reason, transaction_id, via_counting_proxy,
        via_proxy,
    },
    servers::Server,
};
use bytes::Bytes;
use consensus_core::{
    ClusterId,
    contract::atomic_commit::{Event, Outcome, Request},
    service::external::Resource as _,
};
use core::task::Waker;
use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    task::Wake,
    time::Duration,
};
use tokio_postgres::NoTls;
use twophase::postgres::{Discrepancy, Settings};

const INSERT: &str = "INSERT INTO t VALUES (1)";

/// The statements with which an administrator creates the marker table for the role `app`.
const CREATE_MARKER_TABLE_SQL: &str = "CREATE TABLE atomic_commit_outcome \
     (name text PRIMARY KEY, decided timestamptz NOT NULL DEFAULT clock_timestamp())";
const GRANT_MARKER_TABLE_SQL: &str = "GRANT SELECT, INSERT, DELETE ON atomic_commit_outcome TO app";

pub(crate) fn send_prepare(participant: &mut Participant, sequence: u64, work: &'static str) {
    let (transaction, work) = (transaction_id(sequence), Bytes::from_static(work.as_bytes()));
    let event = Event::Prepare { transaction, work };
    participant.resource.tell(event);
}

/// Until there is a vote, the transaction's other databases hold their locks. The prepared
/// transaction is rolled back when the server is back, by the same participant or by its next run.
pub(crate) async fn a_server_that_dies_while_it_prepares_is_a_no() {
    for restarts_participant in [false, true] {
        let mut server = Server::with_table().await;
        let fault = Fault::KillServer(server.process_mut().pid());
        let mut settings = Settings::new(via_proxy(fault, &server), ClusterId(7));
        settings.statement_timeout = Duration::from_secs(3);
        let mut participant = Participant::start_with(settings).await;
        participant.found_prepared().await;
        let vote_future = tokio::time::timeout(TIMEOUT, participant.prepare(1, INSERT));
        let reason = rejection_reason(vote_future.await.expect("it votes"));
        assert!(reason.contains("did not end within 6s"), "{reason}");
        let watch = participant.resource.watch();
        assert!(watch.failure().is_some());
        server.kill();
        if restarts_participant {
            drop(participant);
            server.restart().await;
            participant = Participant::start(server.config()).await;
            assert_eq!(participant.found_prepared().await, [transaction_id(1)]);
            participant.apply_outcome(abort(1)).await;
        } else {
            server.restart().await;
            wait_until("it is rolled back", async || {
                let is_rolled_back =
                    server.prepared_count().await == 0 && watch.failure().is_none();
                is_rolled_back.then_some(())
            })
            .await;
        }
        assert_eq!(server.prepared_count().await, 0);
        assert_eq!(server.query_number("SELECT count(*) FROM t").await, 0);
        assert_eq!(participant.prepare(2, "INSERT INTO t VALUES (2)").await, YES);
        participant.apply_outcome(commit(2)).await;
    }
}

/// Work that is waiting for a connection is cancelled immediately, and gives up its place in the
/// queue.
pub(crate) async fn work_that_has_not_begun_is_given_up_immediately() {
    let server = Server::with_table().await;
    let mut settings = Settings::new(server.config(), ClusterId(7));
    settings.connections = 1;
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    send_prepare(&mut participant, 1, "SELECT pg_sleep(9)");
    let sleeping_count_sql = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    wait_until("the first has the only connection", async || {
        (server.query_number(sleeping_count_sql).await > 0).then_some(())
    })
    .await;
    send_prepare(&mut participant, 2, INSERT);
    participant.resource.tell(abort(2));
    let request = participant.next_request().await;
    let Request::Vote { transaction, vote } = request else {
        panic!("{request:?}");
    };
    assert_eq!((transaction, rejection_reason(vote)), (transaction_id(2), "given up".to_owned()));
    participant.wait_until_applied(transaction_id(2)).await;
    participant.resource.tell(abort(1));
    assert!(matches!(participant.next_request().await, Request::Vote { .. }));
    participant.wait_until_applied(transaction_id(1)).await;
}

/// Work that got its connection late would time out, and so would all work queued behind it.
pub(crate) async fn work_that_gets_no_connection_leaves_time_to_others() {
    let server = Server::with_table().await;
    let mut settings = Settings::new(server.config(), ClusterId(7));
    settings.connections = 1;
    settings.statement_timeout = Duration::from_secs(3);
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    send_prepare(
        &mut participant,
        1,
        "SELECT pg_sleep(2); SELECT pg_sleep(2); INSERT INTO t VALUES (1)",
    );
    let sleeping_count_sql = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    wait_until("the first has the only connection", async || {
        (server.query_number(sleeping_count_sql).await > 0).then_some(())
    })
    .await;
    send_prepare(&mut participant, 2, INSERT);
    let mut votes =
        [participant.next_request().await, participant.next_request().await].map(|request| {
            let Request::Vote { transaction, vote } = request else {
                panic!("{request:?}");
            };
            (transaction, vote)
        });
    votes.sort_by_key(|(transaction, _)| *transaction);
    let [(_, first_vote), (_, second_vote)] = votes;
    assert_eq!(first_vote, YES);
    let reason = rejection_reason(second_vote);
    assert!(reason.contains("no connection within 3s"), "{reason}");
    participant.apply_outcome(commit(1)).await;
}

/// It takes a second to find out that the name is taken. Transactions must not each wait for that
/// in turn.
pub(crate) async fn a_taken_name_rejects_all_that_wait_for_it() {
    let server = Server::start(8).await;
    let mut first_participant = Participant::start(server.config()).await;
    first_participant.found_prepared().await;
    let (config, connection_count) = via_counting_proxy(&server);
    let mut second_participant = Participant::start(config).await;
    second_participant.found_prepared().await;
    let initial_connection_count = connection_count.load(SeqCst);
    (1..=10).for_each(|sequence| send_prepare(&mut second_participant, sequence, INSERT));
    for _ in 1..=10 {
        let request = second_participant.next_request().await;
        let Request::Vote { vote, .. } = request else {
            panic!("{request:?}");
        };
        let reason = rejection_reason(vote);
        assert!(reason.contains("start_as"), "{reason}");
    }
    // Each attempt opens a connection, and so do the surveys.
    let attempt_count = connection_count.load(SeqCst) - initial_connection_count;
    assert!(attempt_count < 5, "{attempt_count} tries for ten transactions");
}

/// Behind a pooler, the server does not notice the loss of a participant's machine, and keeps the
/// connection that holds the participant's name.
pub(crate) async fn a_lost_machine_holds_its_name_not_for_long() {
    let server = Server::start(8).await;
    let version = server.query_number("SHOW server_version_num").await;
    assert!(
        version >= 140_000,
        "this test needs `idle_session_timeout`: use PostgreSQL 14 or newer"
    );
    server.query("CREATE TABLE t (id int)").await;
    let (proxy_dir, socket_name) = (server.socket_dir().join("link"), ".s.PGSQL.5432");
    std::fs::create_dir(&proxy_dir).unwrap();
    let cut_tx =
        proxy::start_cuttable(&proxy_dir.join(socket_name), server.socket_dir().join(socket_name));
    let mut settings = Settings::new(server.config_at(&proxy_dir), ClusterId(7));
    settings.statement_timeout = Duration::from_secs(1);
    settings.sweep = Duration::from_secs(1);
    let mut participant = Participant::start_with(settings.clone()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    cut_tx.send(true).unwrap();
    // If it exited cleanly at that moment, the server could notice.
    let watch = participant.resource.watch();
    wait_until("it is cut off", async || watch.failure()).await;
    drop(participant);

    settings.database = server.config();
    let mut participant = Participant::start_with(settings).await;
    let prepared_transactions = tokio::time::timeout(TIMEOUT, async {
        loop {
            // The participant reports nothing while another connection holds its name.
            let prepared_transactions = participant.found_prepared().await;
            if !prepared_transactions.is_empty() {
                return prepared_transactions;
            }
        }
    });
    assert_eq!(prepared_transactions.await.expect("it gets the name"), [transaction_id(1)]);
    participant.apply_outcome(commit(1)).await;
}

/// The previous process exits shortly after the start, which ends the failure.
pub(crate) async fn a_failure_that_is_over_is_not_reported() {
    let server = Server::start(8).await;
    let first_participant = Participant::start(server.config()).await;
    let second_participant = Participant::start(server.config()).await;
    let watch = second_participant.resource.watch();
    let failure = watch.failure().expect("the first has the name");
    assert!(failure.contains("start_as"), "{failure}");
    drop(first_participant);
    wait_until("nothing fails", async || watch.failure().is_none().then_some(())).await;
}

/// An administrator makes the table when the participant has already committed without it.
pub(crate) async fn a_table_that_is_created_later_puts_no_commit_in_question() {
    let server = crate::listed::server_with_role().await;
    let mut config = server.config();
    config.user("app");
    let mut participant = Participant::start(config.clone()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    assert!(!participant.redo.starts_with(b"row"), "there is a table already");
    participant.apply_outcome(commit(1)).await;
    let checkpoint = participant.resource.checkpoint();
    // The outcome of this transaction arrives later.
    assert_eq!(participant.prepare(2, INSERT).await, YES);
    let (transaction, redo) = (transaction_id(2), participant.redo.clone());
    drop(participant);
    server.query(CREATE_MARKER_TABLE_SQL).await;
    server.query(GRANT_MARKER_TABLE_SQL).await;

    let mut participant = Participant::start(config).await;
    participant.resource.restore(checkpoint);
    let marker_row_sql = "SELECT name FROM atomic_commit_outcome WHERE name LIKE '%:1:1:1'";
    wait_until("it has a row, or is listed", async || {
        let is_listed = !participant.resource.unsettled().is_empty();
        (is_listed || !server.query(marker_row_sql).await.is_empty()).then_some(())
    })
    .await;
    assert_eq!(participant.resource.unsettled(), []);
    participant.apply_outcome(Event::Commit { transaction, redo }).await;
    let rows =
        server.query("SELECT name FROM atomic_commit_outcome WHERE name LIKE '%:1:1:2'").await;
    assert_eq!(rows.len(), 1);
}

/// Like the previous test, but the participant keeps running.
pub(crate) async fn a_running_participant_notices_its_table() {
    let server = crate::listed::server_with_role().await;
    let mut config = server.config();
    config.user("app");
    let mut settings = Settings::new(config, ClusterId(7));
    settings.sweep = Duration::from_millis(50);
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    for sequence in [1, 2] {
        assert_eq!(participant.prepare(sequence, INSERT).await, YES);
    }
    participant.apply_outcome(commit(1)).await;
    server.query(CREATE_MARKER_TABLE_SQL).await;
    server.query(GRANT_MARKER_TABLE_SQL).await;
    let marker_count_sql = |sequence| {
        format!("SELECT count(*) FROM atomic_commit_outcome WHERE name LIKE '%:1:1:{sequence}'")
    };
    wait_until("the first has a row", async || {
        (server.query_number(&marker_count_sql(1)).await > 0).then_some(())
    })
    .await;
    // One transaction is prepared before the table exists, and one after.
    let (transaction, redo) = (transaction_id(2), participant.redo.clone());
    participant.apply_outcome(Event::Commit { transaction, redo }).await;
    assert_eq!(participant.prepare(3, INSERT).await, YES);
    participant.apply_outcome(commit(3)).await;
    for sequence in [2, 3] {
        assert_eq!(server.query_number(&marker_count_sql(sequence)).await, 1, "{sequence}");
    }
    assert_eq!(participant.resource.unsettled(), []);
}

struct PanickingWaker;

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        panic!("asked for");
    }
}

/// Otherwise the participant would appear healthy and never respond. The survey interval and the
/// number of connections may have their largest values.
pub(crate) async fn a_participant_that_has_panicked_reports_it() {
    let server = Server::with_table().await;
    let mut settings = Settings::new(server.config(), ClusterId(7));
    settings.sweep = Duration::MAX;
    settings.connections = usize::MAX;
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    participant.apply_outcome(commit(1)).await;
    let watch = participant.resource.watch();
    assert_eq!(watch.failure(), None);
    participant.resource.woken_by(Waker::from(Arc::new(PanickingWaker)));
    send_prepare(&mut participant, 2, INSERT);
    let failure = wait_until("it says so", async || watch.failure()).await;
    assert!(failure.contains("panic"), "{failure}");
}

/// The role has lost its privileges on the table, or the schema has left its search path. Every
/// commit would appear to be missing, and would be redone.
pub(crate) async fn a_table_out_of_reach_puts_no_commit_in_question() {
    let server = Server::start(8).await;
    server
        .query(
            "CREATE ROLE app LOGIN; CREATE TABLE t (id int); GRANT ALL ON t TO app; \
             CREATE SCHEMA other AUTHORIZATION app",
        )
        .await;
    server.query(CREATE_MARKER_TABLE_SQL).await;
    server.query(GRANT_MARKER_TABLE_SQL).await;
    let mut config = server.config();
    config.user("app");
    let revoke_sql = "REVOKE ALL ON atomic_commit_outcome FROM app";
    let change_search_path_sql = "ALTER ROLE app SET search_path = other";
    let reset_search_path_sql = "ALTER ROLE app RESET search_path";
    // Before its first checkpoint a participant remembers nothing, and its log repeats all commits.
    for (sequence, has_checkpoint, lose_access_sql, regain_access_sql) in [
        (1, false, revoke_sql, GRANT_MARKER_TABLE_SQL),
        (4, false, change_search_path_sql, reset_search_path_sql),
        (7, true, revoke_sql, GRANT_MARKER_TABLE_SQL),
        (10, true, change_search_path_sql, reset_search_path_sql),
    ] {
        let mut participant = Participant::start(config.clone()).await;
        participant.found_prepared().await;
        assert_eq!(participant.prepare(sequence, INSERT).await, YES);
        participant.apply_outcome(commit(sequence)).await;
        let (transaction, redo) = (transaction_id(sequence), participant.redo.clone());
        let prepared_sequence = sequence + 2;
        assert_eq!(participant.prepare(prepared_sequence, INSERT).await, YES);
        let checkpoint = participant.resource.checkpoint();
        drop(participant);
        server.query(lose_access_sql).await;

        let mut participant = Participant::start(config.clone()).await;
        if has_checkpoint {
            participant.resource.restore(checkpoint);
        }
        participant.resource.tell(Event::Commit { transaction, redo });
        let watch = participant.resource.watch();
        let failure = wait_until("it is reported or listed", async || {
            let failure = watch.failure();
            let is_listed = !watch.unsettled().is_empty();
            (is_listed || failure.is_some()).then_some(failure)
        })
        .await;
        assert_eq!(watch.unsettled(), []);
        let failure = failure.unwrap();
        assert!(failure.contains("atomic_commit_outcome"), "{failure}");
        let reason = rejection_reason(participant.prepare(sequence + 1, INSERT).await);
        assert!(reason.contains("atomic_commit_outcome"), "{reason}");
        // A prepared transaction needs no proof, and its locks are released.
        participant.apply_outcome(commit(prepared_sequence)).await;
        server.query(regain_access_sql).await;
        participant.wait_until_applied(transaction).await;
        assert_eq!(participant.prepare(sequence + 1, INSERT).await, YES);
        participant.apply_outcome(commit(sequence + 1)).await;
        assert_eq!(watch.unsettled(), []);
    }
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 12);
}

/// As after `pg_restore --no-acl`: the table is a new one with all rows, but without privileges.
pub(crate) async fn a_table_restored_without_its_rights_puts_no_commit_in_question() {
    let server = crate::listed::server_with_role().await;
    server.query(CREATE_MARKER_TABLE_SQL).await;
    server.query(GRANT_MARKER_TABLE_SQL).await;
    let mut config = server.config();
    config.user("app");
    let mut settings = Settings::new(config, ClusterId(7));
    settings.sweep = Duration::from_millis(50);
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    participant.apply_outcome(commit(1)).await;
    let restore_sql = format!(
        "CREATE TABLE dump AS TABLE atomic_commit_outcome; DROP TABLE atomic_commit_outcome; \
         {CREATE_MARKER_TABLE_SQL}; INSERT INTO atomic_commit_outcome TABLE dump"
    );
    server.query(&restore_sql).await;
    let watch = participant.resource.watch();
    wait_until("it is reported or listed", async || {
        let failure = watch.failure().unwrap_or_default();
        let is_listed = !watch.unsettled().is_empty();
        (is_listed || failure.contains("cannot use the table")).then_some(())
    })
    .await;
    assert_eq!(watch.unsettled(), []);
    server.query(GRANT_MARKER_TABLE_SQL).await;
    wait_until("nothing fails", async || watch.failure().is_none().then_some(())).await;
    assert_eq!(participant.prepare(2, INSERT).await, YES);
    participant.apply_outcome(commit(2)).await;
    assert_eq!(watch.unsettled(), []);
}

/// Without a marker table, a transaction number proves a commit. A server restored from an older
/// copy of its files reuses that number.
pub(crate) async fn a_reused_transaction_number_proves_nothing() {
    let mut server = crate::listed::server_with_role().await;
    server.stop_and_back_up();
    server.restart().await;
    let mut config = server.config();
    config.user("app");
    let mut settings = Settings::new(config, ClusterId(7));
    settings.sweep = Duration::from_millis(50);
    let mut participant = Participant::start_with(settings.clone()).await;
    participant.found_prepared().await;
    let allocate_xid_sql = "SELECT pg_current_xact_id()";
    for _ in 0..3 {
        server.query(allocate_xid_sql).await;
    }
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    participant.apply_outcome(commit(1)).await;
    let (transaction, redo) = (transaction_id(1), participant.redo.clone());
    drop(participant);
    server.restore();
    server.restart().await;

    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    participant.resource.tell(Event::Commit { transaction, redo: redo.clone() });
    let watch = participant.resource.watch();
    let discrepancy =
        wait_until("it is listed", async || watch.unsettled().first().map(|entry| entry.why));
    assert_eq!(discrepancy.await, Discrepancy::Missing);
    let redo = String::from_utf8(redo.to_vec()).unwrap();
    let xid: i64 = redo.split(' ').next().unwrap().parse().unwrap();
    while server.query_number(allocate_xid_sql).await <= xid {}
    // The participant retries after each survey.
    assert!(participant.is_silent().await);
    assert_eq!(participant.resource.unsettled(), [transaction]);
}

/// A missing transaction is retried after each survey; an operator may settle it concurrently.
pub(crate) async fn a_transaction_settled_during_a_retry_stays_settled() {
    let server = Server::with_table().await;
    let mut settings = Settings::new(server.config(), ClusterId(7));
    settings.sweep = Duration::from_millis(50);
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    for gid in server.query("SELECT gid FROM pg_prepared_xacts").await {
        server.query(&format!("ROLLBACK PREPARED '{gid}'")).await;
    }
    participant.resource.tell(commit(1));
    let watch = participant.resource.watch();
    wait_until("it is missing", async || {
        let unsettled_entries = watch.unsettled();
        unsettled_entries.iter().any(|entry| entry.why == Discrepancy::Missing).then_some(())
    })
    .await;
    // The next try waits for this lock.
    let (client, connection) = server.config().connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    let lock_table_sql = "BEGIN; LOCK TABLE atomic_commit_outcome IN ACCESS EXCLUSIVE MODE";
    client.batch_execute(lock_table_sql).await.unwrap();
    let lock_waits_sql = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    wait_until("it is tried again", async || {
        (server.query_number(lock_waits_sql).await > 0).then_some(())
    })
    .await;
    assert!(watch.settle(transaction_id(1), Outcome::Commit));
    // Opening a connection takes long enough for the participant to notice.
    server.query("SELECT 1").await;
    client.batch_execute("ROLLBACK").await.unwrap();
    wait_until("it is settled", async || watch.unsettled().is_empty().then_some(())).await;
    participant.wait_until_applied(transaction_id(1)).await;
}
